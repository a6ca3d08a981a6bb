//! Topology edits: atomicity, diffs, partial patches and protection of objects in use.

use std::assert_matches;

use berth_core::model::Model;
use berth_core::{
    Assign, Command, DiffAction, EvidenceSource, HubPatch, Labels, ObjectKind, ObjectPatch,
    ObjectPrecondition, ObjectRef, Origin, Outcome, PlaceState, Precondition, Rejection, Remove, RoutePatch,
    StampPatch, TopologyEdit,
};
use berth_tests::strategies::{HUBS, ROUTES, SCOPES, STAMPS, START_TIME, anonymous, histories, small_world};
use proptest::prelude::*;

fn new_model() -> Model {
    let mut model = Model::default();
    edit(&mut model, small_world()).unwrap();
    model
}

fn edit(model: &mut Model, edit: TopologyEdit) -> Result<Outcome, Rejection> {
    model.propose(&anonymous(Command::Topology(edit)), START_TIME)
}

fn patches(patches: impl IntoIterator<Item = ObjectPatch>) -> TopologyEdit {
    let patches = patches.into_iter().map(|patch| (ObjectPrecondition::Any, patch)).collect();
    TopologyEdit { patches, deletes: Vec::new(), prune: false }
}

fn deletes(objects: impl IntoIterator<Item = ObjectRef>) -> TopologyEdit {
    let deletes = objects.into_iter().map(|object| (ObjectPrecondition::Any, object)).collect();
    TopologyEdit { patches: Vec::new(), deletes, prune: false }
}

fn hub(name: &str, change: impl FnOnce(&mut HubPatch)) -> ObjectPatch {
    let mut patch = HubPatch::new(name.parse().unwrap());
    change(&mut patch);
    ObjectPatch::Hub(patch)
}

fn stamp(name: &str, change: impl FnOnce(&mut StampPatch)) -> ObjectPatch {
    let mut patch = StampPatch::new(name.parse().unwrap());
    change(&mut patch);
    ObjectPatch::Stamp(patch)
}

fn assign(model: &mut Model, device: &str, hub: &str) -> Result<Outcome, Rejection> {
    let assign = Assign {
        device: device.parse().unwrap(),
        hub: Some(hub.parse().unwrap()),
        status: None,
        labels: None,
        merge_labels: false,
        provenance: None,
        scope: None,
        registration: None,
        precondition: Precondition::None,
        origin: Origin::Placed,
        evidence: EvidenceSource::Operator,
    };
    model.propose(&anonymous(Command::Assign(assign)), START_TIME)
}

fn diff(outcome: Result<Outcome, Rejection>) -> Vec<(ObjectKind, String, DiffAction)> {
    let Ok(Outcome::TopologyEdited { diff, .. }) = outcome else { panic!("{outcome:?}") };
    diff.into_iter().map(|entry| (entry.kind, entry.name, entry.action)).collect()
}

#[test]
fn repeated_edit_changes_nothing() {
    let mut model = new_model();
    let before = model.topology.clone();
    assert_eq!(diff(edit(&mut model, small_world())), []);
    assert_eq!(model.topology, before);
}

#[test]
fn patch_without_state_keeps_cordon() {
    let mut model = new_model();
    edit(&mut model, patches([hub(HUBS[0], |h| h.state = Some(PlaceState::Cordoned))])).unwrap();
    edit(&mut model, small_world()).unwrap();
    assert_eq!(model.topology.hub_named(&HUBS[0].parse().unwrap()).unwrap().state, PlaceState::Cordoned);
    assert_matches!(assign(&mut model, "d1", HUBS[0]), Err(Rejection::Closed { .. }));
}

#[test]
fn diff_lists_old_and_new_values() {
    let mut model = new_model();
    let change = patches([stamp(STAMPS[1], |s| {
        s.labels = Some(Labels::parse([("region", "west")]).unwrap());
        s.capacity_hard = Some(Some(7));
    })]);
    let Ok(Outcome::TopologyEdited { diff, .. }) = edit(&mut model, change) else { panic!("refused") };
    let fields: Vec<_> = diff[0].fields.iter().map(|f| (&*f.field, &*f.before, &*f.after)).collect();
    assert_eq!(fields, [("labels", "", "region=west"), ("capacity.hard", "", "7")]);
}

#[test]
fn prune_deletes_only_unlisted_objects() {
    let mut model = new_model();
    let mut keep = small_world();
    keep.patches.retain(|(_, patch)| !matches!(patch, ObjectPatch::Route(_) | ObjectPatch::Scope(_)));
    keep.prune = true;
    let deleted = diff(edit(&mut model, keep));
    assert_eq!(deleted.len(), 3, "two scopes and a route: {deleted:?}");
    assert!(deleted.iter().all(|(_, _, action)| *action == DiffAction::Deleted));
    assert_eq!(model.topology.hubs().count(), 4);
}

#[test]
fn hub_with_devices_cannot_be_deleted() {
    let mut model = new_model();
    assign(&mut model, "d1", HUBS[1]).unwrap();
    assign(&mut model, "d2", HUBS[1]).unwrap();
    let before = model.clone();
    let result = edit(&mut model, deletes([ObjectRef::Hub(HUBS[1].parse().unwrap())]));
    let Err(Rejection::InUse { devices: 2, hubs: 0, scopes: 0, .. }) = result else { panic!("{result:?}") };
    // A prune that includes the hub is rejected entirely.
    let pruned = edit(&mut model, TopologyEdit { prune: true, ..TopologyEdit::default() });
    assert_matches!(pruned, Err(Rejection::InUse { .. }));
    assert_eq!(model, before);
}

#[test]
fn stamp_is_deleted_only_with_its_dependents() {
    let mut model = new_model();
    let result = edit(&mut model, deletes([ObjectRef::Stamp(STAMPS[0].parse().unwrap())]));
    let Err(Rejection::InUse { hubs: 2, routes: 1, .. }) = result else { panic!("{result:?}") };
    // A hub that scopes link cannot be deleted either.
    let result = edit(&mut model, deletes([ObjectRef::Hub(HUBS[0].parse().unwrap())]));
    let Err(Rejection::InUse { scopes: 2, .. }) = result else { panic!("{result:?}") };
    // One edit can delete all of them, in any order.
    let all = deletes([
        ObjectRef::Stamp(STAMPS[0].parse().unwrap()),
        ObjectRef::Hub(HUBS[0].parse().unwrap()),
        ObjectRef::Scope(SCOPES[0].parse().unwrap()),
        ObjectRef::Hub(HUBS[2].parse().unwrap()),
        ObjectRef::Route(ROUTES[0].parse().unwrap()),
        ObjectRef::Scope(SCOPES[1].parse().unwrap()),
    ]);
    assert_eq!(diff(edit(&mut model, all)).len(), 6);
}

#[test]
fn diff_distinguishes_labels_with_separators() {
    let mut model = new_model();
    let with = |pairs: &[(&str, &str)]| {
        let labels = Labels::parse(pairs.iter().copied()).unwrap();
        patches([stamp(STAMPS[0], |s| s.labels = Some(labels))])
    };
    edit(&mut model, with(&[("a", "1"), ("b", "2")])).unwrap();
    assert_eq!(diff(edit(&mut model, with(&[("a", "1,b=2")]))).len(), 1);
    let stored = model.topology.stamp_named(&STAMPS[0].parse().unwrap()).unwrap();
    assert_eq!(stored.labels.get("a"), Some("1,b=2"));
}

#[test]
fn hub_numbers_are_not_reused() {
    let mut model = new_model();
    let name: berth_core::HubName = HUBS[3].parse().unwrap();
    let before = model.topology.hub_named(&name).unwrap().no;
    edit(&mut model, deletes([ObjectRef::Hub(name.clone())])).unwrap();
    edit(&mut model, patches([hub(HUBS[3], |h| h.stamp = Some(STAMPS[0].parse().unwrap()))])).unwrap();
    let after = model.topology.hub_named(&name).unwrap().no;
    assert!(after > before, "{after} after {before}");
}

#[test]
fn edit_is_atomic() {
    let mut model = new_model();
    let before = model.clone();
    let bad = patches([
        stamp("gamma", |_| {}),
        hub("h9.example.net", |h| h.stamp = Some("gamma".parse().unwrap())),
        ObjectPatch::Route(RoutePatch {
            key: "new".parse().unwrap(),
            stamp: Some("nowhere".parse().unwrap()),
        }),
    ]);
    assert_matches!(edit(&mut model, bad), Err(Rejection::Unknown { kind: ObjectKind::Stamp, .. }));
    assert_eq!(model, before);
}

#[test]
fn wrong_etag_is_rejected() {
    let mut model = new_model();
    let stale = TopologyEdit {
        patches: vec![(ObjectPrecondition::At(berth_core::Revision(7)), hub(HUBS[0], |h| h.units = Some(2)))],
        ..TopologyEdit::default()
    };
    assert_matches!(edit(&mut model, stale), Err(Rejection::EtagMismatch { .. }));
}

#[test]
fn lowering_capacity_below_use_is_accepted_and_reported() {
    let mut model = new_model();
    for device in ["d1", "d2", "d3"] {
        assign(&mut model, device, HUBS[3]).unwrap();
    }
    let lower = patches([hub(HUBS[3], |h| h.capacity_hard = Some(Some(2)))]);
    let Ok(Outcome::TopologyEdited { over_capacity: over, .. }) = edit(&mut model, lower) else {
        panic!("refused")
    };
    assert_eq!((over[0].used, over[0].limit), (3, 2));
    let Err(Rejection::Full { asked: 1, used: 3, hard: 2, .. }) = assign(&mut model, "d4", HUBS[3]) else {
        panic!("expected the hub to be full")
    };
    // Existing devices can still be updated and removed.
    assign(&mut model, "d1", HUBS[3]).unwrap();
    let remove = Command::Remove(Remove { device: "d1".parse().unwrap(), precondition: Precondition::None });
    model.propose(&anonymous(remove), START_TIME).unwrap();
}

#[test]
fn exceeding_soft_limit_is_accepted_and_reported() {
    let mut model = new_model();
    assign(&mut model, "d1", HUBS[0]).unwrap();
    assign(&mut model, "d2", HUBS[0]).unwrap();
    let Ok(Outcome::Assigned { over_soft, .. }) = assign(&mut model, "d3", HUBS[0]) else {
        panic!("refused")
    };
    assert_eq!((over_soft[0].kind, over_soft[0].used, over_soft[0].limit), (ObjectKind::Hub, 3, 2));
}

#[test]
fn edit_naming_object_twice_is_rejected() {
    let mut model = new_model();
    let before = model.clone();
    let twice = patches([hub(HUBS[0], |h| h.units = Some(1)), hub(HUBS[0], |h| h.units = Some(2))]);
    assert_matches!(edit(&mut model, twice), Err(Rejection::Invalid { .. }));
    let mut both = patches([hub(HUBS[3], |h| h.units = Some(1))]);
    both.deletes.push((ObjectPrecondition::Any, ObjectRef::Hub(HUBS[3].parse().unwrap())));
    assert_matches!(edit(&mut model, both), Err(Rejection::Invalid { .. }));
    assert_eq!(model, before);
}

proptest! {
    #[test]
    fn accepted_edit_is_idempotent(history in histories(30), request in berth_tests::strategies::edit()) {
        let mut checked = crate::rules::support::CheckedModel::new(4);
        for (proposal, now) in &history {
            checked.step(proposal, *now);
        }
        let request = TopologyEdit { deletes: Vec::new(), prune: false, ..request };
        let any = |(_, patch): &(ObjectPrecondition, ObjectPatch)| (ObjectPrecondition::Any, patch.clone());
        let again = TopologyEdit { patches: request.patches.iter().map(any).collect(), ..request.clone() };
        if edit(&mut checked.model, request).is_ok() {
            let before = checked.model.topology.clone();
            prop_assert_eq!(diff(edit(&mut checked.model, again)), vec![]);
            prop_assert_eq!(before, checked.model.topology);
        }
    }

    #[test]
    fn delta_keys_are_unique(history in histories(40)) {
        use berth_core::{Decision, TopologyChange, decide};
        let mut model = Model::with_replies_max(4);
        for (proposal, now) in &history {
            if let Decision::Accepted { delta, .. } = decide(&model, proposal, model.revision.next(), *now) {
                let all_distinct = |keys: Vec<String>| {
                    let count = keys.len();
                    let distinct: std::collections::BTreeSet<String> = keys.into_iter().collect();
                    distinct.len() == count
                };
                let key = |change: &TopologyChange| match change {
                    TopologyChange::PutStamp(s) => format!("stamp {}", s.no),
                    TopologyChange::DropStamp(no) => format!("stamp {no}"),
                    TopologyChange::PutHub(h) => format!("hub {}", h.no),
                    TopologyChange::DropHub(no) => format!("hub {no}"),
                    TopologyChange::PutScope(s) => format!("scope {}", s.no),
                    TopologyChange::DropScope(no) => format!("scope {no}"),
                    TopologyChange::PutRoute(r) => format!("route {}", r.key),
                    TopologyChange::DropRoute(key) => format!("route {key}"),
                };
                prop_assert!(all_distinct(delta.topology.iter().map(key).collect()), "{:?}", delta.topology);
                prop_assert!(all_distinct(delta.devices.iter().map(|(id, _)| id.to_string()).collect()));
                prop_assert!(all_distinct(delta.hub_devices.iter().map(|(no, _)| no.to_string()).collect()));
                prop_assert!(all_distinct(delta.label_sets.iter().map(|(no, _)| no.0.to_string()).collect()));
                prop_assert!(all_distinct(delta.label_set_devices.iter().map(|(no, _)| no.0.to_string()).collect()));
            }
            let _ = model.propose(proposal, *now);
        }
    }
}

/// Earlier releases accepted these values, so `decide` must still accept them from the log.
#[test]
fn stored_secrets_are_named_hidden_and_correctable() {
    const SECRET: &str = "S3CRETS3CRETS3CRETS3CRET==";
    let mut model = new_model();
    let route = ObjectRef::Route(SECRET.parse().unwrap());
    let scope = |reference: &str| {
        let scope = berth_core::ScopePatch::new(SCOPES[0].parse().unwrap());
        ObjectPatch::Scope(berth_core::ScopePatch { credential_ref: Some(reference.to_owned()), ..scope })
    };
    let old = [
        stamp(STAMPS[0], |stamp| stamp.app_endpoint = Some("https://a.example/?code=S3CRET".to_owned())),
        stamp(STAMPS[1], |stamp| stamp.labels = Some(Labels::parse([("a", SECRET)]).unwrap())),
        scope("S3CRET"),
        ObjectPatch::Route(RoutePatch { key: SECRET.parse().unwrap(), stamp: STAMPS[0].parse().ok() }),
    ];
    for patch in &old {
        let refusal =
            model.topology.check_no_secret(&Command::Topology(patches([patch.clone()]))).unwrap_err();
        assert!(!format!("{refusal:?}").to_uppercase().contains("S3CRET"), "{refusal:?}");
    }
    edit(&mut model, patches(old)).unwrap();
    let mut fields: Vec<_> = model.topology.stored_secrets().iter().map(|secret| secret.field).collect();
    fields.sort_unstable();
    assert_eq!(fields, ["app_endpoint", "credential_ref", "key", "labels"]);
    let stamps = model.topology.stamps().map(|stamp| format!("{:?}", stamp.redacted()));
    let mut shown: Vec<_> =
        stamps.chain(model.topology.scopes().map(|scope| format!("{:?}", scope.redacted()))).collect();

    for change in [
        patches([stamp(STAMPS[0], |stamp| stamp.state = Some(PlaceState::Cordoned))]),
        patches([stamp(STAMPS[0], |stamp| stamp.app_endpoint = Some("https://a.example/".to_owned()))]),
        patches([stamp(STAMPS[1], |stamp| stamp.labels = Some(Labels::default())), scope("env:DPS")]),
        deletes([route]),
    ] {
        model.topology.check_no_secret(&Command::Topology(change.clone())).unwrap();
        shown.push(format!("{:?}", edit(&mut model, change).unwrap()));
    }
    assert!(!shown.concat().contains("S3CRET"), "{shown:?}");
    assert_eq!(model.topology.stored_secrets(), []);
}

#[test]
fn new_scope_reads_through_from_level_11_and_a_stored_one_keeps_its_value() {
    let mut model = Model::default();
    for (level, name, expected) in [(10, "old", false), (11, "old", false), (11, "new", true)] {
        model.feature_level = level;
        let patch = berth_core::ScopePatch::new(name.parse().unwrap());
        edit(&mut model, patches([ObjectPatch::Scope(patch.clone())])).unwrap();
        assert_eq!(
            model.topology.scope_named(&patch.name).unwrap().read_through,
            expected,
            "{name} at {level}"
        );
    }
}
