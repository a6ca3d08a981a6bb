//! Errors that the middleware returns.

use std::time::Duration;

use berth_proto::error::ApiError;
use http::Response;
use tonic::Status;
use tonic::body::Body;

use super::body_timeout::StreamActivity;
use super::method::{CallClass, Method};
use super::share::Holder;

/// Suggested retry delay, long enough for a short burst to clear.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// Maximum bytes of a header value that an error quotes.
const QUOTED_BYTES_MAX: usize = 32;

/// The call's class is at its concurrency limit.
pub(super) fn overloaded(class: CallClass, limit: u64) -> ApiError {
    let what = format!("this node is busy with calls of class `{}`", class.as_str());
    ApiError::Overloaded { what, limit, retry_after: RETRY_AFTER }
}

/// The caller has used up its share of a class.
pub(super) fn share_used(class: CallClass, holder: &Holder, limit: u64) -> ApiError {
    let what = format!("{holder} has used its share of the calls of class `{}`", class.as_str());
    ApiError::Overloaded { what, limit, retry_after: RETRY_AFTER }
}

/// `owner`, a caller or the node, has no room for the state of another stream.
pub(super) fn streams_full(owner: &dyn std::fmt::Display, limit: u64) -> ApiError {
    let what =
        format!("bytes of device IDs and filters that `limits.buffer_mib` allows the streams of {owner}");
    ApiError::Overloaded { what, limit, retry_after: RETRY_AFTER }
}

/// The caller has used up its share of the buffer budget.
pub(super) fn buffers_full(holder: &Holder, limit: usize) -> Status {
    let what = format!(
        "{holder} has used its share of `limits.buffer_mib`, the bytes of buffered requests and unread responses"
    );
    ApiError::Overloaded { what, limit: limit as u64, retry_after: RETRY_AFTER }.into()
}

pub(super) fn deadline_exceeded(
    method: Method,
    timeout: Duration,
    activity: Option<&StreamActivity>,
) -> Status {
    timeout_status(
        method,
        activity,
        format!("{} was running, after {} ms", method.name(), timeout.as_millis()),
    )
}

pub(super) fn idle_timeout(method: Method, timeout: Duration, activity: Option<&StreamActivity>) -> Status {
    timeout_status(method, activity, format!("{} was idle, after {} s", method.name(), timeout.as_secs()))
}

pub(super) fn bad_timeout(value: &[u8]) -> Status {
    let quoted = String::from_utf8_lossy(value.get(..QUOTED_BYTES_MAX).unwrap_or(value));
    let problem = format!(
        "`{quoted}` is not a valid timeout; expected 1 to 8 digits and one of H M S m u n, as in 500m"
    );
    ApiError::invalid("grpc-timeout", problem).into()
}

/// Uses plain UNIMPLEMENTED, as generated servers do for an unknown method.
pub(super) fn no_such_service() -> Status {
    Status::unimplemented("unknown service; use server reflection to list the services")
}

pub(super) fn internal(correlation_id: String) -> Status {
    ApiError::Internal { correlation_id }.into()
}

/// Builds a trailers-only response.
pub(super) fn response(status: Status) -> Response<Body> {
    status.into_http()
}

/// A write that times out has an unknown outcome, unless its handler reported a response to every request.
fn timeout_status(method: Method, activity: Option<&StreamActivity>, context: String) -> Status {
    if method.mutates && !activity.is_some_and(StreamActivity::is_fully_answered) {
        ApiError::OutcomeUnknown { request_id: None, cause: context, timed_out: true }.into()
    } else {
        ApiError::DeadlineExceeded { waiting_for: context }.into()
    }
}
