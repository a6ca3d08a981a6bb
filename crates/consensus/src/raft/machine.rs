//! The interfaces through which Raft uses the state machine.

use std::io;

use berth_proto::internal::Branch;
use berth_store::machine::{FeatureLevels, StateSamples};
use berth_store::raft::{BerthConfig, LogId, SnapshotHandle, SnapshotMeta};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use tokio::sync::watch;
use uuid::Uuid;

/// Peers reject larger snapshot parts.
pub const SNAPSHOT_PART_BYTES_MAX: usize = 1024 * 1024;

/// The data of a snapshot, in parts of at most [`SNAPSHOT_PART_BYTES_MAX`].
pub type SnapshotSource = BoxStream<'static, io::Result<Bytes>>;

/// The state machine under Raft. It is not a type parameter, because each crate that used the node would then compile
/// openraft again.
#[cfg(not(test))]
pub type RaftMachine = berth_store::machine::Machine;
/// This crate's tests run Raft over a minimal state machine.
#[cfg(test)]
pub type RaftMachine = super::tests::MemoryMachine;

pub(crate) type Raft = openraft::Raft<BerthConfig, RaftMachine>;

/// The read side of the state machine.
///
/// Raft's safety depends on these guarantees:
/// - [`Self::applied`] advances only after the state at that position is readable.
/// - The other methods reflect the state at that position or a later one.
/// - [`SnapshotSink::finish`] returns only when the received state is complete, verified and synced.
pub trait MachineView: Send + Sync + 'static {
    /// Watches the log position of the state that readers see.
    fn applied(&self) -> watch::Receiver<Option<LogId>>;

    /// Returns `None` until the genesis entry, which creates the cluster, is applied.
    fn cluster_id(&self) -> Option<Uuid>;

    /// Returns the ID of the data directory that is bound to a node.
    fn incarnation_of(&self, node_id: u64) -> Option<Uuid>;

    /// Returns the name of a current or former member.
    fn name_of(&self, node_id: u64) -> Option<String>;

    /// Returns the samples of the recently applied entries. They can be slightly ahead of [`Self::applied`].
    fn samples(&self) -> StateSamples;

    /// Identifies the history up to `index`, or up to the last applied entry if that is earlier.
    fn branch_up_to(&self, index: u64) -> Option<Branch>;

    /// Returns the node that is bound to a data directory.
    fn node_of(&self, incarnation: Uuid) -> Option<u64>;

    /// Returns the highest applied timestamp, in Unix milliseconds.
    fn stamp_ms(&self) -> u64;

    /// Returns the cluster's active feature level and the highest that this build supports.
    fn feature_levels(&self) -> FeatureLevels;

    /// Opens a snapshot for sending.
    fn open_snapshot(&self, handle: &SnapshotHandle) -> BoxFuture<'static, io::Result<SnapshotSource>>;

    /// Returns the latest completed checkpoint, for a peer that lost its own.
    fn last_snapshot(&self) -> BoxFuture<'static, io::Result<Option<(SnapshotMeta, SnapshotHandle)>>>;

    /// Starts receiving a snapshot. Dropping the sink before `finish` discards the data.
    fn receive_snapshot(&self, meta: &SnapshotMeta) -> BoxFuture<'static, io::Result<Box<dyn SnapshotSink>>>;

    /// Discards a received snapshot unless it was installed.
    fn drop_received(&self, handle: SnapshotHandle) -> BoxFuture<'static, ()>;
}

pub trait SnapshotSink: Send {
    fn write(&mut self, part: Bytes) -> BoxFuture<'_, io::Result<()>>;

    /// Verifies and syncs what was written.
    fn finish(self: Box<Self>) -> BoxFuture<'static, io::Result<SnapshotHandle>>;
}
