//! Runs openraft: peer transport, elections, linearizable reads, group commit and membership.
//!
//! Commands are opaque bytes in this module. It reads the state machine only through [`MachineView`].
//!
//! - [`node`] starts and stops Raft on a dedicated runtime.
//! - [`bootstrap`] forms or joins a cluster. [`membership`] changes it.
//! - [`grouper`] packs commands into entries and `quorum` replicates them.
//! - [`read_index`] batches reads and `barrier` confirms them.
//! - [`network`] is the peer client and [`peer_service`] is the server. [`identity`] checks each caller.
//! - `changes` tells the background tasks of a new role, leader or membership.
//! - `probe` measures the links; `election` uses the result to time elections.
//! - `fitness` says whether a node may lead. `succession` hands over while the leader may not.
//! - `vote_guard` restricts votes after a restart. `discovery` finds members that have moved.
//! - `divergence` compares the replicas. `founders` promotes the replacements of founders.

mod adaptor;
mod assemble;
mod barrier;
pub mod bootstrap;
mod changes;
mod clock;
pub mod dial;
mod discovery;
pub mod disk_space;
mod divergence;
mod election;
pub mod feature_upgrade;
mod fitness;
mod floor;
mod founders;
pub mod grouper;
mod heartbeats;
pub mod identity;
pub mod machine;
mod maintenance;
pub mod membership;
pub mod network;
mod newcomer;
pub mod node;
pub mod peer_service;
mod probe;
mod quorum;
pub mod read_index;
mod removal;
mod snapshot;
pub mod status;
mod succession;
pub mod timing;
mod vote_guard;
mod wire;

#[cfg(test)]
pub(crate) mod tests;

pub use adaptor::MachineAdaptor;
pub use bootstrap::StartMode;
pub use clock::{Clock, SystemClock};
pub use dial::{Dial, PeerIo, TcpDial};
pub use disk_space::VoterDiskSpace;
pub use divergence::Divergence;
pub use fitness::Unfit;
pub use floor::BelowFloor;
pub use grouper::{CommittedCommand, WriteError};
pub use identity::Identity;
pub use machine::{MachineView, SnapshotSink, SnapshotSource};
pub use membership::MembershipError;
pub use node::{ClusterSeed, NodeStopReason, RaftNode, RaftNodeOptions, RaftStartError};
pub use peer_service::ForwardHandlers;
pub use read_index::{ReadError, ReadPoint, Role};
pub use status::{Leadership, MemberStatus, NodeStatus, leader_hint};
pub use timing::Timing;
