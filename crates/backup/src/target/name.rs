//! Names of scheduled backups: `CLUSTER_TIME_eEPOCH_rREVISION.berth`. A listing needs no further reads.

use std::fmt;

use time::format_description::BorrowedFormatItem;
use time::macros::format_description;
use time::{OffsetDateTime, PrimitiveDateTime};

use super::MARKER_SUFFIX;
use super::folder::PARTIAL_SUFFIX;

const TIME_FORMAT: &[BorrowedFormatItem<'_>] =
    format_description!("[year][month][day]T[hour][minute][second].[subsecond digits:3]Z");

/// Identifies a backup. The order compares the revision before the time, because clocks can be wrong.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct BackupName {
    pub cluster_id: String,
    pub restore_epoch: u32,
    pub revision: u64,
    pub created_ms: u64,
}

impl BackupName {
    /// Returns the backup that a file, marker or partial upload belongs to.
    pub(super) fn of_object(object: &str) -> Option<Self> {
        let file = object.trim_end_matches(PARTIAL_SUFFIX).trim_end_matches(MARKER_SUFFIX);
        let parts: Vec<_> = file.strip_suffix(".berth")?.split('_').collect();
        let [cluster_id, time, epoch, revision] = parts[..] else { return None };
        let time = PrimitiveDateTime::parse(time, TIME_FORMAT).ok()?.assume_utc();
        Some(Self {
            cluster_id: cluster_id.to_owned(),
            restore_epoch: epoch.strip_prefix('e')?.parse().ok()?,
            revision: revision.strip_prefix('r')?.parse().ok()?,
            created_ms: u64::try_from(time.unix_timestamp_nanos() / 1_000_000).ok()?,
        })
    }

    /// Returns true if this is an earlier backup of the same cluster.
    pub(super) fn precedes(&self, other: &Self) -> bool {
        self.cluster_id == other.cluster_id && self < other
    }
}

impl fmt::Display for BackupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = OffsetDateTime::from_unix_timestamp_nanos(i128::from(self.created_ms) * 1_000_000).ok();
        let time = time.and_then(|time| time.format(TIME_FORMAT).ok()).unwrap_or_default();
        write!(f, "{}_{time}_e{}_r{}.berth", self.cluster_id, self.restore_epoch, self.revision)
    }
}
