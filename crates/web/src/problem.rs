//! Errors as RFC 9457 problem details.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::time::Duration;

use berth_ops::review::Unaccepted;
use berth_ops::start::StartError;
use berth_proto::error::ApiError;
use berth_proto::v1::ErrorReason;
use http::header::{RETRY_AFTER, WWW_AUTHENTICATE};
use http::{Response, StatusCode};
use schemars::JsonSchema;
use serde::Serialize;
use tonic::body::Body;
use tonic::{Code, Status};
use tonic_types::StatusExt;

use crate::{Content, finish, respond, set_header};

pub(crate) const CONTENT_TYPE: &str = "application/problem+json";
/// Error messages quote the input, so they need a limit.
const TEXT_BYTES_MAX: usize = 2_000;

/// RFC 9457 problem details.
#[derive(Debug, Clone, Serialize, JsonSchema)]
pub struct Problem {
    /// The standard phrase of the HTTP status.
    title: &'static str,
    status: u16,
    /// The problem and the next step.
    pub(crate) detail: String,
    /// A stable identifier, such as `DEVICE_UNKNOWN`.
    pub(crate) reason: String,
    #[serde(flatten)]
    pub(crate) extra: Box<ProblemExtra>,
}

#[derive(Debug, Clone, Default, Serialize, JsonSchema)]
pub(crate) struct ProblemExtra {
    /// The invalid inputs.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) fields: Vec<FieldProblem>,
    #[serde(skip_serializing_if = "Option::is_none")]
    retry_after_ms: Option<u64>,
    /// Values that depend on the reason, as in gRPC's `ErrorInfo`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    metadata: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Serialize, JsonSchema)]
pub(crate) struct FieldProblem {
    /// A path in the body, or the name of a parameter or header.
    pub(crate) field: String,
    problem: String,
}

impl Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.detail)
    }
}

impl From<StartError<Self>> for Problem {
    fn from(error: StartError<Self>) -> Self {
        match error {
            StartError::Call(problem) => problem,
            StartError::Refused(problem) => Self::invalid("options", problem),
        }
    }
}

impl From<Unaccepted> for Problem {
    fn from(refusal: Unaccepted) -> Self {
        let detail = format!("{refusal} (in a request, the field `accept`)");
        let error = ApiError::with_reason(Code::FailedPrecondition, ErrorReason::RiskNotAccepted, detail);
        Status::from(error).into()
    }
}

impl Problem {
    pub fn new(status: StatusCode, reason: &str, detail: impl Display) -> Self {
        Self {
            title: status.canonical_reason().unwrap_or_default(),
            status: status.as_u16(),
            detail: shorten(detail),
            reason: reason.to_owned(),
            extra: Box::default(),
        }
    }

    pub fn invalid(field: impl Display, problem: impl Display) -> Self {
        Self::from_fields(vec![FieldProblem { field: shorten(field), problem: shorten(problem) }])
    }

    fn from_fields(fields: Vec<FieldProblem>) -> Self {
        let lines: Vec<_> =
            fields.iter().map(|entry| format!("{}: {}", entry.field, entry.problem)).collect();
        let mut problem = Self::new(StatusCode::BAD_REQUEST, "INVALID_ARGUMENT", lines.join("; "));
        problem.extra.fields = fields;
        problem
    }

    /// A response that lacks a required part.
    pub(crate) fn incomplete() -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, "INTERNAL", "the node's response is incomplete")
    }

    pub fn reason(&self) -> &str {
        &self.reason
    }

    pub(crate) fn status(&self) -> StatusCode {
        StatusCode::from_u16(self.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
    }

    #[must_use]
    pub fn with_retry_after(mut self, delay: Option<Duration>) -> Self {
        self.extra.retry_after_ms = delay.and_then(|delay| delay.as_millis().try_into().ok());
        self
    }

    /// Returns the response for a server that does not use [`serve`](crate::serve).
    pub fn into_http(self) -> Response<Body> {
        finish(self.into_response()).map(|content| content.into_body(|data| data))
    }

    pub(crate) fn into_response(self) -> Response<Content> {
        let mut response = respond(self.status(), CONTENT_TYPE, crate::api::to_json(&self));
        if let Some(delay) = self.extra.retry_after_ms {
            set_header(&mut response, RETRY_AFTER, delay.div_ceil(1_000).to_string());
        }
        if self.status() == StatusCode::UNAUTHORIZED {
            set_header(&mut response, WWW_AUTHENTICATE, "Bearer".to_owned());
        }
        // The agent logs it.
        if self.status().is_server_error() {
            response.extensions_mut().insert(self);
        }
        response
    }
}

impl From<Status> for Problem {
    fn from(status: Status) -> Self {
        let details = status.get_error_details();
        let info = details.error_info();
        let reason = info.map_or_else(|| default_reason(status.code()), |info| info.reason.as_str());
        let violations = details.bad_request().map_or(&[][..], |bad| &bad.field_violations);
        let fields: Vec<_> = violations
            .iter()
            .map(|entry| FieldProblem { field: http_field(&entry.field), problem: entry.description.clone() })
            .collect();
        if reason == "INVALID_ARGUMENT" && !fields.is_empty() {
            return Self::from_fields(fields);
        }
        // Newer reasons also prefix the message, for clients that do not know them.
        let message = status.message();
        let detail = message.strip_prefix(reason).and_then(|rest| rest.strip_prefix(": ")).unwrap_or(message);
        let extra = Box::new(ProblemExtra {
            fields,
            retry_after_ms: None,
            metadata: info.map(|info| info.metadata.clone().into_iter().collect()).unwrap_or_default(),
        });
        Self { extra, ..Self::new(http_status(status.code(), reason), reason, detail) }
            .with_retry_after(details.retry_info().and_then(|retry| retry.retry_delay))
    }
}

/// Uses 429 and 503 only if the request had no effect and a retry can help, because proxies repeat those.
fn http_status(code: Code, reason: &str) -> StatusCode {
    match (code, reason) {
        (_, "EPOCH_MISMATCH" | "REVISION_MISMATCH" | "DEVICE_EXISTS") => StatusCode::PRECONDITION_FAILED,
        (_, "OVERLOADED" | "BUDGET_SPENT") => StatusCode::TOO_MANY_REQUESTS,
        (_, "HISTORY_TRIMMED") => StatusCode::GONE,
        (_, "DISK_FULL") => StatusCode::INSUFFICIENT_STORAGE,
        (_, "WRITE_OUTCOME_UNKNOWN") | (Code::DeadlineExceeded, _) => StatusCode::GATEWAY_TIMEOUT,
        (Code::InvalidArgument, _) => StatusCode::BAD_REQUEST,
        (Code::OutOfRange, _) => StatusCode::PAYLOAD_TOO_LARGE,
        (Code::Unauthenticated, _) => StatusCode::UNAUTHORIZED,
        (Code::PermissionDenied, _) => StatusCode::FORBIDDEN,
        (Code::NotFound, _) => StatusCode::NOT_FOUND,
        (Code::AlreadyExists | Code::Aborted | Code::FailedPrecondition | Code::ResourceExhausted, _) => {
            StatusCode::CONFLICT
        }
        (Code::Unimplemented, _) => StatusCode::NOT_IMPLEMENTED,
        (Code::Unavailable, _) => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

/// The reason of a status that gRPC itself produced.
fn default_reason(code: Code) -> &'static str {
    match code {
        Code::OutOfRange => "BODY_TOO_LARGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Unavailable => "NOT_SERVING",
        _ => "INTERNAL",
    }
}

/// Translates the path of a protobuf field to the name of the HTTP input that fills it.
fn http_field(field: &str) -> String {
    let outer = ["assignment.", "filter.", "start.", "spec."];
    let field = outer.iter().fold(field, |field, prefix| field.strip_prefix(prefix).unwrap_or(field));
    match field {
        "request_id" => "Idempotency-Key",
        "precondition" | "precondition.epoch" | "expected_revision" => "If-Match",
        "after_token" | "after_revision" | "after_time" | "initial" => "after",
        "labels.labels" => "labels",
        _ if field.starts_with("consistency") => "consistency",
        _ => field,
    }
    .to_owned()
}

fn shorten(text: impl Display) -> String {
    let mut text = text.to_string();
    if text.len() > TEXT_BYTES_MAX {
        text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
        text.push('…');
    }
    text
}

#[cfg(test)]
mod tests {
    use berth_proto::error::ApiError;

    use super::*;

    #[test]
    fn unknown_outcome_is_not_reported_as_retryable() {
        let unknown = ApiError::OutcomeUnknown { request_id: None, cause: String::new(), timed_out: false };
        assert_eq!(Problem::from(Status::from(unknown)).status, 504);
        assert_eq!(Problem::from(Status::from(ApiError::NoQuorum { cause: String::new() })).status, 503);
    }
}
