//! Exponential backoff with full jitter, so that callers do not retry in lockstep.

use std::time::Duration;

/// Caps the exponent so that the shift cannot overflow.
const DOUBLINGS_MAX: u32 = 16;

#[derive(Debug)]
pub(crate) struct Backoff {
    first: Duration,
    max: Duration,
    rounds: u32,
}

impl Backoff {
    pub(crate) fn new(first: Duration, max: Duration) -> Self {
        Self { first, max, rounds: 0 }
    }

    pub(crate) fn reset(&mut self) {
        self.rounds = 0;
    }

    /// Returns the server's `retry_after` plus the fraction `jitter` (0 to 1) of the current ceiling. Adding
    /// the two spreads out clients that received the same `retry_after`.
    pub(crate) fn next(&mut self, jitter: f64, retry_after: Option<Duration>) -> Duration {
        let ceiling = self.first.saturating_mul(1 << self.rounds.min(DOUBLINGS_MAX)).min(self.max);
        self.rounds = self.rounds.saturating_add(1);
        let jittered = ceiling.mul_f64(jitter.clamp(0.0, 1.0));
        // Cap the server's delay too. The call's deadline bounds the total.
        jittered + retry_after.unwrap_or_default().min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_max() {
        let mut backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(100));
        let waits: Vec<u128> = (0..5).map(|_| backoff.next(1.0, None).as_millis()).collect();
        assert_eq!(waits, [20, 40, 80, 100, 100]);
        backoff.reset();
        assert_eq!(backoff.next(0.5, None), Duration::from_millis(10));
    }

    #[test]
    fn server_delay_is_capped_at_max() {
        let mut backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(100));
        assert_eq!(backoff.next(0.0, Some(Duration::from_millis(60))), Duration::from_millis(60));
        assert_eq!(backoff.next(0.0, Some(Duration::from_secs(60))), Duration::from_millis(100));
    }
}
