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
    /// A page's first change is made here if it resizes the page. Reusing one buffer keeps it in the CPU cache.
    scratch: Vec<u8>,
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
        let number = self.pages.page_number(table, hash);
        let (rows, bytes, existing) = self.pages.page_bytes(table, number).map_or((0, 0, None), |page| {
            let page = page.bytes();
            let existing = layout::find(page, hash, key).map(|row| (row, digest_at(table, page, row)));
            (layout::row_count(page), page.len(), existing)
        });
        let worst_case_bytes = bytes + value.len() + key.len() + ROW_OVERHEAD_BYTES_MAX;
        if worst_case_bytes > PAGE_BYTES_MAX || (existing.is_none() && rows >= layout::ROWS_MAX) {
            return Err(PageError::PageFull { table, page: number, rows });
        }
        let row = match existing {
            Some((row, _)) if row.end - row.value == value.len() => {
                self.pages.overwrite(table, number, row.value, value);
                row
            }
            Some((row, _)) => self.pages.edit_page(table, number, |page| layout::set_value(page, row, value)),
            None => self.pages.edit_page(table, number, |page| layout::append(page, hash, key, value)),
        };
        let new_digest =
            self.pages.page_bytes(table, number).map_or(0, |page| digest_at(table, page.bytes(), row));
        let overlay = &mut self.pages.overlay;
        let old_digest = existing.map_or(0, |(_, digest)| digest);
        overlay.digest = overlay.digest.wrapping_sub(old_digest).wrapping_add(new_digest);
        overlay.tables[table.index()].size.rows += u64::from(existing.is_none());
        while self.pages.split_one_if_large(table) {}
        Ok(existing.is_some())
    }

    /// Removes `key` and returns true if it existed.
    pub fn remove(&mut self, table: TableId, hash: u64, key: &[u8]) -> bool {
        let number = self.pages.page_number(table, hash);
        let existing = self.pages.page_bytes(table, number).and_then(|page| {
            layout::find(page.bytes(), hash, key).map(|row| (row, digest_at(table, page.bytes(), row)))
        });
        let Some((row, digest)) = existing else { return false };
        self.pages.edit_page(table, number, |page| layout::remove(page, row));
        let overlay = &mut self.pages.overlay;
        overlay.digest = overlay.digest.wrapping_sub(digest);
        overlay.tables[table.index()].size.rows -= 1;
        true
    }

    /// Atomically publishes all changes as the next root.
    pub fn publish(self, meta: M) -> Arc<Root<M>> {
        self.pages.publish(meta)
    }

    fn page_bytes(&self, table: TableId, hash: u64) -> Option<PageBytes<'_>> {
        self.pages.page_bytes(table, self.pages.page_number(table, hash))
    }
}

impl<M> Drop for WorkingSet<'_, M> {
    fn drop(&mut self) {
        // This does nothing after a publish.
        self.pages.overlay.discard();
    }
}

impl<M> Pages<M> {
    fn page_number(&self, table: TableId, hash: u64) -> u32 {
        page_of(hash, self.overlay.tables[table.index()].size.pages)
    }

    /// Returns a page, changes included, or `None` if it was never written.
    fn page_bytes(&self, table: TableId, number: u32) -> Option<PageBytes<'_>> {
        let overlay = &self.overlay.tables[table.index()];
        match overlay.position(number) {
            Some(index) => Some(PageBytes::Borrowed(overlay.changed[index].1.bytes())),
            None => self.newest.page(table, number).map(PageBytes::Page),
        }
    }

    /// Overwrites bytes of an existing page. This is the most common update, and it copies the page only once.
    fn overwrite(&mut self, table: TableId, number: u32, offset: usize, value: &[u8]) {
        self.row_writes += 1;
        let overlay = &mut self.overlay.tables[table.index()];
        let index = overlay.position(number).or_else(|| {
            let page = self.newest.newest_page(table, number)?;
            Some(
                overlay.add(number, PageDraft::new(self.newest.version + 1, Some(page.clone()), &page.slice)),
            )
        });
        if let Some(index) = index {
            overlay.changed[index].1.overwrite(offset, value);
        }
    }

    /// Changes a page in a way that can alter its length. A page that was never written starts empty.
    fn edit_page<T>(&mut self, table: TableId, number: u32, edit: impl FnOnce(&mut Vec<u8>) -> T) -> T {
        self.row_writes += 1;
        let Overlay { tables, scratch, .. } = &mut self.overlay;
        let overlay = &mut tables[table.index()];
        if let Some(index) = overlay.position(number) {
            let bytes = overlay.changed[index].1.resizable();
            overlay.size.bytes -= bytes.len() as u64;
            let result = edit(bytes);
            overlay.size.bytes += bytes.len() as u64;
            return result;
        }
        let previous = self.newest.newest_page(table, number);
        scratch.clear();
        match &previous {
            Some(page) => {
                scratch.extend_from_slice(&page.slice);
                overlay.size.bytes -= scratch.len() as u64;
            }
            None => layout::clear(scratch),
        }
        let result = edit(scratch);
        overlay.size.bytes += scratch.len() as u64;
        overlay.add(number, PageDraft::new(self.newest.version + 1, previous, scratch));
        result
    }

    /// Splits the next page and returns true if the mean page size exceeds the target.
    fn split_one_if_large(&mut self, table: TableId) -> bool {
        let size = self.overlay.tables[table.index()].size;
        if size.bytes <= PAGE_TARGET_BYTES * u64::from(size.pages) || size.pages >= PAGES_MAX {
            return false;
        }
        let (source, target) = (split_source(size.pages), size.pages);
        let (row_hash, hash_key) = (self.newest.row_hash, self.newest.hash_key);
        let [mut remaining, mut moved] = [(); 2].map(|()| {
            let mut half = Vec::with_capacity(2 * PAGE_TARGET_BYTES as usize);
            layout::clear(&mut half);
            half
        });
        self.edit_page(table, source, |page| {
            let mut cursor = RowCursor::all(page);
            while let Some(RowLocation { start, value, end, .. }) = cursor.next(page) {
                let key = &page[start + 1..value];
                let hash = row_hash(&hash_key, table, key);
                let half = if page_of(hash, target + 1) == target { &mut moved } else { &mut remaining };
                layout::append(half, hash, key, &page[value..end]);
            }
            page.clone_from(&remaining);
        });
        self.edit_page(table, target, |page| page.clone_from(&moved));
        self.overlay.tables[table.index()].size.pages += 1;
        true
    }
}

impl Overlay {
    pub(crate) fn new() -> Self {
        Self { tables: std::array::from_fn(|_| TableOverlay::new()), digest: 0, scratch: Vec::new() }
    }

    fn start<M>(&mut self, root: &Root<M>) {
        self.digest = root.digest;
        for (overlay, table) in self.tables.iter_mut().zip(&root.tables) {
            overlay.size = table.size;
        }
    }

    /// Discards all changes.
    pub(crate) fn discard(&mut self) {
        for table in &mut self.tables {
            for (number, _) in table.changed.drain(..) {
                table.positions[number as usize] = 0;
            }
        }
    }
}

impl TableOverlay {
    fn new() -> Self {
        Self { size: TableSize { pages: 1, rows: 0, bytes: 0 }, changed: Vec::new(), positions: Vec::new() }
    }

    /// Returns the page's index in `changed`.
    fn position(&self, number: u32) -> Option<usize> {
        (*self.positions.get(number as usize)? as usize).checked_sub(1)
    }

    /// Adds the first draft of a page and returns its index in `changed`.
    fn add(&mut self, number: u32, draft: PageDraft) -> usize {
        let page = number as usize;
        if page >= self.positions.len() {
            self.positions.resize((page + 1).next_power_of_two(), 0);
        }
        self.changed.push((number, draft));
        self.positions[page] = self.changed.len() as u32;
        self.changed.len() - 1
    }
}
