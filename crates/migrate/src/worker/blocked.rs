//! Summarizes the hindrances of members, for the migration's history.

use std::collections::BTreeMap;

use berth_core::DeviceId;
use berth_core::member_check::Hindrance;
use berth_core::migration::Migration;
use berth_proto::disk::REASON_BYTES_MAX;

/// The hindrances that one pass has found.
#[derive(Debug, Clone, Default)]
pub(super) struct BlockedMembers {
    by_kind: BTreeMap<&'static str, Group>,
}

#[derive(Debug, Clone)]
struct Group {
    members: u64,
    first: DeviceId,
    reason: Hindrance,
}

impl BlockedMembers {
    pub(super) fn add(&mut self, reason: Hindrance, device: &DeviceId) {
        self.by_kind
            .entry(reason.kind)
            .or_insert_with(|| Group { members: 0, first: device.clone(), reason })
            .members += 1;
    }

    pub(super) fn remove(&mut self, reason: &Hindrance) {
        self.by_kind.remove(reason.kind);
    }

    /// Returns each reason that is not yet in the migration's history, with its remark. The history has only text.
    pub(super) fn remarks(&self, migration: &Migration) -> Vec<(&Hindrance, String)> {
        let mut remarks = Vec::new();
        for Group { members, first, reason } in self.by_kind.values() {
            let summary = &reason.summary[..reason.summary.floor_char_boundary(REASON_BYTES_MAX)];
            if migration.history.values().any(|change| change.reason.starts_with(summary)) {
                continue;
            }
            let remark = match members {
                1 => format!("{summary}: affects `{first}`"),
                _ => format!("{summary}: affects {members} members, such as `{first}`"),
            };
            remarks.push((reason, remark));
        }
        remarks
    }
}
