//! Detects followers that lost acknowledged entries. openraft sends the entries again, but does not report it.

use std::collections::BTreeMap;

use berth_store::raft::LogId;
use parking_lot::Mutex;

use crate::raft::membership::NODES_MAX;

#[derive(Default)]
pub(super) struct LogReversions(Mutex<BTreeMap<u64, Progress>>);

#[derive(Clone, Copy, Default)]
pub(super) struct Progress {
    /// The leader's term when the follower acknowledged `acked`.
    term: u64,
    acked: Option<LogId>,
    reversions: u64,
}

impl LogReversions {
    pub(super) fn progress(&self, peer: u64) -> Progress {
        self.0.lock().get(&peer).copied().unwrap_or_default()
    }

    pub(super) fn record_ack(&self, peer: u64, term: u64, acked: Option<LogId>) {
        let mut peers = self.0.lock();
        if peers.len() > NODES_MAX {
            peers.pop_first();
        }
        let progress = peers.entry(peer).or_default();
        (progress.term, progress.acked) = (term, acked);
    }

    /// Records that `peer` lacks the entry `missing`. `before` is its progress when the request was sent.
    pub(super) fn record_conflict(&self, peer: u64, term: u64, missing: LogId, before: Progress) {
        let Some(acked) = before.acked.filter(|acked| before.term == term && missing <= *acked) else {
            return;
        };
        // A heartbeat and the entry stream can both report the same reversion.
        match self.0.lock().get_mut(&peer).filter(|progress| progress.reversions == before.reversions) {
            Some(progress) => (progress.acked, progress.reversions) = (None, before.reversions + 1),
            None => return,
        }
        tracing::warn!(
            peer,
            acknowledged = acked.index(),
            "the log of node {peer} became shorter; sending the lost entries again. Check whether its disk was \
             restored from a snapshot or ignores fsync"
        );
    }

    pub(super) fn counts(&self) -> BTreeMap<u64, u64> {
        let peers = self.0.lock();
        peers
            .iter()
            .map(|(peer, progress)| (*peer, progress.reversions))
            .filter(|(_, count)| *count > 0)
            .collect()
    }
}
