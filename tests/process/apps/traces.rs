//! A caller's trace reaches the call logs, and the audit line of the repair that it causes.

use std::fs;

use berth_tests::azure::{Azure, SCOPE, device};
use berth_tests::process::{Cli, Cluster, ClusterOptions, eventually};
use serde_json::{Value, json};

use crate::apps::agent::{Service, send};
use crate::backups::hold::run;
use crate::common::binary;
use crate::moves::cut_overs::HUBS;
use crate::moves::handover::populate;
use crate::security::secure_clients::plain_gateway_config;

const FILTER: &str = "default,berth::rpc=debug";
const TRACE_ID: &str = "4bf92f3577b34da6a3ce929d0e0e4736";

/// Starts a cluster that does not know that device 0 has moved to the second hub.
async fn start(nodes: usize) -> (Azure, Cluster) {
    let azure = Azure::start(&HUBS.map(str::to_owned), 1).await;
    let environment = vec![("BERTH_LOG".to_owned(), FILTER.to_owned())];
    let options = ClusterOptions { extra_config: azure.node_config(), environment, ..Default::default() };
    let cluster = Cluster::start(binary(), nodes, options);
    cluster.wait_all_ready().await;
    populate(&cluster, &azure, 0).await;
    let file = cluster.path("devices.csv");
    fs::write(&file, format!("device_id,hub,scope\n{},{},{SCOPE}\n", device(0), HUBS[0])).unwrap();
    run(&cluster, &format!("import {}", file.display()));
    azure.place_devices(vec![(device(0), HUBS[1].to_owned())]).await;
    (azure, cluster)
}

fn headers() -> String {
    format!(
        "Host: localhost\r\nContent-Type: application/json\r\ntraceparent: 00-{TRACE_ID}-00f067aa0ba902b7-01"
    )
}

fn look_up(address: &str) -> Value {
    send(address, &format!("GET /v1/lookup/{}", device(0)), &headers(), "").1.parse().unwrap()
}

/// Repeats a request until it names the new hub. A new leader has no budget for Azure at first.
async fn repair(address: &str, request: &str, body: Value) {
    let response = || send(address, request, &headers(), &body.to_string()).1;
    let repaired = eventually(|| async { response().contains(HUBS[1]).then_some(()) });
    repaired.await.unwrap_or_else(|| panic!("{}", response()));
}

/// Waits for a line with the trace ID, the device and all of `parts`.
async fn assert_traced(log: impl Fn() -> String, parts: &[&str]) {
    let device = device(0);
    let parts = [parts, &[TRACE_ID, &device]].concat();
    let is_match = |line: &str| parts.iter().all(|part| line.contains(part));
    let found = eventually(|| async { log().lines().any(is_match).then_some(()) });
    found.await.unwrap_or_else(|| panic!("no line has {parts:?}:\n{}", log()));
}

#[tokio::test(flavor = "multi_thread")]
async fn trace_passes_through_the_agent() {
    let (_azure, cluster) = start(1).await;
    let agent = Service::with_log_filter(&cluster, "agent", "--timeout 30s", FILTER).await;
    let retry = json!({ "attempt": look_up(&agent.address)["attempt"], "failure": { "code": 404_001 } });
    repair(&agent.address, "POST /v1/retry", retry).await;
    assert_traced(|| fs::read_to_string(&agent.log).unwrap(), &["/v1/retry", "127.0.0.1", HUBS[1]]).await;
    assert_traced(|| cluster.log(0), &["berth::audit", HUBS[1]]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn trace_passes_through_the_gateway() {
    let (azure, cluster) = start(1).await;
    let config = cluster.path("gateway.toml");
    fs::write(&config, plain_gateway_config(&cluster, &azure)).unwrap();
    let flags = format!("--config {}", config.display());
    let gateway = Service::with_log_filter(&cluster, "gateway", &flags, FILTER).await;
    let signature = Cli::new(binary()).ok(&format!("gateway token {flags}"));
    let headers = format!("{}\r\nAuthorization: {}", headers(), signature.trim());
    let request = format!("GET /twins/{}?api-version=2021-04-12", device(0));
    eventually(|| async { (send(&gateway.address, &request, &headers, "").0 == 200).then_some(()) })
        .await
        .unwrap();
    assert_traced(|| fs::read_to_string(&gateway.log).unwrap(), &["policy `service`", HUBS[1]]).await;
    assert_traced(|| cluster.log(0), &["berth::audit", HUBS[1]]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn trace_passes_through_a_follower() {
    let (_azure, cluster) = start(3).await;
    let follower = (cluster.leader().await + 1) % 3;
    let address = cluster.endpoints()[follower].to_string();
    send(&address, "POST /v1/lookup", &headers(), &json!({ "device_ids": [device(0)] }).to_string());
    let report = json!({ "hub": HUBS[0], "epoch": look_up(&address)["epoch"], "observed": "NOT_FOUND" });
    repair(&address, &format!("POST /v1/devices/{}/report", device(0)), report).await;
    send(&address, &format!("POST /v1/devices/{}/follow", device(0)), &headers(), "{}");
    for (method, hub) in
        [("/Lookup", HUBS[0]), ("/BatchLookup", HUBS[0]), ("/Report", HUBS[1]), ("/Follow", HUBS[1])]
    {
        assert_traced(|| cluster.log(follower), &["berth::rpc", "anonymous", method, hub]).await;
    }
    assert_traced(|| (0..3).map(|node| cluster.log(node)).collect(), &["berth::audit", HUBS[1]]).await;
}
