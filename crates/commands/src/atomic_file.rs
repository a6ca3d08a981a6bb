//! Output files that appear complete or not at all.

use std::fs::{self, File, TryLockError};
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};

use berth_io::fs::{MODE_DEFAULT, MODE_PRIVATE, Replacement, Step, write_options};
use berth_io::terminal::escape_lines;

use crate::failure::Failure;
use crate::screen::Screen;

/// A temporary file that `finish` renames into place. Dropping it earlier removes it.
pub struct AtomicFile {
    output: Output,
    path: PathBuf,
}

enum Output {
    Replacement(Replacement),
    /// A target that is not a regular file.
    Direct(File),
    /// The process's stdout, under a name such as `/dev/stdout`.
    Stdout(File),
}

const READABLE: u32 = 0o444;

impl AtomicFile {
    /// Follows symbolic links. Writes directly to a target that is not a regular file, such as a pipe.
    /// A replaced file keeps its mode, and its owner if the caller may set that.
    pub fn create(target: &Path) -> Result<Self, Failure> {
        let Ok(old) = fs::metadata(target) else { return Self::with_mode(target, MODE_DEFAULT) };
        let new = Self::with_mode(target, old.mode() & MODE_DEFAULT)?;
        if let Output::Replacement(replacement) = &new.output {
            // Some file systems have neither owners nor modes, and only root can give a file away.
            let _ = fchown(replacement.file(), None, Some(old.gid()));
            // A umask that hides the file from others prevails.
            if replacement.file().metadata().is_ok_and(|new| new.mode() & READABLE == old.mode() & READABLE) {
                let _ = replacement.file().set_permissions(old.permissions());
            }
            let _ = fchown(replacement.file(), Some(old.uid()), None);
        }
        Ok(new)
    }

    /// Like [`Self::create`], but only the owner can read the file.
    pub fn create_private(target: &Path) -> Result<Self, Failure> {
        Self::with_mode(target, MODE_PRIVATE)
    }

    fn with_mode(target: &Path, mode: u32) -> Result<Self, Failure> {
        if let Some(stdout) = stdout_named(target) {
            return Ok(Self { output: Output::Stdout(stdout), path: target.to_path_buf() });
        }
        let destination = target.canonicalize().unwrap_or_else(|_| target.to_path_buf());
        if fs::metadata(&destination).is_ok_and(|metadata| !metadata.is_file()) {
            let file = write_options(mode).open(&destination);
            let file = file.map_err(|e| Failure::file("write to", target, &e))?;
            return Ok(Self { output: Output::Direct(file), path: destination });
        }
        let mut name = destination.as_os_str().to_owned();
        name.push(".unfinished");
        let path = PathBuf::from(name);
        let file = write_options(mode).create(true).truncate(false).open(&path);
        let file = file.map_err(|e| Failure::file("create", &path, &e))?;
        // Some file systems have no locks. That is no reason to fail.
        if let Err(TryLockError::WouldBlock) = file.try_lock() {
            let target = target.display();
            return Err(Failure::refused(format!(
                "another command is writing {target}; wait, or choose another file"
            )));
        }
        file.set_len(0).map_err(|e| Failure::file("write", &path, &e))?;
        Ok(Self { output: Output::Replacement(Replacement::new(file, path.clone(), destination)), path })
    }

    /// Returns the path of the temporary file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn is_terminal(&self) -> bool {
        matches!(&self.output, Output::Direct(file) | Output::Stdout(file) if file.is_terminal())
    }

    /// Finishes a command's output file. If that is stdout, the command's summary goes to stderr.
    pub fn finish_output(self, screen: &mut Screen) -> Result<(), Failure> {
        if matches!(self.output, Output::Stdout(_)) {
            screen.release_stdout()?;
        }
        self.finish()
    }

    pub fn write(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        let mut file = match &self.output {
            Output::Replacement(replacement) => replacement.file(),
            Output::Direct(file) | Output::Stdout(file) => file,
        };
        let escaped = self.is_terminal().then(|| escape_lines(&String::from_utf8_lossy(bytes)).into_owned());
        file.write_all(escaped.as_ref().map_or(bytes, String::as_bytes))
            .map_err(|e| Failure::file("write", &self.path, &e))
    }

    pub fn finish(self) -> Result<(), Failure> {
        let Output::Replacement(replacement) = self.output else { return Ok(()) };
        let destination = replacement.destination().to_path_buf();
        replacement.commit().or_else(|error| match error.step {
            Step::Create | Step::Write | Step::Sync => Err(Failure::file("write", &self.path, &error.source)),
            Step::Rename => Err(Failure::file("move the output to", &destination, &error.source)),
            // A folder without read permission cannot be synced.
            Step::OpenDir => Ok(()),
            Step::SyncDir => Err(Failure::file("sync the folder of", &self.path, &error.source)),
        })
    }
}

/// Returns stdout if `path` names the same file.
fn stdout_named(path: &Path) -> Option<File> {
    let stdout = File::from(io::stdout().as_fd().try_clone_to_owned().ok()?);
    let (open, named) = (stdout.metadata().ok()?, fs::metadata(path).ok()?);
    ((open.dev(), open.ino()) == (named.dev(), named.ino())).then_some(stdout)
}
