//! Stores checkpoints of the in-memory pages in sled, and verifies them when loading.
//!
//! | File in the data directory | Purpose |
//! |---|---|
//! | `LOCK` | Locked while a process uses the directory |
//! | `CURRENT` | Names the active pages directory and its fallback. Checksummed and replaced by rename. |
//! | `pages-<n>/` | A sled database with the pages and manifests of one or two checkpoints |
//! | `quarantine-<n>/` | The most recently damaged pages, kept for inspection |
//! | `SLOW` | One byte for each consecutive start that timed out while reading the pages |
//! | `RESERVE` | Allocated space, released when a node starts on a full disk |
//! | `BALLAST` | Optional reserved space, released when the disk is full |
//!
//! Other modules own `IDENTITY` and `log/`.
//!
//! # Checkpoints
//!
//! Each checkpoint has a number, its *generation*. An in-place checkpoint takes three steps:
//!
//! 1. Write the changed pages under keys of the new generation, and sync.
//! 2. Write the [`Manifest`], and sync again.
//! 3. Remove the page versions that neither this generation nor the previous one needs.
//!
//! If the process dies at any step, one of the last two generations is intact. [`open`] loads the newest one
//! whose value checksums and row digest match. sled's recovery can silently revert to an older state. To
//! detect that, the caller records the generation elsewhere and passes it as [`OpenOptions::expected`].
//!
//! ```no_run
//! use berth_store::disk::{self, DataDir, OpenOptions};
//! use berth_store::pages::{HashKey, Pages, TableId, page_hash};
//! use std::sync::Arc;
//!
//! fn row_hash(key: &HashKey, _table: TableId, row_key: &[u8]) -> u64 {
//!     page_hash(key, row_key)
//! }
//!
//! # fn main() -> Result<(), disk::DiskError> {
//! let dir = Arc::new(DataDir::lock("berth-data".as_ref())?);
//! let opened = disk::open(&dir, &OpenOptions::new(row_hash))?;
//! let applied = opened.meta.clone();
//! let mut checkpointer = opened.checkpointer;
//! let pages = Pages::from_contents(opened.contents, applied);
//! // ... changes are published ...
//! let root = pages.root();
//! let completed = checkpointer.checkpoint(root, root.meta())?;
//! println!("generation {} is durable", completed.generation);
//! # Ok(())
//! # }
//! ```
//!
//! # Rewrites and the fallback
//!
//! sled is slow to reclaim the space of replaced pages. If the data is small or much of it has changed, a
//! checkpoint therefore *rewrites* all pages into a new directory. The old directory is closed and synced. It
//! remains as the *fallback* until a later rewrite replaces it.
//!
//! The fallback protects against power failure. sled relocates even unchanged data, and can reuse the old
//! location before the new one is synced. A power failure can thus destroy everything in an open directory.
//! The node then recovers from the fallback and the log ([`CheckpointOutcome::new_fallback`]).
//!
//! # Snapshots
//!
//! A snapshot is the last completed generation, streamed from sled in chunks ([`DiskHandle::snapshot`]). The
//! receiver writes it to a [`StagingDir`], syncs it, verifies it, and activates it by replacing `CURRENT`.
//!
//! # Use of sled
//!
//! This module assumes that sled can fail. It uses one tree, one writer thread, fixed-width keys and values
//! of at most 4 KiB. It uses no subscribers, merge operators, compression or generated IDs. A sled flush does
//! not prove durability, so each is followed by a sync on a separate file descriptor. A failed sync is fatal
//! ([`DiskError::is_fatal`]), because the kernel has dropped the data that it could not write.
#![allow(clippy::disallowed_methods, reason = "the disk is real in a simulation, which waits for each job")]

mod checkpoint;
mod data_dir;
mod generation;
mod keys;
mod load;
mod manifest;
mod offline;
mod presence;
mod replace;
mod seal;
mod snapshot;
mod staging;
mod stats;
mod tree;
mod writer;

pub use checkpoint::{CheckpointOutcome, Checkpointer};
pub use data_dir::{DataDir, QuarantineOutcome};
pub use load::{GenerationSource, OpenOptions, OpenedStore, open};
pub use manifest::{META_BYTES_MAX, Manifest, ManifestError};
pub use offline::SnapshotCheck;
pub(crate) use offline::{ChunkLoader, write_initial};
pub use replace::Replacement;
pub use snapshot::{
    ChunkDamage, DiskHandle, RewriteUrgency, SNAPSHOT_CHUNK_BYTES, SNAPSHOTS_MAX, ScrubReport, SnapshotReader,
};
pub use staging::{StagingDir, VerifiedSnapshot};
pub use stats::{DiskStats, FreeSpace};
pub use writer::CheckpointWriter;

use std::io::ErrorKind;
use std::path::PathBuf;

#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    #[error("data directory {} is in use by another process; stop that one, or choose another directory", dir.display())]
    InUse { dir: PathBuf },
    #[error("cannot {action} {}: {source}", path.display())]
    Io { action: &'static str, path: PathBuf, source: std::io::Error },
    #[error("cannot sync {}: {source}; stop this node: what it wrote may be lost", path.display())]
    Sync { path: PathBuf, source: std::io::Error },
    #[error("the page store in {} failed to {action}: {problem}", dir.display())]
    Store {
        action: &'static str,
        dir: PathBuf,
        problem: String,
        /// The OS error, such as a full or failing disk. `None` if sled found corrupt data.
        os_error: Option<ErrorKind>,
    },
    /// The stored data is corrupt and must not be served.
    #[error("the pages in {} are damaged: {reason}; quarantine them and rebuild from another node", dir.display())]
    Damaged { dir: PathBuf, reason: String },
    /// Reading did not finish in time. This is never treated as damage: after an outage, all nodes may have slow disks.
    #[error(
        "reading the pages in {} took over {seconds} s; the files were left in place. Start the node again for a longer \
         limit. If it never starts while the other nodes are healthy, replace it",
        dir.display()
    )]
    OpenTooSlow { dir: PathBuf, seconds: u64 },
    /// The data is intact but has an unknown format. It must not be modified.
    #[error(
        "{} was written by another release of Berth ({detail}) and was not modified: start it with the \
         release that wrote it, or a later one; this is {}",
        path.display(), env!("CARGO_PKG_VERSION")
    )]
    OtherRelease { path: PathBuf, detail: String },
    /// Nothing is lost, because the log still has every entry that the checkpoint would cover.
    #[error(
        "{free_bytes} bytes are free for the pages in {}, but a checkpoint needs up to {needed_bytes}: \
         free some disk space",
        dir.display()
    )]
    NoSpace { dir: PathBuf, free_bytes: u64, needed_bytes: u64 },
    /// An earlier write failed, so the disk lags behind the in-memory state.
    #[error("checkpoints in {} are disabled after an earlier failure; restart this node", dir.display())]
    Poisoned { dir: PathBuf },
    #[error("checkpoint metadata is too long: {bytes} bytes (maximum {META_BYTES_MAX})")]
    MetaTooLong { bytes: usize },
    #[error("no checkpoint has been completed yet; make one first")]
    NoCheckpoint,
    #[error("{SNAPSHOTS_MAX} snapshots are being sent already; try again when one has ended")]
    TooManySnapshots,
    /// The snapshot's pages are no longer pinned and may have been removed.
    #[error("the snapshot of generation {generation} took longer than its time limit; start a new one")]
    SnapshotExpired { generation: u64 },
    #[error("a received snapshot chunk is damaged: {0}; fetch the snapshot again")]
    Chunk(#[from] ChunkDamage),
    #[error("the received manifest is damaged: {0}; fetch the snapshot again")]
    Manifest(#[from] ManifestError),
    /// The received pages do not match the manifest.
    #[error("the received snapshot failed verification: {reason}; fetch it again")]
    Unverified { reason: String },
}

impl DiskError {
    /// Returns true if the process must exit, because data that it considers durable may be lost.
    pub fn is_fatal(&self) -> bool {
        matches!(self, Self::Sync { .. } | Self::Store { .. } | Self::Poisoned { .. })
    }

    /// Returns true if the stored pages must be rebuilt.
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Damaged { .. })
    }

    pub(crate) fn is_disk_full(&self) -> bool {
        let kind = match self {
            Self::Io { source, .. } | Self::Sync { source, .. } => Some(source.kind()),
            Self::Store { os_error, .. } => *os_error,
            _ => None,
        };
        kind == Some(ErrorKind::StorageFull)
    }

    pub(crate) fn io(action: &'static str, path: &std::path::Path, source: std::io::Error) -> Self {
        Self::Io { action, path: path.to_path_buf(), source }
    }
}

impl From<berth_io::fs::Error> for DiskError {
    fn from(berth_io::fs::Error { step, path, source }: berth_io::fs::Error) -> Self {
        use berth_io::fs::Step;
        let action = match step {
            Step::Sync | Step::SyncDir => return Self::Sync { path, source },
            Step::Create => "create",
            Step::Write => "write",
            Step::Rename => "rename",
            Step::OpenDir => "open",
        };
        Self::Io { action, path, source }
    }
}

#[cfg(test)]
mod tests;
