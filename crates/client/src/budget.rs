//! The retry budget. It keeps retries from multiplying the load during an outage.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Base rate of retries per second. It is enough to outlast an election.
const BASE_RATE: f64 = 10.0;
/// Extra retries, as a fraction of the previous second's calls. A node failure aborts all its calls in
/// flight, so a busy client needs more.
const RETRY_RATIO: f64 = 0.2;
/// Minimum bucket capacity. It is small because all clients may spend it at the same moment.
const BURST_MIN: f64 = 10.0;
/// The bucket holds this many seconds of tokens, if that exceeds `BURST_MIN`.
const BURST_SECONDS: f64 = 1.0;
/// Fraction of the capacity that hedged requests must leave for retries.
const RETRY_RESERVE: f64 = 0.5;

/// A token bucket shared by a client and its clones. If it is empty, a retry waits for a token, or gives up
/// if the wait would exceed its deadline.
#[derive(Debug)]
pub(crate) struct RetryBudget {
    bucket: Mutex<Bucket>,
}

#[derive(Debug)]
struct Bucket {
    /// Negative while retries are waiting for tokens.
    tokens: f64,
    refilled_at: Instant,
    /// Start of the one-second window in which `calls` is counted.
    window_start: Instant,
    calls: u32,
    /// Tokens per second, based on the previous window.
    rate: f64,
}

impl Default for RetryBudget {
    fn default() -> Self {
        Self::new(Instant::now())
    }
}

impl RetryBudget {
    fn new(now: Instant) -> Self {
        let bucket =
            Bucket { tokens: BURST_MIN, refilled_at: now, window_start: now, calls: 0, rate: BASE_RATE };
        Self { bucket: Mutex::new(bucket) }
    }

    /// Counts a new call. It needs no token, and raises the next window's rate.
    pub(crate) fn record_call(&self, now: Instant) {
        let mut bucket = self.bucket.lock();
        bucket.update_rate(now);
        bucket.calls = bucket.calls.saturating_add(1);
    }

    /// Reserves a token and returns the time until it is available. Reserves nothing if that exceeds
    /// `max_wait`.
    pub(crate) fn take(&self, now: Instant, max_wait: Duration) -> Option<Duration> {
        let mut bucket = self.bucket.lock();
        bucket.update_rate(now);
        bucket.refill(now);
        let after = bucket.tokens - 1.0;
        // A rate is never below `BASE_RATE`.
        let wait = Duration::from_secs_f64((-after / bucket.rate).max(0.0));
        if wait > max_wait {
            return None;
        }
        bucket.tokens = after;
        Some(wait)
    }

    /// Takes a token for a hedged request, if enough remain for retries.
    pub(crate) fn try_take_for_hedge(&self, now: Instant) -> bool {
        let mut bucket = self.bucket.lock();
        bucket.update_rate(now);
        bucket.refill(now);
        let has_enough = bucket.tokens >= bucket.capacity() * RETRY_RESERVE;
        if has_enough {
            bucket.tokens -= 1.0;
        }
        has_enough
    }
}

impl Bucket {
    fn capacity(&self) -> f64 {
        (self.rate * BURST_SECONDS).max(BURST_MIN)
    }

    fn refill(&mut self, now: Instant) {
        let elapsed = now.saturating_duration_since(self.refilled_at).as_secs_f64();
        self.refilled_at = self.refilled_at.max(now);
        self.tokens = (self.tokens + elapsed * self.rate).min(self.capacity());
    }

    /// Recomputes the rate once a second.
    fn update_rate(&mut self, now: Instant) {
        let elapsed = now.saturating_duration_since(self.window_start);
        if elapsed < Duration::from_secs(1) {
            return;
        }
        // Credit the elapsed time at the old rate.
        self.refill(now);
        let rate = BASE_RATE + RETRY_RATIO * f64::from(self.calls) / elapsed.as_secs_f64();
        // Waiting retries already have their start times. Rescale the debt so that it is still paid off then.
        if self.tokens < 0.0 {
            self.tokens *= rate / self.rate;
        }
        self.rate = rate;
        (self.window_start, self.calls) = (now, 0);
    }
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
            let limit = BURST_MIN + BASE_RATE * seconds + RETRY_RATIO * f64::from(calls) * (seconds + 1.0) + 1.0;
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
