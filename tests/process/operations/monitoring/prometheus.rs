//! Runs deploy/monitoring in a real Prometheus that scrapes three nodes, a gateway and an agent.

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;
use std::path::Path;
use std::process::{Child, Command};

use berth_tests::process::{Cluster, ClusterOptions};
use serde_json::Value;

use super::{create_fleet, run, wait_for};
use crate::common::binary;

const ALERTS: &str = include_str!("../../../../deploy/monitoring/alerts.yaml");
const DASHBOARD: &str = include_str!("../../../../deploy/monitoring/dashboard.json");

struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn curl(args: &[&str]) -> Value {
    let output = Command::new("curl").args(["-s", "-m", "30", "--noproxy", "*"]).args(args).output().unwrap();
    serde_json::from_slice(&output.stdout).unwrap_or_default()
}

fn start_gateway(host: IpAddr, dir: &Path) -> KillOnDrop {
    let key = rcgen::KeyPair::generate().unwrap();
    let mut expired = rcgen::CertificateParams::new(["localhost".to_owned()]).unwrap();
    expired.not_after = rcgen::date_time_ymd(2020, 1, 1);
    fs::write(dir.join("cert.pem"), expired.self_signed(&key).unwrap().pem()).unwrap();
    fs::write(dir.join("key.pem"), key.serialize_pem()).unwrap();
    fs::write(dir.join("policy.key"), include_str!("../../../../deploy/emulated/keys/gateway")).unwrap();
    let config = format!(
        "listen = '{host}:7443'\nhttp_listen = '{host}:7444'\nendpoints = ['{host}:7400']\n\
         [tls]\ncertificate_file = 'cert.pem'\nkey_file = 'key.pem'\n\
         [policies.service]\npermissions = ['RegistryRead']\nprimary_key = 'file:policy.key'\n"
    );
    fs::write(dir.join("gateway.toml"), config).unwrap();
    KillOnDrop(
        Command::new(binary())
            .args(["gateway", "--config", "gateway.toml"])
            .current_dir(dir)
            .spawn()
            .unwrap(),
    )
}

/// The agent only shows its client certificate. It cannot call these nodes, which have no TLS.
fn start_agent(host: IpAddr, dir: &Path) -> KillOnDrop {
    let berth = |line: &str| {
        let mut command = Command::new(binary());
        command.args(line.split(' ')).current_dir(dir);
        command
    };
    assert!(berth("certs create certs --client app").output().unwrap().status.success());
    let line = format!("agent --listen {host}:7450 --endpoints {host}:7400 --tls certs/app");
    KillOnDrop(berth(&line).spawn().unwrap())
}

/// Uses the example configuration with other addresses and shorter intervals.
fn start_prometheus(cluster: &Cluster, host: IpAddr, dir: &Path) -> KillOnDrop {
    let example = include_str!("../../../../deploy/monitoring/prometheus.yaml");
    let mut config = example.replace("15s", "1s");
    for name in ["127.0.0.1", "gateway.example.net"] {
        config = config.replace(name, &host.to_string());
    }
    for node in cluster.nodes() {
        config = config.replace(&format!("{}.example.net:7402", node.name), &node.http.to_string());
    }
    assert!(!config.contains("example.net"), "{config}");
    fs::write(dir.join("prometheus.yml"), config).unwrap();
    fs::write(dir.join("alerts.yaml"), ALERTS).unwrap();
    let mut command = Command::new("prometheus");
    command.args(["--config.file=prometheus.yml", "--storage.tsdb.path=data", "--log.level=warn"]);
    KillOnDrop(command.arg(format!("--web.listen-address={host}:7490")).current_dir(dir).spawn().unwrap())
}

fn dashboard_queries() -> Vec<String> {
    let dashboard: Value = serde_json::from_str(DASHBOARD).unwrap();
    let panels = dashboard["panels"].as_array().unwrap().iter().filter(|panel| panel["type"] != "row");
    let targets = panels.flat_map(|panel| panel["targets"].as_array().unwrap());
    let expand = |query: &str| query.replace("$cluster", "production").replace("$__rate_interval", "1m");
    targets.map(|target| expand(target["expr"].as_str().unwrap())).collect()
}

fn metric_names() -> BTreeSet<&'static str> {
    let words = [ALERTS, DASHBOARD]
        .into_iter()
        .flat_map(|text| text.split(|c: char| !c.is_alphanumeric() && c != '_'));
    words
        .filter(|word| ["berth_", "rpc_server_", "process_"].iter().any(|prefix| word.starts_with(prefix)))
        .collect()
}

#[tokio::test]
#[ignore = "needs Prometheus; run .ci/monitoring"]
async fn dashboard_and_rules_work_in_prometheus() {
    let dir = tempfile::tempdir().unwrap();
    let extra_config = format!("[backup]\nto = {:?}\n", dir.path().join("backups"));
    let cluster = Cluster::start(binary(), 3, ClusterOptions { extra_config, ..ClusterOptions::default() });
    let host = cluster.nodes()[0].http.ip();
    let _processes = [
        start_prometheus(&cluster, host, dir.path()),
        start_gateway(host, dir.path()),
        start_agent(host, dir.path()),
    ];
    cluster.wait_all_ready().await;
    // Labelled metrics appear with their first sample.
    run(&cluster, "reconcile sweep --watch");
    create_fleet(&cluster);
    curl(&["--json", "{}", &format!("http://{host}:7402/hooks/dps/allocate")]);
    wait_for("the gateway", || !curl(&["-k", &format!("https://{host}:7443/twins/d1")]).is_null()).await;

    let api = format!("http://{host}:7490/api/v1");
    let alerts =
        ["BerthPlaceFull", "BerthCertificateExpires"].map(|name| format!("ALERTS{{alertname='{name}'}}"));
    for query in metric_names().into_iter().map(str::to_owned).chain(dashboard_queries()).chain(alerts) {
        let has_data = || {
            let response = curl(&["--data-urlencode", &format!("query={query}"), &format!("{api}/query")]);
            assert_ne!(response["status"], "error", "{query}: {response}");
            let series = response["data"]["result"].as_array();
            let has_data =
                series.is_some_and(|series| series.iter().any(|series| series["value"][1] != "NaN"));
            if !has_data {
                // A quantile needs calls between two scrapes.
                run(&cluster, "device assign d3 --hub b.example.net");
            }
            has_data
        };
        wait_for(&query, has_data).await;
    }
    let healthy_rules = || curl(&[&format!("{api}/rules")]).to_string().matches(r#""health":"ok""#).count();
    wait_for("all rules", || healthy_rules() == ALERTS.matches("- alert:").count()).await;
}

#[test]
fn every_alert_has_a_runbook_and_a_test() {
    for name in ALERTS.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")) {
        assert!(
            include_str!("../../../../docs/reference/runbooks.md").contains(&format!("### {name}\n")),
            "{name}"
        );
        assert!(include_str!("../../../../deploy/monitoring/alerts.test.yaml").contains(name), "{name}");
    }
}
