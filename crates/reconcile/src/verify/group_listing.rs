//! Lists a scope's groups when [that pays](crate::term::listing_schedule), and repairs the mappings from the rows.
//!
//! An operator can point a whole group at another hub. One page then shows 100 moves for the price of one read. This is no
//! sweep: it verifies no suspect, lists no drift and concludes nothing from a missing row.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use berth_core::migration::MigrationSpec;
use berth_core::{DeviceId, RepairRule, Scope, ScopeNo};
use parking_lot::Mutex;

use crate::azure::gate::Priority;
use crate::azure::listing::{EXPECTED_PAGE_ROWS, Listing, RegistrationRow};
use crate::azure::pages::Pages;
use crate::outcome::QueryResult;
use crate::term::Term;
use crate::term::listing_schedule::{Cost, Extent, Tally};

#[derive(Default)]
struct Findings {
    tally: Tally,
    /// The devices of the backlog that a page shows at their dead hub.
    stayed: Vec<DeviceId>,
}

#[derive(Clone)]
pub(super) struct GroupListings {
    term: Arc<Term>,
    /// The number of each scope's groups at its last listing.
    group_counts: Arc<Mutex<BTreeMap<ScopeNo, u64>>>,
}

impl GroupListings {
    pub(super) fn new(term: Arc<Term>) -> Self {
        Self { term, group_counts: Arc::default() }
    }

    pub(super) fn start_due(&self) {
        let snapshot = self.term.directory.newest();
        let now = self.term.clock.monotonic();
        // A scope with the rule `enforce` adopts no hub from DPS, so none of its rows could repair a mapping.
        for scope in snapshot
            .topology()
            .scopes()
            .filter(|scope| scope.has_dps() && scope.repair != RepairRule::Enforce)
        {
            let backlog = self.backlog(scope);
            let cost = self.cost(scope, snapshot.scope_devices(scope.no));
            let extent = self.term.listings.lock().entry(scope.no).or_default().start(now, backlog, cost);
            if let Some(extent) = extent {
                self.term.spawn("group-listing", self.clone().run(scope.clone(), extent));
            }
        }
    }

    fn backlog(&self, scope: &Scope) -> u64 {
        self.term.repeats.lock().backlog_in(scope.no) as u64
    }

    /// A listing does not state its length. Until a sweep or a scan has counted the enrollments, any device may be in a
    /// group. Until the groups are counted, a paid listing may read their list.
    fn cost(&self, scope: &Scope, devices: u64) -> Cost {
        let individuals = self.term.enrolled(scope.no).map_or(0, |ids| ids.enrollments);
        let pages = devices.saturating_sub(individuals) / EXPECTED_PAGE_ROWS;
        let listed = self.group_counts.lock().get(&scope.no).copied();
        let groups = self.term.group_index.group_count(scope.no).or(listed);
        // One page lists the groups, and each group ends with a partial one.
        Cost {
            all: 1 + groups.unwrap_or(1) + pages,
            one_group: groups.map_or(0, |groups| 2 + pages / groups.max(1)),
        }
    }

    async fn run(self, scope: Scope, extent: Extent) {
        let mut found = Findings::default();
        let problem = self.list(&scope, extent, &mut found).await.err().map(|error| error.problem);
        let Findings { tally, stayed } = found;
        // Pages that lag show departed devices at their dead hub too. After a fruitful listing, its repeat finds those.
        if tally.is_fruitful() || !tally.lags {
            let mut repeats = self.term.repeats.lock();
            for device in &stayed {
                if repeats.awaits_outage_check(device, scope.no) {
                    repeats.cancel(device);
                }
            }
        }
        let Tally { pages, repaired, lags, .. } = tally;
        tracing::info!(scope = %scope.name, pages, repaired, lags, problem, "listed the groups for a backlog of checks");
        self.term.listings.lock().entry(scope.no).or_default().finish(
            self.term.clock.monotonic(),
            extent,
            &tally,
        );
    }

    async fn list(&self, scope: &Scope, extent: Extent, found: &mut Findings) -> QueryResult<()> {
        let term = &self.term;
        let mut groups = Vec::new();
        let mut pages = term.azure.list_groups(scope, Priority::Patient);
        while let Some(page) = self.next_page(&mut pages, &mut found.tally).await? {
            groups.extend(page.rows);
        }
        self.group_counts.lock().insert(scope.no, groups.len() as u64);
        // Pointing a group at another hub changes it.
        groups.sort_by_key(|group| Reverse(group.updated));
        let cost = self.cost(scope, term.directory.newest().scope_devices(scope.no));
        let is_paid = |tally: &Tally| {
            term.listings.lock().get(&scope.no).is_some_and(|schedule| schedule.can_pay(tally))
        };
        for group in groups {
            if extent == Extent::Paid && self.backlog(scope) < cost.one_group {
                break;
            }
            let mut pages = term.azure.list_registrations(scope, &group.name, Priority::Patient);
            while extent == Extent::Full || is_paid(&found.tally) {
                let Some(page) = self.next_page(&mut pages, &mut found.tally).await? else { break };
                if !self.apply_page(scope.no, &page.rows, found).await {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Returns false if the scope is gone.
    async fn apply_page(&self, scope: ScopeNo, rows: &[RegistrationRow], found: &mut Findings) -> bool {
        let term = &self.term;
        let tally = &mut found.tally;
        let snapshot = term.directory.newest();
        // An operator can change the scope's rule during a long listing.
        let Some(scope) = snapshot.topology().scope(scope) else { return false };
        let down_hubs = term.repeats.lock().down_hubs().clone();
        let mut repairs = Vec::new();
        for row in rows {
            let Ok(Some(mapping)) = snapshot.device(&row.device) else { continue };
            if row.state.assigned_hub(snapshot.topology(), &row.device) == mapping.hub {
                let is_queued = term.repeats.lock().awaits_outage_check(&row.device, scope.no);
                found.stayed.extend(is_queued.then(|| row.device.clone()));
            } else if let Some(assign) = term.judge_group_row(&snapshot, scope, row) {
                repairs.push((assign, mapping.hub.is_some_and(|hub| down_hubs.contains(&hub))));
            } else {
                tally.lags |= row.state.updated() < term.recorded_at(&row.device, mapping.epoch);
            }
        }
        let (stored, _) = term.commit_rows(repairs, |(assign, _)| assign).await;
        tally.repaired += stored.len() as u64;
        tally.departed += stored.iter().filter(|(_, has_departed)| *has_departed).count() as u64;
        true
    }

    /// Like a sweep, the listing leaves most of the budget to an evacuation.
    async fn next_page<T>(
        &self,
        pages: &mut Pages<'_, T>,
        tally: &mut Tally,
    ) -> QueryResult<Option<Listing<T>>> {
        while let Err(error) = pages.gate().yield_to(MigrationSpec::is_evacuation) {
            self.term.azure.sleep(error.retry_after).await?;
        }
        let page = pages.next().await?;
        tally.pages += u64::from(page.is_some());
        Ok(page)
    }
}
