use std::assert_matches;
use std::time::Duration;

use berth_core::migration::Phase;
use berth_core::{
    ChunkNo, Epoch, HubName, ItemRejection, MigrationNo, ObjectKind, PlaceState, Rejection, Revision,
    Timestamp, WaveNo,
};
use berth_proto::error::*;
use berth_proto::token::ReadToken;
use berth_proto::v1::{DriftClass, ItemError, NegativeKind};
use tonic::{Code, Status};
use tonic_types::StatusExt;

fn text(text: &str) -> String {
    text.to_owned()
}

fn rejections() -> Vec<Rejection> {
    vec![
        Rejection::DeviceUnknown { device: text("d-1") },
        Rejection::DeviceExists { device: text("d-1"), actual: Epoch(7) },
        Rejection::EpochMismatch { device: text("d-1"), expected: Epoch(6), actual: Epoch(7) },
        Rejection::Unknown { kind: ObjectKind::Stamp, name: text("s") },
        Rejection::Unknown { kind: ObjectKind::Hub, name: text("h.example") },
        Rejection::Unknown { kind: ObjectKind::Scope, name: text("0ne1") },
        Rejection::Unknown { kind: ObjectKind::Route, name: text("app.example") },
        Rejection::Exists { kind: ObjectKind::Hub, name: text("h.example") },
        Rejection::EtagMismatch {
            kind: ObjectKind::Stamp,
            name: text("s"),
            expected: Revision(3),
            actual: Revision(4),
        },
        Rejection::Closed {
            hub: HubName::parse("h.example").unwrap(),
            kind: ObjectKind::Stamp,
            name: text("s"),
            state: PlaceState::Draining,
        },
        Rejection::Full { kind: ObjectKind::Hub, name: text("h"), asked: 3, used: 9, reserved: 1, hard: 10 },
        Rejection::HubRequired { device: text("d") },
        Rejection::ScopeRequired { device: text("d") },
        Rejection::ScopeConflict { device: text("d"), held: text("0ne1"), asked: text("0ne2") },
        Rejection::RegistrationTaken { registration: text("r"), scope: text("0ne1"), holder: text("d2") },
        Rejection::TooManyTwins { device: text("d"), max: 16 },
        Rejection::DuplicateInBatch { device: text("d"), first: 4 },
        Rejection::BatchSize { count: 10_001, max: 10_000 },
        Rejection::LabelSetsFull { key: text("serial"), values: 65_000 },
        Rejection::Invalid { kind: ObjectKind::Scope, name: text("0ne1"), problem: text("no such hub") },
        Rejection::InUse {
            kind: ObjectKind::Stamp,
            name: text("s"),
            devices: 1,
            reserved: 2,
            hubs: 3,
            routes: 4,
            scopes: 5,
            migrations: 6,
        },
        Rejection::NumbersExhausted { kind: ObjectKind::Scope },
        Rejection::RequestIdReused { request_id: text("0190") },
        Rejection::RequestIdExpired {
            request_id: text("0190"),
            made: Timestamp(5),
            kept_since: Timestamp(6),
        },
        Rejection::RequestIdAhead { request_id: text("0190"), made: Timestamp(60_000), now: Timestamp(6) },
        Rejection::Unknown { kind: ObjectKind::Migration, name: text("17") },
        Rejection::EtagMismatch {
            kind: ObjectKind::Migration,
            name: text("17"),
            expected: Revision(3),
            actual: Revision(4),
        },
        Rejection::NumbersExhausted { kind: ObjectKind::Migration },
        Rejection::WrongPhase {
            migration: MigrationNo(17),
            phase: Phase::RollingBack,
            verb: text("started"),
            advice: text("it can only be started once"),
        },
        Rejection::BadMigration { name: text("blue to green"), problem: text("0 waves") },
        Rejection::TargetIsSource { place: text("h.example") },
        Rejection::InMigration { device: text("d"), migration: MigrationNo(17) },
        Rejection::NotOnSource { device: text("d"), expected: text("a.example"), actual: None },
        Rejection::NotOnSource {
            device: text("d"),
            expected: text("a.example"),
            actual: Some(text("b.example")),
        },
        Rejection::NotSelected { device: text("d"), migration: MigrationNo(17) },
        Rejection::OutOfTurn { migration: MigrationNo(17), what: text("chunk"), asked: 3, next: 2 },
        Rejection::WaveUnknown { migration: MigrationNo(17), wave: WaveNo(3), waves: 3 },
        Rejection::PopulationEmpty { migration: MigrationNo(17) },
        Rejection::NoLever { migration: MigrationNo(17), members: 12 },
        Rejection::Stragglers { migration: MigrationNo(17), stragglers: 9, max: 0 },
        Rejection::NotReturned { migration: MigrationNo(17), chunk: ChunkNo(2), members: 5 },
        Rejection::TrafficPending {
            migration: MigrationNo(17),
            verb: text("completed"),
            pending: text("endpoint `green` is not updated yet"),
            advice: text("wait"),
        },
        Rejection::TooManyMigrations {
            count: 256,
            kind: text("open"),
            max: 256,
            advice: text("end some first"),
        },
    ]
}

#[test]
fn every_phase_round_trips_in_rejection() {
    for phase in Phase::ALL {
        let error = ApiError::Rejected(Rejection::WrongPhase {
            migration: MigrationNo(1),
            phase: *phase,
            verb: text("paused"),
            advice: text("wait"),
        });
        assert_eq!(ApiError::from(Status::from(error.clone())), error);
    }
}

#[test]
fn migration_rejection_identifies_migration() {
    let status = Status::from(ApiError::Rejected(Rejection::PopulationEmpty { migration: MigrationNo(17) }));
    let details = status.get_error_details();
    assert_eq!(details.precondition_failure().unwrap().violations[0].subject, "17");
    let wave = Rejection::WaveUnknown { migration: MigrationNo(17), wave: WaveNo(3), waves: 3 };
    let status = Status::from(ApiError::Rejected(wave));
    let details = status.get_error_details();
    let resource = details.resource_info().unwrap();
    assert_eq!(
        (resource.resource_type.as_str(), resource.resource_name.as_str()),
        ("berth.dev/migration", "17")
    );
}

fn errors() -> Vec<ApiError> {
    let hint = LeaderHint { node_id: 2, name: text("b"), address: text("127.0.0.1:7002") };
    let no_hub = |kind, epoch| ApiError::NoHub {
        device: text("d"),
        kind,
        epoch,
        remember_for: Duration::from_millis(1_500),
    };
    let mut errors = vec![
        ApiError::Invalid(vec![
            FieldViolation { field: text("items[3].device_id"), problem: text("is empty") },
            FieldViolation { field: text("page_size"), problem: text("10001; at most 10000") },
        ]),
        ApiError::BatchRefused {
            refused: 25,
            items: rejections()
                .into_iter()
                .take(REPORTED_ITEMS_MAX)
                .enumerate()
                .map(|(n, rejection)| ItemRejection { index: n as u32 * 3, rejection })
                .collect(),
        },
        no_hub(NegativeKind::Unknown, 0),
        no_hub(NegativeKind::Unassigned, 3),
        no_hub(NegativeKind::Enrolling, 4),
        no_hub(NegativeKind::Disabled, 5),
        no_hub(NegativeKind::Failed, 6),
        no_hub(NegativeKind::Missing, 7),
        ApiError::Unverified {
            device: text("d"),
            problem: text("unreachable"),
            retry_after: Duration::from_millis(1_200),
            is_held: false,
        },
        ApiError::Unverified {
            device: text("d"),
            problem: text("`h.example` could lose the write"),
            retry_after: Duration::from_millis(1_200),
            is_held: true,
        },
        ApiError::NotAdopted {
            device: text("d"),
            hub: text("h.example"),
            drift: DriftClass::HubNotLinked,
            remember_for: Duration::from_secs(30),
        },
        ApiError::BudgetSpent {
            place: text("0ne1"),
            per_minute: 120,
            retry_after: Duration::from_millis(500),
        },
        ApiError::RegistrationUnknown { registration: text("r"), scope: None },
        ApiError::RegistrationUnknown { registration: text("r"), scope: Some(text("0ne1")) },
        ApiError::RegistrationAmbiguous { registration: text("r"), scopes: vec![text("0ne1"), text("0ne2")] },
        ApiError::DriftUnknown { device: text("d") },
        ApiError::DriftStands { device: text("d"), problem: text("Azure names no hub") },
        ApiError::SweepRunning,
        ApiError::StalePlan { planned_at: 300 },
        ApiError::NodeUnknown { node_id: 9 },
        ApiError::MembershipRefused { problem: text("node 4 is 120 entries behind; wait for it") },
        ApiError::NotLeader { leader: None },
        ApiError::NotLeader { leader: Some(hint) },
        ApiError::NoQuorum { cause: text("1 of 3 voters answered") },
        ApiError::ReplicaBehind { asked: text("revision 9"), actual: text("revision 8") },
        ApiError::NotServing { state: text("starting: no read barrier passed yet") },
        ApiError::Overloaded {
            what: text("proposals in flight"),
            limit: 8_192,
            retry_after: Duration::from_millis(20),
        },
        ApiError::DiskFull { free_bytes: 10, needed_bytes: 20 },
        ApiError::OutcomeUnknown { request_id: None, cause: text("leadership was lost"), timed_out: false },
        ApiError::OutcomeUnknown {
            request_id: Some(text("0190")),
            cause: text("5 s passed"),
            timed_out: true,
        },
        ApiError::DeadlineExceeded { waiting_for: text("waiting for the read index") },
        ApiError::WrongCluster { asked: text("a"), actual: text("b") },
        ApiError::TokenBeforeRestore { asked: 0, actual: 1 },
        ApiError::SnapshotExpired { revision: 77 },
        ApiError::SnapshotElsewhere { node_id: 3 },
        ApiError::Internal { correlation_id: text("c0ffee") },
        ApiError::DataLoss { correlation_id: text("c0ffee") },
        ApiError::Foreign { code: Code::Unimplemented, message: text("no such method") },
    ];
    errors.extend(rejections().into_iter().map(ApiError::Rejected));
    errors
}

#[test]
fn every_error_round_trips_through_status() {
    for error in errors() {
        let status = Status::from(error.clone());
        let decoded = ApiError::from(&status);
        match (&error, &decoded) {
            (ApiError::Foreign { code, .. }, ApiError::Foreign { code: decoded_code, .. }) => {
                assert_eq!(code, decoded_code)
            }
            _ => assert_eq!(decoded, error),
        }
        assert_eq!(Status::from(decoded).code(), status.code(), "{error:?}");
    }
}

#[test]
fn status_carries_read_token() {
    let token = ReadToken { cluster: uuid::Uuid::from_u128(7), restore_epoch: 1, revision: Revision(9) };
    for error in errors() {
        let status = error.clone().into_status(Some(token));
        let item = ItemError::from(status.clone());
        if matches!(error, ApiError::Foreign { .. }) {
            assert_eq!(token_from_details(status.details()), None);
            continue;
        }
        assert_eq!(token_from_details(status.details()), Some(token));
        assert_eq!((token_from_details(&item.details), ApiError::from(item)), (Some(token), error.clone()));
        assert_eq!(ApiError::from(&status), error);
        assert_eq!(token_from_details(Status::from(error).details()), None);
    }
}

#[test]
fn every_error_round_trips_through_item_error() {
    for error in errors() {
        if !matches!(error, ApiError::Foreign { .. }) {
            assert_eq!(ApiError::from(ItemError::from(error.clone())), error);
            let status = Status::from(error.clone());
            assert_eq!(from_status_bytes(status.details()), Some(error));
        }
    }
}

#[test]
fn every_error_has_reason_and_standard_details() {
    for error in errors() {
        if matches!(error, ApiError::Foreign { .. }) {
            continue;
        }
        let status = Status::from(error.clone());
        let details = status.get_error_details();
        let info = details.error_info().unwrap();
        assert_eq!(info.domain, ERROR_DOMAIN);
        assert!(!info.reason.is_empty() && !info.reason.starts_with("ERROR_REASON"), "{error:?}");
        assert!(!info.reason.contains("UNSPECIFIED"), "{error:?}");
        match status.code() {
            Code::InvalidArgument if !matches!(error, ApiError::BatchRefused { .. }) => {
                assert!(details.has_bad_request_violations(), "{error:?}");
            }
            Code::NotFound | Code::AlreadyExists => assert!(details.resource_info().is_some(), "{error:?}"),
            Code::FailedPrecondition => assert!(details.has_precondition_failure_violations(), "{error:?}"),
            Code::ResourceExhausted => assert!(details.has_quota_failure_violations(), "{error:?}"),
            _ => {}
        }
        assert_eq!(details.retry_info().is_some(), error.retry_after().is_some(), "{error:?}");
        // The details grow by a third as Base64 and must still fit in a 16 KiB header list.
        assert!(status.details().len() < 11_000, "{error:?}: {}", status.details().len());
    }
}

#[test]
fn proto_names_the_status_code_of_each_reason() {
    let proto = include_str!("../../../../proto/berth/v1/errors.proto");
    for error in errors() {
        let reason = error.reason();
        if ["UNSPECIFIED", "BATCH_REFUSED"].contains(&reason) {
            continue;
        }
        let (before, _) = proto.split_once(&format!("\n  ERROR_REASON_{reason} =")).unwrap();
        let documented = before.lines().last().unwrap().replace('_', "");
        assert!(documented.contains(&format!("{:?}", error.code()).to_uppercase()), "{reason}: {documented}");
    }
}

#[test]
fn errors_map_to_documented_codes() {
    let code = |error: ApiError| Status::from(error).code();
    assert_eq!(code(ApiError::invalid("page_size", 0)), Code::InvalidArgument);
    assert_eq!(code(Rejection::DeviceUnknown { device: text("d") }.into()), Code::NotFound);
    assert_eq!(
        code(Rejection::EpochMismatch { device: text("d"), expected: Epoch(1), actual: Epoch(2) }.into()),
        Code::Aborted
    );
    assert_eq!(code(ApiError::NotLeader { leader: None }), Code::Unavailable);
    let unknown = |timed_out| ApiError::OutcomeUnknown { request_id: None, cause: text("x"), timed_out };
    assert_eq!(code(unknown(true)), Code::DeadlineExceeded);
    assert_eq!(code(unknown(false)), Code::Unavailable);
}

#[test]
fn rejected_batch_reports_count_and_first_items() {
    let item =
        |index| ItemRejection { index, rejection: Rejection::DeviceUnknown { device: "x".repeat(128) } };
    let error = ApiError::from(Rejection::Batch { items: (0..10_000).map(item).collect() });
    let status = Status::from(error.clone());
    assert_eq!(status.code(), Code::NotFound);
    assert!(status.message().starts_with("10000 of the batch's items are refused, the first at index 0"));
    assert!(status.details().len() < 11_000);
    let ApiError::BatchRefused { refused: 10_000, items } = ApiError::from(status) else {
        panic!("{error:?}")
    };
    assert_eq!(items.len(), REPORTED_ITEMS_MAX);
}

#[test]
fn long_strings_are_truncated_to_fit_header() {
    let long = || "ß".repeat(4_000);
    let item = |index| ItemRejection {
        index,
        rejection: Rejection::RegistrationTaken {
            registration: "r".repeat(128),
            scope: "s".repeat(32),
            holder: "h".repeat(128),
        },
    };
    for error in [
        ApiError::Invalid(vec![FieldViolation { field: long(), problem: long() }; 100]),
        ApiError::from(Rejection::Batch { items: (0..100).map(item).collect() }),
        ApiError::MembershipRefused { problem: long() },
    ] {
        let status = Status::from(error);
        assert!(status.details().len() < 12_000, "{}", status.details().len());
        assert!(status.message().len() < 1_100);
    }
}

#[test]
fn foreign_or_malformed_details_decode_as_foreign() {
    let details = tonic_types::ErrorDetails::with_error_info(
        "DEVICE_UNKNOWN",
        "elsewhere.example",
        [(text("device"), text("d"))],
    );
    let status = Status::with_error_details(Code::NotFound, "gone", details);
    assert_eq!(ApiError::from(status), ApiError::Foreign { code: Code::NotFound, message: text("gone") });
    let garbage = Status::with_details(Code::Internal, "x", bytes::Bytes::from_static(&[0xff; 40]));
    assert_matches!(ApiError::from(garbage), ApiError::Foreign { code: Code::Internal, .. });
}

#[test]
fn missing_metadata_falls_back_to_status_fields() {
    let mut details =
        tonic_types::ErrorDetails::with_error_info("OVERLOADED", ERROR_DOMAIN, [(text("limit"), text("64"))]);
    details.set_retry_info(Some(Duration::from_millis(100)));
    let status = Status::with_error_details(Code::ResourceExhausted, "class lookups is full", details);
    let expected = ApiError::Overloaded {
        what: text("class lookups is full"),
        limit: 64,
        retry_after: Duration::from_millis(100),
    };
    assert_eq!(ApiError::from(status), expected);
}

#[test]
fn simple_error_has_its_reason_in_the_details_and_the_message() {
    use berth_proto::v1::ErrorReason;
    for (code, reason, name) in [
        (Code::FailedPrecondition, ErrorReason::DirectoryWentBack, "DIRECTORY_WENT_BACK"),
        (Code::Unauthenticated, ErrorReason::Unauthenticated, "UNAUTHENTICATED"),
        (Code::PermissionDenied, ErrorReason::PermissionDenied, "PERMISSION_DENIED"),
        (Code::Unauthenticated, ErrorReason::TlsRequired, "TLS_REQUIRED"),
        (Code::Unavailable, ErrorReason::IssuerUnavailable, "ISSUER_UNAVAILABLE"),
        (Code::OutOfRange, ErrorReason::HistoryTrimmed, "HISTORY_TRIMMED"),
        (Code::FailedPrecondition, ErrorReason::FeatureLevelTooLow, "FEATURE_LEVEL_TOO_LOW"),
    ] {
        let error = ApiError::with_reason(code, reason, "a: b");
        let status = Status::from(error.clone());
        let info = status.get_details_error_info().unwrap();
        assert_eq!((info.reason.as_str(), info.metadata.len()), (name, 0));
        assert_eq!((status.code(), status.message()), (code, format!("{name}: a: b").as_str()));
        assert_eq!(ApiError::from(status), error);
    }
}

#[test]
fn message_does_not_decide_the_reason() {
    let error = ApiError::from(Status::unavailable("ISSUER_UNAVAILABLE: from a proxy"));
    assert_eq!(error.reason(), "UNSPECIFIED");
}

#[test]
fn largest_status_fits_the_headers_that_nginx_accepts() {
    let violation =
        berth_proto::error::FieldViolation { field: "f".repeat(300), problem: "é `x` ".repeat(300) };
    let response = ApiError::Invalid(vec![violation; 50]).into_status(None).into_http::<()>();
    let bytes: usize = response.headers().iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
    assert!(bytes < 4_096, "{bytes}");
}
