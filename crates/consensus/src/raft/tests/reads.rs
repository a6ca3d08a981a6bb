//! The conditions under which a quorum confirms a read.

use std::collections::BTreeSet;

use berth_store::raft::Vote;
use tokio::time::Instant;

use super::cluster::{RaftCluster, TestStorage};
use super::support::until;
use crate::raft::StartMode;

/// The reads directly follow the cut, so the leader's lease is still valid.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_without_quorum_confirms_no_read() {
    let cluster = RaftCluster::bootstrap().await;
    let storage = TestStorage::new("learner");
    let join = StartMode::Join(vec![cluster.storages[0].addr.clone()]);
    let learner = storage.start(join, &cluster.faults).await.unwrap();
    cluster.write("one").await;
    until("the learner has the command", || learner.commands() == ["one"]).await;
    let index = cluster.leader().await;
    let (leader, follower) = (cluster.node(index), cluster.node((index + 1) % 3));
    let (term, (id, node)) = (leader.log.current_term().get(), leader.raft.leader().unwrap());
    for voter in &cluster.storages {
        cluster.faults.cut(&cluster.storages[index].name, &voter.addr);
    }
    let (own, by_learner, later_term, without_term) = tokio::join!(
        leader.raft.confirm_read(),
        learner.raft.links().read_index(id, &node, term),
        follower.raft.links().read_index(id, &node, term + 1),
        follower.raft.links().read_index(id, &node, 0),
    );
    assert!(own.is_err(), "the leader relied on its lease");
    assert!(by_learner.is_err(), "a learner counted toward the quorum");
    assert!(later_term.is_err() && without_term.is_err(), "a voter counted without the leader's term");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn voter_confirms_only_its_current_term() {
    let cluster = RaftCluster::bootstrap().await;
    cluster.write("one").await;
    let index = cluster.leader().await;
    let (old, new) = (cluster.node(index), cluster.node((index + 1) % 3));
    let old_term = old.log.current_term().get();
    old.raft.membership().transfer(new.raft.id()).await.unwrap();
    until("the successor leads", || old.raft.leader().is_some_and(|(id, _)| id == new.raft.id())).await;

    let (links, (id, node)) = (old.raft.links(), old.raft.leader().unwrap());
    let is_confirmed = async |vote| {
        let since = Instant::now();
        links.request_confirmation(id, &node, vote);
        links.acks().wait_for_quorum(since, (old.raft.id(), &vote), &[BTreeSet::from([id])]).await.is_some()
    };
    assert!(!is_confirmed(Vote::new_committed(old_term, old.raft.id())).await);
    assert!(is_confirmed(Vote::new_committed(new.log.current_term().get(), id)).await);
}
