//! Records which desired properties have reached their devices, so that a test can find lost writes.

use std::collections::{BTreeMap, BTreeSet};

use super::Hub;
use crate::world::Object;

/// The names of one device's desired properties at one hub. They outlast its identity.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Deliveries {
    /// A service has written these to this hub.
    pub written: BTreeSet<String>,
    /// The twin had these while the device was connected.
    pub received: BTreeSet<String>,
}

/// The true state of a device at one hub, whatever the hub shows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeviceAtHub {
    pub hub: String,
    /// A registration with the device's ID names this hub.
    pub is_assigned: bool,
    pub is_connected: bool,
    /// The twin says `Connected`.
    pub shows_connected: bool,
    /// The names of the twin's desired properties.
    pub desired: BTreeSet<String>,
    /// Empty before [`crate::RunningEmulator::record_deliveries`].
    pub deliveries: Deliveries,
}

impl Hub {
    pub(crate) fn record_deliveries(&mut self) {
        self.deliveries.get_or_insert_with(BTreeMap::new);
    }

    /// Call this when a device has connected, or a service has written `desired` to its twin.
    pub(super) fn note_delivery(&mut self, id: &str, desired: Option<&Object>) {
        let (Some(all), Some(identity)) = (&mut self.deliveries, self.devices.get(id)) else { return };
        let deliveries = all.entry(id.into()).or_default();
        deliveries.written.extend(desired.into_iter().flat_map(Object::keys).cloned());
        if identity.connected {
            deliveries.received.extend(identity.twin.desired_names());
        }
    }

    pub(crate) fn describe_device(&self, id: &str, is_assigned: bool) -> DeviceAtHub {
        let identity = self.peek(id);
        DeviceAtHub {
            hub: self.host.to_string(),
            is_assigned,
            is_connected: identity.is_some_and(|identity| identity.connected),
            shows_connected: identity.is_some_and(|identity| identity.shows_connected),
            desired: identity.into_iter().flat_map(|identity| identity.twin.desired_names()).collect(),
            deliveries: self.deliveries.as_ref().and_then(|all| all.get(id)).cloned().unwrap_or_default(),
        }
    }
}
