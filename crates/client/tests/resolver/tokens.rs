//! Reads at least as new as a token.

use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_client::{Client, Options, ResolveError, Resolver, ResolverOptions, Source, at_least, local};

use crate::stage::{Stage, impatient, quick};

/// One node, which learns nothing new after it has said that `d-1` is on `hub-1`.
async fn fallen_behind() -> (Stage, Resolver) {
    let stage = Stage::start(1).await;
    stage.world.put("d-1", Some("hub-1"));
    let client = stage.client(Options { deadline: Duration::from_millis(400), ..quick() });
    let resolver = Resolver::new(client, impatient()).unwrap();
    resolver.resolve("d-1").await.unwrap();
    stage.nodes[0].fall_behind();
    (stage, resolver)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nobody_answers_below_the_token_that_was_asked_for() {
    let (stage, resolver) = fallen_behind().await;
    stage.world.put("d-1", Some("hub-2"));
    let other = stage.client(quick());
    other.lookup("d-1", None).await.unwrap();
    let token = other.token().unwrap();

    stage.world.set_quorum(false);
    assert_eq!(resolver.resolve("d-1").await.unwrap().source, Source::Bounded);
    let error = resolver.resolve_at("d-1", at_least(&token)).await.unwrap_err();
    assert!(error.to_string().contains("behind"), "{error}");
    let options = ResolverOptions { consistency: at_least(&token), ..impatient() };
    let resolver = Resolver::new(resolver.client().clone(), options).unwrap();
    resolver.resolve_many(&["d-1"]).await.unwrap_err();
}

/// One of the addresses was given to a node of a test cluster, which has other hubs for the same devices, or does not know them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_of_another_cluster_says_nothing_of_this_one() {
    let (stage, other) = (Stage::start(2).await, Stage::start(1).await);
    other.world.cluster.store(1, Ordering::SeqCst);
    for device in ["d-1", "d-2"] {
        stage.world.put(device, Some("hub-1"));
    }
    other.world.put("d-1", Some("hub-of-a-test"));
    let addresses = [other.addresses(), stage.addresses()].concat();
    let client = Client::connect(&addresses, quick()).unwrap();
    let resolver = Resolver::new(client, ResolverOptions::default()).unwrap();
    // Until two of the three have answered nobody can tell which of them is the stranger.
    while resolver.resolve("d-1").await.unwrap().hub != "hub-1"
        || stage.nodes.iter().any(|node| node.calls() == 0)
    {}
    for _ in 0..20 {
        for device in ["d-1", "d-2"] {
            assert_eq!(resolver.resolve(device).await.unwrap().hub, "hub-1");
        }
    }
    assert!(other.calls() > 0, "it was never asked");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_token_does_not_take_a_session_back() {
    let stage = Stage::start(2).await;
    stage.world.put("d-1", Some("hub-1"));
    let resolver = stage.resolver(ResolverOptions::default());
    resolver.resolve("d-1").await.unwrap();
    let old = resolver.client().token().unwrap();
    stage.nodes[0].fall_behind();
    stage.world.put("d-1", Some("hub-2"));
    assert_eq!(resolver.resolve("d-1").await.unwrap().hub, "hub-2");
    // One of the two nodes would say `hub-1`.
    for _ in 0..10 {
        assert_eq!(resolver.resolve_at("d-1", at_least(&old)).await.unwrap().hub, "hub-2");
    }
}

/// Whoever was told that a device has no hub is not told afterwards which one it had.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refusal_takes_a_session_on_as_well() {
    let (stage, resolver) = fallen_behind().await;
    stage.world.put("d-1", None);
    let gone = resolver.resolve("d-1").await.unwrap_err();
    assert!(matches!(&gone, ResolveError::NoHub(no_hub) if no_hub.confirmed), "{gone:?}");

    resolver.resolve_at("d-1", local()).await.unwrap_err();
    stage.world.set_quorum(false);
    resolver.resolve("d-1").await.unwrap_err();
}
