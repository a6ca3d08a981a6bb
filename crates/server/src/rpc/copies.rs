//! Finds the other hubs at which a move may have left or made a copy of a device's identity.

use std::collections::BTreeSet;

use berth_consensus::directory::data_loss;
use berth_core::Mapping;
use berth_proto::error::ApiError;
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
