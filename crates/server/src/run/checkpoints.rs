//! Decides when to write a checkpoint: by time, by log size and by the cost of a replay.

use std::sync::Arc;
use std::time::Duration;

use berth_consensus::raft::RaftNode;
use berth_consensus::raft::timing::KEPT_ENTRIES;
use berth_store::machine::{ApplyWork, MachineHandle};
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::backup::checkpoint::checkpoint_all;

use crate::config::CheckpointConfig;

/// Interval between checks for a due checkpoint.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const LOG_BYTES_MIN: u64 = 64 << 20;
/// A checkpoint is deferred for a lagging follower for at most this time, or until the log reaches
/// `DEFER_LOG_FACTOR_MAX` times its threshold.
const DEFER_MAX: Duration = Duration::from_secs(1_800);
const DEFER_LOG_FACTOR_MAX: u64 = 16;
/// A follower that has been silent for this long does not defer a checkpoint.
const FOLLOWER_SILENCE_MAX: Duration = Duration::from_secs(2);

/// Replaying one row write for this many devices takes about a third of the time that loading them takes.
const DEVICES_PER_ROW_WRITE: u64 = 32;
/// Fewer row writes replay in about a second.
const ROW_WRITES_MIN: u64 = 150_000;
/// Under heavy load, the limit is this many times higher. Checkpoints would otherwise slow an import down.
const BUSY_FACTOR: u64 = 16;
/// The load is heavy until this many consecutive polls each see at most `QUIET_ROW_WRITES_MAX` row writes.
const QUIET_POLLS_MIN: u32 = 4;
const QUIET_ROW_WRITES_MAX: u64 = 2_000;

/// Limits the time that a start after a crash spends on replay.
#[derive(Default)]
struct ReplayTrigger {
    last_row_writes: u64,
    quiet_polls: u32,
}

impl ReplayTrigger {
    /// Call this once per poll, with the row writes since the last checkpoint.
    fn is_due(&mut self, row_writes: u64, devices: u64) -> bool {
        let is_quiet = row_writes.abs_diff(self.last_row_writes) <= QUIET_ROW_WRITES_MAX;
        self.last_row_writes = row_writes;
        self.quiet_polls = if is_quiet { self.quiet_polls.saturating_add(1) } else { 0 };
        let factor = if self.quiet_polls >= QUIET_POLLS_MIN { 1 } else { BUSY_FACTOR };
        row_writes >= factor * (devices / DEVICES_PER_ROW_WRITE).max(ROW_WRITES_MIN)
    }
}

/// A bulk change touches every page, so each of its checkpoints writes all data. With a fixed threshold, the time of an
/// import would be quadratic.
fn default_log_bytes(live_bytes: u64) -> u64 {
    LOG_BYTES_MIN.max(live_bytes / 4)
}

/// If `urgent` is set, the first checkpoint is taken immediately, because no fallback checkpoint is left.
pub(super) async fn take_checkpoints(
    raft: Arc<RaftNode>,
    machine: MachineHandle,
    checkpoint: CheckpointConfig,
    mut urgent: bool,
) {
    let mut ticks = interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut last = Instant::now();
    let mut due_since = None;
    let mut replay = ReplayTrigger::default();
    loop {
        ticks.tick().await;
        let ApplyWork { payload_bytes: log_growth, row_writes } = machine.work_since_checkpoint();
        let (devices, live_bytes) = {
            let snapshot = machine.reader().snapshot();
            (snapshot.device_count(), snapshot.live_bytes())
        };
        let log_bytes = checkpoint.log_bytes.unwrap_or_else(|| default_log_bytes(live_bytes));
        let due = replay.is_due(row_writes, devices)
            || urgent
            || log_growth >= log_bytes
            || (log_growth > 0 && last.elapsed() >= checkpoint.interval);
        if !due {
            continue;
        }
        // A checkpoint purges the log. A lagging follower, including one that is still receiving a snapshot,
        // would then need another snapshot. Under steady load it would never catch up.
        let since = *due_since.get_or_insert_with(Instant::now);
        let may_defer =
            since.elapsed() < DEFER_MAX && log_growth < log_bytes.saturating_mul(DEFER_LOG_FACTOR_MAX);
        if !urgent && may_defer && raft.has_member_catching_up(KEPT_ENTRIES, FOLLOWER_SILENCE_MAX) {
            continue;
        }
        due_since = None;
        if !checkpoint_all(&machine, || raft.checkpoint()).await {
            return;
        }
        (last, urgent) = (Instant::now(), false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEVICES: u64 = 10_000_000;

    /// Returns the number of the first poll that finds a checkpoint due.
    fn first_due(row_writes_at: impl Fn(u64) -> u64) -> Option<u64> {
        let mut trigger = ReplayTrigger::default();
        (1..1_000).find(|poll| trigger.is_due(row_writes_at(*poll), DEVICES))
    }

    #[test]
    fn burst_is_checkpointed_when_it_ends() {
        assert_eq!(first_due(|poll| 50_000 * poll.min(20)), Some(24));
        assert_eq!(first_due(|poll| 50_000 * poll.min(6)), None, "a short replay needs no checkpoint");
    }

    #[test]
    fn steady_load_has_a_bounded_replay() {
        assert_eq!(first_due(|poll| 1_250 * poll), Some(DEVICES / 32 / 1_250));
        assert_eq!(first_due(|poll| 50_000 * poll), Some(DEVICES / 2 / 50_000));
    }
}
