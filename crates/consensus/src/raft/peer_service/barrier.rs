//! Answers the requests of a barrier stream. Each request passes the same checks as a unary call.

use std::sync::Arc;

use berth_proto::internal as pb;
use berth_store::raft::Vote;
use tonic::Status;
use tonic::metadata::MetadataMap;

use super::RaftHandles;
use crate::metrics::WorkMetrics;
use crate::raft::network::PeerLinks;
use crate::raft::wire;

pub(super) struct BarrierResponder {
    pub(super) caller: u64,
    /// Contains the caller's envelope.
    pub(super) metadata: MetadataMap,
    pub(super) handles: RaftHandles,
    pub(super) links: Arc<PeerLinks>,
    pub(super) work: Arc<WorkMetrics>,
}

impl BarrierResponder {
    /// Never waits. An error ends the stream.
    pub(super) fn respond(&self, request: &pb::BarrierRequest) -> Result<pb::BarrierResponse, Status> {
        let (&pb::BarrierRequest { sequence, term, .. }, detector) = (request, self.links.detector());
        self.links.identity_store().check(&self.metadata, self.links.view().as_ref())?;
        detector.check_peer(self.caller)?;
        if !request.wants_index {
            let vote = Vote::new_committed(term, self.caller);
            let is_allowed = self.handles.check_leader(detector, &vote, []).is_ok();
            let is_current = term == self.handles.barrier.term();
            return Ok(pb::BarrierResponse { sequence, confirmed: is_allowed && is_current, index: None });
        }
        // A removed node is part of no quorum. It learns of its removal from the unary call.
        let index = self.handles.barrier.confirm_with(self.caller, term).map(|at| {
            self.work.record_peer_read();
            let sample = detector.sample_for(request.applied_index);
            pb::ReadIndexResponse { at: Some(wire::position(&at)), sample }
        });
        Ok(pb::BarrierResponse { sequence, confirmed: index.is_some(), index })
    }
}
