//! Runs nodes in the test's own process, with real storage and loopback listeners.
//!
//! The futures are boxed, so that test binaries do not compile them again.

use std::cell::Cell;
use std::net::{SocketAddr, TcpListener};
use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use berth_client::{Client, Options};
use berth_proto::v1;
use berth_proto::v1::topology_service_client::TopologyServiceClient;
use berth_server::config::{Config, Settings};
use berth_server::health::Readiness;
use berth_server::run::{Dependencies, Node, StartError};
use berth_store::disk::DiskError;
use berth_store::log::LogError;
use berth_store::machine::OpenError;
use futures_util::future::{BoxFuture, join_all};
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::time::timeout;
use tonic::transport::Channel;

use crate::final_check::FinalCheck;
use crate::process::{WAIT_TIMEOUT, admin_channel, eventually};

/// Describes a node. By default it is named `n1`, listens on free ports and has a temporary data directory.
#[derive(Clone)]
pub struct NodeBuilder {
    /// These override the defaults.
    pub settings: Settings,
    pub dependencies: Dependencies,
    dir: Arc<TempDir>,
}

impl Default for NodeBuilder {
    fn default() -> Self {
        Self::new(Settings::default(), Dependencies::default())
    }
}

impl NodeBuilder {
    pub fn new(settings: Settings, dependencies: Dependencies) -> Self {
        Self { settings, dependencies, dir: Arc::new(tempfile::tempdir().unwrap()) }
    }

    pub fn with_settings(settings: Settings) -> Self {
        Self::new(settings, Dependencies::default())
    }

    /// Starts the node and waits until it serves reads and writes.
    pub fn start(self) -> BoxFuture<'static, RunningNode> {
        Box::pin(async move {
            let mut settings = self.settings.clone();
            settings.node_name.get_or_insert_with(|| "n1".to_owned());
            settings.data_dir.get_or_insert_with(|| self.dir.path().join("data"));
            for address in [&mut settings.listen, &mut settings.peer_listen, &mut settings.http_listen] {
                address.get_or_insert_with(|| "127.0.0.1:0".to_owned());
            }
            let config = || Config::from_settings(settings.clone()).unwrap();
            let mut check = FinalCheck::begin();
            // A node that was halted in this process can still have a thread that holds its log. On a busy machine, sled
            // also needs longer to release the pages than a node waits for them.
            let started = eventually(|| async {
                match Node::start(config(), self.dependencies.clone()).await {
                    Err(StartError::Log(LogError::Locked { .. })) => None,
                    Err(StartError::Machine(OpenError::Disk(DiskError::InUse { .. }))) => None,
                    result => Some(result),
                }
            });
            let node = started.await.expect("the data stays locked").unwrap();
            check.include(node.raft()).await;
            let running = RunningNode { node: Some(node), check, builder: self };
            running.wait_until_ready().await;
            running
        })
    }

    /// Starts the node on its own runtime, for a synchronous test.
    pub fn start_blocking(self) -> BlockingNode {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        BlockingNode { node: Some(runtime.block_on(self.start())), runtime }
    }

    /// Starts a cluster of three such nodes, each with its own name, addresses and data directory.
    pub fn start_cluster(self) -> BoxFuture<'static, RunningCluster> {
        self.start_cluster_with(|_, _| {})
    }

    /// Like [`Self::start_cluster`], but lets `adjust` change the node at each index.
    pub fn start_cluster_with(self, adjust: fn(usize, &mut Self)) -> BoxFuture<'static, RunningCluster> {
        let peers = ["n1", "n2", "n3"].map(|name| (name, free_address()));
        let bootstrap = peers.each_ref().map(|(name, address)| format!("{name}={address}")).join(",");
        let starting = peers.into_iter().enumerate().map(move |(index, (name, address))| {
            let settings = Settings {
                node_name: Some(name.to_owned()),
                peer_listen: Some(address),
                bootstrap: Some(bootstrap.clone()),
                ..self.settings.clone()
            };
            let mut node = Self::new(settings, self.dependencies.clone());
            adjust(index, &mut node);
            node.start()
        });
        Box::pin(async { RunningCluster { nodes: join_all(starting).await } })
    }
}

/// A node and its data directory. The [`FinalCheck`] runs when it stops, or is dropped.
pub struct RunningNode {
    node: Option<Node>,
    check: FinalCheck,
    builder: NodeBuilder,
}

impl Deref for RunningNode {
    type Target = Node;

    fn deref(&self) -> &Node {
        self.node.as_ref().unwrap()
    }
}

impl Drop for RunningNode {
    fn drop(&mut self) {
        if let Some(node) = &self.node {
            self.check.end(&node.directory().newest());
        }
    }
}

impl RunningNode {
    /// Returns the client address.
    pub fn endpoint(&self) -> String {
        self.addresses().client.to_string()
    }

    /// Returns a new connection to the client address. It opens on first use.
    pub fn channel(&self) -> Channel {
        admin_channel(
            &Channel::from_shared(format!("http://{}", self.endpoint())).unwrap(),
            self.addresses().client,
        )
    }

    /// Returns a client whose time limits outlast a busy machine.
    pub fn client(&self) -> Client {
        let options = Options {
            deadline: WAIT_TIMEOUT,
            attempt_timeout: WAIT_TIMEOUT,
            connect_timeout: WAIT_TIMEOUT,
            ..Options::default()
        };
        Client::connect(&[self.endpoint()], options).unwrap()
    }

    /// Returns a temporary directory. It holds the default data directory, `data`.
    pub fn dir(&self) -> &Path {
        self.builder.dir.path()
    }

    /// Waits until the node serves reads and writes.
    pub fn wait_until_ready(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            for mut health in [self.health().watch_read(), self.health().watch_write()] {
                let ready = health.wait_for(|state| *state == Readiness::Ready);
                timeout(WAIT_TIMEOUT, ready).await.expect("the node should become ready").unwrap();
            }
        })
    }

    /// Stops the node gracefully. The result can start it again on the same data.
    pub fn shutdown(self) -> BoxFuture<'static, NodeBuilder> {
        self.stop_with(|node| Box::pin(node.shutdown()))
    }

    /// Stops the node as a crash would. The result can start it again on the same data.
    pub fn halt(self) -> BoxFuture<'static, NodeBuilder> {
        self.stop_with(|node| Box::pin(node.halt()))
    }

    fn stop_with(mut self, stop: fn(Node) -> BoxFuture<'static, ()>) -> BoxFuture<'static, NodeBuilder> {
        Box::pin(async move {
            let state = self.directory().newest();
            stop(self.node.take().unwrap()).await;
            // An aborted task holds the data directory until its next turn. In a simulation, a start would block that turn.
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
            self.check.end(&state);
            self.builder.clone()
        })
    }
}

/// A node with its own runtime. Dropping it stops the node.
pub struct BlockingNode {
    node: Option<RunningNode>,
    pub runtime: Runtime,
}

impl Deref for BlockingNode {
    type Target = RunningNode;

    fn deref(&self) -> &RunningNode {
        self.node.as_ref().unwrap()
    }
}

impl Drop for BlockingNode {
    fn drop(&mut self) {
        if let Some(node) = self.node.take() {
            let stopped = self.runtime.block_on(async { timeout(WAIT_TIMEOUT, node.shutdown()).await });
            assert!(stopped.is_ok() || std::thread::panicking(), "the node did not stop");
        }
    }
}

pub struct RunningCluster {
    pub nodes: Vec<RunningNode>,
}

impl RunningCluster {
    /// Waits for a leader that has a quorum. Returns its index.
    pub fn leader_index(&self) -> BoxFuture<'_, usize> {
        let leads = |node: &RunningNode| node.raft().is_leader() && !node.raft().lacks_quorum();
        let leader = eventually(move || std::future::ready(self.nodes.iter().position(leads)));
        Box::pin(async { leader.await.expect("the nodes should elect a leader") })
    }

    pub async fn leader(&self) -> &RunningNode {
        &self.nodes[self.leader_index().await]
    }

    /// Transfers leadership to `to`, or to any other node. Returns the new leader.
    pub fn transfer<'a>(
        &'a self,
        from: &'a Node,
        to: Option<&'a RunningNode>,
    ) -> BoxFuture<'a, &'a RunningNode> {
        let any = self.nodes.iter().find(|node| node.raft().id() != from.raft().id());
        let successor = to.or(any).unwrap();
        Box::pin(async move {
            while from.raft().is_leader() || !successor.raft().is_leader() {
                // On a busy machine a third node may have become the leader.
                let _ = self.leader().await.raft().membership().transfer(successor.raft().id()).await;
                tokio::task::yield_now().await;
            }
            successor
        })
    }

    /// Applies a topology. Retries, because the call fails if the leader changes.
    pub fn apply(&self, desired: v1::DesiredTopology) -> BoxFuture<'_, ()> {
        let request = v1::ApplyRequest { desired: Some(desired), ..v1::ApplyRequest::default() };
        Box::pin(async move {
            let applied = eventually(|| async {
                TopologyServiceClient::new(self.leader().await.channel()).apply(request.clone()).await.ok()
            });
            applied.await.expect("a leader should accept the topology");
        })
    }

    pub async fn stop(self) {
        join_all(self.nodes.into_iter().map(RunningNode::shutdown)).await;
    }
}

/// Returns a free loopback address. Each call uses a different IP, so another test cannot take the port
/// before the node binds it.
pub fn free_address() -> String {
    if berth_host::is_simulated() {
        // The machine has one IP and one test. It gives a bind to port 0 only higher ports.
        thread_local!(static PORT: Cell<u16> = const { Cell::new(5_000) });
        return format!("127.0.0.1:{}", PORT.replace(PORT.get() + 1));
    }
    static HOSTS: AtomicU16 = AtomicU16::new(1);
    let [high, low] = HOSTS.fetch_add(1, Ordering::Relaxed).to_be_bytes();
    let listener = TcpListener::bind(SocketAddr::from(([127, 1, high, low], 0))).unwrap();
    let address = listener.local_addr().unwrap();
    drop(listener);
    // A child process that another test is starting holds a copy of the socket until it executes its program.
    while std::net::TcpStream::connect(address).is_ok() {
        std::thread::yield_now();
    }
    address.to_string()
}
