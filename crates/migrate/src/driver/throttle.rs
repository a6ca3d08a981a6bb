//! Slows background steps while lookups are running.
//!
//! Reads wait while a node applies a step. Back-to-back steps would delay every lookup, so the driver pauses
//! between them.

use std::time::Duration;

use berth_consensus::metrics::WorkMetrics;
use tokio::time::Instant;

/// Length of a pause, as a multiple of the step's duration.
const PAUSE_FACTOR: u32 = 4;
/// Limits the pause after a step that a slow disk has delayed.
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// Lookups per second below which the driver does not pause.
const READS_MIN: u128 = 500;

/// Measures one step and the lookups during it.
pub(super) struct StepThrottle {
    started: Instant,
    initial_reads: u64,
}

impl StepThrottle {
    pub(super) fn start(work: &WorkMetrics) -> Self {
        Self { started: Instant::now(), initial_reads: work.total_reads() }
    }

    /// Pauses after the step if the node is busy with lookups.
    pub(super) async fn pause(self, work: &WorkMetrics) {
        let reads = work.total_reads().wrapping_sub(self.initial_reads);
        let pause = pause_after(self.started.elapsed(), reads);
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
    }
}

fn pause_after(elapsed: Duration, reads: u64) -> Duration {
    let is_busy = u128::from(reads) * 1_000_000 >= READS_MIN * elapsed.as_micros() && reads > 0;
    if is_busy { (elapsed * PAUSE_FACTOR).min(PAUSE_MAX) } else { Duration::ZERO }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_is_proportional_and_only_under_read_load() {
        let elapsed = Duration::from_millis(10);
        assert_eq!(pause_after(elapsed, 0), Duration::ZERO);
        assert_eq!(pause_after(elapsed, 4), Duration::ZERO, "400 a second");
        assert_eq!(pause_after(elapsed, 5), Duration::from_millis(40), "500 a second");
        assert_eq!(pause_after(Duration::from_secs(2), 9_999), PAUSE_MAX);
        assert_eq!(pause_after(Duration::ZERO, 0), Duration::ZERO);
    }
}
