//! The drift list and the last sweep.

use berth_json::azure_advice;
use berth_json::names::{self, Name};
use berth_json::risk::RiskKind;
use berth_proto::v1;
use maud::{Html, html};
use serde::Deserialize;

use super::text::{count, counted, duration, link, seconds_since, words};
use super::widgets::{self, Tone, action, badge, card, empty, fact, heading, object, row, table};
use super::{PAGE_SIZE, View, Visit, resolution};
use crate::problem::Problem;
use crate::queries;

#[derive(Default, Deserialize)]
#[serde(default)]
struct Query {
    class: Option<Name<v1::DriftClass>>,
    page_token: String,
}

pub(super) async fn list(visit: &Visit) -> Result<View, Problem> {
    let Query { class, page_token } = visit.query()?;
    let class = class.map_or(0, Name::number);
    let mut page = visit
        .rpc
        .call(v1::ListDriftRequest { page_size: PAGE_SIZE, page_token, class, ..Default::default() })
        .await?;
    page.drifts.sort_by(|a, b| a.device_id.cmp(&b.device_id));
    let sweep = visit.rpc.call(v1::GetSweepRequest {}).await?.sweep;
    let findings = queries::observations(&visit.rpc, &v1::Migration::default()).await.findings;
    let gaps =
        Vec::from_iter(findings.into_iter().filter(|risk| risk.is(RiskKind::SweepGap)).map(|risk| risk.text));
    let all = visit.overview.drift_total().map_or("All".to_owned(), |total| format!("All {}", count(total)));
    let mut classes = vec![(all, "drift".to_owned(), class == 0)];
    classes.extend(visit.overview.drift.iter().flatten().map(|entry| {
        let name = names::drift(entry.class);
        (
            format!("{} {}", words(name), count(entry.count)),
            link("drift", &[("class", name)]),
            entry.class == class,
        )
    }));
    let actions = html! { @if visit.can_operate() { (action("Start a sweep", "", &[("do", "sweep")])) } };
    let content = html! {
        (heading(None, "Drift", html! { "Devices on which the directory and Azure disagree." }, actions))
        (widgets::messages(Tone::Warning, "Not compared", &gaps))
        @if page.dropped > 0 {
            (widgets::notice(Tone::Warning, "Incomplete", html! { p { "The list overflowed and dropped " (counted(page.dropped, "record")) "." } }))
        }
        section.card {
            (widgets::tabs("Drift classes", classes.iter().map(|(label, href, is_current)| (label.as_str(), href.clone(), *is_current))))
            @if page.drifts.is_empty() {
                (empty("No known drift", html! { p { "Reports and sweeps find drift. A new leader starts with an empty list." } }))
            } @else {
                (table_of(visit, &page.drifts))
                (widgets::next_page(visit, &page.next_page_token))
            }
        }
        (card("Last sweep", sweep.as_ref().map_or_else(no_sweep, sweep_facts)))
    };
    Ok(View::live("Drift", content))
}

pub(super) fn table_of(visit: &Visit, records: &[v1::DriftRecord]) -> Html {
    let columns = ["Device", "Class", "In the directory", "In Azure", "Resolve"];
    let columns = &columns[..columns.len() - usize::from(!visit.can_operate())];
    let rows = records.iter().map(|record| {
        let age = duration(record.since.map_or(0, seconds_since));
        let class =
            html! { (badge(Tone::Warning, &words(names::drift(record.class)))) small { "for " (age) } };
        let buttons = html! { div.actions { @for how in &record.resolutions {
            @let verb = names::resolution(*how).to_lowercase();
            (action(&words(&verb), "small", &[("do", &verb), ("id", &record.device_id), ("seen", &resolution::digest(record).to_string())]))
        } } };
        let in_azure = html! {
            @if record.second_identity { "Also on " }
            (side(record.theirs.as_ref()))
            @if let Some(advice) = azure_advice::for_revoked(record) { small { (advice) } }
        };
        row(&[&object("device", &record.device_id), &class, &side(record.ours.as_ref()), &in_azure, &buttons])
    });
    table("Drift records", columns, rows.collect())
}

pub(super) fn side(side: Option<&v1::DriftSide>) -> Html {
    let (hub, status) = side.map_or(("", None), |side| (side.hub.as_str(), side.status));
    html! { (object("hub", hub)) @if let Some(status) = status { small { (words(names::status(status))) } } }
}

fn no_sweep() -> Html {
    empty(
        "This leader has not run a sweep",
        html! { p { "A sweep compares every device with the listings of DPS and the hubs." } },
    )
}

fn sweep_facts(sweep: &v1::Sweep) -> Html {
    let tone = match sweep.state() {
        v1::SweepState::Completed => Tone::Good,
        v1::SweepState::Running => Tone::Busy,
        _ => Tone::Warning,
    };
    html! { dl.facts {
        (fact("State", badge(tone, &words(names::sweep_state(sweep.state)))))
        (fact("Started", widgets::time(sweep.began)))
        (fact("Ended", widgets::time(sweep.ended)))
        (fact("Devices compared", count(sweep.walked)))
        (fact("Repaired", count(sweep.repaired)))
        (fact("Added from Azure", count(sweep.adopted)))
        (fact("Not verified", count(sweep.unverified)))
        @for problem in &sweep.problems { (fact("Problem", widgets::message(problem))) }
    } }
}
