//! The read side that the core may ask.

use crate::migration::{Chunk, MemberOutcome, Migrations};
use crate::{
    ChunkNo, DeviceId, HubNo, LabelSetNo, Labels, Mapping, MigrationNo, RegistrationId, Reply, RequestId,
    ScopeNo, StampNo, Timestamp, Topology,
};

/// How many accepted requests the reply table remembers.
pub const REPLIES_MAX: u64 = 262_144;

/// The newest feature level that this build supports.
///
/// Every build must apply a log entry in the same way, during a rolling upgrade and when it replays an old log. Any
/// change to the result of [`crate::decide`] or to a stored format must therefore check [`View::feature_level`].
///
/// - Level 1: the first release.
/// - Level 2: learned registration IDs, hub name aliases, `;` in device IDs, abort rules for cut-overs, Traffic
///   Manager steps for handovers, and pausing a settling handover.
///   Commands can use any host name of a hub, and device IDs can contain `;`.
///   Also [`crate::Learn`], and imports of devices whose guessed registration ID is taken.
pub const FEATURE_LEVEL: u32 = 2;

/// How far a request ID's time may lie ahead of the leader's stamp, in milliseconds. An ID from the far future would,
/// once evicted, make every honest ID look expired.
pub const REQUEST_ID_AHEAD_MS_MAX: u64 = 10_000;

/// Most devices whose IDs are equal up to ASCII case. They share a page, whatever the key of the page hash, so
/// their number must be bounded by a rule.
pub const DEVICE_TWINS_MAX: usize = 32;

/// Seats of a hub or stamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Seats {
    /// Devices that hold a seat.
    pub devices: u64,
    /// Seats reserved by migrations.
    pub reserved: u64,
}

impl Seats {
    /// Seats taken: devices and reservations.
    pub fn taken(&self) -> u64 {
        self.devices.saturating_add(self.reserved)
    }
}

/// One revision of the directory, as the core sees it. Lookups use the same view.
///
/// To be correct an implementation must:
/// - answer every method from the same revision;
/// - give counters that equal a recount of the rows;
/// - find registrations without regard to ASCII case, implied ones ([`crate::Registration::SameAsDevice`]) included.
pub trait View {
    /// The cluster's active feature level. See [`FEATURE_LEVEL`].
    fn feature_level(&self) -> u32;

    /// The mapping of a device, as it is in force ([`Mapping::in_force`]).
    fn device(&self, id: &DeviceId) -> Option<Mapping>;

    /// How many devices have an ID that equals `id` up to ASCII case, itself included.
    fn device_twins(&self, id: &DeviceId) -> usize;

    /// The device registered as `id` in `scope`.
    fn registration(&self, scope: ScopeNo, id: &RegistrationId) -> Option<DeviceId>;

    /// Stamps, hubs, scopes, routes.
    fn topology(&self) -> &Topology;

    /// Seats of a hub.
    fn hub_seats(&self, hub: HubNo) -> Seats;

    /// Seats of a stamp: the devices of its hubs, and the reservations at them of devices that hold no seat in it.
    fn stamp_seats(&self, stamp: StampNo) -> Seats;

    /// Devices of a scope.
    fn scope_devices(&self, scope: ScopeNo) -> u64;

    /// The number of an interned label set; [`LabelSetNo::EMPTY`] for the empty one.
    fn label_set_no(&self, labels: &Labels) -> Option<LabelSetNo>;

    /// The labels numbered `no`.
    fn label_set(&self, no: LabelSetNo) -> Option<&Labels>;

    /// Devices with the label set `no`.
    fn label_set_devices(&self, no: LabelSetNo) -> u64;

    /// Up to `count` numbers without a label set, lowest first, never 0.
    fn free_label_sets(&self, count: usize) -> Vec<LabelSetNo>;

    /// Every migration.
    fn migrations(&self) -> &Migrations;

    /// A chunk of a migration's members.
    fn chunk(&self, migration: MigrationNo, chunk: ChunkNo) -> Option<Chunk>;

    /// How a member left, where that is not what usually becomes of its migration's members.
    fn member_outcome(&self, migration: MigrationNo, device: &DeviceId) -> Option<MemberOutcome>;

    /// The remembered reply of a request.
    fn reply(&self, id: &RequestId) -> Option<Reply>;

    /// How many replies are remembered.
    fn replies(&self) -> u64;

    /// The reply to forget next: that of the lowest revision.
    fn oldest_reply(&self) -> Option<RequestId>;

    /// The newest time among the request IDs of forgotten replies.
    fn replies_forgotten_until(&self) -> Option<Timestamp>;

    /// How many replies to remember; the same on every replica.
    fn replies_max(&self) -> u64 {
        REPLIES_MAX
    }
}
