//! Tests the fallback sources.

use std::assert_matches;
use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_client::v1::OperationKind;
use berth_client::{
    Call, LastKnownFile, LastKnownOptions, ResolveError, Resolved, Resolver, ResolverOptions, Source,
    bounded, local,
};
use berth_sim::{apply, simulated};
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::health::UnusedError;
use crate::test_bed::{ResolverBed, fast_fallback, fast_options};

const FALLBACK_DELAY: Duration = Duration::from_secs(1);

fn slow_fallback() -> ResolverOptions {
    ResolverOptions { patience: FALLBACK_DELAY, ..ResolverOptions::default() }
}

#[apply(simulated!)]
async fn result_reports_each_fallback_source() {
    let mut bed = ResolverBed::start(2).await;
    bed.directory.put("d-1", Some("hub-1"));
    let resolver = bed.resolver(slow_fallback());
    assert_eq!(resolver.resolve("d-1").await.unwrap().source, Source::Linearizable);

    bed.directory.set_quorum(false);
    let found = resolver.resolve("d-1").await.unwrap();
    assert_eq!((found.hub.as_str(), found.source), ("hub-1", Source::Bounded));
    assert!(found.age >= FALLBACK_DELAY / 2, "{found:?}");
    // The breaker is open, so this call does not wait for a quorum.
    let started = Instant::now();
    assert_eq!(resolver.resolve("d-1").await.unwrap().source, Source::Bounded);
    assert!(started.elapsed() < FALLBACK_DELAY, "{:?}", started.elapsed());

    for link in &mut bed.links {
        link.cut().await;
    }
    let found = resolver.resolve("d-1").await.unwrap();
    assert_eq!((found.hub.as_str(), found.source), ("hub-1", Source::LastKnown));
    let many = resolver.resolve_many(&["d-1"]).await.unwrap();
    assert_eq!(many[0].as_ref().unwrap().source, Source::LastKnown);

    for link in &mut bed.links {
        link.restore();
    }
    bed.directory.set_quorum(true);
    bed.directory.put("d-1", Some("hub-2"));
    let found = loop {
        let found = resolver.resolve("d-1").await.unwrap();
        if found.source == Source::Linearizable {
            break found;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    assert_eq!(found.hub, "hub-2", "the resolver returns to the cluster automatically");
}

#[apply(simulated!)]
async fn cache_survives_restart_until_max_age() {
    let folder = tempfile::tempdir().unwrap();
    let file = Some(LastKnownFile { path: folder.path().join("known"), key: None });
    let options = |age_max| ResolverOptions {
        last_known: LastKnownOptions { file: file.clone(), age_max, ..LastKnownOptions::default() },
        ..slow_fallback()
    };
    let mut bed = ResolverBed::start(1).await;
    bed.directory.put("d-1", Some("hub-1"));
    let resolver = bed.resolver(options(Duration::from_secs(60)));
    resolver.resolve("d-1").await.unwrap();
    resolver.save().await.unwrap();
    drop(resolver);
    bed.links[0].cut().await;

    let restarted = bed.resolver(options(Duration::from_secs(60)));
    let found = restarted.resolve("d-1").await.unwrap();
    assert_eq!((found.hub.as_str(), found.source), ("hub-1", Source::LastKnown));
    assert!(found.age < Duration::from_secs(60) && found.age > Duration::ZERO, "{found:?}");
    let client = restarted.client().with_deadline(FALLBACK_DELAY + Duration::from_millis(300));
    let strict = Resolver::new(client, options(Duration::ZERO)).unwrap();
    let too_old = strict.resolve("d-1").await.unwrap_err();
    assert_matches!(&too_old, ResolveError::Failed(error) if error.is_unavailable());
}

#[apply(simulated!)]
async fn reads_stay_monotonic_across_restart() {
    let folder = tempfile::tempdir().unwrap();
    let file = Some(LastKnownFile { path: folder.path().join("known"), key: None });
    let last_known = LastKnownOptions { file, ..LastKnownOptions::default() };
    let options = ResolverOptions { last_known, ..slow_fallback() };
    let bed = ResolverBed::start(1).await;
    bed.directory.put("d-1", Some("hub-1"));
    bed.nodes[0].fall_behind();
    bed.directory.put("d-1", Some("hub-2"));
    let resolver = bed.resolver(options.clone());
    assert_eq!(resolver.resolve("d-1").await.unwrap().hub, "hub-2");
    resolver.save().await.unwrap();
    drop(resolver);
    bed.directory.set_quorum(false);
    let found = bed.resolver(options).resolve("d-1").await.unwrap();
    assert_eq!(
        (found.hub.as_str(), found.source),
        ("hub-2", Source::LastKnown),
        "the node still returns `hub-1`"
    );
}

#[apply(simulated!)]
async fn disabled_fallback_waits_for_quorum() {
    let bed = ResolverBed::start(1).await;
    bed.directory.put("d-1", Some("hub-1"));
    let options = ResolverOptions { last_resort: Source::Linearizable, ..fast_fallback() };
    let resolver = Resolver::new(bed.client(fast_options()), options).unwrap();
    resolver.resolve("d-1").await.unwrap();
    bed.directory.set_quorum(false);
    let waiting = tokio::spawn({
        let resolver = resolver.clone();
        async move { resolver.resolve("d-1").await }
    });
    tokio::time::sleep(Duration::from_millis(400)).await;
    assert!(!waiting.is_finished());
    bed.directory.set_quorum(true);
    assert_eq!(waiting.await.unwrap().unwrap().source, Source::Linearizable);
}

/// Returns a resolver that knows `d-1`, and whose only node has stopped responding.
async fn frozen(options: ResolverOptions) -> (ResolverBed, Resolver) {
    let bed = ResolverBed::start(1).await;
    bed.directory.put("d-1", Some("hub-1"));
    let resolver = bed.resolver(options);
    resolver.with_last_resort(Source::Linearizable).resolve("d-1").await.unwrap();
    bed.nodes[0].delay_ms.store(600_000, Ordering::SeqCst);
    (bed, resolver)
}

#[apply(simulated!)]
async fn first_fallback_leaves_time_for_the_operation() {
    let (_bed, resolver) = frozen(ResolverOptions { patience: Duration::MAX, ..fast_fallback() }).await;
    let deadline = Duration::from_secs(3);
    let resolver = resolver.with_deadline(deadline);
    let operation = async |at: Resolved| {
        tokio::time::sleep(Duration::from_millis(20)).await;
        Ok::<_, UnusedError>(at.source)
    };
    let (unknown, many, call) = tokio::join!(
        resolver.resolve("d-2"),
        resolver.resolve_many(&["d-1"]),
        resolver.with_device(
            "d-1",
            Call { deadline, kind: OperationKind::Method, ..Call::default() },
            operation
        ),
    );
    assert_eq!([many.unwrap().remove(0).unwrap().source, call.unwrap()], [Source::LastKnown; 2]);
    let error = unknown.unwrap_err().to_string();
    assert!(!error.contains("no time left"), "{error}");
}

#[apply(simulated!)]
async fn abandoned_calls_detect_an_outage() {
    let (_bed, resolver) = frozen(fast_fallback()).await;
    for _ in 0..1_000 {
        if let Ok(found) = tokio::time::timeout(Duration::from_millis(20), resolver.resolve("d-1")).await {
            return assert_eq!(found.unwrap().source, Source::LastKnown);
        }
    }
    panic!("no call got a fallback");
}

#[apply(simulated!)]
async fn weak_lookups_go_straight_to_the_surviving_node() {
    let mut bed = ResolverBed::start(3).await;
    bed.directory.put("d-1", Some("hub-1"));
    bed.directory.set_quorum(false);
    for link in &mut bed.links[1..] {
        link.cut().await;
    }
    let client = bed.client(berth_client::Options { attempts_max: 1, ..Default::default() });
    let request = berth_client::v1::BatchLookupRequest {
        device_ids: vec!["d-1".to_owned()],
        consistency: berth_client::local(),
        ..Default::default()
    };
    for _ in 0..10 {
        for _ in &bed.nodes {
            client.lookup("d-1", None).await.unwrap_err();
        }
        client.batch_lookup(request.clone()).await.unwrap();
    }
}

/// Returns a resolver without a quorum, whose session is ahead of its only node. That node has not seen `d-1` move.
async fn ahead_of_its_node() -> (ResolverBed, Resolver) {
    let bed = ResolverBed::start(1).await;
    bed.directory.put("d-1", Some("hub-1"));
    bed.directory.put("d-2", Some("hub-1"));
    bed.nodes[0].fall_behind();
    bed.directory.put("d-1", Some("hub-2"));
    let resolver = bed.resolver(fast_fallback());
    resolver.with_last_resort(Source::Linearizable).resolve("d-1").await.unwrap();
    bed.directory.set_quorum(false);
    (bed, resolver.with_deadline(Duration::from_secs(3)))
}

#[apply(simulated!)]
async fn node_behind_the_session_serves_a_fallback() {
    let (_bed, resolver) = ahead_of_its_node().await;
    assert_eq!(resolver.resolve("d-2").await.unwrap().source, Source::Bounded);
}

#[apply(simulated!)]
async fn fallback_uses_the_latest_of_the_nodes_behind_the_session() {
    let bed = ResolverBed::start(2).await;
    let moved = ["m-1", "m-2", "m-3", "m-4", "m-5", "m-6"];
    for (hub, node) in ["hub-1", "hub-2"].into_iter().zip(&bed.nodes) {
        for device in moved {
            bed.directory.put(device, Some(hub));
        }
        node.fall_behind();
    }
    bed.directory.put("d-1", Some("hub-1"));
    let resolver = bed.resolver(fast_fallback());
    resolver.with_last_resort(Source::Linearizable).resolve("d-1").await.unwrap();
    bed.directory.set_quorum(false);
    for device in moved {
        assert_eq!(resolver.resolve(device).await.unwrap().hub, "hub-2", "{device}");
    }
}

#[apply(simulated!)]
async fn older_fallback_never_undoes_a_cached_move() {
    let (_bed, resolver) = ahead_of_its_node().await;
    let found = resolver.resolve("d-1").await.unwrap();
    assert_eq!((found.hub.as_str(), found.source), ("hub-2", Source::LastKnown));
}

#[apply(simulated!)]
async fn explicit_weak_reads_refuse_a_node_behind_the_session() {
    let (_bed, resolver) = ahead_of_its_node().await;
    let levels = [local(), bounded(Duration::from_secs(60)), bounded(Duration::from_secs(600))];
    for result in join_all(levels.map(|level| resolver.resolve_at("d-2", level))).await {
        assert_matches!(&result, Err(ResolveError::Failed(error)) if error.is_unavailable());
    }
}
