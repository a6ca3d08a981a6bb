//! The parameters `route` and `device_label`.

use std::assert_matches;

use berth_core::allocation::RequestedRoute;
use berth_tests::strategies::ROUTES;

use super::*;

fn routed(request: AllocationRequest, route: &str) -> AllocationRequest {
    let device_labels = Labels::parse([("tenant", "cora"), ("ring", "2")]).unwrap();
    AllocationRequest { route: Some(RequestedRoute::parse(route)), device_labels, ..request }
}

proptest! {
    #[test]
    fn route_only_narrows_the_choice_for_a_new_device(
        history in histories(30),
        request in request(),
        route in prop_oneof![4 => Just(ROUTES[0]), 1 => Just("unknown"), 1 => Just("not a key")],
    ) {
        let model = model_after(&history);
        let plain = allocate(&model, &request);
        let result = allocate(&model, &routed(request.clone(), route));
        match (plain, result) {
            (Ok(Allocation::Place { hub, assign }), result) if assign.hub.is_some() => {
                let stays = request.current_hub.as_ref() == Some(&hub);
                match result {
                    Ok(Allocation::Place { hub: chosen, .. }) if stays => prop_assert_eq!(chosen, hub),
                    Ok(Allocation::Place { hub: chosen, .. }) => {
                        let stamp = model.topology.route(&route.parse().unwrap()).unwrap().stamp;
                        prop_assert_eq!(model.topology.hub_named(&chosen).unwrap().stamp, stamp);
                        prop_assert!(eligible_hubs(&model, &request).contains(&chosen));
                    }
                    Ok(Allocation::KeepCurrent { hub, .. }) => prop_assert_eq!(Some(hub), request.current_hub),
                    other => {
                        prop_assert!(other.is_err());
                        prop_assert!(!request.current_hub.is_some_and(|hub| request.linked_hubs.contains(&hub)));
                    }
                }
            }
            (Err(AllocationError::NoCapacity { .. }), result) => prop_assert!(result.is_err()),
            (plain, result) => prop_assert_eq!(plain, result),
        }
    }
}

#[test]
fn full_stamp_does_not_spill_over() {
    let mut model = small_model();
    for n in 0..9 {
        import_device(&mut model, &format!("d-{n}"), Some(HUBS[2]), None, None);
    }
    let request = request_for("new", None);
    assert!(allocate(&model, &request).is_ok());
    assert_matches!(allocate(&model, &routed(request, ROUTES[0])), Err(AllocationError::RouteFull { .. }));
}

#[test]
fn placement_adds_only_missing_label_keys() {
    let mut model = small_model();
    import_device(&mut model, "boxed", None, Some(SCOPES[0]), None);
    let request = routed(request_for("boxed", None), ROUTES[0]);
    let Ok(Allocation::Place { assign, .. }) = allocate(&model, &request) else { panic!() };
    model.propose(&anonymous(Command::Assign(*assign)), after_history()).unwrap();
    let labels = model.device(&"boxed".parse().unwrap()).unwrap().labels;
    assert_eq!(model.label_set(labels).unwrap().to_string(), "ring=1,tenant=cora");
}
