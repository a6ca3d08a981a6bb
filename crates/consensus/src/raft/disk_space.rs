//! Disk space, which nodes report in `Hello` responses.
//!
//! The leader accepts writes only while a quorum has enough space.

use std::collections::BTreeMap;

use parking_lot::Mutex;

/// Free disk space, and the minimum that writes need. Readers see both values of one measurement.
#[derive(Debug, Default)]
pub struct SharedDiskSpace {
    free_and_needed: Mutex<(u64, u64)>,
}

impl SharedDiskSpace {
    pub fn set(&self, free_bytes: u64, needed_bytes: u64) {
        *self.free_and_needed.lock() = (free_bytes, needed_bytes);
    }

    /// Returns `(free_bytes, needed_bytes)`. Both are zero before the first measurement.
    pub fn get(&self) -> (u64, u64) {
        *self.free_and_needed.lock()
    }
}

/// The disk space that the voters reported.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VoterDiskSpace {
    /// Total number of voters.
    pub voters: usize,
    /// `(free_bytes, needed_bytes)` by node ID. Voters that did not respond are absent.
    pub reports: BTreeMap<u64, (u64, u64)>,
}

impl VoterDiskSpace {
    /// If no majority has enough space, returns the report of the voter that would complete one. A voter
    /// without a report is assumed to have space.
    #[must_use]
    pub fn quorum_shortage(&self) -> Option<(u64, u64)> {
        let mut short: Vec<_> =
            self.reports.values().filter(|(free, needed)| free < needed).copied().collect();
        // Smallest shortfall first: freeing space on these voters restores a quorum soonest.
        short.sort_by_key(|(free, needed)| needed - free);
        let with_space = self.voters.saturating_sub(short.len());
        let quorum = self.voters / 2 + 1;
        quorum.checked_sub(with_space + 1).and_then(|missing| short.get(missing)).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reader_never_mixes_two_measurements() {
        let space = SharedDiskSpace::default();
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| (0..1_000_000).for_each(|bytes| space.set(bytes, bytes)));
            while !writer.is_finished() {
                let (free_bytes, needed_bytes) = space.get();
                assert_eq!(free_bytes, needed_bytes);
            }
        });
    }

    #[test]
    fn shortage_is_reported_only_without_majority() {
        let space = |voters, reports: &[(u64, u64)]| VoterDiskSpace {
            voters,
            reports: (1..).zip(reports.iter().copied()).collect(),
        };
        let (full, fuller, free) = ((5, 10), (1, 10), (50, 10));
        assert_eq!(space(3, &[free, free, full]).quorum_shortage(), None);
        assert_eq!(space(3, &[free, fuller, full]).quorum_shortage(), Some(full));
        assert_eq!(space(3, &[full, fuller, full]).quorum_shortage(), Some(full));
        assert_eq!(
            space(3, &[free, full]).quorum_shortage(),
            None,
            "a voter without a report may have space"
        );
        assert_eq!(space(1, &[full]).quorum_shortage(), Some(full));
        assert_eq!(space(2, &[free, full]).quorum_shortage(), Some(full));
        assert_eq!(space(1, &[(0, 0)]).quorum_shortage(), None, "not measured yet");
    }
}
