//! Tests of complete nodes with real storage and gRPC. The tests control the clock, the network and
//! randomness.

pub(crate) mod azure_waiters;
mod checked;
#[path = "../../../../tests/src/final_check.rs"]
#[allow(dead_code)]
mod final_check;
mod floor;
#[path = "../../../consensus/src/raft/tests/links.rs"]
#[allow(dead_code)]
mod links;
#[path = "../../../consensus/src/raft/tests/support.rs"]
mod support;
mod upgrade;

use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::time::Duration;

use berth_consensus::raft::{Clock, Dial, NodeStopReason, PeerIo, SystemClock};
use berth_core::{DeviceId, Epoch, FEATURE_LEVEL, Mapping};
use berth_proto::convert::Consistency;
use berth_proto::error::ApiError;
use berth_proto::v1;
use berth_proto::v1::device_service_client::DeviceServiceClient;
use berth_proto::v1::topology_service_client::TopologyServiceClient;
use berth_store::log::{LogStore, PurgeGate};
use berth_store::machine::MachineOptions;
use berth_store::raft::{Entry, EntryPayload, Vote, log_id};
use futures_util::future::join_all;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use tempfile::TempDir;
use tonic::Code;

use super::{Dependencies, Node, StartError, checkpoint_all};
use crate::config::{Config, Settings};
use crate::health::Readiness;
use checked::CheckedNode;
use links::LinkFaults;
use support::{free_address, until};

/// September 2001.
const START_MS: u64 = 1_000_000_000_000;
const HUBS: [&str; 2] = ["hub-1.azure-devices.net", "hub-2.azure-devices.net"];
const DEVICE: &str = "meter-1";
/// Makes a nearly empty checkpoint take one to two seconds.
const SLOW_BYTES_PER_SECOND: u64 = 300;
/// Maximum write attempts across leader changes.
const TRIES_MAX: u32 = 20;

/// Wall time changes only through `set`. Monotonic time runs normally, and `advance` skips it forward.
#[derive(Clone, Default)]
struct JumpingClock {
    ms: Arc<AtomicU64>,
    offset_ms: Arc<AtomicU64>,
}

impl JumpingClock {
    fn set(&self, ms: u64) {
        self.ms.store(ms, Ordering::SeqCst);
    }

    fn advance(&self, time: Duration) {
        self.offset_ms.fetch_add(time.as_millis() as u64, Ordering::SeqCst);
    }
}

impl Clock for JumpingClock {
    fn now_ms(&self) -> u64 {
        self.ms.load(Ordering::SeqCst)
    }

    fn monotonic(&self) -> Duration {
        SystemClock.monotonic() + Duration::from_millis(self.offset_ms.load(Ordering::SeqCst))
    }
}

struct NodeCluster {
    nodes: Vec<CheckedNode>,
    peers: Vec<(String, String)>,
    clock: JumpingClock,
    cuts: LinkFaults,
    dirs: Vec<TempDir>,
}

impl NodeCluster {
    async fn bootstrap() -> Self {
        Self::bootstrap_at(FEATURE_LEVEL).await
    }

    /// Starts three nodes that support feature levels up to `feature_level`.
    async fn bootstrap_at(feature_level: u32) -> Self {
        let clock = JumpingClock::default();
        clock.set(START_MS);
        let cuts = LinkFaults::default();
        let peers: Vec<(String, String)> = (1..=3).map(|n| (format!("n{n}"), free_address())).collect();
        let dirs = peers.iter().map(|_| tempfile::tempdir().unwrap()).collect();
        let mut cluster = Self { nodes: Vec::new(), peers, clock, cuts, dirs };
        let started = join_all((0..3).map(|index| cluster.start(index, feature_level))).await;
        cluster.nodes = started.into_iter().map(Result::unwrap).collect();
        cluster.wait_until_ready().await;
        cluster
    }

    /// Starts one node that supports feature levels up to `feature_level`.
    async fn start(&self, index: usize, feature_level: u32) -> Result<CheckedNode, StartError> {
        let (name, addr) = &self.peers[index];
        let list: Vec<String> = self.peers.iter().map(|(name, addr)| format!("{name}={addr}")).collect();
        let settings = Settings {
            data_dir: Some(self.dirs[index].path().to_path_buf()),
            node_name: Some(name.clone()),
            listen: Some("127.0.0.1:0".to_owned()),
            peer_listen: Some(addr.clone()),
            http_listen: Some("127.0.0.1:0".to_owned()),
            bootstrap: Some(list.join(",")),
            ..Settings::default()
        };
        let deps = Dependencies {
            clock: Arc::new(self.clock.clone()),
            dial: self.cuts.dial(name),
            machine: MachineOptions { feature_level, ..MachineOptions::default() },
            ..Dependencies::default()
        };
        CheckedNode::start(Config::from_settings(settings).unwrap(), deps).await
    }

    async fn wait_until_ready(&self) {
        let is_ready = |node: &CheckedNode| {
            node.directory().serving().check().is_ok() && node.directory().check_writes().is_ok()
        };
        until("every node reads and writes", || self.nodes.iter().all(is_ready)).await;
    }

    /// Waits for a leader other than `exclude` and returns its index.
    async fn leader(&self, exclude: Option<usize>) -> usize {
        let leads = |index: usize, node: &Node| {
            Some(index) != exclude && node.raft().is_leader() && !node.raft().lacks_quorum()
        };
        let find = || self.nodes.iter().enumerate().find(|(index, node)| leads(*index, node));
        until("there is a leader", || find().is_some()).await;
        find().unwrap().0
    }

    async fn assign(&self, index: usize, hub: &str) -> Result<(), ApiError> {
        let address = format!("http://{}", self.nodes[index].addresses().client);
        let mut devices = DeviceServiceClient::connect(address).await.unwrap();
        let assignment = v1::DeviceAssignment {
            device_id: DEVICE.to_owned(),
            hub: hub.to_owned(),
            ..v1::DeviceAssignment::default()
        };
        let request = v1::AssignRequest { assignment: Some(assignment), ..v1::AssignRequest::default() };
        devices.assign(request).await.map(drop).map_err(ApiError::from)
    }

    /// Retries if the leader changes on a busy machine. Assigning the same hub again has no effect.
    async fn assign_at_leader(&self, exclude: Option<usize>, hub: &str) -> usize {
        for _ in 0..TRIES_MAX {
            let index = self.leader(exclude).await;
            match self.assign(index, hub).await {
                Ok(()) => return index,
                Err(error) => assert_eq!(error.code(), Code::Unavailable, "{error}"),
            }
        }
        panic!("no leader accepted the write in {TRIES_MAX} tries");
    }

    async fn create_hubs(&self) {
        for _ in 0..TRIES_MAX {
            match self.apply_hubs().await {
                Ok(()) => return,
                Err(status) => assert_eq!(status.code(), Code::Unavailable, "{status}"),
            }
        }
        panic!("no leader accepted the topology in {TRIES_MAX} tries");
    }

    async fn apply_hubs(&self) -> Result<(), tonic::Status> {
        apply_hubs(&self.nodes[self.leader(None).await]).await
    }

    /// Reads the test device's mapping and hub name from one node.
    async fn mapping(
        &self,
        index: usize,
        consistency: Consistency,
    ) -> Result<(Mapping, &'static str), ApiError> {
        let fresh = self.nodes[index].directory().read(consistency).await?;
        let mapping = fresh.snapshot.device(&DeviceId::parse(DEVICE).unwrap()).unwrap().unwrap();
        let hub = fresh.snapshot.topology().hub(mapping.hub.unwrap()).unwrap().name.to_string();
        Ok((mapping, HUBS.into_iter().find(|name| *name == hub).unwrap()))
    }

    /// Partitions one node from the others, in both directions.
    fn isolate(&self, index: usize) {
        let (name, addr) = &self.peers[index];
        for (other, other_addr) in self.peers.iter().filter(|(other, _)| other != name) {
            self.cuts.cut(name, other_addr);
            self.cuts.cut(other, addr);
        }
    }
}

async fn apply_hubs(node: &Node) -> Result<(), tonic::Status> {
    let address = format!("http://{}", node.addresses().client);
    let hub = |name: &str| v1::DesiredHub {
        name: name.to_owned(),
        stamp: Some("stamp-1".to_owned()),
        ..v1::DesiredHub::default()
    };
    let desired = v1::DesiredTopology {
        stamps: vec![v1::DesiredStamp { name: "stamp-1".to_owned(), ..v1::DesiredStamp::default() }],
        hubs: HUBS.into_iter().map(hub).collect(),
        ..v1::DesiredTopology::default()
    };
    let request = v1::ApplyRequest { desired: Some(desired), ..v1::ApplyRequest::default() };
    TopologyServiceClient::connect(address).await.unwrap().apply(request).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_stay_consistent_across_clock_jumps_and_partition() {
    let cluster = NodeCluster::bootstrap().await;
    cluster.leader(None).await;

    // Timestamps come from the injected clock, but never go backwards.
    cluster.create_hubs().await;
    let mut timestamps = Vec::new();
    for (ms, hub) in [(START_MS, HUBS[0]), (START_MS - 86_400_000, HUBS[1]), (START_MS + 3_600_000, HUBS[0])]
    {
        cluster.clock.set(ms);
        let leader = cluster.assign_at_leader(None, hub).await;
        let (mapping, actual_hub) = cluster.mapping(leader, Consistency::Linearizable).await.unwrap();
        assert_eq!(actual_hub, hub);
        timestamps.push(u64::from(mapping.evidence.at.seconds()));
    }
    assert_eq!(timestamps, [START_MS / 1_000, START_MS / 1_000, START_MS / 1_000 + 3_600]);

    // An isolated leader serves local reads, but no linearizable reads or writes.
    let old = cluster.leader(None).await;
    let (before, _) = cluster.mapping(old, Consistency::Linearizable).await.unwrap();
    cluster.isolate(old);
    let new = cluster.assign_at_leader(Some(old), HUBS[1]).await;
    let (after, actual_hub) = cluster.mapping(new, Consistency::Linearizable).await.unwrap();
    assert_eq!((after.epoch, actual_hub), (before.epoch.next(), HUBS[1]));
    let error = cluster.mapping(old, Consistency::Linearizable).await.unwrap_err();
    assert_eq!(error.code(), Code::Unavailable, "{error}");
    let error = cluster.assign(old, HUBS[1]).await.unwrap_err();
    assert_eq!(error.code(), Code::Unavailable, "{error}");
    let (local, actual_hub) = cluster.mapping(old, Consistency::Local).await.unwrap();
    assert_eq!((local.epoch, actual_hub), (before.epoch, HUBS[0]));

    // After the partition heals, the old leader returns the new mapping.
    cluster.cuts.heal();
    until("the old leader follows", || {
        cluster.nodes[old].raft().leader().is_some_and(|(id, _)| id != cluster.nodes[old].raft().id())
    })
    .await;
    let mut observed = (Epoch(0), "");
    for _ in 0..200 {
        if let Ok((mapping, actual_hub)) = cluster.mapping(old, Consistency::Linearizable).await {
            observed = (mapping.epoch, actual_hub);
            break;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(observed, (after.epoch, HUBS[1]), "the first linearizable read must be current");
    join_all(cluster.nodes.into_iter().map(CheckedNode::shutdown)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_node_stops_serving_and_reports_reason() {
    let cluster = NodeCluster::bootstrap().await;
    cluster.create_hubs().await;
    cluster.assign_at_leader(None, HUBS[0]).await;
    let leader = cluster.leader(None).await;
    let removed = (leader + 1) % 3;
    let node = &cluster.nodes[removed];
    cluster.nodes[leader].raft().membership().remove(node.raft().id()).await.unwrap();
    until(
        "the node reports its removal",
        || matches!(node.health().read(), Readiness::NotReady(reason) if reason.contains("was removed")),
    )
    .await;
    let error = cluster.mapping(removed, Consistency::Local).await.unwrap_err();
    assert_eq!(error.code(), Code::Unavailable, "{error}");
    assert!(node.directory().check_writes().is_err());
    assert_eq!(node.ended().await, NodeStopReason::Removed(node.raft().id()));
    join_all(cluster.nodes.into_iter().map(CheckedNode::shutdown)).await;
}

fn single_node_config(dir: &TempDir) -> Config {
    let any = || Some("127.0.0.1:0".to_owned());
    let settings = Settings {
        data_dir: Some(dir.path().to_path_buf()),
        listen: any(),
        peer_listen: any(),
        http_listen: any(),
        ..Settings::default()
    };
    Config::from_settings(settings).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_during_checkpoint_takes_another() {
    let dir = tempfile::tempdir().unwrap();
    let mut deps = Dependencies::default();
    // The first checkpoint must still be running at shutdown.
    deps.machine.bytes_per_second = Some(SLOW_BYTES_PER_SECOND);
    let node = CheckedNode::start(single_node_config(&dir), deps).await.unwrap();
    until("the node accepts writes", || node.directory().check_writes().is_ok()).await;
    node.raft().checkpoint().await.unwrap();
    apply_hubs(&node).await.unwrap();
    let (machine, applied) = (node.machine.clone(), node.directory().position().applied);
    node.shutdown().await;
    assert!(*machine.checkpointed().borrow() >= applied);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropped_checkpoint_request_is_retried() {
    let dir = tempfile::tempdir().unwrap();
    let node = CheckedNode::start(single_node_config(&dir), Dependencies::default()).await.unwrap();
    until("the node accepts writes", || node.directory().check_writes().is_ok()).await;
    apply_hubs(&node).await.unwrap();
    let applied = node.directory().position().applied;
    let requests = AtomicU8::new(0);
    // Drop the first request silently, as Raft does while a checkpoint is running.
    let request = || async {
        match requests.fetch_add(1, Ordering::SeqCst) {
            0 => Ok(()),
            _ => node.raft().checkpoint().await,
        }
    };
    let done = tokio::time::timeout(Duration::from_secs(60), checkpoint_all(&node.machine, request)).await;
    assert_eq!(done, Ok(true), "the retry must produce a checkpoint");
    assert!(*node.machine.checkpointed().borrow() >= applied);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn checkpoint_overrides_diverged_log() {
    let dir = tempfile::tempdir().unwrap();
    let node = CheckedNode::start(single_node_config(&dir), Dependencies::default()).await.unwrap();
    until("the node accepts writes", || node.directory().check_writes().is_ok()).await;
    apply_hubs(&node).await.unwrap();
    let (machine, id) = (node.machine.clone(), node.raft().id());
    node.shutdown().await;
    let applied = machine.checkpointed().borrow().unwrap();
    drop(machine);

    // Simulate a checkpoint fetched from peers that continued without this node. The log holds uncommitted
    // entries of an earlier term that extend past the checkpoint.
    std::fs::remove_dir_all(dir.path().join("log")).unwrap();
    let mut log = LogStore::open(&dir.path().join("log"), PurgeGate::closed()).unwrap();
    log.save_vote(&Vote::new_committed(applied.committed_leader_id().term, id)).await.unwrap();
    let entry = |index| Entry { log_id: log_id(0, index), payload: EntryPayload::Blank };
    log.blocking_append((0..applied.index() + 5).map(entry)).await.unwrap();
    drop(log);

    let node = CheckedNode::start(single_node_config(&dir), Dependencies::default()).await.unwrap();
    until("the node accepts writes", || node.directory().check_writes().is_ok()).await;
    assert_eq!(node.directory().newest().topology().hubs().count(), HUBS.len());
    apply_hubs(&node).await.unwrap();
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scrub_runs_periodically() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = single_node_config(&dir);
    assert_eq!(config.scrub_interval, Some(Duration::from_secs(86_400)));
    config.scrub_interval = Some(Duration::from_millis(20));
    let node = CheckedNode::start(config, Dependencies::default()).await.unwrap();
    until("the node accepts writes", || node.directory().check_writes().is_ok()).await;
    node.raft().checkpoint().await.unwrap();
    let http = node.addresses().http;
    let metric = |name: &str| {
        let mut stream = std::net::TcpStream::connect(http).unwrap();
        stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: berth\r\nConnection: close\r\n\r\n").unwrap();
        let mut text = String::new();
        stream.read_to_string(&mut text).unwrap();
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<u64>().ok());
        value.unwrap_or_else(|| panic!("{name} is missing from {text}"))
    };
    until("three scrubs have run", || tokio::task::block_in_place(|| metric("berth_store_scrubs_total")) > 2)
        .await;
    assert_eq!(tokio::task::block_in_place(|| metric("berth_store_scrubs_damaged_total")), 0);
    node.shutdown().await;
}
