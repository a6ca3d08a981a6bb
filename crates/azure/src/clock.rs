//! Abstracts time and randomness, so that tests can run retries and deadlines without waiting.

use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::Instant;

/// The client's clock, timers and random numbers.
pub trait ClientClock: Send + Sync + 'static {
    /// Returns monotonic time since an arbitrary origin.
    fn elapsed(&self) -> Duration;

    /// Returns wall-clock time since the Unix epoch.
    fn since_epoch(&self) -> Duration;

    /// Returns a random number in `[0, 1)` for jitter.
    fn draw(&self) -> f64;

    /// Sleeps for at least `duration`, between attempts or polls.
    fn pause(&self, duration: Duration) -> BoxFuture<'static, ()>;

    /// Completes once [`ClientClock::elapsed`] has reached `deadline`.
    ///
    /// This is separate from [`ClientClock::pause`], so that a test clock can skip sleeps without firing
    /// timeouts.
    fn until(&self, deadline: Duration) -> BoxFuture<'static, ()>;
}

/// The system clock and random number generator.
#[derive(Debug, Clone)]
pub struct System {
    start: Instant,
}

impl System {
    pub fn new() -> Self {
        Self { start: Instant::now() }
    }
}

impl Default for System {
    fn default() -> Self {
        Self::new()
    }
}

impl ClientClock for System {
    fn elapsed(&self) -> Duration {
        self.start.elapsed()
    }

    fn since_epoch(&self) -> Duration {
        berth_host::since_epoch()
    }

    fn draw(&self) -> f64 {
        berth_host::random()
    }

    fn pause(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(duration))
    }

    fn until(&self, deadline: Duration) -> BoxFuture<'static, ()> {
        let remaining = deadline.saturating_sub(self.elapsed());
        Box::pin(tokio::time::sleep(remaining))
    }
}
