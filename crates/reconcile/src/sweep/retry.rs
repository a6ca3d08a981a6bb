//! Waits and retries within a sweep.

use std::time::Duration;

use berth_core::{Backoff, Hub, Mapping, Scope};
use berth_store::machine::Snapshot;

use super::run::{SweepError, SweepRun};
use crate::gate::{AzureGate, DPS_OPERATIONS};
use crate::outcome::{FailureCause, QueryResult, RETRY_DELAY};

/// Maximum attempts per device.
const ATTEMPTS_MAX: usize = 5;
/// Interval at which a waiting sweep checks the term and the budget.
const WAIT_STEP: Duration = Duration::from_secs(5);
/// Retry delays while a service is unavailable.
const RETRY_DELAYS: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(300));
/// Time after the first failure at which the sweep skips an unavailable service.
const OUTAGE_MAX: Duration = Duration::from_secs(3_600);
/// Maximum attempts if responses are invalid.
const INVALID_RESPONSES_MAX: u32 = 3;

/// A gate, and the maximum number of operations that one attempt needs from it.
type AttemptCost<'a> = (AzureGate<'a>, u64);

/// Retry state for one page.
#[derive(Debug, Default)]
pub(super) struct PageBackoff {
    since_ms: Option<u64>,
    unavailable: u32,
    invalid: u32,
}

impl PageBackoff {
    /// Returns the delay before the next attempt, or `None` to give up.
    pub(super) fn next_delay(&mut self, cause: &FailureCause, now_ms: u64) -> Option<Duration> {
        match cause {
            FailureCause::NoDpsAccess | FailureCause::NoHubAccess => None,
            FailureCause::InvalidResponse => {
                self.invalid += 1;
                (self.invalid < INVALID_RESPONSES_MAX).then_some(RETRY_DELAYS.delay(0))
            }
            _ => {
                let since_ms = *self.since_ms.get_or_insert(now_ms);
                let delay = RETRY_DELAYS.delay(self.unavailable);
                self.unavailable += 1;
                let waited = Duration::from_millis(now_ms.saturating_sub(since_ms));
                (waited < OUTAGE_MAX).then_some(delay)
            }
        }
    }
}

impl SweepRun {
    /// Fails if the term has ended or the sweep was cancelled.
    pub(super) fn ensure_running(&self) -> Result<(), SweepError> {
        let is_running =
            self.reconciler.leading_term() == Some(self.term) && !self.reconciler.sweeps.is_cancelled();
        is_running.then_some(()).ok_or(SweepError::Aborted)
    }

    /// Runs `attempt` on spare budget and retries temporary failures. Returns the last result.
    pub(super) async fn retry<T, F: Future<Output = QueryResult<T>>>(
        &self,
        costs: &[AttemptCost<'_>],
        attempt: impl Fn() -> F,
    ) -> Result<QueryResult<T>, SweepError> {
        let mut attempts = 0;
        loop {
            self.wait_for_budget(costs).await?;
            let error = match attempt().await {
                Err(error) if !error.retry_after.is_zero() => error,
                result => return Ok(result),
            };
            self.sleep(error.retry_after.max(RETRY_DELAY)).await?;
            attempts += 1;
            if attempts == ATTEMPTS_MAX {
                return Ok(Err(error));
            }
        }
    }

    pub(super) fn dps_cost<'a>(&'a self, scope: &'a Scope) -> AttemptCost<'a> {
        (self.reconciler.dps_gate(self.term, scope), DPS_OPERATIONS)
    }

    pub(super) fn hub_cost<'a>(&'a self, hub: &'a Hub) -> AttemptCost<'a> {
        (self.reconciler.registry_gate(self.term, hub), 1)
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
            self.wait_for_spare(gate, *count).await?;
        }
        Ok(())
    }

    /// Waits for spare budget for as long as the sweep runs.
    pub(super) async fn wait_for_spare(&self, gate: &AzureGate<'_>, count: u64) -> Result<(), SweepError> {
        while let Some(wait) = gate.time_until_spare(count).map_err(|_| SweepError::Aborted)? {
            self.sleep(wait.min(WAIT_STEP)).await?;
        }
        self.ensure_running()
    }

    /// Sleeps, and fails early if the sweep is cancelled or the term ends.
    pub(super) async fn sleep(&self, duration: Duration) -> Result<(), SweepError> {
        let mut remaining = duration;
        while !remaining.is_zero() {
            self.ensure_running()?;
            let step = remaining.min(WAIT_STEP);
            tokio::select! {
                () = self.reconciler.clock.sleep(step) => remaining -= step,
                () = self.reconciler.sweeps.cancelled() => {}
            }
        }
        self.ensure_running()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unavailable_service_is_retried_for_an_hour() {
        let (mut backoff, unavailable) = (PageBackoff::default(), FailureCause::Unavailable);
        let (mut now_ms, mut waits) = (1_000_000, Vec::new());
        while let Some(wait) = backoff.next_delay(&unavailable, now_ms) {
            now_ms += crate::millis(wait);
            waits.push(wait.as_secs());
        }
        assert_eq!(waits[..8], [5, 10, 20, 40, 80, 160, 300, 300]);
        assert!((3_600..3_900).contains(&waits.iter().sum::<u64>()), "{waits:?}");
    }

    #[test]
    fn permanent_errors_end_retries_early() {
        let mut backoff = PageBackoff::default();
        assert_eq!(backoff.next_delay(&FailureCause::NoDpsAccess, 0), None);
        let invalid = FailureCause::InvalidResponse;
        let tries = std::iter::from_fn(|| backoff.next_delay(&invalid, 0)).count();
        assert_eq!(tries, 2, "three attempts in total");
    }
}
