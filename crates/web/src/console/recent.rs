//! The fleet's recent changes. A bulk change takes many revisions, which are merged into one entry.

use std::collections::BTreeSet;

use berth_json::names;
use berth_proto::v1;
use maud::{Html, html};
use v1::watch_request::Start;

use super::text::{count, counted, seconds_between, sentence_case};
use super::widgets::{object, state_badge};
use super::{Visit, timeline};

/// The number of revisions that are read. It bounds the work of a page view.
const REVISIONS_MAX: u64 = 500;
const ENTRIES_MAX: usize = 8;
/// Outside a migration, a longer pause ends a bulk change.
const PAUSE_SECONDS_MAX: u64 = 60;
/// Maximum number of topology objects that an entry names.
const NAMES_MAX: usize = 3;

/// One revision, or consecutive revisions with the same cause.
#[derive(Default)]
struct Entry {
    /// The first and last revision.
    revisions: (u64, u64),
    /// The cause of the last revision.
    change: v1::Change,
    summary: Option<v1::ChangeSummary>,
    /// The devices that had a revision of their own. A second change starts a new entry, so none is counted twice.
    devices: BTreeSet<String>,
    waves: Vec<v1::WaveEvent>,
    objects: Vec<v1::ObjectEvent>,
    object_count: usize,
    /// Earlier revisions of this change may lie before the revisions that were read.
    is_partial: bool,
}

impl Entry {
    fn continues_with(&self, change: &v1::Change, message: &v1::WatchResponse) -> bool {
        let cause = |change: &v1::Change| v1::Change { time: None, detail: String::new(), ..change.clone() };
        let is_prompt = seconds_between(self.change.time, change.time) <= PAUSE_SECONDS_MAX;
        self.has_only_devices()
            && message.waves.is_empty()
            && message.objects.is_empty()
            && message.summary.as_ref().is_some_and(|summary| !self.devices.contains(&summary.device_id))
            && cause(&self.change) == cause(change)
            && (is_prompt || !change.migration.is_empty())
    }

    fn has_only_devices(&self) -> bool {
        self.summary.is_some() && self.waves.is_empty() && self.objects.is_empty()
    }

    fn count(&mut self, next: v1::ChangeSummary) {
        if !next.device_id.is_empty() {
            self.devices.insert(next.device_id.clone());
        }
        let Some(sum) = self.summary.take() else { return self.summary = Some(next) };
        let common = |a: String, b: String| if a == b { a } else { String::new() };
        self.summary = Some(v1::ChangeSummary {
            created: sum.created + next.created,
            moved: sum.moved + next.moved,
            updated: sum.updated + next.updated,
            removed: sum.removed + next.removed,
            device_id: String::new(),
            from: common(sum.from, next.from),
            to: common(sum.to, next.to),
        });
    }
}

/// Adds a message to `entries`, which are in revision order.
fn add(entries: &mut Vec<Entry>, mut message: v1::WatchResponse) {
    let Some(change) = message.change.take() else { return };
    let revision = message.header.as_ref().map_or(0, |header| header.revision);
    let is_first = entries.is_empty();
    let mut entry = entries
        .pop_if(|last| last.revisions.1 == revision || last.continues_with(&change, &message))
        .unwrap_or_else(|| Entry {
            revisions: (revision, revision),
            is_partial: is_first,
            ..Entry::default()
        });
    (entry.revisions.1, entry.change) = (revision, change);
    if let Some(summary) = message.summary {
        entry.count(summary);
    }
    entry.waves.extend(message.waves);
    entry.object_count += message.objects.len();
    entry.objects.extend(message.objects.into_iter().take(NAMES_MAX - entry.objects.len()));
    entries.push(entry);
}

pub(super) async fn card(visit: &Visit, revision: u64, places: &v1::GetCapacityResponse) -> Html {
    let mut places = Vec::from_iter(places.stamps.iter().chain(&places.hubs));
    let start = Some(Start::Last(REVISIONS_MAX));
    let request = v1::WatchRequest { start, summarize: true, ..Default::default() };
    let mut entries = Vec::new();
    let read = timeline::read(visit, request, &mut |message| add(&mut entries, message)).await;
    let version = read.is_ok().then_some(revision);
    let content = match read {
        Err(line) => timeline::note(line),
        Ok(_) if entries.is_empty() => timeline::note(html! { "The history holds no changes yet." }),
        Ok(_) => html! { ol.history { @for entry in entries.iter().rev().take(ENTRIES_MAX) {
            (timeline::entry(describe(entry, &mut places), &entry.change, entry.revisions))
        } } },
    };
    timeline::versioned(version, super::widgets::card("Recent changes", content))
}

/// The history records no states, so the newest entry of a stamp or hub takes its current state out of `places`.
/// That entry may have changed something else.
fn describe(entry: &Entry, places: &mut Vec<&v1::Usage>) -> Html {
    html! {
        @for wave in &entry.waves { p {
            strong {
                "Wave " (wave.wave) @if wave.flip.is_multiple_of(2) { " rolled back: " } @else { " cut over: " }
                (counted(wave.devices, "device"))
            }
            (timeline::route(&wave.from, &wave.to))
        } }
        @if let Some(summary) = &entry.summary {
            p { (devices(summary, entry.is_partial && entry.has_only_devices())) }
        }
        @if !entry.objects.is_empty() { p {
            strong { "Topology changed: " }
            @for (index, event) in entry.objects.iter().enumerate() {
                @if index > 0 { ", " }
                (names::object(event.kind).to_lowercase()) " " (event.name) @if event.deleted { " (deleted)" }
                @for place in places.extract_if(.., |place| place.kind == event.kind && place.name == event.name) {
                    @if place.state() != v1::AcceptState::Active { ", currently " (state_badge(place.state())) }
                }
            }
            @if entry.object_count > NAMES_MAX { " and " (count((entry.object_count - NAMES_MAX) as u64)) " more" }
        } }
    }
}

fn devices(summary: &v1::ChangeSummary, is_partial: bool) -> Html {
    let v1::ChangeSummary { created, moved, updated, removed, device_id, from, to } = summary;
    let kinds = [(created, "created"), (moved, "moved"), (updated, "updated"), (removed, "removed")];
    let at_least = if is_partial { "at least " } else { "" };
    let parts =
        kinds.iter().filter(|(number, _)| **number > 0).map(|(number, verb)| match device_id.as_str() {
            "" => format!("{at_least}{} {verb}", counted(**number, "device")),
            _ => format!(" {verb}"),
        });
    html! {
        strong {
            @if !device_id.is_empty() { (object("device", device_id)) }
            (sentence_case(&Vec::from_iter(parts).join(", ")))
        }
        (timeline::route(if moved + removed == 0 { to } else { from }, to))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Describes revisions that each move devices. They are given as a time, an actor and a device or a count.
    fn titles(revisions: &[(i64, &str, &str)]) -> Vec<String> {
        let mut entries = Vec::new();
        for (revision, (seconds, actor, devices)) in (1..).zip(revisions) {
            let (moved, device_id) =
                devices.parse().map_or((1, (*devices).to_owned()), |n| (n, String::new()));
            let time = Some(prost_types::Timestamp { seconds: *seconds, nanos: 0 });
            let message = v1::WatchResponse {
                header: Some(v1::ResponseHeader { revision, ..Default::default() }),
                change: Some(v1::Change { time, actor: (*actor).to_owned(), ..Default::default() }),
                summary: Some(v1::ChangeSummary { moved, device_id, ..Default::default() }),
                ..Default::default()
            };
            add(&mut entries, message);
        }
        let text = |html: String| html.split(['<', '>']).step_by(2).collect();
        entries.iter().map(|entry| text(describe(entry, &mut Vec::new()).into_string())).collect()
    }

    #[test]
    fn oldest_count_is_a_lower_bound() {
        let revisions = [(0, "anna", "1000"), (1, "anna", "500"), (2, "ben", "7"), (3, "ben", "d1")];
        assert_eq!(titles(&revisions), ["At least 1,500 devices moved", "8 devices moved"]);
    }

    #[test]
    fn pause_or_repeated_device_starts_an_entry() {
        let revisions = [(0, "anna", "d1"), (1, "anna", "d1"), (2, "anna", "d2"), (100, "anna", "d3")];
        assert_eq!(titles(&revisions), ["d1 moved", "2 devices moved", "d3 moved"]);
    }
}
