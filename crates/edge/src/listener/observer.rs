//! Observes each call: opens a span that is linked to the client's trace, records the duration and logs server errors.
//!
//! The span and the request log use the debug level and cost one comparison when it is off. A write logs its
//! commit index in its span, and each node logs the indexes that it applies. This links a trace to its
//! effects without storing trace IDs in the Raft log.

use std::error::Error;
use std::fmt;
use std::sync::Arc;

use http::Response;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::{Code, Status};
use tracing::Span;

use super::call::Call;
use super::completion::{CompletionObserver, ObservedBody, header_code};
use super::method::Method;
use super::rpc_metrics::RpcMetrics;
use crate::call_log::{self, TARGET};

/// Maximum error sources to log, in case the chain is cyclic.
const CAUSES_MAX: usize = 16;

/// Records a call once. If it is dropped first, the call counts as CANCELLED.
pub(super) struct Observer {
    /// `None` once the call is recorded.
    metrics: Option<Arc<RpcMetrics>>,
    span: Span,
    method: Method,
    arrived: Instant,
    /// A probe counts as a call only if it fails.
    is_probe: bool,
}

impl Observer {
    pub(super) fn start<B>(metrics: &Arc<RpcMetrics>, call: &Call<B>) -> Self {
        let span = call_log::span(call.method.name(), call.request.headers());
        if !span.is_none() {
            span.record("address", tracing::field::display(call.account.remote()));
        }
        Self {
            metrics: Some(Arc::clone(metrics)),
            span,
            method: call.method,
            arrived: call.arrived,
            is_probe: call.request.extensions().get::<super::Probe>().is_some(),
        }
    }

    pub(super) fn span(&self) -> &Span {
        &self.span
    }

    /// Records a call whose status is known. A stream is recorded when its body ends.
    pub(super) fn finish(mut self, response: Response<Body>) -> Response<Body> {
        if self.method.streams() && !response.headers().contains_key(Status::GRPC_STATUS) {
            return ObservedBody::wrap(response, self);
        }
        // A unary response with a message always ends with OK.
        let code = header_code(&response);
        let status = response.extensions().get::<Status>();
        self.record(code, status.map(Status::message), status.and_then(Status::source));
        response
    }

    fn record(&mut self, code: Code, message: Option<&str>, source: Option<&(dyn Error + 'static)>) {
        let Some(metrics) = self.metrics.take() else { return };
        let duration = self.arrived.elapsed();
        if !self.is_probe || code != Code::Ok {
            metrics.record(self.method, code, duration);
        }
        let method = self.method.name();
        let error = message.filter(|message| !message.is_empty());
        if matches!(code, Code::Internal | Code::DataLoss | Code::Unknown) {
            let causes = ErrorChain(source);
            tracing::error!(target: TARGET, parent: &self.span, method, ?code, error, %causes, "call failed");
        } else if !self.span.is_none() {
            let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
            tracing::debug!(target: TARGET, parent: &self.span, method, ?code, error, micros, "call");
        }
    }
}

impl CompletionObserver for Observer {
    fn on_complete(mut self, code: Code, message: Option<&str>) {
        self.record(code, message, None);
    }
}

impl Drop for Observer {
    fn drop(&mut self) {
        self.record(Code::Cancelled, None, None);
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
