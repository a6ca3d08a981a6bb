//! A circuit breaker. A failure opens it for a cooldown, after which one caller probes the target.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use berth_core::Backoff;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The first cooldown, before jitter. It doubles with each consecutive failure.
const COOLDOWN: Duration = Duration::from_millis(400);
/// Caps the cooldown so that recovery is noticed quickly.
const DOUBLINGS_MAX: u32 = 3;

#[derive(Debug)]
pub(crate) struct Breaker {
    cooldowns: Backoff,
    state: Mutex<BreakerState>,
    /// Set if a call failed or timed out since the last success. While clear, callers skip the lock.
    is_suspect: AtomicBool,
    /// Lets a call that timed out check whether others succeeded in the meantime.
    successes: AtomicU64,
}

#[derive(Debug, Default)]
struct BreakerState {
    /// Consecutive failures. Concurrent failures count as one.
    failures: u32,
    open_until: Option<Instant>,
    /// A probe is in flight.
    is_probing: bool,
    /// Time covered by short calls that timed out since the last success. Overlaps count once.
    unresponsive_for: Duration,
    /// End of the last interval included in `unresponsive_for`.
    counted_until: Option<Instant>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Admission {
    /// The breaker is closed.
    Allow,
    /// The cooldown has ended. This caller tests the target.
    Probe,
    /// The breaker is open.
    Reject,
}

/// Captured at the start of a call, for [`Breaker::record_timeout`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct PendingCall {
    started: Instant,
    timeout: Duration,
    successes: u64,
}

impl PendingCall {
    pub(crate) fn started(self) -> Instant {
        self.started
    }

    pub(crate) fn timeout(self) -> Duration {
        self.timeout
    }
}

impl Default for Breaker {
    fn default() -> Self {
        Self::new(DOUBLINGS_MAX)
    }
}

impl Breaker {
    pub(crate) fn new(doublings_max: u32) -> Self {
        Self {
            cooldowns: Backoff::new(COOLDOWN, COOLDOWN * (1 << doublings_max)),
            state: Mutex::default(),
            is_suspect: AtomicBool::default(),
            successes: AtomicU64::default(),
        }
    }

    pub(crate) fn record_failure(&self, now: Instant) {
        let mut state = self.state.lock();
        // Calls that started before the breaker opened do not extend the cooldown.
        if !state.is_probing && state.open_until.is_some_and(|open_until| now < open_until) {
            return;
        }
        let cooldown = self.cooldowns.delay(state.failures);
        state.failures = state.failures.saturating_add(1);
        state.is_probing = false;
        // Jitter keeps clients from returning at the same moment.
        state.open_until = Some(now + cooldown.mul_f64(berth_host::random_range(0.5..1.5)));
        self.is_suspect.store(true, Ordering::Release);
    }

    pub(crate) fn record_success(&self) {
        self.successes.fetch_add(1, Ordering::Relaxed);
        if self.is_suspect.load(Ordering::Acquire) {
            *self.state.lock() = BreakerState::default();
            self.is_suspect.store(false, Ordering::Release);
        }
    }

    pub(crate) fn begin_call(&self, now: Instant, timeout: Duration) -> PendingCall {
        PendingCall { started: now, timeout, successes: self.successes.load(Ordering::Relaxed) }
    }

    /// Records a timeout, and returns true if it counts as a failure.
    ///
    /// It does not count if another call succeeded in the meantime. Timeouts shorter than `threshold` count
    /// only once they add up to `threshold`.
    pub(crate) fn record_timeout(&self, pending: PendingCall, threshold: Duration, now: Instant) -> bool {
        if self.has_succeeded_since(pending) {
            return false;
        }
        if pending.timeout < threshold {
            let mut state = self.state.lock();
            let from = state.counted_until.map_or(pending.started, |until| until.max(pending.started));
            state.unresponsive_for += now.saturating_duration_since(from);
            state.counted_until = Some(now);
            self.is_suspect.store(true, Ordering::Release);
            if state.unresponsive_for < threshold {
                return false;
            }
        }
        self.record_failure(now);
        true
    }

    /// Returns true if a call has succeeded, and none has failed since.
    pub(crate) fn has_succeeded(&self) -> bool {
        self.successes.load(Ordering::Relaxed) > 0 && !self.is_suspect.load(Ordering::Acquire)
    }

    pub(crate) fn has_succeeded_since(&self, pending: PendingCall) -> bool {
        self.successes.load(Ordering::Relaxed) != pending.successes
    }

    /// Unlike [`Breaker::admit`], never starts a probe.
    pub(crate) fn is_open(&self, now: Instant) -> bool {
        self.is_suspect.load(Ordering::Acquire)
            && self.state.lock().open_until.is_some_and(|open_until| now < open_until)
    }

    /// Decides whether a call may proceed. After the cooldown, admits one probe per `COOLDOWN` until a probe
    /// reports its result.
    pub(crate) fn admit(&self, now: Instant) -> Admission {
        if !self.is_suspect.load(Ordering::Acquire) {
            return Admission::Allow;
        }
        let mut state = self.state.lock();
        match state.open_until {
            Some(open_until) if now < open_until => Admission::Reject,
            Some(_) => {
                (state.open_until, state.is_probing) = (Some(now + COOLDOWN), true);
                Admission::Probe
            }
            None => Admission::Allow,
        }
    }
}

#[cfg(test)]
impl Breaker {
    pub(crate) fn end_cooldown(&self) {
        self.state.lock().open_until = Some(Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_caller_probes_after_cooldown() {
        let breaker = Breaker::default();
        assert_eq!(breaker.admit(Instant::now()), Admission::Allow);
        breaker.record_failure(Instant::now());
        assert_eq!(breaker.admit(Instant::now()), Admission::Reject);
        let later = Instant::now() + COOLDOWN * 2;
        assert_eq!(
            [0; 3].map(|_| breaker.admit(later)),
            [Admission::Probe, Admission::Reject, Admission::Reject]
        );
        assert_eq!(breaker.admit(later + COOLDOWN), Admission::Probe, "the first probe may never finish");
        breaker.record_success();
        assert_eq!(breaker.admit(Instant::now()), Admission::Allow);
    }

    #[test]
    fn failed_probes_grow_cooldown_up_to_limit() {
        let breaker = Breaker::default();
        breaker.record_failure(Instant::now());
        for _ in 0..40 {
            breaker.end_cooldown();
            assert_eq!(breaker.admit(Instant::now()), Admission::Probe);
            breaker.record_failure(Instant::now());
        }
        let now = Instant::now();
        assert!(breaker.is_open(now + COOLDOWN * 3) && !breaker.is_open(now + COOLDOWN * 13));
    }

    #[test]
    fn concurrent_failures_count_once() {
        let breaker = Breaker::default();
        (0..40).for_each(|_| breaker.record_failure(Instant::now()));
        assert!(!breaker.is_open(Instant::now() + COOLDOWN * 2));
    }

    #[test]
    fn short_deadline_does_not_trip_breaker() {
        let (breaker, threshold) = (Breaker::default(), Duration::from_secs(1));
        let (begin, short) = (Instant::now(), Duration::from_millis(400));
        let trips = |from: u32| {
            let calls = [0; 50].map(|_| breaker.begin_call(begin + short * from, short));
            calls
                .map(|pending| breaker.record_timeout(pending, threshold, begin + short * (from + 1)))
                .contains(&true)
        };
        assert!(!trips(0), "concurrent timeouts count once");
        breaker.record_success();
        assert!(!trips(1) && !trips(2));
        assert!(trips(3), "no response for more than a second");
        breaker.record_success();
        let pending = breaker.begin_call(begin, threshold);
        breaker.record_success();
        assert!(
            !breaker.record_timeout(pending, threshold, begin + threshold),
            "another call succeeded in the meantime"
        );
        assert!(breaker.record_timeout(breaker.begin_call(begin, threshold), threshold, begin + threshold));
    }
}
