//! Lists a scope's groups when that costs no more than its backlog, and repairs the mappings from the rows.
//!
//! An operator can point a whole group at another hub. One page then shows 100 moves for the price of one read. This is no
//! sweep: it verifies no suspect, lists no drift and concludes nothing from a missing row.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use berth_core::migration::MigrationSpec;
use berth_core::{Backoff, RepairRule, Scope, ScopeNo};
use parking_lot::Mutex;

use crate::azure::gate::Priority;
use crate::azure::listing::{EXPECTED_PAGE_ROWS, Listing};
use crate::azure::pages::Pages;
use crate::outcome::QueryResult;
use crate::term::Term;

/// The waits after listings that have cost more than single reads would, as when apps call many deleted devices.
const FRUITLESS_DELAYS: Backoff = Backoff::new(Duration::from_mins(10), Duration::from_hours(24));

#[derive(Clone)]
pub(super) struct GroupListings {
    term: Arc<Term>,
    scopes: Arc<Mutex<BTreeMap<ScopeNo, Schedule>>>,
}

#[derive(Default)]
struct Schedule {
    is_running: bool,
    /// The monotonic time before which no listing starts.
    not_before: Duration,
    fruitless: u32,
}

#[derive(Default)]
struct Tally {
    pages: usize,
    repaired: usize,
}

impl GroupListings {
    pub(super) fn new(term: Arc<Term>) -> Self {
        Self { term, scopes: Arc::default() }
    }

    pub(super) fn start_due(&self) {
        let snapshot = self.term.directory.newest();
        for scope in snapshot.topology().scopes().filter(|scope| scope.has_dps()) {
            let backlog = self.term.repeats.lock().backlog_in(scope.no) as u64;
            // A page costs as much as one single read, so a listing pays only if the backlog has a device for each page.
            // A scope with the rule `enforce` adopts no hub from DPS, so none of its rows could repair a mapping.
            if backlog == 0
                || scope.repair == RepairRule::Enforce
                || backlog < self.expected_pages(scope, snapshot.scope_devices(scope.no))
            {
                continue;
            }
            let mut scopes = self.scopes.lock();
            let schedule = scopes.entry(scope.no).or_default();
            if !schedule.is_running && schedule.not_before <= self.term.clock.monotonic() {
                schedule.is_running = true;
                self.term.spawn("group-listing", self.clone().run(scope.clone()));
            }
        }
    }

    /// A listing does not state its length. Until a sweep or a scan has counted the enrollments, any device may be in a
    /// group.
    fn expected_pages(&self, scope: &Scope, devices: u64) -> u64 {
        let individuals = self.term.enrolled(scope.no).map_or(0, |ids| ids.enrollments);
        let groups = self.term.group_index.settings(scope.no).map_or(1, |groups| groups.len() as u64);
        // One page lists the groups, and each group ends with a partial one.
        1 + groups + devices.saturating_sub(individuals) / EXPECTED_PAGE_ROWS
    }

    async fn run(self, scope: Scope) {
        let mut tally = Tally::default();
        let problem = self.list(&scope, &mut tally).await.err().map(|error| error.problem);
        let Tally { pages, repaired } = tally;
        tracing::info!(scope = %scope.name, pages, repaired, problem, "listed the groups for a backlog of checks");
        let mut scopes = self.scopes.lock();
        let schedule = scopes.entry(scope.no).or_default();
        *schedule = if repaired >= pages.max(1) {
            Schedule::default()
        } else {
            let not_before = self.term.clock.monotonic() + FRUITLESS_DELAYS.delay(schedule.fruitless);
            Schedule { is_running: false, not_before, fruitless: schedule.fruitless + 1 }
        };
    }

    async fn list(&self, scope: &Scope, tally: &mut Tally) -> QueryResult<()> {
        let term = &self.term;
        let mut groups = Vec::new();
        let mut pages = term.azure.list_groups(scope, Priority::Patient);
        while let Some(page) = self.next_page(&mut pages, tally).await? {
            groups.extend(page.rows);
        }
        for group in groups {
            let mut pages = term.azure.list_registrations(scope, &group.name, Priority::Patient);
            while let Some(page) = self.next_page(&mut pages, tally).await? {
                let snapshot = term.directory.newest();
                // An operator can change the scope's rule during a long listing.
                let Some(scope) = snapshot.topology().scope(scope.no) else { return Ok(()) };
                let repairs = page.rows.iter().filter_map(|row| term.judge_group_row(&snapshot, scope, row));
                let (stored, _) = term.commit_rows(repairs.collect(), |assign| assign).await;
                tally.repaired += stored.len();
            }
        }
        Ok(())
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
        tally.pages += usize::from(page.is_some());
        Ok(page)
    }
}
