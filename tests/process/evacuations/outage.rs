//! A fleet that ignores nudges leaves a lost hub and comes home, under leader kills. `BERTH_OUTAGE=N` sets its size.

use std::fs;

use berth_azure::IfMatch;
use berth_azure::hub::Identity;
use berth_azure::id::DeviceId;
use berth_emulator::Command;
use berth_tests::process::{Cli, eventually};
use serde_json::{Value, json};

use crate::apps::agent::{Service, send};
use crate::backups::hold::run;
use crate::common::binary;
use crate::moves::cut_overs::HUBS;
use crate::moves::outage::StubbornFleet;
use crate::security::secure_clients::plain_gateway_config;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fleet_leaves_a_lost_hub_for_its_standby_and_comes_home() {
    let devices = std::env::var("BERTH_OUTAGE").map_or(40, |count| count.parse().unwrap());
    let quick = berth_tests::azure::devices(devices).spread_ms(500).retries_ms(500, 4_000).hub_attempts(1);
    let mut fleet = StubbornFleet::start(3, quick).await;
    let keys = Vec::from_iter(fleet.identities(0).await.into_iter().map(|identity| identity.authentication));
    for id in &fleet.ids {
        fleet.azure.hub(HUBS[1]).put_identity(&Identity::new(id.clone()), &IfMatch::Absent).await.unwrap();
        for hub in 0..2 {
            fleet.tag(hub, id, json!({ "owner": id.as_str() })).await;
        }
    }
    let config = fleet.cluster.path("gateway.toml");
    fs::write(&config, plain_gateway_config(&fleet.cluster, &fleet.azure)).unwrap();
    let gateway = Service::start(&fleet.cluster, "gateway", &format!("--config {}", config.display())).await;
    let token = Cli::new(binary()).ok(&format!("gateway token --config {}", config.display()));
    let headers = format!("Host: localhost\r\nAuthorization: {}", token.trim());
    let call = |id: &DeviceId| {
        send(
            &gateway.address,
            &format!("POST /twins/{id}/methods?api-version=2021-04-12"),
            &headers,
            r#"{"methodName":"ping"}"#,
        )
    };
    let outage = |out| Command::Outage { service: HUBS[0].to_owned(), out };

    fleet.azure.running().command(outage(true)).await.unwrap();
    run(&fleet.cluster, &format!("evacuate {} --to {} --source-lost --reason outage", HUBS[0], HUBS[1]));
    let confirmed = |status: &Value| status["progress"]["confirmed"].as_u64().unwrap();
    let is_switched = |status: &Value| status["unreachable"] != 0;
    // A call waits for its device. Calls that begin before the switch could outlast the evacuation, and miss the kill.
    assert!(eventually(|| async { is_switched(&fleet.status()).then_some(()) }).await.is_some());
    fleet.call_until(&call, is_switched, |status| confirmed(status) == devices).await;
    fleet.azure.wait_until(|status| status["hubs"][1]["connected"] == devices).await;
    fleet.tag(1, &fleet.ids[1], json!({ "during": "outage" })).await;

    fleet.azure.running().command(outage(false)).await.unwrap();
    assert!(fleet.status()["next_steps"].to_string().contains("berth migrate rollback 1 --follow"));
    let rollback = run(&fleet.cluster, "migrate rollback 1 --disconnect 10s");
    assert_eq!(
        (&rollback["plan"]["devices"], &rollback["plan"]["unreachable"]),
        (&json!(devices), &json!(0))
    );
    let is_midway = |status: &Value| status["rollback"]["returned"].as_u64() > Some(2);
    fleet.call_until(&call, is_midway, |status| status["phase"] == "ROLLED_BACK").await;

    fleet.azure.wait_until(|status| status["hubs"][0]["connected"] == devices).await;
    assert_eq!(fleet.status()["rollback"], json!({ "members": devices, "returned": devices }));
    let home = fleet.identities(0).await;
    assert!(home.iter().map(|identity| &identity.authentication).eq(&keys), "a key has changed");
    for (no, id) in fleet.ids.iter().enumerate() {
        let tags = fleet.azure.hub(HUBS[0]).twin(id).await.unwrap().tags.unwrap();
        assert_eq!(
            (tags["owner"].as_str(), tags["during"].as_str()),
            (Some(id.as_str()), (no == 1).then_some("outage"))
        );
        assert_eq!(call(id).0, 200, "{id}");
    }
    let backup = fleet.cluster.path("backup");
    run(&fleet.cluster, &format!("backup --out {}", backup.display()));
    let key =
        keys[0].as_ref().unwrap().symmetric_key.as_ref().unwrap().primary_key.as_ref().unwrap().expose();
    let logs = (0..3).map(|node| fleet.cluster.log(node));
    assert!(
        logs.chain([String::from_utf8_lossy(&fs::read(backup).unwrap()).into()])
            .all(|text| !text.contains(key))
    );
}
