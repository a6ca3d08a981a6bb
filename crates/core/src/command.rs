//! The commands in the replicated log.

use crate::disconnect::Trial;
use crate::doubt::Mark;
use crate::migration::{Memo, MigrationSpec, Nudge, Rollback, TrafficUpdate, TwinFate};
use crate::risk::RiskKinds;
use crate::topology::edit::TopologyEdit;
use crate::{
    ChunkNo, DeviceId, Epoch, Evidence, EvidenceSource, HubName, HubNo, Labels, MigrationNo, Origin,
    RegistrationId, RequestId, Revision, ScopeName, Status, WaveNo,
};

/// Maximum devices in one command. This bounds the size of a log entry.
pub const BATCH_DEVICES_MAX: usize = 10_000;

/// A command with its request metadata.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proposal {
    /// Idempotency key. A retry with the same ID returns the first outcome.
    pub request_id: Option<RequestId>,
    /// Hash of the encoded command. Detects reuse of a request ID for a different command.
    pub payload_hash: u128,
    /// The user or component that sent the command.
    pub actor: String,
    pub reason: String,
    pub command: Command,
}

/// A change to the directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Command {
    Assign(Assign),
    /// Creates or updates up to [`BATCH_DEVICES_MAX`] devices atomically.
    BatchAssign(Vec<Assign>),
    Remove(Remove),
    /// Removes up to [`BATCH_DEVICES_MAX`] devices atomically. Requires feature level 5.
    BatchRemove(Vec<Remove>),
    Topology(TopologyEdit),
    CreateMigration(Box<MigrationSpec>),
    Migration(MigrationStep),
    /// Store registration IDs that were read from DPS. Must not be proposed below feature level 2.
    Learn(Learn),
    /// Removes a device's scope and registration ID, and keeps its epoch. Must not be proposed below feature level 10.
    ClearScope(Remove),
    /// Must not be proposed below feature level 11.
    SetMark(SetMark),
}

/// Sets or ends a mapping's mark, and keeps its epoch and its revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetMark {
    pub device: DeviceId,
    pub epoch: Epoch,
    pub mark: Option<Mark>,
}

/// Registration IDs that were read from DPS. Storing them changes no epoch and no migration membership.
///
/// A device that holds one of the IDs as a guess loses it. A pair is skipped if another device holds its ID for certain.
/// No device is created, and devices of other scopes are not changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Learn {
    pub scope: ScopeName,
    /// Up to [`BATCH_DEVICES_MAX`] devices, each with its registration ID.
    pub devices: Vec<(DeviceId, RegistrationId)>,
    /// Take each ID even from a device that holds it for certain. Requires feature level 8.
    pub overrides: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Precondition {
    #[default]
    None,
    /// The device must not exist.
    Absent,
    /// The device must exist at this epoch.
    Epoch(Epoch),
    /// The device must exist, and must not have changed after this revision. Requires feature level 5.
    UnchangedSince(Revision),
}

/// Creates or updates a device. Fields that are `None` are not changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Assign {
    pub device: DeviceId,
    pub hub: Option<HubName>,
    /// Defaults to `ASSIGNED` when the device gets a new hub. A disabled device stays disabled.
    pub status: Option<Status>,
    /// Replaces all labels, unless `merge_labels` is set.
    pub labels: Option<Labels>,
    /// Adds `labels` to the current ones. Requires feature level 2.
    pub merge_labels: bool,
    /// From feature level 8, an observer or a write with [`Precondition::UnchangedSince`] can replace a scope.
    pub scope: Option<ScopeName>,
    /// Defaults to the device ID, if that is a valid registration ID.
    pub registration: Option<RegistrationId>,
    pub precondition: Precondition,
    pub origin: Origin,
    /// If an observer ([`EvidenceSource::is_observer`]) changes only the status, the mapping keeps its
    /// evidence.
    pub evidence: EvidenceSource,
    /// Set for a row of Berth's own export. Overrides `origin` and `evidence`. Requires feature level 3.
    pub provenance: Option<Provenance>,
}

/// How an exported device got its hub.
///
/// Such a device is already on that hub, so it can be created even if the hub is closed or full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Provenance {
    pub origin: Origin,
    pub evidence: Evidence,
    /// The device had a scope, so a missing registration ID is unknown and must not be guessed.
    pub had_scope: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Remove {
    pub device: DeviceId,
    pub precondition: Precondition,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MigrationStep {
    pub migration: MigrationNo,
    /// If set, the migration must be at this revision.
    pub expected: Option<Revision>,
    pub action: MigrationAction,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MigrationAction {
    /// Enters `STAGING`. If the migration has a selector, the leader then selects the members.
    BeginStaging,
    /// Adds members and reserves capacity for them.
    Stage(StageChunk),
    /// Ends staging and fixes the member list.
    Seal,
    /// Releases the first wave.
    Start {
        /// Start even if Berth cannot make DPS assign some members to their target.
        accepts_no_lever: bool,
    },
    /// Releases this wave, which must be the next one.
    Release(WaveNo),
    Pause,
    Resume,
    /// Ends a migration that has not started.
    Cancel,
    RollBack {
        /// Map arrived members back to the source now, without waiting for them to register there.
        at_once: bool,
    },
    /// Enters `SETTLING`. All waves must be released.
    Settle,
    /// Ends the migration. It can no longer be rolled back.
    Complete {
        /// Maximum number of unsettled members to accept.
        stragglers_max: u64,
    },
    /// Records the outcomes of a chunk's members and clears their membership.
    Finalize {
        /// Must be the first chunk that is not finalized.
        chunk: ChunkNo,
        /// During a rollback, also finalize members that have not returned.
        leaves_stragglers: bool,
    },
    /// Releases the reservations and enters a terminal phase. All chunks must be finalized.
    Finish,
    /// Deletes the last chunk of an ended migration, or the migration itself if no chunk remains.
    Forget,
    UpdateMembers(MemberUpdate),
    /// Records the progress of a Traffic Manager step.
    Traffic(TrafficUpdate),
    /// Adds the proposal's reason to the history.
    Remark,
    /// Starts a rollback with options, or makes an immediate one follow the devices. Requires feature level 6.
    Return(Rollback),
    /// Replaces the nudge of an open migration. Requires feature level 6.
    SetNudge(Option<Nudge>),
    /// Records the progress of the first disconnect. Requires feature level 6.
    Trial(Trial),
    /// Sets [`crate::migration::MigrationHead::unreadable_hubs`], unless it is set. Requires feature level 8.
    RecordUnreadable(Vec<HubNo>),
    /// See [`crate::migration::Migration::merge_memo`]. Requires feature level 8.
    Remember(Memo),
    /// Records the fate of twins at a lost source, in any phase. Requires feature level 11.
    MarkTwins(MarkTwins),
    /// Accepts risks, and takes the inner action in the same step. Requires feature level 11.
    ///
    /// With it, `Resume` is valid in every open phase.
    Accepting(RiskKinds, Box<MigrationAction>),
}

/// Members whose fate cannot follow their stored one are skipped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MarkTwins {
    pub hub: HubNo,
    pub fate: TwinFate,
    /// Up to [`BATCH_DEVICES_MAX`] current or former members from that hub.
    pub devices: Vec<DeviceId>,
}

/// Members to add. They share one source and one target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StageChunk {
    /// Must equal the number of chunks staged so far.
    pub chunk: ChunkNo,
    pub source: HubName,
    pub target: HubName,
    /// Up to [`BATCH_DEVICES_MAX`] devices.
    pub members: Vec<(DeviceId, WaveNo)>,
}

/// Records one event for many members. Devices that left the migration or changed epoch are skipped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberUpdate {
    pub event: MemberEvent,
    pub evidence: EvidenceSource,
    /// Up to [`BATCH_DEVICES_MAX`] members, each with its expected epoch.
    pub members: Vec<(DeviceId, Epoch)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum MemberEvent {
    /// Berth is about to point the enrollment at the target.
    Instructed = 0,
    /// The enrollment points at the source again, or was never updated.
    Uninstructed = 1,
    /// The device registered at the target.
    Arrived = 2,
    /// The device registered at the source again.
    Returned = 3,
    /// Azure confirms the mapped hub. From feature level 6, this also applies to an unreachable straggler.
    Settled = 4,
    /// The device is registered at its mapped hub, but its status was not `ASSIGNED`.
    Online = 5,
    /// The enrollment of a settled member names another hub. Requires feature level 5.
    Unsettled = 6,
}

impl MemberEvent {
    pub fn from_byte(byte: u8) -> Option<Self> {
        use MemberEvent::{Arrived, Instructed, Online, Returned, Settled, Uninstructed, Unsettled};
        [Instructed, Uninstructed, Arrived, Returned, Settled, Online, Unsettled]
            .into_iter()
            .find(|event| *event as u8 == byte)
    }
}
