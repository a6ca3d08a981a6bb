//! Serves `/metrics`, `/healthz` and `/readyz` on a separate listener.

use std::sync::Arc;

use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use tokio::sync::watch;

use crate::metrics::Metrics;

const OPENMETRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Readiness {
    /// The directory has not responded yet.
    Starting,
    Ready,
    Stopping,
}

#[derive(Debug, Clone)]
pub(crate) struct ProbeHandler {
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) readiness: watch::Receiver<Readiness>,
}

impl ProbeHandler {
    pub(crate) async fn handle(self, request: Request<Incoming>) -> Response<Full<Bytes>> {
        if request.method() != Method::GET && request.method() != Method::HEAD {
            return text(StatusCode::METHOD_NOT_ALLOWED, "method not allowed; use GET\n");
        }
        match request.uri().path() {
            "/healthz" => text(StatusCode::OK, "alive\n"),
            "/readyz" => match *self.readiness.borrow() {
                Readiness::Ready => text(StatusCode::OK, "ready\n"),
                Readiness::Starting => {
                    text(StatusCode::SERVICE_UNAVAILABLE, "not ready: the directory has not answered yet\n")
                }
                Readiness::Stopping => {
                    text(StatusCode::SERVICE_UNAVAILABLE, "not ready: the gateway is stopping\n")
                }
            },
            "/metrics" => match self.metrics.text() {
                Ok(metrics) => {
                    let mut response = Response::new(Full::new(Bytes::from(metrics)));
                    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(OPENMETRICS));
                    response
                }
                Err(error) => {
                    tracing::error!(%error, "cannot encode metrics");
                    text(StatusCode::INTERNAL_SERVER_ERROR, "cannot encode metrics; see the log\n")
                }
            },
            _ => text(StatusCode::NOT_FOUND, "not found; try /metrics, /healthz or /readyz\n"),
        }
    }
}

fn text(status: StatusCode, body: &'static str) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from_static(body.as_bytes())));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}
