//! The page format, with functions to find and modify rows.
//!
//! ```text
//! format u8 | flags u8 | rows u16 | fingerprint u8 x rows | length (u8 or u16) x rows | row x rows
//! row = key length u8 | key | value
//! ```
//!
//! Numbers are little-endian. Each length is the size of one row. Lengths take one byte until a row exceeds
//! 255 bytes, and two bytes after that (flag [`WIDE`]). A lookup searches the fingerprints and sums the
//! preceding lengths. The overhead is three bytes per row, and no offsets change when a row grows.
//!
//! The read functions expect pages that pass [`check`], but do not panic on other input.

use super::{KEY_BYTES_MAX, PAGE_BYTES_MAX, VALUE_BYTES_MAX, address::fingerprint};

const FORMAT: u8 = 1;
/// Flag: lengths are two bytes.
const WIDE: u8 = 1;
/// Bytes before the fingerprints.
pub(crate) const HEADER_BYTES: usize = 4;
/// The row count is stored in two bytes.
pub(crate) const ROWS_MAX: usize = u16::MAX as usize;
/// Includes the key length byte.
const ROW_BYTES_MAX: usize = 1 + KEY_BYTES_MAX + VALUE_BYTES_MAX;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PageDamage {
    #[error("page of {bytes} bytes has no complete header")]
    Short { bytes: usize },
    /// Written by another release, or not a page at all.
    #[error("page format {format} with flags {flags} is unknown; this release reads format 1")]
    UnknownFormat { format: u8, flags: u8 },
    #[error("page of {bytes} bytes; at most {PAGE_BYTES_MAX} fit")]
    TooLarge { bytes: usize },
    #[error("page declares {rows} rows and {expected} bytes, but is {bytes} bytes long")]
    WrongLength { rows: usize, expected: usize, bytes: usize },
    /// A row is too short for its key, or too long.
    #[error("row {row} of {bytes} bytes has a key of {key_bytes} bytes")]
    BadRow { row: usize, bytes: usize, key_bytes: usize },
    #[error("page {page} is past the last of {pages} pages")]
    NoSuchPage { page: u32, pages: u32 },
    /// A row's fingerprint or page does not match the hash of its key.
    #[error("row {row} of page {page} belongs elsewhere: its key hashes to page {expected_page}")]
    Misplaced { row: usize, page: u32, expected_page: u32 },
}

/// A row's index and byte offsets within its page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RowLocation {
    pub(crate) index: usize,
    /// First byte of the row (its key length).
    pub(crate) start: usize,
    /// First byte of the value.
    pub(crate) value: usize,
    /// First byte after the row.
    pub(crate) end: usize,
}

/// Checks everything that later reads of the page rely on.
pub(crate) fn check(page: &[u8]) -> Result<(), PageDamage> {
    let [format, flags, low, high, ..] = *page else {
        return Err(PageDamage::Short { bytes: page.len() });
    };
    if format != FORMAT || flags & !WIDE != 0 {
        return Err(PageDamage::UnknownFormat { format, flags });
    }
    if page.len() > PAGE_BYTES_MAX {
        return Err(PageDamage::TooLarge { bytes: page.len() });
    }
    let rows = usize::from(u16::from_le_bytes([low, high]));
    let header = PageHeader { rows, width: width_of(flags) };
    let rows_offset = header.rows_offset();
    let expected = match page.get(header.lengths_offset()..rows_offset) {
        Some(lengths) => rows_offset + sum_lengths(lengths, header.width),
        None => rows_offset,
    };
    if expected != page.len() {
        return Err(PageDamage::WrongLength { rows, expected, bytes: page.len() });
    }
    let mut start = rows_offset;
    for row in 0..rows {
        let bytes = header.length(page, row);
        let key_bytes = page.get(start).copied().map_or(0, usize::from);
        if bytes < 1 + key_bytes || bytes > ROW_BYTES_MAX || bytes - 1 - key_bytes > VALUE_BYTES_MAX {
            return Err(PageDamage::BadRow { row, bytes, key_bytes });
        }
        start += bytes;
    }
    Ok(())
}

/// Resets `page` to a valid page without rows.
pub(crate) fn clear(page: &mut Vec<u8>) {
    page.clear();
    page.extend_from_slice(&[FORMAT, 0, 0, 0]);
}

pub(crate) fn row_count(page: &[u8]) -> usize {
    PageHeader::parse(page).rows
}

/// Finds the row with exactly this key.
pub(crate) fn find(page: &[u8], hash: u64, key: &[u8]) -> Option<RowLocation> {
    let mut cursor = RowCursor::with_fingerprint(page, hash);
    while let Some(location) = cursor.next(page) {
        if page.get(location.start + 1..location.value) == Some(key) {
            return Some(location);
        }
    }
    None
}

/// Iterates over all rows of a page, or over those with one fingerprint. It does not borrow the page, so one
/// struct can own both.
#[derive(Debug, Clone)]
pub(crate) struct RowCursor {
    header: PageHeader,
    filter: Option<u8>,
    /// The index of the next row to examine. `start` is its offset.
    index: usize,
    start: usize,
}

impl RowCursor {
    pub(crate) fn all(page: &[u8]) -> Self {
        let header = PageHeader::parse(page);
        Self { header, filter: None, index: 0, start: header.rows_offset() }
    }

    pub(crate) fn with_fingerprint(page: &[u8], hash: u64) -> Self {
        Self { filter: Some(fingerprint(hash)), ..Self::all(page) }
    }

    pub(crate) fn next(&mut self, page: &[u8]) -> Option<RowLocation> {
        self.next_bounds(page)?.read(page)
    }

    /// Locates the next row from the fingerprints and lengths, without reading the row.
    pub(crate) fn next_bounds(&mut self, page: &[u8]) -> Option<RowBounds> {
        if let Some(filter) = self.filter {
            let ahead = page.get(HEADER_BYTES + self.index..HEADER_BYTES + self.header.rows)?;
            let skip = memchr::memchr(filter, ahead)?;
            let width = self.header.width;
            let lengths = self.header.lengths_offset() + self.index * width;
            self.start += sum_lengths(page.get(lengths..lengths + skip * width)?, width);
            self.index += skip;
        }
        if self.index >= self.header.rows {
            return None;
        }
        let (index, start) = (self.index, self.start);
        self.index += 1;
        self.start += self.header.length(page, index);
        Some(RowBounds { index, start, end: self.start })
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct RowBounds {
    index: usize,
    start: usize,
    end: usize,
}

impl RowBounds {
    /// The first and the last byte of a row can be in different cache lines.
    pub(crate) fn prefetch(self, page: &[u8]) {
        for offset in [self.start, self.end.wrapping_sub(1)] {
            super::slot::prefetch(page.as_ptr().wrapping_add(offset));
        }
    }

    /// Reads the key length to locate the value.
    pub(crate) fn read(self, page: &[u8]) -> Option<RowLocation> {
        let Self { index, start, end } = self;
        let value = start + 1 + usize::from(*page.get(start)?);
        (value <= end && end <= page.len()).then_some(RowLocation { index, start, value, end })
    }
}

/// Appends a row with a new key. The caller must check the limits on key size, value size and row count.
pub(crate) fn append(page: &mut Vec<u8>, hash: u64, key: &[u8], value: &[u8]) -> RowLocation {
    let bytes = 1 + key.len() + value.len();
    if bytes > usize::from(u8::MAX) {
        widen(page);
    }
    let header = PageHeader::parse(page);
    let old_len = page.len();
    let (lengths_offset, rows_offset) = (header.lengths_offset(), header.rows_offset());
    page.resize(old_len + 1 + header.width, 0);
    page.copy_within(rows_offset..old_len, rows_offset + 1 + header.width);
    page.copy_within(lengths_offset..rows_offset, lengths_offset + 1);
    page[lengths_offset] = fingerprint(hash);
    put_length(&mut page[rows_offset + 1..], header.width, bytes);
    put_row_count(page, header.rows + 1);
    let start = page.len();
    page.push(key.len() as u8);
    page.extend_from_slice(key);
    page.extend_from_slice(value);
    RowLocation { index: header.rows, start, value: start + 1 + key.len(), end: page.len() }
}

/// Replaces a row's value and returns the row's new location.
pub(crate) fn set_value(page: &mut Vec<u8>, location: RowLocation, value: &[u8]) -> RowLocation {
    let old = location.end - location.value;
    if old == value.len() {
        page[location.value..location.end].copy_from_slice(value);
        return location;
    }
    let bytes = location.value - location.start + value.len();
    let mut location = location;
    if bytes > usize::from(u8::MAX) {
        let widened = widen(page);
        location = RowLocation {
            start: location.start + widened,
            value: location.value + widened,
            end: location.end + widened,
            ..location
        };
    }
    let header = PageHeader::parse(page);
    put_length(&mut page[header.lengths_offset() + location.index * header.width..], header.width, bytes);
    let old_len = page.len();
    if value.len() > old {
        let growth = value.len() - old;
        page.resize(old_len + growth, 0);
        page.copy_within(location.end..old_len, location.end + growth);
    } else {
        let shrinkage = old - value.len();
        page.copy_within(location.end..old_len, location.end - shrinkage);
        page.truncate(old_len - shrinkage);
    }
    let end = location.value + value.len();
    page[location.value..end].copy_from_slice(value);
    RowLocation { end, ..location }
}

pub(crate) fn remove(page: &mut Vec<u8>, location: RowLocation) {
    let header = PageHeader::parse(page);
    let length_offset = header.lengths_offset() + location.index * header.width;
    page.drain(location.start..location.end);
    page.drain(length_offset..length_offset + header.width);
    page.remove(HEADER_BYTES + location.index);
    put_row_count(page, header.rows - 1);
}

#[derive(Debug, Clone, Copy)]
struct PageHeader {
    rows: usize,
    /// Bytes per length: 1 or 2.
    width: usize,
}

impl PageHeader {
    fn parse(page: &[u8]) -> Self {
        match *page {
            [_, flags, low, high, ..] => {
                Self { rows: usize::from(u16::from_le_bytes([low, high])), width: width_of(flags) }
            }
            _ => Self { rows: 0, width: 1 },
        }
    }

    fn lengths_offset(self) -> usize {
        HEADER_BYTES + self.rows
    }

    fn rows_offset(self) -> usize {
        HEADER_BYTES + self.rows * (1 + self.width)
    }

    fn length(self, page: &[u8], row: usize) -> usize {
        let offset = self.lengths_offset() + row * self.width;
        if self.width == 1 {
            page.get(offset).copied().map_or(0, usize::from)
        } else {
            page.get(offset..offset + 2).map_or(0, |pair| usize::from(u16::from_le_bytes([pair[0], pair[1]])))
        }
    }
}

fn width_of(flags: u8) -> usize {
    if flags & WIDE == 0 { 1 } else { 2 }
}

fn sum_lengths(lengths: &[u8], width: usize) -> usize {
    if width == 1 {
        // 16-bit sums let the compiler vectorize the loop. A sum of 256 lengths cannot overflow.
        lengths.chunks(256).map(|chunk| usize::from(chunk.iter().map(|&l| u16::from(l)).sum::<u16>())).sum()
    } else {
        lengths.as_chunks().0.iter().map(|pair| usize::from(u16::from_le_bytes(*pair))).sum()
    }
}

fn put_length(out: &mut [u8], width: usize, bytes: usize) {
    let le = (bytes as u16).to_le_bytes();
    out[..width].copy_from_slice(&le[..width]);
}

fn put_row_count(page: &mut [u8], rows: usize) {
    page[2..4].copy_from_slice(&(rows as u16).to_le_bytes());
}

/// Converts all lengths to two bytes. Returns how far the rows moved.
fn widen(page: &mut Vec<u8>) -> usize {
    let header = PageHeader::parse(page);
    if header.width == 2 {
        return 0;
    }
    let (lengths_offset, rows_offset, old_len) = (header.lengths_offset(), header.rows_offset(), page.len());
    page.resize(old_len + header.rows, 0);
    page.copy_within(rows_offset..old_len, rows_offset + header.rows);
    for row in (0..header.rows).rev() {
        let length = page[lengths_offset + row];
        page[lengths_offset + 2 * row] = length;
        page[lengths_offset + 2 * row + 1] = 0;
    }
    page[1] |= WIDE;
    header.rows
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    fn rows(page: &[u8]) -> BTreeMap<Vec<u8>, Vec<u8>> {
        let mut cursor = RowCursor::all(page);
        let mut found = BTreeMap::new();
        while let Some(p) = cursor.next(page) {
            found.insert(page[p.start + 1..p.value].to_vec(), page[p.value..p.end].to_vec());
        }
        found
    }

    fn hash(key: &[u8]) -> u64 {
        xxhash_rust::xxh3::xxh3_64(key)
    }

    proptest! {
        #[test]
        fn page_matches_map_model(
            changes in prop::collection::vec(
                (prop::collection::vec(0_u8..4, 0..4), prop::option::of(0_usize..600)), 0..80)
        ) {
            let mut page = Vec::new();
            clear(&mut page);
            let mut model = BTreeMap::new();
            for (key, value) in changes {
                let location = find(&page, hash(&key), &key);
                prop_assert_eq!(location.is_some(), model.contains_key(&key));
                match (value, location) {
                    (Some(len), location) => {
                        let value = vec![len as u8; len];
                        let location = match location {
                            Some(location) => set_value(&mut page, location, &value),
                            None => append(&mut page, hash(&key), &key, &value),
                        };
                        prop_assert_eq!(find(&page, hash(&key), &key), Some(location));
                        model.insert(key, value);
                    }
                    (None, Some(location)) => {
                        remove(&mut page, location);
                        model.remove(&key);
                    }
                    (None, None) => {}
                }
                prop_assert_eq!(check(&page), Ok(()));
                prop_assert_eq!(row_count(&page), model.len());
                prop_assert_eq!(&rows(&page), &model);
            }
        }

        #[test]
        fn reading_arbitrary_bytes_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..300), key: Vec<u8>) {
            let _ = check(&bytes);
            let _ = find(&bytes, hash(&key), &key);
            let _ = count_readable_rows(&bytes);
        }

        #[test]
        fn reading_damaged_page_never_panics(offset in 0_usize..4_000, flip in 1_u8..) {
            let mut page = Vec::new();
            clear(&mut page);
            for n in 0_u32..60 {
                append(&mut page, hash(&n.to_le_bytes()), &n.to_le_bytes(), &[n as u8; 44]);
            }
            let offset = offset % page.len();
            page[offset] ^= flip;
            let _ = check(&page);
            let _ = count_readable_rows(&page);
            let _ = find(&page, hash(&[1, 0, 0, 0]), &[1, 0, 0, 0]);
        }
    }

    fn count_readable_rows(page: &[u8]) -> usize {
        let mut cursor = RowCursor::all(page);
        let mut count = 0;
        while cursor.next(page).is_some() {
            count += 1;
        }
        count
    }
}
