//! Detects that a running node has lost its files.
//!
//! An open file accepts writes and syncs after its deletion, so no write fails. The next start would lose them all.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use super::data_dir::{CURRENT, CurrentFile, DataDir, LOCK};
use super::tree::DATABASE;

impl DataDir {
    /// Checks the pages and the log. After a loss, [`Self::has_lost_files`] is true until a restart.
    pub fn check_files(&self, log_files: impl Fn() -> Vec<PathBuf>) {
        record_loss(
            &self.has_lost_pages,
            find_missing(|| self.page_files()).or_else(|| self.replaced_lock()),
        );
        record_loss(&self.has_lost_log, find_missing(log_files));
    }

    pub fn has_lost_files(&self) -> bool {
        self.has_lost_pages() || self.has_lost_log.load(Ordering::Relaxed)
    }

    /// Returns true if the next start would not find a new checkpoint.
    pub(super) fn has_lost_pages(&self) -> bool {
        self.has_lost_pages.load(Ordering::Relaxed)
    }

    fn page_files(&self) -> Vec<PathBuf> {
        let mut files = vec![self.path().join(CURRENT)];
        if let Ok(CurrentFile::Valid { active, .. }) = self.read_current() {
            files.push(active.join(DATABASE));
        }
        files
    }

    /// Returns the path of the lock if it names another file, as in a copy of the directory.
    fn replaced_lock(&self) -> Option<PathBuf> {
        let path = self.path().join(LOCK);
        let held = self.lock.metadata().ok()?;
        let present = path.metadata().ok()?;
        (held.ino() != present.ino()).then_some(path)
    }
}

fn find_missing(needed: impl Fn() -> Vec<PathBuf>) -> Option<PathBuf> {
    // A checkpoint or a purge can remove a file after it was listed, so a second listing must confirm it.
    needed().into_iter().find(|path| matches!(path.try_exists(), Ok(false)) && needed().contains(path))
}

fn record_loss(is_lost: &AtomicBool, missing: Option<PathBuf>) {
    if let Some(path) = missing
        && !is_lost.swap(true, Ordering::Relaxed)
    {
        tracing::error!(
            path = %path.display(),
            "a file of the data directory was deleted or replaced; this node stops accepting writes"
        );
    }
}
