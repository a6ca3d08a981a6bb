//! The fake's DPS service API, and queries for both services.

use serde_json::{Value, json};

use super::rules::{InjectedBug, Precondition, check_if_match};
use super::{FakeState, JsonResponse, error_response};
use crate::test_bed::{Action, RecordedRequest};

const NOW: &str = "2026-01-01T00:00:00Z";

pub fn handle(state: &mut FakeState, request: &RecordedRequest, segments: &[&str]) -> JsonResponse {
    let body: Value = serde_json::from_slice(&request.body).unwrap_or_default();
    match (request.method.as_str(), segments) {
        ("GET", ["registrations", id]) => match state.registrations.get(&id.to_lowercase()) {
            Some(registration) => (200, registration["state"].clone()),
            None => error_response(404, 404_202, "Registration not found."),
        },
        ("DELETE", ["registrations", id]) => match state.registrations.remove(&id.to_lowercase()) {
            Some(_) => (204, Value::Null),
            None => error_response(404, 404_202, "Registration not found."),
        },
        ("POST", ["enrollments"]) => bulk(state, &body),
        (_, ["enrollments", id, ..]) => {
            handle_enrollment(state, request, false, id, segments.len() == 3, body)
        }
        (_, ["enrollmentGroups", id, ..]) => {
            handle_enrollment(state, request, true, id, segments.len() == 3, body)
        }
        _ => (405, Value::Null),
    }
}

/// Handles a request for one enrollment or group.
fn handle_enrollment(
    state: &mut FakeState,
    request: &RecordedRequest,
    is_group: bool,
    id: &str,
    wants_keys: bool,
    body: Value,
) -> JsonResponse {
    let (missing, exists) = if is_group { (404_204, 409_202) } else { (404_201, 409_201) };
    let id = id.to_lowercase();
    let resources = if is_group { &state.groups } else { &state.enrollments };
    let stored = resources.get(&id).cloned();
    let accept_stale = state.has_bug(InjectedBug::StaleEtagAccepted);
    match (request.method.as_str(), stored) {
        ("POST", Some(resource)) if wants_keys => (200, resource["attestation"].clone()),
        ("GET", Some(mut resource)) => {
            if !state.has_bug(InjectedBug::KeysInReads) {
                resource["attestation"] = json!({"type": "symmetricKey"});
            }
            if !is_group {
                let unassigned =
                    || json!({"registrationId": resource["registrationId"], "status": "unassigned"});
                resource["registrationState"] =
                    state.registrations.get(&id).map_or_else(unassigned, |stored| stored["state"].clone());
            }
            (200, resource)
        }
        ("PUT", stored) => match check_if_match(request, stored.as_ref(), accept_stale) {
            Precondition::Exists if !state.has_bug(InjectedBug::CreateReplaces) => {
                error_response(409, exists, "exists")
            }
            Precondition::Missing => error_response(404, missing, "missing"),
            Precondition::Stale => error_response(412, 412_001, "stale"),
            Precondition::Satisfied | Precondition::Exists => {
                if state.has_bug(InjectedBug::MovesAtOnce) {
                    super::device_api::reassign_early(state, &id);
                }
                (200, store(state, is_group, id, stored.as_ref(), body))
            }
        },
        ("DELETE", stored) => match check_if_match(request, stored.as_ref(), accept_stale) {
            Precondition::Missing => error_response(404, missing, "missing"),
            Precondition::Stale => error_response(412, 412_001, "stale"),
            Precondition::Satisfied | Precondition::Exists => {
                if !state.has_bug(InjectedBug::DeleteIgnored) {
                    if is_group {
                        state.groups.remove(&id)
                    } else {
                        state.enrollments.remove(&id)
                    };
                }
                (204, Value::Null)
            }
        },
        _ => error_response(404, missing, "missing"),
    }
}

fn store(
    state: &mut FakeState,
    is_group: bool,
    id: String,
    previous: Option<&Value>,
    mut resource: Value,
) -> Value {
    if resource["attestation"].get("symmetricKey").is_none() {
        let (primary, secondary) = (state.key(), state.key());
        resource["attestation"]["symmetricKey"] = json!({"primaryKey": primary, "secondaryKey": secondary});
    }
    resource["etag"] = state.etag().into();
    resource["createdDateTimeUtc"] =
        previous.map_or(NOW.into(), |previous| previous["createdDateTimeUtc"].clone());
    resource["lastUpdatedDateTimeUtc"] = NOW.into();
    let resources = if is_group { &mut state.groups } else { &mut state.enrollments };
    resources.insert(id, resource.clone());
    resource
}

fn bulk(state: &mut FakeState, body: &Value) -> JsonResponse {
    let mut errors = Vec::new();
    for item in body["enrollments"].as_array().cloned().unwrap_or_default() {
        let id = item["registrationId"].as_str().unwrap_or_default().to_lowercase();
        let previous = state.enrollments.get(&id).cloned();
        let failed = match (body["mode"].as_str(), &previous) {
            (Some("create"), None) => None,
            (Some("updateIfMatchETag"), Some(previous)) if previous["etag"] == item["etag"] => None,
            (Some("updateIfMatchETag"), Some(_)) => Some(412_001),
            (Some("delete"), Some(_)) => None,
            (Some("create"), Some(_)) => Some(409_201),
            _ => Some(404_201),
        };
        match (failed, body["mode"].as_str()) {
            (Some(code), _) => {
                errors.push(
                    json!({"registrationId": item["registrationId"], "errorCode": code, "errorStatus": "no"}),
                );
            }
            (None, Some("delete")) => drop(state.enrollments.remove(&id)),
            (None, _) => drop(store(state, false, id, previous.as_ref(), item)),
        }
    }
    if state.has_bug(InjectedBug::BulkHidesConflict) {
        errors.clear();
    }
    (200, json!({"isSuccessful": errors.is_empty(), "errors": errors}))
}

/// Returns one page. The continuation token is the row offset.
pub fn query(state: &FakeState, request: &RecordedRequest, host_name: &str, segments: &[&str]) -> Action {
    let (kind, rows): (_, Vec<Value>) = match segments {
        ["enrollments", _] => ("Enrollment", state.enrollments.values().map(without_keys).collect()),
        ["enrollmentGroups", _] => ("EnrollmentGroup", state.groups.values().map(without_keys).collect()),
        ["registrations", group, _] => {
            let in_group =
                |stored: &&Value| stored["group"].as_str().is_some_and(|id| id.eq_ignore_ascii_case(group));
            let states = state.registrations.values().filter(in_group).map(|stored| stored["state"].clone());
            ("DeviceRegistration", states.collect())
        }
        _ => ("Twin", state.hubs[host_name].1.values().cloned().collect()),
    };
    let size: usize = request.header("x-ms-max-item-count").map_or(100, |size| size.parse().unwrap());
    let offset: usize = request.header("x-ms-continuation").map_or(0, |token| token.parse().unwrap());
    let from = if state.has_bug(InjectedBug::PageTwice) && offset == size { 0 } else { offset };
    let page: Vec<Value> = rows.iter().skip(from).take(size).cloned().collect();
    let action =
        crate::test_bed::json(200, Value::from(page).to_string()).with_header("x-ms-item-type", kind);
    if offset + size < rows.len() {
        action.with_header("x-ms-continuation", &(offset + size).to_string())
    } else {
        action
    }
}

fn without_keys(resource: &Value) -> Value {
    let mut resource = resource.clone();
    resource["attestation"] = json!({"type": "symmetricKey"});
    resource
}
