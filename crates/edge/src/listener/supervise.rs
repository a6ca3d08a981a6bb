//! The outermost layer of a client's call: its span, its metrics, its deadline and its panics.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures_util::FutureExt;
use http::Response;
use tonic::body::Body;
use tower::Service;
use tracing::Instrument;

use super::call::Call;
use super::catch::{CatchBody, report_panic};
use super::deadline::Deadline;
use super::errors;
use super::observer::Observer;
use super::rpc_metrics::RpcMetrics;

/// Runs `call` in `service`, and records its result. A dropped future counts as a cancelled call.
pub(super) fn supervise<B, S>(
    metrics: &Arc<RpcMetrics>,
    mut call: Call<B>,
    mut service: S,
) -> impl Future<Output = Response<Body>> + use<B, S>
where
    S: Service<Call<B>, Response = Response<Body>, Error = !>,
{
    let observer = Observer::start(metrics, &call);
    async move {
        let method = call.method;
        let deadline = match Deadline::start(&mut call) {
            Ok(deadline) => deadline,
            Err(status) => return observer.finish(errors::response(*status)),
        };
        // Every layer is always ready: it refuses excess load with a response.
        let handler = async move { service.call(call).await };
        // Each call has its own clone of the layers, so nothing is reused after a panic.
        let handler = AssertUnwindSafe(handler).catch_unwind().instrument(observer.span().clone());
        let response = tokio::select! {
            biased;
            result = handler => match result {
                Ok(Ok(response)) => CatchBody::wrap(deadline.limit_body(response), method),
                Err(panic) => errors::response(observer.span().in_scope(|| report_panic(method, &*panic))),
            },
            status = deadline.exceeded() => errors::response(status),
        };
        observer.finish(response)
    }
}
