//! The call log of a node, a gateway and an agent: who asked about which device, and which hub was named.
//!
//! A call runs in a [`span`], and the `note_*` functions fill its fields. They cost one comparison while the log is off.

use berth_core::DeviceIdRef;
use http::HeaderMap;
use tracing::field::Empty;
use tracing::{Level, Span};

use crate::trace_context::TraceContext;

pub const TARGET: &str = "berth::rpc";

#[inline]
pub fn is_enabled() -> bool {
    tracing::enabled!(target: TARGET, Level::DEBUG)
}

/// Opens the span of a call, linked to the trace in its `headers`.
pub fn span(method: &str, headers: &HeaderMap) -> Span {
    if !is_enabled() {
        return Span::none();
    }
    let trace = TraceContext::from_headers(headers);
    tracing::debug_span!(
        target: TARGET,
        "call",
        rpc.method = method,
        trace_id = trace.map(|trace| format!("{:032x}", trace.trace_id)),
        parent_id = trace.map(|trace| format!("{:016x}", trace.parent_id)),
        address = Empty,
        caller = Empty,
        device = Empty,
        hub = Empty,
    )
}

/// Opens the span of one message in the stream `call`.
pub fn message_span(call: &Span) -> Span {
    if !is_enabled() {
        return Span::none();
    }
    tracing::debug_span!(target: TARGET, parent: call, "message", device = Empty, hub = Empty)
}

pub fn note_caller(caller: &str) {
    note("caller", caller);
}

/// Ignores an invalid ID, which could be long or hold a secret.
pub fn note_device(device: &str) {
    if is_enabled() && DeviceIdRef::is_valid(device.as_bytes()) {
        note("device", device);
    }
}

pub fn note_hub(hub: &str) {
    note("hub", hub);
}

/// Writes a line for one device of a batch.
pub fn item(device: &str, hub: Option<&str>) {
    tracing::debug!(target: TARGET, device, hub, "item");
}

fn note(field: &str, value: &str) {
    if is_enabled() {
        Span::current().record(field, value);
    }
}
