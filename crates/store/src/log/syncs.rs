//! Tracks the log's syncs. It takes no lock, because a sync that hangs can hold the log's.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

#[derive(Default)]
pub(super) struct SyncObserver {
    requested: AtomicU64,
    finished: AtomicU64,
    /// Receives the time from each append to its sync.
    pub(super) on_append: OnceLock<Box<dyn Fn(Duration) + Send + Sync>>,
}

impl SyncObserver {
    pub(super) fn count_request(&self) {
        self.requested.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn count_finish(&self) {
        self.finished.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn oldest_pending(&self) -> Option<u64> {
        let finished = self.finished.load(Ordering::Relaxed);
        (finished < self.requested.load(Ordering::Relaxed)).then_some(finished)
    }
}
