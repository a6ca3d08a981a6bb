//! Selects the suspects of a sweep: listed rows and unlisted devices that need verification.

use berth_core::reconcile::{EnrollmentVerdict, ObservedRegistration, judge_enrollment};
use berth_core::{
    DeviceId, EvidenceSource, HubNo, LabelSetNo, Mapping, Origin, RegistrationId, Scope, ScopeNo, Status,
    Timestamp, Topology,
};

use super::names::ListedNames;
use crate::azure::listing::{EnrollmentRow, IdentityRow};
use crate::term::sweep_results::SweepTarget;

/// Time that a placed device has to register before its placement is released.
pub const PLACEMENT_TTL_MS: u64 = 24 * 3_600_000;

/// A device for which Azure and the directory may differ.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Suspect {
    /// The mapping differs from a listing. A row of DPS may have assigned the device to a hub.
    Mismatch(DeviceId, Option<HubNo>),
    /// This hub lists an identity, but the device has another status, another hub or no mapping.
    Identity(HubNo, IdentityRow),
    /// DPS has assigned a hub, but the device has no mapping.
    Unmapped(DeviceId, RegistrationId, ScopeNo),
    /// This scope lists the device, but the mapping has another scope or none. A page of enrollments shows no time.
    OtherScope(DeviceId, RegistrationId, ScopeNo, Option<Timestamp>),
    /// The listings of the device's scope lack it.
    Unlisted(DeviceId),
    /// The device may depend on an evacuated hub.
    Stranded(ScopeNo, Box<EnrollmentRow>),
    /// The allocation hook placed the device, but it never registered.
    ExpiredPlacement(DeviceId),
    /// The enrollment is disabled, but the mapping is not.
    DisabledEnrollment(DeviceId),
    /// The enrollment does not allow the mapped hub.
    EnrolledElsewhere(DeviceId),
}

impl Suspect {
    pub fn device(&self) -> &DeviceId {
        match self {
            Self::Mismatch(device, _)
            | Self::Identity(_, IdentityRow { device, .. })
            | Self::Unmapped(device, ..)
            | Self::OtherScope(device, ..)
            | Self::Unlisted(device)
            | Self::ExpiredPlacement(device)
            | Self::EnrolledElsewhere(device)
            | Self::DisabledEnrollment(device) => device,
            Self::Stranded(_, row) => &row.device,
        }
    }
}

pub fn compare_enrollment(
    topology: &Topology,
    scope: &Scope,
    row: &EnrollmentRow,
    mapping: Option<&Mapping>,
) -> Option<Suspect> {
    if let Some(dps_state) = &row.state {
        return compare_registration(topology, scope, &row.registration, dps_state, &row.device, mapping);
    }
    // The hub listings reveal unmapped devices that have a hub.
    let mapping = mapping?;
    if mapping.scope != Some(scope.no) {
        return Some(Suspect::OtherScope(row.device.clone(), row.registration.clone(), scope.no, None));
    }
    let contradicts = row.is_disabled && mapping.status == Status::Assigned;
    contradicts.then(|| Suspect::DisabledEnrollment(row.device.clone()))
}

pub fn compare_enrolled_hub(
    topology: &Topology,
    row: &EnrollmentRow,
    mapping: &Mapping,
    has_recorded_hub: bool,
) -> EnrollmentVerdict {
    let state =
        if row.is_disabled { ObservedRegistration::Disabled } else { ObservedRegistration::Unassigned };
    judge_enrollment(topology, mapping, Some((&row.policy, &state)), has_recorded_hub)
}

pub fn compare_registration(
    topology: &Topology,
    scope: &Scope,
    registration: &RegistrationId,
    dps_state: &ObservedRegistration,
    enrolled: &DeviceId,
    mapping: Option<&Mapping>,
) -> Option<Suspect> {
    let device = match dps_state {
        ObservedRegistration::Assigned { device, .. } => device,
        _ => enrolled,
    };
    let has_hub = matches!(dps_state, ObservedRegistration::Assigned { .. });
    let Some(mapping) = mapping else {
        return has_hub.then(|| Suspect::Unmapped(device.clone(), registration.clone(), scope.no));
    };
    let named = dps_state.assigned_hub(topology, device);
    let known = || Some(Suspect::Mismatch(device.clone(), named));
    if mapping.scope != Some(scope.no) {
        return has_hub.then(|| {
            Suspect::OtherScope(device.clone(), registration.clone(), scope.no, dps_state.updated())
        });
    }
    match dps_state {
        ObservedRegistration::Assigned { .. } => {
            let stays_retired = mapping.is_retired() && !dps_state.follows(mapping);
            if agrees_with_row(mapping, named) || stays_retired { None } else { known() }
        }
        ObservedRegistration::Disabled if mapping.status == Status::Disabled => None,
        ObservedRegistration::Assigning if mapping.status == Status::Enrolling => None,
        ObservedRegistration::Unassigned
            if matches!(mapping.status, Status::Unassigned | Status::Enrolling) =>
        {
            None
        }
        ObservedRegistration::Failed { .. } if mapping.status == Status::Failed => None,
        _ => known(),
    }
}

/// Returns true if the device is registered at the hub that a row names. The hub's listing reveals whether it is disabled.
pub fn agrees_with_row(mapping: &Mapping, named: Option<HubNo>) -> bool {
    named.is_some() && named == mapping.hub && matches!(mapping.status, Status::Assigned | Status::Disabled)
}

pub fn compare_identity(hub: HubNo, row: &IdentityRow, mapping: Option<&Mapping>) -> Option<Suspect> {
    let agrees = mapping
        .is_some_and(|mapping| mapping.hub == Some(hub) && Some(mapping.status) == row.identity.status());
    (!agrees).then(|| Suspect::Identity(hub, row.clone()))
}

/// Returns the listings that should contain a device, each with the device's name in it.
pub fn expected_listings(
    device: &DeviceId,
    mapping: &Mapping,
) -> impl Iterator<Item = (SweepTarget, String)> {
    // Before a device registers, it has no identity. In a group, it has no DPS record either.
    let is_expected = matches!(mapping.status, Status::Assigned | Status::Disabled);
    let registration = mapping.registration.resolve(device).map(|id| id.to_lowercase());
    let scope = mapping.scope.map(SweepTarget::Scope).zip(registration);
    let hub = mapping.hub.map(|hub| (SweepTarget::Hub(hub), device.as_str().to_owned()));
    [scope, hub].into_iter().flatten().filter(move |_| is_expected)
}

/// Returns a suspect if a complete listing lacks the device, or its mapping has a mark.
pub fn compare_unlisted(
    listed: &ListedNames,
    device: &DeviceId,
    mapping: &Mapping,
    now_ms: u64,
) -> Option<Suspect> {
    if mapping.status == Status::Enrolling {
        let lacks_hub = mapping.hub.is_some_and(|hub| listed.lacks(SweepTarget::Hub(hub), device.as_str()));
        return (lacks_hub && is_expired_placement(mapping, now_ms))
            .then(|| Suspect::ExpiredPlacement(device.clone()));
    }
    let lacking =
        expected_listings(device, mapping).filter(|(target, name)| listed.lacks(*target, name)).last();
    match lacking {
        // No row shows that a mark has ended, and lookups would keep its doubt until the next write.
        _ if mapping.standing_mark().is_some() => Some(Suspect::Mismatch(device.clone(), None)),
        Some((SweepTarget::Scope(_), _)) => Some(Suspect::Unlisted(device.clone())),
        Some((SweepTarget::Hub(_), _)) => Some(Suspect::Mismatch(device.clone(), None)),
        None => None,
    }
}

/// Returns true if the allocation hook placed a new device that has not registered in time.
pub fn is_expired_placement(mapping: &Mapping, now_ms: u64) -> bool {
    let is_placement = (mapping.status, mapping.origin, mapping.evidence.source)
        == (Status::Enrolling, Origin::Placed, EvidenceSource::Hook);
    // A device with labels existed before its placement and must not be removed.
    let is_new = mapping.labels == LabelSetNo::EMPTY;
    is_placement && is_new && now_ms.saturating_sub(mapping.evidence.at.0) > PLACEMENT_TTL_MS
}

#[cfg(test)]
mod tests;
