//! Token buckets for the services' rate limits.
//!
//! A [`Bucket`] stores only the time at which it will be full again, so one per device is cheap. The caller
//! supplies the [`Rate`].

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::clock::Time;

/// The refill rate and capacity of a bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Rate {
    /// Time to refill one token.
    interval_ns: u64,
    /// Capacity in tokens.
    burst: u64,
}

impl Rate {
    /// Allows `tokens * factor` per `window`, and at least one. A burst may use a whole window's tokens.
    pub(crate) fn per(tokens: f64, window: Duration, factor: f64) -> Self {
        let scaled = (tokens * factor).max(1.0);
        // Both casts saturate. An interval of zero admits everything.
        let interval_ns = (window.as_nanos() as f64 / scaled) as u64;
        Self { interval_ns, burst: scaled as u64 }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ThrottleDecision {
    Admitted,
    /// Retry after this delay. No tokens were taken.
    Wait(Duration),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct Bucket {
    /// When the bucket is full again, in nanoseconds since the epoch.
    full_at_ns: u64,
}

impl Bucket {
    /// Takes `tokens` if they are available.
    pub(crate) fn take(&mut self, rate: Rate, tokens: u64, now: Time) -> ThrottleDecision {
        let wait = self.wait(rate, tokens, now);
        if wait.is_zero() {
            self.full_at_ns = self.full_at_after(rate, tokens, now);
            return ThrottleDecision::Admitted;
        }
        ThrottleDecision::Wait(wait)
    }

    /// Reserves `tokens` and returns the delay until they are available. If the delay exceeds `backlog`,
    /// reserves nothing and returns it as an error.
    pub(crate) fn shape(
        &mut self,
        rate: Rate,
        tokens: u64,
        backlog: Duration,
        now: Time,
    ) -> Result<Duration, Duration> {
        let wait = self.wait(rate, tokens, now);
        if wait > backlog {
            return Err(wait);
        }
        self.full_at_ns = self.full_at_after(rate, tokens, now);
        Ok(wait)
    }

    fn full_at_after(self, rate: Rate, tokens: u64, now: Time) -> u64 {
        let now_ns = now.micros().saturating_mul(1_000);
        self.full_at_ns.max(now_ns).saturating_add(rate.interval_ns.saturating_mul(tokens))
    }

    fn wait(self, rate: Rate, tokens: u64, now: Time) -> Duration {
        let now_ns = now.micros().saturating_mul(1_000);
        let limit_ns = now_ns.saturating_add(rate.interval_ns.saturating_mul(rate.burst));
        // Round up to the clock's resolution, so that a retry after this delay succeeds.
        let missing = self.full_at_after(rate, tokens, now).saturating_sub(limit_ns);
        Duration::from_micros(missing.div_ceil(1_000))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Time = Time::from_unix_seconds(1_000);

    #[test]
    fn bucket_holds_one_window_and_refills_evenly() {
        let rate = Rate::per(1_000.0, Duration::from_secs(60), 1.0);
        let mut bucket = Bucket::default();
        for attempt in 0..1_000 {
            assert_eq!(bucket.take(rate, 1, START), ThrottleDecision::Admitted, "use {attempt}");
        }
        assert_eq!(bucket.take(rate, 1, START), ThrottleDecision::Wait(Duration::from_millis(60)));
        assert_eq!(bucket.take(rate, 1, START.plus(Duration::from_millis(60))), ThrottleDecision::Admitted);
    }

    #[test]
    fn factor_scales_quota() {
        let rate = Rate::per(5.0, Duration::from_secs(10), 10.0);
        let mut bucket = Bucket::default();
        let admitted = (0..100).filter(|_| bucket.take(rate, 1, START) == ThrottleDecision::Admitted).count();
        assert_eq!(admitted, 50);
    }

    #[test]
    fn burst_is_delayed_before_it_is_rejected() {
        let rate = Rate::per(100.0, Duration::from_secs(60), 1.0);
        let mut bucket = Bucket::default();
        let backlog = Duration::from_secs(10);
        let delays: Vec<_> = (0..200).map(|_| bucket.shape(rate, 1, backlog, START)).collect();
        assert!(delays[..100].iter().all(|wait| *wait == Ok(Duration::ZERO)));
        assert_eq!(delays[100], Ok(Duration::from_millis(600)));
        assert_eq!(delays.iter().filter(|wait| wait.is_ok()).count(), 116);
    }
}
