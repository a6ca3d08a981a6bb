//! Rolling upgrades and feature levels.

use std::assert_matches;

use berth_consensus::raft::{StartMode, feature_upgrade};
use berth_core::LEVEL_FLOOR;
use berth_store::machine::{FeatureLevels, OpenError};

use super::*;

const OLD: u32 = LEVEL_FLOOR;
const NEW: u32 = LEVEL_FLOOR + 1;

impl NodeCluster {
    /// Restarts a node as a build that supports `feature_level`.
    async fn restart(&mut self, index: usize, feature_level: u32) {
        self.nodes.remove(index).shutdown().await;
        let started = self.start(index, feature_level).await.unwrap();
        self.nodes.insert(index, started);
        self.wait_until_ready().await;
    }

    pub(super) fn levels(&self) -> Vec<u32> {
        self.nodes.iter().map(|node| node.machine.feature_levels().active).collect()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn level_rises_after_last_upgrade_and_rejects_old_builds() {
    let mut cluster = NodeCluster::bootstrap_at(OLD).await;
    cluster.restart(0, NEW).await;
    cluster.restart(1, NEW).await;
    // Make an upgraded node the leader, and let it check the levels twice.
    while cluster.leader(None).await == 2 {
        let successor = cluster.nodes[0].raft().id();
        let _ = cluster.nodes[2].raft().membership().transfer(successor).await;
    }
    for _ in 0..2 {
        cluster.clock.advance(feature_upgrade::UPGRADE_DELAY);
        tokio::time::sleep(feature_upgrade::POLL_INTERVAL).await;
    }
    assert_eq!(cluster.levels(), [OLD; 3], "one node still runs the old build");

    cluster.restart(2, NEW).await;
    tokio::time::sleep(2 * feature_upgrade::POLL_INTERVAL).await;
    assert_eq!(cluster.levels(), [OLD; 3], "a downgrade is still possible during the wait");
    let rises = || {
        cluster.clock.advance(feature_upgrade::UPGRADE_DELAY / 100);
        cluster.levels() == [NEW; 3]
    };
    until("the feature level rises", rises).await;
    cluster.create_hubs().await;
    cluster.assign_at_leader(None, HUBS[0]).await;

    // An old build finds the new level in its checkpoint or log and refuses to start.
    cluster.nodes.remove(0).shutdown().await;
    let Err(error) = cluster.start(0, OLD).await else { panic!("the old build started") };
    let levels = FeatureLevels { active: NEW, supported: OLD };
    assert_matches!(&error, StartError::Machine(OpenError::UnsupportedLevel(too_old)) if too_old.0 == levels);
    #[expect(clippy::disallowed_methods, reason = "a test may block")]
    let dirs = std::fs::read_dir(cluster.dirs[0].path()).unwrap();
    let names: Vec<_> = dirs.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    assert!(!names.iter().any(|name| name.starts_with("quarantine")), "nothing is damaged: {names:?}");
    let started = cluster.start(0, NEW).await.unwrap();
    cluster.nodes.insert(0, started);
    cluster.wait_until_ready().await;

    // An old build cannot join either.
    let dir = tempfile::tempdir().unwrap();
    let mut config = single_node_config(&dir);
    config.node_name = "n4".to_owned();
    config.start = StartMode::Join(vec![cluster.peers[1].1.clone()]);
    let machine = MachineOptions { feature_level: OLD, ..MachineOptions::default() };
    let deps = Dependencies { machine, ..Dependencies::default() };
    let Err(error) = CheckedNode::start(config, deps).await else { panic!("the old build joined") };
    assert!(error.to_string().contains("install the version that the other nodes run"), "{error}");
    join_all(cluster.nodes.into_iter().map(CheckedNode::shutdown)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_cluster_starts_at_newest_level() {
    let dir = tempfile::tempdir().unwrap();
    let machine = MachineOptions { feature_level: NEW, ..MachineOptions::default() };
    let node =
        CheckedNode::start(single_node_config(&dir), Dependencies { machine, ..Dependencies::default() })
            .await
            .unwrap();
    until("the cluster is initialized", || node.machine.feature_levels().active == NEW).await;
    node.shutdown().await;
}
