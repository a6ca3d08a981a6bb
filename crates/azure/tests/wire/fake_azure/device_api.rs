//! The fake's DPS device API.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::rules::{InjectedBug, is_signed};
use super::{FakeState, HUB_B, JsonResponse, SCOPE, error_response, hub_api};
use crate::test_bed::{HUB, RecordedRequest};

const NOW: &str = "2026-01-01T00:00:00Z";
const OPERATION: &str = "5.316aac5bdc130deb.b1e02da8-c3a0-4ff2-a121-7ea7a6b7f550";

pub fn handle(state: &mut FakeState, request: &RecordedRequest, segments: &[&str]) -> JsonResponse {
    let [SCOPE, "registrations", id, rest @ ..] = segments else { return (404, Value::Null) };
    let lower = id.to_lowercase();
    let Some((enrollment, group, key)) = find_enrollment(state, &lower) else {
        return error_response(404, 404_204, "Not Found.");
    };
    if !is_signed(request, &format!("{SCOPE}/registrations/{id}"), &key) {
        return error_response(401, 401_002, "Unauthorized");
    }
    match rest {
        ["register"]
            if enrollment["provisioningStatus"] == "disabled"
                && !state.has_bug(InjectedBug::DisabledRegisters) =>
        {
            let registration = json!({"registrationId": id, "status": "disabled"});
            (200, json!({"operationId": "", "status": "disabled", "registrationState": registration}))
        }
        ["register"] => {
            assign(state, id, &enrollment, group);
            if state.is_slow && !state.has_bug(InjectedBug::NeverAssigning) {
                state.pending_polls.insert(lower, 2);
                return (202, json!({"operationId": OPERATION, "status": "assigning"}));
            }
            (200, assigned_operation(state, &lower))
        }
        ["operations", _] => match state.pending_polls.get_mut(&lower) {
            Some(polls) if *polls > 0 => {
                *polls -= 1;
                (202, json!({"operationId": OPERATION, "status": "assigning"}))
            }
            _ => (200, assigned_operation(state, &lower)),
        },
        _ => match state.registrations.get(&lower) {
            Some(record) => (200, record["state"].clone()),
            None => error_response(404, 404_202, "Not Found."),
        },
    }
}

fn assigned_operation(state: &FakeState, id: &str) -> Value {
    json!({"operationId": OPERATION, "status": "assigned", "registrationState": state.registrations[id]["state"]})
}

/// Returns the enrollment that matches a device, its group ID if it is a group, and the device key.
fn find_enrollment(state: &FakeState, id: &str) -> Option<(Value, Option<String>, String)> {
    let primary =
        |resource: &Value| resource["attestation"]["symmetricKey"]["primaryKey"].as_str().unwrap().to_owned();
    if let Some(individual) = state.enrollments.get(id) {
        return Some((individual.clone(), None, primary(individual)));
    }
    // The fake treats any ID that contains `member` as a member of the first group.
    let (name, group) = state.groups.iter().next().filter(|_| id.contains("member"))?;
    let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, &STANDARD.decode(primary(group)).unwrap());
    let derived = STANDARD.encode(ring::hmac::sign(&key, id.as_bytes()));
    Some((group.clone(), Some(name.clone()), derived))
}

/// Assigns the device to a hub according to its reprovision policy.
fn assign(state: &mut FakeState, id: &str, enrollment: &Value, group: Option<String>) {
    let lower = id.to_lowercase();
    let target = enrollment["iotHubs"][0].as_str().unwrap_or(HUB).to_owned();
    let name = enrollment["deviceId"].as_str().unwrap_or(id).to_owned();
    let previous_hub = state
        .registrations
        .get(&lower)
        .map(|record| record["state"]["assignedHub"].as_str().unwrap().to_owned());
    let policy = &enrollment["reprovisionPolicy"];
    let is_pinned = policy["updateHubAssignment"] == false && !state.has_bug(InjectedBug::IgnoresNeverPolicy);
    let (assigned_hub, substatus) = match previous_hub {
        None => (target, "initialAssignment"),
        Some(hub) if hub == target || is_pinned => (hub, "initialAssignment"),
        Some(hub) => {
            let twin = state.hubs[&hub].1[&name].clone();
            if !state.has_bug(InjectedBug::StaysInOldHub) {
                let (devices, twins) = state.hubs.get_mut(&hub).unwrap();
                devices.remove(&name);
                twins.remove(&name);
            }
            if policy["migrateDeviceData"] == false {
                let mut fresh = twin;
                fresh["tags"] = enrollment["initialTwin"]["tags"].clone();
                state.hubs.get_mut(&target).unwrap().1.insert(name.clone(), fresh);
                (target, "deviceDataReset")
            } else {
                state.hubs.get_mut(&target).unwrap().1.insert(name.clone(), twin);
                (target, "deviceDataMigrated")
            }
        }
    };
    if !state.hubs[&assigned_hub].0.contains_key(&name) {
        hub_api::store(state, &assigned_hub, &name, json!({"deviceId": name}));
    }
    let etag = state.etag();
    let registration = json!({
        "registrationId": id, "createdDateTimeUtc": NOW, "assignedHub": assigned_hub, "deviceId": name, "status": "assigned",
        "substatus": substatus, "lastUpdatedDateTimeUtc": NOW, "etag": etag,
    });
    state.registrations.insert(lower, json!({"state": registration, "group": group}));
}

/// Implements [`InjectedBug::MovesAtOnce`]: changes the assigned hub without a new registration.
pub fn reassign_early(state: &mut FakeState, id: &str) {
    if let Some(record) = state.registrations.get_mut(id) {
        record["state"]["assignedHub"] = HUB_B.into();
    }
}
