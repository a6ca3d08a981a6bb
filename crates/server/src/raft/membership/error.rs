//! Why the membership stays as it is.

use std::time::Duration;

use berth_proto::error::ApiError;
use berth_store::machine::FeatureLevels;
use berth_store::raft::{BerthConfig, BerthNode};
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};

use super::{LAG_MAX, NODES_MAX, TRANSFER_TIMEOUT};
use crate::raft::status::leader_hint;

/// Why the membership was not changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// Another node leads.
    #[error("this node does not lead; {}", leader.as_ref().map_or("an election is under way, try again shortly".to_owned(), |(_, node)| format!("ask the leader at {}", node.client_addr)))]
    NotLeader {
        /// Who leads, if known.
        leader: Option<(u64, BerthNode)>,
    },
    /// Another change is under way, or the cluster is still being formed.
    #[error("another change of the membership is under way: {0}; try again shortly")]
    Busy(String),
    /// No such node.
    #[error("the cluster has no node {0}; `berth cluster status` lists its nodes")]
    UnknownNode(u64),
    /// The node is another one than was meant.
    #[error(
        "the node at {peer_addr} says that its {what} is {actual:?}, not {asked:?}: nothing was changed; give what it says, or leave it out"
    )]
    OtherNode {
        /// Where it was asked.
        peer_addr: String,
        /// Which field.
        what: &'static str,
        /// What was meant.
        asked: String,
        /// What it says.
        actual: String,
    },
    /// The name is taken.
    #[error(
        "node {id} already has the name {name:?} with another data directory: remove node {id} first, or choose another name"
    )]
    NameTaken {
        /// The name.
        name: String,
        /// Who has it.
        id: u64,
    },
    /// The node's name or an address is unusable.
    #[error("the joining node's {what} is {value:?}: give a non-empty one of at most 1,024 bytes")]
    Unusable {
        /// Which field.
        what: &'static str,
        /// Its value.
        value: String,
    },
    /// Nobody answers at the peer address.
    #[error(
        "nobody answers at {peer_addr} ({cause}): start the node with `--join`, and see that this one can reach it"
    )]
    Unreachable {
        /// Where it was asked.
        peer_addr: String,
        /// What the attempt ended with.
        cause: String,
    },
    /// The node runs an earlier version than the cluster decides by.
    #[error(
        "node {name:?} knows feature levels up to {}, and the cluster is at {}: install the version that the other nodes run",
        levels.known, levels.in_force
    )]
    TooOld {
        /// Its name.
        name: String,
        /// What the cluster is at, and what the node knows.
        levels: FeatureLevels,
    },
    /// There are as many nodes as there may be.
    #[error("the cluster has {NODES_MAX} nodes, the most it may have; remove one first")]
    Full,
    /// The learner has not caught up.
    #[error("node {id} is {lag} entries behind: ask again when it is at most {LAG_MAX} behind")]
    NotCaughtUp {
        /// The node.
        id: u64,
        /// How far behind it is.
        lag: u64,
    },
    /// A node that has no vote cannot lead.
    #[error("node {0} is a learner: promote it first")]
    NotVoter(u64),
    /// The last voter cannot leave.
    #[error("node {0} is the only voter; a cluster cannot do without")]
    LastVoter(u64),
    /// After the change too few voters would be there to decide anything, the next change included.
    #[error(
        "{voters} nodes would vote then, of whom {} have to answer and to have caught up, and only {able} do: see first that the \
         others run and catch up, or remove those that are gone",
        voters / 2 + 1
    )]
    QuorumLost {
        /// Voters after the change.
        voters: usize,
        /// Those of them that answer and have caught up.
        able: usize,
    },
    /// The leader cannot reach a majority of the current voters.
    #[error(
        "the cluster has no quorum: only {responding} of {voters} voters respond; start or reconnect the others first"
    )]
    NoQuorum {
        /// Current voters.
        voters: usize,
        /// Voters that respond, including the leader.
        responding: usize,
    },
    /// A node that is away cannot lead, and while it is asked to nobody does; nor does it vote.
    #[error("node {id} has not answered for {} ms: see that it runs, or choose another", silence.as_millis())]
    Silent {
        /// The node.
        id: u64,
        /// For how long it has not answered.
        silence: Duration,
    },
    /// The hand-over did not happen in time.
    #[error("node {0} did not take over within {secs} s; the leadership may still change", secs = TRANSFER_TIMEOUT.as_secs())]
    NotTakenOver(u64),
    /// The change may have happened or may yet.
    #[error(
        "it is unknown whether the membership was changed ({0}): look at `berth cluster status` before repeating"
    )]
    Unknown(String),
    /// Raft has stopped.
    #[error("this node is stopping; ask another one")]
    Stopped,
}

/// What callers are told, be they clients or peers.
impl From<MembershipError> for ApiError {
    fn from(error: MembershipError) -> Self {
        match &error {
            MembershipError::NotLeader { leader } => {
                Self::NotLeader { leader: leader.as_ref().map(|(id, node)| leader_hint(*id, node)) }
            }
            MembershipError::Busy(cause) => {
                Self::NotServing { state: format!("a change of the membership is under way ({cause})") }
            }
            MembershipError::UnknownNode(id) => Self::NodeUnknown { node_id: *id },
            MembershipError::Stopped => Self::NotServing { state: "it is stopping".to_owned() },
            MembershipError::Unknown(_) | MembershipError::NotTakenOver(_) => {
                Self::OutcomeUnknown { request_id: None, cause: error.to_string(), timed_out: true }
            }
            MembershipError::NameTaken { .. }
            | MembershipError::OtherNode { .. }
            | MembershipError::Unusable { .. }
            | MembershipError::Unreachable { .. }
            | MembershipError::TooOld { .. }
            | MembershipError::Full
            | MembershipError::NotCaughtUp { .. }
            | MembershipError::NotVoter(_)
            | MembershipError::QuorumLost { .. }
            | MembershipError::NoQuorum { .. }
            | MembershipError::Silent { .. }
            | MembershipError::LastVoter(_) => Self::MembershipRefused { problem: error.to_string() },
        }
    }
}

/// That another node leads says that nothing was done only where the first of the two steps was not taken, either.
pub(super) fn change_error(error: MembershipError, is_untouched: bool) -> MembershipError {
    match error {
        MembershipError::NotLeader { .. } if !is_untouched => {
            MembershipError::Unknown("the leadership changed on the way".into())
        }
        error => error,
    }
}

pub(super) fn write_error(error: RaftError<BerthConfig, ClientWriteError<BerthConfig>>) -> MembershipError {
    match error {
        // What Raft had taken by then may be with others.
        RaftError::Fatal(fatal) => MembershipError::Unknown(fatal.to_string()),
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => {
            MembershipError::NotLeader { leader: forward.leader_id.zip(forward.leader_node) }
        }
        RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => {
            MembershipError::Unknown("the leadership changed meanwhile".into())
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
    use openraft::errors::Fatal;
    use tonic::{Code, Status};

    use super::*;

    /// A node that joins asks again where it is told that it may, and gives up at any other word.
    #[test]
    fn what_passes_is_told_as_unavailable_and_what_stays_as_refused() {
        let node = BerthNode { name: "n2".into(), peer_addr: "p:1".into(), client_addr: "c:1".into() };
        for (error, code) in [
            (MembershipError::NotLeader { leader: Some((2, node)) }, Code::Unavailable),
            (MembershipError::NotLeader { leader: None }, Code::Unavailable),
            (MembershipError::Busy("the cluster is being formed".into()), Code::Unavailable),
            (MembershipError::Stopped, Code::Unavailable),
            (MembershipError::Unknown("no answer within 10 s".into()), Code::DeadlineExceeded),
            (MembershipError::NotTakenOver(2), Code::DeadlineExceeded),
            (MembershipError::UnknownNode(9), Code::NotFound),
            (MembershipError::NameTaken { name: "n2".into(), id: 2 }, Code::FailedPrecondition),
            (
                MembershipError::TooOld {
                    name: "n2".into(),
                    levels: FeatureLevels { in_force: 2, known: 1 },
                },
                Code::FailedPrecondition,
            ),
            (MembershipError::Full, Code::FailedPrecondition),
            (MembershipError::LastVoter(1), Code::FailedPrecondition),
            (MembershipError::QuorumLost { voters: 4, able: 2 }, Code::FailedPrecondition),
        ] {
            let told = ApiError::from(error);
            let status = Status::from(told.clone());
            assert_eq!(status.code(), code, "{status:?}");
            assert_eq!(ApiError::from(&status), told);
        }
    }

    #[test]
    fn a_change_of_unknown_fate_is_told_as_such() {
        let elsewhere = || MembershipError::NotLeader { leader: None };
        assert_eq!(change_error(elsewhere(), true), elsewhere());
        assert!(matches!(change_error(elsewhere(), false), MembershipError::Unknown(_)));
        let stopped = write_error(RaftError::Fatal(Fatal::Stopped));
        assert!(matches!(stopped, MembershipError::Unknown(_)), "{stopped}");
    }
}
