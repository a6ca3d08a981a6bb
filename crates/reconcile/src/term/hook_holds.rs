//! Remembers the members that the allocation hook has kept at their hubs. The leader's own checks do not see that.

use std::collections::VecDeque;

use berth_core::risk::{RiskKind, RiskKinds};
use berth_core::{DeviceId, Epoch};

use super::epoch_cache::EpochCache;

/// Some devices register only once a month.
const KEPT_MS: u64 = 31 * 86_400_000;
/// A device connects and receives its messages within this time after its registration.
const DRAIN_MS: u64 = 10_000;
/// Any further member waits for its turn.
const DRAINING_MAX: usize = 1_000;

#[derive(Debug, Default)]
pub struct HookHolds {
    /// The losses of instructed members, at their last registrations.
    losses: EpochCache<DeviceId, RiskKinds>,
    /// The other members that were held for their queues, each with the time of its registration.
    draining: VecDeque<(DeviceId, u64)>,
}

impl HookHolds {
    /// The leader does not read an instructed member again. A sleeper that has a new message at each registration would
    /// keep its move open, and nothing would say why.
    pub(crate) fn set_instructed(
        &mut self,
        device: &DeviceId,
        epoch: Epoch,
        awaited: RiskKinds,
        now_ms: u64,
    ) {
        self.losses.put(device.clone(), epoch, awaited & RiskKinds::LOSSES, KEPT_MS, now_ms);
    }

    /// The next turn of a member can be an hour away. A sleeper would empty its queue, and be asleep again by then.
    pub(crate) fn set_waiting(&mut self, device: &DeviceId, awaited: RiskKinds, now_ms: u64) {
        if awaited.has(RiskKind::QueuedMessages) {
            self.draining.push_front((device.clone(), now_ms));
            self.draining.truncate(DRAINING_MAX);
        }
    }

    pub fn losses(&self, device: &DeviceId, epoch: Epoch, now_ms: u64) -> RiskKinds {
        self.losses.get(device, epoch, now_ms).map_or(RiskKinds::NONE, |(losses, _)| losses)
    }

    /// Removes and returns the wanted members that have had the time to receive their messages.
    pub fn take_drained(&mut self, now_ms: u64, is_wanted: impl Fn(&DeviceId) -> bool) -> Vec<DeviceId> {
        let (drained, others): (VecDeque<_>, _) = std::mem::take(&mut self.draining)
            .into_iter()
            .partition(|(device, at_ms)| now_ms >= at_ms + DRAIN_MS && is_wanted(device));
        self.draining = others;
        drained.into_iter().map(|(device, _)| device).collect()
    }
}
