//! Paces the retries at hubs that fail or throttle. Each hub has its own budget, so it cannot delay a retry at another.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_azure::HOSTS_MAX;
use berth_core::Backoff;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::transport::budget::RetryBudget;

/// Most failures are isolated, so the first retry is quick.
const FIRST_DELAY_MAX: Duration = Duration::from_millis(20);
/// These delays allow at most eight requests in 12 seconds.
const LATER_DELAYS: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(3));
/// Jitter lengthens a later delay by at most this fraction.
const JITTER: f64 = 0.25;
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Returns the wait before a call repeats a request that its hub has failed or throttled `retries + 1` times.
pub fn hub_backoff(retries: u32) -> Duration {
    let random: f64 = berth_host::random();
    match retries.checked_sub(1) {
        None => FIRST_DELAY_MAX.mul_f64(random),
        Some(position) => LATER_DELAYS.delay(position).mul_f64(1.0 + JITTER * random),
    }
}

#[derive(Debug, Default)]
pub(super) struct HubRetries(Mutex<BTreeMap<String, HubState>>);

#[derive(Debug, Default)]
struct HubState {
    budget: RetryBudget,
    warned_at: Option<Instant>,
}

impl HubRetries {
    /// Counts a new call, which raises its hub's budget.
    pub(super) fn record_call(&self, hub: &str, now: Instant) {
        self.with_hub(hub, |state| state.budget.record_call(now));
    }

    /// See [`RetryBudget::take`].
    pub(super) fn take(&self, hub: &str, now: Instant, max_wait: Duration) -> Option<Duration> {
        self.with_hub(hub, |state| state.budget.take(now, max_wait))
    }

    pub(super) fn log_throttling(&self, hub: &str) {
        let is_due = self.with_hub(hub, |state| {
            let is_due = state.warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL);
            if is_due {
                state.warned_at = Some(Instant::now());
            }
            is_due
        });
        if is_due {
            tracing::warn!(hub, "the hub is throttling calls; call it less often, or add units");
        }
    }

    fn with_hub<T>(&self, hub: &str, access: impl FnOnce(&mut HubState) -> T) -> T {
        let mut hubs = self.0.lock();
        if let Some(state) = hubs.get_mut(hub) {
            return access(state);
        }
        // The agent takes a hub's name from the app's token.
        if hubs.len() >= HOSTS_MAX {
            hubs.pop_first();
        }
        access(hubs.entry(hub.to_owned()).or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn call_makes_at_most_eight_requests_in_twelve_seconds() {
        for _ in 0..1_000 {
            let ninth_request: Duration = (0..8).map(hub_backoff).sum();
            assert!(ninth_request > Duration::from_secs(12), "{ninth_request:?}");
        }
    }
}
