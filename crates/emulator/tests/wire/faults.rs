//! Fault injection, the control API and the state file.

use std::assert_matches;

use berth_emulator::{Command, CommandError, FailNext, LoadError, StartError};
use serde_json::{Value, json};

use crate::support::*;

fn fault(operation: &str, status: u16, count: u32) -> Command {
    let fault = FailNext {
        operation: operation.into(),
        host: None,
        status,
        code: None,
        message: None,
        retry_after_s: Some(7),
        body: None,
        count,
    };
    Command::FailNext { fault }
}

#[tokio::test]
async fn fault_applies_count_times_in_service_error_format() {
    let bed = EmulatorBed::new().await;
    bed.command(fault("dps.enrollment.get", 500, 2)).await;
    for _ in 0..2 {
        let failed = bed.call("GET", DPS, "/enrollments/none", request()).await.expect(500);
        assert_eq!((failed.header("retry-after"), &failed.body["errorCode"]), (Some("7"), &json!(500_000)));
    }
    bed.call("GET", DPS, "/enrollments/none", request()).await.expect(404);
    bed.command(fault("hub", 503, 1)).await;
    let failed = bed.call("GET", HUB_A, "/devices/none", request()).await.expect(503);
    assert_eq!(failed.header("iothub-errorcode"), Some("ServiceUnavailable"));
    bed.command(fault("dps", 200, 1)).await;
    let calls = bed.command(Command::Calls).await;
    assert_eq!(calls["dps.enrollment.get 500"], 2);
    bed.command(Command::ClearFaults).await;
    bed.call("GET", DPS, "/enrollments/none", request()).await.expect(404);
}

#[tokio::test]
async fn fault_can_return_malformed_body() {
    let bed = EmulatorBed::new().await;
    let malformed = json!({ "operation": "dps.registration.get", "status": 200, "body": "{\"status\":" });
    let fault: FailNext = serde_json::from_value(malformed).unwrap();
    bed.command(Command::FailNext { fault }).await;
    assert_eq!(bed.call("GET", DPS, "/registrations/x", request()).await.expect(200).text, "{\"status\":");
}

#[tokio::test]
async fn outage_affects_only_its_service() {
    let bed = EmulatorBed::new().await;
    let outage = |service: &str, out| Command::Outage { service: service.into(), out };
    bed.command(outage(HUB_A, true)).await;
    bed.command(outage(DPS, true)).await;
    bed.call("GET", HUB_A, "/devices/none", request()).await.expect(503);
    bed.call("GET", DPS, "/enrollments/none", request()).await.expect(503);
    bed.device("PUT", "dev-1", "/register", &key(), json!({})).await.expect(503);
    bed.call("GET", HUB_B, "/devices/none", request()).await.expect(404);
    bed.command(outage(DPS, false)).await;
    bed.call("GET", DPS, "/enrollments/none", request()).await.expect(404);
    let unknown = bed.running.command(outage("hub-z.azure-devices.net", true)).await.unwrap_err();
    assert_matches!(unknown, CommandError::Unknown { .. });
}

#[tokio::test]
async fn slow_save_does_not_block_requests() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("state");
    // A write to a FIFO blocks until the reader opens it.
    let pipe = path.with_extension("new");
    assert!(std::process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    let bed = EmulatorBed::with_config(|config| config.state_file = Some(path)).await;
    let (done_tx, done_rx) = std::sync::mpsc::channel();
    let reader = std::thread::spawn(move || {
        let in_time = done_rx.recv_timeout(std::time::Duration::from_secs(20)).is_ok();
        let text = std::fs::read_to_string(pipe).unwrap();
        (in_time, text)
    });
    let (_no_file_to_sync, ()) = tokio::join!(bed.running.command(Command::Save), async {
        for _ in 0..20 {
            bed.call("GET", DPS, "/enrollments/none", request()).await.expect(404);
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
        done_tx.send(()).unwrap();
    });
    let (in_time, text) = reader.join().unwrap();
    assert!(in_time, "calls are answered while the file is being written");
    assert!(text.starts_with("{\"Format\":1}"), "{text}");
}

#[tokio::test]
async fn stale_reads_return_previous_values() {
    let bed = EmulatorBed::new().await;
    bed.enroll("dev-1", json!({ "iotHubs": [HUB_A] })).await;
    bed.register("dev-1", &key()).await;
    bed.command(Command::Lie { service: DPS.into(), ms: 60_000 }).await;
    bed.command(Command::Lie { service: HUB_A.into(), ms: 60_000 }).await;
    bed.enroll("dev-1", json!({ "iotHubs": [HUB_B] })).await;
    bed.register("dev-1", &key()).await;
    let hub = || async {
        bed.call("GET", DPS, "/registrations/dev-1", request()).await.expect(200).body["assignedHub"].clone()
    };
    let listed =
        || async { bed.call("GET", DPS, "/enrollments/dev-1", request()).await.body["iotHubs"].clone() };
    assert_eq!((hub().await, listed().await), (json!(HUB_A), json!([HUB_A])));
    bed.call("GET", HUB_A, "/devices/dev-1", request()).await.expect(200);
    bed.advance_ms(60_000);
    assert_eq!((hub().await, listed().await), (json!(HUB_B), json!([HUB_B])));
    bed.call("GET", HUB_A, "/devices/dev-1", request()).await.expect(404);
}

#[tokio::test]
async fn cleared_stale_values_do_not_reappear() {
    let bed = EmulatorBed::new().await;
    let stale_reads = |service: &str, ms| Command::Lie { service: service.into(), ms };
    for end in [Some(0), None] {
        let id = if end.is_some() { "one" } else { "two" };
        for service in [DPS, HUB_A] {
            bed.command(stale_reads(service, 60_000)).await;
        }
        bed.enroll(id, json!({ "iotHubs": [HUB_A] })).await;
        bed.register(id, &key()).await;
        bed.call("GET", DPS, &format!("/enrollments/{id}"), request()).await.expect(404);
        bed.call("GET", HUB_A, &format!("/devices/{id}"), request()).await.expect(404);
        for service in [DPS, HUB_A] {
            match end {
                Some(ms) => bed.command(stale_reads(service, ms)).await,
                None => bed.command(Command::ClearFaults).await,
            };
        }
        for service in [DPS, HUB_A] {
            bed.command(stale_reads(service, 60_000)).await;
        }
        bed.call("GET", DPS, &format!("/enrollments/{id}"), request()).await.expect(200);
        bed.call("GET", HUB_A, &format!("/devices/{id}"), request()).await.expect(200);
    }
    bed.command(Command::QueryLag { hub: HUB_A.into(), ms: 60_000 }).await;
    bed.call("DELETE", HUB_A, "/devices/one", request().with_header("if-match", "*")).await.expect(204);
    let rows = async || {
        let body = request().body(json!({ "query": "SELECT * FROM devices" }));
        bed.call("POST", HUB_A, "/devices/query", body).await.expect(200).body.as_array().unwrap().len()
    };
    assert_eq!(rows().await, 2);
    bed.command(Command::QueryLag { hub: HUB_A.into(), ms: 0 }).await;
    assert_eq!(rows().await, 1);
}

#[tokio::test]
async fn method_fault_uses_nested_error_format() {
    let bed = EmulatorBed::new().await;
    bed.command(fault("hub.method", 503, 1)).await;
    let call = request().body(json!({ "methodName": "m" }));
    let failed = bed.call("POST", HUB_A, "/twins/d/methods", call).await.expect(503);
    let inner: Value = serde_json::from_str(failed.body["Message"].as_str().unwrap()).unwrap();
    assert_eq!(inner["errorCode"], 503_001);
}

#[tokio::test]
async fn latency_follows_emulator_clock() {
    let bed = EmulatorBed::new().await;
    bed.command(Command::Latency { operation: "dps".into(), ms: 5_000 }).await;
    let get = bed.call("GET", DPS, "/enrollments/none", request());
    let mut get = std::pin::pin!(get);
    let early = tokio::time::timeout(std::time::Duration::from_millis(100), get.as_mut()).await;
    assert!(early.is_err(), "the response must wait for the clock");
    bed.advance_ms(5_000);
    get.await.expect(404);
}

#[tokio::test]
async fn control_api_is_opt_in_and_validates_commands() {
    let bed = EmulatorBed::new().await;
    let post = |bed: &EmulatorBed, body: Value, token: &str| {
        let req = request().body(body).with_header("authorization", format!("Bearer {token}"));
        let target = "/_emulator/commands";
        let address = bed.running.http_address().unwrap();
        async move {
            let stream = tokio::net::TcpStream::connect(address).await.unwrap();
            exchange(hyper_util::rt::TokioIo::new(stream), "POST", "localhost", target, req).await
        }
    };
    post(&bed, json!({ "command": "now" }), "x").await.expect(404);
    let bed = EmulatorBed::with_config(|config| {
        config.control.enabled = true;
        config.control.token = Some(berth_emulator::Secret::new("control-token"));
    });
    let bed = bed.await;
    post(&bed, json!({ "command": "now" }), "x").await.expect(401);
    let response =
        post(&bed, json!({ "command": "advance", "ms": 60_000 }), "control-token").await.expect(200).body;
    assert_eq!(response, json!({ "result": { "now": "2023-11-14T22:14:20Z" } }));
    for body in [
        json!({ "command": "fail_next", "fault": { "operation": "dps", "status": 503 } }),
        json!({ "command": "outage", "service": HUB_A, "out": true }),
        json!({ "command": "moving", "dps": DPS, "moving": "both", "overlap_ms": 1 }),
        json!({ "command": "behave", "device": "d", "behaviour": { "slow": { "ms": 5 } } }),
        json!({ "command": "throttle", "enabled": true, "factor": 2.0 }),
        json!({ "command": "status" }),
    ] {
        post(&bed, body.clone(), "control-token").await.expect(200);
    }
    for body in [
        json!({ "command": "explode" }),
        json!({ "command": "advance" }),
        json!({ "command": "advance", "ms": u64::MAX }),
        json!({ "command": "fail_next", "fault": { "operation": "dps", "status": 100 } }),
        json!({ "command": "throttle", "enabled": true, "factor": -1.0 }),
        json!({ "command": "save" }),
    ] {
        post(&bed, body.clone(), "control-token").await.expect(400);
    }
    post(&bed, json!({ "command": "query_lag", "hub": "x.example.com", "ms": 1 }), "control-token")
        .await
        .expect(404);
}

#[tokio::test]
async fn state_survives_restart() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("state");
    let with_file = |config: &mut berth_emulator::Config| config.state_file = Some(path.clone());
    let bed = EmulatorBed::with_config(with_file).await;
    bed.enroll("Dev-1", json!({ "iotHubs": [HUB_A], "more": 1 })).await;
    bed.register("dev-1", &key()).await;
    let patch = request().body(json!({ "tags": { "a": 1 } }));
    bed.call("PATCH", HUB_A, "/twins/Dev-1", patch).await.expect(200);
    bed.enroll("Dev-1", json!({ "iotHubs": [HUB_B], "more": 1 })).await;
    // Stop during a move, while neither hub has the device.
    bed.device("PUT", "dev-1", "/register", &key(), json!({})).await.expect(202);
    let profile =
        "/subscriptions/s-1/resourceGroups/g-1/providers/Microsoft.Network/trafficManagerProfiles/fleet";
    let off = request().body(json!({ "properties": { "endpointStatus": "Disabled" } }));
    bed.call("PATCH", ARM, &format!("{profile}/externalEndpoints/a"), off).await.expect(200);
    bed.running.stop().await.unwrap();

    let bed = EmulatorBed::with_config(with_file).await;
    let enrollment = bed.call("GET", DPS, "/enrollments/dev-1", request()).await.expect(200).body;
    assert_eq!((&enrollment["registrationId"], &enrollment["more"]), (&json!("Dev-1"), &json!(1)));
    assert_eq!(enrollment["registrationState"]["assignedHub"], HUB_B);
    let twin = bed.call("GET", HUB_B, "/twins/Dev-1", request()).await.expect(200).body;
    assert_eq!(twin["tags"], json!({ "a": 1 }));
    let endpoint = bed.call("GET", ARM, &format!("{profile}/externalEndpoints/a"), request()).await.body;
    assert_eq!(endpoint["properties"]["endpointStatus"], "Disabled");
    bed.command(Command::Save).await;

    let text = std::fs::read_to_string(&path).unwrap();
    for (damaged, expected) in
        [(text.replacen("{\"Format\":1}", "{\"Format\":9}", 1), 9), (text[..text.len() - 9].to_owned(), 0)]
    {
        std::fs::write(&path, damaged).unwrap();
        let mut config = berth_emulator::Config::from_toml(CONFIG).unwrap();
        with_file(&mut config);
        let clock = std::sync::Arc::new(berth_emulator::SteppedClock::at(START));
        let random = std::sync::Arc::new(berth_emulator::SeededRandomness::new(1));
        let rejected = berth_emulator::Emulator::start(config, clock, random).await.err().unwrap();
        match rejected {
            StartError::State(LoadError::Format { found }) => assert_eq!(found, expected),
            StartError::State(LoadError::Damaged { .. }) => assert_eq!(expected, 0),
            other => panic!("{other}"),
        }
    }
}

#[tokio::test]
async fn seed_creates_devices_and_place_moves_them() {
    let bed = EmulatorBed::new().await;
    let seed = |hub: &str, count| Command::Seed {
        dps: DPS.into(),
        hub: hub.into(),
        prefix: "s-".into(),
        registration_prefix: None,
        first: 0,
        count,
    };
    assert_eq!(bed.command(seed(HUB_A, 1_000)).await, json!({ "made": 1_000 }));
    assert_eq!(bed.command(seed(HUB_B, 1_001)).await, json!({ "made": 1 }));
    assert_matches!(bed.running.command(seed(HUB_A, 900_000)).await, Err(CommandError::OutOfBounds { .. }));
    bed.advance_ms(60_000);
    let place = |id: &str| Command::Place { dps: DPS.into(), registration_id: id.into(), hub: HUB_B.into() };
    bed.command(place("S-000007")).await;
    assert_matches!(bed.running.command(place("unknown")).await, Err(CommandError::Refused { .. }));
    let record = bed.call("GET", DPS, "/registrations/s-000007", request()).await.expect(200).body;
    assert_eq!(
        (&record["assignedHub"], &record["lastUpdatedDateTimeUtc"]),
        (&json!(HUB_B), &json!("2023-11-14T22:14:20Z"))
    );
    bed.call("GET", HUB_A, "/devices/s-000007", request()).await.expect(404);
    bed.call("GET", HUB_B, "/devices/s-000007", request()).await.expect(200);
    let on_b = bed
        .running
        .assignments(SCOPE)
        .iter()
        .filter(|assignment| assignment.hub.as_deref() == Some(HUB_B))
        .count();
    assert_eq!((on_b, bed.running.identities(HUB_B).len(), bed.running.identities(HUB_A).len()), (2, 2, 999));
    // A seeded device can register with its own key, and stays on its hub.
    let keys = bed.call("POST", DPS, "/enrollments/s-000007/attestationmechanism", request()).await.body;
    let key = base64::Engine::decode(
        &base64::engine::general_purpose::STANDARD,
        keys["symmetricKey"]["primaryKey"].as_str().unwrap(),
    );
    assert_eq!(bed.register("s-000007", &key.unwrap()).await["registrationState"]["assignedHub"], HUB_B);
    assert_eq!(bed.running.calls()[&("device.register", 202)], 1);
}
