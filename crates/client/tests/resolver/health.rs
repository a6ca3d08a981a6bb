//! A problem with one caller, device or node must not mark the whole cluster as unhealthy.

use std::assert_matches;
use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_client::{
    Call, HubFailure, HubFailureKind, NoHub, Options, ResolveError, ResolverOptions, Source, linearizable,
    local,
};
use berth_sim::{apply, simulated};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::test_bed::{ResolverBed, fast_fallback, fast_options};

#[derive(Debug)]
pub struct UnusedError;

impl HubFailure for UnusedError {
    fn seen(&self) -> HubFailureKind {
        HubFailureKind::Final
    }
}

#[apply(simulated!)]
async fn short_deadline_does_not_cause_fallback_for_others() {
    let bed = ResolverBed::start(2).await;
    bed.directory.put("d-1", Some("hub-1"));
    bed.nodes.iter().for_each(|node| node.delay_ms.store(20, Ordering::SeqCst));
    let resolver = bed.resolver(ResolverOptions::default());
    for deadline_ms in [0, 1, 1, 5] {
        let call = Call { deadline: Duration::from_millis(deadline_ms), repeatable: true, ..Call::default() };
        // This call itself may fall back to the cache.
        let _ = resolver.with_device("d-1", call, async |_| Ok::<_, UnusedError>(())).await;
        assert_eq!(resolver.resolve("d-1").await.unwrap().source, Source::Linearizable);
    }
}

#[apply(simulated!)]
async fn short_deadline_does_not_back_off_node() {
    let bed = ResolverBed::start(2).await;
    bed.directory.put("d-1", Some("hub-1"));
    bed.nodes.iter().for_each(|node| node.delay_ms.store(20, Ordering::SeqCst));
    // Disable hedging.
    let client = bed.client(Options { hedge_after: Duration::from_secs(10), ..fast_options() });
    client.with_deadline(Duration::from_millis(5)).lookup("d-1", linearizable()).await.unwrap_err();
    for _ in 0..4 {
        client.lookup("d-1", linearizable()).await.unwrap();
    }
    let calls = [0, 1].map(|node| bed.nodes[node].calls());
    // The first call may have timed out before it reached its node.
    let (total, difference) = (calls[0] + calls[1], calls[0].abs_diff(calls[1]));
    assert!(total >= 4 && difference <= 1, "expected round-robin, got {calls:?}");
}

#[apply(simulated!)]
async fn read_through_does_not_block_other_lookups() {
    let bed = ResolverBed::start(1).await;
    bed.directory.put("d-1", Some("hub-1"));
    bed.directory.read_through_ms.store(1_500, Ordering::SeqCst);
    let resolver = bed.resolver(ResolverOptions::default());
    let mut unknown = JoinSet::new();
    for n in 0..4 {
        let resolver = resolver.clone();
        unknown.spawn(async move { resolver.resolve(&format!("new-{n}")).await });
    }
    while bed.nodes[0].lookups.load(Ordering::SeqCst) < 4 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let started = Instant::now();
    for _ in 0..20 {
        assert_eq!(resolver.resolve("d-1").await.unwrap().source, Source::Linearizable);
    }
    assert!(started.elapsed() < Duration::from_millis(200), "{:?}", started.elapsed());
    while let Some(response) = unknown.join_next().await {
        assert_matches!(response.unwrap(), Err(ResolveError::NoHub(NoHub { confirmed: true, .. })));
    }
}

#[apply(simulated!)]
async fn slow_read_through_is_not_an_outage() {
    let bed = ResolverBed::start(1).await;
    bed.directory.put("d-1", Some("hub-1"));
    bed.directory.read_through_ms.store(300, Ordering::SeqCst);
    let resolver = bed.resolver(fast_fallback());
    let unknown = resolver.resolve("new").await;
    assert_matches!(unknown, Err(ResolveError::NoHub(NoHub { confirmed: true, .. })));
    assert_eq!(resolver.resolve("d-1").await.unwrap().source, Source::Linearizable);
}

#[apply(simulated!)]
async fn read_through_that_times_out_does_not_blame_the_cluster() {
    let bed = ResolverBed::start(1).await;
    bed.directory.read_through_ms.store(600_000, Ordering::SeqCst);
    let resolver = bed.resolver(ResolverOptions::default()).with_last_resort(Source::Linearizable);
    let error = resolver.with_deadline(Duration::from_secs(3)).resolve("new").await.unwrap_err();
    let ResolveError::Failed(error) = error else { panic!("{error}") };
    assert_eq!(error.api_error().unwrap().reason(), "DEVICE_UNVERIFIED");
}

#[apply(simulated!)]
async fn caller_that_stops_waiting_learns_that_the_quorum_is_lost() {
    let bed = ResolverBed::start(1).await;
    bed.directory.set_quorum(false);
    let resolver = bed.resolver(ResolverOptions::default()).with_last_resort(Source::Linearizable);
    let error = resolver.with_deadline(Duration::from_secs(3)).resolve("d-1").await.unwrap_err();
    let ResolveError::Failed(error) = error else { panic!("{error}") };
    assert_eq!(error.api_error().unwrap().reason(), "NO_QUORUM");
}

#[apply(simulated!)]
async fn partitioned_node_is_avoided() {
    let bed = ResolverBed::start(3).await;
    bed.directory.put("d-1", Some("hub-1"));
    bed.nodes[1].is_partitioned.store(true, Ordering::SeqCst);
    let resolver = bed.resolver(ResolverOptions::default());
    for _ in 0..300 {
        assert_eq!(resolver.resolve("d-1").await.unwrap().source, Source::Linearizable);
    }
    let (calls, retries) = (bed.nodes[1].calls(), resolver.stats().repeats);
    assert!((1..=10).contains(&calls) && retries <= 10, "{calls} of 300, {retries} retries");
}

#[apply(simulated!)]
async fn not_found_does_not_wait_for_hung_hedge() {
    let bed = ResolverBed::start(2).await;
    bed.nodes[0].delay_ms.store(50, Ordering::SeqCst);
    bed.nodes[1].delay_ms.store(5_000, Ordering::SeqCst);
    let options = Options { hedge_after: Duration::from_millis(10), ..fast_options() };
    let client = bed.client(Options { attempt_timeout: Duration::from_secs(5), ..options });
    for _ in 0..2 {
        let started = Instant::now();
        let error = client.lookup("new", linearizable()).await.unwrap_err();
        assert!(error.is_not_found(), "{error}");
        assert!(started.elapsed() < Duration::from_secs(2), "{:?}", started.elapsed());
    }
}

#[apply(simulated!)]
async fn consistency_levels_have_independent_breakers() {
    let bed = ResolverBed::start(1).await;
    bed.directory.put("d-1", Some("hub-1"));
    let patience = Duration::from_millis(300);
    let resolver = bed.resolver(ResolverOptions { patience, ..ResolverOptions::default() });
    resolver.resolve("d-1").await.unwrap();
    bed.directory.set_quorum(false);
    assert_eq!(resolver.resolve("d-1").await.unwrap().source, Source::Bounded);
    for _ in 0..5 {
        let found = resolver.resolve_at("d-1", local()).await.unwrap();
        assert_eq!(found.source, Source::Bounded, "any node can serve a local read");
        resolver.resolve("no device").await.unwrap_err();
        let started = Instant::now();
        assert_eq!(resolver.resolve("d-1").await.unwrap().source, Source::Bounded);
        assert!(started.elapsed() < patience, "there is still no quorum: {:?}", started.elapsed());
    }
}
