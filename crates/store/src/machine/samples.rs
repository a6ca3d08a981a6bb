//! Records the state after each recent entry, so that nodes can compare it at equal log positions.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::raft::LogId;

/// Two nodes can be compared while one is at most this many entries behind. The samples take under 400 KiB.
const SAMPLES_MAX: usize = 8_192;

/// The state after one entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateSample {
    pub position: LogId,
    /// The log's clock. It depends only on the entries, not on the rules that apply them.
    pub stamp_ms: u64,
    /// The digest of all rows.
    pub digest: u128,
}

/// The samples of consecutive entries, up to the last applied one. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct StateSamples(Arc<Mutex<VecDeque<StateSample>>>);

impl StateSamples {
    /// Appends a sample. One that does not follow the last, as after a snapshot, replaces all others.
    pub fn record(&self, sample: StateSample) {
        let mut samples = self.0.lock();
        if samples.back().is_some_and(|last| last.position.index + 1 != sample.position.index) {
            samples.clear();
        } else if samples.len() == SAMPLES_MAX {
            samples.pop_front();
        }
        samples.push_back(sample);
    }

    /// Returns the last sample at or before `index`, unless it has been discarded.
    pub fn up_to(&self, index: u64) -> Option<StateSample> {
        let samples = self.0.lock();
        let behind = samples.back()?.position.index.saturating_sub(index);
        samples.iter().rev().nth(usize::try_from(behind).ok()?).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::log_id;

    #[test]
    fn samples_are_bounded_and_consecutive() {
        let samples = StateSamples::default();
        let record =
            |index| samples.record(StateSample { position: log_id(1, index), stamp_ms: 0, digest: 0 });
        let find = |index| samples.up_to(index).map(|sample| sample.position.index);
        let last = SAMPLES_MAX as u64;
        (0..=last).for_each(record);
        assert_eq!([0, 1, last, u64::MAX].map(find), [None, Some(1), Some(last), Some(last)]);
        record(last + 2);
        assert_eq!([last, last + 1, last + 2].map(find), [None, None, Some(last + 2)]);
    }
}
