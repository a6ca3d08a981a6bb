//! Client counters.

use std::sync::atomic::{AtomicU64, Ordering};

/// Shared by all clones of a client.
#[derive(Debug, Default)]
pub(crate) struct ClientCounters {
    /// Attempts after the first, excluding redirects to the leader.
    pub(crate) retries: AtomicU64,
    /// Lookups that were also sent to a second node.
    pub(crate) hedges: AtomicU64,
}

impl ClientCounters {
    pub(crate) fn read(counter: &AtomicU64) -> u64 {
        counter.load(Ordering::Relaxed)
    }
}
