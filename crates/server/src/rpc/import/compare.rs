//! Compares the rows of a chunk with their mappings, to report what the import overwrites.
//!
//! The comparison reads the state before the write, so it can miss a concurrent change. Preconditions cannot.

use std::collections::BTreeMap;

use berth_consensus::directory::data_loss;
use berth_core::{
    Assign, HubNo, LABELS_MAX, Labels, Mapping, Precondition, Registration, Status, check_precondition,
    resolve_status,
};
use berth_proto::error::ApiError;
use berth_proto::v1::{
    ImportAndCompareResponse, ImportComparison, ImportLoss, ImportLossKind as Kind, ImportResponse,
};
use berth_store::machine::Snapshot;

use super::ParsedRow;

const DEVICES_LISTED_MAX: usize = 10;
const NAMES_LISTED_MAX: usize = 20;

#[derive(Default)]
pub(super) struct Comparison {
    losses: BTreeMap<Kind, ImportLoss>,
    hub_growth: BTreeMap<String, i64>,
    /// An earlier attempt wrote the chunk.
    pub(super) is_repeated: bool,
}

impl Comparison {
    /// Removes the rows whose precondition fails, and counts them in `response`.
    pub(super) fn skip_outdated(
        &mut self,
        snapshot: &Snapshot,
        rows: &mut Vec<ParsedRow>,
        response: &mut ImportResponse,
    ) -> Result<(), ApiError> {
        let mappings = read_mappings(snapshot, rows)?;
        for (mut row, current) in std::mem::take(rows).into_iter().zip(&mappings) {
            let change = current.as_ref().map(|current| Change::new(snapshot, &row.assign, current));
            if check_precondition(&row.assign.device, row.assign.precondition, current.as_ref()).is_ok() {
                // `UnchangedSince` would let the row replace the scope. Without it, the row is rejected as usual.
                if let Some(change) = change.filter(|change| change.replaces_scope) {
                    row.assign.precondition = Precondition::Epoch(change.current.epoch);
                }
                rows.push(row);
            } else if change.is_some_and(|change| change.is_empty) {
                response.unchanged += 1;
            } else {
                response.skipped += 1;
                let kind =
                    if row.revision.is_some() { Kind::SkippedOutdated } else { Kind::SkippedNoRevision };
                self.add(kind, &row, &[]);
            }
        }
        Ok(())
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
                self.add(Kind::WithoutHub, row, &[]);
            }
            if let Some(current) = current {
                self.add_change(before, row, &Change::new(before, assign, current));
            } else if row.revision.is_some() || assign.provenance.is_some() {
                self.add(Kind::Recreated, row, &[]);
            } else if assign.scope.is_some() && assign.status == Some(Status::Disabled) {
                self.add(Kind::StatusInScope, row, &[]);
            }
        }
        Ok(())
    }

    fn add_change(&mut self, snapshot: &Snapshot, row: &ParsedRow, change: &Change<'_>) {
        let Change { current, hub, status, is_empty: false, .. } = *change else { return };
        let has_scope = current.scope.is_some() || row.assign.scope.is_some();
        if row.revision.is_some_and(|revision| current.revision > revision) {
            self.add(Kind::Outdated, row, &[]);
        }
        if status != current.status {
            if current.status == Status::Disabled {
                self.add(Kind::Enabled, row, &[]);
            }
            if has_scope && (current.hub.is_some() || status == Status::Disabled) {
                self.add(Kind::StatusInScope, row, &[]);
            }
        }
        if hub != current.hub
            && let Some(from) = current.hub.and_then(|no| snapshot.topology().hub(no))
        {
            if !row.names_hub {
                self.add(Kind::Displaced, row, &[from.name.as_str()]);
            } else if !has_scope {
                self.add(Kind::HubWithoutScope, row, &[from.name.as_str()]);
            }
            if has_scope {
                self.add(Kind::HubInScope, row, &[]);
            }
        }
        let (Some(stored), Some(given)) = (snapshot.labels(current.labels), &row.assign.labels) else {
            return;
        };
        let others = keys(stored, |key, _| given.get(key).is_none());
        if !row.assign.merge_labels && !others.is_empty() {
            self.add(Kind::LabelsRemoved, row, &others);
        } else if given.len() + others.len() > LABELS_MAX {
            self.add(Kind::LabelsOmitted, row, &keys(given, |key, value| stored.get(key) != Some(value)));
        }
    }

    fn add(&mut self, kind: Kind, row: &ParsedRow, names: &[&str]) {
        let loss = self.losses.entry(kind).or_default();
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

    fn grow(&mut self, snapshot: &Snapshot, hub: Option<HubNo>, devices: i64) {
        if let Some(hub) = hub.and_then(|no| snapshot.topology().hub(no)) {
            *self.hub_growth.entry(hub.name.as_str().to_owned()).or_default() += devices;
        }
    }

    pub(super) fn attach_to(self, response: ImportResponse) -> ImportAndCompareResponse {
        let comparison = ImportComparison {
            losses: self.losses.into_values().collect(),
            hub_growth: self.hub_growth,
            repeated: self.is_repeated,
        };
        ImportAndCompareResponse { response: Some(response), comparison: Some(comparison) }
    }
}

/// The change that a row makes to an existing device.
struct Change<'a> {
    current: &'a Mapping,
    hub: Option<HubNo>,
    status: Status,
    replaces_scope: bool,
    /// The device already matches the row.
    is_empty: bool,
}

impl<'a> Change<'a> {
    fn new(snapshot: &Snapshot, assign: &Assign, current: &'a Mapping) -> Self {
        let hub = if assign.hub.is_some() { requested_hub(snapshot, assign) } else { current.hub };
        let status = resolve_status(assign.status, Some(current), hub);
        let scope = || Some(&snapshot.topology().scope(current.scope?)?.name);
        let keeps_scope = assign.scope.is_none() || assign.scope.as_ref() == scope();
        let keeps_labels = assign.labels.as_ref().is_none_or(|given| match snapshot.labels(current.labels) {
            Some(stored) if assign.merge_labels => stored.contains_all(given),
            Some(stored) => stored == given,
            None => given.is_empty(),
        });
        let is_registered = |id| Registration::new(&assign.device, id) == current.registration;
        let keeps_identity = keeps_scope && assign.registration.as_ref().is_none_or(is_registered);
        let is_empty = hub == current.hub && status == current.status && keeps_labels && keeps_identity;
        Self { current, hub, status, replaces_scope: !keeps_scope && current.scope.is_some(), is_empty }
    }
}

fn read_mappings(snapshot: &Snapshot, rows: &[ParsedRow]) -> Result<Vec<Option<Mapping>>, ApiError> {
    let mut mappings = Vec::with_capacity(rows.len());
    let ids = rows.iter().map(|row| (&row.assign.device).into());
    snapshot.devices(ids, |mapping| mappings.push(mapping.cloned())).map_err(|damage| data_loss(&damage))?;
    Ok(mappings)
}

fn requested_hub(snapshot: &Snapshot, assign: &Assign) -> Option<HubNo> {
    Some(snapshot.topology().resolve_hub(assign.hub.as_ref()?)?.no)
}

fn keys(labels: &Labels, select: impl Fn(&str, &str) -> bool) -> Vec<&str> {
    labels.iter().filter(|(key, value)| select(key, value)).map(|(key, _)| key).collect()
}
