//! The one clock of a test bed. The load of the machine must not decide a test, so it differs from real time:
//!
//! - It runs only as fast as the test's runtime gets its turns. A starved test sees no timeout and no expiry.
//! - The time of day stands still while a test waits for the node to rest, so no timer starts new work meanwhile.
//! - A test can make the time of day jump. That ends no time limit.

use std::sync::Arc;
use std::time::Duration;

use berth_azure::ClientClock;
use berth_consensus::raft;
use berth_emulator::{Clock, Time, WaitFuture, WallClock};
use berth_sim::{apply, simulated};
use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

const TICK: Duration = Duration::from_millis(25);
/// A late tick counts for only this long.
const TICK_MAX: Duration = Duration::from_millis(50);

#[derive(Clone)]
pub struct BedClock {
    started: Instant,
    /// Its receivers wake after a jump, and when a hold ends.
    state: Arc<watch::Sender<State>>,
}

struct State {
    ticked_at: Instant,
    /// The running time at that tick.
    running: Duration,
    /// The time of day at that tick.
    time: Time,
    holds: u32,
}

impl State {
    fn since_tick(&self) -> Duration {
        self.ticked_at.elapsed().min(TICK_MAX)
    }

    fn now(&self) -> Time {
        if self.holds > 0 { self.time } else { self.time.plus(self.since_tick()) }
    }

    fn tick(&mut self) {
        self.time = self.now();
        self.running += self.since_tick();
        self.ticked_at = Instant::now();
    }
}

/// Keeps the time of day still until it is dropped.
pub struct Hold<'a>(&'a BedClock);

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        self.0.state.send_modify(|state| {
            state.tick();
            state.holds -= 1;
        });
    }
}

impl BedClock {
    /// The clock runs until the current runtime stops.
    pub fn start() -> Self {
        let started = Instant::now();
        let state =
            State { ticked_at: started, running: Duration::ZERO, time: WallClock::new().now(), holds: 0 };
        let clock = Self { started, state: Arc::new(watch::Sender::new(state)) };
        let weak = Arc::downgrade(&clock.state);
        tokio::spawn(async move {
            while let Some(state) = weak.upgrade() {
                state.send_if_modified(|state| {
                    state.tick();
                    false
                });
                sleep(TICK).await;
            }
        });
        clock
    }

    pub fn hold(&self) -> Hold<'_> {
        self.state.send_if_modified(|state| {
            state.tick();
            state.holds += 1;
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

/// Tokens expire by the time of day, and calls time out by the running time.
impl ClientClock for BedClock {
    fn elapsed(&self) -> Duration {
        let state = self.state.borrow();
        state.running + state.since_tick()
    }

    fn since_epoch(&self) -> Duration {
        Duration::from_micros(self.now().micros())
    }

    fn draw(&self) -> f64 {
        0.5
    }

    fn pause(&self, length: Duration) -> BoxFuture<'static, ()> {
        self.until(self.elapsed() + length)
    }

    fn until(&self, at: Duration) -> BoxFuture<'static, ()> {
        let clock = self.clone();
        Box::pin(async move {
            while clock.elapsed() < at {
                sleep(at.saturating_sub(clock.elapsed())).await;
            }
        })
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

    fn instant(&self) -> Instant {
        self.clock.started + self.clock.elapsed()
    }

    fn sleep(&self, time: Duration) -> BoxFuture<'_, ()> {
        if self.skips_sleeps {
            self.clock.advance(time);
            return Box::pin(sleep(Duration::from_millis(1)));
        }
        self.clock.wait_until(self.clock.now().plus(time))
    }

    fn idle(&self, time: Duration) -> BoxFuture<'_, ()> {
        if self.skips_sleeps { self.clock.pause(time) } else { self.sleep(time) }
    }
}

#[apply(simulated!)]
async fn starved_test_sees_no_timeout() {
    let clock: Arc<dyn raft::Clock> = Arc::new(NodeClock { clock: BedClock::start(), skips_sleeps: false });
    let starved = async {
        std::thread::sleep(8 * TICK_MAX);
        sleep(TICK).await;
    };
    assert!(clock.timeout(6 * TICK_MAX, starved).await.is_ok());
}

#[apply(simulated!)]
async fn hold_stops_the_time_of_day_but_no_time_limit() {
    let clock = BedClock::start();
    let node: Arc<dyn raft::Clock> = Arc::new(NodeClock { clock: clock.clone(), skips_sleeps: false });
    let _hold = clock.hold();
    assert!(node.timeout(TICK_MAX, node.sleep(TICK)).await.is_err());
}
