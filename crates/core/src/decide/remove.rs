//! Removes one device or a batch.

use std::collections::BTreeMap;

use super::DecideResult;
use super::assign::check_precondition;
use super::ledger::{Ledger, bump, nonzero};
use crate::migration::MemberOutcome;
use crate::{
    BATCH_DEVICES_MAX, Delta, DeviceId, Epoch, ItemRejection, LabelSetNo, Mapping, Outcome, Registration,
    Rejection, Remove, Revision, View,
};

pub(super) fn one(view: &impl View, remove: &Remove, revision: Revision) -> DecideResult {
    let current = find(view, remove)?;
    Ok((
        Outcome::Removed { revision, epoch: current.epoch },
        delta(view, vec![(&remove.device, current)], revision),
    ))
}

/// Removes all devices, or none if any item is rejected. The outcome's epoch is 0.
pub(super) fn batch(view: &impl View, batch: &[Remove], revision: Revision) -> DecideResult {
    if batch.is_empty() || batch.len() > BATCH_DEVICES_MAX {
        return Err(Rejection::BatchSize { count: batch.len() as u64, max: BATCH_DEVICES_MAX as u64 });
    }
    let (mut found, mut items, mut first_indexes) = (Vec::new(), Vec::new(), BTreeMap::new());
    for (index, remove) in (0u32..).zip(batch) {
        let result = match *first_indexes.entry(&remove.device).or_insert(index) {
            first if first < index => {
                Err(Rejection::DuplicateInBatch { device: remove.device.to_string(), first })
            }
            _ => find(view, remove),
        };
        match result {
            Ok(current) => found.push((&remove.device, current)),
            Err(rejection) => items.push(ItemRejection { index, rejection }),
        }
    }
    if !items.is_empty() {
        return Err(Rejection::Batch { items });
    }
    Ok((Outcome::Removed { revision, epoch: Epoch(0) }, delta(view, found, revision)))
}

fn find(view: &impl View, remove: &Remove) -> Result<Mapping, Rejection> {
    let current = view.device(&remove.device);
    check_precondition(&remove.device, remove.precondition, current.as_ref())?;
    current.ok_or_else(|| Rejection::DeviceUnknown { device: remove.device.to_string() })
}

fn delta(view: &impl View, devices: Vec<(&DeviceId, Mapping)>, revision: Revision) -> Delta {
    let (mut delta, mut ledger) = (Delta::default(), Ledger::new(view, revision));
    let (mut scopes, mut label_sets) = (BTreeMap::new(), BTreeMap::new());
    for (device, current) in devices {
        delta.devices.push((device.clone(), None));
        if let Some(hub) = current.hub {
            ledger.add_devices(hub, -1);
            if let Some(member) = &current.member {
                ledger.leave(device, member, hub, MemberOutcome::Removed);
            }
        }
        if let Some(scope) = current.scope {
            bump(&mut scopes, scope, -1);
            if let Registration::Explicit(id) = current.registration {
                delta.registrations.push((scope, id, None));
            }
        }
        if current.labels != LabelSetNo::EMPTY {
            bump(&mut label_sets, current.labels, -1);
        }
    }
    ledger.write_to(&mut delta);
    (delta.scope_devices, delta.label_set_devices) = (nonzero(scopes), nonzero(label_sets));
    for &(no, change) in &delta.label_set_devices {
        if view.label_set_devices(no).saturating_add_signed(change) == 0 {
            delta.label_sets.push((no, None));
        }
    }
    delta
}
