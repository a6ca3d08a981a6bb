//! Renders migrations as JSON and as tables.

use berth_client::v1;
use serde_json::{Value, json};

use super::{next, ramp, traffic};
use crate::failure::Failure;
use crate::present;
use crate::screen::{Column, Screen, cell};

/// Width of a wave's progress bar.
const BAR_CHARS: u64 = 20;

const WAVE_COLUMNS: [Column; 10] = [
    Column("WAVE", "/wave"),
    Column("SIZE", "/size"),
    Column("RELEASED", "/released"),
    Column("AT TARGET", "/bar"),
    Column("STAGED", "/members/staged"),
    Column("INSTRUCTED", "/members/instructed"),
    Column("ARRIVED", "/members/arrived"),
    Column("SETTLED", "/members/settled"),
    Column("FINALIZED", "/let_go"),
    Column("FLIPPED", "/flip_time"),
];

const HISTORY_COLUMNS: [Column; 5] = [
    Column("PHASE", "/phase"),
    Column("REVISION", "/revision"),
    Column("TIME", "/time"),
    Column("ACTOR", "/actor"),
    Column("REASON", "/reason"),
];

/// Returns `17` for `migrations/17`.
pub(super) fn number(name: &str) -> &str {
    name.rsplit('/').next().unwrap_or(name)
}

/// Converts a migration to JSON, including the suggested next commands.
pub(super) fn migration_json(migration: &v1::Migration) -> Value {
    json!({
        "name": migration.name,
        "display_name": migration.display_name,
        "phase": present::migration_phase(migration.phase),
        "paused_in": phase_or_null(migration.paused_in),
        "spec": migration.spec.as_ref().map(spec),
        "population": migration.population,
        "members": migration.members.as_ref().map(members),
        "without_lever": migration.without_lever,
        "outcomes": migration.outcomes.as_ref().map(outcomes),
        "stragglers": migration.outcomes.as_ref().map(stragglers),
        "waves": migration.waves.iter().enumerate().map(|(index, entry)| wave(index, entry)).collect::<Vec<_>>(),
        "chunks": migration.chunks,
        "folded_chunks": migration.folded_chunks,
        "turned_routes": migration.turned_routes.iter().map(switched_route).collect::<Vec<_>>(),
        "returns_at_once": migration.returns_at_once,
        "leaves_stragglers": migration.leaves_stragglers,
        "history": migration.history.iter().map(change).collect::<Vec<_>>(),
        "next_steps": next::steps(migration),
        "revision": migration.revision,
        "traffic": migration.traffic.iter().map(traffic::to_json).collect::<Vec<_>>(),
    })
}

fn phase_or_null(phase: i32) -> Value {
    if phase == 0 { Value::Null } else { present::migration_phase(phase).into() }
}

fn spec(spec: &v1::MigrationSpec) -> Value {
    use v1::migration_spec::Population;
    let selector = match &spec.population {
        Some(Population::Selector(filter)) => selector(filter),
        Some(Population::Listed(_)) | None => Value::Null,
    };
    json!({
        "mode": present::migration_mode(spec.mode),
        "listed": matches!(spec.population, Some(Population::Listed(_))),
        "selector": selector,
        "target": spec.target.as_ref().map(place),
        "waves": spec.waves.iter().map(size).collect::<Vec<_>>(),
        "routes": spec.routes,
        "traffic": spec.traffic.iter().map(traffic::step_json).collect::<Vec<_>>(),
        "cordon_source": spec.cordon_source,
        "overcommit": spec.overcommit,
        "automatic": spec.automatic,
        "ramp": spec.ramp.as_ref().map(ramp::to_json),
    })
}

fn selector(selector: &v1::DeviceSelector) -> Value {
    json!({
        "hub": present::text(&selector.hub),
        "stamp": present::text(&selector.stamp),
        "scope": present::text(&selector.scope),
        "labels": selector.labels,
        "status": if selector.status == 0 { Value::Null } else { present::status(selector.status).into() },
        "percent": if selector.basis_points == 0 { Value::Null } else { percent(selector.basis_points).into() },
        "everything": selector.everything,
    })
}

/// Formats basis points as a percentage.
pub(super) fn percent(basis_points: u32) -> String {
    let decimal = format!("{}.{:02}", basis_points / 100, basis_points % 100);
    format!("{}%", decimal.trim_end_matches('0').trim_end_matches('.'))
}

fn place(place: &v1::MigrationPlace) -> Value {
    match &place.place {
        Some(v1::migration_place::Place::Hub(name)) => json!({ "hub": name }),
        Some(v1::migration_place::Place::Stamp(name)) => json!({ "stamp": name }),
        None => Value::Null,
    }
}

pub(super) fn size(size: &v1::WaveSize) -> String {
    match size.size {
        Some(v1::wave_size::Size::Devices(devices)) => devices.to_string(),
        Some(v1::wave_size::Size::BasisPoints(basis_points)) => percent(basis_points),
        Some(v1::wave_size::Size::Rest(_)) | None => "rest".to_owned(),
    }
}

fn members(counts: &v1::MemberCounts) -> Value {
    json!({
        "staged": counts.staged,
        "instructed": counts.instructed,
        "arrived": counts.arrived,
        "settled": counts.settled,
    })
}

fn outcomes(counts: &v1::MemberOutcomes) -> Value {
    json!({
        "settled": counts.settled,
        "straggler": counts.stragglers,
        "diverted": counts.diverted,
        "changed_elsewhere": counts.changed_elsewhere,
        "removed": counts.removed,
        "cancelled": counts.cancelled,
        "rolled_back": counts.rolled_back,
    })
}

/// Straggler counts by reason.
fn stragglers(counts: &v1::MemberOutcomes) -> Value {
    json!({ "not_told": counts.not_told, "not_come": counts.not_come, "not_agreed": counts.not_agreed })
}

fn wave(index: usize, wave: &v1::MigrationWave) -> Value {
    json!({
        "wave": index,
        "size": wave.size.as_ref().map(size),
        "released": wave.released,
        "members": wave.members.as_ref().map(members),
        "let_go": wave.let_go,
        "let_go_at_target": wave.let_go_at_target,
        "flips": wave.flips,
        "flip_revision": if wave.flip_revision == 0 { Value::Null } else { wave.flip_revision.into() },
        "flip_time": wave.flip_time.as_ref().map(ToString::to_string),
    })
}

fn switched_route(route: &v1::TurnedRoute) -> Value {
    json!({ "key": route.key, "stamp": present::text(&route.stamp) })
}

fn change(change: &v1::MigrationPhaseChange) -> Value {
    json!({
        "phase": present::migration_phase(change.phase),
        "revision": change.revision,
        "time": change.time.as_ref().map(ToString::to_string),
        "actor": change.actor,
        "reason": change.reason,
    })
}

/// Returns true if the members come from a list instead of a selector.
pub(super) fn is_listed(migration: &v1::Migration) -> bool {
    let population = migration.spec.as_ref().and_then(|spec| spec.population.as_ref());
    matches!(population, Some(v1::migration_spec::Population::Listed(_)))
}

/// Returns the number of members in a wave, and the number at the target.
pub(super) fn wave_members(wave: &v1::MigrationWave) -> (u64, u64) {
    let counts = wave.members.unwrap_or_default();
    let arrived = counts.arrived.saturating_add(counts.settled);
    let total =
        arrived.saturating_add(counts.staged).saturating_add(counts.instructed).saturating_add(wave.let_go);
    (total, arrived.saturating_add(wave.let_go_at_target))
}

fn bar((total, done): (u64, u64)) -> String {
    // `u128` prevents overflow.
    let scaled = u128::from(done) * u128::from(BAR_CHARS);
    let full = scaled.checked_div(total.into()).and_then(|full| u64::try_from(full).ok()).unwrap_or(0);
    let full = full.min(BAR_CHARS);
    let chars = |count: u64, symbol: &str| symbol.repeat(usize::try_from(count).unwrap_or(0));
    format!("{}{} {done} of {total}", chars(full, "#"), chars(BAR_CHARS - full, "."))
}

/// Prints a migration's summary, waves, history, waiting reasons and next steps.
pub(super) fn print_status(
    migration: &v1::Migration,
    waiting: &[Value],
    screen: &mut Screen,
) -> Result<(), Failure> {
    let row = migration_json(migration);
    let spec = &row["spec"];
    let mut mode = vec![spec["mode"].as_str().unwrap_or_default()];
    for flag in ["cordon_source", "overcommit", "automatic"] {
        if spec[flag] == true {
            mode.push(flag);
        }
    }
    let source =
        if is_listed(migration) { "listed devices".into() } else { without_nulls(&spec["selector"]) };
    let without_zeros = |counts: &Value| match counts.as_object() {
        Some(counts) => counts.iter().filter(|(_, count)| **count != 0).map(pair).collect(),
        None => serde_json::Map::new(),
    };
    let counts = migration.outcomes.unwrap_or_default();
    let stragglers = json!({
        "not_instructed": counts.not_told,
        "not_arrived": counts.not_come,
        "not_settled": counts.not_agreed,
    });
    for (label, value) in [
        ("migration", row["name"].clone()),
        ("name", row["display_name"].clone()),
        ("phase", row["phase"].clone()),
        ("paused in", row["paused_in"].clone()),
        ("mode", mode.join(", ").into()),
        ("from", source),
        ("to", spec["target"].clone()),
        ("ramp", without_nulls(&spec["ramp"])),
        ("routes", spec["routes"].clone()),
        ("old routes", row["turned_routes"].clone()),
        ("total members", row["population"].clone()),
        ("no lever", row["without_lever"].as_u64().filter(|members| *members > 0).into()),
        ("member phases", without_zeros(&row["members"]).into()),
        ("outcomes", without_zeros(&row["outcomes"]).into()),
        ("stragglers", without_zeros(&stragglers).into()),
        ("revision", row["revision"].clone()),
    ] {
        let value = cell(Some(&value));
        if !value.is_empty() {
            screen.print_text(&format!("{label:13}  {value}"))?;
        }
    }
    for endpoint in &migration.traffic {
        screen.print_text(&format!("{:13}  {}", "traffic", traffic::line(endpoint)))?;
    }
    let waves: Vec<Value> = migration
        .waves
        .iter()
        .enumerate()
        .map(|(index, entry)| {
            let (at_target, mut row) = (wave_members(entry), wave(index, entry));
            row["bar"] = bar(at_target).into();
            row
        })
        .collect();
    screen.print_text("")?;
    screen.print_list(&WAVE_COLUMNS, &waves)?;
    screen.print_text("")?;
    let history: Vec<Value> = migration.history.iter().map(change).collect();
    screen.print_list(&HISTORY_COLUMNS, &history)?;
    if !waiting.is_empty() {
        screen.print_text("")?;
        screen.print_list(&super::waiting::COLUMNS, waiting)?;
    }
    if let Some(hint) = next::straggler_hint(migration) {
        screen.print_text(&hint)?;
    }
    next::print(migration, screen)
}

fn pair((key, value): (&String, &Value)) -> (String, Value) {
    (key.clone(), value.clone())
}

fn without_nulls(value: &Value) -> Value {
    let is_set = |value: &Value| match value {
        Value::Null | Value::Bool(false) => false,
        Value::Object(fields) => !fields.is_empty(),
        _ => true,
    };
    match value.as_object() {
        Some(fields) => fields.iter().filter(|(_, value)| is_set(value)).map(pair).collect(),
        None => value.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bar_is_full_only_when_all_members_arrived() {
        let wave = |staged, settled, let_go, let_go_at_target| v1::MigrationWave {
            members: Some(v1::MemberCounts { staged, settled, ..Default::default() }),
            let_go,
            let_go_at_target,
            ..Default::default()
        };
        let render = |wave| bar(wave_members(&wave));
        assert_eq!(render(wave(0, 0, 0, 0)), ".................... 0 of 0");
        assert_eq!(render(wave(3, 1, 0, 0)), "#####............... 1 of 4");
        assert_eq!(render(wave(1, 999, 0, 0)), "###################. 999 of 1000", "the bar rounds down");
        assert_eq!(render(wave(0, 0, u64::MAX, u64::MAX)).find('.'), None);
        assert_eq!(
            wave_members(&wave(0, 0, 9, 2)),
            (9, 2),
            "members finalized elsewhere are not at the target"
        );
    }

    #[test]
    fn percentages_round_trip() {
        for (basis_points, text) in
            [(1, "0.01%"), (25, "0.25%"), (150, "1.5%"), (500, "5%"), (10_000, "100%")]
        {
            assert_eq!(percent(basis_points), text);
            assert_eq!(crate::parse::percent(text), Ok(basis_points));
        }
    }
}
