//! The safety conditions of the read index and of the barrier stream. `.ci/break-it` injects a bug for each.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use berth_proto::internal as pb;
use berth_store::raft::Vote;
use tokio::time::Instant;

use super::cluster::{RaftCluster, RaftTestNode, TestStorage};
use super::support::until;
use crate::raft::StartMode;
use crate::raft::heartbeats::HeartbeatAcks;
use crate::raft::network::BarrierStreams;

/// A barrier stream from one node to another.
struct Caller {
    streams: BarrierStreams,
    acks: Arc<HeartbeatAcks>,
    peer: u64,
    addr: String,
}

impl Caller {
    fn new(from: &RaftTestNode, cluster: &RaftCluster, to: usize) -> Self {
        let acks = Arc::<HeartbeatAcks>::default();
        let streams = BarrierStreams::new(Arc::clone(from.raft.links()), Arc::clone(&acks));
        Self { streams, acks, peer: cluster.node(to).raft.id(), addr: cluster.storages[to].addr.clone() }
    }

    /// Returns `None` if the stream has ended.
    async fn is_confirmed(&self, term: u64, wants_index: bool) -> Option<bool> {
        let request = pb::BarrierRequest { term, wants_index, ..Default::default() };
        Some(self.streams.exchange(self.peer, &self.addr, request).await.ok()?.confirmed)
    }
}

/// Returns a cluster that has applied one command, the indexes of its leader and followers, and its term.
async fn start() -> (RaftCluster, [usize; 3], u64) {
    let cluster = RaftCluster::bootstrap().await;
    cluster.write("one").await;
    cluster.wait_for_commands(1).await;
    let leader = cluster.leader().await;
    let term = cluster.node(leader).log.current_term().get();
    (cluster, [0, 1, 2].map(|offset| (leader + offset) % 3), term)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_sees_entry_that_a_follower_applied_first() {
    let (cluster, nodes, _) = start().await;
    let [leader, fast, slow] = nodes.map(|index| cluster.node(index));
    slow.raft.confirm_read().await.unwrap();
    let paused = (leader.machine.apply_lock.lock().await, slow.machine.apply_lock.lock().await);
    let reads = async {
        until("a follower has applied the command", || fast.commands().len() == 2).await;
        // Both reads must wait until they time out.
        let (at_leader, at_follower) = tokio::join!(leader.raft.confirm_read(), slow.raft.confirm_read());
        drop(paused);
        assert!(
            at_leader.is_err() && at_follower.is_err(),
            "a read missed an entry that another node serves"
        );
    };
    tokio::join!(leader.write("two"), reads);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_leader_with_an_entry_of_its_term_supplies_an_index() {
    let (cluster, [old, new, other], term) = start().await;
    let caller = Caller::new(cluster.node(other), &cluster, new);
    assert_eq!(caller.is_confirmed(term, true).await, Some(false), "a follower supplied an index");

    let (old, new) = (cluster.node(old), cluster.node(new));
    let paused = new.machine.apply_lock.lock().await;
    old.raft.membership().transfer(new.raft.id()).await.unwrap();
    until("the successor leads", || new.raft.is_leader()).await;
    let term = new.log.current_term().get();
    assert_eq!(caller.is_confirmed(term, true).await, Some(false), "the leader has no entry of its term");
    drop(paused);
    cluster.write("two").await;
    assert_eq!(caller.is_confirmed(term, true).await, Some(true));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_request_is_checked() {
    let (cluster, [leader, follower, _], term) = start().await;
    let to_follower = Caller::new(cluster.node(leader), &cluster, follower);
    let to_leader = Caller::new(cluster.node(follower), &cluster, leader);
    for (caller, wants_index) in [(&to_follower, false), (&to_leader, true)] {
        for (asked, expected) in [(term, true), (term - 1, false), (term + 1, false), (term, true)] {
            let confirmed = caller.is_confirmed(asked, wants_index).await;
            assert_eq!(confirmed, Some(expected), "wrong answer about term {asked} in term {term}");
        }
    }

    let storage = TestStorage::new("learner");
    let join = StartMode::Join(vec![cluster.storages[leader].addr.clone()]);
    let learner = storage.start(join, &cluster.faults).await.unwrap();
    let confirmed = Caller::new(&learner, &cluster, leader).is_confirmed(term, true).await;
    assert_eq!(confirmed, Some(false), "a node that is no voter counted toward the quorum");

    let identity_store = cluster.node(follower).raft.links().identity_store();
    identity_store.update(|identity| identity.restore_epoch += 1).unwrap();
    assert_eq!(to_follower.is_confirmed(term, false).await, None, "a superseded leader was answered");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn response_confirms_only_earlier_reads() {
    let (cluster, [leader, follower, _], term) = start().await;
    let (id, caller) =
        (cluster.node(leader).raft.id(), Caller::new(cluster.node(leader), &cluster, follower));
    let vote = Vote::new_committed(term, id);
    cluster.faults.delay_responses(Duration::from_millis(20));
    assert!(caller.streams.request_confirmation(caller.peer, &caller.addr, vote));
    let next_read = Instant::now();
    let confirmed_at = || caller.acks.last_quorum((id, &vote), &[BTreeSet::from([caller.peer])]);
    until("the follower has responded", || confirmed_at().is_some()).await;
    assert!(confirmed_at() <= Some(next_read), "a response confirmed a read that arrived after its request");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_voter_confirms_nothing_until_it_has_the_reports() {
    // The guard ignores a voter after three seconds of silence, so a slower attempt proves nothing.
    for _ in 0..10 {
        let (mut cluster, [leader, follower, other], term) = start().await;
        cluster.take(follower).crash().await;
        for voter in [leader, other] {
            cluster.faults.cut(&cluster.storages[follower].name, &cluster.storages[voter].addr);
        }
        let restarted = Instant::now();
        cluster.restart(follower).await;
        let confirmed = Caller::new(cluster.node(leader), &cluster, follower).is_confirmed(term, false).await;
        if restarted.elapsed() < Duration::from_secs(3) {
            assert_eq!(confirmed, Some(false), "the node ignored its vote guard");
            return;
        }
    }
    panic!("no restart finished while the guard was active");
}
