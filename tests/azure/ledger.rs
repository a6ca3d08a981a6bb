//! Records each twin write and message that an app sends, and finds those that were acknowledged and then lost.
//!
//! The fleet model, the simulation and [`outage`] share it. Each write has a name of its own, so none replaces another.

pub mod apps;
mod cache;
mod departures;
mod exemptions;
pub mod hubs;
mod outage;

use std::collections::BTreeMap;
use std::fmt;

use berth_emulator::{DeviceAtHub, MessageEvent, RunningEmulator};
use parking_lot::Mutex;

use self::apps::{Outcome, Payload, Way, Write};
pub use self::departures::{Departure, Trip};
use self::exemptions::Exemption;
pub use self::exemptions::{Event, Moment, Stray};

/// With `BERTH_ACCEPT_LOSS`, the apps of the random tests opt in. The tests then count their losses, and do not fail.
pub fn counts_losses() -> bool {
    std::env::var_os("BERTH_ACCEPT_LOSS").is_some()
}

#[derive(Default)]
pub struct Ledger(Mutex<Vec<Entry>>);

#[derive(Debug)]
struct Entry {
    write: Write,
    outcome: Outcome,
    /// The start of the write, and its end.
    moments: Vec<Moment>,
    /// What has happened since its start.
    events: Vec<Event>,
}

#[derive(Debug, Clone, Default)]
pub struct Tally {
    pub acknowledged: BTreeMap<(Way, Payload), usize>,
    pub held: usize,
    pub failed: usize,
    exempt: BTreeMap<Exemption, usize>,
    /// A description of each write that was lost without an exemption.
    pub lost: Vec<String>,
}

impl Ledger {
    /// Sends a write. `observe` describes its device.
    pub async fn record<Sending: Future<Output = Outcome>>(
        &self,
        (device, way, payload): (&str, Way, Payload),
        observe: impl Fn() -> Moment,
        send: impl FnOnce(Write) -> Sending,
    ) -> (Write, Outcome) {
        let (number, write) = {
            let mut entries = self.0.lock();
            let write = Write { number: entries.len(), device: device.to_owned(), way, payload };
            let moments = vec![observe()];
            entries.push(Entry {
                write: write.clone(),
                outcome: Outcome::Failed,
                moments,
                events: Vec::new(),
            });
            (write.number, write)
        };
        let outcome = send(write.clone()).await;
        let entry = &mut self.0.lock()[number];
        entry.outcome = outcome;
        entry.moments.push(observe());
        (write, outcome)
    }

    pub fn note(&self, event: &Event) {
        self.0.lock().iter_mut().for_each(|entry| entry.events.push(event.clone()));
    }

    /// Judges all writes. `home` returns the hub that a device uses now.
    pub fn judge(&self, azure: &RunningEmulator, home: impl Fn(&str) -> Option<String>) -> Tally {
        let messages = azure
            .messages()
            .into_iter()
            .filter_map(|record| Some((record.message_id?, (record.hub, record.event))));
        let last_events = BTreeMap::from_iter(messages);
        let mut tally = Tally::default();
        for entry in self.0.lock().iter() {
            let Write { device, way, payload, .. } = &entry.write;
            tally.held += usize::from(entry.outcome == Outcome::Held);
            tally.failed += usize::from(entry.outcome == Outcome::Failed);
            if entry.outcome != Outcome::Acknowledged {
                continue;
            }
            *tally.acknowledged.entry((*way, *payload)).or_default() += 1;
            let (name, home) = (entry.write.name(), home(device));
            let lost_at = match payload {
                Payload::Twin => lost_property(&name, &azure.device(device), home.as_deref()),
                Payload::Message => lost_message(last_events.get(&name), home.as_deref()),
            };
            let Some(hub) = lost_at else { continue };
            match Exemption::find(entry, &hub) {
                Some(exemption) => *tally.exempt.entry(exemption).or_default() += 1,
                None => tally.lost.push(format!("{hub} has lost {entry:?}; the device is now at {home:?}")),
            }
        }
        tally
    }
}

/// Returns the hub that took a desired property, unless the device has received it or will find it at `home`.
fn lost_property(name: &str, hubs: &[DeviceAtHub], home: Option<&str>) -> Option<String> {
    let is_safe = |at: &DeviceAtHub| {
        at.deliveries.received.contains(name) || (Some(at.hub.as_str()) == home && at.desired.contains(name))
    };
    let taker = hubs.iter().find(|at| at.deliveries.written.contains(name));
    (!hubs.iter().any(is_safe)).then(|| taker.map_or("no hub".to_owned(), |at| at.hub.clone()))
}

/// The same for a message, given its last event.
fn lost_message(last: Option<&(String, MessageEvent)>, home: Option<&str>) -> Option<String> {
    match last {
        Some((_, MessageEvent::Received)) => None,
        Some((hub, MessageEvent::Queued | MessageEvent::Expired)) if Some(hub.as_str()) == home => None,
        Some((hub, _)) => Some(hub.clone()),
        None => Some("no hub".to_owned()),
    }
}

/// Returns the hub to which a device is connected, or else the one that DPS has assigned.
pub fn home(azure: &RunningEmulator, device: &str) -> Option<String> {
    let hubs = azure.device(device).into_iter().filter(|at| at.is_connected || at.is_assigned);
    hubs.max_by_key(|at| at.is_connected).map(|at| at.hub)
}

impl Tally {
    /// Counts the acknowledged writes that were lost, with or without an exemption.
    pub fn undelivered(&self) -> usize {
        self.lost.len() + self.exempt.values().sum::<usize>()
    }

    /// Describes the writes of many cases.
    pub fn summarize<'a>(cases: impl Iterator<Item = &'a Self>) -> String {
        let (mut sum, mut writing, mut losing) = (Self::default(), 0, 0);
        for case in cases {
            writing += usize::from(!case.acknowledged.is_empty());
            losing += usize::from(!case.lost.is_empty());
            case.acknowledged
                .iter()
                .for_each(|(key, count)| *sum.acknowledged.entry(*key).or_default() += count);
            case.exempt.iter().for_each(|(key, count)| *sum.exempt.entry(*key).or_default() += count);
            sum.held += case.held;
            sum.failed += case.failed;
            sum.lost.extend_from_slice(&case.lost);
        }
        format!("{losing} of {writing} cases with writes have lost one: {sum}")
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { acknowledged, held, failed, exempt, lost } = self;
        let (count, lost) = (acknowledged.values().sum::<usize>(), lost.len());
        write!(
            f,
            "{count} acknowledged, {held} held, {failed} failed, {lost} lost; exempt: {exempt:?}; {acknowledged:?}"
        )
    }
}
