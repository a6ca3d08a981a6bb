//! Lists that come in pages, of which so many rows are told.

use std::io;

use serde_json::Value;

use crate::present;
use crate::screen::{Column, Format, Screen, cell};

/// Rows of one table: its columns are as wide as their widest cells, so that these rows are kept until it is printed.
const TABLE_ROWS_MAX: usize = 10_000;

/// A list on its way to the screen.
pub(crate) struct Listing<'a> {
    columns: &'static [Column],
    screen: &'a mut Screen,
    left: u64,
    /// Rows that wait for the others of their table.
    rows: Vec<Value>,
    /// Whether anything is printed yet.
    is_begun: bool,
    first_column_only: bool,
}

impl<'a> Listing<'a> {
    /// A list of at most `limit` rows; 0 is all there are.
    pub(crate) fn new(columns: &'static [Column], limit: u64, screen: &'a mut Screen) -> Self {
        let left = if limit == 0 { u64::MAX } else { limit };
        Self { columns, screen, left, rows: Vec::new(), is_begun: false, first_column_only: false }
    }

    /// Replaces the table with the values of its first column, one per line.
    pub(crate) fn first_column_only(self, first_column_only: bool) -> Self {
        Self { first_column_only, ..self }
    }

    /// How many rows the next page needs, where `most` fit.
    pub(crate) fn page_size(&self, most: u32) -> u32 {
        u32::try_from(self.left).unwrap_or(most).min(most)
    }

    /// Whether no more rows are wanted.
    pub(crate) fn is_full(&self) -> bool {
        self.left == 0
    }

    /// Takes the next page. Only the rows of a table wait for others.
    pub(crate) fn put<T>(&mut self, page: &[T], row: impl Fn(&T) -> Value) -> io::Result<()> {
        let room = usize::try_from(self.left).unwrap_or(usize::MAX);
        let rows = page.iter().take(room).map(row);
        self.left -= page.len().min(room) as u64;
        match self.screen.format {
            Format::Jsonl => self.screen.list(self.columns, &rows.collect::<Vec<_>>()),
            Format::Json => {
                for row in rows {
                    let begun = std::mem::replace(&mut self.is_begun, true);
                    self.screen.element(&row, !begun)?;
                }
                Ok(())
            }
            Format::Table => {
                self.rows.extend(rows);
                if self.rows.len() < TABLE_ROWS_MAX { Ok(()) } else { self.print() }
            }
        }
    }

    fn print(&mut self) -> io::Result<()> {
        let rows = std::mem::take(&mut self.rows);
        self.is_begun = true;
        if let Some(column) = self.columns.first().filter(|_| self.first_column_only) {
            return rows.iter().try_for_each(|row| self.screen.say(&cell(row.pointer(column.1))));
        }
        self.screen.list(present::with_moves(self.columns, &rows), &rows)
    }

    /// Prints what waited, and the end.
    pub(crate) fn end(mut self) -> io::Result<()> {
        match self.screen.format {
            Format::Json if self.is_begun => self.screen.end_of_elements(),
            // An empty list has its brackets or its heading all the same.
            Format::Json => self.screen.list(self.columns, &[]),
            Format::Table if !self.is_begun || !self.rows.is_empty() => self.print(),
            Format::Jsonl | Format::Table => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;
    use serde_json::json;

    use super::*;
    use crate::screen::Remarks;

    const COLUMNS: [Column; 1] = [Column("N", "/n")];

    /// What a list of so many rows looks like, which comes in pages of three.
    fn listed(format: Format, count: usize) -> String {
        #[derive(Clone, Default)]
        struct Page(Arc<Mutex<Vec<u8>>>);
        impl io::Write for Page {
            fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
                self.0.lock().extend_from_slice(bytes);
                Ok(bytes.len())
            }
            fn flush(&mut self) -> io::Result<()> {
                Ok(())
            }
        }
        let page = Page::default();
        let mut screen = Screen::new(format, Box::new(page.clone()), Remarks::default());
        let mut listing = Listing::new(&COLUMNS, 0, &mut screen);
        for rows in (0..count).collect::<Vec<_>>().chunks(3) {
            listing.put(rows, |n| json!({ "n": n, "labels": { "a": [] } })).unwrap();
        }
        listing.end().unwrap();
        screen.flush().unwrap();
        let bytes = page.0.lock().clone();
        String::from_utf8(bytes).unwrap()
    }

    #[test]
    fn an_array_that_comes_in_pages_is_the_same_as_one_that_came_whole() {
        for count in [0, 1, 3, 7] {
            let whole: Vec<Value> = (0..count).map(|n| json!({ "n": n, "labels": { "a": [] } })).collect();
            assert_eq!(listed(Format::Json, count), serde_json::to_string_pretty(&whole).unwrap() + "\n");
            assert_eq!(listed(Format::Jsonl, count).lines().count(), count);
        }
    }

    #[test]
    fn long_tables_are_printed_in_parts_with_a_heading_each() {
        for (count, headings) in [(0, 1), (5, 1), (TABLE_ROWS_MAX, 1), (TABLE_ROWS_MAX + 9, 2)] {
            let text = listed(Format::Table, count);
            let of_headings = text.lines().filter(|line| line.trim() == "N").count();
            assert_eq!((of_headings, text.lines().count()), (headings, headings + count), "{count} rows");
        }
    }
}
