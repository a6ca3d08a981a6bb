//! Stores that a device was seen at another hub than its mapped one.

use super::{DecideResult, check_precondition};
use crate::{Delta, Mapping, Outcome, Precondition, Revision, SetMark, View};

pub(super) fn set(view: &impl View, request: &SetMark, revision: Revision) -> DecideResult {
    let SetMark { device, epoch, mark } = request;
    let current = view.device(device);
    check_precondition(device, Precondition::Epoch(*epoch), current.as_ref())?;
    let devices = vec![(device.clone(), current.map(|mapping| Mapping { mark: *mark, ..mapping }))];
    let outcome =
        Outcome::Assigned { revision, epoch: *epoch, created: false, moved: false, over_soft: Vec::new() };
    Ok((outcome, Delta { devices, ..Delta::default() }))
}
