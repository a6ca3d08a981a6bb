//! The rules that apply only to evacuations.

use std::assert_matches;

use berth_core::migration::{
    AbortRule, MIGRATIONS_MAX, MemberOutcome, MigrationSpec, Mode, NextStep, OPEN_MIGRATIONS_MAX, Phase,
    Ramp, Target,
};
use berth_core::{
    Command, HubPatch, MemberEvent, MigrationAction, MigrationNo, ObjectPatch, ObjectPrecondition,
    PlaceState, Rejection, TopologyEdit, View,
};
use berth_tests::strategies::{HUBS, anonymous};

use crate::rules::moves::lifecycle::{FORCE_START, LifecycleBed, device, evacuation, hub, spec, stage};
use crate::rules::moves::plans::{self, check_against_staging, model_after};

#[test]
fn hub_can_be_evacuated_within_its_stamp() {
    let model = model_after(&[]);
    let alpha = Target::Stamp("alpha".parse().unwrap());
    let plan = check_against_staging(&model, &plans::evacuation(HUBS[0], alpha), &[]).unwrap();
    assert!(plan.members > 0, "source devices must not count as at the target: {plan:?}");
    assert_eq!(plan.pairs[0].target, HUBS[2].parse().unwrap(), "the other hub of the stamp");
}

#[test]
fn evacuation_ignores_the_limits_on_migrations_from_level_7() {
    let open = spec(Mode::CutOver, Ramp::default());
    // The evacuation of an empty hub ends at once.
    for (filler, max) in [(open.clone(), OPEN_MIGRATIONS_MAX), (evacuation(3, 2), MIGRATIONS_MAX)] {
        let mut bed = LifecycleBed::new();
        bed.assign("d2", 0, None);
        bed.assign("d6.", 2, None);
        let model = &mut bed.checked.model;
        let mut create = |level, spec: &MigrationSpec| {
            model.feature_level = level;
            model.propose(&anonymous(Command::CreateMigration(Box::new(spec.clone()))), bed.now)
        };
        for _ in 0..max {
            create(6, &filler).unwrap();
        }
        assert_matches!(create(6, &evacuation(0, 2)), Err(Rejection::TooManyMigrations { .. }));
        assert_matches!(create(7, &open), Err(Rejection::TooManyMigrations { .. }));
        create(7, &evacuation(0, 2)).unwrap();
    }
}

#[test]
fn evacuation_takes_over_members() {
    let rule = AbortRule { failed_parts: Some(0), late: None, rolls_back: true };
    let mut bed = LifecycleBed::new();
    let handover = MigrationSpec {
        overcommits: false,
        ..spec(Mode::Handover, Ramp { abort: Some(rule), ..Ramp::default() })
    };
    bed.stage_with_spec(handover, &[("d1", 0), ("d2", 0), ("d3", 0)], None);
    bed.act(FORCE_START).unwrap();
    bed.record(MemberEvent::Instructed, &["d1", "d2"]);
    bed.record(MemberEvent::Arrived, &["d1"]);
    let target = bed.checked.model.topology.hub_named(&hub(2)).unwrap().no;
    let seats = bed.checked.model.hub_seats(target);

    bed.propose(Command::CreateMigration(Box::new(evacuation(0, 2)))).unwrap();
    // Leave no capacity except the existing reservations.
    let patch = HubPatch { capacity_hard: Some(Some(seats.taken())), ..HubPatch::new(hub(2)) };
    let patches = vec![(ObjectPrecondition::Any, ObjectPatch::Hub(patch))];
    bed.propose(Command::Topology(TopologyEdit { patches, ..Default::default() })).unwrap();
    bed.act_on_second(stage((0, 2), &["d2", "d3"])).unwrap();
    assert_eq!(bed.checked.model.hub_seats(target), seats, "the reservations must be reused");
    let first = bed.migration();
    assert_eq!((first.tally().total(), first.head.outcomes.count(MemberOutcome::ChangedElsewhere)), (1, 2));
    assert!(!matches!(bed.next(), NextStep::Abort(..)), "a takeover must not trigger the abort rule");
    let member = bed.checked.model.device(&device("d2")).and_then(|row| row.member).unwrap();
    assert!(member.migration == MigrationNo(2) && member.is_instructed, "the member must stay instructed");

    // Only a newer evacuation can take the member.
    let migrations = &bed.checked.model.migrations;
    assert!(
        !migrations.can_take_over(&member, MigrationNo(1))
            && !migrations.can_take_over(&member, MigrationNo(2))
    );
}

#[test]
fn ended_evacuation_does_not_block_later_migration() {
    let mut bed = LifecycleBed::new();
    bed.assign("d2", 0, None);
    bed.assign("d6.", 2, None);
    bed.propose(Command::CreateMigration(Box::new(evacuation(3, 2)))).unwrap();
    assert_eq!(bed.migration().head.phase, Phase::Completed, "the source is empty");
    bed.set_state(3, PlaceState::Active);
    let back = MigrationSpec { target: Target::Hub(hub(3)), ..spec(Mode::Handover, Ramp::default()) };
    bed.propose(Command::CreateMigration(Box::new(back))).unwrap();
    bed.assign("d1", 0, None);
    bed.act_on_second(stage((0, 3), &["d1"])).unwrap();
    bed.act_on_second(MigrationAction::Seal).unwrap();
    bed.set_state(3, PlaceState::Cordoned);
    bed.act_on_second(FORCE_START).expect("a cordon does not block reserved capacity");
    let model = &bed.checked.model;
    let second = model.migrations.get(MigrationNo(2)).unwrap();
    assert!(model.migrations.vacated_destination(&model.topology, second).is_none());
}
