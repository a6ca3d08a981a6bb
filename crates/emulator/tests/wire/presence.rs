//! What a hub shows of connections, and what has really reached a device.

use berth_emulator::Command;
use serde_json::{Value, json};

use crate::support::*;

const LAG_MS: u64 = 300_000;

/// Starts a late hub, and connects one device.
async fn connect(id: &str, is_edge: bool) -> EmulatorBed {
    let bed = EmulatorBed::with_config(|config| {
        config.hubs[0].query_lag_ms = 0;
        config.switches.late_presence = true;
        config.switches.https_devices = vec!["https-".to_owned()];
    })
    .await;
    bed.running.record_deliveries();
    let identity = request().body(json!({ "deviceId": id, "capabilities": { "iotEdge": is_edge } }));
    bed.call("PUT", HUB_A, &format!("/devices/{id}"), identity).await.expect(200);
    bed.command(Command::Connect { hub: HUB_A.to_owned(), device: id.to_owned() }).await;
    bed
}

/// Returns whether the device shows a connection, and any activity. Its twin, identity and query row must agree.
async fn shown(bed: &EmulatorBed, id: &str) -> (bool, bool) {
    let read = |body: &Value| {
        let is_active = !body["lastActivityTime"].as_str().unwrap().starts_with("0001");
        (body["connectionState"] == "Connected", is_active)
    };
    let twin = bed.call("GET", HUB_A, &format!("/twins/{id}"), request()).await.expect(200).body;
    let identity = bed.call("GET", HUB_A, &format!("/devices/{id}"), request()).await.expect(200).body;
    let query = request().body(json!({ "query": "SELECT connectionState, lastActivityTime FROM devices" }));
    let rows = bed.call("POST", HUB_A, "/devices/query", query).await.expect(200).body;
    assert_eq!([read(&identity), read(&rows[0])], [read(&twin); 2]);
    read(&twin)
}

#[tokio::test]
async fn late_hub_shows_each_change_after_five_minutes() {
    let bed = connect("meter", false).await;
    bed.advance_ms(LAG_MS - 1);
    assert_eq!(shown(&bed, "meter").await, (false, false));
    bed.command(Command::Disconnect { hub: HUB_A.to_owned(), device: "meter".to_owned() }).await;
    bed.advance_ms(LAG_MS - 1);
    assert_eq!(shown(&bed, "meter").await, (true, true));
    bed.advance_ms(1);
    assert_eq!(shown(&bed, "meter").await, (false, true));
}

#[tokio::test]
async fn https_device_shows_only_activity() {
    let bed = connect("https-1", false).await;
    bed.advance_ms(LAG_MS);
    assert_eq!(shown(&bed, "https-1").await, (false, true));
}

#[tokio::test]
async fn edge_device_shows_nothing() {
    let bed = connect("edge", true).await;
    bed.advance_ms(LAG_MS);
    assert_eq!(shown(&bed, "edge").await, (false, false));
}

#[tokio::test]
async fn desired_property_is_received_only_over_a_connection() {
    let bed = connect("meter", false).await;
    let write = |name: &str| request().body(json!({ "properties": { "desired": { name: 1 } } }));
    let received = || Vec::from_iter(bed.running.device("meter").remove(0).deliveries.received);
    bed.call("PATCH", HUB_A, "/twins/meter", write("a")).await.expect(200);
    bed.command(Command::Disconnect { hub: HUB_A.to_owned(), device: "meter".to_owned() }).await;
    bed.call("PATCH", HUB_A, "/twins/meter", write("b")).await.expect(200);
    assert_eq!(received(), ["a"]);
    bed.command(Command::Connect { hub: HUB_A.to_owned(), device: "meter".to_owned() }).await;
    assert_eq!(received(), ["a", "b"]);
}
