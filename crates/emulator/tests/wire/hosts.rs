//! Hub host names, API versions, and reprovisioning while the old hub is down.

use berth_emulator::{Command, LinkedHub};
use serde_json::json;

use crate::support::*;

const A_DEVICE: &str = "hub-a.device.azure-devices.net";

#[tokio::test]
async fn hub_linked_twice_has_one_registry() {
    let link = LinkedHub { host: A_DEVICE.into(), weight: 1, latency_ms: 0 };
    let bed = EmulatorBed::with_config(|config| config.dps[0].hubs.push(link)).await;
    let mut generations = Vec::new();
    for host in [HUB_A, A_DEVICE] {
        bed.enroll("d", json!({ "iotHubs": [host], "deviceId": "a;b" })).await;
        assert_eq!(bed.register("d", &key()).await["registrationState"]["assignedHub"], host);
        let identity = bed.call("GET", "hub-a.service.azure-devices.net", "/devices/a%3Bb", request()).await;
        generations.push(identity.expect(200).body["generationId"].as_str().unwrap().to_owned());
    }
    assert_eq!(generations[0], generations[1]);
    bed.call("GET", A_DEVICE, "/devices/a%3Bb", request()).await.expect(401);
    let unlinked = json!({ "registrationId": "e", "attestation": { "type": "none" }, "iotHubs": ["hub-b.device.azure-devices.net"] });
    bed.call("PUT", DPS, "/enrollments/e", request().body(unlinked)).await.expect(400);
}

#[tokio::test]
async fn old_api_version_hides_and_drops_new_fields() {
    let bed = EmulatorBed::new().await;
    let (new, signed) =
        ("/enrollments/d?api-version=2026-11-01", request().with_header("authorization", owner_token(DPS)));
    let body = json!({ "registrationId": "d", "attestation": { "type": "none" }, "namespaceName": "ns" });
    bed.send("PUT", DPS, new, signed.clone().body(body.clone())).await.expect(200);
    assert_eq!(bed.send("GET", DPS, new, signed.clone()).await.body["namespaceName"], "ns");
    assert_eq!(
        bed.call("GET", DPS, "/enrollments/d", request()).await.expect(200).body.get("namespaceName"),
        None
    );
    bed.call("PUT", DPS, "/enrollments/d", request().with_header("if-match", "*").body(body))
        .await
        .expect(200);
    assert_eq!(bed.send("GET", DPS, new, signed).await.expect(200).body.get("namespaceName"), None);
}

#[tokio::test]
async fn old_device_moves_only_with_an_explicit_policy() {
    let bed = EmulatorBed::new().await;
    let resource = format!("{SCOPE}/registrations/d");
    let token = sas(&resource, &key(), Some("registration"), START.unix_seconds() + 3_600);
    let registration = request().with_header("authorization", token).body(json!({ "registrationId": "d" }));
    let explicit = json!({ "updateHubAssignment": true, "migrateDeviceData": true });
    for (hub, policy, expected) in
        [(HUB_A, None, HUB_A), (HUB_B, None, HUB_A), (HUB_B, Some(explicit), HUB_B)]
    {
        bed.enroll("d", json!({ "iotHubs": [hub], "reprovisionPolicy": policy })).await;
        bed.send(
            "PUT",
            GLOBAL,
            &format!("/{resource}/register?api-version=2018-04-01"),
            registration.clone(),
        )
        .await
        .expect(202);
        bed.advance_ms(3_000);
        assert_eq!(bed.call("GET", DPS, "/registrations/d", request()).await.body["assignedHub"], expected);
    }
}

#[tokio::test]
async fn policy_needs_old_hub_unless_switch_is_off() {
    for (switch, migrates, expected) in [
        ("", true, "failed"),
        ("", false, "failed"),
        ("migrate_needs_old_hub = false", true, "assigned"),
        ("migrate_needs_old_hub = false", false, "failed"),
        ("reset_needs_old_hub = false", true, "failed"),
        ("reset_needs_old_hub = false", false, "assigned"),
    ] {
        let bed = EmulatorBed::from_toml(&format!("{CONFIG}[switches]\n{switch}")).await;
        bed.enroll("d", json!({ "iotHubs": [HUB_A] })).await;
        bed.register("d", &key()).await;
        bed.enroll(
            "d",
            json!({ "iotHubs": [HUB_B], "reprovisionPolicy": { "migrateDeviceData": migrates } }),
        )
        .await;
        bed.command(Command::Outage { service: HUB_A.into(), out: true }).await;
        assert_eq!(bed.register("d", &key()).await["status"], expected, "{switch}, migrates: {migrates}");
    }
}
