//! A node stays under 512 MiB and serves other clients while one client exceeds a resource limit.

mod amqp_frames;
mod blocking;
mod memory;
mod open_files;
mod stalled_watches;

use std::net::SocketAddr;
use std::process::{Command, Stdio};

use berth_proto::v1;
use berth_proto::v1::lookup_service_client::LookupServiceClient;
use berth_tests::load::{Caller, WriteAttempt};
use berth_tests::process::{Cluster, ClusterOptions, eventually};
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{Stream, StreamExt, stream};
use http_body_util::{BodyExt, BodyStream, Full, StreamBody};
use prost::Message;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use crate::common::binary;
use crate::security::secure_clients::KillOnDrop;

const BATCH_ASSIGN: &str = "v1.DeviceService/BatchAssign";
const BATCH_LOOKUP: &str = "v1.LookupService/BatchLookup";

async fn start() -> Cluster {
    let cluster = Cluster::start(binary(), 1, ClusterOptions::default());
    cluster.wait_all_ready().await;
    Caller::new(&cluster.endpoints()).create_hubs(2).await;
    cluster
}

/// Checks that a new client is served at its first attempt, and that peak memory is within the limit.
async fn assert_healthy(cluster: &Cluster, case: &str) {
    let mut lookups = LookupServiceClient::new(cluster.long_timeout_channel(0));
    let served = lookups.batch_lookup(batch(10)).await;
    let peak = cluster.memory(0).peak >> 20;
    println!("{case}: peak {peak} MiB");
    assert!(peak < 512, "{case}: peak {peak} MiB");
    assert_eq!(served.unwrap().into_inner().epochs.len(), 10);
    let (caller, id) = (Caller::new(&cluster.endpoints()), uuid::Uuid::now_v7().to_string());
    let write =
        || async { matches!(caller.write(0, &id, &[(1, 1)]).await, WriteAttempt::Done(_)).then_some(()) };
    eventually(write).await.expect("the node accepts writes");
}

async fn wait_for_stalled_connections_to_close(cluster: &Cluster) {
    let closed = || async {
        let buffered = cluster.metric(0, "berth_rpc_buffered_bytes")?;
        (cluster.log(0).contains("closing connections with") && buffered < 50 << 20).then_some(())
    };
    eventually(closed).await.expect("the node closes stalled connections");
}

fn batch(count: usize) -> v1::BatchLookupRequest {
    let packed_device_ids = berth_proto::convert::pack_ids(vec!["d"; count]);
    v1::BatchLookupRequest { packed_device_ids, ..Default::default() }
}

/// Adds the gRPC prefix.
pub fn framed(message: &[u8]) -> Bytes {
    [&[0][..], &u32::try_from(message.len()).unwrap().to_be_bytes(), message].concat().into()
}

/// Encodes a length-delimited field.
pub fn field(number: u32, content: &[u8]) -> Vec<u8> {
    let mut encoded = Vec::new();
    prost::encoding::bytes::encode(number, &content.to_vec(), &mut encoded);
    encoded
}

/// Connects with a small receive window, so that unread responses stay on the server.
fn connect(addr: SocketAddr) -> Channel {
    Endpoint::from_shared(format!("http://{addr}")).unwrap().initial_stream_window_size(1_024).connect_lazy()
}

/// Starts a call and returns its unread response, unless the connection was closed.
async fn call(
    mut channel: Channel,
    method: &'static str,
    data: impl Stream<Item = Bytes> + Send + 'static,
) -> Option<http::Response<Body>> {
    let frames = data.flat_map(|data| BodyStream::new(Full::new(data)));
    let body = Body::new(StreamBody::new(frames));
    let request = http::Request::post(format!("/berth.{method}")).header("content-type", "application/grpc");
    let request = request.body(body).unwrap();
    std::future::poll_fn(|cx| channel.poll_ready(cx)).await.ok()?;
    channel.call(request).await.ok()
}

async fn code(addr: SocketAddr, method: &'static str, data: Vec<Bytes>) -> Option<Code> {
    let (head, body) = call(connect(addr), method, stream::iter(data)).await?.into_parts();
    if let Some(status) = Status::from_header_map(&head.headers) {
        return Some(status.code());
    }
    Some(Status::from_header_map(body.collect().await.ok()?.trailers()?)?.code())
}

#[tokio::test]
async fn empty_items_are_refused_before_decoding() {
    let cluster = start().await;
    let node = &cluster.nodes()[0];
    let items = |number| field(number, &[]).repeat(2_000_000);
    let start = v1::ImportStart { import_id: uuid::Uuid::now_v7().to_string(), ..Default::default() };
    let import = vec![framed(&field(1, &start.encode_to_vec())), framed(&field(2, &items(2)))];
    for (addr, method, data, expected) in [
        (node.client, BATCH_ASSIGN, vec![framed(&items(4))], Code::InvalidArgument),
        (node.client, "v1.TopologyService/Apply", vec![framed(&field(4, &items(2)))], Code::InvalidArgument),
        (node.client, "v1.DeviceService/Import", import, Code::InvalidArgument),
        (node.peer, "internal.PeerService/Append", vec![framed(&items(5))], Code::PermissionDenied),
    ] {
        assert_eq!(code(addr, method, data.clone()).await, Some(expected), "{method}");
        let codes = join_all((0..32).map(|_| code(addr, method, data.clone()))).await;
        assert!(!codes.contains(&Some(Code::Ok)), "{method}");
        assert_healthy(&cluster, method).await;
    }
}

#[tokio::test]
async fn unread_responses_are_bounded() {
    let cluster = start().await;
    let request = framed(&batch(10_000).encode_to_vec());
    let channels: Vec<_> = (0..16).map(|_| connect(cluster.nodes()[0].client)).collect();
    let calls = channels.iter().cycle().take(4_000);
    let _unread =
        join_all(calls.map(|to| call(to.clone(), BATCH_LOOKUP, stream::iter([request.clone()])))).await;
    assert_healthy(&cluster, "unread responses").await;
}

#[tokio::test]
async fn unread_streams_are_bounded() {
    let cluster = start().await;
    let device = Some(v1::lookup_request::Device::DeviceId("d".repeat(128)));
    let lookup = Some(v1::LookupRequest { device, ..Default::default() });
    let lookups =
        Bytes::from(framed(&v1::LookupStreamRequest { tag: 1, lookup }.encode_to_vec()).repeat(100));
    let open = |_| {
        let channel = connect(cluster.nodes()[0].client);
        call(channel, "v1.LookupService/LookupStream", stream::repeat(lookups.clone()))
    };
    let _unread = join_all((0..100).map(open)).await;
    wait_for_stalled_connections_to_close(&cluster).await;
    assert_healthy(&cluster, "unread streams").await;
}

#[tokio::test]
async fn incomplete_requests_are_bounded() {
    let cluster = start().await;
    let partial = framed(&vec![0; 2_000_000]).slice(..2_000_000);
    let channels: Vec<_> = (0..16).map(|_| connect(cluster.nodes()[0].client)).collect();
    let mut calls = JoinSet::new();
    for (n, channel) in channels.iter().cycle().take(1_200).enumerate() {
        let data = stream::iter([partial.clone()]).chain(stream::pending());
        calls.spawn(call(channel.clone(), [BATCH_ASSIGN, BATCH_LOOKUP][n % 2], data));
    }
    calls.join_next().await;
    assert_healthy(&cluster, "incomplete requests").await;
    wait_for_stalled_connections_to_close(&cluster).await;
    assert_healthy(&cluster, "incomplete requests").await;
}

#[tokio::test]
async fn idle_connections_do_not_lock_out_their_address() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
    let mut cluster = start().await;
    let node = &cluster.nodes()[0];
    let mut idle = Vec::new();
    for (addr, count) in [(node.client, 4_200), (node.peer, 300), (node.http, 700)] {
        for _ in 0..count {
            let mut socket = TcpStream::connect(addr).await.unwrap();
            // The HTTP/2 preface and an empty SETTINGS frame.
            socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
            idle.push(socket);
        }
    }
    assert_healthy(&cluster, "idle connections").await;
    assert_eq!(code(node.peer, "internal.PeerService/Hello", vec![framed(&[])]).await, Some(Code::Ok));
    assert!(cluster.metric(0, "berth_connections_open").unwrap() <= 1_024);
    cluster.join();
    cluster.wait_all_ready().await;
}

#[tokio::test]
async fn idle_connections_do_not_lock_apps_out_of_the_agent() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
    let addr = berth_tests::node::free_address();
    let mut command = Command::new(binary());
    command.args(["agent", "--listen", &addr, "--endpoints", "127.0.0.1:1"]).stderr(Stdio::null());
    let _agent = KillOnDrop(command.spawn().unwrap());
    eventually(|| async { TcpStream::connect(&addr).await.ok() }).await.expect("the agent listens");
    let mut idle = Vec::new();
    for _ in 0..4_200 {
        let mut socket = TcpStream::connect(&addr).await.unwrap();
        socket.write_all(b"HEAD /healthz HTTP/1.1\r\nhost: localhost\r\n\r\n").await.unwrap();
        let mut status = [0; 12];
        socket.read_exact(&mut status).await.unwrap();
        assert_eq!(&status, b"HTTP/1.1 200");
        idle.push(socket);
    }
}

#[tokio::test]
async fn one_caller_leaves_permits_for_others() {
    let cluster = start().await;
    let addr = cluster.nodes()[0].client;
    let open = async |channel: Channel| {
        let import_id = uuid::Uuid::now_v7().to_string();
        let start = v1::ImportStart { import_id, validate_only: true, ..Default::default() };
        let data = stream::iter([framed(&field(1, &start.encode_to_vec()))]).chain(stream::pending());
        let response = call(channel, "v1.DeviceService/Import", data).await.unwrap();
        Status::from_header_map(response.headers()).map_or(Ok(response), |status| Err(status.to_string()))
    };
    let channel = connect(addr);
    let first = join_all((0..32).map(|_| open(channel.clone()))).await;
    assert_eq!(first.iter().flatten().count(), 14);
    // Another program at the same address still gets a permit.
    cluster.cli(0).ok("device list");

    let second = join_all((0..32).map(|_| open(connect(addr)))).await;
    assert!(second.iter().flatten().count() <= 2);
    assert!(
        second.iter().any(|result| result.as_ref().is_err_and(|error| error.contains("has used its share")))
    );
    let other =
        Endpoint::from_shared(format!("http://{addr}")).unwrap().local_address(Some([127, 0, 0, 2].into()));
    open(other.connect_lazy()).await.unwrap();
    cluster.cli(0).ok("backup --out /dev/null");
}

fn connect_from(host: u8, addr: SocketAddr) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{addr}")).unwrap().initial_stream_window_size(1_024);
    endpoint.local_address(Some([127, 0, 0, host].into())).connect_lazy()
}

/// Returns the unread stream, or the message of its refusal.
async fn watch(channel: Channel, request: &v1::WatchRequest) -> Result<http::Response<Body>, String> {
    let data = stream::iter([framed(&request.encode_to_vec())]);
    let response = call(channel, "v1.WatchService/Watch", data).await.unwrap();
    let Some(status) = Status::from_header_map(response.headers()) else { return Ok(response) };
    assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
    Err(status.message().to_owned())
}

#[tokio::test]
async fn one_caller_gets_half_of_the_watched_ids() {
    let cluster = start().await;
    let addr = cluster.nodes()[0].client;
    let device_ids = (0..10_000).map(|n| format!("{n:0128}")).collect();
    let (request, mut open) = (v1::WatchRequest { device_ids, ..Default::default() }, Vec::new());
    let refusal = loop {
        match watch(connect(addr), &request).await {
            Ok(stream) => open.push(stream),
            Err(refusal) => break refusal,
        }
        assert!(open.len() <= 22);
    };
    assert!(refusal.contains("limits.buffer_mib") && refusal.contains("address 127.0.0.1"), "{refusal}");
    watch(connect_from(2, addr), &request).await.unwrap();
    watch(connect(addr), &v1::WatchRequest::default()).await.unwrap();
    assert_healthy(&cluster, "watched IDs").await;
    drop(open);
    eventually(|| async { watch(connect(addr), &request).await.ok() }).await.expect("the share is free");
}

#[tokio::test]
async fn one_caller_gets_half_of_the_buffers_over_all_connections() {
    let cluster = start().await;
    let (addr, mut calls) = (cluster.nodes()[0].client, JoinSet::new());
    let start = framed(&vec![0; 4_000_000]).slice(..100);
    for _ in 0..20 {
        calls.spawn(call(
            connect(addr),
            BATCH_ASSIGN,
            stream::iter([start.clone()]).chain(stream::pending()),
        ));
    }
    let refusal = calls.join_next().await.unwrap().unwrap().expect("a refusal");
    let refusal = Status::from_header_map(refusal.headers()).unwrap();
    assert!(refusal.message().contains("127.0.0.1 has used its share of `limits.buffer_mib`"), "{refusal}");
    LookupServiceClient::new(connect_from(2, addr)).batch_lookup(batch(10_000)).await.unwrap();
}

#[tokio::test]
async fn stalled_watches_leave_pins_for_other_callers() {
    let cluster = start().await;
    let (addr, caller) = (cluster.nodes()[0].client, Caller::new(&cluster.endpoints()));
    let (id, devices) = (uuid::Uuid::now_v7().to_string(), Vec::from_iter((0..10_000).map(|n| (n, 1))));
    let attempt =
        || async { matches!(caller.write(0, &id, &devices).await, WriteAttempt::Done(_)).then_some(()) };
    eventually(attempt).await.unwrap();
    let start = Some(v1::watch_request::Start::Initial(Default::default()));
    let (request, mut open) = (v1::WatchRequest { start, ..Default::default() }, Vec::new());
    let refusal = loop {
        let stream = watch(connect_from(2, addr), &request).await;
        cluster.cli(0).ok(&format!("device assign new-{} --hub hub-0.example.net", open.len()));
        match stream {
            Ok(stream) => open.push(stream),
            Err(refusal) => break refusal,
        }
        assert!(open.len() < 16);
    };
    assert!(refusal.contains("of address 127.0.0.2 (at most 8)"), "{refusal}");
    watch(connect(addr), &request).await.unwrap();
    cluster.cli(0).ok("export");
}

#[tokio::test]
async fn summarized_watch_is_audited() {
    let cluster = start().await;
    let request = v1::WatchRequest { summarize: true, stop_at_head: true, ..Default::default() };
    watch(connect(cluster.nodes()[0].client), &request).await.unwrap().collect().await.unwrap();
    let audit_line = || async {
        let log = cluster.log(0);
        let mut records = log.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
        records.find(|record| {
            record["target"] == "berth::audit"
                && record["fields"]["rpc"].to_string().contains("WatchService/Watch")
        })
    };
    let fields = &eventually(audit_line).await.expect("an audit line")["fields"];
    assert_eq!(
        (fields["object"].as_str(), fields["result"].as_str()),
        (Some("devices"), Some("OK")),
        "{fields}"
    );
}
