//! Compares responses with the bodies in `tests/bodies`, which come from Azure or its documentation. Field
//! names and value types must match exactly.

use berth_emulator::Command;
use serde_json::{Value, json};

use crate::support::*;

/// Fields whose values must also match.
const EXACT: [&str; 9] = [
    "status",
    "substatus",
    "type",
    "errorCode",
    "isSuccessful",
    "connectionState",
    "endpointStatus",
    "message",
    "operation",
];

fn recorded(name: &str) -> Value {
    let path = format!("{}/tests/bodies/{name}.json", env!("CARGO_MANIFEST_DIR"));
    serde_json::from_str(&std::fs::read_to_string(path).unwrap()).unwrap()
}

/// Reduces an ID to its separators and the lengths of its hexadecimal parts.
fn id_pattern(text: &str) -> String {
    let mut id_pattern = String::new();
    for (index, word) in text.split(|c: char| !c.is_ascii_alphanumeric()).enumerate() {
        if index > 0 {
            id_pattern.push('.');
        }
        if word.len() > 3 && word.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            id_pattern.push_str(&format!("x{}", word.len()));
        }
    }
    id_pattern
}

fn is_time(text: &str) -> bool {
    let bytes = text.as_bytes();
    text.len() >= 20 && text.ends_with('Z') && bytes[4] == b'-' && bytes[10] == b'T' && bytes[13] == b':'
}

#[track_caller]
fn compare(path: &str, recorded: &Value, actual: &Value) {
    match (recorded, actual) {
        (Value::Object(a), Value::Object(b)) => {
            let keys = |object: &serde_json::Map<String, Value>| object.keys().cloned().collect::<Vec<_>>();
            assert_eq!(keys(a), keys(b), "keys of {path}");
            for (name, value) in a {
                let path = format!("{path}/{name}");
                if EXACT.contains(&name.as_str()) && !value.is_object() {
                    assert_eq!(value, &b[name], "{path}");
                }
                compare(&path, value, &b[name]);
            }
        }
        (Value::Array(a), Value::Array(b)) => {
            assert_eq!(a.is_empty(), b.is_empty(), "{path}");
            for actual in b {
                compare(&format!("{path}[]"), &a[0], actual);
            }
        }
        (Value::String(a), Value::String(b)) if path.ends_with("/Message") && a.starts_with('{') => {
            compare(path, &serde_json::from_str(a).unwrap(), &serde_json::from_str(b).unwrap());
        }
        (Value::String(a), Value::String(b)) if path.ends_with("/Message") => {
            assert_eq!(a.split(';').next(), b.split(';').next(), "{path}");
        }
        (Value::String(a), Value::String(b)) => {
            assert_eq!(is_time(a), is_time(b), "{path}: {a} {b}");
            if path.ends_with("/trackingId") || path.ends_with("/operationId") {
                assert_eq!(id_pattern(a).len(), id_pattern(b).len(), "{path}: {a} {b}");
            }
        }
        (Value::Number(_), Value::Number(_))
        | (Value::Bool(_), Value::Bool(_))
        | (Value::Null, Value::Null) => {}
        _ => panic!("{path}: recorded {recorded}, actual {actual}"),
    }
}

#[track_caller]
fn assert_shape(name: &str, actual: &Value) {
    compare(name, &recorded(name), actual);
}

#[test]
fn comparison_detects_differences() {
    let differs = |a: Value, b: Value| std::panic::catch_unwind(|| compare("", &a, &b)).is_err();
    assert!(differs(json!({ "a": 1 }), json!({ "a": 1, "b": null })));
    assert!(differs(json!({ "a": 1, "b": null }), json!({ "a": 1 })));
    assert!(differs(json!({ "a": 1 }), json!({ "a": "1" })));
    assert!(differs(json!({ "status": "assigned" }), json!({ "status": "Assigned" })));
    assert!(differs(json!({ "at": "2020-04-10T03:11:13Z" }), json!({ "at": "now" })));
    assert!(!differs(json!({ "at": "2020-04-10T03:11:13.1Z" }), json!({ "at": "2021-04-10T03:11:13Z" })));
}

#[tokio::test]
async fn dps_service_bodies_match_azure() {
    let bed = EmulatorBed::new().await;
    bed.enroll("dev1", json!({ "iotHubs": [HUB_A] })).await;
    let enrollment = bed.call("GET", DPS, "/enrollments/dev1", request()).await.body;
    assert_shape("dps_unregistered_state", &enrollment["registrationState"]);
    bed.register("dev1", &key()).await;
    assert_shape(
        "dps_registration_state",
        &bed.call("GET", DPS, "/registrations/dev1", request()).await.body,
    );
    let item = json!({ "registrationId": "dev1", "attestation": { "type": "symmetricKey" } });
    let other = json!({ "registrationId": "dev2", "attestation": { "type": "symmetricKey" } });
    let bulk = |item: &Value| request().body(json!({ "mode": "create", "enrollments": [item] }));
    assert_shape("dps_bulk_success", &bed.call("POST", DPS, "/enrollments", bulk(&other)).await.body);
    assert_shape("dps_bulk_clash", &bed.call("POST", DPS, "/enrollments", bulk(&item)).await.body);
    let group = json!({ "enrollmentGroupId": "g", "attestation": { "type": "symmetricKey" } });
    let bulk = request().body(json!({ "mode": "create", "enrollmentGroups": [group] }));
    bed.call("POST", DPS, "/enrollmentGroups", bulk.clone()).await;
    assert_shape("dps_bulk_group_clash", &bed.call("POST", DPS, "/enrollmentGroups", bulk).await.body);
    let bad_token = request().with_header("authorization", "Bearer unknown");
    assert_shape(
        "dps_error_401",
        &bed.call("GET", DPS, "/enrollments/dev1", bad_token).await.expect(401).body,
    );
    assert_shape(
        "dps_error_404",
        &bed.call("GET", DPS, "/enrollmentGroups/none", request()).await.expect(404).body,
    );
    bed.command(Command::Throttle { enabled: true, factor: 0.001 }).await;
    bed.call("GET", DPS, "/enrollments/dev1", request()).await;
    assert_shape(
        "dps_error_429",
        &bed.call("GET", DPS, "/enrollments/dev1", request()).await.expect(429).body,
    );
}

#[tokio::test]
async fn device_api_bodies_match_azure() {
    let bed = EmulatorBed::new().await;
    bed.enroll("dev1", json!({})).await;
    let accepted = bed.device("PUT", "dev1", "/register", &key(), json!({})).await.body;
    assert_shape("device_registering", &accepted);
    let suffix = format!("/operations/{}", accepted["operationId"].as_str().unwrap());
    assert_shape("device_polling", &bed.device("GET", "dev1", &suffix, &key(), json!({})).await.body);
    let conflict = bed.device("PUT", "dev1", "/register", &key(), json!({})).await.expect(409).body;
    assert_shape("dps_error_409", &conflict);
    bed.advance_ms(2_000);
    assert_shape(
        "device_assigned_individual",
        &bed.device("GET", "dev1", &suffix, &key(), json!({})).await.body,
    );

    let keys = json!({ "primaryKey": KEY, "secondaryKey": KEY });
    let group =
        json!({ "enrollmentGroupId": "g", "attestation": { "type": "symmetricKey", "symmetricKey": keys } });
    bed.call("PUT", DPS, "/enrollmentGroups/g", request().body(group)).await.expect(200);
    let mac = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, &key());
    let derived = ring::hmac::sign(&mac, b"dev2").as_ref().to_vec();
    assert_shape("device_assigned_group", &bed.register("dev2", &derived).await);

    // Port 9 is assumed to be closed. The emulator treats the connection error as a 503.
    let definition = json!({ "webhookUrl": "http://127.0.0.1:9/", "apiVersion": "2021-10-01" });
    bed.enroll("dev3", json!({ "allocationPolicy": "custom", "customAllocationDefinition": definition }))
        .await;
    bed.command(Command::Throttle { enabled: false, factor: 1.0 }).await;
    let accepted = bed.device("PUT", "dev3", "/register", &key(), json!({})).await.body;
    let suffix = format!("/operations/{}", accepted["operationId"].as_str().unwrap());
    let failed = loop {
        let polled = bed.device("GET", "dev3", &suffix, &key(), json!({})).await;
        if polled.status == 200 {
            break polled.body;
        }
        tokio::time::sleep(std::time::Duration::from_millis(2)).await;
        bed.advance_ms(5_000);
    };
    assert_shape("device_failed", &failed);
    bed.enroll("dev1", json!({ "provisioningStatus": "disabled" })).await;
    assert_shape("device_disabled", &bed.device("PUT", "dev1", "/register", &key(), json!({})).await.body);
}

#[tokio::test]
async fn hub_bodies_match_azure() {
    let bed = EmulatorBed::new().await;
    let call = |method: &'static str, path: &'static str, request: TestRequest| {
        bed.call(method, HUB_A, path, request)
    };
    assert_shape("hub_device_not_found", &call("GET", "/devices/sensor-1", request()).await.body);
    let created = call("PUT", "/devices/sensor-1", request().body(json!({ "deviceId": "sensor-1" })))
        .await
        .expect(200)
        .body;
    assert_shape("hub_device", &created);
    let duplicate =
        call("PUT", "/devices/sensor-1", request().body(json!({ "deviceId": "sensor-1" }))).await.expect(409);
    assert_eq!(duplicate.header("iothub-errorcode"), Some("DeviceAlreadyExists"));
    assert_shape("hub_device_exists", &duplicate.body);
    assert_shape("hub_twin", &call("GET", "/twins/sensor-1", request()).await.body);
    let bulk = request().body(json!([{ "id": "sensor-1", "importMode": "create" }]));
    assert_shape("hub_bulk_failed", &call("POST", "/devices", bulk).await.expect(400).body);
    let module = || request().body(json!({ "deviceId": "sensor-1", "moduleId": "telemetry" }));
    call("PUT", "/devices/sensor-1/modules/telemetry", module()).await.expect(200);
    assert_shape(
        "hub_module_exists",
        &call("PUT", "/devices/sensor-1/modules/telemetry", module()).await.expect(409).body,
    );
    assert_shape("hub_device_statistics", &call("GET", "/statistics/devices", request()).await.body);
    assert_shape("hub_purge", &call("DELETE", "/devices/sensor-1/commands", request()).await.body);
    let method = || {
        request().body(json!({ "methodName": "m", "payload": { "in": 5 }, "responseTimeoutInSeconds": 5 }))
    };
    assert_shape(
        "hub_method_offline",
        &call("POST", "/twins/sensor-1/methods", method()).await.expect(404).body,
    );
    assert_shape(
        "hub_method_missing",
        &call("POST", "/twins/sensor-2/methods", method()).await.expect(404).body,
    );
    bed.command(Command::Connect { hub: HUB_A.into(), device: "sensor-1".into() }).await;
    assert_shape(
        "hub_method_answered",
        &call("POST", "/twins/sensor-1/methods", method()).await.expect(200).body,
    );
}

#[tokio::test]
async fn arm_bodies_match_azure() {
    let bed = EmulatorBed::new().await;
    let profile =
        "/subscriptions/s-1/resourceGroups/g-1/providers/Microsoft.Network/trafficManagerProfiles/fleet";
    assert_shape(
        "arm_endpoint",
        &bed.call("GET", ARM, &format!("{profile}/externalEndpoints/a"), request()).await.body,
    );
    assert_shape(
        "arm_error",
        &bed.call("GET", ARM, &format!("{profile}/externalEndpoints/z"), request()).await.expect(404).body,
    );
}
