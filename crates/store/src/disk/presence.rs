//! Detects that a running node has lost its files.
//!
//! An open file accepts writes and syncs after its deletion, so no write fails. The next start would lose them all.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::atomic::Ordering;

use super::data_dir::{CURRENT, CurrentFile, DataDir, LOCK};
use super::tree::DATABASE;

impl DataDir {
    /// Checks the pages, and the files that `others` lists. After a loss, [`Self::has_lost_files`] is true until a restart.
    pub fn check_files(&self, others: impl Fn() -> Vec<PathBuf>) {
        if self.has_lost_files() {
            return;
        }
        let needed = || [self.page_files(), others()].concat();
        let is_missing = |path: &PathBuf| matches!(path.try_exists(), Ok(false));
        // A checkpoint or a purge can remove a file after it was listed, so a second listing must confirm it.
        let missing = needed().into_iter().find(|path| is_missing(path) && needed().contains(path));
        if let Some(path) = missing.or_else(|| self.replaced_lock()) {
            tracing::error!(
                path = %path.display(),
                "a file of the data directory was deleted or replaced; this node stops accepting writes"
            );
            self.has_lost_files.store(true, Ordering::Relaxed);
        }
    }

    pub fn has_lost_files(&self) -> bool {
        self.has_lost_files.load(Ordering::Relaxed)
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
