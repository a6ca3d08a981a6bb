//! Runs each node of `berth dev` as a child process, and restarts it if it dies.

use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use berth_client::Client;
use berth_commands::failure::Failure;
use berth_commands::screen::Screen;

use super::addresses::NodeAddresses;
use super::fleet::TOKEN;
use super::os_error;
use crate::testbed::gateway::write_file;
use crate::testbed::poll::Poller;
use crate::testbed::{EmulatedAzure, TIMEOUT};

const STARTING: Poller = Poller { interval: Duration::from_millis(20), timeout: TIMEOUT };
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A node that fails this many times in a row cannot start. A kill by a signal does not count.
const FAILURES_MAX: u32 = 10;

pub(super) struct Nodes(pub(super) Vec<NodeProcess>);

/// Dropping it kills the process.
pub(super) struct NodeProcess {
    pub(super) addresses: NodeAddresses,
    pub(super) child: Child,
    /// Holds the process ID, also after a restart.
    pub(super) pid_file: PathBuf,
    pub(super) log_file: PathBuf,
    command: Command,
    failures: u32,
}

impl Nodes {
    /// The main thread must call this and [`Nodes::supervise`], because a node dies with the thread that started it.
    pub(super) fn start(dir: &Path, nodes: &[NodeAddresses], azure: &EmulatedAzure) -> Result<Self, Failure> {
        let peers = Vec::from_iter(nodes.iter().map(|node| format!("{}={}", node.name, node.peer)));
        let settings = azure.settings();
        let authority_file = settings.authority_file.unwrap_or_default().display().to_string();
        let arm_credential = format!("token-file:{}", write_file(dir, "arm-token", TOKEN)?.display());
        let config = toml::toml! {
            bootstrap = (peers.join(","))
            [azure]
            authority_file = authority_file
            arm_credential = arm_credential
            traffic_margin_seconds = 1
            all_at = (settings.all_at.unwrap_or_default())
            hub_credentials = (settings.hub_credentials.unwrap_or_default())
        };
        let config = write_file(dir, "berth.toml", &config.to_string())?;
        nodes.iter().map(|node| NodeProcess::start(dir, &config, node)).collect::<Result<_, _>>().map(Self)
    }

    /// Waits until every node serves all features.
    pub(super) async fn wait_until_ready(&mut self, cluster: &Client) -> Result<(), Failure> {
        let are_ready = async || {
            let mut are_ready = true;
            for node in &mut self.0 {
                if node.child.try_wait().map_err(os_error)?.is_some() {
                    return Err(node.start_failure());
                }
                let status = cluster.status_of(&node.addresses.client.to_string()).await.unwrap_or_default();
                are_ready &= status.serving_reads && status.feature_level == status.known_feature_level;
            }
            Ok(are_ready)
        };
        STARTING.until("the nodes are ready", are_ready).await
    }

    pub(super) async fn supervise(&mut self, screen: &mut Screen) -> Result<!, Failure> {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            for node in &mut self.0 {
                node.restart_if_dead(screen)?;
            }
        }
    }
}

impl NodeProcess {
    fn start(dir: &Path, config: &Path, addresses: &NodeAddresses) -> Result<Self, Failure> {
        let data_dir = dir.join(&addresses.name);
        let log_file = data_dir.with_extension("log");
        let log = File::create(&log_file).map_err(|error| Failure::file("create", &log_file, &error))?;
        let mut command = Command::new(std::env::current_exe().map_err(os_error)?);
        command.arg("server").arg("--config").arg(config).arg("--data-dir").arg(&data_dir);
        command.args([
            format!("--node-name={}", addresses.name),
            format!("--listen={}", addresses.client),
            format!("--peer-listen={}", addresses.peer),
            format!("--http-listen={}", addresses.http),
            format!("--parent={}", std::process::id()),
        ]);
        // The user's variables may describe a real cluster.
        command.env_clear().envs(std::env::var_os("BERTH_LOG").map(|filter| ("BERTH_LOG", filter)));
        // Ctrl-C must not reach the node, or its exit would look like a failure.
        command.process_group(0).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        let child = command.spawn().map_err(os_error)?;
        let pid_file = data_dir.with_extension("pid");
        let node = Self { addresses: addresses.clone(), child, pid_file, log_file, command, failures: 0 };
        node.write_pid()?;
        Ok(node)
    }

    fn restart_if_dead(&mut self, screen: &mut Screen) -> Result<(), Failure> {
        let status = self.child.try_wait().map_err(os_error)?;
        let has_failed = status.and_then(|status| status.code()).is_some_and(|code| code != 0);
        self.failures = if has_failed { self.failures + 1 } else { 0 };
        let Some(status) = status else { return Ok(()) };
        if self.failures == FAILURES_MAX {
            return Err(self.start_failure());
        }
        self.child = self.command.spawn().map_err(os_error)?;
        let name = &self.addresses.name;
        screen.print_note(&format!(
            "Node {name} ended with {status}. It now runs as process {}.",
            self.child.id()
        ));
        self.write_pid()
    }

    fn write_pid(&self) -> Result<(), Failure> {
        // A reader must never see an empty file.
        let partial = self.pid_file.with_extension("new");
        fs::write(&partial, format!("{}\n", self.child.id())).map_err(os_error)?;
        fs::rename(partial, &self.pid_file).map_err(os_error)
    }

    fn start_failure(&self) -> Failure {
        let log = fs::read_to_string(&self.log_file).unwrap_or_default();
        let cause = log.lines().last().unwrap_or_default();
        Failure::refused(format!("node {} cannot start; its log ends with: {cause}", self.addresses.name))
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        // The data is temporary, and only SIGKILL ends a frozen process.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
