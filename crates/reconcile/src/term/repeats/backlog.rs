//! The part of the queue for devices that may have moved: those of refused reports, and those of a hub that is down.

use std::time::Duration;

use berth_core::{DeviceId, HubNo, Mapping, ScopeNo, Status};

use super::{Lane, Repeats, Work};

pub(crate) const BACKLOG_MAX: usize = 100_000;

/// Why a device may have moved.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum MoveSign {
    /// An app has not reached the device at its mapped hub.
    Report,
    /// That hub is down, so nothing shows that it lacks the device.
    Outage,
}

/// A migration polls its own members, and a device without a usable hub has none to leave.
pub(crate) fn may_join_backlog(mapping: &Mapping) -> bool {
    mapping.status == Status::Assigned && mapping.member.is_none()
}

impl Repeats {
    /// Queues a device, unless it awaits a check already.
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
        if has_room && may_join_backlog(mapping) && self.get(device, mapping.epoch).is_none() {
            self.schedule(device, mapping, Work::Backlog(sign), 0, due);
        }
    }

    /// Removes a device from the backlog. Any other check of it stays.
    pub(crate) fn leave_backlog(&mut self, device: &DeviceId) {
        if self.by_device.get(device).is_some_and(|entry| entry.lane.work.is_backlog()) {
            self.remove(device);
        }
    }

    /// Counts the backlog of one hub.
    pub(crate) fn backlog_at(&self, hub: Option<HubNo>) -> usize {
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
