//! The hook on three nodes: any node accepts a call, the leader decides, and placements survive a leader
//! crash.

use std::collections::BTreeMap;
use std::path::Path;

use berth_core::{DeviceId, EvidenceSource};
use berth_proto::v1::topology_service_client::TopologyServiceClient;
use berth_server::config::{AzureSettings, Config, Settings};
use berth_server::health::Readiness;
use berth_server::run::{Dependencies, Node};
use futures_util::future::join_all;
use tempfile::TempDir;

use super::call::{HookResponse, allocate, body, query, try_post};
use super::{SECRET, topology};
use crate::{HUB_1, HUB_2, HUB_3, apply, free_address};

const HUBS: [&str; 3] = [HUB_1, HUB_2, HUB_3];

struct TestCluster {
    nodes: Vec<Node>,
    settings: Vec<Settings>,
    _dirs: Vec<TempDir>,
}

impl TestCluster {
    async fn start() -> Self {
        let peers: Vec<(String, String)> = (1..=3).map(|n| (format!("n{n}"), free_address())).collect();
        let list: Vec<String> = peers.iter().map(|(name, addr)| format!("{name}={addr}")).collect();
        let dirs: Vec<TempDir> = peers.iter().map(|_| tempfile::tempdir().unwrap()).collect();
        let settings: Vec<Settings> = peers
            .iter()
            .zip(&dirs)
            .map(|((name, addr), dir)| settings(name, addr, &list.join(","), dir.path()))
            .collect();
        let nodes = join_all(settings.iter().map(start)).await;
        let cluster = Self { nodes, settings, _dirs: dirs };
        cluster.wait_until_serving().await;
        let mut done = false;
        while !done {
            let Some(leader) = cluster.leader() else {
                tokio::task::yield_now().await;
                continue;
            };
            let address = format!("http://{}", leader.addresses().client);
            let mut topologies = TopologyServiceClient::connect(address).await.unwrap();
            // This fails if the leader has changed.
            done = topologies.apply(apply(topology())).await.is_ok();
        }
        cluster
    }

    async fn wait_until_serving(&self) {
        for node in &self.nodes {
            node.health().watch_read().wait_for(|serving| *serving == Readiness::Ready).await.unwrap();
            node.health().watch_write().wait_for(|serving| *serving == Readiness::Ready).await.unwrap();
        }
    }

    fn leader(&self) -> Option<&Node> {
        self.nodes.iter().find(|node| node.raft().is_leader() && !node.raft().lacks_quorum())
    }

    async fn stop(self) {
        join_all(self.nodes.into_iter().map(Node::shutdown)).await;
    }
}

fn settings(name: &str, peer: &str, list: &str, dir: &Path) -> Settings {
    let secret = dir.join("hook-secret");
    std::fs::write(&secret, SECRET).unwrap();
    Settings {
        data_dir: Some(dir.join("data")),
        node_name: Some(name.to_owned()),
        listen: Some("127.0.0.1:0".to_owned()),
        peer_listen: Some(peer.to_owned()),
        http_listen: Some("127.0.0.1:0".to_owned()),
        bootstrap: Some(list.to_owned()),
        azure: AzureSettings {
            hook_secret: Some(format!("file:{}", secret.display())),
            ..AzureSettings::default()
        },
        ..Settings::default()
    }
}

async fn start(settings: &Settings) -> Node {
    let config = Config::from_settings([settings.clone()]).unwrap();
    Node::start(config, Dependencies::default()).await.unwrap()
}

/// Retries on status 429 and above, as DPS does, until the hook returns a hub.
async fn allocate_with_retry(node: &Node, id: &str) -> HookResponse {
    loop {
        let response = allocate(node.addresses().http, id, &HUBS).await;
        if response.status < 429 {
            assert_eq!(response.status, 200, "{response:?}");
            return response;
        }
        assert_eq!((response.status, response.reason()), (503, "UNAVAILABLE"), "{response:?}");
        assert!(response.head.contains("retry-after: 1"), "{response:?}");
    }
}

fn mapped_hub(node: &Node, id: &str) -> Option<String> {
    let snapshot = node.directory().newest();
    let mapping = snapshot.device(&id.parse::<DeviceId>().unwrap()).unwrap()?;
    assert_eq!(mapping.evidence.source, EvidenceSource::Hook);
    mapping.hub.and_then(|no| snapshot.topology().hub(no)).map(|hub| hub.name.to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn all_nodes_return_the_leaders_decision() {
    let cluster = TestCluster::start().await;
    let mut returned = BTreeMap::new();
    for (n, node) in cluster.nodes.iter().enumerate() {
        let id = format!("pump-{n}");
        returned.insert(id.clone(), allocate_with_retry(node, &id).await.hub().unwrap().to_owned());
    }
    for node in &cluster.nodes {
        for (id, hub) in &returned {
            assert_eq!(allocate_with_retry(node, id).await.hub(), Some(hub.as_str()));
        }
    }
    // Followers forward the leader's errors unchanged.
    for node in &cluster.nodes {
        let rejected = loop {
            let response = allocate(node.addresses().http, "pump-9", &["stranger.example"]).await;
            if response.status != 503 {
                break response;
            }
        };
        assert_eq!((rejected.status, rejected.reason()), (422, "HUBS_UNKNOWN"), "{rejected:?}");
        assert!(rejected.text.contains("stranger.example"), "{rejected:?}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn placements_survive_leader_crash() {
    let mut cluster = TestCluster::start().await;
    let leader = loop {
        match cluster.nodes.iter().position(|node| node.raft().is_leader() && !node.raft().lacks_quorum()) {
            Some(index) => break index,
            None => tokio::task::yield_now().await,
        }
    };
    let killed = cluster.nodes.remove(leader);
    let ids: Vec<String> = (0..64).map(|n| format!("pump-{n}")).collect();
    let address = killed.addresses().http;
    let calls: Vec<_> = ids
        .iter()
        .map(|id| {
            let text = body(id, &HUBS).to_string();
            tokio::spawn(async move { try_post(address, &query(), text.as_bytes()).await })
        })
        .collect();
    // Crash while calls are in different states: completed, committed but unanswered, and not started.
    while killed.directory().newest().device_count() < 8 {
        tokio::task::yield_now().await;
    }
    killed.halt().await;
    let mut returned = BTreeMap::new();
    for (id, call) in ids.iter().zip(calls) {
        match call.await.unwrap() {
            Ok(response) if response.status == 200 => {
                returned.insert(id.clone(), response.hub().unwrap().to_owned());
            }
            Ok(response) => assert_eq!(response.status, 503, "{response:?}"),
            // The connection broke.
            Err(_) => {}
        }
    }
    let mut committed = BTreeMap::new();
    for id in &ids {
        let before = mapped_hub(&cluster.nodes[0], id);
        let hub = allocate_with_retry(&cluster.nodes[0], id).await.hub().unwrap().to_owned();
        assert!(returned.get(id).is_none_or(|returned| *returned == hub), "{id} got two different hubs");
        assert!(before.is_none_or(|before| before == hub), "{id} was placed again");
        committed.insert(id.clone(), hub);
    }
    println!("{} of {} calls returned before the crash", returned.len(), ids.len());
    // After the old leader restarts, all nodes return the same hubs.
    let settings = cluster.settings[leader].clone();
    cluster.nodes.push(start(&settings).await);
    cluster.wait_until_serving().await;
    for node in &cluster.nodes {
        for (id, hub) in &committed {
            assert_eq!(allocate_with_retry(node, id).await.hub(), Some(hub.as_str()));
        }
        assert_eq!(node.directory().barrier().await.unwrap().snapshot.device_count(), ids.len() as u64);
    }
    cluster.stop().await;
}
