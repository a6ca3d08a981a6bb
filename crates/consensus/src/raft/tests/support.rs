//! Helpers that the tests of `berth-server` also include.

use std::net::{SocketAddr, TcpListener};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

/// Generous enough for a busy machine.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a free address on a unique loopback IP, so no other test's connection can take the port before it
/// is bound.
pub fn free_address() -> String {
    static HOSTS: AtomicU16 = AtomicU16::new(1);
    let [high, low] = HOSTS.fetch_add(1, Ordering::Relaxed).to_be_bytes();
    let listener = TcpListener::bind(SocketAddr::from(([127, 1, high, low], 0))).unwrap();
    listener.local_addr().unwrap().to_string()
}

pub async fn until(description: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < WAIT_TIMEOUT, "timed out waiting until {description}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
