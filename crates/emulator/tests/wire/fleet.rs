//! Simulated devices: registration, reconnection and reprovisioning.

use berth_emulator::{Command, Config, FleetConfig, MoveCopiesStatus};
use serde_json::{Value, json};

use crate::support::*;

const GROUP: &str = "fleet";

async fn fleet(devices: u32, change: impl FnOnce(&mut Config)) -> EmulatorBed {
    EmulatorBed::with_config(|config| {
        config.throttle.enabled = false;
        let group = json!({ "id_scope": SCOPE, "devices": devices, "enrollment_group": GROUP });
        let fleet: FleetConfig = serde_json::from_value(group).unwrap();
        config.fleets.push(fleet);
        change(config);
    })
    .await
}

/// Returns the connection counts of both hubs.
async fn connected(bed: &EmulatorBed) -> [u64; 2] {
    let status = bed.command(Command::Status).await;
    [0, 1].map(|index| status["hubs"][index]["connected"].as_u64().unwrap())
}

/// Advances the clock until the connection counts satisfy `condition`.
async fn advance_until(bed: &EmulatorBed, step_ms: u64, condition: impl Fn([u64; 2]) -> bool) -> [u64; 2] {
    for _ in 0..20_000 {
        let counts = connected(bed).await;
        if condition(counts) {
            return counts;
        }
        bed.advance_ms(step_ms);
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
    panic!(
        "timed out with connections {:?} and calls {}",
        connected(bed).await,
        bed.command(Command::Calls).await
    );
}

async fn set_group_hubs(bed: &EmulatorBed, hubs: Value) {
    let path = format!("/enrollmentGroups/{GROUP}");
    let keys =
        bed.call("POST", DPS, &format!("{path}/attestationmechanism"), request()).await.expect(200).body;
    let body = json!({ "enrollmentGroupId": GROUP, "attestation": keys, "allocationPolicy": "hashed", "iotHubs": hubs });
    bed.call("PUT", DPS, &path, request().with_header("if-match", "*").body(body)).await.expect(200);
}

#[tokio::test]
async fn fleet_connects_and_moves_on_reprovision_method() {
    let bed = fleet(200, |_| {}).await;
    let [a, b] = advance_until(&bed, 1_000, |[a, b]| a + b == 200).await;
    assert!(a > 50 && b > 50, "hashed: {a} {b}");
    let calls = bed.command(Command::Calls).await;
    assert_eq!(calls["device.register 202"], 200, "each registered through the device API, once: {calls}");
    set_group_hubs(&bed, json!([HUB_B])).await;
    bed.advance_ms(600_000);
    assert_eq!(connected(&bed).await, [a, b], "changing the enrollment moves nothing");
    // Call the method on both hubs, since the device can be on either.
    for index in 0..200 {
        let body = json!({ "methodName": "reprovision", "payload": null, "responseTimeoutInSeconds": 5 });
        for hub in [HUB_A, HUB_B] {
            bed.call("POST", hub, &format!("/twins/sim-{index:06}/methods"), request().body(body.clone()))
                .await;
        }
    }
    advance_until(&bed, 1_000, |counts| counts == [0, 200]).await;
    let status = bed.command(Command::Status).await;
    assert_eq!((&status["hubs"][0]["devices"], &status["hubs"][1]["devices"]), (&json!(0), &json!(200)));
}

#[tokio::test]
async fn fleet_reconnects_or_reprovisions_after_outage() {
    let bed = fleet(100, |config| config.switches.reset_needs_old_hub = false).await;
    set_group_hubs(&bed, json!([HUB_A])).await;
    advance_until(&bed, 1_000, |counts| counts == [100, 0]).await;
    let before = bed.command(Command::Calls).await["device.register 202"].clone();
    bed.command(Command::DisconnectAll { hub: HUB_A.into() }).await;
    assert_eq!(connected(&bed).await, [0, 0]);
    advance_until(&bed, 100, |counts| counts == [100, 0]).await;
    assert_eq!(
        bed.command(Command::Calls).await["device.register 202"],
        before,
        "reconnecting needs no registration"
    );

    // Point the enrollment at hub B and take hub A down. The devices exhaust their retries and register
    // again.
    let path = format!("/enrollmentGroups/{GROUP}");
    let keys = bed.call("POST", DPS, &format!("{path}/attestationmechanism"), request()).await.body;
    let reset = json!({ "updateHubAssignment": true, "migrateDeviceData": false });
    let body = json!({ "enrollmentGroupId": GROUP, "attestation": keys, "allocationPolicy": "hashed", "iotHubs": [HUB_B], "reprovisionPolicy": reset });
    bed.call("PUT", DPS, &path, request().with_header("if-match", "*").body(body)).await.expect(200);
    bed.command(Command::Outage { service: HUB_A.into(), out: true }).await;
    advance_until(&bed, 1_000, |counts| counts == [0, 100]).await;
    bed.running.stop().await.unwrap();
}

#[tokio::test]
async fn individual_devices_survive_throttling_and_faults() {
    let bed = fleet(40, |config| {
        config.throttle.enabled = true;
        config.fleets[0].enrollment_group = None;
        config.fleets[0].back_off.start_spread_ms = 0;
    });
    let bed = bed.await;
    let fault = json!({ "operation": "device", "status": 500, "count": 30 });
    bed.command(Command::FailNext { fault: serde_json::from_value(fault).unwrap() }).await;
    advance_until(&bed, 500, |[a, b]| a + b == 40).await;
}

const DEVICE: &str = "/devices/sim-000000";
const TWIN: &str = "/twins/sim-000000";

async fn set_status(bed: &EmulatorBed, hub: &str, status: &str, reason: Option<&str>) {
    let mut body = bed.call("GET", hub, DEVICE, request()).await.expect(200).body;
    (body["status"], body["statusReason"]) = (json!(status), json!(reason));
    bed.call("PUT", hub, DEVICE, request().with_header("if-match", "*").body(body)).await.expect(200);
}

/// Advances the clock until only `hub` has the identity, and returns it.
async fn await_move(bed: &EmulatorBed, old: &str, hub: &str) -> Value {
    for _ in 0..2_000 {
        let has_left = bed.call("GET", old, DEVICE, request()).await.status == 404;
        let found = bed.call("GET", hub, DEVICE, request()).await;
        if has_left && found.status == 200 {
            return found.body;
        }
        bed.advance_ms(500);
    }
    panic!("the device did not move to {hub}");
}

#[tokio::test]
async fn device_that_ignores_nudges_moves_when_disabled() {
    for (copies, iot_edge, status, reason) in [
        (MoveCopiesStatus::No, true, "enabled", None),
        (MoveCopiesStatus::Status, false, "disabled", None),
        (MoveCopiesStatus::Both, true, "disabled", Some("moving")),
    ] {
        let bed = fleet(1, |config| {
            (config.fleets[0].iot_edge, config.fleets[0].ignores_nudges) = (iot_edge, !iot_edge);
            config.switches.move_copies_status = copies;
            config.dps[0].allocation = berth_emulator::Allocation::Static;
        })
        .await;
        advance_until(&bed, 1_000, |counts| counts == [1, 0]).await;
        set_group_hubs(&bed, json!([HUB_B])).await;
        let method = request().body(json!({ "methodName": "reprovision" }));
        bed.call("POST", HUB_A, &format!("{TWIN}/methods"), method).await.expect(200);
        let property = request().body(json!({ "properties": { "desired": { "reprovision": 1 } } }));
        bed.call("PATCH", HUB_A, TWIN, property).await.expect(200);
        // The device handles events in order, so it reconnects after it has ignored both nudges.
        bed.command(Command::DisconnectAll { hub: HUB_A.into() }).await;
        advance_until(&bed, 1_000, |counts| counts == [1, 0]).await;
        assert_eq!(bed.command(Command::Calls).await["device.register 202"], 1);

        set_status(&bed, HUB_A, "disabled", Some("moving")).await;
        assert_eq!(connected(&bed).await, [0, 0]);
        let moved = await_move(&bed, HUB_A, HUB_B).await;
        assert_eq!((&moved["status"], &moved["statusReason"]), (&json!(status), &json!(reason)));
        assert_eq!(moved["deviceScope"].is_string(), iot_edge);
        set_status(&bed, HUB_B, "enabled", None).await;
        advance_until(&bed, 1_000, |counts| counts == [0, 1]).await;
    }
}

#[tokio::test]
async fn device_takes_over_its_copy_and_brings_its_twin_home() {
    let bed = fleet(1, |config| {
        config.fleets[0].ignores_nudges = true;
        config.dps[0].allocation = berth_emulator::Allocation::Static;
    })
    .await;
    advance_until(&bed, 1_000, |counts| counts == [1, 0]).await;
    let keys = bed.call("GET", HUB_A, DEVICE, request()).await.body["authentication"].take();
    let copy = json!([{ "id": "sim-000000", "importMode": "create", "tags": { "copied": true } }]);
    bed.call("POST", HUB_B, "/devices", request().body(copy)).await.expect(200);
    bed.command(Command::Outage { service: HUB_A.into(), out: true }).await;
    set_group_hubs(&bed, json!([HUB_B])).await;
    bed.call("DELETE", DPS, "/registrations/sim-000000", request().with_header("if-match", "*"))
        .await
        .expect(204);
    advance_until(&bed, 1_000, |counts| counts == [0, 1]).await;
    assert_eq!(bed.call("GET", HUB_B, DEVICE, request()).await.body["authentication"], keys);
    bed.call("PATCH", HUB_B, TWIN, request().body(json!({ "tags": { "changed": true } }))).await.expect(200);

    bed.command(Command::Outage { service: HUB_A.into(), out: false }).await;
    set_group_hubs(&bed, json!([HUB_A])).await;
    set_status(&bed, HUB_B, "disabled", Some("moving")).await;
    await_move(&bed, HUB_B, HUB_A).await;
    bed.advance_ms(1_000);
    set_status(&bed, HUB_A, "enabled", None).await;
    advance_until(&bed, 1_000, |counts| counts == [1, 0]).await;
    assert_eq!(
        bed.call("GET", HUB_A, TWIN, request()).await.body["tags"],
        json!({ "copied": true, "changed": true })
    );
    assert_eq!(bed.call("GET", HUB_A, DEVICE, request()).await.body["authentication"], keys);
}

/// Set `BERTH_FLEET_DEVICES` to test a larger fleet. The default keeps the test suite fast.
fn large_fleet_size() -> u32 {
    std::env::var("BERTH_FLEET_DEVICES").map_or(2_000, |devices| devices.parse().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_fleet_connects_and_reconnects() {
    let devices = large_fleet_size();
    let bed = fleet(devices, |_| {}).await;
    let all = |[a, b]: [u64; 2]| a + b == u64::from(devices);
    advance_until(&bed, 2_000, all).await;
    bed.command(Command::DisconnectAll { hub: HUB_A.into() }).await;
    advance_until(&bed, 2_000, all).await;
    assert_eq!(bed.running.assignments(SCOPE).len(), devices as usize);
}
