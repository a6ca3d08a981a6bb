//! Exponential backoff. The caller supplies the jitter and does the waiting.

use std::time::Duration;

/// Caps the exponent so that the shift cannot overflow.
const DOUBLINGS_MAX: u32 = 16;

/// A sequence of delays that doubles from a first delay up to a maximum.
#[derive(Debug, Clone, Copy)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    position: u32,
}

impl Backoff {
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self { first, max, position: 0 }
    }

    /// Returns the delay at `position`, counted from 0. Use it if the number of failures is stored elsewhere.
    pub fn delay(&self, position: u32) -> Duration {
        self.first.saturating_mul(1 << position.min(DOUBLINGS_MAX)).min(self.max)
    }

    /// Returns the fraction `jitter` (0 to 1) of the delay at `position`.
    pub fn jittered(&self, position: u32, jitter: f64) -> Duration {
        self.delay(position).mul_f64(if jitter.is_finite() { jitter.clamp(0.0, 1.0) } else { 1.0 })
    }

    pub fn next_delay(&mut self) -> Duration {
        let position = self.advance();
        self.delay(position)
    }

    /// Returns the fraction `jitter` of the next delay, plus a server's `retry_after` up to the maximum delay.
    /// Adding the two spreads out clients that received the same `retry_after`.
    pub fn next_jittered(&mut self, jitter: f64, retry_after: Option<Duration>) -> Duration {
        let position = self.advance();
        self.jittered(position, jitter) + retry_after.unwrap_or_default().min(self.max)
    }

    /// Starts again at the first delay.
    pub fn reset(&mut self) {
        self.position = 0;
    }

    fn advance(&mut self) -> u32 {
        let position = self.position;
        self.position = position.saturating_add(1);
        position
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(100));

    #[test]
    fn delay_doubles_up_to_max() {
        let mut backoff = BACKOFF;
        let waits: Vec<u128> = (0..5).map(|_| backoff.next_jittered(1.0, None).as_millis()).collect();
        assert_eq!(waits, [20, 40, 80, 100, 100]);
        backoff.reset();
        assert_eq!(backoff.next_jittered(0.5, None), Duration::from_millis(10));
        assert_eq!(backoff.next_delay(), Duration::from_millis(40));
        assert_eq!(backoff.delay(u32::MAX), Duration::from_millis(100));
    }

    #[test]
    fn server_delay_is_capped_at_max() {
        let mut backoff = BACKOFF;
        assert_eq!(backoff.next_jittered(0.0, Some(Duration::from_millis(60))), Duration::from_millis(60));
        assert_eq!(backoff.next_jittered(0.0, Some(Duration::from_secs(60))), Duration::from_millis(100));
    }

    #[test]
    fn jitter_out_of_range_is_clamped() {
        let waits = [-1.0, 2.0, f64::NAN].map(|jitter| BACKOFF.jittered(0, jitter).as_millis());
        assert_eq!(waits, [0, 20, 20]);
    }
}
