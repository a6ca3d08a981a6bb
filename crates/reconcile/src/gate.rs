//! The gate that every call to DPS or a hub passes.
//!
//! It checks that the term is current, charges the budget, counts the call and backs off after throttling.

use std::time::Duration;

use berth_core::reconcile::{ObservedIdentity, ObservedRegistration, VerifyTrigger};
use berth_core::{DeviceId, Hub, RegistrationId, Scope};

use super::azure::authority::{AuthorityError, AuthorityFuture};
use super::outcome::{FailureCause, QueryError, QueryResult};
use super::reconciler::{FlightKey, Reconciler};
use super::state::budget::{BudgetError, BudgetKey, Budgets, Priority, Rate, millis, report_share};

/// The cost of reading a registration: its record and, if none exists, the enrollment. Both are charged up front.
/// Otherwise a tight budget could be spent on repeating the first read.
pub const DPS_OPERATIONS: u64 = 2;
/// Retry delay after a failed call, and the time for which the failure is cached.
const FAILURE_DELAY: Duration = Duration::from_secs(5);
/// Maximum wait for spare budget. At the smallest DPS budget of 1%, two operations take twelve seconds.
const SPARE_WAIT_MAX: Duration = Duration::from_secs(15);
/// Interval at which a wait for budget checks the term.
const WAIT_STEP: Duration = Duration::from_secs(1);

/// Access to one DPS instance or hub during one term.
pub struct AzureGate<'a> {
    reconciler: &'a Reconciler,
    term: u64,
    /// The name of the scope or hub.
    pub name: &'a str,
    /// The buckets to charge. The first is the quota that Azure throttles.
    rates: Vec<Rate>,
}

impl AzureGate<'_> {
    /// Adds a bucket that each call is also charged to.
    pub fn with_rate(mut self, rate: Option<Rate>) -> Self {
        self.rates.extend(rate);
        self
    }

    /// Charges one operation and makes the call. `operation` is its metric label.
    pub async fn call<'f, T>(
        &self,
        operation: &'static str,
        call: impl FnOnce() -> AuthorityFuture<'f, T>,
    ) -> QueryResult<T> {
        self.charge(operation, 1)?;
        self.send(operation, call()).await
    }

    /// Makes a call that is already charged.
    pub async fn send<T>(&self, operation: &'static str, call: AuthorityFuture<'_, T>) -> QueryResult<T> {
        self.send_part(operation, call)
            .await
            .inspect(|_| self.reconciler.metrics.record_azure_call(operation, "ok"))
    }

    /// Like [`Self::send`], but counts only a failure. Several calls can thus count as one operation.
    pub async fn send_part<T>(
        &self,
        operation: &'static str,
        call: AuthorityFuture<'_, T>,
    ) -> QueryResult<T> {
        let key = self.rates[0].0;
        // The term may have ended, or a back-off begun, since the charge.
        if let Some(wait) = self.with_budgets(|budgets, now_ms| budgets.throttled_for(key, now_ms))? {
            return Err(self.budget_error(BudgetError::Throttled(key, wait)));
        }
        let error = match call.await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        self.reconciler.metrics.record_azure_call(operation, error.metric_label());
        let (cause, retry_after) = match &error {
            AuthorityError::Fenced(error) => return Err((*error).into()),
            AuthorityError::Throttled { retry_after, .. } => {
                let wait = self.reconciler.back_off(key, *retry_after);
                // Fails if the term has ended.
                self.with_budgets(|_, _| ())?;
                (FailureCause::Throttled { scope: None }, wait)
            }
            AuthorityError::Unavailable(_) => (FailureCause::Unavailable, FAILURE_DELAY),
            AuthorityError::InvalidResponse(_) => (FailureCause::InvalidResponse, FAILURE_DELAY),
            AuthorityError::Undelivered(_) => (FailureCause::Undelivered, FAILURE_DELAY),
            AuthorityError::NoAccess(_) if key.scope().is_some() => {
                (FailureCause::NoDpsAccess, FAILURE_DELAY)
            }
            AuthorityError::NoAccess(_) => (FailureCause::NoHubAccess, FAILURE_DELAY),
        };
        if !self.is_for_nudges() {
            tracing::warn!(operation, place = self.name, trouble = %error, "Azure call failed");
        }
        Err(QueryError { is_from_azure: true, ..QueryError::new(cause, error, retry_after) })
    }

    /// Charges `count` operations to all buckets, or to none.
    pub fn charge(&self, operation: &'static str, count: u64) -> QueryResult<()> {
        let result = self.with_budgets(|budgets, now_ms| budgets.take(&self.rates, count, now_ms))?;
        self.record_charge(operation, result)
    }

    fn record_charge(&self, operation: &'static str, result: Result<u64, BudgetError>) -> QueryResult<()> {
        let remaining = result.map_err(|error| self.refuse(operation, error))?;
        if !self.is_for_nudges() {
            self.reconciler.metrics.set_budget_left(self.name, remaining);
        }
        Ok(())
    }

    /// Like [`Self::charge`], but waits briefly while the buckets of a new leader fill.
    async fn charge_when_filled(&self, operation: &'static str, count: u64) -> QueryResult<()> {
        loop {
            let result = self.with_budgets(|budgets, now_ms| {
                budgets
                    .take(&self.rates, count, now_ms)
                    .map_err(|error| (error, budgets.is_warming_up(error, now_ms)))
            })?;
            match result {
                Err((error, true)) => self.reconciler.clock.sleep(error.wait()).await,
                result => return self.record_charge(operation, result.map_err(|(error, _)| error)),
            }
        }
    }

    /// Charges one operation. Unlike background work, it does not leave a reserve, and waits up to [`SPARE_WAIT_MAX`].
    pub async fn charge_urgently(&self, operation: &'static str) -> QueryResult<()> {
        let deadline_ms = self.reconciler.clock.now_ms().saturating_add(millis(SPARE_WAIT_MAX));
        loop {
            match self.with_budgets(|budgets, now_ms| budgets.take(&self.rates, 1, now_ms))? {
                Err(error) if self.reconciler.clock.now_ms() + millis(error.wait()) < deadline_ms => {
                    self.reconciler.clock.sleep(error.wait()).await;
                }
                result => return self.record_charge(operation, result),
            }
        }
    }

    /// Fails as [`Self::charge_when_filled`] would, but charges nothing.
    pub fn check(&self, operation: &'static str, count: u64) -> QueryResult<()> {
        let refusal = self.with_budgets(|budgets, now_ms| {
            budgets.refusal(&self.rates, count, now_ms).filter(|error| !budgets.is_warming_up(*error, now_ms))
        })?;
        refusal.map_or(Ok(()), |error| Err(self.refuse(operation, error)))
    }

    /// Returns the priority at which a report can be charged now, which is at most `priority`. Charges nothing.
    pub fn admit_report(
        &self,
        operation: &'static str,
        count: u64,
        priority: Priority,
    ) -> QueryResult<Priority> {
        let result = self
            .with_budgets(|budgets, now_ms| budgets.admit_report(self.rates[0], priority, count, now_ms))?;
        result.map_err(|error| self.refuse(operation, error))
    }

    /// Also charges each call to the share for which reports have priority.
    fn with_report_share(self) -> Self {
        let share = report_share(self.rates[0]);
        self.with_rate(share)
    }

    /// Charges one operation that a device will perform. It does not appear in the metrics.
    pub fn reserve(&self) -> QueryResult<()> {
        let result = self.with_budgets(|budgets, now_ms| budgets.take(&self.rates, 1, now_ms))?;
        result.map(drop).map_err(|error| self.budget_error(error))
    }

    /// Returns one unused operation.
    pub fn refund(&self) {
        self.reconciler.with_term(self.term, |state| state.budgets.refund(&self.rates));
    }

    /// Returns the time until `count` operations are available on top of the reserve for reports, or `None` if they
    /// are available now.
    pub fn time_until_spare(&self, count: u64) -> QueryResult<Option<Duration>> {
        self.with_budgets(|budgets, now_ms| {
            let others = budgets.refusal(&self.rates[1..], count, now_ms).map(|error| error.wait());
            budgets.spare(self.rates[0], count, now_ms).err().max(others)
        })
    }

    /// Returns true if less than one second of the budget is spare.
    pub fn is_nearly_spent(&self) -> bool {
        let (_, per_minute) = self.rates[0];
        matches!(self.time_until_spare(per_minute.div_ceil(60)), Ok(Some(_)))
    }

    /// Waits for spare budget, without charging it. Fails if the wait would exceed [`SPARE_WAIT_MAX`].
    pub async fn wait_for_spare(&self, count: u64) -> QueryResult<()> {
        let clock = &self.reconciler.clock;
        let deadline_ms = clock.now_ms().saturating_add(millis(SPARE_WAIT_MAX));
        while let Some(wait) = self.time_until_spare(count)? {
            if clock.now_ms().saturating_add(millis(wait)) > deadline_ms {
                return Err(QueryError::new(FailureCause::Unavailable, "the budget is spent", wait));
            }
            clock.sleep(wait.min(WAIT_STEP)).await;
        }
        Ok(())
    }

    fn with_budgets<T>(&self, access: impl FnOnce(&mut Budgets, u64) -> T) -> QueryResult<T> {
        let now_ms = self.reconciler.clock.now_ms();
        let term = self.reconciler.leading_term().filter(|term| *term == self.term);
        term.and_then(|term| self.reconciler.with_term(term, |state| access(&mut state.budgets, now_ms)))
            .ok_or_else(QueryError::superseded)
    }

    /// Nudges of offline devices fail routinely, and their quotas have no gauge.
    fn is_for_nudges(&self) -> bool {
        matches!(self.rates[0].0, BudgetKey::HubMethods(_) | BudgetKey::HubTwins(_))
    }

    fn refuse(&self, operation: &'static str, error: BudgetError) -> QueryError {
        self.reconciler.metrics.record_azure_call(operation, "over_budget");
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

impl Reconciler {
    pub(super) fn gate<'a>(&'a self, term: u64, name: &'a str, rate: Rate) -> AzureGate<'a> {
        AzureGate { reconciler: self, term, name, rates: vec![rate] }
    }

    pub(super) fn dps_gate<'a>(&'a self, term: u64, scope: &'a Scope) -> AzureGate<'a> {
        self.gate(term, scope.name.as_str(), (BudgetKey::Scope(scope.no), self.quotas.scope_rate(scope)))
    }

    pub(super) fn write_gate<'a>(&'a self, term: u64, scope: &'a Scope) -> AzureGate<'a> {
        self.dps_gate(term, scope)
            .with_rate(Some((BudgetKey::Writes(scope.no), self.quotas.scope_rate(scope))))
    }

    /// Limits the registrations that migrations cause.
    pub(super) fn arrival_gate<'a>(&'a self, term: u64, scope: &'a Scope) -> AzureGate<'a> {
        self.gate(term, scope.name.as_str(), self.quotas.registration_bucket(scope))
    }

    pub(super) fn registry_gate<'a>(&'a self, term: u64, hub: &'a Hub) -> AzureGate<'a> {
        self.gate(term, hub.name.as_str(), (BudgetKey::Hub(hub.no), self.quotas.registry_rate(hub)))
    }

    pub(super) fn twin_gate<'a>(&'a self, term: u64, hub: &'a Hub) -> AzureGate<'a> {
        self.gate(term, hub.name.as_str(), (BudgetKey::HubTwins(hub.no), self.quotas.twin_rate(hub)))
    }

    fn registration_gate<'a>(&'a self, term: u64, purpose: VerifyTrigger, scope: &'a Scope) -> AzureGate<'a> {
        let gate = self.dps_gate(term, scope);
        match purpose {
            VerifyTrigger::Report => gate.with_report_share(),
            VerifyTrigger::ReadThrough => {
                gate.with_rate(Some((BudgetKey::ReadThrough(scope.no), self.quotas.read_through_rate(scope))))
            }
            VerifyTrigger::Sweep | VerifyTrigger::Revocation | VerifyTrigger::Move => gate,
        }
    }

    /// Fails if a registration read cannot be charged now. Charges nothing.
    pub(super) fn check_budget(&self, term: u64, purpose: VerifyTrigger, scope: &Scope) -> QueryResult<()> {
        self.registration_gate(term, purpose, scope).check("get registration", DPS_OPERATIONS)
    }

    /// Fails cheaply if a registration read can neither join a query in flight nor pass `check_budget`.
    pub(super) fn admit(
        &self,
        key: &FlightKey,
        check_budget: impl FnOnce() -> QueryResult<()>,
    ) -> QueryResult<()> {
        if self.flights.contains(key) {
            return Ok(());
        }
        match check_budget() {
            // Another caller has just started the same query, and has spent the budget on it.
            Err(_) if self.flights.contains(key) => Ok(()),
            result => result,
        }
    }

    /// Reads a registration record, or the enrollment if DPS has no record.
    pub(super) async fn get_registration(
        &self,
        term: u64,
        purpose: VerifyTrigger,
        scope: &Scope,
        id: &RegistrationId,
    ) -> QueryResult<ObservedRegistration> {
        let gate = self.registration_gate(term, purpose, scope);
        gate.charge_when_filled("get registration", DPS_OPERATIONS).await?;
        let record = gate.send("get registration", self.authority.registration(scope, id)).await;
        if let Some(result) = record.transpose() {
            gate.refund();
            return result;
        }
        let state = gate.send("get enrollment", self.authority.enrollment(scope, id)).await?;
        Ok(state.unwrap_or(ObservedRegistration::NotEnrolled))
    }

    pub(super) async fn get_identity(
        &self,
        term: u64,
        hub: &Hub,
        device: &DeviceId,
    ) -> QueryResult<ObservedIdentity> {
        self.get_identity_through(self.registry_gate(term, hub), hub, device).await
    }

    /// Like [`Self::get_identity`], within the part of the hub's budget that a report may use.
    pub(super) async fn get_reported_identity(
        &self,
        term: u64,
        hub: &Hub,
        device: &DeviceId,
        priority: Priority,
    ) -> QueryResult<ObservedIdentity> {
        let mut gate = self.registry_gate(term, hub);
        if gate.admit_report("get identity", 1, priority)? == Priority::First {
            gate = gate.with_report_share();
        }
        self.get_identity_through(gate, hub, device).await
    }

    async fn get_identity_through(
        &self,
        gate: AzureGate<'_>,
        hub: &Hub,
        device: &DeviceId,
    ) -> QueryResult<ObservedIdentity> {
        gate.charge_when_filled("get identity", 1).await?;
        let identity = gate.send("get identity", self.authority.identity(&hub.name, device)).await?;
        if identity == ObservedIdentity::Marked {
            // After a restore, no migration may know that this hub has markers.
            self.with_term(gate.term, |state| state.disconnects.add_marked(hub.no, device));
        }
        Ok(identity)
    }
}
