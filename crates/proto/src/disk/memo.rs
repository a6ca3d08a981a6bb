//! The stored form of a migration's memos.

use berth_core::migration::{Canary, GroupMemo, Memo};
use berth_core::{DeviceId, HubNo, ScopeNo, WaveNo};

use super::object::{decode_versioned, encode_versioned};
use super::{CodecError, or_invalid};
use crate::internal::{DiskCanary, DiskGroupMemo, DiskMemo};

const TYPE_NAME: &str = "memo";

pub fn encode_memo(memo: &Memo) -> Vec<u8> {
    encode_versioned(&disk_memo(memo))
}

pub fn decode_memo(bytes: &[u8]) -> Result<Memo, CodecError> {
    core_memo(decode_versioned(TYPE_NAME, bytes)?)
}

pub(super) fn disk_memo(memo: &Memo) -> DiskMemo {
    match memo {
        Memo::Canaries(wave, canaries) => {
            let canaries = canaries.iter().map(|canary| DiskCanary {
                device: canary.device.to_string(),
                has_connected: canary.has_connected,
            });
            DiskMemo { wave: wave.0.into(), canaries: canaries.collect(), group: None }
        }
        Memo::Group(group) => {
            let group = DiskGroupMemo {
                scope: group.scope.0.into(),
                name: group.name.clone(),
                source: group.source.0,
                target: group.target.0,
                undo_command: group.undo_command.clone(),
            };
            DiskMemo { group: Some(group), ..DiskMemo::default() }
        }
    }
}

pub(super) fn core_memo(disk: DiskMemo) -> Result<Memo, CodecError> {
    if let Some(group) = disk.group {
        return Ok(Memo::Group(GroupMemo {
            scope: ScopeNo(or_invalid(TYPE_NAME, group.scope.try_into())?),
            name: group.name,
            source: HubNo(group.source),
            target: HubNo(group.target),
            undo_command: group.undo_command,
        }));
    }
    let mut canaries = Vec::new();
    for DiskCanary { device, has_connected } in disk.canaries {
        canaries.push(Canary { device: or_invalid(TYPE_NAME, DeviceId::parse(&device))?, has_connected });
    }
    Ok(Memo::Canaries(WaveNo(or_invalid(TYPE_NAME, u16::try_from(disk.wave))?), canaries))
}
