//! Tests with misbehaving clients: raw HTTP/2 and other protocols.

use std::assert_matches;
use std::sync::Arc;

use berth_edge::listener::Limits;
use berth_edge::listener::{Handler, serve_peers};
use berth_edge::metrics::resident_bytes;
use berth_proto::v1::lookup_service_server::LookupServiceServer;
use bytes::{BufMut, Bytes, BytesMut};
use h2::client::SendRequest;
use h2::{Reason, RecvStream};
use http::{HeaderMap, Request};
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tonic::{Code, Status};

use super::node::{LIMITS, MockLookups, TestListener, WAIT_TIMEOUT, device};

const LOOKUP: &str = "/berth.v1.LookupService/Lookup";

async fn connect(
    node: &TestListener,
) -> (SendRequest<Bytes>, tokio::task::JoinHandle<Result<(), h2::Error>>) {
    let stream = TcpStream::connect(node.addr).await.unwrap();
    let (send, connection) = h2::client::handshake(stream).await.unwrap();
    (send, tokio::spawn(connection))
}

fn request(path: &str, headers: &[(&'static str, &str)]) -> Request<()> {
    let mut request = Request::post(format!("http://berth{path}")).header("content-type", "application/grpc");
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    request.header("te", "trailers").body(()).unwrap()
}

fn message(id: &str) -> Bytes {
    let message = device(id).encode_to_vec();
    let mut bytes = BytesMut::new();
    bytes.put_u8(0);
    bytes.put_u32(u32::try_from(message.len()).unwrap());
    bytes.put_slice(&message);
    bytes.freeze()
}

async fn status(response: http::Response<RecvStream>) -> Status {
    let (parts, mut body) = response.into_parts();
    let trailers = async {
        while let Some(data) = body.data().await {
            data.unwrap();
        }
        body.trailers().await.unwrap().unwrap_or_else(HeaderMap::new)
    };
    match Status::from_header_map(&parts.headers) {
        Some(status) => status,
        None => Status::from_header_map(&trailers.await).unwrap(),
    }
}

async fn call(send: &SendRequest<Bytes>, headers: &[(&'static str, &str)], id: &str) -> Status {
    let mut send = send.clone().ready().await.unwrap();
    let (response, mut body) = send.send_request(request(LOOKUP, headers), false).unwrap();
    body.send_data(message(id), true).unwrap();
    status(response.await.unwrap()).await
}

#[tokio::test]
async fn server_enforces_client_deadline() {
    let node = TestListener::start(LIMITS);
    let (send, _connection) = connect(&node).await;
    let late = call(&send, &[("grpc-timeout", "30m")], "wait").await;
    assert_eq!(late.code(), Code::DeadlineExceeded);
    assert!(late.message().contains("after 30 ms"), "{late:?}");
    let in_time = call(&send, &[("grpc-timeout", "10S")], "d").await;
    assert_eq!(in_time.code(), Code::Ok);
    let malformed = call(&send, &[("grpc-timeout", "soon")], "d").await;
    assert_eq!(malformed.code(), Code::InvalidArgument);
    assert!(malformed.message().contains("`soon`"), "{malformed:?}");
    node.wait_for("berth_rpc_permits_in_use{class=\"lookups\"} 0").await;
}

#[tokio::test]
async fn incomplete_request_times_out() {
    let node = TestListener::start(LIMITS);
    let (send, _connection) = connect(&node).await;
    let mut send = send.ready().await.unwrap();
    let (response, mut body) = send.send_request(request(LOOKUP, &[("grpc-timeout", "50m")]), false).unwrap();
    body.send_data(message("d").slice(..3), false).unwrap();
    assert_eq!(status(response.await.unwrap()).await.code(), Code::DeadlineExceeded);
    node.wait_for("berth_rpc_permits_in_use{class=\"lookups\"} 0").await;
}

#[tokio::test]
async fn disconnect_before_the_message_counts_as_cancelled() {
    let node = TestListener::start(LIMITS);
    let (send, connection) = connect(&node).await;
    let mut send = send.ready().await.unwrap();
    let _unfinished = send.send_request(request(LOOKUP, &[]), false).unwrap();
    // This response shows that the node has read the earlier headers.
    assert_eq!(call(&send, &[], "d").await.code(), Code::Ok);
    connection.abort();
    let labels = "rpc_method=\"berth.v1.LookupService/Lookup\",rpc_response_status_code=\"CANCELLED\"";
    node.wait_for(&format!("rpc_server_call_duration_seconds_count{{{labels}}} 1")).await;
}

#[tokio::test]
async fn disconnect_is_counted_and_releases_permit() {
    let node = TestListener::start(LIMITS);
    let (send, connection) = connect(&node).await;
    let mut send = send.ready().await.unwrap();
    let (_response, mut body) = send.send_request(request(LOOKUP, &[]), false).unwrap();
    body.send_data(message("wait"), true).unwrap();
    node.wait_for("berth_rpc_permits_in_use{class=\"lookups\"} 1").await;
    connection.abort();
    node.wait_for("berth_rpc_permits_in_use{class=\"lookups\"} 0").await;
    let labels = "rpc_method=\"berth.v1.LookupService/Lookup\",rpc_response_status_code=\"CANCELLED\"";
    node.wait_for(&format!("rpc_server_call_duration_seconds_count{{{labels}}} 1")).await;
    node.wait_for("berth_connections_open 0").await;
}

#[tokio::test]
async fn rapid_resets_leak_no_resources() {
    const ROUNDS: usize = 250;
    const STREAMS_PER_ROUND: usize = 40;
    const NAME: &str = "abuse::rapid_resets_leak_no_resources";
    // Other tests affect the memory of this process, so rerun this test in a child process.
    if !std::env::args().any(|argument| argument == "--exact") {
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        let output = child.args(["--exact", NAME]).output().unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && stdout.contains("1 passed"), "{}: {stdout}", output.status);
        return;
    }
    let node = TestListener::start(LIMITS);
    let before = resident_bytes().unwrap();
    let mut closed = 0;
    for _ in 0..4 {
        let (mut send, connection) = connect(&node).await;
        'connection: for _ in 0..ROUNDS {
            let mut bodies = Vec::new();
            for _ in 0..STREAMS_PER_ROUND {
                let Ok(ready) = send.clone().ready().await else { break 'connection };
                send = ready;
                let Ok((_response, body)) = send.send_request(request(LOOKUP, &[]), false) else {
                    break 'connection;
                };
                bodies.push(body);
            }
            // Yield, so that the requests are sent before their resets.
            tokio::task::yield_now().await;
            for mut body in bodies {
                body.send_reset(Reason::CANCEL);
            }
        }
        drop(send);
        // The server closes the connection if it cannot keep up with the resets.
        if tokio::time::timeout(WAIT_TIMEOUT, connection).await.unwrap().unwrap().is_err() {
            closed += 1;
        }
    }
    let calls = node.call_count(LOOKUP, None);
    assert!(calls > 0 || closed > 0, "no request reached the server");
    let grown = resident_bytes().unwrap().saturating_sub(before);
    assert!(grown < 64 * 1_024 * 1_024, "{closed} connections were closed and memory grew by {grown} bytes");
    node.wait_for("berth_rpc_permits_in_use{class=\"lookups\"} 0").await;
    node.wait_for("berth_connections_open 0").await;
    assert!(node.client().await.lookup(device("d")).await.is_ok());
}

#[tokio::test]
async fn client_connection_allows_256_streams() {
    let node = TestListener::start(Limits { lookups: 1_000, ..LIMITS });
    let (send, _connection) = connect(&node).await;
    // The settings arrive no later than the first response.
    assert_eq!(call(&send, &[], "d").await.code(), Code::Ok);
    assert_eq!(send.current_max_send_streams(), 256);
}

#[tokio::test]
async fn peer_port_has_own_limits_and_no_client_layers() {
    let listener = berth_edge::listener::listen(([127, 0, 0, 1], 0).into()).unwrap();
    let addr = listener.local_addr().unwrap();
    let release = Arc::new(Semaphore::new(0));
    let service = LookupServiceServer::new(MockLookups(Arc::clone(&release)));
    let handler: Handler = Arc::new(move |request, _| {
        tower::Service::call(&mut service.clone(), request.map(tonic::body::Body::new))
    });
    let server = tokio::spawn(serve_peers(listener.into(), handler));
    let stream = TcpStream::connect(addr).await.unwrap();
    let (send, connection) = h2::client::handshake(stream).await.unwrap();
    let connection = tokio::spawn(connection);
    assert_eq!(call(&send, &[], "d").await.code(), Code::Ok);
    assert_eq!(send.current_max_send_streams(), 1_024);

    // On the client port, this call would time out.
    let waiting = tokio::spawn(async move { call(&send, &[("grpc-timeout", "1m")], "wait").await.code() });
    tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    release.add_permits(1);
    assert_eq!(waiting.await.unwrap(), Code::Ok);

    let mut http1 = TcpStream::connect(addr).await.unwrap();
    http1.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    let mut status_line = [0; 12];
    http1.read_exact(&mut status_line).await.unwrap();
    assert_eq!(&status_line, b"HTTP/1.1 426");

    server.abort();
    let closed = tokio::time::timeout(WAIT_TIMEOUT, connection).await;
    assert!(closed.is_ok(), "a connection outlived its listener");
}

#[tokio::test]
async fn oversized_headers_are_rejected() {
    let node = TestListener::start(LIMITS);
    let (send, _connection) = connect(&node).await;
    let long = "x".repeat(32 * 1_024);
    let mut send = send.ready().await.unwrap();
    let (response, _body) = send.send_request(request(LOOKUP, &[("x-long", &long)]), true).unwrap();
    let refused = match response.await {
        Ok(response) => response.status() == http::StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
        Err(_) => true,
    };
    assert!(refused);
    node.wait_for("berth_rpc_permits_in_use{class=\"lookups\"} 0").await;
}

#[tokio::test]
async fn busy_connections_are_not_evicted_at_a_limit() {
    refuses_second_connection(Limits { connections: 1, ..LIMITS }).await;
    refuses_second_connection(Limits { connections_per_address: 1, ..LIMITS }).await;
}

async fn refuses_second_connection(limits: Limits) {
    let node = TestListener::start(limits);
    let first = connect(&node).await;
    let mut send = first.0.ready().await.unwrap();
    let (_response, mut body) =
        send.send_request(request(LOOKUP, &[("grpc-timeout", "30S")]), false).unwrap();
    body.send_data(message("wait"), true).unwrap();
    node.wait_for("berth_rpc_permits_in_use{class=\"lookups\"} 1").await;
    let mut second = TcpStream::connect(node.addr).await.unwrap();
    let mut buffer = [0; 16];
    let closed = tokio::time::timeout(WAIT_TIMEOUT, second.read(&mut buffer)).await.unwrap();
    assert_matches!(closed, Ok(0) | Err(_));
    node.wait_for("berth_connections_refused_total 1").await;
    first.1.abort();
    node.wait_for("berth_connections_open 0").await;
    assert!(node.client().await.lookup(device("d")).await.is_ok());
}

#[tokio::test]
async fn http1_gets_hint_and_silent_sockets_are_closed() {
    let node = TestListener::start(LIMITS);
    let mut http1 = TcpStream::connect(node.addr).await.unwrap();
    http1.write_all(b"GET /metrics HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n").await.unwrap();
    let mut response = Vec::new();
    http1.read_to_end(&mut response).await.unwrap();
    drop(http1);
    let response = String::from_utf8(response).unwrap();
    assert!(response.starts_with("HTTP/1.1 404") && response.contains("HTTP listener"), "{response}");

    let mut silent = TcpStream::connect(node.addr).await.unwrap();
    let mut slow = TcpStream::connect(node.addr).await.unwrap();
    slow.write_all(b"PRI * HTTP").await.unwrap();
    let mut buffer = [0; 16];
    for stream in [&mut silent, &mut slow] {
        let closed = tokio::time::timeout(WAIT_TIMEOUT, stream.read(&mut buffer)).await.unwrap();
        assert_matches!(closed, Ok(0) | Err(_));
    }
    node.wait_for("berth_connections_open 0").await;
}

#[tokio::test]
async fn port_in_use_error_names_address() {
    let node = TestListener::start(LIMITS);
    let error = berth_edge::listener::listen(node.addr).unwrap_err().to_string();
    assert!(error.contains(&node.addr.to_string()) && error.contains("in use"), "{error}");
}

#[tokio::test]
async fn message_split_into_single_bytes_is_reassembled() {
    let node = TestListener::start(LIMITS);
    let (send, _connection) = connect(&node).await;
    let (response, mut body) = send.ready().await.unwrap().send_request(request(LOOKUP, &[]), false).unwrap();
    for byte in message("device") {
        body.send_data(vec![byte].into(), false).unwrap();
    }
    body.send_data(Bytes::new(), true).unwrap();
    assert_eq!(status(response.await.unwrap()).await.code(), Code::Ok);
    node.wait_for("berth_rpc_buffered_bytes 0").await;
}
