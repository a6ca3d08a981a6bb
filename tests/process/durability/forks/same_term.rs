//! A reverted node wins one term twice, so the two histories share their log IDs.

use std::time::Instant;

use berth_tests::final_check::expect_errors;
use berth_tests::load::device_id;
use berth_tests::process::{Cluster, ClusterOptions, copy_dir, eventually};

use super::{NEW_HUB, Scene, write};
use crate::common::binary;

const ERRORS: &[&str] = &["HISTORY_FORKED", "REPLICAS_DIFFER"];

const FIRST_DEVICES: u32 = 100;
const SECOND_DEVICES: u32 = 200;

impl Scene {
    /// Lets only `leader` make calls, and only to `follower`. Then starts it, and commits `devices` on both.
    async fn lead(&mut self, leader: usize, follower: usize, devices: impl Iterator<Item = u32>) {
        self.network.cut(leader, 3 - leader - follower);
        // The start discards the held requests of the node's previous process. They would tell `follower` its term.
        self.cluster.spawn(leader);
        self.network.join(leader, follower);
        eventually(|| self.hub_at(leader)).await.expect("the node leads");
        for device in devices {
            write(&self.caller, leader, device, NEW_HUB).await;
        }
        let applied = |node| {
            let status = self.cluster.status(node);
            async { Some(status.await?.applied_index) }
        };
        let caught_up =
            eventually(|| async { (applied(follower).await? == applied(leader).await?).then_some(()) });
        caught_up.await.expect("the follower applies the writes");
    }

    /// Returns the reverted node and the only node that has the first writes. That node has no samples of them.
    async fn win_term_twice(&mut self, first_writes: u32, second_writes: u32) -> [usize; 2] {
        let snapshot = tempfile::tempdir().unwrap();
        let [deposed, reverted, witness] = self.roles().await;
        self.cluster.assert_equal_digests().await;
        self.cluster.kill(reverted);
        self.network.cut(deposed, witness);
        [deposed, witness].into_iter().for_each(|node| self.network.block_calls(node, reverted));
        copy_dir(&self.cluster.nodes()[reverted].data_dir, snapshot.path());
        self.lead(reverted, witness, FIRST_DEVICES..FIRST_DEVICES + first_writes).await;
        self.cluster.kill(reverted);
        copy_dir(snapshot.path(), &self.cluster.nodes()[reverted].data_dir);
        self.cluster.stop(witness);
        self.cluster.spawn(witness);
        self.lead(reverted, deposed, SECOND_DEVICES..SECOND_DEVICES + second_writes).await;
        [reverted, witness]
    }

    async fn heal_and_assert_all_stop(&self) {
        self.network.heal();
        let (healed, nodes) = (Instant::now(), self.cluster.nodes());
        let marked =
            || async { nodes.iter().all(|node| node.data_dir.join("FORKED").exists()).then_some(()) };
        eventually(marked).await.expect("all nodes record the fork");
        println!("all nodes stopped after {:?}", healed.elapsed());
        for node in 0..3 {
            self.assert_stopped(node).await;
            let conditions = self.cluster.status(node).await.unwrap().conditions;
            assert!(conditions.iter().all(|found| !found.fix.contains("replace")), "{conditions:?}");
        }
    }

    /// Reads a stopped node's history as the runbook does.
    async fn history_of(&self, node: usize) -> String {
        let (dir, cli) = (tempfile::tempdir().unwrap(), self.cluster.cli(node));
        let (file, copy) = (dir.path().join("node.berth"), dir.path().join("copy"));
        cli.ok(&format!("backup --consistency local --out {}", file.display()));
        cli.ok(&format!("restore {} --as-new-cluster --data-dir {}", file.display(), copy.display()));
        let copy =
            Cluster::start(binary(), 1, ClusterOptions { data_dirs: vec![copy], ..Default::default() });
        copy.wait_all_ready().await;
        copy.cli(0).ok("watch --from-oldest --stop-at-head")
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_that_lacks_entries_of_its_term_stops_before_any_write() {
    let _expected = expect_errors(ERRORS);
    let mut scene = Scene::start().await;
    scene.win_term_twice(20, 0).await;
    scene.heal_and_assert_all_stop().await;
    assert!(scene.cluster.cli(0).fail("cluster digest").contains("keep every data directory"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn longer_second_history_is_found_after_restarts_and_both_can_be_read() {
    let _expected = expect_errors(ERRORS);
    let mut scene = Scene::start().await;
    let [reverted, witness] = scene.win_term_twice(5, 20).await;
    for node in [reverted, 3 - reverted - witness] {
        scene.cluster.stop(node);
        scene.cluster.spawn(node);
    }
    scene.heal_and_assert_all_stop().await;
    scene.cluster.kill(witness);
    scene.cluster.spawn(witness);
    scene.assert_stopped(witness).await;
    for (node, expected) in [(witness, [true, false]), (reverted, [false, true])] {
        let history = scene.history_of(node).await;
        let found = [FIRST_DEVICES, SECOND_DEVICES].map(|device| history.contains(&device_id(device)));
        assert_eq!(found, expected, "{history}");
    }
}
