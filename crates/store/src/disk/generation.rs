//! Reads the pages of one generation on all cores, and verifies them against its manifest.

use std::ops::Range;

use super::checkpoint::{StoredObject, TreeIndex};
use super::keys::{self, ObjectKind, PartKey};
use super::load::LoadedGeneration;
use super::manifest::Manifest;
use super::tree::PageTree;
use super::{DiskError, seal};
use crate::pages::{CheckedPage, LoadedTables, RowHash, TableId};
use crate::parallel;

pub(super) enum GenerationError {
    /// This generation is damaged. An older one may be intact.
    Damage(String),
    /// The tree cannot be read.
    Disk(DiskError),
}

/// One version of a page or manifest, as read from sled.
pub(crate) struct ObjectVersion {
    pub(crate) generation: u64,
    /// Ordered by part number.
    pub(crate) parts: Vec<sled::IVec>,
    /// Equals `parts.len() - 1` unless a part is missing.
    last_part: u16,
}

impl ObjectVersion {
    pub(super) fn add(versions: &mut Vec<Self>, key: PartKey, value: sled::IVec) {
        match versions.last_mut() {
            Some(newest) if newest.generation == key.generation => {
                newest.parts.push(value);
                newest.last_part = key.part;
            }
            _ => versions.push(Self { generation: key.generation, parts: vec![value], last_part: key.part }),
        }
    }

    pub(super) fn stored(&self, kind: ObjectKind) -> StoredObject {
        StoredObject::new(kind, self.generation, usize::from(self.last_part) + 1)
    }
}

/// The contents of one range of page keys.
#[derive(Default)]
struct PageRange {
    /// In key order, with their generations and part counts.
    pages: Vec<(TableId, u32, StoredObject, CheckedPage)>,
    /// Old versions, each with the generation that replaced it.
    superseded: Vec<(StoredObject, u64)>,
    orphans: Vec<StoredObject>,
}

/// Loads the newest version of each page up to the manifest's generation, and checks the result against the
/// manifest.
pub(super) fn read_generation(
    tree: &PageTree,
    manifest: Manifest,
    manifests: &[StoredObject],
    row_hash: RowHash,
) -> Result<LoadedGeneration, GenerationError> {
    let mut contents = LoadedTables::with_page_counts(manifest.hash_key, row_hash, manifest.page_counts);
    let mut on_disk = TreeIndex::default();
    let (older, newer) =
        manifests.split_at(manifests.partition_point(|stored| stored.generation <= manifest.generation));
    on_disk.manifests = older.to_vec();
    on_disk.orphans = newer.to_vec();
    let pages = manifest.page_counts.into_iter().map(u64::from).sum();
    let read = |range| read_range(tree, &manifest, &contents, range);
    let mut page_counts = [0_u32; TableId::COUNT];
    for range in parallel::map_ranges(pages, parallel::threads(), &read) {
        let PageRange { pages, superseded, orphans } = range?;
        for (table, page, stored, checked) in pages {
            // A split writes both halves, so page numbers have no gaps. Without this check, a bogus number would
            // allocate slots for all pages below it.
            let next = &mut page_counts[table.index()];
            if page != *next {
                let reason = format!("page {next} of table {table:?} is missing, but page {page} exists");
                return Err(GenerationError::Damage(reason));
            }
            *next += 1;
            contents.insert(table, page, checked);
            on_disk.set(stored);
        }
        superseded.into_iter().for_each(|(stored, replaced_by)| on_disk.supersede(stored, replaced_by));
        on_disk.orphans.extend(orphans);
    }
    verify(&contents, &page_counts, &manifest).map_err(GenerationError::Damage)?;
    Ok(LoadedGeneration { manifest, contents, on_disk })
}

/// Reads a range of positions in the manifest's list of all pages. Adjacent ranges also cover the keys between tables.
fn read_range(
    tree: &PageTree,
    manifest: &Manifest,
    contents: &LoadedTables,
    range: Range<u64>,
) -> Result<PageRange, GenerationError> {
    let page_at = |mut position: u64| {
        TableId::ALL.into_iter().zip(manifest.page_counts).find_map(|(table, pages)| {
            let page = u32::try_from(position).ok().filter(|page| *page < pages);
            position = position.saturating_sub(pages.into());
            page.map(|page| (table, page))
        })
    };
    let (mut found, mut damage, end) = (PageRange::default(), None, page_at(range.end));
    let Some((table, page)) = page_at(range.start) else { return Ok(found) };
    walk_pages(tree, keys::page_start(table, page), |(table, page), versions| {
        if end.is_some_and(|end| (table, page) >= end) {
            return Ok(false);
        }
        let kind = ObjectKind::Page(table, page);
        let (older, newer) =
            versions.split_at(versions.partition_point(|v| v.generation <= manifest.generation));
        found.orphans.extend(newer.iter().map(|version| version.stored(kind)));
        found.superseded.extend(older.array_windows().map(|[one, next]| (one.stored(kind), next.generation)));
        let Some(version @ &ObjectVersion { generation, .. }) = older.last() else { return Ok(true) };
        let checked = seal::join(PartKey { kind, generation, part: 0 }, &version.parts)
            .map_err(|e| e.to_string())
            .and_then(|bytes| contents.check_page(table, page, &bytes).map_err(|e| e.to_string()));
        match checked {
            Ok(checked) => found.pages.push((table, page, version.stored(kind), checked)),
            Err(reason) => {
                damage = Some(format!(
                    "page {page} of table {table:?}, written by generation {generation}: {reason}"
                ));
            }
        }
        Ok(damage.is_none())
    })
    .map_err(GenerationError::Disk)?;
    damage.map_or(Ok(found), |reason| Err(GenerationError::Damage(reason)))
}

/// Checks the page counts, row counts and digest against the manifest.
pub(super) fn verify(
    contents: &LoadedTables,
    found: &[u32; TableId::COUNT],
    manifest: &Manifest,
) -> Result<(), String> {
    for ((table, &expected), &found) in TableId::ALL.into_iter().zip(&manifest.page_counts).zip(found) {
        // A table that never had a row counts one page, but that page was never written.
        if found != expected && (found, expected) != (0, 1) {
            return Err(format!("table {table:?} has {found} of {expected} pages"));
        }
    }
    for (table, expected) in TableId::ALL.into_iter().zip(manifest.row_counts) {
        let found = contents.row_count(table);
        if found != expected {
            return Err(format!("table {table:?} has {found} of {expected} rows"));
        }
    }
    if contents.digest() != manifest.digest {
        return Err(format!(
            "the digest of its rows is {:032x}, not {:032x}",
            contents.digest(),
            manifest.digest
        ));
    }
    Ok(())
}

/// Calls `visit` with the versions of each page, oldest first. Starts at `from` and stops when `visit`
/// returns `false`.
pub(crate) fn walk_pages(
    tree: &PageTree,
    from: [u8; keys::KEY_BYTES],
    mut visit: impl FnMut((TableId, u32), &[ObjectVersion]) -> Result<bool, DiskError>,
) -> Result<(), DiskError> {
    let mut current: Option<(TableId, u32)> = None;
    let mut versions = Vec::new();
    let mut stopped = false;
    tree.walk(from, |key, value| {
        let ObjectKind::Page(table, page) = key.kind else { return Ok(false) };
        if current != Some((table, page)) {
            if let Some(page_id) = current.replace((table, page)) {
                stopped = !visit(page_id, &versions)?;
            }
            if stopped {
                return Ok(false);
            }
            versions.clear();
        }
        ObjectVersion::add(&mut versions, key, value);
        Ok(true)
    })?;
    if let (Some(page_id), false) = (current, stopped) {
        visit(page_id, &versions)?;
    }
    Ok(())
}
