//! Upgrades of a cluster that is below the level floor.

use std::assert_matches;

use berth_core::LEVEL_FLOOR;
use berth_store::machine::FIRST_LEVEL;

use super::*;

impl NodeCluster {
    async fn stop_all(&mut self) {
        join_all(self.nodes.drain(..).map(CheckedNode::shutdown)).await;
    }

    /// Restarts a node as this build. It may not serve afterwards.
    async fn upgrade(&mut self, index: usize) {
        self.nodes.remove(index).shutdown().await;
        let started = self.start(index, FEATURE_LEVEL).await.unwrap();
        self.nodes.insert(index, started);
    }

    async fn wait_for_refusal(&self, index: usize, text: &str) {
        let directory = self.nodes[index].directory();
        let is_refused = || directory.check_writes().is_err_and(|error| error.to_string().contains(text));
        until("the node says how to go on", is_refused).await;
    }
}

/// Level 1 keeps a hub's two host names apart, and later levels do not. Replicas fork if they disagree on that.
async fn apply_aliases(node: &Node) {
    let hub =
        |name: &str| v1::Hub { name: name.to_owned(), stamp: "stamp-1".to_owned(), ..v1::Hub::default() };
    let address = format!("http://{}", node.addresses().client);
    let mut topology = TopologyServiceClient::connect(address).await.unwrap();
    for name in ["a.azure-devices.net", "a.device.azure-devices.net"] {
        let request = v1::CreateHubRequest { hub: Some(hub(name)), ..v1::CreateHubRequest::default() };
        topology.create_hub(request).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_nodes_with_unequal_tails_reach_the_floor_while_one_is_down() {
    let mut cluster = NodeCluster::bootstrap_at(FIRST_LEVEL).await;
    cluster.create_hubs().await;
    cluster.nodes.remove(2).shutdown().await;
    let leader = cluster.assign_at_leader(None, HUBS[1]).await;
    apply_aliases(&cluster.nodes[leader]).await;
    cluster.stop_all().await;

    // The longest and the shortest log start first.
    let started = join_all([leader, 2].map(|index| cluster.start(index, FEATURE_LEVEL))).await;
    cluster.nodes = started.into_iter().map(Result::unwrap).collect();
    cluster.wait_until_ready().await;
    assert_eq!(cluster.levels(), [LEVEL_FLOOR; 2]);

    let late = cluster.start(1 - leader, FEATURE_LEVEL).await.unwrap();
    cluster.nodes.push(late);
    cluster.wait_until_ready().await;
    for (index, node) in cluster.nodes.iter().enumerate() {
        assert_eq!(cluster.mapping(index, Consistency::Linearizable).await.unwrap().1, HUBS[1]);
        let snapshot = node.directory().newest();
        assert_eq!(snapshot.topology().hubs().count(), 4, "an old entry was applied by the new rules");
    }
    // The last node lets the leader raise the level again, so one reading can span that entry.
    let digest = |index: usize| cluster.nodes[index].directory().newest().digest();
    until("the replicas are equal", || [1, 2].map(digest) == [digest(0); 2]).await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outdated_member_keeps_serving_until_it_is_upgraded() {
    let _expected = final_check::expect_errors(&["FEATURE_LEVEL_TOO_LOW"]);
    let mut cluster = NodeCluster::bootstrap_at(FIRST_LEVEL).await;
    cluster.create_hubs().await;
    cluster.upgrade(0).await;
    cluster.upgrade(1).await;
    cluster.wait_for_refusal(0, "upgrade node n3").await;
    until("the outdated node leads", || cluster.nodes[2].raft().is_leader()).await;
    cluster.assign_at_leader(None, HUBS[0]).await;
    for consistency in [Consistency::Linearizable, Consistency::Local] {
        let error = cluster.mapping(0, consistency).await.unwrap_err();
        assert_matches!(&error, ApiError::NotServing { state } if state.contains("level 1,"));
    }
    assert_eq!(cluster.levels(), [FIRST_LEVEL; 3]);

    cluster.upgrade(2).await;
    cluster.wait_until_ready().await;
    assert_eq!(cluster.levels(), [LEVEL_FLOOR; 3]);
    assert_eq!(cluster.mapping(0, Consistency::Local).await.unwrap().1, HUBS[0]);
    cluster.stop_all().await;
}
