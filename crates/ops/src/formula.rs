//! Keeps a spreadsheet from taking a cell of a device list for a formula.
//!
//! `'` alone can start a device ID, but no ID, name or label key has a space. The prefix is therefore unambiguous.

use std::borrow::Cow;

const PREFIX: &str = "' ";
const FORMULA_STARTS: [char; 4] = ['=', '+', '-', '@'];

/// Puts `'` and a space before a cell that starts like a formula.
pub fn escape(cell: &str) -> Cow<'_, str> {
    if cell.starts_with(FORMULA_STARTS) { format!("{PREFIX}{cell}").into() } else { cell.into() }
}

/// Reverses [`escape`].
pub fn unescape(cell: &str) -> &str {
    cell.strip_prefix(PREFIX).filter(|rest| rest.starts_with(FORMULA_STARTS)).unwrap_or(cell)
}
