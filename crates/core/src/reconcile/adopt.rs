//! Resolves drift at an operator's request.

use super::judge::assign;
use super::{Drift, DriftClass};
use crate::{Assign, DeviceId, EvidenceSource, Mapping, Origin, Precondition, Status};

impl Drift {
    /// Returns true if the directory can copy Azure's state.
    pub fn is_adoptable(&self) -> bool {
        let is_representable =
            matches!(self.class, DriftClass::WrongHub | DriftClass::Pending | DriftClass::Disabled);
        is_representable && self.theirs.status.is_some()
    }

    /// Returns true if a hub has an identity that neither DPS nor the directory knows.
    pub fn is_unknown_identity(&self) -> bool {
        self.class == DriftClass::Orphan && self.ours.status.is_none() && self.theirs.hub.is_some()
    }

    /// Returns true if only an import may have given the device its scope, because DPS does not know it.
    ///
    /// An operator can import a device with a fixed host name into a scope by mistake. `--adopt` then removes the
    /// scope, so that moves follow the device's connection. The device must not have moved since, and must be in no
    /// migration.
    pub fn doubts_scope(&self, mapping: &Mapping) -> bool {
        let is_imported = mapping.origin == Origin::Imported && mapping.status == Status::Assigned;
        self.class == DriftClass::Orphan && is_imported && mapping.scope.is_some() && mapping.member.is_none()
    }

    /// Returns true if Azure has the device on another hub than lookups return.
    pub fn is_elsewhere(&self) -> bool {
        self.is_enforceable() && self.theirs.status == Some(Status::Assigned)
    }

    /// Returns true if updating the enrollment to the directory's hub can resolve the drift.
    pub fn is_enforceable(&self) -> bool {
        let names_other = matches!(
            self.class,
            DriftClass::WrongHub
                | DriftClass::Pending
                | DriftClass::HubUnknown
                | DriftClass::HubNotLinked
                | DriftClass::Enrollment
        );
        names_other && self.ours.hub.is_some() && self.theirs.hub.is_some()
    }
}

/// Builds the command that copies Azure's state, conditional on the mapping's epoch.
///
/// Returns `None` if Azure reports an unknown or unlinked hub, another device, or nothing. The operator must
/// then assign or remove the device.
pub fn adopt(device: &DeviceId, mapping: &Mapping, drift: &Drift) -> Option<Assign> {
    if !drift.is_adoptable() {
        return None;
    }
    let hub = drift.theirs.hub.as_ref();
    // DPS's record names a hub even if the identity there is disabled. Adopting that hub must not end a revocation.
    let stays_disabled = hub.is_some() && mapping.status == Status::Disabled;
    let status = if stays_disabled { Status::Disabled } else { drift.theirs.status? };
    Some(*assign(device, mapping, hub, status, EvidenceSource::Dps))
}

/// Builds the command that adds an unknown identity as a device without DPS.
pub fn adopt_orphan(device: &DeviceId, drift: &Drift) -> Assign {
    Assign {
        device: device.clone(),
        origin: Origin::Adopted,
        hub: drift.theirs.hub.clone(),
        status: drift.theirs.status,
        labels: None,
        merge_labels: false,
        provenance: None,
        scope: None,
        registration: None,
        precondition: Precondition::Absent,
        evidence: EvidenceSource::Import,
    }
}
