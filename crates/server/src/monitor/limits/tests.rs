use std::sync::Arc;

use berth_core::migration::{MigrationChange, MigrationHead, Phase};
use berth_core::{MigrationNo, Revision};
use berth_proto::convert::evacuation_from;
use berth_proto::v1;

use super::*;

/// Returns `count` migrations in one phase, each with `population` members.
fn migrations(count: u32, phase: Phase, population: u64) -> Migrations {
    let hub =
        |name: &str| Some(v1::MigrationPlace { place: Some(v1::migration_place::Place::Hub(name.into())) });
    let request = v1::EvacuateRequest {
        reason: "r".into(),
        source: hub("a.x"),
        target: hub("b.x"),
        ..Default::default()
    };
    let spec = Arc::new(evacuation_from(&request).unwrap());
    let mut migrations = Migrations::default();
    for no in (1..=count).map(MigrationNo) {
        let head = MigrationHead { phase, population, ..MigrationHead::planned(no, Revision(1)) };
        migrations.apply(&MigrationChange::Spec(no, Arc::clone(&spec)));
        migrations.apply(&MigrationChange::Head(head));
    }
    migrations
}

fn subjects(limits: &[LimitUsage]) -> Vec<String> {
    limits.iter().filter_map(condition).map(|condition| condition.subject).collect()
}

#[test]
fn migrations_warn_from_80_percent() {
    let near = |count, phase| subjects(&usage(&Topology::default(), &migrations(count, phase, 1), 0, 0));
    assert!(near(204, Phase::Settling).is_empty());
    assert_eq!(near(205, Phase::Settling), ["open_migrations"]);
    assert!(near(3_276, Phase::Completed).is_empty());
    assert_eq!(near(3_277, Phase::Completed), ["stored_migrations"]);
}

#[test]
fn member_lists_are_measured_against_the_devices() {
    let near = |moves, phase, devices| {
        subjects(&usage(&Topology::default(), &migrations(moves, phase, devices), 0, devices))
    };
    assert!(near(1, Phase::Completed, 1_000_000).is_empty());
    assert_eq!(near(2, Phase::Completed, 1_000_000), ["ended_migration_members"]);
    assert!(near(2, Phase::Settling, 1_000_000).is_empty(), "an open migration cannot be forgotten");
    assert!(near(50, Phase::Completed, 100).is_empty(), "small lists cost nothing");
}

#[test]
fn label_sets_warn_from_80_percent() {
    let near = |sets| subjects(&usage(&Topology::default(), &Migrations::default(), sets, 0));
    assert!(near(52_427).is_empty());
    assert_eq!(near(52_428), ["label_sets"]);
}

#[test]
fn numbers_of_deleted_objects_count() {
    let mut topology = Topology::default();
    topology.raise_next_numbers((4_000_000_000, 14_000_000, 53_000));
    let mut migrations = Migrations::default();
    migrations.raise_next_no(MigrationNo(4_000_000_000));
    let near = subjects(&usage(&topology, &migrations, 0, 0));
    assert_eq!(near, ["migration_numbers", "stamp_numbers", "hub_numbers", "scope_numbers"]);
}
