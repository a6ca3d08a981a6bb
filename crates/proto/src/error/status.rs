//! Converts [`ApiError`] to and from a gRPC status.
//!
//! The status carries `google.rpc` details. `ErrorInfo` holds the reason and every field of the error.
//! Depending on the error, there is also a `BadRequest`, `ResourceInfo`, `PreconditionFailure`,
//! `QuotaFailure` or `RetryInfo`. Decoding uses only `ErrorInfo`, `BadRequest` and `RetryInfo`.

use berth_core::Rejection;
use bytes::Bytes;
use prost::Message;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use super::metadata::{ErrorMetadata, truncate_text};
use super::table::Field;
use super::variants::{self, classify};
use super::{ApiError, ERROR_DOMAIN, FieldViolation, rejection};
use crate::token::ReadToken;
use crate::v1::{ErrorReason, ItemError};

/// A status travels in headers. nginx takes 4 KiB of those by default, and counts a node that sends more as failed.
const STATUS_BYTES_MAX: usize = 3_584;

/// How much of an error a status has.
#[derive(Clone, Copy)]
struct Detail {
    violations: usize,
    /// The bytes of the message, which is sent twice.
    message: usize,
    /// The bytes of the message's copy in a standard detail.
    copy: usize,
}

const FULL: Detail = Detail { violations: 16, message: 1_000, copy: 1_000 };
/// A status that is too large gets the first of these that fits.
const REDUCED: [Detail; 4] = [
    Detail { violations: 8, message: 1_000, copy: 200 },
    Detail { violations: 3, message: 1_000, copy: 100 },
    Detail { violations: 1, message: 400, copy: 100 },
    Detail { violations: 1, message: 150, copy: 50 },
];

/// Metadata key of the read token.
const TOKEN_KEY: &str = "token";
/// Metadata key of the reason why a device may work, although its stored status has no hub.
const DOUBT_KEY: &str = "unverified";

impl From<ApiError> for Status {
    fn from(error: ApiError) -> Self {
        error.into_status(None)
    }
}

/// Extracts the read token, if any, from the details of a status or an item error.
pub fn token_from_details(details: &[u8]) -> Option<ReadToken> {
    ReadToken::from_text(&metadata_value(details, TOKEN_KEY)?).ok()
}

/// Extracts the doubt about a stored status, if any. See [`ApiError::into_status_with_doubt`].
pub fn doubt_from_details(details: &[u8]) -> Option<String> {
    metadata_value(details, DOUBT_KEY)
}

fn metadata_value(details: &[u8], key: &str) -> Option<String> {
    let status = Status::with_details(Code::Unknown, "", Bytes::copy_from_slice(details));
    let details = status.check_error_details().ok()?;
    let info = details.error_info().filter(|info| info.domain == ERROR_DOMAIN)?;
    info.metadata.get(key).cloned()
}

impl From<Status> for ApiError {
    fn from(status: Status) -> Self {
        Self::from(&status)
    }
}

impl From<&Status> for ApiError {
    fn from(status: &Status) -> Self {
        // An error with code OK would look like a success if it were forwarded.
        let code = Some(status.code()).filter(|code| *code != Code::Ok).unwrap_or(Code::Unknown);
        let foreign = || Self::Foreign { code, message: status.message().to_owned() };
        let Ok(details) = status.check_error_details() else { return foreign() };
        let Some(info) = details.error_info().filter(|info| info.domain == ERROR_DOMAIN) else {
            return foreign();
        };
        let mut metadata = ErrorMetadata::new(info.metadata.clone());
        if !metadata.has("retry_after_ms") {
            let delay = details.retry_info().and_then(|retry| retry.retry_delay);
            delay.write(&mut metadata, "retry_after_ms");
        }
        let violations = details.bad_request().map(|bad| bad.field_violations.as_slice()).unwrap_or_default();
        let violations = violations
            .iter()
            .map(|v| FieldViolation { field: v.field.clone(), problem: v.description.clone() })
            .collect();
        parse_reason(&info.reason)
            .and_then(|reason| variants::read(reason, status, &metadata, violations))
            .unwrap_or_else(foreign)
    }
}

impl From<ApiError> for ItemError {
    fn from(error: ApiError) -> Self {
        Status::from(error).into()
    }
}

impl From<Status> for ItemError {
    fn from(status: Status) -> Self {
        let details = Bytes::copy_from_slice(status.details());
        Self { code: status.code() as i32, message: status.message().to_owned(), details }
    }
}

impl From<ItemError> for ApiError {
    fn from(item: ItemError) -> Self {
        Self::from(Status::with_details(Code::from_i32(item.code), item.message, item.details))
    }
}

/// Decodes a serialized `google.rpc.Status`. Returns `None` if the bytes are malformed.
pub fn from_status_bytes(bytes: &[u8]) -> Option<ApiError> {
    let status = tonic_types::Status::decode(bytes).ok()?;
    let details = Bytes::copy_from_slice(bytes);
    Some(ApiError::from(Status::with_details(Code::from_i32(status.code), status.message, details)))
}

impl ApiError {
    /// Creates an [`ApiError::Simple`].
    pub fn with_reason(code: Code, reason: ErrorReason, message: impl std::fmt::Display) -> Self {
        Self::Simple { code, reason, message: message.to_string() }
    }

    /// Converts the error to a status that carries the read token `read_at`.
    ///
    /// The token keeps reads monotonic: a caller that saw "no hub" must not see an older hub afterwards.
    pub fn into_status(self, read_at: Option<ReadToken>) -> Status {
        self.into_status_with_doubt(read_at, None)
    }

    /// Like [`Self::into_status`]. `doubt` is the temporary error that `Follow` returns instead of this one.
    pub fn into_status_with_doubt(self, read_at: Option<ReadToken>, doubt: Option<&Self>) -> Status {
        let mut status = self.to_status(read_at, doubt, FULL);
        for detail in REDUCED {
            if encoded_size(&status) > STATUS_BYTES_MAX {
                status = self.to_status(read_at, doubt, detail);
            }
        }
        status
    }

    fn to_status(&self, read_at: Option<ReadToken>, doubt: Option<&Self>, detail: Detail) -> Status {
        let (code, reason) = classify(self);
        let message = truncate(self.to_string(), detail.message);
        if reason == ErrorReason::Unspecified {
            return Status::new(code, message);
        }
        let mut metadata = ErrorMetadata::default();
        variants::write(self, &mut metadata);
        let mut entries = metadata.to_map();
        entries.extend(read_at.map(|token| (TOKEN_KEY.to_owned(), token.to_text())));
        if let Some(doubt) = doubt {
            let problem = match doubt {
                Self::Unverified { problem, .. } => problem.clone(),
                _ => doubt.to_string(),
            };
            entries.insert(DOUBT_KEY.to_owned(), truncate_text(problem));
        }
        let mut details = ErrorDetails::with_error_info(reason_text(reason), ERROR_DOMAIN, entries);
        add_standard_details(
            &mut details,
            self,
            &metadata,
            &truncate(message.clone(), detail.copy),
            detail.violations,
        );
        if let Some(after) = self.retry_after() {
            details.set_retry_info(Some(after));
        }
        Status::with_error_details(code, message, details)
    }

    /// Returns the gRPC status code.
    pub fn code(&self) -> Code {
        classify(self).0
    }

    /// Returns the `ErrorInfo` reason, such as `DEVICE_UNKNOWN`.
    pub fn reason(&self) -> &'static str {
        reason_text(classify(self).1)
    }
}

/// Like [`ApiError::reason`], for a borrowed rejection.
pub fn rejection_reason(rejection: &Rejection) -> &'static str {
    reason_text(rejection::classify(rejection).1)
}

/// Adds the standard detail for the error's code, for clients that do not read Berth's metadata.
fn add_standard_details(
    details: &mut ErrorDetails,
    error: &ApiError,
    metadata: &ErrorMetadata,
    message: &str,
    violations_max: usize,
) {
    if let ApiError::Invalid(violations) = error {
        for violation in violations.iter().take(violations_max) {
            details.add_bad_request_violation(
                truncate_text(violation.field.clone()),
                truncate_text(violation.problem.clone()),
            );
        }
        return;
    }
    let name = || {
        ["device", "name", "registration", "node_id", "migration"].iter().find_map(|key| metadata.text(key))
    };
    let kind = || {
        let implied = || match () {
            () if metadata.has("node_id") => "node",
            () if metadata.has("migration") && !metadata.has("device") => "migration",
            () => "device",
        };
        metadata.text("kind").unwrap_or_else(implied)
    };
    match classify(error).0 {
        Code::InvalidArgument => {
            details.add_bad_request_violation(bad_field(error), message);
        }
        Code::NotFound | Code::AlreadyExists => {
            details.set_resource_info(
                format!("{ERROR_DOMAIN}/{}", kind()),
                name().unwrap_or_default(),
                "",
                message,
            );
        }
        Code::FailedPrecondition => {
            details.add_precondition_failure_violation(
                reason_text(classify(error).1),
                name().unwrap_or_default(),
                message,
            );
        }
        Code::ResourceExhausted => {
            let subject = name().map_or_else(|| "node".to_owned(), |name| format!("{}:{name}", kind()));
            details.add_quota_failure_violation(subject, message);
        }
        _ => {}
    }
}

/// Returns the request field that an `InvalidArgument` error refers to.
fn bad_field(error: &ApiError) -> &'static str {
    match error {
        ApiError::Rejected(Rejection::HubRequired { .. }) => "hub",
        ApiError::Rejected(Rejection::ScopeRequired { .. }) => "scope",
        ApiError::Rejected(Rejection::Invalid { .. }) => "desired",
        ApiError::Rejected(Rejection::BadMigration { .. }) => "spec",
        ApiError::Rejected(Rejection::TargetIsSource { .. }) => "target",
        ApiError::Rejected(Rejection::RequestIdReused { .. } | Rejection::RequestIdAhead { .. }) => {
            "request_id"
        }
        _ => "items",
    }
}

const REASON_PREFIX: &str = "ERROR_REASON_";

pub(super) fn reason_text(reason: ErrorReason) -> &'static str {
    let name = reason.as_str_name();
    name.strip_prefix(REASON_PREFIX).unwrap_or(name)
}

pub(super) fn parse_reason(text: &str) -> Option<ErrorReason> {
    ErrorReason::from_str_name(&format!("{REASON_PREFIX}{text}"))
}

/// The details are sent in Base64, and the message percent-encoded.
fn encoded_size(status: &Status) -> usize {
    let escaped = status.message().bytes().filter(|byte| !byte.is_ascii_alphanumeric()).count();
    status.details().len() * 4 / 3 + status.message().len() + 2 * escaped
}

fn truncate(mut message: String, bytes_max: usize) -> String {
    if message.len() > bytes_max {
        message.truncate(message.floor_char_boundary(bytes_max));
        message.push('…');
    }
    message
}
