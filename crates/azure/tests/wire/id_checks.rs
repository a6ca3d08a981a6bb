//! The client rejects responses that describe another resource or are incomplete.

use std::assert_matches;

use berth_azure::id::{DeviceId, EnrollmentGroupId, RegistrationId};
use berth_azure::{AzureError, IfMatch, dps, hub};
use serde_json::{Value, json as value};

use crate::bodies::body;
use crate::test_bed::{WireBed, json};

fn registration(text: &str) -> RegistrationId {
    RegistrationId::new(text).unwrap()
}

fn device(text: &str) -> DeviceId {
    DeviceId::new(text).unwrap()
}

fn edit_json(body: &str, change: impl FnOnce(&mut Value)) -> String {
    let mut changed = serde_json::from_str(body).unwrap();
    change(&mut changed);
    changed.to_string()
}

fn assert_mismatch<T: std::fmt::Debug>(
    result: Result<T, AzureError>,
    returned: &str,
    requested: &str,
) -> String {
    let error = result.unwrap_err();
    let AzureError::Nonsense { status: 200, problem, .. } = &error else { panic!("{error:?}") };
    let expected = format!("the response is for `{returned}` instead of `{requested}`");
    assert!(problem.contains(&expected), "{error}");
    error.to_string()
}

fn assert_invalid<T: std::fmt::Debug>(result: Result<T, AzureError>, problem: &str) {
    let error = result.unwrap_err();
    assert_matches!(&error, AzureError::Nonsense { status: 200, .. });
    assert!(error.to_string().contains(problem), "{error}");
}

#[tokio::test]
async fn mismatched_or_incomplete_registration_is_rejected() {
    let bed = WireBed::new().await;
    let dps = bed.dps();
    let id = registration("dev-1");
    let state = |change: fn(&mut Value)| {
        json(
            200,
            edit_json(&body!("dps/registration_state.json").replace("device-4dfe3739", "dev-1"), change),
        )
    };
    bed.server.enqueue([
        state(|state| state["registrationId"] = value!("DEV-1")),
        state(|state| state["registrationId"] = value!("dev-2")),
        state(|state| state["registrationId"] = Value::Null),
        state(|state| state["assignedHub"] = Value::Null),
        state(|state| state["assignedHub"] = value!("")),
        state(|state| state["deviceId"] = Value::Null),
        state(|state| {
            state["status"] = value!("unassigned");
            state["assignedHub"] = Value::Null;
        }),
    ]);
    // The registration ID matches in any case. The device ID is returned unchanged.
    let case_variant = dps.registration(&id).await.unwrap();
    assert_eq!(case_variant.device_id, Some(device("dev-1")));
    assert_mismatch(dps.registration(&id).await, "dev-2", "dev-1");
    assert_invalid(dps.registration(&id).await, "the response for `dev-1` has no registration ID");
    assert_invalid(dps.registration(&id).await, "registration `dev-1` is assigned to no hub");
    assert_invalid(dps.registration(&id).await, "registration `dev-1` is assigned to no hub");
    assert_invalid(dps.registration(&id).await, "registration `dev-1` is assigned without a device ID");
    dps.registration(&id).await.unwrap();
}

#[tokio::test]
async fn mismatched_enrollment_or_group_is_rejected() {
    let bed = WireBed::new().await;
    let dps = bed.dps();
    let id = registration("device-4dfe3739");
    let read = |change: fn(&mut Value)| json(200, edit_json(body!("dps/enrollment_get.json"), change));
    let written =
        |change: fn(&mut Value)| json(200, edit_json(body!("dps/enrollment_put_reply.json"), change));
    let hubless_state =
        value!({ "registrationId": "device-4dfe3739", "status": "assigned", "deviceId": "d" });
    let hubless =
        edit_json(body!("dps/enrollment_get.json"), |read| read["registrationState"] = hubless_state);
    bed.server.enqueue([
        read(|read| read["registrationId"] = value!("Device-4DFE3739")),
        read(|read| read["registrationId"] = value!("dev-2")),
        // The enrollment matches, but its registration state belongs to another device.
        read(|read| read["registrationState"]["registrationId"] = value!("dev-3")),
        json(200, hubless),
        written(|written| written["registrationId"] = value!("DEVICE-4dfe3739")),
        written(|written| written["registrationId"] = value!("dev-2")),
    ]);
    dps.enrollment(&id).await.unwrap();
    assert_mismatch(dps.enrollment(&id).await, "dev-2", "device-4dfe3739");
    assert_mismatch(dps.enrollment(&id).await, "dev-3", "device-4dfe3739");
    assert_invalid(dps.enrollment(&id).await, "is assigned to no hub");
    let resource = dps::IndividualEnrollment::new(id, dps::Attestation::symmetric_made_by_dps());
    dps.put_enrollment(&resource, &IfMatch::Any).await.unwrap();
    let error = dps.put_enrollment(&resource, &IfMatch::Any).await.unwrap_err();
    assert!(error.outcome_unknown(), "the write may have been done: {error:?}");
    assert_mismatch::<()>(Err(error), "dev-2", "device-4dfe3739");

    let other = || json(200, body!("dps/group_get.json").replace("group-1", "group-2"));
    let case_variant = json(200, body!("dps/group_get.json").replace("group-1", "Group-1"));
    bed.server.enqueue([case_variant, other(), other()]);
    let group = EnrollmentGroupId::new("group-1").unwrap();
    dps.group(&group).await.unwrap();
    assert_mismatch(dps.group(&group).await, "group-2", "group-1");
    let resource = dps::EnrollmentGroup::new(group, dps::Attestation::symmetric_made_by_dps());
    assert_mismatch(dps.put_group(&resource, &IfMatch::Any).await, "group-2", "group-1");
}

#[tokio::test]
async fn mismatched_identity_or_twin_is_rejected() {
    let bed = WireBed::new().await;
    let hub = bed.hub();
    let id = device("dev-1");
    let identity = |id: &str| json(200, body!("hub/identity.json").replace("dev#1?x%y", id));
    let twin = |id: &str| json(200, body!("hub/twin.json").replace("dev-1", id));
    let module_twin = json(200, edit_json(body!("hub/twin.json"), |twin| twin["moduleId"] = value!("edge")));
    bed.server.enqueue([
        identity("dev-1"),
        identity("dev-2"),
        identity("Dev-1"),
        identity("Dev-1"),
        twin("dev-1"),
        twin("Dev-1"),
        module_twin,
        twin("dev-2"),
    ]);
    hub.identity(&id).await.unwrap();
    assert_mismatch(hub.identity(&id).await, "dev-2", "dev-1");
    assert_mismatch(hub.identity(&id).await, "Dev-1", "dev-1");
    assert_mismatch(hub.put_identity(&hub::Identity::new(id.clone()), &IfMatch::Any).await, "Dev-1", "dev-1");
    hub.twin(&id).await.unwrap();
    assert_mismatch(hub.twin(&id).await, "Dev-1", "dev-1");
    assert_mismatch(hub.twin(&id).await, "dev-1/edge", "dev-1");
    let change = hub::TwinChange { tags: Some(value!({ "a": 1 })), desired: None };
    assert_mismatch(hub.patch_twin(&id, &change, &IfMatch::Any).await, "dev-2", "dev-1");
}

/// A long ID could be a secret that the service echoed.
#[tokio::test]
async fn long_mismatched_id_is_truncated_in_error() {
    let bed = WireBed::new().await;
    let long = "b64LookingText0123456789%2Bb64LookingText0123456789";
    bed.server.enqueue([json(200, body!("hub/identity.json").replace("dev#1?x%y", long))]);
    let error = bed.hub().identity(&device("dev-1")).await.unwrap_err().to_string();
    assert!(error.contains("`b64L…` (51 characters)") && !error.contains("b64Lo"), "{error}");
}
