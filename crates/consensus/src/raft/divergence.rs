//! Detects that members have committed different things, and keeps them apart.
//!
//! Raft rules this out only while disks keep what they have synced. Each response to `Hello` or `ReadIndex` therefore
//! carries a [`StateSample`] at the last index that both nodes have applied. The caller compares it with its own.
//! Samples cover only recent entries, so `Hello` also carries a hash of the lineage, which survives restarts.
//!
//! - **Different entries are a fork.** Each side may have acknowledged writes that the other lacks, and only an operator
//!   can choose one. A node that finds a fork stops serving and stops taking part in Raft, also after a restart.
//!   So does each member that meets such a node.
//! - **The same entries with different digests** mean that one replica is wrong. The two nodes refuse each other's
//!   calls. A majority that agrees keeps its quorum, and the other nodes lose theirs.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_proto::internal as pb;
use berth_store::machine::{StateSample, StateSamples};
use berth_store::raft::LogId;
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::Status;

use super::identity::SharedIdentity;
use super::machine::{MachineView, Raft};
use super::{probe, wire};

/// The known differences between this node and other members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Divergence {
    /// The evidence of a fork.
    pub fork: Option<String>,
    /// By node ID, the first index at which that node was seen to have another digest.
    pub digests: BTreeMap<u64, u64>,
}

pub(super) struct DivergenceDetector {
    found: watch::Sender<Divergence>,
    samples: StateSamples,
    /// The newest entry that a peer has applied, and that peer. [`Self::watch_own_term`] takes it.
    newest_applied: Mutex<Option<(LogId, u64)>>,
    identity_store: SharedIdentity,
}

impl DivergenceDetector {
    pub(super) fn new(samples: StateSamples, identity_store: SharedIdentity) -> Self {
        let found = Divergence { fork: identity_store.stored_fork(), ..Divergence::default() };
        Self { found: watch::Sender::new(found), samples, newest_applied: Mutex::default(), identity_store }
    }

    pub(super) fn watch(&self) -> watch::Receiver<Divergence> {
        self.found.subscribe()
    }

    pub(super) fn is_forked(&self) -> bool {
        self.found.borrow().fork.is_some()
    }

    /// Fails if this node must not exchange Raft calls with `peer`.
    pub(super) fn check_peer(&self, peer: u64) -> Result<(), Status> {
        let found = self.found.borrow();
        if found.fork.is_some() {
            return Err(Status::unavailable("the cluster's history has forked"));
        }
        match found.digests.get(&peer) {
            Some(index) => Err(Status::unavailable(format!("the replicas differ at log index {index}"))),
            None => Ok(()),
        }
    }

    pub(super) fn applied(&self) -> Option<LogId> {
        self.samples.up_to(u64::MAX).map(|sample| sample.position)
    }

    /// Returns the sample for a caller that has applied `index`.
    pub(super) fn sample_for(&self, index: Option<u64>) -> Option<pb::StateSample> {
        self.samples.up_to(index?).as_ref().map(wire::sample)
    }

    /// Compares everything that a member reports about its replica.
    pub(super) fn compare_hello(&self, peer: u64, hello: &pb::HelloResponse, view: &dyn MachineView) {
        if let Some(pb::Branch { index, hash }) = hello.branch
            && view.branch_up_to(index).is_some_and(|ours| ours.index == index && ours.hash != hash)
        {
            self.record_fork(format!("node {peer} has committed other entries up to log index {index}"));
        }
        self.compare_sample(peer, hello.sample.as_ref());
        if let Some(applied) = hello.applied.as_ref().map(wire::from_position) {
            self.compare_position(peer, applied, self.applied());
            let mut newest = self.newest_applied.lock();
            *newest = newest.max(Some((applied, peer)));
        }
        if hello.forked {
            self.record_fork(format!("node {peer} has reported it"));
        }
    }

    /// Records a fork if this node leads, and a peer has applied more of its term than it has written.
    ///
    /// The term then had another leader. No entry may differ yet, but this leader's reads are already stale.
    pub(super) async fn watch_own_term(&self, raft: &Raft) {
        loop {
            tokio::time::sleep(probe::INTERVAL).await;
            let Some((theirs, peer)) = self.newest_applied.lock().take() else { continue };
            let (term, index) = (theirs.committed_leader_id().term, theirs.index);
            // The metrics can be behind the entries that this node has sent, so only Raft's own state is evidence.
            let lacks_entry = raft.with_raft_state(move |state| {
                let is_own_term = state.server_state.is_leader() && state.vote_ref().leader_id.term == term;
                is_own_term && state.log_ids.last() < Some(&theirs)
            });
            if lacks_entry.await == Ok(true) {
                self.record_fork(format!(
                    "node {peer} has entry {index} of term {term}, which its leader lacks"
                ));
            }
        }
    }

    /// Compares a member's sample with this node's sample at the same index, if it still has one.
    pub(super) fn compare_sample(&self, peer: u64, theirs: Option<&pb::StateSample>) {
        let Some(theirs) = theirs.and_then(wire::from_sample) else { return };
        let index = theirs.position.index;
        let Some(ours) = self.samples.up_to(index).filter(|ours| ours.position.index == index) else {
            return;
        };
        // A node that forgot its vote can give one term two leaders. Their entries differ only in content.
        let entry = |sample: StateSample| (sample.position, sample.stamp_ms);
        if entry(ours) != entry(theirs) {
            return self.record_fork(format!("node {peer} has committed another entry at log index {index}"));
        }
        self.found.send_if_modified(|found| match (found.digests.get(&peer), ours.digest == theirs.digest) {
            (None, false) => found.digests.insert(peer, index).is_none(),
            // A restart or a snapshot has repaired one of the two.
            (Some(first), true) if *first <= index => found.digests.remove(&peer).is_some(),
            _ => false,
        });
    }

    /// Records a fork if `theirs` and `committed` cannot be in one log.
    ///
    /// `theirs` must be committed too, or come from a leader that must have `committed`.
    pub(super) fn compare_position(&self, peer: u64, theirs: LogId, committed: Option<LogId>) {
        let Some(ours) = committed.filter(|ours| contradicts(*ours, theirs)) else { return };
        let describe = |id: LogId| format!("entry {} in term {}", id.index, id.committed_leader_id().term);
        let (theirs, ours) = (describe(theirs), describe(ours));
        self.record_fork(format!("node {peer} has {theirs}, but this node has committed {ours}"));
    }

    /// Forgets the nodes that have left the cluster.
    pub(super) fn retain_members(&self, is_member: impl Fn(u64) -> bool) {
        self.found.send_if_modified(|found| {
            let before = found.digests.len();
            found.digests.retain(|peer, _| is_member(*peer));
            found.digests.len() != before
        });
    }

    fn record_fork(&self, evidence: String) {
        let is_first = self.found.send_if_modified(|found| {
            let is_first = found.fork.is_none();
            found.fork.get_or_insert_with(|| evidence.clone());
            is_first
        });
        if is_first {
            let identity_store = Arc::clone(&self.identity_store);
            berth_host::spawn_blocking(move || {
                if let Err(error) = identity_store.store_fork(&evidence) {
                    tracing::error!(%error, "cannot record the fork; this node would serve again after a restart");
                }
            });
        }
    }
}

/// Returns true if no log can hold both positions. Within one log, terms never fall and each index has one term.
fn contradicts(a: LogId, b: LogId) -> bool {
    let (earlier, later) = (a.min(b), a.max(b));
    earlier != later && earlier.index >= later.index
}

#[cfg(test)]
mod tests {
    use berth_store::raft::log_id;
    use uuid::Uuid;

    use super::*;
    use crate::raft::identity::IdentityStore;

    #[test]
    fn positions_of_one_log_do_not_contradict() {
        for (term, index, expected) in [
            (5, 10, false),
            (5, 9, false),
            (4, 9, false),
            (6, 11, false),
            (4, 10, true),
            (4, 11, true),
            (6, 10, true),
            (6, 9, true),
        ] {
            assert_eq!(contradicts(log_id(5, 10), log_id(term, index)), expected, "{term}, {index}");
        }
    }

    #[tokio::test]
    async fn samples_tell_a_wrong_replica_from_a_fork() {
        let dir = tempfile::tempdir().unwrap();
        let identity_store = Arc::new(IdentityStore::open(dir.path(), "n1", Uuid::nil()).unwrap());
        let sample =
            |index| StateSample { position: log_id(1, index), stamp_ms: index, digest: index.into() };
        let samples = StateSamples::default();
        (1..=3).map(sample).for_each(|sample| samples.record(sample));
        let detector = DivergenceDetector::new(samples, identity_store);
        let accepts = |theirs| {
            detector.compare_sample(2, Some(&wire::sample(&theirs)));
            [2, 3].map(|peer| detector.check_peer(peer).is_ok())
        };
        assert_eq!(accepts(sample(4)), [true, true], "this node has not applied the entry");
        assert_eq!(accepts(StateSample { digest: 0, ..sample(2) }), [false, true]);
        assert_eq!(accepts(sample(1)), [false, true], "an earlier agreement proves nothing");
        assert_eq!(accepts(sample(3)), [true, true]);
        assert_eq!(accepts(StateSample { stamp_ms: 0, ..sample(3) }), [false, false]);
        assert_eq!(accepts(sample(3)), [false, false], "a fork is permanent");
    }
}
