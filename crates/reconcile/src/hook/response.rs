//! HTTP responses to DPS. On an error, DPS uses only the status code. The body is for operators.

use std::fmt;
use std::time::Duration;

use berth_proto::error::ApiError;
use berth_proto::internal::AllocationRefusal;
use bytes::Bytes;
use http::{HeaderValue, StatusCode, header};
use http_body_util::Full;
use serde_json::{Value, json};

use super::allocate::AllocateError;
use super::call::MalformedCall;
use super::{BODY_BYTES_MAX, PATH};

/// `Retry-After` during an election or overload.
const RETRY_TRANSIENT: Duration = Duration::from_secs(1);
/// `Retry-After` if all hubs are full. An operator must add capacity.
const RETRY_NO_CAPACITY: Duration = Duration::from_secs(60);

pub(super) type Response = http::Response<Full<Bytes>>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum HookError {
    /// No secret is configured.
    Disabled,
    /// The secret is missing or wrong.
    Unauthorized,
    Malformed(MalformedCall),
    TooLarge,
    /// Too many concurrent calls.
    Overloaded {
        limit: u64,
    },
    /// No hub can be allocated to the device.
    NoHub {
        reason: AllocationRefusal,
        problem: String,
    },
    /// A transient failure, or a write with an unknown outcome.
    Unavailable(String),
}

impl HookError {
    pub(super) fn unavailable(problem: impl Into<String>) -> Self {
        Self::Unavailable(problem.into())
    }

    /// The metric label. In upper case it is also the error reason in the response body.
    pub(super) fn outcome(&self) -> &'static str {
        match self {
            Self::Disabled => "off",
            Self::Unauthorized => "unauthorized",
            Self::Malformed(_) => "malformed",
            Self::TooLarge => "too_large",
            Self::Overloaded { .. } => "overloaded",
            Self::Unavailable(_) => "unavailable",
            Self::NoHub { reason, .. } => match reason {
                AllocationRefusal::ScopeUnknown => "scope_unknown",
                AllocationRefusal::HubsUnknown => "hubs_unknown",
                AllocationRefusal::HubNotLinked => "hub_not_linked",
                AllocationRefusal::Duplicate => "duplicate",
                AllocationRefusal::NoRoom => "no_room",
                AllocationRefusal::RouteUnknown => "route_unknown",
                AllocationRefusal::Rejected | AllocationRefusal::Unspecified => "rejected",
            },
        }
    }

    /// DPS retries on status 429 and above. Any other error fails the registration, and 401 does so with a
    /// distinct error code (DPS docs, "custom allocation policies").
    fn status(&self) -> StatusCode {
        match self {
            Self::Disabled => StatusCode::NOT_FOUND,
            Self::Unauthorized => StatusCode::UNAUTHORIZED,
            Self::Malformed(_) => StatusCode::BAD_REQUEST,
            Self::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Self::Overloaded { .. } => StatusCode::TOO_MANY_REQUESTS,
            Self::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
            Self::NoHub { reason, .. } => match reason {
                AllocationRefusal::ScopeUnknown => StatusCode::NOT_FOUND,
                AllocationRefusal::HubsUnknown => StatusCode::UNPROCESSABLE_ENTITY,
                AllocationRefusal::NoRoom => StatusCode::TOO_MANY_REQUESTS,
                AllocationRefusal::HubNotLinked
                | AllocationRefusal::Duplicate
                | AllocationRefusal::RouteUnknown
                | AllocationRefusal::Rejected
                | AllocationRefusal::Unspecified => StatusCode::CONFLICT,
            },
        }
    }

    fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Overloaded { .. } | Self::Unavailable(_) => Some(RETRY_TRANSIENT),
            Self::NoHub { reason: AllocationRefusal::NoRoom, .. } => Some(RETRY_NO_CAPACITY),
            _ => None,
        }
    }
}

impl fmt::Display for HookError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Disabled => f.write_str("the allocation hook is disabled; set `hook_secret` in [azure]"),
            Self::Unauthorized => {
                write!(
                    f,
                    "the secret is missing or wrong; the webhook URL must end in {PATH}?scope=…&code=SECRET"
                )
            }
            Self::Malformed(malformed) => malformed.fmt(f),
            Self::TooLarge => write!(f, "the body has more than {BODY_BYTES_MAX} bytes"),
            Self::Overloaded { limit } => {
                write!(f, "too many concurrent calls (at most {limit}); try again shortly")
            }
            Self::NoHub { problem, .. } => f.write_str(problem),
            Self::Unavailable(problem) => write!(f, "{problem}; try again"),
        }
    }
}

impl From<MalformedCall> for HookError {
    fn from(malformed: MalformedCall) -> Self {
        Self::Malformed(malformed)
    }
}

impl From<AllocateError> for HookError {
    fn from(error: AllocateError) -> Self {
        match error {
            AllocateError::Refused { reason, problem } => Self::NoHub { reason, problem },
            AllocateError::Failed(ApiError::Overloaded { limit, .. }) => Self::Overloaded { limit },
            AllocateError::Failed(error) => Self::Unavailable(error.to_string()),
        }
    }
}

pub(super) fn success(name: &str) -> Response {
    json_response(StatusCode::OK, &json!({ "iotHubHostName": name }))
}

pub(super) fn error(error: &HookError) -> Response {
    let reason = error.outcome().to_ascii_uppercase();
    let body = json!({ "error": { "reason": reason, "message": error.to_string() } });
    let mut response = json_response(error.status(), &body);
    if let Some(after) = error.retry_after() {
        response.headers_mut().insert(header::RETRY_AFTER, after.as_secs().into());
    }
    response
}

fn json_response(status: StatusCode, body: &Value) -> Response {
    let mut response = Response::new(body.to_string().into());
    *response.status_mut() = status;
    let content_type = HeaderValue::from_static("application/json; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    response
}
