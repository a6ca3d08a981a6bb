//! The working set: unpublished changes on top of the newest root. It reads its own writes.

use super::address::{page_of, split_source};
use super::layout::{self, RowCursor, RowLocation};
use super::root::{Candidates, PageBytes, Root, Row, TableSize, digest_at};
use super::slot::PageDraft;
use super::writer::Pages;
use super::{
    KEY_BYTES_MAX, PAGE_BYTES_MAX, PAGE_TARGET_BYTES, PAGES_MAX, PageError, TableId, VALUE_BYTES_MAX,
};
use std::sync::Arc;

/// Buffers retained for reuse. This covers the pages that one log entry usually changes.
const SPARE_BUFFERS_MAX: usize = 4_096;
/// Larger buffers are freed, so an oversized page does not retain memory forever.
const SPARE_BUFFER_BYTES_MAX: usize = 16_384;
/// Worst-case page growth for a new row, excluding its key and value. It counts the fingerprint, the key
/// length, a two-byte length, and one byte per row for widening the lengths.
const ROW_OVERHEAD_BYTES_MAX: usize = 4 + layout::ROWS_MAX;

/// A set of changes that is published atomically, or discarded on drop.
///
/// Each page gets one draft, however many of its rows change. Pages split on write rather than on publish, so
/// the layout does not depend on how changes are batched.
pub struct WorkingSet<'a, M> {
    pages: &'a mut Pages<M>,
}

/// The state of a working set. [`Pages`] owns it so that its allocations are reused.
pub(crate) struct Overlay {
    pub(crate) tables: [TableOverlay; TableId::COUNT],
    pub(crate) digest: u128,
    spare: Vec<Vec<u8>>,
}

pub(crate) struct TableOverlay {
    pub(crate) size: TableSize,
    /// Changed pages, in the order of their first change.
    pub(crate) changed: Vec<(u32, PageDraft)>,
    /// For each page, its index in `changed` plus one, or 0 if it is unchanged.
    positions: Vec<u32>,
}

impl<'a, M> WorkingSet<'a, M> {
    pub(crate) fn new(pages: &'a mut Pages<M>) -> Self {
        let root = Arc::clone(&pages.newest);
        pages.overlay.start(&root);
        Self { pages }
    }

    /// The root that the changes start from.
    pub fn base(&self) -> &Arc<Root<M>> {
        &self.pages.newest
    }

    /// The hash under which `key` is stored in `table`.
    pub fn hash_of(&self, table: TableId, key: &[u8]) -> u64 {
        self.pages.newest.hash_of(table, key)
    }

    /// The digest of all rows, changes included.
    pub fn digest(&self) -> u128 {
        self.pages.overlay.digest
    }

    pub fn row_count(&self, table: TableId) -> u64 {
        self.pages.overlay.tables[table.index()].size.rows
    }

    /// The value of `key`, changes included.
    pub fn get(&self, table: TableId, hash: u64, key: &[u8]) -> Option<Row<'_>> {
        let page = self.page_bytes(table, hash)?;
        let location = layout::find(page.bytes(), hash, key)?;
        Some(Row::from_bytes(page, location))
    }

    /// The rows whose keys may have this hash, changes included; see [`Root::candidates`].
    pub fn candidates(&self, table: TableId, hash: u64) -> Candidates<'_> {
        Candidates::new(self.page_bytes(table, hash), hash)
    }

    /// Sets the value of `key` and returns true if it existed. `hash` must come from [`WorkingSet::hash_of`].
    ///
    /// Fails without changing any row if the key, value or page exceeds its limit.
    pub fn put(&mut self, table: TableId, hash: u64, key: &[u8], value: &[u8]) -> Result<bool, PageError> {
        if key.len() > KEY_BYTES_MAX {
            return Err(PageError::KeyTooLong { table, bytes: key.len() });
        }
        if value.len() > VALUE_BYTES_MAX {
            return Err(PageError::ValueTooLong { table, bytes: value.len() });
        }
        let number = page_of(hash, self.pages.overlay.tables[table.index()].size.pages);
        // Find the row first, to choose how to copy the page. Its location is the same in the copy.
        let existing = self.page_bytes(table, hash).and_then(|page| layout::find(page.bytes(), hash, key));
        let copy = match existing {
            Some(location) if location.end - location.value == value.len() => CopyMode::SameLength,
            _ => CopyMode::Resize,
        };
        let PageEdit { draft, digest, size, spare } = self.pages.edit_page(table, number, copy);
        let before = draft.bytes().len();
        let rows = layout::row_count(draft.bytes());
        let worst_case_bytes = before + value.len() + key.len() + ROW_OVERHEAD_BYTES_MAX;
        if worst_case_bytes > PAGE_BYTES_MAX || (existing.is_none() && rows >= layout::ROWS_MAX) {
            return Err(PageError::PageFull { table, page: number, rows });
        }
        let location = match existing {
            Some(location) => {
                *digest = digest.wrapping_sub(digest_at(table, draft.bytes(), location));
                if location.end - location.value == value.len() {
                    draft.overwrite(location.value, value);
                    location
                } else {
                    layout::set_value(draft.buffer_mut(spare), location, value)
                }
            }
            None => {
                size.rows += 1;
                layout::append(draft.buffer_mut(spare), hash, key, value)
            }
        };
        *digest = digest.wrapping_add(digest_at(table, draft.bytes(), location));
        size.bytes = size.bytes + draft.bytes().len() as u64 - before as u64;
        while self.pages.split_one_if_large(table) {}
        Ok(existing.is_some())
    }

    /// Removes `key` and returns true if it existed.
    pub fn remove(&mut self, table: TableId, hash: u64, key: &[u8]) -> bool {
        if self.get(table, hash, key).is_none() {
            return false;
        }
        let number = page_of(hash, self.pages.overlay.tables[table.index()].size.pages);
        let PageEdit { draft, digest, size, spare } = self.pages.edit_page(table, number, CopyMode::Resize);
        let Some(location) = layout::find(draft.bytes(), hash, key) else { return false };
        let page = draft.buffer_mut(spare);
        let before = page.len() as u64;
        *digest = digest.wrapping_sub(digest_at(table, page, location));
        layout::remove(page, location);
        size.rows -= 1;
        size.bytes = size.bytes + page.len() as u64 - before;
        true
    }

    /// Atomically publishes all changes as the next root.
    pub fn publish(self, meta: M) -> Arc<Root<M>> {
        self.pages.publish(meta)
    }

    fn page_bytes(&self, table: TableId, hash: u64) -> Option<PageBytes<'_>> {
        let overlay = &self.pages.overlay.tables[table.index()];
        let number = page_of(hash, overlay.size.pages);
        match overlay.changed_page(number) {
            Some(bytes) => Some(PageBytes::Borrowed(bytes)),
            None => self.pages.newest.page(table, number).map(PageBytes::Page),
        }
    }
}

impl<M> Drop for WorkingSet<'_, M> {
    fn drop(&mut self) {
        // This does nothing after a publish.
        self.pages.overlay.discard();
    }
}

/// Chooses how a page is copied on its first change.
#[derive(Clone, Copy)]
enum CopyMode {
    /// Copy into the allocation that will be published.
    SameLength,
    /// Copy into a resizable buffer.
    Resize,
}

/// A page draft and the totals that must be updated with it.
struct PageEdit<'a> {
    draft: &'a mut PageDraft,
    digest: &'a mut u128,
    size: &'a mut TableSize,
    spare: &'a mut Vec<Vec<u8>>,
}

impl<M> Pages<M> {
    fn edit_page(&mut self, table: TableId, number: u32, copy: CopyMode) -> PageEdit<'_> {
        self.row_writes += 1;
        let newest = &self.newest;
        let Overlay { tables, digest, spare } = &mut self.overlay;
        let TableOverlay { size, changed, positions } = &mut tables[table.index()];
        let page_index = number as usize;
        if page_index >= positions.len() {
            positions.resize((page_index + 1).next_power_of_two(), 0);
        }
        if positions[page_index] == 0 {
            let draft = match newest.newest_page(table, number) {
                Some(page) => match copy {
                    CopyMode::SameLength => PageDraft::same_length(newest.version + 1, page),
                    CopyMode::Resize => PageDraft::resizable(page, spare),
                },
                None => {
                    let mut draft = PageDraft::empty(spare);
                    layout::clear(draft.buffer_mut(spare));
                    size.bytes += draft.bytes().len() as u64;
                    draft
                }
            };
            changed.push((number, draft));
            positions[page_index] = changed.len() as u32;
        }
        let index = positions[page_index] as usize - 1;
        PageEdit { draft: &mut changed[index].1, digest, size, spare }
    }

    /// Splits the next page and returns true if the mean page size exceeds the target.
    fn split_one_if_large(&mut self, table: TableId) -> bool {
        let size = self.overlay.tables[table.index()].size;
        if size.bytes <= PAGE_TARGET_BYTES * u64::from(size.pages) || size.pages >= PAGES_MAX {
            return false;
        }
        let (source, target) = (split_source(size.pages), size.pages);
        let (row_hash, hash_key) = (self.newest.row_hash, self.newest.hash_key);
        let mut remaining = self.overlay.spare.pop().unwrap_or_default();
        layout::clear(&mut remaining);
        let PageEdit { draft, spare, .. } = self.edit_page(table, target, CopyMode::Resize);
        let mut moved = std::mem::take(draft.buffer_mut(spare));
        let PageEdit { draft, size, spare, .. } = self.edit_page(table, source, CopyMode::Resize);
        let page = draft.bytes();
        let mut cursor = RowCursor::all(page);
        while let Some(RowLocation { start, value, end, .. }) = cursor.next(page) {
            let key = &page[start + 1..value];
            let hash = row_hash(&hash_key, table, key);
            let half = if page_of(hash, target + 1) == target { &mut moved } else { &mut remaining };
            layout::append(half, hash, key, &page[value..end]);
        }
        // `edit_page` already counted the header of the empty target page.
        size.bytes = size.bytes + (remaining.len() + moved.len()) as u64
            - page.len() as u64
            - layout::HEADER_BYTES as u64;
        size.pages += 1;
        std::mem::swap(draft.buffer_mut(spare), &mut remaining);
        spare.push(remaining);
        let PageEdit { draft, spare, .. } = self.edit_page(table, target, CopyMode::Resize);
        *draft.buffer_mut(spare) = moved;
        true
    }
}

impl Overlay {
    pub(crate) fn new() -> Self {
        Self { tables: std::array::from_fn(|_| TableOverlay::new()), digest: 0, spare: Vec::new() }
    }

    fn start<M>(&mut self, root: &Root<M>) {
        self.digest = root.digest;
        for (overlay, table) in self.tables.iter_mut().zip(&root.tables) {
            overlay.size = table.size;
        }
    }

    /// Discards all changes and keeps their buffers for reuse.
    pub(crate) fn discard(&mut self) {
        for table in &mut self.tables {
            for (number, draft) in table.changed.drain(..) {
                let buffer = draft.into_spare();
                if let Some(position) = table.positions.get_mut(number as usize) {
                    *position = 0;
                }
                let reusable = 1..=SPARE_BUFFER_BYTES_MAX;
                if self.spare.len() < SPARE_BUFFERS_MAX && reusable.contains(&buffer.capacity()) {
                    self.spare.push(buffer);
                }
            }
        }
    }
}

impl TableOverlay {
    fn new() -> Self {
        Self { size: TableSize { pages: 1, rows: 0, bytes: 0 }, changed: Vec::new(), positions: Vec::new() }
    }

    fn changed_page(&self, number: u32) -> Option<&[u8]> {
        let position = *self.positions.get(number as usize)? as usize;
        Some(self.changed.get(position.checked_sub(1)?)?.1.bytes())
    }
}
