//! Finds the devices that have left a hub that is down.
//!
//! Such a hub answers no call with "not found", so apps have nothing to report. Usually its devices are still there, and
//! a read of each would be wasted. The leader therefore reads a sample first.

use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::time::Duration;

use berth_core::{Backoff, DeviceId, HubNo, Mapping, Origin, ScopeNo};
use berth_store::machine::Snapshot;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::node::directory::fold_devices;
use crate::term::Term;
use crate::term::repeats::backlog::{BACKLOG_MAX, MoveSign, may_join_backlog};

const SAMPLE_DEVICES: usize = 10;
/// If this many of a sample and its two successors have left, the hub's other devices join the backlog.
const DEPARTED_MIN: usize = 2;
/// Each delay is used twice. Fewer and larger samples would cost as much, and notice a slow departure later.
const SAMPLE_DELAYS: Backoff = Backoff::new(Duration::from_secs(30), Duration::from_mins(5));

/// The samples of the hubs that are down.
#[derive(Default)]
pub(super) struct Departures(BTreeMap<HubNo, Sampling>);

#[derive(Default)]
struct Sampling {
    /// The devices of the last sample that have not left.
    devices: Vec<DeviceId>,
    /// The departures that count toward [`DEPARTED_MIN`].
    departed: usize,
    /// The samples since the last departure.
    samples: u32,
    /// The monotonic time of the next sample.
    due: Duration,
}

impl Departures {
    pub(super) async fn run_round(&mut self, term: &Term, down: &BTreeSet<HubNo>) {
        term.repeats.lock().set_down_hubs(down);
        self.0.retain(|hub, _| down.contains(hub));
        for hub in down {
            self.0.entry(*hub).or_default().advance(term, *hub).await;
        }
    }
}

impl Sampling {
    async fn advance(&mut self, term: &Term, hub: HubNo) {
        let now = term.clock.monotonic();
        let scopes = responding_scopes(term);
        let departed = self.devices.extract_if(.., |device| has_left(term, device, hub)).count();
        if departed > 0 {
            // One departure may be the first of many, so another sample follows at once.
            *self = Self {
                devices: std::mem::take(&mut self.devices),
                departed: self.departed + departed,
                ..Self::default()
            };
        }
        if self.departed >= DEPARTED_MIN {
            *self = Self { due: now + SAMPLE_DELAYS.delay(0), samples: 1, ..Self::default() };
            for scope in &scopes {
                term.listings.lock().entry(*scope).or_default().note_departures();
            }
            queue_random_devices(term, hub, scopes, BACKLOG_MAX / 2).await;
        } else if self.due <= now && !term.repeats.lock().has_backlog(hub, &scopes) {
            if self.samples > 1 {
                self.departed = 0;
            }
            self.due = now + SAMPLE_DELAYS.delay(self.samples / 2);
            self.samples = self.samples.saturating_add(1);
            self.devices = queue_random_devices(term, hub, scopes, SAMPLE_DEVICES).await;
        }
    }
}

/// The devices of a scope whose DPS is down wait without end, and would stop the samples of the other scopes.
fn responding_scopes(term: &Term) -> BTreeSet<ScopeNo> {
    let snapshot = term.directory.newest();
    let scopes = snapshot.topology().scopes();
    scopes
        .filter(|scope| scope.has_dps() && !term.azure.dps_gate(scope).is_failing_dps())
        .map(|scope| scope.no)
        .collect()
}

/// Only a repaired mapping counts. Under `enforce`, each sample would otherwise start a read of the whole hub.
fn has_left(term: &Term, device: &DeviceId, hub: HubNo) -> bool {
    matches!(term.mapping(device), Ok(Some(mapping)) if mapping.hub != Some(hub) && mapping.origin == Origin::Adopted)
}

/// Keeps the devices of a hub whose IDs have the smallest hashes.
struct Draw {
    snapshot: Snapshot,
    hub: HubNo,
    scopes: BTreeSet<ScopeNo>,
    seed: u64,
    count: usize,
    drawn: BinaryHeap<(u64, String)>,
}

impl Draw {
    fn visit(&mut self, device: &str, mapping: &Mapping) {
        let has_dps = mapping.scope.is_some_and(|scope| self.scopes.contains(&scope));
        if mapping.hub == Some(self.hub) && has_dps && may_join_backlog(self.snapshot.migrations(), mapping) {
            self.drawn.push((xxh3_64_with_seed(device.as_bytes(), self.seed), device.to_owned()));
            if self.drawn.len() > self.count {
                self.drawn.pop();
            }
        }
    }
}

/// Adds up to `count` devices of a hub to the backlog, and returns them. Later samples cover the rest of a larger hub.
async fn queue_random_devices(
    term: &Term,
    hub: HubNo,
    scopes: BTreeSet<ScopeNo>,
    count: usize,
) -> Vec<DeviceId> {
    let snapshot = term.directory.newest();
    let draw = Draw {
        snapshot: snapshot.clone(),
        hub,
        scopes,
        seed: term.clock.now_ms(),
        count,
        drawn: BinaryHeap::new(),
    };
    let drawn = fold_devices(&snapshot, draw, Draw::visit).await.map(|draw| draw.drawn).unwrap_or_default();
    let devices = Vec::from_iter(drawn.into_iter().filter_map(|(_, device)| DeviceId::parse(&device).ok()));
    for device in &devices {
        if let Ok(Some(mapping)) = snapshot.device(device) {
            term.repeats.lock().add_to_backlog(device, &mapping, MoveSign::Outage, term.clock.monotonic());
        }
        tokio::task::coop::consume_budget().await;
    }
    devices
}
