//! The schedule on which a device is nudged again.

use std::time::Duration;

use berth_core::member_check::Hindrance;
use berth_core::migration::Nudge;
use berth_core::{Backoff, DeviceId, Epoch, HubNo, MigrationNo, Revision};

/// Minimum intervals between the nudges of a device.
const INTERVALS: Backoff = Backoff::new(Duration::from_mins(1), Duration::from_mins(256));
/// A first nudge can fail because the device has only just registered, so it is repeated sooner.
const INTERVAL_AFTER_FIRST_FAILURE: Duration = Duration::from_secs(35);
/// Maximum number of nudges for one move of a device. The last is sent after about a week.
pub const NUDGES_PER_MOVE_MAX: u32 = 48;

/// A request to nudge one member of a migration.
#[derive(Debug)]
pub struct NudgeRequest {
    pub migration: MigrationNo,
    pub device: DeviceId,
    /// The mapping's epoch. The nudge is dropped when the epoch changes.
    pub epoch: Epoch,
    /// The hub that the device should leave.
    pub hub: HubNo,
    /// True if the device returns to its source.
    pub is_rollback: bool,
    pub nudge: Nudge,
    /// See [`berth_core::migration::Migration::nudge_revision`]. The nudge is dropped when it changes.
    pub revision: Option<Revision>,
    /// True if the registration that follows is already charged to the DPS budget.
    pub is_charged: bool,
}

impl NudgeRequest {
    pub(crate) fn purpose(&self) -> NudgePurpose {
        (self.migration, self.hub, self.revision)
    }
}

/// The migration, the hub to leave and the nudge's revision. A change of any of them starts a new schedule.
type NudgePurpose = (MigrationNo, HubNo, Option<Revision>);

/// The nudges sent for one move of a device.
#[derive(Debug, Clone, Default)]
pub struct NudgeHistory {
    pub purpose: Option<NudgePurpose>,
    pub count: u32,
    pub at_ms: u64,
    /// The last nudge was a method, and the device has accepted it.
    pub(crate) is_answered: bool,
    /// The nudges that disabled the identity.
    pub(crate) disconnects: u32,
    /// The reason why the last nudge failed.
    pub(crate) failure: Option<Hindrance>,
}

impl NudgeHistory {
    /// Counts one more nudge, or returns `None` if none is due.
    pub fn next(&self, now_ms: u64) -> Option<Self> {
        let interval = match self {
            Self { count: 1, failure: Some(_), .. } => INTERVAL_AFTER_FIRST_FAILURE,
            _ => INTERVALS.delay(self.count.saturating_sub(1)),
        };
        let is_due = self.count == 0 || Duration::from_millis(now_ms.saturating_sub(self.at_ms)) >= interval;
        (is_due && self.count < NUDGES_PER_MOVE_MAX).then_some(Self {
            count: self.count + 1,
            at_ms: now_ms,
            ..self.clone()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nudges_back_off_and_eventually_stop() {
        let (mut history, mut at_ms) = (NudgeHistory::default(), Vec::new());
        for now_ms in (0..1_000_000_000).step_by(10_000) {
            if let Some(next) = history.next(now_ms) {
                history = next;
                at_ms.push(now_ms);
            }
        }
        assert_eq!(at_ms.len(), NUDGES_PER_MOVE_MAX as usize);
        let gaps: Vec<u64> = at_ms.array_windows().map(|[at, next]| (next - at) / 60_000).collect();
        assert_eq!(gaps[..10], [1, 2, 4, 8, 16, 32, 64, 128, 256, 256]);
    }
}
