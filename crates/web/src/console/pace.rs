//! The parts of a migration's page that show whether it is still moving.

use berth_json::migration::wave_members;
use berth_json::next_steps::awaited_command;
use berth_json::progress::Progress;
use berth_json::standstill::{Standstill, quiet_seconds};
use berth_proto::v1;
use maud::{Html, html};
use v1::MigrationPhase as Phase;

use super::text::{self, count};
use super::widgets::{self, card, stat};

/// A shorter run gives no useful rate.
const PACE_SECONDS_MIN: u64 = 5;
/// The width and the height of the chart, in its own coordinates.
const CHART_SIZE: u64 = 1_000;

pub(super) fn last_arrival(observed: &v1::GetObservationsResponse) -> Html {
    let Some(age) = quiet_seconds(observed).map(text::duration) else { return html! {} };
    match observed.last_arrival {
        Some(at) => stat("Last arrival", format!("{age} ago"), widgets::time(Some(at))),
        None => stat("Last arrival", "None", format!("in the {age} that this leader has watched")),
    }
}

/// Shows the average rate since the start, and the time left at that rate.
pub(super) fn time_left(migration: &v1::Migration, standstill: Option<&Standstill>) -> Html {
    if standstill.is_some_and(|standstill| standstill.stalled) || awaited_command(migration).is_some() {
        return html! {};
    }
    let started = migration
        .history
        .iter()
        .find(|change| change.phase() == Phase::Moving)
        .and_then(|change| change.time);
    let seconds = started.map_or(0, text::seconds_since);
    let done = Progress::of(migration).confirmed;
    // No rate predicts when an operator releases a wave.
    let is_automatic = migration.spec.as_ref().is_some_and(|spec| spec.automatic);
    let has_later_waves = !is_automatic && migration.waves.iter().any(|wave| !wave.released);
    let waves = migration.waves.iter().filter(|wave| is_automatic || wave.released);
    let pending: u64 =
        waves.map(|wave| wave_members(wave).0 - wave.members.unwrap_or_default().settled).sum();
    if standstill.is_some() || seconds < PACE_SECONDS_MIN || done == 0 || pending == 0 {
        return stat("Time left", "–", "no estimate");
    }
    let left = text::duration(pending.saturating_mul(seconds) / done);
    let scope = if has_later_waves { "for the released waves, " } else { "" };
    stat("Time left", left, format!("{scope}at {} a minute so far", count(done * 60 / seconds)))
}

/// Draws the leader's samples. The top of the chart stands for all `members`.
pub(super) fn chart(observed: &v1::GetObservationsResponse, members: u64) -> Html {
    let [first, .., last] = observed.arrival_samples.as_slice() else { return html! {} };
    let seconds = |sample: &v1::ArrivalSample| text::seconds_between(first.time, sample.time);
    let scale = |part: u64, whole: u64| part.min(whole).saturating_mul(CHART_SIZE) / whole.max(1);
    let mut line = format!("M0 {}", CHART_SIZE - scale(first.confirmed, members));
    for sample in &observed.arrival_samples {
        let height = scale(sample.confirmed, members);
        line += &format!("H{}V{}", scale(seconds(sample), seconds(last)), CHART_SIZE - height);
    }
    line += &format!("H{CHART_SIZE}");
    let age = text::duration(seconds(last));
    let label = format!(
        "{} arrived in the last {age}",
        text::counted(last.confirmed.saturating_sub(first.confirmed), "member")
    );
    let chart = html! {
        figure.chart {
            div.scale { span { (text::counted(members, "member")) } span { "0" } }
            svg role="img" aria-label=(label) viewBox=(format!("0 0 {CHART_SIZE} {CHART_SIZE}")) preserveAspectRatio="none" {
                path.area d=(format!("{line}V{CHART_SIZE}H0")) {}
                path.line d=(line) {}
            }
            figcaption { span { (age) " ago, when this leader began to watch" } span { "Now" } }
        }
    };
    card("Arrivals", chart)
}
