//! Counts the retired devices of each hub, and finds the active hubs that have lost most of their identities.
//!
//! A hub loses them when it is deleted and created again. Its devices are retired, although DPS still assigns them there. A device that is in its box, or that an operator
//! has scrapped, has no such record. The directory does not store the difference, so the leader reads a sample.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use berth_core::{DeviceId, HubName, HubNo, Mapping, Revision};
use berth_proto::v1;
use berth_store::machine::Snapshot;
use parking_lot::Mutex;

use crate::azure::gate::Priority;
use crate::node::directory::{dps_address, fold_devices};
use crate::outcome::QueryResult;
use crate::term::Term;
use crate::term::epoch_cache::EpochCache;

/// A hub needs this many lost devices, and they must be more than half of its devices.
const LOST_MIN: u64 = 5;
const SAMPLE_MAX: usize = 100;
/// Without a sweep, a directory that changes is scanned at most this often.
const SCAN_INTERVAL: Duration = Duration::from_secs(25);

pub struct LostIdentities {
    term: Arc<Term>,
    /// The number of retired devices at each hub that has any. `None` before the first scan.
    retired: Mutex<Option<BTreeMap<HubNo, u64>>>,
    /// The estimated number of lost devices at each hub whose retired devices have been sampled.
    lost: Mutex<BTreeMap<HubNo, u64>>,
    /// Whether DPS assigns each sampled device to its mapped hub.
    records: Mutex<EpochCache<DeviceId, bool>>,
    checked: Mutex<Option<Checked>>,
}

/// The state at the last complete check.
#[derive(Clone, Copy)]
struct Checked {
    /// The monotonic time.
    at: Duration,
    revision: Revision,
    /// The end of the last sweep.
    swept_ms: Option<u64>,
}

/// The retired devices of one hub.
#[derive(Default)]
struct Retired {
    count: u64,
    /// The first ones in the order of the pages, which is that of a hash.
    sample: Vec<(DeviceId, Mapping)>,
}

impl LostIdentities {
    pub(crate) fn new(term: Arc<Term>) -> Self {
        Self {
            term,
            retired: Mutex::default(),
            lost: Mutex::default(),
            records: Mutex::default(),
            checked: Mutex::default(),
        }
    }

    /// Returns each emptied hub, with the number of its lost devices.
    pub fn list(&self) -> Vec<(HubName, u64)> {
        let snapshot = self.term.directory.newest();
        self.lost
            .lock()
            .iter()
            .filter(|(no, lost)| is_emptied(&snapshot, **no, **lost))
            .filter_map(|(no, lost)| Some((snapshot.topology().hub(*no)?.name.clone(), *lost)))
            .collect()
    }

    /// Returns the hubs that have retired devices, or `None` before the first scan.
    pub fn retired_devices(&self) -> Option<Vec<v1::RetiredDevices>> {
        let (snapshot, lost) = (self.term.directory.newest(), self.lost.lock().clone());
        let retired = self.retired.lock().clone()?;
        let messages = retired.into_iter().filter_map(|(no, count)| {
            let hub = snapshot.topology().hub(no)?;
            Some(v1::RetiredDevices {
                hub: hub.name.to_string(),
                stamp: snapshot.topology().stamp(hub.stamp)?.name.to_string(),
                devices: count.min(snapshot.hub_seats(no).devices),
                // Until DPS has answered for the sample, each retired device may be a lost one.
                may_be_emptied: is_emptied(&snapshot, no, lost.get(&no).copied().unwrap_or(count)),
            })
        });
        Some(messages.collect())
    }

    /// Scans the directory after a sweep, and some time after any other change.
    pub(crate) async fn check(&self) -> QueryResult<()> {
        let swept_ms = self.term.sweep_results.lock().ended_ms;
        let (snapshot, at) = (self.term.directory.newest(), self.term.clock.monotonic());
        let checked = *self.checked.lock();
        match checked {
            // An operator may have deleted the records since.
            Some(last) if last.swept_ms != swept_ms => {
                self.records.lock().retain(|_, is_assigned| !is_assigned)
            }
            Some(last) if last.revision == snapshot.revision() || at < last.at + SCAN_INTERVAL => {
                return Ok(());
            }
            _ => {}
        }
        *self.checked.lock() = None;
        let hubs = fold_devices(&snapshot, BTreeMap::new(), add_retired).await?;
        *self.retired.lock() = Some(hubs.iter().map(|(no, retired)| (*no, retired.count)).collect());
        let mut lost = BTreeMap::new();
        for (no, retired) in hubs.iter().filter(|(no, retired)| is_emptied(&snapshot, **no, retired.count)) {
            let mut assigned = 0;
            for (device, mapping) in &retired.sample {
                assigned += u64::from(self.is_assigned(&snapshot, device, mapping).await?);
            }
            lost.insert(*no, retired.count * assigned / retired.sample.len() as u64);
        }
        *self.lost.lock() = lost;
        *self.checked.lock() = Some(Checked { at, revision: snapshot.revision(), swept_ms });
        Ok(())
    }

    async fn is_assigned(
        &self,
        snapshot: &Snapshot,
        device: &DeviceId,
        mapping: &Mapping,
    ) -> QueryResult<bool> {
        let Ok((scope, id)) = dps_address(snapshot, device, mapping) else { return Ok(false) };
        // The record of a scrapped device outlasts its enrollment.
        let lacks_enrollment = self.term.enrolled(scope.no).is_some_and(|ids| ids.lacks(device.as_str()));
        if lacks_enrollment && self.term.group_index.is_in_no_group(scope.no, &id) {
            return Ok(false);
        }
        let now_ms = self.term.clock.now_ms();
        if let Some((is_assigned, _)) = self.records.lock().get(device, mapping.epoch, now_ms) {
            return Ok(is_assigned);
        }

        let record = self.term.azure.registration_record(scope, &id, Priority::Spare).await?;
        let is_assigned =
            record.and_then(|record| record.state.assigned_hub(snapshot.topology(), device)) == mapping.hub;
        self.records.lock().put(device.clone(), mapping.epoch, is_assigned, u64::MAX, now_ms);
        Ok(is_assigned)
    }
}

fn is_emptied(snapshot: &Snapshot, no: HubNo, lost: u64) -> bool {
    let topology = snapshot.topology();
    let is_active = topology.hub(no).is_some_and(|hub| topology.accepts_new_devices(hub));
    is_active && lost >= LOST_MIN && 2 * lost > snapshot.hub_seats(no).devices
}

fn add_retired(hubs: &mut BTreeMap<HubNo, Retired>, id: &str, mapping: &Mapping) {
    if mapping.is_retired()
        && let Some(hub) = mapping.hub
        && let Ok(device) = DeviceId::parse(id)
    {
        let retired = hubs.entry(hub).or_default();
        retired.count += 1;
        if retired.sample.len() < SAMPLE_MAX {
            retired.sample.push((device, mapping.clone()));
        }
    }
}
