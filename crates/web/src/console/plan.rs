//! Shows a migration plan.

use berth_json::plan::{Conflict, Plan};
use berth_json::risk::texts;
use berth_proto::v1::RiskSeverity;
use maud::{Html, html};

use super::text::{count, counted, duration};
use super::widgets::{Row, Tone, badge, commands, message, messages, row, stat, table};

pub(super) fn show(plan: &Plan) -> Html {
    let takes = |millis: u64| duration(millis.div_ceil(1_000));
    let advice = |severity| texts(plan.advice.iter().filter(|advice| advice.has_severity(severity)));
    html! {
        (messages(Tone::Bad, "Obstacles", &plan.obstacles))
        (messages(Tone::Warning, "Effect on devices", &texts(&plan.risks)))
        (commands(&plan.risks))
        dl.stats {
            (stat("Members", count(plan.members), format!("of {}", counted(plan.population, "matching device"))))
            (stat("Duration", takes(plan.takes_ms), format!("in {}", counted(plan.waves.len() as u64, "wave"))))
            @for cost in &plan.costs {
                (stat("Cost", &cost.per_month, format!("{} per month", cost.currency.as_deref().unwrap_or_default())))
            }
        }
        @if !plan.conflicts.is_empty() {
            h3 { "Conflicts" }
            (table("Conflicts", &["Problem", "Effect", "#Devices"], plan.conflicts.iter().map(conflict_row).collect()))
        }
        @if !plan.waves.is_empty() {
            h3 { "Waves" }
            (table("Planned waves", &["Wave", "#Devices", "#Duration"], plan.waves.iter().map(|wave| {
                row(&[&format!("Wave {}", wave.wave), &count(wave.devices), &takes(wave.takes_ms)])
            }).collect()))
        }
        @if !plan.seats.is_empty() {
            h3 { "Capacity at the target" }
            (table("Needed capacity", &["Hub or stamp", "#Needed", "#Free"], plan.seats.iter().map(|seats| {
                row(&[&seats.name, &count(seats.needed), &seats.free.map_or("Unlimited".to_owned(), count)])
            }).collect()))
        }
        @if let Some(limit) = plan.limits.first() {
            h3 { "Tightest limit" @if let Some(place) = limit.hub.as_ref().or(limit.scope.as_ref()) { ": " (place) } }
            ul { @for line in &limit.arithmetic { li { (message(line)) } } }
        }
        (messages(Tone::Warning, "Warnings", &advice(RiskSeverity::Advice)))
        (messages(Tone::Neutral, "Notes", &advice(RiskSeverity::Note)))
    }
}

fn conflict_row(conflict: &Conflict) -> Row {
    let examples = Vec::from_iter(conflict.samples.iter().take(3).map(|sample| sample.device_id.as_str()));
    row(&[
        &html! { (message(conflict.problem())) small { (examples.join(", ")) } },
        &if conflict.excludes { badge(Tone::Neutral, "Excluded") } else { badge(Tone::Warning, "Included") },
        &html! { @if conflict.found.is_some() { "about " } (count(conflict.devices)) },
    ])
}
