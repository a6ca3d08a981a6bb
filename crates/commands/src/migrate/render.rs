//! Renders migrations as tables.

use berth_client::v1;
pub(super) use berth_json::format::percent;
use berth_json::migration::{Migration, PhaseChange, Wave};
pub(super) use berth_json::migration::{is_listed, number, wave_members, wave_size as size};
use berth_json::waiting::Waiting;
use serde_json::{Value, json};

use super::{next, traffic};
use crate::failure::Failure;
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

pub(super) fn migration_json(migration: &v1::Migration) -> Value {
    json!(Migration::new(migration))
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
    waiting: &[Waiting],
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
            let (at_target, mut row) = (wave_members(entry), json!(Wave::new(index, entry)));
            row["bar"] = bar(at_target).into();
            row
        })
        .collect();
    screen.print_text("")?;
    screen.print_list(&WAVE_COLUMNS, &waves)?;
    screen.print_text("")?;
    let history: Vec<Value> =
        migration.history.iter().map(|change| json!(PhaseChange::new(change))).collect();
    screen.print_list(&HISTORY_COLUMNS, &history)?;
    if !waiting.is_empty() {
        screen.print_text("")?;
        screen.print_list(
            &super::waiting::COLUMNS,
            &Vec::from_iter(waiting.iter().map(|reason| json!(reason))),
        )?;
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
}
