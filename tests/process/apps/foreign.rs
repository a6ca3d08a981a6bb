//! A client stays in the cluster of its endpoints, even if some addresses lead to another one.

use std::time::Duration;

use berth_client::{Client, Options, v1};
use berth_tests::process::{Cluster, ClusterOptions};

use crate::common::binary;

const LONG: Duration = Duration::from_secs(60);

/// Starts a cluster in which `meter-1` is on `hub`.
async fn start(count: usize, hub: &str, environment: Vec<(String, String)>) -> Cluster {
    let cluster =
        Cluster::start(binary(), count, ClusterOptions { environment, ..ClusterOptions::default() });
    cluster.wait_all_ready().await;
    let cli = cluster.cli(cluster.leader().await);
    cli.ok("stamp create s");
    cli.ok(&format!("hub create {hub} --stamp s"));
    cli.ok(&format!("device assign meter-1 --hub {hub}"));
    cluster
}

/// Returns a cluster whose nodes advertise the address of the second one.
async fn start_both() -> (Cluster, Cluster) {
    let other = start(1, "other.example", Vec::new()).await;
    let advertise = ("BERTH_ADVERTISE".to_owned(), other.endpoints()[0].to_string());
    (start(3, "own.example", vec![advertise]).await, other)
}

#[tokio::test]
async fn write_after_the_leaders_death_stays_in_its_cluster() {
    let (mut own, other) = start_both().await;
    let leader = own.leader().await;
    own.kill(leader);
    let cli = own.cli((leader + 1) % 3);
    cli.ok("device remove meter-1 --timeout 60s");
    assert!(other.cli(0).ok("lookup meter-1").contains("other.example"));
    assert_eq!(cli.run("lookup meter-1").code, Some(3), "the device is gone");
}

#[tokio::test]
async fn resolver_stays_in_its_cluster() {
    let (own, _other) = start_both().await;
    let endpoint = own.endpoints()[0].to_string();
    let client = berth_client::Client::connect(&[&endpoint], Default::default()).unwrap();
    client.discover().await.unwrap();
    let resolver = berth_client::Resolver::new(client, Default::default()).unwrap();
    for _ in 0..8 {
        assert_eq!(resolver.resolve("meter-1").await.unwrap().hub, "own.example");
    }
    assert_eq!(resolver.client().addresses(), endpoint);
}

/// Returns the addresses of the first `count` nodes of `own`, and of the node of `other`.
fn mixed_endpoints(own: &Cluster, count: usize, other: &Cluster) -> Vec<String> {
    let addresses = own.endpoints().into_iter().take(count).chain(other.endpoints());
    addresses.map(|address| address.to_string()).collect()
}

fn connect(endpoints: &[String]) -> Client {
    Client::connect(endpoints, Options { deadline: LONG, connect_timeout: LONG, ..Options::default() })
        .unwrap()
}

fn create_stamp(name: &str) -> v1::CreateStampRequest {
    let stamp = v1::Stamp { name: name.to_owned(), ..Default::default() };
    v1::CreateStampRequest { stamp: Some(stamp), ..Default::default() }
}

#[tokio::test]
async fn first_call_goes_to_the_cluster_of_most_endpoints() {
    let own = start(3, "own.example", Vec::new()).await;
    let other = start(1, "other.example", Vec::new()).await;
    let endpoints = mixed_endpoints(&own, 2, &other);
    for number in 0..18 {
        connect(&endpoints).create_stamp(create_stamp(&format!("new-{number}"))).await.unwrap();
        let found = connect(&endpoints).lookup("meter-1", None).await.unwrap();
        assert!(format!("{found:?}").contains("own.example"), "{found:?}");
    }
    assert!(!other.cli(0).ok("stamp list").contains("new-"));
}

#[tokio::test]
async fn tie_between_clusters_names_both_and_writes_nothing() {
    let own = start(1, "own.example", Vec::new()).await;
    let other = start(1, "other.example", Vec::new()).await;
    let endpoints = mixed_endpoints(&own, 1, &other);
    let error = connect(&endpoints).create_stamp(create_stamp("new-1")).await.unwrap_err().to_string();
    for (cluster, endpoint) in [own, other].iter().zip(endpoints) {
        let id = connect(&[endpoint]).status(v1::StatusRequest {}).await.unwrap().cluster_id;
        assert!(error.contains(&id), "{error}");
        assert!(!cluster.cli(0).ok("stamp list").contains("new-"));
    }
}

#[tokio::test]
async fn watch_delivers_no_message_of_another_cluster() {
    let own = start(3, "own.example", Vec::new()).await;
    let other = start(1, "other.example", Vec::new()).await;
    let endpoints = mixed_endpoints(&own, 2, &other);
    let start = Some(v1::watch_request::Start::Initial(Default::default()));
    let request = v1::WatchRequest { start, stop_at_head: true, ..Default::default() };
    let client = connect(&endpoints);
    for _ in 0..18 {
        let mut watch = client.watch(request.clone()).await.unwrap();
        let mut hubs = Vec::new();
        while let Some(message) = watch.next().await.unwrap() {
            hubs.extend(message.devices.into_iter().map(|event| event.after.unwrap().hub));
        }
        assert_eq!(hubs, ["own.example"]);
        // The client tries the foreign node again after a pause.
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test]
async fn frozen_endpoint_gets_no_call_while_the_others_are_a_majority() {
    let own = start(3, "own.example", Vec::new()).await;
    let frozen = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoints =
        [own.endpoints()[0], own.endpoints()[1], frozen.local_addr().unwrap()].map(|at| at.to_string());
    // A client that waited for the frozen endpoint, or spent its only attempt there, would fail.
    let options = Options {
        deadline: Duration::from_secs(6),
        attempt_timeout: LONG,
        connect_timeout: LONG,
        attempts_max: 1,
        ..Options::default()
    };
    for _ in 0..18 {
        let client = Client::connect(&endpoints, options.clone()).unwrap();
        client.status(v1::StatusRequest {}).await.unwrap();
    }
}
