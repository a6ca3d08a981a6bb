//! Maps the core's [`Rejection`] to a gRPC code, a reason and metadata, and back.

use berth_core::{ItemRejection, ObjectKind, Rejection};
use tonic::Code;

use super::metadata::ErrorMetadata;
use super::table::{Field, error_table};
use crate::v1::ErrorReason;

error_table! {
    Rejection except Unknown | Batch;

    // Devices
    NotFound, DeviceUnknown: DeviceUnknown { device }
    AlreadyExists, DeviceExists: DeviceExists { device, actual }
    Aborted, EpochMismatch: EpochMismatch { device, expected, actual }
    FailedPrecondition, HubNotAccepting: Closed { hub, kind, name, state }
    ResourceExhausted, CapacityExhausted: Full { kind, name, asked, used, reserved, hard }
    InvalidArgument, HubRequired: HubRequired { device }
    InvalidArgument, ScopeRequired: ScopeRequired { device }
    FailedPrecondition, Duplicate: ScopeConflict { device, held, asked }
    AlreadyExists, RegistrationTaken: RegistrationTaken { registration, scope, holder }
    ResourceExhausted, TooManyTwins: TooManyTwins { device, max }
    InvalidArgument, DuplicateInBatch: DuplicateInBatch { device, first }
    InvalidArgument, BatchSize: BatchSize { count, max }
    ResourceExhausted, LabelSetsExhausted: LabelSetsFull { key, values }

    // Topology
    AlreadyExists, ObjectExists: Exists { kind, name }
    Aborted, RevisionMismatch: EtagMismatch { kind, name, expected, actual }
    InvalidArgument, ObjectInvalid: Invalid { kind, name, problem }
    FailedPrecondition, InUse: InUse { kind, name, devices, reserved, hubs, routes, scopes, migrations }
    ResourceExhausted, NumbersExhausted: NumbersExhausted { kind }

    // Request IDs
    InvalidArgument, RequestIdReused: RequestIdReused { request_id }
    FailedPrecondition, RequestIdExpired: RequestIdExpired { request_id, made as "made_ms", kept_since as "kept_since_ms" }
    InvalidArgument, RequestIdAhead: RequestIdAhead { request_id, made as "made_ms", now as "now_ms" }

    // Migrations
    FailedPrecondition, MigrationWrongPhase: WrongPhase { migration, phase, verb, advice }
    InvalidArgument, MigrationInvalid: BadMigration { name, problem }
    InvalidArgument, TargetIsSource: TargetIsSource { place }
    FailedPrecondition, DeviceInMigration: InMigration { device, migration }
    // The caller read the hub at an older revision, so this is a conflict like an epoch mismatch.
    Aborted, DeviceNotOnSource: NotOnSource { device, expected, actual }
    FailedPrecondition, DeviceNotSelected: NotSelected { device, migration }
    Aborted, MigrationOutOfTurn: OutOfTurn { migration, what, asked, next }
    NotFound, WaveUnknown: WaveUnknown { migration, wave, waves }
    FailedPrecondition, PopulationEmpty: PopulationEmpty { migration }
    FailedPrecondition, NoLever: NoLever { migration, members }
    FailedPrecondition, MembersNotSettled: Stragglers { migration, stragglers, max }
    FailedPrecondition, MembersNotReturned: NotReturned { migration, chunk, members }
    FailedPrecondition, TrafficPending: TrafficPending { migration, verb, pending, advice }
    // The key `kind` is reserved for object kinds.
    ResourceExhausted, TooManyMigrations: TooManyMigrations { count, kind as "which", max, advice }
}

pub(super) fn classify(rejection: &Rejection) -> (Code, ErrorReason) {
    match rejection {
        Rejection::Unknown { kind, .. } => (Code::NotFound, unknown_reason(*kind)),
        Rejection::Batch { items } => classify_batch(items),
        _ => classify_row(rejection),
    }
}

/// A batch takes the code of its first rejected item.
pub(super) fn classify_batch(items: &[ItemRejection]) -> (Code, ErrorReason) {
    let code = items.first().map_or(Code::FailedPrecondition, |item| classify(&item.rejection).0);
    (code, ErrorReason::BatchRefused)
}

fn unknown_reason(kind: ObjectKind) -> ErrorReason {
    match kind {
        ObjectKind::Stamp => ErrorReason::StampUnknown,
        ObjectKind::Hub => ErrorReason::HubUnknown,
        ObjectKind::Scope => ErrorReason::ScopeUnknown,
        ObjectKind::Route => ErrorReason::RouteUnknown,
        ObjectKind::Device => ErrorReason::DeviceUnknown,
        ObjectKind::Migration => ErrorReason::MigrationUnknown,
    }
}

pub(super) fn write(rejection: &Rejection, metadata: &mut ErrorMetadata) {
    write_row(rejection, metadata);
    match rejection {
        Rejection::DeviceExists { .. } => metadata.set("expected", "absent"),
        Rejection::Unknown { kind: ObjectKind::Device, name } => metadata.set("device", name),
        Rejection::Unknown { kind, name } => {
            metadata.set("kind", kind);
            metadata.set("name", name);
        }
        Rejection::Batch { items } => metadata.set("refused", items.len()),
        _ => {}
    }
}

/// Returns `None` if `reason` is not a rejection, or if a required key is missing or malformed.
pub(super) fn read(reason: ErrorReason, metadata: &ErrorMetadata) -> Option<Rejection> {
    match reason {
        ErrorReason::StampUnknown
        | ErrorReason::HubUnknown
        | ErrorReason::ScopeUnknown
        | ErrorReason::RouteUnknown
        | ErrorReason::MigrationUnknown => {
            Some(Rejection::Unknown { kind: metadata.get("kind")?, name: metadata.get("name")? })
        }
        // Versions without migrations omit this key.
        ErrorReason::InUse => read_row(reason, &metadata.with_defaults(&["migrations"], "0")),
        _ => read_row(reason, metadata),
    }
}
