//! The hook on three nodes: any node accepts a call, the leader decides, and placements survive a leader
//! crash.

use std::collections::BTreeMap;

use berth_core::{DeviceId, EvidenceSource};
use berth_server::run::Node;
use berth_tests::node::{NodeBuilder, RunningCluster};
use tempfile::TempDir;

use super::call::{HookResponse, allocate, body, post, query, try_post};
use super::{hook_settings, topology};
use crate::{HUB_1, HUB_2, HUB_3};

const HUBS: [&str; 3] = [HUB_1, HUB_2, HUB_3];

/// Also returns the folder of the hook's secret.
async fn start() -> (RunningCluster, TempDir) {
    let (settings, secrets) = hook_settings();
    let cluster = NodeBuilder::with_settings(settings).start_cluster().await;
    cluster.apply(topology()).await;
    (cluster, secrets)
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
    let (cluster, _secrets) = start().await;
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
    let (mut cluster, _secrets) = start().await;
    let leader = cluster.leader_index().await;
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
    // An election on a busy machine can fail every call, and no eighth device would ever appear.
    while killed.directory().newest().device_count() < 8 && !calls.iter().all(|call| call.is_finished()) {
        tokio::task::yield_now().await;
    }
    let killed = killed.halt().await;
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
    cluster.nodes.push(killed.start().await);
    for node in &cluster.nodes {
        node.wait_until_ready().await;
        for (id, hub) in &committed {
            assert_eq!(allocate_with_retry(node, id).await.hub(), Some(hub.as_str()));
        }
        assert_eq!(node.directory().barrier().await.unwrap().snapshot.device_count(), ids.len() as u64);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_nodes_pass_on_the_route_and_the_labels() {
    let (cluster, _secrets) = start().await;
    for (n, node) in cluster.nodes.iter().enumerate() {
        let id = format!("pump-{n}");
        let call = async |parameter: &str| loop {
            let url = format!("{}&{parameter}", query());
            let response = post(node.addresses().http, &url, body(&id, &HUBS).to_string().as_bytes()).await;
            if response.status != 503 {
                break response;
            }
        };
        for route in ["route=nobody", "route="] {
            let refused = call(route).await;
            assert_eq!((refused.status, refused.reason()), (409, "ROUTE_UNKNOWN"));
        }
        assert_eq!(call("device_label=tenant:cora").await.status, 200);
        assert_eq!(call("route=nobody&device_label=ring:1").await.status, 200);
        let snapshot = node.directory().barrier().await.unwrap().snapshot;
        let mapping = snapshot.device(&id.parse().unwrap()).unwrap().unwrap();
        assert_eq!(snapshot.labels(mapping.labels).unwrap().to_string(), "tenant=cora");
    }
    cluster.stop().await;
}
