//! Server and gateway processes with Microsoft Entra credentials, against an emulator that rejects keys.
//!
//! Each process gets a clean environment in which both token endpoints are on loopback. `all_at` also blocks the
//! metadata service and redirects every other host to the emulator.

use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_azure::id::{DeviceId, HostName};
use berth_azure::{Client, Credential, Endpoints, KeySource, System, Transport, hub};
use berth_emulator::{RunningEmulator, Secret, WallClock};
use berth_tests::emulator::{Devices, EmulatorBuilder, KEY};
use serde_json::Value;
use tokio::runtime::Runtime;

use super::{CommandOutput, TIMEOUT, berth_at};

const CLIENT_ID: &str = "11111111-2222-3333-4444-555555555555";
const UNKNOWN_ID: &str = "99999999-2222-3333-4444-555555555555";
const DEVICE: &str = "sim-000000";

/// `TLD` stands for the cloud's top-level domain.
const TOPOLOGY: &str = r#"
stamps = [{ name = "s" }]
hubs = [{ name = "a.azure-devices.TLD", stamp = "s" }, { name = "b.azure-devices.TLD", stamp = "s" }]
[[scopes]]
name = "0ne1"
service_host = "dps.azure-devices-provisioning.TLD"
credential_ref = "CREDENTIAL"
linked_hubs = ["a.azure-devices.TLD", "b.azure-devices.TLD"]
"#;
const SERVER: &str = r#"
allowed_credentials = ["token-file:token", "managed-identity:*", "workload-identity:*"]
arm_credential = "CREDENTIAL"
sweep_every = "0"
dps_operations_per_minute = { 0NE1 = 500000 }
dps_registrations_per_minute = { 0ne1 = 2000 }
hub_quota_factors = { "b.service.azure-devices.TLD" = 3 }
"#;
const GATEWAY: &str = r#"
[policies.app]
permissions = ["RegistryRead"]
primary_key = "file:key"
"#;

/// Issued tokens are always due for renewal.
fn emulator(tld: &str) -> EmulatorBuilder {
    let hubs = ["a", "b"].map(|name| format!("{name}.azure-devices.{tld}"));
    let emulator = EmulatorBuilder::new(&hubs).dps("0ne1", &format!("dps.azure-devices-provisioning.{tld}"));
    let emulator = emulator.bearer("canary-file").without_quotas().quick_polls().traffic_manager();
    emulator.devices(Devices::new("sim-", 1)).edit(|config| {
        config.hubs.iter_mut().for_each(|hub| hub.disable_local_auth = true);
        config.dps[0].disable_local_auth = true;
        config.entra.identity_header = Some(Secret::new("canary-header"));
        config.entra.federated_token = Some(Secret::new("canary-assertion"));
        config.entra.client_ids = vec![CLIENT_ID.to_owned()];
        config.entra.token_lifetime_s = 200;
        config.profiles[0].endpoints[1].enabled = true;
    })
}

struct Deployment {
    emulator: RunningEmulator,
    runtime: Runtime,
    dir: tempfile::TempDir,
    processes: Vec<(Child, PathBuf)>,
    cloud: &'static str,
    tld: &'static str,
    credential: String,
    endpoint: String,
}

impl Deployment {
    fn start((cloud, tld): (&'static str, &'static str), credential: &str) -> Self {
        let runtime = Runtime::new().unwrap();
        let emulator = emulator(tld).start(WallClock::new());
        let mut this = Self {
            emulator: runtime.block_on(emulator),
            runtime,
            dir: tempfile::tempdir().unwrap(),
            processes: Vec::new(),
            cloud,
            tld,
            credential: credential.to_owned(),
            endpoint: String::new(),
        };
        std::fs::write(this.dir.path().join("ca.pem"), this.emulator.ca_pem()).unwrap();
        this.write("token", "canary-file\n");
        this.write("assertion", "canary-assertion");
        this.write("key", KEY);
        this.endpoint = this.spawn(&["server", "--peer-listen", "127.0.0.1:0"], SERVER, "clients");
        let topology = this.write("topology.toml", TOPOLOGY);
        berth_at(&this.endpoint, &["apply", "-f", topology.to_str().unwrap()]).assert_exit(0, &[]);
        this.until("the device registers", || this.is_registered_at("a."));
        this.run(&format!("device assign {DEVICE} --hub a.azure-devices.TLD --scope 0ne1"))
            .assert_exit(0, &[]);
        this
    }

    fn write(&self, name: &str, text: &str) -> PathBuf {
        let path = self.dir.path().join(name);
        std::fs::write(&path, text.replace("TLD", self.tld).replace("CREDENTIAL", &self.credential)).unwrap();
        path
    }

    /// Starts a process and returns the address that it logs in `field`.
    fn spawn(&mut self, args: &[&str], settings: &str, field: &str) -> String {
        let (https, http) = (self.emulator.https_address(), self.emulator.http_address().unwrap());
        let config = format!(
            "[azure]\ncloud = '{}'\nall_at = '{https}'\nauthority_file = 'ca.pem'\nhub_credentials = \
             {{ 'a.azure-devices.TLD' = 'CREDENTIAL', 'b.azure-devices.TLD' = 'CREDENTIAL' }}{settings}",
            self.cloud
        );
        let log = self.dir.path().join(format!("{}.log", args[0]));
        let child = Command::new(env!("CARGO_BIN_EXE_berth_under_test"))
            .args(args)
            .args(["--listen", "127.0.0.1:0", "--http-listen", "127.0.0.1:0", "--config"])
            .arg(self.write("config.toml", &config))
            .current_dir(self.dir.path())
            .env_clear()
            .env("IDENTITY_ENDPOINT", format!("http://{http}/msi/token"))
            .env("IDENTITY_HEADER", "canary-header")
            .env("AZURE_AUTHORITY_HOST", format!("https://{https}"))
            .env("AZURE_TENANT_ID", "tenant")
            .env("AZURE_CLIENT_ID", CLIENT_ID)
            .env("AZURE_FEDERATED_TOKEN_FILE", "assertion")
            .env("BERTH_LOG", "trace,openraft=error,sled=error,h2=error")
            .stderr(File::create(&log).unwrap())
            .spawn()
            .unwrap();
        self.processes.push((child, log.clone()));
        let read = || std::fs::read_to_string(&log).unwrap_or_default();
        self.until("the process serves", || read().contains(" serves\""));
        let address = |line: &str| Some(line.parse::<Value>().ok()?["fields"][field].as_str()?.to_owned());
        read().lines().find_map(address).unwrap()
    }

    fn gateway(&mut self) -> hub::Service {
        let endpoint = self.endpoint.clone();
        let address = self.spawn(&["gateway", "--endpoints", &endpoint], GATEWAY, "apps");
        let host = HostName::new("localhost").unwrap();
        let endpoints = Endpoints::public().plain_at(host.clone(), HostName::new(&address).unwrap());
        let file =
            self.write("app", &format!("HostName={host};SharedAccessKeyName=app;SharedAccessKey={KEY}"));
        let client = Client::new(Transport::new(endpoints).unwrap(), Arc::new(System::new()));
        hub::Service::new(client, host, Credential::connection_string(KeySource::File(file)).unwrap())
    }

    fn run(&self, line: &str) -> CommandOutput {
        let line = format!("{} --output json", line.replace("TLD", self.tld));
        let output = berth_at(&self.endpoint, &line.split(' ').collect::<Vec<_>>());
        assert_no_secret(&format!("{}{}", output.out, output.err));
        output
    }

    fn is_registered_at(&self, prefix: &str) -> bool {
        let devices = self.emulator.assignments("0ne1");
        devices.iter().any(|device| device.hub.as_ref().is_some_and(|hub| hub.starts_with(prefix)))
    }

    fn successes(&self, prefix: &str) -> u64 {
        let calls = self.emulator.calls().into_iter();
        calls.filter(|((name, status), _)| name.starts_with(prefix) && *status == 200).map(|(_, n)| n).sum()
    }

    fn logs(&self) -> String {
        let read = |log: &PathBuf| String::from_utf8_lossy(&std::fs::read(log).unwrap()).into_owned();
        self.processes.iter().map(|(_, log)| read(log)).collect()
    }

    fn until(&self, state: &str, condition: impl Fn() -> bool) {
        let deadline = Instant::now() + TIMEOUT;
        while !condition() {
            if Instant::now() > deadline {
                let logs = self.logs();
                let lines = logs.lines().filter(|line| !line.contains("TRACE") && !line.contains("DEBUG"));
                let tail: Vec<_> = lines.rev().take(8).collect();
                panic!("timed out before {state}: {:?}\n{tail:#?}", self.emulator.calls());
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    fn until_reconcile_prints(&self, text: &str) {
        self.until(text, || self.run(&format!("reconcile device {DEVICE}")).out.contains(text));
    }
}

impl Drop for Deployment {
    fn drop(&mut self) {
        for (child, _) in &mut self.processes {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

fn assert_no_secret(text: &str) {
    assert_eq!(text.lines().find(|line| line.contains("canary-") || line.contains("emulated-token")), None);
}

/// Uses one credential for DPS, both hubs and Resource Manager, in the server and the gateway.
fn migrate_with(cloud: (&'static str, &'static str), credential: &str) {
    let mut deployment = Deployment::start(cloud, credential);
    deployment
        .until("reconcile succeeds", || deployment.run(&format!("reconcile device {DEVICE}")).code == 0);
    let app = deployment.gateway();
    let read_device = || deployment.runtime.block_on(app.identity(&DeviceId::new(DEVICE).unwrap())).unwrap();
    assert!(read_device().is_enabled());
    let issued = deployment.successes("entra.");
    if credential.contains("identity") {
        deployment.until("the token is renewed", || {
            read_device().is_enabled() && deployment.successes("entra.") > issued
        });
    }
    let create = "migrate create --cut-over --automatic --all --to b.azure-devices.TLD --nudge reprovision \
                  --traffic sub/stamps/fleet/external/green=weight:7";
    deployment.run(create).assert_exit(0, &[]);
    deployment.until("the device moves", || deployment.is_registered_at("b."));
    deployment.until("the endpoint changes", || deployment.successes("arm.endpoint.patch") > 0);
    assert!(read_device().is_enabled());
    assert!(deployment.emulator.calls().keys().all(|(_, status)| *status != 401));
    assert_no_secret(&deployment.logs());
}

#[test]
fn token_file_authenticates() {
    migrate_with(("public", "net"), "token-file:token");
}

#[test]
fn system_assigned_identity_authenticates() {
    migrate_with(("public", "net"), "managed-identity");
}

#[test]
fn user_assigned_identity_authenticates_in_government() {
    migrate_with(("government", "us"), &format!("managed-identity:{CLIENT_ID}"));
}

#[test]
fn workload_identity_authenticates_in_china() {
    migrate_with(("china", "cn"), "workload-identity");
}

#[test]
fn credential_errors_name_the_cause_and_recover() {
    let deployment = Deployment::start(("public", "net"), "workload-identity");
    deployment.write("assertion", "canary-stale");
    deployment.until_reconcile_prints("HTTP 401 invalid_client (AADSTS700213)");
    deployment.write("assertion", "canary-assertion");
    deployment.until_reconcile_prints("\"problem\": null");
    for (change, error) in [
        (format!("--credential-ref managed-identity:{UNKNOWN_ID}"), "HTTP 400 unauthorized_client"),
        ("--service-host localhost".to_owned(), "tokens are sent only to"),
    ] {
        deployment.run(&format!("scope update 0ne1 {change}")).assert_exit(0, &[]);
        deployment.until_reconcile_prints(error);
    }
    assert_no_secret(&deployment.logs());
}

#[test]
fn plan_uses_the_quota_of_each_scope_and_hub() {
    let deployment = Deployment::start(("public", "net"), "token-file:token");
    let plan: Value = deployment.run("migrate plan --all --to b.azure-devices.TLD").out.parse().unwrap();
    let rates = |kind: &str| -> Vec<Value> {
        let limits = plan["limits"].as_array().unwrap().iter().filter(|limit| limit["kind"] == kind);
        limits.map(|limit| limit["per_minute"].clone()).collect()
    };
    // Without a nudge, the updates get 95% of the budget.
    assert_eq!(rates("SCOPE_SHARE"), [285_000]);
    assert_eq!(rates("SCOPE_REGISTRATIONS"), [1_200]);
    assert_eq!(rates("HUB_REGISTRY"), [100, 300]);
    assert!(plan["warnings"].to_string().contains("bulk enrollment update as one"), "{plan}");

    let line = "migrate plan --all --to b.azure-devices.net --nudge reprovision --verbose";
    let text = berth_at(&deployment.endpoint, &line.split(' ').collect::<Vec<_>>()).out;
    assert!(text.contains("Note: the estimate counts") && !text.contains("Warning:"), "{text}");
}

#[test]
fn migration_stays_within_the_registration_budget() {
    let deployment = Deployment::start(("public", "net"), "token-file:token");
    let (dps, hub) = ("dps.azure-devices-provisioning.net".to_owned(), "a.azure-devices.net".to_owned());
    let seed = berth_emulator::Command::Seed {
        dps,
        hub,
        prefix: "d".to_owned(),
        registration_prefix: None,
        first: 0,
        count: 9,
    };
    deployment.runtime.block_on(deployment.emulator.command(seed)).unwrap();
    for no in 0..9 {
        deployment
            .run(&format!("device assign d{no:06} --hub a.azure-devices.TLD --scope 0ne1"))
            .assert_exit(0, &[]);
    }
    // This allows one registration per second after a burst of five, and 250 operations per second.
    deployment.run("scope update 0ne1 --budget-percent 3").assert_exit(0, &[]);
    let start = Instant::now();
    deployment
        .run("migrate create --cut-over --automatic --all --to b.azure-devices.TLD")
        .assert_exit(0, &[]);
    deployment.until("all updates begin", || {
        let started = deployment.successes("dps.enrollment.attestation");
        assert!(started <= 5 + start.elapsed().as_secs(), "{started} updates after {:?}", start.elapsed());
        started >= 10
    });
}
