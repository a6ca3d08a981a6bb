//! On-demand scans of a scope's individual enrollments. All callers share one scan per scope.

use std::sync::Arc;
use std::time::Duration;

use berth_core::{Mapping, Scope, ScopeNo};
use berth_store::machine::Snapshot;
use futures_util::future::{BoxFuture, join_all};
use tokio::sync::watch;

use super::coverage::{RunningScan, ScanCoverage};
use super::pass::EnrollmentPass;
use super::{DeviceQuery, RegistrationIds};
use crate::azure::gate::Priority;
use crate::azure::listing::{EnrollmentRow, PAGES_MAX};
use crate::node::budget::millis;
use crate::outcome::{QueryError, QueryResult};
use crate::term::enrolled_ids::EnrolledIds;

/// How long after the start of a scan callers wait for it. The scan continues without them.
const WAIT_MAX: Duration = Duration::from_secs(3);
/// How much longer a revocation waits, so that one call is enough for a small scope.
const LONGER_WAIT: Duration = Duration::from_secs(12);
/// A scope is large if its scan needs more pages than this, or more than [`SMALL_SCAN_MS`] of its budget.
const SMALL_PAGES_MAX: u64 = 50;
const SMALL_SCAN_MS: u64 = 5_000;
/// Repeated scans use at most one in this many operations of the scope's budget.
const BUDGET_DIVISOR: u64 = 10;
/// Minimum time for which a scan counts as recent, in milliseconds per page.
const RECENT_MS_MIN: u64 = 1_000;
/// For this long after a scan, a device that it lacks counts as a member of a group.
const ENROLLED_TTL_MS: u64 = 5 * 60_000;

/// How old a completed scan may be.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ScanFreshness {
    /// Any scan of the leader's term is enough.
    ThisTerm,
    /// The scope has had the same number of devices since the scan, or the scan is recent.
    SameSize,
    /// The budget does not allow another scan yet.
    Recent,
    /// No completed scan is enough.
    New,
}

impl RegistrationIds {
    /// Learns the registration IDs of new devices before a migration is planned or created. Waits at most 3 s.
    pub fn learn_registrations(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let scopes = populated_scopes(&self.term.directory.newest());
            let mut scans = Vec::new();
            for scope in &scopes {
                scans.push(self.await_scan(scope, ScanFreshness::SameSize, None));
            }
            join_all(scans).await;
        })
    }

    /// Starts scans while an open migration may have members without a registration ID. The driver skips such members.
    pub(crate) fn scan_for_migrations(&self) {
        let snapshot = self.term.directory.newest();
        if snapshot.migrations().open().any(|migration| migration.head.without_lever > 0) {
            for scope in populated_scopes(&snapshot) {
                self.start_scan(&scope, ScanFreshness::SameSize, None);
            }
        }
    }

    /// Returns true if a recent scan shows that the device has no individual enrollment.
    pub fn is_unenrolled(&self, query: &DeviceQuery) -> bool {
        self.recent_scan(query)
            .is_some_and(|ids| ids.lacks(query.device.as_str()) && ids.lacks(query.registration.as_str()))
    }

    /// Starts a scan after a device had no enrollment, so that the other members of its group need no read.
    pub fn scan_for_groups(&self, query: &DeviceQuery) {
        if self.recent_scan(query).is_none() {
            self.start_scan(&query.scope, ScanFreshness::Recent, None);
        }
    }

    /// Returns `None` if no recent scan covers the device.
    fn recent_scan(&self, query: &DeviceQuery) -> Option<Arc<EnrolledIds>> {
        let scanned_ms = self.scans.lock().get(&query.scope.no)?.scanned_ms?;
        let is_recent = self.term.clock.now_ms().abs_diff(scanned_ms) < ENROLLED_TTL_MS;
        self.term.enrolled(query.scope.no).filter(|ids| is_recent && ids.covers(&query.mapping))
    }

    /// Waits for a scan that includes `mapping`. An older scan is accepted if the new one is slow or fails.
    pub(crate) async fn await_scan(
        &self,
        scope: &Scope,
        freshness: ScanFreshness,
        mapping: Option<&Mapping>,
    ) -> QueryResult<()> {
        if let Some((deadline, mut ended)) = self.start_scan(scope, freshness, mapping) {
            let _permit = self.term.waiting.try_acquire().map_err(|_| QueryError::overloaded())?;
            let _ = self.term.clock.timeout_at(deadline, ended.changed()).await;
        }
        let mut scans = self.scans.lock();
        let scan = scans.entry(scope.no).or_default();
        match &scan.failed {
            _ if scan.completed.is_some_and(|(coverage, _)| coverage.includes(mapping)) => Ok(()),
            // If DPS does not let Berth list enrollments, the guess is the best ID available.
            Some((error, _)) if error.cause.is_closed_listing() => Ok(()),
            // The scan has its own back-off, so callers must not cache its error per device.
            Some((error, _)) => Err(QueryError { is_from_azure: false, ..error.clone() }),
            None => {
                let problem =
                    format!("the leader is still reading the registration IDs of scope `{}`", scope.name);
                Err(QueryError::temporary(problem))
            }
        }
    }

    pub(crate) fn start_listing(&self, scope: &Scope) {
        self.start_scan(scope, ScanFreshness::New, None);
    }

    /// Waits for a listing that began at or after the monotonic time `since`. Returns false if it takes longer.
    pub(crate) async fn await_listing_since(&self, scope: &Scope, since: Duration) -> QueryResult<bool> {
        let is_listed = || self.term.enrolled(scope.no).is_some_and(|ids| ids.started >= since);
        // The scan that runs now may have begun too early.
        for _ in 0..2 {
            if is_listed() {
                return Ok(true);
            }
            if let Some((deadline, mut ended)) = self.start_scan(scope, ScanFreshness::New, None)
                && self.term.clock.timeout_at(deadline + LONGER_WAIT, ended.changed()).await.is_err()
            {
                return Ok(false);
            }
            if let Some((error, _)) = self.scans.lock().get(&scope.no).and_then(|scan| scan.failed.clone()) {
                return Err(error);
            }
        }
        Ok(is_listed())
    }

    pub(crate) fn is_large(&self, scope: &Scope) -> bool {
        self.last_pages(scope) > (SMALL_SCAN_MS / self.operation_ms(scope)).clamp(1, SMALL_PAGES_MAX)
    }

    /// Returns the time for which the budget allows no further scan.
    pub(crate) fn recent_for(&self, scope: &Scope) -> Duration {
        Duration::from_millis(self.last_pages(scope) * self.recent_ms_per_page(scope))
    }

    fn last_pages(&self, scope: &Scope) -> u64 {
        let last = self.scans.lock().get(&scope.no).and_then(|scan| scan.completed);
        last.map_or(0, |(coverage, _)| coverage.pages)
    }

    fn recent_ms_per_page(&self, scope: &Scope) -> u64 {
        (BUDGET_DIVISOR * self.operation_ms(scope)).max(RECENT_MS_MIN)
    }

    /// Starts or joins a scan. Returns `None` if none is needed, or if the last one has just failed.
    fn start_scan(
        &self,
        scope: &Scope,
        freshness: ScanFreshness,
        mapping: Option<&Mapping>,
    ) -> Option<RunningScan> {
        let (now, now_ms) =
            (ScanCoverage::new(&self.term.directory.newest(), scope.no), self.term.clock.now_ms());
        let page_ms = self.recent_ms_per_page(scope);
        let is_enough = |(last, ended_ms): (ScanCoverage, u64)| {
            let is_fresh = now_ms.abs_diff(ended_ms) < last.pages * page_ms
                || freshness == ScanFreshness::ThisTerm
                || freshness == ScanFreshness::SameSize && last.devices == now.devices;
            freshness != ScanFreshness::New && is_fresh && last.includes(mapping)
        };
        let backs_off =
            |(error, ended_ms): &(QueryError, u64)| now_ms.abs_diff(*ended_ms) < millis(error.retry_after);
        let mut started = None;
        let running = {
            let mut scans = self.scans.lock();
            let scan = scans.entry(scope.no).or_default();
            if scan.completed.is_some_and(is_enough) || scan.failed.as_ref().is_some_and(backs_off) {
                return None;
            }
            if scan.running.is_none() {
                let (sender, receiver) = watch::channel(());
                (scan.running, scan.failed) = (Some((self.term.clock.instant() + WAIT_MAX, receiver)), None);
                started = Some(sender);
            }
            scan.running.clone()
        };
        if let Some(sender) = started {
            let ids = self.clone();
            let no = scope.no;
            let clean_up =
                move || ids.end_scan(no, Err(QueryError::temporary("the scan of enrollments panicked")));
            let ids = self.clone();
            let scope = scope.clone();
            let scan = async move {
                ids.end_scan(no, ids.scan(&scope).await);
                drop(sender);
            };
            self.term.spawn_with_cleanup("enrollment-scan", scan, clean_up);
        }
        running
    }

    fn end_scan(&self, scope: ScopeNo, result: QueryResult<()>) {
        let mut scans = self.scans.lock();
        let scan = scans.entry(scope).or_default();
        scan.running = None;
        scan.failed = result.err().map(|error| (error, self.term.clock.now_ms()));
    }

    async fn scan(&self, scope: &Scope) -> QueryResult<()> {
        let mut pass = EnrollmentPass::new(self, scope);
        let mut enrolled = EnrolledIds::new(&self.term);
        let mut pages = self.term.azure.list_enrollments(scope, Priority::Scan).at_most_pages(PAGES_MAX);
        while let Some(page) = pages.next().await? {
            enrolled.add_page(&page);
            pass.add_page(page.rows.iter().map(EnrollmentRow::ids).collect()).await?;
            // Reports may depend on this scan, so it slows to half the budget instead of yielding to them.
            if page.next.is_some() && self.term.azure.dps_gate(scope).time_until_spare(1) != Ok(None) {
                self.term.clock.sleep(Duration::from_millis(2 * self.operation_ms(scope))).await;
            }
        }
        pass.finish();
        self.term.set_enrolled(scope.no, enrolled);
        self.scans.lock().entry(scope.no).or_default().scanned_ms = Some(self.term.clock.now_ms());
        Ok(())
    }

    /// Returns the time in which the scope's budget gains one operation.
    fn operation_ms(&self, scope: &Scope) -> u64 {
        60_000u64.div_ceil(self.term.quotas.scope_rate(scope).max(1))
    }
}

/// Returns the scopes that have devices and a DPS host.
fn populated_scopes(snapshot: &Snapshot) -> Vec<Scope> {
    let served = snapshot.topology().scopes().filter(|scope| scope.has_dps());
    served.filter(|scope| snapshot.scope_devices(scope.no) > 0).cloned().collect()
}
