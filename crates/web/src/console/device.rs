//! The page of one device.

use berth_core::DeviceId;
use berth_core::reachability::Diagnosis;
use berth_json::names;
use berth_proto::v1;
use maud::{Html, html};
use serde::Deserialize;
use v1::get_request::Device;

use super::text::{link, words};
use super::widgets::{self, Tone, action, badge, card, empty, fact, heading, object, or_none};
use super::{View, Visit, drift, timeline};
use crate::problem::Problem;
use crate::queries;

#[derive(Default, Deserialize)]
#[serde(default)]
struct Query {
    id: String,
}

pub(super) fn status_badge(mapping: &v1::Mapping) -> Html {
    let tone = match mapping.status() {
        v1::MappingStatus::Failed => Tone::Bad,
        v1::MappingStatus::Disabled => Tone::Warning,
        _ => Tone::Neutral,
    };
    badge(tone, &words(names::status(mapping.status)))
}

/// Looks for a device ID, then for a registration ID. Returns `None` if neither exists or can exist.
async fn find(visit: &Visit, id: &str) -> Result<Option<v1::GetResponse>, Problem> {
    let registration = v1::RegistrationRef { registration_id: id.to_owned(), scope: String::new() };
    for device in [Device::DeviceId(id.to_owned()), Device::Registration(registration)] {
        match visit.rpc.call(v1::GetRequest { device: Some(device), consistency: visit.consistency() }).await
        {
            Err(problem) if matches!(problem.status().as_u16(), 400 | 404) => {}
            response => return response.map(Some),
        }
    }
    Ok(None)
}

pub(super) async fn show(visit: &Visit) -> Result<View, Problem> {
    let query: Query = visit.query()?;
    let Some(v1::GetResponse { mapping: Some(mapping), header, .. }) = find(visit, query.id.trim()).await?
    else {
        return Ok(Box::pin(absent(visit, query.id.trim())).await);
    };
    let id = mapping.device_id.as_str();
    let request = v1::GetDriftSummaryRequest { device_id: id.to_owned() };
    let drifts = if visit.is_cut_off() {
        Vec::new()
    } else {
        visit.rpc.call(request).await.unwrap_or_default().drifts
    };
    let diagnosis = if visit.is_cut_off() {
        widgets::staleness(visit, header.as_ref())
    } else {
        diagnosis(visit, id).await
    };
    let actions = html! { @if visit.can_operate() {
        (action("Compare with Azure", "", &[("do", "compare"), ("id", id)]))
        (action("Assign", "", &[("do", "assign"), ("id", id), ("seen", &mapping.epoch.to_string())]))
    } };
    let (last_change, history) = if timeline::is_shown(visit, mapping.revision) {
        (timeline::unchanged(), timeline::unchanged())
    } else {
        let history = Box::pin(timeline::of_device(visit, id, mapping.revision)).await;
        (history.last_change, history.card)
    };
    let evidence = mapping.evidence.unwrap_or_default();
    let content = html! {
        (heading(Some(("Devices", "devices")), id, status_badge(&mapping), actions))
        (diagnosis)
        @if let Some(active) = &mapping.r#move { (move_notice(active)) }
        div.columns {
            (card("Mapping", html! { dl.facts {
                (fact("Hub", object("hub", &mapping.hub)))
                (fact("Stamp", object("stamp", &mapping.stamp)))
                (fact("Epoch", mapping.epoch))
                (fact("Last changed", last_change))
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

/// Says whether calls can reach a device. This makes no Azure call.
pub(super) async fn diagnosis(visit: &Visit, id: &str) -> Html {
    let Some(diagnosis) = queries::explain(&visit.rpc, id).await else { return html! {} };
    let (tone, title) = match diagnosis.kind.as_str() {
        Diagnosis::CONNECTED => (Tone::Good, "Reachable"),
        Diagnosis::NOT_CHECKED => (Tone::Neutral, "Connection unknown"),
        _ => (Tone::Bad, "Unreachable"),
    };
    let mut next_step = diagnosis.next_step;
    if visit.can_operate() {
        let check = format!("run `berth reconcile device {}`", berth_io::shell::operand(id));
        next_step = next_step.replace(&check, "choose “Compare with Azure” on the device's page");
        for (flag, button) in [("--adopt", "Adopt"), ("--enforce", "Enforce"), ("--dismiss", "Dismiss")] {
            let is_resolution =
                |command: &&str| command.starts_with("berth reconcile resolve") && command.contains(flag);
            if let Some(command) = next_step.split('`').find(is_resolution) {
                next_step = next_step.replace(
                    &format!("run `{command}`"),
                    &format!("choose “{button}” in the device's drift"),
                );
            }
        }
    }
    widgets::messages(tone, title, &[diagnosis.summary, next_step])
}

fn move_notice(active: &v1::Move) -> Html {
    widgets::notice(
        Tone::Busy,
        if active.returning { "Returning" } else { "Moving" },
        html! { p {
            a href=(widgets::migration_link(&active.migration)) { "Migration " (berth_json::migration::number(&active.migration)) }
            " moves this device from " (active.from) " to " (active.to) ". "
            "It is " (names::describe_member_phase(active.phase, active.returning).to_lowercase()) "."
        } },
    )
}

/// The page of an ID that is not in the directory. It may belong to a removed device, or be part of other IDs.
async fn absent(visit: &Visit, id: &str) -> View {
    let problem = Problem::new(http::StatusCode::NOT_FOUND, "DEVICE_UNKNOWN", "");
    let page = |content| View::still("Device not known", content, Some(&problem));
    if timeline::is_shown(visit, 0) {
        return page(html! { (timeline::unchanged()) (timeline::unchanged()) });
    }
    let (parent, search) = (Some(("Devices", "devices")), link("devices", &[("search", id)]));
    let history =
        if DeviceId::parse(id).is_ok() { Some(timeline::of_device(visit, id, 0).await) } else { None };
    let is_removed = history.as_ref().is_some_and(|history| history.ends_with_removal);
    // A refresh must not repeat a search every few seconds.
    if !is_removed && visit.can_view() && visit.shown.is_none() {
        return View::Redirect(search);
    }
    let search = html! { @if visit.can_view() { a.button href=(search) { "Find IDs that contain it" } } };
    let top = html! {
        @if is_removed {
            (heading(parent, id, badge(Tone::Neutral, "Removed"), search))
        } @else {
            (heading(parent, "Device not known", html! {}, search))
            div.card { (empty("No match in the directory", html! {
                p { "Berth looked for " code { (id) } " among the device IDs and among the registration IDs of all scopes." }
                p { "Device IDs are case-sensitive. A search by part of an ID needs the role " code { "viewer" } "." }
            })) }
        }
    };
    page(
        html! { (timeline::versioned(is_removed.then_some(0), top)) @if let Some(history) = history { (history.card) } },
    )
}
