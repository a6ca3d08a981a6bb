//! Tests batching and hedging.

use std::assert_matches;
use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_client::{Error, ResolveError, ResolverOptions, Source, local};
use berth_sim::{apply, simulated};
use futures_util::FutureExt;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::test_bed::{ResolverBed, fast_options};

#[apply(simulated!)]
async fn concurrent_lookups_are_batched() {
    let bed = ResolverBed::start(1).await;
    for n in 0..256 {
        bed.directory.put(&format!("d-{n}"), Some(&format!("hub-{}", n % 7)));
    }
    let resolver = bed.resolver(ResolverOptions::default());
    assert_eq!(resolver.resolve("d-1").await.unwrap().hub, "hub-1");
    assert_eq!(resolver.stats().shared_calls, 0, "a lone caller sends its own call");

    bed.nodes[0].delay_ms.store(20, Ordering::SeqCst);
    let mut callers = JoinSet::new();
    for n in 0..256 {
        let resolver = resolver.clone();
        callers.spawn(async move {
            for round in 0..8 {
                let n = (n + round * 31) % 256;
                let found = resolver.resolve(&format!("d-{n}")).await.unwrap();
                assert_eq!((found.device_id, found.hub), (format!("d-{n}"), format!("hub-{}", n % 7)));
                assert_eq!(found.source, Source::Linearizable);
            }
        });
    }
    while let Some(caller) = callers.join_next().await {
        caller.unwrap();
    }
    let stats = resolver.stats();
    assert_eq!(stats.linearizable, 1 + 256 * 8);
    assert!(bed.calls() < 256, "{} calls for 2,048 lookups", bed.calls());
    assert!(stats.shared_devices > 1_700, "{stats:?}");
}

#[apply(simulated!)]
async fn batch_miss_gets_one_single_lookup() {
    let bed = ResolverBed::start(1).await;
    bed.directory.put("d-1", Some("hub-1"));
    bed.nodes[0].delay_ms.store(10, Ordering::SeqCst);
    let resolver = bed.resolver(ResolverOptions::default());
    let mut callers = JoinSet::new();
    for n in 0..100 {
        let resolver = resolver.clone();
        callers.spawn(async move {
            // One invalid ID must not fail the other lookups.
            let id = if n == 50 { "not a device".to_owned() } else { format!("d-{}", n % 2 + 1) };
            (n, resolver.resolve(&id).await)
        });
    }
    while let Some(caller) = callers.join_next().await {
        match caller.unwrap() {
            (50, Err(ResolveError::Failed(Error::Refused { code, .. }))) => {
                assert_eq!(code, tonic::Code::InvalidArgument);
            }
            (n, Ok(found)) => assert!(n % 2 == 0 && found.hub == "hub-1"),
            (n, Err(ResolveError::NoHub(no_hub))) => assert!(n % 2 == 1 && no_hub.confirmed, "{n}: {no_hub}"),
            (n, other) => panic!("{n}: {other:?}"),
        }
    }
    let lookups = bed.nodes[0].lookups.load(Ordering::SeqCst);
    assert!((50..=60).contains(&lookups), "{lookups} lookups for 50 callers with an unknown device");
}

#[apply(simulated!)]
async fn cancelled_callers_do_not_affect_others() {
    let bed = ResolverBed::start(1).await;
    bed.directory.put("d-1", Some("hub-1"));
    bed.nodes[0].delay_ms.store(30, Ordering::SeqCst);
    let resolver = bed.resolver(ResolverOptions::default());
    let mut callers = JoinSet::new();
    for n in 0..200_u64 {
        let resolver = resolver.clone();
        callers.spawn(async move {
            let lookup = resolver.resolve("d-1");
            if n % 2 == 0 {
                let _ = tokio::time::timeout(Duration::from_millis(n % 60), lookup).await;
            } else {
                assert_eq!(lookup.await.unwrap().hub, "hub-1");
            }
        });
    }
    while let Some(caller) = callers.join_next().await {
        caller.unwrap();
    }
    assert_eq!(resolver.resolve("d-1").await.unwrap().hub, "hub-1");
}

#[apply(simulated!)]
async fn local_read_after_batch_is_monotonic() {
    let bed = ResolverBed::start(2).await;
    bed.directory.put("d-1", Some("hub-1"));
    bed.nodes[0].fall_behind();
    bed.directory.put("d-1", Some("hub-2"));
    let resolver = bed.resolver(ResolverOptions::default());
    let many = resolver.resolve_many(&["d-1", "d-2"]).await.unwrap();
    assert_eq!(many[0].as_ref().unwrap().hub, "hub-2");
    assert!(many[1].as_ref().unwrap_err().confirmed);
    // The lagging node would return `hub-1`.
    for _ in 0..20 {
        let found = resolver.resolve_at("d-1", local()).await.unwrap();
        assert_eq!((found.hub.as_str(), found.source), ("hub-2", Source::Bounded));
    }
}

/// The address may be a proxy, which sends the second request to another node.
#[apply(simulated!)]
async fn lookup_is_hedged_at_the_only_address() {
    let bed = ResolverBed::start(1).await;
    bed.directory.put("d-1", Some("hub-1"));
    let client = bed.client(berth_client::Options { attempt_timeout: Duration::MAX, ..fast_options() });
    client.lookup("d-1", None).await.unwrap();
    bed.nodes[0].delay_ms.store(600_000, Ordering::SeqCst);
    let (found, ()) = tokio::join!(client.lookup("d-1", None), async {
        while bed.nodes[0].request_times.lock().unwrap().len() < 3 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        bed.nodes[0].delay_ms.store(0, Ordering::SeqCst);
    });
    found.unwrap();
}

#[apply(simulated!)]
async fn lookup_succeeds_if_all_nodes_miss_the_attempt_timeout() {
    let bed = ResolverBed::start(3).await;
    bed.directory.put("d-1", Some("hub-1"));
    bed.nodes.iter().for_each(|node| node.delay_ms.store(300, Ordering::SeqCst));
    let options = berth_client::Options { attempt_timeout: Duration::from_millis(50), ..fast_options() };
    bed.client(options).lookup("d-1", None).await.unwrap();
}

#[apply(simulated!)]
async fn slow_node_is_hedged_to_discovered_node() {
    let bed = ResolverBed::start(2).await;
    bed.directory.put("d-1", Some("hub-1"));
    for node in &bed.nodes {
        *node.status.members.lock().unwrap() = bed.addresses();
    }
    // No other timeout fires before the hedge.
    let (hedge_after, patience) = (Duration::from_millis(200), Duration::from_secs(10));
    let options = berth_client::Options { hedge_after, attempt_timeout: patience, ..fast_options() };
    let client = berth_client::Client::connect(&bed.addresses()[..1], options).unwrap();
    let options = ResolverOptions { patience, ..ResolverOptions::default() };
    let resolver = berth_client::Resolver::new(client, options).unwrap();
    while !resolver.client().addresses().contains(&bed.addresses()[1]) {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    bed.nodes[0].delay_ms.store(5_000, Ordering::SeqCst);
    let started = Instant::now();
    for _ in 0..12 {
        resolver.resolve("d-1").await.unwrap();
    }
    assert!(started.elapsed() < Duration::from_secs(4), "{:?}", started.elapsed());
    let hedges = resolver.stats().hedges;
    assert!((1..=5).contains(&hedges), "{hedges} hedges; a consistently slow node should be avoided");
}

/// The short lookups wait in the queue, and in extra calls.
#[apply(simulated!)]
async fn lookup_ends_at_its_deadline_beside_patient_callers() {
    let bed = ResolverBed::start(1).await;
    bed.directory.put("d-1", Some("hub-1"));
    bed.nodes[0].delay_ms.store(60_000, Ordering::SeqCst);
    let patience = Duration::from_secs(60);
    let options = berth_client::Options { attempt_timeout: patience, ..fast_options() };
    let client = berth_client::Client::connect(&bed.addresses(), options).unwrap();
    let resolver =
        berth_client::Resolver::new(client, ResolverOptions { patience, ..Default::default() }).unwrap();
    let [patient, short] = [patience, Duration::from_millis(300)].map(|time| resolver.with_deadline(time));
    let start = |resolver: &berth_client::Resolver| {
        let resolver = resolver.clone();
        let mut lookup = async move { resolver.resolve("d-1").await }.boxed();
        assert!((&mut lookup).now_or_never().is_none());
        lookup
    };
    let ends = async |lookup| {
        assert_matches!(tokio::time::timeout(Duration::from_millis(400), lookup).await, Ok(Err(_)))
    };

    let (first, _second, _queued, batched) =
        (start(&patient), start(&patient), start(&patient), start(&short));
    drop(first);
    ends(batched).await;
    let _patient = start(&patient);
    ends(start(&short)).await;
    ends(start(&short)).await;
}

#[apply(simulated!)]
async fn lookup_ends_at_its_deadline_while_another_runtime_is_blocked() {
    let bed = ResolverBed::start(1).await;
    let resolver = bed.resolver(ResolverOptions::default());
    // Nothing runs the tasks of this runtime.
    let other = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    // Two lookups take the slots, and the third starts the queue.
    let _stuck = [(); 3].map(|()| {
        let (_entered, mut lookup) = (other.enter(), resolver.resolve("d-1").boxed());
        assert!((&mut lookup).now_or_never().is_none());
        lookup
    });
    let short = resolver.with_deadline(Duration::from_millis(300));
    let result = tokio::time::timeout(Duration::from_millis(400), short.resolve("d-1")).await;
    other.shutdown_background();
    assert_matches!(result, Ok(Err(_)));
}
