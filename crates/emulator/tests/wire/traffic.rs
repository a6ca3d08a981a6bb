//! Traffic Manager over ARM.

use serde_json::json;

use crate::support::*;

const PROFILE: &str =
    "/subscriptions/S-1/resourcegroups/G-1/providers/Microsoft.Network/trafficmanagerprofiles/Fleet";

#[tokio::test]
async fn endpoints_are_disabled_reweighted_and_replaced() {
    let bed = EmulatorBed::new().await;
    let endpoint = |name: &str| format!("{PROFILE}/ExternalEndpoints/{name}");
    let off = request().body(json!({ "properties": { "endpointStatus": "Disabled" } }));
    let response = bed.call("PATCH", ARM, &endpoint("a"), off).await.expect(200).body;
    assert_eq!(response["properties"]["endpointMonitorStatus"], "Disabled");
    let max_weight = request().body(json!({ "properties": { "weight": 1_000 } }));
    bed.call("PATCH", ARM, &endpoint("b"), max_weight).await.expect(200);
    let zero_weight = request().body(json!({ "properties": { "weight": 0 } }));
    bed.call("PATCH", ARM, &endpoint("b"), zero_weight).await.expect(400);
    let new = || request().body(json!({ "properties": { "target": "c.example.com" } }));
    bed.call("PUT", ARM, &endpoint("c"), new()).await.expect(201);
    bed.call("PUT", ARM, &endpoint("c"), new()).await.expect(200);
    let profile = bed.call("GET", ARM, PROFILE, request()).await.expect(200).body;
    assert_eq!(profile["properties"]["dnsConfig"]["fqdn"], "fleet.trafficmanager.net");
    let weights: Vec<_> = profile["properties"]["endpoints"]
        .as_array()
        .unwrap()
        .iter()
        .map(|e| e["properties"]["weight"].clone())
        .collect();
    assert_eq!(weights, [json!(1), json!(1_000), json!(1)]);
    let ttl = request().body(json!({ "properties": { "dnsConfig": { "ttl": 30 } } }));
    let response = bed.call("PATCH", ARM, PROFILE, ttl).await.expect(200).body;
    assert_eq!(response["properties"]["dnsConfig"]["ttl"], 30);
    assert_eq!(response["properties"]["endpoints"].as_array().unwrap().len(), 3);
    bed.call("DELETE", ARM, &endpoint("c"), request()).await.expect(200);
    bed.call("DELETE", ARM, &endpoint("c"), request()).await.expect(204);
    bed.call("GET", ARM, &PROFILE.replace("Fleet", "other"), request()).await.expect(404);
}

#[tokio::test]
async fn arm_requires_bearer_token_and_api_version() {
    let bed = EmulatorBed::new().await;
    let target = format!("{PROFILE}?api-version=2022-04-01");
    bed.send("GET", ARM, &target, request()).await.expect(401);
    let with = |token: &str| request().with_header("authorization", format!("Bearer {token}"));
    bed.send("GET", ARM, &target, with("unknown")).await.expect(401);
    bed.send("GET", ARM, &target, with("reader-token")).await.expect(200);
    let patch = with("reader-token").body(json!({ "properties": {} }));
    bed.send("PATCH", ARM, &target, patch).await.expect(403);
    let response = bed.send("GET", ARM, PROFILE, with("owner-token")).await.expect(400).body;
    assert_eq!(response["error"]["code"], "MissingApiVersionParameter");
}
