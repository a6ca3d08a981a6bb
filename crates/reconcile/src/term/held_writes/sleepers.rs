//! The redirected devices whose twins the leader cannot afford to read again, and what their hubs' queries have shown.

use std::collections::BTreeMap;

use berth_core::{DeviceId, HubNo};

use crate::azure::device_rows::HubRow;
use crate::azure::id_list::QUERY_DEVICES_MAX;

/// A device is watched for this long after its last message. That outlasts the longest delay that an app is given.
const WATCHED_MS: u64 = 90_000;
/// For each hub. The queries of an S1 unit need 17 minutes for this many.
const WATCHED_MAX: usize = 10_000;

/// A hub has an entry for as long as its task runs.
#[derive(Debug, Default)]
pub(crate) struct Sleepers(BTreeMap<HubNo, BTreeMap<DeviceId, Sleeper>>);

#[derive(Debug, Default)]
struct Sleeper {
    asked_ms: u64,
    queried_ms: u64,
    row: Option<HubRow>,
    /// The number of queries in a row that have shown `row`.
    streak: u32,
    /// Its row has earned a twin read.
    has_sign: bool,
}

impl Sleepers {
    /// Records a message that was refused without a read. Returns true if the caller must start the hub's task.
    pub(crate) fn watch(&mut self, hub: HubNo, device: &DeviceId, now_ms: u64) -> bool {
        let is_first = !self.0.contains_key(&hub);
        let watched = self.0.entry(hub).or_default();
        if watched.len() < WATCHED_MAX || watched.contains_key(device) {
            watched.entry(device.clone()).or_default().asked_ms = now_ms;
        }
        is_first
    }

    /// Returns the devices that have waited longest for a query. After `None`, the hub's task must end.
    pub(crate) fn next_batch(&mut self, hub: HubNo, now_ms: u64) -> Option<Vec<DeviceId>> {
        let watched = self.0.get_mut(&hub)?;
        watched.retain(|_, sleeper| now_ms.abs_diff(sleeper.asked_ms) < WATCHED_MS);
        if watched.is_empty() {
            self.0.remove(&hub);
            return None;
        }
        let mut queue = Vec::from_iter(watched.iter());
        queue.sort_by_key(|(_, sleeper)| sleeper.queried_ms);
        Some(queue.into_iter().take(QUERY_DEVICES_MAX).map(|(device, _)| device.clone()).collect())
    }

    pub(crate) fn record_row(&mut self, hub: HubNo, device: &DeviceId, row: HubRow, now_ms: u64) {
        let Some(sleeper) = self.get_mut(hub, device) else { return };
        sleeper.streak = if sleeper.row == Some(row) { sleeper.streak.saturating_add(1) } else { 1 };
        // A lagging row can stay connected for half an hour, so it must not earn a read each time. But it must earn more than
        // one, or a device that reconnects between two queries would never be found.
        sleeper.has_sign = row != HubRow::Listed && (sleeper.has_sign || sleeper.streak.is_power_of_two());
        (sleeper.row, sleeper.queried_ms) = (Some(row), now_ms);
    }

    pub(super) fn has_sign(&self, hub: HubNo, device: &DeviceId) -> bool {
        self.0.get(&hub).and_then(|watched| watched.get(device)).is_some_and(|sleeper| sleeper.has_sign)
    }

    /// Records a twin read. It uses up the device's sign.
    pub(crate) fn record_read(&mut self, hub: HubNo, device: &DeviceId, passes: bool) {
        if passes {
            self.0.entry(hub).and_modify(|watched| _ = watched.remove(device));
        } else if let Some(sleeper) = self.get_mut(hub, device) {
            sleeper.has_sign = false;
        }
    }

    fn get_mut(&mut self, hub: HubNo, device: &DeviceId) -> Option<&mut Sleeper> {
        self.0.get_mut(&hub)?.get_mut(device)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HUB: HubNo = HubNo(1);

    #[test]
    fn row_that_stays_connected_earns_ever_fewer_reads() {
        let (mut sleepers, device) = (Sleepers::default(), "d".parse().unwrap());
        sleepers.watch(HUB, &device, 0);
        let earning = (1..=180).filter(|query| {
            sleepers.record_row(HUB, &device, HubRow::Connected, *query);
            let has_sign = sleepers.has_sign(HUB, &device);
            sleepers.record_read(HUB, &device, false);
            has_sign
        });
        assert_eq!(Vec::from_iter(earning), [1, 2, 4, 8, 16, 32, 64, 128]);
    }

    #[test]
    fn devices_take_turns_until_no_app_asks() {
        let mut sleepers = Sleepers::default();
        let devices: Vec<DeviceId> = (0..150).map(|n| format!("d{n:03}").parse().unwrap()).collect();
        assert_eq!(devices.iter().filter(|device| sleepers.watch(HUB, device, 1)).count(), 1);
        for device in sleepers.next_batch(HUB, 2).unwrap() {
            sleepers.record_row(HUB, &device, HubRow::Listed, 2);
        }
        assert_eq!(sleepers.next_batch(HUB, 3).unwrap()[..50], devices[100..]);
        assert_eq!(sleepers.next_batch(HUB, 1 + WATCHED_MS), None);
        assert!(sleepers.watch(HUB, &devices[0], 1 + WATCHED_MS));
    }
}
