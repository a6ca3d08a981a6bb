//! The agent's routes and guards, and the fallbacks of the agent and the gateway. `tests/clients` runs the clients.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::Command;

use berth_tests::azure::{SCOPE, device};
use berth_tests::process::{Cli, Cluster, Memory, Security, eventually};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::backups::hold::{run, start_with_azure};
use crate::common::binary;
use crate::moves::cut_overs::HUBS;
use crate::security::secure_clients::{self, HUB, KillOnDrop};

/// A running agent or gateway.
pub struct Service {
    process: KillOnDrop,
    pub log: PathBuf,
    pub address: String,
    headers: String,
}

impl Service {
    pub async fn start(cluster: &Cluster, name: &str, flags: &str) -> Self {
        Self::with_log_filter(cluster, name, flags, "").await
    }

    pub async fn with_log_filter(cluster: &Cluster, name: &str, flags: &str, filter: &str) -> Self {
        Self::start_at(cluster, &cluster.endpoints(), name, flags, filter).await
    }

    pub async fn start_at(
        cluster: &Cluster,
        nodes: &[SocketAddr],
        name: &str,
        flags: &str,
        filter: &str,
    ) -> Self {
        let log = cluster.path(&format!("{name}.log"));
        let endpoints = Vec::from_iter(nodes.iter().map(ToString::to_string)).join(",");
        let mut command = Command::new(binary());
        command.args([name, "--listen", "127.0.0.1:0", "--endpoints", &endpoints]).args(flags.split(' '));
        command.env("BERTH_LOG", filter);
        Self::spawn(command, log).await
    }

    pub async fn spawn(mut command: Command, log: PathBuf) -> Self {
        let process = KillOnDrop(command.stderr(File::create(&log).unwrap()).spawn().unwrap());
        let mut service = Self { process, log, address: String::new(), headers: "Host: localhost".into() };
        service.address = service.logged("apps").await;
        service
    }

    /// Waits for a field of the log, and returns its value.
    pub async fn logged(&self, field: &str) -> String {
        let found = eventually(|| async {
            let log = fs::read_to_string(&self.log).ok()?;
            Some(log.split_once(&format!("\"{field}\":\""))?.1.split_once('"')?.0.to_owned())
        });
        found.await.unwrap_or_else(|| panic!("{:?}", fs::read_to_string(&self.log)))
    }

    pub fn memory(&self) -> Memory {
        Memory::of(self.process.0.id())
    }

    fn stop(mut self) {
        kill_process(Pid::from_child(&self.process.0), Signal::TERM).unwrap();
        assert!(self.process.0.wait().unwrap().success(), "{:?}", fs::read_to_string(&self.log));
    }

    pub fn get(&self, path: &str) -> (u16, Value) {
        self.json(&format!("GET {path}"), &self.headers, "")
    }

    fn post(&self, path: &str, body: &Value) -> (u16, Value) {
        self.json(&format!("POST {path}"), &self.headers, &body.to_string())
    }

    fn json(&self, request: &str, headers: &str, body: &str) -> (u16, Value) {
        let (status, text) = send(&self.address, request, headers, body);
        (status, serde_json::from_str(&text).unwrap_or_else(|_| text.into()))
    }
}

/// HTTP/1.0 gets a body without chunks.
pub fn send(address: &str, request: &str, headers: &str, body: &str) -> (u16, String) {
    let (mut stream, mut response) = (TcpStream::connect(address).unwrap(), String::new());
    let request = format!("{request} HTTP/1.0\r\n{headers}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    stream.write_all(request.as_bytes()).unwrap();
    stream.read_to_string(&mut response).unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (head[9..12].parse().unwrap(), body.to_owned())
}

#[track_caller]
fn assert_problem((status, problem): (u16, Value), expected: u16, reason: &str, detail: &str) {
    assert_eq!((status, problem["reason"].as_str()), (expected, Some(reason)), "{problem}");
    assert!(problem["detail"].as_str().unwrap().contains(detail), "{problem}");
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_serves_lookups_and_refuses_other_requests() {
    let cluster = secure_clients::start(1, Security::Tls).await;
    cluster.cli_as(0, "node").ok(&format!("device assign a:b%c#1 --hub {HUB}"));
    let (token, tls) = (cluster.path("token"), cluster.certs().ca_only());
    fs::write(&token, "report-token").unwrap();
    let flags = format!("--tls {} --token-file {}", tls.display(), token.display());
    let agent = Service::start(&cluster, "agent", &flags).await;
    eventually(|| async { (agent.get("/readyz").0 == 200).then_some(()) }).await.unwrap();

    let (_, found) = agent.get("/v1/lookup/a%3Ab%25c%231");
    assert_eq!([&found["device_id"], &found["hub"], &found["source"]], ["a:b%c#1", HUB, "LINEARIZABLE"]);
    let (_, rows) = agent.post("/v1/lookup", &json!({ "device_ids": ["d1", "d2"] }));
    assert_eq!([&rows[0]["hub"], &rows[1]["status"]], [HUB, "UNKNOWN"], "{rows}");
    assert_problem(agent.get("/v1/lookup/d2"), 404, "DEVICE_UNKNOWN", "d2");
    assert_problem(agent.get("/v1/lookup/d%201"), 400, "INVALID_ARGUMENT", "device_id");
    let batch = agent.post("/v1/lookup", &json!({ "device_ids": ["d1", "d 1"] }));
    assert_eq!(batch.1["fields"][0]["field"], "device_ids[1]", "{batch:?}");
    assert_problem(agent.get("/v1/lookup/d1?routing=true"), 400, "INVALID_ARGUMENT", "routing");
    assert_problem(agent.get("/v1/watch"), 403, "PERMISSION_DENIED", "viewer");
    assert_problem(agent.get("/v1/retry"), 405, "METHOD_NOT_ALLOWED", "POST");
    assert_problem(agent.post("/v1/devices/d1/move", &json!({})), 404, "PATH_UNKNOWN", "to a node");

    let attempt = found["attempt"].as_str().unwrap();
    let retry = |attempt: &str, repeatable: bool| {
        agent.post("/v1/retry", &json!({ "attempt": attempt, "failure": {}, "repeatable": repeatable }))
    };
    assert_problem(retry(attempt, false), 409, "RETRIES_ENDED", "a:b%c#1");
    assert_eq!(retry(attempt, true).1["hub"], HUB);
    for malformed in ["", "not base64!", &attempt[..attempt.len() - 4], &attempt[4..]] {
        assert_problem(retry(malformed, true), 400, "INVALID_ARGUMENT", "attempt: is malformed");
    }
    // A page that has pointed its name at this machine can send any header.
    for headers in ["Host: other.example", "Host: other.example\r\nAuthorization: Bearer t"] {
        for request in ["GET /v1/lookup/d1", "GET /v1/watch"] {
            assert_problem(agent.json(request, headers, ""), 403, "HOST_NOT_ALLOWED", "127.0.0.1");
        }
    }
    let foreign = "Host: localhost\r\nOrigin: https://other.example";
    assert_problem(agent.json("POST /v1/retry", foreign, "{}"), 403, "CROSS_ORIGIN", "website");

    fs::write(&token, "revoked").unwrap();
    let refused = eventually(|| async { Some(agent.get("/v1/lookup/d1")).filter(|reply| reply.0 != 200) });
    assert_problem(refused.await.unwrap(), 401, "UNAUTHENTICATED", "");

    let cli = cluster.cli(0);
    for (flags, cause) in
        [("192.0.2.1:7450", "only on loopback"), ("127.0.0.1:0 --dps s=host", "--dps-credential")]
    {
        let output = cli.run(&format!("agent --listen {flags}"));
        assert!(output.code == Some(2) && output.err.contains(cause), "{output:?}");
    }
    let missing = cluster.path("missing/hubs");
    let error = cli.fail(&format!("agent --listen 127.0.0.1:0 --cache-file {}", missing.display()));
    assert!(error.contains("a folder that exists"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_follows_moves_and_serves_its_file_after_a_restart() {
    let (azure, mut cluster, _dir) = start_with_azure(binary(), 1).await;
    let flags = format!("--timeout 5s --cache-file {}", cluster.path("hubs").display());
    let agent = Service::start(&cluster, "agent", &flags).await;
    let lookup =
        |agent: &Service, no| agent.get(&format!("/v1/lookup/{}?timeout_ms=5000&kind=read", device(no)));
    let not_found = |agent: &Service, at: &Value, only_reads: bool| {
        let failure = json!({ "code": 404_001 });
        agent.post(
            "/v1/retry",
            &json!({ "attempt": at["attempt"], "failure": failure, "only_reads": only_reads }),
        )
    };
    // Device 0 moves only in Azure, and device 1 only in the directory.
    let stale = lookup(&agent, 0).1;
    azure.place_devices(vec![(device(0), HUBS[1].to_owned())]).await;
    run(&cluster, &format!("device move {} --to {} --mapping-only", device(1), HUBS[1]));
    agent.stop();
    let agent = Service::start(&cluster, "agent", &flags).await;
    // A new leader has no budget for Azure at first.
    let repaired =
        eventually(|| async { Some(not_found(&agent, &stale, false).1).filter(|at| at["hub"] == HUBS[1]) });
    assert!(repaired.await.unwrap()["epoch"].as_u64() > stale["epoch"].as_u64());
    let (_, previous) = not_found(&agent, &lookup(&agent, 1).1, true);
    assert_eq!((&previous["hub"], &previous["previous_hub"]), (&HUBS[0].into(), &true.into()), "{previous}");
    let (_, again) = not_found(&agent, &previous, true);
    assert_eq!((&again["hub"], &again["previous_hub"]), (&HUBS[1].into(), &Value::Null), "{again}");

    let watch = format!("/v1/watch?oldest=true&stop_at_head=true&device={}", device(1));
    assert_eq!(agent.get(&watch).1.as_str().unwrap().matches("\"type\":\"device\"").count(), 2);
    agent.stop();
    cluster.kill(0);
    let agent = Service::start(&cluster, "agent", &flags).await;
    let (_, cached) = lookup(&agent, 0);
    assert_eq!([&cached["hub"], &cached["source"]], [HUBS[1], "LAST_KNOWN"], "{cached}");
    assert!(cached["age_ms"].as_u64() > Some(0), "{cached}");
    assert!(fs::read_to_string(&agent.log).unwrap().contains("lookups now use fallbacks"));
    for request in ["GET /v1/lookup/other", "GET /v1/watch"] {
        let within = |ms| agent.json(request, &format!("Host: localhost\r\nBerth-Timeout-Ms: {ms}"), "");
        assert_problem(within("250"), 503, "NOT_SERVING", "the cluster is down");
        assert_problem(within("1s"), 400, "INVALID_ARGUMENT", "milliseconds");
    }
    eventually(|| async { (agent.get("/readyz").0 == 200).then_some(()) }).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_reads_through_dps_and_its_file_during_an_outage() {
    let (azure, mut cluster, _dir) = start_with_azure(binary(), 1).await;
    let (config, scope) = (cluster.path("gateway.toml"), azure.scope());
    fs::write(&config, secure_clients::plain_gateway_config(&cluster, &azure)).unwrap();
    let flags = format!(
        "--config {} --cache-file {} --dps {SCOPE}={} --dps-credential {}",
        config.display(),
        cluster.path("hubs").display(),
        scope.service_host.unwrap(),
        scope.credential_ref.unwrap()
    );
    let signature = Cli::new(binary()).ok(&format!("gateway token --config {}", config.display()));
    let headers = format!("Host: localhost\r\nAuthorization: {}", signature.trim());
    let assert_twin = |gateway: &Service, no| {
        let request = format!("GET /twins/{}?api-version=2021-04-12", device(no));
        let (_, twin) = gateway.json(&request, &headers, "");
        assert_eq!(twin["deviceId"], device(no), "{twin}");
    };
    let probe = async |gateway: &Service, path: &str, is_reached: &dyn Fn(u16, &str) -> bool| {
        let (address, request) = (gateway.logged("http").await, format!("GET {path}"));
        let reached = eventually(|| async {
            let (status, text) = send(&address, &request, "Host: localhost", "");
            is_reached(status, &text).then_some(())
        });
        reached.await.unwrap_or_else(|| panic!("{:?}", send(&address, &request, "Host: localhost", "")));
    };

    let gateway = Service::start(&cluster, "gateway", &flags).await;
    assert_twin(&gateway, 0);
    let has_grant =
        |line: &str| line.strip_prefix("berth_gateway_dps_operations_left ").is_some_and(|left| left != "0");
    probe(&gateway, "/metrics", &|_, text| text.lines().any(has_grant)).await;
    cluster.kill(0);
    assert_twin(&gateway, 1);
    probe(&gateway, "/metrics", &|_, text| text.contains("resolutions_total{source=\"dps\"} 1\n")).await;
    gateway.stop();

    let gateway = Service::start(&cluster, "gateway", &flags).await;
    assert_twin(&gateway, 0);
    probe(&gateway, "/readyz", &|status, _| status == 200).await;
}
