//! The results of accepted and rejected commands.

use std::fmt;

use crate::migration::Phase;
use crate::{ChunkNo, Epoch, HubName, MigrationNo, PlaceState, Revision, Timestamp, WaveNo, counted};

/// The result of an accepted command. `over_soft` lists the soft limits that it exceeded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    Assigned {
        revision: Revision,
        epoch: Epoch,
        created: bool,
        /// True if the device is new, or its hub or status changed.
        moved: bool,
        over_soft: Vec<SoftLimit>,
    },
    BatchAssigned {
        /// Also the epoch of the created devices.
        revision: Revision,
        created: u32,
        /// Devices whose hub or status changed.
        moved: u32,
        /// Devices for which only the labels, scope or registration ID changed.
        touched: u32,
        unchanged: u32,
        over_soft: Vec<SoftLimit>,
    },
    Removed {
        revision: Revision,
        /// The device's last epoch.
        epoch: Epoch,
    },
    TopologyEdited {
        revision: Revision,
        /// Omits unchanged objects.
        diff: Vec<DiffEntry>,
        /// Edited hubs and stamps whose usage exceeds their hard limit.
        over_capacity: Vec<SoftLimit>,
    },
    /// A migration was created or advanced.
    MigrationStepped {
        revision: Revision,
        migration: MigrationNo,
        phase: Phase,
        /// Number of members that the step changed.
        members: u32,
        /// Number of members skipped because the event was stale or did not apply.
        skipped: u32,
        over_soft: Vec<SoftLimit>,
    },
}

impl Outcome {
    pub fn revision(&self) -> Revision {
        match self {
            Self::Assigned { revision, .. }
            | Self::BatchAssigned { revision, .. }
            | Self::Removed { revision, .. }
            | Self::TopologyEdited { revision, .. }
            | Self::MigrationStepped { revision, .. } => *revision,
        }
    }
}

/// A warning that a hub or stamp exceeds a capacity limit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SoftLimit {
    pub kind: ObjectKind,
    pub name: String,
    /// Devices plus reservations.
    pub used: u64,
    pub limit: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum ObjectKind {
    Stamp = 1,
    Hub = 2,
    Scope = 3,
    Route = 4,
    Device = 5,
    Migration = 6,
}

impl ObjectKind {
    pub fn from_byte(byte: u8) -> Option<Self> {
        [Self::Stamp, Self::Hub, Self::Scope, Self::Route, Self::Device, Self::Migration]
            .into_iter()
            .find(|k| *k as u8 == byte)
    }
}

impl fmt::Display for ObjectKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Stamp => "stamp",
            Self::Hub => "hub",
            Self::Scope => "scope",
            Self::Route => "route",
            Self::Device => "device",
            Self::Migration => "migration",
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum DiffAction {
    Created = 1,
    Updated = 2,
    Deleted = 3,
}

impl DiffAction {
    pub fn from_byte(byte: u8) -> Option<Self> {
        [Self::Created, Self::Updated, Self::Deleted].into_iter().find(|a| *a as u8 == byte)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiffEntry {
    pub kind: ObjectKind,
    pub name: String,
    pub action: DiffAction,
    pub fields: Vec<FieldChange>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FieldChange {
    /// Name of the field, as in a topology file.
    pub field: String,
    /// Value before; empty for a new object.
    pub before: String,
    /// Value after; empty for a deleted object.
    pub after: String,
}

/// The stored outcome of an accepted request, returned to retries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reply {
    /// Hash of the encoded command.
    pub payload_hash: u128,
    /// Long lists are truncated.
    pub outcome: Outcome,
}

/// The rejection of one item in a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ItemRejection {
    /// Zero-based position in the batch.
    pub index: u32,
    pub rejection: Rejection,
}

/// The reason why a command was rejected. The directory is unchanged.
///
/// `berth-client` exposes this type, so its variants and fields are public API.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    #[error(
        "device `{device}` is not in the directory; check the ID (it is case-sensitive) or assign it first"
    )]
    DeviceUnknown { device: String },
    #[error(
        "device `{device}` exists already at epoch {actual}; to change it, omit the precondition or pass \
         this epoch"
    )]
    DeviceExists { device: String, actual: Epoch },
    #[error("device `{device}` is at epoch {actual}, not {expected}; look it up again before you retry")]
    EpochMismatch { device: String, expected: Epoch, actual: Epoch },
    #[error("{kind} `{name}` is not known; create it first or correct the name")]
    Unknown { kind: ObjectKind, name: String },
    #[error("{kind} `{name}` exists already; update it instead")]
    Exists { kind: ObjectKind, name: String },
    #[error(
        "{kind} `{name}` was last changed at revision {actual}, not {expected}; read it again before you \
         retry"
    )]
    EtagMismatch { kind: ObjectKind, name: String, expected: Revision, actual: Revision },
    /// `kind`, `name` and `state` describe the inactive object: the hub or its stamp.
    #[error(
        "hub `{hub}` accepts no new devices: the {kind} `{name}` is {state}; choose another hub or make \
         it ACTIVE"
    )]
    Closed { hub: HubName, kind: ObjectKind, name: String, state: PlaceState },
    #[error(
        "{kind} `{name}` is full: {asked} more requested, {} and {reserved} reserved of \
         {hard}; raise its capacity, remove retired devices, or choose another hub", counted(*used, "device"))]
    Full { kind: ObjectKind, name: String, asked: u64, used: u64, reserved: u64, hard: u64 },
    #[error("device `{device}` cannot be ASSIGNED without a hub; name one")]
    HubRequired { device: String },
    #[error("device `{device}` has a registration ID but no scope; name the scope it is registered in")]
    ScopeRequired { device: String },
    #[error("device `{device}` belongs to scope `{held}`, not `{asked}`; remove it there first")]
    ScopeConflict { device: String, held: String, asked: String },
    #[error(
        "registration ID `{registration}` in scope `{scope}` belongs to device `{holder}`; registration \
         IDs must be unique in a scope"
    )]
    RegistrationTaken { registration: String, scope: String, holder: String },
    /// Too many case variants of one device ID. Unrelated to Azure device twins.
    #[error(
        "device `{device}` would be one of more than {max} devices whose IDs differ only in letter case; choose another ID"
    )]
    TooManyTwins { device: String, max: u64 },
    #[error("device `{device}` appears in the batch twice, first at index {first}; list each device once")]
    DuplicateInBatch { device: String, first: u32 },
    /// The whole batch is rejected because of these items, which are ordered by index.
    #[error("{} of the batch's items are refused, the first at index {}: {}", .items.len(), .items.first().map_or(0, |i| i.index), .items.first().map_or_else(String::new, |i| i.rejection.to_string()))]
    Batch { items: Vec<ItemRejection> },
    #[error("the request has {count} items; 1 to {max} are allowed")]
    BatchSize { count: u64, max: u64 },
    #[error(
        "no more label sets: 65,536 are in use; use fewer values for label `{key}`, which has the most \
     ({values})"
    )]
    LabelSetsFull { key: String, values: u64 },
    #[error("{kind} `{name}`: {problem}")]
    Invalid { kind: ObjectKind, name: String, problem: String },
    #[error(
        "{kind} `{name}` is in use: {}, {}, {}, {}, {}, {}; move, delete or end these first",
        counted(*devices, "device"),
        counted(*reserved, "reserved seat"),
        counted(*hubs, "hub"),
        counted(*routes, "route"),
        counted(*scopes, "scope"),
        counted(*migrations, "open migration"))]
    InUse {
        kind: ObjectKind,
        name: String,
        devices: u64,
        reserved: u64,
        hubs: u64,
        routes: u64,
        scopes: u64,
        migrations: u64,
    },
    #[error(
        "no more {kind}s can be created: all internal numbers are used; rebuild the directory from an export"
    )]
    NumbersExhausted { kind: ObjectKind },
    #[error(
        "request ID {request_id} was used for another command; a retry must repeat the same command, a new command needs a new ID"
    )]
    RequestIdReused { request_id: String },
    #[error(
        "request ID {request_id} is too old to deduplicate (created at {made} ms, replies are kept since \
         {kept_since} ms); look up the result, then use a new ID"
    )]
    RequestIdExpired { request_id: String, made: Timestamp, kept_since: Timestamp },
    #[error(
        "request ID {request_id} was created at {made} ms, ahead of the cluster's clock {now} ms; correct \
         the caller's clock"
    )]
    RequestIdAhead { request_id: String, made: Timestamp, now: Timestamp },
    /// `verb` is the requested action as a participle, such as `started`.
    #[error("migration {migration} is {phase}: it cannot be {verb} now; {advice}")]
    WrongPhase { migration: MigrationNo, phase: Phase, verb: String, advice: String },
    /// `name` is the migration's name or number, and may be empty.
    #[error("{}: {problem}", migration_named(.name))]
    BadMigration { name: String, problem: String },
    #[error("`{place}` is both source and target; choose another target")]
    TargetIsSource { place: String },
    #[error("device `{device}` is in migration {migration} already; wait for it to end, or omit the device")]
    InMigration { device: String, migration: MigrationNo },
    #[error("device `{device}` is not on hub `{expected}` but {}; look it up again", .actual.as_ref().map_or_else(|| "on none".to_owned(), |hub| format!("on `{hub}`")))]
    NotOnSource { device: String, expected: String, actual: Option<String> },
    #[error("device `{device}` does not match the selector of migration {migration}")]
    NotSelected { device: String, migration: MigrationNo },
    /// `what` is `chunk` or `wave`.
    #[error(
        "migration {migration}: {what} {asked} is out of order, the next one is {next}; read the \
         migration again"
    )]
    OutOfTurn { migration: MigrationNo, what: String, asked: u32, next: u32 },
    #[error("migration {migration} has {}, numbered from 0; there is no wave {wave}", counted(u64::from(*waves), "wave"))]
    WaveUnknown { migration: MigrationNo, wave: WaveNo, waves: u32 },
    #[error("migration {migration} has no members; stage some first, or cancel it")]
    PopulationEmpty { migration: MigrationNo },
    #[error(
        "migration {migration} has {} that Berth cannot make DPS assign to the target; run \
         a plan to see the cause, then fix it and recreate the migration, or start it and accept members \
         with no lever", counted(*members, "member")
    )]
    NoLever { migration: MigrationNo, members: u64 },
    #[error(
        "migration {migration} has {}, and may have at most {max}; wait, \
         or allow more stragglers", counted(*stragglers, "unsettled member")
    )]
    Stragglers { migration: MigrationNo, stragglers: u64, max: u64 },
    /// A Traffic Manager step or its DNS TTL is pending.
    #[error("migration {migration} cannot be {verb} yet: {pending}; {advice}")]
    TrafficPending { migration: MigrationNo, verb: String, pending: String, advice: String },
    #[error(
        "migration {migration}: chunk {chunk} awaits the return of {}; wait, or allow stragglers", counted(*members, "member"))]
    NotReturned { migration: MigrationNo, chunk: ChunkNo, members: u64 },
    /// `kind` is `open` or `kept` (stored).
    #[error("{count} migrations are {kind}, and the maximum is {max}; {advice}")]
    TooManyMigrations { count: u64, kind: String, max: u64, advice: String },
}

fn migration_named(name: &str) -> String {
    if name.is_empty() { "the migration".to_owned() } else { format!("migration `{name}`") }
}
