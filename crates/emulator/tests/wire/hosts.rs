//! Hub host names, API versions, and reprovisioning while the old hub is down.

use berth_emulator::{Command, LinkedHub};
use serde_json::json;

use crate::support::*;

const A_DEVICE: &str = "hub-a.device.azure-devices.net";

#[tokio::test]
async fn hub_linked_twice_has_one_registry() {
    let link = LinkedHub { host: A_DEVICE.into(), weight: 1, latency_ms: 0 };
    let stage = Stage::changed(|config| config.dps[0].hubs.push(link)).await;
    let mut generations = Vec::new();
    for host in [HUB_A, A_DEVICE] {
        stage.enroll("d", json!({ "iotHubs": [host], "deviceId": "a;b" })).await;
        assert_eq!(stage.register("d", &key()).await["registrationState"]["assignedHub"], host);
        let identity = stage.call("GET", "hub-a.service.azure-devices.net", "/devices/a%3Bb", ask()).await;
        generations.push(identity.expect(200).body["generationId"].as_str().unwrap().to_owned());
    }
    assert_eq!(generations[0], generations[1]);
    stage.call("GET", A_DEVICE, "/devices/a%3Bb", ask()).await.expect(401);
    let unlinked = json!({ "registrationId": "e", "attestation": { "type": "none" }, "iotHubs": ["hub-b.device.azure-devices.net"] });
    stage.call("PUT", DPS, "/enrollments/e", ask().body(unlinked)).await.expect(400);
}

#[tokio::test]
async fn old_api_version_hides_and_drops_new_fields() {
    let stage = Stage::new().await;
    let (new, signed) = ("/enrollments/d?api-version=2026-11-01", ask().with("authorization", owner(DPS)));
    let body = json!({ "registrationId": "d", "attestation": { "type": "none" }, "namespaceName": "ns" });
    stage.send("PUT", DPS, new, signed.clone().body(body.clone())).await.expect(200);
    assert_eq!(stage.send("GET", DPS, new, signed.clone()).await.body["namespaceName"], "ns");
    assert_eq!(
        stage.call("GET", DPS, "/enrollments/d", ask()).await.expect(200).body.get("namespaceName"),
        None
    );
    stage.call("PUT", DPS, "/enrollments/d", ask().with("if-match", "*").body(body)).await.expect(200);
    assert_eq!(stage.send("GET", DPS, new, signed).await.expect(200).body.get("namespaceName"), None);
}

#[tokio::test]
async fn old_device_moves_only_with_an_explicit_policy() {
    let stage = Stage::new().await;
    let resource = format!("{SCOPE}/registrations/d");
    let token = sas(&resource, &key(), Some("registration"), START.unix_seconds() + 3_600);
    let request = ask().with("authorization", token).body(json!({ "registrationId": "d" }));
    let explicit = json!({ "updateHubAssignment": true, "migrateDeviceData": true });
    for (hub, policy, expected) in
        [(HUB_A, None, HUB_A), (HUB_B, None, HUB_A), (HUB_B, Some(explicit), HUB_B)]
    {
        stage.enroll("d", json!({ "iotHubs": [hub], "reprovisionPolicy": policy })).await;
        stage
            .send("PUT", GLOBAL, &format!("/{resource}/register?api-version=2018-04-01"), request.clone())
            .await
            .expect(202);
        stage.advance_ms(3_000);
        assert_eq!(stage.call("GET", DPS, "/registrations/d", ask()).await.body["assignedHub"], expected);
    }
}

#[tokio::test]
async fn each_policy_waits_for_the_old_hub_unless_its_switch_is_off() {
    for (switch, migrates, expected) in [
        ("", true, "failed"),
        ("", false, "failed"),
        ("migrate_needs_old_hub = false", true, "assigned"),
        ("migrate_needs_old_hub = false", false, "failed"),
        ("reset_needs_old_hub = false", true, "failed"),
        ("reset_needs_old_hub = false", false, "assigned"),
    ] {
        let stage = Stage::with(&format!("{CONFIG}[switches]\n{switch}")).await;
        stage.enroll("d", json!({ "iotHubs": [HUB_A] })).await;
        stage.register("d", &key()).await;
        stage
            .enroll(
                "d",
                json!({ "iotHubs": [HUB_B], "reprovisionPolicy": { "migrateDeviceData": migrates } }),
            )
            .await;
        stage.command(Command::Outage { service: HUB_A.into(), out: true }).await;
        assert_eq!(stage.register("d", &key()).await["status"], expected, "{switch}, migrates: {migrates}");
    }
}
