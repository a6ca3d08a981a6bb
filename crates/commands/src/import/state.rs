//! Collects the acknowledgements and the bad lines of a running import.

use std::collections::BTreeMap;

use berth_client::{ApiError, v1};
use berth_core::Rejection;

use super::chunks::{BadLine, LineTracker};
use super::refusals::Refusals;
use crate::present;

/// Maximum number of bad lines in the JSON result. All of them are printed on stderr.
pub(super) const BAD_LINES_LISTED_MAX: usize = 1_000;

/// Client-side results of a running import.
#[derive(Debug, Default)]
pub(super) struct ImportState {
    pub(super) bad: Vec<BadLine>,
    pub(super) bad_count: u64,
    pub(super) refusals: Refusals,
    /// Rows that the cluster rejected without identifying them.
    pub(super) unlisted: u64,
    /// The line that stopped the import.
    pub(super) stopped_at: Option<BadLine>,
    pub(super) revision: u64,
    pub(super) last_chunk: u64,
    /// Lines waiting to be printed on stderr.
    pub(super) messages: Vec<String>,
    pub(super) warnings: Vec<v1::CapacityWarning>,
    pub(super) left_migrations: BTreeMap<String, u64>,
}

impl ImportState {
    pub(super) fn acknowledge(
        &mut self,
        ack: &v1::ImportResponse,
        compared: Option<&v1::ImportComparison>,
        tracker: &LineTracker,
        continues_on_error: bool,
    ) {
        let lines = tracker.acknowledge(ack.chunk_no);
        for (n, row) in ack.errors.iter().enumerate() {
            let line = lines.get(row.row as usize).copied().unwrap_or(0);
            let message = row.error.clone().map(|error| describe_rejection(error, &lines));
            let bad = BadLine {
                line,
                problem: message.unwrap_or_else(|| "the cluster rejected the line".to_owned()),
            };
            // The reader runs ahead, so this line precedes any bad line that the reader found.
            if !continues_on_error && n == 0 {
                self.stopped_at = Some(bad.clone());
            }
            self.record_bad_line(bad);
        }
        let unlisted = ack.refused.saturating_sub(ack.errors.len() as u64);
        self.bad_count += unlisted;
        self.unlisted += unlisted;
        // A chunk that stopped the import was not written.
        if ack.refused == 0 || continues_on_error {
            self.last_chunk = ack.chunk_no;
            compared.inspect(|compared| self.refusals.add(compared, &lines));
        }
        self.revision = self.revision.max(present::revision(ack.header.as_ref()));
        self.warnings.clone_from(&ack.warnings);
        for (migration, devices) in &ack.left_migrations {
            *self.left_migrations.entry(migration.clone()).or_default() += devices;
        }
    }

    /// Records a line that failed local validation. An earlier chunk may have stopped the import already.
    pub(super) fn record_invalid(&mut self, line: BadLine) {
        if self.stopped_at.is_none() {
            self.stopped_at = Some(line.clone());
        }
        self.record_bad_line(line);
    }

    fn record_bad_line(&mut self, line: BadLine) {
        self.bad_count += 1;
        self.messages.push(format!("line {}: {}", line.line, line.problem));
        if self.bad.len() < BAD_LINES_LISTED_MAX {
            self.bad.push(line);
        }
    }
}

/// Describes a rejected row in terms of line numbers and flags.
fn describe_rejection(error: v1::ItemError, lines: &[u64]) -> String {
    match ApiError::from(error) {
        ApiError::Rejected(Rejection::DuplicateInBatch { device, first }) => {
            let first = lines.get(first as usize).copied().unwrap_or(0);
            format!("device `{device}` is already listed on line {first}; remove the duplicate")
        }
        ApiError::Rejected(Rejection::ScopeRequired { device }) => {
            format!(
                "device `{device}` has a registration ID but no scope; name its DPS ID scope with --scope"
            )
        }
        other => other.to_string(),
    }
}
