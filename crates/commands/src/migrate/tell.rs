//! Migrations as JSON values and tables.

use berth_client::v1;
use serde_json::{Value, json};

use super::{next, ramp, traffic};
use crate::failure::Failure;
use crate::present;
use crate::screen::{Column, Screen, cell};

/// Characters of a bar that stands for a wave.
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
    Column("LET GO", "/let_go"),
    Column("FLIPPED", "/flip_time"),
];

const HISTORY_COLUMNS: [Column; 5] = [
    Column("PHASE", "/phase"),
    Column("REVISION", "/revision"),
    Column("TIME", "/time"),
    Column("BY", "/actor"),
    Column("REASON", "/reason"),
];

/// The number in the resource name of a migration, as people write it.
pub(super) fn number(name: &str) -> &str {
    name.rsplit('/').next().unwrap_or(name)
}

/// A migration with the command lines that may come next.
pub(super) fn migration(told: &v1::Migration) -> Value {
    json!({
        "name": told.name,
        "display_name": told.display_name,
        "phase": present::migration_phase(told.phase),
        "paused_in": phase_or_null(told.paused_in),
        "spec": told.spec.as_ref().map(spec),
        "population": told.population,
        "members": told.members.as_ref().map(members),
        "without_lever": told.without_lever,
        "outcomes": told.outcomes.as_ref().map(outcomes),
        "stragglers": told.outcomes.as_ref().map(stragglers),
        "waves": told.waves.iter().enumerate().map(|(at, told)| wave(at, told)).collect::<Vec<_>>(),
        "chunks": told.chunks,
        "folded_chunks": told.folded_chunks,
        "turned_routes": told.turned_routes.iter().map(turned).collect::<Vec<_>>(),
        "returns_at_once": told.returns_at_once,
        "leaves_stragglers": told.leaves_stragglers,
        "history": told.history.iter().map(change).collect::<Vec<_>>(),
        "next_steps": next::steps(told),
        "revision": told.revision,
        "traffic": told.traffic.iter().map(traffic::told).collect::<Vec<_>>(),
    })
}

fn phase_or_null(phase: i32) -> Value {
    if phase == 0 { Value::Null } else { present::migration_phase(phase).into() }
}

fn spec(told: &v1::MigrationSpec) -> Value {
    use v1::migration_spec::Population;
    let selector = match &told.population {
        Some(Population::Selector(told)) => selector(told),
        Some(Population::Listed(_)) | None => Value::Null,
    };
    json!({
        "mode": present::migration_mode(told.mode),
        "listed": matches!(told.population, Some(Population::Listed(_))),
        "selector": selector,
        "target": told.target.as_ref().map(place),
        "waves": told.waves.iter().map(size).collect::<Vec<_>>(),
        "routes": told.routes,
        "traffic": told.traffic.iter().map(traffic::step_told).collect::<Vec<_>>(),
        "cordon_source": told.cordon_source,
        "overcommit": told.overcommit,
        "automatic": told.automatic,
        "ramp": told.ramp.as_ref().map(ramp::told),
    })
}

fn selector(told: &v1::DeviceSelector) -> Value {
    json!({
        "hub": present::text(&told.hub),
        "stamp": present::text(&told.stamp),
        "scope": present::text(&told.scope),
        "labels": told.labels,
        "status": if told.status == 0 { Value::Null } else { present::status(told.status).into() },
        "percent": if told.basis_points == 0 { Value::Null } else { percent(told.basis_points).into() },
        "everything": told.everything,
    })
}

/// Hundredths of a percent, as people write them.
pub(super) fn percent(parts: u32) -> String {
    let told = format!("{}.{:02}", parts / 100, parts % 100);
    format!("{}%", told.trim_end_matches('0').trim_end_matches('.'))
}

fn place(told: &v1::MigrationPlace) -> Value {
    match &told.place {
        Some(v1::migration_place::Place::Hub(name)) => json!({ "hub": name }),
        Some(v1::migration_place::Place::Stamp(name)) => json!({ "stamp": name }),
        None => Value::Null,
    }
}

pub(super) fn size(told: &v1::WaveSize) -> String {
    match told.size {
        Some(v1::wave_size::Size::Devices(devices)) => devices.to_string(),
        Some(v1::wave_size::Size::BasisPoints(parts)) => percent(parts),
        Some(v1::wave_size::Size::Rest(_)) | None => "rest".to_owned(),
    }
}

fn members(told: &v1::MemberCounts) -> Value {
    json!({
        "staged": told.staged,
        "instructed": told.instructed,
        "arrived": told.arrived,
        "settled": told.settled,
    })
}

fn outcomes(told: &v1::MemberOutcomes) -> Value {
    json!({
        "settled": told.settled,
        "straggler": told.stragglers,
        "diverted": told.diverted,
        "changed_elsewhere": told.changed_elsewhere,
        "removed": told.removed,
        "cancelled": told.cancelled,
        "rolled_back": told.rolled_back,
    })
}

/// Why stragglers are some.
fn stragglers(told: &v1::MemberOutcomes) -> Value {
    json!({ "not_told": told.not_told, "not_come": told.not_come, "not_agreed": told.not_agreed })
}

fn wave(at: usize, told: &v1::MigrationWave) -> Value {
    json!({
        "wave": at,
        "size": told.size.as_ref().map(size),
        "released": told.released,
        "members": told.members.as_ref().map(members),
        "let_go": told.let_go,
        "let_go_at_target": told.let_go_at_target,
        "flips": told.flips,
        "flip_revision": if told.flip_revision == 0 { Value::Null } else { told.flip_revision.into() },
        "flip_time": told.flip_time.as_ref().map(ToString::to_string),
    })
}

fn turned(told: &v1::TurnedRoute) -> Value {
    json!({ "key": told.key, "stamp": present::text(&told.stamp) })
}

fn change(told: &v1::MigrationPhaseChange) -> Value {
    json!({
        "phase": present::migration_phase(told.phase),
        "revision": told.revision,
        "time": told.time.as_ref().map(ToString::to_string),
        "actor": told.actor,
        "reason": told.reason,
    })
}

/// Whether its members are named while it is being staged.
pub(super) fn is_listed(told: &v1::Migration) -> bool {
    let population = told.spec.as_ref().and_then(|spec| spec.population.as_ref());
    matches!(population, Some(v1::migration_spec::Population::Listed(_)))
}

/// Members of a wave, and how many of them are at the target.
pub(super) fn wave_members(told: &v1::MigrationWave) -> (u64, u64) {
    let counts = told.members.unwrap_or_default();
    let there = counts.arrived.saturating_add(counts.settled);
    let all =
        there.saturating_add(counts.staged).saturating_add(counts.instructed).saturating_add(told.let_go);
    (all, there.saturating_add(told.let_go_at_target))
}

/// A bar of characters, and the figures beside it.
fn bar((all, done): (u64, u64)) -> String {
    // Wider than the counts, so that none of them is too large to be drawn.
    let parts = u128::from(done) * u128::from(BAR_CHARS);
    let full = parts.checked_div(all.into()).and_then(|full| u64::try_from(full).ok()).unwrap_or(0);
    let full = full.min(BAR_CHARS);
    let chars = |count: u64, of: &str| of.repeat(usize::try_from(count).unwrap_or(0));
    format!("{}{} {done} of {all}", chars(full, "#"), chars(BAR_CHARS - full, "."))
}

/// Draws a migration for people: what it is, its waves, its history and what may come next.
pub(super) fn draw(told: &v1::Migration, waiting: &[Value], screen: &mut Screen) -> Result<(), Failure> {
    let row = migration(told);
    let spec = &row["spec"];
    let mut asked = vec![spec["mode"].as_str().unwrap_or_default()];
    for flag in ["cordon_source", "overcommit", "automatic"] {
        if spec[flag] == true {
            asked.push(flag);
        }
    }
    let source = if is_listed(told) { "listed devices".into() } else { without_nulls(&spec["selector"]) };
    let without_zeros = |counts: &Value| match counts.as_object() {
        Some(counts) => counts.iter().filter(|(_, count)| **count != 0).map(pair).collect(),
        None => serde_json::Map::new(),
    };
    for (word, value) in [
        ("migration", row["name"].clone()),
        ("called", row["display_name"].clone()),
        ("phase", row["phase"].clone()),
        ("paused in", row["paused_in"].clone()),
        ("mode", asked.join(", ").into()),
        ("from", source),
        ("to", spec["target"].clone()),
        ("ramp", without_nulls(&spec["ramp"])),
        ("routes", spec["routes"].clone()),
        ("routes turned", row["turned_routes"].clone()),
        ("members ever", row["population"].clone()),
        ("without lever", row["without_lever"].as_u64().filter(|members| *members > 0).into()),
        ("members now", without_zeros(&row["members"]).into()),
        ("outcomes", without_zeros(&row["outcomes"]).into()),
        ("stragglers", without_zeros(&row["stragglers"]).into()),
        ("revision", row["revision"].clone()),
    ] {
        let value = cell(Some(&value));
        if !value.is_empty() {
            screen.say(&format!("{word:13}  {value}"))?;
        }
    }
    for told in &told.traffic {
        screen.say(&format!("{:13}  {}", "traffic", traffic::line(told)))?;
    }
    let waves: Vec<Value> = told
        .waves
        .iter()
        .enumerate()
        .map(|(at, of)| {
            let (at_target, mut row) = (wave_members(of), wave(at, of));
            row["bar"] = bar(at_target).into();
            row
        })
        .collect();
    screen.say("")?;
    screen.list(&WAVE_COLUMNS, &waves)?;
    screen.say("")?;
    let history: Vec<Value> = told.history.iter().map(change).collect();
    screen.list(&HISTORY_COLUMNS, &history)?;
    if !waiting.is_empty() {
        screen.say("")?;
        screen.list(&super::waiting::COLUMNS, waiting)?;
    }
    if let Some(way) = next::giving_up(told) {
        screen.say(&way)?;
    }
    next::say(told, screen)
}

fn pair((key, value): (&String, &Value)) -> (String, Value) {
    (key.clone(), value.clone())
}

fn without_nulls(value: &Value) -> Value {
    let is_said = |value: &Value| match value {
        Value::Null | Value::Bool(false) => false,
        Value::Object(fields) => !fields.is_empty(),
        _ => true,
    };
    match value.as_object() {
        Some(fields) => fields.iter().filter(|(_, value)| is_said(value)).map(pair).collect(),
        None => value.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bars_are_full_when_all_are_there_and_never_fuller() {
        let wave = |staged, settled, let_go, let_go_at_target| v1::MigrationWave {
            members: Some(v1::MemberCounts { staged, settled, ..Default::default() }),
            let_go,
            let_go_at_target,
            ..Default::default()
        };
        let drawn = |wave| bar(wave_members(&wave));
        assert_eq!(drawn(wave(0, 0, 0, 0)), ".................... 0 of 0");
        assert_eq!(drawn(wave(3, 1, 0, 0)), "#####............... 1 of 4");
        assert_eq!(drawn(wave(1, 999, 0, 0)), "###################. 999 of 1000", "not full before it is");
        assert_eq!(drawn(wave(0, 0, u64::MAX, u64::MAX)).find('.'), None);
        assert_eq!(wave_members(&wave(0, 0, 9, 2)), (9, 2), "who was let go elsewhere is not at the target");
    }

    #[test]
    fn shares_are_told_as_they_are_written() {
        for (parts, told) in [(1, "0.01%"), (25, "0.25%"), (150, "1.5%"), (500, "5%"), (10_000, "100%")] {
            assert_eq!(percent(parts), told);
            assert_eq!(crate::parse::percent(told), Ok(parts));
        }
    }
}
