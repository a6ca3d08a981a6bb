//! The part of the queue for devices that may have moved: those of refused reports, and those of a hub that is down.

use std::collections::BTreeSet;
use std::time::Duration;

use berth_core::migration::{Member, Migrations};
use berth_core::{DeviceId, HubNo, Mapping, ScopeNo, Status};

use super::{Entry, Lane, Repeats, Work};

pub(crate) const BACKLOG_MAX: usize = 100_000;

/// Why a device may have moved.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum MoveSign {
    /// An app has not reached the device at its mapped hub.
    Report,
    /// That hub is down, so nothing shows that it lacks the device.
    Outage,
}

/// A migration polls its own members once it has started, and a device without a usable hub has none to leave.
pub(crate) fn may_join_backlog(migrations: &Migrations, mapping: &Mapping) -> bool {
    let is_staged = |member: Member| {
        migrations.get(member.migration).is_some_and(|migration| migration.head.released == 0)
    };
    mapping.status == Status::Assigned && mapping.member.is_none_or(is_staged)
}

impl Repeats {
    /// Queues a device that [`may_join_backlog`], unless it awaits a check already.
    ///
    /// A hub gets no more entries than remain free, so a flood at one stamp always leaves room for the others.
    pub(crate) fn add_to_backlog(
        &mut self,
        device: &DeviceId,
        mapping: &Mapping,
        sign: MoveSign,
        due: Duration,
    ) {
        let has_room = self.backlog_at(mapping.hub) < BACKLOG_MAX - self.backlog_len;
        // A page can cancel the check for an outage, and must not cancel a report with it.
        let gives_way =
            |entry: Entry| sign == MoveSign::Report && entry.lane.work == Work::Backlog(MoveSign::Outage);
        if has_room && self.get(device, mapping.epoch).is_none_or(gives_way) {
            self.schedule(device, mapping, Work::Backlog(sign), 0, due);
        }
    }

    /// Removes a device from the backlog. Any other check of it stays.
    pub(crate) fn leave_backlog(&mut self, device: &DeviceId) {
        if self.by_device.get(device).is_some_and(|entry| entry.lane.work.is_backlog()) {
            self.remove(device);
        }
    }

    /// Returns true if only its hub's outage has put the device into the backlog of `scope`.
    pub(crate) fn awaits_outage_check(&self, device: &DeviceId, scope: ScopeNo) -> bool {
        let lane = self.by_device.get(device).map(|entry| entry.lane);
        lane.is_some_and(|lane| lane.work == Work::Backlog(MoveSign::Outage) && lane.scope == Some(scope))
    }

    pub(crate) fn down_hubs(&self) -> &BTreeSet<HubNo> {
        &self.down_hubs
    }

    pub(crate) fn set_down_hubs(&mut self, hubs: &BTreeSet<HubNo>) {
        self.down_hubs.clone_from(hubs);
    }

    /// Returns true if a device of one of these scopes waits in the backlog of `hub`.
    pub(crate) fn has_backlog(&self, hub: HubNo, scopes: &BTreeSet<ScopeNo>) -> bool {
        self.backlog_lanes().any(|(lane, len)| {
            len > 0 && lane.hub == Some(hub) && lane.scope.is_some_and(|scope| scopes.contains(&scope))
        })
    }

    /// Counts the backlog of one hub.
    fn backlog_at(&self, hub: Option<HubNo>) -> usize {
        self.backlog_lanes().filter(|(lane, _)| lane.hub == hub).map(|(_, len)| len).sum()
    }

    /// Counts the backlog of one scope.
    pub(crate) fn backlog_in(&self, scope: ScopeNo) -> usize {
        self.backlog_lanes().filter(|(lane, _)| lane.scope == Some(scope)).map(|(_, len)| len).sum()
    }

    fn backlog_lanes(&self) -> impl Iterator<Item = (&Lane, usize)> {
        let lanes = self.lanes.iter().filter(|(lane, _)| lane.work.is_backlog());
        lanes.map(|(lane, devices)| (lane, devices.len()))
    }
}

#[cfg(test)]
mod tests;
