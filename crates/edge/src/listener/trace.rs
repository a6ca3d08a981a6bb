//! Opens a span for each call, linked to the client's trace, and logs server errors.
//!
//! The span and the request log use the debug level and cost one comparison when it is off. A write logs its
//! commit index in its span, and each node logs the indexes that it applies. This links a trace to its
//! effects without storing trace IDs in the Raft log.

use std::convert::Infallible;
use std::error::Error;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use http::{HeaderMap, Response};
use pin_project_lite::pin_project;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::{Code, Status};
use tower::{Layer, Service};
use tracing::{Level, Span};

use super::call::Call;
use super::completion::{CompletionObserver, ObservedBody, header_code};
use super::method::Method;
use crate::trace_context::TraceContext;

/// Maximum error sources to log, in case the chain is cyclic.
const CAUSES_MAX: usize = 16;

#[derive(Debug, Clone, Copy)]
pub struct TraceLayer;

#[derive(Debug, Clone)]
pub struct TraceService<S> {
    inner: S,
}

impl<S> Layer<S> for TraceLayer {
    type Service = TraceService<S>;

    fn layer(&self, inner: S) -> Self::Service {
        TraceService { inner }
    }
}

impl<S, B> Service<Call<B>> for TraceService<S>
where
    S: Service<Call<B>, Response = Response<Body>, Error = Infallible>,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = TraceFuture<S::Future>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, call: Call<B>) -> Self::Future {
        let (method, arrived) = (call.method, call.arrived);
        let span = if tracing::enabled!(target: "berth::rpc", Level::DEBUG) {
            span(method, call.request.headers())
        } else {
            Span::none()
        };
        let inner = span.in_scope(|| self.inner.call(call));
        TraceFuture { inner, span, method, arrived }
    }
}

fn span(method: Method, headers: &HeaderMap) -> Span {
    let span = tracing::debug_span!(
        target: "berth::rpc",
        "call",
        rpc.method = method.name(),
        trace_id = tracing::field::Empty,
        parent_id = tracing::field::Empty,
    );
    if let Some(context) = TraceContext::from_headers(headers) {
        span.record("trace_id", tracing::field::display(format_args!("{:032x}", context.trace_id)));
        span.record("parent_id", tracing::field::display(format_args!("{:016x}", context.parent_id)));
    }
    span
}

pin_project! {
    #[doc(hidden)]
    pub struct TraceFuture<F> {
        #[pin]
        inner: F,
        span: Span,
        method: Method,
        arrived: Instant,
    }
}

impl<F> Future for TraceFuture<F>
where
    F: Future<Output = Result<Response<Body>, Infallible>>,
{
    type Output = Result<Response<Body>, Infallible>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        let entered = this.span.enter();
        let polled = this.inner.poll(cx);
        drop(entered);
        polled.map_ok(|response| {
            if this.span.is_none() && !this.method.streams() && header_code(&response) == Code::Ok {
                return response;
            }
            let logger = CallLogger { span: this.span.clone(), method: *this.method, arrived: *this.arrived };
            if this.method.streams() && !response.headers().contains_key(Status::GRPC_STATUS) {
                return ObservedBody::wrap(response, logger);
            }
            let status = response.extensions().get::<Status>();
            logger.write(
                header_code(&response),
                status.map(Status::message),
                status.and_then(|s| s.source()),
            );
            response
        })
    }
}

/// Logs a call when it completes.
struct CallLogger {
    span: Span,
    method: Method,
    arrived: Instant,
}

impl CallLogger {
    fn write(&self, code: Code, message: Option<&str>, source: Option<&(dyn Error + 'static)>) {
        let method = self.method.name();
        let message = message.unwrap_or_default();
        if matches!(code, Code::Internal | Code::DataLoss | Code::Unknown) {
            let causes = ErrorChain(source);
            tracing::error!(target: "berth::rpc", parent: &self.span, method, ?code, message, %causes, "call failed");
        } else if !self.span.is_none() {
            let micros = u64::try_from(self.arrived.elapsed().as_micros()).unwrap_or(u64::MAX);
            tracing::debug!(target: "berth::rpc", parent: &self.span, method, ?code, message, micros, "call");
        }
    }
}

impl CompletionObserver for CallLogger {
    fn on_complete(self, code: Code, message: Option<&str>) {
        self.write(code, message, None);
    }
}

/// The causes of an error, outermost first.
struct ErrorChain<'a>(Option<&'a (dyn Error + 'static)>);

impl<'a> fmt::Display for ErrorChain<'a> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let chain = std::iter::successors(self.0, |error: &&'a (dyn Error + 'static)| (*error).source())
            .take(CAUSES_MAX);
        for (index, error) in chain.enumerate() {
            write!(f, "{}{error}", if index == 0 { "" } else { ": " })?;
        }
        Ok(())
    }
}
