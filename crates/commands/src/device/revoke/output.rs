//! Prints the result of each device when it ends, and derives the exit code.

use std::collections::BTreeSet;
use std::io;

use berth_client::{Error, v1};
use berth_core::counted;
use berth_json::format::text;
use berth_json::names::{Name, words};
use serde::Serialize;
use v1::RevocationState as State;
use v1::revoked_place::Place;

use super::selection::Target;
use crate::failure::{EXIT_DONE, EXIT_NOT_FOUND, EXIT_REFUSED, Failure};
use crate::progress::Progress;
use crate::screen::{Format, Screen};

const TO_DISABLE: &str = "To disable";
/// Fits `DPS` and an ID scope.
const PLACE_WIDTH_MIN: usize = 15;
/// Number of IDs in the last message.
const SAMPLE_SIZE: usize = 10;

/// One enrollment, scope or hub of one device.
#[derive(Serialize)]
struct Row<'a> {
    device_id: &'a str,
    /// `None` for DPS.
    hub: Option<String>,
    scope: Option<String>,
    state: Name<State>,
    detail: String,
    command: Option<String>,
    dry_run: bool,
}

impl<'a> Row<'a> {
    fn new(device_id: &'a str, place: v1::RevokedPlace, dry_run: bool) -> Self {
        let (hub, scope) = match &place.place {
            Some(Place::Hub(hub)) => (text(hub), None),
            Some(Place::Scope(scope)) => (None, text(scope)),
            None => (None, None),
        };
        let command = text(&place.command);
        Self { device_id, hub, scope, state: Name::new(place.state), detail: place.detail, command, dry_run }
    }

    fn is(&self, state: State) -> bool {
        self.state.number() == i32::from(state)
    }

    fn place(&self) -> String {
        match (&self.hub, &self.scope) {
            (Some(hub), _) => hub.clone(),
            (None, Some(scope)) => format!("DPS {scope}"),
            (None, None) => "DPS".to_owned(),
        }
    }
}

pub(super) struct Output<'a> {
    printer: Printer<'a>,
    is_dry_run: bool,
    progress: Progress,
    total: u64,
    ended: u64,
    /// The devices that are not confirmed closed.
    open: BTreeSet<String>,
    exit_code: u8,
}

struct Printer<'a> {
    screen: &'a mut Screen,
    /// The table is printed row by row, so its widths come from the list.
    id_width: usize,
    place_width: usize,
    has_rows: bool,
    /// A closed pipe, as after `| head`, must not leave the remaining devices connected.
    write_error: Option<io::Error>,
}

impl<'a> Output<'a> {
    pub(super) fn new(targets: &[Target], is_dry_run: bool, screen: &'a mut Screen) -> Self {
        let total = targets.len() as u64;
        let printer = Printer {
            screen,
            id_width: targets.iter().map(|target| target.id.len()).fold("DEVICE".len(), usize::max),
            place_width: targets.iter().map(|target| target.hub.len()).fold(PLACE_WIDTH_MIN, usize::max),
            has_rows: false,
            write_error: None,
        };
        Self {
            printer,
            is_dry_run,
            progress: Progress::new("devices done", Some(total)),
            total,
            ended: 0,
            open: targets.iter().map(|target| target.id.clone()).collect(),
            exit_code: EXIT_REFUSED,
        }
    }

    pub(super) fn show_progress(&mut self) {
        if self.total > 1 {
            self.progress.update(self.ended, self.printer.screen);
        }
    }

    pub(super) fn note(&mut self, line: &str) {
        if self.printer.screen.format == Format::Table {
            self.progress.suspend(|| self.printer.screen.print_note(line));
        }
    }

    pub(super) fn add(&mut self, id: &str, places: Vec<v1::RevokedPlace>) {
        let rows = Vec::from_iter(places.into_iter().map(|place| Row::new(id, place, self.is_dry_run)));
        self.ended += 1;
        if !rows.iter().any(|row| row.is(State::Open)) {
            self.open.remove(id);
        }
        self.progress.suspend(|| self.printer.print(&rows));
    }

    pub(super) fn add_failure(&mut self, id: &str, error: Error) {
        let Failure { code, message } = error.into();
        self.ended += 1;
        // That code promises that nothing has changed.
        if code != EXIT_NOT_FOUND {
            self.exit_code = code;
        }
        self.progress.suspend(|| {
            self.printer.screen.print_diagnostic(&format!("`{id}` may not be revoked: {message}"))
        });
    }

    /// An open device is a failure, because a closed pipe would turn a plain exit code into 0.
    pub(super) fn finish(mut self, signal: Option<&str>) -> Result<u8, Failure> {
        self.progress.finish();
        self.printer.close();
        if !self.open.is_empty() {
            return Err(Failure { code: self.exit_code, message: self.describe_open(signal) });
        }
        if self.total > 1 {
            let verb = if self.is_dry_run { "Would revoke" } else { "Revoked" };
            self.note(&format!("{verb} {}.", counted(self.total, "device")));
        }
        self.printer.write_error.map_or(Ok(EXIT_DONE), |error| Err(error.into()))
    }

    fn describe_open(&self, signal: Option<&str>) -> String {
        let sample = Vec::from_iter(self.open.iter().take(SAMPLE_SIZE).map(String::as_str)).join(", ");
        let more = if self.open.len() > SAMPLE_SIZE { ", ..." } else { "" };
        let verb = if self.is_dry_run { "would not be fully revoked" } else { "may still connect" };
        let advice = match signal {
            Some(signal) => format!("the command was interrupted by {signal}, so repeat it"),
            None if self.ended < self.total => {
                "the cluster keeps failing, so repeat the command later".to_owned()
            }
            None => "follow the advice above, and repeat the command".to_owned(),
        };
        if self.total == 1 {
            return format!("`{sample}` {verb}; {advice}");
        }
        format!("{} of {} {verb} ({sample}{more}); {advice}", self.open.len(), counted(self.total, "device"))
    }
}

impl Printer<'_> {
    fn print(&mut self, rows: &[Row<'_>]) {
        if self.write_error.is_none() {
            let printed = rows.iter().try_for_each(|row| self.print_row(row));
            self.write_error = printed.and_then(|()| self.screen.flush()).err();
        }
        for row in rows {
            self.explain(row);
        }
    }

    fn print_row(&mut self, row: &Row<'_>) -> io::Result<()> {
        let is_first = !std::mem::replace(&mut self.has_rows, true);
        match self.screen.format {
            Format::Json => self.screen.print_element(&serde_json::to_value(row)?, is_first),
            Format::Jsonl => self.screen.print_list(&[], std::slice::from_ref(row)),
            Format::Table => {
                if is_first {
                    self.print_line(["DEVICE", "PLACE", "STATE", "DETAIL"])?;
                }
                let is_planned = row.dry_run && row.is(State::Disabled);
                let state = if is_planned { TO_DISABLE.to_owned() } else { words(row.state) };
                self.print_line([row.device_id, &row.place(), &state, &row.detail])
            }
        }
    }

    fn print_line(&mut self, [id, place, state, detail]: [&str; 4]) -> io::Result<()> {
        let Self { id_width, place_width, .. } = *self;
        let state_width = TO_DISABLE.len();
        self.screen
            .print_data(&format!(" {id:id_width$}  {place:place_width$}  {state:state_width$}  {detail}"))
    }

    fn explain(&mut self, row: &Row<'_>) {
        let device = row.device_id;
        let place = row.place();
        if row.is(State::Open) {
            let next_step =
                if row.command.is_some() { "run this command" } else { "repeat the command to check it" };
            self.screen
                .print_diagnostic(&format!("`{device}` may still connect through {place}; {next_step}"));
        } else if row.is(State::Unknown) {
            self.screen
                .print_diagnostic(&format!("warning: Berth cannot rule out a copy of `{device}` at {place}"));
        }
        if let Some(command) = row.command.as_ref().filter(|_| self.screen.format == Format::Table) {
            let stderr = self.screen.stderr();
            stderr.data(&format!("  {}", stderr.command(command)));
        }
    }

    fn close(&mut self) {
        if self.has_rows && self.screen.format == Format::Json && self.write_error.is_none() {
            self.write_error = self.screen.close_array().and_then(|()| self.screen.flush()).err();
        }
    }
}
