//! `berth dev` serves a fleet, restarts its nodes and leaves nothing behind.

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use berth_tests::process::{Cli, eventually};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

use crate::common::binary;

pub struct Dev {
    child: Child,
    temp: TempDir,
    summary: Value,
}

impl Dev {
    pub fn start(flags: &[&str]) -> Self {
        let temp = tempfile::tempdir().unwrap();
        let mut command = Command::new(binary());
        command.args(["dev", "--random-ports", "--json"]).args(flags).env("TMPDIR", temp.path());
        // The nodes must ignore the settings of the user's own cluster.
        command.env("BERTH_TLS", temp.path().join("missing"));
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let line = BufReader::new(child.stdout.take().unwrap()).lines().next().unwrap().unwrap();
        Self { child, temp, summary: serde_json::from_str(&line).unwrap() }
    }

    /// Returns the text at a JSON pointer of the summary.
    pub fn field(&self, pointer: &str) -> &str {
        self.summary.pointer(pointer).and_then(Value::as_str).unwrap()
    }

    fn cli(&self) -> Cli {
        Cli::new(binary())
            .env("BERTH_ENDPOINTS", self.field("/endpoints/0"))
            .env("BERTH_EMULATOR_CONTROL", self.field("/emulator/http"))
            .env("BERTH_TIMEOUT", "60s")
    }

    fn node_pids(&self) -> Vec<Pid> {
        let nodes = self.summary["nodes"].as_array().unwrap().iter();
        nodes.map(|node| Pid::from_raw(node["pid"].as_i64().unwrap() as i32).unwrap()).collect()
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A zombie has ended too. It has no command line.
fn has_ended(pid: Pid) -> bool {
    fs::read(format!("/proc/{}/cmdline", pid.as_raw_nonzero())).unwrap_or_default().is_empty()
}

#[test]
fn signal_leaves_no_process_or_file() {
    for signal in [Signal::INT, Signal::TERM, Signal::HUP] {
        let mut dev = Dev::start(&["--nodes=3"]);
        kill_process(dev.node_pids()[0], Signal::STOP).unwrap();
        kill_process(Pid::from_child(&dev.child), signal).unwrap();
        assert!(dev.child.wait().unwrap().success());
        assert!(dev.node_pids().into_iter().all(has_ended));
        assert_eq!(fs::read_dir(dev.temp.path()).unwrap().count(), 0);
    }
}

#[tokio::test]
async fn no_node_survives_a_killed_parent() {
    let mut dev = Dev::start(&["--nodes=3"]);
    kill_process(dev.node_pids()[0], Signal::STOP).unwrap();
    dev.child.kill().unwrap();
    eventually(|| async { dev.node_pids().into_iter().all(has_ended).then_some(()) }).await.unwrap();
}

#[tokio::test]
async fn killed_node_restarts_with_its_data() {
    let dev = Dev::start(&[]);
    let read_pid = || fs::read_to_string(dev.field("/nodes/0/pid_file")).unwrap();
    let first = read_pid();
    kill_process(dev.node_pids()[0], Signal::KILL).unwrap();
    eventually(|| async { (read_pid() != first).then_some(()) }).await.unwrap();
    assert_eq!(dev.cli().json("lookup meter-000019")["hub"], dev.field("/hubs/0"));
}

#[test]
fn busy_port_is_named() {
    // If this fails, another program keeps the port busy.
    let _busy = std::net::TcpListener::bind("127.0.0.1:7400");
    let error = Cli::new(binary()).fail("dev");
    assert!(error.contains("127.0.0.1:7400") && error.contains("--random-ports"), "{error}");
}

#[test]
fn group_moves_after_it_is_pointed() {
    let dev = Dev::start(&["--group", "--devices=3"]);
    let cli = dev.cli();
    cli.ok(&format!("emulator point-group {} meters {}", dev.field("/dps"), dev.field("/hubs/1")));
    cli.ok("migrate run --from prod-1 --to prod-2 --nudge reprovision");
    assert_eq!(cli.json("emulator status")["hubs"][1]["devices"], 3);
}
