//! Enforces call deadlines. `body_timeout` takes over once the handler has returned a stream.

use std::time::Duration;

use http::{HeaderMap, Response};
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;

use super::body_timeout::{StreamActivity, TimeoutBody};
use super::call::Call;
use super::errors;
use super::method::Method;

const TIMEOUT_HEADER: &str = "grpc-timeout";
/// Limit from the gRPC specification.
const TIMEOUT_DIGITS_MAX: usize = 8;
/// Timeout for the response headers of a stream that has no idle timeout.
const HEADERS_TIMEOUT: Duration = Duration::from_secs(60);

/// The time limits of one call.
pub(super) struct Deadline {
    method: Method,
    arrived: Instant,
    /// The client's own timeout.
    requested: Option<Duration>,
    /// The time allowed for the response headers.
    timeout: Duration,
    activity: Option<StreamActivity>,
}

impl Deadline {
    /// Reads the call's timeout. A write stream also gets a [`StreamActivity`] for its handler.
    pub(super) fn start<B>(call: &mut Call<B>) -> Result<Self, Box<Status>> {
        let method = call.method;
        let requested = requested_timeout(call.request.headers())?;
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
        let activity = (method.mutates && method.streams()).then(StreamActivity::default);
        if let Some(activity) = &activity {
            call.request.extensions_mut().insert(activity.clone());
        }
        Ok(Self { method, arrived: call.arrived, requested, timeout, activity })
    }

    /// Waits for the deadline. The timer starts at the first poll, so a call that completes at once needs none.
    pub(super) async fn exceeded(&self) -> Status {
        tokio::time::sleep_until(self.arrived + self.timeout).await;
        errors::deadline_exceeded(self.method, self.timeout, self.activity.as_ref())
    }

    /// Applies the client's deadline and the idle timeout to a streamed response.
    pub(super) fn limit_body(&self, response: Response<Body>) -> Response<Body> {
        let client_deadline = self.requested.map(|requested| (self.arrived + requested, requested));
        TimeoutBody::wrap(response, self.method, client_deadline, self.activity.clone())
    }
}

/// Parses the client's `grpc-timeout` header.
pub fn requested_timeout(headers: &HeaderMap) -> Result<Option<Duration>, Box<Status>> {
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
