//! Reads from the history when a device's mapping was disabled and enabled. The mapping keeps no trace of that.

use std::collections::BTreeSet;

use berth_core::{DeviceId, Timestamp};
use berth_proto::v1::{DeviceState, EvidenceSource, MappingStatus};
use berth_reconcile::{QueryError, QueryResult};
use berth_store::machine::{Detail, HistoryError, Selection, Snapshot, Start, Watcher};

#[derive(Default)]
pub(super) struct StatusChanges {
    /// False if the history does not reach back far enough.
    pub(super) is_complete: bool,
    pub(super) has_disabling: bool,
    /// The sources of the changes that have ended the status `DISABLED`.
    pub(super) enabled_by: BTreeSet<EvidenceSource>,
}

impl StatusChanges {
    pub(super) async fn since(snapshot: &Snapshot, device: &DeviceId, time: Timestamp) -> QueryResult<Self> {
        let snapshot = snapshot.clone();
        let device = device.clone();
        let read = berth_edge::scan_pool::run(move || Self::read(&snapshot, &device, time));
        read.await.map_err(QueryError::temporary)?.map_err(QueryError::temporary)
    }

    fn read(snapshot: &Snapshot, device: &DeviceId, time: Timestamp) -> Result<Self, HistoryError> {
        let devices = BTreeSet::from([device.as_str().as_bytes().to_vec()]);
        let selection = Selection { devices, detail: Detail::Compact, ..Selection::default() };
        let watch = |start| Watcher::new(snapshot, selection.clone(), start, false);
        let from_time = watch(Start::Time(time));
        let mut changes = Self { is_complete: from_time.is_ok(), ..Self::default() };
        let mut watcher = from_time.or_else(|_| watch(Start::Last(u64::MAX)))?;
        while !watcher.has_passed(snapshot.revision()) {
            for message in watcher.step(snapshot)?.into_iter().map(|delivery| delivery.message) {
                for event in &message.devices {
                    match (is_disabled(&event.before), is_disabled(&event.after)) {
                        (Some(true), Some(false)) => {
                            changes.enabled_by.extend(message.change.as_ref().map(|change| change.source()));
                        }
                        (None | Some(false), Some(true)) => changes.has_disabling = true,
                        _ => {}
                    }
                }
            }
        }
        Ok(changes)
    }
}

fn is_disabled(state: &Option<DeviceState>) -> Option<bool> {
    state.as_ref().map(|state| state.status() == MappingStatus::Disabled)
}
