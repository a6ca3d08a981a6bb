//! The default hub credential and credential changes, with node and gateway processes and the Azure emulator.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

use berth_amqp::{Address, Client, Message};
use berth_emulator::{RunningEmulator, WallClock};
use berth_tests::emulator::{EmulatorBuilder, KEY, policy};
use berth_tests::final_check::expect_errors;
use berth_tests::process::{Cli, Cluster, ClusterOptions, WAIT_TIMEOUT, eventually};
use serde_json::Value;
use tempfile::TempDir;

use crate::common::binary;
use crate::security::secure_clients::KillOnDrop;

const WRONG_KEY: &str = "d3Jvbmcta2V5LXdyb25nLWtleS13cm9uZy1rZXk=";
const A: &str = "a.azure-devices.net";
const B: &str = "b.azure-devices.net";

/// Nodes and a gateway with one credential table. The emulator has hubs `A` and `B`, and gets all their calls.
struct CredentialBed {
    cluster: Cluster,
    dir: TempDir,
    /// The line with the table in every configuration file.
    table: String,
    gateway_log: PathBuf,
    token: String,
    _gateway: KillOnDrop,
    _emulator: RunningEmulator,
}

fn write_key(path: &Path, hub: &str, key: &str) {
    fs::write(path, format!("HostName={hub};SharedAccessKeyName=owner;SharedAccessKey={key}")).unwrap();
}

/// `DIR` in `entries` stands for the folder of the key files.
fn table(entries: &str, dir: &Path) -> String {
    format!("hub_credentials = {{ {} }}\n", entries.replace("DIR", dir.to_str().unwrap()))
}

impl CredentialBed {
    async fn start(nodes: usize, entries: &str) -> Self {
        let emulator = EmulatorBuilder::new(&[A, B]).bearer("example-token").edit(|config| {
            config.hubs.iter_mut().for_each(|hub| hub.policies = vec![policy("owner", None)]);
        });
        let emulator = emulator.start(WallClock::new()).await;
        let dir = TempDir::new().unwrap();
        let [ca, token, key, config, gateway_log] =
            ["ca", "token", "key", "gateway.toml", "gateway.log"].map(|name| dir.path().join(name));
        fs::write(&ca, emulator.ca_pem()).unwrap();
        fs::write(token, "example-token").unwrap();
        fs::write(&key, KEY).unwrap();
        write_key(&dir.path().join("a"), A, KEY);
        let table = table(entries, dir.path());
        let azure =
            format!("[azure]\nall_at = '{}'\nauthority_file = {ca:?}\n{table}", emulator.https_address());
        let options =
            ClusterOptions { extra_config: format!("{azure}quota_factor = 100\n"), ..Default::default() };
        let cluster = Cluster::start(binary(), nodes, options);
        cluster.wait_all_ready().await;
        let settings = format!(
            "listen = '127.0.0.1:0'\nhttp_listen = '127.0.0.1:0'\nendpoints = ['{}']\n[policies.app]\n\
             permissions = ['RegistryWrite', 'ServiceConnect']\nprimary_key = 'file:{}'\n\
             [placement]\nenabled = true\nstamp_labels = {{ new = 'yes' }}\n{azure}",
            cluster.endpoints()[0],
            key.display()
        );
        fs::write(&config, settings).unwrap();
        let mut command = Command::new(binary());
        command.args(["gateway", "--config"]).arg(&config).stderr(File::create(&gateway_log).unwrap());
        let _gateway = KillOnDrop(command.spawn().unwrap());
        let token =
            Cli::new(binary()).ok(&format!("gateway token --config {}", config.display())).trim().to_owned();
        let site = Self { cluster, dir, table, gateway_log, token, _gateway, _emulator: emulator };
        site.wait_for_gateway_log("the gateway serves").await;
        site
    }

    async fn wait_for_gateway_log(&self, text: &str) {
        let log = || fs::read_to_string(&self.gateway_log).unwrap();
        assert!(
            eventually(|| async { log().contains(text).then_some(()) }).await.is_some(),
            "{text}: {}",
            log()
        );
    }

    fn gateway_address(&self, listener: &str) -> String {
        let log = fs::read_to_string(&self.gateway_log).unwrap();
        log.split_once(&format!("\"{listener}\":\"")).unwrap().1.split('"').next().unwrap().to_owned()
    }

    /// Adds a stamp with one hub.
    fn add_stamp(&self, stamp: &str, labels: &str, hub: &str) {
        let file = self.dir.path().join("topology.toml");
        let text = format!(
            "[[stamps]]\nname = '{stamp}'\nlabels = {{ {labels} }}\n[[hubs]]\nname = '{hub}'\nstamp = '{stamp}'"
        );
        fs::write(&file, text).unwrap();
        self.cluster.cli(0).ok(&format!("apply -f {}", file.display()));
    }

    fn set_table(&mut self, entries: &str) {
        let new = table(entries, self.dir.path());
        let nodes = self.cluster.nodes().iter().map(|node| node.config.clone());
        for file in nodes.chain([self.dir.path().join("gateway.toml")]) {
            fs::write(&file, fs::read_to_string(&file).unwrap().replace(&self.table, &new)).unwrap();
        }
        self.table = new;
    }

    /// Sends a request such as `GET /twins/d` to the gateway, and returns the status.
    fn call(&self, request: &str, body: &str) -> u16 {
        let mut stream = std::net::TcpStream::connect(self.gateway_address("apps")).unwrap();
        let headers =
            format!("Authorization: {}\r\nContent-Length: {}\r\nConnection: close", self.token, body.len());
        write!(
            stream,
            "{request}?api-version=2021-04-12 HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n\r\n{body}"
        )
        .unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response[9..12].parse().unwrap()
    }

    /// Returns the kinds of `berth doctor`'s results for a subject.
    fn diagnose(&self, subject: &str) -> Vec<String> {
        let report: Value = serde_json::from_str(&self.cluster.cli(0).run("doctor --json").out).unwrap();
        let checks = report["checks"].as_array().unwrap().iter().filter(|check| check["subject"] == subject);
        checks.map(|check| check["kind"].as_str().unwrap().to_owned()).collect()
    }

    /// Waits until the nodes get `kind` and the gateway gets `status` from hub `B`, which has device `d`.
    async fn wait_for_b(&self, kind: &str, status: u16) {
        let state = || (self.diagnose(&format!("hub {B}")), self.call("GET /twins/d", ""));
        let reached = eventually(|| async { (state() == (vec![kind.to_owned()], status)).then_some(()) });
        assert!(reached.await.is_some(), "{:?}", state());
    }

    async fn send_message(&self) -> bool {
        let stream = tokio::net::TcpStream::connect(self.gateway_address("amqp")).await.unwrap();
        let client = Client::connect(stream, "localhost", &self.token).await.unwrap();
        client.send(Message::new("hello").with_to(&Address::device("d")), WAIT_TIMEOUT).await.is_ok()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_stamp_needs_only_apply() {
    let site = CredentialBed::start(3, "'*' = 'token-file:DIR/token'").await;
    site.add_stamp("old", "", A);
    assert_eq!(site.diagnose(&format!("hub {A}")), ["ACCESS"]);
    // A lock token cannot direct the credential to a hub outside the topology.
    assert_eq!(site.call(&format!("DELETE /messages/serviceBound/feedback/{B}~lock"), ""), 400);

    site.add_stamp("new", "new = 'yes'", B);
    assert_eq!(site.call("PUT /devices/d", r#"{"deviceId":"d"}"#), 200);
    assert!(site.cluster.cli(0).ok("lookup d").contains(B));
    site.wait_for_b("ACCESS", 200).await;
    assert!(site.send_message().await);

    site.add_stamp("other", "", "other.example");
    site.cluster.cli(0).ok("device assign e --hub other.example");
    assert_eq!(site.diagnose("hub other.example"), ["WRONG_HOST"]);
    assert_eq!(site.call("GET /twins/e", ""), 500);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn credential_changes_need_no_restart() {
    let _expected = expect_errors(&["cannot reload azure.hub_credentials"]);
    // The default connection string names hub `A`, and signs for hub `B` too.
    let mut site = CredentialBed::start(1, "'*' = 'file:DIR/a'").await;
    site.add_stamp("new", "new = 'yes'", B);
    assert_eq!(site.call("PUT /devices/d", r#"{"deviceId":"d"}"#), 200);
    let sweep_has_problems = |site: &CredentialBed| {
        let sweep = site.cluster.cli(0).run("reconcile sweep --watch");
        (sweep.out + &sweep.err).contains("Problem")
    };
    assert!(site.send_message().await && !sweep_has_problems(&site));

    // Invalid syntax and a missing key file both keep the table.
    let own_entry = format!("'{B}' = 'file:DIR/b'");
    for (entries, cause) in [("'*' = ", "has an invalid value"), (own_entry.as_str(), "cannot be opened")] {
        site.set_table(entries);
        site.wait_for_gateway_log(cause).await;
        assert!(eventually(|| async { site.cluster.log(0).contains(cause).then_some(()) }).await.is_some());
        assert_eq!(site.diagnose("setting azure.hub_credentials"), ["RELOAD_FAILED"]);
        site.wait_for_b("ACCESS", 200).await;
    }
    write_key(&site.dir.path().join("b"), B, WRONG_KEY);
    site.wait_for_b("WRONG_KEY", 500).await;
    assert!(site.diagnose("setting azure.hub_credentials").is_empty());
    assert!(sweep_has_problems(&site));
    tokio::select! {
        () = site.wait_for_gateway_log("AMQP connection to the hub failed") => {}
        is_sent = site.send_message() => assert!(!is_sent),
    }

    write_key(&site.dir.path().join("b"), B, KEY);
    site.wait_for_b("ACCESS", 200).await;
    assert!(eventually(|| async { site.send_message().await.then_some(()) }).await.is_some());
    assert!(eventually(|| async { (!sweep_has_problems(&site)).then_some(()) }).await.is_some());

    site.set_table(&format!("'{A}' = 'file:DIR/a'"));
    assert!(eventually(|| async { (site.call("GET /twins/d", "") == 500).then_some(()) }).await.is_some());
}
