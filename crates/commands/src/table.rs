//! Tables of typed rows.

use berth_io::terminal::escape;
use comfy_table::presets;
use serde::Serialize;
use serde_json::Value;

/// The text of a table cell. `None` is an empty cell, so a column can apply `?` to an absent field.
pub type Cell = Option<String>;

/// A column of a table whose rows are of type `T`.
pub struct Column<T> {
    heading: Heading,
    pub(crate) cell: fn(&T) -> Cell,
}

#[derive(Clone, Copy)]
struct Heading {
    text: &'static str,
    is_optional: bool,
}

impl<T> Column<T> {
    pub const fn new(text: &'static str, cell: fn(&T) -> Cell) -> Self {
        Self { heading: Heading { text, is_optional: false }, cell }
    }

    /// A table omits its optional columns if all of them are empty.
    pub const fn optional(text: &'static str, cell: fn(&T) -> Cell) -> Self {
        Self { heading: Heading { text, is_optional: true }, cell }
    }
}

/// Returns the lines of a table.
pub(crate) fn lines<T>(columns: &[Column<T>], rows: &[T]) -> Vec<String> {
    let mut cells = Vec::with_capacity(rows.len() * columns.len());
    for row in rows {
        for column in columns {
            cells.push((column.cell)(row));
        }
    }
    layout(columns.iter().map(|column| column.heading).collect(), cells)
}

/// Aligns the cells, which are in row order. Not generic, so that it is compiled once.
fn layout(headings: Vec<Heading>, cells: Vec<Cell>) -> Vec<String> {
    let has_optional = cells
        .iter()
        .zip(headings.iter().cycle())
        .any(|(cell, heading)| heading.is_optional && cell.is_some());
    let is_shown = |heading: &Heading| has_optional || !heading.is_optional;
    let mut table = comfy_table::Table::new();
    table.load_style(presets::NOTHING).force_no_tty();
    table.set_header(headings.iter().filter(|heading| is_shown(heading)).map(|heading| heading.text));
    for row in cells.chunks(headings.len().max(1)) {
        let shown = row.iter().zip(&headings).filter(|(_, heading)| is_shown(heading));
        // Escapes count towards the width of a column.
        table.add_row(shown.map(|(cell, _)| escape(cell.as_deref().unwrap_or_default())));
    }
    table.lines().map(|line| line.trim_end().to_owned()).collect()
}

/// Formats a field as in JSON, but without quotes. A list becomes `a, b`, and a map or struct `a=1 b=2`.
pub fn cell(field: &(impl Serialize + ?Sized)) -> Cell {
    Some(text(&serde_json::to_value(field).ok()?)).filter(|text| !text.is_empty())
}

/// Formats a hub's hard limit, which is Azure's by default.
pub(crate) fn hub_limit(capacity: &berth_json::common::Capacity) -> Cell {
    cell(&berth_core::Capacity { soft: capacity.soft, hard: capacity.hard }.hub_limit())
}

/// Formats a device limit.
pub(crate) fn limit(devices: Option<u64>) -> Cell {
    Some(devices.map_or_else(|| "unlimited".to_owned(), |devices| devices.to_string()))
}

pub(crate) fn text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Object(map) => {
            map.iter().map(|(key, value)| format!("{key}={}", text(value))).collect::<Vec<_>>().join(" ")
        }
        Value::Array(items) => items.iter().map(text).collect::<Vec<_>>().join(", "),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn optional_columns_appear_together() {
        let columns: [Column<Option<u64>>; 3] = [
            Column::new("LIMIT", |row| limit(*row)),
            Column::optional("A", cell),
            Column::optional("B", |_| cell("")),
        ];
        assert_eq!(lines(&columns, &[None]), [" LIMIT", " unlimited"]);
        assert_eq!(lines(&columns, &[None, Some(7)]), [" LIMIT      A  B", " unlimited", " 7          7"]);
    }
}
