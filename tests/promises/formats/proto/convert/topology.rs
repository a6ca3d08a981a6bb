use berth_core::{Cost, ObjectPatch, ObjectPrecondition, Revision};
use berth_proto::convert::{desired_edit, new_hub, stamp_update};
use berth_proto::error::ApiError;
use berth_proto::v1;

fn mask(paths: &[&str]) -> Option<prost_types::FieldMask> {
    Some(prost_types::FieldMask { paths: paths.iter().map(|p| (*p).to_owned()).collect() })
}

fn stamp(name: &str) -> v1::Stamp {
    v1::Stamp { name: name.to_owned(), ..v1::Stamp::default() }
}

#[test]
fn update_without_mask_changes_non_default_fields() {
    let message = v1::Stamp {
        app_endpoint: "https://app.example".to_owned(),
        capacity: Some(v1::Capacity { soft: None, hard: Some(5) }),
        ..stamp("s")
    };
    let (expect, patch) = stamp_update(Some(message), None, 0).unwrap();
    let ObjectPatch::Stamp(patch) = patch else { panic!("{patch:?}") };
    assert_eq!(expect, ObjectPrecondition::Present);
    assert_eq!(patch.app_endpoint.as_deref(), Some("https://app.example"));
    assert_eq!((patch.capacity_soft, patch.capacity_hard), (None, Some(Some(5))));
    assert_eq!((patch.state, patch.labels, patch.cost), (None, None, None));
}

#[test]
fn masked_field_without_value_is_cleared() {
    let fields = mask(&["labels", "capacity.hard", "app_endpoint", "cost"]);
    let (expect, patch) = stamp_update(Some(stamp("s")), fields, 9).unwrap();
    let ObjectPatch::Stamp(patch) = patch else { panic!("{patch:?}") };
    assert_eq!(expect, ObjectPrecondition::At(Revision(9)));
    assert_eq!(patch.labels.map(|labels| labels.len()), Some(0));
    assert_eq!((patch.capacity_soft, patch.capacity_hard), (None, Some(None)));
    assert_eq!(patch.app_endpoint.as_deref(), Some(""));
    assert_eq!(patch.cost, Some(Cost::default()));
}

#[test]
fn unknown_mask_path_and_cleared_state_are_rejected() {
    let error = stamp_update(Some(stamp("s")), mask(&["name"]), 0).unwrap_err();
    assert!(error.to_string().contains("`name` cannot be changed"), "{error}");
    let error = stamp_update(Some(stamp("s")), mask(&["state"]), 0).unwrap_err();
    assert!(error.to_string().contains("stamp.state"), "{error}");
}

#[test]
fn invalid_topology_reports_every_field() {
    let desired = v1::DesiredTopology {
        stamps: vec![v1::DesiredStamp { name: "bad name".to_owned(), ..v1::DesiredStamp::default() }],
        hubs: vec![v1::DesiredHub {
            name: "h.example".to_owned(),
            state: Some(99),
            ..v1::DesiredHub::default()
        }],
        scopes: vec![v1::DesiredScope {
            name: "0ne1".to_owned(),
            budget_percent: Some(101),
            ..v1::DesiredScope::default()
        }],
        routes: vec![v1::Route { key: "k".to_owned(), ..v1::Route::default() }],
    };
    let ApiError::Invalid(violations) = desired_edit(Some(desired), false).unwrap_err() else { panic!() };
    let fields: Vec<&str> = violations.iter().map(|violation| violation.field.as_str()).collect();
    let expected = [
        "desired.stamps[0].name",
        "desired.hubs[0].state",
        "desired.scopes[0].budget_percent",
        "desired.routes[0].stamp",
    ];
    assert_eq!(fields, expected);
}

#[test]
fn new_hub_requires_stamp() {
    let hub = v1::Hub { name: "H.Example".to_owned(), ..v1::Hub::default() };
    assert!(new_hub(Some(hub.clone())).unwrap_err().to_string().contains("hub.stamp"));
    let (expect, patch) = new_hub(Some(v1::Hub { stamp: "s".to_owned(), ..hub })).unwrap();
    let ObjectPatch::Hub(patch) = patch else { panic!("{patch:?}") };
    assert_eq!((expect, patch.name.as_str()), (ObjectPrecondition::Absent, "h.example"));
}
