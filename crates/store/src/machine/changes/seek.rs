//! Finds positions in the change log.

use berth_core::{Revision, Timestamp};
use berth_proto::convert::time_message;
use berth_proto::internal::ChangeLog;
use berth_proto::v1::HistoryPoint;

use super::rows::StoredRow;
use crate::machine::{RowDamage, Snapshot};

/// The position after which a watcher starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Start {
    Revision(Revision),
    Time(Timestamp),
    /// This many changes before the end, or the start of the log.
    Last(u64),
}

#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum HistoryError {
    #[error("the feature level is too low for a history")]
    Disabled,
    /// The log starts after this point.
    #[error("the position is before the start of the history")]
    Trimmed(HistoryPoint),
    /// A restore has dropped any changes between these points.
    #[error("the position is between a backup and its restore")]
    Lost { backup: HistoryPoint, restore: HistoryPoint },
    #[error(transparent)]
    Damage(#[from] RowDamage),
}

impl Snapshot {
    /// The history holds every change after this point. `None` if the feature level is too low.
    pub fn history_start(&self) -> Option<HistoryPoint> {
        self.meta().changes.map(|log| start_of(&log))
    }

    pub fn history_bytes(&self) -> u64 {
        self.meta().changes.map_or(0, |log| log.bytes)
    }
}

fn start_of(log: &ChangeLog) -> HistoryPoint {
    point(Revision(log.start_revision), Timestamp(log.start_ms))
}

fn point(revision: Revision, time: Timestamp) -> HistoryPoint {
    HistoryPoint { revision: revision.0, time: Some(time_message(time)) }
}

/// Returns the log, if it still has row `number`.
pub(super) fn log_from(snapshot: &Snapshot, number: u64) -> Result<ChangeLog, HistoryError> {
    let log = snapshot.meta().changes.ok_or(HistoryError::Disabled)?;
    if number < log.first_row { Err(HistoryError::Trimmed(start_of(&log))) } else { Ok(log) }
}

/// Returns the number of the first row after `start`, and the revision that `start` stands for.
pub(super) fn seek(snapshot: &Snapshot, start: Start) -> Result<(u64, Revision), HistoryError> {
    let (log, rows) = (log_from(snapshot, u64::MAX)?, snapshot.rows());
    let (after, until) = match start {
        Start::Revision(revision) => (revision, Timestamp(u64::MAX)),
        Start::Time(time) => (Revision(u64::MAX), time),
        Start::Last(count) => (revision_before_last(snapshot, &log, count)?, Timestamp(u64::MAX)),
    };
    if after.0 < log.start_revision || until.0 < log.start_ms {
        return Err(HistoryError::Trimmed(start_of(&log)));
    }
    let (mut low, mut high, mut passed) = (log.first_row, log.next_row, Revision(log.start_revision));
    while low < high {
        let middle = low.midpoint(high);
        match StoredRow::read(rows, middle)? {
            row if row.revision <= after && row.time <= until => (low, passed) = (middle + 1, row.revision),
            _ => high = middle,
        }
    }
    let revision = if matches!(start, Start::Time(_)) { passed } else { after };
    if low < log.next_row {
        let row = StoredRow::read(rows, low)?;
        if let Some(backup) = row.decode()?.change.and_then(|change| change.restored_from) {
            let sortable = |point: HistoryPoint| point.time.map(|time| (time.seconds, time.nanos));
            let is_lost = match start {
                Start::Time(time) => sortable(point(revision, time)) > sortable(backup),
                _ => revision.0 > backup.revision,
            };
            if is_lost {
                return Err(HistoryError::Lost { backup, restore: point(row.revision, row.time) });
            }
        }
    }
    Ok((low.min(log.next_row), revision))
}

fn revision_before_last(snapshot: &Snapshot, log: &ChangeLog, count: u64) -> Result<Revision, RowDamage> {
    let mut remaining = count;
    if count < log.next_row - log.first_row {
        for number in (log.first_row..log.next_row).rev() {
            let row = StoredRow::read(snapshot.rows(), number)?;
            if remaining == 0 {
                return Ok(row.revision);
            }
            remaining -= u64::from(row.has_cause());
        }
    }
    Ok(Revision(log.start_revision))
}
