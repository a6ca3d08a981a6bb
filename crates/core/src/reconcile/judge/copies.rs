//! Tells a device from an unused copy of its identity, if DPS has no record of it.
//!
//! A standby has a copy of every identity, and a lost hub returns with leftovers.

use super::{KnownDevice, change_status};
use crate::migration::MoveKind;
use crate::reconcile::{DriftClass, HubFact, JudgeInput, Verdict};
use crate::{DeviceId, EvidenceSource, Hub, Mapping, MemberEvent, Origin, Status, Topology};

/// Judges the only hub that shows a device connected. Returns `None` if the verdict of [`super::judge`] still applies.
pub fn judge_connection(topology: &Topology, input: &JudgeInput<'_>, hub: &Hub) -> Option<Verdict> {
    KnownDevice { topology, input, mapping: input.mapping? }.judge_connection(hub)
}

/// Judges the identity at the mapped hub without DPS's record. Returns `None` if there is none, or a retirement stands.
pub fn judge_return(
    device: &DeviceId,
    mapping: &Mapping,
    move_kind: Option<MoveKind>,
    fact: HubFact,
) -> Option<Verdict> {
    let status = fact.status()?;
    // See `may_have_retired_copy`.
    let may_be_copy = mapping.is_retired_elsewhere() && !fact.is_connected();
    (!may_be_copy).then(|| change_status(device, mapping, move_kind, status, EvidenceSource::Dps))
}

impl KnownDevice<'_> {
    /// Returns true if an identity at another hub than the mapped one can locate the device.
    pub(super) fn follows_identity(&self) -> bool {
        let mapping = self.mapping;
        // A record shows that the device has tried to register, and a mapping without a hub has nothing to lose to a
        // copy.
        if !self.input.registration.is_absent() || mapping.hub.is_none() {
            return true;
        }
        let has_arrived = mapping.member.is_some_and(|member| member.is_settled);
        // Azure has never shown the device at the hub that an import or an unconfirmed switch has stored, so a sole
        // identity elsewhere is better evidence. Any other mapping would follow a deleted device to its leftover or a
        // standby's copy.
        let is_guess = (mapping.is_switched() && !has_arrived) || mapping.origin == Origin::Imported;
        // A copy must neither revive a retired device nor end a revocation.
        is_guess && !mapping.is_retired() && mapping.status != Status::Disabled
    }

    /// Returns true if the identity at the mapped hub may be a copy from before the device was retired.
    ///
    /// An evacuation also maps retired devices to the standby. Their old copies there would revive them all, so only a
    /// registration or a connection counts.
    pub(super) fn may_have_retired_copy(&self) -> bool {
        self.input.registration.is_absent() && self.mapping.is_retired_elsewhere()
    }

    /// Returns true if the identity at the mapped hub may be a copy from before the device was revoked.
    ///
    /// The operator has disabled the identity at the source, and a move has then switched the mapping to a standby. The
    /// copy there is still enabled, and would end the revocation.
    pub(super) fn may_have_revoked_copy(&self) -> bool {
        self.mapping.status == Status::Disabled && self.mapping.is_switched()
    }

    fn judge_connection(&self, hub: &Hub) -> Option<Verdict> {
        let mapping = self.mapping;
        // A connection shows that a retired device does use the copy at its mapped hub.
        if mapping.hub == Some(hub.no) {
            return mapping
                .is_retired()
                .then(|| self.change_status(Status::Assigned, self.input.trigger.evidence()));
        }
        let Some(member) = mapping.member else {
            return Some(self.drift(DriftClass::WrongHub, Some(&hub.name), Some(Status::Assigned)));
        };
        // A member with a fixed host name moves without a registration, so only its connection shows that it has
        // reached its destination. Lookups follow it to no other hub.
        Some(match self.arrival_event(hub.no) {
            Some(event @ (MemberEvent::Arrived | MemberEvent::Returned)) if member.is_instructed => {
                Verdict::Moved(event)
            }
            // An adoption would end the membership, so this drift has no status.
            _ => self.drift(DriftClass::Pending, Some(&hub.name), None),
        })
    }
}
