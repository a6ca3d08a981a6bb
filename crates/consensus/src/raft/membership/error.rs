//! Errors of membership changes, and their mapping to API errors.

use std::time::Duration;

use berth_proto::error::{ApiError, NEW_NODE_UNREACHABLE};
use berth_store::machine::FeatureLevels;
use berth_store::raft::{BerthConfig, BerthNode};
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};

use super::limits::{LAG_MAX, NODES_MAX, TRANSFER_TIMEOUT};
use crate::raft::fitness::Unfit;
use crate::raft::status::leader_hint;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    #[error("this node is not the leader; {}", leader.as_ref().map_or("an election is in progress, try again shortly".to_owned(), |(_, node)| format!("use the leader at {}", node.client_addr)))]
    NotLeader { leader: Option<(u64, BerthNode)> },
    /// Another change is in progress, or the cluster is still bootstrapping.
    #[error("another membership change is in progress: {0}; try again shortly")]
    Busy(String),
    #[error("the cluster has no node {0}; `berth cluster status` lists its nodes")]
    UnknownNode(u64),
    /// The node at the address does not match the request.
    #[error(
        "the node at {peer_addr} has {field} {actual:?}, not {expected:?}; nothing was changed. Correct \
         or omit the {field}"
    )]
    NodeMismatch { peer_addr: String, field: &'static str, expected: String, actual: String },
    #[error(
        "node {id} already has the name {name:?} with another data directory: remove node {id} first (`berth cluster remove {id}`), or choose another name"
    )]
    NameTaken { name: String, id: u64 },
    #[error("invalid {field} of the joining node: {value:?}; expected 1 to 1,024 bytes")]
    InvalidField { field: &'static str, value: String },
    #[error("cannot add the node at {peer_addr}: {problem}; check the peer address")]
    Ineligible { peer_addr: String, problem: &'static str },
    #[error(
        "{NEW_NODE_UNREACHABLE} at {peer_addr} ({cause}); start the node with `--join` and check that the \
         leader can connect to it"
    )]
    Unreachable { peer_addr: String, cause: String },
    #[error(
        "node {name:?} supports feature levels up to {}, but the cluster is at {}: install the version \
         that the other nodes run",
        levels.supported, levels.active
    )]
    TooOld { name: String, levels: FeatureLevels },
    #[error("the cluster has the maximum of {NODES_MAX} nodes; remove one first")]
    Full,
    #[error("node {id} is {lag} entries behind; retry when it is at most {LAG_MAX} behind")]
    NotCaughtUp { id: u64, lag: u64 },
    #[error("node {0} is a learner: promote it first")]
    NotVoter(u64),
    #[error("node {0} is the only voter; add and promote another node first")]
    LastVoter(u64),
    /// After the change, the cluster could commit nothing, not even another change.
    #[error(
        "the change would need a quorum of {} among {voters}, but only {ready} can vote \
         now; start the others and let them catch up, or remove the lost nodes first",
        voters / 2 + 1
    )]
    QuorumLost {
        /// Voters after the change.
        voters: usize,
        /// Number of those voters that respond and have caught up.
        ready: usize,
    },
    /// The leader cannot reach a majority of the current voters.
    #[error(
        "the cluster has no quorum: only {responding} of {voters} voters respond; start or reconnect the others first"
    )]
    NoQuorum {
        voters: usize,
        /// Voters that respond, including the leader.
        responding: usize,
    },
    /// The node can neither vote nor lead. A transfer to it would leave the cluster temporarily without a
    /// leader.
    #[error("node {id} has not answered for {} ms; check that it is running, or choose another node", silence.as_millis())]
    Unresponsive { id: u64, silence: Duration },
    #[error(
        "node {name} may not lead, because {reason}; see `berth cluster status`, and repair it or choose another node"
    )]
    MayNotLead { name: String, reason: Unfit },
    #[error("node {0} did not become leader within {secs} s; the transfer may still complete", secs = TRANSFER_TIMEOUT.as_secs())]
    TransferTimeout(u64),
    /// The change may have committed, or may commit later.
    #[error("outcome of the membership change unknown ({0}); check `berth cluster status` before retrying")]
    Unknown(String),
    #[error("this node is stopping; use another node")]
    Stopped,
}

impl From<MembershipError> for ApiError {
    fn from(error: MembershipError) -> Self {
        match &error {
            MembershipError::NotLeader { leader } => {
                Self::NotLeader { leader: leader.as_ref().map(|(id, node)| leader_hint(*id, node)) }
            }
            MembershipError::Busy(cause) => {
                Self::NotServing { state: format!("a membership change is in progress ({cause})") }
            }
            MembershipError::UnknownNode(id) => Self::NodeUnknown { node_id: *id },
            MembershipError::Stopped => Self::NotServing { state: "it is stopping".to_owned() },
            MembershipError::Unknown(_) | MembershipError::TransferTimeout(_) => {
                Self::OutcomeUnknown { request_id: None, cause: error.to_string(), timed_out: true }
            }
            MembershipError::NameTaken { .. }
            | MembershipError::NodeMismatch { .. }
            | MembershipError::InvalidField { .. }
            | MembershipError::Ineligible { .. }
            | MembershipError::Unreachable { .. }
            | MembershipError::TooOld { .. }
            | MembershipError::Full
            | MembershipError::NotCaughtUp { .. }
            | MembershipError::NotVoter(_)
            | MembershipError::QuorumLost { .. }
            | MembershipError::NoQuorum { .. }
            | MembershipError::Unresponsive { .. }
            | MembershipError::MayNotLead { .. }
            | MembershipError::LastVoter(_) => Self::MembershipRefused { problem: error.to_string() },
        }
    }
}

/// Keeps `NotLeader` only if the change wrote nothing. Once the joint configuration is in the log, the
/// outcome is unknown.
pub(super) fn change_error(error: MembershipError, is_untouched: bool) -> MembershipError {
    match error {
        MembershipError::NotLeader { .. } if !is_untouched => {
            MembershipError::Unknown("the leader changed during the operation".into())
        }
        error => error,
    }
}

pub(super) fn write_error(error: RaftError<BerthConfig, ClientWriteError<BerthConfig>>) -> MembershipError {
    match error {
        // The entry may have been replicated before Raft stopped.
        RaftError::Fatal(fatal) => MembershipError::Unknown(fatal.to_string()),
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => {
            MembershipError::NotLeader { leader: forward.leader_id.zip(forward.leader_node) }
        }
        RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => {
            MembershipError::Unknown("the leader changed during the operation".into())
        }
        RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) => match error {
            ChangeMembershipError::LearnerNotFound(error) => MembershipError::UnknownNode(error.node_id),
            error => MembershipError::Busy(error.to_string()),
        },
        RaftError::APIError(ClientWriteError::PreconditionFailed(error)) => {
            MembershipError::Busy(error.to_string())
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use openraft::errors::Fatal;
    use tonic::{Code, Status};

    use super::*;

    /// A joining node retries transient errors and gives up on all others.
    #[test]
    fn membership_errors_map_to_status_codes() {
        let node = BerthNode { name: "n2".into(), peer_addr: "p:1".into(), client_addr: "c:1".into() };
        for (error, code) in [
            (MembershipError::NotLeader { leader: Some((2, node)) }, Code::Unavailable),
            (MembershipError::NotLeader { leader: None }, Code::Unavailable),
            (MembershipError::Busy("the cluster is being formed".into()), Code::Unavailable),
            (MembershipError::Stopped, Code::Unavailable),
            (MembershipError::Unknown("timed out after 10 s".into()), Code::DeadlineExceeded),
            (MembershipError::TransferTimeout(2), Code::DeadlineExceeded),
            (MembershipError::UnknownNode(9), Code::NotFound),
            (MembershipError::NameTaken { name: "n2".into(), id: 2 }, Code::FailedPrecondition),
            (
                MembershipError::TooOld {
                    name: "n2".into(),
                    levels: FeatureLevels { active: 2, supported: 1 },
                },
                Code::FailedPrecondition,
            ),
            (MembershipError::Full, Code::FailedPrecondition),
            (MembershipError::LastVoter(1), Code::FailedPrecondition),
            (MembershipError::QuorumLost { voters: 4, ready: 2 }, Code::FailedPrecondition),
        ] {
            let api_error = ApiError::from(error);
            let status = Status::from(api_error.clone());
            assert_eq!(status.code(), code, "{status:?}");
            assert_eq!(ApiError::from(&status), api_error);
        }
    }

    #[test]
    fn interrupted_change_has_unknown_outcome() {
        let not_leader = || MembershipError::NotLeader { leader: None };
        assert_eq!(change_error(not_leader(), true), not_leader());
        assert_matches!(change_error(not_leader(), false), MembershipError::Unknown(_));
        let stopped = write_error(RaftError::Fatal(Fatal::Stopped));
        assert_matches!(stopped, MembershipError::Unknown(_));
    }
}
