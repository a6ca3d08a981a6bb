//! Failover, recovery and membership scenarios.

use std::assert_matches;
use std::time::{Duration, Instant};

use berth_store::raft::log_id;
use bytes::Bytes;

use super::cluster::{
    RaftCluster, TestStorage, request_vote, send_empty_snapshot, send_heartbeat, truncate_log,
};
use super::links::LinkFaults;
use super::machine::MemoryDisk;
use super::support::{WAIT_TIMEOUT, free_address, until};
use crate::raft::bootstrap::{BootstrapError, FetchError};
use crate::raft::identity::{IdentityStore, PeerRejection};
use crate::raft::membership::MembershipError;
use crate::raft::node::{NodeStopReason, RaftStartError};
use crate::raft::{ReadError, Role, StartMode, WriteError};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_elects_writes_reads_and_transfers() {
    let mut cluster = RaftCluster::bootstrap().await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;

    let writes = (0..200).map(|n| cluster.node(leader).write(Box::leak(format!("c{n}").into_boxed_str())));
    futures_util::future::join_all(writes).await;
    cluster.wait_for_commands(200).await;

    let point = cluster.node(leader).raft.confirm_read().await.unwrap();
    assert_eq!(point.role, Role::Leader);
    cluster.write("late").await;
    let point = cluster.node(follower).raft.confirm_read().await.unwrap();
    assert_eq!(point.role, Role::Follower);
    assert_eq!(cluster.node(follower).commands().last().map(String::as_str), Some("late"));
    assert_eq!(cluster.node(follower).raft.fresh_as_of(), Some(point.sent_at));

    let rejected = cluster.node(follower).raft.propose(Bytes::from_static(b"x")).await.unwrap_err();
    let WriteError::NotLeader { leader: Some((_, hint)) } = &rejected else { panic!("{rejected:?}") };
    assert_eq!(hint.client_addr, format!("{}.example:7000", cluster.storages[leader].name));

    let successor = cluster.node(follower).raft.id();
    cluster.node(leader).raft.membership().transfer(successor).await.unwrap();
    cluster.until("the successor leads", |cluster| cluster.node(follower).raft.is_leader()).await;
    cluster.write("from the successor").await;

    cluster.take(follower).stop().await;
    let next = cluster.leader().await;
    assert_ne!(next, follower, "a stopping leader transfers leadership");
    cluster.write("without the successor").await;
    cluster.wait_for_commands(203).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crashed_leader_is_replaced_and_recovers() {
    let mut cluster = RaftCluster::bootstrap().await;
    for n in 0..20 {
        cluster.write(&format!("before {n}")).await;
    }
    let leader = cluster.leader().await;
    cluster.take(leader).crash().await;
    for n in 0..20 {
        cluster.write(&format!("after {n}")).await;
    }
    cluster.restart(leader).await;
    cluster.wait_for_commands(40).await;

    // Acknowledged writes survive a crash of all nodes.
    for index in 0..3 {
        cluster.take(index).crash().await;
    }
    for index in 0..3 {
        cluster.restart(index).await;
    }
    cluster.write("after all").await;
    cluster.wait_for_commands(41).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_behind_purged_log_recovers_from_snapshot() {
    let mut cluster = RaftCluster::bootstrap().await;
    let offline = cluster.follower().await;
    cluster.write("first").await;
    cluster.wait_for_commands(1).await;
    cluster.take(offline).crash().await;
    // Purge on both running nodes, because either may lead when the third returns.
    let online: Vec<usize> = (0..3).filter(|index| *index != offline).collect();
    for round in 0..3 {
        for n in 0..150 {
            cluster.write(&format!("{round} {n}")).await;
        }
        for &index in &online {
            let before = cluster.node(index).raft.status().snapshot;
            cluster.node(index).raft.checkpoint().await.unwrap();
            cluster
                .until("the checkpoint completes", |cluster| {
                    cluster.node(index).raft.status().snapshot > before
                })
                .await;
        }
    }
    // openraft defers a purge while it tries to replicate to the offline node.
    cluster
        .until("the logs are purged up to the previous checkpoint", |cluster| {
            online
                .iter()
                .all(|&index| cluster.node(index).log.purged().is_some_and(|purged| purged.index > 150))
        })
        .await;
    // The node refuses the leader while it waits for the silent voter. Each commit sends it a request meanwhile.
    let silent = 3 - offline - cluster.leader().await;
    cluster.faults.cut(&cluster.storages[offline].name, &cluster.storages[silent].addr);
    cluster.restart(offline).await;
    for n in 0..20 {
        cluster.write(&format!("refused {n}")).await;
        tokio::time::sleep(Duration::from_millis(30)).await;
    }
    cluster.faults.heal();
    cluster.wait_for_commands(471).await;
    cluster
        .until("the snapshot is installed", |cluster| cluster.node(offline).raft.status().snapshot.is_some())
        .await;
    cluster.write("more").await;
    cluster.wait_for_commands(472).await;

    // The node now loses its pages. Its log is partly purged, so it needs a peer's checkpoint.
    cluster.take(offline).crash().await;
    cluster.storages[offline].disk = MemoryDisk::default();
    let rejected = cluster.storages[offline].start(StartMode::Single, &cluster.faults).await;
    assert!(matches!(rejected, Err(RaftStartError::Fatal(_))), "must not start without pages");

    // A checkpoint that ends before the log starts would leave a gap, so the node tries the next peer.
    let (behind, third) = (online[0], online[1]);
    let before = cluster.node(third).raft.status().snapshot;
    cluster.node(third).raft.checkpoint().await.unwrap();
    cluster
        .until("the checkpoint completes", |cluster| cluster.node(third).raft.status().snapshot > before)
        .await;
    let newest = cluster.node(third).raft.status().snapshot.unwrap();
    assert!(cluster.node(behind).raft.status().snapshot < Some(newest));
    let fetched = cluster.storages[offline].fetch_pages(&cluster.faults, Some(newest)).await.unwrap();
    assert_eq!(fetched.last_log_id, Some(newest));
    let beyond = log_id(u64::from(u32::MAX), newest.index() + 1);
    let error = cluster.storages[offline].fetch_pages(&cluster.faults, Some(beyond)).await.unwrap_err();
    let FetchError::NoUsableCheckpoint(causes) = &error else { panic!("{error}") };
    let expected = format!("ends at log index {}", newest.index());
    assert!(causes.len() == 2 && causes.iter().any(|cause| cause.contains(&expected)), "{error}");
    cluster.restart(offline).await;
    cluster.wait_for_commands(472).await;
    cluster.write("with new pages").await;
    cluster.wait_for_commands(473).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn truncated_follower_catches_up_without_election() {
    let mut cluster = RaftCluster::bootstrap().await;
    for n in 0..50 {
        cluster.write(&format!("c{n}")).await;
    }
    cluster.wait_for_commands(50).await;
    let leader = cluster.leader().await;
    let term = cluster.node(leader).raft.status().term;
    let follower = cluster.follower().await;
    cluster.take(follower).crash().await;
    truncate_log(&cluster.storages[follower].log_dir(), 700);
    cluster.restart(follower).await;
    cluster.wait_for_commands(50).await;
    for n in 50..60 {
        cluster.write(&format!("c{n}")).await;
    }
    cluster.wait_for_commands(60).await;
    let current = cluster.leader().await;
    assert_eq!(
        (current, cluster.node(current).raft.status().term),
        (leader, term),
        "the leader must not change"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_joins_is_promoted_and_is_removed() {
    let mut cluster = RaftCluster::bootstrap().await;
    cluster.write("one").await;
    let follower = cluster.follower().await;
    // The first address is unused. The second is a follower, which forwards the request.
    let storage = TestStorage::new("n4");
    let addrs = vec![TestStorage::new("unused").addr, cluster.storages[follower].addr.clone()];
    let node = storage.start(StartMode::Join(addrs), &cluster.faults).await.unwrap();
    let id = node.raft.id();
    assert!(id > 3, "IDs of joined nodes come from the log");
    cluster.storages.push(storage);
    cluster.nodes.push(Some(node));
    cluster.wait_for_commands(1).await;

    let leader = cluster.leader().await;
    let membership = cluster.node(leader).raft.membership().clone();
    assert_eq!(membership.transfer(id).await, Err(MembershipError::NotVoter(id)));
    membership.promote(id).await.unwrap();
    membership.promote(id).await.unwrap();
    cluster.write("two").await;
    cluster.wait_for_commands(2).await;

    // A mismatched name or client address is rejected.
    let (addr, raft) = (cluster.storages[3].addr.clone(), &cluster.node(leader).raft);
    let error = raft.add_learner(&addr, "n5", "").await.unwrap_err();
    assert_matches!(error, MembershipError::NodeMismatch { field: "name", .. });
    let error = raft.add_learner(&addr, "n4", "elsewhere:1").await.unwrap_err();
    assert_matches!(error, MembershipError::NodeMismatch { field: "client address", .. });
    assert_eq!(raft.add_learner(&addr, "n4", "n4.example:7000").await, Ok(id));

    // Another data directory cannot use the same name.
    let duplicate = TestStorage::new("n4");
    let rejected =
        duplicate.start(StartMode::Join(vec![cluster.storages[leader].addr.clone()]), &cluster.faults).await;
    let Err(RaftStartError::Bootstrap(BootstrapError::NotAdmitted { cause, .. })) = rejected else {
        panic!("admitted")
    };
    assert!(cause.contains("remove node"), "{cause}");

    membership.remove(id).await.unwrap();
    assert_eq!(membership.remove(id).await, Err(MembershipError::UnknownNode(id)));
    // The node detects its removal, and does so again after a restart.
    for _ in 0..2 {
        let reason = tokio::time::timeout(WAIT_TIMEOUT, cluster.node(3).raft.wait_for_stop()).await.unwrap();
        assert_eq!(reason, NodeStopReason::Removed(id));
        cluster.take(3).crash().await;
        cluster.restart(3).await;
    }
    cluster.take(3).crash().await;
    cluster.write("three").await;
    cluster.wait_for_commands(3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moved_node_is_reached_at_new_address() {
    let mut cluster = RaftCluster::bootstrap().await;
    cluster.write("one").await;
    let moved = cluster.follower().await;
    cluster.take(moved).stop().await;
    cluster.storages[moved].addr = free_address();
    cluster.restart(moved).await;
    cluster.write("two").await;
    let leader = cluster.leader().await;
    cluster.node(leader).raft.add_learner(&cluster.storages[moved].addr, "", "").await.unwrap();
    cluster.wait_for_commands(2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_node_cluster_accepts_joins() {
    let storage = TestStorage::new("solo");
    let faults = LinkFaults::default();
    let solo = storage.start(StartMode::Single, &faults).await.unwrap();
    until("the node leads", || solo.raft.is_leader()).await;
    until("the cluster is initialized", || solo.machine.state().nodes.len() == 1).await;
    solo.write("alone").await;
    assert!(!solo.raft.lacks_quorum(), "a sole voter is a quorum");
    assert_eq!(solo.raft.membership().remove(1).await, Err(MembershipError::LastVoter(1)));
    let second = TestStorage::new("second");
    let joined = second.start(StartMode::Join(vec![storage.addr.clone()]), &faults).await.unwrap();
    until("the new node has the command", || joined.commands() == ["alone"]).await;
    solo.stop().await;
    joined.crash().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn founder_restarts_after_crash_before_first_vote() {
    let storage = TestStorage::new("solo");
    storage.write_founding_entry(1).await;
    let solo = storage.start(StartMode::Single, &LinkFaults::default()).await.unwrap();
    until("the cluster is initialized", || solo.machine.state().nodes.len() == 1).await;
    solo.write("kept").await;
    solo.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn founder_restarts_with_unrecorded_participation() {
    let storage = TestStorage::new("solo");
    let faults = LinkFaults::default();
    let solo = storage.start(StartMode::Single, &faults).await.unwrap();
    until("the cluster is initialized", || solo.machine.state().nodes.len() == 1).await;
    solo.write("kept").await;
    solo.crash().await;
    storage.clear_participation();
    let solo = storage.start(StartMode::Single, &faults).await.unwrap();
    until("the node leads", || solo.raft.is_leader()).await;
    solo.write("more").await;
    assert_eq!(solo.commands(), ["kept", "more"]);
    solo.stop().await;

    // The same holds for every founder of a three-node cluster.
    let mut cluster = RaftCluster::bootstrap().await;
    cluster.write("one").await;
    let list: Vec<_> =
        cluster.storages.iter().map(|storage| (storage.name.clone(), storage.addr.clone())).collect();
    for index in 0..3 {
        until("participation is recorded", || cluster.storages[index].has_participated()).await;
        cluster.take(index).crash().await;
        cluster.storages[index].clear_participation();
    }
    for index in 0..3 {
        let node =
            cluster.storages[index].start(StartMode::Bootstrap(list.clone()), &cluster.faults).await.unwrap();
        cluster.nodes[index] = Some(node);
    }
    cluster.write("two").await;
    cluster.wait_for_commands(2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_node_cannot_reuse_its_id() {
    let mut cluster = RaftCluster::bootstrap().await;
    cluster.write("one").await;
    let list: Vec<_> =
        cluster.storages.iter().map(|storage| (storage.name.clone(), storage.addr.clone())).collect();
    // Avoid the first founder, which would initialize a cluster.
    let leader = cluster.leader().await;
    let wiped = if leader == 1 { 2 } else { 1 };
    cluster.take(wiped).crash().await;
    cluster.storages[wiped].wipe();

    // Give the node its old ID. The leader's first call then reveals the incarnation mismatch.
    let storage = &cluster.storages[wiped];
    let cluster_id = cluster.node(leader).raft.links().identity_store().identity().cluster;
    IdentityStore::open(storage.dir.path(), &storage.name, storage.incarnation)
        .unwrap()
        .update(|identity| (identity.node_id, identity.cluster) = (Some(wiped as u64 + 1), cluster_id))
        .unwrap();
    let node = cluster.storages[wiped].start(StartMode::Bootstrap(list), &cluster.faults).await.unwrap();
    let reason = tokio::time::timeout(WAIT_TIMEOUT, node.raft.wait_for_stop()).await.unwrap();
    assert_matches!(reason, NodeStopReason::IdentityRejected(PeerRejection::ReceiverIncarnation { .. }));
    assert!(node.machine.state().applied.is_none(), "the node must apply nothing");
    node.crash().await;
    cluster.write("two").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_log_votes_only_in_first_election() {
    let storages: Vec<TestStorage> = ["n1", "n2", "n3"].into_iter().map(TestStorage::new).collect();
    let list: Vec<_> = storages.iter().map(|storage| (storage.name.clone(), storage.addr.clone())).collect();
    let faults = LinkFaults::default();
    storages[1].write_founder_identity(2);
    let wiped = storages[1].start(StartMode::Bootstrap(list), &faults).await.unwrap();

    let rejected = request_vote((2, &storages[1]), log_id(1, 7), &faults).await.unwrap_err();
    assert!(rejected.contains("does not vote"), "{rejected}");
    let granted = request_vote((2, &storages[1]), log_id(0, 0), &faults).await;
    assert_eq!(granted, Ok(true), "the first election needs this vote");

    // A snapshot that Raft ignores is discarded.
    assert_eq!(send_empty_snapshot((2, &storages[1]), &faults).await, Ok(()));
    assert_eq!(wiped.machine.staged(), 0);
    wiped.crash().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_log_prevents_start() {
    let mut cluster = RaftCluster::bootstrap().await;
    let lost = cluster.follower().await;
    until("participation is recorded", || cluster.storages[lost].has_participated()).await;
    cluster.take(lost).crash().await;
    std::fs::remove_dir_all(cluster.storages[lost].log_dir()).unwrap();
    let rejected = cluster.storages[lost].start(StartMode::Single, &cluster.faults).await;
    let Err(error @ RaftStartError::LogLost(_)) = rejected else { panic!("started") };
    assert!(error.to_string().contains("--join"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn isolated_leader_rejects_writes_and_reads() {
    let cluster = RaftCluster::bootstrap().await;
    cluster.write("one").await;
    let leader = cluster.leader().await;
    let name = cluster.storages[leader].name.clone();
    for storage in &cluster.storages {
        cluster.faults.cut(&name, &storage.addr);
        cluster.faults.cut(&storage.name, &cluster.storages[leader].addr);
    }
    let old = cluster.node(leader);
    until("the others have a leader", || {
        cluster.live().any(|node| node.raft.id() != old.raft.id() && node.raft.is_leader())
    })
    .await;
    until("the old leader notices the lost quorum", || old.raft.lacks_quorum() || !old.raft.is_leader())
        .await;
    until("the new leader has a quorum", || {
        cluster
            .live()
            .any(|node| node.raft.id() != old.raft.id() && node.raft.is_leader() && !node.raft.lacks_quorum())
    })
    .await;
    let read = old.raft.confirm_read().await.unwrap_err();
    assert_matches!(read, ReadError::NoQuorum(_) | ReadError::NoLeader);
    let write = old.raft.propose(Bytes::from_static(b"lost")).await.unwrap_err();
    assert_matches!(write, WriteError::NoQuorum | WriteError::NotLeader { .. });
    cluster.faults.heal();
    until("the old leader steps down", || !old.raft.is_leader()).await;
    cluster.write("two").await;
    cluster.wait_for_commands(2).await;
}

/// A follower responds only after syncing earlier entries. That can exceed openraft's heartbeat timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_heartbeat_acks_confirm_leadership() {
    let cluster = RaftCluster::bootstrap().await;
    cluster.write("one").await;
    cluster.faults.delay_responses(Duration::from_millis(150));
    let started = Instant::now();
    // On a busy machine the leader may change. The new leader's responses are delayed too.
    until("a quorum acknowledges a new heartbeat", || {
        cluster.live().any(|node| {
            let term_and_age = node.raft.term_and_quorum_age();
            term_and_age.and_then(|(_, quorum_age)| quorum_age).is_some_and(|age| age < started.elapsed())
        })
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unfit_leader_stays_until_another_voter_may_lead() {
    let cluster = RaftCluster::bootstrap().await;
    cluster.write("one").await;
    cluster.live().for_each(|node| node.raft.set_disk_space(1, 2));
    cluster.write("two").await;
    for heir in [0, 1, 0, 2].map(|index| &cluster.node(index).raft) {
        heir.set_disk_space(2, 2);
        until("the only fit voter leads", || heir.is_leader()).await;
        heir.set_disk_space(1, 2);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn membership_change_requires_responsive_quorum() {
    let mut cluster = RaftCluster::bootstrap().await;
    cluster.write("one").await;
    let offline = cluster.follower().await;
    let crashed = cluster.take(offline);
    let crashed_id = crashed.raft.id();
    crashed.crash().await;
    // The new leader has never had a response from the crashed node.
    let (first, successor) = (cluster.leader().await, cluster.follower().await);
    let (first_id, successor_id) = (cluster.node(first).raft.id(), cluster.node(successor).raft.id());
    cluster.node(first).raft.membership().transfer(successor_id).await.unwrap();
    until("the successor leads", || cluster.node(successor).raft.is_leader()).await;
    let (term, membership) =
        (cluster.node(successor).raft.status().term, cluster.node(successor).raft.membership().clone());

    let error = membership.transfer(crashed_id).await.unwrap_err();
    assert_matches!(error, MembershipError::Unresponsive { id, .. } if id == crashed_id);
    let lost = MembershipError::QuorumLost { voters: 2, ready: 1 };
    assert_eq!(membership.remove(first_id).await, Err(lost), "the change could not be undone");
    assert_eq!(cluster.node(successor).raft.status().term, term, "no election took place");

    // A crashed learner cannot be promoted.
    let storage = TestStorage::new("n4");
    let addrs = vec![cluster.storages[successor].addr.clone()];
    let learner = storage.start(StartMode::Join(addrs), &cluster.faults).await.unwrap();
    let learner_id = learner.raft.id();
    learner.crash().await;
    until("the learner is unresponsive", || {
        !cluster.node(successor).raft.status().responded_within(learner_id, Duration::from_secs(1))
    })
    .await;
    let error = membership.promote(learner_id).await.unwrap_err();
    assert_matches!(error, MembershipError::Unresponsive { id, .. } if id == learner_id);

    cluster.write("two").await;
    membership.remove(crashed_id).await.unwrap();
    cluster.write("three").await;
    cluster.wait_for_commands(3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_stops_if_leader_contradicts_committed_entry() {
    let (storage, faults) = (TestStorage::new("n1"), LinkFaults::default());
    storage.write_founder_identity(1);
    let node = storage.start(StartMode::Single, &faults).await.unwrap();
    until("the node is registered", || !node.machine.state().nodes.is_empty()).await;
    let applied = node.machine.state().applied.unwrap();

    send_heartbeat((1, &storage), 0, log_id(0, applied.index), &faults).await;
    assert!(node.raft.confirm_read().await.is_ok(), "a deposed leader may have other entries");
    assert!(!send_heartbeat((1, &storage), 9, log_id(9, applied.index), &faults).await);
    until("the node finds the fork", || node.raft.divergence().borrow().fork.is_some()).await;
    assert_eq!(node.raft.confirm_read().await, Err(ReadError::Stopped));
}
