//! Tests read tokens and sessions.

use std::assert_matches;
use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_client::{Client, Options, ResolveError, Resolver, ResolverOptions, Source, at_least, local};
use berth_sim::{apply, simulated};

use crate::test_bed::{ResolverBed, fast_fallback, fast_options};

/// Starts one node that stops replicating after it has served `d-1` on `hub-1`.
async fn start_lagging_node() -> (ResolverBed, Resolver) {
    let bed = ResolverBed::start(1).await;
    bed.directory.put("d-1", Some("hub-1"));
    let client = bed.client(Options { deadline: Duration::from_millis(400), ..fast_options() });
    let resolver = Resolver::new(client, fast_fallback()).unwrap();
    resolver.resolve("d-1").await.unwrap();
    bed.nodes[0].fall_behind();
    (bed, resolver)
}

#[apply(simulated!)]
async fn at_least_never_falls_back_below_token() {
    let (bed, resolver) = start_lagging_node().await;
    bed.directory.put("d-1", Some("hub-2"));
    let other = bed.client(fast_options());
    other.lookup("d-1", None).await.unwrap();
    let token = other.token().unwrap();

    bed.directory.set_quorum(false);
    assert_eq!(resolver.resolve("d-1").await.unwrap().source, Source::Bounded);
    let error = resolver.resolve_at("d-1", at_least(&token)).await.unwrap_err();
    assert!(error.to_string().contains("behind"), "{error}");
    let options = ResolverOptions { consistency: at_least(&token), ..fast_fallback() };
    let resolver = Resolver::new(resolver.client().clone(), options).unwrap();
    resolver.resolve_many(&["d-1"]).await.unwrap_err();
}

/// One address belongs to another cluster, in which the devices have different hubs or do not exist.
#[apply(simulated!)]
async fn foreign_cluster_responses_are_ignored() {
    let (bed, other) = (ResolverBed::start(2).await, ResolverBed::start(1).await);
    other.directory.cluster.store(1, Ordering::SeqCst);
    for device in ["d-1", "d-2"] {
        bed.directory.put(device, Some("hub-1"));
    }
    other.directory.put("d-1", Some("hub-of-a-test"));
    let addresses = [other.addresses(), bed.addresses()].concat();
    let client = Client::connect(&addresses, fast_options()).unwrap();
    let resolver = Resolver::new(client, ResolverOptions::default()).unwrap();
    for _ in 0..20 {
        for device in ["d-1", "d-2"] {
            assert_eq!(resolver.resolve(device).await.unwrap().hub, "hub-1");
        }
    }
    // The client tries the foreign node again after a pause.
    let probed = async {
        while other.calls() == 0 {
            assert_eq!(resolver.resolve("d-1").await.unwrap().hub, "hub-1");
        }
    };
    tokio::time::timeout(Duration::from_secs(60), probed).await.unwrap();
}

#[apply(simulated!)]
async fn error_names_the_foreign_cluster_if_only_it_answers() {
    let mut bed = ResolverBed::start(3).await;
    bed.directory.put("d-1", Some("hub-1"));
    let resolver = bed.resolver(fast_fallback());
    resolver.resolve("d-1").await.unwrap();
    bed.links[0].cut().await;
    bed.links[1].cut().await;
    bed.directory.cluster.store(1, Ordering::SeqCst);
    let error = resolver.with_deadline(Duration::from_secs(3)).resolve("d-2").await.unwrap_err();
    assert!(error.to_string().contains("another cluster"), "{error}");
}

#[apply(simulated!)]
async fn advertised_addresses_of_another_cluster_get_no_lookup() {
    let bed = ResolverBed::start(1).await;
    let other = ResolverBed::start(3).await;
    other.directory.cluster.store(1, Ordering::SeqCst);
    bed.directory.put("d-1", Some("hub-1"));
    *bed.nodes[0].status.members.lock().unwrap() = other.addresses();
    let client = bed.client(fast_options());
    client.discover().await.unwrap();
    for _ in 0..8 {
        client.lookup("d-1", None).await.unwrap();
    }
    assert_eq!(other.calls(), 0);
    let error = client.digest_of(&other.addresses()[0], Default::default()).await.unwrap_err();
    assert!(error.to_string().contains("leads to cluster"), "{error}");
}

#[apply(simulated!)]
async fn client_follows_its_only_endpoint_to_a_new_cluster() {
    let bed = ResolverBed::start(3).await;
    bed.directory.put("d-1", Some("hub-1"));
    *bed.nodes[0].status.members.lock().unwrap() = bed.addresses();
    let client = Client::connect(&bed.addresses()[..1], fast_options()).unwrap();
    client.lookup("d-1", None).await.unwrap();
    client.discover().await.unwrap();
    let old = client.token();
    bed.directory.cluster.store(1, Ordering::SeqCst);
    client.lookup("d-1", None).await.unwrap();
    assert_ne!(client.token(), old);
    assert_eq!(client.addresses(), bed.addresses()[0]);
}

#[apply(simulated!)]
async fn old_token_does_not_rewind_session() {
    let bed = ResolverBed::start(2).await;
    bed.directory.put("d-1", Some("hub-1"));
    let resolver = bed.resolver(ResolverOptions::default());
    resolver.resolve("d-1").await.unwrap();
    let old = resolver.client().token().unwrap();
    bed.nodes[0].fall_behind();
    bed.directory.put("d-1", Some("hub-2"));
    assert_eq!(resolver.resolve("d-1").await.unwrap().hub, "hub-2");
    // The lagging node would return `hub-1`.
    for _ in 0..10 {
        assert_eq!(resolver.resolve_at("d-1", at_least(&old)).await.unwrap().hub, "hub-2");
    }
}

/// After a "no hub" result, a client must never read the older mapping.
#[apply(simulated!)]
async fn not_found_advances_session() {
    let (bed, resolver) = start_lagging_node().await;
    bed.directory.put("d-1", None);
    let gone = resolver.resolve("d-1").await.unwrap_err();
    assert_matches!(&gone, ResolveError::NoHub(no_hub) if no_hub.confirmed);

    resolver.resolve_at("d-1", local()).await.unwrap_err();
    bed.directory.set_quorum(false);
    resolver.resolve("d-1").await.unwrap_err();
}

#[apply(simulated!)]
async fn restore_clears_last_known_cache() {
    let mut bed = ResolverBed::start(1).await;
    bed.directory.put("d-1", Some("hub-1"));
    let client = bed.client(Options { deadline: Duration::from_secs(1), ..fast_options() });
    let resolver = Resolver::new(client.clone(), fast_fallback()).unwrap();
    resolver.resolve("d-1").await.unwrap();
    // The revision and the low 16 bits of the epoch stay the same, and the resolver makes no call itself.
    bed.directory.restore_epoch.store(0x6b00_0000, Ordering::SeqCst);
    client.lookup("d-1", None).await.unwrap();
    assert_eq!(*client.restores().borrow(), 1);
    bed.links[0].cut().await;
    resolver.resolve("d-1").await.unwrap_err();
}

#[apply(simulated!)]
async fn cache_file_keeps_restore_epoch() {
    let (restored, superseded) = (ResolverBed::start(1).await, ResolverBed::start(1).await);
    restored.directory.restore_epoch.store(1_800_000_000, Ordering::SeqCst);
    restored.directory.put("d-1", Some("hub-1"));
    superseded.directory.put("d-1", Some("hub-2"));
    let dir = tempfile::tempdir().unwrap();
    let (path, mut options) = (dir.path().join("cache"), fast_fallback());
    options.last_known.file = Some(berth_client::LastKnownFile { path: path.clone(), key: None });
    restored.resolver(options.clone()).resolve("d-1").await.unwrap();
    let saved = async {
        while !path.exists() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), saved).await.unwrap();
    let found = superseded.resolver(options).resolve("d-1").await.unwrap();
    assert_eq!((found.hub.as_str(), found.source), ("hub-1", Source::LastKnown));
}
