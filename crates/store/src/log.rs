//! Stores the Raft log and vote. Both are synced before they are acknowledged.
//!
//! This module adapts `raft-log`, a checksummed write-ahead log, to openraft's storage traits. It adds:
//!
//! - Checks on open that replay omits. The log must start right after the purged position, and the vote must
//!   not be older than the last entry.
//! - A distinction between a torn tail and damage. A torn tail was never acknowledged and is truncated.
//!   Damage is an error, because a node that lost an acknowledged entry or vote must not vote again.
//! - A [`PurgeGate`], which retains the entries needed to recover from the fallback checkpoint.
//! - A [`Watermark`], which records the last durable checkpoint outside the page store to detect its loss.

mod offline;
mod record;
mod storage;
mod syncs;
#[cfg(test)]
mod tests;
mod torn;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use raft_log::RaftLog;
use raft_log::api::raft_log_writer::RaftLogWriter;

use crate::raft::{LogId, Vote, log_id};

use record::RecordTypes;
pub use record::Watermark;
pub use storage::LogReader;

/// Time that a flush waits for more writes before it syncs. It adds to every commit's latency, but zero
/// disables batching.
const FLUSH_BATCH_WAIT: Duration = Duration::from_micros(50);
/// Maximum size of a log file. This also bounds memory, because the cache cannot evict the open file's
/// entries. Smaller files would be created and synced more often, on the Raft task.
const CHUNK_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Size of the cache of recent entries, which serves replication and apply. It fits the entries in flight.
const CACHE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Limits the per-entry overhead of many small cached entries.
const CACHE_ENTRIES_MAX: usize = 100_000;
const REPLAY_BUFFER_BYTES: usize = 1024 * 1024;
/// Appends block once this many bytes are queued. It fits two large entries and those that follow them.
const FLUSH_QUEUE_BYTES_MAX: usize = 32 * 1024 * 1024;

/// Term and index of a cluster's first entry.
const FOUNDING_ENTRY: (u64, u64) = (0, 0);

#[derive(Debug, thiserror::Error)]
pub enum LogError {
    #[error(
        "the Raft log in {dir} is in use by another process: stop that process, or name another data directory"
    )]
    Locked { dir: PathBuf },
    /// Acknowledged data was lost or altered.
    #[error(
        "the Raft log in {dir} is damaged: {detail}. This node may have forgotten entries or votes that it had \
         acknowledged, so it must not vote again. Replace it: remove it from the cluster on a healthy node \
         (`berth cluster remove`), set its data directory aside, and start it with an empty one and `--join`"
    )]
    Damaged { dir: PathBuf, detail: String },
    #[error(
        "the Raft log in {dir} was written by a newer Berth: {detail}. Start this node with that version again; its data was not \
         touched"
    )]
    Newer { dir: PathBuf, detail: String },
    #[error("cannot {action} the Raft log in {dir}: {source}")]
    Io { action: &'static str, dir: PathBuf, source: io::Error },
}

/// The Raft log. Clones share the same log.
#[derive(Clone)]
pub struct LogStore {
    log: Arc<RwLock<RaftLog<RecordTypes>>>,
    gate: PurgeGate,
    term: CurrentTerm,
    /// The first write error. All later writes fail because of it.
    first_error: Arc<OnceLock<(io::ErrorKind, String)>>,
    sync_observer: Arc<syncs::SyncObserver>,
}

/// The term of the latest vote. It rises before that vote is written, and reading it never waits for the log.
#[derive(Clone)]
pub struct CurrentTerm(Arc<AtomicU64>);

impl CurrentTerm {
    /// Returns 0 before the first vote.
    #[must_use]
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }

    fn raise(&self, term: u64) {
        self.0.fetch_max(term, Ordering::SeqCst);
    }
}

/// Limits how far the log can be purged.
///
/// The state machine advances the gate to the position of the fallback checkpoint. Replay from there must
/// remain possible in case the newest checkpoint is damaged.
#[derive(Clone)]
pub struct PurgeGate(Arc<Mutex<PurgeLimit>>);

#[derive(Clone, Copy)]
enum PurgeLimit {
    UpTo(Option<LogId>),
    Open,
}

impl LogStore {
    /// Opens or creates the log in `dir` and validates it. Blocks while the files are replayed.
    pub fn open(dir: &Path, gate: PurgeGate) -> Result<Self, LogError> {
        create_durably(dir).map_err(|source| io_error("create", dir, source))?;
        evict_os_cache(dir).map_err(|source| io_error("sync", dir, source))?;
        let log = torn::replay_with_repair(dir, || RaftLog::<RecordTypes>::open(Arc::new(config(dir))))
            .map_err(|error| classify_error(dir, "open", error))?;
        validate(&log).map_err(|detail| LogError::Damaged { dir: dir.to_path_buf(), detail })?;
        sync_all(dir).map_err(|source| io_error("sync", dir, source))?;
        let term = log.log_state().vote().map_or(0, |vote| vote.0.leader_id.term);
        Ok(Self {
            log: Arc::new(RwLock::new(log)),
            gate,
            term: CurrentTerm(Arc::new(AtomicU64::new(term))),
            first_error: Arc::default(),
            sync_observer: Arc::default(),
        })
    }

    /// Reports the time from each append to its sync. `observer` runs on the flush thread and must not block.
    /// Only the first call has an effect.
    pub fn observe_syncs(&self, observer: impl Fn(Duration) + Send + Sync + 'static) {
        self.sync_observer.on_append.get_or_init(|| Box::new(observer));
    }

    /// Returns the number of the oldest write that awaits its sync. Never waits for the log.
    #[must_use]
    pub fn pending_sync(&self) -> Option<u64> {
        self.sync_observer.oldest_pending()
    }

    /// Returns true if the log has no vote and no entry. On a cluster member, this means that the files were
    /// lost.
    #[must_use]
    pub fn is_blank(&self) -> bool {
        let log = self.log.read();
        log.log_state().vote().is_none() && log.log_state().last().is_none()
    }

    /// The last written entry, which may not be synced yet.
    #[must_use]
    pub fn last(&self) -> Option<LogId> {
        self.log.read().log_state().last().map(|&(term, index)| log_id(term, index))
    }

    /// Returns the watermark's position if neither the pages at `position` nor the log reach it. Peers assume
    /// that this node has those entries, so it must not vote until it has recovered them.
    #[must_use]
    pub fn unreachable_from(&self, position: Option<LogId>) -> Option<LogId> {
        let recorded = self.watermark()?.position;
        recorded.filter(|_| recorded > position.max(self.last()))
    }

    /// The last purged entry.
    #[must_use]
    pub fn purged(&self) -> Option<LogId> {
        self.log.read().log_state().purged().map(|&(term, index)| log_id(term, index))
    }

    #[must_use]
    pub fn vote(&self) -> Option<Vote> {
        self.log.read().log_state().vote().map(|vote| vote.0)
    }

    #[must_use]
    pub fn current_term(&self) -> CurrentTerm {
        self.term.clone()
    }

    #[must_use]
    pub fn watermark(&self) -> Option<Watermark> {
        self.log.read().log_state().user_data
    }

    #[must_use]
    pub fn on_disk_bytes(&self) -> u64 {
        self.log.read().on_disk_size()
    }

    /// Returns the files that a replay would read.
    #[must_use]
    pub fn files(&self) -> Vec<PathBuf> {
        let log = self.log.read();
        let stat = log.stat();
        let chunks = stat.closed_chunks.iter().chain([&stat.open_chunk]);
        chunks.map(|chunk| log.config().wal.chunk_path(chunk.chunk_id).into()).collect()
    }

    /// The number of synced write batches. It increases before any write in the batch is acknowledged.
    #[must_use]
    pub fn syncs(&self) -> u64 {
        self.log.read().stat().flush_metrics.sync_batch_count
    }

    #[must_use]
    pub fn gate(&self) -> &PurgeGate {
        &self.gate
    }

    /// Records that a checkpoint is durable. The call appends the record, and the future waits for its sync.
    ///
    /// Call this only after the checkpoint is synced: the next start treats an older page store as data loss.
    /// After an error the log accepts no more writes, and the node must stop.
    pub fn record_checkpoint(&self, watermark: Watermark) -> impl Future<Output = io::Result<()>> {
        self.write_durably(move |log| log.save_user_data(Some(watermark)).map(drop))
    }

    /// Blocking version of [`Self::record_checkpoint`]. Do not call it on an async worker.
    pub fn record_checkpoint_blocking(&self, watermark: Watermark) -> io::Result<()> {
        let synced = self.start_durable_write(|log| log.save_user_data(Some(watermark)).map(drop))?;
        // A simulation has synced the record already, and cannot block.
        if berth_host::is_simulated() {
            return Ok(());
        }
        self.map_to_first_error(synced.blocking_recv().unwrap_or_else(|closed| Err(io::Error::other(closed))))
    }
}

impl LogStore {
    /// Truncates a tail that conflicts with the `applied` position. Errors are fatal.
    ///
    /// If a different entry was committed at that index, no local entry from there on was ever committed.
    /// This can happen after pages are fetched from a peer. Raft would treat the conflict as corruption.
    pub async fn truncate_diverged(&self, applied: LogId) -> io::Result<()> {
        if self.last().is_none_or(|last| last >= applied || last.index() < applied.index()) {
            return Ok(());
        }
        self.write_durably(|log| log.truncate(applied.index()).map(drop)).await
    }
}

impl PurgeGate {
    /// Creates a gate that allows no purging until it is advanced.
    #[must_use]
    pub fn closed() -> Self {
        Self(Arc::new(Mutex::new(PurgeLimit::UpTo(None))))
    }

    /// Creates a gate without a limit, for stores whose snapshots are not checkpoints.
    #[must_use]
    pub fn open() -> Self {
        Self(Arc::new(Mutex::new(PurgeLimit::Open)))
    }

    /// Allows purging up to and including `position`. An earlier position has no effect.
    pub fn advance(&self, position: LogId) {
        let mut gate = self.0.lock();
        if let PurgeLimit::UpTo(limit) = &mut *gate {
            *limit = (*limit).max(Some(position));
        }
    }

    /// Allows no purging until the gate is advanced again.
    pub(crate) fn close(&self) {
        *self.0.lock() = PurgeLimit::UpTo(None);
    }

    /// Limits `requested` to the gate's position. Returns `None` if nothing can be purged.
    #[must_use]
    pub fn clamp(&self, requested: LogId) -> Option<LogId> {
        match *self.0.lock() {
            PurgeLimit::Open => Some(requested),
            PurgeLimit::UpTo(limit) => limit.map(|limit| limit.min(requested)),
        }
    }
}

fn config(dir: &Path) -> raft_log::Config {
    let mut config = raft_log::Config::new(dir.display());
    config.log_cache_max_items = Some(CACHE_ENTRIES_MAX);
    config.log_cache_capacity = Some(CACHE_BYTES_MAX);
    config.wal.chunk_max_size = Some(CHUNK_BYTES_MAX);
    config.wal.read_buffer_size = Some(REPLAY_BUFFER_BYTES);
    config.wal.flush_batch_wait = Some(FLUSH_BATCH_WAIT);
    config.wal.flush_queue_max_bytes = Some(FLUSH_QUEUE_BYTES_MAX);
    config
}

/// Syncs the existing log files. A killed process can leave votes and entries that are only in the OS cache.
/// Raft treats everything in the log as durable and does not write it again.
fn sync_all(dir: &Path) -> io::Result<()> {
    for file in std::fs::read_dir(dir)? {
        let file = file?;
        if file.file_type()?.is_file() {
            std::fs::File::open(file.path())?.sync_all()?;
        }
    }
    std::fs::File::open(dir)?.sync_all()
}

/// Evicts the log from the OS cache, so replay reads the disk.
///
/// After a failed sync, the OS can keep the unwritten data cached and mark it clean. A restarted node would
/// then acknowledge entries that a power failure loses. Only Linux supports the eviction.
fn evict_os_cache(dir: &Path) -> io::Result<()> {
    sync_all(dir)?;
    #[cfg(target_os = "linux")]
    for file in std::fs::read_dir(dir)? {
        let file = file?;
        if file.file_type()?.is_file() {
            // Some file systems do not support this advice.
            let advice = rustix::fs::Advice::DontNeed;
            let _ = rustix::fs::fadvise(std::fs::File::open(file.path())?, 0, None, advice);
        }
    }
    Ok(())
}

/// Creates the directory and syncs its parent, so the directory survives a power failure.
fn create_durably(dir: &Path) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    std::fs::create_dir_all(dir)?;
    match dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        Some(parent) => std::fs::File::open(parent)?.sync_all(),
        None => Ok(()),
    }
}

fn classify_error(dir: &Path, action: &'static str, error: io::Error) -> LogError {
    use io::ErrorKind;
    match error.kind() {
        ErrorKind::WouldBlock => LogError::Locked { dir: dir.to_path_buf() },
        ErrorKind::Unsupported => LogError::Newer { dir: dir.to_path_buf(), detail: error.to_string() },
        // Replay reports corrupt bytes as the first two kinds, and rejected records as `Other`.
        ErrorKind::InvalidData | ErrorKind::UnexpectedEof | ErrorKind::InvalidInput | ErrorKind::Other => {
            LogError::Damaged { dir: dir.to_path_buf(), detail: error.to_string() }
        }
        _ => io_error(action, dir, error),
    }
}

fn io_error(action: &'static str, dir: &Path, source: io::Error) -> LogError {
    LogError::Io { action, dir: dir.to_path_buf(), source }
}

/// Checks that the start of the log exists and that the vote is not older than the last entry. Replay only
/// checks that indexes are consecutive and terms never decrease.
fn validate(log: &RaftLog<RecordTypes>) -> Result<(), String> {
    let state = log.log_state();
    let (Some(&(last_term, last)), purged) = (state.last(), state.purged().copied()) else {
        return Ok(());
    };
    if purged == Some((last_term, last)) {
        return Ok(());
    }
    let first = match purged {
        Some((_, purged)) => purged + 1,
        // With nothing purged, use the first stored entry. openraft starts at index 0.
        None => {
            log.read(0, u64::MAX).next().transpose().map_err(|e| e.to_string())?.map_or(0, |(id, _)| id.1)
        }
    };
    for index in [first, last] {
        match log.read(index, index + 1).next() {
            Some(Ok(_)) => {}
            Some(Err(error)) => return Err(format!("entry {index} cannot be read: {error}")),
            None => return Err(format!("entry {index} is missing (the log should hold {first} to {last})")),
        }
    }
    match state.vote().map(|vote| vote.0.leader_id.term) {
        Some(term) if term >= last_term => Ok(()),
        Some(term) => Err(format!("its vote has term {term}, older than its last entry's term {last_term}")),
        // The founding node votes only after its first entry is durable, and may have crashed in between.
        None if (last_term, last) == FOUNDING_ENTRY => Ok(()),
        None => Err(format!("it holds entries up to {last} but no vote")),
    }
}
