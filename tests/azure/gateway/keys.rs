//! Key renewal, as `az iot hub device-identity renew-key` requests it.

use berth_emulator::Command;
use berth_sim::{apply, simulated};
use serde_json::{Value, json};

use super::service_api::{call, create_at};
use super::{GatewayTest, app, reimport};
use crate::KEY;
use crate::bed::{DPS, HUBS};

const RENEW: &str = "POST /devices/keys/regenerate";

#[apply(simulated!)]
async fn keys_change_at_each_devices_hub() {
    let test = GatewayTest::start().await;
    let [a, b, ..] = HUBS;
    create_at(&test, a, "d").await;
    call(&test.app, "PUT /devices/d/modules/m", json!({})).await;
    // The directory does not know that this device has moved.
    test.bed.seed_and_assign("m-", a, 1).await;
    reimport(&test.bed, "m-000000", a).await;
    let (dps, registration_id) = (DPS.to_owned(), "m-000000".to_owned());
    test.bed.run(Command::Place { dps, registration_id, hub: b.to_owned() }).await;
    let keys = async || {
        let mut keys = Vec::new();
        for (hub, path) in [(a, "d"), (a, "d/modules/m"), (b, "m-000000")] {
            let (_, _, body) = call(&test.bed.hubs[hub], &format!("GET /devices/{path}"), Value::Null).await;
            keys.push(body["authentication"]["symmetricKey"].clone());
        }
        keys
    };
    let devices = json!([{ "id": "d" }, { "id": "d", "moduleId": "m" }, { "id": "m-000000" }, { "id": "d" }]);
    for policy in ["primaryKey", "secondaryKey", "both"] {
        let before = keys().await;
        let (status, _, body) =
            call(&test.app, RENEW, json!({ "policyKey": policy, "devices": devices })).await;
        assert_eq!(status, 200, "{body}");
        for (index, after) in keys().await.iter().enumerate() {
            for name in ["primaryKey", "secondaryKey"] {
                let is_renewed = [name, "both"].contains(&policy);
                assert_eq!(after[name] != before[index][name], is_renewed);
                assert_eq!(after[name] == body["rotatedKeys"][index][name], is_renewed);
            }
        }
    }
    test.stop().await;
}

/// `az` reads 200, 207 and 400 as results.
#[apply(simulated!)]
async fn failed_renewal_never_looks_like_success() {
    let test = GatewayTest::start().await;
    create_at(&test, HUBS[0], "d").await;
    let renew = async |devices: Value| {
        call(&test.app, RENEW, json!({ "policyKey": "both", "devices": devices })).await
    };
    for (devices, status) in [
        (json!([{ "id": "none" }]), 404),
        (json!([{ "id": "d", "moduleId": "none" }]), 422),
        (json!([{ "id": "d" }, { "id": "a/b" }]), 422),
        (json!([]), 422),
        (Value::Null, 422),
    ] {
        assert_eq!(renew(devices.clone()).await.0, status, "{devices}");
    }
    for injected in [400, 403, 429, 500, 503] {
        test.fail("hub.identity.bulk", injected, None).await;
        assert!(renew(json!([{ "id": "d" }])).await.0 > 400, "{injected}");
    }
    let (status, _, body) = renew(json!([{ "id": "d" }, { "id": "none" }])).await;
    assert_eq!(
        json!([status, body["rotatedKeys"][0]["id"], body["errors"][0]["id"]]),
        json!([207, "d", "none"])
    );
    assert_eq!(call(&app(&test.bed, &test.gateway, "reader", KEY), RENEW, json!({})).await.0, 401);
    assert_eq!(call(&test.app, "POST /devices/keys/unknown", json!({})).await.0, 422);
    test.stop().await;
}
