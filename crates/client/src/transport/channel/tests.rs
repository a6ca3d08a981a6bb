//! Calls through one name with several addresses.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use berth_proto::error::ApiError;
use berth_proto::v1;
use futures_util::future::join_all;
use http::HeaderMap;
use http_body_util::{BodyExt as _, Full};
use parking_lot::Mutex;
use prost::Message;
use prost::bytes::Bytes;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::Status;
use tonic::body::Body;

use crate::{Client, Options};

/// Replaces the system's resolver. `N.test` has the addresses `127.2.N.1` to `127.2.N.3`. The first answer has that
/// order. Each later one starts one address earlier, so an index does not identify an address.
pub(super) fn look_up(name: &str) -> io::Result<Vec<SocketAddr>> {
    static ANSWERS: [AtomicUsize; 256] = [const { AtomicUsize::new(0) }; 256];
    let (net, port) = name.split_once(".test:").ok_or(io::ErrorKind::NotFound)?;
    let (net, port): (u8, u16) = (net.parse().unwrap(), port.parse().unwrap());
    let mut addresses = [1, 2, 3].map(|last| SocketAddr::from(([127, 2, net, last], port)));
    addresses.rotate_right(ANSWERS[usize::from(net)].fetch_add(1, Ordering::Relaxed) % 3);
    Ok(addresses.into())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Serving,
    Frozen,
    Starting,
    /// Answers only `Status`.
    NoQuorum,
    /// Answers `Status`, and holds other calls.
    Holding,
}

#[derive(Clone)]
struct ChannelNode {
    state: watch::Sender<State>,
    /// The message of each call but `Status`.
    calls: watch::Sender<Vec<Bytes>>,
    /// The state of the next call, if it differs.
    next: Arc<Mutex<Option<State>>>,
}

impl ChannelNode {
    async fn respond(self, request: http::Request<Body>) -> Result<http::Response<Body>, !> {
        let is_status = request.uri().path().ends_with("/Status");
        let body = request.into_body().collect().await.unwrap_or_default().to_bytes();
        let next = self.next.lock().take();
        if !is_status {
            self.calls.send_modify(|calls| calls.push(body));
        }
        let answers = |state: &State| *state != State::Frozen && (is_status || *state != State::Holding);
        let state = match next {
            Some(state) => state,
            None => *self.state.subscribe().wait_for(answers).await.unwrap(),
        };
        let cluster_id = uuid::Uuid::from_u128(1).to_string();
        Ok(match state {
            State::Starting => Status::from(ApiError::NotServing { state: String::new() }).into_http(),
            _ if is_status => success(&v1::StatusResponse { cluster_id, ..Default::default() }),
            State::NoQuorum => Status::from(ApiError::NoQuorum { cause: String::new() }).into_http(),
            _ => success(&()),
        })
    }

    async fn wait_for_calls(&self, count: usize) {
        self.calls.subscribe().wait_for(|calls| calls.len() >= count).await.unwrap();
    }

    fn calls(&self) -> Vec<Bytes> {
        self.calls.borrow().clone()
    }
}

fn success(message: &impl Message) -> http::Response<Body> {
    let length = u32::try_from(message.encoded_len()).unwrap().to_be_bytes();
    let frame = [&[0][..], &length, &message.encode_to_vec()].concat();
    let mut trailers = HeaderMap::new();
    Status::ok("").add_header(&mut trailers).unwrap();
    let body = Full::new(Bytes::from(frame)).with_trailers(async { Some(Ok(trailers)) });
    http::Response::new(Body::new(body))
}

/// Starts a node at each address of a new name, and returns a client for that name.
async fn start(states: [State; 3], attempt_timeout: Duration) -> (Client, Vec<ChannelNode>) {
    static NAMES: AtomicUsize = AtomicUsize::new(0);
    let net = NAMES.fetch_add(1, Ordering::Relaxed);
    let mut port = 0;
    let mut nodes = Vec::new();
    for (state, last) in states.into_iter().zip(1..) {
        let listener = TcpListener::bind(format!("127.2.{net}.{last}:{port}")).await.unwrap();
        port = listener.local_addr().unwrap().port();
        let node = ChannelNode {
            state: watch::Sender::new(state),
            calls: watch::Sender::default(),
            next: Arc::default(),
        };
        nodes.push(node.clone());
        let service = tower::service_fn(move |request| node.clone().respond(request));
        let server = tonic::transport::Server::builder();
        tokio::spawn(server.serve_with_incoming(service, TcpListenerStream::new(listener)));
    }
    let options = Options { attempt_timeout, ..Options::default() };
    (Client::connect(&[format!("{net}.test:{port}")], options).unwrap(), nodes)
}

const SHORT: Duration = Duration::from_millis(300);
const NEVER: Duration = Duration::from_secs(600);
const FAULTS: [State; 3] = [State::Frozen, State::Starting, State::NoQuorum];

#[tokio::test]
async fn lookup_gets_past_addresses_that_cannot_serve() {
    for fault in FAULTS {
        let (client, _) = start([fault, fault, State::Serving], SHORT).await;
        client.lookup("d", None).await.unwrap();
    }
}

#[tokio::test]
async fn write_gets_past_addresses_that_cannot_serve() {
    for fault in FAULTS {
        let (client, _) = start([fault, fault, State::Serving], SHORT).await;
        client.assign(v1::AssignRequest::default()).await.unwrap();
    }
}

#[tokio::test]
async fn status_gets_past_addresses_that_cannot_serve() {
    let (client, _) = start([State::Frozen, State::Starting, State::Serving], SHORT).await;
    client.status(v1::StatusRequest {}).await.unwrap();
}

#[tokio::test]
async fn stream_gets_past_frozen_addresses() {
    let (client, _) = start([State::Frozen, State::Frozen, State::Serving], SHORT).await;
    client.export(v1::ExportRequest::default()).await.unwrap();
}

#[tokio::test]
async fn call_without_request_id_is_not_sent_to_a_frozen_address() {
    let (client, nodes) = start([State::Frozen, State::Serving, State::Serving], SHORT).await;
    client.promote(v1::PromoteRequest::default()).await.unwrap();
    assert_eq!(nodes[0].calls().len(), 0);
}

#[tokio::test]
async fn concurrent_failures_leave_one_address() {
    let (client, nodes) = start([State::Holding, State::Serving, State::Frozen], NEVER).await;
    let lookups = join_all((0..8).map(|_| client.lookup("d", None)));
    let (results, ()) = tokio::join!(lookups, async {
        nodes[0].wait_for_calls(8).await;
        nodes[0].state.send_replace(State::Starting);
    });
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    assert_eq!(nodes[2].calls().len(), 0);
}

#[tokio::test]
async fn write_in_flight_survives_a_change_of_address() {
    let (client, nodes) = start([State::Holding, State::Serving, State::Serving], NEVER).await;
    let (written, ()) = tokio::join!(client.assign(v1::AssignRequest::default()), async {
        nodes[0].wait_for_calls(1).await;
        *nodes[0].next.lock() = Some(State::NoQuorum);
        client.lookup("d", None).await.unwrap();
        nodes[0].state.send_replace(State::Serving);
    });
    written.unwrap();
    assert!(!nodes[1].calls().is_empty());
    assert!(!nodes[1].calls().contains(&nodes[0].calls()[0]), "the write was repeated");
}

#[test]
fn error_page_of_a_proxy_is_a_temporary_error() {
    let page = http::Response::builder().status(502).header("content-type", "text/html");
    let response = super::explain_error_page(page.body(tonic::body::Body::empty()).unwrap());
    let status = tonic::Status::from_header_map(response.headers()).unwrap();
    assert!(status.code() == tonic::Code::Unavailable && status.message().contains("HTTP 502"), "{status}");
}
