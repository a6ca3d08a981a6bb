//! Disk statistics for metrics and status reports.

use std::time::Duration;

use berth_proto::error::NEEDED_WITHOUT_FILES;

/// Writes are rejected if less than 1/20 of the file system is free.
const FREE_TOTAL_DIVISOR: u64 = 20;
/// Writes are rejected if the free space is below this multiple of the live bytes. That leaves space for a
/// rewrite and a checkpoint.
const FREE_LIVE_FACTOR: u64 = 2;

/// Checkpoint statistics since the process started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskStats {
    /// The newest durable generation, or 0 before the first checkpoint.
    pub generation: u64,
    /// Total size of that generation's pages.
    pub live_bytes: u64,
    /// Size of sled's files.
    pub disk_bytes: u64,
    /// Completed checkpoints.
    pub checkpoints: u64,
    /// Checkpoints that wrote all pages to a new directory.
    pub rewrites: u64,
    /// Pages written by the last checkpoint.
    pub pages_written: u64,
    /// Bytes of pages written by the last checkpoint.
    pub bytes_written: u64,
    /// Duration of the last checkpoint.
    pub checkpoint_duration: Duration,
    pub open_duration: Duration,
    /// Snapshots being sent now.
    pub snapshots: usize,
}

impl DiskStats {
    /// Disk bytes per 100 live bytes.
    pub fn amplification_percent(&self) -> u64 {
        self.disk_bytes.saturating_mul(100) / self.live_bytes.max(1)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FreeSpace {
    /// Bytes available to this process.
    pub free_bytes: u64,
    pub total_bytes: u64,
}

impl FreeSpace {
    /// The space of a node that has lost its files. It counts as a full disk that no deletion can help.
    pub(crate) const WITHOUT_FILES: Self = Self { free_bytes: 0, total_bytes: u64::MAX };

    /// The required free space: 5% of the file system or twice `live_bytes`, whichever is larger.
    pub fn needed_bytes(&self, live_bytes: u64) -> u64 {
        if *self == Self::WITHOUT_FILES {
            return NEEDED_WITHOUT_FILES;
        }
        (self.total_bytes / FREE_TOTAL_DIVISOR).max(live_bytes.saturating_mul(FREE_LIVE_FACTOR))
    }

    /// Returns true if writes must be rejected to leave space for checkpoints and rewrites.
    pub fn is_low(&self, live_bytes: u64) -> bool {
        self.free_bytes < self.needed_bytes(live_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_is_low_below_5_percent_or_twice_live_bytes() {
        let space = FreeSpace { free_bytes: 100, total_bytes: 1_000 };
        assert!(!space.is_low(50));
        assert!(space.is_low(51));
        assert!(FreeSpace { free_bytes: 49, total_bytes: 1_000 }.is_low(0));
    }
}
