//! Output files that appear complete or not at all.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use crate::failure::Failure;

/// A temporary file that `finish` renames into place. Dropping it earlier removes it.
pub struct AtomicFile {
    file: File,
    path: PathBuf,
    /// The final path. `None` if no rename is pending.
    destination: Option<PathBuf>,
}

impl AtomicFile {
    /// Follows symbolic links. Writes directly to a target that is not a regular file, such as a pipe.
    pub fn create(target: &Path) -> Result<Self, Failure> {
        Self::with_mode(target, 0o666)
    }

    /// Like [`Self::create`], but only the owner can read the file.
    pub fn create_private(target: &Path) -> Result<Self, Failure> {
        Self::with_mode(target, 0o600)
    }

    fn with_mode(target: &Path, mode: u32) -> Result<Self, Failure> {
        let destination = target.canonicalize().unwrap_or_else(|_| target.to_path_buf());
        if fs::metadata(&destination).is_ok_and(|metadata| !metadata.is_file()) {
            let file = OpenOptions::new().write(true).open(&destination);
            let file = file.map_err(|e| Failure::file("write to", target, &e))?;
            return Ok(Self { file, path: destination, destination: None });
        }
        let mut name = destination.as_os_str().to_owned();
        name.push(".unfinished");
        let path = PathBuf::from(name);
        let file = OpenOptions::new().write(true).create(true).truncate(false).mode(mode).open(&path);
        let file = file.map_err(|e| Failure::file("create", &path, &e))?;
        // Some file systems have no locks. That is no reason to fail.
        if let Err(TryLockError::WouldBlock) = file.try_lock() {
            let target = target.display();
            return Err(Failure::refused(format!(
                "another command is writing {target}; wait, or choose another file"
            )));
        }
        file.set_len(0).map_err(|e| Failure::file("write", &path, &e))?;
        Ok(Self { file, path, destination: Some(destination) })
    }

    /// Returns the path of the temporary file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn write(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        self.file.write_all(bytes).map_err(|e| Failure::file("write", &self.path, &e))
    }

    pub fn finish(mut self) -> Result<(), Failure> {
        let Some(destination) = &self.destination else { return Ok(()) };
        self.file.sync_all().map_err(|e| Failure::file("write", &self.path, &e))?;
        fs::rename(&self.path, destination)
            .map_err(|e| Failure::file("move the output to", destination, &e))?;
        self.destination = None;
        // A folder without read permission cannot be synced.
        let Ok(folder) = File::open(self.path.with_file_name(".")) else { return Ok(()) };
        folder.sync_all().map_err(|e| Failure::file("sync the folder of", &self.path, &e))
    }
}

impl Drop for AtomicFile {
    fn drop(&mut self) {
        if self.destination.is_some() {
            // The caller reports the original error.
            let _ = fs::remove_file(&self.path);
        }
    }
}
