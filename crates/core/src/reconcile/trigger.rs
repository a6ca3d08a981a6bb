//! Why a device is checked, and the policies that follow from that.

use crate::EvidenceSource;

/// The reason for a check of one device.
///
/// Each policy is a method with an exhaustive match, so a new trigger must choose all of them.
///
/// | Policy | `Report` | `Lookup` | `Background` | `Reconcile` | `Revocation` | `Poll` |
/// |---|---|---|---|---|---|---|
/// | [`may_retire`](Self::may_retire) |  |  | yes | yes | yes |  |
/// | [`is_full_check`](Self::is_full_check) | yes | yes | yes | yes | yes |  |
/// | [`has_waiting_app`](Self::has_waiting_app) | yes | yes |  |  |  |  |
/// | [`follows_hub_miss`](Self::follows_hub_miss) | yes |  |  |  |  |  |
/// | [`trusts_dps`](Self::trusts_dps) |  | yes |  |  |  |  |
/// | [`reads_assigned_hub`](Self::reads_assigned_hub) |  |  |  |  | yes |  |
/// | [`may_follow_change`](Self::may_follow_change) | yes |  |  | yes |  |  |
/// | [`is_unattended`](Self::is_unattended) |  |  | yes |  |  |  |
/// | [`is_requested`](Self::is_requested) |  |  |  | yes |  |  |
///
/// The leader chooses the budget of each trigger in `reconcile/verify/priority`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum VerifyTrigger {
    /// An app has reported that a hub did not find the device.
    Report,
    /// A lookup has found no mapping, or one without a usable hub.
    Lookup,
    /// The leader's own work: a sweep, or a full check of a member or a straggler.
    Background,
    /// An operator or an event has asked to reconcile one device.
    Reconcile,
    /// The status of the identity is in doubt.
    Revocation,
    /// The leader asks only whether the device has moved, as it does for a member. It reads DPS, or hubs without DPS.
    Poll,
}

impl VerifyTrigger {
    /// Returns true if the check may retire a device. An app's call can come in the middle of a registration.
    pub fn may_retire(self) -> bool {
        match self {
            Self::Background | Self::Reconcile | Self::Revocation => true,
            Self::Report | Self::Lookup | Self::Poll => false,
        }
    }

    /// Returns true if the check reads the hubs that DPS leaves in doubt, and its finding is cached, listed and repeated.
    ///
    /// A migration polls each member many times, and a registry has a far smaller budget than DPS. Those polls
    /// also have their own limit on concurrency, and read hubs only on spare budget.
    pub fn is_full_check(self) -> bool {
        match self {
            Self::Report | Self::Lookup | Self::Background | Self::Reconcile | Self::Revocation => true,
            Self::Poll => false,
        }
    }

    /// Returns true if an app waits for the answer.
    pub fn has_waiting_app(self) -> bool {
        match self {
            Self::Report | Self::Lookup => true,
            Self::Background | Self::Reconcile | Self::Revocation | Self::Poll => false,
        }
    }

    /// Returns true if the mapped hub has just told an app that it lacks the device.
    ///
    /// That answer spares some reads of the hub. The app then needs a final answer, so an absence needs a full proof.
    pub fn follows_hub_miss(self) -> bool {
        match self {
            Self::Report => true,
            Self::Lookup | Self::Background | Self::Reconcile | Self::Revocation | Self::Poll => false,
        }
    }

    /// Returns true if the answer can be what DPS says. The check then does without the hubs that DPS does not name.
    pub fn trusts_dps(self) -> bool {
        match self {
            Self::Lookup => true,
            Self::Report | Self::Background | Self::Reconcile | Self::Revocation | Self::Poll => false,
        }
    }

    /// Returns true if the check reads the hub that DPS names, even if it is not the mapped one.
    pub fn reads_assigned_hub(self) -> bool {
        match self {
            Self::Revocation => true,
            Self::Report | Self::Lookup | Self::Background | Self::Reconcile | Self::Poll => false,
        }
    }

    /// Returns true if the caller may have just seen a change, which DPS can show late.
    ///
    /// A sweep instead meets the same absent devices every day.
    pub fn may_follow_change(self) -> bool {
        match self {
            Self::Report | Self::Reconcile => true,
            Self::Lookup | Self::Background | Self::Revocation | Self::Poll => false,
        }
    }

    /// Returns true for routine work. It can wait longer for a hub, and leave doubts and other scopes to a sweep's listings.
    pub fn is_unattended(self) -> bool {
        match self {
            Self::Background => true,
            Self::Report | Self::Lookup | Self::Reconcile | Self::Revocation | Self::Poll => false,
        }
    }

    /// Returns true if a caller has asked about this device, and expects a fresh search of every scope and its failures.
    pub fn is_requested(self) -> bool {
        match self {
            Self::Reconcile => true,
            Self::Report | Self::Lookup | Self::Background | Self::Revocation | Self::Poll => false,
        }
    }

    /// Returns the evidence source to store with the result.
    pub fn evidence(self) -> EvidenceSource {
        match self {
            Self::Report => EvidenceSource::Gateway,
            Self::Lookup | Self::Background | Self::Reconcile | Self::Revocation | Self::Poll => {
                EvidenceSource::Dps
            }
        }
    }
}
