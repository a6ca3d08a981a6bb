//! Delays the next attempt for each device that has failed.

use std::collections::HashMap;
use std::time::Duration;

use berth_core::{Backoff, DeviceId, Epoch};

#[derive(Default)]
pub(super) struct Rests(HashMap<DeviceId, Rest>);

struct Rest {
    epoch: Epoch,
    /// Monotonic time.
    until: Duration,
    failures: u32,
    problem: String,
}

impl Rests {
    pub(super) fn is_over(&self, device: &DeviceId, epoch: Epoch, now: Duration) -> bool {
        self.0.get(device).is_none_or(|rest| rest.epoch != epoch || now >= rest.until)
    }

    pub(super) fn add(
        &mut self,
        device: DeviceId,
        epoch: Epoch,
        problem: String,
        (now, delays): (Duration, Backoff),
    ) {
        let failures = self.0.get(&device).filter(|rest| rest.epoch == epoch).map_or(0, |rest| rest.failures);
        self.0.insert(
            device,
            Rest { epoch, until: now + delays.delay(failures), failures: failures + 1, problem },
        );
    }

    /// Drops the devices that need no further attempt, and returns the first of the others with its problem.
    pub(super) fn keep<'a>(
        &mut self,
        devices: impl Iterator<Item = &'a DeviceId>,
    ) -> Option<(DeviceId, String)> {
        let kept = Vec::from_iter(devices.filter_map(|device| self.0.remove_entry(device)));
        let first = kept.first().map(|(device, rest)| (device.clone(), rest.problem.clone()));
        self.0 = kept.into_iter().collect();
        first
    }
}
