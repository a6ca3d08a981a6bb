//! Maps an [`ApiError`] to a gRPC code, a reason and metadata, and back.

use berth_core::ItemRejection;
use tonic::{Code, Status};

use super::metadata::ErrorMetadata;
use super::status::{parse_reason, reason_text};
use super::table::{Field, error_table};
use super::{ApiError, FieldViolation, REPORTED_ITEMS_MAX, rejection};
use crate::v1::{ErrorReason, NegativeKind};

/// The keys that hold a description. The status message replaces one that the sender omitted.
const DESCRIPTION_KEYS: [&str; 5] = ["problem", "cause", "state", "what", "waiting_for"];

error_table! {
    ApiError except Invalid | Rejected | BatchRefused | NoHub | OutcomeUnknown | Simple | TlsFailed | Foreign;

    // Azure
    Unavailable, DeviceUnverified: Unverified { device, problem, retry_after as "retry_after_ms", is_held as "held" }
    FailedPrecondition, DeviceNotAdopted: NotAdopted { device, hub, drift, remember_for as "remember_for_ms" }
    ResourceExhausted, BudgetSpent: BudgetSpent { place as "name", per_minute, retry_after as "retry_after_ms" }
    NotFound, RegistrationUnknown: RegistrationUnknown { registration, scope }
    FailedPrecondition, RegistrationAmbiguous: RegistrationAmbiguous { registration, scopes }
    NotFound, DriftUnknown: DriftUnknown { device }
    FailedPrecondition, DriftStands: DriftStands { device, problem }
    FailedPrecondition, SweepRunning: SweepRunning {}
    FailedPrecondition, StalePlan: StalePlan { planned_at }

    // The cluster
    NotFound, NodeUnknown: NodeUnknown { node_id }
    FailedPrecondition, MembershipRefused: MembershipRefused { problem }
    Unavailable, NotLeader: NotLeader { leader }
    Unavailable, NoQuorum: NoQuorum { cause }
    Unavailable, ReplicaBehind: ReplicaBehind { asked, actual }
    Unavailable, NotServing: NotServing { state }
    ResourceExhausted, Overloaded: Overloaded { what, limit, retry_after as "retry_after_ms" }
    ResourceExhausted, DiskFull: DiskFull { free_bytes, needed_bytes }
    DeadlineExceeded, DeadlineExceeded: DeadlineExceeded { waiting_for }
    Internal, Internal: Internal { correlation_id }
    DataLoss, DataLoss: DataLoss { correlation_id }

    // Tokens
    FailedPrecondition, WrongCluster: WrongCluster { asked, actual }
    FailedPrecondition, TokenBeforeRestore: TokenBeforeRestore { asked, actual }
    FailedPrecondition, SnapshotExpired: SnapshotExpired { revision }
    FailedPrecondition, SnapshotElsewhere: SnapshotElsewhere { node_id }
}

pub(super) fn classify(error: &ApiError) -> (Code, ErrorReason) {
    match error {
        ApiError::Invalid(_) => (Code::InvalidArgument, ErrorReason::InvalidArgument),
        ApiError::Rejected(rejection) => rejection::classify(rejection),
        ApiError::BatchRefused { items, .. } => rejection::classify_batch(items),
        ApiError::NoHub { kind, .. } => match kind {
            NegativeKind::Unknown | NegativeKind::Unspecified => (Code::NotFound, ErrorReason::DeviceUnknown),
            NegativeKind::Unassigned => (Code::FailedPrecondition, ErrorReason::DeviceUnassigned),
            NegativeKind::Enrolling => (Code::Unavailable, ErrorReason::DeviceEnrolling),
            NegativeKind::Disabled => (Code::FailedPrecondition, ErrorReason::DeviceDisabled),
            NegativeKind::Failed => (Code::FailedPrecondition, ErrorReason::DeviceFailed),
            NegativeKind::Missing => (Code::FailedPrecondition, ErrorReason::DeviceMissing),
        },
        ApiError::OutcomeUnknown { timed_out, .. } => {
            let code = if *timed_out { Code::DeadlineExceeded } else { Code::Unavailable };
            (code, ErrorReason::WriteOutcomeUnknown)
        }
        ApiError::Simple { code, reason, .. } => (*code, *reason),
        ApiError::TlsFailed { .. } => (Code::Unauthenticated, ErrorReason::Unspecified),
        ApiError::Foreign { code, .. } => (*code, ErrorReason::Unspecified),
        _ => classify_row(error),
    }
}

pub(super) fn write(error: &ApiError, metadata: &mut ErrorMetadata) {
    write_row(error, metadata);
    match error {
        ApiError::Invalid(violations) => metadata.set("violations", violations.len()),
        ApiError::Rejected(rejection) => rejection::write(rejection, metadata),
        ApiError::BatchRefused { refused, items } => {
            metadata.set("refused", refused);
            for (n, item) in items.iter().take(REPORTED_ITEMS_MAX).enumerate() {
                metadata.select_item(n);
                metadata.set("index", item.index);
                metadata.set("reason", reason_text(rejection::classify(&item.rejection).1));
                rejection::write(&item.rejection, metadata);
            }
            // The code and message come from the first item, so the standard details do too.
            metadata.select_item(0);
        }
        ApiError::NoHub { device, epoch, remember_for, .. } => {
            metadata.set("device", device);
            metadata.set("epoch", epoch);
            remember_for.write(metadata, "remember_for_ms");
        }
        ApiError::OutcomeUnknown { request_id, cause, .. } => {
            request_id.write(metadata, "request_id");
            metadata.set("cause", cause);
        }
        ApiError::BudgetSpent { .. } => metadata.set("kind", "scope"),
        _ => {}
    }
}

/// Returns `None` if the reason is unknown, or if a required key is missing or malformed.
pub(super) fn read(
    reason: ErrorReason,
    status: &Status,
    metadata: &ErrorMetadata,
    violations: Vec<FieldViolation>,
) -> Option<ApiError> {
    let described = || metadata.with_defaults(&DESCRIPTION_KEYS, status.message());
    let no_hub = |kind| {
        Some(ApiError::NoHub {
            device: metadata.get("device")?,
            kind,
            epoch: metadata.get("epoch")?,
            remember_for: metadata.get("remember_for_ms")?,
        })
    };
    match reason {
        ErrorReason::InvalidArgument if violations.is_empty() => {
            Some(ApiError::invalid("request", described().text("problem")?))
        }
        ErrorReason::InvalidArgument => Some(ApiError::Invalid(violations)),
        ErrorReason::BatchRefused => Some(ApiError::BatchRefused {
            refused: metadata.get("refused")?,
            items: (0..REPORTED_ITEMS_MAX).map_while(|n| read_item(n, metadata)).collect(),
        }),
        ErrorReason::DeviceUnknown if metadata.has("remember_for_ms") => no_hub(NegativeKind::Unknown),
        ErrorReason::DeviceUnassigned => no_hub(NegativeKind::Unassigned),
        ErrorReason::DeviceEnrolling => no_hub(NegativeKind::Enrolling),
        ErrorReason::DeviceDisabled => no_hub(NegativeKind::Disabled),
        ErrorReason::DeviceFailed => no_hub(NegativeKind::Failed),
        ErrorReason::DeviceMissing => no_hub(NegativeKind::Missing),
        ErrorReason::WriteOutcomeUnknown => Some(ApiError::OutcomeUnknown {
            request_id: metadata.get("request_id"),
            cause: described().get("cause")?,
            timed_out: status.code() == Code::DeadlineExceeded,
        }),
        ErrorReason::DirectoryWentBack
        | ErrorReason::Unauthenticated
        | ErrorReason::PermissionDenied
        | ErrorReason::TlsRequired
        | ErrorReason::IssuerUnavailable
        | ErrorReason::HistoryTrimmed
        | ErrorReason::FeatureLevelTooLow
        | ErrorReason::NoHubs
        | ErrorReason::RiskNotAccepted => {
            let prefix = format!("{}: ", reason_text(reason));
            let message = status.message().strip_prefix(&prefix).unwrap_or(status.message());
            (status.code() != Code::Ok).then(|| ApiError::with_reason(status.code(), reason, message))
        }
        _ => match rejection::read(reason, metadata) {
            Some(rejection) => Some(ApiError::Rejected(rejection)),
            None => read_row(reason, &described()),
        },
    }
}

fn read_item(n: usize, metadata: &ErrorMetadata) -> Option<ItemRejection> {
    let mut metadata = metadata.clone();
    metadata.select_item(n);
    let reason = parse_reason(metadata.text("reason")?)?;
    Some(ItemRejection { index: metadata.get("index")?, rejection: rejection::read(reason, &metadata)? })
}
