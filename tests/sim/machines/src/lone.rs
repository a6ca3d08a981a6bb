//! One machine without a world, for a test that needs no faults between machines.
//!
//! Its clock moves only while all tasks wait, so the load of the real machine decides no timeout. A segment takes a
//! millisecond, and a sync takes no time. A loop that neither sleeps nor calls stops the clock.

use std::cell::RefCell;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Waker;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use berth_host::simulated::{Connecting, Host, Port};
use parking_lot::Mutex;
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use tokio::task::LocalSet;
use tokio::time::Instant;

use crate::machine::{BEGINNING, Entered};
use crate::network::Network;
use crate::{paused_runtime, socket};

const IP: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const SEED: u64 = 0;
/// Without it, the events of several calls would have equal times, and a loop of calls would stop the clock.
const LATENCY: Duration = Duration::from_millis(1);

/// Turns an `async fn` into a test that [`run`](crate::run) runs. Write `#[apply(simulated!)]` above it.
#[macro_export]
macro_rules! simulated {
    ($(#[$attribute:meta])* async fn $name:ident() $body:block) => {
        #[test]
        $(#[$attribute])*
        fn $name() {
            $crate::run(async $body)
        }
    };
}

/// Runs `test` as the only process of a machine at 127.0.0.1. It may use `spawn_local`.
pub fn run<T>(test: impl Future<Output = T>) -> T {
    // Without the box, each of a thousand tests would compile its own copy of tokio's scheduler.
    run_boxed(Box::pin(test))
}

fn run_boxed<T>(test: Pin<Box<dyn Future<Output = T> + '_>>) -> T {
    let network = Arc::new(Mutex::new(Network::new(SEED)));
    network.lock().jitter = Duration::ZERO;
    let runtime = paused_runtime(SEED);
    let started = runtime.block_on(async { Instant::now() });
    let random = RefCell::new(SmallRng::seed_from_u64(SEED));
    let _host = Entered::new(Rc::new(LoneMachine { network: Arc::clone(&network), random, started }));
    runtime.spawn(deliver(network));
    let result = LocalSet::new().block_on(&runtime, test);
    // The remaining tasks may use the host when they are dropped.
    drop(runtime);
    result
}

async fn deliver(network: Arc<Mutex<Network>>) {
    let sent = Arc::clone(&network.lock().sent);
    loop {
        sent.notified().await;
        tokio::time::sleep(LATENCY).await;
        let wakers = network.lock().deliver();
        wakers.into_iter().for_each(Waker::wake);
    }
}

struct LoneMachine {
    network: Arc<Mutex<Network>>,
    random: RefCell<SmallRng>,
    started: Instant,
}

impl Host for LoneMachine {
    fn now(&self) -> SystemTime {
        UNIX_EPOCH + BEGINNING + self.uptime()
    }

    fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    fn generator(&self) -> SmallRng {
        SmallRng::from_rng(&mut *self.random.borrow_mut())
    }

    fn finish_sync(&self, report: Box<dyn FnOnce() + Send>) {
        report();
    }

    fn bind(&self, addr: SocketAddr) -> io::Result<Arc<dyn Port>> {
        socket::bind(&self.network, SocketAddr::new(IP, addr.port()))
    }

    fn connect(&self, addr: SocketAddr) -> Connecting {
        socket::connect(&self.network, IP, addr)
    }
}
