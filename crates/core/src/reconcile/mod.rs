//! Compares Azure's view of a device with the directory.
//!
//! The server queries Azure and passes the responses to [`judge`], which contains all the rules.
//!
//! DPS reports a device's old hub until the device registers again. Berth therefore adopts that hub only if
//! the DPS record is newer, or the mapping came from DPS or an import. Any other mismatch is drift.

mod adopt;
mod judge;

pub use adopt::adopt;
pub use judge::judge;

use crate::migration::Way;
use crate::{
    Assign, DeviceId, EvidenceSource, HubName, HubNo, Mapping, MemberEvent, Scope, Status, Timestamp,
};

/// A registration must be this much newer than a mapping to override it. Clocks differ, and mappings store
/// whole seconds.
// RENAME NEWER_BY_MS=CLOCK_SKEW_MARGIN_MS
pub const NEWER_BY_MS: u64 = 60_000;
/// Cache time of a confirmation, so that repeated reports do not each query Azure.
// RENAME REMEMBER_CONFIRMED_MS=CONFIRMED_TTL_MS
pub const REMEMBER_CONFIRMED_MS: u64 = 5_000;
/// Cache time of drift, which lasts until the device registers again or an operator acts.
// RENAME REMEMBER_DRIFT_MS=DRIFT_TTL_MS
pub const REMEMBER_DRIFT_MS: u64 = 30_000;
/// Cache time of a missing, disabled, failed or unregistered device.
// RENAME REMEMBER_NEGATIVE_MS=NEGATIVE_TTL_MS
pub const REMEMBER_NEGATIVE_MS: u64 = 60_000;
/// Cache time of an assignment in progress, which takes a few seconds.
// RENAME REMEMBER_ASSIGNING_MS=ASSIGNING_TTL_MS
pub const REMEMBER_ASSIGNING_MS: u64 = 2_000;

/// A device's state in DPS (REST API: DeviceRegistrationState and IndividualEnrollment).
///
/// `updated` is the time of the registration's last change, if DPS reports it.
#[derive(Debug, Clone, PartialEq, Eq)]
// RENAME RegistrationSeen=ObservedRegistration
pub enum RegistrationSeen {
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
    },
    /// DPS has neither a registration nor an individual enrollment.
    NotEnrolled,
}

/// A device's state in a hub's identity registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
// RENAME IdentitySeen=ObservedIdentity
pub enum IdentitySeen {
    Enabled,
    Disabled,
    Missing,
}

/// The reason for querying Azure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
// RENAME Why=VerifyTrigger
pub enum Why {
    /// A client reported that a hub did not find the device.
    Report,
    /// A lookup found no mapping.
    ReadThrough,
    /// A sweep or an operator's request.
    Sweep,
    /// An arrival check for a migration member. Queries DPS only.
    Move,
}

impl Why {
    /// Returns the evidence source to store with the result.
    pub fn evidence(self) -> EvidenceSource {
        match self {
            Self::Report => EvidenceSource::Gateway,
            Self::ReadThrough | Self::Sweep | Self::Move => EvidenceSource::Dps,
        }
    }
}

#[derive(Debug, Clone, Copy)]
// RENAME Case=JudgeInput
pub struct Case<'a> {
    pub scope: &'a Scope,
    pub device: &'a DeviceId,
    pub mapping: Option<&'a Mapping>,
    /// Set if the device is a member of a released wave.
    // RENAME way=move_kind
    pub way: Option<Way>,
    pub registration: &'a RegistrationSeen,
    /// `None` if the hub has not been queried.
    pub identity: Option<IdentitySeen>,
    // RENAME why=trigger
    pub why: Why,
    /// The leader's clock.
    pub now: Timestamp,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// Azure agrees with the directory.
    Confirmed,
    /// Query this hub's registry, then call [`judge`] again.
    // RENAME AskIdentity=QueryIdentity
    AskIdentity(HubNo),
    /// Commit this assignment. Its precondition protects concurrent changes.
    Write(Box<Assign>),
    /// Record this event for the migration member.
    Moved(MemberEvent),
    /// Azure disagrees, and the directory stays unchanged.
    Drift(Drift),
    /// The device has no usable hub. The directory stays unchanged.
    Negative {
        kind: Absence,
        /// Maximum time to cache this result.
        // RENAME remember_ms=ttl_ms
        remember_ms: u64,
        /// Set if the directory disagrees.
        drift: Option<Drift>,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
// RENAME Absence=NoHubReason
pub enum Absence {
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
    /// DPS and the directory agree on the hub, but the hub has no such identity.
    Missing,
    /// DPS reports another hub and takes precedence, but the directory may not or cannot adopt it.
    WrongHub,
    /// DPS reports another hub or none, but the mapping is newer. The device has not registered since.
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
        }
    }
}

/// A mismatch between the directory (`ours`) and Azure (`theirs`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Drift {
    pub class: DriftClass,
    pub ours: Side,
    pub theirs: Side,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
// RENAME Side=DriftSide
pub struct Side {
    pub hub: Option<HubName>,
    /// `None` if this side does not know the device.
    pub status: Option<Status>,
}
