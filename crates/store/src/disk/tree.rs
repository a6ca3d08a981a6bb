//! Wraps one sled tree, and adds explicit syncs and a watchdog for panics and hangs.

use super::DiskError;
use super::data_dir::sync_dir;
use super::keys::{KEY_BYTES, PartKey};
use rustix::fs::FlockOperation;
use std::fs::{self, File};
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// The file in which sled keeps the pages.
pub(super) const DATABASE: &str = "db";
/// sled's cache size. Startup, snapshots and scrubs read each value once, so a larger cache would only hold memory.
const CACHE_BYTES: u64 = 1 << 20;
/// Extra lookups per scanned value, to make sled enforce its cache limit.
///
/// sled checks the limit only after 64 node accesses in one of its 256 cache shards. A scan accesses a node
/// once for all 16 values. Without extra lookups, a scan of 3 million devices leaves every node in memory.
const EXTRA_LOOKUPS: usize = 2;
/// The same for written values. A new node has eight, so sled evicts it as soon as the next one is full.
const WRITE_LOOKUPS: usize = 8;
/// Interval of sled's background flush and garbage collection. Without that thread, the file only grows.
const FLUSH_MS: u64 = 200;
/// Maximum wait for sled to unlock its file after a drop. sled defers its cleanup.
const LOCK_WAIT: Duration = Duration::from_secs(5);
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(5);
const READ_AHEAD_BYTES: usize = 128 << 10;
/// The error for a read at an invalid offset.
const EINVAL: i32 = rustix::io::Errno::INVAL.raw_os_error();
/// Large enough to amortize a batch's wait for the disk. sled holds several copies of a batch, and the allocator keeps that memory.
pub(crate) const BATCH_OPS_MAX: usize = 128;

pub(crate) struct PageTree {
    db: sled::Db,
    dir: PathBuf,
    /// A separate descriptor for sled's file. It syncs the same inode and receives its write-back errors.
    file: File,
}

impl PageTree {
    /// Opens or creates the tree in `dir`.
    pub(crate) fn open(dir: &Path) -> Result<Self, DiskError> {
        let deadline = Instant::now() + LOCK_WAIT;
        let config = || {
            sled::Config::new()
                .path(dir)
                .cache_capacity(CACHE_BYTES)
                .flush_every_ms(Some(FLUSH_MS))
                .mode(sled::Mode::LowSpace)
        };
        let path = dir.join(DATABASE);
        let db = loop {
            match with_read_ahead(&path, || config().open()) {
                Ok(db) => break db,
                Err(e) if e.to_string().contains("could not acquire lock") => {
                    if Instant::now() >= deadline {
                        return Err(DiskError::InUse { dir: dir.to_path_buf() });
                    }
                    std::thread::sleep(LOCK_RETRY_INTERVAL);
                }
                Err(e) => return Err(store_error("open", dir, &e)),
            }
        };
        let file = File::open(&path).map_err(|e| DiskError::io("open", &path, e))?;
        Ok(Self { db, dir: dir.to_path_buf(), file })
    }

    /// Creates a tree in an empty directory and syncs the new files and their directory entries.
    pub(crate) fn create(dir: &Path) -> Result<Self, DiskError> {
        let tree = Self::open(dir)?;
        tree.sync()?;
        let conf = dir.join("conf");
        let file = File::open(&conf).map_err(|e| DiskError::io("open", &conf, e))?;
        file.sync_all().map_err(|source| DiskError::Sync { path: conf, source })?;
        sync_dir(dir)?;
        Ok(tree)
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Applies a batch that inserts the keys `inserted`. It is durable after the next [`PageTree::sync`].
    pub(crate) fn apply(&self, batch: sled::Batch, inserted: &[[u8; KEY_BYTES]]) -> Result<(), DiskError> {
        self.db.apply_batch(batch).map_err(|e| store_error("write", &self.dir, &e))?;
        // Even a small batch queues two buffers. sled can deadlock once buffers occupy all seven of its I/O threads: the
        // writer holds a lock that they need, and waits for a truncation that is queued behind them.
        self.flush()?;
        inserted.iter().try_for_each(|key| self.touch(key, WRITE_LOOKUPS))
    }

    fn flush(&self) -> Result<(), DiskError> {
        self.db.flush().map(drop).map_err(|e| store_error("flush", &self.dir, &e))
    }

    fn touch(&self, key: &[u8], lookups: usize) -> Result<(), DiskError> {
        (0..lookups)
            .try_for_each(|_| self.db.contains_key(key).map(drop))
            .map_err(|e| store_error("read", &self.dir, &e))
    }

    /// Makes all writes durable. On Linux, sled's flush only starts the write-back.
    ///
    /// On macOS, only `F_FULLFSYNC` is durable. The syncs of [`File`] use it, but a plain `fsync` does not.
    pub(crate) fn sync(&self) -> Result<(), DiskError> {
        self.flush()?;
        self.file.sync_data().map_err(|source| DiskError::Sync { path: self.dir.join(DATABASE), source })
    }

    /// Closes the tree and syncs its files, which then no longer change. Returns `false` if it is still in
    /// use.
    pub(crate) fn close(self) -> Result<bool, DiskError> {
        let Self { db, dir, file } = self;
        drop(db);
        // sled holds the file lock while any of its threads can still write.
        let deadline = Instant::now() + LOCK_WAIT;
        while let Err(errno) = rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
            if errno != rustix::io::Errno::WOULDBLOCK {
                return Err(DiskError::io("lock", &dir.join(DATABASE), errno.into()));
            }
            if Instant::now() >= deadline {
                return Ok(false);
            }
            std::thread::sleep(LOCK_RETRY_INTERVAL);
        }
        // Sync the original descriptor: one opened after a write-back error may not report that error.
        file.sync_data().map_err(|source| DiskError::Sync { path: dir.join(DATABASE), source })?;
        sync_files(&dir)?;
        Ok(true)
    }

    pub(crate) fn disk_bytes(&self) -> Result<u64, DiskError> {
        self.db.size_on_disk().map_err(|e| store_error("measure its size", &self.dir, &e))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.db.is_empty()
    }

    /// Visits values in key order, starting at `from`, until `visit` returns `false`. A malformed key is
    /// damage.
    pub(crate) fn walk(
        &self,
        from: [u8; KEY_BYTES],
        mut visit: impl FnMut(PartKey, sled::IVec) -> Result<bool, DiskError>,
    ) -> Result<(), DiskError> {
        for item in self.db.range(from..) {
            let (raw, value) = item.map_err(|e| store_error("read", &self.dir, &e))?;
            self.touch(&raw, EXTRA_LOOKUPS)?;
            let Some(key) = PartKey::decode(&raw) else {
                return Err(DiskError::Damaged {
                    dir: self.dir.clone(),
                    reason: format!("a stored key of {} bytes is malformed", raw.len()),
                });
            };
            if !visit(key, value)? {
                break;
            }
        }
        Ok(())
    }
}

/// Reads `path` into the OS cache while `work` runs. sled recovers on one thread, which would wait for each of its reads.
fn with_read_ahead<T>(path: &Path, work: impl FnOnce() -> T) -> T {
    let Ok(mut file) = File::open(path) else { return work() };
    std::thread::scope(|scope| {
        // The sender is dropped when `work` returns or panics.
        let (_working, done) = mpsc::sync_channel::<()>(0);
        let _ = std::thread::Builder::new().spawn_scoped(scope, move || {
            let mut buffer = vec![0; READ_AHEAD_BYTES];
            while done.try_recv() == Err(mpsc::TryRecvError::Empty) && file.read_exact(&mut buffer).is_ok() {}
        });
        work()
    })
}

/// Runs `work` on a new thread and abandons it after `timeout`. sled can panic or hang on damaged files. A
/// panic is reported as damage to `dir`, and a hang as a timeout.
pub(crate) fn run_with_watchdog<T: Send + 'static>(
    dir: &Path,
    timeout: Duration,
    work: impl FnOnce() -> Result<T, DiskError> + Send + 'static,
) -> Result<T, DiskError> {
    let (sender, receiver) = mpsc::sync_channel(1);
    let thread = std::thread::Builder::new().name("berth-open".to_owned()).spawn(move || {
        // The receiver is gone after a timeout.
        let _ = sender.send(work());
    });
    let thread = thread.map_err(|e| DiskError::io("start a thread to open", dir, e))?;
    // No simulated time passes while this thread waits. A limit in real time would fail tests on a busy machine.
    let timeout = if berth_host::is_simulated() { Duration::MAX } else { timeout };
    match receiver.recv_timeout(timeout) {
        Ok(result) => result,
        Err(mpsc::RecvTimeoutError::Timeout) => {
            Err(DiskError::OpenTooSlow { dir: dir.to_path_buf(), seconds: timeout.as_secs() })
        }
        Err(mpsc::RecvTimeoutError::Disconnected) => {
            let panic = thread.join().err();
            let message = panic.as_ref().and_then(|p| {
                p.downcast_ref::<&str>()
                    .map(|s| (*s).to_owned())
                    .or_else(|| p.downcast_ref::<String>().cloned())
            });
            let reason = format!("the page store panicked: {}", message.unwrap_or_default());
            Err(DiskError::Damaged { dir: dir.to_path_buf(), reason })
        }
    }
}

/// Removes sled's partially written internal snapshots, which sled would treat as complete and then fail to
/// open. The previous snapshot still exists, because sled removes it only after the rename.
pub(crate) fn clear_leftovers(dir: &Path) -> Result<(), DiskError> {
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(()),
        Err(e) => return Err(DiskError::io("list", dir, e)),
    };
    for entry in entries {
        let path = entry.map_err(|e| DiskError::io("list", dir, e))?.path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if name.starts_with("snap.") && name.ends_with(".generating") {
            fs::remove_file(&path).map_err(|e| DiskError::io("remove", &path, e))?;
        }
    }
    Ok(())
}

/// Syncs all files in `dir` and the directory itself.
fn sync_files(dir: &Path) -> Result<(), DiskError> {
    for entry in fs::read_dir(dir).map_err(|e| DiskError::io("list", dir, e))? {
        let path = entry.map_err(|e| DiskError::io("list", dir, e))?.path();
        let synced = File::open(&path).and_then(|file| file.sync_all());
        synced.map_err(|source| DiskError::Sync { path, source })?;
    }
    sync_dir(dir)
}

/// Total size of the files under a closed directory.
pub(crate) fn dir_size(dir: &Path) -> Result<u64, DiskError> {
    let failed = |e| DiskError::io("measure the size of", dir, e);
    let mut bytes = 0;
    for entry in fs::read_dir(dir).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let metadata = entry.metadata().map_err(failed)?;
        bytes += if metadata.is_dir() { dir_size(&entry.path())? } else { metadata.len() };
    }
    Ok(bytes)
}

fn store_error(action: &'static str, dir: &Path, error: &sled::Error) -> DiskError {
    let os_error = match error {
        // An invalid offset comes from corrupt data, not from a failing disk.
        sled::Error::Io(error) if error.raw_os_error() == Some(EINVAL) => None,
        // sled drops the OS error code when it repeats an earlier error.
        sled::Error::Io(error)
            if error.raw_os_error().is_some() || error.kind() == ErrorKind::StorageFull =>
        {
            Some(error.kind())
        }
        _ => None,
    };
    DiskError::Store { action, dir: dir.to_path_buf(), problem: error.to_string(), os_error }
}

#[cfg(test)]
impl PageTree {
    pub(crate) fn raw(&self) -> &sled::Db {
        &self.db
    }

    /// Makes all later syncs fail by replacing the descriptor with a pipe.
    pub(crate) fn break_sync(&mut self) {
        let (reader, _) = std::io::pipe().unwrap();
        self.file = File::from(std::os::fd::OwnedFd::from(reader));
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn watchdog_reports_panic_as_damage_and_hang_as_timeout() {
        let dir = Path::new("nowhere");
        // Printing the panic's backtrace can take seconds on a busy machine.
        let ample = Duration::from_secs(600);
        let panicked = run_with_watchdog::<()>(dir, ample, || panic!("node is torn"));
        assert_matches!(panicked, Err(DiskError::Damaged { reason, .. }) if reason.contains("node is torn"));
        let (release, blocker) = mpsc::channel::<()>();
        let hung = run_with_watchdog(dir, Duration::from_millis(10), move || {
            let _ = blocker.recv();
            Ok(())
        });
        assert_matches!(hung, Err(DiskError::OpenTooSlow { .. }));
        drop(release);
        assert_matches!(run_with_watchdog(dir, ample, || Ok(7)), Ok(7));
    }
}
