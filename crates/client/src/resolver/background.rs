//! The resolver's background task. It discovers nodes, renews DPS grants, watches for outages and saves the cache.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::Instant;

use super::ResolverState;
use super::cache::LastKnownCache;

const TICK: Duration = Duration::from_secs(1);
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum delay before new cache entries are saved. A changed mapping is saved on the next tick.
const SAVE_INTERVAL: Duration = Duration::from_secs(30);
/// After a save, the next one waits this many times the save's duration.
const SAVE_PAUSE_FACTOR: u32 = 10;
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs until the resolver is dropped.
pub(super) async fn run(shared: Weak<ResolverState>, cache: Arc<LastKnownCache>) {
    // The calls in `maintain` are slow in an outage, so they must not delay the probes.
    tokio::join!(maintain(&shared, cache), watch_outages(&shared));
}

async fn watch_outages(shared: &Weak<ResolverState>) {
    while let Some(state) = live(shared) {
        state.watch_outage();
        drop(state);
        tokio::time::sleep(jittered(TICK)).await;
    }
}

/// Returns `None` once the resolver is dropped, even if abandoned lookups keep its state alive.
fn live(shared: &Weak<ResolverState>) -> Option<Arc<ResolverState>> {
    shared.upgrade().filter(|shared| shared.handles.strong_count() > 0)
}

/// Discovers nodes, renews DPS grants and saves the cache.
async fn maintain(shared: &Weak<ResolverState>, cache: Arc<LastKnownCache>) {
    let mut discover_at = Instant::now();
    let mut save_after = Instant::now();
    let mut save_at = Instant::now() + SAVE_INTERVAL;
    while let Some(shared) = live(shared) {
        let client = shared.client.with_deadline(CALL_TIMEOUT);
        if discover_at <= Instant::now() {
            if let Err(error) = client.discover().await {
                tracing::debug!(%error, "node discovery failed");
            }
            discover_at = Instant::now() + jittered(DISCOVERY_INTERVAL);
        }
        shared.dps.renew(&client).await;
        shared.sync_cache();
        drop((shared, client));
        let include_additions = save_at <= Instant::now();
        if include_additions {
            save_at = Instant::now() + SAVE_INTERVAL;
        }
        if save_after <= Instant::now() && cache.needs_save(include_additions) {
            let started = Instant::now();
            save(&cache).await;
            save_after = Instant::now() + started.elapsed() * SAVE_PAUSE_FACTOR;
        }
        tokio::time::sleep(jittered(TICK)).await;
    }
    if cache.needs_save(true) {
        save(&cache).await;
    }
}

async fn save(cache: &Arc<LastKnownCache>) {
    let cache = Arc::clone(cache);
    let saved = berth_host::spawn_blocking(move || cache.save()).await;
    if let Ok(Err(error)) = saved {
        tracing::warn!(%error, "cannot save the last-known cache");
    }
}

/// Keeps clients that started together from calling in lockstep.
fn jittered(interval: Duration) -> Duration {
    interval.mul_f64(berth_host::random_range(0.5..1.0))
}
