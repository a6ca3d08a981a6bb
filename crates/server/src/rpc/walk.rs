//! Visits or counts all devices of one snapshot.

use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;

use berth_consensus::directory::data_loss;
use berth_core::Mapping;
use berth_edge::scan_pool;
use berth_proto::error::ApiError;
use berth_store::machine::{RowDamage, Snapshot};

/// Storage pages between cancellation points: about 25,000 devices.
const STEP_PAGES: u32 = 500;
/// Limits a count to about 50 MB.
const GROUPS_MAX: usize = 1_000_000;

/// Calls `visit` for each device on the scan pool, and returns the final state. Dropping the future stops the walk.
pub(crate) async fn visit_devices<S, F>(
    snapshot: &Snapshot,
    mut state: S,
    mut visit: F,
) -> Result<S, ApiError>
where
    S: Send + 'static,
    F: FnMut(&mut S, &Snapshot, &str, Mapping) + Send + 'static,
{
    for first in (0..snapshot.device_pages()).step_by(STEP_PAGES as usize) {
        let snapshot = snapshot.clone();
        let step = scan_pool::run(move || {
            for page in (first..snapshot.device_pages()).take(STEP_PAGES as usize) {
                snapshot.devices_in_page(page, |id, mapping| visit(&mut state, &snapshot, id, mapping))?;
            }
            Ok::<_, RowDamage>((state, visit))
        });
        (state, visit) = step.await?.map_err(|damage| data_loss(&damage))?;
    }
    Ok(state)
}

/// Counts the devices by `key`, such as hub and label set. Skips a device whose key is `None`.
pub(crate) async fn count_devices<K: Ord + Hash + Send + 'static>(
    snapshot: &Snapshot,
    key: impl Fn(&Snapshot, &Mapping) -> Option<K> + Send + 'static,
) -> Result<BTreeMap<K, u64>, ApiError> {
    let counts = visit_devices(snapshot, HashMap::<K, u64>::new(), move |counts, snapshot, _, mapping| {
        if let Some(key) = key(snapshot, &mapping).filter(|_| counts.len() <= GROUPS_MAX) {
            *counts.entry(key).or_default() += 1;
        }
    });
    let counts = counts.await?;
    if counts.len() > GROUPS_MAX {
        let problem =
            format!("divides the devices into more than {GROUPS_MAX} groups; analyze an export instead");
        return Err(ApiError::invalid("request", problem));
    }
    Ok(counts.into_iter().collect())
}
