//! One circuit breaker per consistency level. An outage can affect one level and spare the others.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use berth_proto::v1;
use berth_proto::v1::consistency::Level;
use tokio::time::Instant;

use super::response;
use crate::breaker::{Admission, Breaker, PendingCall};
use crate::error::Error;

/// Timeout for the bounded-read fallback. A node serves it from memory, so it takes one round trip.
pub(super) const BOUNDED_READ_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(super) struct LevelBreakers {
    /// For reads that need a quorum.
    linearizable: LevelBreaker,
    /// For bounded reads, which need a node that was recently in contact with a quorum.
    recent: LevelBreaker,
    /// For reads that any node can serve.
    any: LevelBreaker,
    /// Bounded reads that allow at least this age use `any`.
    age_max: Duration,
}

#[derive(Debug, Default)]
pub(super) struct LevelBreaker {
    breaker: Breaker,
    /// A healthy cluster responds within this time.
    threshold: Duration,
    /// Locked while a probe runs.
    pub(super) probe: Arc<tokio::sync::Mutex<()>>,
    pub(super) uses_fallbacks: AtomicBool,
}

impl LevelBreakers {
    pub(super) fn new(patience: Duration, age_max: Duration) -> Self {
        let breaker = |threshold| LevelBreaker { threshold, ..LevelBreaker::default() };
        let any = breaker(patience.min(BOUNDED_READ_TIMEOUT));
        Self { linearizable: breaker(patience), recent: breaker(patience), any, age_max }
    }

    pub(super) fn linearizable(&self) -> &LevelBreaker {
        &self.linearizable
    }

    /// Returns `None` for `at_least` reads. No fallback can honor a token, and a healthy node may still be
    /// behind it.
    pub(super) fn for_consistency(&self, consistency: Option<&v1::Consistency>) -> Option<&LevelBreaker> {
        match consistency.and_then(|consistency| consistency.level.as_ref()) {
            None | Some(Level::Linearizable(_)) => Some(&self.linearizable),
            Some(Level::Bounded(age)) if response::duration(*age) < self.age_max => Some(&self.recent),
            Some(Level::Bounded(_) | Level::Local(_)) => Some(&self.any),
            Some(Level::AtLeast(_)) => None,
        }
    }
}

impl LevelBreaker {
    /// Stays false after the cooldown, until a call succeeds.
    pub(super) fn admits(&self) -> bool {
        self.breaker.admit(Instant::now()) == Admission::Allow
    }

    /// Begins a call if the breaker admits it.
    pub(super) fn admit(&self, now: Instant, deadline: Instant) -> Option<PendingCall> {
        let is_admitted = self.breaker.admit(now) == Admission::Allow;
        is_admitted.then(|| self.breaker.begin_call(now, deadline.saturating_duration_since(now)))
    }

    pub(super) fn start_fallbacks(&self) {
        if !self.uses_fallbacks.swap(true, Ordering::Relaxed) {
            tracing::warn!("the cluster did not answer in time or has no quorum; lookups now use fallbacks");
        }
    }

    pub(super) fn end_fallbacks(&self) {
        if self.uses_fallbacks.swap(false, Ordering::Relaxed) {
            tracing::info!("the cluster answers again; lookups no longer use fallbacks");
        }
    }

    pub(super) fn is_open(&self) -> bool {
        self.breaker.is_open(Instant::now())
    }

    pub(super) fn begin_call(&self, deadline: Instant) -> PendingCall {
        let now = Instant::now();
        self.breaker.begin_call(now, deadline.saturating_duration_since(now))
    }

    pub(super) fn record_result(&self, pending: PendingCall, error: Option<&Error>) {
        match error {
            Some(error) if error.is_outage() => self.record_timeout(pending),
            _ => self.breaker.record_success(),
        }
    }

    pub(super) fn record_timeout(&self, pending: PendingCall) {
        self.breaker.record_timeout(pending, self.threshold, Instant::now());
    }
}
