//! Opens a data directory and loads the newest generation that passes verification.

use super::checkpoint::{Checkpointer, StoredObject, TreeIndex};
use super::data_dir::{CurrentFile, DataDir};
use super::generation::{GenerationError, ObjectVersion, read_generation, walk_pages};
use super::keys::{self, ObjectKind, PartKey};
use super::manifest::{Manifest, ManifestError};
use super::snapshot::DiskHandle;
use super::staging::GENERATION_GAP;
use super::tree::{PageTree, dir_size, run_with_watchdog};
use super::{DiskError, seal};
use crate::pages::{HashKey, LoadedTables, RowHash, TableId};
use berth_core::Backoff;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Default base timeout for opening. Loading 10 million devices takes a few seconds.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of times the open timeout doubles.
const DOUBLINGS_MAX: u32 = 10;
/// The timeout grows by the time needed to read the pages at this rate.
const READ_BYTES_PER_SECOND_MIN: u64 = 8 << 20;

#[derive(Debug, Clone)]
pub struct OpenOptions {
    pub row_hash: RowHash,
    /// The newest completed generation, as recorded outside sled. Loading an older one is reported as a
    /// fallback. The caller must check that the log continues from there.
    pub expected: Option<u64>,
    /// Base timeout for opening. It grows with the size of the pages, and doubles after each start that timed out.
    pub open_timeout: Duration,
    /// Rate limit for checkpoint writes.
    pub bytes_per_second: Option<u64>,
}

pub struct OpenedStore {
    pub contents: LoadedTables,
    /// The state machine's metadata. Empty if no checkpoint was loaded.
    pub meta: Vec<u8>,
    /// 0 if no checkpoint was loaded.
    pub generation: u64,
    pub source: GenerationSource,
    /// Writes later checkpoints. It must only receive roots that derive from `contents`.
    pub checkpointer: Checkpointer,
}

/// Indicates which generation was loaded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GenerationSource {
    /// The directory has no checkpoint yet.
    New,
    /// The newest completed generation.
    Newest,
    /// An older generation or none, because the newest is damaged or missing.
    FellBack { reason: String },
}

impl OpenOptions {
    pub fn new(row_hash: RowHash) -> Self {
        Self { row_hash, expected: None, open_timeout: OPEN_TIMEOUT, bytes_per_second: None }
    }
}

/// Loads the active pages directory, or creates one if the data directory is new.
///
/// # Errors
///
/// [`DiskError::Damaged`] if no intact generation exists; the caller should quarantine and rebuild the pages.
/// After [`DiskError::OpenTooSlow`] or [`DiskError::Io`], the pages may be intact and must stay in place.
pub fn open(dir: &Arc<DataDir>, options: &OpenOptions) -> Result<OpenedStore, DiskError> {
    let started = Instant::now();
    let damaged = |reason: String| DiskError::Damaged { dir: dir.path().to_path_buf(), reason };
    let opened = match find_active(dir, options)? {
        Some(active) => {
            dir.clear_leftovers(&active.pages, active.fallback.as_deref())?;
            let opened = read_active(dir, &active, options)?;
            if active.current_missing && opened.loaded.is_some() {
                return Err(damaged("the file CURRENT is missing, but there are pages".to_owned()));
            }
            if active.repair_current {
                dir.write_current(&active.pages, None)?;
            }
            opened
        }
        None => {
            let pages = dir.new_pages_dir()?;
            let tree = PageTree::create(&pages)?;
            dir.write_current(&pages, None)?;
            OpenedTree { tree, loaded: None, newest_damage: None, fallback: None }
        }
    };
    if dir.slow_opens() > 0 {
        dir.set_slow_opens(0)?;
    }
    let generation = opened.loaded.as_ref().map_or(0, |loaded| loaded.manifest.generation);
    let source = classify_source(&opened, generation, options.expected);
    let loaded = opened.loaded.unwrap_or_else(|| LoadedGeneration::empty(options.row_hash));
    let meta = loaded.manifest.meta.clone();
    let mut on_disk = loaded.on_disk;
    on_disk.reserved_generation = on_disk.reserved_generation.max(options.expected.unwrap_or(0));
    let disk =
        DiskHandle::new(Arc::clone(dir), Arc::new(opened.tree), (generation > 0).then_some(loaded.manifest));
    disk.record_open(started.elapsed())?;
    Ok(OpenedStore {
        contents: loaded.contents,
        meta,
        generation,
        source,
        checkpointer: Checkpointer::new(disk, on_disk, opened.fallback, options.bytes_per_second),
    })
}

pub(crate) struct OpenedTree {
    pub(crate) tree: PageTree,
    /// The newest generation that passes verification, or `None` if the tree is empty.
    pub(crate) loaded: Option<LoadedGeneration>,
    /// The reason that newer generations were rejected.
    pub(crate) newest_damage: Option<String>,
    /// A closed directory with an older generation.
    pub(crate) fallback: Option<PathBuf>,
}

/// The pages directory selected for loading.
struct ActiveDir {
    pages: PathBuf,
    fallback: Option<PathBuf>,
    /// `CURRENT` is missing. That is valid only if the tree is empty, after an interrupted creation.
    current_missing: bool,
    /// `CURRENT` must be rewritten.
    repair_current: bool,
}

fn find_active(dir: &DataDir, options: &OpenOptions) -> Result<Option<ActiveDir>, DiskError> {
    let damaged = |reason: String| DiskError::Damaged { dir: dir.path().to_path_buf(), reason };
    let (current_missing, problem) = match dir.read_current()? {
        CurrentFile::Valid { active: pages, fallback } => {
            let fallback = fallback.filter(|fallback| fallback.exists());
            if !pages.exists() && fallback.is_none() {
                return Err(damaged(format!("{} is missing", pages.display())));
            }
            return Ok(Some(ActiveDir { pages, fallback, current_missing: false, repair_current: false }));
        }
        CurrentFile::Damaged => (false, "damaged"),
        CurrentFile::Missing => (true, "missing"),
    };
    let pages = match dir.pages_dirs()? {
        dirs if dirs.is_empty() && current_missing => return Ok(None),
        dirs => match exactly_one(dirs) {
            Ok(pages) => Some(pages),
            Err(dirs) => find_by_generation(dir, dirs, options)?,
        },
    };
    match pages {
        Some(pages) => Ok(Some(ActiveDir { pages, fallback: None, current_missing, repair_current: true })),
        None => Err(damaged(format!("the file CURRENT is {problem}"))),
    }
}

/// Finds the active directory without `CURRENT`. Exactly one of `dirs` must load as the expected generation.
fn find_by_generation(
    dir: &DataDir,
    dirs: Vec<PathBuf>,
    options: &OpenOptions,
) -> Result<Option<PathBuf>, DiskError> {
    let mut newest = Vec::new();
    for pages in dirs.into_iter().filter(|_| options.expected.is_some()) {
        match read_pages(dir, &pages, options) {
            Ok(opened)
                if opened.loaded.as_ref().map(|loaded| loaded.manifest.generation) == options.expected =>
            {
                newest.push(pages);
            }
            Err(error) if !error.is_damage() => return Err(error),
            _ => {}
        }
    }
    Ok(exactly_one(newest).ok())
}

/// Loads the newest intact generation of one pages directory, with a timeout.
fn read_pages(dir: &DataDir, pages: &Path, options: &OpenOptions) -> Result<OpenedTree, DiskError> {
    let (path, row_hash, slow_opens) = (pages.to_path_buf(), options.row_hash, dir.slow_opens());
    let timeout = options.open_timeout + Duration::from_secs(dir_size(pages)? / READ_BYTES_PER_SECOND_MIN);
    let timeout = Backoff::new(timeout, Duration::MAX).delay(slow_opens.min(DOUBLINGS_MAX));
    let read = run_with_watchdog(pages, timeout, move || read_newest(&path, row_hash));
    if matches!(read, Err(DiskError::OpenTooSlow { .. })) && slow_opens < DOUBLINGS_MAX {
        dir.set_slow_opens(slow_opens + 1)?;
    }
    read.map_err(|error| as_damage(dir.path(), error))
}

/// Loads the active directory, or the fallback if the active one is missing or has no intact generation.
fn read_active(dir: &DataDir, active: &ActiveDir, options: &OpenOptions) -> Result<OpenedTree, DiskError> {
    let Some(fallback) = &active.fallback else { return read_pages(dir, &active.pages, options) };
    let exists = active.pages.try_exists().map_err(|e| DiskError::io("find", &active.pages, e))?;
    let reason = match read_pages(dir, &active.pages, options) {
        // A directory that has a fallback held a complete generation when it was activated.
        Ok(opened) if opened.loaded.as_ref().is_some_and(|loaded| loaded.manifest.generation > 0) => {
            return Ok(OpenedTree { fallback: Some(fallback.clone()), ..opened });
        }
        Ok(_) => "its newest generations are missing".to_owned(),
        Err(_) if !exists => "the directory is missing".to_owned(),
        Err(error) if error.is_damage() => error.to_string(),
        Err(error) => return Err(error),
    };
    let mut older = read_pages(dir, fallback, options)?;
    if let Some(loaded) = &mut older.loaded {
        // The damaged directory held an unknown number of generations. Skip ahead to avoid reusing their
        // numbers.
        loaded.on_disk.reserved_generation = loaded.manifest.generation + GENERATION_GAP;
    }
    let reason = format!("{}: {reason}", active.pages.display());
    let reason = older.newest_damage.as_ref().map_or(reason.clone(), |older| format!("{reason}; {older}"));
    dir.write_current(fallback, None)?;
    if exists {
        dir.quarantine_one(&active.pages)?;
    }
    Ok(OpenedTree { newest_damage: Some(reason), ..older })
}

pub(crate) struct LoadedGeneration {
    pub(crate) manifest: Manifest,
    pub(crate) contents: LoadedTables,
    pub(crate) on_disk: TreeIndex,
}

impl LoadedGeneration {
    fn empty(row_hash: RowHash) -> Self {
        let contents = LoadedTables::empty(HashKey([0; 16]), row_hash);
        let manifest = Manifest {
            generation: 0,
            page_counts: [1; TableId::COUNT],
            row_counts: [0; TableId::COUNT],
            live_bytes: 0,
            digest: 0,
            hash_key: contents.hash_key(),
            meta: Vec::new(),
        };
        Self { manifest, contents, on_disk: TreeIndex::default() }
    }
}

/// Opens the tree in `pages` and loads its newest intact generation.
fn read_newest(pages: &Path, row_hash: RowHash) -> Result<OpenedTree, DiskError> {
    let tree = PageTree::open(pages)?;
    let manifests = read_manifests(&tree)?;
    if manifests.is_empty() {
        if tree.is_empty() {
            return Ok(OpenedTree { tree, loaded: None, newest_damage: None, fallback: None });
        }
        // An interrupted first checkpoint leaves pages without a manifest. The next checkpoint removes them.
        // Only the caller knows whether a checkpoint was ever completed.
        let on_disk = index_orphans(&tree)?;
        let mut loaded = LoadedGeneration::empty(row_hash);
        loaded.on_disk = on_disk;
        return Ok(OpenedTree { tree, loaded: Some(loaded), newest_damage: None, fallback: None });
    }
    let mut newest_damage: Option<String> = None;
    let stored: Vec<StoredObject> = manifests.iter().map(|manifest| manifest.stored).collect();
    for StoredManifest { stored: StoredObject { generation, .. }, manifest } in manifests.into_iter().rev() {
        let read = manifest
            .map_err(GenerationError::Damage)
            .and_then(|manifest| read_generation(&tree, manifest, &stored, row_hash));
        match read {
            Ok(loaded) => {
                return Ok(OpenedTree { tree, loaded: Some(loaded), newest_damage, fallback: None });
            }
            Err(GenerationError::Damage(reason)) => {
                let reason = format!("generation {generation}: {reason}");
                newest_damage =
                    Some(newest_damage.map_or(reason.clone(), |newer| format!("{newer}; {reason}")));
            }
            Err(GenerationError::Disk(error)) => return Err(error),
        }
    }
    Err(DiskError::Damaged { dir: pages.to_path_buf(), reason: newest_damage.unwrap_or_default() })
}

struct StoredManifest {
    stored: StoredObject,
    manifest: Result<Manifest, String>,
}

impl StoredManifest {
    fn damaged(version: &ObjectVersion, reason: String) -> Self {
        Self { stored: version.stored(ObjectKind::Manifest), manifest: Err(reason) }
    }
}

/// Every manifest in the tree, oldest first.
fn read_manifests(tree: &PageTree) -> Result<Vec<StoredManifest>, DiskError> {
    let mut versions = Vec::new();
    tree.walk(keys::manifests_start(), |key, value| {
        ObjectVersion::add(&mut versions, key, value);
        Ok(true)
    })?;
    let read = |version: ObjectVersion| {
        let key = PartKey { kind: ObjectKind::Manifest, generation: version.generation, part: 0 };
        let manifest = match seal::join(key, &version.parts) {
            Ok(bytes) => Manifest::decode(&bytes),
            Err(error) => return Ok(StoredManifest::damaged(&version, error.to_string())),
        };
        let manifest = match manifest {
            // The checksums match, so this is valid data from another release and not damage.
            Err(error @ (ManifestError::UnknownFormat { .. } | ManifestError::UnknownTables { .. })) => {
                let path = tree.dir().to_path_buf();
                return Err(DiskError::OtherRelease { path, detail: error.to_string() });
            }
            Ok(manifest) if manifest.generation != version.generation => {
                Err(format!("its manifest belongs to generation {}", manifest.generation))
            }
            manifest => manifest.map_err(|error| error.to_string()),
        };
        Ok(StoredManifest { stored: version.stored(ObjectKind::Manifest), manifest })
    };
    versions.into_iter().map(read).collect()
}

/// Loads and verifies the only generation of a received snapshot.
pub(crate) fn read_received(
    tree: &PageTree,
    manifest: Manifest,
    row_hash: RowHash,
) -> Result<LoadedGeneration, DiskError> {
    let stored: Vec<StoredObject> =
        read_manifests(tree)?.into_iter().map(|manifest| manifest.stored).collect();
    read_generation(tree, manifest, &stored, row_hash).map_err(|error| match error {
        GenerationError::Damage(reason) => DiskError::Unverified { reason },
        GenerationError::Disk(error) => error,
    })
}

/// Marks all pages of a tree without a manifest for removal by the first checkpoint.
fn index_orphans(tree: &PageTree) -> Result<TreeIndex, DiskError> {
    let mut on_disk = TreeIndex::default();
    walk_pages(tree, keys::page_start(TableId::Devices, 0), |(table, page), versions| {
        on_disk.orphans.extend(versions.iter().map(|version| version.stored(ObjectKind::Page(table, page))));
        Ok(true)
    })?;
    Ok(on_disk)
}

fn classify_source(opened: &OpenedTree, generation: u64, expected: Option<u64>) -> GenerationSource {
    match (&opened.newest_damage, expected.filter(|newest| generation < *newest)) {
        (Some(reason), _) => GenerationSource::FellBack { reason: reason.clone() },
        (None, Some(newest)) => {
            GenerationSource::FellBack { reason: format!("generation {newest} was lost") }
        }
        (None, None) if generation == 0 => GenerationSource::New,
        (None, None) => GenerationSource::Newest,
    }
}

fn exactly_one(dirs: Vec<PathBuf>) -> Result<PathBuf, Vec<PathBuf>> {
    <[PathBuf; 1]>::try_from(dirs).map(|[dir]| dir)
}

/// Converts sled errors to damage, except for OS errors. A full disk must not cause intact pages to be
/// quarantined.
pub(crate) fn as_damage(dir: &Path, error: DiskError) -> DiskError {
    match error {
        DiskError::Store { action, problem, os_error: None, .. } => DiskError::Damaged {
            dir: dir.to_path_buf(),
            reason: format!("the page store failed to {action}: {problem}"),
        },
        DiskError::Damaged { reason, .. } => DiskError::Damaged { dir: dir.to_path_buf(), reason },
        other => other,
    }
}
