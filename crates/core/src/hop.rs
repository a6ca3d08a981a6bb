//! Predicts what a move does to one device.
//!
//! A *hop* is a device's way from its origin to its destination. A rollback swaps the two hubs. [`Hop`] has only facts
//! about the device and the hubs, and nothing about the kind, direction or history of a migration. Plans, member checks
//! and the allocation hook all use it. The default of each fact is "unknown", which holds no device.

use crate::member_check::EnrollmentPolicy;
use crate::reconcile::{ObservedIdentity, ObservedRegistration};
use crate::risk::{RiskKind, RiskKinds};
use crate::{HubName, HubNo, Topology};

#[derive(Debug, Clone, Default)]
pub struct Hop {
    pub origin: HopEnd,
    pub destination: HopEnd,
    /// The device's mapping is disabled.
    pub is_disabled: bool,
    pub enrollment: Enrollment,
    pub record: Record,
    /// DPS has called the allocation hook for the device's scope.
    pub has_hook: bool,
    /// Berth deletes the registration record, because the origin is lost.
    pub deletes_record: bool,
    /// Lookups name the destination before the device is there.
    pub switches_first: bool,
    pub belongings: Belongings,
    pub old_twin: OldTwin,
}

/// A twin that the device has left at its destination during an outage.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum OldTwin {
    /// There is none, or Berth does not restore it.
    #[default]
    Unprotected,
    /// Berth has yet to restore it at the origin.
    Waits,
    /// The device carries its values, or DPS will not replace it.
    Safe,
}

/// The data at a device's origin that DPS does not move.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Belongings {
    pub is_edge: bool,
    pub has_parent: bool,
    pub has_modules: bool,
    pub queued_messages: u64,
    /// A connected device receives its messages. One that uses HTTPS never shows as connected.
    pub is_connected: bool,
}

/// A hub, and the device's identity there.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HopEnd {
    pub health: Health,
    pub identity: ObservedIdentity,
    /// The hub has answered that its tier has no twins.
    pub lacks_twins: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Health {
    #[default]
    Unknown,
    Up,
    /// The topology has the hub or its stamp as offline. It may still work.
    Offline,
    Unresponsive,
    /// The hub has spent its daily messages. Devices can leave it, but cannot use it.
    OutOfMessages,
}

impl Health {
    pub fn is_up(self) -> bool {
        matches!(self, Self::Up | Self::OutOfMessages)
    }

    pub fn is_down_as_destination(self) -> bool {
        self.is_down() || self == Self::OutOfMessages
    }

    /// Says why a hub is down. The hub is the subject of the phrase.
    pub fn problem(self) -> &'static str {
        match self {
            Self::OutOfMessages => "has spent its daily messages",
            _ => "is offline or does not respond",
        }
    }

    /// Like [`Self::problem`], but says what Berth has seen. The fault may be in Berth's own network.
    pub fn observation(self) -> &'static str {
        match self {
            Self::Offline => "is marked offline",
            Self::Unresponsive => {
                "has failed Berth's last calls, so it is down or the leader cannot reach it"
            }
            _ => self.problem(),
        }
    }

    /// Says what to do for the devices of a hub that is down.
    pub fn next_step(self) -> &'static str {
        match self {
            Self::OutOfMessages => self.remedy(),
            Self::Offline => {
                "reopen the hub, or evacuate it as in the guide \"Losing a hub\" (docs/standby.md)"
            }
            _ => {
                "check the hub's Resource Health in the Azure portal; if it is down, follow the guide \"Losing a hub\" (docs/standby.md)"
            }
        }
    }

    pub fn remedy(self) -> &'static str {
        match self {
            Self::OutOfMessages => "add units to the hub or wait until 00:00 UTC",
            _ => "repair or reopen the hub",
        }
    }

    pub fn is_down(self) -> bool {
        matches!(self, Self::Offline | Self::Unresponsive)
    }
}

#[derive(Debug, Clone, Default)]
pub struct Enrollment {
    pub policy: EnrollmentPolicy,
    pub is_group: bool,
    /// DPS has no enrollment, and nothing shows that the device belongs to a group.
    pub is_unknown: bool,
    /// The group sends the device to its destination, by its list of hubs or through the allocation hook.
    pub is_directed: bool,
    /// See [`EnrollmentPolicy::hides_from_webhook`].
    pub hides_destination: bool,
    pub is_disabled: bool,
}

/// The hub that the registration record in DPS names.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Record {
    #[default]
    Unknown,
    Absent,
    Origin,
    Destination,
}

impl Record {
    /// Classifies a registration record. For `Origin`, it also returns the hub, which can differ from the mapped one.
    pub fn locate(
        topology: &Topology,
        state: &ObservedRegistration,
        recorded_hub: Option<&HubName>,
        destination: HubNo,
    ) -> (Self, Option<HubNo>) {
        match recorded_hub.and_then(|name| topology.resolve_hub(name)) {
            Some(hub) if hub.no == destination => (Self::Destination, None),
            Some(hub) => (Self::Origin, Some(hub.no)),
            None if *state == ObservedRegistration::Unassigned => (Self::Absent, None),
            // The record of a failure may omit the previous hub.
            None => (Self::Unknown, None),
        }
    }
}

impl Hop {
    pub fn risks(&self) -> Vec<RiskKind> {
        if self.record == Record::Destination {
            return Vec::new();
        }
        let Enrollment {
            policy,
            is_group,
            is_unknown,
            is_directed,
            hides_destination,
            is_disabled: is_enrollment_disabled,
        } = &self.enrollment;
        // DPS offers no other hub to a webhook either (DPS, custom allocation).
        let can_move = !policy.keeps_hub;
        let may_register = can_move && !is_enrollment_disabled;
        let is_offered = may_register && !hides_destination;
        let knows_origin = self.record != Record::Absent && !self.deletes_record;
        let is_disabled = self.is_disabled || self.origin.identity == ObservedIdentity::Disabled;
        let may_have_twin = self.origin.identity != ObservedIdentity::Missing && !self.origin.lacks_twins;
        let carries_twin = knows_origin && !policy.resets_twin && !self.destination.lacks_twins;
        let Belongings { is_edge, has_parent, has_modules, queued_messages, is_connected } = self.belongings;
        let replaces_twin = knows_origin && self.destination.identity.status().is_some();
        let conditions = [
            (RiskKind::DestinationDown, self.destination.health.is_down_as_destination()),
            (RiskKind::OriginDown, self.origin.health.is_down() && knows_origin),
            (RiskKind::TwinNotCarried, can_move && may_have_twin && !carries_twin),
            (RiskKind::TwinOverwritten, can_move && replaces_twin && self.old_twin == OldTwin::Unprotected),
            (RiskKind::WritesLost, self.switches_first && replaces_twin),
            (RiskKind::IotEdge, is_edge),
            (RiskKind::IotEdgeChild, has_parent),
            (RiskKind::Modules, has_modules && !is_edge),
            (RiskKind::QueuedMessages, queued_messages > 0 && !is_connected),
            (RiskKind::Revoked, is_disabled && !is_enrollment_disabled),
            (RiskKind::EnrollmentDisabled, *is_enrollment_disabled),
            (RiskKind::KeepsHub, !can_move && !is_enrollment_disabled),
            (RiskKind::OfGroup, is_offered && *is_group && !is_directed),
            (RiskKind::OtherWebhook, is_offered && !self.has_hook && !is_group && policy.uses_webhook),
            (RiskKind::HubNotOffered, may_register && *hides_destination),
            (RiskKind::NoLever, *is_unknown),
            (RiskKind::NoPolicy, policy.lacks_policy && !is_group),
        ];
        conditions.into_iter().filter(|(_, applies)| *applies).map(|(kind, _)| kind).collect()
    }

    pub fn has(&self, risk: RiskKind) -> bool {
        self.risks().contains(&risk)
    }

    /// Returns true if redirecting the device could cost it data that still exists.
    pub fn can_lose(&self) -> bool {
        let Enrollment { policy, is_unknown, is_disabled, .. } = &self.enrollment;
        // Berth does not move these devices, so a fleet with revoked ones, or with fixed host names, needs no flag.
        let stays = policy.keeps_hub || *is_unknown || *is_disabled || self.has(RiskKind::Revoked);
        // A boxed device has no identity yet. Neither has one that has just left, while DPS still names its origin.
        let has_nothing = self.origin.identity == ObservedIdentity::Missing || self.deletes_record;
        !stays && !has_nothing && self.record != Record::Destination
    }

    /// Returns the risks that need consent. Read the origin's identity first.
    pub fn losses(&self) -> RiskKinds {
        if !self.can_lose() {
            return RiskKinds::NONE;
        }
        let losses = RiskKinds::from_iter(self.risks()) & RiskKinds::LOSSES;
        // Without a hub credential, a boxed device looks like one whose record is gone. Boxed stock would need a flag.
        let may_be_boxed = self.record == Record::Absent && self.origin.identity == ObservedIdentity::Unknown;
        if may_be_boxed { losses - RiskKind::TwinNotCarried.into() } else { losses }
    }

    /// Returns those of the `guarded` risks that the device waits for. `is_unread` says that a read has failed.
    ///
    /// Unlike [`Self::losses`], this includes the messages that a connected device has yet to receive.
    pub fn awaited(&self, guarded: RiskKinds, is_unread: bool) -> RiskKinds {
        let mut awaited = self.losses();
        if self.can_lose() && self.belongings.queued_messages > 0 {
            awaited |= RiskKind::QueuedMessages.into();
        }
        if self.can_lose() && is_unread {
            awaited |= RiskKind::NotChecked.into();
        }
        // A move that waits for no failed read would otherwise overwrite the twin without consent.
        if self.can_lose() && self.old_twin == OldTwin::Waits {
            let is_patient = guarded.has(RiskKind::NotChecked);
            awaited |= if is_patient { RiskKind::NotChecked } else { RiskKind::TwinOverwritten }.into();
        }
        awaited & guarded
    }

    /// Returns true if no consent lets Berth send the device to its destination now.
    ///
    /// Once lookups have switched, DPS must follow them even to a hub that is down.
    pub fn is_held(&self) -> bool {
        let would_strand = matches!(self.destination.health, Health::Unresponsive | Health::OutOfMessages)
            && !self.switches_first
            && self.has(RiskKind::DestinationDown);
        would_strand || self.has(RiskKind::Revoked)
    }
}
