//! Starts a sweep early if the hubs' counts of identities change without Berth's knowledge.
//!
//! A hub's *surplus* is its count less its assigned and disabled mappings. A sweep stores the surplus of its own listing
//! as the baseline. Leftovers therefore start nothing, and a change that the listing has missed still does.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use berth_core::{Backoff, HubNo, Mapping, Scope, ScopeNo, Status};
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};

use super::report::SweepTarget;
use super::run::{Occasion, SweepRun, run_early_sweep};
use crate::azure::gate::Priority;
use crate::directory::fold_devices;
use crate::leader::Leader;
use crate::term::Term;

const COUNT_INTERVAL: Duration = Duration::from_mins(5);
/// A scope is swept when one in this many of its devices has changed. Its pages then cost about one call for each.
const CHANGED_ONE_IN: u64 = 100;
/// The waits after sweeps that have found nothing, as for a hub whose count is always wrong.
const EMPTY_SWEEP_DELAYS: Backoff = Backoff::new(Duration::from_mins(10), Duration::from_hours(24));

/// The difference of each hub's surplus from its baseline, unless it is 0.
type Changes = BTreeMap<HubNo, u64>;

struct CountWatch<'a> {
    leader: &'a Leader,
    /// The scopes whose last early sweep has found nothing, with the monotonic time of the next and the later waits.
    waits: parking_lot::Mutex<BTreeMap<ScopeNo, (Duration, Backoff)>>,
}

/// Never returns.
pub(crate) async fn watch_counts(leader: &Leader) {
    let watch = CountWatch { leader, waits: parking_lot::Mutex::default() };
    // A hub's listing can take hours, so the next rounds run beside it.
    let mut hub_sweep = FuturesUnordered::new();
    loop {
        let mut round = Box::pin(watch.run_round());
        let (scopes, hubs) = loop {
            tokio::select! {
                unexplained = &mut round => break unexplained,
                Some(()) = hub_sweep.next() => {}
            }
        };
        if !hubs.is_empty() && hub_sweep.is_empty() {
            hub_sweep.push(watch.sweep(scopes, hubs));
        }
    }
}

impl CountWatch<'_> {
    /// Sweeps the DPS instances of changed hubs. Returns those scopes, and the hubs whose changes that has not explained.
    async fn run_round(&self) -> (Vec<Scope>, BTreeSet<SweepTarget>) {
        let term = &self.leader.term;
        term.clock.idle(COUNT_INTERVAL).await;
        let changes = count_changes(term).await;
        let mut scopes = Vec::from_iter(term.directory.newest().topology().scopes().cloned());
        scopes.retain(|scope| scope.has_dps() && self.take_turn(scope, &changes));
        if scopes.is_empty() {
            return Default::default();
        }
        self.sweep(scopes.clone(), scopes.iter().map(|scope| SweepTarget::Scope(scope.no)).collect()).await;
        let changes = count_changes(term).await;
        scopes.retain(|scope| has_changed(term, scope, &changes));
        let linked = scopes.iter().flat_map(|scope| &scope.linked_hubs);
        let hubs = linked.filter(|no| changes.contains_key(no)).map(|no| SweepTarget::Hub(*no)).collect();
        (scopes, hubs)
    }

    /// Returns true if the scope is due. It then waits longer for its next turn, unless the sweep finds something.
    fn take_turn(&self, scope: &Scope, changes: &Changes) -> bool {
        let term = &self.leader.term;
        let now = term.clock.monotonic();
        let mut waits = self.waits.lock();
        let (due, delays) = waits.entry(scope.no).or_insert((now, EMPTY_SWEEP_DELAYS));
        if now < *due || !has_changed(term, scope, changes) {
            return false;
        }
        if now > *due + EMPTY_SWEEP_DELAYS.delay(u32::MAX) {
            delays.reset();
        }
        *due = now + delays.next_delay();
        true
    }

    async fn sweep(&self, scopes: Vec<Scope>, targets: BTreeSet<SweepTarget>) {
        let report = run_early_sweep(self.leader, &targets, Occasion::Count).await;
        if report.adopted + report.repaired > 0 {
            self.waits.lock().retain(|no, _| scopes.iter().all(|scope| scope.no != *no));
        }
    }
}

fn has_changed(term: &Term, scope: &Scope, changes: &Changes) -> bool {
    let changed: u64 = scope.linked_hubs.iter().filter_map(|no| changes.get(no)).sum();
    changed >= (term.directory.newest().scope_devices(scope.no) / CHANGED_ONE_IN).max(1)
}

/// Counts the online hubs that have a baseline. It omits those of open migrations, whose counts change anyway.
async fn count_changes(term: &Term) -> Changes {
    let snapshot = term.directory.newest();
    let topology = snapshot.topology();
    let mut baselines = term.swept.lock().baselines.clone();
    for (source, target) in snapshot.migrations().open().flat_map(|migration| migration.hub_pairs()) {
        baselines.remove(&source);
        baselines.remove(&target);
    }
    let surpluses = join_all(baselines.into_iter().map(async |(no, baseline)| {
        let hub = topology.hub(no).filter(|hub| !topology.is_offline(hub))?;
        Some((no, term.azure.count_identities(hub, Priority::Urgent).await?.saturating_sub(baseline)))
    }));
    let counts = Vec::from_iter(surpluses.await.into_iter().flatten());
    let mut changes = Changes::new();
    if !counts.is_empty()
        && let Some(mapped) = count_mappings(term).await
    {
        for (no, count) in counts {
            changes.insert(no, count.abs_diff(mapped.get(&no).copied().unwrap_or(0)).min(u32::MAX.into()));
        }
    }
    changes.retain(|_, change| *change > 0);
    term.swept.lock().suggested_changes = changes.values().sum();
    changes
}

/// Counts the mappings of each hub that should have an identity there.
pub(crate) async fn count_mappings(term: &Term) -> Option<BTreeMap<HubNo, i64>> {
    let count = |counts: &mut BTreeMap<HubNo, i64>, _: &str, mapping: &Mapping| {
        if let Some(hub) = mapping.hub
            && matches!(mapping.status, Status::Assigned | Status::Disabled)
        {
            *counts.entry(hub).or_default() += 1;
        }
    };
    fold_devices(&term.directory.newest(), BTreeMap::new(), count).await.ok()
}

impl SweepRun {
    /// Records the end of this sweep, and the surplus of each hub that it has compared.
    pub(super) async fn store_baselines(&self) {
        let Some(mapped) = count_mappings(&self.term).await else { return };
        let listed = self.listed_rows.lock().clone();
        let mut swept = self.term.swept.lock();
        swept.ended_ms = Some(self.term.clock.now_ms());
        for (no, rows) in listed {
            swept.baselines.insert(no, rows as i64 - mapped.get(&no).copied().unwrap_or(0));
            swept.suggested_changes = 0;
        }
    }
}
