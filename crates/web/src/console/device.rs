//! The device list, the search and the page of one device.

use berth_core::DeviceId;
use berth_json::names;
use berth_proto::v1;
use maud::{Markup, html};
use serde::Deserialize;
use v1::get_request::Device;

use super::text::{link, words};
use super::widgets::{self, Tone, action, badge, card, empty, fact, heading, object, or_none, table};
use super::{PAGE_SIZE, View, Visit, drift, timeline};
use crate::problem::Problem;
use crate::{input, queries};

#[derive(Default, Deserialize)]
#[serde(default)]
struct Query {
    id: String,
    hub: String,
    stamp: String,
    /// A value of the place selector.
    place: String,
    labels: String,
    page_token: String,
}

pub(super) async fn list(visit: &Visit) -> Result<View, Problem> {
    let Query { mut hub, mut stamp, mut place, labels, page_token, .. } = visit.query()?;
    match place.split_once(':') {
        Some(("hub", name)) => hub = name.to_owned(),
        Some((_, name)) => stamp = name.to_owned(),
        None if hub.is_empty() => place = format!("stamp:{stamp}"),
        None => place = format!("hub:{hub}"),
    }
    let read = async {
        let labels = input::labels("labels", input::words(&labels))?;
        let filter = Some(v1::DeviceFilter { hub, stamp, labels, ..Default::default() });
        visit.rpc.call(v1::ListRequest { page_size: PAGE_SIZE, page_token, filter, consistency: None }).await
    };
    let (page, places) = (read.await, queries::capacity(&visit.rpc, "").await?);
    let content = html! {
        (heading(None, "Devices", html! { "Use the search above to open one device." }, html! {}))
        section.card {
            form.inline action="devices" {
                (widgets::place_select(("place", "Hub or stamp"), &place, &places, true))
                (widgets::field("labels", "Labels, as key=value", &labels, ""))
                button { "Filter" }
            }
            @match &page {
                Err(problem) => div.body { (widgets::problem("The devices cannot be listed", problem)) },
                Ok(page) => { (rows(page)) (widgets::next_page(visit, &page.next_page_token)) }
            }
        }
    };
    // Each listing pins a snapshot on the node, so this page does not reload itself.
    Ok(View::still("Devices", content, page.as_ref().err()))
}

fn rows(page: &v1::ListResponse) -> Markup {
    if page.devices.is_empty() {
        let hint = match page.next_page_token.is_empty() {
            true => html! { "Change the filter, or load devices with " code { "berth import" } "." },
            false => {
                html! { "The search has covered only part of the directory. Continue on the next page." }
            }
        };
        return empty("No devices", html! { p { (hint) } });
    }
    table(
        "Device list",
        &["Device", "Status", "Hub", "Stamp", "Labels"],
        html! { @for device in &page.devices {
            tr {
                th scope="row" { (object("device", &device.device_id)) }
                td { (status_badge(device)) }
                td { (object("hub", &device.hub)) }
                td { (or_none(&device.stamp)) }
                td { (widgets::labels(&device.labels)) }
            }
        } },
    )
}

fn status_badge(mapping: &v1::Mapping) -> Markup {
    let tone = match mapping.status() {
        v1::MappingStatus::Assigned => Tone::Good,
        v1::MappingStatus::Failed => Tone::Bad,
        v1::MappingStatus::Disabled => Tone::Warning,
        _ => Tone::Neutral,
    };
    badge(tone, &words(names::status(mapping.status)))
}

/// Looks for a device ID, then for a registration ID. Returns `None` if neither exists or can exist.
async fn find(visit: &Visit, id: &str) -> Result<Option<v1::Mapping>, Problem> {
    let registration = v1::RegistrationRef { registration_id: id.to_owned(), scope: String::new() };
    for device in [Device::DeviceId(id.to_owned()), Device::Registration(registration)] {
        match visit.rpc.call(v1::GetRequest { device: Some(device), consistency: None }).await {
            Err(problem) if matches!(problem.status().as_u16(), 400 | 404) => {}
            response => return Ok(response?.mapping),
        }
    }
    Ok(None)
}

pub(super) async fn show(visit: &Visit) -> Result<View, Problem> {
    let query: Query = visit.query()?;
    let Some(mapping) = find(visit, query.id.trim()).await? else {
        let content = timeline::unless_shown(visit, 0, Box::pin(absent(visit, query.id.trim()))).await;
        let problem = Problem::new(http::StatusCode::NOT_FOUND, "DEVICE_UNKNOWN", "");
        return Ok(View::still("Device not known", content, Some(&problem)));
    };
    let id = mapping.device_id.as_str();
    let summary = visit.rpc.call(v1::GetDriftSummaryRequest { device_id: id.to_owned() }).await;
    let drifts = summary.map(|summary| summary.drifts).unwrap_or_default();
    let actions = html! { @if visit.can_operate() {
        (action("Compare with Azure", "", &[("do", "compare"), ("id", id)]))
        (action("Assign", "", &[("do", "assign"), ("id", id), ("seen", &mapping.epoch.to_string())]))
    } };
    let history = Box::pin(async { timeline::of_device(visit, id).await.card });
    let history = timeline::unless_shown(visit, mapping.revision, history).await;
    let evidence = mapping.evidence.unwrap_or_default();
    let content = html! {
        (heading(Some(("Devices", "devices")), id, status_badge(&mapping), actions))
        @if let Some(active) = &mapping.r#move { (move_notice(active)) }
        div.columns {
            (card("Mapping", html! { dl.facts {
                (fact("Hub", object("hub", &mapping.hub)))
                (fact("Stamp", object("stamp", &mapping.stamp)))
                (fact("Epoch", mapping.epoch))
                (fact("Last changed", format!("Revision {}", mapping.revision)))
                (fact("Origin", words(names::origin(mapping.origin))))
                (fact("Evidence", html! { (words(names::source(evidence.source))) ", " (widgets::time(evidence.time)) }))
            } }))
            (card("Identity", html! { dl.facts {
                (fact("DPS scope", or_none(&mapping.scope)))
                (fact("Registration ID", or_none(&mapping.registration_id)))
                (fact("Labels", if mapping.labels.is_empty() { widgets::none() } else { widgets::labels(&mapping.labels) }))
            } }))
        }
        @if !drifts.is_empty() { (card("Drift", drift::table_of(visit, &drifts))) }
        (history)
    };
    Ok(View::live(id, content))
}

fn move_notice(active: &v1::Move) -> Markup {
    widgets::notice(
        Tone::Busy,
        if active.returning { "Returning" } else { "Moving" },
        html! { p {
            a href=(widgets::migration_link(&active.migration)) { "Migration " (berth_json::migration::number(&active.migration)) }
            " moves this device from " (active.from) " to " (active.to) ". Its phase is "
            (names::member_phase(active.phase).to_lowercase()) "."
        } },
    )
}

/// The page of an ID that is not in the directory. It may belong to a removed device.
async fn absent(visit: &Visit, id: &str) -> Markup {
    let parent = Some(("Devices", "devices"));
    let history = if DeviceId::parse(id).is_ok() { Some(timeline::of_device(visit, id).await) } else { None };
    html! {
        @if history.as_ref().is_some_and(|history| history.ends_with_removal) {
            (heading(parent, id, badge(Tone::Neutral, "Removed"), html! {}))
        } @else {
            (heading(parent, "Device not known", html! {}, html! {}))
            div.card { (empty("No match in the directory", html! {
                p { "Berth looked for " code { (id) } " among the device IDs and among the registration IDs of all scopes." }
                p { "Enter the whole ID. Device IDs are case-sensitive. This search does not query Azure." }
                p { a.button href=(link("devices", &[])) { "Browse devices" } }
            })) }
        }
        @if let Some(history) = history { (history.card) }
    }
}
