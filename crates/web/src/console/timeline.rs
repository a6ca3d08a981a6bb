//! The history of a device, and the parts that it shares with the fleet's recent changes.

use std::collections::VecDeque;

use berth_json::history::{Cause, DeviceHistory, Transition};
use berth_json::migration::number;
use berth_proto::method::WATCH;
use berth_proto::v1;
use maud::{Html, html};

use super::Visit;
use super::text::{counted, sentence_case};
use super::widgets::{self, card, message};
use crate::problem::Problem;

const ENTRIES_MAX: usize = 100;
/// The rest of a page does not wait longer for the history.
const TIMEOUT_MS: u32 = 5_000;

/// Returns true if the page reloads itself and already shows this `version`. Reading the history scans the log.
pub(super) fn is_shown(visit: &Visit, version: u64) -> bool {
    visit.shown.as_ref().is_some_and(|shown| *shown == version.to_string())
}

/// Tells the script to keep a [`versioned`] part.
pub(super) fn unchanged() -> Html {
    html! { div data-unchanged {} }
}

/// Marks a part that comes from the history. A failed read has no version, so the next refresh repeats it.
pub(super) fn versioned(version: Option<u64>, content: Html) -> Html {
    html! { div data-version=(version.map(|version| version.to_string()).unwrap_or_default()) { (content) } }
}

/// Passes on the messages up to the newest revision. Returns the start of the history, or why it is unavailable.
pub(super) async fn read(
    visit: &Visit,
    request: v1::WatchRequest,
    add: &mut (dyn FnMut(v1::WatchResponse) + Send),
) -> Result<v1::HistoryPoint, Html> {
    if visit.is_cut_off() {
        return Err(html! { "The history is unavailable without a quorum." });
    }
    if !visit.can_view() {
        return Err(html! { "The history is unavailable. It needs the role " code { "viewer" } "." });
    }
    let read = async {
        let (rpc, mut start) = (visit.rpc.clone().with_timeout(TIMEOUT_MS), None);
        let mut messages = rpc.stream(WATCH, &[v1::WatchRequest { stop_at_head: true, ..request }]).await?;
        while let Some(message) = messages.next::<v1::WatchResponse>().await? {
            start = start.or(message.history.and_then(|history| history.start));
            add(message);
        }
        start.ok_or_else(Problem::incomplete)
    };
    read.await.map_err(|problem| html! { "The history is unavailable. " (message(&problem.detail)) })
}

pub(super) struct DeviceTimeline {
    pub(super) card: Html,
    pub(super) last_change: Html,
    pub(super) ends_with_removal: bool,
}

pub(super) async fn of_device(visit: &Visit, id: &str, version: u64) -> DeviceTimeline {
    let (mut newest, mut omitted, mut ends_with_removal) = (VecDeque::new(), 0, false);
    let mut add = |mut message: v1::WatchResponse| {
        let (Some(header), Some(change)) = (message.header, message.change) else { return };
        let event = message.devices.pop();
        ends_with_removal = event.as_ref().map_or(ends_with_removal, |event| event.after.is_none());
        newest.push_front((header.revision, change, event));
        if newest.len() > ENTRIES_MAX {
            newest.pop_back();
            omitted += 1;
        }
    };
    let start = read(visit, DeviceHistory::new(id).request(), &mut add).await;
    let version = start.is_ok().then_some(version);
    let last_change = match (&start, newest.iter().find(|(.., event)| event.is_some())) {
        (Err(_), _) => html! { span.muted { "Unknown without the history" } },
        (Ok(_), Some((_, change, _))) => widgets::time(change.time),
        (Ok(start), None) => html! { "Not since " (widgets::time(start.time)) },
    };
    let content = match start {
        Err(line) => note(line),
        Ok(start) if newest.is_empty() => note(
            html! { "No changes since " (widgets::time(start.time)) ", when the retained history begins." },
        ),
        Ok(start) => html! { ol.history {
            @for (revision, change, event) in newest {
                (entry(html! { @if let Some(event) = event { (describe(event)) } }, &change, (revision, revision)))
            }
            @if omitted > 0 {
                li.muted { "This page omits " (counted(omitted, "earlier change")) ". " code { "berth history" } " lists all." }
            }
            li.muted {
                "The retained history begins"
                small { (widgets::time(start.time)) " · revision\u{a0}" (start.revision) }
            }
        } },
    };
    DeviceTimeline {
        card: versioned(version, card("History", content)),
        last_change: versioned(version, last_change),
        ends_with_removal,
    }
}

fn describe(event: v1::DeviceEvent) -> Html {
    let (before, after) = (event.before.clone().unwrap_or_default(), event.after.clone().unwrap_or_default());
    // The scope, registration ID and labels that `state` has and `other` lacks.
    let own = |state: &v1::DeviceState, other: &v1::DeviceState| {
        let usual_id = other.registration_id.as_ref().unwrap_or(&event.device_id);
        let ids =
            [("scope", &*state.scope, &other.scope), ("registration", state.registration_id(), usual_id)];
        let ids = ids.into_iter().filter(|(_, id, usual)| !id.is_empty() && id != usual);
        let ids = ids.map(|(name, id, _)| format!("{name} {id}"));
        let labels = state.labels.iter().filter(|(key, value)| other.labels.get(*key) != Some(value));
        Vec::from_iter(ids.chain(labels.map(|(key, value)| format!("{key}={value}"))))
    };
    let (lost, gained) = (own(&before, &after), own(&after, &before));
    let from = if event.before.is_some() { &before.hub } else { &after.hub };
    html! {
        p { strong { (sentence_case(&Transition::new(event).summary())) } (route(from, &after.hub)) }
        @if !lost.is_empty() || !gained.is_empty() { p {
            @for text in lost { del.label { (text) } " " }
            @for text in gained { ins.label { (text) } " " }
        } }
    }
}

/// Names the hubs before and after a change. They are not links, because a hub may have been deleted since.
pub(super) fn route(from: &str, to: &str) -> Html {
    let hops = if from == to { [("on", to), ("", "")] } else { [("from", from), ("to", to)] };
    html! { @for (word, hub) in hops {
        @if !hub.is_empty() { " " span.hop { span.muted { (word) } " " (hub) } }
    } }
}

/// One item of a timeline. `revisions` are the first and the last one that it covers.
pub(super) fn entry(title: Html, change: &v1::Change, (first, last): (u64, u64)) -> Html {
    html! { li {
        (title)
        @if let Some(backup) = change.restored_from {
            p { strong { "Directory restored" } " from a backup of " (widgets::time(backup.time)) }
            p { "Any changes between the backup and the restore are lost." }
        } @else if let Some(reason) = Cause::new(change).reason_text() {
            p.reason { @if change.reason.is_empty() { (sentence_case(&reason)) } @else { (reason) } }
        }
        small {
            (widgets::time(change.time))
            @if !change.actor.is_empty() { " · by " (change.actor) }
            @if !change.migration.is_empty() {
                @if change.rollback { " · rollback of " } @else { " · " }
                a href=(widgets::migration_link(&change.migration)) { "migration " (number(&change.migration)) }
            }
            @if first == last { " · revision\u{a0}" (last) } @else { " · revisions\u{a0}" (first) "–" (last) }
        }
    } }
}

/// The line that replaces a timeline.
pub(super) fn note(line: Html) -> Html {
    html! { div.body { p.muted { (line) } } }
}
