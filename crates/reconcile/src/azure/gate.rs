//! The gate that every call to DPS or a hub passes.
//!
//! It checks that the term is current, charges the budget, counts the call and backs off after throttling.

use std::time::Duration;

use berth_core::migration::{Migration, MigrationSpec};

use super::Azure;
use super::api::AzureApiFuture;
use super::errors::AzureApiError;
use crate::node::budget::{
    BudgetError, BudgetKey, Budgets, Rate, ReportRank, Reporter, millis, report_share, stamp_share,
};
use crate::outcome::{FailureCause, QueryError, QueryResult};

/// The cost of reading a registration: its record and, if none exists, the enrollment. Both are charged up front.
/// Otherwise a tight budget could be spent on repeating the first read.
pub const DPS_OPERATIONS: u64 = 2;
/// Retry delay after a failed call, and the time for which the failure is cached.
const FAILURE_DELAY: Duration = Duration::from_secs(5);
/// Maximum wait for spare budget. At the smallest DPS budget of 1%, two operations take twelve seconds.
const SPARE_WAIT_MAX: Duration = Duration::from_secs(15);
/// Interval at which a wait for budget checks the term.
const WAIT_STEP: Duration = Duration::from_secs(1);

/// Beside an evacuation, sweeps and the checks of placements get one in this many operations.
const SWEEPS_ONE_IN: u64 = 10;

/// How a call competes for its budget.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Priority {
    /// The call fails at once if the budget is spent.
    Immediate,
    /// Like `Immediate`, within the share of reports.
    Report(ReportRank),
    /// Like `Immediate`, within the share of read-through.
    ReadThrough(Reporter),
    /// Like `ReadThrough`, but the call first takes budget that no other work wants.
    Lookup,
    /// The call may use the reserve for reports, and waits for up to 15 seconds.
    Urgent,
    /// The call leaves the reserve for reports, and waits for up to 15 seconds.
    Spare,
    /// Like `Spare`, and leaves room for a second call that must follow at once.
    SparePair,
    /// Like `Spare`, but the wait ends only with the term. A page is retried for up to an hour.
    Patient,
    /// Like `Immediate`, but a page is retried a few times. Reports may depend on the listing.
    Scan,
    /// The caller has charged the call as a part of this operation, and counts its success.
    PartOf(&'static str),
    /// The caller has charged the call, or its quota has no budget here.
    Charged,
}

/// One budget of a DPS instance or a hub. Only this module can send a call through it.
pub struct Gate<'a> {
    pub(super) azure: &'a Azure,
    /// The name of the scope or hub.
    pub name: &'a str,
    /// The buckets to charge. The first is the quota that Azure throttles.
    rates: Vec<Rate>,
}

impl<'a> Gate<'a> {
    pub fn new(azure: &'a Azure, name: &'a str, rate: Rate) -> Self {
        Self { azure, name, rates: vec![rate] }
    }

    /// Adds a bucket that each call is also charged to.
    pub fn with_rate(mut self, rate: Option<Rate>) -> Self {
        self.rates.extend(rate);
        self
    }

    /// Charges one operation and makes the call. `operation` is its metric label.
    pub(super) async fn call<'f, T>(
        &self,
        operation: &'static str,
        priority: Priority,
        call: impl FnOnce() -> AzureApiFuture<'f, T>,
    ) -> QueryResult<T> {
        self.acquire(operation, 1, priority).await?;
        match priority {
            Priority::PartOf(whole) => self.send_part(whole, call()).await,
            _ => self.send(operation, call()).await,
        }
    }

    /// Waits as long as `priority` allows, and charges `count` operations.
    pub(crate) async fn acquire(
        &self,
        operation: &'static str,
        count: u64,
        priority: Priority,
    ) -> QueryResult<()> {
        let clock = &self.azure.node.clock;
        let deadline_ms = clock.now_ms().saturating_add(millis(SPARE_WAIT_MAX));
        loop {
            match priority {
                Priority::PartOf(_) | Priority::Charged => return Ok(()),
                Priority::Spare => self.wait_for_spare(count).await?,
                Priority::SparePair => self.wait_for_spare(count + 1).await?,
                Priority::Patient => self.wait_for_spare_within(count, Duration::MAX).await?,
                _ => {}
            }
            let result = self.with_budgets(|budgets, now_ms| budgets.take(&self.rates, count, now_ms))?;
            let Err(error) = result else { return self.record_charge(operation, result) };
            let may_wait = self.with_budgets(|budgets, now_ms| match priority {
                Priority::Patient => true,
                Priority::Urgent => now_ms + millis(error.wait()) < deadline_ms,
                // The buckets of a new leader start empty.
                _ => budgets.is_warming_up(error, now_ms),
            })?;
            if !may_wait {
                return Err(self.refuse(operation, error));
            }
            self.azure.sleep(error.wait()).await?;
        }
    }

    /// Adds the shares of a report that goes first. Fails if the report cannot be charged now.
    pub(super) fn with_report_share(
        mut self,
        operation: &'static str,
        count: u64,
        priority: Priority,
    ) -> QueryResult<Self> {
        let Priority::Report(rank) = priority else { return Ok(self) };
        let result =
            self.with_budgets(|budgets, now_ms| budgets.admit_report(self.rates[0], rank, count, now_ms))?;
        self.rates.extend(result.map_err(|error| self.refuse(operation, error))?);
        Ok(self)
    }

    /// Adds a share that all stamps use. Fails if `reporter` cannot be charged to it now.
    pub(super) fn with_share(
        mut self,
        operation: &'static str,
        count: u64,
        share: Rate,
        reporter: Reporter,
    ) -> QueryResult<Self> {
        let shared = [self.rates[0], share];
        let result =
            self.with_budgets(|budgets, now_ms| budgets.admit_to_share(shared, reporter, count, now_ms))?;
        self.rates.push(share);
        self.rates.extend(result.map_err(|error| self.refuse(operation, error))?);
        Ok(self)
    }

    /// Starts a back-off after Azure has throttled a call of another node.
    pub(crate) fn record_throttling(&self, operation: &'static str, retry_after: Option<Duration>) {
        self.azure.node.metrics.record_azure_call(operation, "throttled");
        self.azure.access.back_off(self.rates[0].0, retry_after);
    }

    /// Makes a call that is already charged.
    pub(super) async fn send<T>(
        &self,
        operation: &'static str,
        call: AzureApiFuture<'_, T>,
    ) -> QueryResult<T> {
        self.send_part(operation, call)
            .await
            .inspect(|_| self.azure.node.metrics.record_azure_call(operation, "ok"))
    }

    /// Like [`Self::send`], but counts only a failure. Several calls can thus count as one operation.
    async fn send_part<T>(&self, operation: &'static str, call: AzureApiFuture<'_, T>) -> QueryResult<T> {
        let key = self.rates[0].0;
        // The term may have ended, or a back-off begun, since the charge.
        if let Some(wait) = self.with_budgets(|budgets, now_ms| budgets.throttled_for(key, now_ms))? {
            return Err(self.budget_error(BudgetError::Throttled(key, wait)));
        }
        let clock = &self.azure.node.clock;
        let started_at = clock.monotonic();
        let result = call.await;
        if let Some(scope) = key.scope() {
            self.azure.dps_failures.record(scope, result.as_ref().err(), started_at..clock.monotonic());
        }
        let error = match result {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        self.azure.node.metrics.record_azure_call(operation, error.metric_label());
        let (cause, retry_after) = match &error {
            AzureApiError::Fenced(error) => return Err((*error).into()),
            AzureApiError::Throttled { retry_after, .. } => {
                let wait = self.azure.access.back_off(key, *retry_after);
                // Fails if the term has ended.
                self.with_budgets(|_, _| ())?;
                (FailureCause::Throttled { scope: None }, wait)
            }
            AzureApiError::Unavailable(_) => (FailureCause::Unavailable, FAILURE_DELAY),
            AzureApiError::InvalidResponse(_) => (FailureCause::InvalidResponse, FAILURE_DELAY),
            AzureApiError::Undelivered(_) => (FailureCause::Undelivered, FAILURE_DELAY),
            AzureApiError::MethodRejected(_) => (FailureCause::MethodRejected, FAILURE_DELAY),
            AzureApiError::DeviceOffline => (FailureCause::DeviceOffline, FAILURE_DELAY),
            AzureApiError::DeviceSilent => (FailureCause::DeviceSilent, FAILURE_DELAY),
            AzureApiError::HubRefused(refusal, _) => (FailureCause::HubRefused(*refusal), FAILURE_DELAY),
            AzureApiError::NoAccess(_) if key.scope().is_some() => (FailureCause::NoDpsAccess, FAILURE_DELAY),
            AzureApiError::NoAccess(_) => (FailureCause::NoHubAccess, FAILURE_DELAY),
        };
        if !self.is_for_nudges()
            && let Some(omitted) = self.azure.warnings.admit(error.metric_label())
        {
            let omitted = (omitted > 0).then_some(omitted);
            tracing::warn!(operation, place = self.name, trouble = %error, omitted, "Azure call failed");
        }
        Err(QueryError { is_from_azure: true, ..QueryError::new(cause, error, retry_after) })
    }

    /// Charges `count` operations to all buckets, or to none.
    pub(crate) fn charge(&self, operation: &'static str, count: u64) -> QueryResult<()> {
        let result = self.with_budgets(|budgets, now_ms| budgets.take(&self.rates, count, now_ms))?;
        self.record_charge(operation, result)
    }

    fn record_charge(&self, operation: &'static str, result: Result<u64, BudgetError>) -> QueryResult<()> {
        let remaining = result.map_err(|error| self.refuse(operation, error))?;
        if !self.is_for_nudges() {
            self.azure.node.metrics.set_budget_left(self.name, remaining);
        }
        Ok(())
    }

    /// Fails as a call at [`Priority::Immediate`] would, but charges nothing.
    pub fn check(&self, operation: &'static str, count: u64) -> QueryResult<()> {
        let refusal = self.with_budgets(|budgets, now_ms| {
            budgets.refusal(&self.rates, count, now_ms).filter(|error| !budgets.is_warming_up(*error, now_ms))
        })?;
        refusal.map_or(Ok(()), |error| Err(self.refuse(operation, error)))
    }

    /// Charges one operation that a device or a later call will perform. It does not appear in the metrics.
    pub fn reserve(&self) -> QueryResult<()> {
        let result = self.with_budgets(|budgets, now_ms| budgets.take(&self.rates, 1, now_ms))?;
        result.map(drop).map_err(|error| self.budget_error(error))
    }

    /// Returns one unused operation.
    pub(crate) fn refund(&self) {
        let _ = self.with_budgets(|budgets, _| budgets.refund(&self.rates));
    }

    /// Returns the time until `count` operations are available on top of the reserve for reports, or `None` if they
    /// are available now.
    pub fn time_until_spare(&self, count: u64) -> QueryResult<Option<Duration>> {
        self.with_budgets(|budgets, now_ms| {
            let others = budgets.refusal(&self.rates[1..], count, now_ms).map(|error| error.wait());
            budgets.spare(self.rates[0], count, now_ms).err().max(others)
        })
    }

    /// Returns true if a report could be paid from the budget that nothing else uses.
    pub(crate) fn has_leftover(&self, count: u64) -> bool {
        let admit = |budgets: &mut Budgets, now_ms| {
            budgets.admit_report(self.rates[0], ReportRank::Last, count, now_ms)
        };
        matches!(self.with_budgets(admit), Ok(Ok(_)))
    }

    /// See [`Budgets::has_surplus`].
    pub(super) fn has_surplus(&self, count: u64) -> bool {
        self.with_budgets(|budgets, now_ms| budgets.has_surplus(self.rates[0], count, now_ms)) == Ok(true)
    }

    /// Returns true if half of the reports' share would remain after `count` operations. For a stamp, only its own part counts.
    pub(crate) fn has_spare_report_share(&self, reporter: Reporter, count: u64) -> bool {
        let Some(share) = report_share(self.rates[0]) else { return false };
        let share = stamp_share(share, reporter).unwrap_or(share);
        self.with_budgets(|budgets, now_ms| budgets.spare(share, count, now_ms)) == Ok(Ok(()))
    }

    /// Returns true if this is a DPS instance whose last call has failed.
    pub(crate) fn is_failing_dps(&self) -> bool {
        self.rates[0].0.scope().is_some_and(|scope| self.azure.dps_failures.of(scope).is_some())
    }

    /// Returns true if less than one second of the budget is spare.
    pub fn is_nearly_spent(&self) -> bool {
        let (_, per_minute) = self.rates[0];
        matches!(self.time_until_spare(per_minute.div_ceil(60)), Ok(Some(_)))
    }

    /// Waits until the budget is not nearly spent, so that the caller goes after every move. Returns false at the
    /// monotonic `deadline`.
    pub async fn wait_behind_moves(&self, deadline: Duration) -> bool {
        let clock = &self.azure.node.clock;
        let (_, per_minute) = self.rates[0];
        let half_operation = Duration::from_millis(30_000_u64.div_ceil(per_minute.max(1))).min(WAIT_STEP);
        while clock.monotonic() < deadline {
            // The caller is charged later. Without a pause, all its concurrent tasks would start on the same spare operations.
            if !self.has_leftover(1) {
                clock.sleep(half_operation).await;
            }
            if !self.is_nearly_spent() {
                return true;
            }
        }
        false
    }

    /// Keeps background work to a small share of a DPS budget that these moves may need. Fails if that share is spent.
    pub(crate) fn yield_to(&self, moves: impl Fn(&MigrationSpec) -> bool) -> QueryResult<()> {
        let (key, per_minute) = self.rates[0];
        let Some(scope) = key.scope() else { return Ok(()) };
        let is_urgent =
            |migration: &Migration| moves(&migration.spec) && !migration.pending_hubs().is_empty();
        if !self.azure.node.directory.newest().migrations().open().any(is_urgent) || !self.is_nearly_spent() {
            return Ok(());
        }
        Self::new(self.azure, self.name, (BudgetKey::Sweeps(scope), per_minute.div_ceil(SWEEPS_ONE_IN)))
            .reserve()
    }

    /// Waits for spare budget, without charging it. Fails if the wait would exceed 15 seconds.
    ///
    /// Background work calls this before it starts a query that reports can join, so that they do not share the wait.
    pub async fn wait_for_spare(&self, count: u64) -> QueryResult<()> {
        self.wait_for_spare_within(count, SPARE_WAIT_MAX).await
    }

    pub(crate) async fn wait_for_spare_within(&self, count: u64, limit: Duration) -> QueryResult<()> {
        let clock = &self.azure.node.clock;
        let deadline_ms = clock.now_ms().saturating_add(millis(limit));
        while let Some(wait) = self.time_until_spare(count)? {
            if clock.now_ms().saturating_add(millis(wait)) > deadline_ms {
                return Err(QueryError::new(FailureCause::Unavailable, "the budget is spent", wait));
            }
            clock.sleep(wait.min(WAIT_STEP)).await;
        }
        Ok(())
    }

    pub(super) fn status(&self, share_percent: u8) -> BudgetStatus {
        let (key, per_minute) = self.rates[0];
        let (available, throttled_until_ms) =
            self.azure.access.with_budgets(|budgets, now_ms| budgets.left(key, per_minute, now_ms));
        BudgetStatus { share_percent, per_minute, available, throttled_until_ms, read_through_per_minute: 0 }
    }

    /// Fails if the term has ended.
    fn with_budgets<T>(&self, access: impl FnOnce(&mut Budgets, u64) -> T) -> QueryResult<T> {
        if !self.azure.is_current() {
            return Err(QueryError::superseded());
        }
        Ok(self.azure.access.with_budgets(access))
    }

    /// Nudges of offline devices fail routinely, and their quotas have no gauge.
    fn is_for_nudges(&self) -> bool {
        matches!(self.rates[0].0, BudgetKey::HubMethods(_) | BudgetKey::HubTwins(_))
    }

    fn refuse(&self, operation: &'static str, error: BudgetError) -> QueryError {
        self.azure.node.metrics.record_azure_call(operation, "over_budget");
        self.budget_error(error)
    }

    fn budget_error(&self, error: BudgetError) -> QueryError {
        let name = self.name;
        match error {
            BudgetError::Throttled(key, wait) => QueryError::new(
                FailureCause::Throttled { scope: key.scope() },
                format_args!("{name} is throttling requests"),
                wait,
            ),
            BudgetError::Spent(key, wait) => {
                let per_minute = self.rates.iter().find(|rate| rate.0 == key).map_or(0, |rate| rate.1);
                let cause =
                    FailureCause::BudgetSpent { service: name.to_owned(), per_minute, scope: key.scope() };
                QueryError::new(cause, format_args!("the budget of {name} is spent"), wait)
            }
        }
    }
}

/// The budget of one DPS instance or hub.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BudgetStatus {
    /// Berth's share of the Azure quota.
    pub share_percent: u8,
    /// That share in operations per minute.
    pub per_minute: u64,
    /// Operations available now.
    pub available: u64,
    /// Unix time at which the back-off ends, if Azure has throttled Berth.
    pub throttled_until_ms: Option<u64>,
    /// The part of the budget that read-through may use. Zero for a hub.
    pub read_through_per_minute: u64,
}
