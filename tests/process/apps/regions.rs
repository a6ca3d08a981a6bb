//! A region with one node, whose apps take their first hub from it. The other two nodes are in other regions.

use std::fs;
use std::time::Duration;

use berth_tests::azure::{Azure, device};
use berth_tests::process::{Cli, Cluster, ClusterOptions, Health, Network, eventually};
use serde_json::{Value, json};

use crate::apps::agent::{Service, send};
use crate::backups::hold::{run, wait_for_output};
use crate::common::binary;
use crate::moves::cut_overs::HUBS;
use crate::moves::handover::populate;
use crate::security::secure_clients::plain_gateway_config;

const NEAR: usize = 2;
const DEVICES: u64 = 4;
/// Ends a call that waits for a quorum.
const TIMEOUT: &str = "Berth-Timeout-Ms: 3000";

struct Region {
    _azure: Azure,
    cluster: Cluster,
    network: Network,
    agent: Service,
    gateway: Service,
    signature: String,
    first_step: &'static str,
}

impl Region {
    async fn start(first_step: &'static str) -> Self {
        let azure = Azure::start(&[HUBS[0], HUBS[1]].map(str::to_owned), DEVICES).await;
        let network = Network::default();
        network.place_clients(NEAR);
        let options = ClusterOptions {
            network: Some(network.clone()),
            proxies_clients: true,
            extra_config: azure.node_config(),
            ..ClusterOptions::default()
        };
        let cluster = Cluster::start(binary(), 3, options);
        cluster.wait_all_ready().await;
        populate(&cluster, &azure, DEVICES).await;
        let config = cluster.path("gateway.toml");
        let text = plain_gateway_config(&cluster, &azure)
            .replace("\"ServiceConnect\"", "\"ServiceConnect\", \"RegistryWrite\"");
        fs::write(&config, format!("prefer_endpoints = true\nfirst_step = \"{first_step}\"\n{text}"))
            .unwrap();
        let near = [cluster.endpoints()[NEAR]];
        let flags = format!("--prefer-endpoints --first-step {first_step}");
        let agent = Service::start_at(&cluster, &near, "agent", &flags, "").await;
        let gateway =
            Service::start_at(&cluster, &near, "gateway", &format!("--config {}", config.display()), "")
                .await;
        let signature = Cli::new(binary()).ok(&format!("gateway token --config {}", config.display()));
        let region = Self { _azure: azure, cluster, network, agent, gateway, signature, first_step };
        region.wait_for_replica(DEVICES - 1, |row| row["hub"] == HUBS[0]).await;
        region
    }

    async fn wait_for_replica(&self, no: u64, condition: impl Fn(&Value) -> bool) {
        let request = format!("GET /v1/lookup/{}?consistency=local", device(no));
        eventually(|| async { condition(&self.ask_node(&request, "").1).then_some(()) }).await.unwrap();
    }

    async fn cut_off(&self) {
        self.network.cut(NEAR, 0);
        self.network.cut(NEAR, 1);
        let is_cut_off =
            eventually(|| async { (!self.cluster.is_healthy(NEAR, Health::Read).await).then_some(()) });
        is_cut_off.await.unwrap();
    }

    fn ask_node(&self, request: &str, body: &str) -> (u16, Value) {
        let headers = "Host: localhost\r\nContent-Type: application/json";
        let (status, text) = send(&self.cluster.endpoints()[NEAR].to_string(), request, headers, body);
        (status, serde_json::from_str(&text).unwrap())
    }

    fn follow(&self, no: u64) -> (u16, Value) {
        let body = json!({ "first_step": self.first_step });
        self.ask_node(&format!("POST /v1/devices/{}/follow", device(no)), &body.to_string())
    }

    fn first_attempt(&self, no: u64) -> Value {
        self.agent.get(&format!("/v1/lookup/{}?timeout_ms=30000&kind=method", device(no))).1
    }

    fn call_gateway(&self, request: &str, headers: &str, body: &str) -> (u16, String) {
        let headers = format!(
            "Host: localhost\r\nContent-Type: application/json\r\nAuthorization: {}\r\n{headers}",
            self.signature.trim()
        );
        send(&self.gateway.address, &format!("{request}?api-version=2021-04-12"), headers.trim(), body)
    }

    fn write_twin(&self, no: u64, headers: &str) -> u16 {
        self.call_gateway(&format!("PATCH /twins/{}", device(no)), headers, r#"{"tags":{"ring":1}}"#).0
    }

    fn call_method(&self, no: u64) -> (u16, String) {
        self.call_gateway(&format!("POST /twins/{}/methods", device(no)), "", r#"{"methodName":"ping"}"#)
    }

    /// The gateway must write a twin, and the other front ends must name its hub.
    fn assert_serves(&self, no: u64) {
        assert_eq!(self.write_twin(no, ""), 200);
        assert_eq!(self.follow(no).1["call"]["hub"], HUBS[0]);
        let attempt = self.first_attempt(no);
        assert_eq!([&attempt["hub"], &attempt["source"]], [HUBS[0], "BOUNDED"], "{attempt}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cut_off_region_serves_its_devices_with_local_first_steps() {
    let region = Region::start("local").await;
    region.cut_off().await;
    region.assert_serves(0);
    assert_eq!(region.call_method(0).0, 200);
    let deleted = region.call_gateway(
        &format!("DELETE /devices/{}", device(2)),
        &format!("If-Match: *\r\n{TIMEOUT}"),
        "",
    );
    assert_eq!(deleted.0, 503, "a change to an identity needs a quorum: {deleted:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn bounded_first_steps_stop_writes_in_a_cut_off_region() {
    let region = Region::start("bounded:2s").await;
    region.assert_serves(0);
    region.cut_off().await;
    assert_eq!(region.write_twin(0, TIMEOUT), 503);
    assert_eq!(region.follow(0).0, 503);
    assert_eq!(region.call_method(0).0, 200, "methods keep their fallbacks");
    assert_eq!(region.first_attempt(1)["hub"], HUBS[0], "so do methods through the agent");
}

#[tokio::test(flavor = "multi_thread")]
async fn staged_member_gets_no_write_in_a_cut_off_region() {
    let region = Region::start("local").await;
    run(&region.cluster, &format!("migrate create {} --to {}", device(0), HUBS[1]));
    region.wait_for_replica(0, |row| !row["move"].is_null()).await;
    region.cut_off().await;
    assert_eq!(region.write_twin(0, TIMEOUT), 503);
    assert_eq!(region.follow(0).0, 503);
    region.assert_serves(1);
}

#[tokio::test(flavor = "multi_thread")]
async fn region_that_is_cut_off_link_by_link_still_serves() {
    let region = Region::start("local").await;
    wait_for_output(&region.cluster, "cluster transfer n1", "").await;
    // The apps see a write through another region, which their own node then never gets.
    region.network.block_calls(0, NEAR);
    region.network.block_calls(1, NEAR);
    let assign = format!("device assign other --hub {}", HUBS[1]);
    eventually(|| async { (region.cluster.cli(0).run(&assign).code == Some(0)).then_some(()) })
        .await
        .unwrap();
    eventually(|| async { (region.agent.get("/v1/lookup/other").1["hub"] == HUBS[1]).then_some(()) })
        .await
        .unwrap();
    region.cut_off().await;
    region.assert_serves(0);
    assert_eq!(region.agent.get(&format!("/v1/lookup/{}", device(1))).1["source"], "BOUNDED");
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_device_gets_a_final_answer_after_a_weak_first_step() {
    let region = Region::start("local").await;
    region.network.delay_all(Duration::from_millis(80));
    // No hub has an identity for this device.
    run(&region.cluster, &format!("device assign {} --hub {}", device(DEVICES), HUBS[0]));
    region.wait_for_replica(DEVICES, |row| row["hub"] == HUBS[0]).await;
    for _ in 0..3 {
        let (status, body) = region.call_gateway(&format!("GET /twins/{}", device(DEVICES)), "", "");
        assert_eq!(status, 404, "{body}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn token_is_checked_without_a_quorum() {
    let region = Region::start("local").await;
    region.cut_off().await;
    let body = json!({ "token": region.follow(0).1["token"], "observed": "OFFLINE" });
    let (status, problem) =
        region.ask_node(&format!("POST /v1/devices/{}/follow", device(1)), &body.to_string());
    assert_eq!(status, 400, "{problem}");
}
