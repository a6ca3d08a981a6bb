//! `berth doctor` against the Azure emulator.

mod target;

use std::collections::BTreeSet;
use std::fs;

use berth_emulator::{
    AccessRight, Allocation, Clock, Command, Config, RunningEmulator, SteppedClock, WallClock,
};
use berth_tests::emulator::{EmulatorBuilder, KEY, links, policy};
use berth_tests::process::{Cluster, ClusterOptions, eventually};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::common::binary;

const WRONG_KEY: &str = "d3Jvbmcta2V5LXdyb25nLWtleS13cm9uZy1rZXk=";
const TOKEN: &str = "example-access-token";
/// The only operations that may reach Azure. The deletions name a device that does not exist.
const READS: [&str; 18] = [
    "arm.dps.list",
    "arm.hub.get",
    "arm.hub.groups",
    "arm.hub.health",
    "arm.hub.list",
    "arm.hub.quota",
    "arm.subscription.list",
    "dps.enrollment.attestation",
    "dps.enrollment.query",
    "dps.group.query",
    "dps.registration.delete",
    "dps.registration.get",
    "hub.configuration.list",
    "hub.identity.delete",
    "hub.identity.get",
    "hub.query",
    "hub.statistics.devices",
    "hub.twin.get",
];

fn hub(name: &str) -> String {
    format!("{name}.azure-devices.net")
}

fn dps(no: u32) -> String {
    format!("dps{no}.azure-devices-provisioning.net")
}

/// An emulator with hubs and three DPS instances, which all link the first hub. Each host has a valid credential file.
struct Subscription {
    emulator: RunningEmulator,
    dir: TempDir,
    hubs: Vec<String>,
}

impl Subscription {
    async fn start(names: &[impl AsRef<str>], clock: impl Clock) -> Self {
        Self::start_with(names, clock, |_| ()).await
    }

    async fn start_with(names: &[impl AsRef<str>], clock: impl Clock, configure: fn(&mut Config)) -> Self {
        let hubs: Vec<_> = names.iter().map(|name| hub(name.as_ref())).collect();
        let mut emulator = EmulatorBuilder::new(&hubs).reader(TOKEN, None);
        for no in 1..=3 {
            emulator = emulator.dps(&format!("0ne0000000{no}"), &dps(no));
        }
        let policies = |right| vec![policy("owner", None), policy("reader", Some(vec![right]))];
        let emulator = emulator.edit(|config| {
            config.hubs.iter_mut().for_each(|hub| hub.policies = policies(AccessRight::RegistryRead));
            for dps in &mut config.dps {
                dps.policies = policies(AccessRight::EnrollmentRead);
                dps.hubs = links(&[hubs[0].replace(".azure", ".device.azure")]);
                dps.allocation = Allocation::default();
            }
        });
        let emulator = emulator.edit(configure).start(clock).await;
        let azure = Self { emulator, dir: TempDir::new().unwrap(), hubs };
        fs::write(azure.path("ca"), azure.emulator.ca_pem()).unwrap();
        fs::write(azure.path("token"), TOKEN).unwrap();
        for host in azure.hubs.iter().cloned().chain((1..=3).map(dps)) {
            azure.write_key(&host, "owner", KEY);
        }
        azure
    }

    fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    fn write_key(&self, host: &str, policy: &str, key: &str) {
        let text = format!("HostName={host};SharedAccessKeyName={policy};SharedAccessKey={key}");
        fs::write(self.path(host), text).unwrap();
    }

    fn arm_setting(&self) -> String {
        format!("arm_credential = 'token-file:{}'\n", self.path("token"))
    }

    fn scope(&self, id: u32, instance: u32, linked: &[&str]) -> Value {
        json!({
            "name": format!("0ne0000000{id}"),
            "service_host": dps(instance),
            "credential_ref": format!("file:{}", self.path(&dps(instance))),
            // The doctor then names `NEW_DEVICES`.
            "read_through": false,
            "linked_hubs": linked.iter().map(|name| hub(name)).collect::<Vec<_>>(),
        })
    }

    async fn cluster(&self, nodes: usize, settings: &str, scopes: &[Value]) -> Cluster {
        let mut extra_config = format!(
            "[azure]\nsweep_every = '0'\nall_at = '{}'\nauthority_file = '{}'\n{settings}\n[azure.hub_credentials]\n",
            self.emulator.https_address(),
            self.path("ca")
        );
        for host in &self.hubs {
            extra_config += &format!("'{host}' = 'file:{}'\n", self.path(host));
        }
        let cluster = Cluster::start(binary(), nodes, ClusterOptions { extra_config, ..Default::default() });
        cluster.wait_all_ready().await;
        let hubs: Vec<_> = self.hubs.iter().map(|host| json!({ "name": host, "stamp": "s" })).collect();
        let topology = json!({ "stamps": [{ "name": "s" }], "hubs": hubs, "scopes": scopes });
        fs::write(self.path("topology.json"), topology.to_string()).unwrap();
        change(&cluster, &format!("apply -f {}", self.path("topology.json")));
        cluster
    }

    async fn fail_next(&self, name: &str, status: u16, code: u32) {
        let message = format!("SharedAccessKey={KEY}");
        let fault = json!({ "operation": "hub", "host": hub(name), "status": status, "code": code, "message": message });
        self.emulator
            .command(Command::FailNext { fault: serde_json::from_value(fault).unwrap() })
            .await
            .unwrap();
    }

    fn assert_only_reads(&self) {
        let calls = self.emulator.calls();
        assert!(!calls.is_empty() && calls.keys().all(|(name, _)| READS.contains(name)), "{calls:?}");
    }
}

fn berth(cluster: &Cluster, args: &str) -> (i32, String) {
    berth_at(cluster, 0, args)
}

/// Runs a command at one node. Fails if its output or a log contains a secret.
fn berth_at(cluster: &Cluster, node: usize, args: &str) -> (i32, String) {
    let mut command = std::process::Command::new(binary());
    command.args(["--timeout", "60s", "--endpoints", &cluster.endpoints()[node].to_string()]);
    let output = command.args(args.split(' ')).output().unwrap();
    let [out, err] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    eprint!("{err}");
    for text in (0..cluster.nodes().len()).map(|index| cluster.log(index)).chain([out.clone(), err]) {
        assert!(
            ![&KEY[..20], &WRONG_KEY[..20], TOKEN, "sig="].iter().any(|secret| text.contains(secret)),
            "{text}"
        );
    }
    (output.status.code().unwrap(), out)
}

fn change(cluster: &Cluster, args: &str) {
    assert_eq!(berth(cluster, args).0, 0, "{args}");
}

struct Report {
    code: i32,
    checks: Vec<Value>,
}

impl Report {
    fn run(cluster: &Cluster, time_limit: &str) -> Self {
        let (code, out) = berth(cluster, &format!("doctor --json --time-limit {time_limit}"));
        let report: Value = serde_json::from_str(&out).unwrap();
        let checks = report["checks"].as_array().unwrap().clone();
        assert_eq!(report["ok"], code == 0);
        assert!(checks.iter().all(|check| (check["status"] == "OK") == (check["fix"] == "")), "{out}");
        let has = |status| checks.iter().any(|check| check["status"] == status);
        assert_eq!((code == 1, code == 4), (has("PROBLEM"), !has("PROBLEM") && has("INCOMPLETE")), "{out}");
        Self { code, checks }
    }

    /// Returns `KIND subject` for each check with this status. Omits conditions that depend on the test machine.
    fn with_status(&self, status: &str) -> BTreeSet<String> {
        let checks = self.checks.iter().filter(|check| check["status"] == status);
        let checks =
            checks.filter(|check| check["kind"] != "DISK_LOW" && check["kind"] != "FREQUENT_ELECTIONS");
        checks
            .map(|check| {
                format!("{} {}", check["kind"], check["subject"]).replace('"', "").replace(&hub(""), "")
            })
            .collect()
    }

    #[track_caller]
    fn assert(&self, status: &str, expected: &[&str]) {
        let expected: BTreeSet<_> = expected.iter().map(ToString::to_string).collect();
        assert_eq!(self.with_status(status), expected, "{:#}", json!(self.checks));
    }

    fn find(&self, kind: &str) -> Option<&Value> {
        self.checks.iter().find(|check| check["kind"] == kind)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_fault_gets_its_own_diagnosis() {
    let names =
        ["good", "key", "right", "file", "swapped", "busy", "down", "gone", "closed", "tls", "unused"];
    let azure = Subscription::start(&names, WallClock::new()).await;
    let untrusted = Subscription::start(&["tls"], WallClock::new()).await;
    azure.write_key(&hub("key"), "owner", WRONG_KEY);
    azure.write_key(&hub("right"), "reader", KEY);
    azure.write_key(&dps(1), "reader", KEY);
    fs::write(azure.path(&hub("file")), KEY).unwrap();
    fs::copy(azure.path(&hub("good")), azure.path(&hub("swapped"))).unwrap();
    azure.fail_next("busy", 429, 429_001).await;
    azure.fail_next("down", 503, 503_001).await;
    azure.fail_next("gone", 400, 400_004).await;
    // A bound socket that does not listen refuses connections.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let (closed_at, untrusted_at) = (closed.local_addr().unwrap(), untrusted.emulator.https_address());
    let settings = azure.arm_setting()
        + &format!(
            "addresses = {{ '{}' = '{closed_at}', '{}' = '{untrusted_at}' }}",
            hub("closed"),
            hub("tls")
        );
    let scopes = [azure.scope(1, 1, &["key"]), azure.scope(9, 2, &[]), azure.scope(2, 3, &[])];
    let cluster = azure.cluster(1, &settings, &scopes).await;
    change(&cluster, &format!("hub delete {}", hub("unused")));
    change(&cluster, &format!("hub create {} --stamp s", hub("new")));

    let log_index = cluster.status(0).await.unwrap().last_log_index;
    let report = Report::run(&cluster, "60s");
    let problems = [
        "WRONG_KEY hub key",
        "MISSING_RIGHT hub right",
        "UNUSABLE_CREDENTIAL hub file",
        "WRONG_HOST hub swapped",
        "THROTTLED hub busy",
        "UNAVAILABLE hub down",
        "WRONG_HOST hub gone",
        "UNREACHABLE hub closed",
        "TLS hub tls",
        "MISSING_CREDENTIAL hub new",
        "MISSING_RIGHT scope 0ne00000001",
        "LINK_MISSING_IN_DPS scope 0ne00000001",
        "LINK_MISSING_IN_TOPOLOGY scope 0ne00000001",
        "WRONG_HOST scope 0ne00000002",
        "WRONG_ID_SCOPE scope 0ne00000009",
    ];
    report.assert("PROBLEM", &problems);
    report.assert(
        "WARNING",
        &["UNRESTRICTED_CREDENTIALS setting azure.allowed_credentials", "UNUSED_CREDENTIAL hub unused"],
    );
    assert_eq!(cluster.status(0).await.unwrap().last_log_index, log_index);
    for check in &report.checks {
        let is_missing = ["gone", "closed", "tls"]
            .into_iter()
            .any(|name| check["subject"] == format!("hub {}", hub(name)));
        let may_be_deleted =
            check["status"] == "PROBLEM" && (is_missing || check["kind"] == "LINK_MISSING_IN_DPS");
        assert_eq!(
            check["fix"].as_str().unwrap().contains("Delete an emptied hub"),
            may_be_deleted,
            "{check}"
        );
    }

    let fix = report.find("LINK_MISSING_IN_TOPOLOGY").unwrap()["fix"].as_str().unwrap();
    change(&cluster, fix.trim_matches('`').strip_prefix("berth ").unwrap());
    change(&cluster, &format!("hub offline {}", hub("busy")));
    azure.write_key(&hub("key"), "owner", KEY);
    let (code, text) = berth(&cluster, "doctor");
    println!("{text}");
    assert!(code == 1 && text.contains("Fix: `az iot dps linked-hub create --dps-name dps1 --hub-name key`"));
    assert!(text.contains("`--hostname-type device`"));
    assert!(!text.contains("LINK_MISSING_IN_TOPOLOGY") && !text.contains("WRONG_KEY"));
    azure.assert_only_reads();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_tests_its_own_credentials() {
    let azure = Subscription::start(&["a"], WallClock::new()).await;
    let settings = azure.arm_setting() + "quota_factor = 10";
    let mut cluster = azure.cluster(3, &settings, &[azure.scope(1, 1, &["a"])]).await;
    // An election on a loaded machine can interrupt a run.
    let complete_run = async |cluster: &Cluster| {
        let is_complete =
            |report: &Report| report.find("NOT_CHECKED").or(report.find("NODE_UNREACHABLE")).is_none();
        eventually(|| async { Some(Report::run(cluster, "60s")).filter(is_complete) }).await.unwrap()
    };
    let report = complete_run(&cluster).await;
    report.assert("PROBLEM", &[]);
    report.assert(
        "UNVERIFIED",
        &["NEW_DEVICES scope 0ne00000001", "WRITE_ACCESS all scopes", "WRITE_ACCESS Traffic Manager"],
    );
    assert_eq!(report.find("ACCESS").unwrap()["nodes"], json!(["n1", "n2", "n3"]));

    cluster.kill(2);
    let shows_dead_node = |report: &Report| {
        report.find("NODE_UNREACHABLE").is_some()
            && report.with_status("INCOMPLETE").contains("NOT_CHECKED node n3")
    };
    let report = eventually(|| async { Some(Report::run(&cluster, "60s")).filter(shows_dead_node) }).await;
    assert_eq!(report.unwrap().code, 1);

    let path = cluster.nodes()[2].data_dir.with_file_name("n3.toml");
    let config = fs::read_to_string(&path).unwrap().replace(&azure.arm_setting(), "");
    fs::write(azure.path("stale"), format!("{TOKEN}-stale")).unwrap();
    let (key, token) = (azure.path(&hub("a")), azure.path("stale"));
    fs::write(path, config.replace(&format!("file:{key}"), &format!("token-file:{token}"))).unwrap();
    cluster.spawn(2);
    cluster.wait_all_ready().await;
    let report = complete_run(&cluster).await;
    report.assert("PROBLEM", &["TOKEN_REJECTED hub a", "MISSING_CREDENTIAL setting azure.arm_credential"]);
    assert_eq!(report.find("TOKEN_REJECTED").unwrap()["nodes"], json!(["n3"]));
    azure.assert_only_reads();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_right_to_delete_records_is_a_warning() {
    let azure = Subscription::start(&["a"], WallClock::new()).await;
    let cluster = azure.cluster(1, "quota_factor = 10", &[azure.scope(1, 1, &["a"])]).await;
    let fault = json!({ "operation": "dps.registration.delete", "status": 401, "code": 401_002 });
    azure
        .emulator
        .command(Command::FailNext { fault: serde_json::from_value(fault).unwrap() })
        .await
        .unwrap();
    let report = Report::run(&cluster, "60s");
    report.assert("PROBLEM", &[]);
    assert!(report.with_status("WARNING").contains("MISSING_RIGHT scope 0ne00000001"));
    assert_eq!(Report::run(&cluster, "60s").find("MISSING_RIGHT"), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hub_policy_that_cannot_revoke_is_a_warning() {
    let azure = Subscription::start_with(&["a"], WallClock::new(), |config| {
        let rights = vec![AccessRight::RegistryRead, AccessRight::ServiceConnect];
        config.hubs[0].policies.push(policy("watcher", Some(rights)));
    })
    .await;
    azure.write_key(&hub("a"), "watcher", KEY);
    let cluster = azure.cluster(1, "quota_factor = 10", &[]).await;
    let report = Report::run(&cluster, "60s");
    report.assert("PROBLEM", &[]);
    assert!(report.with_status("WARNING").contains("MISSING_RIGHT hub a"));
    let fix = report.find("MISSING_RIGHT").unwrap()["fix"].as_str().unwrap();
    assert!(fix.contains("--permissions RegistryRead RegistryWrite ServiceConnect"), "{fix}");

    azure.write_key(&hub("a"), "owner", KEY);
    assert_eq!(Report::run(&cluster, "60s").find("MISSING_RIGHT"), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_clock_is_not_reported_as_wrong_key() {
    let later = WallClock::new().now().plus(std::time::Duration::from_secs(7_200));
    let azure = Subscription::start(&["a"], SteppedClock::at(later)).await;
    let cluster = azure.cluster(1, "quota_factor = 10", &[]).await;
    Report::run(&cluster, "60s").assert("PROBLEM", &["CLOCK_SKEW clock", "CLOCK_SKEW hub a"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_topology_respects_time_limit_and_budget() {
    let names: Vec<_> = (0..200).map(|no| format!("h{no}")).collect();
    let azure = Subscription::start(&names, WallClock::new()).await;
    let cluster = azure.cluster(1, "", &[azure.scope(1, 1, &["h0"])]).await;
    let report = Report::run(&cluster, "120s");
    assert_eq!(report.with_status("OK").iter().filter(|check| check.starts_with("ACCESS hub")).count(), 200);
    report.assert(
        "UNVERIFIED",
        &["LINKS scope 0ne00000001", "NEW_DEVICES scope 0ne00000001", "WRITE_ACCESS all scopes"],
    );

    // At this budget, the five DPS calls cannot be charged within the limit.
    change(&cluster, "scope update 0ne00000001 --budget-percent 1");
    azure.emulator.command(Command::Latency { operation: "hub".to_owned(), ms: 60_000 }).await.unwrap();
    let calls = azure.emulator.calls();
    let unfinished = Report::run(&cluster, "2s").with_status("INCOMPLETE");
    assert_eq!(unfinished.len(), 201, "{unfinished:?}");
    assert_eq!(azure.emulator.calls(), calls);
}
