//! The machine on which a process runs: its time of day, random numbers, threads and sockets.
//!
//! A test can replace that machine for its own thread, and then runs a whole cluster deterministically. That code exists
//! only with debug assertions, so a release build calls the system directly.
//!
//! Monotonic time needs no function here, because a simulation controls [`tokio::time`].

/// Returns `$result` from the enclosing function if this thread has a simulated host.
macro_rules! simulate {
    ($host:pat => $result:expr) => {
        #[cfg(debug_assertions)]
        if let Some($host) = crate::simulated::current() {
            return $result;
        }
    };
}

pub mod net;
#[cfg(debug_assertions)]
pub mod simulated;
mod threads;

use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rand::distr::uniform::{SampleRange, SampleUniform};
use rand::distr::{Distribution, StandardUniform};
use uuid::Uuid;

pub use self::threads::{BlockingSender, Threads, block_in_place, blocking_channel, spawn_blocking};

/// Returns true if this thread runs a simulation. Its code must then wait for any job that it gives to another thread.
#[inline]
pub fn is_simulated() -> bool {
    simulate!(_ => true);
    false
}

/// Returns the time of day.
pub fn now() -> SystemTime {
    simulate!(host => host.now());
    SystemTime::now()
}

/// Returns the time of day as a duration since the Unix epoch.
pub fn since_epoch() -> Duration {
    now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Returns monotonic time since an early point in this process.
pub fn uptime() -> Duration {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    simulate!(host => host.uptime());
    ORIGIN.elapsed()
}

/// Like [`rand::random`]. Outside a simulation, the generator is cryptographically secure.
pub fn random<T>() -> T
where
    StandardUniform: Distribution<T>,
{
    simulate!(host => rand::RngExt::random(&mut host.generator()));
    rand::random()
}

/// Like [`rand::random_range`].
pub fn random_range<T: SampleUniform>(range: impl SampleRange<T>) -> T {
    simulate!(host => rand::RngExt::random_range(&mut host.generator(), range));
    rand::random_range(range)
}

/// Returns a UUIDv7 for the current time.
pub fn new_uuid() -> Uuid {
    uuid::Builder::from_unix_timestamp_millis(since_epoch().as_millis() as u64, &random()).into_uuid()
}

/// Calls `report`, which announces a finished sync. A simulated disk can make that late.
pub fn finish_sync(report: impl FnOnce() + Send + 'static) {
    simulate!(host => host.finish_sync(Box::new(report)));
    report();
}
