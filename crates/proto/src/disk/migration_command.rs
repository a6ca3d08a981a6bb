//! The log encoding of migration steps.
//!
//! ```text
//! byte       form: 1 stage members, 2 update members, 3 any other action
//! byte       bit 0 set: has an expected revision
//! 4 bytes    migration number
//! varint     expected revision, if any
//! rest       depends on the form
//!
//! stage members                  update members
//! 4 bytes  chunk number          byte     event
//! 1 + n    source                byte     evidence source
//! 1 + n    target                varint   member count
//! varint   member count          each: 1 + n device ID, varint epoch
//! members, each with its wave
//! ```
//! Any other action is a protobuf message.

use berth_core::migration::{Rollback, TwinFate};
use berth_core::{
    BATCH_DEVICES_MAX, ChunkNo, DeviceId, Epoch, EvidenceSource, HubName, HubNo, MarkTwins, MemberEvent,
    MemberUpdate, MigrationAction, MigrationNo, MigrationStep, Revision, StageChunk, WaveNo,
};
use prost::Message;

use super::members::{MemberReader, MemberWriter};
use super::memo::{core_memo, disk_memo};
use super::migration::{
    core_hub_list, core_nudge, core_risks, core_trial, disk_hub_list, disk_nudge, disk_trial,
};
use super::object::decode_enum;
use super::traffic::{core_traffic_update, disk_traffic_update};
use super::{ByteReader, CodecError, or_invalid, put_short_text, put_varint};
use crate::internal::disk_migration_verb::Verb as DiskVerb;
use crate::internal::{DiskFold, DiskMarkTwins, DiskMigrationVerb, DiskRollback};

const TYPE_NAME: &str = "migration step";
const FORM_STAGE: u8 = 1;
const FORM_UPDATE: u8 = 2;
const FORM_MESSAGE: u8 = 3;

pub(super) fn put_step(out: &mut Vec<u8>, step: &MigrationStep) -> Result<(), CodecError> {
    out.push(match &step.action {
        MigrationAction::Stage(_) => FORM_STAGE,
        MigrationAction::UpdateMembers(_) => FORM_UPDATE,
        _ => FORM_MESSAGE,
    });
    out.push(u8::from(step.expected.is_some()));
    out.extend_from_slice(&step.migration.0.to_le_bytes());
    if let Some(expected) = step.expected {
        put_varint(out, expected.0);
    }
    match &step.action {
        MigrationAction::Stage(chunk) => put_stage(out, chunk),
        MigrationAction::UpdateMembers(update) => put_update(out, update),
        other => {
            let accepts = match other {
                MigrationAction::Accepting(kinds, _) => Some(kinds.bits()),
                _ => None,
            };
            let message = DiskMigrationVerb { verb: disk_action(other), accepts };
            out.extend_from_slice(&message.encode_to_vec());
            Ok(())
        }
    }
}

/// Decodes a step, which must be the last part of the command.
pub(super) fn take_step(reader: &mut ByteReader<'_>) -> Result<MigrationStep, CodecError> {
    let [form, flags] = reader.array()?;
    let migration = MigrationNo(reader.u32()?);
    let expected = match flags {
        0 => None,
        1 => Some(Revision(reader.varint()?)),
        _ => return Err(CodecError::Unknown { type_name: TYPE_NAME, found: u64::from(flags) }),
    };
    let action = match form {
        FORM_STAGE => MigrationAction::Stage(take_stage(reader)?),
        FORM_UPDATE => MigrationAction::UpdateMembers(take_update(reader)?),
        FORM_MESSAGE => {
            let message = or_invalid(TYPE_NAME, DiskMigrationVerb::decode(reader.rest()))?;
            reader.take(reader.rest().len())?;
            core_action(message)?
        }
        _ => return Err(CodecError::Unknown { type_name: TYPE_NAME, found: u64::from(form) }),
    };
    Ok(MigrationStep { migration, expected, action })
}

fn check_count(count: usize) -> Result<(), CodecError> {
    if count > BATCH_DEVICES_MAX {
        let problem = format!("{count} members; at most {BATCH_DEVICES_MAX} are allowed");
        return Err(CodecError::Invalid { type_name: TYPE_NAME, problem });
    }
    Ok(())
}

fn put_stage(out: &mut Vec<u8>, chunk: &StageChunk) -> Result<(), CodecError> {
    check_count(chunk.members.len())?;
    out.reserve(chunk.members.len() * 24);
    out.extend_from_slice(&chunk.chunk.0.to_le_bytes());
    put_short_text(out, TYPE_NAME, chunk.source.as_str())?;
    put_short_text(out, TYPE_NAME, chunk.target.as_str())?;
    put_varint(out, chunk.members.len() as u64);
    let mut writer = MemberWriter::default();
    chunk.members.iter().for_each(|(device, wave)| writer.put(out, device, *wave));
    Ok(())
}

fn take_stage(reader: &mut ByteReader<'_>) -> Result<StageChunk, CodecError> {
    let chunk = ChunkNo(reader.u32()?);
    let source = or_invalid(TYPE_NAME, HubName::parse(reader.short_text()?))?;
    let target = or_invalid(TYPE_NAME, HubName::parse(reader.short_text()?))?;
    let count = reader.count(BATCH_DEVICES_MAX)?;
    let mut members: Vec<(DeviceId, WaveNo)> = Vec::with_capacity(count);
    let mut member_reader = MemberReader::default();
    for _ in 0..count {
        members.push(member_reader.take(TYPE_NAME, reader)?);
    }
    Ok(StageChunk { chunk, source, target, members })
}

fn put_update(out: &mut Vec<u8>, update: &MemberUpdate) -> Result<(), CodecError> {
    check_count(update.members.len())?;
    out.reserve(update.members.len() * 24);
    out.push(update.event as u8);
    out.push(update.evidence as u8);
    put_varint(out, update.members.len() as u64);
    for (device, epoch) in &update.members {
        put_short_text(out, TYPE_NAME, device.as_str())?;
        put_varint(out, epoch.0);
    }
    Ok(())
}

fn take_update(reader: &mut ByteReader<'_>) -> Result<MemberUpdate, CodecError> {
    let unknown = |found: u8| CodecError::Unknown { type_name: TYPE_NAME, found: u64::from(found) };
    let [event, evidence] = reader.array()?;
    let event = MemberEvent::from_byte(event).ok_or_else(|| unknown(event))?;
    let evidence = EvidenceSource::from_byte(evidence).ok_or_else(|| unknown(evidence))?;
    let count = reader.count(BATCH_DEVICES_MAX)?;
    let mut members = Vec::with_capacity(count);
    for _ in 0..count {
        let device = or_invalid(TYPE_NAME, DeviceId::parse(reader.short_text()?))?;
        members.push((device, Epoch(reader.varint()?)));
    }
    Ok(MemberUpdate { event, evidence, members })
}

/// Returns `None` for the actions that have their own binary layout.
fn disk_action(action: &MigrationAction) -> Option<DiskVerb> {
    Some(match action {
        MigrationAction::BeginStaging => DiskVerb::Open(true),
        MigrationAction::Seal => DiskVerb::Seal(true),
        MigrationAction::Start { accepts_no_lever } => DiskVerb::Start(*accepts_no_lever),
        MigrationAction::Release(wave) => DiskVerb::Release(wave.0.into()),
        MigrationAction::Pause => DiskVerb::Pause(true),
        MigrationAction::Resume => DiskVerb::Resume(true),
        MigrationAction::Cancel => DiskVerb::Cancel(true),
        MigrationAction::RollBack { at_once } => DiskVerb::RollBack(*at_once),
        MigrationAction::Settle => DiskVerb::Settle(true),
        MigrationAction::Complete { stragglers_max } => DiskVerb::Complete(*stragglers_max),
        MigrationAction::Finalize { chunk, leaves_stragglers } => {
            DiskVerb::Fold(DiskFold { chunk: chunk.0, leaves_stragglers: *leaves_stragglers })
        }
        MigrationAction::Finish => DiskVerb::Finish(true),
        MigrationAction::Forget => DiskVerb::Forget(true),
        MigrationAction::Traffic(update) => DiskVerb::Traffic(disk_traffic_update(update)),
        MigrationAction::Remark => DiskVerb::Remark(true),
        MigrationAction::Return(Rollback { at_once, follows, nudge }) => {
            DiskVerb::ReturnMembers(DiskRollback {
                at_once: *at_once,
                follows: *follows,
                nudge: Some(disk_nudge(nudge.as_ref())),
            })
        }
        MigrationAction::SetNudge(nudge) => DiskVerb::Nudge(disk_nudge(nudge.as_ref())),
        MigrationAction::Remember(memo) => DiskVerb::Remember(disk_memo(memo)),
        MigrationAction::RecordUnreadable(hubs) => DiskVerb::RecordUnreadable(disk_hub_list(hubs)),
        MigrationAction::Trial(trial) => DiskVerb::Trial(disk_trial(trial)),
        MigrationAction::MarkTwins(MarkTwins { hub, fate, devices }) => DiskVerb::MarkTwins(DiskMarkTwins {
            hub: hub.0,
            fate: u32::from(*fate as u8),
            devices: devices.iter().map(ToString::to_string).collect(),
        }),
        MigrationAction::Accepting(_, action) => return disk_action(action),
        MigrationAction::Stage(_) | MigrationAction::UpdateMembers(_) => return None,
    })
}

fn core_action(message: DiskMigrationVerb) -> Result<MigrationAction, CodecError> {
    let action = core_verb(message.verb.ok_or(CodecError::Unknown { type_name: TYPE_NAME, found: 0 })?)?;
    let Some(bits) = message.accepts else { return Ok(action) };
    Ok(MigrationAction::Accepting(core_risks(TYPE_NAME, bits)?, Box::new(action)))
}

fn core_verb(verb: DiskVerb) -> Result<MigrationAction, CodecError> {
    Ok(match verb {
        DiskVerb::Open(_) => MigrationAction::BeginStaging,
        DiskVerb::Seal(_) => MigrationAction::Seal,
        DiskVerb::Start(accepts_no_lever) => MigrationAction::Start { accepts_no_lever },
        DiskVerb::Release(wave) => {
            MigrationAction::Release(WaveNo(or_invalid(TYPE_NAME, u16::try_from(wave))?))
        }
        DiskVerb::Pause(_) => MigrationAction::Pause,
        DiskVerb::Resume(_) => MigrationAction::Resume,
        DiskVerb::Cancel(_) => MigrationAction::Cancel,
        DiskVerb::RollBack(at_once) => MigrationAction::RollBack { at_once },
        DiskVerb::Settle(_) => MigrationAction::Settle,
        DiskVerb::Complete(stragglers_max) => MigrationAction::Complete { stragglers_max },
        DiskVerb::Fold(DiskFold { chunk, leaves_stragglers }) => {
            MigrationAction::Finalize { chunk: ChunkNo(chunk), leaves_stragglers }
        }
        DiskVerb::Finish(_) => MigrationAction::Finish,
        DiskVerb::Forget(_) => MigrationAction::Forget,
        DiskVerb::Traffic(update) => MigrationAction::Traffic(core_traffic_update(TYPE_NAME, update)?),
        DiskVerb::Remark(_) => MigrationAction::Remark,
        DiskVerb::ReturnMembers(DiskRollback { at_once, follows, nudge }) => {
            MigrationAction::Return(Rollback { at_once, follows, nudge: nudge.and_then(core_nudge) })
        }
        DiskVerb::Nudge(nudge) => MigrationAction::SetNudge(core_nudge(nudge)),
        DiskVerb::Remember(memo) => MigrationAction::Remember(core_memo(memo)?),
        DiskVerb::RecordUnreadable(hubs) => MigrationAction::RecordUnreadable(core_hub_list(hubs)),
        DiskVerb::MarkTwins(DiskMarkTwins { hub, fate, devices }) => {
            let devices = devices.iter().map(|id| or_invalid(TYPE_NAME, DeviceId::parse(id)));
            MigrationAction::MarkTwins(MarkTwins {
                hub: HubNo(hub),
                fate: decode_enum(TYPE_NAME, fate, TwinFate::from_byte)?,
                devices: devices.collect::<Result<_, _>>()?,
            })
        }
        DiskVerb::Trial(trial) => MigrationAction::Trial(core_trial(TYPE_NAME, &trial)?),
    })
}
