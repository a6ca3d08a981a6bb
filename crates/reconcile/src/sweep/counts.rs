//! Starts a sweep early if the hubs' counts of identities change without Berth's knowledge.
//!
//! A hub's *surplus* is its count less its assigned and disabled mappings. A sweep stores the surplus of its own listing
//! as the baseline. Leftovers therefore start nothing, and a change that the listing has missed still does.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use berth_core::{Backoff, HubNo, Scope, ScopeNo};
use futures_util::FutureExt;
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};

use super::run::{Occasion, SweepRun, run_early_sweep};
use crate::azure::gate::Priority;
use crate::leader::Leader;
use crate::node::directory::count_mappings;
use crate::term::Term;
use crate::term::sweep_results::SweepTarget;

const COUNT_INTERVAL: Duration = Duration::from_mins(5);
/// A sweep starts when one in this many of the rows that it will list has changed. It then costs about one call for each.
const CHANGED_ONE_IN: u64 = 100;
/// The waits after sweeps that have not explained the change, as for a hub whose count is always wrong.
const EMPTY_SWEEP_DELAYS: Backoff = Backoff::new(Duration::from_mins(10), Duration::from_hours(24));

/// The hubs whose surplus differs from their baseline.
type Changes = BTreeMap<HubNo, Change>;

struct Change {
    /// The difference, less the members that can explain it.
    devices: u64,
    /// The hub's count.
    rows: u64,
}

struct CountWatch<'a> {
    leader: &'a Leader,
    /// The scopes whose last early sweep has found nothing, with the monotonic time of the next and the later waits.
    waits: parking_lot::Mutex<BTreeMap<ScopeNo, (Duration, Backoff)>>,
}

pub(crate) async fn watch_counts(leader: &Leader) -> ! {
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
            hub_sweep.push(watch.sweep(scopes, hubs).map(drop));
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
        let changes = self
            .sweep(scopes.clone(), scopes.iter().map(|scope| SweepTarget::Scope(scope.no)).collect())
            .await;
        scopes.retain(|scope| {
            let rows = changes_of(scope, &changes).map(|change| change.rows).sum();
            has_changed(term, scope, &changes) && is_worth_listing(scope, &changes, rows)
        });
        let linked = scopes.iter().flat_map(|scope| &scope.linked_hubs);
        let hubs = linked.filter(|no| changes.contains_key(no)).map(|no| SweepTarget::Hub(*no)).collect();
        (scopes, hubs)
    }

    /// Returns true if the scope is due. It then waits longer for its next turn, unless the sweep explains the change.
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

    /// Returns the changes that remain after the sweep.
    async fn sweep(&self, scopes: Vec<Scope>, targets: BTreeSet<SweepTarget>) -> Changes {
        let term = &self.leader.term;
        let before = term.sweep_results.lock().baselines.clone();
        let report = run_early_sweep(self.leader, &targets, Occasion::Count).await;
        let after = term.sweep_results.lock().baselines.clone();
        let changes = count_changes(term).await;
        for scope in scopes {
            // A hub can change again after its listing. That listing has still explained most of the difference.
            let confirmed: u64 = scope
                .linked_hubs
                .iter()
                .filter_map(|no| Some(before.get(no)?.abs_diff(*after.get(no)?)))
                .sum();
            let remaining: u64 = changes_of(&scope, &changes).map(|change| change.devices).sum();
            let is_explained = confirmed >= remaining || !has_changed(term, &scope, &changes);
            if report.adopted + report.repaired > 0 || is_explained {
                self.waits.lock().remove(&scope.no);
            }
        }
        changes
    }
}

fn changes_of<'c>(scope: &Scope, changes: &'c Changes) -> impl Iterator<Item = &'c Change> {
    scope.linked_hubs.iter().filter_map(|no| changes.get(no))
}

/// Returns true if the changes justify a listing of the scope. It can have far more enrollments than devices.
fn has_changed(term: &Term, scope: &Scope, changes: &Changes) -> bool {
    let listed = term.sweep_results.lock().scope_rows.get(&scope.no).copied().unwrap_or(0);
    is_worth_listing(scope, changes, listed.max(term.directory.newest().scope_devices(scope.no)))
}

fn is_worth_listing(scope: &Scope, changes: &Changes, rows: u64) -> bool {
    let changed: u64 = changes_of(scope, changes).map(|change| change.devices).sum();
    changed >= (rows / CHANGED_ONE_IN).max(1)
}

/// Counts the online hubs that have a baseline.
async fn count_changes(term: &Term) -> Changes {
    let snapshot = term.directory.newest();
    let topology = snapshot.topology();
    let baselines = term.sweep_results.lock().baselines.clone();
    let counts = join_all(baselines.into_iter().map(async |(no, baseline)| {
        let hub = topology.hub(no).filter(|hub| !topology.is_offline(hub))?;
        Some((no, baseline, term.azure.count_identities(hub, Priority::Urgent).await?))
    }));
    let counts = Vec::from_iter(counts.await.into_iter().flatten());
    let mut changes = Changes::new();
    if !counts.is_empty()
        && let Some(mapped) = count_mappings(&term.directory.newest()).await
    {
        for (no, baseline, count) in counts {
            let difference = count.saturating_sub(baseline).abs_diff(mapped.get(&no).copied().unwrap_or(0));
            let devices =
                difference.saturating_sub(snapshot.migrations().unsettled_at(no)).min(u32::MAX.into());
            changes.insert(no, Change { devices, rows: count.unsigned_abs().min(u32::MAX.into()) });
        }
    }
    changes.retain(|_, change| change.devices > 0);
    term.sweep_results.lock().suggested_changes = changes.values().map(|change| change.devices).sum();
    changes
}

impl SweepRun {
    /// Records the end of this sweep, and the surplus of each hub that it has compared.
    pub(super) async fn store_baselines(&self) {
        let Some(mapped) = count_mappings(&self.term.directory.newest()).await else { return };
        let listed = self.listed_rows.lock().clone();
        let mut sweep_results = self.term.sweep_results.lock();
        sweep_results.ended_ms = Some(self.term.clock.now_ms());
        for (target, rows) in listed {
            match target {
                SweepTarget::Scope(no) => {
                    sweep_results.scope_rows.insert(no, rows as u64);
                }
                SweepTarget::Hub(no) => {
                    sweep_results.baselines.insert(no, rows as i64 - mapped.get(&no).copied().unwrap_or(0));
                    sweep_results.suggested_changes = 0;
                }
            }
        }
    }
}
