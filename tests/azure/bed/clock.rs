//! The time of day of a test bed. It runs with the simulated machine's clock, with two exceptions:
//!
//! - It stands still while a test waits for the node to rest, so no timer starts new work meanwhile.
//! - A test can make it jump. That ends no time limit.

use std::sync::Arc;
use std::time::Duration;

use berth_azure::ClientClock;
use berth_consensus::raft;
use berth_emulator::{Clock, Time, WaitFuture, WallClock};
use berth_sim::{apply, simulated};
use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// A skipped sleep still takes this long. Otherwise a node that polls would keep all other timers from firing.
const SKIP: Duration = Duration::from_millis(1);

#[derive(Clone)]
pub struct BedClock {
    started: Instant,
    /// Its receivers wake after a jump, and when a hold ends.
    state: Arc<watch::Sender<State>>,
}

struct State {
    set_at: Instant,
    /// The time of day at `set_at`.
    time: Time,
    holds: u32,
}

impl State {
    fn now(&self) -> Time {
        if self.holds > 0 { self.time } else { self.time.plus(self.set_at.elapsed()) }
    }

    fn set_holds(&mut self, holds: u32) {
        *self = Self { set_at: Instant::now(), time: self.now(), holds };
    }
}

/// Keeps the time of day still until it is dropped.
pub struct Hold<'a>(&'a BedClock);

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        self.0.state.send_modify(|state| state.set_holds(state.holds - 1));
    }
}

impl BedClock {
    pub fn start() -> Self {
        assert!(berth_host::is_simulated(), "mark the test with `#[apply(simulated!)]`");
        let started = Instant::now();
        let state = State { set_at: started, time: WallClock::new().now(), holds: 0 };
        Self { started, state: Arc::new(watch::Sender::new(state)) }
    }

    pub fn hold(&self) -> Hold<'_> {
        self.state.send_if_modified(|state| {
            state.set_holds(state.holds + 1);
            false
        });
        Hold(self)
    }
}

impl Clock for BedClock {
    fn now(&self) -> Time {
        self.state.borrow().now()
    }

    fn wait_until(&self, at: Time) -> WaitFuture {
        let clock = self.clone();
        let mut changes = self.state.subscribe();
        Box::pin(async move {
            while clock.now() < at {
                let is_held = clock.state.borrow().holds > 0;
                let remaining = if is_held { Duration::MAX } else { at.since(clock.now()) };
                let _ = timeout(remaining, changes.changed()).await;
            }
        })
    }

    fn advance(&self, by: Duration) {
        self.state.send_modify(|state| state.time = state.time.plus(by));
    }
}

/// Tokens expire by the time of day, and calls time out by the machine's clock.
impl ClientClock for BedClock {
    fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    fn since_epoch(&self) -> Duration {
        Duration::from_micros(self.now().micros())
    }

    fn draw(&self) -> f64 {
        0.5
    }

    fn pause(&self, length: Duration) -> BoxFuture<'static, ()> {
        Box::pin(sleep(length))
    }

    fn until(&self, at: Duration) -> BoxFuture<'static, ()> {
        Box::pin(sleep_until(self.started + at))
    }
}

/// The test bed's clock, adapted for the node.
pub struct NodeClock {
    pub clock: BedClock,
    /// Each sleep makes the clock jump, instead of waiting.
    pub skips_sleeps: bool,
}

impl raft::Clock for NodeClock {
    fn now_ms(&self) -> u64 {
        self.clock.now().micros() / 1_000
    }

    fn monotonic(&self) -> Duration {
        self.clock.since_epoch()
    }

    fn sleep(&self, time: Duration) -> BoxFuture<'_, ()> {
        if self.skips_sleeps {
            self.clock.advance(time);
            return self.clock.pause(SKIP);
        }
        self.clock.wait_until(self.clock.now().plus(time))
    }

    fn idle(&self, time: Duration) -> BoxFuture<'_, ()> {
        if self.skips_sleeps { self.clock.pause(time) } else { self.sleep(time) }
    }
}

#[apply(simulated!)]
async fn starved_test_sees_no_timeout() {
    let starved = async {
        std::thread::sleep(Duration::from_millis(100));
        sleep(SKIP).await;
    };
    assert!(timeout(Duration::from_millis(50), starved).await.is_ok());
}

#[apply(simulated!)]
async fn hold_stops_the_time_of_day_but_no_time_limit() {
    let clock = BedClock::start();
    let node: Arc<dyn raft::Clock> = Arc::new(NodeClock { clock: clock.clone(), skips_sleeps: false });
    let _hold = clock.hold();
    assert!(node.timeout(Duration::from_secs(2), node.sleep(Duration::from_secs(1))).await.is_err());
}
