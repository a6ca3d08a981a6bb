//! Compares enrollments with the directory. A registration shows where a device is, and an enrollment where it will go.

use super::{Drift, DriftClass, DriftSide, ObservedRegistration};
use crate::member_check::EnrollmentPolicy;
use crate::{HubName, Mapping, MemberEvent, Status, Topology};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EnrollmentVerdict {
    /// The enrollment allows the mapped hub, or a migration is responsible for it.
    Agrees,
    Drift(Drift),
    /// The device has no individual enrollment, or is already where that sends it. [`super::judge`] must decide.
    VerifyRegistration,
}

/// Checks whether the device's next registration would take it from its mapped hub.
///
/// `enrollment` is the individual enrollment with the registration that it contains. `has_recorded_hub` is true if that
/// registration is known to name a hub.
pub fn judge_enrollment(
    topology: &Topology,
    mapping: &Mapping,
    enrollment: Option<(&EnrollmentPolicy, &ObservedRegistration)>,
    has_recorded_hub: bool,
) -> EnrollmentVerdict {
    let hub = mapping.hub.and_then(|no| topology.hub(no)).filter(|_| mapping.member.is_none());
    let Some(hub) = hub else { return EnrollmentVerdict::Agrees };
    let Some((policy, registration)) = enrollment else { return EnrollmentVerdict::VerifyRegistration };
    // A move skips a retired device's disabled enrollment, and redirects that of a revoked device which stays behind.
    // Either then names another hub, but admits no registration.
    let is_out_of_use = mapping.is_retired() || mapping.status == Status::Disabled;
    if is_out_of_use && *registration == ObservedRegistration::Disabled {
        return EnrollmentVerdict::Agrees;
    }
    // The reprovisioning policy *never* keeps a device at the hub in its record. Without a record, DPS follows the
    // enrollment, and a move changes a retired device's hub without its record. Trusting the policy would hide both.
    // A registration in progress may omit the previous hub.
    let is_kept =
        !mapping.is_retired() && (has_recorded_hub || *registration == ObservedRegistration::Assigning);
    let policy = EnrollmentPolicy { keeps_hub: policy.keeps_hub && is_kept, ..policy.clone() };
    let Some(other) = policy.hub_instead_of(&hub.name) else { return EnrollmentVerdict::Agrees };
    match registration {
        // DPS has the device at a hub that the enrollment allows, so it may have moved already. A retired device keeps
        // its old record, which shows no move. Its enrollment is drift unless it has registered since.
        ObservedRegistration::Assigned { hub, .. }
            if policy.hub_instead_of(hub).is_none()
                && (!mapping.is_retired() || registration.follows(mapping)) =>
        {
            EnrollmentVerdict::VerifyRegistration
        }
        _ => {
            let ours = DriftSide { hub: Some(hub.name.clone()), status: Some(mapping.status) };
            EnrollmentVerdict::Drift(drift(ours, topology.canonical_hub(other)))
        }
    }
}

/// Returns drift if the policy of a group keeps a retired device at another hub than a move has stored for it.
///
/// Under the reprovisioning policy *never*, DPS sends a device that returns to the hub in its old record.
pub fn judge_retired_in_group(
    topology: &Topology,
    mapping: &Mapping,
    policy: &EnrollmentPolicy,
    recorded: &HubName,
) -> Option<Drift> {
    let mapped = &topology.hub(mapping.hub?)?.name;
    if !policy.keeps_hub || !mapping.is_retired() || mapped.same_hub(recorded) {
        return None;
    }
    Some(drift(
        DriftSide { hub: Some(mapped.clone()), status: Some(mapping.status) },
        topology.canonical_hub(recorded),
    ))
}

/// Returns drift if a member's enrollment allows neither of its migration's hubs. No rollback will repair that.
pub fn judge_member_enrollment(
    topology: &Topology,
    mapping: &Mapping,
    policy: &EnrollmentPolicy,
) -> Option<Drift> {
    let (member, name) = (mapping.member?, |no| topology.hub(no).map(|hub| &hub.name));
    let other =
        policy.hub_instead_of(name(member.source)?).and(policy.hub_instead_of(name(member.target)?))?;
    let ours = DriftSide { hub: name(mapping.hub?).cloned(), status: Some(mapping.status) };
    Some(drift(ours, topology.canonical_hub(other)))
}

/// Returns drift if DPS will still send a removed member to the target of its migration.
///
/// The operator has removed the device after Berth had redirected its enrollment, and no rollback restores that. If the
/// device is already at the target, its next registration changes nothing.
pub fn judge_removed_member(
    target: &HubName,
    policy: &EnrollmentPolicy,
    registration: &ObservedRegistration,
) -> Option<Drift> {
    let is_there = matches!(registration, ObservedRegistration::Assigned { hub, .. } if hub.same_hub(target));
    let may_register = *registration != ObservedRegistration::Disabled;
    (policy.names_only(target) && may_register && !is_there)
        .then(|| drift(DriftSide::default(), target.clone()))
}

/// Returns the event to record if a restored member's enrollment has changed since the backup.
pub fn event_after_restore(
    topology: &Topology,
    mapping: &Mapping,
    policy: &EnrollmentPolicy,
) -> Option<MemberEvent> {
    let member = mapping.member?;
    let target = &topology.hub(member.target)?.name;
    // The lost cluster has redirected the enrollment after the backup. Without the event, a rollback would not restore
    // it.
    if !member.is_instructed && policy.names_only(target) {
        return Some(MemberEvent::Instructed);
    }
    // The enrollment has left the target since, as in a later rollback. The migration must not complete without reading
    // it.
    (member.is_settled && policy.hub_instead_of(target).is_some()).then_some(MemberEvent::Unsettled)
}

fn drift(ours: DriftSide, enrolled: HubName) -> Drift {
    Drift { class: DriftClass::Enrollment, ours, theirs: DriftSide { hub: Some(enrolled), status: None } }
}
