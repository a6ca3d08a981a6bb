//! The identities that may have the marker of a disconnect. Any read can find one, and a migration task releases it.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use berth_core::{DeviceId, HubNo};
use parking_lot::Mutex;

/// Maximum devices for each hub. The next search finds any others.
const DEVICES_MAX: usize = 10_000;

#[derive(Debug, Default)]
pub struct Markers {
    /// The identities that no running disconnect will release.
    abandoned: Mutex<BTreeMap<HubNo, BTreeSet<DeviceId>>>,
    /// The devices that a running disconnect may have disabled.
    held: Mutex<HashSet<DeviceId>>,
}

impl Markers {
    /// Notes an identity, unless its own disconnect will release it.
    pub fn add(&self, hub: HubNo, device: &DeviceId) {
        let held = self.held.lock();
        let mut abandoned = self.abandoned.lock();
        let devices = abandoned.entry(hub).or_default();
        if !held.contains(device) && devices.len() < DEVICES_MAX {
            devices.insert(device.clone());
        }
    }

    pub fn remove(&self, hub: HubNo, device: &DeviceId) {
        self.abandoned.lock().entry(hub).or_default().remove(device);
    }

    pub fn remove_hub(&self, hub: HubNo) {
        self.abandoned.lock().remove(&hub);
    }

    pub fn set_held(&self, device: &DeviceId, is_held: bool) {
        if is_held {
            self.held.lock().insert(device.clone());
        } else {
            self.held.lock().remove(device);
        }
    }

    pub(crate) fn is_held(&self, device: &DeviceId) -> bool {
        self.held.lock().contains(device)
    }

    /// Returns the hubs at which a marker has been seen.
    pub fn hubs(&self) -> Vec<HubNo> {
        self.abandoned.lock().keys().copied().collect()
    }

    pub fn abandoned_at(&self, hub: HubNo) -> BTreeSet<DeviceId> {
        self.abandoned.lock().get(&hub).cloned().unwrap_or_default()
    }

    /// Counts the devices that may be disabled now.
    pub fn count(&self) -> usize {
        let held = self.held.lock();
        held.len() + self.abandoned.lock().values().map(BTreeSet::len).sum::<usize>()
    }
}
