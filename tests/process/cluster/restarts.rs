//! Rolling restarts during lookups through the client library.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use berth_client::{Client, Options, Resolver, ResolverOptions, Source, v1};
use berth_tests::process::{Cluster, ClusterOptions, Health};
use rand::RngExt;
use tokio::task::JoinSet;

use crate::common::binary;

const DEVICES: u64 = 2_000;
const HUB: &str = "hub-1.azure-devices.net";
/// Numbers of tasks that use the shared resolver and the plain client.
const CALLERS: (u64, u64) = (48, 8);
/// Every node restarts at least twice.
const RESTARTS: std::ops::RangeInclusive<usize> = 6..=120;
/// Restarts continue until this many lookups have succeeded.
const LOOKUPS_MIN: u64 = 2_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolling_restart_fails_no_lookup() {
    let mut cluster = Cluster::start(binary(), 3, ClusterOptions::default());
    cluster.wait_all_ready().await;
    let addresses: Vec<String> = cluster.endpoints().iter().map(ToString::to_string).collect();
    let client = Client::connect(&addresses, Options::default()).unwrap();
    prepare(&client).await;
    // Disable the fallbacks, which would hide failures.
    let options = ResolverOptions { last_resort: Source::Linearizable, ..ResolverOptions::default() };
    let resolver = Resolver::new(client.clone(), options).unwrap();

    let (stop, lookups, longest_ms) =
        (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
    let mut callers = JoinSet::new();
    for nth in 0..CALLERS.0 + CALLERS.1 {
        let (client, resolver, stop) = (client.clone(), resolver.clone(), Arc::clone(&stop));
        let (lookups, longest_ms) = (Arc::clone(&lookups), Arc::clone(&longest_ms));
        callers.spawn(async move {
            while !stop.load(Ordering::Relaxed) {
                let device = format!("d-{}", rand::rng().random_range(0..DEVICES));
                let started = Instant::now();
                if nth < CALLERS.0 {
                    let found =
                        resolver.resolve(&device).await.map_err(|error| format!("{device}: {error}"))?;
                    assert_eq!((found.hub.as_str(), found.source), (HUB, Source::Linearizable));
                } else {
                    client.lookup(&device, None).await.map_err(|error| format!("{device}: {error}"))?;
                }
                lookups.fetch_add(1, Ordering::Relaxed);
                let elapsed_ms = u64::try_from(started.elapsed().as_millis()).unwrap();
                longest_ms.fetch_max(elapsed_ms, Ordering::Relaxed);
                // Leave CPU time for the starting nodes.
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            Ok::<(), String>(())
        });
    }
    for (restart, node) in (1..=*RESTARTS.end()).zip((0..3).cycle()) {
        cluster.stop(node);
        cluster.spawn(node);
        cluster.wait_ready(node, Health::Read).await;
        cluster.wait_ready(node, Health::Write).await;
        if restart >= *RESTARTS.start() && lookups.load(Ordering::Relaxed) >= LOOKUPS_MIN {
            break;
        }
    }
    stop.store(true, Ordering::Relaxed);
    let results = callers.join_all().await;
    let (lookups, longest_ms) = (lookups.load(Ordering::Relaxed), longest_ms.load(Ordering::Relaxed));
    println!("{lookups} lookups, the longest took {longest_ms} ms; {:?}", resolver.stats());
    let failed: Vec<_> = results.into_iter().filter_map(Result::err).collect();
    assert!(failed.is_empty(), "{} callers failed: {failed:?}\n{}", failed.len(), cluster.logs());
    assert!(lookups >= LOOKUPS_MIN, "too few lookups: {lookups}");
}

async fn prepare(client: &Client) {
    let desired = v1::DesiredTopology {
        stamps: vec![v1::DesiredStamp { name: "s".to_owned(), ..Default::default() }],
        hubs: vec![v1::DesiredHub {
            name: HUB.to_owned(),
            stamp: Some("s".to_owned()),
            ..Default::default()
        }],
        ..Default::default()
    };
    client.apply(v1::ApplyRequest { desired: Some(desired), ..Default::default() }).await.unwrap();
    let ids = berth_client::pack_ids((0..DEVICES).map(|n| format!("d-{n}"))).unwrap();
    let packed =
        v1::PackedAssignment { hub: HUB.to_owned(), packed_device_ids: ids.into(), ..Default::default() };
    client.batch_assign(v1::BatchAssignRequest { packed: vec![packed], ..Default::default() }).await.unwrap();
}
