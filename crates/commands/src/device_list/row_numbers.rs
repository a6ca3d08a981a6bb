//! Recognizes a column `id` that numbers the rows of a table, while another column holds the device IDs.

use std::collections::HashSet;

use berth_core::DeviceId;

use super::header::{Column, Header, normalize};
use super::suspects::names_devices;
use super::{Warnings, redact};

/// Maximum number of digits in a row number or a database key.
const DIGITS_MAX: usize = 7;

pub(super) fn parse(id: &str) -> Option<u32> {
    let is_plain = id.len() <= DIGITS_MAX && (id == "0" || !id.starts_with(['0', '+']));
    id.parse().ok().filter(|_| is_plain)
}

/// Refuses the table if its first `rows` clearly show this fault. Warns if they only suggest it.
pub(super) fn check(header: &Header, rows: &[Vec<String>], warnings: &Warnings) -> Result<(), String> {
    let Some(id_at) = header.position(&Column::Id).filter(|at| normalize(&header.names[*at]) == "id") else {
        return Ok(());
    };
    let numbered: Vec<_> = rows.iter().filter_map(|row| Some((parse(row.get(id_at)?)?, row))).collect();
    let Some((first, _)) = numbered.first().filter(|_| numbered.len() * 2 >= rows.len()) else {
        return Ok(());
    };
    let candidates = header.columns.iter().enumerate().filter(|(_, column)| **column == Column::Unknown);
    let candidates = candidates.filter_map(|(at, _)| {
        let cells = numbered.iter().filter_map(|(_, row)| row.get(at));
        let ids: HashSet<_> = cells.filter(|cell| DeviceId::parse(cell).is_ok()).collect();
        let (name, has_serials) = (&header.names[at], ids.iter().all(|id| is_serial(id)));
        let is_unique = ids.len() * 10 >= numbered.len() * 9;
        let has_only_amounts = ids.iter().all(|id| id.parse::<f64>().is_ok()) && !has_serials;
        (is_unique && (names_devices(name) || !has_only_amounts)).then_some((
            names_devices(name),
            has_serials,
            name,
        ))
    });
    let Some((is_named, has_serials, other)) = candidates.rev().max_by_key(|found| (found.0, found.1)) else {
        return Ok(());
    };
    let mut numbers: Vec<_> = numbered.iter().map(|(number, _)| *number).collect();
    numbers.sort_unstable();
    let counts_rows = numbers[0] <= 1 && numbers.array_windows().all(|&[number, next]| next == number + 1);
    let id = &header.names[id_at];
    let problem = format!(
        "column `{id:.40}` seems to hold row numbers, such as `{first}`, and column `{other:.40}` could hold the \
         device IDs; choose one with --id-column"
    );
    match (counts_rows, is_named || has_serials) {
        (true, true) => return Err(problem),
        (false, false) => {}
        _ => warnings.once(&redact(&format!("read the IDs from column `{id:.40}`, but {problem}"))),
    }
    Ok(())
}

/// Matches `pump-1` and `356938035643809`, but not a word, an amount or a date.
fn is_serial(id: &str) -> bool {
    let digits = id.bytes().filter(u8::is_ascii_digit).count();
    let is_date = matches!(id.as_bytes(), [b'1' | b'2', _, _, _, b'-', _, _, b'-', ..]);
    let has_letter = id.contains(|c: char| c.is_ascii_alphabetic());
    !is_date && ((has_letter && digits > 0) || (digits == id.len() && digits > DIGITS_MAX))
}
