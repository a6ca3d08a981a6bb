//! Access to the state machine while openraft owns it: reads, statistics and snapshot transfers.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::keys;
use super::level::FeatureLevels;
use super::meta::MachineMeta;
use super::reader::{DirectoryReader, MachinePosition};
use super::samples::StateSamples;
use super::writer::EntryApplier;
use crate::disk::{
    DataDir, DiskError, DiskHandle, DiskStats, FreeSpace, RewriteUrgency, ScrubReport, SnapshotReader,
    StagingDir, VerifiedSnapshot,
};
use crate::pages::RootReader;
use crate::raft::{LogId, SnapshotHandle, SnapshotMeta};

/// Maximum time that an outgoing snapshot pins its pages. It allows 3 GB at the lowest configurable rate.
const SNAPSHOT_SEND_MAX: Duration = Duration::from_secs(3_600);

/// State shared by the machine and its handles.
pub(super) struct MachineShared {
    pub(super) dir: Arc<DataDir>,
    disk: DiskHandle,
    /// Locked while entries are applied.
    pub(super) writer: Mutex<EntryApplier>,
    published: RootReader<MachineMeta>,
    supported_level: u32,
    samples: StateSamples,
    position: watch::Sender<MachinePosition>,
    applied: watch::Sender<Option<LogId>>,
    checkpointed: watch::Sender<Option<LogId>>,
    pub(super) checkpoint_deferrals: watch::Sender<bool>,
    checkpoint: Mutex<Option<CheckpointInfo>>,
    /// The received snapshot that awaits installation, and its directory.
    staged: Mutex<Option<(PathBuf, VerifiedSnapshot)>>,
    /// A checkpoint must not be announced if an install began after its root was captured.
    installs_started: AtomicU64,
    applied_work: Mutex<ApplyWork>,
    checkpointed_work: Mutex<ApplyWork>,
}

/// The work of applying a part of the log. A replay repeats it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ApplyWork {
    pub payload_bytes: u64,
    /// Determines the replay time. A small command, such as a migration step, can write many rows.
    pub row_writes: u64,
}

#[derive(Clone)]
pub(super) struct CheckpointInfo {
    pub(super) meta: SnapshotMeta,
    pub(super) generation: u64,
    pub(super) completed_at: Instant,
}

impl MachineShared {
    pub(super) fn new(
        dir: Arc<DataDir>,
        disk: DiskHandle,
        writer: EntryApplier,
        position: MachinePosition,
    ) -> Self {
        Self {
            dir,
            disk,
            published: writer.pages.published(),
            supported_level: writer.supported_level,
            samples: writer.samples.clone(),
            writer: Mutex::new(writer),
            position: watch::Sender::new(position),
            applied: watch::Sender::new(position.applied),
            checkpointed: watch::Sender::new(None),
            checkpoint_deferrals: watch::Sender::new(false),
            checkpoint: Mutex::new(None),
            staged: Mutex::new(None),
            installs_started: AtomicU64::new(0),
            applied_work: Mutex::default(),
            checkpointed_work: Mutex::default(),
        }
    }

    pub(super) fn installs(&self) -> u64 {
        self.position.borrow().installs
    }

    /// Records the start of an install. Hold the checkpoint writer's lock when calling this or acting on
    /// [`MachineShared::installs_started`].
    pub(super) fn begin_install(&self) {
        self.installs_started.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn installs_started(&self) -> u64 {
        self.installs_started.load(Ordering::Relaxed)
    }

    /// Notifies watchers that the root at `position` is published.
    pub(super) fn notify_published(&self, position: MachinePosition, work: ApplyWork) {
        {
            let mut total = self.applied_work.lock();
            total.payload_bytes += work.payload_bytes;
            total.row_writes += work.row_writes;
        }
        self.position.send_replace(position);
        self.applied.send_replace(position.applied);
    }

    pub(super) fn applied_work(&self) -> ApplyWork {
        *self.applied_work.lock()
    }

    /// Announces a completed checkpoint. `work` is the value of `applied_work` when its root was captured.
    pub(super) fn notify_checkpoint(&self, meta: SnapshotMeta, generation: u64, work: ApplyWork) {
        let position = meta.last_log_id;
        *self.checkpoint.lock() = Some(CheckpointInfo { meta, generation, completed_at: Instant::now() });
        *self.checkpointed_work.lock() = work;
        self.checkpointed.send_replace(position);
    }

    pub(super) fn checkpointed(&self) -> watch::Receiver<Option<LogId>> {
        self.checkpointed.subscribe()
    }

    /// Sets how urgently the next checkpoint should be a rewrite, which allows the log to be purged.
    pub(super) fn request_rewrite(&self, urgency: RewriteUrgency) {
        self.disk.request_rewrite(urgency);
    }

    pub(super) fn checkpoint(&self) -> Option<CheckpointInfo> {
        self.checkpoint.lock().clone()
    }

    /// Returns the last checkpoint if it is at `position` and no scrub has found damage.
    pub(super) fn intact_checkpoint_at(&self, position: Option<LogId>) -> Option<CheckpointInfo> {
        let newest = self.checkpoint().filter(|newest| newest.meta.last_log_id == position);
        newest.filter(|_| !self.disk.is_damaged())
    }

    /// Takes the received snapshot if it is the one in `dir`.
    pub(super) fn take_staged(&self, dir: &std::path::Path) -> Option<VerifiedSnapshot> {
        let mut staged = self.staged.lock();
        match &*staged {
            Some((path, _)) if path == dir => staged.take().map(|(_, staged)| staged),
            _ => None,
        }
    }
}

/// A cheaply cloneable handle to the state machine.
#[derive(Clone)]
pub struct MachineHandle {
    shared: Arc<MachineShared>,
}

impl MachineHandle {
    pub(super) fn new(shared: Arc<MachineShared>) -> Self {
        Self { shared }
    }

    pub fn reader(&self) -> DirectoryReader {
        DirectoryReader::new(self.shared.published.clone(), self.shared.position.subscribe())
    }

    pub fn feature_levels(&self) -> FeatureLevels {
        FeatureLevels::from_meta(self.reader().snapshot().meta(), self.shared.supported_level)
    }

    pub fn samples(&self) -> StateSamples {
        self.shared.samples.clone()
    }

    /// Watches the last applied entry. The value changes only after that state is readable.
    pub fn applied(&self) -> watch::Receiver<Option<LogId>> {
        self.shared.applied.subscribe()
    }

    /// Watches the position of the last completed checkpoint.
    pub fn checkpointed(&self) -> watch::Receiver<Option<LogId>> {
        self.shared.checkpointed()
    }

    /// Signals each later checkpoint attempt that finds too little disk space. The value is true until the next attempt.
    pub fn checkpoint_deferrals(&self) -> watch::Receiver<bool> {
        self.shared.checkpoint_deferrals.subscribe()
    }

    /// Removes the rate limit from the running checkpoint and from later ones.
    pub fn lift_checkpoint_rate_limit(&self) {
        self.shared.disk.set_write_rate(None);
    }

    /// The work since the root of the last checkpoint was taken.
    pub fn work_since_checkpoint(&self) -> ApplyWork {
        let (saved, total) = (*self.shared.checkpointed_work.lock(), self.shared.applied_work());
        ApplyWork {
            payload_bytes: total.payload_bytes.saturating_sub(saved.payload_bytes),
            row_writes: total.row_writes.saturating_sub(saved.row_writes),
        }
    }

    /// Time since the last checkpoint was completed or loaded.
    pub fn checkpoint_age(&self) -> Option<Duration> {
        self.shared.checkpoint().map(|checkpoint| checkpoint.completed_at.elapsed())
    }

    /// Frees page versions that no reader needs. Blocking. Applying entries also does this, so only an idle
    /// node needs it.
    pub fn release_pages(&self) {
        // If the lock is taken, an apply is running and frees them.
        if let Some(mut writer) = self.shared.writer.try_lock() {
            writer.pages.release();
        }
    }

    pub fn disk_stats(&self) -> DiskStats {
        self.shared.disk.stats()
    }

    /// Returns the space for new writes. A node that has lost files has none.
    pub fn free_space(&self) -> Result<FreeSpace, DiskError> {
        if self.has_lost_files() {
            return Ok(FreeSpace::WITHOUT_FILES);
        }
        self.shared.dir.free_space()
    }

    /// See [`DataDir::check_files`]. Blocking.
    pub fn check_files(&self, log_files: impl Fn() -> Vec<PathBuf>) {
        self.shared.dir.check_files(log_files);
    }

    pub fn has_lost_files(&self) -> bool {
        self.shared.dir.has_lost_files()
    }

    /// See [`DataDir::create_reserve`].
    pub fn create_reserve(&self) -> Result<(), DiskError> {
        self.shared.dir.create_reserve()
    }

    /// See [`DataDir::create_ballast`].
    pub fn create_ballast(&self, bytes: u64) -> Result<(), DiskError> {
        self.shared.dir.create_ballast(bytes)
    }

    pub fn has_ballast(&self, bytes: u64) -> bool {
        self.shared.dir.has_ballast(bytes)
    }

    pub fn drop_ballast(&self) -> Result<(), DiskError> {
        self.shared.dir.drop_ballast()
    }

    /// Verifies the newest checkpoint on disk. Blocking. See [`DiskHandle::scrub`].
    pub fn scrub(&self, timeout: Duration, bytes_per_second: u64) -> Result<ScrubReport, DiskError> {
        self.shared.disk.scrub(timeout, bytes_per_second)
    }

    /// The last completed checkpoint, as a snapshot.
    pub fn last_snapshot(&self) -> Option<(SnapshotMeta, SnapshotHandle)> {
        let checkpoint = self.shared.checkpoint()?;
        Some((checkpoint.meta, SnapshotHandle::Checkpoint { generation: checkpoint.generation }))
    }

    /// Opens a checkpoint for sending. This call and the reader both block.
    ///
    /// Returns [`DiskError::NoCheckpoint`] if `handle` is no longer the newest checkpoint.
    pub fn send_snapshot(&self, handle: &SnapshotHandle) -> Result<SnapshotReader, DiskError> {
        let SnapshotHandle::Checkpoint { generation } = handle else { return Err(DiskError::NoCheckpoint) };
        let reader = self.shared.disk.snapshot(SNAPSHOT_SEND_MAX)?;
        if reader.manifest().generation == *generation { Ok(reader) } else { Err(DiskError::NoCheckpoint) }
    }

    /// Removes a received but uninstalled snapshot from disk and memory. Blocking.
    pub fn drop_received(&self, handle: &SnapshotHandle) {
        if let SnapshotHandle::Received { dir } = handle {
            drop(self.shared.take_staged(dir));
        }
    }

    /// Starts receiving a snapshot. This call and all methods of [`SnapshotDownload`] block.
    pub fn receive_snapshot(&self) -> Result<SnapshotDownload, DiskError> {
        // Discard any uninstalled snapshot, so at most one is pending.
        *self.shared.staged.lock() = None;
        let newest_local = self.shared.disk.stats().generation;
        Ok(SnapshotDownload {
            shared: Arc::clone(&self.shared),
            staging: StagingDir::create(&self.shared.dir, newest_local)?,
            last: None,
        })
    }
}

/// A snapshot that is being received. Dropping it removes its files.
pub struct SnapshotDownload {
    shared: Arc<MachineShared>,
    staging: StagingDir,
    /// The latest part. It is buffered because it is the manifest if no other part follows.
    last: Option<Vec<u8>>,
}

impl SnapshotDownload {
    /// Accepts the next part: a chunk of pages or, last, the manifest. An error refers to the previous part.
    pub fn write(&mut self, part: Vec<u8>) -> Result<(), DiskError> {
        match self.last.replace(part) {
            Some(chunk) => self.staging.write_chunk(&chunk),
            None => Ok(()),
        }
    }

    /// Syncs and verifies the snapshot.
    pub fn finish(self) -> Result<SnapshotHandle, DiskError> {
        let manifest = self.last.unwrap_or_default();
        let staged = self.staging.finish(&manifest, keys::row_hash)?;
        let dir = staged.dir().to_path_buf();
        *self.shared.staged.lock() = Some((dir.clone(), staged));
        Ok(SnapshotHandle::Received { dir })
    }
}
