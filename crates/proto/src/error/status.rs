//! Converts [`ApiError`] to and from a gRPC status.
//!
//! The status carries `google.rpc` details. `ErrorInfo` holds the reason and every field of the error.
//! Depending on the error, there is also a `BadRequest`, `ResourceInfo`, `PreconditionFailure`,
//! `QuotaFailure` or `RetryInfo`. Decoding uses only `ErrorInfo`, `BadRequest` and `RetryInfo`.

use berth_core::{ItemRejection, Rejection};
use bytes::Bytes;
use prost::Message;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use super::metadata::{ErrorMetadata, truncate_text};
use super::{ApiError, ERROR_DOMAIN, FieldViolation, LeaderHint, REPORTED_ITEMS_MAX, rejection};
use crate::token::ReadToken;
use crate::v1::{DriftClass, ErrorReason, ItemError, NegativeKind};

/// Maximum number of field violations in a status. They must fit in a 16 KiB header list.
const REPORTED_VIOLATIONS_MAX: usize = 16;

/// Metadata key of the read token.
const TOKEN_KEY: &str = "token";
const FIRST_REASON_WITHOUT_VARIANT: ErrorReason = ErrorReason::DirectoryWentBack;

impl From<ApiError> for Status {
    fn from(error: ApiError) -> Self {
        error.into_status(None)
    }
}

/// Extracts the read token, if any, from the details of a status or an item error.
pub fn token_from_details(details: &[u8]) -> Option<ReadToken> {
    let status = Status::with_details(Code::Unknown, "", Bytes::copy_from_slice(details));
    let details = status.check_error_details().ok()?;
    let info = details.error_info().filter(|info| info.domain == ERROR_DOMAIN)?;
    ReadToken::from_text(info.metadata.get(TOKEN_KEY)?).ok()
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
        metadata.fall_back_to(status.message());
        let retry = details.retry_info().and_then(|retry| retry.retry_delay);
        let metadata = metadata.set_if_absent("retry_after_ms", retry.map(|delay| delay.as_millis()));
        let violations = details.bad_request().map(|bad| bad.field_violations.as_slice()).unwrap_or_default();
        let violations = violations
            .iter()
            .map(|v| FieldViolation { field: v.field.clone(), problem: v.description.clone() })
            .collect();
        parse_reason(&info.reason)
            .and_then(|reason| from_metadata(reason, status.code(), &metadata, violations))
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
    /// Creates an error for a reason that has no variant. The reason becomes the prefix of the message.
    ///
    /// New reasons get no variant, because that would break programs that match this enum exhaustively.
    pub fn with_reason(code: Code, reason: ErrorReason, message: impl std::fmt::Display) -> Self {
        Self::Foreign { code, message: format!("{}: {message}", reason_text(reason)) }
    }

    /// Converts the error to a status that carries the read token `read_at`.
    ///
    /// The token keeps reads monotonic: a caller that saw "no hub" must not see an older hub afterwards.
    pub fn into_status(self, read_at: Option<ReadToken>) -> Status {
        let (code, reason) = classify(&self);
        let message = truncate_message(match &self {
            Self::Foreign { message, .. } if reason != ErrorReason::Unspecified => message.clone(),
            _ => self.to_string(),
        });
        if reason == ErrorReason::Unspecified {
            return Status::new(code, message);
        }
        let metadata = to_metadata(&self);
        let mut entries = metadata.to_map();
        entries.extend(read_at.map(|token| (TOKEN_KEY.to_owned(), token.to_text())));
        let mut details = ErrorDetails::with_error_info(reason_text(reason), ERROR_DOMAIN, entries);
        add_standard_details(&mut details, &self, &metadata, &message);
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

fn classify(error: &ApiError) -> (Code, ErrorReason) {
    match error {
        ApiError::Invalid(_) => (Code::InvalidArgument, ErrorReason::InvalidArgument),
        ApiError::Rejected(rejection) => rejection::classify(rejection),
        ApiError::BatchRefused { items, .. } => {
            let code =
                items.first().map_or(Code::FailedPrecondition, |item| rejection::classify(&item.rejection).0);
            (code, ErrorReason::BatchRefused)
        }
        ApiError::NoHub { kind, .. } => match kind {
            NegativeKind::Unknown | NegativeKind::Unspecified => (Code::NotFound, ErrorReason::DeviceUnknown),
            NegativeKind::Unassigned => (Code::FailedPrecondition, ErrorReason::DeviceUnassigned),
            NegativeKind::Enrolling => (Code::Unavailable, ErrorReason::DeviceEnrolling),
            NegativeKind::Disabled => (Code::FailedPrecondition, ErrorReason::DeviceDisabled),
            NegativeKind::Failed => (Code::FailedPrecondition, ErrorReason::DeviceFailed),
            NegativeKind::Missing => (Code::FailedPrecondition, ErrorReason::DeviceMissing),
        },
        ApiError::Unverified { .. } => (Code::Unavailable, ErrorReason::DeviceUnverified),
        ApiError::NotAdopted { .. } => (Code::FailedPrecondition, ErrorReason::DeviceNotAdopted),
        ApiError::BudgetSpent { .. } => (Code::ResourceExhausted, ErrorReason::BudgetSpent),
        ApiError::RegistrationUnknown { .. } => (Code::NotFound, ErrorReason::RegistrationUnknown),
        ApiError::RegistrationAmbiguous { .. } => {
            (Code::FailedPrecondition, ErrorReason::RegistrationAmbiguous)
        }
        ApiError::DriftUnknown { .. } => (Code::NotFound, ErrorReason::DriftUnknown),
        ApiError::DriftStands { .. } => (Code::FailedPrecondition, ErrorReason::DriftStands),
        ApiError::SweepRunning => (Code::FailedPrecondition, ErrorReason::SweepRunning),
        ApiError::StalePlan { .. } => (Code::FailedPrecondition, ErrorReason::StalePlan),
        ApiError::NodeUnknown { .. } => (Code::NotFound, ErrorReason::NodeUnknown),
        ApiError::MembershipRefused { .. } => (Code::FailedPrecondition, ErrorReason::MembershipRefused),
        ApiError::NotLeader { .. } => (Code::Unavailable, ErrorReason::NotLeader),
        ApiError::NoQuorum { .. } => (Code::Unavailable, ErrorReason::NoQuorum),
        ApiError::ReplicaBehind { .. } => (Code::Unavailable, ErrorReason::ReplicaBehind),
        ApiError::NotServing { .. } => (Code::Unavailable, ErrorReason::NotServing),
        ApiError::Overloaded { .. } => (Code::ResourceExhausted, ErrorReason::Overloaded),
        ApiError::DiskFull { .. } => (Code::ResourceExhausted, ErrorReason::DiskFull),
        ApiError::OutcomeUnknown { timed_out: true, .. } => {
            (Code::DeadlineExceeded, ErrorReason::WriteOutcomeUnknown)
        }
        ApiError::OutcomeUnknown { timed_out: false, .. } => {
            (Code::Unavailable, ErrorReason::WriteOutcomeUnknown)
        }
        ApiError::DeadlineExceeded { .. } => (Code::DeadlineExceeded, ErrorReason::DeadlineExceeded),
        ApiError::WrongCluster { .. } => (Code::FailedPrecondition, ErrorReason::WrongCluster),
        ApiError::TokenBeforeRestore { .. } => (Code::FailedPrecondition, ErrorReason::TokenBeforeRestore),
        ApiError::SnapshotExpired { .. } => (Code::FailedPrecondition, ErrorReason::SnapshotExpired),
        ApiError::SnapshotElsewhere { .. } => (Code::FailedPrecondition, ErrorReason::SnapshotElsewhere),
        ApiError::Internal { .. } => (Code::Internal, ErrorReason::Internal),
        ApiError::DataLoss { .. } => (Code::DataLoss, ErrorReason::DataLoss),
        ApiError::Foreign { code, message } => {
            let reason = message.split_once(": ").and_then(|(prefix, _)| parse_reason(prefix));
            (
                *code,
                reason
                    .filter(|reason| *reason >= FIRST_REASON_WITHOUT_VARIANT)
                    .unwrap_or(ErrorReason::Unspecified),
            )
        }
    }
}

fn to_metadata(error: &ApiError) -> ErrorMetadata {
    let metadata = ErrorMetadata::default();
    match error {
        ApiError::Invalid(violations) => metadata.set("violations", violations.len()),
        ApiError::Rejected(rejection) => rejection::add_metadata(rejection, metadata),
        ApiError::BatchRefused { refused, items } => {
            let all = metadata.set("refused", refused);
            let all = items.iter().take(REPORTED_ITEMS_MAX).enumerate().fold(all, |metadata, (n, item)| {
                let (_, reason) = rejection::classify(&item.rejection);
                let metadata = metadata
                    .with_prefix(item_prefix(n))
                    .set("index", item.index)
                    .set("reason", reason_text(reason));
                rejection::add_metadata(&item.rejection, metadata)
            });
            // The code and message come from the first item, so the standard details do too.
            all.with_prefix(item_prefix(0))
        }
        ApiError::NoHub { device, epoch, remember_for, .. } => metadata
            .set("device", device)
            .set("epoch", epoch)
            .set("remember_for_ms", remember_for.as_millis()),
        ApiError::Unverified { device, problem, retry_after } => metadata
            .set("device", device)
            .set("problem", problem)
            .set("retry_after_ms", retry_after.as_millis()),
        ApiError::NotAdopted { device, hub, drift, remember_for } => metadata
            .set("device", device)
            .set("hub", hub)
            .set("drift", drift_text(*drift))
            .set("remember_for_ms", remember_for.as_millis()),
        ApiError::BudgetSpent { place, per_minute, retry_after } => metadata
            .set("kind", "scope")
            .set("name", place)
            .set("per_minute", per_minute)
            .set("retry_after_ms", retry_after.as_millis()),
        ApiError::RegistrationUnknown { registration, scope } => {
            metadata.set("registration", registration).set_some("scope", scope.as_ref())
        }
        ApiError::RegistrationAmbiguous { registration, scopes } => {
            metadata.set("registration", registration).set("scopes", scopes.join(","))
        }
        ApiError::DriftUnknown { device } => metadata.set("device", device),
        ApiError::DriftStands { device, problem } => metadata.set("device", device).set("problem", problem),
        ApiError::NodeUnknown { node_id } | ApiError::SnapshotElsewhere { node_id } => {
            metadata.set("node_id", node_id)
        }
        ApiError::MembershipRefused { problem } => metadata.set("problem", problem),
        ApiError::NotLeader { leader } => match leader {
            None => metadata,
            Some(leader) => metadata
                .set("leader_id", leader.node_id)
                .set("leader_name", &leader.name)
                .set("leader_address", &leader.address),
        },
        ApiError::NoQuorum { cause } => metadata.set("cause", cause),
        ApiError::ReplicaBehind { asked, actual } => metadata.set("asked", asked).set("actual", actual),
        ApiError::NotServing { state } => metadata.set("state", state),
        ApiError::Overloaded { what, limit, retry_after } => {
            metadata.set("what", what).set("limit", limit).set("retry_after_ms", retry_after.as_millis())
        }
        ApiError::DiskFull { free_bytes, needed_bytes } => {
            metadata.set("free_bytes", free_bytes).set("needed_bytes", needed_bytes)
        }
        ApiError::OutcomeUnknown { request_id, cause, .. } => {
            metadata.set_some("request_id", request_id.as_ref()).set("cause", cause)
        }
        ApiError::DeadlineExceeded { waiting_for } => metadata.set("waiting_for", waiting_for),
        ApiError::WrongCluster { asked, actual } => metadata.set("asked", asked).set("actual", actual),
        ApiError::TokenBeforeRestore { asked, actual } => metadata.set("asked", asked).set("actual", actual),
        ApiError::SnapshotExpired { revision } => metadata.set("revision", revision),
        ApiError::Internal { correlation_id } | ApiError::DataLoss { correlation_id } => {
            metadata.set("correlation_id", correlation_id)
        }
        ApiError::StalePlan { planned_at } => metadata.set("planned_at", planned_at),
        ApiError::SweepRunning | ApiError::Foreign { .. } => metadata,
    }
}

/// Returns the metadata key prefix of the `n`th reported item.
fn item_prefix(n: usize) -> String {
    format!("item{n}_")
}

/// Adds the standard detail for the error's code, for clients that do not read Berth's metadata.
fn add_standard_details(
    details: &mut ErrorDetails,
    error: &ApiError,
    metadata: &ErrorMetadata,
    message: &str,
) {
    if let ApiError::Invalid(violations) = error {
        for violation in violations.iter().take(REPORTED_VIOLATIONS_MAX) {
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
        metadata.text("kind").unwrap_or_else(|| implied().to_owned())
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

/// Returns `None` if the reason is unknown, or if a required key is missing or malformed.
fn from_metadata(
    reason: ErrorReason,
    code: Code,
    metadata: &ErrorMetadata,
    violations: Vec<FieldViolation>,
) -> Option<ApiError> {
    let no_hub = |kind: NegativeKind| {
        Some(ApiError::NoHub {
            device: metadata.text("device")?,
            kind,
            epoch: metadata.number("epoch")?,
            remember_for: metadata.millis("remember_for_ms")?,
        })
    };
    Some(match reason {
        ErrorReason::InvalidArgument if violations.is_empty() => ApiError::Invalid(vec![FieldViolation {
            field: "request".to_owned(),
            problem: metadata.text_or_message("problem")?,
        }]),
        ErrorReason::InvalidArgument => ApiError::Invalid(violations),
        ErrorReason::BatchRefused => ApiError::BatchRefused {
            refused: metadata.number("refused")?,
            items: (0..REPORTED_ITEMS_MAX).map_while(|n| read_item(n, metadata)).collect(),
        },
        ErrorReason::DeviceUnknown if metadata.has("remember_for_ms") => no_hub(NegativeKind::Unknown)?,
        ErrorReason::DeviceUnassigned => no_hub(NegativeKind::Unassigned)?,
        ErrorReason::DeviceEnrolling => no_hub(NegativeKind::Enrolling)?,
        ErrorReason::DeviceDisabled => no_hub(NegativeKind::Disabled)?,
        ErrorReason::DeviceFailed => no_hub(NegativeKind::Failed)?,
        ErrorReason::DeviceMissing => no_hub(NegativeKind::Missing)?,
        ErrorReason::DeviceUnverified => ApiError::Unverified {
            device: metadata.text("device")?,
            problem: metadata.text_or_message("problem")?,
            retry_after: metadata.millis("retry_after_ms")?,
        },
        ErrorReason::DeviceNotAdopted => ApiError::NotAdopted {
            device: metadata.text("device")?,
            hub: metadata.text("hub")?,
            drift: parse_drift(&metadata.text("drift")?),
            remember_for: metadata.millis("remember_for_ms")?,
        },
        ErrorReason::BudgetSpent => ApiError::BudgetSpent {
            place: metadata.text("name")?,
            per_minute: metadata.number("per_minute")?,
            retry_after: metadata.millis("retry_after_ms")?,
        },
        ErrorReason::RegistrationUnknown => ApiError::RegistrationUnknown {
            registration: metadata.text("registration")?,
            scope: metadata.text("scope"),
        },
        ErrorReason::RegistrationAmbiguous => ApiError::RegistrationAmbiguous {
            registration: metadata.text("registration")?,
            scopes: metadata.text("scopes")?.split(',').map(ToOwned::to_owned).collect(),
        },
        ErrorReason::DriftUnknown => ApiError::DriftUnknown { device: metadata.text("device")? },
        ErrorReason::DriftStands => ApiError::DriftStands {
            device: metadata.text("device")?,
            problem: metadata.text_or_message("problem")?,
        },
        ErrorReason::SweepRunning => ApiError::SweepRunning,
        ErrorReason::StalePlan => ApiError::StalePlan { planned_at: metadata.number("planned_at")? },
        ErrorReason::NodeUnknown => ApiError::NodeUnknown { node_id: metadata.number("node_id")? },
        ErrorReason::MembershipRefused => {
            ApiError::MembershipRefused { problem: metadata.text_or_message("problem")? }
        }
        ErrorReason::NotLeader => ApiError::NotLeader { leader: read_leader(metadata) },
        ErrorReason::NoQuorum => ApiError::NoQuorum { cause: metadata.text_or_message("cause")? },
        ErrorReason::ReplicaBehind => {
            ApiError::ReplicaBehind { asked: metadata.text("asked")?, actual: metadata.text("actual")? }
        }
        ErrorReason::NotServing => ApiError::NotServing { state: metadata.text_or_message("state")? },
        ErrorReason::Overloaded => ApiError::Overloaded {
            what: metadata.text_or_message("what")?,
            limit: metadata.number("limit")?,
            retry_after: metadata.millis("retry_after_ms")?,
        },
        ErrorReason::DiskFull => ApiError::DiskFull {
            free_bytes: metadata.number("free_bytes")?,
            needed_bytes: metadata.number("needed_bytes")?,
        },
        ErrorReason::WriteOutcomeUnknown => ApiError::OutcomeUnknown {
            request_id: metadata.text("request_id"),
            cause: metadata.text_or_message("cause")?,
            timed_out: code == Code::DeadlineExceeded,
        },
        ErrorReason::DeadlineExceeded => {
            ApiError::DeadlineExceeded { waiting_for: metadata.text_or_message("waiting_for")? }
        }
        ErrorReason::WrongCluster => {
            ApiError::WrongCluster { asked: metadata.text("asked")?, actual: metadata.text("actual")? }
        }
        ErrorReason::TokenBeforeRestore => ApiError::TokenBeforeRestore {
            asked: metadata.number("asked")?,
            actual: metadata.number("actual")?,
        },
        ErrorReason::SnapshotExpired => ApiError::SnapshotExpired { revision: metadata.number("revision")? },
        ErrorReason::SnapshotElsewhere => {
            ApiError::SnapshotElsewhere { node_id: metadata.number("node_id")? }
        }
        ErrorReason::Internal => ApiError::Internal { correlation_id: metadata.text("correlation_id")? },
        ErrorReason::DataLoss => ApiError::DataLoss { correlation_id: metadata.text("correlation_id")? },
        other => ApiError::Rejected(rejection::from_metadata(other, metadata)?),
    })
}

fn read_item(n: usize, metadata: &ErrorMetadata) -> Option<ItemRejection> {
    let metadata = metadata.clone().with_prefix(item_prefix(n));
    let rejection = rejection::from_metadata(parse_reason(&metadata.text("reason")?)?, &metadata)?;
    Some(ItemRejection { index: metadata.parsed("index")?, rejection })
}

fn read_leader(metadata: &ErrorMetadata) -> Option<LeaderHint> {
    Some(LeaderHint {
        node_id: metadata.number("leader_id")?,
        name: metadata.text("leader_name")?,
        address: metadata.text("leader_address")?,
    })
}

const REASON_PREFIX: &str = "ERROR_REASON_";

fn reason_text(reason: ErrorReason) -> &'static str {
    let name = reason.as_str_name();
    name.strip_prefix(REASON_PREFIX).unwrap_or(name)
}

fn parse_reason(text: &str) -> Option<ErrorReason> {
    ErrorReason::from_str_name(&format!("{REASON_PREFIX}{text}"))
}

const DRIFT_PREFIX: &str = "DRIFT_CLASS_";

fn drift_text(class: DriftClass) -> &'static str {
    let name = class.as_str_name();
    name.strip_prefix(DRIFT_PREFIX).unwrap_or(name)
}

/// Parses a drift class. A class from a newer version becomes `Unspecified`.
fn parse_drift(text: &str) -> DriftClass {
    DriftClass::from_str_name(&format!("{DRIFT_PREFIX}{text}")).unwrap_or_default()
}

/// Maximum length of a status message, which is sent percent-encoded in a header.
const MESSAGE_BYTES_MAX: usize = 1_000;

fn truncate_message(mut message: String) -> String {
    if message.len() > MESSAGE_BYTES_MAX {
        message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
        message.push('…');
    }
    message
}
