//! Watches the hubs that have devices or were evacuated, and the DPS instances that have failed a call.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use berth_core::hop::Health;
use berth_core::{Hub, HubName, HubNo, MigrationNo, RegistrationId, ScopeName, Topology};
use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt};
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::azure::gate::Priority;
use crate::node::directory::count_mappings;
use crate::probes::departures::Departures;
use crate::probes::hub_health::HubHealth;
use crate::probes::lost_identities::LostIdentities;
use crate::term::Term;

/// Each round probes the failing hubs.
const ROUND_INTERVAL: Duration = Duration::from_secs(15);
const HEALTHY_INTERVAL: Duration = Duration::from_mins(1);
/// An outage or a refused credential needs this many failed probes in a row.
const FAILURES_MIN: u32 = 2;
/// The registration that a probe of DPS reads. It need not exist.
const PROBE_ID: &str = "berth-probe";
const DEPARTURE_INTERVAL: Duration = Duration::from_secs(1);
const CONCURRENCY_MAX: usize = 64;
const SAMPLING_TIME_MAX: Duration = Duration::from_secs(10);

pub struct Outages {
    pub lost_identities: LostIdentities,
    term: Arc<Term>,
    health: HubHealth,
    /// The devices of each hub that is down, without the retired ones. The key has the hub's seats at that count.
    devices: Mutex<BTreeMap<(HubNo, u64), u64>>,
}

impl Outages {
    pub(crate) fn new(term: Arc<Term>, health: HubHealth) -> Self {
        Self {
            lost_identities: LostIdentities::new(Arc::clone(&term)),
            term,
            health,
            devices: Mutex::default(),
        }
    }

    /// Returns each hub that is down, with its state and the number of its devices.
    pub fn list(&self) -> Vec<(HubName, Health, u64)> {
        let snapshot = self.term.directory.newest();
        let topology = snapshot.topology();
        let mut outages = Vec::new();
        for (&(no, _), &devices) in self.devices.lock().iter() {
            let devices = devices.min(snapshot.hub_seats(no).devices);
            if let Some(hub) = topology.hub(no)
                && devices > 0
                && self.is_down(topology, hub)
            {
                outages.push((hub.name.clone(), self.health.of(topology, no), devices));
            }
        }
        outages
    }

    /// Returns each hub that is down and that an evacuation has emptied, with that evacuation.
    pub fn evacuated(&self) -> Vec<(HubName, MigrationNo)> {
        let snapshot = self.term.directory.newest();
        let mut hubs = snapshot.migrations().evacuated_hubs(snapshot.topology(), self.term.clock.now_ms());
        hubs.retain(|(hub, _)| {
            let is_down = self.health.responds(hub.no) == Some(false)
                && self.health.failed_probes(hub.no) >= FAILURES_MIN;
            is_down && snapshot.hub_seats(hub.no).devices == 0
        });
        hubs.into_iter().map(|(hub, migration)| (hub.name.clone(), migration.head.no)).collect()
    }

    /// Returns each hub with devices at which the configured credential does not work.
    pub fn refusing_hubs(&self) -> Vec<HubName> {
        let snapshot = self.term.directory.newest();
        let used = snapshot.topology().hubs().filter(|hub| snapshot.hub_seats(hub.no).devices > 0);
        used.filter(|hub| self.health.refused_probes(hub.no) >= FAILURES_MIN)
            .map(|hub| hub.name.clone())
            .collect()
    }

    /// Returns each scope whose DPS instance is down, and whether the cause is its credential.
    pub fn failing_scopes(&self) -> Vec<(ScopeName, bool)> {
        let mut failing = Vec::new();
        for scope in self.term.directory.newest().topology().scopes().filter(|scope| scope.has_dps()) {
            if let Some(calls) = self.term.azure.dps_failures.of(scope.no)
                && calls.is_down()
            {
                failing.push((scope.name.clone(), calls.is_refused));
            }
        }
        failing
    }

    /// DPS bills each call, so only an instance whose last call has failed gets a probe. The gate records the result.
    async fn probe_scopes(&self, probes_all: bool) {
        let Ok(id) = RegistrationId::parse(PROBE_ID) else { return };
        let azure = &self.term.azure;
        let snapshot = self.term.directory.newest();
        let due = Vec::from_iter(snapshot.topology().scopes().filter(|scope| {
            scope.has_dps()
                && azure.dps_failures.of(scope.no).is_some_and(|calls| probes_all || !calls.is_down())
        }));
        join_all(due.into_iter().map(|scope| azure.registration_record(scope, &id, Priority::Immediate)))
            .await;
    }

    /// Never returns. Each check has its own loop, so a slow DPS delays no probe of a hub.
    pub(crate) async fn watch(&self) {
        tokio::join!(
            self.repeat(|probes_all| self.run_round(probes_all)),
            self.repeat(|probes_all| self.probe_scopes(probes_all)),
            // The check holds a snapshot. If it is cut off, it keeps its reads for the next round.
            self.repeat(|_| timeout(SAMPLING_TIME_MAX, self.lost_identities.check())),
            self.watch_departures(),
        );
    }

    async fn watch_departures(&self) {
        let mut departures = Departures::default();
        loop {
            self.term.clock.idle(DEPARTURE_INTERVAL).await;
            let down = self.devices.lock().keys().map(|(hub, _)| *hub).collect();
            departures.run_round(&self.term, &down).await;
        }
    }

    /// Runs `check` in each round. Its argument is true once in each [`HEALTHY_INTERVAL`].
    async fn repeat<F: Future>(&self, check: impl Fn(bool) -> F) {
        let mut all_due = self.term.clock.monotonic() + HEALTHY_INTERVAL;
        loop {
            self.term.clock.idle(ROUND_INTERVAL).await;
            let now = self.term.clock.monotonic();
            let probes_all = now >= all_due;
            if probes_all {
                all_due = now + HEALTHY_INTERVAL;
            }
            check(probes_all).await;
        }
    }

    async fn run_round(&self, probes_all: bool) {
        let snapshot = self.term.directory.newest();
        let topology = snapshot.topology();
        let used = Vec::from_iter(topology.hubs().filter(|hub| snapshot.hub_seats(hub.no).devices > 0));
        let evacuated = snapshot.migrations().evacuated_hubs(topology, self.term.clock.now_ms());
        let emptied =
            evacuated.iter().map(|(hub, _)| hub).filter(|hub| snapshot.hub_seats(hub.no).devices == 0);
        let is_failing = |no| self.health.failed_probes(no) > 0 || self.health.refused_probes(no) > 0;
        let due = Vec::from_iter(used.iter().chain(emptied).filter(|hub| probes_all || is_failing(hub.no)));
        stream::iter(due).for_each_concurrent(CONCURRENCY_MAX, |hub| self.health.probe(hub)).await;

        let down = used.iter().filter(|hub| self.is_down(topology, hub));
        let mut devices =
            BTreeMap::from_iter(down.map(|hub| ((hub.no, snapshot.hub_seats(hub.no).devices), 0)));
        if self.devices.lock().keys().eq(devices.keys()) {
            return;
        }
        let Some(mapped) = count_mappings(&self.term.directory.newest()).await else { return };
        for ((no, _), count) in &mut devices {
            *count = mapped.get(no).map_or(0, |count| count.unsigned_abs());
        }
        *self.devices.lock() = devices;
    }

    fn is_down(&self, topology: &Topology, hub: &Hub) -> bool {
        topology.is_offline(hub) || self.health.failed_probes(hub.no) >= FAILURES_MIN
    }
}
