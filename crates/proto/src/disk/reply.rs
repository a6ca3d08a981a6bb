//! Replies stored to deduplicate retries: a 16-byte payload hash, then the outcome, truncated if necessary.

use berth_core::migration::Phase;
use berth_core::{
    DiffAction, DiffEntry, Epoch, FieldChange, MigrationNo, ObjectKind, Outcome, Reply, Revision, SoftLimit,
};

use super::object::{decode_enum, decode_versioned, encode_versioned};
use super::{ByteReader, CodecError};
use crate::internal::disk_outcome::Kind;
use crate::internal::{
    DiskAssigned, DiskBatchAssigned, DiskDiffEntry, DiskFieldChange, DiskMigrationStepped, DiskOutcome,
    DiskRemoved, DiskSoftLimit, DiskTopologyEdited,
};
use prost::Message;

/// Maximum size of an encoded reply. It is small because about 250,000 replies are stored.
pub const REPLY_BYTES_MAX: usize = 1_024;

const TYPE_NAME: &str = "reply";
const HASH_BYTES: usize = 16;
/// Minimum size of a list entry: its tag and its length.
const ENTRY_BYTES_MIN: usize = 2;

/// Encodes a reply. If it is too large, drops list entries from the end: first field changes, then diff
/// entries, then limits.
pub fn encode_reply(reply: &Reply) -> Vec<u8> {
    let mut disk = disk_outcome(&reply.outcome);
    let bytes_max = REPLY_BYTES_MAX - HASH_BYTES - 1;
    truncate_lists(bytes_max / ENTRY_BYTES_MIN, &mut disk);
    while disk.encoded_len() > bytes_max && drop_last_entry(&mut disk) {}
    [&reply.payload_hash.to_le_bytes()[..], &encode_versioned(&disk)].concat()
}

pub fn decode_reply(bytes: &[u8]) -> Result<Reply, CodecError> {
    let mut reader = ByteReader::new(TYPE_NAME, bytes);
    let payload_hash = u128::from_le_bytes(reader.array()?);
    let outcome = core_outcome(decode_versioned(TYPE_NAME, reader.rest())?)?;
    Ok(Reply { payload_hash, outcome })
}

/// Truncates lists longer than `entries_max`, which can never fit.
///
/// [`drop_last_entry`] would reach the same result, but in quadratic time, because each size check visits
/// every entry.
fn truncate_lists(entries_max: usize, disk: &mut DiskOutcome) {
    let Some(Kind::TopologyEdited(edited)) = &mut disk.kind else { return disk.limits.truncate(entries_max) };
    if disk.limits.len() > entries_max {
        edited.diff.clear();
        disk.limits.truncate(entries_max);
    }
    if edited.diff.len() > entries_max {
        edited.diff.truncate(entries_max);
        edited.diff.iter_mut().for_each(|entry| entry.fields.clear());
    }
}

/// Returns false if there is nothing left to drop.
fn drop_last_entry(disk: &mut DiskOutcome) -> bool {
    if let Some(Kind::TopologyEdited(edited)) = &mut disk.kind {
        if let Some(with_fields) = edited.diff.iter_mut().rev().find(|entry| !entry.fields.is_empty()) {
            with_fields.fields.clear();
            return true;
        }
        if edited.diff.pop().is_some() {
            return true;
        }
    }
    disk.limits.pop().is_some()
}

/// Returns the stored form of an outcome, before truncation.
pub fn disk_outcome(outcome: &Outcome) -> DiskOutcome {
    let (limits, kind) = match outcome {
        Outcome::Assigned { epoch, created, moved, over_soft, .. } => {
            (over_soft, Kind::Assigned(DiskAssigned { epoch: epoch.0, created: *created, moved: *moved }))
        }
        Outcome::BatchAssigned { created, moved, touched, unchanged, over_soft, .. } => (
            over_soft,
            Kind::BatchAssigned(DiskBatchAssigned {
                created: *created,
                moved: *moved,
                touched: *touched,
                unchanged: *unchanged,
            }),
        ),
        Outcome::Removed { epoch, .. } => (&Vec::new(), Kind::Removed(DiskRemoved { epoch: epoch.0 })),
        Outcome::TopologyEdited { diff, over_capacity: over, .. } => {
            (over, Kind::TopologyEdited(DiskTopologyEdited { diff: diff.iter().map(disk_entry).collect() }))
        }
        Outcome::MigrationStepped { migration, phase, members, skipped, over_soft, .. } => (
            over_soft,
            Kind::MigrationStepped(DiskMigrationStepped {
                migration: migration.0,
                phase: u32::from(*phase as u8),
                members: *members,
                passed_over: *skipped,
            }),
        ),
    };
    let limits = limits
        .iter()
        .map(|limit| DiskSoftLimit {
            kind: u32::from(limit.kind as u8),
            name: limit.name.clone(),
            used: limit.used,
            limit: limit.limit,
        })
        .collect();
    DiskOutcome { revision: outcome.revision().0, limits, kind: Some(kind) }
}

fn core_outcome(disk: DiskOutcome) -> Result<Outcome, CodecError> {
    let revision = Revision(disk.revision);
    let limits = disk.limits.into_iter().map(core_limit).collect::<Result<Vec<_>, _>>()?;
    Ok(match disk.kind.ok_or(CodecError::Unknown { type_name: TYPE_NAME, found: 0 })? {
        Kind::Assigned(DiskAssigned { epoch, created, moved }) => {
            Outcome::Assigned { revision, epoch: Epoch(epoch), created, moved, over_soft: limits }
        }
        Kind::BatchAssigned(DiskBatchAssigned { created, moved, touched, unchanged }) => {
            Outcome::BatchAssigned { revision, created, moved, touched, unchanged, over_soft: limits }
        }
        Kind::Removed(DiskRemoved { epoch }) => Outcome::Removed { revision, epoch: Epoch(epoch) },
        Kind::TopologyEdited(edited) => Outcome::TopologyEdited {
            revision,
            diff: edited.diff.into_iter().map(core_entry).collect::<Result<_, _>>()?,
            over_capacity: limits,
        },
        Kind::MigrationStepped(stepped) => Outcome::MigrationStepped {
            revision,
            migration: MigrationNo(stepped.migration),
            phase: decode_enum(TYPE_NAME, stepped.phase, Phase::from_byte)?,
            members: stepped.members,
            skipped: stepped.passed_over,
            over_soft: limits,
        },
    })
}

fn core_limit(disk: DiskSoftLimit) -> Result<SoftLimit, CodecError> {
    let kind = decode_enum(TYPE_NAME, disk.kind, ObjectKind::from_byte)?;
    Ok(SoftLimit { kind, name: disk.name, used: disk.used, limit: disk.limit })
}

fn disk_entry(entry: &DiffEntry) -> DiskDiffEntry {
    let field = |change: &FieldChange| DiskFieldChange {
        field: change.field.clone(),
        before: change.before.clone(),
        after: change.after.clone(),
    };
    DiskDiffEntry {
        kind: u32::from(entry.kind as u8),
        name: entry.name.clone(),
        action: u32::from(entry.action as u8),
        fields: entry.fields.iter().map(field).collect(),
    }
}

fn core_entry(disk: DiskDiffEntry) -> Result<DiffEntry, CodecError> {
    let field = |change: DiskFieldChange| FieldChange {
        field: change.field,
        before: change.before,
        after: change.after,
    };
    Ok(DiffEntry {
        kind: decode_enum(TYPE_NAME, disk.kind, ObjectKind::from_byte)?,
        name: disk.name,
        action: decode_enum(TYPE_NAME, disk.action, DiffAction::from_byte)?,
        fields: disk.fields.into_iter().map(field).collect(),
    })
}
