//! Three in-process nodes. Each has its own runtime, so it can be killed independently.

use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::time::{Duration, Instant};

use berth_client::{Client, v1};
use berth_commands::failure::Failure;
use berth_server::config::{AzureSettings, Config, Settings};
use berth_server::health::Readiness;
use berth_server::run::{Dependencies, Node};
use tokio::runtime::Runtime;

use super::TIMEOUT;

const NAMES: [&str; 3] = ["n1", "n2", "n3"];
/// Worker threads per node, in addition to Raft's threads.
const WORKERS: usize = 2;
/// Another process can take a free port before a node binds it, so startup is retried.
const START_ATTEMPTS: u32 = 5;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) struct LocalCluster {
    nodes: Vec<LocalNode>,
}

struct LocalNode {
    config: Config,
    /// The runtime of an unfinished start. A cancelled future must not drop it, because that would block and panic.
    starting: Option<Runtime>,
    running: Option<(Runtime, Node)>,
}

impl LocalCluster {
    /// Starts the nodes with their data under `dir`.
    pub(crate) async fn start(dir: &Path, azure: &AzureSettings) -> Result<Self, Failure> {
        let mut attempts = 0;
        loop {
            attempts += 1;
            let mut nodes = Self { nodes: configure_nodes(&dir.join(format!("try-{attempts}")), azure)? };
            match nodes.start_all().await {
                Ok(()) => return Ok(nodes),
                Err(failure) => {
                    nodes.abort();
                    if attempts == START_ATTEMPTS {
                        return Err(failure);
                    }
                }
            }
        }
    }

    async fn start_all(&mut self) -> Result<(), Failure> {
        // A bootstrapping node waits for its peers, so all nodes must start concurrently.
        let starting = self.nodes.iter_mut().map(LocalNode::start);
        futures_util::future::try_join_all(starting).await?;
        Ok(())
    }

    /// Returns the client addresses of all nodes, including killed ones.
    pub(crate) fn addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.config.listen.to_string()).collect()
    }

    /// Waits until all running nodes serve reads and the cluster accepts writes.
    pub(crate) async fn wait_ready(&self, cluster: &Client) -> Result<v1::StatusResponse, Failure> {
        let started = Instant::now();
        for node in &self.nodes {
            if let Some((_, running)) = &node.running {
                let mut read = running.health().watch_read();
                let served =
                    tokio::time::timeout(TIMEOUT, read.wait_for(|serving| *serving == Readiness::Ready))
                        .await;
                if !matches!(served, Ok(Ok(_))) {
                    let name = &node.config.node_name;
                    return Err(Failure::refused(format!(
                        "node {name} was not ready within {} s",
                        TIMEOUT.as_secs()
                    )));
                }
            }
        }
        loop {
            let status = cluster.status(v1::StatusRequest {}).await?;
            if status.serving_writes && status.leader_id != 0 {
                return Ok(status);
            }
            if started.elapsed() > TIMEOUT {
                return Err(Failure::refused(format!(
                    "no leader was elected within {} s",
                    TIMEOUT.as_secs()
                )));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the index of the node with this client address.
    pub(crate) fn position(&self, address: &str) -> Option<usize> {
        self.nodes.iter().position(|node| node.config.listen.to_string() == address)
    }

    /// Simulates a crash: stops the node and its runtime without a flush or a leadership transfer.
    pub(crate) async fn kill(&mut self, index: usize) -> Result<(), Failure> {
        let running = self.nodes.get_mut(index).and_then(|node| node.running.take());
        let Some((runtime, node)) = running else {
            return Err(Failure::refused(format!("node {index} is not running")));
        };
        let halted = runtime.spawn(node.halt()).await;
        runtime.shutdown_background();
        halted.map_err(|e| Failure::refused(format!("the node could not be killed: {e}")))
    }

    /// Restarts a killed node from its data directory.
    pub(crate) async fn restart(&mut self, index: usize) -> Result<(), Failure> {
        let Some(node) = self.nodes.get_mut(index) else {
            return Err(Failure::refused("there is no such node"));
        };
        node.start().await
    }

    /// Shuts down all nodes gracefully.
    pub(crate) async fn stop(&mut self) {
        let running = self.nodes.iter_mut().filter_map(|node| node.running.take());
        let stopping = running.map(|(runtime, node)| async move {
            // The data is temporary, so a failed shutdown does not matter.
            let _ = runtime.spawn(node.shutdown()).await;
            runtime.shutdown_background();
        });
        futures_util::future::join_all(stopping).await;
    }

    /// Drops all nodes without a graceful shutdown.
    pub(crate) fn abort(&mut self) {
        for node in &mut self.nodes {
            node.abandon_start();
            if let Some((runtime, node)) = node.running.take() {
                runtime.shutdown_background();
                drop(node);
            }
        }
    }
}

impl LocalNode {
    async fn start(&mut self) -> Result<(), Failure> {
        let refused = |problem: String| Failure::refused(format!("cannot start a node: {problem}"));
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(WORKERS)
            .thread_name(format!("node-{}", self.config.node_name))
            .enable_all()
            .build()
            .map_err(|e| refused(e.to_string()))?;
        let starting = runtime.spawn(Node::start(self.config.clone(), Dependencies::default()));
        self.starting = Some(runtime);
        let started = tokio::time::timeout(TIMEOUT, starting).await;
        let problem = match started {
            Ok(Ok(Ok(node))) => {
                self.running = self.starting.take().map(|runtime| (runtime, node));
                return Ok(());
            }
            Ok(Ok(Err(error))) => error.to_string(),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("it did not start within {} s", TIMEOUT.as_secs()),
        };
        self.abandon_start();
        Err(refused(problem))
    }

    fn abandon_start(&mut self) {
        if let Some(runtime) = self.starting.take() {
            runtime.shutdown_background();
        }
    }
}

fn configure_nodes(dir: &Path, azure: &AzureSettings) -> Result<Vec<LocalNode>, Failure> {
    let no_ports = |e: std::io::Error| Failure::refused(format!("cannot find free ports on 127.0.0.1: {e}"));
    let ports = free_addresses(3 * NAMES.len()).map_err(no_ports)?;
    let ports_of = |node: usize| (ports[3 * node], ports[3 * node + 1], ports[3 * node + 2]);
    let named = NAMES.iter().enumerate();
    let bootstrap =
        named.map(|(node, name)| format!("{name}={}", ports_of(node).1)).collect::<Vec<_>>().join(",");
    NAMES
        .iter()
        .enumerate()
        .map(|(node, name)| {
            let (client, peer, http) = ports_of(node);
            let settings = Settings {
                data_dir: Some(dir.join(name)),
                node_name: Some((*name).to_owned()),
                listen: Some(client.to_string()),
                peer_listen: Some(peer.to_string()),
                http_listen: Some(http.to_string()),
                bootstrap: Some(bootstrap.clone()),
                azure: azure.clone(),
                ..Settings::default()
            };
            let config = Config::from_settings(settings).map_err(|e| Failure::refused(e.to_string()))?;
            Ok(LocalNode { config, starting: None, running: None })
        })
        .collect()
}

/// Returns `count` loopback addresses that are currently free.
pub(crate) fn free_addresses(count: usize) -> std::io::Result<Vec<SocketAddr>> {
    // Keep all listeners open until the end, so that the ports are distinct.
    let listeners: Vec<TcpListener> =
        (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<Result<_, _>>()?;
    listeners.iter().map(TcpListener::local_addr).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn start_with_a_busy_port_fails_without_a_panic() {
        let dir = crate::testbed::temp_dir().unwrap();
        let mut nodes = configure_nodes(dir.path(), &AzureSettings::default()).unwrap();
        let busy = TcpListener::bind("127.0.0.1:0").unwrap();
        nodes[0].config.peer_listen = busy.local_addr().unwrap();
        let mut cluster = LocalCluster { nodes };
        assert!(cluster.start_all().await.is_err());
        cluster.abort();
    }
}
