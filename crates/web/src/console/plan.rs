//! Shows a migration plan.

use berth_json::plan::{Conflict, Plan};
use berth_proto::v1::PlanConflictClass as Class;
use maud::{Markup, html};

use super::text::{count, counted, duration};
use super::widgets::{Row, Tone, badge, message, messages, row, stat, table};

pub(super) fn show(plan: &Plan) -> Markup {
    let takes = |millis: u64| duration(millis.div_ceil(1_000));
    html! {
        (messages(Tone::Bad, "Obstacles", &plan.obstacles))
        @if let Some(unreachable) = &plan.unreachable { (messages(Tone::Warning, "Effect on devices", &unreachable.notes)) }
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
        @let (notes, warnings) = plan.notes_and_warnings();
        (messages(Tone::Warning, "Warnings", &warnings))
        (messages(Tone::Neutral, "Notes", &notes))
    }
}

fn conflict_row(conflict: &Conflict) -> Row {
    let problem = match Class::try_from(conflict.class.number()).unwrap_or_default() {
        Class::Unspecified => "Unknown conflict",
        Class::Unknown => "Not in the directory",
        Class::Repeated => "Listed more than once",
        Class::InMigration => "In another migration",
        Class::AtTarget => "Already at the target",
        Class::NoHub => "No source hub",
        Class::NoSeats => "No capacity at the target",
        Class::Disabled => "Disabled, so it will not register",
        Class::NoScope => "No DPS scope, so Berth cannot redirect it",
        Class::ScopeNotServed => "Berth has no access to its DPS scope",
        Class::NoRegistration => "No usable registration ID",
        Class::TargetNotLinked => "The target is not linked to its DPS scope",
        Class::KeepsHub => "Its reprovisioning policy keeps its first hub",
        Class::OfGroup => "Its enrollment group does not use the allocation hook",
        Class::EnrollmentDisabled => "Its enrollment is disabled",
        Class::OtherWebhook => "Its enrollment uses another webhook",
        Class::IotEdge => "IoT Edge modules and deployments do not move",
        Class::IotEdgeChild => "Its parent relationship does not move",
    };
    let examples = Vec::from_iter(conflict.samples.iter().take(3).map(|sample| sample.device_id.as_str()));
    row(&[
        &html! { (problem) small { (examples.join(", ")) } },
        &if conflict.excludes { badge(Tone::Neutral, "Excluded") } else { badge(Tone::Warning, "Included") },
        &html! { @if conflict.found.is_some() { "about " } (count(conflict.devices)) },
    ])
}
