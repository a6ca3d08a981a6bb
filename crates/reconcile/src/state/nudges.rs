//! The schedule on which a device is nudged again.

use std::time::Duration;

use berth_core::{Backoff, HubNo, MigrationNo};

/// Minimum intervals between the nudges of a device.
const INTERVALS: Backoff = Backoff::new(Duration::from_mins(1), Duration::from_mins(256));
/// Maximum number of nudges for one move of a device. The last is sent after about a week.
pub const NUDGES_PER_MOVE_MAX: u32 = 48;

/// The nudges sent for one move of a device.
#[derive(Debug, Clone, Copy, Default)]
pub struct NudgeHistory {
    /// The migration and the hub to leave. A rollback or another migration starts a new schedule.
    pub purpose: Option<(MigrationNo, HubNo)>,
    pub count: u32,
    pub at_ms: u64,
    /// True once a nudge has been delivered or has used all its attempts.
    pub(crate) is_finished: bool,
    /// The reason why the last nudge failed.
    pub(crate) failure: Option<&'static str>,
}

impl NudgeHistory {
    /// Counts one more nudge, or returns `None` if none is due.
    pub fn next(self, now_ms: u64) -> Option<Self> {
        let interval = INTERVALS.delay(self.count.saturating_sub(1));
        let is_due = self.count == 0 || Duration::from_millis(now_ms.saturating_sub(self.at_ms)) >= interval;
        (is_due && self.count < NUDGES_PER_MOVE_MAX).then_some(Self {
            count: self.count + 1,
            at_ms: now_ms,
            ..self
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
        let gaps: Vec<u64> = at_ms.windows(2).map(|pair| (pair[1] - pair[0]) / 60_000).collect();
        assert_eq!(gaps[..10], [1, 2, 4, 8, 16, 32, 64, 128, 256, 256]);
    }
}
