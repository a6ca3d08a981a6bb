//! A test cluster whose nodes can be stopped, crashed, wiped and restarted.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_host::net::TcpListener;
use berth_store::log::{LogStore, PurgeGate};
use berth_store::raft::{BerthNode, Entry, EntryPayload, LogId, SnapshotMeta, Vote, log_id};
use bytes::Bytes;
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{AppendEntriesRequest, VoteRequest};
use openraft::storage::RaftLogStorageExt;
use openraft::storage::RaftStateMachine;
use openraft::{Membership, RaftSnapshotBuilder};
use tempfile::TempDir;
use uuid::Uuid;

use super::links::LinkFaults;
use super::machine::{MemoryDisk, MemoryMachine};
use super::support::{WAIT_TIMEOUT, free_address, until};
use crate::metrics::WorkMetrics;
use crate::raft::bootstrap::{FetchError, fetch_checkpoint};
use crate::raft::identity::{Identity, IdentityStore};
use crate::raft::network::{PeerClient, PeerLinks, PeerNetwork};
use crate::raft::node::{ClusterSeed, RaftNode, RaftNodeOptions, RaftStartError};
use crate::raft::{MachineView, SystemClock};
use crate::raft::{StartMode, Timing};

/// Slow enough to avoid spurious elections on a busy machine.
const TIMING: Timing = Timing {
    heartbeat: Duration::from_millis(100),
    election_min: Duration::from_millis(400),
    election_max: Duration::from_millis(800),
    adaptive: false,
};

/// The address and storage of a node, which survive restarts.
pub struct TestStorage {
    pub name: String,
    pub dir: TempDir,
    pub disk: MemoryDisk,
    pub addr: String,
    pub incarnation: Uuid,
}

impl TestStorage {
    pub fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            dir: tempfile::tempdir().unwrap(),
            disk: MemoryDisk::default(),
            addr: free_address(),
            incarnation: Uuid::now_v7(),
        }
    }

    pub fn log_dir(&self) -> PathBuf {
        self.dir.path().join("log")
    }

    pub fn has_participated(&self) -> bool {
        std::fs::read_to_string(self.dir.path().join("IDENTITY"))
            .is_ok_and(|text| text.contains("settled yes"))
    }

    /// Simulates a crash just before the node recorded its participation.
    pub fn clear_participation(&self) {
        let identity_store = IdentityStore::open(self.dir.path(), &self.name, self.incarnation).unwrap();
        identity_store.update(|identity| identity.has_participated = false).unwrap();
    }

    /// Writes the identity of a founder that knows its cluster.
    pub fn write_founder_identity(&self, id: u64) {
        let identity_store = IdentityStore::open(self.dir.path(), &self.name, self.incarnation).unwrap();
        let founding = |identity: &mut Identity| {
            (identity.node_id, identity.cluster) = (Some(id), Some(Uuid::from_u128(1)));
        };
        identity_store.update(founding).unwrap();
    }

    /// Writes the state that a single founder has just before its first vote.
    pub async fn write_founding_entry(&self, id: u64) {
        self.write_founder_identity(id);
        let node =
            BerthNode { name: self.name.clone(), peer_addr: self.addr.clone(), ..BerthNode::default() };
        let membership = Membership::new(vec![[id].into()], BTreeMap::from([(id, node)])).unwrap();
        let entry = Entry { log_id: log_id(0, 0), payload: EntryPayload::Membership(membership) };
        let mut log = LogStore::open(&self.log_dir(), PurgeGate::closed()).unwrap();
        log.blocking_append([entry]).await.unwrap();
    }

    /// Simulates a disk replacement.
    pub fn wipe(&mut self) {
        self.dir = tempfile::tempdir().unwrap();
        self.disk = MemoryDisk::default();
        self.incarnation = Uuid::now_v7();
    }

    /// Fetches and installs a peer's checkpoint, as a node without pages does before Raft starts.
    pub async fn fetch_pages(
        &self,
        faults: &LinkFaults,
        purged: Option<LogId>,
    ) -> Result<SnapshotMeta, FetchError> {
        let identity_store =
            Arc::new(IdentityStore::open(self.dir.path(), &self.name, self.incarnation).unwrap());
        let log = LogStore::open(&self.log_dir(), PurgeGate::closed()).unwrap();
        let mut machine = MemoryMachine::open(self.disk.clone(), log);
        let view: Arc<dyn MachineView> = Arc::new(machine.clone());
        let links = PeerLinks::new(faults.dial(&self.name), identity_store, Arc::clone(&view), None);
        let (meta, handle) = fetch_checkpoint(&links, view.as_ref(), purged).await?;
        machine.install_snapshot(&meta, handle).await.unwrap();
        Ok(meta)
    }

    pub async fn start(&self, start: StartMode, faults: &LinkFaults) -> Result<RaftTestNode, RaftStartError> {
        let identity_store =
            Arc::new(IdentityStore::open(self.dir.path(), &self.name, self.incarnation).unwrap());
        let log = LogStore::open(&self.log_dir(), PurgeGate::closed()).unwrap();
        let machine = MemoryMachine::open(self.disk.clone(), log.clone());
        let options = RaftNodeOptions {
            start,
            node: BerthNode {
                name: self.name.clone(),
                peer_addr: self.addr.clone(),
                client_addr: format!("{}.example:7000", self.name),
            },
            listener: bind(&self.addr).await,
            security: Default::default(),
            timing: TIMING,
            dial: faults.dial(&self.name),
            clock: Arc::new(SystemClock),
            seed: ClusterSeed { cluster_id: Uuid::now_v7(), hash_key: [7; 16] },
            snapshot_bytes_per_second: None,
            audit: Default::default(),
            panics: Default::default(),
            work: Arc::new(WorkMetrics::register(&mut Default::default())),
        };
        let raft =
            RaftNode::start(options, identity_store, log.clone(), machine.clone(), Arc::new(machine.clone()))
                .await?;
        Ok(RaftTestNode { raft, machine, log })
    }
}

/// ID of the third founder, which knows no other node's incarnation.
const CANDIDATE: u64 = 3;

/// Creates a client that calls `callee` as the third founder.
async fn third_founder(
    callee: (u64, &TestStorage),
    faults: &LinkFaults,
) -> (PeerClient, MemoryMachine, TestStorage) {
    let storage = TestStorage::new("n3");
    let identity_store =
        Arc::new(IdentityStore::open(storage.dir.path(), &storage.name, storage.incarnation).unwrap());
    identity_store
        .update(|identity| {
            identity.node_id = Some(CANDIDATE);
            identity.cluster = Some(Uuid::from_u128(1));
        })
        .unwrap();
    let log = LogStore::open(&storage.log_dir(), PurgeGate::closed()).unwrap();
    let machine = MemoryMachine::open(MemoryDisk::default(), log);
    let links =
        Arc::new(PeerLinks::new(faults.dial(&storage.name), identity_store, Arc::new(machine.clone()), None));
    let (id, callee) = callee;
    let node = BerthNode { peer_addr: callee.addr.clone(), ..BerthNode::default() };
    (PeerNetwork(links).new_client(id, &node).await, machine, storage)
}

pub async fn send_empty_snapshot(receiver: (u64, &TestStorage), faults: &LinkFaults) -> Result<(), String> {
    let (mut peer, mut machine, _storage) = third_founder(receiver, faults).await;
    let snapshot = machine.build_snapshot().await.unwrap();
    let vote = Vote::new_committed(9, CANDIDATE);
    let sent = peer.full_snapshot(vote, snapshot, std::future::pending(), RPCOption::new(WAIT_TIMEOUT)).await;
    sent.map(drop).map_err(|error| error.to_string())
}

/// Sends a heartbeat as the leader of `term`.
pub async fn send_heartbeat(
    receiver: (u64, &TestStorage),
    term: u64,
    previous: LogId,
    faults: &LinkFaults,
) -> bool {
    let (mut peer, ..) = third_founder(receiver, faults).await;
    let vote = Vote::new_committed(term, CANDIDATE);
    let request =
        AppendEntriesRequest { vote, prev_log_id: Some(previous), entries: Vec::new(), leader_commit: None };
    peer.append_entries(request, RPCOption::new(WAIT_TIMEOUT)).await.is_ok()
}

pub async fn request_vote(
    voter: (u64, &TestStorage),
    last: LogId,
    faults: &LinkFaults,
) -> Result<bool, String> {
    let (mut peer, ..) = third_founder(voter, faults).await;
    let request = VoteRequest::new(Vote::new(last.committed_leader_id().term + 1, CANDIDATE), Some(last));
    let option = RPCOption::new(WAIT_TIMEOUT);
    peer.vote(request, option).await.map(|response| response.vote_granted).map_err(|error| error.to_string())
}

pub struct RaftTestNode {
    pub raft: RaftNode,
    pub machine: MemoryMachine,
    pub log: LogStore,
}

impl RaftTestNode {
    /// Stops like a crash. The log can be reopened afterwards.
    pub async fn crash(self) {
        let Self { raft, machine, log } = self;
        raft.halt().await;
        drop((machine, log));
    }

    pub async fn stop(self) {
        let Self { raft, machine, log } = self;
        raft.shutdown().await;
        drop((machine, log));
    }

    pub async fn write(&self, command: &str) {
        self.raft.propose(Bytes::copy_from_slice(command.as_bytes())).await.unwrap();
    }

    pub fn commands(&self) -> Vec<String> {
        let commands = self.machine.state().commands;
        commands.into_iter().map(|command| String::from_utf8(command).unwrap()).collect()
    }
}

/// `storages` and `nodes` share their indexes. A stopped node is `None`.
pub struct RaftCluster {
    pub storages: Vec<TestStorage>,
    pub nodes: Vec<Option<RaftTestNode>>,
    pub faults: LinkFaults,
}

impl RaftCluster {
    /// Bootstraps three nodes and waits until all are bound to their data directories.
    pub async fn bootstrap() -> Self {
        let storages: Vec<TestStorage> = ["n1", "n2", "n3"].into_iter().map(TestStorage::new).collect();
        let faults = LinkFaults::default();
        let list: Vec<_> =
            storages.iter().map(|storage| (storage.name.clone(), storage.addr.clone())).collect();
        let starting =
            storages.iter().map(|storage| storage.start(StartMode::Bootstrap(list.clone()), &faults));
        let nodes: Vec<_> = futures_util::future::join_all(starting).await;
        let nodes = nodes.into_iter().map(|node| Some(node.unwrap())).collect();
        let cluster = Self { storages, nodes, faults };
        cluster
            .until("all founders are bound", |cluster| {
                cluster.live().all(|node| node.machine.state().nodes.len() == 3)
            })
            .await;
        cluster
    }

    pub fn live(&self) -> impl Iterator<Item = &RaftTestNode> {
        self.nodes.iter().flatten()
    }

    pub fn node(&self, index: usize) -> &RaftTestNode {
        self.nodes[index].as_ref().unwrap()
    }

    pub fn take(&mut self, index: usize) -> RaftTestNode {
        self.nodes[index].take().unwrap()
    }

    /// Restarts a stopped node from its stored state.
    pub async fn restart(&mut self, index: usize) {
        let node = self.storages[index].start(StartMode::Single, &self.faults).await.unwrap();
        self.nodes[index] = Some(node);
    }

    /// Waits for a node that considers itself the leader and returns its index. That node may already have
    /// been replaced.
    pub async fn leader(&self) -> usize {
        let mut leader = 0;
        self.until("a leader exists", |cluster| {
            cluster.nodes.iter().enumerate().any(|(index, node)| {
                let leads = node.as_ref().is_some_and(|node| node.raft.is_leader());
                if leads {
                    leader = index;
                }
                leads
            })
        })
        .await;
        leader
    }

    /// Returns the index of a running follower.
    pub async fn follower(&self) -> usize {
        let leader = self.leader().await;
        (0..self.nodes.len()).find(|&index| index != leader && self.nodes[index].is_some()).unwrap()
    }

    /// Writes through the leader. Retries definite failures and panics on an unknown outcome.
    pub async fn write(&self, command: &str) {
        let bytes = Bytes::copy_from_slice(command.as_bytes());
        let started = Instant::now();
        loop {
            for node in self.live().filter(|node| node.raft.is_leader()) {
                match node.raft.propose(bytes.clone()).await {
                    Ok(_) => return,
                    Err(crate::raft::WriteError::Unknown(cause)) => panic!("unknown: {cause}"),
                    Err(_) => {}
                }
            }
            assert!(started.elapsed() < WAIT_TIMEOUT, "no leader accepted the write");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    pub async fn until(&self, description: &str, mut condition: impl FnMut(&Self) -> bool) {
        until(description, || condition(self)).await;
    }

    /// Waits until every running node has applied `commands` commands, and asserts that they match.
    pub async fn wait_for_commands(&self, commands: usize) {
        self.until("all nodes have applied the commands", |cluster| {
            cluster.live().all(|node| node.machine.state().commands.len() == commands)
        })
        .await;
        let mut all = self.live().map(RaftTestNode::commands);
        let first = all.next().unwrap();
        assert!(all.all(|other| other == first));
    }
}

/// Removes `bytes` from the end of the last log file.
pub fn truncate_log(dir: &Path, bytes: u64) {
    let mut files: Vec<_> = std::fs::read_dir(dir)
        .unwrap()
        .map(|item| item.unwrap().path())
        .filter(|path| path.extension().is_some_and(|end| end == "wal"))
        .collect();
    files.sort();
    let file = std::fs::OpenOptions::new().write(true).open(files.last().unwrap()).unwrap();
    let len = file.metadata().unwrap().len();
    file.set_len(len.saturating_sub(bytes)).unwrap();
}

/// Retries, because the previous listener may still be closing.
async fn bind(addr: &str) -> TcpListener {
    let started = Instant::now();
    loop {
        match TcpListener::bind(addr.parse().unwrap()) {
            Ok(listener) => return listener,
            Err(error) => assert!(started.elapsed() < WAIT_TIMEOUT, "{addr}: {error}"),
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
