//! The log encoding of proposals.
//!
//! ```text
//! byte       format = 1
//! byte       kind: 1 assign, 2 batch assign, 3 remove, 4 topology, 5 new migration, 6 migration step,
//!            7 learned registration IDs (feature level 2), 10 clear a scope (feature level 10)
//! byte       bit 0 set: a request ID follows
//! 16 bytes   request ID
//! 1 + n      actor
//! 2 + n      reason
//! rest       the command
//! ```
//! A batch stores each distinct combination of hub, status, labels, scope, origin, evidence and precondition
//! kind once, as a *shape*. An item is a shape index and a device ID, followed by a registration ID and an
//! epoch if the shape requires them. So devices that share a shape cost two bytes each in addition to their
//! IDs. An item from an export ends with its provenance. A single assignment is a batch of one.

use std::collections::BTreeMap;

use berth_core::{
    Assign, BATCH_DEVICES_MAX, Command, DeviceId, Epoch, Evidence, EvidenceSource, HubName, LABELS_MAX,
    Labels, Learn, Origin, Precondition, Proposal, Provenance, RegistrationId, Remove, RequestId, Revision,
    ScopeName, SetMark, Status, Timestamp,
};
use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_128;

use super::migration::{decode_migration_spec, encode_migration_spec};
use super::migration_command::{put_step, take_step};
use super::row::{put_mark, take_mark};
use super::topology_edit::{decode_topology_edit, encode_topology_edit};
use super::{ByteReader, CodecError, or_invalid, put_short_text, put_varint};

pub const ACTOR_BYTES_MAX: usize = 128;
pub const REASON_BYTES_MAX: usize = 256;

const TYPE_NAME: &str = "command";
const FORMAT: u8 = 1;
const KIND_ASSIGN: u8 = 1;
const KIND_BATCH: u8 = 2;
const KIND_REMOVE: u8 = 3;
const KIND_TOPOLOGY: u8 = 4;
const KIND_CREATE_MIGRATION: u8 = 5;
const KIND_MIGRATION: u8 = 6;
const KIND_LEARN: u8 = 7;
const KIND_BATCH_REMOVE: u8 = 8;
const KIND_LEARN_OVERRIDING: u8 = 9;
const KIND_CLEAR_SCOPE: u8 = 10;
const KIND_SET_MARK: u8 = 11;
const KIND_END_MARK: u8 = 12;

const HAS_HUB: u8 = 1;
const HAS_STATUS: u8 = 1 << 1;
const HAS_LABELS: u8 = 1 << 2;
const HAS_SCOPE: u8 = 1 << 3;
const HAS_REGISTRATION: u8 = 1 << 4;
/// Requires feature level 2.
const MERGE_LABELS: u8 = 1 << 7;
/// A flag in the shape's origin byte. Requires feature level 3.
const HAS_PROVENANCE: u8 = 1 << 7;
const CONDITION_SHIFT: u8 = 5;
const CONDITION_NONE: u8 = 0;
const CONDITION_ABSENT: u8 = 1;
const CONDITION_EPOCH: u8 = 2;
/// Requires feature level 5.
const CONDITION_UNCHANGED: u8 = 3;

/// Encodes a proposal without `payload_hash`, which the decoder computes.
///
/// Fails if a batch or chunk has more than [`BATCH_DEVICES_MAX`] devices, or if a string is too long.
pub fn encode_proposal(proposal: &Proposal) -> Result<Bytes, CodecError> {
    let mut out = Vec::with_capacity(128);
    out.push(FORMAT);
    out.push(match &proposal.command {
        Command::Assign(_) => KIND_ASSIGN,
        Command::BatchAssign(_) => KIND_BATCH,
        Command::Remove(_) => KIND_REMOVE,
        Command::BatchRemove(_) => KIND_BATCH_REMOVE,
        Command::Topology(_) => KIND_TOPOLOGY,
        Command::CreateMigration(_) => KIND_CREATE_MIGRATION,
        Command::Migration(_) => KIND_MIGRATION,
        Command::Learn(learn) if learn.overrides => KIND_LEARN_OVERRIDING,
        Command::Learn(_) => KIND_LEARN,
        Command::ClearScope(_) => KIND_CLEAR_SCOPE,
        Command::SetMark(SetMark { mark: Some(_), .. }) => KIND_SET_MARK,
        Command::SetMark(_) => KIND_END_MARK,
    });
    out.push(u8::from(proposal.request_id.is_some()));
    if let Some(id) = &proposal.request_id {
        out.extend_from_slice(id.as_bytes());
    }
    check_length("the actor", &proposal.actor, ACTOR_BYTES_MAX)?;
    check_length("the reason", &proposal.reason, REASON_BYTES_MAX)?;
    put_short_text(&mut out, TYPE_NAME, &proposal.actor)?;
    out.extend_from_slice(&u16::try_from(proposal.reason.len()).unwrap_or_default().to_le_bytes());
    out.extend_from_slice(proposal.reason.as_bytes());
    match &proposal.command {
        Command::Assign(assign) => put_assigns(&mut out, std::slice::from_ref(assign))?,
        Command::BatchAssign(assigns) => put_assigns(&mut out, assigns)?,
        Command::Remove(remove) | Command::ClearScope(remove) => put_remove(&mut out, remove)?,
        Command::BatchRemove(batch) => {
            check_count(batch.len())?;
            put_varint(&mut out, batch.len() as u64);
            batch.iter().try_for_each(|remove| put_remove(&mut out, remove))?;
        }
        Command::Topology(edit) => encode_topology_edit(edit, &mut out),
        Command::CreateMigration(spec) => out.extend_from_slice(&encode_migration_spec(spec)),
        Command::Migration(step) => put_step(&mut out, step)?,
        Command::Learn(learn) => put_learn(&mut out, learn)?,
        Command::SetMark(SetMark { device, epoch, mark }) => {
            put_short_text(&mut out, TYPE_NAME, device.as_str())?;
            put_varint(&mut out, epoch.0);
            mark.map_or(Ok(()), |mark| put_mark(&mut out, mark))?;
        }
    }
    Ok(Bytes::from(out))
}

/// Decodes a proposal and computes its `payload_hash` from the command's bytes.
pub fn decode_proposal(bytes: &[u8]) -> Result<Proposal, CodecError> {
    let mut reader = ByteReader::new(TYPE_NAME, bytes);
    let [format, kind, flags] = reader.array()?;
    if format != FORMAT {
        return Err(CodecError::Unknown { type_name: TYPE_NAME, found: u64::from(format) });
    }
    let request_id = match flags {
        0 => None,
        1 => Some(or_invalid(TYPE_NAME, RequestId::from_bytes(reader.array()?))?),
        _ => return Err(CodecError::Unknown { type_name: TYPE_NAME, found: u64::from(flags) }),
    };
    let actor = reader.short_text()?.to_owned();
    check_length("the actor", &actor, ACTOR_BYTES_MAX)?;
    let reason_length = reader.u16()?;
    let reason = reader.take(usize::from(reason_length))?;
    let reason = or_invalid(TYPE_NAME, std::str::from_utf8(reason))?.to_owned();
    check_length("the reason", &reason, REASON_BYTES_MAX)?;
    // The hash is only needed for deduplication, which requires a request ID.
    let payload_hash = if request_id.is_some() { command_hash(kind, reader.rest()) } else { 0 };
    let command = match kind {
        KIND_ASSIGN => Command::Assign(take_one_assign(&mut reader)?),
        KIND_BATCH => Command::BatchAssign(take_assigns(&mut reader)?),
        KIND_REMOVE => Command::Remove(take_remove(&mut reader)?),
        KIND_BATCH_REMOVE => {
            let count = reader.count(BATCH_DEVICES_MAX)?;
            Command::BatchRemove((0..count).map(|_| take_remove(&mut reader)).collect::<Result<_, _>>()?)
        }
        KIND_TOPOLOGY => {
            let edit = decode_topology_edit(reader.rest())?;
            reader = ByteReader::new(TYPE_NAME, &[]);
            Command::Topology(edit)
        }
        KIND_CREATE_MIGRATION => {
            let spec = decode_migration_spec(reader.rest())?;
            reader = ByteReader::new(TYPE_NAME, &[]);
            Command::CreateMigration(Box::new(spec))
        }
        KIND_MIGRATION => Command::Migration(take_step(&mut reader)?),
        KIND_CLEAR_SCOPE => Command::ClearScope(take_remove(&mut reader)?),
        KIND_SET_MARK | KIND_END_MARK => Command::SetMark(SetMark {
            device: or_invalid(TYPE_NAME, DeviceId::parse(reader.short_text()?))?,
            epoch: Epoch(reader.varint()?),
            mark: (kind == KIND_SET_MARK).then(|| take_mark(&mut reader)).transpose()?,
        }),
        KIND_LEARN => Command::Learn(take_learn(&mut reader)?),
        KIND_LEARN_OVERRIDING => Command::Learn(Learn { overrides: true, ..take_learn(&mut reader)? }),
        _ => return Err(CodecError::Unknown { type_name: TYPE_NAME, found: u64::from(kind) }),
    };
    reader.end()?;
    Ok(Proposal { request_id, payload_hash, actor, reason, command })
}

/// Hashes a command, to distinguish a retry from a different command with the same request ID.
fn command_hash(kind: u8, body: &[u8]) -> u128 {
    xxh3_128(body).wrapping_add(u128::from(kind))
}

fn check_length(field: &str, text: &str, max: usize) -> Result<(), CodecError> {
    if text.len() > max {
        let problem = format!("{field} is {} bytes long; at most {max} are allowed", text.len());
        return Err(CodecError::Invalid { type_name: TYPE_NAME, problem });
    }
    Ok(())
}

/// The fields that items of a batch can share.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Shape<'a> {
    hub: Option<&'a HubName>,
    status: Option<Status>,
    labels: Option<&'a Labels>,
    scope: Option<&'a ScopeName>,
    has_provenance: bool,
    merge_labels: bool,
    has_registration: bool,
    condition: u8,
    origin: Origin,
    evidence: EvidenceSource,
}

impl<'a> Shape<'a> {
    fn from_assign(assign: &'a Assign) -> Self {
        Self {
            hub: assign.hub.as_ref(),
            status: assign.status,
            labels: assign.labels.as_ref(),
            merge_labels: assign.merge_labels,
            scope: assign.scope.as_ref(),
            has_registration: assign.registration.is_some(),
            has_provenance: assign.provenance.is_some(),
            condition: match assign.precondition {
                Precondition::None => CONDITION_NONE,
                Precondition::Absent => CONDITION_ABSENT,
                Precondition::Epoch(_) => CONDITION_EPOCH,
                Precondition::UnchangedSince(_) => CONDITION_UNCHANGED,
            },
            origin: assign.origin,
            evidence: assign.evidence,
        }
    }

    fn put(&self, out: &mut Vec<u8>) -> Result<(), CodecError> {
        let flag = |set: bool, bit: u8| if set { bit } else { 0 };
        out.push(
            flag(self.hub.is_some(), HAS_HUB)
                | flag(self.status.is_some(), HAS_STATUS)
                | flag(self.labels.is_some(), HAS_LABELS)
                | flag(self.merge_labels, MERGE_LABELS)
                | flag(self.scope.is_some(), HAS_SCOPE)
                | flag(self.has_registration, HAS_REGISTRATION)
                | self.condition << CONDITION_SHIFT,
        );
        out.push(self.origin as u8 | flag(self.has_provenance, HAS_PROVENANCE));
        out.push(self.evidence as u8);
        if let Some(hub) = self.hub {
            put_short_text(out, TYPE_NAME, hub.as_str())?;
        }
        if let Some(status) = self.status {
            out.push(status as u8);
        }
        if let Some(labels) = self.labels {
            put_labels(out, labels)?;
        }
        if let Some(scope) = self.scope {
            put_short_text(out, TYPE_NAME, scope.as_str())?;
        }
        Ok(())
    }
}

fn check_count(count: usize) -> Result<(), CodecError> {
    if count > BATCH_DEVICES_MAX {
        let problem = format!("a batch of {count} devices; at most {BATCH_DEVICES_MAX} are allowed");
        return Err(CodecError::Invalid { type_name: TYPE_NAME, problem });
    }
    Ok(())
}

fn put_assigns(out: &mut Vec<u8>, assigns: &[Assign]) -> Result<(), CodecError> {
    check_count(assigns.len())?;
    let mut shapes: Vec<Shape<'_>> = Vec::new();
    let mut numbers: BTreeMap<Shape<'_>, u64> = BTreeMap::new();
    let mut items = Vec::with_capacity(assigns.len() * 24);
    let mut last: Option<(Shape<'_>, u64)> = None;
    for assign in assigns {
        let shape = Shape::from_assign(assign);
        // Consecutive items usually share a shape, which saves the map lookup.
        let number = match last {
            Some((last_shape, number)) if last_shape == shape => number,
            _ if assigns.len() == 1 => {
                shapes = vec![shape];
                0
            }
            _ => *numbers.entry(shape).or_insert_with(|| {
                shapes.push(shape);
                shapes.len() as u64 - 1
            }),
        };
        last = Some((shape, number));
        put_varint(&mut items, number);
        put_short_text(&mut items, TYPE_NAME, assign.device.as_str())?;
        if let Some(registration) = &assign.registration {
            put_short_text(&mut items, TYPE_NAME, registration.as_str())?;
        }
        if let Precondition::Epoch(Epoch(number)) | Precondition::UnchangedSince(Revision(number)) =
            assign.precondition
        {
            put_varint(&mut items, number);
        }
        if let Some(Provenance { origin, evidence, had_scope }) = assign.provenance {
            items.extend([origin as u8, evidence.source as u8, u8::from(had_scope)]);
            items.extend(evidence.at.seconds().to_le_bytes());
        }
    }
    put_varint(out, shapes.len() as u64);
    for shape in &shapes {
        shape.put(out)?;
    }
    put_varint(out, assigns.len() as u64);
    out.extend_from_slice(&items);
    Ok(())
}

/// A decoded [`Shape`].
struct OwnedShape {
    hub: Option<HubName>,
    status: Option<Status>,
    labels: Option<Labels>,
    scope: Option<ScopeName>,
    has_provenance: bool,
    merge_labels: bool,
    has_registration: bool,
    condition: u8,
    origin: Origin,
    evidence: EvidenceSource,
}

fn take_shape(reader: &mut ByteReader<'_>) -> Result<OwnedShape, CodecError> {
    let unknown = |found: u8| CodecError::Unknown { type_name: TYPE_NAME, found: u64::from(found) };
    let [flags, origin, evidence] = reader.array()?;
    let condition = (flags & !MERGE_LABELS) >> CONDITION_SHIFT;
    let hub = match flags & HAS_HUB {
        0 => None,
        _ => Some(or_invalid(TYPE_NAME, HubName::parse(reader.short_text()?))?),
    };
    let status = match flags & HAS_STATUS {
        0 => None,
        _ => {
            let byte = reader.u8()?;
            Some(Status::from_byte(byte).ok_or_else(|| unknown(byte))?)
        }
    };
    let labels = match flags & HAS_LABELS {
        0 => None,
        _ => Some(take_labels(reader)?),
    };
    let scope = match flags & HAS_SCOPE {
        0 => None,
        _ => Some(or_invalid(TYPE_NAME, ScopeName::parse(reader.short_text()?))?),
    };
    Ok(OwnedShape {
        hub,
        status,
        labels,
        scope,
        merge_labels: flags & MERGE_LABELS != 0,
        has_registration: flags & HAS_REGISTRATION != 0,
        condition,
        has_provenance: origin & HAS_PROVENANCE != 0,
        origin: Origin::from_byte(origin & !HAS_PROVENANCE).ok_or_else(|| unknown(origin))?,
        evidence: EvidenceSource::from_byte(evidence).ok_or_else(|| unknown(evidence))?,
    })
}

fn take_assigns(reader: &mut ByteReader<'_>) -> Result<Vec<Assign>, CodecError> {
    let shape_count = reader.count(BATCH_DEVICES_MAX)?;
    let mut shapes = Vec::with_capacity(1);
    for _ in 0..shape_count {
        shapes.push(take_shape(reader)?);
    }
    let count = reader.count(BATCH_DEVICES_MAX)?;
    let mut assigns = Vec::with_capacity(count);
    for _ in 0..count {
        let number = reader.varint()?;
        let shape = usize::try_from(number).ok().and_then(|number| shapes.get(number)).ok_or_else(|| {
            CodecError::invalid(
                TYPE_NAME,
                format_args!("shape index {number} is out of range ({shape_count} shapes)"),
            )
        })?;
        let device = or_invalid(TYPE_NAME, DeviceId::parse(reader.short_text()?))?;
        let registration = match shape.has_registration {
            false => None,
            true => Some(or_invalid(TYPE_NAME, RegistrationId::parse(reader.short_text()?))?),
        };
        let precondition = match shape.condition {
            CONDITION_NONE => Precondition::None,
            CONDITION_ABSENT => Precondition::Absent,
            CONDITION_EPOCH => Precondition::Epoch(Epoch(reader.varint()?)),
            _ => Precondition::UnchangedSince(Revision(reader.varint()?)),
        };
        assigns.push(Assign {
            device,
            hub: shape.hub.clone(),
            status: shape.status,
            labels: shape.labels.clone(),
            merge_labels: shape.merge_labels,
            scope: shape.scope.clone(),
            registration,
            precondition,
            origin: shape.origin,
            evidence: shape.evidence,
            provenance: shape.has_provenance.then(|| take_provenance(reader)).transpose()?,
        });
    }
    Ok(assigns)
}

fn take_provenance(reader: &mut ByteReader<'_>) -> Result<Provenance, CodecError> {
    let [origin, source, had_scope] = reader.array()?;
    let at = Timestamp::from_seconds(u32::from_le_bytes(reader.array()?));
    match (Origin::from_byte(origin), EvidenceSource::from_byte(source), had_scope) {
        (Some(origin), Some(source), 0 | 1) => {
            Ok(Provenance { origin, evidence: Evidence { source, at }, had_scope: had_scope == 1 })
        }
        _ => Err(CodecError::invalid(
            TYPE_NAME,
            format_args!("unknown provenance {origin}, {source}, {had_scope}"),
        )),
    }
}

fn take_one_assign(reader: &mut ByteReader<'_>) -> Result<Assign, CodecError> {
    let mut assigns = take_assigns(reader)?;
    match (assigns.pop(), assigns.is_empty()) {
        (Some(assign), true) => Ok(assign),
        _ => Err(CodecError::invalid(TYPE_NAME, "a single assignment must have exactly one item")),
    }
}

fn put_labels(out: &mut Vec<u8>, labels: &Labels) -> Result<(), CodecError> {
    put_varint(out, labels.len() as u64);
    for (key, value) in labels.iter() {
        put_short_text(out, TYPE_NAME, key)?;
        put_short_text(out, TYPE_NAME, value)?;
    }
    Ok(())
}

fn take_labels(reader: &mut ByteReader<'_>) -> Result<Labels, CodecError> {
    let count = reader.count(LABELS_MAX)?;
    let mut pairs = Vec::with_capacity(count);
    for _ in 0..count {
        pairs.push((reader.short_text()?, reader.short_text()?));
    }
    or_invalid(TYPE_NAME, Labels::parse(pairs))
}

fn put_learn(out: &mut Vec<u8>, learn: &Learn) -> Result<(), CodecError> {
    if learn.devices.len() > BATCH_DEVICES_MAX {
        let problem =
            format!("{} registration IDs; at most {BATCH_DEVICES_MAX} are allowed", learn.devices.len());
        return Err(CodecError::Invalid { type_name: TYPE_NAME, problem });
    }
    put_short_text(out, TYPE_NAME, learn.scope.as_str())?;
    put_varint(out, learn.devices.len() as u64);
    for (device, id) in &learn.devices {
        put_short_text(out, TYPE_NAME, device.as_str())?;
        put_short_text(out, TYPE_NAME, id.as_str())?;
    }
    Ok(())
}

fn take_learn(reader: &mut ByteReader<'_>) -> Result<Learn, CodecError> {
    let scope = or_invalid(TYPE_NAME, ScopeName::parse(reader.short_text()?))?;
    let mut devices = Vec::new();
    for _ in 0..reader.count(BATCH_DEVICES_MAX)? {
        let device = or_invalid(TYPE_NAME, DeviceId::parse(reader.short_text()?))?;
        devices.push((device, or_invalid(TYPE_NAME, RegistrationId::parse(reader.short_text()?))?));
    }
    Ok(Learn { scope, devices, overrides: false })
}

fn put_remove(out: &mut Vec<u8>, remove: &Remove) -> Result<(), CodecError> {
    put_short_text(out, TYPE_NAME, remove.device.as_str())?;
    match remove.precondition {
        Precondition::None => out.push(CONDITION_NONE),
        Precondition::Absent => out.push(CONDITION_ABSENT),
        Precondition::Epoch(epoch) => {
            out.push(CONDITION_EPOCH);
            put_varint(out, epoch.0);
        }
        Precondition::UnchangedSince(revision) => {
            out.push(CONDITION_UNCHANGED);
            put_varint(out, revision.0);
        }
    }
    Ok(())
}

fn take_remove(reader: &mut ByteReader<'_>) -> Result<Remove, CodecError> {
    let device = or_invalid(TYPE_NAME, DeviceId::parse(reader.short_text()?))?;
    let precondition = match reader.u8()? {
        CONDITION_NONE => Precondition::None,
        CONDITION_ABSENT => Precondition::Absent,
        CONDITION_EPOCH => Precondition::Epoch(Epoch(reader.varint()?)),
        CONDITION_UNCHANGED => Precondition::UnchangedSince(Revision(reader.varint()?)),
        found => return Err(CodecError::Unknown { type_name: TYPE_NAME, found: u64::from(found) }),
    };
    Ok(Remove { device, precondition })
}
