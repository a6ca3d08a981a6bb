//! What callers ask for, in the order of the log.

use crate::migration::{MigrationSpec, TrafficNote};
use crate::topology::edit::TopologyEdit;
use crate::{
    ChunkNo, DeviceId, Epoch, EvidenceSource, HubName, Labels, MigrationNo, Origin, RegistrationId,
    RequestId, Revision, ScopeName, Status, WaveNo,
};

/// Most devices of one batch command: what one entry of the log may carry.
pub const BATCH_DEVICES_MAX: usize = 10_000;

/// A command with its envelope: who asked, why, and under which identity.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proposal {
    /// Identity of the write; a repeat gets the first outcome. Without one, nothing is remembered.
    pub request_id: Option<RequestId>,
    /// Hash of the command's bytes, to tell a repeat from another command under the same ID.
    pub payload_hash: u128,
    /// Who asked.
    pub actor: String,
    /// Why.
    pub reason: String,
    /// What.
    pub command: Command,
}

/// A change to the directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Command {
    /// Create or change one device.
    Assign(Assign),
    /// Create or change up to [`BATCH_DEVICES_MAX`] devices: all or nothing, one revision.
    BatchAssign(Vec<Assign>),
    /// Remove one device.
    Remove(Remove),
    /// Change stamps, hubs, scopes and routes: diff and write in one command.
    Topology(TopologyEdit),
    /// Write down a migration.
    CreateMigration(Box<MigrationSpec>),
    /// Take a migration a step further.
    Migration(MigrationStep),
    /// Store registration IDs that were read from DPS. Must not be proposed below feature level 2.
    Learn(Learn),
}

/// Registration IDs that were read from DPS. Storing them changes no epoch and no migration membership.
///
/// A device that holds one of the IDs as a guess loses it. A pair is skipped if another device holds its ID for certain.
/// No device is created, and devices of other scopes are not changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Learn {
    /// The DPS instance.
    pub scope: ScopeName,
    /// Up to [`BATCH_DEVICES_MAX`] devices, each with its registration ID.
    pub devices: Vec<(DeviceId, RegistrationId)>,
}

/// What must hold for a command to be accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Precondition {
    /// Nothing.
    #[default]
    None,
    /// The device is not in the directory.
    Absent,
    /// The device is in the directory at exactly this epoch.
    Epoch(Epoch),
}

/// Create a device, or change the given fields of one; fields left out stay as they are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Assign {
    /// The device.
    pub device: DeviceId,
    /// Its hub; left out: unchanged, or none for a new device.
    pub hub: Option<HubName>,
    /// Its status; left out: `ASSIGNED` once it has a hub, but a disabled device stays disabled.
    pub status: Option<Status>,
    /// Its labels, as a whole.
    pub labels: Option<Labels>,
    /// Its DPS instance. A device changes its scope only through remove and create.
    pub scope: Option<ScopeName>,
    /// Its identity in that scope; left out for a new device: its device ID, where DPS's alphabet allows it.
    pub registration: Option<RegistrationId>,
    /// What must hold.
    pub precondition: Precondition,
    /// How the mapping comes to be.
    pub origin: Origin,
    /// Who vouches for it. Where an observer ([`EvidenceSource::observes`]) changes the status of a device that stays on
    /// its hub, whoever vouched for the hub still does, since the same time.
    pub evidence: EvidenceSource,
}

/// Remove a device from the directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Remove {
    /// The device.
    pub device: DeviceId,
    /// What must hold.
    pub precondition: Precondition,
}

/// A step of a migration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MigrationStep {
    /// Which one.
    pub migration: MigrationNo,
    /// Only while this is the revision of its last change.
    pub expected: Option<Revision>,
    /// What to do.
    pub verb: Verb,
}

/// What is done with a migration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verb {
    /// Choose the members: whoever leads does, where they are selected.
    Open,
    /// Take in members, and keep seats for them.
    Stage(StageChunk),
    /// The population is complete.
    Seal,
    /// Begin with the first wave.
    Start {
        /// Whether members of a cut-over may be moved that their provisioning service cannot be told of.
        accepts_no_lever: bool,
    },
    /// Begin with the next wave, which is this one.
    Release(WaveNo),
    /// Begin nothing new.
    Pause,
    /// Go on.
    Resume,
    /// Let the members go before anything was moved.
    Cancel,
    /// Bring the members back.
    RollBack {
        /// Whether the source is in force at once for devices that were seen at the target, rather than when they are
        /// seen at the source again.
        at_once: bool,
    },
    /// All waves are on their way: what is left is to see them arrive.
    Settle,
    /// End it: from now on it cannot be rolled back.
    Complete {
        /// How many members may be left that Azure does not agree of.
        stragglers_max: u64,
    },
    /// Let the members of a chunk go.
    Fold {
        /// The chunk: the first that was not folded yet.
        chunk: ChunkNo,
        /// Whether, rolling back, those that have not returned are let go too.
        leaves_stragglers: bool,
    },
    /// All members are let go: give their seats back.
    Finish,
    /// Forget the last chunk of an ended migration, or all of one without chunks.
    Forget,
    /// Note how far members are.
    Note(MemberNotes),
    /// Note how far an endpoint of Traffic Manager is.
    Traffic(TrafficNote),
    /// Keep the command's reason with the history: something that people should know of it.
    Remark,
}

/// Members to take in. They have one source and one target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StageChunk {
    /// The next chunk's number: the chunks so far.
    pub chunk: ChunkNo,
    /// The hub that all of them are on.
    pub source: HubName,
    /// The hub that they go to.
    pub target: HubName,
    /// Up to [`BATCH_DEVICES_MAX`] devices, each with its wave.
    pub members: Vec<(DeviceId, WaveNo)>,
}

/// How far members are. Those that are elsewhere, or at another epoch, by the time this is decided are passed over.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberNotes {
    /// What was done or seen.
    pub event: MemberEvent,
    /// Who vouches for it.
    pub evidence: EvidenceSource,
    /// Up to [`BATCH_DEVICES_MAX`] members, each with the epoch of its mapping.
    pub members: Vec<(DeviceId, Epoch)>,
}

/// What was done with a member, or seen of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum MemberEvent {
    /// DPS is about to be told the target.
    Told = 0,
    /// DPS was told the source again.
    Untold = 1,
    /// It was seen at the target.
    Arrived = 2,
    /// It was seen at the source again.
    Returned = 3,
    /// Azure agrees with the hub in force.
    Agreed = 4,
    /// It was seen registered at the hub in force, where the directory did not know that it was.
    Online = 5,
}

impl MemberEvent {
    /// The event numbered `byte`, where there is one.
    pub fn from_byte(byte: u8) -> Option<Self> {
        [Self::Told, Self::Untold, Self::Arrived, Self::Returned, Self::Agreed, Self::Online]
            .into_iter()
            .find(|event| *event as u8 == byte)
    }
}
