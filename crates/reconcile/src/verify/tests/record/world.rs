//! The worlds cross what is true of a device, an earlier check, a fault and a caller.
//!
//! The truth changes at time zero, and the earlier check runs at once. The fault and the caller start a second later.

use std::fmt;

use berth_core::Status;

use super::case::Identity::{Active, Asleep, Connected, Missing};
use super::case::{A, B, Budget, Case, Fault, Mapped, Move, Record};

/// DPS shows each change this late.
const LAG_MS: u64 = 4_800;
/// A device that registers has no identity for this long.
const GAP_MS: u64 = 3_000;
/// A late registration ends at this time.
const LATE_MS: u64 = 4_500;
pub(super) const CALLER_STARTS_MS: u64 = 1_000;

#[derive(Debug, Clone, Copy)]
pub(super) struct World {
    pub(super) truth: Truth,
    pub(super) earlier: Option<Caller>,
    pub(super) trouble: Option<Trouble>,
    pub(super) caller: Caller,
}

/// The device was at `a`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Truth {
    AtHome,
    /// DPS has moved it to `b`.
    Moved,
    /// DPS is moving it to `b`, and shows that at once.
    Registering,
    /// The same, but DPS lags.
    BetweenHubs,
    /// A script has deleted its record and its identity, and it has at once begun to register at `b`.
    MovedWithoutRecord,
    /// Its last registration had failed, and the retry has moved it to `b`.
    Retried,
    /// An operator has copied its identity to `b`, given it that host name, and deleted the old identity.
    Carried,
    /// The same, and it has gone to sleep at `b`.
    CarriedAsleep,
    /// It was carried from `b` and imported at `a`, where it sleeps. Its record still names `b`.
    CarriedAndImported,
    /// The same, and `b` has a leftover.
    CarriedAndImportedWithLeftover,
    /// It had moved to `b` before a stale list was imported. `a` has a leftover.
    ImportedStale,
    /// A script has deleted its identity. It registers at `b` just before the second reading, and DPS shows that late.
    RegistersLate,
    /// A second scope has moved it to `b`.
    InSecondScope,
    /// The same, and its own record is deleted. No scope links `b`.
    InSecondScopeWithoutRecord,
    /// It sleeps at a lost hub, which this migration has left.
    AtLostHub(Move),
    /// The same for a device without DPS.
    WithoutDpsAtLostHub(Move),
    /// It was retired, and has registered at `b`.
    Returned,
    /// It was retired, and its identity at `a` is restored just after the earlier check.
    Restored,
    Deleted,
    DeletedWithRecord,
    /// `b` has an unused copy.
    DeletedWithLeftover,
    /// It was deleted at `b` before a stale list was imported.
    DeletedAndImportedStale,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Caller {
    /// An app that follows Berth's answers.
    App,
    /// An app that reports one failure, and does not call again.
    Report,
    Event,
    Sweep,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Trouble {
    DpsDown,
    DpsSpent,
    SecondScopeDown,
    OldHubDown,
    NewHubDown,
    NewHubWithoutCredential,
    /// The second scope and `b` are down.
    SecondStampDown,
}

pub(super) fn all() -> Vec<World> {
    let truths = [
        Truth::AtHome,
        Truth::Moved,
        Truth::Registering,
        Truth::BetweenHubs,
        Truth::MovedWithoutRecord,
        Truth::Retried,
        Truth::Carried,
        Truth::CarriedAsleep,
        Truth::CarriedAndImported,
        Truth::CarriedAndImportedWithLeftover,
        Truth::ImportedStale,
        Truth::RegistersLate,
        Truth::InSecondScope,
        Truth::InSecondScopeWithoutRecord,
        Truth::AtLostHub(Move::Evacuated),
        Truth::AtLostHub(Move::EvacuatedAndCutOver),
        Truth::WithoutDpsAtLostHub(Move::EvacuatedAndCutOver),
        Truth::WithoutDpsAtLostHub(Move::RolledBackBlindly),
        Truth::Returned,
        Truth::Restored,
        Truth::Deleted,
        Truth::DeletedWithRecord,
        Truth::DeletedWithLeftover,
        Truth::DeletedAndImportedStale,
    ];
    let troubles = [
        Trouble::DpsDown,
        Trouble::DpsSpent,
        Trouble::SecondScopeDown,
        Trouble::OldHubDown,
        Trouble::NewHubDown,
        Trouble::NewHubWithoutCredential,
        Trouble::SecondStampDown,
    ];
    let mut worlds = Vec::new();
    for truth in truths {
        for earlier in [None, Some(Caller::Event), Some(Caller::Sweep), Some(Caller::Report)] {
            for trouble in [None].into_iter().chain(troubles.map(Some)) {
                let callers = [Caller::App, Caller::Event, Caller::Sweep];
                worlds.extend(callers.map(|caller| World { truth, earlier, trouble, caller }));
            }
        }
    }
    worlds
}

impl World {
    /// Returns what Azure shows at this time.
    pub(super) fn at(&self, ms: u64) -> Case {
        let mut case = self.truth.at(ms);
        case.scopes[1].exists |=
            matches!(self.trouble, Some(Trouble::SecondScopeDown | Trouble::SecondStampDown));
        match self.trouble {
            Some(Trouble::NewHubWithoutCredential) => case.hubs[B].has_credential = false,
            _ if ms < CALLER_STARTS_MS => {}
            Some(Trouble::DpsDown) => case.scopes[0].fault = Fault::Down,
            Some(Trouble::DpsSpent) => case.scopes[0].budget = Budget::Spent,
            Some(Trouble::SecondScopeDown) => case.scopes[1].fault = Fault::Down,
            Some(Trouble::OldHubDown) => case.hubs[A].fault = Fault::Down,
            Some(Trouble::NewHubDown) => case.hubs[B].fault = Fault::Down,
            Some(Trouble::SecondStampDown) => {
                case.scopes[1].fault = Fault::Down;
                case.hubs[B].fault = Fault::Down;
            }
            None => {}
        }
        case
    }
}

impl Truth {
    fn at(self, ms: u64) -> Case {
        let case = Case::default();
        let nowhere = [Missing; 3];
        let at_b = [Missing, Connected, Missing];
        let arriving = if ms < GAP_MS { nowhere } else { at_b };
        let late = |old| if ms < LAG_MS { old } else { Record::New(B) };
        let assigning = |lag_ms, old| match ms.checked_sub(lag_ms) {
            None => old,
            Some(..GAP_MS) => Record::Assigning,
            Some(_) => Record::New(B),
        };
        let imported = Case { mapping: Mapped::ByImport, ..Case::default() };
        match self {
            Self::AtHome => case,
            Self::Moved => case.azure(late(Record::Old(A)), at_b),
            Self::Registering => case.azure(assigning(0, Record::Old(A)), arriving),
            Self::BetweenHubs => case.azure(assigning(LAG_MS, Record::Old(A)), arriving),
            Self::MovedWithoutRecord => case.azure(assigning(LAG_MS, Record::Unused), arriving),
            Self::Retried => case.azure(assigning(LAG_MS, Record::Failed(Some(A))), arriving),
            Self::Carried => case.azure(Record::Old(A), at_b),
            Self::CarriedAsleep => case.azure(Record::Old(A), [Missing, Active, Missing]),
            Self::CarriedAndImported => imported.azure(Record::Old(B), [Active, Missing, Missing]),
            Self::CarriedAndImportedWithLeftover => imported.azure(Record::Old(B), [Active, Asleep, Missing]),
            Self::ImportedStale => imported.azure(Record::Old(B), [Asleep, Connected, Missing]),
            Self::RegistersLate => match ms.checked_sub(LATE_MS) {
                None => case.azure(Record::Old(A), nowhere),
                Some(..LAG_MS) => case.azure(Record::Old(A), at_b),
                Some(_) => case.azure(Record::New(B), at_b),
            },
            Self::InSecondScopeWithoutRecord => {
                let mut case = case.azure(Record::Unused, at_b);
                case.add_scope(late(Record::NotEnrolled));
                case.hubs[B].is_linked = false;
                case
            }
            Self::Restored => {
                let identities = if ms == 0 { nowhere } else { [Asleep, Missing, Missing] };
                Case { status: Status::Unassigned, ..case }.azure(Record::Old(A), identities)
            }
            Self::DeletedWithLeftover => case.azure(Record::Old(A), [Missing, Asleep, Missing]),
            Self::DeletedAndImportedStale => imported.azure(Record::Old(B), nowhere),
            Self::InSecondScope => {
                let mut case = case.azure(Record::Old(A), at_b);
                case.add_scope(late(Record::NotEnrolled));
                case
            }
            Self::AtLostHub(migration) => at_lost_hub(Case { migration, ..case }),
            Self::WithoutDpsAtLostHub(migration) => {
                at_lost_hub(Case { migration, has_scope: false, mapping: Mapped::ByImport, ..case })
            }
            Self::Returned => Case { status: Status::Unassigned, ..case }.azure(late(Record::Old(A)), at_b),
            Self::Deleted => case.azure(Record::Old(A), nowhere),
            Self::DeletedWithRecord => case.azure(Record::Unused, nowhere),
        }
    }
}

fn at_lost_hub(case: Case) -> Case {
    let lost = if case.migration == Move::RolledBackBlindly { B } else { A };
    let mut case = case.azure(Record::NotEnrolled, [Missing; 3]);
    let hub = &mut case.hubs[lost];
    hub.identity = Asleep;
    hub.is_offline = true;
    hub.fault = Fault::Down;
    case
}

impl fmt::Display for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.truth)?;
        if let Some(earlier) = self.earlier {
            write!(f, ", after {earlier:?}")?;
        }
        if let Some(trouble) = self.trouble {
            write!(f, ", {trouble:?}")?;
        }
        write!(f, ", {:?}", self.caller)
    }
}
