//! Recovers a log whose last write reached the disk only in part.
//!
//! After a power failure, a file can have its new length but lack its last sectors, which read as zeros.
//! `raft-log` accepts such zeros only if they begin between two records.

use std::fs::{self, OpenOptions};
use std::io;
use std::path::Path;

/// The smallest unit that a disk writes atomically.
pub(super) const SECTOR_BYTES: usize = 512;

/// Runs `replay`. If it finds invalid data, retries without the zeroed sectors at the end of the newest file.
pub(super) fn replay_with_repair<T>(dir: &Path, replay: impl Fn() -> io::Result<T>) -> io::Result<T> {
    let damage = match replay() {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => error,
        result => return result,
    };
    let paths = fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    // The names contain fixed-width offsets.
    let newest = paths.into_iter().filter(|path| path.extension().is_some_and(|end| end == "wal")).max();
    let Some(newest) = newest else { return Err(damage) };
    let bytes = fs::read(&newest)?;
    let written = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    let written = written.next_multiple_of(SECTOR_BYTES);
    if written >= bytes.len() {
        return Err(damage);
    }
    let file = OpenOptions::new().write(true).open(&newest)?;
    file.set_len(written as u64)?;
    let result = replay();
    if result.is_err() {
        // The damage is elsewhere. Restore the zeros, because a damaged log must stay unchanged.
        file.set_len(bytes.len() as u64)?;
    }
    result
}
