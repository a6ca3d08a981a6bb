//! Compares the rows of a chunk with their mappings. It leaves out the outdated and the refused ones, and reports what
//! the others overwrite.

use std::collections::BTreeMap;

use berth_core::{HubNo, Mapping, Precondition, Status, check_precondition};
use berth_proto::error::ApiError;
use berth_proto::v1::{
    ImportAndCompareResponse, ImportComparison, ImportLoss, ImportLossKind as Kind, ImportRefusals,
    ImportResponse,
};
use berth_store::machine::Snapshot;

use super::change::{Change, read_mappings, requested_hub};
use super::{ImportOptions, Mode, ParsedRow};

const DEVICES_LISTED_MAX: usize = 10;
const NAMES_LISTED_MAX: usize = 20;

#[derive(Default)]
pub(super) struct Comparison {
    losses: Losses,
    refusals: Losses,
    refused_rows: Vec<u32>,
    hub_growth: BTreeMap<String, i64>,
    /// An earlier attempt wrote the chunk.
    pub(super) is_repeated: bool,
}

#[derive(Default)]
struct Losses(BTreeMap<Kind, ImportLoss>);

impl Comparison {
    /// Removes the rows that `options` skip or refuse. Each other row fails if its device changes before the write.
    pub(super) fn leave_out(
        &mut self,
        options: &ImportOptions,
        snapshot: &Snapshot,
        rows: &mut Vec<ParsedRow>,
        response: &mut ImportResponse,
    ) -> Result<(), ApiError> {
        let skips_outdated = options.mode == Mode::SkipOutdated;
        if !skips_outdated && options.refusals.is_none() {
            return Ok(());
        }
        let mappings = read_mappings(snapshot, rows)?;
        // An export that matches no device fills another cluster, or repeats a first load that was interrupted.
        let has_existing = mappings.iter().any(Option::is_some);
        for (mut row, current) in std::mem::take(rows).into_iter().zip(&mappings) {
            let change = current.as_ref().map(|current| Change::new(snapshot, &row, current));
            if check_precondition(&row.assign.device, row.requested, current.as_ref()).is_ok() {
                if options
                    .refusals
                    .as_ref()
                    .is_some_and(|refusals| self.refuse(&row, change.as_ref(), refusals, has_existing))
                {
                    continue;
                }
                (row.assign.precondition, row.assign.origin) = match change {
                    Some(change) => (change.guard(), change.origin()),
                    None => (Precondition::Absent, row.assign.origin),
                };
                rows.push(row);
            } else if !skips_outdated {
                row.assign.precondition = row.requested;
                rows.push(row);
            } else if change.is_some_and(|change| change.is_empty) {
                response.unchanged += 1;
            } else {
                response.skipped += 1;
                let kind =
                    if row.revision.is_some() { Kind::SkippedOutdated } else { Kind::SkippedNoRevision };
                self.losses.add(kind, &row, &[]);
            }
        }
        Ok(())
    }

    /// Returns true if the row has a loss that `refusals` do not accept.
    fn refuse(
        &mut self,
        row: &ParsedRow,
        change: Option<&Change<'_>>,
        refusals: &ImportRefusals,
        has_existing: bool,
    ) -> bool {
        let mut losses = Vec::new();
        if let Some(change) = change {
            losses.extend(
                change.losses().into_iter().filter(|(kind, _)| change.is_refused_for(*kind, refusals)),
            );
        } else if row.revision.is_some() && has_existing && !refusals.accept.contains(&Kind::Recreated.into())
        {
            losses.push((Kind::Recreated, Vec::new()));
        }
        for (kind, names) in &losses {
            self.refusals.add(*kind, row, names);
        }
        self.refused_rows.extend((!losses.is_empty()).then_some(row.number));
        !losses.is_empty()
    }

    pub(super) fn refused_count(&self) -> u64 {
        self.refused_rows.len() as u64
    }

    /// Records the losses of an accepted batch. It reads no mapping if the counts show that all are new or unchanged.
    pub(super) fn add_accepted(
        &mut self,
        before: &Snapshot,
        rows: &[ParsedRow],
        counts: &ImportResponse,
        is_dry_run: bool,
    ) -> Result<(), ApiError> {
        let has_changes = counts.created + counts.moved + counts.touched > 0;
        // A row whose labels do not fit counts as unchanged.
        let may_lose = has_changes || rows.iter().any(|row| row.assign.merge_labels);
        if self.is_repeated || !may_lose {
            return Ok(());
        }
        let are_all_new = counts.created == rows.len() as u64;
        let mappings = if are_all_new { Vec::new() } else { read_mappings(before, rows)? };
        for (at, row) in rows.iter().enumerate() {
            let assign = &row.assign;
            let current = mappings.get(at).and_then(Option::as_ref);
            if is_dry_run && let Some(hub) = requested_hub(before, assign) {
                self.grow(before, Some(hub), 1);
                self.grow(before, current.and_then(|current| current.hub), -1);
            }
            if current.is_none() && assign.hub.is_none() {
                self.losses.add(Kind::WithoutHub, row, &[]);
            }
            if let Some(current) = current {
                self.add_change(before, row, current);
            } else if row.revision.is_some() || assign.provenance.is_some() {
                self.losses.add(Kind::Recreated, row, &[]);
            } else if assign.scope.is_some() && assign.status == Some(Status::Disabled) {
                self.losses.add(Kind::StatusInScope, row, &[]);
            }
        }
        Ok(())
    }

    fn add_change(&mut self, snapshot: &Snapshot, row: &ParsedRow, current: &Mapping) {
        for (kind, names) in Change::new(snapshot, row, current).losses() {
            // Each change of hub also has one of the other kinds.
            if kind != Kind::HubReplaced {
                self.losses.add(kind, row, &names);
            }
        }
    }

    fn grow(&mut self, snapshot: &Snapshot, hub: Option<HubNo>, devices: i64) {
        if let Some(hub) = hub.and_then(|no| snapshot.topology().hub(no)) {
            *self.hub_growth.entry(hub.name.as_str().to_owned()).or_default() += devices;
        }
    }

    pub(super) fn attach_to(self, response: ImportResponse) -> ImportAndCompareResponse {
        let comparison = ImportComparison {
            losses: self.losses.0.into_values().collect(),
            refusals: self.refusals.0.into_values().collect(),
            refused_rows: self.refused_rows,
            hub_growth: self.hub_growth,
            repeated: self.is_repeated,
        };
        ImportAndCompareResponse { response: Some(response), comparison: Some(comparison) }
    }
}

impl Losses {
    fn add(&mut self, kind: Kind, row: &ParsedRow, names: &[&str]) {
        let loss = self.0.entry(kind).or_default();
        loss.set_kind(kind);
        loss.devices += 1;
        if loss.device_ids.len() < DEVICES_LISTED_MAX {
            loss.device_ids.push(row.assign.device.to_string());
        }
        for &name in names {
            if loss.names.len() < NAMES_LISTED_MAX && !loss.names.iter().any(|known| known == name) {
                loss.names.push(name.to_owned());
            }
        }
    }
}
