//! Replaces a node's files for a restore or recovery.
//!
//! The data directory can be a mount point, so the files move within it:
//!
//! 1. The caller writes the new files to `.berth-replace-new/`.
//! 2. The old files move to `.berth-replace-moving/`, which then becomes `.berth-replace-old/`.
//! 3. The new files move into the data directory.
//! 4. `.berth-replace-old/` becomes `before-recover/`, or is removed if it is empty. This commits the replacement.
//!
//! A node does not start while one of the three work folders exists. The next replacement first rolls back.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::data_dir::sync_dir;
use super::{DataDir, DiskError};

const NEW: &str = ".berth-replace-new";
const MOVING: &str = ".berth-replace-moving";
const OLD: &str = ".berth-replace-old";
const KEPT: &str = "before-recover";

/// A locked data directory whose files can be replaced. Dropping it rolls back an uncommitted replacement.
pub struct Replacement {
    dir: Arc<DataDir>,
}

impl Replacement {
    /// Creates and locks the directory, and rolls back an interrupted replacement.
    pub fn begin(path: &Path) -> Result<Self, DiskError> {
        let dir = Arc::new(DataDir::lock(path)?);
        roll_back(dir.path())?;
        Ok(Self { dir })
    }

    /// Returns true if a replacement in `path` is running or was interrupted.
    pub fn is_unfinished(path: &Path) -> bool {
        [NEW, MOVING, OLD].iter().any(|name| path.join(name).exists())
    }

    pub fn current(&self) -> &Arc<DataDir> {
        &self.dir
    }

    /// The folder for the new files.
    pub fn staging(&self) -> PathBuf {
        self.dir.path().join(NEW)
    }

    /// Activates the new files. Returns the folder with the old files, if there were any.
    pub fn commit(self) -> Result<Option<PathBuf>, DiskError> {
        let (steps, kept) = plan_commit(self.dir.path())?;
        steps.iter().try_for_each(Step::run).map(|()| kept)
    }
}

impl Drop for Replacement {
    fn drop(&mut self) {
        // If this fails, the next replacement repeats it.
        let _ = roll_back(self.dir.path());
    }
}

/// A file operation that is synced before the next one begins.
enum Step {
    CreateDir(PathBuf),
    Rename(PathBuf, PathBuf),
    Remove(PathBuf),
}

impl Step {
    fn run(&self) -> Result<(), DiskError> {
        let (action, path, result) = match self {
            Self::CreateDir(path) => ("create", path, fs::create_dir(path)),
            Self::Rename(from, to) => ("move", from, fs::rename(from, to)),
            Self::Remove(path) if path.is_dir() => ("remove", path, fs::remove_dir_all(path)),
            Self::Remove(path) => ("remove", path, fs::remove_file(path)),
        };
        result.map_err(|e| DiskError::io(action, path, e))?;
        if let Self::Rename(_, to) = self {
            to.parent().map_or(Ok(()), sync_dir)?;
        }
        path.parent().map_or(Ok(()), sync_dir)
    }
}

fn plan_commit(dir: &Path) -> Result<(Vec<Step>, Option<PathBuf>), DiskError> {
    let (new, moving, old) = (dir.join(NEW), dir.join(MOVING), dir.join(OLD));
    let old_moves = plan_moves(dir, &moving)?;
    let kept = (!old_moves.is_empty()).then(|| unused_name(dir));
    let mut steps = vec![Step::CreateDir(moving.clone())];
    steps.extend(old_moves);
    steps.push(Step::Rename(moving, old.clone()));
    steps.extend(plan_moves(&new, dir)?);
    steps.push(Step::Remove(new));
    steps.push(match &kept {
        Some(kept) => Step::Rename(old, kept.clone()),
        None => Step::Remove(old),
    });
    Ok((steps, kept))
}

fn roll_back(dir: &Path) -> Result<(), DiskError> {
    let (new, moving, old) = (dir.join(NEW), dir.join(MOVING), dir.join(OLD));
    if old.exists() {
        node_files(dir)?.iter().try_for_each(|name| Step::Remove(dir.join(name)).run())?;
        Step::Rename(old, moving.clone()).run()?;
    }
    if moving.exists() {
        plan_moves(&moving, dir)?.iter().try_for_each(Step::run)?;
        Step::Remove(moving).run()?;
    }
    if new.exists() {
        Step::Remove(new).run()?;
    }
    Ok(())
}

fn plan_moves(from: &Path, to: &Path) -> Result<Vec<Step>, DiskError> {
    Ok(node_files(from)?.iter().map(|name| Step::Rename(from.join(name), to.join(name))).collect())
}

/// Lists the entries that hold a node's state. The lock, the ballast and unrelated files stay in place.
fn node_files(dir: &Path) -> Result<Vec<OsString>, DiskError> {
    let names = fs::read_dir(dir).and_then(|entries| entries.map(|entry| Ok(entry?.file_name())).collect());
    let mut names: Vec<OsString> = names.map_err(|e| DiskError::io("list", dir, e))?;
    names.retain(|name| {
        name.to_str()
            .is_some_and(|name| matches!(name, "IDENTITY" | "CURRENT" | "log") || name.starts_with("pages-"))
    });
    Ok(names)
}

/// Chooses a name that preserves the files of earlier recoveries.
fn unused_name(dir: &Path) -> PathBuf {
    let (mut path, mut number) = (dir.join(KEPT), 1);
    while path.exists() {
        number += 1;
        path = dir.join(format!("{KEPT}-{number}"));
    }
    path
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEW_FILES: [&str; 4] = ["CURRENT", "IDENTITY", "log/a", "pages-1/db"];

    fn write_files(dir: &Path, names: &[&str], text: &str) {
        for path in names.iter().map(|name| dir.join(name)) {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
    }

    fn assert_files(dir: &Path, names: &[&str], text: &str) {
        assert_eq!(node_files(dir).unwrap().len(), names.len());
        for name in names {
            assert_eq!(fs::read_to_string(dir.join(name)).unwrap(), text, "{name}");
        }
    }

    #[test]
    fn crash_before_any_step_rolls_back() {
        for old_files in [&[][..], &["CURRENT", "IDENTITY", "log/b", "pages-1/db", "pages-7/db"]] {
            let temporary = tempfile::tempdir().unwrap();
            let dir = temporary.path();
            write_files(dir, old_files, "old");
            write_files(dir, &["notes.txt", "before-recover/IDENTITY"], "unrelated");
            for completed in 0.. {
                write_files(&dir.join(NEW), &NEW_FILES, "new");
                let (steps, kept) = plan_commit(dir).unwrap();
                steps[..completed].iter().try_for_each(Step::run).unwrap();
                assert_eq!(Replacement::is_unfinished(dir), completed < steps.len());
                roll_back(dir).unwrap();
                if completed == steps.len() {
                    assert_eq!(kept.is_none(), old_files.is_empty());
                    kept.iter().for_each(|kept| assert_files(kept, old_files, "old"));
                    break;
                }
                assert_files(dir, old_files, "old");
            }
            assert_files(dir, &NEW_FILES, "new");
            assert_files(&dir.join(KEPT), &["IDENTITY"], "unrelated");
            assert!(dir.join("notes.txt").exists());
        }
    }
}
