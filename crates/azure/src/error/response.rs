//! Converts an HTTP error response to an [`AzureError`].

use std::time::Duration;

use http::{HeaderMap, StatusCode};

use super::{
    AzureError, CallTarget, ErrorDetails, MESSAGE_CHARS_MAX, NAME_CHARS_MAX, RETRY_AFTER_TOLD_MAX,
    ResourceKind, code, envelope, masked_prefix, redact,
};
use crate::id::HostName;

pub(crate) struct ErrorResponse<'a> {
    pub(crate) status: StatusCode,
    pub(crate) headers: &'a HeaderMap,
    pub(crate) body: &'a [u8],
    /// Time since the Unix epoch.
    pub(crate) now: Duration,
    pub(crate) attempts: u32,
}

impl AzureError {
    /// Classifies a hub's error response that another program received.
    #[doc(hidden)]
    pub fn from_hub_response(hub: HostName, status: StatusCode, headers: &HeaderMap, body: &[u8]) -> Self {
        let response = ErrorResponse { status, headers, body, now: Duration::ZERO, attempts: 1 };
        Self::from_response(CallTarget { operation: "call", host: hub }, ResourceKind::Device, response)
    }

    pub(crate) fn from_response(
        place: CallTarget,
        resource_kind: ResourceKind,
        response: ErrorResponse<'_>,
    ) -> Self {
        let parsed = envelope::parse(response.headers, response.body);
        let status = response.status.as_u16();
        let is_from_azure = parsed.is_from_azure(status);
        // A proxy can also return 404. That must not be taken as proof that a device is gone.
        if status == 404 && !is_from_azure {
            return Self::Nonsense {
                place,
                status,
                expected: "an Azure error",
                problem: "the response has no matching Azure error code".to_owned(),
                begins: masked_prefix(response.body),
            };
        }
        // Infer the resource from the request only if Azure produced the error.
        let resource_kind = if is_from_azure { resource_kind } else { ResourceKind::Other };
        let header = |name: &str| response.headers.get(name).and_then(|value| value.to_str().ok());
        let retry_after = retry_after(response.headers, response.now).or_else(|| {
            // IoT Hub states the delay only in the message.
            (status == 429).then(|| envelope::delay_in_message(&parsed.message)).flatten()
        });
        let details = Box::new(ErrorDetails {
            place,
            status,
            code: parsed.code,
            name: parsed.name,
            message: redact(&parsed.message, MESSAGE_CHARS_MAX),
            tracking_id: parsed.tracking_id,
            request_id: header("x-ms-request-id").map(|id| redact(id, NAME_CHARS_MAX)),
            retry_after,
            attempts: response.attempts,
            perhaps_served: false,
        });
        code::classify(resource_kind, details)
    }
}

/// Returns `true` if an error response came from Azure and not from a proxy.
pub(crate) fn is_from_azure(status: StatusCode, headers: &HeaderMap, body: &[u8]) -> bool {
    envelope::parse(headers, body).is_from_azure(status.as_u16())
}

/// See [`AzureError::is_hub_away`].
pub(crate) fn is_hub_away(headers: &HeaderMap, body: &[u8]) -> bool {
    let parsed = envelope::parse(headers, body);
    code::is_hub_away(parsed.code, parsed.name.as_deref())
}

/// Parses `Retry-After` as seconds or a date (RFC 9110, 10.2.3) and caps it at [`RETRY_AFTER_TOLD_MAX`].
pub(crate) fn retry_after(headers: &HeaderMap, now: Duration) -> Option<Duration> {
    let text = headers.get(http::header::RETRY_AFTER)?.to_str().ok()?.trim();
    if let Ok(seconds) = text.parse::<u64>() {
        return Some(Duration::from_secs(seconds).min(RETRY_AFTER_TOLD_MAX));
    }
    let date = httpdate::parse_http_date(text).ok()?;
    let retry_at = date.duration_since(std::time::UNIX_EPOCH).ok()?;
    Some(retry_at.saturating_sub(now).min(RETRY_AFTER_TOLD_MAX))
}
