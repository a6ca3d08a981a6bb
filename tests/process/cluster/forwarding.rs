//! Followers forward leader-only calls.

use std::assert_matches;
use std::time::Duration;

use berth_client::{Client, Options};
use berth_proto::convert::{LEADER_KEY, pack_ids};
use berth_proto::error::ApiError;
use berth_proto::v1;
use berth_proto::v1::device_service_client::DeviceServiceClient;
use berth_tests::process::{Cluster, ClusterOptions, WAIT_TIMEOUT, eventually};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request};

use crate::common::binary;

const HUB: &str = "hub.example";

/// Starts three nodes with one hub. Returns the indexes of the leader and of a follower.
async fn start(environment: &[(&str, &str)]) -> (Cluster, usize, usize) {
    let environment = environment.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect();
    // Long timers keep the leader stable on a busy machine.
    let extra_config =
        "[raft]\nheartbeat_ms = 300\nelection_min_ms = 1500\nelection_max_ms = 2500\n".to_owned();
    let cluster = Cluster::start(
        binary(),
        3,
        ClusterOptions { environment, extra_config, ..ClusterOptions::default() },
    );
    cluster.wait_all_ready().await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let desired = Some(v1::DesiredTopology {
        stamps: vec![v1::DesiredStamp { name: "s".to_owned(), ..Default::default() }],
        hubs: vec![v1::DesiredHub {
            name: HUB.to_owned(),
            stamp: Some("s".to_owned()),
            ..Default::default()
        }],
        ..Default::default()
    });
    client(&cluster, follower).apply(v1::ApplyRequest { desired, ..Default::default() }).await.unwrap();
    (cluster, leader, follower)
}

fn client(cluster: &Cluster, node: usize) -> Client {
    let options = Options { deadline: WAIT_TIMEOUT, ..Options::default() };
    Client::connect(&[cluster.nodes()[node].client.to_string()], options).unwrap()
}

fn assign(device: &str) -> v1::AssignRequest {
    let assignment =
        v1::DeviceAssignment { device_id: device.to_owned(), hub: HUB.to_owned(), ..Default::default() };
    let request_id = uuid::Uuid::now_v7().to_string();
    v1::AssignRequest { request_id, assignment: Some(assignment), ..Default::default() }
}

fn import_start() -> v1::ImportStart {
    let import_id = uuid::Uuid::now_v7().to_string();
    v1::ImportStart { import_id, default_hub: HUB.to_owned(), ..Default::default() }
}

async fn import(client: &Client) {
    let (sender, chunks) = mpsc::channel(40);
    for chunk_no in 1..=40 {
        let packed_device_ids = pack_ids((0..500).map(|n| format!("d-{chunk_no}-{n}")));
        sender.try_send(v1::ImportChunk { chunk_no, packed_device_ids, rows: Vec::new() }).unwrap();
    }
    drop(sender);
    assert_eq!(client.import(import_start(), chunks, |_| {}).await.unwrap().created, 20_000);
}

#[tokio::test]
async fn write_through_any_node_is_applied_once() {
    let (cluster, leader, follower) = start(&[]).await;
    let request = assign("d");
    let mut epochs = Vec::new();
    for node in [follower, 0, 1, 2] {
        let mut request = Request::new(request.clone());
        // The client port ignores this header.
        request.metadata_mut().insert("berth-forwarded-for", "nonsense".parse().unwrap());
        let response =
            DeviceServiceClient::new(cluster.long_timeout_channel(node)).assign(request).await.unwrap();
        assert_eq!(response.metadata().contains_key(LEADER_KEY), node != leader);
        assert!(response.get_ref().created);
        epochs.push(response.get_ref().epoch);
    }
    assert_eq!(epochs, [epochs[0]; 4]);

    let client = client(&cluster, follower);
    import(&client).await;
    let address = cluster.nodes()[leader].client.to_string();
    let found = eventually(|| async { client.addresses().contains(&address).then_some(()) });
    found.await.expect("the client finds the leader");
}

#[tokio::test]
async fn one_follower_is_enough_if_the_leader_is_unreachable() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let (cluster, _, follower) =
        start(&[("BERTH_ADVERTISE", &silent.local_addr().unwrap().to_string())]).await;
    let client = client(&cluster, follower);
    assert!(client.assign(assign("d")).await.unwrap().created);
    import(&client).await;
    assert_eq!(client.addresses(), cluster.nodes()[follower].client.to_string());
}

#[tokio::test]
async fn lost_writes_have_an_unknown_outcome() {
    let (mut cluster, leader, follower) = start(&[]).await;
    let mut devices = DeviceServiceClient::new(cluster.long_timeout_channel(follower));
    let (sender, messages) = mpsc::channel(1);
    let message = Some(v1::import_request::Message::Start(import_start()));
    sender.try_send(v1::ImportRequest { message }).unwrap();
    let mut acks = devices.import(ReceiverStream::new(messages)).await.unwrap().into_inner();

    cluster.pause(leader);
    let request = assign("d");
    let unary = devices.assign(request.clone()).await.unwrap_err();
    cluster.kill(leader);
    for status in [unary, acks.message().await.unwrap_err()] {
        assert_matches!(ApiError::from(&status), ApiError::OutcomeUnknown { .. }, "{status:?}");
    }
    assert!(client(&cluster, follower).assign(request).await.unwrap().created);
}

#[tokio::test]
async fn forwarding_can_be_disabled() {
    let (cluster, leader, follower) = start(&[("BERTH_FORWARD_TO_LEADER", "false")]).await;
    let status = DeviceServiceClient::new(cluster.long_timeout_channel(follower))
        .assign(assign("d"))
        .await
        .unwrap_err();
    let ApiError::NotLeader { leader: Some(hint) } = ApiError::from(&status) else { panic!("{status:?}") };
    assert_eq!(hint.address, cluster.nodes()[leader].client.to_string());
}

#[tokio::test]
async fn other_ports_refuse_clients_and_name_the_client_port() {
    let cluster = Cluster::start(binary(), 1, ClusterOptions::default());
    cluster.wait_all_ready().await;
    let node = &cluster.nodes()[0];
    for (addr, name) in [(node.peer, "peer port"), (node.http, "HTTP port")] {
        let options = Options { attempts_max: 1, deadline: Duration::from_secs(60), ..Options::default() };
        let client = Client::connect(&[addr.to_string()], options).unwrap();
        let error = client.assign(assign("d")).await.unwrap_err().to_string();
        assert!(error.contains(name) && error.contains(&node.client.to_string()), "{error}");
    }
    let mut request = Request::new(assign("d"));
    request.metadata_mut().insert("berth-forwarded-for", "127.0.0.1:1".parse().unwrap());
    let mut devices = DeviceServiceClient::connect(format!("http://{}", node.peer)).await.unwrap();
    assert_eq!(devices.assign(request).await.unwrap_err().code(), Code::PermissionDenied);
}
