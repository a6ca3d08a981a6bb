//! The connection state and activity that a hub shows (IoT Hub, "Monitor device connection status").

use std::collections::VecDeque;
use std::time::Duration;

use super::Hub;
use crate::clock::Time;
use crate::config::Switches;

const LAG: Duration = Duration::from_secs(300);

#[derive(Default)]
pub(super) struct Presence {
    is_late: bool,
    https_prefixes: Vec<String>,
    /// Oldest first.
    unshown: VecDeque<Change>,
}

struct Change {
    device: Box<str>,
    generation: u64,
    is_connected: bool,
    at: Time,
}

impl Hub {
    pub(crate) fn with_presence(mut self, switches: &Switches) -> Self {
        self.presence.is_late = switches.late_presence;
        self.presence.https_prefixes.clone_from(&switches.https_devices);
        self
    }

    /// Call this when a device has connected or disconnected.
    pub(super) fn note_connection(&mut self, id: &str, now: Time) {
        let Some(identity) = self.devices.get(id) else { return };
        let generation = identity.generation;
        let is_connected = identity.connected;
        self.presence.unshown.push_back(Change { device: id.into(), generation, is_connected, at: now });
        self.show_connections(now);
    }

    /// Copies the changes that are due to their identities.
    pub(crate) fn show_connections(&mut self, now: Time) {
        let Presence { is_late, https_prefixes, unshown } = &mut self.presence;
        while unshown.front().is_some_and(|change| !*is_late || change.at.plus(LAG) <= now)
            && let Some(change) = unshown.pop_front()
        {
            let Some(identity) = self.devices.get_mut(&change.device) else { continue };
            // Only the modules of an IoT Edge device connect.
            if identity.generation != change.generation || (*is_late && identity.iot_edge) {
                continue;
            }
            if change.is_connected {
                identity.last_activity = change.at;
            }
            if !https_prefixes.iter().any(|prefix| change.device.starts_with(prefix)) {
                (identity.shows_connected, identity.connection_updated) = (change.is_connected, change.at);
            }
        }
    }
}
