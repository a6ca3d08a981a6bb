//! Finds the other hubs at which a move may have left or made a copy of a device's identity.

use std::collections::BTreeSet;

use berth_consensus::directory::data_loss;
use berth_core::migration::Mode;
use berth_core::risk::RiskKind;
use berth_core::{HubNo, Mapping};
use berth_proto::error::ApiError;
use berth_reconcile::has_dps;
use berth_store::machine::Snapshot;

/// Returns their host names, except those of offline hubs.
///
/// The gateway deletes identities there. A hub that was not the device's own may have another tenant's device with that ID.
pub(super) async fn copy_hubs(
    snapshot: &Snapshot,
    device: &str,
    mapping: &Mapping,
) -> Result<Vec<String>, ApiError> {
    let mut hubs =
        BTreeSet::from_iter(mapping.member.iter().flat_map(|member| [member.source, member.target]));
    if let Some(source) = cleared_source(snapshot, device, mapping) {
        hubs.remove(&source);
    }
    let unconfirmed_by = snapshot.counted_unreachable_by(device, mapping);
    for migration in snapshot.migrations().leaving_copies(mapping, unconfirmed_by) {
        let snapshot = snapshot.clone();
        let device = device.to_owned();
        let pair = berth_edge::scan_pool::run(move || snapshot.member_hubs(migration, &device)).await?;
        hubs.extend(pair.map_err(|damage| data_loss(&damage))?.into_iter().flatten());
    }
    let topology = snapshot.topology();
    let others = hubs.into_iter().filter(|no| mapping.hub != Some(*no)).filter_map(|no| topology.hub(no));
    Ok(others.filter(|hub| !topology.is_offline(hub)).map(|hub| hub.name.to_string()).collect())
}

/// Returns the source of a handover, if DPS has confirmed the member and so has removed its identity there.
///
/// An app can then disable or delete the device while that hub is down.
fn cleared_source(snapshot: &Snapshot, device: &str, mapping: &Mapping) -> Option<HubNo> {
    let member = mapping.member?;
    let migration = snapshot.migrations().get(member.migration)?;
    let is_confirmed = member.is_settled
        && member.is_instructed
        && mapping.hub == Some(member.target)
        && has_dps(snapshot, &device.parse().ok()?, mapping);
    let is_handover = migration.spec.mode == Mode::Handover && migration.rollback_start().is_none();
    // DPS leaves the old identity of a device without a record. Moving that needs consent, unless its hub was lost.
    let needs_records = migration.unaccepted().is_some_and(|kinds| kinds.has(RiskKind::TwinNotCarried));
    let lost = snapshot.migrations().lost_sources(snapshot.topology());
    let was_lost = lost.iter().any(|lost| lost.hub.no == member.source);
    (is_confirmed && is_handover && needs_records && !was_lost).then_some(member.source)
}
