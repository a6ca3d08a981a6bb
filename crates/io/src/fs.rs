//! Replaces files atomically and durably.
//!
//! A replacement writes a temporary file, syncs it, renames it and syncs the directory. A crash leaves either
//! the old or the new contents. [`replace_file`] takes the contents at once, and [`Replacement`] as a stream.
//!
//! A symbolic link at the destination is replaced, not followed. All functions block.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// The file mode that leaves the permissions to the umask.
pub const MODE_DEFAULT: u32 = 0o666;
/// The file mode that admits only the owner.
pub const MODE_PRIVATE: u32 = 0o600;

/// The steps of a replacement, in order. The new contents are visible once `Rename` has succeeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    Create,
    Write,
    Sync,
    Rename,
    OpenDir,
    SyncDir,
}

/// A failed step. Callers convert it to their own error type.
#[derive(Debug)]
pub struct Error {
    pub step: Step,
    /// The temporary file, or the directory in the last two steps.
    pub path: PathBuf,
    pub source: io::Error,
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        error.source
    }
}

fn failed(step: Step, path: &Path) -> impl FnOnce(io::Error) -> Error {
    move |source| Error { step, path: path.to_path_buf(), source }
}

/// Replaces the contents of `path` with `bytes`. `mode` has an effect only on Unix.
///
/// `temporary` must be in the same directory. A failure can leave that file, and the next call overwrites it.
pub fn replace_file(path: &Path, temporary: &Path, mode: u32, bytes: &[u8]) -> Result<(), Error> {
    let file = write_options(mode).create(true).truncate(true).open(temporary);
    let mut file = file.map_err(failed(Step::Create, temporary))?;
    file.write_all(bytes).map_err(failed(Step::Write, temporary))?;
    commit(&file, temporary, path)
}

/// Returns options that open a file for writing, and give a new file `mode` on Unix.
pub fn write_options(#[cfg_attr(not(unix), expect(unused_variables))] mode: u32) -> fs::OpenOptions {
    let mut options = File::options();
    options.write(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, mode);
    options
}

/// A temporary file that replaces its destination on [`Replacement::commit`]. Dropping it earlier removes it.
#[derive(Debug)]
pub struct Replacement {
    file: File,
    temporary: PathBuf,
    destination: PathBuf,
    is_renamed: bool,
}

impl Replacement {
    /// Takes over `file`, which the caller has opened at `temporary`, in the directory of `destination`.
    pub fn new(file: File, temporary: PathBuf, destination: PathBuf) -> Self {
        Self { file, temporary, destination, is_renamed: false }
    }

    pub fn file(&self) -> &File {
        &self.file
    }

    pub fn destination(&self) -> &Path {
        &self.destination
    }

    pub fn commit(mut self) -> Result<(), Error> {
        let result = commit(&self.file, &self.temporary, &self.destination);
        // After the rename, another writer may own the temporary name.
        self.is_renamed = !matches!(result, Err(Error { step: Step::Sync | Step::Rename, .. }));
        result
    }
}

impl Drop for Replacement {
    fn drop(&mut self) {
        if !self.is_renamed {
            // The caller reports the original error.
            let _ = fs::remove_file(&self.temporary);
        }
    }
}

fn commit(file: &File, temporary: &Path, destination: &Path) -> Result<(), Error> {
    file.sync_all().map_err(failed(Step::Sync, temporary))?;
    rename(temporary, destination)
}

/// Durably renames a file or directory within its parent.
pub fn rename(from: &Path, to: &Path) -> Result<(), Error> {
    fs::rename(from, to).map_err(failed(Step::Rename, from))?;
    sync_parent(to)
}

/// Makes the directory entry of `path` durable.
pub fn sync_parent(path: &Path) -> Result<(), Error> {
    sync_dir(path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new(".")))
}

/// Makes the entries of a directory durable. Does nothing on Windows, where [`File::open`] refuses a directory.
pub fn sync_dir(dir: &Path) -> Result<(), Error> {
    if cfg!(windows) {
        return Ok(());
    }
    File::open(dir).map_err(failed(Step::OpenDir, dir))?.sync_all().map_err(failed(Step::SyncDir, dir))
}

#[cfg(all(test, unix))]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn file_is_replaced_with_the_given_mode() {
        let dir = tempfile::tempdir().unwrap();
        let (path, temporary) = (dir.path().join("file"), dir.path().join("file.next"));
        fs::write(&temporary, "left by a crash").unwrap();
        replace_file(&path, &temporary, MODE_DEFAULT, b"old").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"old");
        replace_file(&path, &temporary, MODE_PRIVATE, b"new").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, MODE_PRIVATE);
        assert!(!temporary.exists());

        fs::create_dir(&temporary).unwrap();
        let error = replace_file(&path, &temporary, MODE_PRIVATE, b"newer").unwrap_err();
        assert_eq!((error.step, error.path), (Step::Create, temporary));
        assert_eq!(fs::read(&path).unwrap(), b"new");
    }

    #[test]
    fn replacement_never_leaves_its_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let [path, folder, temporary] = ["file", "folder", "partial"].map(|name| dir.path().join(name));
        fs::write(&path, "old").unwrap();
        fs::create_dir(&folder).unwrap();
        let write = |destination: &Path| {
            let file = File::create_new(&temporary).unwrap();
            let replacement = Replacement::new(file, temporary.clone(), destination.to_path_buf());
            replacement.file().write_all(b"new").unwrap();
            replacement
        };
        drop(write(&path));
        assert_eq!(fs::read(&path).unwrap(), b"old");
        assert_eq!(write(&folder).commit().unwrap_err().step, Step::Rename);
        write(&path).commit().unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert!(!temporary.exists());
    }
}
