//! Peers and clients connect to names whose addresses drop packets, or whose lookups fail.

mod hubs;
mod namespace;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use berth_client::{ApiError, Client, Options, local};
use berth_tests::process::{Cli, Cluster, ClusterOptions, Network, eventually};
use tempfile::TempDir;

use self::namespace::{FAR, FAR_LISTENER, Namespace, SILENT_V4, SILENT_V6, forward};
use crate::common::binary;

/// Starts nodes that clients cannot discover, with the device `d`.
async fn start(nodes: usize, network: Option<Network>) -> Cluster {
    let settings = format!("advertise = \"{SILENT_V4}:1\"\n");
    let cluster =
        Cluster::start(binary(), nodes, ClusterOptions { settings, network, ..ClusterOptions::production() });
    cluster.wait_all_ready().await;
    for line in ["stamp create s", "hub create a.example --stamp s", "device assign d --hub a.example"] {
        cluster.cli(0).ok(line);
    }
    cluster
}

async fn assert_finds_device(client: &Client) {
    let client = client.with_deadline(Duration::from_secs(30));
    client.lookup("d", None).await.unwrap();
}

fn client_of(endpoints: &[&str]) -> Client {
    Client::connect(endpoints, Options::default()).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peers_reconnect_past_silent_addresses() {
    let Some(namespace) = Namespace::enter(|| ()) else { return };
    let files = TempDir::new().unwrap();
    let launcher = files.path().join("berth");
    let script = format!(
        "#!/bin/sh\nn=$(basename \"$3\" .toml | tr -d n)\nexec {:?} \"$@\" --peer-advertise n$n.test:74$((n - 1))1 \
         --bootstrap n1=n1.test:7401,n2=n2.test:7411,n3=n3.test:7421\n",
        binary()
    );
    fs::write(&launcher, script).unwrap();
    fs::set_permissions(&launcher, PermissionsExt::from_mode(0o700)).unwrap();
    let mut cluster = Cluster::start(launcher, 3, ClusterOptions::production());
    let host = cluster.endpoints()[0].ip().to_string();
    let names = |address: &str| format!("{address} n1.test n2.test n3.test");
    namespace.publish(&[names(&host)]);
    cluster.wait_all_ready().await;

    namespace.publish(&[SILENT_V6, SILENT_V4, &host].map(names));
    let leader = cluster.leader().await;
    assert!(cluster.stop(leader).success());
    cluster.spawn(leader);
    cluster.wait_all_ready().await;
    Cli::new(binary()).ok(&format!("stamp create s --endpoints {}", cluster.endpoints()[leader]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_reaches_a_far_node_behind_many_silent_addresses() {
    let Some(namespace) = Namespace::enter(|| ()) else { return };
    let cluster = start(1, None).await;
    let _far = namespace.add_far_address();
    forward(&format!("{FAR_LISTENER}:7000"), cluster.endpoints()[0]).await;
    namespace.drop_packets("ip daddr 127.0.1.0/24");
    let silent = (1..=12).map(|last| format!("127.0.1.{last} node.test"));
    namespace.publish(&Vec::from_iter(silent.chain([format!("{FAR} node.test")])));
    assert_finds_device(&client_of(&["node.test:7000"])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_escapes_from_a_near_cut_off_node_to_a_far_one() {
    let Some(namespace) = Namespace::enter(|| ()) else { return };
    let network = Network::default();
    let cluster = start(3, Some(network.clone())).await;
    let leader = cluster.leader().await;
    let near = (leader + 1) % 3;
    let _far = namespace.add_far_address();
    forward("127.0.1.1:7000", cluster.endpoints()[near]).await;
    forward(&format!("{FAR_LISTENER}:7000"), cluster.endpoints()[leader]).await;
    namespace.publish(&[SILENT_V6, "127.0.1.1", FAR].map(|address| format!("{address} nodes.test")));
    let client = client_of(&["nodes.test:7000"]);
    assert_finds_device(&client).await;

    network.cut(near, leader);
    network.cut(near, (leader + 2) % 3);
    assert_finds_device(&client).await;
}

/// Kills two of three nodes. Asserts that failed lookups do not cost the client its connection to the third.
async fn assert_stays_without_a_quorum(namespace: &Namespace, endpoints: &[&str]) {
    let mut cluster = start(3, None).await;
    let host = cluster.endpoints()[0].ip().to_string();
    namespace.publish(&[&host, SILENT_V4].map(|address| format!("{address} n1.test n2.test n3.test")));
    let client = Client::connect(endpoints, Options { connections: 1, ..Options::default() }).unwrap();
    assert_finds_device(&client).await;
    cluster.kill(1);
    cluster.kill(2);
    let fail_and_read_locally = async || {
        let lacks_quorum = eventually(|| async {
            let error = client.with_deadline(Duration::from_secs(2)).lookup("d", None).await.err()?;
            matches!(error.api_error(), Some(ApiError::NoQuorum { .. })).then_some(())
        });
        assert!(lacks_quorum.await.is_some());
        client.lookup("d", local()).await
    };
    fail_and_read_locally().await.unwrap();

    namespace.drop_packets("tcp dport 7400 tcp flags syn");
    fail_and_read_locally().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_of_three_names_keeps_the_only_working_address() {
    let Some(namespace) = Namespace::enter(|| ()) else { return };
    assert_stays_without_a_quorum(&namespace, &["n1.test:7400", "n2.test:7410", "n3.test:7420"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_of_one_name_keeps_the_only_working_address() {
    let Some(namespace) = Namespace::enter(|| ()) else { return };
    assert_stays_without_a_quorum(&namespace, &["n1.test:7400"]).await;
}

async fn assert_reconnects_without_dns(namespace: &Namespace) {
    let mut cluster = start(1, None).await;
    namespace.publish(&[format!("{} node.test", cluster.endpoints()[0].ip())]);
    let client = client_of(&["node.test:7400"]);
    assert_finds_device(&client).await;

    namespace.publish(&[]);
    cluster.kill(0);
    cluster.spawn(0);
    cluster.wait_all_ready().await;
    assert_finds_device(&client).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_reconnects_while_dns_fails() {
    let Some(namespace) = Namespace::enter(|| ()) else { return };
    assert_reconnects_without_dns(&namespace).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_reconnects_while_dns_is_silent() {
    let Some(namespace) = Namespace::enter(|| ()) else { return };
    namespace.drop_packets("udp dport 53");
    assert_reconnects_without_dns(&namespace).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_follows_a_name_to_a_new_address() {
    let Some(namespace) = Namespace::enter(|| ()) else { return };
    let cluster = start(1, None).await;
    forward("127.0.1.1:7000", cluster.endpoints()[0]).await;
    forward("127.0.1.2:7000", cluster.endpoints()[0]).await;
    namespace.publish(&["127.0.1.1 node.test".to_owned()]);
    let client = client_of(&["node.test:7000"]);
    assert_finds_device(&client).await;

    namespace.publish(&["127.0.1.2 node.test".to_owned()]);
    namespace.drop_packets("ip daddr 127.0.1.1");
    assert!(eventually(|| async { client.lookup("d", None).await.ok() }).await.is_some());
}
