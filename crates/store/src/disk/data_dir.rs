//! The data directory: its lock, its pages directories, and the `CURRENT` file that names the active one.

use super::stats::FreeSpace;
use super::{DiskError, tree};
use berth_io::fs::{MODE_DEFAULT, replace_file};
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;

pub(super) const LOCK: &str = "LOCK";
pub(super) const CURRENT: &str = "CURRENT";
const CURRENT_NEXT: &str = "CURRENT.next";
/// First line of `CURRENT`. The number is the format version.
const CURRENT_HEADER: &str = "berth pages 1";
const BALLAST: &str = "BALLAST";
const RESERVE: &str = "RESERVE";
/// Space that lets a node reopen its page store and log on a full disk.
const RESERVE_BYTES: u64 = 8 << 20;
/// The length of this file is the number of consecutive timeouts while opening the pages.
const SLOW: &str = "SLOW";
const PAGES: &str = "pages-";
const FALLBACK: &str = "before pages-";
const QUARANTINE: &str = "quarantine-";
const BALLAST_STEP_BYTES: usize = 1 << 20;

/// A data directory, locked exclusively until this value is dropped.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    pub(super) lock: File,
    pub(super) has_lost_log: AtomicBool,
    pub(super) has_lost_pages: AtomicBool,
    /// Lets tests override the free space.
    #[cfg(test)]
    pub(crate) free_bytes: parking_lot::Mutex<Option<u64>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuarantineOutcome {
    /// The new location of the newest pages directory, or `None` if there were no pages.
    pub dir: Option<PathBuf>,
}

/// The parsed `CURRENT` file.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum CurrentFile {
    Missing,
    Valid {
        active: PathBuf,
        /// A closed directory with an older generation.
        fallback: Option<PathBuf>,
    },
    Damaged,
}

impl Drop for DataDir {
    /// Closing the file is not enough, because a child process shares the lock until it has started its program.
    fn drop(&mut self) {
        let _ = rustix::fs::flock(&self.lock, rustix::fs::FlockOperation::Unlock);
    }
}

impl DataDir {
    /// Locks the directory. Returns [`DiskError::InUse`] if it is already locked.
    ///
    /// A missing directory is created for its owner only. An existing one keeps its mode.
    pub fn lock(path: &Path) -> Result<Self, DiskError> {
        let is_new = !path.exists();
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(path)
            .map_err(|e| DiskError::io("create", path, e))?;
        let path = path.canonicalize().map_err(|e| DiskError::io("find", path, e))?;
        if is_new && let Some(parent) = path.parent() {
            sync_dir(parent)?;
        }
        let lock_path = path.join(LOCK);
        let lock = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&lock_path)
            .map_err(|e| DiskError::io("open", &lock_path, e))?;
        match rustix::fs::flock(&lock, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            Err(rustix::io::Errno::WOULDBLOCK) => return Err(DiskError::InUse { dir: path }),
            Err(errno) => return Err(DiskError::io("lock", &lock_path, errno.into())),
        }
        Ok(Self {
            path,
            lock,
            has_lost_log: AtomicBool::new(false),
            has_lost_pages: AtomicBool::new(false),
            #[cfg(test)]
            free_bytes: parking_lot::Mutex::default(),
        })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Moves the pages directories to quarantine, so the next open starts empty. It can be retried after an
    /// error.
    ///
    /// The caller must be able to rebuild the pages from a peer or from a complete log.
    pub fn quarantine(&self) -> Result<QuarantineOutcome, DiskError> {
        let mut moved = None;
        // The newest directory comes last, so its path is the one returned.
        let current = match self.read_current()? {
            CurrentFile::Valid { active, fallback } => fallback.into_iter().chain([active]).collect(),
            CurrentFile::Missing | CurrentFile::Damaged => self.pages_dirs()?,
        };
        let earlier = self.numbers(QUARANTINE)?;
        // Keep both directories: the older one may be the last intact copy.
        for dir in current.into_iter().filter(|dir| dir.exists()) {
            moved = Some(self.move_to_quarantine(&dir)?);
        }
        if moved.is_some() {
            self.remove_quarantined(earlier)?;
        }
        // Remove `CURRENT` last. While it exists, missing pages count as damage rather than as a new node.
        sync_dir(&self.path)?;
        remove_file(&self.path.join(CURRENT))?;
        sync_dir(&self.path)?;
        Ok(QuarantineOutcome { dir: moved })
    }

    pub fn free_space(&self) -> Result<FreeSpace, DiskError> {
        // Peers learn this value, so the real one would change a simulation's course.
        if berth_host::is_simulated() {
            return Ok(FreeSpace { free_bytes: 1 << 40, total_bytes: 2 << 40 });
        }
        let stat = rustix::fs::statvfs(&self.path)
            .map_err(|errno| DiskError::io("measure the free space of", &self.path, errno.into()))?;
        #[cfg(test)]
        if let Some(free_bytes) = *self.free_bytes.lock() {
            return Ok(FreeSpace { free_bytes, total_bytes: stat.f_blocks * stat.f_frsize });
        }
        Ok(FreeSpace {
            free_bytes: stat.f_bavail * stat.f_frsize,
            total_bytes: stat.f_blocks * stat.f_frsize,
        })
    }

    /// Reserves `bytes` in a ballast file, which can be deleted when the disk is full. Does nothing if a
    /// ballast of that size exists. A failed write removes the file.
    pub fn create_ballast(&self, bytes: u64) -> Result<(), DiskError> {
        let path = self.path.join(BALLAST);
        if self.has_ballast(bytes) {
            return Ok(());
        }
        let written = write_zeros(&path, bytes);
        if written.is_err() {
            remove_file(&path)?;
        }
        written.map_err(|e| DiskError::io("write", &path, e))
    }

    /// Allocates the reserve. Unlike the ballast, it is kept while the node runs, so other programs cannot take
    /// the space.
    pub fn create_reserve(&self) -> Result<(), DiskError> {
        let path = self.path.join(RESERVE);
        allocate(&path, RESERVE_BYTES).map_err(|e| DiskError::io("allocate", &path, e))
    }

    /// Releases the reserve and the ballast if the disk is too full to start. Returns true in that case.
    pub fn make_room_to_start(&self) -> Result<bool, DiskError> {
        let is_full = self.free_space().is_ok_and(|space| space.free_bytes < RESERVE_BYTES);
        if is_full {
            remove_file(&self.path.join(RESERVE))?;
            self.drop_ballast()?;
            // Journaling file systems reuse the blocks only after a commit.
            sync_dir(&self.path)?;
        }
        Ok(is_full)
    }

    pub fn has_ballast(&self, bytes: u64) -> bool {
        fs::metadata(self.path.join(BALLAST)).is_ok_and(|metadata| metadata.len() == bytes)
    }

    pub fn drop_ballast(&self) -> Result<(), DiskError> {
        remove_file(&self.path.join(BALLAST))
    }

    pub(crate) fn read_current(&self) -> Result<CurrentFile, DiskError> {
        let path = self.path.join(CURRENT);
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(e) if e.kind() == ErrorKind::NotFound => return Ok(CurrentFile::Missing),
            Err(e) => return Err(DiskError::io("read", &path, e)),
        };
        let text = std::str::from_utf8(&bytes).unwrap_or_default();
        if let Some(first) = unsupported_header(text) {
            return Err(DiskError::OtherRelease { path, detail: format!("its first line is {first:?}") });
        }
        let lines: Vec<&str> = text.lines().collect();
        let (number, fallback) = match lines[..] {
            [_, active, _] => (parse_number(active, PAGES), None),
            [_, active, fallback, _] => (parse_number(active, PAGES), parse_number(fallback, FALLBACK)),
            _ => (None, None),
        };
        match number {
            Some(number) if encode_current(number, fallback).as_bytes() == bytes => Ok(CurrentFile::Valid {
                active: self.pages_dir(number),
                fallback: fallback.map(|fallback| self.pages_dir(fallback)),
            }),
            _ => Ok(CurrentFile::Damaged),
        }
    }

    /// Atomically replaces `CURRENT`. This is the commit point of every creation, rewrite and snapshot
    /// install.
    pub(crate) fn write_current(&self, active: &Path, fallback: Option<&Path>) -> Result<(), DiskError> {
        let number = pages_number(active)?;
        let fallback = fallback.map(pages_number).transpose()?;
        let (next, current) = (self.path.join(CURRENT_NEXT), self.path.join(CURRENT));
        Ok(replace_file(&current, &next, MODE_DEFAULT, encode_current(number, fallback).as_bytes())?)
    }

    /// All pages directories, active or not, ordered by number.
    pub(crate) fn pages_dirs(&self) -> Result<Vec<PathBuf>, DiskError> {
        let mut numbers = self.numbers(PAGES)?;
        numbers.sort_unstable();
        Ok(numbers.into_iter().map(|number| self.pages_dir(number)).collect())
    }

    /// Creates an empty, inactive pages directory.
    pub(crate) fn new_pages_dir(&self) -> Result<PathBuf, DiskError> {
        loop {
            let dir = self.pages_dir(self.next_number(PAGES)?);
            match fs::create_dir(&dir) {
                Ok(()) => {
                    sync_dir(&self.path)?;
                    return Ok(dir);
                }
                // A concurrent checkpoint or install took this number.
                Err(e) if e.kind() == ErrorKind::AlreadyExists => {}
                Err(e) => return Err(DiskError::io("create", &dir, e)),
            }
        }
    }

    /// Cleans up after a crash. Removes temporary files and all pages directories except the two given.
    pub(crate) fn clear_leftovers(&self, active: &Path, fallback: Option<&Path>) -> Result<(), DiskError> {
        remove_file(&self.path.join(CURRENT_NEXT))?;
        for dir in self.pages_dirs()? {
            if dir == active || Some(&*dir) == fallback {
                tree::clear_leftovers(&dir)?;
            } else {
                fs::remove_dir_all(&dir).map_err(|e| DiskError::io("remove", &dir, e))?;
            }
        }
        Ok(())
    }

    /// Quarantines one pages directory. Earlier quarantined ones are deleted, because each is a full copy of
    /// the data.
    pub(crate) fn quarantine_one(&self, pages: &Path) -> Result<PathBuf, DiskError> {
        let earlier = self.numbers(QUARANTINE)?;
        let target = self.move_to_quarantine(pages)?;
        self.remove_quarantined(earlier)?;
        Ok(target)
    }

    fn move_to_quarantine(&self, pages: &Path) -> Result<PathBuf, DiskError> {
        let target = self.path.join(format!("{QUARANTINE}{}", self.next_number(QUARANTINE)?));
        fs::rename(pages, &target).map_err(|e| DiskError::io("quarantine", pages, e))?;
        Ok(target)
    }

    fn remove_quarantined(&self, numbers: Vec<u64>) -> Result<(), DiskError> {
        for number in numbers {
            let target = self.path.join(format!("{QUARANTINE}{number}"));
            fs::remove_dir_all(&target).map_err(|e| DiskError::io("remove", &target, e))?;
        }
        Ok(())
    }

    /// The number of consecutive timeouts while opening the pages.
    pub(crate) fn slow_opens(&self) -> u32 {
        let count = fs::metadata(self.path.join(SLOW)).map_or(0, |metadata| metadata.len());
        u32::try_from(count).unwrap_or(u32::MAX)
    }

    pub(crate) fn set_slow_opens(&self, count: u32) -> Result<(), DiskError> {
        let path = self.path.join(SLOW);
        if count == 0 {
            return remove_file(&path);
        }
        // Setting the length allocates no data blocks, so it works on a full disk.
        let written = File::create(&path).and_then(|file| file.set_len(count.into()));
        written.map_err(|e| DiskError::io("write", &path, e))
    }

    fn pages_dir(&self, number: u64) -> PathBuf {
        self.path.join(format!("{PAGES}{number}"))
    }

    fn next_number(&self, prefix: &str) -> Result<u64, DiskError> {
        let taken = self.numbers(prefix)?;
        match taken.iter().max().map_or(Some(1), |newest| newest.checked_add(1)) {
            Some(next) => Ok(next),
            // A directory numbered `u64::MAX` was created externally. Use the lowest free number.
            None => Ok((1..u64::MAX).find(|number| !taken.contains(number)).unwrap_or(u64::MAX)),
        }
    }

    fn numbers(&self, prefix: &str) -> Result<Vec<u64>, DiskError> {
        let failed = |e| DiskError::io("list", &self.path, e);
        let mut numbers = Vec::new();
        for entry in fs::read_dir(&self.path).map_err(failed)? {
            let name = entry.map_err(failed)?.file_name();
            numbers.extend(name.to_str().and_then(|name| parse_number(name, prefix)));
        }
        Ok(numbers)
    }
}

/// Makes the entries of a directory durable.
pub(crate) fn sync_dir(dir: &Path) -> Result<(), DiskError> {
    Ok(berth_io::fs::sync_dir(dir)?)
}

fn pages_number(pages: &Path) -> Result<u64, DiskError> {
    let name = pages.file_name().and_then(|name| name.to_str());
    name.and_then(|name| parse_number(name, PAGES)).ok_or_else(|| {
        let source = std::io::Error::new(ErrorKind::InvalidInput, "not a pages directory");
        DiskError::io("activate", pages, source)
    })
}

/// Returns the first line if `text` is an intact `CURRENT` file in another format version.
fn unsupported_header(text: &str) -> Option<&str> {
    let (body, crc) = text.split_at(text.rfind("crc32c ")?);
    let first = body.lines().next()?;
    let is_intact = crc.trim_end() == format!("crc32c {:08x}", crc32c::crc32c(body.as_bytes()));
    (is_intact && first != CURRENT_HEADER && first.starts_with("berth pages ")).then_some(first)
}

/// Encodes `CURRENT`: the header, the active directory, the fallback if any, and a CRC-32C, one per line.
fn encode_current(number: u64, fallback: Option<u64>) -> String {
    let fallback = fallback.map_or(String::new(), |fallback| format!("{FALLBACK}{fallback}\n"));
    let text = format!("{CURRENT_HEADER}\n{PAGES}{number}\n{fallback}");
    let crc = crc32c::crc32c(text.as_bytes());
    format!("{text}crc32c {crc:08x}\n")
}

/// Parses the number in a name such as `pages-7`. Only the canonical spelling is accepted.
fn parse_number(name: &str, prefix: &str) -> Option<u64> {
    let number: u64 = name.strip_prefix(prefix)?.parse().ok()?;
    (format!("{prefix}{number}") == name).then_some(number)
}

/// Allocates space for a file. Its length stays 0, and nothing is written.
#[cfg(target_os = "linux")]
fn allocate(path: &Path, bytes: u64) -> std::io::Result<()> {
    let file = OpenOptions::new().create(true).append(true).open(path)?;
    Ok(rustix::fs::fallocate(file, rustix::fs::FallocateFlags::KEEP_SIZE, 0, bytes)?)
}

/// Allocates space for a file by filling it, unless it is already full.
#[cfg(not(target_os = "linux"))]
fn allocate(path: &Path, bytes: u64) -> std::io::Result<()> {
    if fs::metadata(path).is_ok_and(|metadata| metadata.len() == bytes) {
        return Ok(());
    }
    write_zeros(path, bytes)
}

fn write_zeros(path: &Path, bytes: u64) -> std::io::Result<()> {
    let mut file = File::create(path)?;
    let zeros = vec![0; BALLAST_STEP_BYTES];
    let mut remaining = bytes;
    while remaining > 0 {
        let step = zeros.len().min(usize::try_from(remaining).unwrap_or(usize::MAX));
        file.write_all(&zeros[..step])?;
        remaining -= step as u64;
    }
    file.sync_all()
}

fn remove_file(path: &Path) -> Result<(), DiskError> {
    match fs::remove_file(path) {
        Err(e) if e.kind() != ErrorKind::NotFound => Err(DiskError::io("remove", path, e)),
        _ => Ok(()),
    }
}
