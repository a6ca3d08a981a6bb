//! Everything that one verification can depend on. The hubs are `a`, `b` and `c`. A migration leads from `a` to `b`.

use berth_core::{RepairRule, Status};

pub(super) const A: usize = 0;
pub(super) const B: usize = 1;
pub(super) const C: usize = 2;
pub(super) const HUBS: [&str; 3] = ["a.test", "b.test", "c.test"];
/// The device's own scope, and a second one.
pub(super) const SCOPES: [&str; 2] = ["own", "other"];

#[derive(Debug, Clone, PartialEq)]
pub(super) struct Case {
    pub(super) trigger: Trigger,
    pub(super) mapping: Mapped,
    pub(super) status: Status,
    pub(super) has_scope: bool,
    pub(super) migration: Move,
    /// The mapping has changed a second ago, instead of ten minutes ago.
    pub(super) is_recent: bool,
    pub(super) repair: RepairRule,
    pub(super) scopes: [Dps; 2],
    pub(super) hubs: [Hub; 3],
    /// The hub that the drift list names for the device.
    pub(super) listed: Option<Listed>,
    /// The seconds between each earlier check and the next one. Azure does not fail in those checks.
    pub(super) earlier: &'static [u64],
    /// The earlier checks were reports, whatever the trigger.
    pub(super) was_reported: bool,
    /// The budget of the registry of `a` was spent in the earlier checks.
    pub(super) was_spent: bool,
    /// An operator maps the device to `c` during the first read.
    pub(super) is_overtaken: bool,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Trigger {
    Report,
    Lookup,
    Sweep,
    Operator,
    Revocation,
    Poll,
    /// An operator adopts the copy that a retired device uses.
    FindCopy,
    /// A sweep has listed the device in the second scope. `true` means that it has just added the device.
    OtherScope(bool),
    /// A sweep has listed an identity at `b`.
    StrayIdentity,
}

/// The origin of a mapping to `a`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Mapped {
    ByDps,
    ByImport,
    ByOperator,
    ByHook,
    WithoutHub,
    Not,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Move {
    None,
    Staged,
    Instructed,
    Arrived,
    Returning,
    CutOver,
    /// An evacuation from `a`, which is lost.
    Evacuation,
    /// The handover has ended without the device.
    LeftBehind,
    /// The cut-over has ended without the device.
    Straggler,
    /// The same after an evacuation.
    Evacuated,
    /// The same, and a planned cut-over has then switched the device from `b` to `c`.
    EvacuatedAndCutOver,
    /// The device has arrived at `b`. A rollback has found `b` unreadable, and has mapped the device to `a` at once.
    RolledBackBlindly,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Listed {
    WrongHub(usize),
    Duplicate(usize),
    Pending(usize),
    OtherScope(usize),
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Dps {
    /// The topology has a host for this scope.
    pub(super) exists: bool,
    pub(super) record: Record,
    /// Replaces the record after its first read.
    pub(super) next_record: Option<Record>,
    /// The registration ID is not the device ID.
    pub(super) has_other_id: bool,
    pub(super) fault: Fault,
    pub(super) budget: Budget,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Record {
    NotEnrolled,
    Unused,
    Disabled,
    Assigning,
    /// The device registered before its mapping was written.
    Old(usize),
    /// The device has registered since.
    New(usize),
    /// The last registration has failed. The record may still name a hub.
    Failed(Option<usize>),
    OfOtherDevice,
    AtUnknownHub,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Hub {
    pub(super) identity: Identity,
    pub(super) is_offline: bool,
    pub(super) is_linked: bool,
    pub(super) has_credential: bool,
    /// The hub's tier has no twins.
    pub(super) is_basic: bool,
    pub(super) fault: Fault,
    /// The budget of its registry.
    pub(super) budget: Budget,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Identity {
    Missing,
    Asleep,
    /// Asleep, but active since any record.
    Active,
    Connected,
    Disabled,
    /// Disabled, with a reason.
    Revoked,
    /// Disabled, and the hub hides its twin.
    Hidden,
    /// Disabled by a migration, to disconnect the device.
    Marked,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Fault {
    None,
    Down,
    Refuses,
    Throttles,
    /// A call never ends. Only a read with a time limit can meet this.
    Hangs,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Budget {
    Full,
    /// Only the reserve for reports is left.
    Reserve,
    Spent,
}

impl Default for Case {
    /// A report about a device that is connected to `a`, as DPS and its mapping say.
    fn default() -> Self {
        let hub = Hub {
            identity: Identity::Missing,
            is_offline: false,
            is_linked: true,
            has_credential: true,
            is_basic: false,
            fault: Fault::None,
            budget: Budget::Full,
        };
        let dps = Dps {
            exists: false,
            record: Record::NotEnrolled,
            next_record: None,
            has_other_id: false,
            fault: Fault::None,
            budget: Budget::Full,
        };
        Self {
            trigger: Trigger::Report,
            mapping: Mapped::ByDps,
            status: Status::Assigned,
            has_scope: true,
            migration: Move::None,
            is_recent: false,
            repair: RepairRule::Adopt,
            scopes: [Dps { exists: true, record: Record::Old(A), ..dps }, dps],
            hubs: [Hub { identity: Identity::Connected, ..hub }, hub, hub],
            listed: None,
            earlier: &[],
            was_reported: false,
            was_spent: false,
            is_overtaken: false,
        }
    }
}

impl Case {
    /// Sets the device's own record and its identities.
    pub(super) fn azure(mut self, record: Record, identities: [Identity; 3]) -> Self {
        self.scopes[0].record = record;
        for (hub, identity) in self.hubs.iter_mut().zip(identities) {
            hub.identity = identity;
        }
        self
    }

    /// Gives the device a record in the second scope.
    pub(super) fn add_scope(&mut self, record: Record) {
        self.scopes[1].exists = true;
        self.scopes[1].record = record;
    }

    /// Returns this case as its earlier checks have met it.
    pub(super) fn before(&self) -> Self {
        let mut case = Self { is_overtaken: false, ..self.clone() };
        for dps in &mut case.scopes {
            *dps = Dps { fault: Fault::None, budget: Budget::Full, next_record: None, ..*dps };
        }
        for hub in &mut case.hubs {
            *hub = Hub { fault: Fault::None, budget: Budget::Full, ..*hub };
        }
        if self.was_spent {
            case.hubs[A].budget = Budget::Spent;
        }
        if self.was_reported {
            case.trigger = Trigger::Report;
        }
        case
    }
}
