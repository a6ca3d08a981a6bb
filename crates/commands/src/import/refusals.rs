//! Describes the rows that the node has refused, and how to go on.

use std::collections::BTreeMap;

use berth_client::v1::{self, ImportLossKind as Kind};
use berth_core::{LABELS_MAX, counted};

use super::ImportArgs;
use super::losses::{self, Loss};
use super::state::BAD_LINES_LISTED_MAX;
use crate::replaced::find_kind;

const ACCEPTABLE: [Kind; 9] = [
    Kind::Outdated,
    Kind::Recreated,
    Kind::HubReplaced,
    Kind::Displaced,
    Kind::Enabled,
    Kind::StatusInScope,
    Kind::LabelsRemoved,
    Kind::LabelsOmitted,
    Kind::RegistrationReplaced,
];

/// A file that Azure has written cannot contradict Azure in these ways.
pub(super) const FROM_AZURE: [Kind; 2] = [Kind::HubInScope, Kind::StatusInScope];

fn name(kind: Kind) -> &'static str {
    kind.as_str_name().trim_start_matches("IMPORT_LOSS_KIND_")
}

pub(super) fn parse_kind(text: &str) -> Result<Kind, String> {
    find_kind(text, &ACCEPTABLE.map(name)).map(|at| ACCEPTABLE[at])
}

#[derive(Debug, Default)]
pub(super) struct Refusals {
    losses: BTreeMap<Kind, Loss>,
    pub(super) count: u64,
    /// The first of the refused lines.
    pub(super) lines: Vec<u64>,
}

impl Refusals {
    /// `lines` has the line of each row of the chunk.
    pub(super) fn add(&mut self, compared: &v1::ImportComparison, lines: &[u64]) {
        losses::add(&mut self.losses, &compared.refusals);
        self.count += compared.refused_rows.len() as u64;
        let refused = compared.refused_rows.iter().filter_map(|row| lines.get(*row as usize));
        self.lines.extend(refused.take(BAD_LINES_LISTED_MAX - self.lines.len()));
    }

    pub(super) fn kinds(&self) -> Vec<&'static str> {
        self.losses.keys().map(|kind| name(*kind)).collect()
    }

    pub(super) fn describe(&self, default_hub: &str) -> Vec<String> {
        let describe = |(kind, loss): (&Kind, &Loss)| {
            format!("refused {}: {}", name(*kind), cause(*kind, loss, default_hub))
        };
        self.losses.iter().map(describe).collect()
    }

    /// Returns the import's error, if it has refused a row.
    pub(super) fn conclude(&self, args: &ImportArgs) -> Option<String> {
        let first = self.lines.first()?;
        let earlier = args.accept.iter().map(|kind| name(*kind));
        let verb = if args.dry_run { "would leave" } else { "left" };
        Some(format!(
            "the import {verb} out {}, starting with line {first}; correct the file, or repeat the command with --accept {}",
            counted(self.count, "refused line"),
            Vec::from_iter(earlier.chain(self.kinds())).join(",")
        ))
    }
}

fn cause(kind: Kind, loss: &Loss, default_hub: &str) -> String {
    let devices = loss.devices();
    match kind {
        Kind::Outdated => format!(
            "the file would overwrite newer changes of {devices}; export again, or skip them with --if-exists unchanged; \
             revisions of another cluster, or from before a restore, are not comparable"
        ),
        Kind::Recreated => format!(
            "the export would create {devices}, which can reverse a removal or add an altered ID; to add a new device, \
             clear its `revision`"
        ),
        Kind::HubReplaced => format!(
            "the file would take {devices} off {}, which DPS, a migration or an operator has chosen; if the file is \
             outdated, take the hubs from `berth export`; if the devices have moved, run `berth reconcile sweep --watch`, \
             and adopt what `berth reconcile drift` then lists; to move them, use a migration",
            loss.names("hub")
        ),
        Kind::Displaced => format!(
            "--hub would move {devices} from {} to `{default_hub}`; --if-exists skip adds only new devices; to set only \
             labels, import the output of `SELECT deviceId, tags FROM devices` without --hub",
            loss.names("hub")
        ),
        Kind::Enabled => {
            format!(
                "the file would enable {devices} that the directory has disabled; to keep them disabled, omit the status"
            )
        }
        Kind::StatusInScope => format!(
            "the file would disable {devices} only in the directory, and Azure would still admit each; run `berth device \
             revoke --ids-file FILE --reason TEXT` with their IDs"
        ),
        Kind::LabelsRemoved => {
            format!(
                "the file would remove the {} from {devices}; --keep-labels keeps other labels",
                loss.names("label")
            )
        }
        Kind::LabelsOmitted => format!(
            "the {} would not fit on {devices}; a device has at most {LABELS_MAX} labels, so remove others first",
            loss.names("label")
        ),
        Kind::RegistrationReplaced => format!(
            "the file would replace the registration ID of {devices}; a spreadsheet drops leading zeros, so open that \
             column as text"
        ),
        _ => format!("the file has a further effect on {devices}; a newer `berth` can describe it"),
    }
}
