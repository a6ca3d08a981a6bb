//! A hub's service API.

use berth_emulator::{Behaviour, Command};
use serde_json::{Value, json};

use crate::support::*;

fn device(id: &str) -> TestRequest {
    request().body(json!({ "deviceId": id }))
}

#[tokio::test]
async fn identity_writes_check_etag() {
    let bed = EmulatorBed::new().await;
    let path = "/devices/dev%231%3Fx%25y";
    let id = "dev#1?x%y";
    let created = bed.call("PUT", HUB_A, path, device(id)).await.expect(200).body;
    assert_eq!(created["deviceId"], id);
    let etag = created["etag"].as_str().unwrap().to_owned();
    bed.call("PUT", HUB_A, path, device(id)).await.expect(409);
    bed.call("PUT", HUB_A, "/devices/none", device("none").with_header("if-match", "*")).await.expect(404);
    let stale = bed.call("PUT", HUB_A, path, device(id).with_header("if-match", "\"x\"")).await.expect(412);
    assert_eq!(stale.header("iothub-errorcode"), Some("PreconditionFailed"));
    let keys = created["authentication"]["symmetricKey"].clone();
    let replaced = bed
        .call("PUT", HUB_A, path, device(id).with_header("if-match", format!("\"{etag}\"")))
        .await
        .expect(200);
    assert_ne!(replaced.body["authentication"]["symmetricKey"], keys, "omitted keys are regenerated");
    assert_eq!(replaced.body["generationId"], created["generationId"]);
    let twin = bed.call("GET", HUB_A, "/twins/dev%231%3Fx%25y", request()).await.expect(200).body;
    assert_eq!(twin["deviceEtag"], replaced.body["etag"]);
    assert_eq!(twin["etag"], "AAAAAAAAAAE=");
    let missing = bed.call("DELETE", HUB_A, path, request()).await.expect(412);
    assert!(missing.text.contains("Etag missing"));
    bed.call("DELETE", HUB_A, path, request().with_header("if-match", "\"*\"")).await.expect(204);
    bed.call("DELETE", HUB_A, path, request().with_header("if-match", "*")).await.expect(404);
    bed.call("PUT", HUB_A, "/devices/a%2Fb", device("a/b")).await.expect(400);
    bed.call("PUT", HUB_A, "/devices/a", device("b")).await.expect(400);
    let one = json!({ "deviceId": "a", "authentication": { "symmetricKey": { "primaryKey": KEY } } });
    bed.call("PUT", HUB_A, "/devices/a", request().body(one)).await.expect(400);
}

#[tokio::test]
async fn rights_and_api_version_are_enforced() {
    let bed = EmulatorBed::new().await;
    let token = sas(HUB_A, &key(), Some("registryReadWrite"), START.unix_seconds() + 9_999);
    let with = || request().with_header("authorization", token.clone());
    bed.send("PUT", HUB_A, "/devices/d?api-version=2021-04-12", with().body(json!({}))).await.expect(200);
    let rejected = bed.send("GET", HUB_A, "/twins/d?api-version=2021-04-12", with()).await.expect(401);
    assert_eq!(rejected.header("iothub-errorcode"), Some("IotHubUnauthorizedAccess"));
    let missing = bed.send("GET", HUB_A, "/devices/d?api-version=2021-04-12", request()).await.expect(401);
    assert_eq!(missing.header("iothub-errorcode"), Some("IotHubUnauthorized"));
    let version = bed.send("GET", HUB_A, "/devices/d", with()).await.expect(400);
    assert_eq!(version.header("iothub-errorcode"), Some("InvalidProtocolVersion"));
    // A token is valid for only one hub.
    bed.send("GET", HUB_B, "/devices/d?api-version=2021-04-12", with()).await.expect(401);
}

#[tokio::test]
async fn bulk_created_twin_starts_at_version_1() {
    let bed = EmulatorBed::new().await;
    for (mode, version) in [("create", 1), ("updateTwin", 2)] {
        let items = json!([{ "id": "a", "importMode": mode, "properties": { "desired": { "mode": mode } } }]);
        bed.call("POST", HUB_A, "/devices/", request().body(items)).await.expect(200);
        let twin = bed.call("GET", HUB_A, "/twins/a", request()).await.body;
        assert_eq!(twin["properties"]["desired"]["mode"], mode);
        assert_eq!(twin["properties"]["desired"]["$version"], version);
    }
}

#[tokio::test]
async fn bulk_ignores_case_and_applies_items_independently() {
    let bed = EmulatorBed::new().await;
    let bulk = |items: Value| bed.call("POST", HUB_A, "/devices/", request().body(items));
    let success = bulk(json!([
        { "id": "a", "importMode": "create", "tags": { "ring": 1 } },
        { "id": "b", "importMode": "Create", "status": "disabled" },
    ]));
    assert_eq!(success.await.expect(200).body, json!({ "isSuccessful": true, "errors": [], "warnings": [] }));
    let etag = bed.call("GET", HUB_A, "/devices/a", request()).await.body["etag"].clone();
    bulk(json!([{ "id": "a", "importMode": "UpdateIfMatchETag", "etag": etag, "status": "disabled" }]))
        .await
        .expect(200);
    let mixed = bulk(json!([
        { "id": "a", "importMode": "deleteIfMatchETag", "eTag": etag },
        { "id": "b", "importMode": "Delete" },
        { "id": "c", "importMode": "sideways" },
    ]));
    let mixed = mixed.await.expect(400).body;
    let codes: Vec<_> = mixed["errors"].as_array().unwrap().iter().map(|error| &error["errorCode"]).collect();
    assert_eq!(codes, ["PreconditionFailed", "ArgumentInvalid"]);
    bed.call("GET", HUB_A, "/devices/b", request()).await.expect(404);
    let twice = bulk(json!([{ "id": "t", "importMode": "create" }, { "id": "t", "importMode": "delete" }]));
    let twice = twice.await.expect(400);
    assert_eq!(twice.header("iothub-errorcode"), Some("DeviceDefinedMultipleTimes"));
    bed.call("GET", HUB_A, "/devices/t", request()).await.expect(404);
    let twin =
        bulk(json!([{ "id": "a", "importMode": "updateTwin", "properties": { "desired": { "x": 1 } } }]));
    twin.await.expect(200);
    let twin = bed.call("GET", HUB_A, "/twins/a", request()).await.body;
    assert_eq!((&twin["tags"]["ring"], &twin["properties"]["desired"]["x"]), (&json!(1), &json!(1)));
    let many: Vec<_> = (0..101).map(|index| json!({ "id": format!("x{index}") })).collect();
    bulk(json!(many)).await.expect(413);
}

#[tokio::test]
async fn queries_lag_behind_the_registry() {
    let bed = EmulatorBed::new().await;
    bed.command(Command::QueryLag { hub: HUB_A.into(), ms: 1_400 }).await;
    let ids = || async {
        let body = request().body(json!({ "query": "SELECT deviceId FROM devices" }));
        let page = bed.call("POST", HUB_A, "/devices/query", body).await.expect(200);
        assert_eq!(page.header("x-ms-item-type"), Some("Raw"));
        page.body.as_array().unwrap().iter().map(|row| row["deviceId"].clone()).collect::<Vec<_>>()
    };
    bed.call("PUT", HUB_A, "/devices/a", device("a")).await.expect(200);
    bed.call("GET", HUB_A, "/devices/a", request()).await.expect(200);
    assert!(ids().await.is_empty());
    bed.advance_ms(1_400);
    assert_eq!(ids().await, ["a"]);
    bed.call("DELETE", HUB_A, "/devices/a", request().with_header("if-match", "*")).await.expect(204);
    bed.call("GET", HUB_A, "/devices/a", request()).await.expect(404);
    assert_eq!(ids().await, ["a"]);
    bed.advance_ms(1_400);
    assert!(ids().await.is_empty());
}

#[tokio::test]
async fn method_response_follows_device_behaviour() {
    let bed = EmulatorBed::new().await;
    bed.call("PUT", HUB_A, "/devices/d", device("d")).await.expect(200);
    let body = |extra: Value| {
        let mut body = json!({ "methodName": "m", "payload": [1], "responseTimeoutInSeconds": 5 });
        body.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
        request().body(body)
    };
    let invoke = |extra: Value| bed.call("POST", HUB_A, "/twins/d/methods", body(extra));
    let offline = invoke(json!({})).await.expect(404);
    assert_eq!(offline.header("iothub-errorcode"), Some("DeviceNotOnline"));
    bed.command(Command::Connect { hub: HUB_A.into(), device: "d".into() }).await;
    assert_eq!(invoke(json!({})).await.expect(200).body, json!({ "status": 200, "payload": [1] }));
    let module = || bed.call("POST", HUB_A, "/twins/d/modules/m/methods", body(json!({})));
    assert_eq!(module().await.expect(404).header("iothub-errorcode"), Some("ModuleNotFound"));
    let module_body = json!({ "deviceId": "d", "moduleId": "m" });
    bed.call("PUT", HUB_A, "/devices/d/modules/m", request().body(module_body)).await.expect(200);
    module().await.expect(200);
    let behave = |behaviour| bed.command(Command::Behave { device: "d".into(), behaviour });
    behave(Behaviour::Fails { status: 500 }).await;
    assert_eq!(invoke(json!({})).await.expect(200).body["status"], 500);
    behave(Behaviour::Offline).await;
    invoke(json!({})).await.expect(404);
    behave(Behaviour::Slow { ms: 3_000 }).await;
    let slow = invoke(json!({}));
    let (slow, ()) = tokio::join!(slow, async {
        // Advance the clock until the slow call completes. It is the fourth call with status 200.
        while bed
            .command(Command::Calls)
            .await
            .get("hub.method 200")
            .is_none_or(|count| count.as_u64() < Some(4))
        {
            tokio::time::sleep(std::time::Duration::from_millis(2)).await;
            bed.advance_ms(500);
        }
    });
    slow.expect(200);
    behave(Behaviour::Echo).await;
    invoke(json!({ "connectTimeoutInSeconds": 300 })).await.expect(200);
    behave(Behaviour::Silent).await;
    let (timed_out, ()) = tokio::join!(invoke(json!({})), async {
        while bed.command(Command::Calls).await.get("hub.method 504").is_none() {
            tokio::time::sleep(std::time::Duration::from_millis(2)).await;
            bed.advance_ms(500);
        }
    });
    assert_eq!(timed_out.expect(504).header("iothub-errorcode"), Some("GatewayTimeout"));
    for bad in [
        json!({ "methodName": "" }),
        json!({ "responseTimeoutInSeconds": 4 }),
        json!({ "responseTimeoutInSeconds": 301 }),
        json!({ "connectTimeoutInSeconds": 301 }),
    ] {
        let rejected = invoke(bad.clone()).await.expect(400);
        assert_eq!(rejected.header("iothub-errorcode"), Some("ArgumentInvalid"), "{bad}");
    }
    let disabled = json!({ "deviceId": "d", "status": "disabled" });
    bed.call("PUT", HUB_A, "/devices/d", request().with_header("if-match", "*").body(disabled))
        .await
        .expect(200);
    let not_found = invoke(json!({})).await.expect(404);
    assert_eq!(not_found.header("iothub-errorcode"), Some("DeviceNotFound"), "disabled counts as not found");
}

#[tokio::test]
async fn burst_is_delayed_then_rejected() {
    let bed = EmulatorBed::new().await;
    let get = |limit| tokio::time::timeout(limit, bed.call("GET", HUB_A, "/devices/none", request()));
    for _ in 0..100 {
        get(std::time::Duration::from_secs(60)).await.expect("delayed within the quota").expect(404);
    }
    // The clock is stopped, so a delayed request never returns.
    let over = get(std::time::Duration::from_millis(200)).await;
    assert!(over.is_err(), "the first request over the quota must be delayed, not rejected");
    bed.command(Command::Throttle { enabled: true, factor: 0.01 }).await;
    let rejected = bed.call("GET", HUB_A, "/devices/none", request()).await.expect(429);
    assert_eq!(rejected.header("iothub-errorcode"), Some("ThrottlingBacklogTimeout"));
    assert_eq!((rejected.header("retry-after"), rejected.header("connection")), (None, Some("close")));
}

#[tokio::test]
async fn device_responses_have_an_etag_header() {
    let bed = EmulatorBed::new().await;
    for (method, request) in [("PUT", device("d")), ("GET", request())] {
        let response = bed.call(method, HUB_A, "/devices/d", request).await.expect(200);
        let quoted = format!("\"{}\"", response.body["etag"].as_str().unwrap());
        assert_eq!(response.header("etag"), Some(quoted.as_str()), "{method}");
    }
}

#[tokio::test]
async fn empty_if_match_creates_an_identity() {
    let bed = EmulatorBed::new().await;
    for (id, etag) in [("quoted", "\"\""), ("bare", "")] {
        for path in [format!("/devices/{id}"), format!("/devices/{id}/modules/m")] {
            let create = || bed.call("PUT", HUB_A, &path, device(id).with_header("if-match", etag));
            create().await.expect(200);
            create().await.expect(409);
        }
    }
}

#[tokio::test]
async fn first_change_raises_the_desired_version() {
    let bed = EmulatorBed::new().await;
    bed.call("PUT", HUB_A, "/devices/d", device("d")).await.expect(200);
    let twin = bed.call("GET", HUB_A, "/twins/d", request()).await.expect(200).body;
    assert_eq!(twin["properties"]["desired"]["$version"], 1);
    let change = request().body(json!({ "properties": { "desired": { "x": 1 } } }));
    let twin = bed.call("PATCH", HUB_A, "/twins/d", change).await.expect(200).body;
    assert_eq!(twin["properties"]["desired"]["$version"], 2);
    assert_eq!(twin["properties"]["reported"]["$version"], 1);
}

#[tokio::test]
async fn query_reads_names_in_double_brackets() {
    let bed = EmulatorBed::with_config(|config| config.hubs[0].query_lag_ms = 0).await;
    let tags = json!({ "group": "a", "it's,(x)": { "from": 1 } });
    let items = json!([{ "id": "d", "tags": tags }, { "id": "other" }]);
    bed.call("POST", HUB_A, "/devices", request().body(items)).await.expect(200);
    let query =
        |text: &str| bed.call("POST", HUB_A, "/devices/query", request().body(json!({ "query": text })));
    let found = query("SELECT tags.[[it's,(x)]].[[from]] FROM devices WHERE [[tags]].[[group]] = 'a'").await;
    assert_eq!(found.expect(200).body, json!([{ "from": 1 }]));
    query("SELECT * FROM devices WHERE tags.[[group = 'a'").await.expect(400);
}
