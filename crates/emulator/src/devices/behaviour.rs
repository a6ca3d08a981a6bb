//! Responses of simulated devices to direct methods.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

pub(crate) const OVERRIDES_MAX: usize = 1_000_000;

/// A connected device's response to direct methods.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Behaviour {
    /// Returns status 200 and the request's payload immediately.
    #[default]
    Echo,
    /// Like `Echo`, but after a delay.
    Slow { ms: u64 },
    /// Returns this device-level status and no payload. The HTTP status is still 200.
    Fails { status: i32 },
    /// Never responds.
    Silent,
    /// Has no method callback, so the hub reports the device as offline.
    Offline,
}

/// The default behaviour of each fleet, and overrides for single devices.
#[derive(Debug, Default)]
pub(crate) struct Behaviours {
    /// Keyed by device ID prefix.
    fleets: Vec<(String, Behaviour)>,
    overrides: Mutex<BTreeMap<Box<str>, Behaviour>>,
}

impl Behaviours {
    pub(crate) fn new(fleets: Vec<(String, Behaviour)>) -> Self {
        Self { fleets, overrides: Mutex::default() }
    }

    /// Overrides one device's behaviour. Returns `false` if the override limit is reached.
    pub(crate) fn set(&self, device: &str, behaviour: Behaviour) -> bool {
        let mut overrides = self.overrides.lock();
        let fits = overrides.len() < OVERRIDES_MAX || overrides.contains_key(device);
        if fits {
            overrides.insert(device.into(), behaviour);
        }
        fits
    }

    pub(crate) fn for_device(&self, device: &str) -> Behaviour {
        if let Some(behaviour) = self.overrides.lock().get(device) {
            return *behaviour;
        }
        let fleet = self.fleets.iter().find(|(prefix, _)| device.starts_with(prefix));
        fleet.map(|(_, behaviour)| *behaviour).unwrap_or_default()
    }
}
