//! Revokes all devices once, and then repeats those that have found no budget or wait for a listing.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_client::{Client, Error, v1};
use berth_core::counted;
use futures_util::{StreamExt, stream};
use tokio::time::Instant;
use v1::{RevocationObstacle as Obstacle, RevocationState as State, RevokedPlace};

use super::output::Output;
use super::pace::{Pace, SLOTS_MIN};
use super::selection::Target;

/// The command gives up after this many rounds in a row in which no device has ended.
const IDLE_ROUNDS_MAX: u32 = 5;
/// A leader that names no obstacle gets this many calls for a device that stays open.
const BLIND_CALLS_MAX: u32 = 3;
/// A full DPS instance is listed within this time.
const LISTING_WAIT_MAX: Duration = Duration::from_hours(1);
const PAUSE_MAX: Duration = Duration::from_mins(1);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// A device, and the result of its calls so far.
struct Device {
    target: Target,
    places: Vec<RevokedPlace>,
    calls: u32,
}

impl Device {
    /// A repeat finds closed what an earlier call has disabled. The result keeps the earlier text.
    fn record(&mut self, mut places: Vec<RevokedPlace>) {
        let earlier = std::mem::take(&mut self.places);
        for disabled in earlier.into_iter().filter(|place| place.state() == State::Disabled) {
            let is_repeat =
                |place: &&mut RevokedPlace| place.place == disabled.place && place.state() == State::Closed;
            if let Some(repeat) = places.iter_mut().find(is_repeat) {
                *repeat = disabled;
            }
        }
        self.places = places;
        self.calls += 1;
    }

    fn has(&self, obstacle: Obstacle) -> bool {
        self.places.iter().any(|place| place.obstacle() == obstacle)
    }

    /// Returns a place that a repeat may close.
    fn delayed_place(&self) -> Option<&RevokedPlace> {
        self.places.iter().find(|place| match place.obstacle() {
            Obstacle::Budget | Obstacle::Listing => true,
            Obstacle::Other => false,
            Obstacle::Unspecified => {
                place.state() == State::Open && place.command.is_empty() && self.calls < BLIND_CALLS_MAX
            }
        })
    }

    fn pause(&self) -> Duration {
        let delays = self.places.iter().filter_map(|place| Duration::try_from(place.retry_after?).ok());
        delays.max().unwrap_or_default().min(PAUSE_MAX)
    }
}

pub(super) struct Rounds {
    pub(super) client: Client,
    /// The request without a device ID.
    pub(super) request: v1::RevokeDeviceRequest,
    pub(super) pace: Pace,
}

impl Rounds {
    /// Gives `output` the result of each device, unless the cluster keeps failing.
    pub(super) async fn run(&self, targets: Vec<Target>, output: &mut Output<'_>) {
        let devices = targets.into_iter().map(|target| Device { target, places: Vec::new(), calls: 0 });
        let Some(mut pending) = self.run_round(devices.collect(), output).await else { return };
        let mut idle_rounds = 0;
        let mut last_end = Instant::now();
        let mut announced = String::new();
        while idle_rounds < IDLE_ROUNDS_MAX && last_end.elapsed() < LISTING_WAIT_MAX {
            let Some(place) = pending.first().and_then(Device::delayed_place) else { break };
            if place.detail != announced {
                announced.clone_from(&place.detail);
                output.note(&format!("Repeating {}: {announced}.", counted(pending.len() as u64, "device")));
            }
            // One device shows when a listing has ended. The others would only take its budget.
            let is_listing = pending.iter().all(|device| device.has(Obstacle::Listing));
            let count = if is_listing { 1 } else { pending.len() };
            let round = Vec::from_iter(pending.drain(..count));
            tokio::time::sleep(round.iter().map(Device::pause).max().unwrap_or_default()).await;
            let Some(delayed) = self.run_round(round, output).await else { return };
            if delayed.len() < count {
                idle_rounds = 0;
                last_end = Instant::now();
            } else if !is_listing {
                idle_rounds += 1;
            }
            let has_listing_ended = is_listing && !delayed.iter().any(|device| device.has(Obstacle::Listing));
            if has_listing_ended {
                let Some(rest) = self.run_round(pending, output).await else { return };
                pending = rest;
            }
            pending.splice(..0, delayed);
        }
        for device in pending {
            output.add(&device.target.id, device.places);
        }
    }

    /// Returns the devices to repeat, or `None` if the cluster keeps failing.
    async fn run_round(&self, devices: Vec<Device>, output: &mut Output<'_>) -> Option<Vec<Device>> {
        let mut by_hub = BTreeMap::<String, Vec<Device>>::new();
        for device in devices {
            by_hub.entry(device.target.hub.clone()).or_default().push(device);
        }
        let mut results = stream::select_all(by_hub.into_iter().map(|(hub, devices)| {
            stream::iter(devices).map(|device| self.call(device)).buffer_unordered(self.pace.slots_at(&hub))
        }));
        let mut delayed = Vec::new();
        let mut failures_in_a_row = 0;
        loop {
            output.show_progress();
            let Ok(next) = tokio::time::timeout(PROGRESS_INTERVAL, results.next()).await else { continue };
            let Some((device, result)) = next else { return Some(delayed) };
            let is_outage =
                result.as_ref().is_err_and(|error| error.is_unavailable() || error.is_access_denied());
            failures_in_a_row = if is_outage { failures_in_a_row + 1 } else { 0 };
            match result {
                Ok(()) if device.delayed_place().is_some() => delayed.push(device),
                Ok(()) => output.add(&device.target.id, device.places),
                Err(error) => output.add_failure(&device.target.id, error),
            }
            // Without a leader, each further device would wait for its whole timeout.
            if failures_in_a_row > SLOTS_MIN {
                return None;
            }
        }
    }

    async fn call(&self, mut device: Device) -> (Device, Result<(), Error>) {
        let slot = self.pace.take_slot().await;
        let request = v1::RevokeDeviceRequest { device_id: device.target.id.clone(), ..self.request.clone() };
        let result = self.client.revoke_device(request).await.map(|response| device.record(response.places));
        if let Some(slot) = slot.filter(|_| device.has(Obstacle::Budget)) {
            self.pace.slow_down(slot);
        }
        (device, result)
    }
}
