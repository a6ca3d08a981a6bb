//! The client and peer listeners and their middleware: tracing, metrics, deadlines, roles, limits and forwarding.
//!
//! [`ClientEdge::serve`] and [`serve_peers`] run the listeners. [`ClientEdge::new`] lists the layers between a client's
//! connection and a service. The edge knows methods only by their descriptors.

pub mod accept;
mod access;
mod audit;
mod body_timeout;
mod budget;
mod call;
mod catch;
mod coalesce;
mod completion;
mod connection;
mod cost;
mod deadline;
mod errors;
mod forward;
mod intake;
mod limit;
mod limit_metrics;
mod method;
mod observer;
mod origin;
mod protocol;
mod receive;
mod registry;
mod rpc_metrics;
mod secure;
mod send;
mod services;
mod share;
mod stream;
mod supervise;

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::{Request, Response};
use hyper::body::Incoming;
use tonic::Status;
use tonic::body::Body;
use tower::{Service, ServiceBuilder, service_fn};

pub use accept::{BoundPort, ListenError, find_overlap, listen};
pub use access::{AccessControl, Probe, WebRefusal};
pub use body_timeout::{DecodePermit, StreamActivity};
pub use budget::{Account, Budget, Charge, WaitsFor};
pub use deadline::requested_timeout;
pub use forward::{PeerRoute, ProxyTarget, REJECTION_KEY, Upstream, is_peer_rejection};
pub use limit::{Allowance, ClassLimits, ConcurrencyLimit, ConcurrencyPermit, Limits, LookupLimit};
pub use method::{CallClass, Method};
pub use origin::FORWARDED_FOR;
pub use protocol::Http2Settings;
pub use receive::REQUEST_BYTES_MAX;
pub use receive::{PREFIX_BYTES, full_body, message_size};
pub use registry::ListenerLimits;
pub use secure::Acceptor;
pub use secure::{Listener, ListenerSecurity, WebHandler};
pub use send::meter_data;
pub use services::{Route, Services};
pub use share::Holder;
pub use stream::MaybeTls;

use crate::metrics::MetricsRegistry;
use call::Call;
use connection::{ConnectionKind, Lifetime};
use limit_metrics::LimitCollector;
use receive::DecodePools;
use rpc_metrics::RpcMetrics;

/// Maximum number of connections to the peer port. Each peer opens up to eight.
const PEER_CONNECTIONS_MAX: usize = 256;
/// Maximum number of connections to the peer port from one address.
const PEER_CONNECTIONS_PER_ADDRESS: usize = 128;
/// Buffer budget of the peer port for callers that are not cluster members.
const PEER_BUFFER_BYTES: usize = 16 * 1024 * 1024;

/// The body of a call: from the network, or built in memory for an HTTP/JSON request.
pub type RequestBody = http_body_util::Either<Incoming, http_body_util::Full<bytes::Bytes>>;
/// Answers the requests of a listener. The second argument is the account of the request's connection.
pub type Handler = Arc<HandlerFn>;
/// The function behind a [`Handler`].
pub type HandlerFn = dyn Fn(Request<RequestBody>, Arc<Account>) -> ResponseFuture + Send + Sync;
/// The future that a [`Handler`] returns.
pub type ResponseFuture = BoxFuture<'static, Result<Response<Body>, !>>;

/// The public services behind their layers.
pub struct ClientEdge {
    handler: Handler,
    limits: ListenerLimits,
}

impl ClientEdge {
    /// Builds the stack over `services`. Without `upstream`, no call is forwarded.
    pub fn new(
        limits: &Limits,
        metrics: &MetricsRegistry,
        services: Services,
        access: Arc<AccessControl>,
        upstream: Option<Arc<dyn Upstream>>,
    ) -> Self {
        let class_limits = ClassLimits::new(limits);
        let limits = ListenerLimits {
            connections: ConcurrencyLimit::new(limits.connections),
            per_address: limits.connections_per_address,
            budget: Budget::new(limits.buffer_bytes),
        };
        metrics.register_collector(LimitCollector {
            class_limits: class_limits.clone(),
            connections: Arc::clone(&limits.connections),
            budget: Arc::clone(&limits.budget),
        });
        let rpc = RpcMetrics::register(metrics);
        let router = Arc::new(CallRouter { services, pools: DecodePools::new(), upstream });
        let pools = Arc::clone(&router.pools);
        // The inner layers see a unary request only after it has arrived completely.
        let inner = ServiceBuilder::new()
            .layer(limit::LimitLayer(class_limits)) // refuses excess calls before decoding
            .service_fn(move |call| router.route(call));
        let shared = Arc::new((pools, inner));
        let receive = service_fn(move |call: Call<RequestBody>| {
            let shared = Arc::clone(&shared);
            async move {
                let (pools, inner) = &*shared;
                let (call, _reservation) = match pools.receive(call).await {
                    Ok(received) => received,
                    Err(status) => return Ok(errors::response(status)),
                };
                let response = inner.clone().call(call);
                response.await
            }
            .boxed()
        });
        let stack = ServiceBuilder::new()
            .layer(access::AccessLayer(access)) // checks roles before the body is read
            .service(receive);
        let handler: Handler = Arc::new(move |request, account| {
            let call = Call::new(request, Arc::clone(&account));
            let method = call.method;
            let backlog = call.backlog.clone();
            let meter = move |body| send::meter(body, method, account, backlog);
            // `supervise` also counts and bounds the work of the layers.
            supervise::supervise(&rpc, call, stack.clone()).map(|response| Ok(response.map(meter))).boxed()
        });
        Self { handler, limits }
    }

    /// Returns the entry point for calls that other nodes forward. They run on the current runtime.
    pub fn proxy_target(&self) -> ProxyTarget {
        ProxyTarget::new(&self.handler, Arc::clone(&self.limits.budget))
    }

    /// Serves clients on `listener` until `stop`, then drains connections for at most five seconds.
    pub fn serve(self, listener: Listener, stop: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        serve_grpc(listener, self.limits, self.handler, ConnectionKind::Clients, stop)
    }

    /// Adds a sample to each of the edge's metric families, for the reference page.
    #[doc(hidden)]
    pub fn add_example_samples(limits: &Limits, metrics: &MetricsRegistry) {
        metrics.register_collector(LimitCollector {
            class_limits: ClassLimits::new(limits),
            connections: ConcurrencyLimit::new(limits.connections),
            budget: Budget::new(limits.buffer_bytes),
        });
        let method = Method::find("/example");
        RpcMetrics::register(metrics).record(method, tonic::Code::Ok, Duration::ZERO);
    }
}

/// Sends a call to another node or to a local service.
struct CallRouter {
    services: Services,
    pools: Arc<DecodePools>,
    upstream: Option<Arc<dyn Upstream>>,
}

impl CallRouter {
    fn route(self: &Arc<Self>, mut call: Call<Body>) -> ResponseFuture {
        let may_forward = call.method.leader_only || call.method.names_node.is_some();
        let (Some(upstream), true) = (&self.upstream, may_forward) else {
            return self.local(call);
        };
        let (router, upstream) = (Arc::clone(self), Arc::clone(upstream));
        Box::pin(async move {
            match forward::forward(upstream.as_ref(), &mut call).await {
                Some(response) => Ok(response),
                None => router.local(call).await,
            }
        })
    }

    fn local(&self, call: Call<Body>) -> ResponseFuture {
        self.services.call(self.pools.admit_stream(call))
    }
}

/// Serves peers on `listener` until the future is dropped, which also closes the connections.
///
/// Raft's calls skip the client layers. A vote that is refused under load could cost the cluster its leader, and Raft
/// sets its own deadlines.
pub fn serve_peers(listener: Listener, handler: Handler) -> BoxFuture<'static, ()> {
    // The listener needs no drain, because a node hands over leadership before it stops.
    serve_grpc(listener, peer_limits(), handler, ConnectionKind::Peers, std::future::pending().boxed())
}

fn serve_grpc(
    listener: Listener,
    limits: ListenerLimits,
    handler: Handler,
    kind: ConnectionKind,
    stop: BoxFuture<'static, ()>,
) -> BoxFuture<'static, ()> {
    let Listener { socket, acceptor } = listener;
    let serve = move |accepted| Arc::clone(&acceptor).serve(accepted, Arc::clone(&handler), kind).boxed();
    accept::accept(socket, limits, stop, Box::new(serve))
}

/// Runs a unary call from an unverified peer within the listener's budget.
pub async fn call_metered(
    request: Request<RequestBody>,
    account: Arc<Account>,
    service: impl FnOnce(Request<Body>) -> ResponseFuture,
) -> Result<Response<Body>, Status> {
    let Call { method, account, request, .. } = Call::new(request, account);
    let head = receive::header_bytes(&request);
    let (request, mut charge) = receive::read_unary(request, &account, head).await?;
    charge.resize(charge.bytes(), WaitsFor::Server)?;
    let Ok(response) = service(request.map(receive::full_body)).await;
    Ok(response.map(|body| send::meter(body, method, account, None)))
}

/// Answers every call on `listener` with `status` until `stop`.
pub fn refuse_clients(
    listener: Listener,
    status: impl Fn() -> Status + Send + Sync + 'static,
    stop: BoxFuture<'static, ()>,
) -> BoxFuture<'static, ()> {
    let handler: Handler = Arc::new(move |_, _| std::future::ready(Ok(errors::response(status()))).boxed());
    serve_grpc(listener, peer_limits(), handler, ConnectionKind::Clients, stop)
}

fn peer_limits() -> ListenerLimits {
    ListenerLimits {
        connections: ConcurrencyLimit::new(PEER_CONNECTIONS_MAX),
        per_address: PEER_CONNECTIONS_PER_ADDRESS,
        budget: Budget::new(PEER_BUFFER_BYTES),
    }
}

/// Answers every gRPC call on an HTTP/2 connection with `status`.
pub async fn refuse_grpc(accepted: accept::AcceptedConnection<MaybeTls>, status: Status) {
    let handler: Handler = Arc::new(move |request, _| {
        let mut response = errors::response(status.clone());
        let content_type = request.headers().get(http::header::CONTENT_TYPE);
        // gRPC errors use status 200, which an HTTP probe would take for success.
        if !content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc")) {
            *response.status_mut() = http::StatusCode::HTTP_VERSION_NOT_SUPPORTED;
        }
        std::future::ready(Ok(response)).boxed()
    });
    connection::serve(accepted, handler, ConnectionKind::Clients, Lifetime::default(), None).await;
}
