//! Storing registration IDs that were read from DPS.

use std::assert_matches;

use berth_core::migration::Mode;
use berth_core::model::Model;
use berth_core::{
    Assign, Command, DeviceId, EvidenceSource, Learn, MemberEvent, MemberUpdate, MigrationAction,
    MigrationNo, Origin, Precondition, Proposal, Rejection, View,
};
use berth_tests::strategies::{DEVICES, HUBS, REGISTRATIONS, SCOPES, anonymous, histories};
use proptest::prelude::*;
use proptest::sample::select;

use crate::rules::allocation::{after_history, apply_action, import_device, small_model, start_migration};
use crate::rules::support::{CheckedModel, check_state};

fn proposal(pairs: &[(&str, &str)]) -> Proposal {
    let devices = pairs.iter().map(|(device, id)| (device.parse().unwrap(), id.parse().unwrap())).collect();
    anonymous(Command::Learn(Learn { scope: SCOPES[0].parse().unwrap(), devices, overrides: false }))
}

fn learn(model: &mut Model, pairs: &[(&str, &str)]) {
    model.propose(&proposal(pairs), after_history()).unwrap();
    check_state(model);
}

fn id_of(model: &Model, device: &str) -> String {
    let device: DeviceId = device.parse().unwrap();
    model.device(&device).unwrap().registration.resolve(&device).map(|id| id.to_string()).unwrap_or_default()
}

proptest! {
    #[test]
    fn learning_keeps_ids_unique_and_changes_nothing_else(
        history in histories(25),
        pairs in prop::collection::vec(
            (select(&DEVICES[..]), prop_oneof![select(&REGISTRATIONS[..]), Just("d2"), Just("D4")]),
            1..12,
        ),
    ) {
        // `step` checks the invariants.
        let mut checked = CheckedModel::new(64);
        for (proposal, now) in &history {
            checked.step(proposal, *now);
        }
        for batch in pairs.chunks(4) {
            checked.step(&proposal(batch), after_history());
        }
    }
}

#[test]
fn learned_id_displaces_only_a_guess() {
    let mut model = small_model();
    for device in ["a", "b", "c", "d"] {
        import_device(&mut model, device, Some(HUBS[3]), Some(SCOPES[0]), None);
    }
    learn(&mut model, &[("a", "b"), ("b", "a"), ("absent", "c")]);
    learn(&mut model, &[("d", "A")]);
    assert_eq!(["a", "b", "c", "d"].map(|device| id_of(&model, device)), ["b", "a", "", "d"]);
}

#[test]
fn import_drops_a_taken_guess_from_level_2() {
    let mut model = small_model();
    import_device(&mut model, "a", Some(HUBS[3]), Some(SCOPES[0]), Some("b"));
    let import = anonymous(Command::Assign(Assign {
        device: "b".parse().unwrap(),
        hub: Some(HUBS[3].parse().unwrap()),
        status: None,
        labels: None,
        merge_labels: false,
        provenance: None,
        scope: Some(SCOPES[0].parse().unwrap()),
        registration: None,
        precondition: Precondition::None,
        origin: Origin::Imported,
        evidence: EvidenceSource::Import,
    }));
    model.feature_level = 1;
    assert_matches!(model.propose(&import, after_history()), Err(Rejection::RegistrationTaken { .. }));
    model.feature_level = 2;
    model.propose(&import, after_history()).unwrap();
    assert_eq!(["a", "b"].map(|device| id_of(&model, device)), ["b", ""]);
}

#[test]
fn member_gaining_id_keeps_epoch_and_settles_again() {
    let mut model = small_model();
    let device: DeviceId = "pump@1".parse().unwrap();
    let mut scope = berth_core::ScopePatch::new(SCOPES[0].parse().unwrap());
    scope.service_host = Some("dps.example".to_owned());
    let patches = vec![(berth_core::ObjectPrecondition::Any, berth_core::ObjectPatch::Scope(scope))];
    let edit = berth_core::TopologyEdit { patches, ..Default::default() };
    model.propose(&anonymous(Command::Topology(edit)), after_history()).unwrap();
    import_device(&mut model, "pump@1", Some(HUBS[0]), Some(SCOPES[0]), None);
    start_migration(&mut model, Mode::CutOver, "pump@1", HUBS[0], HUBS[1]);
    let before = model.device(&device).unwrap();
    let members = vec![(device.clone(), before.epoch)];
    apply_action(
        &mut model,
        MigrationAction::UpdateMembers(MemberUpdate {
            event: MemberEvent::Settled,
            evidence: EvidenceSource::Operator,
            members,
        }),
    );
    let counts = |model: &Model| {
        let migration = model.migrations.get(MigrationNo(1)).unwrap();
        (migration.head.without_lever, migration.tally().settled())
    };
    assert_eq!(counts(&model), (1, 1));
    learn(&mut model, &[("pump@1", "sn-1")]);
    let after = model.device(&device).unwrap();
    assert_eq!((after.epoch, after.hub, after.member), (before.epoch, before.hub, before.member));
    assert_eq!(counts(&model), (0, 0));
}
