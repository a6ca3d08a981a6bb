//! Collects the facts of a member's [`Hop`], so that a check does nothing that would harm the device.

use super::reasons::{self, Hindrance, REVOKED};
use super::{KnownHubs, MoveDirection, MoveState, ObservedEnrollment};
use crate::hop::{Health, Hop, Record};
use crate::reconcile::{ObservedIdentity, ObservedRegistration};
use crate::risk::{RiskKind, RiskKinds};
use crate::{HubNo, Topology};

#[derive(Debug, Clone)]
pub(super) struct Guard {
    member: MoveState,
    hubs: KnownHubs,
    /// The hub that DPS names, or else the one that the migration expects.
    pub(super) origin: HubNo,
    pub(super) hop: Hop,
    /// See [`super::LeaderKnowledge::guarded`].
    pub(super) guarded: RiskKinds,
    /// The guarded risks that this check has found. It is empty until the hubs have been read.
    pub(super) awaited: RiskKinds,
}

impl Guard {
    pub(super) fn new(member: MoveState, hubs: KnownHubs, guarded: RiskKinds) -> Self {
        // In a cut-over or an immediate rollback, lookups name the destination before the device is there. DPS must
        // then follow them even if that hub is down, so its outage does not hold the member.
        let switches_first =
            member.hub == member.destination || member.direction == MoveDirection::ImmediateRollback;
        let hop = Hop { is_disabled: member.is_disabled, switches_first, ..Hop::default() };
        let mut guard =
            Self { member, hubs, origin: member.origin(), hop, guarded, awaited: RiskKinds::NONE };
        guard.hop.destination.health = guard.health(member.arrival_hub());
        guard.set_origin(member.origin());
        guard
    }

    pub(super) fn observe(&mut self, topology: &Topology, enrollment: &ObservedEnrollment) {
        let ObservedEnrollment { policy, registration, recorded_hub, .. } = enrollment;
        self.hop.enrollment.policy = policy.clone();
        self.hop.enrollment.is_disabled = *registration == ObservedRegistration::Disabled;
        let (record, origin) =
            Record::locate(topology, registration, recorded_hub.as_ref(), self.member.arrival_hub());
        // A rollback may find no record, or one without a hub while the mapping has followed the device. Nothing then
        // shows that the device has left its source, and restoring its enrollment moves nothing. It counts as arrived,
        // so that no revocation or outage holds that write.
        let has_stayed = match record {
            Record::Absent => true,
            Record::Unknown => !self.member.is_unreachable,
            Record::Origin | Record::Destination => false,
        };
        self.hop.record =
            if self.member.is_back_at_source() && has_stayed { Record::Destination } else { record };
        self.set_origin(origin.unwrap_or(self.origin));
    }

    pub(super) fn is_held(&self) -> bool {
        self.hop.is_held() || !self.awaited.is_empty()
    }

    /// Returns true if the identity at the origin could hold the device, or could end a stored revocation.
    ///
    /// `redirects` is true if the check is about to send the device to its destination.
    pub(super) fn needs_identity(&self, redirects: bool) -> bool {
        // Berth reads the identity because DPS could enable a revoked device at its new hub. That cannot happen if the
        // device is there already, or if DPS refuses it because its enrollment is disabled.
        if self.hop.record == Record::Destination || self.hop.enrollment.is_disabled {
            return false;
        }
        // An operator may have enabled a disabled identity again, and the member would stay held without a new read.
        // Any other member needs the read only just before Berth redirects it.
        self.hop.is_disabled || (redirects && !self.hop.is_held())
    }

    /// Returns true if the operator has allowed Berth to delete a registration record that names `hub`.
    pub(super) fn is_lost(&self, hub: HubNo) -> bool {
        // The rollback of an evacuation returns to the hub that was declared lost. A record that names it must stay,
        // because it shows that the device is back.
        if hub == self.member.arrival_hub() {
            return false;
        }
        let is_lost_source = self.member.is_source_lost && hub == self.member.source;
        // The operator has passed `--source-lost` to this migration, or to another one whose hub is still closed and not
        // known to respond. DPS would fail to move a device from that hub in any migration.
        is_lost_source || self.hubs.get(&hub).is_some_and(|known| known.is_lost)
    }

    /// Returns true if a lost hub works again, so that DPS can carry the twin of a device that is assigned to it.
    pub(super) fn has_returned(&self, hub: HubNo) -> bool {
        self.hubs.get(&hub).is_some_and(|known| known.has_returned)
    }

    /// Returns true if the device's registration record may name a lost hub.
    pub(super) fn may_be_on_lost_hub(&self) -> bool {
        if self.is_lost(self.origin) {
            return true;
        }
        // An evacuation takes over members of other migrations, so their records can name any hub.
        self.member.is_evacuation && self.hubs.keys().any(|hub| self.is_lost(*hub))
    }

    /// Returns true if DPS can register the device at its destination.
    ///
    /// A nudge makes the device drop a working connection. It would stay offline if its enrollment is disabled, or if
    /// the destination is down or has spent its daily messages. DPS could enable a device that is held as revoked.
    pub(super) fn allows_nudge(&self) -> bool {
        !self.hop.enrollment.is_disabled
            && !self.is_held()
            && !self.hop.destination.health.is_down_as_destination()
    }

    /// Returns the risk that keeps the device from arriving, if any.
    pub(super) fn hindrance(&self) -> Option<Hindrance> {
        if self.hop.has(RiskKind::Revoked) {
            // If the revoked identity was deleted too, the operator cannot enable it, and needs other advice.
            Some(if self.hop.origin.identity == ObservedIdentity::Missing {
                reasons::REVOKED_AND_DELETED
            } else {
                REVOKED
            })
        } else if self.hop.has(RiskKind::DestinationDown) {
            Some(reasons::destination_down(self.hubs.get(&self.member.arrival_hub())?))
        } else if self.hop.has(RiskKind::OriginDown) {
            Some(reasons::origin_down(&self.hubs.get(&self.origin)?.name, &self.member))
        } else {
            None
        }
    }

    fn set_origin(&mut self, hub: HubNo) {
        self.origin = hub;
        self.hop.origin.health = self.health(hub);
        self.hop.deletes_record = self.is_lost(hub);
    }

    fn health(&self, hub: HubNo) -> Health {
        self.hubs.get(&hub).map(|hub| hub.health).unwrap_or_default()
    }
}
