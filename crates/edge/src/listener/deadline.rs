//! Enforces call deadlines. `body_timeout` takes over once the handler has returned a stream.

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use http::{HeaderMap, Response};
use pin_project_lite::pin_project;
use tokio::time::{Instant, Sleep};
use tonic::Status;
use tonic::body::Body;
use tower::{Layer, Service};

use super::body_timeout::{StreamActivity, TimeoutBody};
use super::call::Call;
use super::errors;
use super::method::Method;

const TIMEOUT_HEADER: &str = "grpc-timeout";
/// Limit from the gRPC specification.
const TIMEOUT_DIGITS_MAX: usize = 8;
/// Timeout for the response headers of a stream that has no idle timeout.
const HEADERS_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy)]
pub struct DeadlineLayer;

#[derive(Debug, Clone)]
pub struct DeadlineService<S> {
    inner: S,
}

impl<S> Layer<S> for DeadlineLayer {
    type Service = DeadlineService<S>;

    fn layer(&self, inner: S) -> Self::Service {
        DeadlineService { inner }
    }
}

impl<S, B> Service<Call<B>> for DeadlineService<S>
where
    S: Service<Call<B>, Response = Response<Body>, Error = Infallible>,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = DeadlineFuture<S::Future>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut call: Call<B>) -> Self::Future {
        let method = call.method;
        let requested = match requested_timeout(call.request.headers()) {
            Ok(requested) => requested,
            Err(status) => return DeadlineFuture::Rejected { status: Some(*status) },
        };
        let timeout = if method.is_upload() {
            // The response may follow millions of input rows. The handler enforces its own idle timeout.
            let max = method.class.deadline_max();
            requested.map_or(max, |requested| requested.min(max))
        } else if method.streams() {
            let max = method.idle_max.unwrap_or(HEADERS_TIMEOUT);
            requested.map_or(max, |requested| requested.min(max))
        } else {
            requested.unwrap_or(method.class.deadline_default()).min(method.class.deadline_max())
        };
        let deadline = call.arrived + timeout;
        let activity = (method.mutates && method.streams()).then(StreamActivity::default);
        if let Some(activity) = &activity {
            call.request.extensions_mut().insert(activity.clone());
        }
        let client_deadline = requested.map(|requested| (call.arrived + requested, requested));
        let inner = self.inner.call(call);
        DeadlineFuture::Running { inner, sleep: None, deadline, timeout, client_deadline, method, activity }
    }
}

/// Parses the client's `grpc-timeout` header.
pub(super) fn requested_timeout(headers: &HeaderMap) -> Result<Option<Duration>, Box<Status>> {
    let Some(value) = headers.get(TIMEOUT_HEADER) else { return Ok(None) };
    match parse(value.as_bytes()) {
        Some(timeout) => Ok(Some(timeout)),
        None => Err(Box::new(errors::bad_timeout(value.as_bytes()))),
    }
}

/// Replaces the timeout with the time left until `deadline`, rounded up.
pub(super) fn set(headers: &mut HeaderMap, deadline: Instant) {
    let millis = (deadline.saturating_duration_since(Instant::now()).as_millis() + 1).to_string();
    // A timeout of more than a day does not fit in milliseconds and stays as it is.
    if millis.len() <= TIMEOUT_DIGITS_MAX
        && let Ok(value) = format!("{millis}m").parse()
    {
        headers.insert(TIMEOUT_HEADER, value);
    }
}

fn parse(text: &[u8]) -> Option<Duration> {
    let (unit, digits) = text.split_last()?;
    if digits.is_empty() || digits.len() > TIMEOUT_DIGITS_MAX || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let count = digits.iter().fold(0_u64, |count, digit| count * 10 + u64::from(digit - b'0'));
    match unit {
        b'H' => Some(Duration::from_secs(count * 3_600)),
        b'M' => Some(Duration::from_secs(count * 60)),
        b'S' => Some(Duration::from_secs(count)),
        b'm' => Some(Duration::from_millis(count)),
        b'u' => Some(Duration::from_micros(count)),
        b'n' => Some(Duration::from_nanos(count)),
        _ => None,
    }
}

pin_project! {
    #[project = DeadlineFutureProjection]
    #[doc(hidden)]
    #[allow(clippy::large_enum_variant)]
    pub enum DeadlineFuture<F> {
        Running {
            #[pin]
            inner: F,
            // Created on the first `Pending`, so calls that complete immediately need no timer.
            #[pin]
            sleep: Option<Sleep>,
            deadline: Instant,
            timeout: Duration,
            client_deadline: Option<(Instant, Duration)>,
            method: Method,
            activity: Option<StreamActivity>,
        },
        Rejected { status: Option<Status> },
    }
}

impl<F> Future for DeadlineFuture<F>
where
    F: Future<Output = Result<Response<Body>, Infallible>>,
{
    type Output = Result<Response<Body>, Infallible>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        match self.project() {
            DeadlineFutureProjection::Running {
                inner,
                mut sleep,
                deadline,
                timeout,
                client_deadline,
                method,
                activity,
            } => {
                if let Poll::Ready(result) = inner.poll(cx) {
                    let wrap =
                        |response| TimeoutBody::wrap(response, *method, *client_deadline, activity.take());
                    return Poll::Ready(result.map(wrap));
                }
                if sleep.is_none() {
                    sleep.set(Some(tokio::time::sleep_until(*deadline)));
                }
                match sleep.as_pin_mut().map(|sleep| sleep.poll(cx)) {
                    Some(Poll::Ready(())) => Poll::Ready(Ok(errors::response(errors::deadline_exceeded(
                        *method,
                        *timeout,
                        activity.as_ref(),
                    )))),
                    _ => Poll::Pending,
                }
            }
            DeadlineFutureProjection::Rejected { status } => match status.take() {
                Some(status) => Poll::Ready(Ok(errors::response(status))),
                None => Poll::Pending,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_timeout_parses_all_units() {
        assert_eq!(parse(b"1H"), Some(Duration::from_secs(3_600)));
        assert_eq!(parse(b"2M"), Some(Duration::from_secs(120)));
        assert_eq!(parse(b"3S"), Some(Duration::from_secs(3)));
        assert_eq!(parse(b"500m"), Some(Duration::from_millis(500)));
        assert_eq!(parse(b"7u"), Some(Duration::from_micros(7)));
        assert_eq!(parse(b"99999999n"), Some(Duration::from_nanos(99_999_999)));
        assert_eq!(parse(b"0m"), Some(Duration::ZERO));
        for invalid in [&b""[..], b"m", b"5", b"5x", b"-5m", b"+5m", b" 5m", b"5 m", b"999999999m", b"1.5S"] {
            assert_eq!(parse(invalid), None, "{}", String::from_utf8_lossy(invalid));
        }
    }
}
