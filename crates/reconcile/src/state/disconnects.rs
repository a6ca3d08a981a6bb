//! The leader's knowledge of the identities that the disconnect nudge has disabled.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use berth_core::{DeviceId, HubNo};

use crate::outcome::QueryError;

/// Maximum devices in each set of a hub. The next search finds any others.
const DEVICES_MAX: usize = 10_000;

#[derive(Debug, Default)]
pub struct Disconnects {
    /// The devices that have a task.
    pub running: HashMap<DeviceId, Stage>,
    pub hubs: BTreeMap<HubNo, HubDisconnects>,
    /// The node is shutting down.
    pub is_stopping: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// The task waits for its turn, possibly behind an earlier trial of the same device.
    Queued,
    Started,
    /// The task may have disabled the identity.
    Disabled,
}

#[derive(Debug, Default)]
pub struct HubDisconnects {
    /// Devices start in the order in which they asked.
    pub turn: Arc<tokio::sync::Mutex<()>>,
    /// Identities that may have the marker, and whose task has ended. No new disconnect starts while there are any.
    pub marked: BTreeSet<DeviceId>,
    /// Identities that arrived disabled without the marker. Only an operator may enable them.
    pub arrived_disabled: BTreeSet<DeviceId>,
    /// After a restore, the hub is searched for markers until this monotonic time.
    pub watched_until: Duration,
    /// The reason why the last search or release failed.
    pub failure: Option<QueryError>,
    /// The hub's IoT Edge deployments, with the time at which they were read.
    pub deployments: Option<(u64, Vec<String>)>,
}

impl Disconnects {
    pub fn hub(&mut self, hub: HubNo) -> &mut HubDisconnects {
        self.hubs.entry(hub).or_default()
    }

    /// Notes an identity that may have the marker, unless its own task will release it.
    pub fn add_marked(&mut self, hub: HubNo, device: &DeviceId) {
        if self.running.get(device) != Some(&Stage::Disabled) && self.hub(hub).marked.len() < DEVICES_MAX {
            self.hub(hub).marked.insert(device.clone());
        }
    }

    pub fn disabled(&self) -> usize {
        let waiting = self.running.values().filter(|stage| **stage == Stage::Disabled).count();
        waiting + self.hubs.values().map(|hub| hub.marked.len()).sum::<usize>()
    }
}
