//! Runs a cluster of `berth server` processes that tests can kill, pause and restart.
//!
//! Each cluster has its own loopback address (127.x.y.z), so its fixed ports do not conflict with other tests
//! or outgoing connections. Dropping a cluster makes the [final check](crate::final_check) and kills its processes.

mod addresses;
mod cli;
mod data;
mod network;
mod security;
mod usage;
mod watch;

use std::fs::{self, File, OpenOptions};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::final_check::check_log;
pub use cli::{Cli, CliOutput};
pub use data::{copy_dir, files_below, flip_bit, pages_dirs};
pub use network::Network;
pub use security::{Certs, ROLES, Security, admin_channel, channel_to, role_file};
pub use usage::{Memory, cpu_time};
pub use watch::{Health, eventually};

/// Returns the path in `BERTH_BINARY` if it is set, or else `built`.
pub fn binary_under_test(built: &str) -> String {
    std::env::var("BERTH_BINARY").unwrap_or_else(|_| built.to_owned())
}

/// Timeout for test waits. It is long because an fsync can take 30 s on a machine that is also compiling.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// Lines of each node's log to show on failure.
const LOG_TAIL_LINES: usize = 25;

/// Settings for all nodes of a test cluster.
#[derive(Debug, Clone)]
pub struct ClusterOptions {
    /// Seconds between checkpoints.
    pub checkpoint_seconds: u64,
    /// Log bytes between checkpoints, in MiB. `None` is the default.
    pub checkpoint_log_mib: Option<u64>,
    /// Checkpoint write rate. 0 means unlimited.
    pub checkpoint_mib_per_second: u64,
    /// Disk space that each node reserves.
    pub ballast_mib: u64,
    /// Data directories of the first nodes. The others use the cluster's temporary directory.
    pub data_dirs: Vec<PathBuf>,
    /// Additional environment variables.
    pub environment: Vec<(String, String)>,
    /// TOML appended to each node's configuration file.
    pub extra_config: String,
    /// Routes peer traffic through this proxy.
    pub network: Option<Network>,
    /// Nodes advertise client addresses that also lead through `network`. See [`Network::place_clients`].
    pub proxies_clients: bool,
    /// The initial mode of each node.
    pub security: Security,
    /// The text of the role file.
    pub access: Option<String>,
    /// Top-level TOML settings for each node.
    pub settings: String,
}

impl Default for ClusterOptions {
    fn default() -> Self {
        // Frequent, slow checkpoints make it likely that a random kill interrupts one.
        Self {
            checkpoint_seconds: 1,
            checkpoint_log_mib: Some(4),
            checkpoint_mib_per_second: 1,
            ballast_mib: 0,
            data_dirs: Vec::new(),
            environment: Vec::new(),
            extra_config: String::new(),
            network: None,
            proxies_clients: false,
            security: Security::Plain,
            access: None,
            settings: String::new(),
        }
    }
}

impl ClusterOptions {
    /// Uses the server's default checkpoint settings.
    pub fn production() -> Self {
        Self {
            checkpoint_seconds: 300,
            checkpoint_log_mib: None,
            checkpoint_mib_per_second: 0,
            ..Self::default()
        }
    }
}

/// Nodes of one cluster under one temporary directory.
pub struct Cluster {
    nodes: Vec<NodeProcess>,
    binary: PathBuf,
    options: ClusterOptions,
    host: Ipv4Addr,
    certs: OnceLock<Certs>,
    // Dropped last: the nodes keep their data in it.
    dir: TempDir,
}

/// A node's files, addresses and process.
pub struct NodeProcess {
    /// `n1`, `n2` and so on.
    pub name: String,
    pub data_dir: PathBuf,
    pub client: SocketAddr,
    /// The address that clients discover. It differs from `client` behind a proxy.
    pub advertised: SocketAddr,
    pub peer: SocketAddr,
    pub http: SocketAddr,
    /// Differs from `peer` behind a proxy.
    peer_listen: SocketAddr,
    pub security: Security,
    pub config: PathBuf,
    log: PathBuf,
    child: Option<Child>,
}

impl Cluster {
    /// Starts `count` nodes that bootstrap one cluster. `binary` is `berth`, or wraps it.
    pub fn start(binary: impl AsRef<Path>, count: usize, options: ClusterOptions) -> Self {
        let mut cluster = Self::new(binary, count, options);
        for index in 0..count {
            cluster.update_bootstrap_list(index);
            cluster.spawn(index);
        }
        cluster
    }

    fn new(binary: impl AsRef<Path>, count: usize, options: ClusterOptions) -> Self {
        let dir = TempDir::with_prefix("berth-test-").expect("a temporary directory");
        let mut cluster = Self {
            nodes: Vec::new(),
            binary: binary.as_ref().to_owned(),
            options,
            host: unique_loopback_host(),
            certs: OnceLock::new(),
            dir,
        };
        if let Some(text) = &cluster.options.access {
            cluster.write_access(text);
        }
        for _ in 0..count {
            cluster.add_node();
        }
        cluster
    }

    fn add_node(&mut self) -> usize {
        let index = self.nodes.len();
        let name = format!("n{}", index + 1);
        let port = 7_400 + 10 * u16::try_from(index).expect("few nodes");
        let addr = |offset: u16| SocketAddr::from((self.host, port + offset));
        let path = |suffix: &str| self.dir.path().join(format!("{name}{suffix}"));
        let mut peer_listen = addr(1);
        let mut advertised = addr(0);
        if let Some(network) = &self.options.network {
            peer_listen = addr(3);
            network.proxy(index, addr(1), peer_listen);
            if self.options.proxies_clients {
                advertised = addr(4);
                network.proxy(index, advertised, addr(0));
            }
        }
        self.nodes.push(NodeProcess {
            data_dir: self.options.data_dirs.get(index).cloned().unwrap_or_else(|| path("-data")),
            config: path(".toml"),
            log: path(".log"),
            client: addr(0),
            advertised,
            peer: addr(1),
            peer_listen,
            http: addr(2),
            security: self.options.security,
            name,
            child: None,
        });
        index
    }

    /// Starts a new node that joins the cluster. Returns its index.
    pub fn join(&mut self) -> usize {
        let peers: Vec<String> = self.nodes.iter().map(|node| node.peer.to_string()).collect();
        let index = self.add_node();
        self.configure(index, &format!("join = \"{}\"", peers.join(",")));
        self.spawn(index);
        index
    }

    /// Kills and forgets the last node. Call it after the node has left the membership.
    pub fn remove_last_node(&mut self) {
        self.kill(self.nodes.len() - 1);
        self.nodes.pop();
    }

    fn configure(&self, index: usize, start: &str) {
        let (node, options) = (&self.nodes[index], &self.options);
        let mut advertise = match options.network {
            Some(_) => format!("peer_advertise = \"{}\"\n", node.peer),
            None => String::new(),
        };
        if options.proxies_clients {
            advertise += &format!("advertise = \"{}\"\n", node.advertised);
        }
        let start = format!("{start}\n{}{}", self.configure_security(index), options.settings);
        let text = format!(
            "node_name = \"{}\"\ndata_dir = {:?}\nlisten = \"{}\"\npeer_listen = \"{}\"\nhttp_listen = \"{}\"\n{advertise}{start}\n\n\
             [checkpoint]\nseconds = {}\n{}mib_per_second = {}\n\n[store]\nballast_mib = {}\n\n{}",
            node.name,
            node.data_dir,
            node.client,
            node.peer_listen,
            node.http,
            options.checkpoint_seconds,
            options.checkpoint_log_mib.map(|mib| format!("log_mib = {mib}\n")).unwrap_or_default(),
            options.checkpoint_mib_per_second,
            options.ballast_mib,
            options.extra_config,
        );
        fs::write(&node.config, text).expect("the node's configuration");
    }

    /// Starts a stopped node with its existing configuration and data.
    pub fn spawn(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        assert!(node.child.is_none(), "{} is already running", node.name);
        let log = OpenOptions::new().create(true).append(true).open(&node.log).expect("the node's log");
        let child = Command::new(&self.binary)
            .args(["server", "--config"])
            .arg(&node.config)
            .envs(self.options.environment.iter().map(|(key, value)| (key, value)))
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("a second handle of the log"))
            .stderr(log)
            .spawn();
        let child = child.unwrap_or_else(|error| panic!("cannot start {:?}: {error}", self.binary));
        if let Some(network) = &self.options.network {
            network.register_process(index, child.id());
        }
        node.child = Some(child);
    }

    /// Selects the binary for the nodes and commands that start from now on.
    pub fn set_binary(&mut self, binary: impl Into<PathBuf>) {
        self.binary = binary.into();
    }

    /// The nodes, running or not.
    pub fn nodes(&self) -> &[NodeProcess] {
        &self.nodes
    }

    /// Returns the client addresses in node order.
    pub fn endpoints(&self) -> Vec<SocketAddr> {
        self.nodes.iter().map(|node| node.client).collect()
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self, index: usize) {
        if let Some(mut child) = self.nodes[index].child.take() {
            // Fails only if the process has already exited.
            let _ = child.kill();
            child.wait().expect("cannot wait for the killed process");
        }
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub fn stop(&mut self, index: usize) -> ExitStatus {
        self.signal(index, Signal::TERM);
        self.wait_for_exit(index)
            .unwrap_or_else(|| panic!("{} did not exit\n{}", self.nodes[index].name, self.logs()))
    }

    pub fn pause(&self, index: usize) {
        self.signal(index, Signal::STOP);
    }

    pub fn resume(&self, index: usize) {
        self.signal(index, Signal::CONT);
    }

    pub fn is_running(&mut self, index: usize) -> bool {
        self.exit_status(index).is_none() && self.nodes[index].child.is_some()
    }

    pub fn pid(&self, index: usize) -> u32 {
        let node = &self.nodes[index];
        node.child.as_ref().unwrap_or_else(|| panic!("{} is not running", node.name)).id()
    }

    /// Returns the exit status if the process has exited.
    pub fn exit_status(&mut self, index: usize) -> Option<ExitStatus> {
        let child = self.nodes[index].child.as_mut()?;
        child.try_wait().expect("cannot poll the process")
    }

    /// Waits for the process to exit. Returns `None` on timeout.
    pub fn wait_for_exit(&mut self, index: usize) -> Option<ExitStatus> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while Instant::now() < deadline {
            if let Some(status) = self.exit_status(index) {
                self.nodes[index].child = None;
                return Some(status);
            }
            std::thread::sleep(watch::POLL_INTERVAL);
        }
        None
    }

    pub fn signal(&self, index: usize, signal: Signal) {
        let node = &self.nodes[index];
        let pid = i32::try_from(self.pid(index)).ok().and_then(Pid::from_raw).expect("a process ID");
        kill_process(pid, signal).unwrap_or_else(|error| panic!("cannot signal {}: {error}", node.name));
    }

    /// Returns a node's log, including earlier runs.
    pub fn log(&self, index: usize) -> String {
        fs::read(&self.nodes[index].log)
            .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
            .unwrap_or_default()
    }

    /// Returns the end of every node's log, for failure messages.
    pub fn logs(&self) -> String {
        let mut output = String::new();
        for (index, node) in self.nodes.iter().enumerate() {
            let log = self.log(index);
            let lines: Vec<&str> = log.lines().collect();
            output += &format!("--- {} ({} lines)\n", node.name, lines.len());
            let (head, tail) = lines.split_at(lines.len().saturating_sub(LOG_TAIL_LINES));
            // A panic in a background task can precede the failure by minutes.
            let panics = head.iter().filter(|line| line.contains("panicked"));
            for line in panics.take(LOG_TAIL_LINES).chain(tail) {
                output += line.get(..400).unwrap_or(line);
                output.push('\n');
            }
        }
        output
    }

    pub fn clear_log(&self, index: usize) {
        File::create(&self.nodes[index].log).expect("the node's log");
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let has_failed = std::thread::panicking();
        if has_failed {
            eprintln!("{}", self.logs());
        }
        let disagreements = if has_failed { Vec::new() } else { self.recount_running_nodes() };
        let log = String::from_iter((0..self.nodes.len()).map(|index| self.log(index)));
        for index in 0..self.nodes.len() {
            self.kill(index);
        }
        if !has_failed {
            check_log(&log);
            assert!(disagreements.is_empty(), "the counters differ from a recount: {disagreements:?}");
        }
    }
}

/// Derives a loopback address from the process ID and a cluster counter.
fn unique_loopback_host() -> Ipv4Addr {
    static CLUSTERS: AtomicU16 = AtomicU16::new(0);
    let pid = std::process::id();
    let nth = CLUSTERS.fetch_add(1, Ordering::Relaxed);
    let mixed = pid.wrapping_mul(0x9e37_79b1).wrapping_add(u32::from(nth).wrapping_mul(0x85eb_ca6b));
    let [_, a, b, c] = mixed.to_be_bytes();
    // Avoid 127.0.x.x, which other programs use, and the last bytes 0 and 255.
    Ipv4Addr::new(127, a.max(1), b, c.clamp(1, 254))
}
