//! Renders migrations as tables.

use berth_client::v1;
use berth_core::counted;
use berth_json::format::nonzero;
use berth_json::migration::{Migration, PhaseChange, Spec, Wave, phase_start};
use berth_json::names::words;
use berth_json::next_steps::suggested;
use berth_json::progress::{Progress, describe_retired};
use berth_json::risk::Risk;
use berth_json::standstill::{Standstill, describe_last_arrival};
use berth_json::waiting::{Waiting, main_reasons};
use serde_json::{Value, json};

use super::{next, traffic};
use crate::failure::Failure;
use crate::observations;
use crate::screen::Screen;
use crate::table::{Cell, Column, cell};

pub(super) use berth_json::format::percent;
pub(super) use berth_json::migration::{is_listed, number, wave_size as size};

const LABEL_WIDTH: usize = 13;
/// Width of a wave's progress bar.
const BAR_CHARS: u64 = 20;

const WAVE_COLUMNS: [Column<Wave>; 11] = [
    Column::new("WAVE", |wave| cell(&wave.wave)),
    Column::new("SIZE", |wave| cell(&wave.size)),
    Column::new("RELEASED", |wave| cell(&wave.released)),
    Column::new("CONFIRMED BY AZURE", |wave| Some(bar(wave.progress))),
    Column::new("LOOKUPS SWITCHED", |wave| cell(&wave.progress.switched)),
    Column::new("STAGED", |wave| cell(&wave.members.as_ref()?.staged)),
    Column::new("INSTRUCTED", |wave| cell(&wave.members.as_ref()?.instructed)),
    Column::new("UNCONFIRMED", |wave| cell(&wave.members.as_ref()?.arrived)),
    Column::new("SETTLED", |wave| cell(&wave.members.as_ref()?.settled)),
    Column::new("FINALIZED", |wave| cell(&wave.let_go)),
    Column::new("FLIPPED", |wave| cell(&wave.flip_time)),
];

const HISTORY_COLUMNS: [Column<PhaseChange>; 5] = [
    Column::new("PHASE", |change| cell(&change.phase)),
    Column::new("REVISION", |change| cell(&change.revision)),
    Column::new("TIME", |change| cell(&change.time)),
    Column::new("ACTOR", |change| cell(&change.actor)),
    Column::new("REASON", |change| cell(&change.reason)),
];

fn bar(Progress { members: total, confirmed: done, .. }: Progress) -> String {
    // `u128` prevents overflow.
    let scaled = u128::from(done) * u128::from(BAR_CHARS);
    let full = scaled.checked_div(total.into()).and_then(|full| u64::try_from(full).ok()).unwrap_or(0);
    let full = full.min(BAR_CHARS);
    let chars = |count: u64, symbol: &str| symbol.repeat(usize::try_from(count).unwrap_or(0));
    format!("{}{} {done} of {total}", chars(full, "#"), chars(BAR_CHARS - full, "."))
}

/// Prints a migration's summary and next steps. `verbose` adds its settings, waves, history and waiting reasons.
pub(super) fn print_status(
    migration: &v1::Migration,
    waiting: &[Waiting],
    observed: &v1::GetObservationsResponse,
    quota: Option<&v1::AwaitedQuota>,
    verbose: bool,
    screen: &mut Screen,
) -> Result<(), Failure> {
    let document = Migration::new(migration);
    let mut fields = if verbose { summary(&document) } else { brief(&document, phase_start(migration)) };
    let operator = next::awaited_command(migration)
        .map(|command| screen.stderr().with_flags(&format!("an operator to run `{command}`")));
    let blocker = observed.blocker.as_ref().map(Risk::new);
    let blocked_by = blocker.as_ref().map(|blocker| screen.stderr().with_flags(&blocker.text));
    fields.insert(0, ("blocked", blocked_by));
    fields.push(("retired", describe_retired(migration, observed)));
    fields.push(("connected", describe_canaries(observed)));
    fields.push(("last arrival", describe_last_arrival(migration, observed)));
    // The next steps are the choices of a migration that waits for one command.
    let standstill = if operator.is_none() { Standstill::of(migration, observed) } else { None };
    if blocker.is_some() {
        fields.push(("waiting for", operator));
    } else {
        let reasons = operator.map_or_else(|| main_reasons(waiting), |operator| vec![operator]);
        fields.extend(reasons.into_iter().map(|reason| ("waiting for", Some(reason))));
        fields.push(("quota", quota.map(|quota| format!("waits for {}", quota.text))));
    }
    let endpoints = Vec::from_iter(migration.traffic.iter().map(traffic::line));
    let lines = endpoints.chunks(if verbose { 1 } else { usize::MAX });
    fields.extend(lines.map(|line| ("traffic", Some(line.join("; ")))));
    screen.print_fields(LABEL_WIDTH, &fields)?;
    if verbose {
        // The waves show the way to the target.
        if document.rollback.is_none() {
            screen.print_section(&WAVE_COLUMNS, &document.waves)?;
        }
        screen.print_section(&HISTORY_COLUMNS, &document.history)?;
        screen.print_section(&super::waiting::COLUMNS, waiting)?;
    }
    observations::print_findings(observed, screen)?;
    screen.close_with(blocker.as_slice());
    document.caveats.iter().try_for_each(|caveat| screen.print_text(&format!("Warning: {caveat}")))?;
    let advice = standstill.map_or_else(|| Vec::from_iter(next::straggler_hint(migration)), standstill_lines);
    advice.iter().try_for_each(|line| screen.print_text(line))?;
    next::print_steps(suggested(migration), migration, screen)
}

pub(super) fn standstill_lines(Standstill { stalled, text, choices }: Standstill) -> Vec<String> {
    let heading = format!("{}: {text}", if stalled { "Stalled" } else { "Waiting" });
    std::iter::once(heading).chain(choices.iter().map(|choice| format!("  - {choice}"))).collect()
}

fn brief(migration: &Migration, start: Option<&v1::MigrationPhaseChange>) -> Vec<(&'static str, Cell)> {
    let spec = migration.spec.as_ref();
    let target =
        spec.and_then(|spec| Some(format!("{} to {}", words(spec.mode), spec.target.as_ref()?.name())));
    let name = [cell(&migration.name), cell(&migration.display_name), target];
    let (waves, released) = (migration.waves.len(), migration.waves.iter().filter(|w| w.released).count());
    let progress =
        [Some(devices(migration)), (waves > 1).then(|| format!("{released} of {waves} waves released"))];
    // An abort rule or an operator has stopped the move.
    let is_stopped = matches!(migration.phase.as_str(), "PAUSED" | "ROLLING_BACK" | "CANCELLED");
    let start = if is_stopped { start } else { None };
    // A restore adds its advice to a migration that is already paused.
    let note = start.and_then(|start| migration.history.last().filter(|last| last.reason != start.reason));
    vec![
        ("migration", cell(&Vec::from_iter(name.iter().flatten()))),
        ("phase", cell(&migration.phase)),
        ("reason", start.and_then(|change| cell(&change.reason))),
        ("last note", note.and_then(|change| cell(&change.reason))),
        ("devices", cell(&Vec::from_iter(progress.iter().flatten()))),
    ]
}

pub(super) fn describe_canaries(observed: &v1::GetObservationsResponse) -> Cell {
    let arrived = nonzero(observed.canaries_arrived.into())?;
    Some(format!("{} of {} at the target", observed.canaries_connected, counted(arrived, "sampled device")))
}

fn devices(migration: &Migration) -> String {
    let Progress { members, confirmed, .. } = migration.progress;
    match migration.rollback {
        Some(returns) => returns.to_string(),
        None => format!("{confirmed} of {members} confirmed by Azure at the target"),
    }
}

fn summary(migration: &Migration) -> Vec<(&'static str, Cell)> {
    let spec = migration.spec.as_ref();
    let source =
        |spec: &Spec| if spec.listed { cell("listed devices") } else { settings(json!(spec.selector)) };
    let stragglers = migration.stragglers.as_ref().map(|count| {
        json!({ "not_instructed": count.not_told, "not_arrived": count.not_come, "not_settled": count.not_agreed })
    });
    let phases = migration.members.as_ref().map(|count| {
        json!({ "staged": count.staged, "instructed": count.instructed, "unconfirmed": count.arrived, "settled": count.settled })
    });
    let Progress { members, switched, .. } = migration.progress;
    vec![
        ("migration", cell(&migration.name)),
        ("name", cell(&migration.display_name)),
        ("phase", cell(&migration.phase)),
        ("paused in", cell(&migration.paused_in)),
        ("mode", spec.and_then(mode)),
        ("from", spec.and_then(source)),
        ("to", spec.and_then(|spec| cell(&spec.target))),
        ("ramp", spec.and_then(|spec| settings(json!(spec.ramp)))),
        ("disconnect", migration.disconnect_seconds.map(|seconds| format!("{seconds} s"))),
        ("routes", spec.and_then(|spec| cell(&spec.routes))),
        ("old routes", cell(&migration.turned_routes)),
        ("total members", cell(&migration.population)),
        ("lookups", Some(format!("{switched} of {members} switched to the target"))),
        ("devices", Some(devices(migration))),
        ("unreachable", cell(&nonzero(migration.unreachable))),
        ("no lever", cell(&nonzero(migration.without_lever))),
        ("member phases", phases.and_then(counts)),
        ("outcomes", counts(json!(migration.outcomes))),
        ("stragglers", stragglers.and_then(counts)),
        ("revision", cell(&migration.revision)),
    ]
}

fn mode(spec: &Spec) -> Cell {
    let mode = words(spec.mode);
    let parts = [
        Some(mode.as_str()),
        spec.cordon_source.then_some("cordon source"),
        spec.overcommit.then_some("overcommit"),
        spec.automatic.then_some("automatic"),
        spec.source_lost.then_some("source lost"),
    ];
    cell(&Vec::from_iter(parts.into_iter().flatten()))
}

/// Formats the fields of an object that are set.
fn settings(mut object: Value) -> Cell {
    let unset = [Value::Null, json!(false), json!({})];
    object.as_object_mut()?.retain(|_, value| !unset.contains(value));
    cell(&object)
}

/// Formats the fields of an object that are not zero.
fn counts(mut object: Value) -> Cell {
    object.as_object_mut()?.retain(|_, count| *count != 0);
    cell(&object)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reason_of_a_pause_outlasts_later_notes() {
        use v1::MigrationPhase::{Moving, Paused};
        let history =
            [(Paused, "lunch"), (Moving, ""), (Paused, "endpoint refused"), (Paused, "a lost twin")].map(
                |(phase, reason)| v1::MigrationPhaseChange {
                    phase: phase.into(),
                    reason: reason.to_owned(),
                    ..Default::default()
                },
            );
        let migration = v1::Migration { phase: Paused.into(), history: history.into(), ..Default::default() };
        let text = crate::screen::tests::printed(crate::screen::Format::Table, |screen| {
            print_status(&migration, &[], &Default::default(), None, false, screen).unwrap();
        });
        assert!(text.contains("reason         endpoint refused"), "{text}");
    }

    #[test]
    fn bar_is_full_only_when_azure_has_confirmed_all_members() {
        let render =
            |members, confirmed| bar(Progress { members, switched: members, confirmed, without_dps: 0 });
        assert_eq!(render(0, 0), ".................... 0 of 0");
        assert_eq!(render(4, 1), "#####............... 1 of 4");
        assert_eq!(render(1_000, 999), "###################. 999 of 1000", "the bar rounds down");
        assert_eq!(render(u64::MAX, u64::MAX).find('.'), None);
    }
}
