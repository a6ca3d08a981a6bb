//! A watcher that follows the directory through all faults.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_client::v1::watch_request::Start;
use berth_client::v1::{self, MemberOutcome};
use berth_client::{Client, Error};
use berth_tests::history::{Device, ObservedMapping, OpKind};
use berth_tests::load::{hub_name, hub_number};

use super::cluster::{OPERATOR, PATIENCE, Sim};
use super::devices::{FLEET, device_number};
use super::record::{Invariant, Record};

/// What the watcher has seen.
#[derive(Default)]
pub struct Mirror {
    changes: BTreeMap<Device, Vec<ObservedMapping>>,
    /// The events that no token has confirmed yet. A resumed stream repeats them.
    pending: BTreeMap<(u64, Device), v1::DeviceEvent>,
    revision: u64,
    token: Option<Start>,
}

impl Sim {
    pub fn start_watcher(&mut self) {
        let (client, record) = (self.operator.clone(), self.record.clone());
        self.world.spawn(OPERATOR, async move {
            loop {
                match watch(&client, &record).await {
                    Err(error) if error.is_unavailable() => {
                        tokio::time::sleep(Duration::from_millis(100)).await
                    }
                    end => {
                        return record.violate(Invariant::NothingFails, format!("the watch ends: {end:?}"));
                    }
                }
            }
        });
    }

    pub fn check_watcher(&mut self, migrations: &[v1::Migration]) {
        let mappings = self.look_up(0, FLEET);
        let has_caught_up = |sim: &Self| {
            let changes = &sim.record.lock().mirror.changes;
            mappings.iter().all(|(device, seen)| changes.get(device).is_some_and(|all| all.contains(seen)))
        };
        if !self.pass_until(PATIENCE, has_caught_up) {
            self.record.violate(Invariant::WatchersMissNothing, format!("it lacks some of {mappings:?}"));
        }
        migrations.iter().for_each(|migration| self.check_waves(migration));
    }

    /// A wave stores only its last switch. A member that has left the migration need not have taken part in it.
    fn check_waves(&mut self, migration: &v1::Migration) {
        for member in self.members(migration) {
            let wave = &migration.waves[member.wave as usize];
            if wave.flips != 1
                || !matches!(member.outcome(), MemberOutcome::Settled | MemberOutcome::Straggler)
            {
                continue;
            }
            let changes =
                self.record.lock().mirror.changes[&device_number(&member.device_id).unwrap()].clone();
            let at_flip = changes.iter().rfind(|change| change.revision <= wave.flip_revision);
            if at_flip.is_none_or(|change| hub_name(change.hub) != member.to) {
                let problem = format!("{member:?} has missed {wave:?}: {changes:?}");
                self.record.violate(Invariant::WavesSwitchAtOnce, problem);
            }
        }
    }
}

async fn watch(client: &Client, record: &Record) -> Result<(), Error> {
    let start = record.lock().mirror.token.clone().or(Some(Start::Last(u64::MAX)));
    let mut watch = client.watch(v1::WatchRequest { start, ..Default::default() }).await?;
    while let Some(message) = watch.next().await? {
        let confirmed = record.lock().mirror.receive(message);
        let confirmed = confirmed.unwrap_or_else(|problem| {
            record.violate(Invariant::WatchersMissNothing, problem);
            Vec::new()
        });
        for (device, seen) in confirmed {
            record.see_mapping(device, seen);
            let read =
                OpKind::Read { items: vec![(device, Some(seen))], at: seen.revision, linearizable: false };
            record.add(0, record.stamp(), read);
        }
    }
    Ok(())
}

impl Mirror {
    /// Returns the changes that the message confirms.
    fn receive(&mut self, message: v1::WatchResponse) -> Result<Vec<(Device, ObservedMapping)>, String> {
        let header = message.header.unwrap();
        for event in message.devices {
            if header.revision <= self.revision {
                return Err(format!("revision {} follows {}", header.revision, self.revision));
            }
            if let Some(device) = device_number(&event.device_id) {
                self.pending.insert((header.revision, device), event);
            }
        }
        if header.token.is_empty() {
            return Ok(Vec::new());
        }
        self.revision = header.revision;
        self.token = Some(Start::AfterToken(header.token));
        let mut confirmed = Vec::new();
        for ((revision, device), event) in std::mem::take(&mut self.pending) {
            let [before, after] = [&event.before, &event.after].map(|state| hub_number(&state.as_ref()?.hub));
            let changes = self.changes.entry(device).or_default();
            if changes.last().map(|last| (last.hub, last.epoch + 1)) != before.map(|hub| (hub, event.epoch)) {
                return Err(format!("{event:?} follows {changes:?}"));
            }
            let hub = after.ok_or_else(|| format!("the device has lost its hub: {event:?}"))?;
            let seen = ObservedMapping { hub, epoch: event.epoch, revision };
            changes.push(seen);
            confirmed.push((device, seen));
        }
        Ok(confirmed)
    }
}
