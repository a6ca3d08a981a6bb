//! Checks whether Berth can control a device's hub through its DPS enrollment.

use super::{Conflict, Mode};
use crate::{DeviceId, HubNo, Mapping, ScopeNo, Topology};

/// Returns the scope in which Berth can update the device's enrollment.
pub(crate) fn controlling_scope(
    topology: &Topology,
    device: &DeviceId,
    mapping: &Mapping,
) -> Result<ScopeNo, Conflict> {
    let scope = mapping.scope.and_then(|no| topology.scope(no)).ok_or(Conflict::NoScope)?;
    if !scope.has_dps() {
        return Err(Conflict::ScopeNotServed);
    }
    mapping.registration.resolve(device).map(|_| scope.no).ok_or(Conflict::NoRegistration)
}

/// Returns the reason why Berth cannot make DPS assign the device to `target`, if any.
fn control_conflict(
    topology: &Topology,
    device: &DeviceId,
    mapping: &Mapping,
    target: HubNo,
) -> Option<Conflict> {
    match controlling_scope(topology, device, mapping) {
        Ok(no) if topology.scope(no).is_some_and(|scope| scope.linked_hubs.contains(&target)) => None,
        Ok(_) => Some(Conflict::TargetNotLinked),
        Err(conflict) => Some(conflict),
    }
}

/// Returns true if the move needs an enrollment update that Berth cannot make ("no lever").
///
/// A device without a scope counts only in a handover, where it would never be sent to its target. In a
/// cut-over, no DPS instance can contradict its mapping, and only the plan asks for consent.
pub fn is_without_lever(
    topology: &Topology,
    device: &DeviceId,
    mapping: &Mapping,
    (target, mode): (HubNo, Mode),
) -> bool {
    // A move skips a retired member that it cannot redirect.
    if mapping.member.is_some_and(|member| member.is_retired) {
        return false;
    }
    let conflict = control_conflict(topology, device, mapping, target);
    conflict.is_some_and(|conflict| conflict != Conflict::NoScope || mode == Mode::Handover)
}
