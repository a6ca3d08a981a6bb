//! Waits and retries within a sweep.

use std::time::Duration;

use berth_core::{Hub, Mapping, Scope};
use berth_store::machine::Snapshot;

use super::run::{Occasion, SweepError, SweepRun};
use crate::azure::gate::{DPS_OPERATIONS, Gate};
use crate::outcome::{FailureCause, QueryError, QueryResult, RETRY_DELAY};

/// Maximum attempts per device.
const ATTEMPTS_MAX: usize = 5;
/// Concurrent attempts can spend a small budget after the wait for it. Azure has not failed then, so this limit is higher.
const BUDGET_ATTEMPTS_MAX: usize = 30;

/// A gate, and the maximum number of operations that one attempt needs from it.
type AttemptCost<'a> = (Gate<'a>, u64);

impl SweepRun {
    /// Fails if the term has ended or the sweep was cancelled.
    pub(super) fn ensure_running(&self) -> Result<(), SweepError> {
        let is_running = self.term.is_current() && !self.control.is_cancelled();
        is_running.then_some(()).ok_or(SweepError::Aborted)
    }

    /// Runs `work` until the sweep is cancelled or the term ends. Any other failure skips the target.
    pub(super) async fn unless_cancelled<T>(
        &self,
        work: impl Future<Output = QueryResult<T>>,
    ) -> Result<T, SweepError> {
        let result = tokio::select! {
            biased;
            () = self.control.cancelled() => return Err(SweepError::Aborted),
            result = work => result,
        };
        if result.is_err() {
            self.ensure_running()?;
        }
        result.map_err(|error| SweepError::Skipped(error.problem))
    }

    /// Runs `attempt` on spare budget and retries temporary failures. Returns the last result.
    ///
    /// A silent service must not delay the sweep once for each of its devices. No check succeeds without its DPS instance,
    /// but DPS alone can show that a device has left a silent hub.
    pub(super) async fn retry<T, F: Future<Output = QueryResult<T>>>(
        &self,
        costs: &[AttemptCost<'_>],
        attempt: impl Fn() -> F,
    ) -> Result<QueryResult<T>, SweepError> {
        let mut attempts = 0;
        let gates = || costs.iter().map(|(gate, _)| gate);
        let is_silent = |gate: &Gate<'_>| self.silent.lock().contains(gate.name);
        loop {
            if let Some(gate) = gates().find(|gate| is_silent(gate) && gate.is_failing_dps()) {
                return Ok(Err(QueryError::temporary(format!("scope `{}` does not answer", gate.name))));
            }
            self.wait_for_budget(costs).await?;
            let error = match attempt().await {
                Err(error) if error.cause == FailureCause::Unavailable && gates().any(is_silent) => {
                    return Ok(Err(error));
                }
                Err(error) if error.cause != FailureCause::Postponed && !error.retry_after.is_zero() => error,
                result => return Ok(result),
            };
            self.unless_cancelled(self.term.azure.sleep(error.retry_after.max(RETRY_DELAY))).await?;
            attempts += 1;
            let lacks_budget = matches!(error.cause, FailureCause::BudgetSpent { .. });
            let limit = if lacks_budget { BUDGET_ATTEMPTS_MAX } else { ATTEMPTS_MAX };
            if attempts >= limit {
                return Ok(Err(error));
            }
        }
    }

    pub(super) fn dps_cost<'a>(&'a self, scope: &'a Scope) -> AttemptCost<'a> {
        (self.term.azure.dps_gate(scope), DPS_OPERATIONS)
    }

    pub(super) fn hub_cost<'a>(&'a self, hub: &'a Hub) -> AttemptCost<'a> {
        (self.term.azure.registry_gate(hub), 1)
    }

    /// Returns the cost of one verification at the device's scope and hub.
    pub(super) fn device_cost<'a>(
        &'a self,
        snapshot: &'a Snapshot,
        mapping: &Mapping,
    ) -> Vec<AttemptCost<'a>> {
        let dps =
            mapping.scope.and_then(|no| snapshot.topology().scope(no)).map(|scope| self.dps_cost(scope));
        let hub = mapping.hub.and_then(|no| snapshot.topology().hub(no)).map(|hub| self.hub_cost(hub));
        dps.into_iter().chain(hub).collect()
    }

    pub(super) async fn wait_for_budget(&self, costs: &[AttemptCost<'_>]) -> Result<(), SweepError> {
        for (gate, count) in costs {
            self.yield_to_evacuations(gate, *count).await?;
            self.unless_cancelled(gate.wait_for_spare_within(*count, Duration::MAX)).await?;
        }
        Ok(())
    }

    /// Keeps the sweep to a small share of a DPS budget that an evacuation may need.
    pub(super) async fn yield_to_evacuations(&self, gate: &Gate<'_>, count: u64) -> Result<(), SweepError> {
        // A move's search must not slow that move.
        let is_search = matches!(self.occasion, Occasion::Emptying { .. });
        for _ in 0..count {
            while let Err(error) = gate.yield_to(|spec| is_search || spec.is_evacuation()) {
                self.unless_cancelled(self.term.azure.sleep(error.retry_after)).await?;
            }
        }
        Ok(())
    }
}
