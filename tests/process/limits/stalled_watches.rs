//! An unread watch holds at most 0.2 MiB.

use std::net::SocketAddr;
use std::time::Duration;

use berth_proto::v1;
use berth_proto::v1::watch_service_client::WatchServiceClient;
use berth_tests::process::{Cluster, ClusterOptions, eventually};
use tonic::Streaming;
use tonic::body::Body;
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt;

use crate::common::binary;

const HUB: &str = "hub-1.azure-devices.net";
const WATCH_BYTES_MAX: u64 = (1 << 20) / 5;
const WATCHES: u64 = 100;

/// Starts a node with 20,000 devices that differ in a label. Each event of their import repeats a long reason.
async fn start() -> Cluster {
    let cluster = Cluster::start(binary(), 1, ClusterOptions::production());
    cluster.wait_all_ready().await;
    let (cli, file) = (cluster.cli(0), cluster.path("devices.csv"));
    cli.ok("stamp create s");
    cli.ok(&format!("hub create {HUB} --stamp s"));
    let rows = Vec::from_iter((0..20_000).map(|n| format!("meter-{n},{HUB},{n}\n")));
    std::fs::write(&file, format!("device_id,hub,label.serial\n{}", rows.concat())).unwrap();
    cli.ok(&format!("import {} --reason {}", file.display(), "r".repeat(256)));
    cluster
}

/// Opens two sets of watches and measures the second, because the first also grows the allocator's pools.
async fn assert_bounded<W>(cluster: &Cluster, open: impl AsyncFn(SocketAddr) -> W) {
    let mut watches = Vec::new();
    let mut private = [0; 2];
    for bytes in &mut private {
        for _ in 0..WATCHES {
            watches.push(open(cluster.nodes()[0].client).await);
        }
        wait_until_idle(cluster).await;
        *bytes = cluster.memory(0).private;
    }
    let each = private[1].saturating_sub(private[0]) / WATCHES;
    println!("each stalled watch holds {} KiB", each >> 10);
    assert!(each <= WATCH_BYTES_MAX, "each stalled watch holds {} KiB", each >> 10);
    assert!(!cluster.log(0).contains("closing connections with"), "the watches exceeded the buffer limit");
}

async fn wait_until_idle(cluster: &Cluster) {
    let is_idle = || async {
        let before = cluster.cpu_time(0);
        tokio::time::sleep(Duration::from_millis(500)).await;
        (cluster.cpu_time(0) - before < Duration::from_millis(50)).then_some(())
    };
    eventually(is_idle).await.expect("the watches stall");
}

/// The small window stalls a stream early. Over HTTP/1, the kernel would first buffer megabytes of each.
fn connect(address: SocketAddr) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    endpoint.initial_stream_window_size(65_535).connect_lazy()
}

async fn open_http(address: SocketAddr, query: &str) -> http::Response<Body> {
    let request = http::Request::get(format!("/v1/watch?{query}")).body(Body::empty()).unwrap();
    let response = connect(address).oneshot(request).await.unwrap();
    assert_eq!(response.status(), 200);
    response
}

async fn open_grpc(address: SocketAddr) -> Streaming<v1::WatchResponse> {
    let start = Some(v1::watch_request::Start::Initial(Default::default()));
    let request = v1::WatchRequest { start, ..Default::default() };
    WatchServiceClient::new(connect(address)).watch(request).await.unwrap().into_inner()
}

#[tokio::test]
async fn http_watch_of_initial_devices_is_bounded() {
    assert_bounded(&start().await, async |address| open_http(address, "stamp=s&initial=true").await).await;
}

#[tokio::test]
async fn http_watch_of_the_history_is_bounded() {
    assert_bounded(&start().await, async |address| open_http(address, "oldest=true").await).await;
}

#[tokio::test]
async fn grpc_watch_is_bounded() {
    assert_bounded(&start().await, open_grpc).await;
}
