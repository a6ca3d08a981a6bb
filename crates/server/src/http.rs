//! The HTTP listener for metrics, probes and the allocation hook. It is separate from the client listener, so
//! that it responds even when the client limits are reached.

use std::convert::Infallible;
use std::future::Future;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{DefaultBodyLimit, Extension, Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use berth_auth::tls::Protocol;
use berth_proto::error::ApiError;
use berth_proto::v1::ErrorReason;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use tower::Service;

use crate::audit::{AuditLog, CallInfo};
use crate::edge::accept::{AcceptedConnection, accept};
use crate::edge::{self, Acceptor, Budget, ConcurrencyLimit, Listener, ListenerLimits, MaybeTls, WaitsFor};
use crate::health::{Health, Readiness};
use crate::hook::{self, Hook};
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
/// Only the hook reads a request body, and it has its own limit.
const BODY_BYTES_MAX: usize = 4 * 1_024;
const OPENMETRICS_CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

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
    stop: impl Future<Output = ()>,
) {
    let state = match routes {
        // This port may be public, so it does not reveal internal addresses.
        HttpRoutes::Hook => "this port serves only the allocation hook".to_owned(),
        _ => {
            format!("this is the HTTP port for metrics and probes; clients must use {}", context.client_addr)
        }
    };
    let wrong_port = ApiError::NotServing { state };
    let routes = router(routes).layer(DefaultBodyLimit::max(BODY_BYTES_MAX)).with_state(context);
    let limits = ListenerLimits {
        connections: ConcurrencyLimit::new(CONNECTIONS_MAX),
        per_address: CONNECTIONS_PER_ADDRESS,
        budget: Budget::new(CONNECTIONS_MAX * BUFFER_BYTES_MAX),
    };
    let Listener { socket, acceptor } = listener;
    let serve =
        |accepted| detect_protocol(Arc::clone(&acceptor), accepted, routes.clone(), wrong_port.clone());
    accept(socket, limits, stop, serve).await;
}

fn router(routes: HttpRoutes) -> Router<HttpContext> {
    let not_found =
        |hint: &'static str| move || async move { (StatusCode::NOT_FOUND, format!("not found; {hint}\n")) };
    let monitoring = Router::new()
        .route("/metrics", get(show_metrics))
        .route("/healthz", get(healthz))
        .route("/readyz", get(readyz))
        .fallback(not_found("try /metrics, /healthz or /readyz"));
    match routes {
        HttpRoutes::All => monitoring.route(hook::PATH, post(allocate)),
        HttpRoutes::Monitoring => {
            monitoring.route(hook::PATH, post(not_found("use the address in `hook_listen`")))
        }
        HttpRoutes::Hook => Router::new()
            .route(hook::PATH, post(allocate))
            .fallback(not_found("this port serves only the allocation hook")),
    }
}

/// Serves HTTP/1, and answers gRPC clients with `wrong_port`.
async fn detect_protocol(
    acceptor: Arc<Acceptor>,
    accepted: AcceptedConnection,
    routes: Router,
    wrong_port: ApiError,
) {
    let Some((accepted, _)) = acceptor.establish(accepted, Protocol::Http1).await else { return };
    if accepted.stream.is_http2().await {
        return edge::refuse_grpc(accepted, wrong_port.into()).await;
    }
    let is_allowed = !acceptor.security.requires_tls
        || matches!(accepted.stream, MaybeTls::Tls(_))
        || accepted.account.remote().ip().to_canonical().is_loopback();
    let caller =
        HookCaller { is_allowed, address: accepted.account.remote(), audit: acceptor.security.audit.clone() };
    serve_connection(accepted, routes, caller).await;
}

async fn serve_connection(accepted: AcceptedConnection<MaybeTls>, routes: Router, caller: HookCaller) {
    let AcceptedConnection { stream, mut stopping, account, .. } = accepted;
    let peer = account.remote();
    let service = hyper::service::service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(caller.clone());
        account.record_call(tokio::time::Instant::now());
        let active = account.charge(BUFFER_BYTES_MAX, WaitsFor::Server);
        // Routes are always ready.
        let response = routes.clone().call(request);
        async move {
            let result = tokio::time::timeout(RESPONSE_TIMEOUT, response).await;
            drop(active);
            Ok::<_, Infallible>(match result {
                Ok(Ok(response)) => response,
                Ok(Err(never)) => match never {},
                Err(_) => {
                    (StatusCode::SERVICE_UNAVAILABLE, "the request timed out; try again\n").into_response()
                }
            })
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

async fn show_metrics(State(context): State<HttpContext>) -> Response {
    match context.metrics.text() {
        Ok(text) => ([(header::CONTENT_TYPE, OPENMETRICS_CONTENT_TYPE)], text).into_response(),
        Err(error) => {
            tracing::error!(%error, "cannot encode metrics");
            (StatusCode::INTERNAL_SERVER_ERROR, "cannot encode metrics; see the node's log\n").into_response()
        }
    }
}

async fn healthz() -> &'static str {
    "alive\n"
}

async fn readyz(State(context): State<HttpContext>) -> Response {
    match context.health.read() {
        Readiness::Ready => "ready\n".into_response(),
        Readiness::NotReady(reason) => {
            (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {reason}\n")).into_response()
        }
    }
}

async fn allocate(
    State(context): State<HttpContext>,
    Extension(caller): Extension<HookCaller>,
    request: Request,
) -> Response {
    let call = CallInfo::new(None, caller.address, hook::PATH, request.headers());
    let record_refusal = move |reason, message: &str| {
        caller
            .audit
            .refusal(call, &ApiError::with_reason(tonic::Code::Unauthenticated, reason, message).into());
    };
    if !caller.is_allowed {
        record_refusal(ErrorReason::TlsRequired, "the allocation hook takes TLS only");
        return (StatusCode::FORBIDDEN, "the allocation hook takes TLS only; use https://\n").into_response();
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
