//! Prints a paged list incrementally, up to a row limit.

use std::io;

use serde::Serialize;

use crate::screen::{Format, Screen};
use crate::table::Column;

/// Maximum number of buffered table rows. Column widths depend on all rows, so a longer list becomes several
/// tables.
const TABLE_ROWS_MAX: usize = 10_000;
/// A shorter page fits into a pipe.
const SMALL_PAGE_ROWS: usize = 50;

pub(crate) struct Listing<'a, T> {
    columns: &'a [Column<T>],
    screen: &'a mut Screen,
    remaining: u64,
    /// Buffered table rows.
    rows: Vec<T>,
    has_output: bool,
    first_column_only: bool,
    /// The output has yet to be detached from its reader.
    must_run_ahead: bool,
}

impl<'a, T: Serialize> Listing<'a, T> {
    /// A `limit` of 0 means no limit.
    pub(crate) fn new(columns: &'a [Column<T>], limit: u64, screen: &'a mut Screen) -> Self {
        let remaining = if limit == 0 { u64::MAX } else { limit };
        Self {
            columns,
            screen,
            remaining,
            rows: Vec::new(),
            has_output: false,
            first_column_only: false,
            must_run_ahead: false,
        }
    }

    /// Replaces the table with the values of its first column, one per line.
    pub(crate) fn first_column_only(self, first_column_only: bool) -> Self {
        Self { first_column_only, ..self }
    }

    /// The pages come from a snapshot, which would expire while a slow loop reads the output.
    pub(crate) fn of_snapshot(self) -> Self {
        Self { must_run_ahead: true, ..self }
    }

    /// Returns the size of the next page, at most `max`.
    pub(crate) fn page_size(&self, max: u32) -> u32 {
        u32::try_from(self.remaining).unwrap_or(max).min(max)
    }

    /// Returns true if the limit is reached.
    pub(crate) fn is_full(&self) -> bool {
        self.remaining == 0
    }

    /// Prints JSON rows immediately, and buffers table rows.
    pub(crate) fn add_page(&mut self, mut rows: Vec<T>) -> io::Result<()> {
        rows.truncate(usize::try_from(self.remaining).unwrap_or(usize::MAX));
        self.remaining -= rows.len() as u64;
        if rows.len() >= SMALL_PAGE_ROWS && std::mem::take(&mut self.must_run_ahead) {
            self.screen.run_ahead()?;
        }
        match self.screen.format {
            Format::Jsonl => self.screen.print_list(self.columns, &rows),
            Format::Json => {
                for row in rows {
                    let had_output = std::mem::replace(&mut self.has_output, true);
                    self.screen.print_element(&serde_json::to_value(row)?, !had_output)?;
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
        self.has_output = true;
        if let Some(column) = self.columns.first().filter(|_| self.first_column_only) {
            return rows
                .iter()
                .try_for_each(|row| self.screen.print_data(&(column.cell)(row).unwrap_or_default()));
        }
        self.screen.print_table(self.columns, &rows)
    }

    /// Prints the buffered rows or closes the JSON array.
    pub(crate) fn finish(mut self) -> io::Result<()> {
        match self.screen.format {
            Format::Json if self.has_output => self.screen.close_array(),
            // An empty list still prints its brackets or headings.
            Format::Json => self.screen.print_list(self.columns, &[]),
            Format::Table if !self.has_output || !self.rows.is_empty() => self.print(),
            Format::Jsonl | Format::Table => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::screen::tests::printed;
    use crate::table::cell;

    const COLUMNS: [Column<Value>; 1] = [Column::new("N", |row| cell(&row["n"]))];

    /// Renders `count` rows in pages of three.
    fn render(format: Format, count: usize) -> String {
        printed(format, |screen| {
            let mut listing = Listing::new(&COLUMNS, 0, screen);
            for rows in (0..count).collect::<Vec<_>>().chunks(3) {
                listing
                    .add_page(rows.iter().map(|n| json!({ "n": n, "labels": { "a": [] } })).collect())
                    .unwrap();
            }
            listing.finish().unwrap();
        })
    }

    #[test]
    fn paged_json_equals_unpaged_json() {
        for count in [0, 1, 3, 7] {
            let whole: Vec<Value> = (0..count).map(|n| json!({ "n": n, "labels": { "a": [] } })).collect();
            assert_eq!(render(Format::Json, count), serde_json::to_string_pretty(&whole).unwrap() + "\n");
            assert_eq!(render(Format::Jsonl, count).lines().count(), count);
        }
    }

    #[test]
    fn long_table_is_split_and_repeats_headings() {
        for (count, headings) in [(0, 1), (5, 1), (TABLE_ROWS_MAX, 1), (TABLE_ROWS_MAX + 9, 2)] {
            let text = render(Format::Table, count);
            let heading_lines = text.lines().filter(|line| line.trim() == "N").count();
            assert_eq!((heading_lines, text.lines().count()), (headings, headings + count), "{count} rows");
        }
    }
}
