//! Injectable sources of time and randomness, so that tests can control both.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};
use time::UtcDateTime;
use time::format_description::well_known::Rfc3339;
use time::macros::format_description;
use tokio::sync::watch;
use tokio::time::Instant;

const MICROS_PER_SECOND: u64 = 1_000_000;

/// Microseconds since the Unix epoch. Zero means "never".
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Time(u64);

impl Time {
    /// Displayed as `0001-01-01T00:00:00Z`, as in Azure's responses.
    pub const NEVER: Time = Time(0);

    pub const fn from_micros(micros: u64) -> Self {
        Self(micros)
    }

    /// Saturates on overflow.
    pub const fn from_unix_seconds(seconds: u64) -> Self {
        Self(seconds.saturating_mul(MICROS_PER_SECOND))
    }

    pub const fn micros(self) -> u64 {
        self.0
    }

    pub const fn unix_seconds(self) -> u64 {
        self.0 / MICROS_PER_SECOND
    }

    /// Saturates on overflow.
    pub fn plus(self, by: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(by.as_micros()).unwrap_or(u64::MAX)))
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later.
    pub fn since(self, earlier: Time) -> Duration {
        Duration::from_micros(self.0.saturating_sub(earlier.0))
    }

    /// Saturates at the end of the year 9999.
    fn to_utc(self) -> UtcDateTime {
        UtcDateTime::from_unix_timestamp_nanos(i128::from(self.0) * 1_000).unwrap_or(UtcDateTime::MAX)
    }

    /// Formats the time for an HTTP `Date` header (RFC 9110).
    pub fn http_date(self) -> String {
        let format = format_description!(
            "[weekday repr:short], [day] [month repr:short] [year] [hour]:[minute]:[second] GMT"
        );
        self.to_utc().format(format).unwrap_or_default()
    }
}

/// ISO 8601 in UTC. Like DPS, it omits trailing zeros of the fraction.
impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Time::NEVER {
            return f.write_str("0001-01-01T00:00:00Z");
        }
        f.write_str(&self.to_utc().format(&Rfc3339).map_err(|_| fmt::Error)?)
    }
}

pub type WaitFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A monotonic clock that can be advanced.
pub trait Clock: Send + Sync + 'static {
    fn now(&self) -> Time;

    /// Completes as soon as `now` reaches `at`.
    fn wait_until(&self, at: Time) -> WaitFuture;

    /// Moves the clock forward immediately and wakes the waiters that become due.
    fn advance(&self, by: Duration);
}

/// The system clock, plus the sum of all advances.
#[derive(Debug)]
pub struct WallClock {
    started: Time,
    start_instant: Instant,
    offset: watch::Sender<Duration>,
}

impl WallClock {
    pub fn new() -> Self {
        let started = Time::NEVER.plus(berth_host::since_epoch());
        Self { started, start_instant: Instant::now(), offset: watch::Sender::new(Duration::ZERO) }
    }
}

impl Default for WallClock {
    fn default() -> Self {
        Self::new()
    }
}

impl Clock for WallClock {
    fn now(&self) -> Time {
        self.started.plus(self.start_instant.elapsed()).plus(*self.offset.borrow())
    }

    fn wait_until(&self, at: Time) -> WaitFuture {
        let (started, start_instant) = (self.started, self.start_instant);
        let mut offset = self.offset.subscribe();
        Box::pin(async move {
            loop {
                let current_offset = *offset.borrow_and_update();
                let remaining = at.since(started.plus(start_instant.elapsed()).plus(current_offset));
                if remaining.is_zero() {
                    return;
                }
                tokio::select! {
                    () = tokio::time::sleep(remaining) => {}
                    changed = offset.changed() => if changed.is_err() {
                        // The clock was dropped, so the offset can no longer change.
                        tokio::time::sleep(remaining).await;
                    }
                }
            }
        })
    }

    fn advance(&self, by: Duration) {
        self.offset.send_modify(|offset| *offset = offset.saturating_add(by));
    }
}

/// A clock that moves only when it is advanced.
#[derive(Debug)]
pub struct SteppedClock {
    now: watch::Sender<Time>,
}

impl SteppedClock {
    pub fn at(at: Time) -> Self {
        Self { now: watch::Sender::new(at) }
    }
}

impl Clock for SteppedClock {
    fn now(&self) -> Time {
        *self.now.borrow()
    }

    fn wait_until(&self, at: Time) -> WaitFuture {
        let mut now = self.now.subscribe();
        Box::pin(async move {
            // An error means that the clock was dropped. Complete instead of waiting forever.
            let _closed = now.wait_for(|now| *now >= at).await;
        })
    }

    fn advance(&self, by: Duration) {
        self.now.send_modify(|now| *now = now.plus(by));
    }
}

/// The source of keys, etags and tracking IDs.
pub trait Randomness: Send + Sync + 'static {
    fn fill(&self, bytes: &mut [u8]);
}

#[derive(Debug, Default, Clone, Copy)]
pub struct SystemRandomness;

impl Randomness for SystemRandomness {
    fn fill(&self, bytes: &mut [u8]) {
        bytes.fill_with(berth_host::random);
    }
}

/// A reproducible generator (SplitMix64). It is not cryptographically secure.
#[derive(Debug)]
pub struct SeededRandomness(AtomicU64);

impl SeededRandomness {
    pub fn new(seed: u64) -> Self {
        Self(AtomicU64::new(seed))
    }
}

impl Randomness for SeededRandomness {
    fn fill(&self, bytes: &mut [u8]) {
        for chunk in bytes.chunks_mut(8) {
            let state = self.0.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
            let word = mix(state.wrapping_add(0x9e37_79b9_7f4a_7c15)).to_le_bytes();
            chunk.copy_from_slice(&word[..chunk.len()]);
        }
    }
}

/// The SplitMix64 finalizer: a bijection in which each output bit depends on every input bit.
pub(crate) fn mix(word: u64) -> u64 {
    let word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}

/// Formats `bytes` as a GUID.
pub(crate) fn guid(bytes: [u8; 16]) -> String {
    let hex = HEXLOWER.encode(&bytes);
    format!("{}-{}-{}-{}-{}", &hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_formats_match_azure() {
        let display = |micros| Time::from_micros(micros).to_string();
        assert_eq!(display(0), "0001-01-01T00:00:00Z");
        assert_eq!(display(1_684_537_845_125_600), "2023-05-19T23:10:45.1256Z");
        assert_eq!(display(1_684_537_845_000_000), "2023-05-19T23:10:45Z");
        assert_eq!(display(951_782_400_000_000), "2000-02-29T00:00:00Z");
        assert_eq!(Time::from_unix_seconds(1_684_537_845).http_date(), "Fri, 19 May 2023 23:10:45 GMT");
        assert_eq!(Time::from_unix_seconds(1).http_date(), "Thu, 01 Jan 1970 00:00:01 GMT");
        assert_eq!(display(1), "1970-01-01T00:00:00.000001Z");
        assert_eq!(display(u64::MAX), "9999-12-31T23:59:59.999999999Z");
    }

    #[tokio::test]
    async fn stepped_clock_advance_wakes_waiters() {
        let clock = SteppedClock::at(Time::from_unix_seconds(100));
        let wait = clock.wait_until(Time::from_unix_seconds(160));
        clock.advance(Duration::from_secs(60));
        wait.await;
        assert_eq!(clock.now(), Time::from_unix_seconds(160));
    }

    #[tokio::test]
    async fn wall_clock_advance_wakes_waiters() {
        let clock = WallClock::new();
        let wait = clock.wait_until(clock.now().plus(Duration::from_secs(100_000)));
        clock.advance(Duration::from_secs(100_001));
        wait.await;
    }

    #[test]
    fn same_seed_gives_same_bytes() {
        let draw = || {
            let mut bytes = [0; 20];
            SeededRandomness::new(7).fill(&mut bytes);
            bytes
        };
        assert_eq!(draw(), draw());
    }
}
