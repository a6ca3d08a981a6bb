//! The clock, random numbers and disk of one process.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use berth_host::simulated::{self, Connecting, Host, Port};
use parking_lot::Mutex;
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use tokio::time::Instant;

use crate::network::Network;
use crate::{derive, socket};

/// The time of day at which a world begins, since the Unix epoch.
pub(crate) const BEGINNING: Duration = Duration::from_secs(1_800_000_000);
/// The longest sync of a healthy disk.
const SYNC_MAX: Duration = Duration::from_millis(6);

type Report = Box<dyn FnOnce() + Send>;

pub(crate) struct Machine {
    network: Arc<Mutex<Network>>,
    ip: IpAddr,
    seed: u64,
    random: RefCell<SmallRng>,
    /// The start of the process, on its own clock and on the world's.
    started: (Instant, Duration),
    /// The unfinished syncs, each with its end.
    syncs: RefCell<VecDeque<(Duration, Report)>>,
}

/// Makes a machine the host of this thread until it is dropped.
pub(crate) struct Entered;

impl Entered {
    pub(crate) fn new(host: Rc<dyn Host>) -> Self {
        simulated::set(Some(host));
        Self
    }
}

impl Drop for Entered {
    fn drop(&mut self) {
        simulated::set(None);
    }
}

impl Machine {
    /// Must run on the process's runtime.
    pub(crate) fn start(network: Arc<Mutex<Network>>, ip: IpAddr, seed: u64) -> Self {
        let started = (Instant::now(), network.lock().now);
        let random = RefCell::new(SmallRng::seed_from_u64(seed));
        Self { network, ip, seed, random, started, syncs: RefCell::default() }
    }

    pub(crate) fn enter(self: &Rc<Self>) -> Entered {
        Entered::new(self.clone())
    }

    /// Lets the process work between these times.
    pub(crate) async fn run(&self, start: Duration, end: Duration) {
        // After a pause, all overdue timers fire at once.
        if start > self.world_time() {
            tokio::time::advance(start - self.world_time()).await;
        }
        while self.syncs.borrow().front().is_some_and(|(end, _)| *end <= start) {
            let (_, report) = self.syncs.borrow_mut().pop_front().unwrap();
            report();
        }
        tokio::time::sleep_until(self.started.0 + (end - self.started.1)).await;
    }

    fn world_time(&self) -> Duration {
        self.started.1 + self.uptime()
    }
}

impl Host for Machine {
    fn now(&self) -> SystemTime {
        UNIX_EPOCH + BEGINNING + self.world_time()
    }

    fn uptime(&self) -> Duration {
        self.started.0.elapsed()
    }

    fn generator(&self) -> SmallRng {
        SmallRng::from_rng(&mut *self.random.borrow_mut())
    }

    fn finish_sync(&self, report: Report) {
        let now = self.world_time();
        let mut network = self.network.lock();
        let late = network.conditions.late_syncs.get(&self.ip).copied().unwrap_or_default();
        network.effects.late_syncs.insert((self.ip, late));
        let usual = Duration::from_nanos(derive(self.seed, now) % SYNC_MAX.as_nanos() as u64);
        self.syncs.borrow_mut().push_back((now + usual + late, report));
    }

    fn bind(&self, addr: SocketAddr) -> io::Result<Arc<dyn Port>> {
        socket::bind(&self.network, SocketAddr::new(self.ip, addr.port()))
    }

    fn connect(&self, addr: SocketAddr) -> Connecting {
        socket::connect(&self.network, self.ip, addr)
    }
}
