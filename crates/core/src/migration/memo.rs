//! Facts that a move erases in Azure, so that a later leader could not read them again.

use super::Migration;
use crate::{DeviceId, HubNo, ScopeNo, WaveNo};

/// Maximum canaries of one wave.
pub const CANARIES_MAX: usize = 20;
/// Maximum groups that one migration remembers.
pub const GROUP_MEMOS_MAX: usize = 128;
/// Maximum length of a group's name and command together.
pub const GROUP_MEMO_BYTES_MAX: usize = 3_072;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Memo {
    Canaries(WaveNo, Vec<Canary>),
    Group(GroupMemo),
}

/// A sampled member that was connected at its source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Canary {
    pub device: DeviceId,
    /// The target has shown the device connected or active.
    pub has_connected: bool,
}

/// An enrollment group that the operator has to point.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupMemo {
    pub scope: ScopeNo,
    pub name: String,
    pub source: HubNo,
    pub target: HubNo,
    /// The command that restores its setting from before the move. Empty if Berth has not seen that setting.
    pub undo_command: String,
}

/// Returns true if fewer than half of the canaries that have arrived have connected.
pub fn too_few_connected(connected: u32, arrived: u32) -> bool {
    connected < arrived.div_ceil(2)
}

impl Migration {
    pub fn canaries(&self) -> impl Iterator<Item = (WaveNo, &[Canary])> {
        self.memos.values().filter_map(|memo| match memo {
            Memo::Canaries(wave, canaries) => Some((*wave, canaries.as_slice())),
            Memo::Group(_) => None,
        })
    }

    pub fn groups(&self) -> impl Iterator<Item = &GroupMemo> {
        self.memos.values().filter_map(|memo| match memo {
            Memo::Group(group) => Some(group),
            Memo::Canaries(..) => None,
        })
    }

    /// Returns the key and the value that store `memo`, or `None` if it adds nothing or exceeds a limit.
    ///
    /// A wave's key is its number. The groups follow, and the first memo of each stays.
    pub fn merge_memo(&self, memo: &Memo) -> Option<(u16, Memo)> {
        match memo {
            Memo::Canaries(wave, added) => {
                self.wave(*wave)?;
                let stored =
                    self.canaries().find(|(no, _)| no == wave).map_or(&[][..], |(_, canaries)| canaries);
                let mut merged = stored.to_vec();
                for canary in added {
                    match merged.iter_mut().find(|known| known.device == canary.device) {
                        Some(known) => known.has_connected |= canary.has_connected,
                        None => merged.push(canary.clone()),
                    }
                    merged.truncate(CANARIES_MAX);
                }
                (merged != stored).then_some((wave.0, Memo::Canaries(*wave, merged)))
            }
            Memo::Group(group) => {
                let count = self.groups().count();
                let is_known =
                    self.groups().any(|known| known.scope == group.scope && known.name == group.name);
                if is_known
                    || count >= GROUP_MEMOS_MAX
                    || group.name.len() + group.undo_command.len() > GROUP_MEMO_BYTES_MAX
                {
                    return None;
                }
                Some((u16::try_from(self.waves.len() + count).ok()?, memo.clone()))
            }
        }
    }
}
