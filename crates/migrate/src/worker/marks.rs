//! Decides whether a member is due for a check.
//!
//! A member is due until a check ends with nothing left to do. It then waits, until one of these makes it due again:
//!
//! - Its mapping changes.
//! - Its destination hub shows a change, or cannot be queried.
//! - Its turn comes. Hub queries lag, and do not show an operator's change in DPS.
//! - All marks are dropped: for a new leader, direction or nudge, or after a change of a hub or a group.

use std::collections::{BTreeMap, BTreeSet};

use berth_core::HubNo;
use berth_reconcile::HubRow;

use crate::members::PendingMember;

/// The marks of one migration's members, by chunk and position.
#[derive(Debug, Default)]
pub(super) struct Marks {
    chunks: BTreeMap<u32, Vec<Mark>>,
    /// The destinations that cannot be queried now.
    pub(super) unqueried_hubs: BTreeSet<HubNo>,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Mark {
    /// The state in which the member began to wait.
    waits_in: Option<Stamp>,
    /// Something has ended its wait.
    is_woken: bool,
    /// The destination's row that the last complete check has answered.
    pub(super) row: HubRow,
    /// `None` if that check allowed no nudge. Otherwise true if DPS would send the device to its destination.
    pub(super) nudge_is_directed: Option<bool>,
    /// The member is in the queue of `watch`.
    pub(super) is_watched: bool,
}

/// The low bits of a member's epoch, and whether it is instructed.
type Stamp = (u16, bool);

impl Marks {
    pub(super) fn get(&self, member: &PendingMember) -> Mark {
        let mark = self.chunks.get(&member.chunk).and_then(|marks| marks.get(member.position));
        mark.copied().unwrap_or_default()
    }

    pub(super) fn update(&mut self, member: &PendingMember, change: impl FnOnce(&mut Mark)) {
        let marks = self.chunks.entry(member.chunk).or_default();
        if marks.len() <= member.position {
            marks.resize(member.position + 1, Mark::default());
        }
        if let Some(mark) = marks.get_mut(member.position) {
            change(mark);
        }
    }

    pub(super) fn is_due(&self, member: &PendingMember) -> bool {
        let mark = self.get(member);
        mark.is_woken
            || mark.waits_in != Some(stamp(member))
            || self.unqueried_hubs.contains(&member.state.arrival_hub())
    }

    /// Returns true if the member has waited, and is due again although its mapping is the same.
    pub(super) fn is_woken(&self, member: &PendingMember) -> bool {
        let mark = self.get(member);
        mark.is_woken && mark.waits_in == Some(stamp(member))
    }

    /// Returns false if no member of the chunk waits. This needs no read of the directory.
    pub(super) fn has_waiting(&self, chunk: u32) -> bool {
        let mut marks = self.chunks.get(&chunk).into_iter().flatten();
        marks.any(|mark| mark.waits_in.is_some() && !mark.is_woken)
    }

    /// Records the end of a check. `member` has the state that the check should have left.
    pub(super) fn set_checked(&mut self, member: &PendingMember, waits: bool) {
        self.update(member, |mark| {
            mark.waits_in = waits.then(|| stamp(member));
            mark.is_woken = false;
        });
    }

    pub(super) fn wake(&mut self, member: &PendingMember) {
        self.update(member, |mark| mark.is_woken = true);
    }

    pub(super) fn make_all_due(&mut self) {
        self.chunks.values_mut().flatten().for_each(|mark| mark.waits_in = None);
    }

    pub(super) fn make_uninstructed_due(&mut self) {
        for mark in self.chunks.values_mut().flatten() {
            mark.waits_in.take_if(|(_, is_instructed)| !*is_instructed);
        }
    }
}

/// Two epochs can share their low bits. The member's turn then finds the change.
fn stamp(member: &PendingMember) -> Stamp {
    let [low, high, ..] = member.epoch.0.to_le_bytes();
    (u16::from_le_bytes([low, high]), member.state.is_instructed)
}
