//! Summarizes blocked members by reason, for the migration's history.

use std::collections::BTreeMap;

use berth_core::DeviceId;
use berth_core::migration::Migration;

/// Maximum distinct reasons per pass.
const REASONS_MAX: usize = 8;

/// The blocked members that one pass has found.
#[derive(Debug, Clone, Default)]
pub(super) struct BlockedMembers {
    /// The number of members and the first of them.
    by_reason: BTreeMap<String, (u64, DeviceId)>,
}

impl BlockedMembers {
    pub(super) fn add(&mut self, reason: &str, device: &DeviceId) {
        if let Some((members, _)) = self.by_reason.get_mut(reason) {
            *members += 1;
        } else if self.by_reason.len() < REASONS_MAX {
            self.by_reason.insert(reason.to_owned(), (1, device.clone()));
        }
    }

    pub(super) fn remove(&mut self, reason: &str) {
        self.by_reason.remove(reason);
    }

    /// Returns one remark for each reason that is not yet in the migration's history.
    pub(super) fn remarks(&self, migration: &Migration) -> Vec<String> {
        let is_recorded =
            |reason: &str| migration.history.values().any(|change| change.reason.starts_with(reason));
        let unrecorded = self.by_reason.iter().filter(|(reason, _)| !is_recorded(reason));
        let remark = |(reason, (members, first)): (&String, &(u64, DeviceId))| match members {
            1 => format!("{reason}: affects `{first}`"),
            _ => format!("{reason}: affects {members} members, such as `{first}`"),
        };
        unrecorded.map(remark).collect()
    }
}
