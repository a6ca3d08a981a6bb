//! Maps the core's [`Rejection`] to a gRPC code, a reason and metadata, and back.

use berth_core::{ChunkNo, Epoch, HubName, MigrationNo, ObjectKind, Rejection, Revision, Timestamp, WaveNo};
use tonic::Code;

use super::metadata::ErrorMetadata;
use crate::v1::ErrorReason;

pub(super) fn classify(rejection: &Rejection) -> (Code, ErrorReason) {
    match rejection {
        Rejection::DeviceUnknown { .. } => (Code::NotFound, ErrorReason::DeviceUnknown),
        Rejection::DeviceExists { .. } => (Code::AlreadyExists, ErrorReason::DeviceExists),
        Rejection::EpochMismatch { .. } => (Code::Aborted, ErrorReason::EpochMismatch),
        Rejection::Unknown { kind, .. } => (Code::NotFound, unknown_reason(*kind)),
        Rejection::Exists { .. } => (Code::AlreadyExists, ErrorReason::ObjectExists),
        Rejection::EtagMismatch { .. } => (Code::Aborted, ErrorReason::RevisionMismatch),
        Rejection::Closed { .. } => (Code::FailedPrecondition, ErrorReason::HubNotAccepting),
        Rejection::Full { .. } => (Code::ResourceExhausted, ErrorReason::CapacityExhausted),
        Rejection::HubRequired { .. } => (Code::InvalidArgument, ErrorReason::HubRequired),
        Rejection::ScopeRequired { .. } => (Code::InvalidArgument, ErrorReason::ScopeRequired),
        Rejection::ScopeConflict { .. } => (Code::FailedPrecondition, ErrorReason::Duplicate),
        Rejection::RegistrationTaken { .. } => (Code::AlreadyExists, ErrorReason::RegistrationTaken),
        Rejection::DuplicateInBatch { .. } => (Code::InvalidArgument, ErrorReason::DuplicateInBatch),
        // A batch takes the code of its first item. It is sent as `ApiError::BatchRefused`.
        Rejection::Batch { items } => match items.first() {
            Some(item) => (classify(&item.rejection).0, ErrorReason::BatchRefused),
            None => (Code::FailedPrecondition, ErrorReason::BatchRefused),
        },
        Rejection::BatchSize { .. } => (Code::InvalidArgument, ErrorReason::BatchSize),
        Rejection::LabelSetsFull { .. } => (Code::ResourceExhausted, ErrorReason::LabelSetsExhausted),
        Rejection::Invalid { .. } => (Code::InvalidArgument, ErrorReason::ObjectInvalid),
        Rejection::TooManyTwins { .. } => (Code::ResourceExhausted, ErrorReason::TooManyTwins),
        Rejection::InUse { .. } => (Code::FailedPrecondition, ErrorReason::InUse),
        Rejection::NumbersExhausted { .. } => (Code::ResourceExhausted, ErrorReason::NumbersExhausted),
        Rejection::RequestIdReused { .. } => (Code::InvalidArgument, ErrorReason::RequestIdReused),
        Rejection::RequestIdExpired { .. } => (Code::FailedPrecondition, ErrorReason::RequestIdExpired),
        Rejection::RequestIdAhead { .. } => (Code::InvalidArgument, ErrorReason::RequestIdAhead),
        Rejection::WrongPhase { .. } => (Code::FailedPrecondition, ErrorReason::MigrationWrongPhase),
        Rejection::BadMigration { .. } => (Code::InvalidArgument, ErrorReason::MigrationInvalid),
        Rejection::TargetIsSource { .. } => (Code::InvalidArgument, ErrorReason::TargetIsSource),
        Rejection::InMigration { .. } => (Code::FailedPrecondition, ErrorReason::DeviceInMigration),
        // The caller read the hub at an older revision, so this is a conflict like an epoch mismatch.
        Rejection::NotOnSource { .. } => (Code::Aborted, ErrorReason::DeviceNotOnSource),
        Rejection::NotSelected { .. } => (Code::FailedPrecondition, ErrorReason::DeviceNotSelected),
        Rejection::OutOfTurn { .. } => (Code::Aborted, ErrorReason::MigrationOutOfTurn),
        Rejection::WaveUnknown { .. } => (Code::NotFound, ErrorReason::WaveUnknown),
        Rejection::PopulationEmpty { .. } => (Code::FailedPrecondition, ErrorReason::PopulationEmpty),
        Rejection::NoLever { .. } => (Code::FailedPrecondition, ErrorReason::NoLever),
        Rejection::Stragglers { .. } => (Code::FailedPrecondition, ErrorReason::MembersNotSettled),
        Rejection::NotReturned { .. } => (Code::FailedPrecondition, ErrorReason::MembersNotReturned),
        Rejection::TrafficPending { .. } => (Code::FailedPrecondition, ErrorReason::TrafficPending),
        Rejection::TooManyMigrations { .. } => (Code::ResourceExhausted, ErrorReason::TooManyMigrations),
    }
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

pub(super) fn add_metadata(rejection: &Rejection, metadata: ErrorMetadata) -> ErrorMetadata {
    match rejection {
        Rejection::DeviceUnknown { device }
        | Rejection::HubRequired { device }
        | Rejection::ScopeRequired { device } => metadata.set("device", device),
        Rejection::DeviceExists { device, actual } => {
            metadata.set("device", device).set("expected", "absent").set("actual", actual)
        }
        Rejection::EpochMismatch { device, expected, actual } => {
            metadata.set("device", device).set("expected", expected).set("actual", actual)
        }
        Rejection::Unknown { kind: ObjectKind::Device, name } => metadata.set("device", name),
        Rejection::Unknown { kind, name } | Rejection::Exists { kind, name } => {
            metadata.set("kind", kind).set("name", name)
        }
        Rejection::EtagMismatch { kind, name, expected, actual } => {
            metadata.set("kind", kind).set("name", name).set("expected", expected).set("actual", actual)
        }
        Rejection::Closed { hub, kind, name, state } => {
            metadata.set("hub", hub).set("kind", kind).set("name", name).set("state", state)
        }
        Rejection::Full { kind, name, asked, used, reserved, hard } => metadata
            .set("kind", kind)
            .set("name", name)
            .set("asked", asked)
            .set("used", used)
            .set("reserved", reserved)
            .set("hard", hard),
        Rejection::ScopeConflict { device, held, asked } => {
            metadata.set("device", device).set("held", held).set("asked", asked)
        }
        Rejection::RegistrationTaken { registration, scope, holder } => {
            metadata.set("registration", registration).set("scope", scope).set("holder", holder)
        }
        Rejection::TooManyTwins { device, max } => metadata.set("device", device).set("max", max),
        Rejection::DuplicateInBatch { device, first } => metadata.set("device", device).set("first", first),
        Rejection::Batch { items } => metadata.set("refused", items.len()),
        Rejection::BatchSize { count, max } => metadata.set("count", count).set("max", max),
        Rejection::LabelSetsFull { key, values } => metadata.set("key", key).set("values", values),
        Rejection::Invalid { kind, name, problem } => {
            metadata.set("kind", kind).set("name", name).set("problem", problem)
        }
        Rejection::InUse { kind, name, devices, reserved, hubs, routes, scopes, migrations } => metadata
            .set("kind", kind)
            .set("name", name)
            .set("devices", devices)
            .set("reserved", reserved)
            .set("hubs", hubs)
            .set("routes", routes)
            .set("scopes", scopes)
            .set("migrations", migrations),
        Rejection::NumbersExhausted { kind } => metadata.set("kind", kind),
        Rejection::RequestIdReused { request_id } => metadata.set("request_id", request_id),
        Rejection::RequestIdExpired { request_id, made, kept_since } => {
            metadata.set("request_id", request_id).set("made_ms", made).set("kept_since_ms", kept_since)
        }
        Rejection::RequestIdAhead { request_id, made, now } => {
            metadata.set("request_id", request_id).set("made_ms", made).set("now_ms", now)
        }
        Rejection::WrongPhase { migration, phase, verb, advice } => {
            metadata.set("migration", migration).set("phase", phase).set("verb", verb).set("advice", advice)
        }
        Rejection::BadMigration { name, problem } => metadata.set("name", name).set("problem", problem),
        Rejection::TargetIsSource { place } => metadata.set("place", place),
        Rejection::InMigration { device, migration } | Rejection::NotSelected { device, migration } => {
            metadata.set("device", device).set("migration", migration)
        }
        Rejection::NotOnSource { device, expected, actual } => {
            metadata.set("device", device).set("expected", expected).set_some("actual", actual.as_ref())
        }
        Rejection::OutOfTurn { migration, what, asked, next } => {
            metadata.set("migration", migration).set("what", what).set("asked", asked).set("next", next)
        }
        Rejection::WaveUnknown { migration, wave, waves } => {
            metadata.set("migration", migration).set("wave", wave).set("waves", waves)
        }
        Rejection::PopulationEmpty { migration } => metadata.set("migration", migration),
        Rejection::NoLever { migration, members } => {
            metadata.set("migration", migration).set("members", members)
        }
        Rejection::Stragglers { migration, stragglers, max } => {
            metadata.set("migration", migration).set("stragglers", stragglers).set("max", max)
        }
        Rejection::NotReturned { migration, chunk, members } => {
            metadata.set("migration", migration).set("chunk", chunk).set("members", members)
        }
        Rejection::TrafficPending { migration, verb, pending, advice } => metadata
            .set("migration", migration)
            .set("verb", verb)
            .set("pending", pending)
            .set("advice", advice),
        // The key is `which`, because `kind` is reserved for object kinds.
        Rejection::TooManyMigrations { count, kind, max, advice } => {
            metadata.set("count", count).set("which", kind).set("max", max).set("advice", advice)
        }
    }
}

/// Returns `None` if `reason` is not a rejection, or if a required key is missing or malformed.
pub(super) fn from_metadata(reason: ErrorReason, metadata: &ErrorMetadata) -> Option<Rejection> {
    let device = || metadata.text("device");
    let name = || metadata.text("name");
    let kind = || metadata.kind("kind");
    let migration = || metadata.parsed("migration").map(MigrationNo);
    Some(match reason {
        ErrorReason::DeviceUnknown => Rejection::DeviceUnknown { device: device()? },
        ErrorReason::DeviceExists => {
            Rejection::DeviceExists { device: device()?, actual: Epoch(metadata.number("actual")?) }
        }
        ErrorReason::EpochMismatch => Rejection::EpochMismatch {
            device: device()?,
            expected: Epoch(metadata.number("expected")?),
            actual: Epoch(metadata.number("actual")?),
        },
        ErrorReason::StampUnknown
        | ErrorReason::HubUnknown
        | ErrorReason::ScopeUnknown
        | ErrorReason::RouteUnknown
        | ErrorReason::MigrationUnknown => Rejection::Unknown { kind: kind()?, name: name()? },
        ErrorReason::ObjectExists => Rejection::Exists { kind: kind()?, name: name()? },
        ErrorReason::RevisionMismatch => Rejection::EtagMismatch {
            kind: kind()?,
            name: name()?,
            expected: Revision(metadata.number("expected")?),
            actual: Revision(metadata.number("actual")?),
        },
        ErrorReason::HubNotAccepting => Rejection::Closed {
            hub: HubName::parse(&metadata.text("hub")?).ok()?,
            kind: kind()?,
            name: name()?,
            state: metadata.state("state")?,
        },
        ErrorReason::CapacityExhausted => Rejection::Full {
            kind: kind()?,
            name: name()?,
            asked: metadata.number("asked")?,
            used: metadata.number("used")?,
            reserved: metadata.number("reserved")?,
            hard: metadata.number("hard")?,
        },
        ErrorReason::HubRequired => Rejection::HubRequired { device: device()? },
        ErrorReason::ScopeRequired => Rejection::ScopeRequired { device: device()? },
        ErrorReason::Duplicate => Rejection::ScopeConflict {
            device: device()?,
            held: metadata.text("held")?,
            asked: metadata.text("asked")?,
        },
        ErrorReason::RegistrationTaken => Rejection::RegistrationTaken {
            registration: metadata.text("registration")?,
            scope: metadata.text("scope")?,
            holder: metadata.text("holder")?,
        },
        ErrorReason::TooManyTwins => {
            Rejection::TooManyTwins { device: device()?, max: metadata.number("max")? }
        }
        ErrorReason::DuplicateInBatch => {
            Rejection::DuplicateInBatch { device: device()?, first: metadata.parsed("first")? }
        }
        ErrorReason::BatchSize => {
            Rejection::BatchSize { count: metadata.number("count")?, max: metadata.number("max")? }
        }
        ErrorReason::LabelSetsExhausted => {
            Rejection::LabelSetsFull { key: metadata.text("key")?, values: metadata.number("values")? }
        }
        ErrorReason::ObjectInvalid => {
            Rejection::Invalid { kind: kind()?, name: name()?, problem: metadata.text("problem")? }
        }
        ErrorReason::InUse => Rejection::InUse {
            kind: kind()?,
            name: name()?,
            devices: metadata.number("devices")?,
            reserved: metadata.number("reserved")?,
            hubs: metadata.number("hubs")?,
            routes: metadata.number("routes")?,
            scopes: metadata.number("scopes")?,
            // Versions without migrations omit this key.
            migrations: metadata.number("migrations").unwrap_or(0),
        },
        ErrorReason::NumbersExhausted => Rejection::NumbersExhausted { kind: kind()? },
        ErrorReason::RequestIdReused => {
            Rejection::RequestIdReused { request_id: metadata.text("request_id")? }
        }
        ErrorReason::RequestIdExpired => Rejection::RequestIdExpired {
            request_id: metadata.text("request_id")?,
            made: Timestamp(metadata.number("made_ms")?),
            kept_since: Timestamp(metadata.number("kept_since_ms")?),
        },
        ErrorReason::RequestIdAhead => Rejection::RequestIdAhead {
            request_id: metadata.text("request_id")?,
            made: Timestamp(metadata.number("made_ms")?),
            now: Timestamp(metadata.number("now_ms")?),
        },
        ErrorReason::MigrationWrongPhase => Rejection::WrongPhase {
            migration: migration()?,
            phase: metadata.phase("phase")?,
            verb: metadata.text("verb")?,
            advice: metadata.text("advice")?,
        },
        ErrorReason::MigrationInvalid => {
            Rejection::BadMigration { name: name()?, problem: metadata.text("problem")? }
        }
        ErrorReason::TargetIsSource => Rejection::TargetIsSource { place: metadata.text("place")? },
        ErrorReason::DeviceInMigration => {
            Rejection::InMigration { device: device()?, migration: migration()? }
        }
        ErrorReason::DeviceNotOnSource => Rejection::NotOnSource {
            device: device()?,
            expected: metadata.text("expected")?,
            actual: metadata.text("actual"),
        },
        ErrorReason::DeviceNotSelected => {
            Rejection::NotSelected { device: device()?, migration: migration()? }
        }
        ErrorReason::MigrationOutOfTurn => Rejection::OutOfTurn {
            migration: migration()?,
            what: metadata.text("what")?,
            asked: metadata.parsed("asked")?,
            next: metadata.parsed("next")?,
        },
        ErrorReason::WaveUnknown => Rejection::WaveUnknown {
            migration: migration()?,
            wave: WaveNo(metadata.parsed("wave")?),
            waves: metadata.parsed("waves")?,
        },
        ErrorReason::PopulationEmpty => Rejection::PopulationEmpty { migration: migration()? },
        ErrorReason::NoLever => {
            Rejection::NoLever { migration: migration()?, members: metadata.number("members")? }
        }
        ErrorReason::MembersNotSettled => Rejection::Stragglers {
            migration: migration()?,
            stragglers: metadata.number("stragglers")?,
            max: metadata.number("max")?,
        },
        ErrorReason::MembersNotReturned => Rejection::NotReturned {
            migration: migration()?,
            chunk: ChunkNo(metadata.parsed("chunk")?),
            members: metadata.number("members")?,
        },
        ErrorReason::TrafficPending => Rejection::TrafficPending {
            migration: migration()?,
            verb: metadata.text("verb")?,
            pending: metadata.text("pending")?,
            advice: metadata.text("advice")?,
        },
        ErrorReason::TooManyMigrations => Rejection::TooManyMigrations {
            count: metadata.number("count")?,
            kind: metadata.text("which")?,
            max: metadata.number("max")?,
            advice: metadata.text("advice")?,
        },
        _ => return None,
    })
}
