//! Caches the token signing keys. They can rotate at any time, so the cache refreshes hourly and when a token
//! has an unknown key ID.

use std::sync::Arc;
use std::time::Duration;

use berth_io::CredentialError;
use jsonwebtoken::Algorithm;
use parking_lot::RwLock;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::Instant;

use super::source::{KeyFetcher, KeyLocation, KeySet};

/// The periodic refresh drops revoked keys.
const REFRESH_INTERVAL: Duration = Duration::from_secs(3_600);
/// Maximum delay after a failed refresh.
pub const KEY_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// A call with a new key ID waits for the fetch.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct KeyCache {
    fetcher: KeyFetcher,
    algorithms: &'static [Algorithm],
    refresh_interval_min: Duration,
    on_refresh: Box<dyn Fn(bool) + Send + Sync>,
    keys: RwLock<Arc<KeySet>>,
    /// The error of the last refresh.
    problem: RwLock<Option<String>>,
    /// The end of the last refresh. The lock is held for the duration of a refresh.
    pub(super) last_refresh: Arc<Mutex<Option<Instant>>>,
}

impl std::fmt::Debug for KeyCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "KeyCache({})", self.fetcher.location)
    }
}

impl KeyCache {
    pub(super) fn new(
        fetcher: KeyFetcher,
        algorithms: &'static [Algorithm],
        refresh_interval_min: Duration,
        on_refresh: Box<dyn Fn(bool) + Send + Sync>,
    ) -> Self {
        let (keys, problem, last_refresh) = Default::default();
        Self { fetcher, algorithms, refresh_interval_min, on_refresh, keys, problem, last_refresh }
    }

    pub(super) fn load_file(&self) -> Result<(), CredentialError> {
        if let KeyLocation::File(path) = &self.fetcher.location {
            *self.keys.write() = Arc::new(KeySet::read(path, self.algorithms)?);
        }
        Ok(())
    }

    pub(super) fn current(&self) -> Arc<KeySet> {
        Arc::clone(&self.keys.read())
    }

    pub(super) fn problem(&self) -> Option<String> {
        self.problem.read().clone()
    }

    /// Returns true if valid keys may be missing from the cache.
    pub(super) fn is_stale(&self) -> bool {
        self.problem.read().is_some() || self.current().keys.is_empty()
    }

    /// Refreshes the cache if it lacks this key, subject to the rate limit. Concurrent callers share one
    /// refresh.
    pub(super) async fn ensure_key(self: &Arc<Self>, id: &str) {
        if self.current().keys.contains_key(id) {
            return;
        }
        let last_refresh = Arc::clone(&self.last_refresh).lock_owned().await;
        if self.is_due(*last_refresh, self.refresh_interval_min) {
            // Spawn the refresh, so that a cancelled caller does not cancel it for the others. If the task
            // panics, the cache is unchanged.
            let _ = tokio::spawn(Arc::clone(self).refresh(last_refresh)).await;
        }
    }

    pub(super) fn refresh_if_due(self: &Arc<Self>) {
        if let Ok(last_refresh) = Arc::clone(&self.last_refresh).try_lock_owned()
            && self.is_due(*last_refresh, REFRESH_INTERVAL)
        {
            tokio::spawn(Arc::clone(self).refresh(last_refresh));
        }
    }

    fn is_due(&self, last_refresh: Option<Instant>, interval: Duration) -> bool {
        let interval = if self.is_stale() { interval.min(KEY_RETRY_INTERVAL) } else { interval };
        last_refresh.is_none_or(|last_refresh| last_refresh.elapsed() >= interval)
    }

    pub(super) async fn fetch(&self) -> Result<KeySet, String> {
        let fetched = tokio::time::timeout(FETCH_TIMEOUT, self.fetcher.fetch(self.algorithms)).await;
        fetched.map_err(|_| {
            format!("{} did not respond within {} s", self.fetcher.location, FETCH_TIMEOUT.as_secs())
        })?
    }

    async fn refresh(self: Arc<Self>, mut last_refresh: OwnedMutexGuard<Option<Instant>>) {
        let fetched = self.fetch().await;
        *last_refresh = Some(Instant::now());
        (self.on_refresh)(fetched.is_ok());
        match fetched {
            Ok(keys) => {
                *self.keys.write() = Arc::new(keys);
                *self.problem.write() = None;
            }
            Err(problem) => {
                let is_first_failure = self.problem.write().replace(problem.clone()).is_none();
                if is_first_failure {
                    tracing::warn!(place = %self.fetcher.location, problem, "cannot refresh the token signing keys; keeping the previous keys");
                }
            }
        }
    }
}
