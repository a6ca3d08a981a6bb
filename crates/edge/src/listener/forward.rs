//! Proxies a call to the peer port of the node that must serve it: the leader, or a node that the request names.
//!
//! The sender authorizes the call and removes its token. It adds its peer envelope and the client's address, name and
//! roles. The receiver checks the envelope and runs the call through its client stack. A call is forwarded at most once.
//!
//! If the leader certainly did not run the call, the local handler runs instead and answers `NOT_LEADER`. After any
//! other failure, the outcome of a write is unknown. If a named node does not respond, the local handler runs too.

use std::error::Error;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use berth_proto::SnapshotToken;
use berth_proto::convert::{CLUSTER_KEY, LEADER_KEY, NODE_KEY};
use berth_proto::error::ApiError;
use berth_proto::method::NodeField;
use bytes::{Bytes, BytesMut};
use http::{HeaderMap, HeaderValue, Request, Response, Uri};
use http_body_util::BodyExt;
use hyper::body::{Body as _, Frame};
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tower::ServiceExt;

use super::access::TOKEN_HEADERS;
use super::body_timeout::StreamActivity;
use super::budget::{Account, Budget};
use super::call::Call;
use super::catch::trailers;
use super::completion::header_code;
use super::method::{CallClass, Method};
use super::origin::{FORWARDED_FOR, is_forwarded};
use super::receive::{PREFIX_BYTES, full_body, message_size, stream_body};
use super::{Handler, HandlerFn, RequestBody, deadline, errors};
use crate::access::Origin;

/// Carries the reason why the peer port rejected a caller.
pub const REJECTION_KEY: &str = "berth-refusal";
/// How often a waiting call checks whether the leader has changed.
const LEADER_POLL: Duration = Duration::from_millis(50);
/// How long a replaced leader may still take to answer.
const REPLACED_GRACE: Duration = Duration::from_millis(500);

/// A node's view of the other nodes.
pub trait Upstream: Send + Sync {
    /// Returns the ID of the leader, which may be this node.
    fn leader_id(&self) -> Option<u64>;

    /// Returns a route for a unary or streaming call, if another node leads.
    fn route(&self, streaming: bool) -> Option<PeerRoute>;

    /// Returns a route for a unary or streaming call, if `node_id` is another member.
    fn route_to(&self, node_id: u64, streaming: bool) -> Option<PeerRoute>;
}

/// How to reach another node.
pub struct PeerRoute {
    pub node_id: u64,
    /// The node's advertised client address.
    pub client_addr: String,
    pub cluster_id: String,
    /// A connection to the node's peer port.
    pub channel: Channel,
    /// Headers that identify the sender.
    pub envelope: HeaderMap,
}

/// Runs the calls that other nodes forward.
///
/// Raft owns this value and the client stack owns Raft, so the reference to the stack is weak.
pub struct ProxyTarget {
    handler: Weak<HandlerFn>,
    budget: Arc<Budget>,
    runtime: Handle,
}

impl ProxyTarget {
    pub(super) fn new(handler: &Handler, budget: Arc<Budget>) -> Self {
        Self { handler: Arc::downgrade(handler), budget, runtime: Handle::current() }
    }

    /// Runs a call from a verified peer on the client runtime, away from Raft's threads.
    ///
    /// Fails if the node is stopping or the request names no client.
    pub async fn call(
        &self,
        mut request: Request<RequestBody>,
        peer: &Account,
    ) -> Result<Response<Body>, Status> {
        let handler = self.handler.upgrade().ok_or(ApiError::NotLeader { leader: None })?;
        let origin = Origin::from_peer(request.headers(), peer);
        let origin =
            origin.ok_or_else(|| ApiError::invalid(FORWARDED_FOR, "is not an IP address and port"))?;
        let client = origin.address;
        request.extensions_mut().insert(origin);
        let mut task = JoinSet::new();
        task.spawn_on(handler(request, self.budget.account(client)), &self.runtime);
        let Some(Ok(Ok(response))) = task.join_next().await else {
            let cause = "the leader stopped".to_owned();
            return Err(ApiError::OutcomeUnknown { request_id: None, cause, timed_out: false }.into());
        };
        Ok(response)
    }
}

/// Forwards `call`. Returns `None`, with `call` intact, if this node must handle it.
pub(super) async fn forward(upstream: &dyn Upstream, call: &mut Call<Body>) -> Option<Response<Body>> {
    if is_forwarded(&call.request) {
        return None;
    }
    let deadline = deadline::requested_timeout(call.request.headers())
        .ok()
        .flatten()
        .map(|timeout| call.arrived + timeout);
    let Some(field) = call.method.names_node else {
        return forward_to_leader(upstream, call, deadline).await;
    };
    let route = upstream.route_to(named_node(field, call).await?, call.method.streams())?;
    exchange(&route, call, deadline).await.ok()?
}

/// Returns the node that a request names. The local handler reports an invalid token.
async fn named_node(field: NodeField, call: &mut Call<Body>) -> Option<u64> {
    match field {
        NodeField::Metadata => call.request.headers().get(NODE_KEY)?.to_str().ok()?.parse().ok(),
        NodeField::Token(find) => {
            let message = copy_message(call).await.ok()?;
            let token = find(message.get(PREFIX_BYTES..)?)?;
            Some(SnapshotToken::decode(&token).ok()?.node_id)
        }
    }
}

/// Returns the only message of a request, which has already arrived. The request keeps it too.
async fn copy_message(call: &mut Call<Body>) -> Result<Bytes, Status> {
    let message = std::mem::take(call.request.body_mut()).collect().await?.to_bytes();
    *call.request.body_mut() = full_body(message.clone());
    Ok(message)
}

async fn forward_to_leader(
    upstream: &dyn Upstream,
    call: &mut Call<Body>,
    deadline: Option<Instant>,
) -> Option<Response<Body>> {
    let method = call.method;
    let route = upstream.route(method.streams())?;
    let result = tokio::select! {
        biased;
        result = exchange(&route, call, deadline) => result,
        // Membership calls replace the leader on purpose.
        () = wait_for_new_leader(upstream, route.node_id), if method.class != CallClass::Admin => {
            Err(Status::unavailable("another node became leader"))
        }
    };
    let mut response = match result {
        Ok(response) => response?,
        Err(error) => return Some(errors::response(lost_response_status(method, deadline, error.message()))),
    };
    for (key, value) in [(LEADER_KEY, route.client_addr), (CLUSTER_KEY, route.cluster_id)] {
        if let Ok(value) = HeaderValue::try_from(value) {
            response.headers_mut().insert(key, value);
        }
    }
    Some(response)
}

async fn wait_for_new_leader(upstream: &dyn Upstream, leader_id: u64) {
    while upstream.leader_id().is_none_or(|id| id == leader_id) {
        tokio::time::sleep(LEADER_POLL).await;
    }
    tokio::time::sleep(REPLACED_GRACE).await;
}

fn forwarded_headers<B>(request: &Request<B>, client: SocketAddr, envelope: &HeaderMap) -> HeaderMap {
    let mut headers = request.headers().clone();
    headers.remove(http::header::CONTENT_LENGTH);
    for name in &TOKEN_HEADERS {
        headers.remove(name);
    }
    // These replace any headers of the same names that the client sent.
    headers.extend(envelope.clone());
    // The copied headers already name the trace.
    Origin { address: client, caller: request.extensions().get().cloned(), trace: None }.write(&mut headers);
    headers
}

async fn exchange(
    route: &PeerRoute,
    call: &mut Call<Body>,
    deadline: Option<Instant>,
) -> Result<Option<Response<Body>>, Status> {
    let (method, uri) = (call.method, call.request.uri().clone());
    let headers = forwarded_headers(&call.request, call.account.remote(), &route.envelope);

    if !method.client_streams {
        let message = copy_message(call).await?;
        let Some(response) = send(route, uri, headers, deadline, full_body(message), false).await? else {
            return Ok(None);
        };
        if method.server_streams || response.body().is_end_stream() {
            return Ok(Some(response.map(|body| relay(body, method, deadline))));
        }
        // Read all of it now, so that a slow client cannot block the shared connection.
        let (parts, body) = response.into_parts();
        let body = body.collect().await?;
        let end = body.trailers().cloned().ok_or_else(|| Status::unavailable("the response was cut off"))?;
        let frames = [Ok(Frame::data(body.to_bytes())), Ok(Frame::trailers(end))];
        return Ok(Some(Response::from_parts(parts, stream_body(futures_util::stream::iter(frames)))));
    }

    // A stream cannot be replayed for the local handler. First check that the leader accepts forwarded calls.
    let probe = Uri::from_static("/grpc.health.v1.Health/Check");
    let empty = full_body(Bytes::from_static(&[0; PREFIX_BYTES]));
    let Ok(Some(probed)) = send(route, probe, headers.clone(), deadline, empty, false).await else {
        return Ok(None);
    };
    // Dropping an unread response would reset its stream, and HTTP/2 limits resets.
    let _ = probed.into_body().collect().await;
    // No message is ever marked as answered, so a timeout on this node reports an unknown outcome.
    let activity = call.request.extensions().get::<StreamActivity>().cloned().unwrap_or_default();
    let body = std::mem::take(call.request.body_mut()).map_frame(move |frame| {
        activity.record_request();
        frame
    });
    Ok(Some(match send(route, uri, headers, deadline, Body::new(body), true).await? {
        Some(response) => response.map(|body| relay(body, method, deadline)),
        None => errors::response(ApiError::NotLeader { leader: None }.into()),
    }))
}

/// Sends one request. Returns `None` if the node certainly did not run it.
async fn send(
    route: &PeerRoute,
    uri: Uri,
    mut headers: HeaderMap,
    deadline: Option<Instant>,
    body: Body,
    is_probed: bool,
) -> Result<Option<Response<Body>>, Status> {
    if let Some(deadline) = deadline {
        deadline::set(&mut headers, deadline);
    }
    let mut request = Request::new(body);
    *request.method_mut() = http::Method::POST;
    *request.uri_mut() = uri;
    *request.headers_mut() = headers;
    let response = match route.channel.clone().oneshot(request).await {
        Ok(response) => response,
        Err(error) if is_connect_error(&error) => return Ok(None),
        Err(error) => return Err(Status::from_error(Box::new(error))),
    };
    let not_run = match header_code(&response) {
        Code::Ok => return Ok(Some(response)),
        // The server at this address takes no forwarded calls. One that has passed the probe lacks only this method.
        Code::Unimplemented => !is_probed,
        _ => Status::from_header_map(response.headers()).is_some_and(|status| is_peer_rejection(&status)),
    };
    Ok((!not_run).then(|| response.map(|_| Body::empty())))
}

/// Returns whether the peer port rejected the caller without running the call.
#[must_use]
pub fn is_peer_rejection(status: &Status) -> bool {
    status.metadata().contains_key(REJECTION_KEY)
}

fn is_connect_error(error: &(dyn Error + 'static)) -> bool {
    error.is::<tonic::ConnectError>() || error.source().is_some_and(is_connect_error)
}

/// Relays whole messages only, so that the client can read the status that follows a broken connection.
fn relay(mut body: Body, method: Method, deadline: Option<Instant>) -> Body {
    if body.is_end_stream() {
        return body;
    }
    stream_body(async_stream::stream! {
        let mut buffer = BytesMut::new();
        let end = loop {
            let Some(Ok(frame)) = body.frame().await else {
                break trailers(&lost_response_status(method, deadline, "the stream was interrupted"));
            };
            match frame.into_data() {
                Ok(data) => buffer.extend_from_slice(&data),
                Err(end) => break end,
            }
            while let Some(size) = message_size(&buffer).filter(|size| *size <= buffer.len()) {
                yield Ok(Frame::data(buffer.split_to(size).freeze()));
            }
        };
        yield Ok(end);
    })
}

/// Returns the status of a call that may have reached the other node.
fn lost_response_status(method: Method, deadline: Option<Instant>, cause: &str) -> Status {
    if !method.leader_only {
        return Status::unavailable(format!(
            "the call was forwarded to another node, but {cause}; start again"
        ));
    }
    let cause = format!("the call was forwarded to the leader, but no response arrived: {cause}");
    let timed_out = deadline.is_some_and(|deadline| deadline <= Instant::now());
    match (method.mutates, timed_out) {
        (true, _) => ApiError::OutcomeUnknown { request_id: None, cause, timed_out },
        (false, true) => {
            ApiError::DeadlineExceeded { waiting_for: "waiting for the leader's response".to_owned() }
        }
        (false, false) => ApiError::NoQuorum { cause },
    }
    .into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::{Caller, CredentialKind, Role};

    #[test]
    fn follower_replaces_tokens_and_forged_values_with_the_caller() {
        let (name, roles) =
            ("ops/Zoë; 100%".to_owned(), [Role::Report, Role::Topology].into_iter().collect());
        let caller = Arc::new(Caller {
            name,
            credential: CredentialKind::Oidc,
            roles,
            expires_at: None,
            omits_groups: false,
        });
        let request = Request::builder()
            .header("authorization", "Bearer secret")
            .header("berth-authorization", "Bearer secret")
            .header(FORWARDED_FOR, "127.0.0.9:9")
            .header(FORWARDED_FOR, "certificate;admin;node")
            .extension(Arc::clone(&caller));
        let client = "127.0.0.1:1".parse().unwrap();
        let headers = forwarded_headers(&request.body(()).unwrap(), client, &HeaderMap::new());
        let values = Vec::from_iter(headers.values());
        assert_eq!(values, ["127.0.0.1:1", "oidc;report,topology;ops%2FZo%C3%AB%3B%20100%25"]);
        assert_eq!(
            Origin::read(&headers),
            Some(Origin { address: client, caller: Some(caller), trace: None })
        );
    }
}
