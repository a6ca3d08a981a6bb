//! Edge cases of assignments: label sets, registration IDs, case variants of device IDs and closed hubs.

use std::assert_matches;

use berth_core::model::Model;
use berth_core::{
    Assign, CASE_VARIANTS_MAX, Command, EvidenceSource, HubPatch, LabelSetNo, Labels, ObjectPatch,
    ObjectPrecondition, Origin, Outcome, PlaceState, Precondition, Rejection, Remove, TopologyEdit, View,
};
use berth_tests::strategies::{HUBS, SCOPES, START_TIME, anonymous, small_world};

fn new_model() -> Model {
    let mut model = Model::default();
    model.propose(&anonymous(Command::Topology(small_world())), START_TIME).unwrap();
    model
}

fn device(id: &str) -> Assign {
    Assign {
        device: id.parse().unwrap(),
        hub: Some(HUBS[3].parse().unwrap()),
        status: None,
        labels: None,
        merge_labels: false,
        provenance: None,
        scope: None,
        registration: None,
        precondition: Precondition::None,
        origin: Origin::Placed,
        evidence: EvidenceSource::Operator,
    }
}

pub fn labelled(id: &str, value: &str) -> Assign {
    Assign { labels: Some(Labels::parse([("ring", value)]).unwrap()), ..device(id) }
}

fn registered(id: &str, registration: &str) -> Assign {
    let scope = Some(SCOPES[0].parse().unwrap());
    Assign { scope, registration: Some(registration.parse().unwrap()), ..device(id) }
}

fn batch(model: &mut Model, batch: Vec<Assign>) -> Result<Outcome, Rejection> {
    model.propose(&anonymous(Command::BatchAssign(batch)), START_TIME)
}

fn find_device(model: &Model, registration: &str) -> Option<String> {
    let scope = model.topology.scope_named(&SCOPES[0].parse().unwrap()).unwrap().no;
    model.registration(scope, &registration.parse().unwrap()).map(|device| device.to_string())
}

#[test]
fn label_numbers_are_reused_lowest_first() {
    let mut model = new_model();
    batch(&mut model, vec![labelled("d1", "a"), labelled("d2", "b"), labelled("d3", "c")]).unwrap();
    assert_eq!(model.label_sets.len(), 3);
    let remove = Remove { device: "d2".parse().unwrap(), precondition: Precondition::None };
    let freed = model.device(&remove.device).unwrap().labels;
    model.propose(&anonymous(Command::Remove(remove)), START_TIME).unwrap();
    assert_eq!(model.label_set(freed), None, "a set without devices is dropped");
    batch(&mut model, vec![labelled("d4", "d")]).unwrap();
    assert_eq!(model.device(&"d4".parse().unwrap()).unwrap().labels, freed);
}

#[test]
fn label_set_survives_transfer_within_batch() {
    let mut model = new_model();
    batch(&mut model, vec![labelled("d1", "a")]).unwrap();
    let sets = model.label_sets.clone();
    batch(&mut model, vec![labelled("d1", "b"), labelled("d2", "a")]).unwrap();
    let is_unchanged = sets.iter().all(|(no, labels)| model.label_sets.get(no) == Some(labels));
    assert!(is_unchanged, "the set moved from one device to the other");
}

#[test]
fn full_label_table_names_key_with_most_values() {
    let mut model = new_model();
    for no in 1..=u16::MAX {
        model.label_sets.insert(LabelSetNo(no), Labels::parse([("serial", no.to_string())]).unwrap());
    }
    let result = batch(&mut model, vec![labelled("d1", "a")]);
    let Err(Rejection::Batch { items }) = result else { panic!("{result:?}") };
    assert_eq!(
        items[0].rejection,
        Rejection::LabelSetsFull { key: "serial".to_owned(), values: u16::MAX.into() }
    );
    let known = Labels::parse([("serial", "17")]).unwrap();
    batch(&mut model, vec![Assign { labels: Some(known), ..device("d1") }])
        .expect("an existing set is still accepted");
}

#[test]
fn registration_lookup_ignores_case() {
    let mut model = new_model();
    batch(&mut model, vec![registered("Pump-1", "Serial-9"), registered("Pump-2", "PUMP-2")]).unwrap();
    assert_eq!(find_device(&model, "SERIAL-9").as_deref(), Some("Pump-1"));
    assert_eq!(find_device(&model, "pump-2").as_deref(), Some("Pump-2"));
    assert_eq!(find_device(&model, "Pump-1"), None, "an explicit registration ID replaces the implied one");
    assert_eq!(model.registrations.len(), 1, "an ID equal to the device ID needs no row");
}

#[test]
fn case_variants_cannot_share_implied_registration() {
    let mut model = new_model();
    let implied = |id: &str| Assign { scope: Some(SCOPES[0].parse().unwrap()), ..device(id) };
    let result = batch(&mut model, vec![implied("pump"), implied("Pump")]);
    let Err(Rejection::Batch { items }) = result else { panic!("{result:?}") };
    assert_matches!(&items[0].rejection, Rejection::RegistrationTaken { holder, .. } if holder == "pump");
    batch(&mut model, vec![implied("pump"), registered("Pump", "other")]).unwrap();
}

#[test]
fn registration_id_can_change_case() {
    let mut model = new_model();
    batch(&mut model, vec![registered("d1", "abc")]).unwrap();
    batch(&mut model, vec![registered("d1", "ABC")]).unwrap();
    assert_eq!(find_device(&model, "abc").as_deref(), Some("d1"));
    assert_eq!(model.registrations.len(), 1);
}

#[test]
fn removing_device_frees_registration_id() {
    let mut model = new_model();
    batch(&mut model, vec![registered("d1", "abc")]).unwrap();
    let remove = Remove { device: "d1".parse().unwrap(), precondition: Precondition::None };
    model.propose(&anonymous(Command::Remove(remove)), START_TIME).unwrap();
    assert_eq!(find_device(&model, "abc"), None);
    batch(&mut model, vec![registered("d2", "ABC")]).unwrap();
}

fn case_variant(index: u32) -> String {
    (0..24).map(|bit| if index >> bit & 1 == 1 { 'A' } else { 'a' }).collect()
}

#[test]
fn case_variants_are_limited_across_commands() {
    let mut model = new_model();
    let variants = |from: u32, to: u32| (from..to).map(|i| device(&case_variant(i))).collect::<Vec<_>>();
    let max = u32::try_from(CASE_VARIANTS_MAX).unwrap();
    let result = batch(&mut model, variants(0, max + 1));
    let Err(Rejection::Batch { items }) = result else { panic!("{result:?}") };
    assert_eq!((items.len(), items[0].index), (1, max));
    batch(&mut model, variants(0, 20)).unwrap();
    assert!(
        batch(&mut model, variants(20, max + 1)).is_err(),
        "20 existing and 13 new variants exceed the limit"
    );
    batch(&mut model, variants(10, max)).expect("existing variants are not counted twice");
    let one = Command::Assign(device(&case_variant(max)));
    assert_matches!(model.propose(&anonymous(one), START_TIME), Err(Rejection::TooManyTwins { .. }));
}

#[test]
fn distinct_ids_are_not_case_variants() {
    let mut model = new_model();
    batch(&mut model, (0..60).map(|i| device(&format!("device-{i:04}"))).collect()).unwrap();
}

#[test]
fn merged_labels_keep_existing_ones() {
    let numbered = |count| Labels::parse((0..count).map(|n| (format!("k{n}"), ""))).unwrap();
    for (count, ring) in [(0, Some("a")), (7, Some("a")), (8, None)] {
        let mut model = new_model();
        batch(&mut model, vec![Assign { labels: Some(numbered(count)), ..device("d") }]).unwrap();
        batch(&mut model, vec![Assign { merge_labels: true, ..labelled("d", "a") }]).unwrap();
        let labels = model.label_set(model.device(&"d".parse().unwrap()).unwrap().labels).unwrap();
        assert!(labels.contains_all(&numbered(count)));
        assert_eq!(labels.get("ring"), ring);
    }
}

#[test]
fn observed_hub_is_recorded_despite_state_and_limit_from_level_7() {
    let close = |state, hard| {
        let mut patch = HubPatch::new(HUBS[3].parse().unwrap());
        (patch.state, patch.capacity_hard) = (Some(state), Some(hard));
        let patches = vec![(ObjectPrecondition::Any, ObjectPatch::Hub(patch))];
        anonymous(Command::Topology(TopologyEdit { patches, deletes: Vec::new(), prune: false }))
    };
    for edit in [close(PlaceState::Cordoned, None), close(PlaceState::Active, Some(0))] {
        for (level, evidence, is_accepted) in [
            (7, EvidenceSource::Dps, true),
            (6, EvidenceSource::Dps, false),
            (7, EvidenceSource::Hook, false),
        ] {
            let mut model = new_model();
            model.feature_level = level;
            model.propose(&edit, START_TIME).unwrap();
            let result =
                model.propose(&anonymous(Command::Assign(Assign { evidence, ..device("d") })), START_TIME);
            assert_eq!(result.is_ok(), is_accepted, "level {level}, {evidence:?}: {result:?}");
        }
    }
}
