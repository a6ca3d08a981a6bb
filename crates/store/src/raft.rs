//! Berth's openraft type configuration and aliases.
//!
//! There is one leader per term, and log IDs are `(term, index)`. Node IDs are assigned through the log.
//! Payloads are owned bytes.

pub mod codec;

use std::fmt;
use std::path::PathBuf;

use berth_core::{Outcome, Rejection};
use openraft::impls::leader_id_std::LeaderId as StdLeaderId;
use openraft::type_config::alias::{
    CommittedLeaderIdOf, EntryOf, LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf, VoteOf,
};

pub use crate::payload::Payload;

openraft::declare_raft_types!(
    /// The type parameters for openraft.
    pub BerthConfig:
        D = Payload,
        R = EntryResults,
        NodeId = u64,
        Node = BerthNode,
        Term = u64,
        LeaderId = openraft::impls::leader_id_std::LeaderId<Self::Term, Self::NodeId>,
        AsyncRuntime = openraft_rt_tokio::TokioRuntime,
);

/// A position in the Raft log: `(term, index)`.
pub type LogId = LogIdOf<BerthConfig>;
pub type Entry = EntryOf<BerthConfig>;
/// Blank, a [`Payload`] or a membership.
pub type EntryPayload = openraft::type_config::alias::PayloadOf<BerthConfig>;
/// A vote: the leader voted for, and whether a quorum granted it.
pub type Vote = VoteOf<BerthConfig>;
/// The leader part of a vote.
pub type LeaderId = StdLeaderId<u64, u64>;
/// Voters and learners with their addresses.
pub type Membership = openraft::Membership<u64, BerthNode>;
/// A membership with the position of the entry that set it.
pub type StoredMembership = StoredMembershipOf<BerthConfig>;
/// A snapshot's log position and membership.
pub type SnapshotMeta = SnapshotMetaOf<BerthConfig>;
/// A [`SnapshotMeta`] with its [`SnapshotHandle`].
pub type Snapshot = SnapshotOf<BerthConfig, SnapshotHandle>;

#[must_use]
pub fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(CommittedLeaderIdOf::<BerthConfig>::new(term), index)
}

/// A node in the Raft membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BerthNode {
    /// Chosen by the operator and unique in the cluster.
    pub name: String,
    /// `host:port` for peers.
    pub peer_addr: String,
    /// `host:port` for clients. It is returned as the leader hint.
    pub client_addr: String,
}

impl fmt::Display for BerthNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (peers {}, clients {})", self.name, self.peer_addr, self.client_addr)
    }
}

pub type CommandResult = Result<Outcome, Rejection>;

/// The results of an entry's commands, in order. Empty for entries without commands.
#[derive(Clone, Debug, Default)]
pub struct EntryResults {
    pub results: Vec<CommandResult>,
    /// Ascending indexes of the commands that were retries and got the outcome of an earlier attempt.
    pub repeats: Vec<usize>,
    /// The commands that had effects, by ascending index.
    pub effects: Vec<(usize, crate::machine::Effects)>,
}

/// Locates a snapshot on disk. It holds no pages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotHandle {
    /// A completed local checkpoint, ready to be sent.
    Checkpoint { generation: u64 },
    /// A snapshot from a peer that is synced, verified and ready to install.
    Received { dir: PathBuf },
}
