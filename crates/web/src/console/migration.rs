//! The page of one migration.

use berth_json::migration::{Place, format_traffic_step, is_cut_over, number, phase_start, selector};
use berth_json::next_steps::{awaited_command, pending_members};
use berth_json::progress::{Progress, Returns, caveats, describe_retired};
use berth_json::risk::{Risk, texts};
use berth_json::standstill::Standstill;
use berth_json::waiting::main_reasons;
use berth_json::{format, names, parse};
use berth_proto::kinds::ConditionKind;
use berth_proto::v1;
use maud::{Html, html};
use serde::Deserialize;
use v1::MigrationPhase as Phase;

use super::text::{self, count, link, percent, words};
use super::widgets::{self, Tone, card, fact, heading, object, phase_badge, row, stat, table};
use super::{View, Visit, migration_action, pace};
use crate::problem::Problem;
use crate::queries;

#[derive(Default, Deserialize)]
#[serde(default)]
struct Query {
    id: String,
}

/// Reads the migration that the query string names.
pub(super) async fn read(visit: &Visit) -> Result<v1::Migration, Problem> {
    let name =
        parse::migration(&visit.query::<Query>()?.id).map_err(|problem| Problem::invalid("id", problem))?;
    berth_ops::read::migration(&visit.rpc, &name).await
}

pub(super) fn title(migration: &v1::Migration) -> String {
    match migration.display_name.as_str() {
        "" => format!("Migration {}", number(&migration.name)),
        name => format!("#{} {name}", number(&migration.name)),
    }
}

/// Shows the members that Azure has confirmed.
pub(super) fn bar(migration: &v1::Migration, progress: Progress) -> Html {
    let tone = match migration.phase() {
        Phase::Paused | Phase::RollingBack => Tone::Warning,
        _ if Progress::of(migration).is_all_confirmed() => Tone::Good,
        _ => Tone::Busy,
    };
    widgets::bar(tone, progress.confirmed, 0, progress.members)
}

pub(super) fn route(migration: &v1::Migration) -> Html {
    let spec = migration.spec.as_ref();
    let source = match spec.and_then(selector) {
        None => html! { "Listed devices" },
        Some(selector) if !selector.hub.is_empty() => object("hub", &selector.hub),
        Some(selector) if !selector.stamp.is_empty() => object("stamp", &selector.stamp),
        Some(_) => html! { "Any hub" },
    };
    let target = match spec.and_then(|spec| Place::from_message(spec.target.as_ref()?)) {
        Some(Place::Hub(name)) => object("hub", &name),
        Some(Place::Stamp(name)) => object("stamp", &name),
        None => widgets::none(),
    };
    html! { span.route { span { (source) } " " span { "→\u{a0}" (target) } } }
}

pub(super) async fn show(visit: &Visit) -> Result<View, Problem> {
    let migration = read(visit).await?;
    let (progress, id) = (Progress::of(&migration), number(&migration.name));
    let outcomes = migration.outcomes.unwrap_or_default();
    let observed = queries::observations(&visit.rpc, &migration).await;
    let waiting = queries::waiting(&visit.rpc, &migration, None).await;
    let blocker = observed.blocker.as_ref().map(Risk::new);
    let findings = Vec::from_iter(observed.findings.iter().map(Risk::new));
    let standstill = Standstill::of(&migration, &observed);
    let returns = Returns::of(&migration);
    let pending = pending_members(&migration);
    let conditions = visit.overview.status.conditions.iter().filter(|_| pending > 0 && blocker.is_none());
    let dps_outages =
        Vec::from_iter(conditions.filter(|condition| condition.kind == ConditionKind::DpsDown).cloned());
    let details = html! { (phase_badge(&migration)) (route(&migration)) };
    let actions = html! { @if visit.can_operate() {
        (migration_action::lost_source_button(visit, &migration).unwrap_or_default())
        (migration_action::buttons(&migration, blocker.as_ref()))
    } };
    let member_list =
        |tab: &str, label: &str| html! { a href=(link("members", &[("id", id), ("show", tab)])) { (label) } };
    let with_buttons = |texts: Vec<String>| {
        format::each(&texts, |text| migration_action::name_buttons(visit, &migration, text))
    };
    let banner = |tone, title, messages| widgets::messages(tone, title, &with_buttons(messages));
    let standstill_banner = standstill.clone().map(|Standstill { stalled, text, mut choices }| {
        let is_awaited = awaited_command(&migration).is_some();
        let (tone, title) = if stalled { (Tone::Warning, "Stalled") } else { (Tone::Neutral, "Waiting") };
        // The banner of a blocker has the cause.
        let mut lines = if stalled && blocker.is_none() { main_reasons(&waiting) } else { Vec::new() };
        lines.push(text);
        if is_awaited && visit.can_operate() {
            // These choices would only list the buttons.
            choices.clear();
        } else if !is_awaited && !stalled {
            // The last choice releases the next wave.
            choices.reverse();
        }
        lines.extend(choices.drain(..choices.len().min(1)));
        widgets::advice(tone, title, &with_buttons(lines), &with_buttons(choices))
    });
    let content = html! {
        (heading(Some(("Migrations", "migrations")), title(&migration), details, actions))
        (banner(Tone::Bad, "Blocked", texts(&blocker)))
        (widgets::commands(blocker.as_slice()))
        (widgets::conditions(&dps_outages, dps_outages.len()))
        (standstill_banner.unwrap_or_default())
        (banner(Tone::Warning, "Warning", texts(&findings)))
        (widgets::commands(&findings))
        @if let (Phase::Paused, Some(pause)) = (migration.phase(), phase_start(&migration)) {
            (widgets::notice(Tone::Warning, "Paused", html! { p { "By " (pause.actor) @if !pause.reason.is_empty() { ": " (pause.reason) } } }))
        }
        (banner(Tone::Warning, "Not confirmed", caveats(&migration)))
        dl.stats {
            @if let Some(returns) = returns {
                (stat("Returned", format!("{}%", percent(returns.returned, returns.members)), returns.to_string()))
            } @else {
                (stat("Confirmed by Azure", format!("{}%", percent(progress.confirmed, progress.members)), member_list("Settled", &format!("{} of {}", count(progress.confirmed), text::counted(progress.members, "member")))))
            }
            @if observed.canaries_arrived > 0 {
                (stat("Connected", observed.canaries_connected, format!("of {}", text::counted(observed.canaries_arrived.into(), "sampled device"))))
            }
            @if let Some(state) = describe_retired(&migration, &observed) { (stat("Retired", count(observed.retired), state)) }
            @if migration.unreachable > 0 { (stat("Unreachable", count(migration.unreachable), member_list("Pending", "until Azure shows them"))) }
            @if progress.switched != progress.confirmed {
                (stat("Lookups switched", count(progress.switched), member_list("All", "to the target")))
            }
            @if outcomes.stragglers > 0 {
                (stat("Stragglers", count(outcomes.stragglers), member_list("Stragglers", "left behind")))
            } @else if pending > 0 && pending != migration.unreachable {
                (stat("Pending", count(pending), member_list("Pending", "see why")))
            }
            (pace::last_arrival(&observed))
            @if matches!(migration.phase(), Phase::Moving | Phase::Settling) && blocker.is_none() { (pace::time_left(&migration, standstill.as_ref())) }
        }
        (pace::chart(&observed, returns.map_or(progress.members, |returns| returns.members)))
        @if migration.waves.len() > 1 { (card("Waves", waves(&migration))) }
        div.columns {
            (card("History", history(&migration)))
            @if let Some(spec) = &migration.spec { (card("Settings", settings(&migration, spec))) }
        }
    };
    Ok(View::live(title(&migration), content))
}

fn waves(migration: &v1::Migration) -> Html {
    let columns = ["Wave", "State", "Confirmed by Azure", "#Staged", "#Instructed", "#Unconfirmed"];
    let rows = migration.waves.iter().enumerate().map(|(index, wave)| {
        let (progress, members) = (Progress::of_wave(migration, wave), wave.members.unwrap_or_default());
        let (tone, state) =
            if wave.released { (Tone::Busy, "Released") } else { (Tone::Neutral, "Not released") };
        // Returns are counted for the whole migration, so a wave's are known only once all are back.
        let (bar, done, place) = match wave.released && migration.not_returned == Some(0) {
            true => (widgets::bar(Tone::Good, 1, 0, 1), progress.members, " returned"),
            false => (bar(migration, progress), progress.confirmed, " moved"),
        };
        row(&[
            &format!("Wave {index}"),
            &widgets::badge(tone, state),
            &html! { div.meter { (bar) (count(done)) " of " (count(progress.members)) (place) } },
            &count(members.staged),
            &count(members.instructed),
            &count(members.arrived),
        ])
    });
    table("Wave progress", &columns, rows.collect())
}

fn history(migration: &v1::Migration) -> Html {
    html! { ol.history { @for change in migration.history.iter().rev() {
        li {
            strong { (words(names::migration_phase(change.phase))) } " by " (change.actor)
            @if !change.reason.is_empty() { p { (change.reason) } }
            small { (widgets::time(change.time)) }
        }
    } } }
}

fn settings(migration: &v1::Migration, spec: &v1::MigrationSpec) -> Html {
    let ramp = spec.ramp.clone().unwrap_or_default();
    html! { dl.facts {
        (fact("Mode", if is_cut_over(migration) { "Cut-over" } else { "Handover" }))
        (fact("Control", if spec.automatic { "Automatic" } else { "Manual" }))
        @if let Some(selector) = selector(spec) {
            @if !selector.labels.is_empty() { (fact("Labels", widgets::labels(&selector.labels))) }
            @if !selector.scope.is_empty() { (fact("DPS scope", &selector.scope)) }
            @if selector.basis_points > 0 { (fact("Sample", format::percent(selector.basis_points))) }
        }
        @if ramp.devices_per_minute > 0 { (fact("Rate limit", format!("{} a minute", count(ramp.devices_per_minute.into())))) }
        @if !ramp.nudge_method.is_empty() { (fact("Nudge method", &ramp.nudge_method)) }
        @if !ramp.nudge_property.is_empty() { (fact("Nudge property", &ramp.nudge_property)) }
        @if migration.disconnect_seconds > 0 { (fact("Disconnect", text::duration(migration.disconnect_seconds.into()))) }
        @if spec.source_lost { (fact("Source lost", "Devices register as new, and get their twins when the source answers")) }
        @if spec.cordon_source { (fact("Source", "Cordoned by this migration")) }
        @if migration.without_lever > 0 { (fact("Without DPS control", text::counted(migration.without_lever, "member"))) }
        @for key in &spec.routes { (fact("Route", key)) }
        @for traffic in &migration.traffic {
            (fact("Traffic Manager", html! {
                (traffic.step.as_ref().map(format_traffic_step).unwrap_or_default())
                small { (words(names::traffic_stage(traffic.stage))) " " (traffic.trouble) }
            }))
        }
    } }
}
