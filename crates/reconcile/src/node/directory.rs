//! Reads what the directory knows about a device's place in Azure.

use std::collections::BTreeMap;

use berth_core::member_check::{Hindrance, MoveState};
use berth_core::reconcile::DriftSide;
use berth_core::{DeviceId, Epoch, HubNo, Mapping, RegistrationId, Scope, Status};
use berth_store::machine::Snapshot;

use crate::outcome::{QueryError, QueryResult};

pub const NO_REGISTRATION: &str = "the device has no registration ID";

/// Devices to scan before yielding to other tasks.
pub const STEP_DEVICES: usize = 20_000;

pub fn has_dps(snapshot: &Snapshot, device: &DeviceId, mapping: &Mapping) -> bool {
    dps_address(snapshot, device, mapping).is_ok()
}

/// Returns the reason why DPS cannot be queried about a device, if any.
pub fn missing_dps_reason(snapshot: &Snapshot, device: &DeviceId, mapping: &Mapping) -> Option<Hindrance> {
    let reason = dps_address(snapshot, device, mapping).err()?;
    let migration = mapping.member.and_then(|member| snapshot.migrations().get(member.migration));
    let advice = if migration.is_some_and(|migration| migration.head.phase.is_undone()) {
        "give the device its source's host name yourself, and enable its identity there if you have disabled it for the move; if it \
         sleeps, uses HTTPS or runs IoT Edge, also disable its copy at the target without a reason"
    } else {
        "give the device its destination's host name yourself; if it sleeps, uses HTTPS or runs IoT Edge, also \
         disable its old identity without a reason; Berth sees the move only with hub credentials, so without them use --cut-over"
    };
    Some(Hindrance::new("NO_DPS", reason).because(advice))
}

/// Returns the scope and the stored registration ID under which DPS knows a device.
pub fn dps_address<'a>(
    snapshot: &'a Snapshot,
    device: &DeviceId,
    mapping: &Mapping,
) -> Result<(&'a Scope, RegistrationId), &'static str> {
    Ok((served_scope(snapshot, mapping)?, mapping.registration.resolve(device).ok_or(NO_REGISTRATION)?))
}

/// Returns the device's scope if it has a DPS host.
pub fn served_scope<'a>(snapshot: &'a Snapshot, mapping: &Mapping) -> Result<&'a Scope, &'static str> {
    let scope = mapping.scope.and_then(|no| snapshot.topology().scope(no));
    scope.filter(|scope| scope.has_dps()).ok_or("the device is in no scope with a DPS host")
}

/// Returns the directory's side of a drift entry.
pub fn directory_side(snapshot: &Snapshot, mapping: &Mapping) -> DriftSide {
    let hub = mapping.hub.and_then(|no| snapshot.topology().hub(no));
    DriftSide { hub: hub.map(|hub| hub.name.clone()), status: Some(mapping.status) }
}

/// Returns true if the device is still at `epoch` and should register at `hub`.
pub fn has_destination(snapshot: &Snapshot, device: &DeviceId, epoch: Epoch, hub: HubNo) -> bool {
    let mapping = snapshot.device(device).ok().flatten().filter(|mapping| mapping.epoch == epoch);
    mapping.is_some_and(|mapping| snapshot.migrations().hub_to_register_at(&mapping) == Some(hub))
}

/// Returns true if an ended migration that has this hub still waits for the device.
pub fn is_awaited_at(snapshot: &Snapshot, device: &DeviceId, mapping: &Mapping, hub: HubNo) -> bool {
    let mut ended = snapshot.migrations().iter().filter(|migration| migration.head.outcomes.stragglers() > 0);
    ended.any(|migration| {
        let outcome = snapshot.member_outcome(migration.head.no, device).ok().flatten();
        outcome.is_some_and(|outcome| migration.awaits_straggler(outcome, mapping))
            && migration.hub_pairs().any(|(source, target)| hub == source || hub == target)
    })
}

/// Returns true if the device may still be at a lost hub, or at the offline source of its open cut-over.
pub fn may_be_at_offline_source(snapshot: &Snapshot, mapping: &Mapping) -> bool {
    let topology = snapshot.topology();
    let has_offline_source = mapping.member.is_some_and(|member| {
        let is_on_its_way = mapping.is_switched() && mapping.hub == Some(member.target) && !member.is_settled;
        is_on_its_way && topology.hub(member.source).is_some_and(|hub| topology.is_offline(hub))
    });
    has_offline_source || snapshot.migrations().stranded_by(topology, mapping).is_some()
}

/// Returns true if the device is not at its mapped hub yet, and its migration keeps checking it.
pub fn is_in_transit(snapshot: &Snapshot, mapping: &Mapping) -> bool {
    let state = MoveState::pending(snapshot.migrations(), mapping);
    state.is_some_and(|state| state.is_unreachable) && snapshot.meta().azure_hold.is_none()
}

/// Folds all devices of a snapshot into `state`, in steps on the scan pool.
pub async fn fold_devices<T: Send + 'static>(
    snapshot: &Snapshot,
    mut state: T,
    visit: fn(&mut T, &str, &Mapping),
) -> QueryResult<T> {
    let mut page = 0;
    while page < snapshot.device_pages() {
        let snapshot = snapshot.clone();
        let step = berth_edge::scan_pool::run(move || {
            let mut scanned = 0;
            while page < snapshot.device_pages() && scanned < STEP_DEVICES {
                let visited = snapshot.devices_in_page(page, |device, mapping| {
                    scanned += 1;
                    visit(&mut state, device, &mapping);
                });
                visited.map_err(QueryError::temporary)?;
                page += 1;
            }
            QueryResult::Ok((state, page))
        });
        (state, page) = step.await.map_err(QueryError::temporary)??;
    }
    Ok(state)
}

/// Counts the mappings of each hub that should have an identity there.
pub async fn count_mappings(snapshot: &Snapshot) -> Option<BTreeMap<HubNo, i64>> {
    let count = |counts: &mut BTreeMap<HubNo, i64>, _: &str, mapping: &Mapping| {
        if let Some(hub) = mapping.hub
            && matches!(mapping.status, Status::Assigned | Status::Disabled)
        {
            *counts.entry(hub).or_default() += 1;
        }
    };
    fold_devices(snapshot, BTreeMap::new(), count).await.ok()
}
