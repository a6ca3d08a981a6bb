//! Judges a registration in another scope than the device's mapping has.
//!
//! The newest registration decides, but it takes no device that still works at its mapped hub. The other scope may be a
//! test instance, or another tenant with the same device ID.

use super::registry::Unread;
use super::{Drift, DriftClass, DriftSide, JudgeInput, ObservedIdentity, ObservedRegistration, Verdict};
use crate::{
    Assign, DeviceId, EvidenceSource, Hub, HubName, Mapping, Origin, Precondition, RegistrationId,
    RepairRule, Status, Topology,
};

/// The facts that [`judge_other_scope`] needs besides the other scope's registration.
#[derive(Debug, Clone, Copy)]
pub struct OtherScope<'a> {
    /// The ID of the registration in the other scope.
    pub id: &'a RegistrationId,
    /// The registration in the mapping's own scope.
    pub own: &'a ObservedRegistration,
    /// The running sweep has added the device, so the order of its listings chose the scope.
    pub is_new: bool,
    /// The hub of the other registration shows the device connected. It is false if `own` is a record.
    pub is_connected: bool,
}

/// `input` has the other scope and its registration. The verdict is `Confirmed` if that registration does not count.
pub fn judge_other_scope(topology: &Topology, input: &JudgeInput<'_>, other: OtherScope<'_>) -> Verdict {
    let hub = input.registration.assigned_hub(topology, input.device).and_then(|no| topology.hub(no));
    let Some((mapping, hub)) = input.mapping.zip(hub) else { return Verdict::Confirmed };
    Rival { topology, input, other, mapping, hub }.judge().unwrap_or_else(Verdict::from)
}

/// Returns where another scope has last sent the device. `recorded_hub` is the hub that its record names.
///
/// A failed registration leaves the device at the hub of its previous one. The judge of other scopes considers only
/// assignments, and would miss a device that works there.
pub fn last_assignment(
    state: ObservedRegistration,
    recorded_hub: Option<HubName>,
    device: &DeviceId,
) -> ObservedRegistration {
    match (state, recorded_hub) {
        (ObservedRegistration::Failed { updated, .. }, Some(hub)) => {
            ObservedRegistration::Assigned { hub, device: device.clone(), updated }
        }
        (state, _) => state,
    }
}

struct Rival<'a> {
    topology: &'a Topology,
    input: &'a JudgeInput<'a>,
    other: OtherScope<'a>,
    mapping: &'a Mapping,
    /// The hub that the other scope has assigned.
    hub: &'a Hub,
}

impl Rival<'_> {
    fn judge(&self) -> Result<Verdict, Unread> {
        let mapping = self.mapping;
        let is_linked = self.input.scope.linked_hubs.contains(&self.hub.no);
        // An import can leave a device without a scope. A record that names its mapped hub gives it one, whatever its
        // age.
        if mapping.scope.is_none() && mapping.hub == Some(self.hub.no) && is_linked {
            return Ok(self.write(mapping.status));
        }
        if !self.is_newest() {
            // An older record, as from a factory test, counts only if its hub shows the device connected. A switched
            // device stays connected to its source, whichever scope had sent it there, so that drift would offer the
            // wrong scope. A connection at the mapped hub contradicts nothing.
            let is_explained = mapping.is_switched() || mapping.hub == Some(self.hub.no);
            return Ok(if self.other.is_connected && !is_explained {
                self.drift(DriftClass::WrongHub, Status::Assigned)
            } else {
                Verdict::Confirmed
            });
        }
        // An enabled identity at the new hub would end a revocation, so a disabled device is only listed as drift. So
        // is one whose hub the scope does not link.
        let is_revoked = mapping.status == Status::Disabled;
        let can_store = is_linked && !is_revoked;
        // The running sweep has added the device from the scope that it listed first, so the newer record wins without
        // a read. An offline hub must still show the identity, because DPS keeps naming a lost hub.
        if self.other.is_new && can_store && !self.topology.is_offline(self.hub) {
            return Ok(self.write(Status::Assigned));
        }
        let identity = self.input.identity(self.hub.no)?;
        // A test that was cleaned up leaves a record without an identity. It is no drift.
        if identity == ObservedIdentity::Missing {
            return Ok(Verdict::Confirmed);
        }
        // The record of a switched device keeps naming its source, and the target lacks the device until it registers.
        // If that source is lost and cannot be read, the record would undo the evacuation.
        let is_unproven = mapping.is_switched() && identity == ObservedIdentity::Unknown;
        // The other scope may be a test instance or another tenant, so it takes only a device that has left its mapped
        // hub.
        if can_store
            && !is_unproven
            && self.has_left_mapped_hub()?
            && self.input.may_be_at(self.topology, self.hub)?
        {
            return Ok(self.write(identity.status().unwrap_or(Status::Assigned)));
        }
        let class = if is_linked { DriftClass::WrongHub } else { DriftClass::HubNotLinked };
        Ok(self.drift(class, identity.status().unwrap_or(Status::Assigned)))
    }

    fn drift(&self, class: DriftClass, status: Status) -> Verdict {
        let mapped_hub = self.mapping.hub.and_then(|no| self.topology.hub(no));
        Verdict::Drift(Drift {
            class,
            ours: DriftSide {
                hub: mapped_hub.map(|hub| hub.name.clone()),
                status: Some(self.mapping.status),
            },
            theirs: DriftSide { hub: Some(self.hub.name.clone()), status: Some(status) },
        })
    }

    fn is_newest(&self) -> bool {
        let JudgeInput { scope, registration, .. } = self.input;
        let own_scope = self.mapping.scope.and_then(|no| self.topology.scope(no));
        match (self.other.own, own_scope) {
            // A DPS instance that is created again keeps its host, so both scopes show the same record. The scope that
            // the operator has added later counts as newer.
            (_, Some(own)) if own.service_host == scope.service_host => scope.no > own.no,
            (ObservedRegistration::Assigning, _) => false,
            (own @ (ObservedRegistration::Assigned { .. } | ObservedRegistration::Failed { .. }), _) => {
                registration.updated() > own.updated()
            }
            // An evacuation or an operator has deleted the device's own record, so the other one must be newer than the
            // mapping. Otherwise an old record in a test instance would take the device. A mere guess yields to any
            // record.
            _ => registration.follows(self.mapping) || self.is_mapping_a_guess(),
        }
    }

    /// Returns true if nothing has shown that the device belongs to its mapped scope.
    fn is_mapping_a_guess(&self) -> bool {
        let mapping = self.mapping;
        match mapping.evidence.source {
            _ if mapping.hub.is_none() => true,
            EvidenceSource::Operator | EvidenceSource::Hook => false,
            // The device has no scope, or only the one that the running sweep has listed first.
            _ if mapping.scope.is_none() || self.other.is_new => true,
            // An operator's import proves nothing. A sweep's listings also count as an import: they show the hub, but
            // their enrollment can be an unused copy. A record in another scope that names this hub shows the real
            // scope.
            EvidenceSource::Import => mapping.origin == Origin::Imported || mapping.hub == Some(self.hub.no),
            EvidenceSource::Dps | EvidenceSource::Gateway => false,
        }
    }

    /// Returns true if the mapping has no hub that the device can use, and none to enforce.
    fn has_left_mapped_hub(&self) -> Result<bool, Unread> {
        let Some(mapped) = self.mapping.hub.and_then(|no| self.topology.hub(no)) else { return Ok(true) };
        if self.mapping.is_retired() {
            return Ok(true);
        }
        let scope = self.mapping.scope.and_then(|no| self.topology.scope(no)).unwrap_or(self.input.scope);
        // A missing identity does not show that the device has left in two cases. An offline hub may be a standby
        // without the copy. And while the device's own scope names another hub, it may be on its way, as in a cut-over.
        // A scope that enforces keeps its device in any case.
        let own_hub = self.other.own.assigned_hub(self.topology, self.input.device);
        let is_on_its_way = own_hub.is_some_and(|hub| hub != mapped.no);
        if scope.repair == RepairRule::Enforce || self.topology.is_offline(mapped) || is_on_its_way {
            return Ok(false);
        }
        Ok(self.input.identity(mapped.no)? == ObservedIdentity::Missing)
    }

    fn write(&self, status: Status) -> Verdict {
        Verdict::Write(Box::new(Assign {
            device: self.input.device.clone(),
            hub: Some(self.hub.name.clone()),
            status: Some(status),
            labels: None,
            merge_labels: false,
            provenance: None,
            scope: Some(self.input.scope.name.clone()),
            registration: Some(self.other.id.clone()),
            precondition: Precondition::Epoch(self.mapping.epoch),
            origin: Origin::Adopted,
            evidence: EvidenceSource::Dps,
        }))
    }
}
