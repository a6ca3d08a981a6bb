//! The retry budget. It keeps retries from multiplying the load during an outage.

use std::time::Duration;

use berth_core::token_bucket::{RefillRate, TokenBucket};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// Base rate of retries per second. It is enough to outlast an election.
const BASE_RATE: f64 = 10.0;
/// Extra retries, as a fraction of the previous second's calls. A node failure aborts all its calls in
/// flight, so a busy client needs more.
const RETRY_RATIO: f64 = 0.2;
/// Minimum bucket capacity. It is small because all clients may spend it at the same moment.
const BURST_MIN: u64 = 10;
/// Bucket capacity, in milliseconds of refill.
const BURST_MS: u32 = 1_000;

/// A token bucket shared by a client and its clones. If it is empty, a retry waits for a token, or gives up
/// if the wait would exceed its deadline.
#[derive(Debug)]
pub(crate) struct RetryBudget {
    created: Instant,
    state: Mutex<BudgetState>,
}

#[derive(Debug)]
struct BudgetState {
    bucket: TokenBucket,
    /// Based on the previous window.
    rate: RefillRate,
    /// The latest time seen, since creation. Concurrent callers can pass times out of order.
    now_ms: u64,
    /// Start of the one-second window in which `calls` is counted.
    window_start_ms: u64,
    calls: u32,
}

impl Default for RetryBudget {
    fn default() -> Self {
        Self::new(Instant::now())
    }
}

impl RetryBudget {
    fn new(now: Instant) -> Self {
        let rate = retry_rate(0.0);
        let state =
            BudgetState { bucket: TokenBucket::full(rate, 0), rate, now_ms: 0, window_start_ms: 0, calls: 0 };
        Self { created: now, state: Mutex::new(state) }
    }

    /// Counts a new call. It needs no token, and raises the next window's rate.
    pub(crate) fn record_call(&self, now: Instant) {
        let mut state = self.advance(now);
        state.calls = state.calls.saturating_add(1);
    }

    /// Reserves a token and returns the time until it is available, unless that exceeds `max_wait`.
    pub(crate) fn take(&self, now: Instant, max_wait: Duration) -> Option<Duration> {
        let mut state = self.advance(now);
        let wait = state.bucket.wait(state.rate, 1).unwrap_or_default();
        if wait > max_wait {
            return None;
        }
        state.bucket.take(1);
        Some(wait)
    }

    /// Takes a token for a hedged request, if enough remain for retries.
    pub(crate) fn try_take_for_hedge(&self, now: Instant) -> bool {
        let mut state = self.advance(now);
        let has_spare = state.bucket.wait_for_spare(state.rate, 0).is_none();
        if has_spare {
            state.bucket.take(1);
        }
        has_spare
    }

    /// Refills the bucket, and recomputes the rate once a second.
    fn advance(&self, now: Instant) -> MutexGuard<'_, BudgetState> {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        state.now_ms = state.now_ms.max(now.saturating_duration_since(self.created).as_millis() as u64);
        state.bucket.refill(state.rate, state.now_ms);
        let window = Duration::from_millis(state.now_ms - state.window_start_ms);
        if window >= Duration::from_secs(1) {
            let rate = retry_rate(f64::from(state.calls) / window.as_secs_f64());
            // Waiting retries already have their start times.
            state.bucket.rescale_debt(state.rate, rate);
            (state.rate, state.window_start_ms, state.calls) = (rate, state.now_ms, 0);
        }
        guard
    }
}

fn retry_rate(calls_per_second: f64) -> RefillRate {
    RefillRate::new((60.0 * (BASE_RATE + RETRY_RATIO * calls_per_second)) as u64, BURST_MS, BURST_MIN)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn retries_stay_within_budget(
            steps in prop::collection::vec((0..40u64, 0..30u32, 0..60u32), 1..400),
        ) {
            let begin = Instant::now();
            let budget = RetryBudget::new(begin);
            let (mut now, mut calls, mut retries) = (begin, 0u32, Vec::new());
            for (elapsed, started, failed) in steps {
                now += Duration::from_millis(elapsed);
                (0..started).for_each(|_| budget.record_call(now));
                calls += started;
                for _ in 0..failed {
                    if let Some(wait) = budget.take(now, Duration::from_secs(10)) {
                        retries.push(now + wait);
                    }
                    let _ = budget.try_take_for_hedge(now).then(|| retries.push(now));
                }
            }
            let last = retries.iter().copied().max().unwrap_or(begin);
            let seconds = last.duration_since(begin).as_secs_f64();
            let limit = BURST_MIN as f64 + BASE_RATE * seconds + RETRY_RATIO * f64::from(calls) * (seconds + 1.0) + 1.0;
            prop_assert!((retries.len() as f64) <= limit, "{} of {limit}", retries.len());
        }
    }

    /// Simulates an outage under load, followed by little traffic.
    #[test]
    fn debt_clears_on_time_when_traffic_drops() {
        let begin = Instant::now();
        let budget = RetryBudget::new(begin);
        let max_wait = Duration::from_secs(10);
        for ms in 0..5_000 {
            let now = begin + Duration::from_millis(ms);
            (0..5).for_each(|_| budget.record_call(now));
            for _ in 0..5 {
                let _ = budget.take(now, max_wait);
            }
        }
        for second in 5..20 {
            budget.record_call(begin + Duration::from_secs(second));
        }
        let wait = budget.take(begin + Duration::from_secs(20), max_wait);
        assert!(wait.is_some_and(|wait| wait < Duration::from_secs(1)), "{wait:?}");
    }

    #[test]
    fn empty_budget_delays_or_rejects_retry() {
        let now = Instant::now();
        let budget = RetryBudget::new(now);
        assert!((0..10).all(|_| budget.take(now, Duration::ZERO) == Some(Duration::ZERO)));
        assert_eq!(budget.take(now, Duration::from_millis(99)), None);
        let waits: Vec<_> = (0..3).filter_map(|_| budget.take(now, Duration::from_secs(1))).collect();
        assert_eq!(waits, [100, 200, 300].map(Duration::from_millis));
        assert!(
            !budget.try_take_for_hedge(now + Duration::from_millis(500)),
            "retries have priority over hedges"
        );
    }

    #[test]
    fn busy_client_gets_larger_budget() {
        let begin = Instant::now();
        let budget = RetryBudget::new(begin);
        for second in 0..3 {
            (0..10_000).for_each(|_| budget.record_call(begin + Duration::from_secs(second)));
        }
        let now = begin + Duration::from_secs(3);
        budget.record_call(now);
        let later = now + Duration::from_millis(500);
        let immediate = (0..5_000).take_while(|_| budget.take(later, Duration::ZERO).is_some()).count();
        assert!((1_000..3_000).contains(&immediate), "{immediate}");
    }
}
