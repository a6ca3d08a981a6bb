//! Finds the active hubs that have lost most of their identities, as when a hub is deleted and created again.
//!
//! Their devices are retired, although DPS still assigns them there. A device that is in its box, or that an operator
//! has scrapped, has no such record. The directory does not store the difference, so the leader reads a sample.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_core::{DeviceId, HubName, HubNo, Mapping};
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

pub struct LostIdentities {
    term: Arc<Term>,
    /// The estimated number of lost devices at each emptied hub.
    lost: Mutex<BTreeMap<HubNo, u64>>,
    /// Whether DPS assigns each sampled device to its mapped hub.
    records: Mutex<EpochCache<DeviceId, bool>>,
    /// The end of the last sweep and the leader's retirements, at the last complete check.
    checked: Mutex<Option<(Option<u64>, u64)>>,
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
        Self { term, lost: Mutex::default(), records: Mutex::default(), checked: Mutex::default() }
    }

    /// Returns each emptied hub, with the number of its lost devices.
    pub fn list(&self) -> Vec<(HubName, u64)> {
        let snapshot = self.term.directory.newest();
        self.lost
            .lock()
            .iter()
            .filter_map(|(no, lost)| Some((snapshot.topology().hub(*no)?.name.clone(), *lost)))
            .collect()
    }

    /// Scans the directory after a sweep or a retirement, and while a hub is emptied.
    pub(crate) async fn check(&self) -> QueryResult<()> {
        let swept_ms = self.term.sweep_results.lock().ended_ms;
        let retirements = self.term.sweep_results.lock().retirements;
        let checked = *self.checked.lock();
        let snapshot = self.term.directory.newest();
        if !snapshot.topology().has_dps()
            || (checked == Some((swept_ms, retirements)) && self.lost.lock().is_empty())
        {
            return Ok(());
        }
        if checked.is_some_and(|(earlier_ms, _)| earlier_ms != swept_ms) {
            // An operator may have deleted the records since.
            self.records.lock().retain(|_, is_assigned| !is_assigned);
        }
        *self.checked.lock() = None;
        let mut emptied = BTreeMap::new();
        for (no, retired) in fold_devices(&snapshot, BTreeMap::new(), add_retired).await? {
            if !is_emptied(&snapshot, no, retired.count) {
                continue;
            }
            let mut assigned = 0;
            for (device, mapping) in &retired.sample {
                assigned += u64::from(self.is_assigned(&snapshot, device, mapping).await?);
            }
            let lost = retired.count * assigned / retired.sample.len() as u64;
            if is_emptied(&snapshot, no, lost) {
                emptied.insert(no, lost);
            }
        }
        *self.lost.lock() = emptied;
        *self.checked.lock() = Some((swept_ms, retirements));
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
