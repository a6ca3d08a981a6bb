//! Takes the scope from a device that does not use DPS.

use super::{DecideResult, check_precondition};
use crate::{Delta, Mapping, Outcome, Registration, Rejection, Remove, Revision, View};

pub(super) fn one(view: &impl View, request: &Remove, revision: Revision) -> DecideResult {
    let device = &request.device;
    let current = view.device(device);
    check_precondition(device, request.precondition, current.as_ref())?;
    let mapping = current.ok_or_else(|| Rejection::DeviceUnknown { device: device.to_string() })?;
    if let Some(member) = mapping.member {
        return Err(Rejection::InMigration { device: device.to_string(), migration: member.migration });
    }
    let outcome = Outcome::Assigned {
        revision,
        epoch: mapping.epoch,
        created: false,
        moved: false,
        over_soft: Vec::new(),
    };
    let mut delta = Delta::default();
    if let Some(scope) = mapping.scope {
        if let Registration::Explicit(id) = &mapping.registration {
            delta.registrations.push((scope, id.clone(), None));
        }
        delta.scope_devices.push((scope, -1));
        let cleared = Mapping { scope: None, registration: Registration::None, revision, ..mapping };
        delta.devices.push((device.clone(), Some(cleared)));
    }
    Ok((outcome, delta))
}
