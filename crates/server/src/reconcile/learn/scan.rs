//! On-demand scans of a scope's individual enrollments. All callers share one scan per scope.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use berth_core::{Mapping, Origin, Revision, Scope, ScopeNo};
use berth_store::machine::Snapshot;
use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::{EnrollmentPass, feature_level};
use crate::reconcile::ask::NoAnswer;
use crate::reconcile::budget::BudgetKey;
use crate::reconcile::listing::PAGES_MAX;
use crate::reconcile::{
    Cause, Cursor, EnrollmentRow, Finding, Found, Inner, Listing, RETRY_DELAY, Reconciler, millis,
};

/// How long after the start of a scan callers wait for it. The scan continues without them.
const WAIT_MAX: Duration = Duration::from_secs(3);
/// Repeated scans use at most one in this many operations of the scope's budget.
const BUDGET_DIVISOR: u64 = 10;
/// Minimum time for which a scan counts as recent, in milliseconds per page.
const RECENT_MS_MIN: u64 = 1_000;
/// Maximum attempts to read one page.
const ATTEMPTS_MAX: u32 = 8;

/// How old a completed scan may be.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::reconcile) enum ScanFreshness {
    /// Any scan of the leader's term is enough.
    ThisTerm,
    /// The scope has had the same number of devices since the scan, or the scan is recent.
    SameSize,
    /// The budget does not allow another scan yet.
    Recent,
}

/// The size of a pass, and the state of the directory when it began.
#[derive(Clone, Copy)]
pub(super) struct Coverage {
    pub(super) pages: u64,
    revision: Revision,
    devices: u64,
    feature_level: u32,
}

impl Coverage {
    pub(super) fn new(snapshot: &Snapshot, scope: ScopeNo) -> Self {
        let (revision, devices) = (snapshot.revision(), snapshot.scope_devices(scope));
        Self { pages: 0, revision, devices, feature_level: feature_level(snapshot) }
    }

    /// Returns false if the device was imported later. A device's first epoch is the revision that created it.
    fn includes(&self, mapping: Option<&Mapping>) -> bool {
        mapping.is_none_or(|mapping| mapping.origin != Origin::Imported || mapping.epoch.0 <= self.revision.0)
    }
}

/// Scan state by scope.
pub(in crate::reconcile) type Scans = BTreeMap<ScopeNo, ScanState>;

/// The deadline for callers, and a channel that closes when the scan ends.
type Running = (Instant, watch::Receiver<()>);

#[derive(Default)]
pub(in crate::reconcile) struct ScanState {
    /// The last complete pass and its end time.
    pub(super) completed: Option<(Coverage, u64)>,
    /// The error and end time of the last scan, if it failed.
    failed: Option<(Found, u64)>,
    running: Option<Running>,
}

impl Reconciler {
    /// Learns the registration IDs of new devices before a migration is planned or created. Waits at most 3 s.
    pub async fn learn_registrations(&self) {
        let Some(term) = self.inner.leading_term() else { return };
        let scopes = populated_scopes(&self.inner.directory.newest());
        let mut scans = Vec::new();
        for scope in &scopes {
            scans.push(self.inner.await_scan(term, scope, ScanFreshness::SameSize, None));
        }
        join_all(scans).await;
    }
}

impl Inner {
    /// Starts scans while an open migration may have members without a registration ID. The driver skips such members.
    pub(in crate::reconcile) fn scan_for_migrations(self: &Arc<Self>, term: u64) {
        let snapshot = self.directory.newest();
        if snapshot.migrations().open().any(|migration| migration.head.without_lever > 0) {
            for scope in populated_scopes(&snapshot) {
                self.start_scan(term, &scope, ScanFreshness::SameSize, None);
            }
        }
    }

    /// Waits for a scan that includes `mapping`. An older scan is accepted if the new one is slow or fails.
    pub(super) async fn await_scan(
        self: &Arc<Self>,
        term: u64,
        scope: &Scope,
        freshness: ScanFreshness,
        mapping: Option<&Mapping>,
    ) -> Result<(), Found> {
        if let Some((deadline, mut ended)) = self.start_scan(term, scope, freshness, mapping) {
            let _permit = self.waiting.try_acquire().map_err(|_| Found::crowded())?;
            let _ = timeout_at(deadline, ended.changed()).await;
        }
        let result = self.with_term(term, |state| {
            let scan = state.scans.entry(scope.no).or_default();
            match &scan.failed {
                _ if scan.completed.is_some_and(|(coverage, _)| coverage.includes(mapping)) => Ok(()),
                // If DPS does not let Berth list enrollments, the guess is the best ID available.
                Some((error, _)) if is_permanent(error) => Ok(()),
                Some((error, _)) => Err(error.clone()),
                None => {
                    let problem =
                        format!("the leader is still reading the registration IDs of scope `{}`", scope.name);
                    Err(Found::not_verified(problem, RETRY_DELAY))
                }
            }
        });
        result.unwrap_or_else(|| Err(Found::superseded()))
    }

    /// Starts or joins a scan. Returns `None` if none is needed, or if the last one has just failed.
    fn start_scan(
        self: &Arc<Self>,
        term: u64,
        scope: &Scope,
        freshness: ScanFreshness,
        mapping: Option<&Mapping>,
    ) -> Option<Running> {
        let (now, now_ms) = (Coverage::new(&self.directory.newest(), scope.no), self.clock.now_ms());
        let page_ms = (BUDGET_DIVISOR * self.operation_ms(scope)).max(RECENT_MS_MIN);
        let is_enough = |(last, ended_ms): (Coverage, u64)| {
            let is_fresh = now_ms.abs_diff(ended_ms) < last.pages * page_ms
                || freshness == ScanFreshness::ThisTerm
                || freshness == ScanFreshness::SameSize && last.devices == now.devices;
            is_fresh && last.includes(mapping) && last.feature_level == now.feature_level
        };
        let backs_off =
            |(error, ended_ms): &(Found, u64)| now_ms.abs_diff(*ended_ms) < millis(error.again_after);
        let mut started = None;
        let running = self.with_term(term, |state| {
            let scan = state.scans.entry(scope.no).or_default();
            if scan.completed.is_some_and(is_enough) || scan.failed.as_ref().is_some_and(backs_off) {
                return None;
            }
            if scan.running.is_none() {
                let (sender, receiver) = watch::channel(());
                (scan.running, scan.failed) = (Some((Instant::now() + WAIT_MAX, receiver)), None);
                started = Some(sender);
            }
            scan.running.clone()
        })?;
        if let Some(sender) = started {
            let (inner, scope) = (Arc::clone(self), scope.clone());
            self.spawn(async move {
                let failed = inner.scan(term, &scope).await.err().map(|error| (error, inner.clock.now_ms()));
                inner.with_term(term, |state| {
                    let scan = state.scans.entry(scope.no).or_default();
                    (scan.running, scan.failed) = (None, failed);
                });
                drop(sender);
            });
        }
        running
    }

    async fn scan(&self, term: u64, scope: &Scope) -> Result<(), Found> {
        let (mut pass, mut cursor) = (EnrollmentPass::new(self, term, scope), None);
        for _ in 0..PAGES_MAX {
            let page = self.scan_page(term, scope, cursor.as_ref()).await?;
            pass.add_page(page.rows.iter().map(EnrollmentRow::ids).collect()).await?;
            cursor = page.next;
            if cursor.is_none() {
                pass.finish();
                return Ok(());
            }
            // Reports may depend on this scan, so it slows to half the budget instead of yielding to them.
            let now_ms = self.clock.now_ms();
            if self.with_term(term, |state| state.budgets.spare(self.at(scope), 1, now_ms)) != Some(Ok(())) {
                self.clock.sleep(Duration::from_millis(2 * self.operation_ms(scope))).await;
            }
        }
        let problem = format!("scope `{}` has more than {PAGES_MAX} pages of enrollments", scope.name);
        let pause = Duration::from_millis(u64::from(PAGES_MAX) * RECENT_MS_MIN);
        Err(Found::not_verified(problem, pause).because(Cause::Nonsense))
    }

    async fn scan_page(
        &self,
        term: u64,
        scope: &Scope,
        cursor: Option<&Cursor>,
    ) -> Result<Listing<EnrollmentRow>, Found> {
        let (name, operation, mut attempts) = (scope.name.as_str(), "query enrollments", 0);
        loop {
            attempts += 1;
            let page = async {
                self.take_leave(term, &[self.at(scope)], 1, name, operation)?;
                let call = self.authority.enrollments(scope, cursor);
                self.send(term, (BudgetKey::Scope(scope.no), name), operation, call).await
            };
            let error = match page.await {
                Ok(page) => return Ok(page),
                Err(NoAnswer::NotAsked(error)) => error,
                // A failure on the first page loses no progress, so callers get it at once.
                Err(NoAnswer::Trouble(error)) if cursor.is_some() => error,
                Err(error) => return Err(error.told().0),
            };
            if attempts == ATTEMPTS_MAX || error.finding == Finding::Superseded {
                return Err(error);
            }
            self.clock.sleep(error.again_after).await;
        }
    }

    /// Returns the time in which the scope's budget gains one operation.
    fn operation_ms(&self, scope: &Scope) -> u64 {
        60_000u64.div_ceil(self.quotas.scope_rate(scope).max(1))
    }
}

fn is_permanent(error: &Found) -> bool {
    matches!(error.finding, Finding::NotVerified { cause: Cause::NoAccess | Cause::Nonsense, .. })
}

/// Returns the scopes that have devices and a DPS host.
fn populated_scopes(snapshot: &Snapshot) -> Vec<Scope> {
    let served = snapshot.topology().scopes().filter(|scope| !scope.service_host.is_empty());
    served.filter(|scope| snapshot.scope_devices(scope.no) > 0).cloned().collect()
}
