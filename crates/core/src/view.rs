//! The read interface to the directory.

use crate::migration::{Chunk, MemberOutcome, Migrations, TwinMark};
use crate::{
    ChunkNo, DeviceId, HubNo, LabelSetNo, Labels, Mapping, MigrationNo, RegistrationId, Reply, RequestId,
    ScopeNo, StampNo, Timestamp, Topology,
};

/// Maximum replies stored for request deduplication.
pub const REPLIES_MAX: u64 = 262_144;

/// The newest feature level that this build supports.
///
/// Every build must apply a log entry in the same way, during a rolling upgrade and when it replays an old log. Any
/// change to the result of [`crate::decide`] or to a stored format must therefore check [`View::feature_level`].
/// [`crate::levels`] names the rules of each level.
pub const FEATURE_LEVEL: u32 = 11;

/// The lowest feature level at which a node serves. Only code that applies the log needs the rules of lower levels.
pub const LEVEL_FLOOR: u32 = 11;

/// Maximum time by which a request ID may be ahead of the leader's clock. Evicting an ID from the far future
/// would make all current IDs look expired.
pub const REQUEST_ID_AHEAD_MS_MAX: u64 = 10_000;

/// Maximum devices whose IDs differ only in ASCII case. They always hash to the same storage page, so their
/// number needs a bound.
pub const CASE_VARIANTS_MAX: usize = 32;

/// The capacity in use at a hub or stamp.
///
/// Plan tokens hash the `Debug` output, so renaming this type or its fields invalidates them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Seats {
    pub devices: u64,
    /// Capacity reserved by migrations.
    pub reserved: u64,
}

impl Seats {
    pub fn taken(&self) -> u64 {
        self.devices.saturating_add(self.reserved)
    }
}

/// A snapshot of the directory, used by decisions and lookups.
///
/// An implementation must:
/// - serve every method from the same revision;
/// - return counters that equal a recount of the rows;
/// - find registration IDs case-insensitively, including implied ones
///   ([`crate::Registration::SameAsDevice`]).
pub trait View {
    /// The cluster's active feature level. See [`FEATURE_LEVEL`].
    fn feature_level(&self) -> u32;

    /// Returns the device's effective mapping. See [`Mapping::effective`].
    fn device(&self, id: &DeviceId) -> Option<Mapping>;

    /// Counts the devices whose ID equals `id`, ignoring ASCII case.
    fn case_variant_count(&self, id: &DeviceId) -> usize;

    /// Returns the device registered as `id` in `scope`.
    fn registration(&self, scope: ScopeNo, id: &RegistrationId) -> Option<DeviceId>;

    fn topology(&self) -> &Topology;

    fn hub_seats(&self, hub: HubNo) -> Seats;

    /// Counts the devices on the stamp's hubs, and the reservations for devices from other stamps.
    fn stamp_seats(&self, stamp: StampNo) -> Seats;

    fn scope_devices(&self, scope: ScopeNo) -> u64;

    /// Returns the number of an interned label set, or [`LabelSetNo::EMPTY`] for the empty set.
    fn label_set_no(&self, labels: &Labels) -> Option<LabelSetNo>;

    fn label_set(&self, no: LabelSetNo) -> Option<&Labels>;

    fn label_set_devices(&self, no: LabelSetNo) -> u64;

    /// Returns up to `count` unused label set numbers, lowest first. Never returns 0.
    fn free_label_sets(&self, count: usize) -> Vec<LabelSetNo>;

    fn migrations(&self) -> &Migrations;

    fn chunk(&self, migration: MigrationNo, chunk: ChunkNo) -> Option<Chunk>;

    /// Returns a former member's outcome, if it is an exception to the migration's default.
    fn member_outcome(&self, migration: MigrationNo, device: &DeviceId) -> Option<MemberOutcome>;

    fn twin_mark(&self, migration: MigrationNo, device: &DeviceId) -> Option<TwinMark>;

    fn reply(&self, id: &RequestId) -> Option<Reply>;

    fn reply_count(&self) -> u64;

    /// Returns the reply with the lowest revision, which is evicted next.
    fn oldest_reply(&self) -> Option<RequestId>;

    /// Returns the newest timestamp among evicted request IDs.
    fn replies_evicted_until(&self) -> Option<Timestamp>;

    /// Must be the same on every replica.
    fn replies_max(&self) -> u64 {
        REPLIES_MAX
    }
}
