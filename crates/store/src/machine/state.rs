//! Implements openraft's state machine traits: applies entries, builds checkpoints and installs snapshots.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use parking_lot::Mutex;

use super::checkpoint::{CheckpointError, decode_meta, encode_meta};
use super::handle::{ApplyWork, CheckpointInfo, MachineHandle, MachineShared};
use super::keys;
use super::level::{FeatureLevels, UnsupportedLevel};
use super::meta::MachineMeta;
use super::reader::MachinePosition;
use super::writer::EntryApplier;
use crate::disk::{
    self, CheckpointWriter, DataDir, DiskError, GenerationSource, OpenOptions, OpenedStore, RewriteUrgency,
};
use crate::log::{LogStore, Watermark};
use crate::pages::{Pages, Root};
use crate::raft::{
    BerthConfig, Entry, EntryPayload, LogId, Snapshot, SnapshotHandle, SnapshotMeta, StoredMembership,
};

/// A root is published after this many payload bytes. This bounds the latency of the first response and the
/// memory of unpublished pages.
const GROUP_BYTES_MAX: usize = 1024 * 1024;
/// Maximum entries per published root.
const GROUP_ENTRIES_MAX: usize = 64;
/// A group of this size is applied on the blocking pool, which reuses one thread. The allocator keeps free memory for
/// each thread, so a bulk change that moved between Raft's threads would leave unused copies of the pages.
const BULK_BYTES_MIN: usize = 16 * 1024;

/// Above this log size and half the live data, the next checkpoint is a rewrite. Only a rewrite advances the fallback
/// and lets the log shrink, and every start reads the whole log.
const LOG_BYTES_MAX: u64 = 256 << 20;
/// Above this log size and the live data, the rewrite no longer waits for outgoing snapshots.
const LOG_BYTES_SENDING_MAX: u64 = 2 << 30;
/// Retry interval for a checkpoint that lacks disk space.
const SPACE_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum wait for an install that supersedes a checkpoint. Its pages are already on disk and only need
/// activation.
const INSTALL_WAIT_MAX: Duration = Duration::from_secs(120);

#[derive(Debug, Clone)]
pub struct MachineOptions {
    /// Number of replies to store. It must be the same on all nodes, so only tests change it.
    pub replies_max: u64,
    /// Rate limit for checkpoint writes.
    pub bytes_per_second: Option<u64>,
    /// The highest supported feature level. Tests change it to simulate other builds.
    pub feature_level: u32,
}

impl Default for MachineOptions {
    fn default() -> Self {
        Self {
            replies_max: berth_core::REPLIES_MAX,
            bytes_per_second: None,
            feature_level: berth_core::FEATURE_LEVEL,
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error(transparent)]
    Disk(#[from] DiskError),
    #[error("the pages do not hold a directory: {0}")]
    Checkpoint(#[from] CheckpointError),
    #[error(transparent)]
    UnsupportedLevel(#[from] UnsupportedLevel),
    /// The log was purged past the position of the pages.
    #[error(
        "the pages end at log index {pages:?}, but the log begins after index {purged}: this node has \
         lost the entries in between"
    )]
    Gap { pages: Option<u64>, purged: u64 },
    /// Neither the pages nor the log reach the watermark.
    #[error(
        "a checkpoint up to log index {recorded} was complete, but the pages end at {pages:?} and the log \
         at {log:?}: this node has lost the entries in between"
    )]
    Lost { pages: Option<u64>, log: Option<u64>, recorded: u64 },
}

impl OpenError {
    /// Returns true if the pages are damaged or lost and must be rebuilt.
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Disk(error) => error.is_damage(),
            Self::Checkpoint(_) | Self::Gap { .. } | Self::Lost { .. } => true,
            Self::UnsupportedLevel(_) => false,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenReport {
    /// The loaded generation, or 0 if there is none.
    pub generation: u64,
    /// Replay starts after this entry.
    pub position: Option<LogId>,
    /// The reason that the newest checkpoint was not used, if any.
    pub fell_back: Option<String>,
}

/// The state machine of one node.
pub struct Machine {
    shared: Arc<MachineShared>,
    checkpoints: Arc<Mutex<Option<CheckpointWriter>>>,
    log: LogStore,
    options: MachineOptions,
}

/// Entries that are applied together and published as one root.
#[derive(Default)]
struct ApplyGroup {
    entries: Vec<Entry>,
    responders: Vec<Option<openraft::storage::ApplyResponder<BerthConfig>>>,
    bytes: usize,
}

impl ApplyGroup {
    fn apply(self, shared: &MachineShared) -> io::Result<()> {
        if self.entries.is_empty() {
            return Ok(());
        }
        let (responses, position, row_writes) = {
            let mut writer = shared.writer.lock();
            let before = writer.pages.row_writes;
            let responses = writer.apply(&self.entries).map_err(|error| {
                tracing::error!(%error, "the log cannot be applied; this node stops");
                io::Error::other(error)
            })?;
            let position = position(writer.pages.root().meta(), shared.installs());
            (responses, position, writer.pages.row_writes - before)
        };
        shared.notify_published(position, ApplyWork { payload_bytes: self.bytes as u64, row_writes });
        // Respond only after publishing, so callers can read their own writes.
        for (responder, response) in self.responders.into_iter().zip(responses) {
            if let Some(responder) = responder {
                responder.send(response);
            }
        }
        Ok(())
    }
}

impl Machine {
    /// Loads the newest intact checkpoint and checks that the log continues from it. Blocking.
    ///
    /// If [`OpenError::is_damage`] is true, call [`DataDir::quarantine`]. Then replay a complete log or fetch
    /// the pages from a peer.
    pub fn open(
        dir: &Arc<DataDir>,
        log: &LogStore,
        options: MachineOptions,
    ) -> Result<(Self, OpenReport), OpenError> {
        let (machine, report) = Self::load(dir, log, options)?;
        if let Some(purged) = log.purged().filter(|purged| report.position < Some(*purged)) {
            return Err(OpenError::Gap { pages: report.position.map(|id| id.index), purged: purged.index });
        }
        if let Some(recorded) = log.unreachable_from(report.position) {
            let (pages, end) = (report.position.map(|id| id.index), log.last().map(|id| id.index));
            return Err(OpenError::Lost { pages, log: end, recorded: recorded.index });
        }
        Ok((machine, report))
    }

    /// Opens an empty machine after its pages were quarantined. Blocking. Fill it by replaying the complete
    /// log or with [`Machine::adopt`].
    pub fn open_for_rebuild(
        dir: &Arc<DataDir>,
        log: &LogStore,
        options: MachineOptions,
    ) -> Result<Self, OpenError> {
        Self::load(dir, log, options).map(|(machine, _)| machine)
    }

    fn load(
        dir: &Arc<DataDir>,
        log: &LogStore,
        options: MachineOptions,
    ) -> Result<(Self, OpenReport), OpenError> {
        let open_options = OpenOptions {
            bytes_per_second: options.bytes_per_second,
            expected: log.watermark().map(|watermark| watermark.generation),
            ..OpenOptions::new(keys::row_hash)
        };
        let opened = disk::open(dir, &open_options)?;
        FeatureLevels::from_checkpoint(&opened.meta, options.feature_level).check()?;
        let meta = load_meta(&opened, options.replies_max)?;
        let OpenedStore { contents, generation, source, checkpointer, .. } = opened;
        let writer = EntryApplier::new(Pages::from_contents(contents, meta.clone()), options.feature_level);
        let disk = checkpointer.disk();
        let shared = MachineShared::new(Arc::clone(dir), disk, writer, position(&meta, 0));
        if generation > 0 {
            shared.notify_checkpoint(snapshot_meta(&meta), generation, ApplyWork::default());
        }
        let fell_back = match source {
            GenerationSource::FellBack { reason } => Some(reason),
            GenerationSource::New | GenerationSource::Newest => None,
        };
        let report = OpenReport { generation, position: meta.applied, fell_back };
        let checkpoints = Arc::new(Mutex::new(Some(CheckpointWriter::start(checkpointer)?)));
        let machine = Self { shared: Arc::new(shared), checkpoints, log: log.clone(), options };
        Ok((machine, report))
    }

    pub fn handle(&self) -> MachineHandle {
        MachineHandle::new(Arc::clone(&self.shared))
    }

    async fn apply_group(&self, group: ApplyGroup) -> io::Result<()> {
        if group.bytes < BULK_BYTES_MIN {
            return group.apply(&self.shared);
        }
        let shared = Arc::clone(&self.shared);
        berth_host::spawn_blocking(move || group.apply(&shared)).await?
    }

    /// Installs a received snapshot with one rename on disk and one swap in memory. Blocking.
    ///
    /// After a disk error, the process must exit.
    pub fn adopt(&mut self, meta: &SnapshotMeta, handle: &SnapshotHandle) -> Result<(), InstallError> {
        let SnapshotHandle::Received { dir } = handle else { return Err(InstallError::NotReceived) };
        let staged = self.shared.take_staged(dir).ok_or(InstallError::NotReceived)?;
        FeatureLevels::from_checkpoint(&staged.manifest().meta, self.options.feature_level).check()?;
        // Validate first, because activation deletes the old pages.
        let decoded =
            decode_meta(&staged.manifest().meta, &staged.contents().rows(), self.options.replies_max)?;
        if decoded.applied != meta.last_log_id {
            return Err(InstallError::PositionMismatch {
                announced: meta.last_log_id,
                found: decoded.applied,
            });
        }
        let old = {
            let mut checkpoints = self.checkpoints.lock();
            self.shared.begin_install();
            checkpoints.take()
        };
        let old = old.and_then(CheckpointWriter::stop);
        let opened = staged.adopt(old, self.options.bytes_per_second)?;
        let OpenedStore { contents, generation, checkpointer, .. } = opened;
        *self.checkpoints.lock() = Some(CheckpointWriter::start(checkpointer)?);
        {
            let mut writer = self.shared.writer.lock();
            writer.pages.adopt(contents, decoded.clone());
            writer.sample_root();
        }
        let installs = self.shared.installs() + 1;
        self.shared.notify_published(position(&decoded, installs), ApplyWork::default());
        self.shared.notify_checkpoint(snapshot_meta(&decoded), generation, self.shared.applied_work());
        self.log.record_checkpoint_blocking(Watermark { generation, position: decoded.applied })?;
        if let Some(position) = decoded.applied {
            self.log.gate().advance(position);
        }
        Ok(())
    }
}

impl RaftStateMachine<BerthConfig> for Machine {
    type SnapshotData = SnapshotHandle;
    type SnapshotBuilder = CheckpointBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let writer = self.shared.writer.lock();
        let meta = writer.pages.root().meta();
        Ok((meta.applied, meta.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<BerthConfig>, io::Error>> + Unpin + openraft::OptionalSend,
    {
        let mut group = ApplyGroup::default();
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            if let EntryPayload::Normal(payload) = &entry.payload {
                group.bytes += payload.as_slice().len();
            }
            group.entries.push(entry);
            group.responders.push(responder);
            if group.bytes >= GROUP_BYTES_MAX || group.entries.len() >= GROUP_ENTRIES_MAX {
                self.apply_group(std::mem::take(&mut group)).await?;
                // Yield so that a long replay does not delay heartbeats on this thread.
                tokio::task::yield_now().await;
            }
        }
        self.apply_group(group).await
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        CheckpointBuilder {
            input: Some(CheckpointInput::capture(&self.shared)),
            shared: Arc::clone(&self.shared),
            checkpoints: Arc::clone(&self.checkpoints),
            log: self.log.clone(),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotHandle,
    ) -> Result<(), io::Error> {
        // Blocking Raft's thread is acceptable. Nothing else may touch the state during an install, and only
        // the rename and the decoding of verified pages remain.
        let installed = berth_host::block_in_place(|| self.adopt(meta, &snapshot));
        installed.map_err(|error| {
            tracing::error!(%error, "a received snapshot could not be installed; this node stops");
            io::Error::other(error)
        })
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        Ok(self.shared.checkpoint().map(to_snapshot))
    }
}

/// Checkpoints the state at the time of its creation, or a later state if it has to wait for disk space.
pub struct CheckpointBuilder {
    /// `None` while waiting for disk space, because a held root retains all pages replaced since.
    input: Option<CheckpointInput>,
    shared: Arc<MachineShared>,
    checkpoints: Arc<Mutex<Option<CheckpointWriter>>>,
    log: LogStore,
}

/// The state captured for a checkpoint.
struct CheckpointInput {
    root: Arc<Root<MachineMeta>>,
    /// The total at the time of capture.
    work: ApplyWork,
    installs_finished: u64,
}

impl CheckpointInput {
    fn capture(shared: &MachineShared) -> Self {
        Self {
            // Read this before the root, so that the root includes every counted install.
            installs_finished: shared.installs(),
            root: Arc::clone(shared.writer.lock().pages.root()),
            work: shared.applied_work(),
        }
    }
}

impl RaftSnapshotBuilder<BerthConfig> for CheckpointBuilder {
    type SnapshotData = SnapshotHandle;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let mut warned = false;
        loop {
            let input = self.input.take().unwrap_or_else(|| CheckpointInput::capture(&self.shared));
            match self.build(input).await? {
                Ok(snapshot) => return Ok(snapshot),
                // Waiting is safe: the log retains these entries until the checkpoint completes.
                Err(error) if !warned => {
                    tracing::warn!(no_room = %error, "checkpoint deferred until disk space is available");
                    warned = true;
                }
                Err(_) => {}
            }
            self.shared.checkpoint_deferrals.send_replace(true);
            tokio::time::sleep(SPACE_RETRY_INTERVAL).await;
            // The closure returns false, so the flag is cleared without notifying the watchers.
            self.shared.checkpoint_deferrals.send_if_modified(|is_deferred| {
                *is_deferred = false;
                false
            });
        }
    }
}

impl CheckpointBuilder {
    /// Writes a checkpoint. The inner error means that the disk is too full. The outer error is fatal.
    async fn build(&self, input: CheckpointInput) -> Result<Result<Snapshot, DiskError>, io::Error> {
        let CheckpointInput { root, work, installs_finished } = input;
        let meta = snapshot_meta(root.meta());
        // A repeated request can arrive while the same position is being written.
        if let Some(newest) = self.shared.intact_checkpoint_at(meta.last_log_id) {
            return Ok(Ok(to_snapshot(newest)));
        }
        let (log_bytes, live_bytes) = (self.log.on_disk_bytes(), root.live_bytes());
        self.shared.request_rewrite(match log_bytes > LOG_BYTES_MAX.max(live_bytes / 2) {
            true if log_bytes > LOG_BYTES_SENDING_MAX.max(live_bytes) => RewriteUrgency::Now,
            true => RewriteUrgency::WhenIdle,
            false => RewriteUrgency::Optional,
        });
        let encoded = encode_meta(root.meta());
        let submitted = (self.checkpoints.lock().as_ref())
            .filter(|_| !self.is_superseded(installs_finished))
            .and_then(move |writer| writer.submit(root, encoded));
        let Some(outcome) = submitted else { return self.newest().await.map(Ok) };
        tracing::debug!(index = meta.last_log_id.map_or(0, |id| id.index), "a checkpoint begins");
        let completed = match outcome.await.map_err(io::Error::other)? {
            Ok(completed) => completed,
            Err(error @ DiskError::NoSpace { .. }) => return Ok(Err(error)),
            Err(error) => {
                tracing::error!(%error, "a checkpoint failed; this node stops");
                return Err(io::Error::other(error));
            }
        };
        let fallback =
            self.shared.checkpoint().filter(|fallback| Some(fallback.generation) == completed.new_fallback);
        let watermark = Watermark { generation: completed.generation, position: meta.last_log_id };
        if let Some(synced) =
            self.run_unless_superseded(installs_finished, || self.log.record_checkpoint(watermark))
        {
            synced.await?;
        }
        let has_lost_files = self.has_lost_files().await?;
        let generation = completed.generation;
        let announce = || {
            tracing::info!(
                generation,
                index = meta.last_log_id.map_or(0, |id| id.index),
                pages = completed.pages_written,
                bytes = completed.bytes_written,
                rewritten = completed.rewritten,
                "completed a checkpoint"
            );
            // A node that is stopping can exit right after this call.
            self.shared.notify_checkpoint(meta.clone(), generation, work)
        };
        if self.run_unless_superseded(installs_finished, announce).is_none() {
            return self.newest().await.map(Ok);
        }
        if has_lost_files {
            // A purge would fail on the missing file, and stop the node.
            self.log.gate().close();
        } else if let Some(position) = fallback.and_then(|fallback| fallback.meta.last_log_id) {
            // Purges end at the fallback, because a power failure can destroy the entire active directory.
            self.log.gate().advance(position);
        }
        Ok(Ok(Snapshot { meta, snapshot: SnapshotHandle::Checkpoint { generation } }))
    }

    async fn has_lost_files(&self) -> io::Result<bool> {
        let dir = Arc::clone(&self.shared.dir);
        let log = self.log.clone();
        berth_host::spawn_blocking(move || dir.check_files(|| log.files())).await?;
        Ok(self.shared.dir.has_lost_files())
    }

    /// Returns true if an install replaces the captured root. That snapshot is newer and is itself a checkpoint.
    fn is_superseded(&self, installs_finished: u64) -> bool {
        self.shared.installs_started() != installs_finished
    }

    /// No install can begin between the check and the end of `action`.
    fn run_unless_superseded<T>(&self, installs_finished: u64, action: impl FnOnce() -> T) -> Option<T> {
        let _install_guard = self.checkpoints.lock();
        (!self.is_superseded(installs_finished)).then(action)
    }

    /// Returns the newest checkpoint. If there is none, waits for the running install to provide the first.
    async fn newest(&self) -> Result<Snapshot, io::Error> {
        let mut checkpointed = self.shared.checkpointed();
        let snapshot = async {
            loop {
                if let Some(checkpoint) = self.shared.checkpoint() {
                    return Some(to_snapshot(checkpoint));
                }
                checkpointed.changed().await.ok()?;
            }
        };
        let snapshot = tokio::time::timeout(INSTALL_WAIT_MAX, snapshot).await.ok().flatten();
        snapshot.ok_or_else(|| {
            io::Error::other("the snapshot that replaces a checkpoint was not installed in time")
        })
    }
}

fn to_snapshot(checkpoint: CheckpointInfo) -> Snapshot {
    let CheckpointInfo { meta, generation, .. } = checkpoint;
    Snapshot { meta, snapshot: SnapshotHandle::Checkpoint { generation } }
}

/// Decodes the loaded checkpoint's metadata, or returns the initial metadata if there is no checkpoint.
fn load_meta(opened: &OpenedStore, replies_max: u64) -> Result<MachineMeta, CheckpointError> {
    match opened.generation {
        0 => Ok(MachineMeta::new(replies_max)),
        _ => decode_meta(&opened.meta, &opened.contents.rows(), replies_max),
    }
}

fn snapshot_meta(meta: &MachineMeta) -> SnapshotMeta {
    SnapshotMeta { last_log_id: meta.applied, last_membership: meta.membership.clone() }
}

fn position(meta: &MachineMeta, installs: u64) -> MachinePosition {
    MachinePosition { applied: meta.applied, revision: meta.revision, installs }
}

#[derive(Debug, thiserror::Error)]
pub enum InstallError {
    #[error(transparent)]
    Disk(#[from] DiskError),
    #[error("the received pages do not hold a directory: {0}")]
    Checkpoint(#[from] CheckpointError),
    #[error(transparent)]
    UnsupportedLevel(#[from] UnsupportedLevel),
    #[error("the snapshot to install is not the one that was received last")]
    NotReceived,
    #[error("the log could not record the installed checkpoint: {0}")]
    Log(#[from] io::Error),
    #[error("the received pages are at position {found:?}, but the sender announced {announced:?}")]
    PositionMismatch { announced: Option<LogId>, found: Option<LogId> },
}

#[cfg(test)]
mod tests;
