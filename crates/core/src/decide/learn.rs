//! Stores registration IDs that were read from DPS.

use std::collections::{BTreeMap, BTreeSet};

use super::DecideResult;
use super::ledger::Ledger;
use crate::migration::is_without_lever;
use crate::{
    BATCH_DEVICES_MAX, Delta, DeviceId, Learn, Mapping, ObjectKind, Outcome, Registration, Rejection,
    Revision, View,
};

pub(super) fn registrations(view: &impl View, learn: &Learn, revision: Revision) -> DecideResult {
    let count = learn.devices.len();
    if count == 0 || count > BATCH_DEVICES_MAX {
        return Err(Rejection::BatchSize { count: count as u64, max: BATCH_DEVICES_MAX as u64 });
    }
    let Some(scope) = view.topology().scope_named(&learn.scope).map(|scope| scope.no) else {
        return Err(Rejection::Unknown { kind: ObjectKind::Scope, name: learn.scope.to_string() });
    };
    let (mut changes, mut claimed) = (BTreeMap::new(), BTreeSet::new());
    for (device, id) in &learn.devices {
        if !claimed.insert(id.to_lowercase()) {
            continue;
        }
        if let Some(holder) = view.registration(scope, id) {
            let is_guess = view.device(&holder).is_some_and(|mapping| mapping.registration_is_guess());
            let may_take = is_guess || learn.overrides;
            if holder == *device || !may_take {
                continue;
            }
            changes.entry(holder).or_insert(Registration::None);
        }
        changes.insert(device.clone(), Registration::new(device, id));
    }

    let (mut delta, mut ledger) = (Delta::default(), Ledger::new(view, revision));
    for (device, registration) in changes {
        let Some(before) = view.device(&device).filter(|mapping| mapping.scope == Some(scope)) else {
            continue;
        };
        if let Registration::Explicit(old) = &before.registration {
            delta.registrations.push((scope, old.clone(), None));
        }
        if let Registration::Explicit(new) = &registration {
            delta.registrations.push((scope, new.clone(), Some(device.clone())));
        }
        let mut after = Mapping { registration, revision, ..before.clone() };
        update_member(view, &mut ledger, &device, &before, &mut after);
        delta.devices.push((device, Some(after)));
    }
    ledger.write_to(&mut delta);
    let touched = u32::try_from(delta.devices.len()).unwrap_or(u32::MAX);
    let over_soft = Vec::new();
    Ok((Outcome::BatchAssigned { revision, created: 0, moved: 0, touched, unchanged: 0, over_soft }, delta))
}

/// Updates a migration's counters when a member gains or loses its scope or registration ID.
pub(super) fn update_member<V: View>(
    view: &V,
    ledger: &mut Ledger<'_, V>,
    device: &DeviceId,
    before: &Mapping,
    after: &mut Mapping,
) {
    let Some(mut member) = after.member else { return };
    let Some(migration) = view.migrations().get(member.migration) else { return };
    let route = (member.target, migration.spec.mode);
    let count = |mapping: &Mapping| i64::from(is_without_lever(view.topology(), device, mapping, route));
    let change = count(after) - count(before);
    if change != 0
        && let Some(head) = ledger.head(member.migration)
    {
        head.without_lever = head.without_lever.saturating_add_signed(change);
    }
    // A member without a registration ID settles without DPS. Its enrollment still needs the update.
    if (change < 0 || before.scope != after.scope) && member.is_settled {
        member.is_settled = false;
        after.member = Some(member);
        ledger.update_member(before, after);
    }
}
