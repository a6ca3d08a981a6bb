//! Propagates the caller's W3C trace context to the nodes.

use std::future::Future;

use futures_util::future::Either;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};

const TRACEPARENT: &str = "traceparent";
/// The current format has 55 bytes. Later versions may append fields.
const TRACEPARENT_BYTES_MAX: usize = 256;

pub(crate) type TraceContext = MetadataValue<Ascii>;

tokio::task_local! {
    static TRACE_CONTEXT: TraceContext;
}

/// Attaches `traceparent`, a W3C trace context, to every Berth call that `calls` makes. `None` and invalid
/// header values are ignored. Spawned tasks do not inherit the context. A call that several lookups share carries the
/// first context among them.
///
/// ```no_run
/// # async fn example(resolver: berth_client::Resolver) {
/// let traceparent = Some("00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01");
/// let found = berth_client::in_trace(traceparent, resolver.resolve("pump-17")).await;
/// # }
/// ```
pub fn in_trace<F: Future>(traceparent: Option<&str>, calls: F) -> impl Future<Output = F::Output> + use<F> {
    let short = traceparent.filter(|text| text.len() <= TRACEPARENT_BYTES_MAX);
    scope(short.and_then(|text| text.parse().ok()), calls)
}

pub(crate) fn current() -> Option<TraceContext> {
    TRACE_CONTEXT.try_with(Clone::clone).ok()
}

/// Like [`in_trace`], with a parsed context.
pub(crate) fn scope<F: Future>(trace: Option<TraceContext>, calls: F) -> impl Future<Output = F::Output> {
    match trace {
        Some(trace) => Either::Left(TRACE_CONTEXT.scope(trace, calls)),
        None => Either::Right(calls),
    }
}

/// Adds the current task's trace context to request metadata.
pub(crate) fn inject(metadata: &mut MetadataMap) {
    if let Some(trace) = current() {
        metadata.insert(TRACEPARENT, trace);
    }
}
