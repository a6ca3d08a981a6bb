//! Resolver counters.

use std::sync::atomic::{AtomicU64, Ordering};

use super::response::{ResolveError, Resolved, Source};
use crate::transport::call::Client;
use crate::transport::counters::ClientCounters;

/// Counters since the resolver was created. They are not read atomically, so totals can be slightly off.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct ResolverStats {
    /// Results from linearizable reads.
    pub linearizable: u64,
    /// Results from reads with weaker consistency.
    pub bounded: u64,
    /// Results from the last-known cache.
    pub last_known: u64,
    /// Results from direct DPS queries.
    pub dps: u64,
    /// Devices without a hub to call.
    pub no_hub: u64,
    /// Resolutions that failed or were rejected.
    pub failed: u64,
    /// Batches sent for queued lookups.
    pub shared_calls: u64,
    /// Total devices in those batches.
    pub shared_devices: u64,
    /// Granted DPS operations that are still available.
    pub dps_operations_left: u64,
    /// Retries by the underlying client, except those of background probes.
    pub repeats: u64,
    /// Reads that were sent again because the first node was slow.
    pub hedges: u64,
}

/// Every lookup writes to this, so it shares no cache line with the options.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(super) struct ResolverCounters {
    /// Indexed by `Source`.
    results: [AtomicU64; 4],
    no_hub: AtomicU64,
    failed: AtomicU64,
    pub(super) shared_calls: AtomicU64,
    pub(super) shared_devices: AtomicU64,
}

impl ResolverCounters {
    pub(super) fn record(&self, response: &Result<Resolved, ResolveError>) {
        let counter = match response {
            Ok(found) => &self.results[found.source as usize],
            Err(ResolveError::NoHub(_)) => &self.no_hub,
            Err(ResolveError::Failed(_)) => &self.failed,
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn record_source(&self, source: Source) {
        self.results[source as usize].fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn snapshot(&self, client: &Client, dps_operations_left: u64) -> ResolverStats {
        let read = ClientCounters::read;
        let by_source = |source: Source| read(&self.results[source as usize]);
        ResolverStats {
            linearizable: by_source(Source::Linearizable),
            bounded: by_source(Source::Bounded),
            last_known: by_source(Source::LastKnown),
            dps: by_source(Source::Dps),
            no_hub: read(&self.no_hub),
            failed: read(&self.failed),
            shared_calls: read(&self.shared_calls),
            shared_devices: read(&self.shared_devices),
            dps_operations_left,
            repeats: read(&client.counters.retries),
            hedges: read(&client.counters.hedges),
        }
    }
}
