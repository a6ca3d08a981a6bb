//! The HTTP listener for metrics, probes and the allocation hook. It is separate from the client listener, so
//! that it responds even when the client limits are reached.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use berth_auth::tls::Protocol;
use berth_edge::audit::{AuditLog, CallInfo};
use berth_edge::listener::accept::{AcceptedConnection, accept};
use berth_edge::listener::{
    self, Acceptor, Budget, ConcurrencyLimit, Listener, ListenerLimits, MaybeTls, WaitsFor,
};
use berth_io::blocking::SharedReads;
use berth_proto::error::ApiError;
use berth_proto::v1::ErrorReason;
use berth_reconcile::hook::{self, Hook};
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::{HeaderValue, Method, Request, StatusCode, header};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};

use crate::health::{Health, Readiness};
use crate::metrics::Metrics;

/// Covers scrapers, probes and a proxy in front of the hook. 1,000 hook calls per minute need 500 connections
/// if each stays open for 30 s.
const CONNECTIONS_MAX: usize = 640;
const CONNECTIONS_PER_ADDRESS: usize = 512;
/// Time limit for request headers. Also the idle timeout of a keep-alive connection.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Buffer size per connection, including headers.
const BUFFER_BYTES_MAX: usize = 64 * 1_024;
const OPENMETRICS_CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

type Response = http::Response<Full<Bytes>>;

/// Encoding the metrics reads `/proc`.
type Scrapes = SharedReads<Result<Bytes, std::fmt::Error>>;

/// State shared by the route handlers.
#[derive(Debug, Clone)]
pub struct HttpContext {
    pub metrics: Arc<Metrics>,
    pub health: Health,
    pub hook: Arc<Hook>,
    /// The address to suggest to gRPC clients that connect to this port.
    pub client_addr: String,
}

/// The routes of a listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HttpRoutes {
    All,
    /// `/metrics`, `/healthz` and `/readyz`.
    Monitoring,
    /// The allocation hook.
    Hook,
}

/// Describes a request's connection to the hook's route.
#[derive(Clone)]
struct HookCaller {
    is_allowed: bool,
    address: SocketAddr,
    audit: AuditLog,
}

/// Serves `routes` on `listener` until `stop`.
pub async fn serve(
    listener: Listener,
    routes: HttpRoutes,
    context: HttpContext,
    stop: BoxFuture<'static, ()>,
) {
    let state = match routes {
        // This port may be public, so it does not reveal internal addresses.
        HttpRoutes::Hook => "this port serves only the allocation hook".to_owned(),
        _ => {
            format!("this is the HTTP port for metrics and probes; clients must use {}", context.client_addr)
        }
    };
    let wrong_port = ApiError::NotServing { state };
    let routes = Arc::new(Router { routes, context, scrapes: SharedReads::new(RESPONSE_TIMEOUT) });
    let limits = ListenerLimits {
        connections: ConcurrencyLimit::new(CONNECTIONS_MAX),
        per_address: CONNECTIONS_PER_ADDRESS,
        budget: Budget::new(CONNECTIONS_MAX * BUFFER_BYTES_MAX),
    };
    let Listener { socket, acceptor } = listener;
    let serve = move |accepted| {
        detect_protocol(Arc::clone(&acceptor), accepted, Arc::clone(&routes), wrong_port.clone()).boxed()
    };
    accept(socket, limits, stop, Box::new(serve)).await;
}

struct Router {
    routes: HttpRoutes,
    context: HttpContext,
    scrapes: Scrapes,
}

impl Router {
    async fn respond(self: Arc<Self>, caller: HookCaller, request: Request<Incoming>) -> Response {
        let Self { routes, context, .. } = &*self;
        let not_found = |hint: &str| text(StatusCode::NOT_FOUND, format!("not found; {hint}\n"));
        let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
        match (request.uri().path(), routes) {
            (hook::PATH, _) if request.method() != Method::POST => method_not_allowed("POST"),
            (hook::PATH, HttpRoutes::Monitoring) => not_found("use the address in `hook_listen`"),
            (hook::PATH, _) => allocate(context, caller, request).await,
            (_, HttpRoutes::Hook) => not_found("this port serves only the allocation hook"),
            ("/metrics" | "/healthz" | "/readyz", _) if !is_read => method_not_allowed("GET,HEAD"),
            ("/metrics", _) => show_metrics(context, &self.scrapes).await,
            ("/healthz", _) => text(StatusCode::OK, "alive\n"),
            ("/readyz", _) => readyz(context),
            _ => not_found("try /metrics, /healthz or /readyz"),
        }
    }
}

/// Serves HTTP/1, and answers gRPC clients with `wrong_port`.
async fn detect_protocol(
    acceptor: Arc<Acceptor>,
    accepted: AcceptedConnection,
    routes: Arc<Router>,
    wrong_port: ApiError,
) {
    let Some((accepted, _)) = acceptor.establish(accepted, Protocol::Http1).await else { return };
    if accepted.stream.is_http2().await {
        return listener::refuse_grpc(accepted, wrong_port.into()).await;
    }
    let is_allowed = !acceptor.security.requires_tls
        || matches!(accepted.stream, MaybeTls::Tls(_))
        || accepted.account.remote().ip().to_canonical().is_loopback();
    let caller =
        HookCaller { is_allowed, address: accepted.account.remote(), audit: acceptor.security.audit.clone() };
    serve_connection(accepted, routes, caller).await;
}

async fn serve_connection(accepted: AcceptedConnection<MaybeTls>, routes: Arc<Router>, caller: HookCaller) {
    let AcceptedConnection { stream, mut stopping, account, .. } = accepted;
    let peer = account.remote();
    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
        account.record_call(tokio::time::Instant::now());
        let active = account.charge(BUFFER_BYTES_MAX, WaitsFor::Server);
        let response = Arc::clone(&routes).respond(caller.clone(), request);
        async move {
            let result = tokio::time::timeout(RESPONSE_TIMEOUT, response).await;
            drop(active);
            let timed_out = |_| text(StatusCode::SERVICE_UNAVAILABLE, "the request timed out; try again\n");
            Ok::<_, !>(result.unwrap_or_else(timed_out))
        }
    });
    let mut connection = pin!(
        http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEADER_TIMEOUT)
            .max_buf_size(BUFFER_BYTES_MAX)
            .serve_connection(TokioIo::new(stream), service)
    );
    let mut is_draining = false;
    loop {
        tokio::select! {
            result = &mut connection => {
                if let Err(error) = result {
                    tracing::debug!(%peer, %error, "HTTP connection failed");
                }
                return;
            }
            () = stopping.wait(), if !is_draining => {
                is_draining = true;
                connection.as_mut().graceful_shutdown();
            }
        }
    }
}

fn respond(status: StatusCode, content_type: &'static str, body: Bytes) -> Response {
    let mut response = Response::new(Full::new(body));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

fn text(status: StatusCode, body: impl Into<Bytes>) -> Response {
    respond(status, "text/plain; charset=utf-8", body.into())
}

fn method_not_allowed(allowed: &'static str) -> Response {
    let mut response = text(StatusCode::METHOD_NOT_ALLOWED, "");
    response.headers_mut().insert(header::ALLOW, HeaderValue::from_static(allowed));
    response
}

async fn show_metrics(context: &HttpContext, scrapes: &Scrapes) -> Response {
    let metrics = Arc::clone(&context.metrics);
    let encoded = scrapes.run("", move || metrics.text().map(Bytes::from)).await;
    match encoded.and_then(|text| text.map_err(std::io::Error::other)) {
        Ok(text) => respond(StatusCode::OK, OPENMETRICS_CONTENT_TYPE, text),
        Err(error) => {
            tracing::error!(%error, "cannot encode metrics");
            text(StatusCode::INTERNAL_SERVER_ERROR, "cannot encode metrics; see the node's log\n")
        }
    }
}

fn readyz(context: &HttpContext) -> Response {
    match context.health.read() {
        Readiness::Ready => text(StatusCode::OK, "ready\n"),
        Readiness::NotReady(reason) => {
            text(StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {reason}\n"))
        }
    }
}

async fn allocate(context: &HttpContext, caller: HookCaller, request: Request<Incoming>) -> Response {
    let call = CallInfo::new(None, caller.address, hook::PATH, request.headers());
    let record_refusal = move |reason, message: &str| {
        caller
            .audit
            .refusal(call, &ApiError::with_reason(tonic::Code::Unauthenticated, reason, message).into());
    };
    if !caller.is_allowed {
        record_refusal(ErrorReason::TlsRequired, "the allocation hook takes TLS only");
        return text(StatusCode::FORBIDDEN, "the allocation hook takes TLS only; use https://\n");
    }
    let mut response = context.hook.handle(request).await;
    if response.status() == StatusCode::UNAUTHORIZED {
        record_refusal(ErrorReason::Unauthenticated, "the hook secret is missing or wrong");
    }
    // A proxy may open a connection for each call. Close it, so that probes and scrapers can still connect.
    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    response
}

#[cfg(test)]
mod tests;
