//! The fake's IoT Hub service API.

use serde_json::{Value, json};

use super::rules::{InjectedBug, Precondition, check_if_match, merge};
use super::{FakeState, JsonResponse};
use crate::test_bed::RecordedRequest;

fn error_response(status: u16, name: &str) -> JsonResponse {
    (status, json!({"hubName": name, "Message": format!("ErrorCode:{name};no"), "ExceptionMessage": ""}))
}

pub fn handle(
    state: &mut FakeState,
    request: &RecordedRequest,
    host_name: &str,
    segments: &[&str],
) -> JsonResponse {
    let body: Value = serde_json::from_slice(&request.body).unwrap_or_default();
    let id = segments.get(1).copied().unwrap_or_default().to_owned();
    match (request.method.as_str(), segments) {
        ("GET", ["statistics", "devices"]) => {
            let count = state.hubs[host_name].0.len();
            (200, json!({"totalDeviceCount": count, "enabledDeviceCount": count, "disabledDeviceCount": 0}))
        }
        ("GET", ["statistics", _]) => (200, json!({"connectedDeviceCount": state.online.len()})),
        ("POST", ["devices"]) => bulk(state, host_name, &body),
        (_, ["devices", _]) => identity(state, request, host_name, &id, body),
        ("POST", ["twins", _, "methods"]) => method(state, host_name, &id, &body),
        (_, ["twins", _]) => twin(state, request, host_name, &id, &body),
        _ => (405, Value::Null),
    }
}

/// Creates or replaces an identity, and creates its twin if necessary.
pub fn store(state: &mut FakeState, host_name: &str, id: &str, mut identity: Value) -> Value {
    let keys = &identity["authentication"]["symmetricKey"];
    if keys.get("primaryKey").is_none_or(|key| key == "") {
        let (primary, secondary) = (state.key(), state.key());
        identity["authentication"] =
            json!({"type": "sas", "symmetricKey": {"primaryKey": primary, "secondaryKey": secondary}});
    }
    if identity.get("status").is_none() {
        identity["status"] = "enabled".into();
    }
    identity["etag"] = state.etag().into();
    let etag = state.etag();
    let (devices, twins) = state.hubs.get_mut(host_name).unwrap();
    devices.insert(id.to_owned(), identity.clone());
    twins.entry(id.to_owned()).or_insert_with(
        || json!({"deviceId": id, "etag": etag, "tags": {}, "properties": {"desired": {}, "reported": {}}}),
    );
    identity
}

fn identity(
    state: &mut FakeState,
    request: &RecordedRequest,
    host_name: &str,
    id: &str,
    body: Value,
) -> JsonResponse {
    let devices = &state.hubs[host_name].0;
    let mut stored = devices.get(id).cloned();
    if state.has_bug(InjectedBug::DeviceCase) {
        stored = stored.or_else(|| {
            devices.iter().find(|(name, _)| name.eq_ignore_ascii_case(id)).map(|(_, d)| d.clone())
        });
    }
    if request.method == "GET" {
        return stored.map_or_else(|| error_response(404, "DeviceNotFound"), |stored| (200, stored));
    }
    match check_if_match(request, stored.as_ref(), false) {
        Precondition::Exists => error_response(409, "DeviceAlreadyExists"),
        Precondition::Missing => error_response(404, "DeviceNotFound"),
        Precondition::Stale => error_response(412, "PreconditionFailed"),
        Precondition::Satisfied if request.method == "PUT" => (200, store(state, host_name, id, body)),
        Precondition::Satisfied => {
            let (devices, twins) = state.hubs.get_mut(host_name).unwrap();
            devices.remove(id);
            twins.remove(id);
            (204, Value::Null)
        }
    }
}

fn bulk(state: &mut FakeState, host_name: &str, body: &Value) -> JsonResponse {
    let mut errors = Vec::new();
    for item in body.as_array().cloned().unwrap_or_default() {
        let id = item["id"].as_str().unwrap_or_default();
        let exists = state.hubs[host_name].0.contains_key(id);
        match (item["importMode"].as_str(), exists) {
            (Some("create"), false) => drop(store(state, host_name, id, json!({"deviceId": id}))),
            (Some("delete"), true) => {
                let (devices, twins) = state.hubs.get_mut(host_name).unwrap();
                devices.remove(id);
                twins.remove(id);
            }
            _ => {
                errors.push(json!({"deviceId": id, "errorCode": "DeviceAlreadyExists", "errorStatus": "no"}))
            }
        }
    }
    let status = if errors.is_empty() { 200 } else { 400 };
    (status, json!({"isSuccessful": errors.is_empty(), "errors": errors, "warnings": []}))
}

fn method(state: &FakeState, host_name: &str, id: &str, body: &Value) -> JsonResponse {
    let is_enabled = state.hubs[host_name].0.get(id).is_some_and(|device| device["status"] == "enabled");
    if !is_enabled || (state.has_bug(InjectedBug::OfflineNotFound) && !state.online.contains(id)) {
        return error_response(404, "DeviceNotFound");
    }
    if !state.online.contains(id) {
        let inner = json!({"errorCode": 404_103, "message": "not online", "trackingId": "0f1e"}).to_string();
        return (404, json!({"hubName": "DeviceNotOnline", "Message": inner, "ExceptionMessage": ""}));
    }
    (200, json!({"status": 200, "payload": body["payload"]}))
}

fn twin(
    state: &mut FakeState,
    request: &RecordedRequest,
    host_name: &str,
    id: &str,
    body: &Value,
) -> JsonResponse {
    let Some(mut stored) = state.hubs[host_name].1.get(id).cloned() else {
        return error_response(404, "DeviceNotFound");
    };
    if request.method == "GET" {
        return (200, stored);
    }
    if request.header("if-match").is_some()
        && !matches!(check_if_match(request, Some(&stored), false), Precondition::Satisfied)
    {
        return error_response(412, "PreconditionFailed");
    }
    let empty = json!({});
    let tags = body.get("tags").unwrap_or(&empty);
    let desired = body["properties"].get("desired").unwrap_or(&empty);
    if request.method == "PUT" || state.has_bug(InjectedBug::PatchReplaces) {
        stored["tags"] = tags.clone();
        stored["properties"]["desired"] = desired.clone();
    } else {
        merge(&mut stored["tags"], tags);
        merge(&mut stored["properties"]["desired"], desired);
    }
    stored["etag"] = state.etag().into();
    state.hubs.get_mut(host_name).unwrap().1.insert(id.to_owned(), stored.clone());
    (200, stored)
}
