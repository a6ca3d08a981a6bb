//! The result of an import.

use std::collections::BTreeMap;

use berth_core::{counted, pluralize};
use serde::Serialize;

use super::chunks::BadLine;
use crate::device_list::Skip;
use crate::present;

#[derive(Debug, Serialize)]
pub struct ImportSummary {
    pub(super) import_id: String,
    pub(super) dry_run: bool,
    pub lines: u64,
    pub created: u64,
    pub(super) moved: u64,
    pub(super) touched: u64,
    pub(super) unchanged: u64,
    pub(super) skipped: u64,
    pub bad: u64,
    /// Valid lines that were left out, because they would lose something.
    pub(super) refused: u64,
    pub(super) refused_lines: Vec<u64>,
    pub(super) refusals: Vec<String>,
    /// The kinds that would let those lines pass.
    pub(super) accept: Vec<&'static str>,
    /// The error for those lines.
    #[serde(skip)]
    pub(super) refusal: Option<String>,
    /// Number of devices that left each migration.
    pub(super) left_migrations: BTreeMap<String, u64>,
    /// Lines that were read but not written, because the import stopped.
    pub(super) left_out: u64,
    /// Lines before `--from-chunk`.
    pub(super) passed_over: u64,
    #[serde(flatten)]
    pub(super) not_devices: BTreeMap<Skip, u64>,
    pub(super) warnings: Vec<String>,
    pub chunks: u64,
    pub(super) stopped: bool,
    pub(super) stopped_at: Option<BadLine>,
    /// The flags that resume the import.
    pub(super) go_on: String,
    pub(super) revision: u64,
    /// The command that undoes the import, if there is one.
    pub(super) undo_command: Option<String>,
    pub seconds: f64,
    pub lines_per_second: u64,
    pub(super) bad_lines: Vec<BadLine>,
}

impl ImportSummary {
    pub(super) fn text(&self) -> String {
        let Self {
            lines, seconds, lines_per_second, created, moved, touched, unchanged, skipped, bad, ..
        } = self;
        let verb = if self.dry_run { "Checked" } else { "Read" };
        let noun = pluralize("line", *lines);
        let mut text = format!(
            "{verb} {lines} {noun} in {seconds:?} s ({lines_per_second}/s): {created} created, {moved} moved, \
             {touched} updated, {unchanged} unchanged, {skipped} skipped, {bad} rejected."
        );
        for line in present::departures(&self.left_migrations, self.dry_run) {
            text += &format!("\n{line}");
        }
        if self.refused > 0 {
            text += &format!("\nRefused {}.", counted(self.refused, "line"));
        }
        if self.passed_over > 0 {
            text += &format!("\nSkipped {} before --from-chunk.", counted(self.passed_over, "line"));
        }
        if self.left_out > 0 {
            text += &format!("\nThe import stopped before {}.", counted(self.left_out, "more line"));
        }
        for (kind, count) in self.not_devices.iter().filter(|(_, count)| **count > 0) {
            text += &format!("\nNot imported: {} with {}.", counted(*count, "line"), kind.description());
        }
        text
    }
}
