//! Checks that secrets do not leak.
//!
//! A cluster gets valid and invalid hub, DPS and hook secrets from files and environment variables. A mock
//! Azure echoes signatures in every part of its responses. The test then scans the nodes' responses, logs and
//! data files.
#![allow(clippy::print_stdout, reason = "tests print their measurements")]

mod azure;
mod credentials;
mod scanner;
mod scenario;

use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use berth_tests::process::{Cluster, ClusterOptions, binary_under_test, files_below};

use azure::EchoAzure;
use scanner::SecretScanner;
use scenario::SecretsScenario;

const DPS: &str = "dps-a.azure-devices-provisioning.net";
/// A DPS whose credential is for a different host.
const DPS_INVALID: &str = "dps-b.azure-devices-provisioning.net";
/// Hubs with valid and invalid credentials, from files and from the environment.
const HUBS: [&str; 4] = [
    "hub-file.azure-devices.net",
    "hub-env.azure-devices.net",
    "hub-wrong-file.azure-devices.net",
    "hub-wrong-env.azure-devices.net",
];

/// openraft's trace is megabytes a second, which starves a node on a busy machine. It knows only the log entries, which
/// the tests scan on disk.
const LOG_FILTER: &str = "trace,openraft=info";
/// Trace logging slows the nodes down, so they need longer timers.
const SLOW_RAFT: &str = "[raft]\nheartbeat_ms = 250\nelection_min_ms = 1000\nelection_max_ms = 2000\n\n";

struct PlantedSecrets {
    hubs: [String; 4],
    dps: [String; 2],
    hook: [String; 2],
    hook_too_short: String,
    /// Used where a secret reference is expected.
    misplaced: String,
}

impl PlantedSecrets {
    fn new() -> Self {
        let key = || STANDARD.encode(rand::random::<[u8; 32]>());
        // The third key is invalid base64. The fourth is used without a connection string.
        let hubs = [key(), key(), format!("!{}", key()), key()];
        let hook_too_short = STANDARD.encode(rand::random::<[u8; 9]>());
        Self { hubs, dps: [key(), key()], hook: [key(), key()], hook_too_short, misplaced: key() }
    }

    fn all(&self) -> impl Iterator<Item = &String> {
        let single = [&self.hook_too_short, &self.misplaced];
        self.hubs.iter().chain(&self.dps).chain(&self.hook).chain(single)
    }
}

fn connection_string(host: &str, key: &str) -> String {
    format!("HostName={host};SharedAccessKeyName=berth;SharedAccessKey={key}")
}

fn binary() -> String {
    binary_under_test(env!("CARGO_BIN_EXE_berth_under_test"))
}

/// Writes the secret files and returns options that refer to them.
fn cluster_options(dir: &Path, azure: &str, secrets: &PlantedSecrets) -> ClusterOptions {
    let file = |name: &str, text: String| {
        let path = dir.join(name);
        std::fs::write(&path, text).unwrap();
        format!("file:{}", path.display())
    };
    let hub_file = file("hub-file", connection_string(HUBS[0], &secrets.hubs[0]));
    let hub_wrong = file("hub-wrong", connection_string(HUBS[2], &secrets.hubs[2]));
    file("dps", connection_string(DPS, &secrets.dps[0]));
    // A credential for one host must not sign requests to another.
    file("dps-wrong", connection_string("dps-other.azure-devices-provisioning.net", &secrets.dps[1]));
    let hook = file("hook", secrets.hook.join("\n"));
    let hosts = [DPS, DPS_INVALID].iter().chain(&HUBS);
    let addresses: Vec<String> = hosts.map(|host| format!("{host:?} = {azure:?}")).collect();
    let extra_config = format!(
        "{SLOW_RAFT}[azure]\nplain_http = true\nquota_factor = 100\nhook_secret = {hook:?}\naddresses = {{ {} }}\nhub_credentials = {{ {:?} = {hub_file:?}, \
         {:?} = \"env:PLANTED_HUB\", {:?} = {hub_wrong:?}, {:?} = \"env:PLANTED_WRONG\" }}\n",
        addresses.join(", "),
        HUBS[0],
        HUBS[1],
        HUBS[2],
        HUBS[3],
    );
    let environment = [
        // h2 traces each step of each heartbeat, which also starves a node. `credentials` scans that trace on one node.
        ("BERTH_LOG", format!("{LOG_FILTER},h2=debug")),
        ("PLANTED_HUB", connection_string(HUBS[1], &secrets.hubs[1])),
        ("PLANTED_WRONG", secrets.hubs[3].clone()),
    ];
    ClusterOptions {
        environment: environment.map(|(name, value)| (name.to_owned(), value)).into(),
        extra_config,
        ..ClusterOptions::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secrets_never_reach_responses_logs_or_disk() {
    let dir = tempfile::tempdir().unwrap();
    let secrets = PlantedSecrets::new();
    let azure = EchoAzure::start(HUBS).await;
    let mut cluster = Cluster::start(binary(), 3, cluster_options(dir.path(), &azure.address(), &secrets));
    cluster.wait_all_ready().await;

    let mut scenario = SecretsScenario::new(&cluster, &azure, &secrets, dir.path());
    scenario.run().await;
    let responses = scenario.responses;
    for index in 0..3 {
        assert!(cluster.stop(index).success(), "{}", cluster.logs());
    }

    let mut scanner = SecretScanner::default();
    for secret in secrets.all() {
        scanner.add(secret);
    }
    let signatures = azure.signatures();
    assert!(signatures.len() >= 3, "expected a signature from each valid credential: {signatures:?}");
    for signature in &signatures {
        scanner.add(signature);
    }
    // Check the scanner itself.
    for secret in secrets.all().chain(&signatures) {
        scanner.assert_detects(secret);
    }

    let mut bytes = 0;
    let mut search = |location: &str, text: &[u8]| {
        bytes += text.len();
        scanner.assert_clean(location, text);
    };
    assert!(responses.len() > 60, "only {} responses", responses.len());
    for (label, response) in &responses {
        search(&format!("the response to {label}"), response);
    }
    for index in 0..3 {
        let log = cluster.log(index);
        assert!(log.contains("TRACE") && log.len() > 10_000, "expected a trace log");
        search(&format!("the log of n{}", index + 1), log.as_bytes());
        let files = files_below(&cluster.nodes()[index].data_dir);
        assert!(files.len() >= 5, "{files:?}");
        for file in files {
            search(&file.display().to_string(), &std::fs::read(&file).unwrap());
        }
    }
    println!("{} responses, {} signatures, {} bytes scanned", responses.len(), signatures.len(), bytes);
}

/// A secret in place of a secret reference must prevent startup and must not appear in the error.
#[test]
fn misplaced_secret_is_not_printed() {
    let dir = tempfile::tempdir().unwrap();
    let secrets = PlantedSecrets::new();
    let mut scanner = SecretScanner::default();
    scanner.add(&secrets.misplaced);
    let connection = connection_string(HUBS[0], &secrets.misplaced);
    for table in [
        format!("hook_secret = {:?}", secrets.misplaced),
        format!("hub_credentials = {{ {:?} = {connection:?} }}", HUBS[0]),
        format!("hub_credentials = {{ {connection:?} = \"env:HUB\" }}"),
        format!("hub_credentials = {connection:?}"),
        format!("hook_secrets = {:?}", secrets.misplaced),
        format!("hook_secret = [{:?}]", secrets.misplaced),
    ] {
        let config = dir.path().join("berth.toml");
        let data = dir.path().join("data");
        std::fs::write(&config, format!("data_dir = {data:?}\n[azure]\n{table}\n")).unwrap();
        let output = std::process::Command::new(binary())
            .args(["server", "--config"])
            .arg(&config)
            .env("BERTH_LOG", "trace")
            .output()
            .unwrap();
        assert!(!output.status.success(), "{output:?}");
        let printed = [output.stdout, output.stderr].concat();
        let setting = table.split(' ').next().unwrap_or_default();
        assert!(scanner.find(&printed).is_none(), "the secret in {setting} was printed");
        assert!(!printed.is_empty() && !data.exists());
    }
}
