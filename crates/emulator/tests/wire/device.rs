//! The DPS device API: registration, reprovisioning and webhooks.

use std::sync::Arc;

use berth_emulator::{Command, FailedRegistration, MoveMode, RegisterWhileAssigning};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use crate::support::*;

/// Returns the HTTP status of a GET for the device on hub A and on hub B.
async fn hub_statuses(bed: &EmulatorBed, id: &str) -> [u16; 2] {
    let path = format!("/devices/{id}");
    [
        bed.call("GET", HUB_A, &path, request()).await.status,
        bed.call("GET", HUB_B, &path, request()).await.status,
    ]
}

#[tokio::test]
async fn device_registers_with_individual_key() {
    let bed = EmulatorBed::new().await;
    let extra = json!({ "iotHubs": [HUB_A], "deviceId": "Pump#1", "capabilities": { "iotEdge": true },
        "initialTwin": { "tags": { "ring": 1 }, "properties": { "desired": { "on": true } } } });
    bed.enroll("Dev-1", extra).await;
    let accepted = bed
        .device("PUT", "dev-1", "/register", &key(), json!({ "registrationId": "dev-1" }))
        .await
        .expect(202);
    assert_eq!(accepted.header("retry-after"), Some("3"));
    assert_eq!(
        accepted.header("location"),
        Some(&*format!("https://{GLOBAL}/{SCOPE}/registrations/dev-1/register"))
    );
    assert_eq!(accepted.body["status"], "assigning");
    let operation = accepted.body["operationId"].as_str().unwrap();
    let suffix = format!("/operations/{operation}");
    let running = bed.device("GET", "dev-1", &suffix, &key(), json!({})).await.expect(202);
    assert_eq!(
        running.body["registrationState"],
        json!({ "registrationId": "Dev-1", "status": "assigning" })
    );
    assert_eq!(hub_statuses(&bed, "Pump%231").await, [404, 404]);
    bed.advance_ms(1_000);
    let done = bed.device("GET", "dev-1", &suffix, &key(), json!({})).await.expect(200).body;
    assert_eq!(done["status"], "assigned");
    let state = &done["registrationState"];
    assert_eq!(state["assignedHub"], HUB_A);
    assert_eq!(state["deviceId"], "Pump#1");
    assert_eq!(state["substatus"], "initialAssignment");
    assert_eq!(state["symmetricKey"], json!({}));
    assert_eq!(hub_statuses(&bed, "Pump%231").await, [200, 404]);
    let twin = bed.call("GET", HUB_A, "/twins/Pump%231", request()).await.expect(200).body;
    assert_eq!((&twin["tags"]["ring"], &twin["properties"]["desired"]["on"]), (&json!(1), &json!(true)));
    let record = bed.call("GET", DPS, "/registrations/DEV-1", request()).await.expect(200).body;
    assert_eq!(record["status"], "assigned");
    let enrollment = bed.call("GET", DPS, "/enrollments/dev-1", request()).await.body;
    assert_eq!(enrollment["registrationState"], record);
    let looked_up =
        bed.device("POST", "dev-1", "", &key(), json!({ "registrationId": "dev-1" })).await.expect(200);
    assert_eq!(looked_up.body, done["registrationState"], "a lookup returns the state without the operation");
    bed.device("GET", "dev-1", "/operations/other", &key(), json!({})).await.expect(404);
}

#[tokio::test]
async fn device_registers_with_derived_key() {
    let bed = EmulatorBed::new().await;
    let keys = json!({ "primaryKey": KEY, "secondaryKey": KEY });
    let group =
        json!({ "enrollmentGroupId": "g", "attestation": { "type": "symmetricKey", "symmetricKey": keys } });
    assert_eq!(
        bed.device("PUT", "dev-1", "/register", &key(), json!({})).await.expect(404).body["errorCode"],
        404_204
    );
    bed.call("PUT", DPS, "/enrollmentGroups/g", request().body(group)).await.expect(200);
    let mac = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, &key());
    let derived = ring::hmac::sign(&mac, b"dev-1").as_ref().to_vec();
    assert_eq!(
        bed.device("PUT", "dev-1", "/register", &key(), json!({})).await.expect(401).body["errorCode"],
        401_002
    );
    let done = bed.register("dev-1", &derived).await;
    assert_eq!(done["registrationState"]["symmetricKey"], json!({ "enrollmentGroupId": "g" }));
    assert_eq!(done["registrationState"]["deviceId"], "dev-1");
    let rows = bed.call("POST", DPS, "/registrations/g/query", request()).await.expect(200).body;
    assert_eq!(rows[0]["registrationId"], "dev-1");
    // An individual enrollment takes precedence, so the derived key stops working.
    bed.enroll("dev-1", json!({})).await;
    bed.device("PUT", "dev-1", "/register", &derived, json!({})).await.expect(401);
    let done = bed.register("dev-1", &key()).await;
    assert_eq!(done["registrationState"]["symmetricKey"], json!({}));
}

#[tokio::test]
async fn enrollment_change_applies_at_next_registration() {
    let bed = EmulatorBed::new().await;
    bed.enroll("dev-1", json!({ "iotHubs": [HUB_A] })).await;
    bed.register("dev-1", &key()).await;
    let patch = request().body(json!({ "tags": { "kept": true } }));
    bed.call("PATCH", HUB_A, "/twins/dev-1", patch).await.expect(200);
    bed.enroll("dev-1", json!({ "iotHubs": [HUB_B] })).await;
    let record = bed.call("GET", DPS, "/registrations/dev-1", request()).await.body;
    assert_eq!(record["assignedHub"], HUB_A);
    bed.advance_ms(600_000);
    assert_eq!(hub_statuses(&bed, "dev-1").await, [200, 404]);
    let moved = bed.register("dev-1", &key()).await;
    assert_eq!(moved["registrationState"]["assignedHub"], HUB_B);
    assert_eq!(moved["registrationState"]["substatus"], "deviceDataMigrated");
    assert_eq!(hub_statuses(&bed, "dev-1").await, [404, 200]);
    let twin = bed.call("GET", HUB_B, "/twins/dev-1", request()).await.body;
    assert_eq!(twin["tags"], json!({ "kept": true }));
}

#[tokio::test]
async fn reset_policy_clears_twin_and_never_policy_keeps_hub() {
    let bed = EmulatorBed::new().await;
    let reset = json!({ "updateHubAssignment": true, "migrateDeviceData": false });
    let never = json!({ "updateHubAssignment": false, "migrateDeviceData": false });
    let twin = json!({ "tags": { "initial": 1 }, "properties": { "desired": {} } });
    bed.enroll("dev-1", json!({ "iotHubs": [HUB_A], "initialTwin": twin })).await;
    bed.register("dev-1", &key()).await;
    let tags = |hub| {
        let bed = &bed;
        async move { bed.call("GET", hub, "/twins/dev-1", request()).await.expect(200).body["tags"].clone() }
    };
    let patch = request().body(json!({ "tags": { "later": 2 } }));
    bed.call("PATCH", HUB_A, "/twins/dev-1", patch.clone()).await.expect(200);
    bed.enroll("dev-1", json!({ "iotHubs": [HUB_B], "initialTwin": twin, "reprovisionPolicy": never })).await;
    let unchanged = bed.register("dev-1", &key()).await;
    assert_eq!(unchanged["registrationState"]["assignedHub"], HUB_A);
    assert_eq!(unchanged["registrationState"]["substatus"], "initialAssignment");
    assert_eq!(tags(HUB_A).await, json!({ "initial": 1, "later": 2 }));
    bed.enroll("dev-1", json!({ "iotHubs": [HUB_B], "initialTwin": twin, "reprovisionPolicy": reset })).await;
    let moved = bed.register("dev-1", &key()).await;
    assert_eq!(moved["registrationState"]["substatus"], "deviceDataReset");
    assert_eq!(tags(HUB_B).await, json!({ "initial": 1 }));
    // The reset also applies if the hub does not change.
    bed.call("PATCH", HUB_B, "/twins/dev-1", patch).await.expect(200);
    assert_eq!(bed.register("dev-1", &key()).await["registrationState"]["substatus"], "deviceDataReset");
    assert_eq!(tags(HUB_B).await, json!({ "initial": 1 }));
    assert_eq!(hub_statuses(&bed, "dev-1").await, [404, 200]);
}

#[tokio::test]
async fn move_mode_determines_which_hub_has_identity() {
    for (moving, during, after) in [
        (MoveMode::Neither, [404, 404], [404, 200]),
        (MoveMode::Atomic, [200, 404], [404, 200]),
        (MoveMode::Both, [200, 404], [200, 200]),
    ] {
        let bed = EmulatorBed::new().await;
        bed.command(Command::Moving { dps: DPS.into(), moving, overlap_ms: 5_000 }).await;
        bed.enroll("dev-1", json!({ "iotHubs": [HUB_A] })).await;
        bed.register("dev-1", &key()).await;
        bed.enroll("dev-1", json!({ "iotHubs": [HUB_B] })).await;
        bed.device("PUT", "dev-1", "/register", &key(), json!({})).await.expect(202);
        assert_eq!(hub_statuses(&bed, "dev-1").await, during, "{moving:?}");
        bed.advance_ms(1_000);
        assert_eq!(hub_statuses(&bed, "dev-1").await, after, "{moving:?}");
        bed.advance_ms(5_000);
        assert_eq!(hub_statuses(&bed, "dev-1").await, [404, 200], "{moving:?}");
    }
}

#[tokio::test]
async fn deleted_registration_reuses_hub_identity() {
    let bed = EmulatorBed::new().await;
    bed.enroll("dev-1", json!({ "iotHubs": [HUB_A] })).await;
    bed.register("dev-1", &key()).await;
    bed.call("DELETE", DPS, "/registrations/dev-1", request()).await.expect(204);
    assert_eq!(
        bed.call("GET", DPS, "/registrations/dev-1", request()).await.expect(404).body["errorCode"],
        404_202
    );
    assert_eq!(hub_statuses(&bed, "dev-1").await, [200, 404]);
    let again = bed.register("dev-1", &key()).await;
    assert_eq!(again["registrationState"]["substatus"], "reprovisionedToInitialAssignment");
}

#[tokio::test]
async fn disabled_enrollment_keeps_hub_identity() {
    let bed = EmulatorBed::new().await;
    bed.enroll("dev-1", json!({ "iotHubs": [HUB_A] })).await;
    bed.register("dev-1", &key()).await;
    bed.enroll("dev-1", json!({ "iotHubs": [HUB_A], "provisioningStatus": "disabled" })).await;
    let response = bed.device("PUT", "dev-1", "/register", &key(), json!({})).await.expect(200).body;
    let state = json!({ "registrationId": "dev-1", "status": "disabled" });
    assert_eq!(response, json!({ "operationId": "", "status": "disabled", "registrationState": state }));
    assert_eq!(hub_statuses(&bed, "dev-1").await, [200, 404]);
}

#[tokio::test]
async fn concurrent_registrations_conflict_by_default() {
    let bed = EmulatorBed::new().await;
    bed.enroll("dev-1", json!({})).await;
    bed.device("PUT", "dev-1", "/register", &key(), json!({})).await.expect(202);
    let second = bed.device("PUT", "dev-1", "/register", &key(), json!({})).await.expect(409).body;
    assert_eq!((&second["errorCode"], &second["message"]), (&json!(409_203), &json!("Precondition failed.")));

    let starting = EmulatorBed::with_config(|config| {
        config.switches.register_while_assigning = RegisterWhileAssigning::SameOperation;
    });
    let bed = starting.await;
    bed.enroll("dev-1", json!({})).await;
    let first = bed.device("PUT", "dev-1", "/register", &key(), json!({})).await.expect(202).body;
    let second = bed.device("PUT", "dev-1", "/register", &key(), json!({})).await.expect(202).body;
    assert_eq!(first["operationId"], second["operationId"]);
}

#[tokio::test]
async fn allocation_follows_enrollment_policy() {
    let bed = EmulatorBed::new().await;
    let hub = |id: &'static str, extra: Value| {
        let bed = &bed;
        async move {
            bed.enroll(id, extra).await;
            bed.register(id, &key()).await["registrationState"]["assignedHub"].clone()
        }
    };
    assert_eq!(hub("near", json!({ "allocationPolicy": "geoLatency" })).await, HUB_B);
    assert_eq!(hub("first", json!({ "allocationPolicy": "static" })).await, HUB_A);
    assert_eq!(
        hub("listed", json!({ "allocationPolicy": "static", "iotHubs": [HUB_B, HUB_A] })).await,
        HUB_B
    );
    assert_eq!(hub("legacy", json!({ "iotHubHostName": HUB_B })).await, HUB_B);
    let hashed = hub("hashed", json!({})).await;
    assert_eq!(hub("hashed", json!({ "allocationPolicy": "hashed" })).await, hashed);
}

#[tokio::test]
async fn registrations_and_polls_have_separate_quotas() {
    let bed =
        EmulatorBed::with_config(|config| config.switches.registrations_count_as_operations = true).await;
    bed.enroll("dev-1", json!({ "iotHubs": [HUB_A] })).await;
    let accepted = bed.device("PUT", "dev-1", "/register", &key(), json!({})).await.expect(202).body;
    let suffix = format!("/operations/{}", accepted["operationId"].as_str().unwrap());
    for _ in 0..5 {
        bed.device("GET", "dev-1", &suffix, &key(), json!({})).await.expect(202);
    }
    let rejected = bed.device("GET", "dev-1", &suffix, &key(), json!({})).await.expect(429);
    assert_eq!((&rejected.body["errorCode"], rejected.header("retry-after")), (&json!(429_001), Some("2")));
    bed.advance_ms(2_000);
    bed.device("GET", "dev-1", &suffix, &key(), json!({})).await.expect(200);
    let mut registered = 0;
    while bed.device("PUT", "dev-1", "/register", &key(), json!({})).await.status != 429 {
        registered += 1;
        assert!(registered < 1_100);
    }
    // The quota is 1,000 per minute. The few tokens that the setup used have been refilled.
    assert!(registered > 950, "{registered}");
    let by_service = bed.call("GET", DPS, "/enrollments/dev-1", request()).await.expect(429);
    assert_eq!(by_service.header("retry-after"), None);
}

#[tokio::test]
async fn target_outage_fails_move_and_restores_identity() {
    let bed = EmulatorBed::new().await;
    bed.enroll("dev-1", json!({ "iotHubs": [HUB_A] })).await;
    bed.register("dev-1", &key()).await;
    bed.enroll("dev-1", json!({ "iotHubs": [HUB_B] })).await;
    bed.command(Command::Outage { service: HUB_B.into(), out: true }).await;
    let failed = bed.register("dev-1", &key()).await;
    assert_eq!(failed["status"], "failed");
    assert_eq!(failed["registrationState"]["errorCode"], 500_001);
    bed.command(Command::Outage { service: HUB_B.into(), out: false }).await;
    assert_eq!(hub_statuses(&bed, "dev-1").await, [200, 404]);
    assert_eq!(bed.register("dev-1", &key()).await["registrationState"]["assignedHub"], HUB_B);
}

#[tokio::test]
async fn assignments_wait_for_target_registry_quota() {
    let bed = EmulatorBed::with_config(|config| config.throttle.factor = 0.1).await;
    bed.command(Command::Throttle { enabled: false, factor: 0.1 }).await;
    for index in 0..12 {
        bed.enroll(&format!("dev-{index}"), json!({ "iotHubs": [HUB_A] })).await;
    }
    bed.command(Command::Throttle { enabled: true, factor: 0.1 }).await;
    for index in 0..12 {
        let id = format!("dev-{index}");
        bed.device("PUT", &id, "/register", &key(), json!({})).await.expect(202);
    }
    async fn devices(bed: &EmulatorBed) -> u64 {
        bed.command(Command::Status).await["hubs"][0]["devices"].as_u64().unwrap()
    }
    bed.advance_ms(1_000);
    // The quota is ten per minute: a burst of ten, then one every six seconds.
    assert_eq!(devices(&bed).await, 10);
    bed.advance_ms(6_000);
    assert_eq!(devices(&bed).await, 11);
    bed.advance_ms(6_000);
    assert_eq!(devices(&bed).await, 12);
}

/// Starts a webhook that returns `responses` in order. Returns its URL and the recorded request bodies.
async fn webhook(responses: Vec<(u16, Value)>) -> (String, Arc<Mutex<Vec<Value>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/allocate?code=hidden", listener.local_addr().unwrap());
    let requests = Arc::new(Mutex::new(Vec::new()));
    let recorded = Arc::clone(&requests);
    tokio::spawn(async move {
        for (status, response) in responses {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = Vec::new();
            let body = loop {
                let mut buffer = [0; 8_192];
                let read = stream.read(&mut buffer).await.unwrap();
                request.extend_from_slice(&buffer[..read]);
                let text = String::from_utf8_lossy(&request);
                let Some((head, body)) = text.split_once("\r\n\r\n") else { continue };
                let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")).unwrap();
                if body.len() >= length.parse().unwrap() {
                    break serde_json::from_str(body).unwrap();
                }
            };
            recorded.lock().push(body);
            let response = response.to_string();
            let head = format!("HTTP/1.1 {status} X\r\ncontent-length: {}\r\n\r\n{response}", response.len());
            stream.write_all(head.as_bytes()).await.unwrap();
        }
    });
    (url, requests)
}

fn custom_allocation(url: &str) -> Value {
    json!({
        "allocationPolicy": "custom",
        "customAllocationDefinition": { "webhookUrl": url, "apiVersion": "2021-10-01" },
    })
}

/// Registers `dev-1` and polls until the operation ends. Advances the clock by `step_ms` after each poll.
async fn register_by_webhook(bed: &EmulatorBed, step_ms: u64) -> Value {
    let accepted = bed
        .device("PUT", "dev-1", "/register", &key(), json!({ "payload": { "kind": "pump" } }))
        .await
        .expect(202)
        .body;
    let suffix = format!("/operations/{}", accepted["operationId"].as_str().unwrap());
    for _ in 0..2_000 {
        let polled = bed.device("GET", "dev-1", &suffix, &key(), json!({})).await;
        match polled.status {
            200 => return polled.body,
            202 => {}
            other => panic!("{other} {}", polled.text),
        }
        tokio::time::sleep(std::time::Duration::from_millis(2)).await;
        bed.advance_ms(step_ms);
    }
    panic!("the registration did not complete");
}

#[tokio::test]
async fn webhook_receives_context_and_chooses_hub() {
    let bed = EmulatorBed::new().await;
    bed.command(Command::Throttle { enabled: false, factor: 1.0 }).await;
    let response = json!({ "iotHubHostName": HUB_B, "payload": { "hello": 1 },
        "initialTwin": { "tags": { "by": "hook" }, "properties": { "desired": {} } } });
    let (url, requests) = webhook(vec![(200, response), (200, json!({ "iotHubHostName": HUB_A }))]).await;
    bed.enroll("dev-1", custom_allocation(&url)).await;
    let done = register_by_webhook(&bed, 100).await;
    assert_eq!(done["registrationState"]["assignedHub"], HUB_B);
    assert_eq!(done["registrationState"]["payload"], json!({ "hello": 1 }));
    let twin = bed.call("GET", HUB_B, "/twins/dev-1", request()).await.body;
    assert_eq!(twin["tags"], json!({ "by": "hook" }));
    let first = requests.lock()[0].clone();
    assert_eq!(first["linkedHubs"], json!([HUB_A, HUB_B]));
    let context = json!({ "registrationId": "dev-1", "symmetricKey": {}, "payload": { "kind": "pump" } });
    assert_eq!(first["deviceRuntimeContext"], context);
    let enrollment = &first["individualEnrollment"];
    assert!(enrollment["etag"].as_str().unwrap().starts_with('"'), "the inner, quoted etag");
    assert!(
        enrollment["customAllocationDefinition"]["webhookUrl"].as_str().unwrap().ends_with("/allocate?****")
    );
    assert!(!first.to_string().contains(KEY) && !first.to_string().contains("hidden"));
    let moved = register_by_webhook(&bed, 100).await;
    assert_eq!(moved["registrationState"]["assignedHub"], HUB_A);
    let context = requests.lock()[1]["deviceRuntimeContext"].clone();
    assert_eq!(
        (&context["currentIotHubHostName"], &context["currentDeviceId"]),
        (&json!(HUB_B), &json!("dev-1"))
    );
}

#[tokio::test]
async fn webhook_failures_map_to_error_codes() {
    for (responses, code) in [
        (vec![(400, json!({}))], 400_207),
        (vec![(401, json!({}))], 400_209),
        (vec![(200, json!({}))], 400_208),
        (vec![(200, json!({ "iotHubHostName": null }))], 400_208),
        (vec![(200, json!({ "iotHubHostName": 5 }))], 400_207),
        (vec![(200, json!([]))], 400_207),
        (vec![(200, json!({ "iotHubHostName": HUB_A, "initialTwin": { "tags": { "a.b": 1 } } }))], 400_207),
        (vec![(200, json!({ "iotHubHostName": "hub-c.azure-devices.net" }))], 400_207),
        (vec![(503, json!({})); 11], 400_207),
    ] {
        let bed = EmulatorBed::new().await;
        bed.command(Command::Throttle { enabled: false, factor: 1.0 }).await;
        let response = responses[0].clone();
        let attempts = responses.len();
        let (url, requests) = webhook(responses).await;
        bed.enroll("dev-1", custom_allocation(&url)).await;
        let done = register_by_webhook(&bed, 5_000).await;
        assert_eq!(done["status"], "failed", "{response:?}");
        assert_eq!(done["registrationState"]["errorCode"], code, "{response:?}");
        assert_eq!(requests.lock().len(), attempts);
        assert_eq!(
            bed.call("GET", DPS, "/registrations/dev-1", request()).await.expect(404).body["errorCode"],
            404_202
        );
    }
}

#[tokio::test]
async fn failing_webhook_does_not_block_others() {
    let bed = EmulatorBed::new().await;
    bed.command(Command::Throttle { enabled: false, factor: 1.0 }).await;
    // Equal to the webhook concurrency limit. All of these requests will be waiting for a retry.
    const DEAD: usize = 64;
    let (dead, requests) = webhook(vec![(503, json!({})); DEAD]).await;
    for index in 0..DEAD {
        let id = format!("dead-{index}");
        bed.enroll(&id, custom_allocation(&dead)).await;
        let body = json!({ "registrationId": id });
        bed.device("PUT", &id, "/register", &key(), body).await.expect(202);
    }
    while requests.lock().len() < DEAD {
        tokio::time::sleep(std::time::Duration::from_millis(2)).await;
    }
    let (url, _) = webhook(vec![(200, json!({ "iotHubHostName": HUB_B }))]).await;
    bed.enroll("dev-1", custom_allocation(&url)).await;
    assert_eq!(register_by_webhook(&bed, 5).await["registrationState"]["assignedHub"], HUB_B);
}

#[tokio::test]
async fn device_id_change_follows_reprovision_policy() {
    let bed = EmulatorBed::new().await;
    let policy = |update, migrate| json!({ "updateHubAssignment": update, "migrateDeviceData": migrate });
    let enroll = async |device: &str, policy: Value| {
        let twin = json!({ "tags": { "initial": 1 } });
        let extra = json!({ "iotHubs": [HUB_A], "deviceId": device, "initialTwin": twin, "reprovisionPolicy": policy });
        bed.enroll("dev-1", extra).await;
        bed.register("dev-1", &key()).await["registrationState"].clone()
    };
    let tags = async |device: &str| {
        let twin = bed.call("GET", HUB_A, &format!("/twins/{device}"), request()).await;
        (twin.status, twin.body["tags"].clone())
    };
    enroll("one", policy(true, true)).await;
    let patch = request().body(json!({ "tags": { "later": 2 } }));
    bed.call("PATCH", HUB_A, "/twins/one", patch).await.expect(200);
    bed.command(Command::Connect { hub: HUB_A.into(), device: "one".into() }).await;

    let unchanged = enroll("two", policy(false, false)).await;
    assert_eq!(
        (&unchanged["deviceId"], &unchanged["substatus"]),
        (&json!("one"), &json!("initialAssignment"))
    );
    assert_eq!((tags("one").await.0, tags("two").await.0), (200, 404));

    let migrated = enroll("two", policy(true, true)).await;
    assert_eq!(
        (&migrated["deviceId"], &migrated["substatus"]),
        (&json!("two"), &json!("deviceDataMigrated"))
    );
    assert_eq!(tags("one").await.0, 404);
    assert_eq!(tags("two").await, (200, json!({ "initial": 1, "later": 2 })));
    assert_eq!(bed.command(Command::Status).await["hubs"][0]["connected"], 0);

    let reset = enroll("three", policy(true, false)).await;
    assert_eq!((&reset["deviceId"], &reset["substatus"]), (&json!("three"), &json!("deviceDataReset")));
    assert_eq!(tags("two").await.0, 404);
    assert_eq!(tags("three").await, (200, json!({ "initial": 1 })));
}

#[tokio::test]
async fn failed_registration_is_visible_with_switch() {
    let bed =
        EmulatorBed::with_config(|config| config.switches.failed_registration = FailedRegistration::State)
            .await;
    bed.command(Command::Throttle { enabled: false, factor: 1.0 }).await;
    let (url, _) = webhook(vec![(400, json!({}))]).await;
    bed.enroll("dev-1", custom_allocation(&url)).await;
    register_by_webhook(&bed, 100).await;
    let state = bed.call("GET", DPS, "/registrations/dev-1", request()).await.expect(200).body;
    assert_eq!(state["errorMessage"], "Custom allocation failed with status code: 400");
    assert!(state.get("assignedHub").is_none());
}

#[tokio::test]
async fn invalid_device_requests_are_rejected() {
    let bed = EmulatorBed::new().await;
    bed.enroll("dev-1", json!({})).await;
    let other = json!({ "registrationId": "dev-2" });
    assert_eq!(
        bed.device("PUT", "dev-1", "/register", &key(), other).await.expect(400).body["errorCode"],
        400_004
    );
    for (method, suffix) in [("PUT", "/register"), ("POST", "")] {
        let without_id = json!({ "registrationId": null });
        let rejected = bed.device(method, "dev-1", suffix, &key(), without_id).await.expect(400);
        assert_eq!(rejected.body["errorCode"], 400_004);
    }
    for (method, suffix) in [("POST", "/register"), ("GET", ""), ("PUT", "/operations/x")] {
        bed.device(method, "dev-1", suffix, &key(), json!({})).await.expect(405);
    }
    let missing = sas("0ne00000009/registrations/dev-1", &key(), None, START.unix_seconds() + 99);
    let target = "/0ne00000009/registrations/dev-1/register?api-version=2019-03-31";
    bed.send("PUT", GLOBAL, target, request().with_header("authorization", missing.clone()))
        .await
        .expect(404);
    let target = format!("/{SCOPE}/registrations/dev-1/register?api-version=2019-03-31");
    bed.send("PUT", GLOBAL, &target, request().with_header("authorization", missing)).await.expect(401);
    bed.send("PUT", GLOBAL, &target, request()).await.expect(401);
}
