//! Concurrent lookups through one `Client` and one `Resolver`, which merge them into shared calls.

use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_client::{Client, Options, Resolved, Resolver, ResolverOptions, Source};
use berth_proto::v1;
use futures_util::future::join_all;
use rand::RngExt;

use super::caller::{hub_number, observed_batch};
use super::{DEVICES, LoadWorker, PAUSE_MS_MAX, device_id};
use crate::history::{Device, ObservedMapping, Op, OpKind};

/// Lookups of each kind in one burst. They exceed the batcher's call slots.
const CALLERS: usize = 4;
/// The second burst of a round starts within this time, while calls of the first are in flight.
const GAP_MICROS_MAX: u64 = 10_000;
/// The client stalls this long before the second burst. Writes then commit between a call's read and its response.
const STALL: Duration = Duration::from_millis(20);

#[derive(Clone, Copy)]
enum Path {
    BatchLookup,
    ResolveMany,
    Resolve,
}

impl LoadWorker {
    pub(super) async fn read_merged(&mut self) {
        let endpoints = Vec::from_iter(self.shared.endpoints.iter().map(ToString::to_string));
        let options = Options { deadline: Duration::from_secs(1), ..Options::default() };
        let client = Client::connect(&endpoints, options).expect("the addresses are valid");
        let options = ResolverOptions { last_resort: Source::Linearizable, ..ResolverOptions::default() };
        let resolver = Resolver::new(client, options).expect("the options are valid");
        while !self.shared.stopped.load(Ordering::Relaxed) {
            let first = self.random.random_range(0..DEVICES - 8);
            let gap = Duration::from_micros(self.random.random_range(0..GAP_MICROS_MAX));
            let late = async {
                tokio::time::sleep(gap).await;
                std::thread::sleep(STALL);
                self.burst(&resolver, first).await
            };
            let (early, late) = tokio::join!(self.burst(&resolver, first), late);
            self.ops.extend(early.into_iter().chain(late).flatten());
            self.shared.merged_calls.store(resolver.stats().shared_calls, Ordering::Relaxed);
            tokio::time::sleep(Duration::from_millis(self.random.random_range(0..=PAUSE_MS_MAX))).await;
        }
    }

    /// Starts overlapping lookups together, so that an earlier call could answer them.
    async fn burst(&self, resolver: &Resolver, first: Device) -> Vec<Option<Op>> {
        let mut lookups = Vec::new();
        for path in [Path::BatchLookup, Path::ResolveMany, Path::Resolve] {
            for start in (first..).take(CALLERS) {
                let count = if matches!(path, Path::Resolve) { 1 } else { 4 };
                lookups.push(self.look_up_through(resolver, path, Vec::from_iter(start..start + count)));
            }
        }
        join_all(lookups).await
    }

    async fn look_up_through(&self, resolver: &Resolver, path: Path, devices: Vec<Device>) -> Option<Op> {
        let device_ids = Vec::from_iter(devices.iter().copied().map(device_id));
        let invoked_ns = self.now_ns();
        let acknowledged = self.shared.acknowledged.load(Ordering::SeqCst);
        let (at, seen) = match path {
            Path::BatchLookup => {
                let request = v1::BatchLookupRequest { device_ids, ..Default::default() };
                observed_batch(resolver.client().batch_lookup(request).await.ok()?)?
            }
            Path::ResolveMany => {
                let results = resolver.resolve_many(&device_ids).await.ok()?;
                observed(acknowledged, results.into_iter().map(|found| found.expect("the device has a hub")))
            }
            Path::Resolve => observed(acknowledged, [resolver.resolve(&device_ids[0]).await.ok()?]),
        };
        assert_eq!(seen.len(), devices.len(), "expected one result for each ID");
        let items = devices.into_iter().zip(seen).collect();
        let kind = OpKind::Read { items, at, linearizable: matches!(path, Path::BatchLookup) };
        Some(Op { invoked_ns, returned_ns: self.now_ns(), kind })
    }
}

/// A resolver does not return the revision of its read. If the read is linearizable, its results also hold at the later
/// of their last change and the last write that was `acknowledged` before it. The checker tests them there.
fn observed(
    acknowledged: u64,
    results: impl IntoIterator<Item = Resolved>,
) -> (u64, Vec<Option<ObservedMapping>>) {
    let mut at = acknowledged;
    let mut seen = Vec::new();
    for Resolved { hub, epoch, revision, .. } in results {
        at = at.max(revision);
        seen.push(hub_number(&hub).map(|hub| ObservedMapping { hub, epoch, revision }));
    }
    (at, seen)
}
