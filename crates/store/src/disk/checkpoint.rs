//! Writes checkpoints: first the pages, then the manifest that commits them.
//!
//! An *in-place* checkpoint adds the changed pages to the active directory. A *rewrite* writes all pages to a
//! new directory and closes the old one, which becomes the fallback.

use super::keys::{KEY_BYTES, ObjectKind, PartKey};
use super::manifest::{META_BYTES_MAX, Manifest};
use super::snapshot::{DiskHandle, RewriteUrgency};
use super::staging::{StagingDir, remove_dir};
use super::tree::{BATCH_OPS_MAX, PageTree};
use super::{DiskError, seal, tree};
use crate::pages::{LOADED_VERSION, PageView, Root, TableId};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Limits the batch size, so that one batch neither stalls sled's background thread nor fills more than a few of its buffers.
const BATCH_BYTES_MAX: usize = 256 << 10;
/// Maximum size of the active directory after an in-place checkpoint, in percent of the live bytes.
///
/// A checkpoint that would exceed it becomes a rewrite. Pages written in order take about 1.5 times their
/// size, while pages replaced in place take 3 times or more. The limit keeps the active and fallback
/// directories within 4 times the live bytes.
const IN_PLACE_PERCENT: u64 = 200;
/// Bytes that sled writes per 100 bytes of pages, before garbage collection.
const GROWTH_PERCENT: u64 = 150;
/// Up to this many live bytes, checkpoints are rewrites. These are cheap, and they keep the fallback only one
/// checkpoint behind.
const SMALL_BYTES: u64 = 16 << 20;
/// Size of a nearly empty sled directory.
const SLED_OVERHEAD_BYTES: u64 = 4 << 20;

/// Writes one checkpoint at a time. It blocks, so [`super::CheckpointWriter`] runs it on a dedicated thread.
pub struct Checkpointer {
    disk: DiskHandle,
    tree: Arc<PageTree>,
    on_disk: TreeIndex,
    /// Pages up to this root version are on disk.
    written_version: u64,
    /// A closed, fully synced directory that holds an older generation.
    ///
    /// While a tree is open, sled also relocates unchanged pages. It can overwrite their old locations before
    /// it syncs the new ones. A power failure can therefore destroy both generations in the active directory,
    /// but not this one.
    fallback: Option<PathBuf>,
    /// Lets tests keep all checkpoints in one directory.
    #[cfg(test)]
    pub(crate) force_in_place: bool,
    /// [`SMALL_BYTES`], unless a test overrides it.
    pub(crate) small_bytes: u64,
    /// [`IN_PLACE_PERCENT`], unless a test overrides it.
    pub(crate) in_place_percent: u64,
    /// Set after a write failure. Later checkpoints are rejected.
    poisoned: bool,
}

/// The state that a checkpoint writes. A root would keep the old version of every page that changes meanwhile. This
/// releases each page once it is written.
pub(super) struct CapturedState {
    /// The version of the root.
    version: u64,
    manifest: Manifest,
    pages: Vec<(TableId, u32, PageView)>,
}

impl CapturedState {
    pub(super) fn new<M>(root: &Root<M>, meta: &[u8]) -> Self {
        Self {
            version: root.version(),
            manifest: Manifest::from_root(0, root, meta),
            pages: root.detached_pages().collect(),
        }
    }
}

/// Describes a checkpoint that is now durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckpointOutcome {
    pub generation: u64,
    /// The preceding generation, or 0 if there is none or this rewrite replaced a damaged one.
    pub previous: u64,
    /// The new fallback generation, if this checkpoint changed it. The caller must retain the log after that
    /// generation until the fallback changes again.
    pub new_fallback: Option<u64>,
    pub pages_written: u64,
    pub bytes_written: u64,
    /// True for a rewrite, false for an in-place checkpoint.
    pub rewritten: bool,
}

/// Tracks the page versions and manifests in a tree.
#[derive(Default)]
pub(crate) struct TreeIndex {
    /// The generation and part count of each page's current version.
    pages: [Vec<(u64, u16)>; TableId::COUNT],
    /// Old versions, each with the generation that replaced it.
    superseded: Vec<(StoredObject, u64)>,
    /// Objects from incomplete or damaged checkpoints. They must be removed before the next manifest is
    /// written.
    pub(crate) orphans: Vec<StoredObject>,
    /// Oldest first.
    pub(crate) manifests: Vec<StoredObject>,
    /// Generation numbers up to this one may have been used outside this tree, and must not be reused.
    pub(crate) reserved_generation: u64,
}

/// A page version or manifest in sled. Its parts are removed together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StoredObject {
    kind: ObjectKind,
    pub(crate) generation: u64,
    parts: u16,
}

impl StoredObject {
    pub(crate) fn new(kind: ObjectKind, generation: u64, parts: usize) -> Self {
        Self { kind, generation, parts: parts.min(seal::PARTS_MAX) as u16 }
    }

    fn keys(self) -> impl Iterator<Item = PartKey> {
        (0..self.parts).map(move |part| PartKey { kind: self.kind, generation: self.generation, part })
    }
}

impl TreeIndex {
    /// Records the current version of a page and returns the version that it replaces.
    pub(crate) fn set(&mut self, stored: StoredObject) -> Option<StoredObject> {
        let ObjectKind::Page(table, page) = stored.kind else { return None };
        let pages = &mut self.pages[table.index()];
        if page as usize >= pages.len() {
            pages.resize(page as usize + 1, (0, 0));
        }
        let (generation, parts) =
            std::mem::replace(&mut pages[page as usize], (stored.generation, stored.parts));
        (parts > 0).then_some(StoredObject { kind: stored.kind, generation, parts })
    }

    /// Records that generation `replaced_by` replaced `stored`.
    pub(crate) fn supersede(&mut self, stored: StoredObject, replaced_by: u64) {
        self.superseded.push((stored, replaced_by));
    }

    /// The highest generation number that is taken.
    fn highest_generation(&self) -> u64 {
        let stored = self.orphans.iter().chain(&self.manifests).map(|stored| stored.generation).max();
        stored.unwrap_or(0).max(self.reserved_generation)
    }
}

impl Checkpointer {
    pub(crate) fn new(
        disk: DiskHandle,
        on_disk: TreeIndex,
        fallback: Option<PathBuf>,
        bytes_per_second: Option<u64>,
    ) -> Self {
        disk.set_write_rate(bytes_per_second);
        let tree = disk.tree();
        Self {
            disk,
            tree,
            on_disk,
            written_version: LOADED_VERSION,
            fallback,
            #[cfg(test)]
            force_in_place: false,
            small_bytes: SMALL_BYTES,
            in_place_percent: IN_PLACE_PERCENT,
            poisoned: false,
        }
    }

    pub fn disk(&self) -> DiskHandle {
        self.disk.clone()
    }

    /// Makes `root` and `meta` durable. Both are synced when this returns.
    ///
    /// [`DiskError::MetaTooLong`] and [`DiskError::NoSpace`] change nothing. After any other error the
    /// process must exit; see [`DiskError::is_fatal`].
    pub fn checkpoint<M>(&mut self, root: &Root<M>, meta: &[u8]) -> Result<CheckpointOutcome, DiskError> {
        self.write(CapturedState::new(root, meta))
    }

    pub(super) fn write(&mut self, mut state: CapturedState) -> Result<CheckpointOutcome, DiskError> {
        let (bytes, live_bytes) = (state.manifest.meta.len(), state.manifest.live_bytes);
        if bytes > META_BYTES_MAX {
            return Err(DiskError::MetaTooLong { bytes });
        }
        state.manifest.generation = self.on_disk.highest_generation() + 1;
        if self.poisoned {
            return Err(DiskError::Poisoned { dir: self.tree.dir().to_path_buf() });
        }
        let dir = self.disk.dir();
        dir.check_files(Vec::new);
        if dir.has_lost_pages() {
            // Any other error would stop the process, which may have the last copy of the data.
            return Err(DiskError::NoSpace {
                dir: dir.path().to_path_buf(),
                free_bytes: 0,
                needed_bytes: live_bytes,
            });
        }
        let started = Instant::now();
        let is_rewrite = self.should_rewrite(&state)?;
        tracing::debug!("writing {} pages", if is_rewrite { "all" } else { "the changed" });
        self.poisoned = true;
        let completed = if is_rewrite { self.rewrite(state) } else { self.write_in_place(state) };
        let completed = completed.inspect_err(|error| {
            self.poisoned = !matches!(error, DiskError::NoSpace { .. });
        })?;
        let fallback_bytes = self.fallback.as_deref().map_or(Ok(0), tree::dir_size)?;
        let disk_bytes = self.tree.disk_bytes()? + fallback_bytes;
        self.disk.record_checkpoint(&completed, disk_bytes, live_bytes, started.elapsed());
        self.poisoned = false;
        Ok(completed)
    }

    /// Chooses between a rewrite (`true`) and an in-place checkpoint. Fails if the disk has space for
    /// neither.
    fn should_rewrite(&self, state: &CapturedState) -> Result<bool, DiskError> {
        let changed = state.pages.iter().filter(|(.., page)| page.version() > self.written_version);
        let changed_bytes: u64 = changed.map(|(.., page)| page.bytes().len() as u64).sum();
        let live_bytes = state.manifest.live_bytes;
        let with_overhead = |bytes: u64| bytes.saturating_mul(GROWTH_PERCENT) / 100;
        let preferred =
            self.prefers_rewrite(live_bytes, self.tree.disk_bytes()? + with_overhead(changed_bytes));
        let free_bytes = self.disk.dir().free_space()?.free_bytes;
        let needed_bytes = live_bytes.saturating_mul(IN_PLACE_PERCENT) / 100 + SLED_OVERHEAD_BYTES;
        if preferred && free_bytes >= needed_bytes {
            return Ok(true);
        }
        let in_place_bytes = with_overhead(changed_bytes) + SLED_OVERHEAD_BYTES;
        if free_bytes < in_place_bytes {
            let dir = self.disk.dir().path().to_path_buf();
            return Err(DiskError::NoSpace { dir, free_bytes, needed_bytes: in_place_bytes });
        }
        if preferred {
            tracing::warn!(
                free_bytes,
                needed_bytes,
                "not enough disk space to rewrite all pages; writing only the changed pages"
            );
        }
        Ok(false)
    }

    /// Returns true if a rewrite is preferable, ignoring free space. `in_place_bytes` is the estimated size
    /// of the active directory after an in-place checkpoint.
    fn prefers_rewrite(&self, live_bytes: u64, in_place_bytes: u64) -> bool {
        // The first checkpoint needs no rewrite: its directory is new, and the complete log is its fallback.
        let in_place = self.on_disk.manifests.is_empty();
        #[cfg(test)]
        let in_place = in_place || self.force_in_place;
        let is_small = live_bytes <= self.small_bytes;
        let log_is_long = self.disk.rewrite_urgency() > RewriteUrgency::Optional;
        let is_too_large = in_place_bytes > live_bytes.saturating_mul(self.in_place_percent) / 100;
        let preferred = self.disk.is_damaged()
            || !in_place && (self.fallback.is_none() || is_small || is_too_large || log_is_long);
        // An outgoing snapshot reads the active directory, which would prevent closing it.
        preferred && (self.disk.rewrite_urgency() == RewriteUrgency::Now || self.disk.pinned().is_empty())
    }

    /// Adds new versions of the changed pages to the active directory.
    fn write_in_place(&mut self, state: CapturedState) -> Result<CheckpointOutcome, DiskError> {
        let CapturedState { version, manifest, mut pages } = state;
        pages.retain(|(.., page)| page.version() > self.written_version);
        let generation = manifest.generation;
        let mut writer = BatchWriter::new(&self.tree, Some(&self.disk));
        // The new manifest would otherwise cover the pages of an incomplete checkpoint.
        for stored in std::mem::take(&mut self.on_disk.orphans) {
            writer.remove(stored)?;
        }
        for (table, number, page) in pages {
            let stored = writer.put(ObjectKind::Page(table, number), generation, page.bytes())?;
            if let Some(replaced) = self.on_disk.set(stored) {
                self.on_disk.supersede(replaced, generation);
            }
        }
        writer.flush()?;
        let (pages_written, bytes_written) = (writer.pages, writer.bytes);
        self.tree.sync()?;
        let stored = writer.put(ObjectKind::Manifest, generation, &manifest.encode())?;
        writer.flush()?;
        self.tree.sync()?;
        let previous = self.on_disk.manifests.last().map_or(0, |stored| stored.generation);
        self.on_disk.manifests.push(stored);
        self.written_version = version;
        self.disk.activate(Arc::clone(&self.tree), manifest);
        self.remove_unneeded(previous)?;
        Ok(CheckpointOutcome {
            generation,
            previous,
            new_fallback: None,
            pages_written,
            bytes_written,
            rewritten: false,
        })
    }

    /// Removes objects that neither the last two generations nor an outgoing snapshot needs.
    fn remove_unneeded(&mut self, previous: u64) -> Result<(), DiskError> {
        let mut needed = self.disk.pinned();
        needed.push(previous);
        needed.extend(self.on_disk.manifests.last().map(|stored| stored.generation));
        let mut writer = BatchWriter::new(&self.tree, Some(&self.disk));
        let mut retained = Vec::new();
        for (stored, replaced_by) in std::mem::take(&mut self.on_disk.superseded) {
            if needed.iter().any(|&generation| stored.generation <= generation && generation < replaced_by) {
                retained.push((stored, replaced_by));
            } else {
                writer.remove(stored)?;
            }
        }
        self.on_disk.superseded = retained;
        for stored in self.on_disk.manifests.extract_if(.., |stored| stored.generation < previous) {
            writer.remove(stored)?;
        }
        writer.flush()
    }

    /// Writes all pages to a new directory and activates it. The old directory is closed and becomes the
    /// fallback. The former fallback is removed only after that.
    fn rewrite(&mut self, state: CapturedState) -> Result<CheckpointOutcome, DiskError> {
        let dir = self.disk.dir();
        let CapturedState { version, manifest, pages } = state;
        let generation = manifest.generation;
        let mut on_disk = TreeIndex::default();
        let staged = self.stage(pages, &manifest, &mut on_disk);
        let (tree, pages_written, bytes_written) = staged.map_err(|error| match error.is_disk_full() {
            // The disk filled up after the space check. The active directory is untouched.
            true => DiskError::NoSpace {
                dir: dir.path().to_path_buf(),
                free_bytes: 0,
                needed_bytes: manifest.live_bytes,
            },
            false => error,
        })?;
        // A directory that failed a scrub cannot be the fallback, so the log must not be purged further.
        let previous = match self.on_disk.manifests.last() {
            Some(stored) if !self.disk.is_damaged() => stored.generation,
            _ => 0,
        };
        let tree = Arc::new(tree);
        let old = std::mem::replace(&mut self.tree, Arc::clone(&tree));
        let old_dir = old.dir().to_path_buf();
        self.on_disk = on_disk;
        self.written_version = version;
        self.disk.activate(tree, manifest);
        // If a reader still has the old directory open, the existing fallback stays.
        let closed = Arc::into_inner(old).map_or(Ok(false), PageTree::close)? && previous > 0;
        let unneeded = if closed { self.fallback.replace(old_dir) } else { Some(old_dir) };
        dir.write_current(self.tree.dir(), self.fallback.as_deref())?;
        if let Some(unneeded) = unneeded {
            remove_dir(&unneeded)?;
        }
        Ok(CheckpointOutcome {
            generation,
            previous,
            new_fallback: closed.then_some(previous),
            pages_written,
            bytes_written,
            rewritten: true,
        })
    }

    /// Writes `pages` to a new, inactive directory. Returns the tree, the page count and the byte count.
    fn stage(
        &self,
        pages: Vec<(TableId, u32, PageView)>,
        manifest: &Manifest,
        on_disk: &mut TreeIndex,
    ) -> Result<(PageTree, u64, u64), DiskError> {
        let mut staging = StagingDir::with_generation(&self.disk.dir(), manifest.generation)?;
        staging.put_pages(pages.into_iter(), on_disk, Some(&self.disk))?;
        let (pages, bytes) = (staging.pages_written(), staging.bytes_written());
        let (tree, stored) = staging.persist(manifest)?;
        on_disk.manifests.push(stored);
        Ok((tree, pages, bytes))
    }
}

#[cfg(test)]
impl Checkpointer {
    pub(crate) fn into_tree(self) -> Arc<PageTree> {
        self.tree
    }

    /// Creates a checkpointer that assumes `tree` has no pages.
    pub(crate) fn with_tree(dir: &Arc<super::DataDir>, tree: PageTree) -> Self {
        let disk = DiskHandle::new(Arc::clone(dir), Arc::new(tree), None);
        let mut on_disk = TreeIndex::default();
        on_disk.manifests.push(StoredObject::new(ObjectKind::Manifest, 1, 1));
        Self { written_version: 0, force_in_place: true, ..Self::new(disk, on_disk, None, None) }
    }
}

/// Sleeps until the average rate since `started` is at most `bytes_per_second`.
pub(crate) fn throttle(started: Instant, bytes: u64, bytes_per_second: u64) {
    let due = Duration::from_millis(bytes.saturating_mul(1_000) / bytes_per_second.max(1));
    std::thread::sleep(due.saturating_sub(started.elapsed()));
}

/// Writes to sled in bounded batches, with an optional rate limit.
pub(crate) struct BatchWriter<'a> {
    tree: &'a PageTree,
    batch: sled::Batch,
    inserted: Vec<[u8; KEY_BYTES]>,
    batch_ops: usize,
    batch_bytes: usize,
    pub(crate) pages: u64,
    pub(crate) bytes: u64,
    /// Supplies the current rate limit.
    paced_by: Option<&'a DiskHandle>,
    started: Instant,
}

impl<'a> BatchWriter<'a> {
    pub(crate) fn new(tree: &'a PageTree, paced_by: Option<&'a DiskHandle>) -> Self {
        Self {
            tree,
            batch: sled::Batch::default(),
            inserted: Vec::new(),
            batch_ops: 0,
            batch_bytes: 0,
            pages: 0,
            bytes: 0,
            paced_by,
            started: Instant::now(),
        }
    }

    pub(crate) fn put(
        &mut self,
        kind: ObjectKind,
        generation: u64,
        object: &[u8],
    ) -> Result<StoredObject, DiskError> {
        let key = PartKey { kind, generation, part: 0 };
        seal::seal(key, object, |key, value| {
            self.batch.insert(&key.encode(), value);
            self.inserted.push(key.encode());
            self.batch_ops += 1;
        });
        self.batch_bytes += object.len();
        self.pages += 1;
        self.bytes += object.len() as u64;
        self.flush_if_full()?;
        Ok(StoredObject::new(kind, generation, seal::part_count(object.len())))
    }

    pub(crate) fn remove(&mut self, stored: StoredObject) -> Result<(), DiskError> {
        for key in stored.keys() {
            self.batch.remove(&key.encode());
            self.batch_ops += 1;
        }
        self.flush_if_full()
    }

    pub(crate) fn flush(&mut self) -> Result<(), DiskError> {
        if self.batch_ops == 0 {
            return Ok(());
        }
        self.tree.apply(std::mem::take(&mut self.batch), &std::mem::take(&mut self.inserted))?;
        (self.batch_ops, self.batch_bytes) = (0, 0);
        if let Some(rate) = self.paced_by.and_then(DiskHandle::write_rate) {
            throttle(self.started, self.bytes, rate);
        }
        Ok(())
    }

    fn flush_if_full(&mut self) -> Result<(), DiskError> {
        if self.batch_ops >= BATCH_OPS_MAX || self.batch_bytes >= BATCH_BYTES_MAX {
            self.flush()
        } else {
            Ok(())
        }
    }
}
