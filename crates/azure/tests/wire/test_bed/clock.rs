use std::sync::Arc;
use std::time::Duration;

use berth_azure::ClientClock;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;

/// A manual clock. A pause advances it immediately; otherwise only the test does.
#[derive(Clone)]
pub struct TestClock {
    now: Arc<watch::Sender<Duration>>,
    pauses: Arc<Mutex<Vec<Duration>>>,
    jitter: Arc<Mutex<f64>>,
}

impl TestClock {
    pub fn new() -> Self {
        let now = watch::Sender::new(Duration::ZERO);
        Self { now: Arc::new(now), pauses: Arc::default(), jitter: Arc::new(Mutex::new(0.5)) }
    }

    pub fn advance(&self, duration: Duration) {
        self.now.send_modify(|now| *now += duration);
    }

    pub fn set_jitter(&self, jitter: f64) {
        *self.jitter.lock() = jitter;
    }

    /// Returns the pauses that the client has requested.
    pub fn pauses(&self) -> Vec<Duration> {
        self.pauses.lock().clone()
    }
}

impl ClientClock for TestClock {
    fn elapsed(&self) -> Duration {
        *self.now.borrow()
    }

    fn since_epoch(&self) -> Duration {
        Duration::from_secs(1_767_225_600) + self.elapsed()
    }

    fn draw(&self) -> f64 {
        *self.jitter.lock()
    }

    fn pause(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.pauses.lock().push(duration);
        self.advance(duration);
        Box::pin(std::future::ready(()))
    }

    fn until(&self, deadline: Duration) -> BoxFuture<'static, ()> {
        let mut now = self.now.subscribe();
        Box::pin(async move {
            // The sender lives as long as the clock, which the client holds.
            let _ = now.wait_for(|now| *now >= deadline).await;
        })
    }
}
