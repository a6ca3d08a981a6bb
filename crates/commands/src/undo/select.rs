//! Selects the changes to undo, and reads the history from there to its head.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use berth_client::{Client, v1};
use berth_json::history::HistoryPoint;
use berth_ops::position::{Position, PositionError, Zone};
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use serde::Serialize;
use v1::watch_request::Start;

use super::plan::{Plan, Planner};
use crate::failure::{EXIT_NOT_FOUND, Failure};
use crate::progress::Progress;
use crate::screen::Screen;
use crate::{position, present};

/// Maximum number of devices in one undo. The plan is held in memory.
pub(super) const DEVICES_MAX: usize = 2_000_000;
/// Maximum number of other actors in an error message.
const ACTORS_MAX: usize = 20;
/// Unlike other positions, the ends of the range cannot be tokens.
const FORMS: &str = "use a revision such as 812, a time such as `2026-12-01 08:00`, or an age such as 2h";

#[derive(Debug, Args)]
pub(super) struct Selection {
    /// First change to undo: a revision, a time such as "2026-12-01 08:00", or an age such as 2h
    #[arg(long, value_name = "WHEN", allow_hyphen_values = true, value_parser = parse_end)]
    from: End,
    /// Last change to undo, in the same forms; defaults to now
    #[arg(long, value_name = "WHEN", allow_hyphen_values = true, value_parser = parse_end)]
    to: Option<End>,
    /// Actor whose changes to undo, as `berth history` shows it
    #[arg(long, value_name = "ACTOR", value_parser = NonEmptyStringValueParser::new())]
    by: String,
    /// Revisions in the range to keep, such as 814,816-818
    #[arg(long, value_name = "REVISIONS", value_delimiter = ',', value_parser = parse_revisions)]
    except: Vec<RangeInclusive<u64>>,
}

/// An end of the range, which includes it.
#[derive(Debug, Clone)]
struct End {
    /// A revision, or a time in milliseconds.
    value: i128,
    /// For a time, says how it was read.
    time: Option<String>,
}

impl End {
    /// Returns the revision or the time, whichever compares with `value`.
    fn measure(&self, revision: u64, time: Option<prost_types::Timestamp>) -> i128 {
        if self.time.is_some() { millis(time.unwrap_or_default()) } else { revision.into() }
    }

    /// A time without a fraction stands for its whole second.
    fn last_value(&self) -> i128 {
        self.value + if self.time.is_some() && self.value % 1_000 == 0 { 999 } else { 0 }
    }

    fn text(&self) -> String {
        self.time.clone().unwrap_or_else(|| format!("revision {}", self.value))
    }
}

fn millis(time: prost_types::Timestamp) -> i128 {
    i128::from(time.seconds) * 1_000 + i128::from(time.nanos / 1_000_000)
}

fn parse_end(text: &str) -> Result<End, String> {
    let position = Position::parse(text, Zone::Local).map_err(|error| match error {
        PositionError::UnknownForm { .. } => FORMS.to_owned(),
        PositionError::UnclearTime { problem } => problem,
    })?;
    match position.start {
        Start::AfterRevision(revision) => Ok(End { value: revision.into(), time: None }),
        Start::AfterTime(time) => Ok(End { value: millis(time), time: position.time_text() }),
        _ => Err(FORMS.to_owned()),
    }
}

pub(crate) fn parse_revisions(text: &str) -> Result<RangeInclusive<u64>, String> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range = first.trim().parse().ok().zip(last.trim().parse().ok()).map(|(first, last)| first..=last);
    range
        .filter(|range| !range.is_empty())
        .ok_or_else(|| "use a revision, or a range such as 816-818".to_owned())
}

/// The changes that the flags selected.
#[derive(Debug, Default, Serialize)]
pub(super) struct Range {
    /// The range as it was asked for.
    #[serde(skip)]
    pub(super) text: String,
    pub(super) actor: String,
    pub(super) first_revision: u64,
    pub(super) last_revision: u64,
    /// Number of selected revisions that changed a stamp, hub, scope or route.
    pub(super) topology_edits: u64,
}

pub(super) struct Found {
    pub(super) plan: Plan,
    /// The plan accounts for every change up to this revision.
    pub(super) head: u64,
    pub(super) range: Range,
}

impl Selection {
    pub(super) async fn read(&self, client: &Client, screen: &mut Screen) -> Result<Found, Failure> {
        let (from, to) = (self.from.text(), self.to.as_ref().map_or_else(|| "now".to_owned(), End::text));
        let is_reversed =
            |to: &End| to.time.is_some() == self.from.time.is_some() && to.last_value() < self.from.value;
        if self.to.as_ref().is_some_and(is_reversed) {
            return Err(Failure::usage(format!("--from is {from}, which is after --to, {to}; swap them")));
        }
        let text = if from == to { format!("at {from}") } else { format!("from {from} to {to}") };
        let mut range = Range { text, actor: self.by.clone(), ..Range::default() };
        let start = Some(self.start(client).await?);
        let request = v1::WatchRequest { start, stop_at_head: true, ..Default::default() };
        let mut watch = client.watch(request).await.map_err(position::failure)?;
        let (mut planner, mut actors, mut head, mut last_edit) = (Planner::default(), BTreeSet::new(), 0, 0);
        let (mut progress, mut events) = (Progress::new("changes read", None), 0);
        while let Some(message) = watch.next().await.map_err(position::failure)? {
            head = present::revision(message.header.as_ref());
            let Some(change) = message.change else { continue };
            let is_in_range = self.contains(head, &change);
            let is_selected = is_in_range && change.actor == self.by;
            if is_selected {
                range.first_revision = if range.last_revision == 0 { head } else { range.first_revision };
                range.last_revision = head;
                if !message.objects.is_empty() && last_edit != head {
                    (range.topology_edits, last_edit) = (range.topology_edits + 1, head);
                }
            } else if is_in_range && actors.len() <= ACTORS_MAX {
                actors.insert(format!("`{}`", change.actor));
            }
            events += message.devices.len() as u64;
            planner.add(head, &change, is_selected, message.devices);
            if planner.device_count() > DEVICES_MAX {
                return Err(Failure::refused(format!(
                    "the range changes more than {DEVICES_MAX} devices by revision {head}; undo it in parts"
                )));
            }
            progress.update(events, screen);
        }
        progress.finish();
        let mut ends = self.to.iter().chain([&self.from]);
        if let Some(end) = ends.find(|end| end.time.is_none() && end.value > head.into()) {
            return Err(Failure::refused(format!("{} does not exist yet; the newest is {head}", end.text())));
        }
        if planner.device_count() == 0 {
            return Err(nothing_selected(&range, &actors));
        }
        Ok(Found { plan: planner.finish(), head, range })
    }

    fn contains(&self, revision: u64, change: &v1::Change) -> bool {
        self.from.measure(revision, change.time) >= self.from.value
            && self.to.as_ref().is_none_or(|to| to.measure(revision, change.time) <= to.last_value())
            && !self.except.iter().any(|kept| kept.contains(&revision))
    }

    /// Returns a position just before the range, or fails if the history lacks a part of the range.
    async fn start(&self, client: &Client) -> Result<Start, Failure> {
        let status = client.status(v1::StatusRequest {}).await?;
        let oldest = status.history.and_then(|history| history.start).unwrap_or_default();
        let before = self.from.value - 1;
        if before < self.from.measure(oldest.revision, oldest.time) {
            // A history that starts at revision 0 lacks nothing.
            return (oldest.revision == 0).then_some(Start::AfterRevision(0)).ok_or_else(|| {
                Failure::refused(format!(
                    "the range starts at {}, but the history holds only the changes after {}; use --from {} to \
                     undo the part that remains",
                    self.from.text(),
                    position::describe(&HistoryPoint::new(oldest)),
                    oldest.revision + 1
                ))
            });
        }
        if self.from.time.is_none() {
            // `read` reports a revision that does not exist yet.
            return Ok(Start::AfterRevision((before as u64).min(present::revision(status.header.as_ref()))));
        }
        let (seconds, nanos) = ((before / 1_000) as i64, (before % 1_000) as i32 * 1_000_000);
        Ok(Start::AfterTime(prost_types::Timestamp { seconds, nanos }))
    }
}

fn nothing_selected(Range { text, actor, last_revision, .. }: &Range, actors: &BTreeSet<String>) -> Failure {
    let names = Vec::from_iter(actors.iter().take(ACTORS_MAX).map(String::as_str)).join(", ");
    let more = if actors.len() > ACTORS_MAX { " and others" } else { "" };
    let message = match (last_revision, actors.len()) {
        (0, 0) => {
            format!("the history has no change {text}; `berth history DEVICE` shows when a device changed")
        }
        (0, _) => format!("`{actor}` made no change {text}; set --by to an actor who did: {names}{more}"),
        _ => format!(
            "`{actor}` changed no device {text}; undo does not reverse topology edits, so use `berth apply`"
        ),
    };
    Failure { code: EXIT_NOT_FOUND, message }
}
