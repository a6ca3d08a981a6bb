//! A world of simulated machines. Each runs one process, and the processes take turns on the caller's thread.
//!
//! A process is a tokio runtime with paused time. It has no I/O driver, so code that opens a real socket panics.
//! Its files are real. Equal seeds and equal calls give equal runs, if [`IS_DETERMINISTIC`].
//!
//! A test that needs only one process uses [`simulated!`] instead of a [`World`].
#![cfg(debug_assertions)]
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by panicking")]

mod lone;
mod machine;
mod network;
mod socket;

use std::collections::BTreeMap;
use std::hash::Hash;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

pub use macro_rules_attribute::apply;
use parking_lot::Mutex;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;
use xxhash_rust::xxh3::Xxh3;

pub use self::lone::run;
use self::machine::Machine;
use self::network::Network;
pub use self::network::{Conditions, Link, Sent};

/// False if `RUSTFLAGS` has replaced the flag in `.cargo/config.toml`. tokio then polls in an order of its own choice.
pub const IS_DETERMINISTIC: bool = cfg!(tokio_unstable);

/// The length of a turn. A segment arrives at the start of a later turn.
const TURN: Duration = Duration::from_millis(4);

pub struct World {
    seed: u64,
    network: Arc<Mutex<Network>>,
    processes: BTreeMap<IpAddr, Process>,
}

struct Process {
    runtime: Runtime,
    machine: Rc<Machine>,
}

impl World {
    pub fn new(seed: u64) -> Self {
        Self { seed, network: Arc::new(Mutex::new(Network::new(seed))), processes: BTreeMap::new() }
    }

    /// Returns the time since the world began.
    pub fn now(&self) -> Duration {
        self.network.lock().now
    }

    pub fn set_conditions(&self, conditions: Conditions) {
        self.network.lock().conditions = conditions;
    }

    /// Returns true if one of these conditions has ever made a process, a segment or a sync wait.
    pub fn has_felt(&self, conditions: &Conditions) -> bool {
        self.network.lock().effects.include_any(conditions)
    }

    /// Returns the data that was sent to `ip` since the last call, whether or not it has arrived.
    pub fn tap(&self, ip: IpAddr) -> Vec<Sent> {
        std::mem::take(self.network.lock().taps.entry(ip).or_default())
    }

    pub fn is_running(&self, ip: IpAddr) -> bool {
        self.processes.contains_key(&ip)
    }

    /// Adds a task to the process at `ip`. Starts that process if necessary.
    pub fn spawn<T: Send + 'static>(
        &mut self,
        ip: IpAddr,
        task: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        if !self.is_running(ip) {
            self.start(ip);
        }
        self.processes[&ip].runtime.spawn(task)
    }

    fn start(&mut self, ip: IpAddr) {
        let seed = derive(self.seed, (ip, self.now()));
        let runtime = paused_runtime(seed);
        let machine = runtime.block_on(async { Machine::start(Arc::clone(&self.network), ip, seed) });
        self.processes.insert(ip, Process { runtime, machine: Rc::new(machine) });
    }

    /// Calls `access` as the process at `ip`, which must be running. No time passes.
    pub fn enter<T>(&self, ip: IpAddr, access: impl FnOnce() -> T) -> T {
        let process = &self.processes[&ip];
        let _guards = (process.runtime.enter(), process.machine.enter());
        access()
    }

    /// Ends a process without warning. Its machine closes its connections.
    pub fn kill(&mut self, ip: IpAddr) {
        let Some(Process { runtime, machine }) = self.processes.remove(&ip) else { return };
        // A runtime drops its tasks in an order that depends on other threads, so they must find their sockets closed.
        self.network.lock().close_all(ip);
        let _guard = machine.enter();
        drop(runtime);
    }

    /// Delivers the segments that are due, and gives each process that is not paused a turn.
    pub fn step(&mut self) {
        let (wakers, end, paused) = {
            let mut network = self.network.lock();
            (network.deliver(), network.now + TURN, network.conditions.paused.clone())
        };
        wakers.into_iter().for_each(Waker::wake);
        for (ip, Process { runtime, machine }) in self.processes.iter().filter(|(ip, _)| !paused.contains(ip))
        {
            let _guards = (machine.enter(), tracing::info_span!("process", %ip).entered());
            runtime.block_on(machine.run(end - TURN, end));
        }
        let mut network = self.network.lock();
        network.effects.paused.extend(paused.into_iter().filter(|ip| self.is_running(*ip)));
        network.now = end;
    }
}

impl Drop for World {
    fn drop(&mut self) {
        while let Some(ip) = self.processes.keys().next().copied() {
            self.kill(ip);
        }
    }
}

#[cfg_attr(not(tokio_unstable), expect(unused_variables, reason = "only that flag lets tokio take a seed"))]
fn paused_runtime(seed: u64) -> Runtime {
    let mut builder = Builder::new_current_thread();
    // The seed decides the branches of `select!`, and the order in which a `watch` wakes its receivers.
    #[cfg(tokio_unstable)]
    builder
        .rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()))
        .unhandled_panic(tokio::runtime::UnhandledPanic::ShutdownRuntime);
    builder.enable_time().start_paused(true).build().unwrap()
}

/// Returns a random number that depends only on its arguments, so that one more event shifts no other.
fn derive(seed: u64, key: impl Hash) -> u64 {
    let mut hasher = Xxh3::with_seed(seed);
    key.hash(&mut hasher);
    hasher.digest()
}
