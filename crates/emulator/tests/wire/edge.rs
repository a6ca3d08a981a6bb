//! IoT Edge devices: scopes, children and deployments.

use serde_json::{Value, json};

use crate::support::*;

const DEPLOYMENTS: &str = r#"
[[hubs]]
host = "hub-c.azure-devices.net"
[[hubs.policies]]
name = "iothubowner"
primary_key = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8="
[[hubs.configurations]]
id = "line-1"
targetCondition = "tags.line = 1"
content.modulesContent."$edgeAgent"."properties.desired" = {}
[[hubs.configurations]]
id = "no-deployment"
targetCondition = "*"
content.deviceContent."properties.desired.x" = 1
"#;

async fn put(bed: &EmulatorBed, hub: &str, id: &str, body: Value) -> Value {
    bed.call("PUT", hub, &format!("/devices/{id}"), request().body(body)).await.expect(200).body
}

fn edge() -> Value {
    json!({ "capabilities": { "iotEdge": true } })
}

#[tokio::test]
async fn update_of_edge_device_needs_its_scope() {
    let bed = EmulatorBed::new().await;
    let gate = put(&bed, HUB_A, "gate", edge()).await;
    let generation = gate["generationId"].as_str().unwrap();
    assert_eq!(gate["deviceScope"], format!("ms-azure-iot-edge://gate-{generation}"));
    let update =
        |body| bed.call("PUT", HUB_A, "/devices/gate", request().with_header("if-match", "*").body(body));
    update(edge()).await.expect(400);
    let same = update(gate.clone()).await.expect(200).body;
    assert_eq!((&same["authentication"], &same["parentScopes"]), (&gate["authentication"], &json!([])));
    let mut keyless = gate.clone();
    keyless["authentication"].take();
    assert_ne!(update(keyless).await.expect(200).body["authentication"], gate["authentication"]);
}

#[tokio::test]
async fn query_finds_children_by_parent_scope() {
    let bed = EmulatorBed::new().await;
    let scope = put(&bed, HUB_A, "gate", edge()).await["deviceScope"].take();
    let leaf = put(&bed, HUB_A, "leaf", json!({ "deviceScope": scope })).await;
    assert_eq!((&leaf["deviceScope"], &leaf["parentScopes"]), (&scope, &json!([scope])));
    let mut inner = edge();
    inner["parentScopes"] = json!([scope]);
    assert_ne!(put(&bed, HUB_A, "inner", inner).await["deviceScope"], scope);
    assert_eq!(put(&bed, HUB_A, "plain", json!({})).await.get("deviceScope"), None);
    let query = format!("select deviceId from devices where array_contains(parentScopes, {scope})");
    let rows = bed.call("POST", HUB_A, "/devices/query", request().body(json!({ "query": query }))).await;
    assert_eq!(rows.body, json!([{ "deviceId": "inner" }, { "deviceId": "leaf" }]));
}

#[tokio::test]
async fn child_from_a_bulk_call_has_no_parent_scopes() {
    let bed = EmulatorBed::new().await;
    let scope = put(&bed, HUB_A, "gate", edge()).await["deviceScope"].take();
    let items = json!([{ "id": "leaf", "importMode": "create", "deviceScope": scope }]);
    bed.call("POST", HUB_A, "/devices", request().body(items)).await.expect(200);
    let leaf = bed.call("GET", HUB_A, "/devices/leaf", request()).await.expect(200).body;
    assert_eq!((&leaf["deviceScope"], &leaf["parentScopes"]), (&scope, &json!([])));
}

#[tokio::test]
async fn agent_twin_lists_matching_deployments() {
    let (bed, hub) =
        (EmulatorBed::from_toml(&format!("{CONFIG}{DEPLOYMENTS}")).await, "hub-c.azure-devices.net");
    let listed = bed.call("GET", hub, "/configurations", request()).await.expect(200).body;
    assert_eq!(
        (&listed[0]["targetCondition"], &listed[1]["id"]),
        (&json!("tags.line = 1"), &json!("no-deployment"))
    );
    assert_eq!(bed.call("GET", HUB_A, "/configurations", request()).await.body, json!([]));
    put(&bed, hub, "gate", edge()).await;
    let agent = || bed.call("GET", hub, "/twins/gate/modules/$edgeAgent", request());
    assert_eq!(agent().await.expect(200).body.get("configurations"), None);
    bed.call("PATCH", hub, "/twins/gate", request().body(json!({ "tags": { "line": 1 } }))).await.expect(200);
    assert_eq!(agent().await.body["configurations"], json!({ "line-1": { "status": "Applied" } }));
}

#[tokio::test]
async fn move_leaves_modules_and_parent_behind() {
    let bed = EmulatorBed::new().await;
    bed.enroll("gate", json!({ "iotHubs": [HUB_A], "capabilities": { "iotEdge": true } })).await;
    bed.register("gate", &key()).await;
    let mut before = bed.call("GET", HUB_A, "/devices/gate", request()).await.body;
    before["parentScopes"] = json!([put(&bed, HUB_A, "top", edge()).await["deviceScope"]]);
    let update = request().with_header("if-match", "*").body(before.clone());
    bed.call("PUT", HUB_A, "/devices/gate", update).await.expect(200);
    assert_eq!(put(&bed, HUB_A, "gate/modules/m", json!({ "managedBy": "me" })).await["managedBy"], "me");
    bed.enroll("gate", json!({ "iotHubs": [HUB_B], "capabilities": { "iotEdge": true } })).await;
    bed.register("gate", &key()).await;
    let after = bed.call("GET", HUB_B, "/devices/gate", request()).await.expect(200).body;
    assert!(after["deviceScope"] != before["deviceScope"] && after["parentScopes"] == json!([]), "{after}");
    let modules = bed.call("GET", HUB_B, "/devices/gate/modules", request()).await.body;
    let names: Vec<_> = modules.as_array().unwrap().iter().map(|module| &module["moduleId"]).collect();
    assert_eq!(names, ["$edgeAgent", "$edgeHub"]);
}
