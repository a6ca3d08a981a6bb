//! A reconciler on a single node, without an Azure behind it.

use std::sync::Arc;
use std::time::Duration;

use berth_consensus::directory::{Directory, DirectoryParts, NodeName};
use berth_consensus::fence::Fence;
use berth_consensus::metrics::WorkMetrics;
use berth_consensus::raft::identity::IdentityStore;
use berth_consensus::raft::{
    Clock, ClusterSeed, MachineAdaptor, RaftNode, RaftNodeOptions, StartMode, SystemClock, TcpDial,
};
use berth_core::{
    Assign, Command, DeviceId, Epoch, EvidenceSource, HubName, Origin, Precondition, ScopeName,
};
use berth_proto::{convert, v1};
use berth_store::disk::DataDir;
use berth_store::log::{LogStore, PurgeGate};
use berth_store::machine::Machine;
use berth_store::raft::BerthNode;
use tempfile::TempDir;
use uuid::Uuid;

use super::final_check::FinalCheck;
use crate::azure::api::AzureApi;
use crate::node::NodeContext;
use crate::node::budget::Quotas;
use crate::reconciler::Reconciler;

const HUBS: [&str; 2] = ["hub-1.azure-devices.net", "hub-2.azure-devices.net"];
const SCOPE: &str = "0ne1";

struct NoAzure;

impl AzureApi for NoAzure {}

pub(super) struct VerifierBed {
    pub(super) reconciler: Reconciler,
    pub(super) dir: TempDir,
    check: FinalCheck,
}

impl VerifierBed {
    /// Starts a leader with an empty directory.
    pub(super) async fn empty(clock: Arc<dyn Clock>) -> Self {
        // The record has about 20,000 writes, which would wait a minute for a disk.
        let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let mut check = FinalCheck::begin();
        let (raft, directory) = start_node(&dir, &clock).await;
        check.include(&raft).await;
        Self { reconciler: reconciler(directory, raft, clock, Arc::new(NoAzure)), dir, check }
    }

    /// Returns another reconciler on this node. It has its own memory and budgets.
    pub(super) fn with_api(&self, api: Arc<dyn AzureApi>) -> Reconciler {
        let node = &self.reconciler;
        reconciler(node.directory.clone(), Arc::clone(&node.raft), Arc::clone(&node.clock), api)
    }

    /// Starts a leader whose directory has two hubs and a scope.
    pub(super) async fn start() -> Self {
        let bed = Self::empty(Arc::new(SystemClock)).await;
        let hub = |name: &str| v1::DesiredHub {
            name: name.to_owned(),
            stamp: Some("stamp-1".to_owned()),
            ..Default::default()
        };
        let scope = v1::DesiredScope {
            name: SCOPE.to_owned(),
            service_host: Some("dps.example".to_owned()),
            linked_hubs: Some(v1::DesiredLinkedHubs { hubs: HUBS.map(str::to_owned).into() }),
            ..Default::default()
        };
        let desired = v1::DesiredTopology {
            stamps: vec![v1::DesiredStamp { name: "stamp-1".to_owned(), ..Default::default() }],
            hubs: HUBS.map(hub).into(),
            scopes: vec![scope],
            ..Default::default()
        };
        let edit = convert::desired_edit(Some(desired), false).unwrap();
        bed.reconciler.propose("", Command::Topology(edit)).await.unwrap().unwrap();
        bed
    }

    /// Assigns `device` to `HUBS[hub]` and returns its epoch.
    pub(super) async fn assign(&self, device: &str, hub: usize) -> Epoch {
        let device = DeviceId::parse(device).unwrap();
        let assign = Assign {
            device: device.clone(),
            hub: Some(HubName::parse(HUBS[hub]).unwrap()),
            status: None,
            labels: None,
            merge_labels: false,
            provenance: None,
            scope: Some(ScopeName::parse(SCOPE).unwrap()),
            registration: None,
            precondition: Precondition::default(),
            origin: Origin::Placed,
            evidence: EvidenceSource::Operator,
        };
        self.reconciler.propose("", Command::Assign(assign)).await.unwrap().unwrap();
        self.reconciler.directory.newest().device(&device).unwrap().unwrap().epoch
    }

    pub(super) async fn stop(self) {
        self.reconciler.stop().await;
        self.reconciler.raft.shutdown().await;
        self.check.end(&self.reconciler.directory.newest());
    }
}

fn reconciler(
    directory: Directory,
    raft: Arc<RaftNode>,
    clock: Arc<dyn Clock>,
    api: Arc<dyn AzureApi>,
) -> Reconciler {
    let fence = Arc::new(Fence::new(directory.clone(), Arc::clone(&raft), Arc::clone(&clock)));
    Reconciler::new(NodeContext::new(directory, raft, clock, Arc::default(), Quotas::default()), fence, api)
}

/// Returns once the node accepts writes.
async fn start_node(dir: &TempDir, clock: &Arc<dyn Clock>) -> (Arc<RaftNode>, Directory) {
    let data = Arc::new(DataDir::lock(dir.path()).unwrap());
    let identity = Arc::new(IdentityStore::open(data.path(), "n1", Uuid::now_v7()).unwrap());
    let log = LogStore::open(&data.path().join("log"), PurgeGate::closed()).unwrap();
    let (machine, _) = Machine::open(&data, &log, Default::default()).unwrap();
    let (handle, work) = (machine.handle(), Arc::new(WorkMetrics::register(&mut Default::default())));
    let listener = berth_host::net::TcpListener::bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let options = RaftNodeOptions {
        start: StartMode::Single,
        node: BerthNode { name: "n1".to_owned(), peer_addr: address.clone(), client_addr: address },
        listener,
        security: Default::default(),
        timing: Default::default(),
        dial: Arc::new(TcpDial),
        clock: Arc::clone(clock),
        seed: ClusterSeed { cluster_id: Uuid::now_v7(), hash_key: [7; 16] },
        audit: Default::default(),
        panics: Default::default(),
        snapshot_bytes_per_second: None,
        work: Arc::clone(&work),
    };
    let view = Arc::new(MachineAdaptor::new(handle.clone()));
    let raft = Arc::new(RaftNode::start(options, identity, log, machine, view).await.unwrap());
    let directory = Directory::new(DirectoryParts {
        node: NodeName { id: raft.id(), name: "n1".to_owned() },
        reader: handle.reader(),
        raft: Arc::clone(&raft),
        clock: Arc::clone(clock),
        space: Default::default(),
        work,
    });
    let ready = async {
        while directory.barrier().await.is_err() || directory.check_writes().is_err() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), ready).await.unwrap();
    (raft, directory)
}
