//! The twin writes and messages of a case, and the check that none of them is lost.

use berth_emulator::Command;
use futures_util::future::join_all;

use super::case::Trait;
use super::checks::Invariant;
use super::without_dps::PUMP;
use super::world::{Device, Fleet};
use crate::ledger::apps::{Outcome, Payload, WAYS, Way};
use crate::ledger::{Moment, Stray, counts_losses};

/// The device of [`Trait::Dozes`] and [`Trait::UsesHttps`].
pub const SHY: &str = "m1";

impl Fleet {
    /// Writes each twin, and sends each device a message. The ways in take turns.
    pub async fn write_all(&mut self) {
        if !self.has(Trait::Writes) {
            return;
        }
        self.doze().await;
        let mut writes = Vec::new();
        for (index, device) in self.all_devices().into_iter().enumerate() {
            // A hub that is down acknowledges nothing, and the gateway would retry it until its deadline.
            let is_up =
                self.stored(device).await.is_some_and(|mapping| !self.hubs_down.contains(&*mapping.hub));
            if is_up && self.works(device) {
                let way = |offset: usize| WAYS[(self.report.events.len() + index + offset) % WAYS.len()];
                writes.extend([(device, way(0), Payload::Twin), (device, way(1), Payload::Message)]);
            }
        }
        let send = async |(device, way, payload): (Device, Way, Payload)| {
            let (number, outcome) = self.write(device, way, payload).await;
            format!("w{number} to {} {outcome:?}", device.id)
        };
        let outcomes = join_all(writes.into_iter().map(send)).await;
        self.log(format!("apps write: {}", outcomes.join(", ")));
    }

    /// Returns the write's number and its outcome.
    pub async fn write(&self, device: Device, way: Way, payload: Payload) -> (usize, Outcome) {
        // The device without DPS strays when it is given another host name.
        let is_pump = device.id == PUMP;
        let has_left =
            is_pump && self.stored(device).await.is_some_and(|mapping| device.hub != Some(&mapping.hub));
        let stray = match device.is_astray || has_left {
            // Two identities are listed even if nothing shows which one is in use.
            true if self.is_listed(device).await && !self.has_unshown_move(device) => Stray::Listed,
            true => Stray::Unlisted,
            false => Stray::No,
        };
        let observe = || {
            let mut moment = Moment::observe(&self.bed.azure, &self.bed.node.directory().newest(), device.id);
            (moment.home, moment.stray) = (device.hub.map(str::to_owned), stray);
            (moment.resets_twin, moment.is_enforced) = (self.has(Trait::Resets), self.has(Trait::Enforces));
            moment.chosen_hub = device.chosen_hub;
            // Nobody maps that device to a copy.
            (moment.is_set_by_operator, moment.is_enforced) =
                (moment.is_set_by_operator && !is_pump, moment.is_enforced && !is_pump);
            moment
        };
        let send = |write| Box::pin(self.writers.send(&self.bed, write));
        let (write, outcome) = self.ledger.record((device.id, way, payload), observe, send).await;
        (write.number, outcome)
    }

    /// Disconnects the dozing device until it registers or the case ends.
    async fn doze(&mut self) {
        let shy = self.devices.into_iter().find(|device| device.id == SHY);
        if let Some(hub) = shy.and_then(|device| device.hub).filter(|_| self.has(Trait::Dozes)) {
            self.sleeper = Some(SHY);
            let _ = self
                .bed
                .azure
                .command(Command::Disconnect { hub: hub.to_owned(), device: SHY.to_owned() })
                .await;
        }
    }

    pub async fn wake(&mut self) {
        if self.sleeper.take().is_some() {
            self.connect_all().await;
        }
    }

    pub fn check_writes(&mut self) {
        let devices = self.all_devices();
        let home = |id: &str| Some(devices.iter().find(|device| device.id == id)?.hub?.to_owned());
        self.report.writes = self.ledger.judge(&self.bed.azure, home);
        self.log(self.report.writes.to_string());
        if let Some(loss) = self.report.writes.lost.first().filter(|_| !counts_losses()).cloned() {
            self.violate(Invariant::WritesArrive, loss);
        }
    }
}
