//! Decides whether a member is due for a check.
//!
//! A member is due until a check ends with nothing left to do. It then waits, until one of these makes it due again:
//!
//! - Its mapping changes.
//! - Its destination hub shows a change, or cannot be queried.
//! - Its destination has shown a new connection, and DPS has had the time to catch up.
//! - Its turn comes. Hub queries lag, and do not show an operator's change in DPS.
//! - It has answered its nudge.
//! - The allocation hook has held it for its queue, and it has had the time to receive its messages.
//! - The operator accepts a risk for which it is held.
//! - All marks are dropped: for a new leader, direction or nudge, or after a change of a hub or a group.
//!
//! DPS bills each call, so a member *rests* between the checks that no sign has caused.

use std::collections::{BTreeMap, BTreeSet};

use berth_core::risk::RiskKinds;
use berth_core::{DeviceId, HubNo};
use berth_reconcile::HubRow;

use crate::members::PendingMember;

/// The marks of one migration's members, by chunk and position.
#[derive(Debug, Default)]
pub(super) struct Marks {
    chunks: BTreeMap<u32, Vec<Mark>>,
    /// The destinations that cannot be queried now.
    pub(super) unqueried_hubs: BTreeSet<HubNo>,
    /// The members whose queues have probably emptied since their last checks.
    pub(super) drained: BTreeSet<DeviceId>,
    /// The time of the current round, in seconds since the marks were created.
    pub(super) now_s: u32,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Mark {
    /// The state in which the member began to wait.
    waits_in: Option<MemberVersion>,
    /// Something has ended its wait.
    is_woken: bool,
    pub(super) rests_until_s: u32,
    /// The device's row in the last query of its destination. A different row makes the member due.
    pub(super) row: HubRow,
    /// `None` if the last check allowed no nudge. Otherwise true if DPS would send the device to its destination.
    pub(super) nudge_is_directed: Option<bool>,
    /// The risks for which the last check has held the member.
    pub(super) held_for: RiskKinds,
    /// The member is in the queue of `watch`.
    pub(super) is_watched: bool,
}

/// The part of a member's state that shows a change of its mapping.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct MemberVersion {
    /// The low bits of the epoch. If two epochs share them, the member's turn finds the change.
    epoch: u16,
    is_instructed: bool,
}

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
        let needs_poll = self.is_unqueried(member) && (mark.is_watched || !self.rests(member));
        mark.is_woken
            || mark.waits_in != Some(version(member))
            || needs_poll
            || self.drained.contains(&member.device)
    }

    pub(super) fn is_unqueried(&self, member: &PendingMember) -> bool {
        self.unqueried_hubs.contains(&member.state.arrival_hub())
    }

    pub(super) fn rests(&self, member: &PendingMember) -> bool {
        self.now_s < self.get(member).rests_until_s
    }

    /// Returns true if the member has waited, and is due again although its mapping is the same.
    pub(super) fn is_woken(&self, member: &PendingMember) -> bool {
        let mark = self.get(member);
        mark.is_woken && mark.waits_in == Some(version(member))
    }

    /// Returns false if no member of the chunk waits. This needs no read of the directory.
    pub(super) fn has_waiting(&self, chunk: u32) -> bool {
        let mut marks = self.chunks.get(&chunk).into_iter().flatten();
        marks.any(|mark| mark.waits_in.is_some() && !mark.is_woken)
    }

    /// Records the end of a check. `member` has the state that the check should have left.
    pub(super) fn set_checked(&mut self, member: &PendingMember, waits: bool) {
        self.drained.remove(&member.device);
        self.update(member, |mark| {
            mark.waits_in = if waits { Some(version(member)) } else { None };
            mark.is_woken = false;
        });
    }

    pub(super) fn wake(&mut self, member: &PendingMember) {
        self.update(member, |mark| mark.is_woken = true);
    }

    pub(super) fn make_all_due(&mut self) {
        self.chunks.values_mut().flatten().for_each(|mark| mark.waits_in = None);
    }

    /// Makes the members due that were held for a risk that is no longer `guarded`.
    pub(super) fn make_released_due(&mut self, guarded: RiskKinds) {
        let released =
            self.chunks.values_mut().flatten().filter(|mark| !(mark.held_for - guarded).is_empty());
        released.for_each(|mark| mark.waits_in = None);
    }

    /// Omits the members that would lose data. In a sleepy fleet, each queue that empties would cause a read of all others.
    pub(super) fn make_uninstructed_due(&mut self) {
        let marks = self.chunks.values_mut().flatten();
        for mark in marks.filter(|mark| (mark.held_for & RiskKinds::LOSSES).is_empty()) {
            mark.waits_in.take_if(|version| !version.is_instructed);
        }
    }
}

fn version(member: &PendingMember) -> MemberVersion {
    let [low, high, ..] = member.epoch.0.to_le_bytes();
    MemberVersion { epoch: u16::from_le_bytes([low, high]), is_instructed: member.state.is_instructed }
}
