//! Conversions between core enums and protobuf enums.

use berth_core::migration::{MemberOutcome, MemberPhase, Mode, Phase};
use berth_core::reconcile::{DriftClass, NoHubReason};
use berth_core::{EvidenceSource, ObjectKind, Origin, PlaceState, RepairRule, Status, Tier};

use crate::v1;

/// Defines both conversion functions for a core enum and its protobuf enum.
macro_rules! enum_conversions {
    ($to:ident, $from:ident, $core:ident, $wire:ident, $type_name:literal: $($variant:ident = $message:ident),+ $(,)?) => {
        pub fn $to(value: $core) -> v1::$wire {
            match value {
                $($core::$variant => v1::$wire::$message,)+
            }
        }

        /// Returns `None` for an unspecified value, and an error for an unknown number.
        pub fn $from(number: i32) -> Result<Option<$core>, String> {
            match parse_enum::<v1::$wire>($type_name, number)? {
                $(v1::$wire::$message => Ok(Some($core::$variant)),)+
                #[allow(unreachable_patterns)]
                _ => Ok(None),
            }
        }
    };
}

/// Parses a protobuf enum number. `type_name` is used in the error message.
pub fn parse_enum<E: TryFrom<i32>>(type_name: &str, number: i32) -> Result<E, String> {
    E::try_from(number)
        .map_err(|_| format!("{number} is not a known {type_name}; the caller may be newer than the server"))
}

enum_conversions!(status_message, status_from, Status, MappingStatus, "mapping status":
    Unassigned = Unassigned, Enrolling = Enrolling, Assigned = Assigned, Disabled = Disabled, Failed = Failed);
enum_conversions!(origin_message, origin_from, Origin, Origin, "origin":
    Imported = Imported, Placed = Placed, Adopted = Adopted, Migrated = Migrated);
enum_conversions!(evidence_message, evidence_from, EvidenceSource, EvidenceSource, "evidence source":
    Import = Import, Dps = Dps, Gateway = Gateway, Hook = Hook, Operator = Operator);
enum_conversions!(state_message, state_from, PlaceState, AcceptState, "state":
    Active = Active, Cordoned = Cordoned, Draining = Draining, Offline = Offline);
enum_conversions!(tier_message, tier_from, Tier, HubTier, "hub tier":
    Unknown = Unspecified, F1 = F1, B1 = B1, B2 = B2, B3 = B3, S1 = S1, S2 = S2, S3 = S3);
enum_conversions!(drift_message, drift_from, DriftClass, DriftClass, "drift class":
    Missing = Missing, WrongHub = WrongHub, Pending = Pending, Duplicate = Duplicate, Disabled = Disabled,
    Orphan = Orphan, HubUnknown = HubUnknown, HubNotLinked = HubNotLinked, Enrollment = Enrollment);
enum_conversions!(absence_message, absence_from, NoHubReason, NegativeKind, "negative kind":
    Unknown = Unknown, Unassigned = Unassigned, Enrolling = Enrolling, Disabled = Disabled, Failed = Failed,
    Missing = Missing);
enum_conversions!(repair_message, repair_from, RepairRule, RepairRule, "repair rule": Adopt = Adopt, Enforce = Enforce);
enum_conversions!(mode_message, mode_from, Mode, MigrationMode, "migration mode":
    Handover = Handover, CutOver = CutOver);
enum_conversions!(phase_message, phase_from, Phase, MigrationPhase, "migration phase":
    Planned = Planned, Staging = Staging, Staged = Staged, Moving = Moving, Paused = Paused, Settling = Settling,
    Completing = Completing, RollingBack = RollingBack, Cancelling = Cancelling, Completed = Completed,
    RolledBack = RolledBack, Cancelled = Cancelled);
enum_conversions!(member_phase_message, member_phase_from, MemberPhase, MemberPhase, "member phase":
    Staged = Staged, Instructed = Instructed, Arrived = Arrived, Settled = Settled);

/// Converts a member's outcome. The reason is set only for stragglers.
pub fn outcome_message(outcome: MemberOutcome) -> (v1::MemberOutcome, v1::StragglerReason) {
    use v1::{MemberOutcome as Outcome, StragglerReason as Reason};
    match outcome {
        MemberOutcome::Settled => (Outcome::Settled, Reason::Unspecified),
        MemberOutcome::Straggler => (Outcome::Straggler, Reason::NotAgreed),
        MemberOutcome::StragglerAway => (Outcome::Straggler, Reason::NotCome),
        MemberOutcome::StragglerUntold => (Outcome::Straggler, Reason::NotTold),
        MemberOutcome::StragglerFound => (Outcome::Straggler, Reason::Unspecified),
        MemberOutcome::Diverted => (Outcome::Diverted, Reason::Unspecified),
        MemberOutcome::ChangedElsewhere => (Outcome::ChangedElsewhere, Reason::Unspecified),
        MemberOutcome::Removed | MemberOutcome::Retired | MemberOutcome::RetiredSkipped => {
            (Outcome::Removed, Reason::Unspecified)
        }
        MemberOutcome::Cancelled => (Outcome::Cancelled, Reason::Unspecified),
        MemberOutcome::RolledBack => (Outcome::RolledBack, Reason::Unspecified),
    }
}

/// Converts an object kind. Devices and migrations are not topology objects and map to `Unspecified`.
pub fn kind_message(kind: ObjectKind) -> v1::TopologyKind {
    match kind {
        ObjectKind::Stamp => v1::TopologyKind::Stamp,
        ObjectKind::Hub => v1::TopologyKind::Hub,
        ObjectKind::Scope => v1::TopologyKind::Scope,
        ObjectKind::Route => v1::TopologyKind::Route,
        ObjectKind::Device | ObjectKind::Migration => v1::TopologyKind::Unspecified,
    }
}
