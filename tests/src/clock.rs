//! A node's clock that a test moves. The unit tests of `berth-reconcile` include this file.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use berth_consensus::raft::Clock;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

pub const START_MS: u64 = 1_700_000_000_000;

/// A clock that moves only when it is told to, or when a task sleeps. Clones share their time.
#[derive(Clone)]
pub struct ManualClock {
    passed_ms: Arc<AtomicU64>,
    expired_ms: Arc<AtomicU64>,
    created: Instant,
}

impl Default for ManualClock {
    fn default() -> Self {
        Self { passed_ms: Arc::default(), expired_ms: Arc::default(), created: Instant::now() }
    }
}

impl ManualClock {
    pub fn advance(&self, time: Duration) {
        self.passed_ms.fetch_add(time.as_millis() as u64, Ordering::SeqCst);
    }

    /// Ends the time limits of up to `time`. Until then, a call waits for as long as a test holds Azure's answer.
    pub fn expire(&self, time: Duration) {
        self.expired_ms.fetch_add(time.as_millis() as u64, Ordering::SeqCst);
    }
}

impl Clock for ManualClock {
    fn now_ms(&self) -> u64 {
        START_MS + self.passed_ms.load(Ordering::SeqCst)
    }

    fn monotonic(&self) -> Duration {
        Duration::from_millis(self.now_ms())
    }

    fn instant(&self) -> Instant {
        self.created + Duration::from_millis(self.expired_ms.load(Ordering::SeqCst))
    }

    fn sleep(&self, time: Duration) -> BoxFuture<'_, ()> {
        self.advance(time);
        Box::pin(tokio::task::yield_now())
    }
}
