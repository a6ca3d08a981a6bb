//! The HTTP listener for metrics, probes and the allocation hook. It is separate from the client listener, so
//! that it responds even when the client limits are reached.

use std::convert::Infallible;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{DefaultBodyLimit, Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use berth_proto::error::ApiError;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::TcpListener;
use tower::Service;

use crate::edge::accept::{AcceptedConnection, accept};
use crate::edge::{self, Budget, ConcurrencyLimit, ListenerLimits, WaitsFor};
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

/// Serves `/metrics`, `/healthz`, `/readyz` and the allocation hook on `listener` until `stop`.
pub async fn serve(listener: TcpListener, context: HttpContext, stop: impl Future<Output = ()>) {
    let state =
        format!("this is the HTTP port for metrics and probes; clients must use {}", context.client_addr);
    let wrong_port = ApiError::NotServing { state };
    let routes = Router::new()
        .route("/metrics", get(show_metrics))
        .route("/healthz", get(healthz))
        .route("/readyz", get(readyz))
        .route(hook::PATH, post(allocate))
        .fallback(not_found)
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .with_state(context);
    let limits = ListenerLimits {
        connections: ConcurrencyLimit::new(CONNECTIONS_MAX),
        per_address: CONNECTIONS_PER_ADDRESS,
        budget: Budget::new(CONNECTIONS_MAX * BUFFER_BYTES_MAX),
    };
    accept(listener, limits, stop, |accepted| detect_protocol(accepted, routes.clone(), wrong_port.clone()))
        .await;
}

/// Serves HTTP/1, and answers gRPC clients with `wrong_port`.
async fn detect_protocol(mut accepted: AcceptedConnection, routes: Router, wrong_port: ApiError) {
    let mut start = [0; 3];
    let peeked = tokio::select! {
        peeked = tokio::time::timeout(HEADER_TIMEOUT, accepted.stream.peek(&mut start)) => peeked,
        () = accepted.stopping.wait() => return,
    };
    match peeked {
        Ok(Ok(_)) if &start == b"PRI" => edge::refuse_grpc(accepted, wrong_port.into()).await,
        Ok(Ok(_)) => serve_connection(accepted, routes).await,
        _ => {}
    }
}

async fn serve_connection(accepted: AcceptedConnection, routes: Router) {
    let AcceptedConnection { stream, mut stopping, account, .. } = accepted;
    let peer = account.remote();
    let service = hyper::service::service_fn(move |request| {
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

async fn allocate(State(context): State<HttpContext>, request: Request) -> Response {
    let mut response = context.hook.handle(request).await;
    // A proxy may open a connection for each call. Close it, so that probes and scrapers can still connect.
    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    response
}

async fn not_found() -> Response {
    (StatusCode::NOT_FOUND, "not found; try /metrics, /healthz or /readyz\n").into_response()
}

#[cfg(test)]
mod tests;
