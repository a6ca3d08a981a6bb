//! Names the devices without DPS that a rollback has overtaken. The drift list holds the evidence.

use std::collections::BTreeSet;

use berth_core::migration::{Migration, Phase};
use berth_core::reconcile::{DriftClass, DriftSide};
use berth_core::risk::{Affected, Risk, RiskKind};
use berth_core::{ChunkNo, DeviceId, Status};
use berth_reconcile::{Term, has_dps};
use berth_store::machine::Snapshot;

use super::is_undone_handover;

/// Names the devices without DPS that a rollback has mapped to its source, and that do not use that hub.
pub async fn still_at_target(term: &Term, snapshot: &Snapshot, migration: &Migration) -> Vec<Risk> {
    if !matches!(migration.head.phase, Phase::RollingBack | Phase::RolledBack) {
        return Vec::new();
    }
    let number = |side: &DriftSide| Some(snapshot.topology().hub_named(side.hub.as_ref()?)?.no);
    let pairs = BTreeSet::from_iter(migration.hub_pairs());
    let at_target = term.drifts.recorded_devices(|_, drift| {
        drift.is_elsewhere()
            && number(&drift.ours).zip(number(&drift.theirs)).is_some_and(|pair| pairs.contains(&pair))
    });
    let disabled = term.drifts.recorded_devices(|_, drift| {
        is_undone_handover(migration)
            && drift.class == DriftClass::Disabled
            && drift.ours.status == Some(Status::Assigned)
            && pairs.iter().any(|(source, _)| number(&drift.ours) == Some(*source))
    });
    let disabled = members_among(snapshot, migration, disabled).await;
    let groups = [
        (
            at_target,
            "lookups name the source, but devices without DPS are still at the target; give them the source's host \
             name, and see `berth reconcile drift --class wrong-hub`",
        ),
        (
            disabled,
            "lookups name the source, but it has disabled devices without DPS; if you have moved them, enable them \
             there and give them its host name; see `berth reconcile drift --class disabled`",
        ),
    ];
    Vec::from_iter(groups.into_iter().filter_map(|(devices, advice)| left_behind(snapshot, devices, advice)))
}

/// An application may have disabled other devices of the source.
async fn members_among(
    snapshot: &Snapshot,
    migration: &Migration,
    mut devices: BTreeSet<DeviceId>,
) -> BTreeSet<DeviceId> {
    let mut members = BTreeSet::new();
    for no in 0..migration.head.chunks {
        if devices.is_empty() {
            break;
        }
        if let Ok(Some(chunk)) = snapshot.chunk(migration.head.no, ChunkNo(no)) {
            members.extend(chunk.members.iter().filter_map(|(device, _)| devices.take(device)));
        }
        tokio::task::yield_now().await;
    }
    members
}

fn left_behind(snapshot: &Snapshot, devices: BTreeSet<DeviceId>, advice: &str) -> Option<Risk> {
    let mut affected = Affected::default();
    for device in devices {
        if matches!(snapshot.device(&device), Ok(Some(mapping)) if !has_dps(snapshot, &device, &mapping)) {
            affected.add(device.as_str());
        }
    }
    affected.advice = Some(advice.to_owned());
    (affected.devices > 0).then(|| affected.into_risk(RiskKind::LeftBehind))
}
