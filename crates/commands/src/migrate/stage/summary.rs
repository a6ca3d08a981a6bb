//! Counts the results of staging a list, and prints them.

use berth_client::{ApiError, v1};
use berth_core::{Rejection, pluralize};
use berth_json::common::Header;
use berth_json::format::text;
use berth_json::migration::{Migration, RefusedLine, Staging as Counts, number};
use berth_json::names;
use serde::Serialize;

use super::Staging;
use crate::failure::Failure;
use crate::migrate::ids::{IdList, LineIndex};
use crate::migrate::next;
use crate::progress::{rate, round_rate};
use crate::screen::{Format, Screen};

/// Maximum number of rejected lines in the JSON result. All of them are printed on stderr.
const BAD_LINES_LISTED_MAX: usize = 1_000;

/// The JSON result of staging a list.
#[derive(Serialize)]
struct StageResult {
    #[serde(flatten)]
    subject: Subject,
    staging: TimedCounts,
    dry_run: bool,
    header: Option<Header>,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Subject {
    Migration(Box<Migration>),
    /// Nothing was staged. The name is `None` if the migration does not exist yet.
    Name {
        name: Option<String>,
    },
}

#[derive(Serialize)]
struct TimedCounts {
    #[serde(flatten)]
    counts: Counts,
    seconds: f64,
    devices_per_second: u64,
}

/// The result of sending the list once.
#[derive(Debug, Default)]
pub(super) struct StageSummary {
    pub(super) sent: u64,
    pub(super) received: u64,
    pub(super) taken: u64,
    pub(super) members_before: u64,
    /// Devices rejected by the cluster, excluding duplicates.
    pub(super) refused: u64,
    pub(super) malformed: u64,
    /// Duplicate IDs.
    pub(super) repeated: u64,
    /// Rejections that the cluster reported individually.
    pub(super) reported: u64,
    pub(super) bad_lines: Vec<RefusedLine>,
    /// Lines waiting to be printed on stderr.
    pub(super) messages: Vec<String>,
    pub(super) warnings: Vec<v1::CapacityWarning>,
    pub(super) header: Option<v1::ResponseHeader>,
    pub(super) seconds: f64,
}

impl StageSummary {
    pub(super) fn rejected(&self) -> u64 {
        self.refused + self.malformed
    }

    pub(super) fn record_bad_line(&mut self, ids: &IdList, line: RefusedLine) {
        self.messages.push(format!("{}: {}", ids.location(line.line), line.problem));
        if self.bad_lines.len() < BAD_LINES_LISTED_MAX {
            self.bad_lines.push(line);
        }
    }

    pub(super) fn record_response(
        &mut self,
        staging: &Staging<'_>,
        line_index: &LineIndex,
        response: &v1::StageMigrationResponse,
    ) {
        for device in &response.errors {
            let error = device.error.clone().map(ApiError::from);
            if error.as_ref().is_some_and(|error| staging.is_repeat(error)) {
                self.repeated += 1;
                continue;
            }
            let problem =
                error.map_or_else(|| "the cluster rejected the device".to_owned(), |error| error.to_string());
            self.reported += 1;
            self.record_bad_line(staging.ids, RefusedLine { line: line_index.line(device.ordinal), problem });
        }
        self.received = response.received;
        self.taken = response.taken;
        self.members_before = response.members_before;
        self.refused = response.refused.saturating_sub(self.repeated);
        self.warnings.clone_from(&response.warnings);
        self.header.clone_from(&response.header);
    }
}

impl Staging<'_> {
    /// Returns true if the device was rejected only as a duplicate.
    fn is_repeat(&self, error: &ApiError) -> bool {
        match error {
            ApiError::Rejected(Rejection::DuplicateInBatch { .. }) => true,
            ApiError::Rejected(Rejection::InMigration { migration, .. }) => {
                migration.to_string() == number(self.name)
            }
            _ => false,
        }
    }

    pub(super) fn print_summary(
        &self,
        summary: &StageSummary,
        migration: Option<&v1::Migration>,
        screen: &mut Screen,
    ) -> Result<(), Failure> {
        let members_before = summary.members_before + summary.repeated;
        let (taken, rejected) = (summary.taken, summary.rejected());
        if screen.format == Format::Table && self.is_new && migration.is_none() {
            // No migration remains, so the error message is enough.
            return Ok(());
        }
        if screen.format == Format::Table {
            let verb = if migration.is_none() { "would stage" } else { "staged" };
            screen.print_text(&format!(
                "{}: {verb} {taken} {noun} from {}; {members_before} duplicate or already staged, \
                 {rejected} rejected",
                self.name,
                self.ids.source_name(),
                noun = pluralize("device", taken)
            ))?;
            if let Some(migration) = migration {
                let phase = names::migration_phase(migration.phase);
                screen.print_text(&format!(
                    "{}: phase {phase} at revision {}",
                    self.name, migration.revision
                ))?;
                next::print(migration, screen)?;
            }
            return Ok(());
        }
        screen.print_object(&StageResult {
            subject: match migration {
                Some(migration) => Subject::Migration(Box::new(Migration::new(migration))),
                None => Subject::Name { name: text(self.name) },
            },
            staging: TimedCounts {
                counts: Counts {
                    devices: summary.sent + summary.malformed,
                    taken,
                    members_before,
                    refused: rejected,
                    refused_lines: summary.bad_lines.clone(),
                },
                seconds: (summary.seconds * 1_000.0).round() / 1_000.0,
                devices_per_second: round_rate(rate(summary.received, summary.seconds)),
            },
            dry_run: migration.is_none(),
            header: Header::of(&summary.header),
        })?;
        Ok(())
    }
}
