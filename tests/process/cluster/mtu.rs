//! A leader whose link drops large packets, as a tunnel with a wrong MTU does. Each node has a network namespace.

use std::fs::File;
use std::process::{Child, Command, Output};

use berth_tests::process::eventually;
use serde_json::Value;
use tempfile::TempDir;

use crate::common::binary;

const KIND: &str = "COMMITS_STALLED";
const VOTERS: &str = "n0=192.0.2.10:7401,n1=192.0.2.11:7401,n2=192.0.2.12:7401";
/// Three voters and a learner.
const NODES: usize = 4;
/// The number of the namespace that has the bridge.
const SWITCH: usize = NODES;

struct BridgedCluster {
    prefix: String,
    children: Vec<Child>,
    files: TempDir,
}

impl BridgedCluster {
    /// Returns `None` to skip the test without root, unless `BERTH_MOUNTS` is set.
    async fn start() -> Option<Self> {
        let prefix = format!("berth-mtu-{:08x}", rand::random::<u32>());
        let mut cluster = Self { prefix, children: Vec::new(), files: TempDir::new().unwrap() };
        if !(0..=SWITCH).all(|node| cluster.change_namespace("add", node)) {
            let required = std::env::var_os("BERTH_MOUNTS").is_some_and(|set| !set.is_empty());
            assert!(!required, "BERTH_MOUNTS is set, but network namespaces are unavailable");
            println!("SKIPPED: network namespaces are unavailable");
            return None;
        }
        cluster.ok(SWITCH, "ip link add name switch up type bridge");
        for node in 0..NODES {
            cluster.connect(node);
            cluster.spawn(node);
        }
        cluster.await_writes(true).await;
        for line in ["stamp create s", "hub create a.example --stamp s", "device assign kept --hub a.example"]
        {
            cluster.ok(0, &format!("berth {line}"));
        }
        let rows = String::from_iter((0..300).map(|no| format!("{:032x},a.example\n", u128::MAX / (no + 1))));
        std::fs::write(cluster.files.path().join("devices.csv"), format!("device_id,hub\n{rows}")).unwrap();
        Some(cluster)
    }

    fn change_namespace(&self, verb: &str, node: usize) -> bool {
        let ran = Command::new("ip").args(["netns", verb, &format!("{}-{node}", self.prefix)]).output();
        ran.is_ok_and(|ran| ran.status.success())
    }

    fn connect(&self, node: usize) {
        let peer = format!("peer name eth0 netns {}-{node}", self.prefix);
        self.ok(SWITCH, &format!("ip link add name port{node} up master switch type veth {peer}"));
        self.ok(node, &format!("ip address add 192.0.2.1{node}/24 dev eth0"));
        self.ok(node, "ip link set eth0 up");
        self.ok(node, "ip link set lo up");
    }

    fn spawn(&mut self, node: usize) {
        let start =
            if node < 3 { format!("--bootstrap {VOTERS}") } else { "--join 192.0.2.10:7401".to_owned() };
        let line = format!(
            "berth server --insecure --node-name n{node} --data-dir n{node} --listen 0.0.0.0:7400 \
             --advertise 192.0.2.1{node}:7400 --peer-listen 192.0.2.1{node}:7401 --http-listen 127.0.0.1:7402 {start}"
        );
        let log = File::create(self.files.path().join(format!("n{node}.log"))).unwrap();
        let child = self.command(node, &line).stdout(log.try_clone().unwrap()).stderr(log).spawn();
        self.children.push(child.unwrap());
    }

    fn command(&self, node: usize, line: &str) -> Command {
        let words = line.split(' ').map(|word| if word == "berth" { binary() } else { word.to_owned() });
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &format!("{}-{node}", self.prefix)]).args(words);
        command.current_dir(self.files.path());
        command
    }

    fn run(&self, node: usize, line: &str) -> Output {
        self.command(node, line).output().unwrap()
    }

    fn ok(&self, node: usize, line: &str) -> String {
        let output = self.run(node, line);
        assert!(output.status.success(), "{line}: {output:?}\n{}", self.log(node));
        String::from_utf8(output.stdout).unwrap()
    }

    fn log(&self, node: usize) -> String {
        std::fs::read_to_string(self.files.path().join(format!("n{node}.log"))).unwrap_or_default()
    }

    fn status(&self, node: usize) -> Value {
        serde_json::from_slice(&self.run(node, "berth cluster status --json").stdout).unwrap_or_default()
    }

    async fn leader(&self) -> usize {
        let leads =
            |node: &usize| self.get(*node, "metrics").lines().any(|line| line == "berth_raft_is_leader 1");
        eventually(|| async { (0..3).find(leads) }).await.expect("a node leads")
    }

    fn get(&self, node: usize, path: &str) -> String {
        let line = format!("curl --silent --fail --noproxy * --max-time 10 http://127.0.0.1:7402/{path}");
        self.ok(node, &line)
    }

    /// A token bucket drops each packet that exceeds its size, and tells nobody.
    fn drop_large_packets(&self, node: usize) {
        self.ok(node, "tc qdisc add dev eth0 root tbf rate 1gbit burst 1400 limit 1000000");
    }

    /// Waits until each node's status and metrics agree with `are_available`.
    async fn await_writes(&self, are_available: bool) {
        let gauge = format!("berth_serving{{of=\"writes\"}} {}", u8::from(are_available));
        for node in 0..NODES {
            let agrees = eventually(|| async {
                let status = self.status(node);
                let is_stalled = status["conditions"].as_array()?.iter().any(|found| found["kind"] == KIND);
                let is_shown = status["serving_writes"] == are_available && is_stalled != are_available;
                (is_shown && self.get(node, "metrics").contains(&gauge)).then_some(())
            });
            assert!(agrees.await.is_some(), "{}\n{}", self.status(node), self.log(node));
        }
    }

    /// Returns the leader.
    async fn stall(&self) -> usize {
        let leader = self.leader().await;
        self.drop_large_packets(leader);
        assert!(!self.run(leader, "berth import devices.csv --timeout 2s").status.success());
        self.await_writes(false).await;
        leader
    }
}

impl Drop for BridgedCluster {
    fn drop(&mut self) {
        for child in &mut self.children {
            let _ = child.kill();
            let _ = child.wait();
        }
        for node in 0..=SWITCH {
            self.change_namespace("delete", node);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_reports_stalled_commits_until_the_link_is_repaired() {
    let Some(cluster) = BridgedCluster::start().await else { return };
    let leader = cluster.stall().await;
    for node in 0..NODES {
        cluster.ok(node, "berth lookup kept");
        cluster.get(node, "readyz");
        let log = cluster.log(node);
        assert_eq!(log.lines().filter(|line| line.contains(KIND)).count(), 1, "{log}");
    }
    for line in ["berth status", "berth doctor"] {
        let output = cluster.run(leader, line);
        assert!(String::from_utf8_lossy(&output.stdout).contains("has committed none"), "{line}: {output:?}");
    }
    assert_eq!(cluster.leader().await, leader);

    cluster.ok(leader, "tc qdisc delete dev eth0 root");
    cluster.await_writes(true).await;
    cluster.ok(leader, "berth stamp create written");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfer_ends_stalled_commits() {
    let Some(cluster) = BridgedCluster::start().await else { return };
    let leader = cluster.stall().await;
    // The heir lacks the waiting entries, so another voter may win the election. The command then reports a timeout.
    cluster.run(leader, &format!("berth cluster transfer n{}", (leader + 1) % 3));
    cluster.await_writes(true).await;
    let heir = cluster.leader().await;
    assert_ne!(heir, leader);
    cluster.ok(heir, "berth stamp create written");
}
