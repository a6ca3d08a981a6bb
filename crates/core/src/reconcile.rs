//! Compares Azure's view of a device with the directory.
//!
//! The server collects Azure's answers in an [`Evidence`]. [`judge`] decides from them what to store, and [`conclude`]
//! whether an absent device is gone. Only then is an app told so, or does the device lose its stored hub.
//!
//! DPS reports a device's old hub until the device registers again. Berth therefore adopts that hub only if
//! the DPS record is newer, or the mapping came from DPS. Any other mismatch is drift. Between an import and an older
//! record, the two hubs decide; see `judge/imports`.
//!
//! If DPS names no hub, the hubs' registries show where the device is. A failed registration leaves such a record
//! while the device keeps working. Without any record, an identity may be an unused copy; see `judge/copies`.

mod adopt;
mod conclude;
mod enrollment;
mod evidence;
mod judge;
mod registry;
mod scopes;
mod trigger;
mod without_dps;

use std::collections::BTreeMap;

pub use adopt::{adopt, adopt_orphan};
pub use conclude::{
    Conclusion, DpsReading, Gone, HubLoss, HubReading, Movement, PROOF_KEPT_MS, Readings, conclude,
};
pub use enrollment::{
    EnrollmentVerdict, event_after_restore, judge_enrollment, judge_member_enrollment, judge_removed_member,
    judge_retired_in_group,
};
pub use evidence::{Clearance, Evidence, HubFact, HubIdentity, IdentityStatus, Source, last_seen};
pub use judge::{judge, judge_connection, judge_group_row, judge_return};
pub use scopes::{OtherScope, judge_other_scope, last_assignment};
pub use trigger::VerifyTrigger;
pub use without_dps::{expected_move, locate, locate_beside};

use crate::migration::MoveKind;
use crate::{Assign, DeviceId, HubName, HubNo, Mapping, MemberEvent, Scope, Status, Timestamp, Topology};

/// A registration must be this much newer than a mapping to override it. Clocks differ, and mappings store
/// whole seconds.
pub const CLOCK_SKEW_MARGIN_MS: u64 = 60_000;
/// Cache time of a confirmation, so that repeated reports do not each query Azure.
pub const CONFIRMED_TTL_MS: u64 = 5_000;
/// Cache time of drift, which lasts until the device registers again or an operator acts.
pub const DRIFT_TTL_MS: u64 = 30_000;
/// Maximum cache time of a missing, disabled, failed or unregistered device.
pub const NEGATIVE_TTL_MS: u64 = 60_000;
/// Cache time of an assignment in progress, which takes a few seconds.
pub const ASSIGNING_TTL_MS: u64 = 2_000;

/// Berth assumes that a read of DPS shows each change after this time.
pub const DPS_LAG_MS: u64 = 5_000;

/// A report lists a member as missing once it has been absent for this long. A registration takes seconds.
const LISTED_ABSENCE_MS: u64 = 60_000;
/// An instructed member is retired only after it has been absent for this long.
pub const MEMBER_ABSENCE_MS: u64 = 5 * 60_000;

/// A device's state in DPS (REST API: DeviceRegistrationState and IndividualEnrollment).
///
/// `updated` is the time of the registration's last change, if DPS reports it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ObservedRegistration {
    Assigned {
        hub: HubName,
        device: DeviceId,
        updated: Option<Timestamp>,
    },
    Assigning,
    /// Enrolled, never registered.
    Unassigned,
    /// The enrollment is disabled. A device that registered earlier stays on its hub.
    Disabled,
    Failed {
        updated: Option<Timestamp>,
        /// DPS's error code.
        code: Option<u32>,
    },
    /// DPS has neither a registration nor an individual enrollment.
    NotEnrolled,
}

impl ObservedRegistration {
    /// Returns the hub to which DPS has assigned `device`, if the topology has it.
    pub fn assigned_hub(&self, topology: &Topology, device: &DeviceId) -> Option<HubNo> {
        match self {
            Self::Assigned { hub, device: named, .. } if named == device => {
                topology.resolve_hub(hub).map(|hub| hub.no)
            }
            _ => None,
        }
    }

    /// Returns true if DPS shows no registration record.
    pub fn is_absent(&self) -> bool {
        matches!(self, Self::Unassigned | Self::Disabled | Self::NotEnrolled)
    }

    /// Returns the time of the last registration, if DPS reports one.
    pub fn updated(&self) -> Option<Timestamp> {
        match self {
            Self::Assigned { updated, .. } | Self::Failed { updated, .. } => *updated,
            _ => None,
        }
    }

    /// Returns true if the device has registered after the second in which its mapping got its evidence.
    pub fn follows(&self, mapping: &Mapping) -> bool {
        self.updated().is_some_and(|at| at.seconds() > mapping.evidence.at.seconds())
    }
}

/// A device's state in a hub's identity registry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ObservedIdentity {
    Enabled,
    Disabled,
    Missing,
    /// The identity has the marker of a [`crate::disconnect`], so it counts as enabled.
    Marked,
    /// The registry cannot be read.
    #[default]
    Unknown,
}

impl ObservedIdentity {
    /// Returns the status that the identity gives its device, or `None` if there may be no identity.
    pub fn status(self) -> Option<Status> {
        match self {
            Self::Enabled | Self::Marked => Some(Status::Assigned),
            Self::Disabled => Some(Status::Disabled),
            Self::Missing | Self::Unknown => None,
        }
    }
}

/// A device's identity at each hub that has been queried.
pub type Identities = BTreeMap<HubNo, ObservedIdentity>;

/// The same for the twins, which also show whether the device uses an identity.
pub type Twins = BTreeMap<HubNo, HubFact>;

#[derive(Debug, Clone, Copy)]
pub struct JudgeInput<'a> {
    pub scope: &'a Scope,
    pub device: &'a DeviceId,
    pub mapping: Option<&'a Mapping>,
    /// See [`crate::migration::Migrations::move_kind`].
    pub move_kind: Option<MoveKind>,
    pub registration: &'a ObservedRegistration,
    pub identities: &'a Identities,
    /// See [`Evidence::twins`].
    pub twins: &'a Twins,
    pub trigger: VerifyTrigger,
    /// The time since the leader first missed the identity at the mapped hub, or 0.
    pub absent_ms: u64,
    /// The leader's clock.
    pub now: Timestamp,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// Azure agrees with the directory.
    Confirmed,
    /// Query this hub's registry, then call [`judge`] again.
    QueryIdentity(HubNo),
    /// The same for the device's twin at this hub.
    QueryTwin(HubNo),
    /// Commit this assignment. Its precondition protects concurrent changes.
    Write(Box<Assign>),
    /// The device seems to be gone. Pass the readings to [`conclude`], which can release the write.
    Absent(HubLoss),
    /// Record this event for the migration member.
    Moved(MemberEvent),
    /// Azure disagrees, and the directory stays unchanged.
    Drift(Drift),
    /// The device has no usable hub. The directory stays unchanged.
    Negative {
        kind: NoHubReason,
        /// Maximum time to cache this result.
        ttl_ms: u64,
        /// Set if the directory disagrees.
        drift: Option<Drift>,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NoHubReason {
    /// DPS does not know the device.
    Unknown,
    /// Enrolled, never registered.
    Unassigned,
    Enrolling,
    Disabled,
    /// The registration failed.
    Failed,
    /// The hub that DPS reports has no such identity.
    Missing,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum DriftClass {
    /// The mapped hub has no such identity, and DPS names no other hub.
    Missing,
    /// DPS reports another hub and takes precedence, but the directory may not or cannot adopt it.
    WrongHub,
    /// Berth cannot decide where the device is: its record is old, or a second identity is connected or may be a copy.
    Pending,
    /// The registration belongs to another device, or a second hub also has this identity.
    Duplicate,
    /// Disabled on one side only.
    Disabled,
    /// The directory or a hub has the device, but DPS does not.
    Orphan,
    /// DPS reports a hub that is not in the topology.
    HubUnknown,
    /// DPS reports a hub that is not linked to the scope.
    HubNotLinked,
    /// The enrollment excludes the mapped hub, so the next registration will move the device.
    Enrollment,
}

impl DriftClass {
    pub const ALL: &'static [Self] = &[
        Self::Missing,
        Self::WrongHub,
        Self::Pending,
        Self::Duplicate,
        Self::Disabled,
        Self::Orphan,
        Self::HubUnknown,
        Self::HubNotLinked,
        Self::Enrollment,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::Missing => "MISSING",
            Self::WrongHub => "WRONG_HUB",
            Self::Pending => "PENDING",
            Self::Duplicate => "DUPLICATE",
            Self::Disabled => "DISABLED",
            Self::Orphan => "ORPHAN",
            Self::HubUnknown => "HUB_UNKNOWN",
            Self::HubNotLinked => "HUB_NOT_LINKED",
            Self::Enrollment => "ENROLLMENT",
        }
    }
}

/// A mismatch between the directory (`ours`) and Azure (`theirs`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Drift {
    pub class: DriftClass,
    pub ours: DriftSide,
    pub theirs: DriftSide,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DriftSide {
    pub hub: Option<HubName>,
    /// `None` if this side does not know the device.
    pub status: Option<Status>,
}
