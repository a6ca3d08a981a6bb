//! The preview and the result of an undo.

use std::collections::BTreeMap;
use std::io;

use berth_core::counted;
use serde::Serialize;

use super::plan::{Cause, Skipped, Step};
use super::select::Range;
use crate::screen::Screen;
use crate::table::{Column, cell};

/// Number of skipped devices that a table lists for each cause by default.
const SAMPLE_SIZE: usize = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
enum Action {
    Move,
    /// Restores the status, labels, scope or registration ID on the same hub.
    Update,
    Recreate,
    Remove,
}

#[derive(Debug, Serialize)]
struct Group {
    action: Action,
    from: Option<String>,
    to: Option<String>,
    devices: usize,
}

const GROUP_COLUMNS: [Column<Group>; 4] = [
    Column::new("ACTION", |group| cell(&group.action)),
    Column::new("FROM", |group| group.from.clone()),
    Column::new("TO", |group| group.to.clone()),
    Column::new("DEVICES", |group| cell(&group.devices)),
];

/// After the writes, the counts describe those that succeeded.
#[derive(Debug, Default, Serialize)]
pub(super) struct Report {
    #[serde(flatten)]
    pub(super) range: Range,
    #[serde(skip)]
    lists_all: bool,
    dry_run: bool,
    undone: usize,
    already_undone: usize,
    groups: Vec<Group>,
    pub(super) skipped: Vec<Skipped>,
    /// Number of devices that get a scope, and with it their device ID as the registration ID.
    guessed_registration_ids: usize,
    pub(super) undo_command: Option<String>,
}

impl Report {
    pub(super) fn new(range: Range, lists_all: bool, already_undone: usize) -> Self {
        Self { range, lists_all, dry_run: true, already_undone, ..Self::default() }
    }

    pub(super) fn set_steps(&mut self, steps: &[Step]) {
        let mut counts = BTreeMap::<_, usize>::new();
        (self.undone, self.guessed_registration_ids) = (steps.len(), 0);
        for step in steps {
            let (states, hubs) = ([&step.current, &step.earlier], step.hubs());
            let action = match states {
                [_, None] => Action::Remove,
                [None, _] => Action::Recreate,
                _ if hubs[0] == hubs[1] => Action::Update,
                _ => Action::Move,
            };
            *counts.entry((action, hubs)).or_default() += 1;
            let has_scope = states.map(|state| state.as_ref().is_some_and(|state| !state.scope.is_empty()));
            let lacks_id = step.earlier.as_ref().is_some_and(|state| state.registration.is_empty());
            self.guessed_registration_ids += usize::from(lacks_id && has_scope == [false, true]);
        }
        let group = |((action, [from, to]), devices): ((_, [&str; 2]), _)| Group {
            action,
            from: cell(from),
            to: cell(to),
            devices,
        };
        self.groups = counts.into_iter().map(group).collect();
    }

    pub(super) fn print_preview(&mut self, skipped: Vec<Skipped>, screen: &mut Screen) -> io::Result<()> {
        let Range { text, actor, topology_edits, .. } = &self.range;
        let (undone, already, topology_edits) = (self.undone, self.already_undone, *topology_edits);
        screen.print_text(&format!(
            "`{actor}` changed {} {text}: {undone} to undo, {} to skip, {already} already in the earlier state.",
            devices(undone + already + skipped.len()),
            skipped.len()
        ))?;
        screen.print_section(&GROUP_COLUMNS, &self.groups)?;
        self.print_skipped(skipped, screen)?;
        let guessed = self.guessed_registration_ids;
        let notes = [
            (topology_edits > 0)
                .then(|| format!("Topology edits are not undone. The range has {topology_edits}.")),
            (guessed > 0).then(|| {
                format!(
                    "The history lacks the registration ID of {} with a scope. Berth assumes the device ID \
                     until it learns another from DPS.",
                    devices(guessed)
                )
            }),
            Some(match undone {
                0 => "There is nothing to write.".to_owned(),
                _ => "Azure is not changed.".to_owned(),
            }),
        ];
        screen.print_text("")?;
        notes.iter().flatten().try_for_each(|note| screen.print_text(note))
    }

    /// `skipped` are the devices that the preview did not list.
    pub(super) fn print_outcome(&mut self, skipped: Vec<Skipped>, screen: &mut Screen) -> io::Result<()> {
        self.dry_run = false;
        let total = self.skipped.len() + skipped.len();
        screen.print_text(&format!("Undid the changes to {}, and skipped {total}.", devices(self.undone)))?;
        if let Some(command) = &self.undo_command {
            screen.print_command("To reverse this", command)?;
        }
        self.print_skipped(skipped, screen)?;
        screen.flush()
    }

    fn print_skipped(&mut self, mut skipped: Vec<Skipped>, screen: &mut Screen) -> io::Result<()> {
        skipped.sort_by_key(|skipped| skipped.cause);
        for group in skipped.chunk_by(|a, b| a.cause == b.cause) {
            let shown = if self.lists_all { group } else { &group[..group.len().min(SAMPLE_SIZE)] };
            screen.print_text("")?;
            screen.print_text(&format!("Skipping {} {}:", devices(group.len()), describe(group[0].cause)))?;
            let width = shown.iter().map(|skipped| skipped.device_id.len()).max().unwrap_or(0);
            for Skipped { device_id, detail, .. } in shown {
                screen.print_text(format!(" {device_id:width$}  {detail}").trim_end())?;
            }
            if shown.len() < group.len() {
                screen.print_text(&format!(
                    " and {} more; --list-skipped lists all",
                    group.len() - shown.len()
                ))?;
            }
        }
        self.skipped.append(&mut skipped);
        Ok(())
    }
}

fn describe(cause: Cause) -> &'static str {
    match cause {
        Cause::ChangedLater => "that changed again later",
        Cause::MovedByMigration => "that a migration moved",
        Cause::InMigration => "in a migration",
        Cause::GainedHub => "that gained a first hub, which no write can take away",
        Cause::GainedScope => "that gained a scope, which an undo cannot take away",
        Cause::GainedRegistrationId => "with no earlier registration ID to restore",
        Cause::HubDeleted => "whose earlier hub is deleted",
        Cause::HubClosed => "whose earlier hub or stamp accepts no new devices",
        Cause::HubFull => "whose earlier hub or stamp is full",
        Cause::ChangedDuringUndo => "that changed after the preview",
        Cause::Rejected => "that the cluster rejected",
    }
}

fn devices(count: usize) -> String {
    counted(count as u64, "device")
}
