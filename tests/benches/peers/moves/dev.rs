//! Runs `berth dev`, and reads what its emulator has seen.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use berth_azure::Timestamp;
use berth_client::{Client, v1};
use berth_tests::process::{Cli, WAIT_TIMEOUT, eventually};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::task::spawn_blocking;

use crate::gateway;
use crate::server::Server;
use crate::service::Service;

pub const SOURCE: &str = "prod-1.azure-devices.net";
pub const TARGET: &str = "prod-2.azure-devices.net";
pub const GROUP: &str = "meters";
pub const DPS: &str = "example-dps.azure-devices-provisioning.net";

/// Processes start in turn, so that two cannot choose the same free port.
static STARTING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

pub fn device_id(device: usize) -> String {
    format!("meter-{device:06}")
}

pub struct Dev {
    pub devices: usize,
    binary: String,
    summary: Value,
    /// The benchmark's own reads of identities, which [`Self::counts`] omits.
    own_reads: AtomicU64,
    _process: Server,
    dir: TempDir,
}

impl Dev {
    pub async fn start(binary: &str, nodes: usize, devices: usize, flags: &[&str]) -> Self {
        let _turn = STARTING.lock().await;
        let dir = tempfile::tempdir().unwrap();
        let mut command = Command::new(binary);
        command.args([
            "dev",
            "--random-ports",
            "--json",
            &format!("--nodes={nodes}"),
            &format!("--devices={devices}"),
        ]);
        let mut process = Server::spawn(command.args(flags).env("TMPDIR", dir.path()).stdout(Stdio::piped()));
        let stdout = BufReader::new(process.0.stdout.take().unwrap());
        let line = spawn_blocking(|| stdout.lines().next().unwrap().unwrap()).await.unwrap();
        let summary = serde_json::from_str(&line).unwrap();
        Self { devices, binary: binary.to_owned(), summary, own_reads: 0.into(), _process: process, dir }
    }

    fn field(&self, pointer: &str) -> &str {
        self.summary.pointer(pointer).and_then(Value::as_str).unwrap()
    }

    fn endpoints(&self) -> Vec<String> {
        serde_json::from_value(self.summary["endpoints"].clone()).unwrap()
    }

    pub fn azure(&self) -> Service {
        Service::new(self.field("/emulator/http"), self.field("/emulator/authorization"))
    }

    pub fn client(&self) -> Client {
        Client::connect(&self.endpoints(), berth_client::Options::default()).unwrap()
    }

    pub async fn start_gateway(&self) -> (Server, Service) {
        let _turn = STARTING.lock().await;
        let emulator = self.field("/emulator/http").parse().unwrap();
        let flags = ["--endpoints", &self.endpoints().join(",")];
        gateway::start(&self.binary, self.dir.path(), &[(SOURCE, emulator), (TARGET, emulator)], &flags).await
    }

    pub async fn run(&self, line: &str) {
        let cli = Cli::new(&self.binary)
            .env("BERTH_ENDPOINTS", self.endpoints().join(","))
            .env("BERTH_EMULATOR_CONTROL", self.field("/emulator/http"));
        let line = line.to_owned();
        spawn_blocking(move || cli.ok(&line)).await.unwrap();
    }

    async fn control(&self, command: Value) -> Value {
        let (status, body) =
            self.azure().send("POST", "localhost", "_emulator/commands", &command.to_string()).await;
        assert_eq!(status, 200, "{command}: {body}");
        body["result"].clone()
    }

    /// Returns the calls to Azure so far, under keys such as `hub.method 404`.
    pub async fn counts(&self) -> Counts {
        let all = Counts(serde_json::from_value(self.control(json!({ "command": "calls" })).await).unwrap());
        all.since(&Counts(
            [("hub.identity.get 200".to_owned(), self.own_reads.load(Ordering::Relaxed))].into(),
        ))
    }

    /// The devices register without DPS's quota, so that a large move takes only seconds.
    pub async fn move_without_berth(&self, devices: &[usize]) {
        let throttle =
            |enabled| self.control(json!({ "command": "throttle", "enabled": enabled, "factor": 1.0 }));
        throttle(false).await;
        for id in devices.iter().copied().map(device_id) {
            self.control(json!({ "command": "place", "dps": DPS, "registration_id": id, "hub": TARGET }))
                .await;
        }
        self.wait_for_arrivals(devices.len()).await;
        throttle(true).await;
    }

    async fn wait_for_arrivals(&self, devices: usize) {
        let arrived = eventually(|| async {
            let status = self.control(json!({ "command": "status" })).await;
            (status["hubs"][1]["connected"] == devices).then_some(())
        });
        arrived.await.expect("all devices connect to the target");
    }

    /// Returns the time at which each device connected to the target.
    pub async fn arrivals(&self) -> Vec<SystemTime> {
        self.wait_for_arrivals(self.devices).await;
        let mut times = Vec::new();
        for id in (0..self.devices).map(device_id) {
            let path = format!("devices/{id}?api-version=2021-04-12");
            let (_, identity) = self.azure().send("GET", TARGET, &path, "").await;
            self.own_reads.fetch_add(1, Ordering::Relaxed);
            let time: Timestamp =
                serde_json::from_value(identity["connectionStateUpdatedTime"].clone()).unwrap();
            times.push(SystemTime::UNIX_EPOCH + time.since_unix().unwrap());
        }
        times
    }

    /// Waits until the lookups of all devices name the target, and returns that time.
    pub async fn wait_for_switch(&self) -> SystemTime {
        let client = self.client();
        let started = SystemTime::now();
        for id in (0..self.devices).map(device_id) {
            while !matches!(
                client.lookup(&id, None).await.ok().and_then(|response| response.result),
                Some(v1::lookup_response::Result::Found(found)) if found.hub == TARGET
            ) {
                assert!(started.elapsed().unwrap() < WAIT_TIMEOUT, "the lookup of {id} does not switch");
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
        SystemTime::now()
    }
}

#[derive(Debug)]
pub struct Counts(BTreeMap<String, u64>);

impl Counts {
    pub fn since(mut self, earlier: &Self) -> Self {
        for (key, count) in &mut self.0 {
            *count -= earlier.0.get(key).unwrap_or(&0);
        }
        self
    }

    pub fn sum(&self, selects: impl Fn(&str) -> bool) -> f64 {
        self.0.iter().filter(|(key, _)| selects(key)).map(|(_, count)| count).sum::<u64>() as f64
    }
}

impl FromIterator<String> for Counts {
    fn from_iter<I: IntoIterator<Item = String>>(keys: I) -> Self {
        let mut counts = BTreeMap::new();
        for key in keys {
            *counts.entry(key).or_default() += 1;
        }
        Self(counts)
    }
}
