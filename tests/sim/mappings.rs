//! Explains each change of a mapping, by a move of its device or by a command that Berth has accepted.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_client::v1;
use berth_tests::history::{Device, Hub, ObservedMapping};
use berth_tests::load::hub_number;

use super::case::Kind;
use super::devices::{FLEET, FLEET_HUBS};
use super::moves::hubs_of;
use super::record::Record;

/// A hub, and the time from which a mapping may name it.
type Since = (Hub, Duration);

#[derive(Default)]
pub struct Mappings {
    /// The hubs that DPS has assigned to each device, in order.
    journeys: BTreeMap<Device, Vec<Since>>,
    /// Each of these may switch each mapping once.
    switches: Vec<Since>,
    /// The hub at each epoch, with the time at which a caller or the watcher first saw it.
    seen: BTreeMap<Device, BTreeMap<u64, Since>>,
    /// The time of the last look at DPS.
    pub observed_at: Duration,
}

impl Record {
    pub fn see_mapping(&self, device: Device, mapping: ObservedMapping) {
        let mut record = self.lock();
        let now = record.now;
        record.mappings.seen.entry(device).or_default().entry(mapping.epoch).or_insert((mapping.hub, now));
    }
}

impl Mappings {
    pub fn observe(&mut self, true_hubs: BTreeMap<Device, Hub>, now: Duration) {
        for (device, hub) in true_hubs {
            let journey = self.journeys.entry(device).or_default();
            if journey.last().is_none_or(|(last, _)| *last != hub) {
                journey.push((hub, self.observed_at));
            }
        }
        self.observed_at = now;
    }

    /// Returns each change of a device's hub in DPS, as its old hub and its new one.
    pub fn trips(&self, device: Device) -> Vec<[Hub; 2]> {
        self.journeys[&device].array_windows().map(|[(from, _), (to, _)]| [*from, *to]).collect()
    }

    /// Notes a command that the operator has sent at the time `started`.
    pub fn accept(&mut self, kind: Kind, migration: &v1::Migration, started: Duration) {
        let [source, target] = hubs_of(migration).map(|name| hub_number(&name).unwrap());
        let is_cut_over = migration.spec.as_ref().unwrap().mode() == v1::MigrationMode::CutOver;
        match kind {
            Kind::RollBack if is_cut_over || migration.returns_at_once => {
                self.switches.push((source, started))
            }
            Kind::CutOver | Kind::Evacuate | Kind::LoseHub => self.switches.push((target, started)),
            _ => {}
        }
    }

    pub fn find_unexplained_change(&self) -> Option<String> {
        FLEET.into_iter().find_map(|device| self.explain(device).err())
    }

    fn explain(&self, device: Device) -> Result<(), String> {
        let mut journey = self.journeys.get(&device).map_or(&[][..], Vec::as_slice);
        let mut switches = self.switches.clone();
        let mut mapped = FLEET_HUBS.start;
        for (epoch, &(hub, seen_at)) in self.seen.get(&device).into_iter().flatten() {
            if hub == mapped {
                continue;
            }
            mapped = hub;
            let allows = |&(allowed, since): &Since| allowed == hub && since <= seen_at;
            if let Some(index) = journey.iter().position(allows) {
                // The mapping must not go back to an earlier hub of the journey.
                journey = &journey[index..];
            } else if let Some(index) = switches.iter().position(allows) {
                switches.remove(index);
            } else {
                let (seen, journey) = (&self.seen[&device], self.journeys.get(&device));
                return Err(format!(
                    "nothing explains epoch {epoch} of device {device}: {seen:?}; DPS: {journey:?}"
                ));
            }
        }
        Ok(())
    }
}
