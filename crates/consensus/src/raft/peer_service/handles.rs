//! The components behind the peer service, and the checks of a leader's calls.

use std::sync::Arc;

use berth_store::raft::{BerthConfig, LogId, Vote};
use openraft::async_runtime::WatchReceiver;
use openraft::raft::AppendEntriesRequest;
use tonic::Status;

use crate::raft::barrier::RaftBarrier;
use crate::raft::divergence::DivergenceDetector;
use crate::raft::machine::Raft;
use crate::raft::membership::MembershipManager;
use crate::raft::read_index::ReadIndex;
use crate::raft::vote_guard::VoteGuard;

/// The components that exist once the node has an ID.
#[derive(Clone)]
pub struct RaftHandles {
    pub raft: Raft,
    pub membership: MembershipManager,
    /// Confirms the reads of peers. Its task runs on Raft's runtime.
    pub reads: ReadIndex,
    pub barrier: Arc<RaftBarrier>,
    pub guard: Arc<VoteGuard>,
}

impl RaftHandles {
    /// Returns the vote that this node has stored.
    pub(super) fn vote(&self) -> Vote {
        self.raft.server_metrics().borrow_watched().vote
    }

    /// Fails if this node must not follow the leader that sent these positions of its log.
    pub(super) fn check_leader(
        &self,
        detector: &DivergenceDetector,
        vote: &Vote,
        positions: impl IntoIterator<Item = LogId>,
    ) -> Result<(), Status> {
        let (leader, term) = (vote.leader_id.voted_for, vote.leader_id.term);
        // openraft assumes that every entry below the commit position matches.
        let committed = self.raft.metrics().borrow_watched().local_committed.max(detector.applied());
        let commit_term = committed.map_or(0, |committed| committed.committed_leader_id().term);
        // Only a deposed leader may lack a committed entry.
        if term >= self.barrier.term().max(commit_term) {
            positions.into_iter().for_each(|position| detector.compare_position(leader, position, committed));
        }
        detector.check_peer(leader)?;
        if !self.guard.allows_leader(term) {
            return Err(Status::unavailable(
                "this node has just started, and another voter may have entries of a later term",
            ));
        }
        Ok(())
    }

    pub(super) fn check_append(
        &self,
        detector: &DivergenceDetector,
        request: &AppendEntriesRequest<BerthConfig>,
    ) -> Result<(), Status> {
        let entries = request.entries.iter().map(|entry| entry.log_id);
        self.check_leader(detector, &request.vote, request.prev_log_id.into_iter().chain(entries))
    }
}
