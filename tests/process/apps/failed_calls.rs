//! With default logs, the tracking ID or trace ID of a failed call finds its cause.

use std::fs;

use berth_emulator::Command;
use berth_tests::azure::{Azure, DPS, SCOPE, device};
use berth_tests::process::{Cli, Cluster, ClusterOptions, eventually};
use serde_json::{Value, json};

use crate::apps::agent::{Service, send};
use crate::backups::hold::run;
use crate::common::binary;
use crate::moves::cut_overs::HUBS;
use crate::moves::handover::populate;
use crate::security::secure_clients::plain_gateway_config;

const TRACE_ID: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
const HEADERS: &str = "Host: localhost\r\nContent-Type: application/json\r\nberth-timeout-ms: 8000\r\n\
                       traceparent: 00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

struct FailingCalls {
    azure: Azure,
    cluster: Cluster,
    gateway: Service,
    signature: String,
}

impl FailingCalls {
    /// Device 0 is at the first hub.
    async fn start(nodes: usize) -> Self {
        let azure = Azure::start(&HUBS.map(str::to_owned), 1).await;
        let options = ClusterOptions { extra_config: azure.node_config(), ..Default::default() };
        let cluster = Cluster::start(binary(), nodes, options);
        cluster.wait_all_ready().await;
        populate(&cluster, &azure, 1).await;
        let config = cluster.path("gateway.toml");
        fs::write(
            &config,
            plain_gateway_config(&cluster, &azure)
                .replace("\"ServiceConnect\"", "\"ServiceConnect\", \"RegistryWrite\""),
        )
        .unwrap();
        let flags = format!("--config {}", config.display());
        let gateway = Service::start(&cluster, "gateway", &flags).await;
        let signature = Cli::new(binary()).ok(&format!("gateway token {flags}")).trim().to_owned();
        let fleet = Self { azure, cluster, gateway, signature };
        eventually(|| async { (fleet.call("GET").0 == 200).then_some(()) }).await.unwrap();
        fleet
    }

    async fn emulate(&self, command: Command) {
        self.azure.running().command(command).await.unwrap();
    }

    async fn fail(&self, operation: &str, status: u16) {
        let fault = json!({ "operation": operation, "status": status, "count": 10_000 });
        self.emulate(Command::FailNext { fault: serde_json::from_value(fault).unwrap() }).await;
    }

    async fn move_unnoticed(&self) {
        self.azure.place_devices(vec![(device(0), HUBS[1].to_owned())]).await;
    }

    async fn move_during_dps_outage(&self) {
        self.move_unnoticed().await;
        self.emulate(Command::Outage { service: DPS.to_owned(), out: true }).await;
    }

    fn call(&self, method: &str) -> (u16, String) {
        let request = format!("{method} /twins/{}?api-version=2021-04-12", device(0));
        let headers = format!("{HEADERS}\r\nAuthorization: {}", self.signature);
        send(&self.gateway.address, &request, &headers, if method == "GET" { "" } else { "{}" })
    }

    /// Writes the twin. Returns the app's message, and its line of the log.
    async fn failed_write(&self, expected_status: u16) -> (String, String) {
        let (status, body) = self.call("PATCH");
        assert_eq!(status, expected_status, "{body}");
        let body: Value = body.parse().unwrap();
        (body["Message"].to_string(), self.line_of(&body).await)
    }

    /// Finds the line of an error by its tracking ID.
    async fn line_of(&self, body: &Value) -> String {
        let id = body["ExceptionMessage"].as_str().unwrap().strip_prefix("Tracking ID:").unwrap();
        let line = line_with(|| fs::read_to_string(&self.gateway.log).unwrap(), id).await;
        assert!(line.contains(TRACE_ID) && line.contains(&device(0)), "{line}");
        line
    }

    /// Sends a request to a node or an agent.
    fn post(address: &str, path: &str, body: &Value) -> Value {
        send(address, &format!("POST {path}"), HEADERS, &body.to_string()).1.parse().unwrap()
    }
}

async fn line_with(log: impl Fn() -> String, text: &str) -> String {
    let found = eventually(|| async { log().lines().find(|line| line.contains(text)).map(str::to_owned) });
    found.await.unwrap_or_else(|| panic!("no line has {text}:\n{}", log()))
}

#[tokio::test(flavor = "multi_thread")]
async fn outage_of_dps_is_named_to_the_app_and_in_both_logs() {
    let fleet = FailingCalls::start(1).await;
    fleet.move_during_dps_outage().await;
    let (message, line) = fleet.failed_write(503).await;
    assert!(message.contains(DPS) && !message.contains("may be moving"), "{message}");
    assert!(line.contains(DPS) && line.contains(HUBS[0]), "{line}");
    let line = line_with(|| fleet.cluster.log(0), TRACE_ID).await;
    assert!(line.contains("cannot check a report") && line.contains(&device(0)), "{line}");
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_key_of_a_node_is_logged_but_hidden_from_the_app() {
    let fleet = FailingCalls::start(1).await;
    let missing = fleet.azure.scope().credential_ref.unwrap() + "-renamed";
    run(&fleet.cluster, &format!("scope update {SCOPE} --credential-ref {missing}"));
    fleet.move_unnoticed().await;
    let (message, line) = fleet.failed_write(503).await;
    assert!(message.contains("no access to Azure") && !message.contains("-renamed"), "{message}");
    assert!(line.contains("-renamed"), "{line}");
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_directory_is_logged() {
    let mut fleet = FailingCalls::start(1).await;
    fleet.cluster.kill(0);
    let (_, line) = fleet.failed_write(503).await;
    assert!(line.contains("directory_unavailable"), "{line}");
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_hub_key_is_logged() {
    let fleet = FailingCalls::start(1).await;
    fleet.fail("hub.twin", 401).await;
    let (_, line) = fleet.failed_write(500).await;
    assert!(["hub_credential", "HTTP 401", HUBS[0]].iter().all(|part| line.contains(part)), "{line}");
}

#[tokio::test(flavor = "multi_thread")]
async fn flood_stays_within_the_limit_and_hides_no_other_kind() {
    let mut fleet = FailingCalls::start(1).await;
    fleet.fail("hub.twin", 401).await;
    let started = std::time::Instant::now();
    assert!((0..300).all(|_| fleet.call("GET").0 == 500));
    let windows = started.elapsed().as_secs() as usize / 10 + 1;
    fleet.cluster.kill(0);
    fleet.failed_write(503).await;
    let log = fs::read_to_string(&fleet.gateway.log).unwrap();
    let count = |text| log.lines().filter(|line| line.contains("HTTP 401") && line.contains(text)).count();
    assert!(count("hub request failed") <= windows);
    let lines = count("call failed");
    assert!((100..=100 * windows).contains(&lines), "{lines} lines in {windows} windows");
}

#[tokio::test(flavor = "multi_thread")]
async fn follow_names_the_problem_and_the_leader_logs_the_trace() {
    let fleet = FailingCalls::start(3).await;
    fleet.move_during_dps_outage().await;
    let leader = fleet.cluster.leader().await;
    let address = fleet.cluster.endpoints()[(leader + 1) % 3].to_string();
    let path = format!("/v1/devices/{}/follow", device(0));
    let first = FailingCalls::post(&address, &path, &json!({}));
    assert_eq!(first["problem"], Value::Null);
    let report = json!({ "token": first["token"], "observed": "NOT_FOUND" });
    // A new leader has no budget for Azure at first.
    let is_named = |step: &Value| step["problem"].to_string().contains(DPS);
    let step =
        eventually(|| async { Some(FailingCalls::post(&address, &path, &report)).filter(is_named) }).await;
    assert!(step.unwrap()["wait_ms"].is_u64());
    line_with(|| (0..3).map(|node| fleet.cluster.log(node)).collect(), TRACE_ID).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_names_the_problem_when_retries_end() {
    let fleet = FailingCalls::start(1).await;
    let agent = Service::start(&fleet.cluster, "agent", "--timeout 30s").await;
    let (_, found) = agent.get(&format!("/v1/lookup/{}", device(0)));
    fleet.move_during_dps_outage().await;
    let retry = json!({ "attempt": found["attempt"], "failure": { "code": 404_001 }, "timeout_ms": 8_000 });
    let problem = FailingCalls::post(&agent.address, "/v1/retry", &retry);
    assert!(problem["reason"] == "RETRIES_ENDED" && problem["detail"].to_string().contains(DPS), "{problem}");
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_logs_a_failed_lookup() {
    let mut fleet = FailingCalls::start(1).await;
    let agent = Service::start(&fleet.cluster, "agent", "--timeout 2s").await;
    fleet.cluster.kill(0);
    assert_eq!(send(&agent.address, "GET /v1/lookup/never%3Aseen", HEADERS, "").0, 503);
    let line = line_with(|| fs::read_to_string(&agent.log).unwrap(), TRACE_ID).await;
    assert!(line.contains("never:seen") && line.contains("the cluster is down"), "{line}");
}

#[tokio::test(flavor = "multi_thread")]
async fn tracking_id_of_a_bulk_change_finds_its_item() {
    let fleet = FailingCalls::start(1).await;
    let headers = format!("{HEADERS}\r\nAuthorization: {}", fleet.signature);
    let items = json!([{ "id": device(0), "importMode": "delete" }]).to_string();
    fleet.fail("hub", 401).await;
    let (_, body) = send(&fleet.gateway.address, "POST /devices?api-version=2021-04-12", &headers, &items);
    let line = fleet.line_of(&body.parse().unwrap()).await;
    assert!(line.contains("hub_credential"), "{line}");
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_request_to_a_hub_is_logged_apart_from_its_call() {
    let fleet = FailingCalls::start(1).await;
    fleet.fail("hub.twin", 401).await;
    fleet.call("GET");
    line_with(|| fs::read_to_string(&fleet.gateway.log).unwrap(), "hub request failed").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn event_that_cannot_be_checked_is_logged() {
    let fleet = FailingCalls::start(1).await;
    fleet.fail("dps.registration", 401).await;
    let path = format!("/v1/devices/{}/reconcile", device(0));
    FailingCalls::post(&fleet.cluster.endpoints()[0].to_string(), &path, &json!({}));
    // A warning is written before its caller goes on. Waiting would find that of a later, periodic read.
    let log = fleet.cluster.log(0);
    assert!(log.contains("Azure call failed"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_and_agent_name_a_throttling_hub_once() {
    let fleet = FailingCalls::start(1).await;
    let agent = Service::start(&fleet.cluster, "agent", "--timeout 30s").await;
    let (_, found) = agent.get(&format!("/v1/lookup/{}", device(0)));
    let retry = json!({ "attempt": found["attempt"], "failure": { "code": 429_001 } });
    FailingCalls::post(&agent.address, "/v1/retry", &retry);
    fleet.fail("hub.twin", 429).await;
    let started = std::time::Instant::now();
    assert_eq!(fleet.call("GET").0, 429);
    for log in [&agent.log, &fleet.gateway.log] {
        let line = line_with(|| fs::read_to_string(log).unwrap(), "is throttling").await;
        assert!(line.contains(HUBS[0]), "{line}");
        let lines = fs::read_to_string(log).unwrap().matches("is throttling").count() as u64;
        assert!(lines <= started.elapsed().as_secs() / 10 + 1, "{lines}");
    }
}
