//! Digital twins, Edge deployments, bulk changes, and devices that the directory does not know.

use berth_azure::hub::Service;
use berth_emulator::Command;
use berth_sim::{apply, simulated};
use http::HeaderMap;
use serde_json::{Value, json};

use super::{GatewayTest, device, reimport, send};
use crate::bed::{DPS, HUBS};

/// Sends a request such as `GET /twins/d1`. Returns the status, headers and JSON body.
pub(crate) async fn call(app: &Service, request: &str, body: Value) -> (u16, HeaderMap, Value) {
    let (method, path) = request.split_once(" /").unwrap();
    let path: Vec<&str> = path.split('/').collect();
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let (status, headers, body) = send(app, method.parse().unwrap(), &path, HeaderMap::new(), &body).await;
    (status, headers, serde_json::from_str(&body).unwrap_or_default())
}

/// Creates a device directly at a hub. Its tag `hub` and its status reason name that hub.
pub(super) async fn create_at(test: &GatewayTest, hub: &str, id: &str) {
    let item = json!({ "id": id, "importMode": "create", "statusReason": hub, "tags": { "hub": hub } });
    assert_eq!(call(&test.bed.hubs[hub], "POST /devices", json!([item])).await.0, 200);
}

/// Returns the sorted errors of a bulk request, each as a device ID and an error code.
pub(super) async fn bulk(test: &GatewayTest, mode: &str, ids: &[&str]) -> Vec<String> {
    let items = ids.iter().map(|id| json!({ "id": id, "importMode": mode, "tags": { "bulk": mode } }));
    let (status, _, body) = call(&test.app, "POST /devices", items.collect()).await;
    let describe = |error: &Value| format!("{} {}", error["deviceId"], error["errorCode"]).replace('"', "");
    let mut errors: Vec<String> = body["errors"].as_array().unwrap().iter().map(describe).collect();
    assert_eq!(body["isSuccessful"], errors.is_empty());
    assert_eq!(status, if errors.is_empty() { 200 } else { 400 });
    errors.sort();
    errors
}

#[apply(simulated!)]
async fn digital_twins_and_deployments_reach_the_device() {
    let test = GatewayTest::start().await;
    let (app, hub) = (&test.app, &test.bed.hubs[HUBS[1]]);
    test.add_connected("b-", HUBS[1], 1).await;
    let patch = json!([{ "op": "add", "path": "/fan/speed", "value": 3 }]);
    let (status, patched, _) = call(app, "PATCH /digitaltwins/b-000000", patch).await;
    assert_eq!(status, 202);
    let (_, headers, twin) = call(app, "GET /digitaltwins/b-000000", Value::Null).await;
    assert_eq!(twin["fan"]["$metadata"]["speed"]["desiredValue"], 3, "{twin}");
    assert_eq!(headers["etag"], patched["etag"]);
    for path in ["commands/reset", "components/fan/commands/reset"] {
        let (_, headers, body) = call(app, &format!("POST /digitaltwins/b-000000/{path}"), json!(7)).await;
        assert_eq!(body, 7);
        assert_eq!(headers["x-ms-command-statuscode"], "200");
    }
    test.bed.assign("e-", HUBS[1], 1).await;
    call(app, "PUT /devices/e-000000", json!({ "capabilities": { "iotEdge": true } })).await;
    let manifest = json!({ "modulesContent": { "$edgeAgent": { "properties.desired": { "v": 2 } } } });
    assert_eq!(call(app, "POST /devices/b-000000/applyConfigurationContent", manifest.clone()).await.0, 400);
    assert_eq!(call(app, "POST /devices/e-000000/applyConfigurationContent", manifest).await.0, 204);
    let (_, _, agent) = call(hub, "GET /twins/e-000000/modules/$edgeAgent", Value::Null).await;
    assert_eq!(agent["properties"]["desired"]["v"], 2);
    test.stop().await;
}

#[apply(simulated!)]
async fn bulk_changes_are_split_and_fail_per_device() {
    let test = GatewayTest::start().await;
    let [a, b, ..] = HUBS;
    let exists = async |hub: &str, id: &str| test.bed.hubs[hub].identity(&device(id)).await.is_ok();
    test.bed.assign("a-", a, 2).await;
    test.bed.assign("b-", b, 1).await;
    create_at(&test, b, "a-000001").await;
    for ids in [&["a-000000", "a-000000"][..], &["a-000000", "a/b"], &[]] {
        assert_eq!(bulk(&test, "create", ids).await, [" ArgumentInvalid"]);
    }
    let errors = bulk(&test, "create", &["a-000000", "a-000001", "b-000000", "new"]).await;
    assert_eq!(errors, ["a-000001 DeviceAlreadyExists", "new InvalidOperation"]);
    assert!(exists(a, "a-000000").await && exists(b, "b-000000").await && !exists(a, "a-000001").await);
    assert_eq!(bulk(&test, "create", &["a-000000"]).await, ["a-000000 DeviceAlreadyExists"]);
    // The directory knows neither that one device has moved nor that the other exists.
    test.bed.seed_and_assign("m-", a, 1).await;
    reimport(&test.bed, "m-000000", a).await;
    let (dps, registration_id) = (DPS.to_owned(), "m-000000".to_owned());
    test.bed.run(Command::Place { dps, registration_id, hub: b.to_owned() }).await;
    create_at(&test, b, "direct").await;
    assert_eq!(bulk(&test, "updateTwin", &["m-000000", "direct", "new"]).await, ["new DeviceNotFound"]);
    for id in ["m-000000", "direct"] {
        assert_eq!(test.bed.hubs[b].twin(&device(id)).await.unwrap().tags.unwrap()["bulk"], "updateTwin");
    }
    test.bed.run(Command::Outage { service: a.to_owned(), out: true }).await;
    assert_eq!(bulk(&test, "Delete", &["a-000000", "b-000000"]).await, ["a-000000 ServiceUnavailable"]);
    assert!(!exists(b, "b-000000").await);
    assert!(bulk(&test, "Delete", &["m-000000"]).await.is_empty());
    test.stop().await;
}

#[apply(simulated!)]
async fn device_on_any_hub_is_never_reported_missing() {
    let test = GatewayTest::start().await;
    let [a, b, c, ..] = HUBS;
    test.bed.assign_in("", "misplaced-", a, 1).await;
    create_at(&test, c, "twice").await;
    for (id, write_status) in [("direct", 200), ("twice", 400), ("misplaced-000000", 400)] {
        create_at(&test, b, id).await;
        let (_, _, twin) = call(&test.app, &format!("GET /twins/{id}"), Value::Null).await;
        assert_eq!(twin["tags"]["hub"], b, "{id}: {twin}");
        let (status, _, body) =
            call(&test.app, &format!("PATCH /twins/{id}"), json!({ "tags": { "x": 1 } })).await;
        assert_eq!(status, write_status, "{id}: {body}");
    }
    assert_eq!(call(&test.app, "PUT /devices/direct", json!({})).await.0, 409);
    assert_eq!(call(&test.app, "GET /twins/unknown", Value::Null).await.0, 404);
    test.bed.run(Command::Outage { service: b.to_owned(), out: true }).await;
    assert_eq!(call(&test.app, "GET /twins/direct", Value::Null).await.0, 503);
    test.stop().await;
}

#[apply(simulated!)]
async fn write_to_a_misplaced_device_is_temporary_while_dps_is_down() {
    let test = GatewayTest::start().await;
    test.bed.assign_in("", "misplaced-", HUBS[0], 1).await;
    create_at(&test, HUBS[1], "misplaced-000000").await;
    test.bed.run(Command::Outage { service: crate::bed::DPS.to_owned(), out: true }).await;
    assert_eq!(call(&test.app, "GET /twins/misplaced-000000", Value::Null).await.0, 200);
    assert_eq!(call(&test.app, "PATCH /twins/misplaced-000000", json!({ "tags": {} })).await.0, 503);
    test.stop().await;
}
