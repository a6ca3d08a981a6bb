//! A node's source of time.

use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::Instant;
use tokio::time::error::Elapsed;

/// A clock that tests can replace.
pub trait Clock: Send + Sync + 'static {
    /// Returns the wall-clock time in Unix milliseconds.
    fn now_ms(&self) -> u64;

    /// Returns monotonic time since an arbitrary point in this process. Use it for waits that must outlast
    /// another node's activity, because the wall clock can jump.
    fn monotonic(&self) -> Duration {
        berth_host::uptime()
    }

    /// Returns the time against which the waits for Azure are limited. It must not jump ahead, because calls in flight
    /// would then time out. A test's clock can stop it, to hold an answer of Azure for as long as it likes.
    fn instant(&self) -> Instant {
        Instant::now()
    }

    /// Sleeps for `duration` on this clock.
    fn sleep(&self, duration: Duration) -> BoxFuture<'_, ()> {
        Box::pin(tokio::time::sleep(duration))
    }

    /// Waits between the rounds of a background task. A clock that skips sleeps must not skip this wait, because
    /// the task would then spin.
    fn idle(&self, duration: Duration) -> BoxFuture<'_, ()> {
        Box::pin(tokio::time::sleep(duration))
    }
}

impl dyn Clock {
    /// Like [`tokio::time::timeout`], measured by [`Clock::instant`].
    pub fn timeout<F: Future>(
        &self,
        limit: Duration,
        future: F,
    ) -> impl Future<Output = Result<F::Output, Elapsed>> {
        self.timeout_at(self.instant() + limit, future)
    }

    /// Like [`tokio::time::timeout_at`], for a deadline from [`Clock::instant`].
    pub fn timeout_at<F: Future>(
        &self,
        deadline: Instant,
        future: F,
    ) -> impl Future<Output = Result<F::Output, Elapsed>> {
        let mut future = Box::pin(future);
        async move {
            loop {
                let result =
                    tokio::time::timeout(deadline.saturating_duration_since(self.instant()), &mut future)
                        .await;
                if result.is_ok() || self.instant() >= deadline {
                    return result;
                }
            }
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn now_ms(&self) -> u64 {
        u64::try_from(berth_host::since_epoch().as_millis()).unwrap_or(u64::MAX)
    }
}
