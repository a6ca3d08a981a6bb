//! The vote guard and the comparison of replicas: a reverted disk, a blocked election and a wrong replica.

mod random;
mod same_term;

use std::fs;
use std::time::{Duration, Instant};

use berth_tests::final_check::expect_errors;
use berth_tests::load::{Caller, WriteAttempt, read_at};
use berth_tests::node::NodeBuilder;
use berth_tests::process::{Cluster, ClusterOptions, Network, copy_dir, eventually};

use crate::cluster::membership::cluster_command;
use crate::common::binary;

const ERRORS: &[&str] = &["HISTORY_FORKED", "REPLICAS_DIFFER", "was removed from its cluster"];

const DEVICE: u32 = 0;
const OLD_HUB: u32 = 0;
const NEW_HUB: u32 = 1;
/// How long a restarted node waits for a silent voter.
const GUARD: Duration = Duration::from_secs(3);

/// Three nodes behind a proxy, with `DEVICE` at `OLD_HUB`.
struct Scene {
    cluster: Cluster,
    network: Network,
    caller: Caller,
}

impl Scene {
    async fn start() -> Self {
        let network = Network::default();
        let options = ClusterOptions { network: Some(network.clone()), ..ClusterOptions::production() };
        let cluster = Cluster::start(binary(), 3, options);
        cluster.wait_all_ready().await;
        let scene = Self { caller: Caller::new(&cluster.endpoints()), cluster, network };
        scene.caller.create_hubs(2).await;
        write(&scene.caller, 0, DEVICE, OLD_HUB).await;
        scene
    }

    /// Returns all node indexes, the leader first.
    async fn roles(&self) -> [usize; 3] {
        let leader = self.cluster.leader().await;
        std::array::from_fn(|offset| (leader + offset) % 3)
    }

    /// Cuts off the leader and moves `DEVICE` to `NEW_HUB`. Then reverts a follower and lets it reach only that leader.
    ///
    /// Returns the deposed leader, the reverted node and the node that has the write, and the time of the restart.
    async fn revert_follower(&mut self) -> ([usize; 3], Instant) {
        let snapshot = tempfile::tempdir().unwrap();
        let [deposed, reverted, witness] = self.roles().await;
        self.cluster.kill(reverted);
        copy_dir(&self.cluster.nodes()[reverted].data_dir, snapshot.path());
        self.cluster.spawn(reverted);
        self.cluster.wait_all_ready().await;
        self.network.cut(deposed, reverted);
        self.network.cut(deposed, witness);
        // The first write may be forwarded to the deposed leader, which gets it when the link heals. `DEVICE` comes last.
        for device in (DEVICE..5).rev() {
            write(&self.caller, witness, device, NEW_HUB).await;
        }
        eventually(|| async { self.hub_at(witness).await.filter(|hub| *hub == NEW_HUB) }).await.unwrap();
        self.cluster.kill(reverted);
        copy_dir(snapshot.path(), &self.cluster.nodes()[reverted].data_dir);
        self.network.cut(reverted, witness);
        self.cluster.clear_log(reverted);
        let restarted = Instant::now();
        self.cluster.spawn(reverted);
        self.network.join(reverted, deposed);
        // The node's wait for the voters begins just after this line.
        eventually(|| async { self.cluster.log(reverted).contains("opened the pages").then_some(()) })
            .await
            .unwrap();
        ([deposed, reverted, witness], restarted)
    }

    async fn hub_at(&self, node: usize) -> Option<u32> {
        let (_, found) = self.caller.look_up(node, &[DEVICE], read_at::linearizable()).await?;
        Some(found[0].expect("a mapping").hub)
    }

    async fn wait_for_condition(&self, node: usize, kind: &str, subject: usize) {
        let subject = &self.cluster.nodes()[subject].name;
        let found = eventually(|| async {
            let conditions = self.cluster.status(node).await?.conditions;
            conditions.into_iter().find(|found| found.kind == kind && found.subject == *subject)
        });
        assert!(found.await.is_some(), "n{} does not report {kind} for {subject}", node + 1);
    }

    async fn assert_stopped(&self, node: usize) {
        self.wait_for_condition(node, "HISTORY_FORKED", node).await;
        assert_eq!(self.hub_at(node).await, None);
        let local = || self.caller.look_up(node, &[DEVICE], read_at::local());
        eventually(|| async { local().await.is_none().then_some(()) }).await.expect("local lookups stop");
        assert!(!try_write(&self.caller, node, DEVICE, OLD_HUB).await);
    }
}

async fn try_write(caller: &Caller, node: usize, device: u32, hub: u32) -> bool {
    let attempt = caller.write(node, &uuid::Uuid::now_v7().to_string(), &[(device, hub)]).await;
    matches!(attempt, WriteAttempt::Done(_))
}

async fn write(caller: &Caller, node: usize, device: u32, hub: u32) {
    let done = eventually(|| async { try_write(caller, node, device, hub).await.then_some(()) });
    assert!(done.await.is_some(), "n{} accepts no write", node + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reverted_node_gives_deposed_leader_no_quorum() {
    let _expected = expect_errors(ERRORS);
    let mut scene = Scene::start().await;
    let ([deposed, ..], _) = scene.revert_follower().await;
    let attempts = async {
        loop {
            assert_eq!(scene.hub_at(deposed).await, None, "the deposed leader served a lookup");
            assert!(
                !try_write(&scene.caller, deposed, 9, OLD_HUB).await,
                "the deposed leader accepted a write"
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    // The network must heal before the guard ends. The next test checks the full duration.
    let _ = tokio::time::timeout(GUARD / 2, attempts).await;
    scene.network.heal();
    for node in 0..3 {
        assert_eq!(eventually(|| scene.hub_at(node)).await, Some(NEW_HUB), "an acknowledged write was lost");
    }
    scene.cluster.assert_equal_digests().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fork_after_long_partition_stops_all_nodes_until_one_history_is_chosen() {
    let _expected = expect_errors(ERRORS);
    let mut scene = Scene::start().await;
    let ([deposed, reverted, witness], restarted) = scene.revert_follower().await;
    // The two treat the silent voter as dead, and continue without it. Load can only lengthen their wait.
    let first_write = async {
        write(&scene.caller, deposed, 9, OLD_HUB).await;
        restarted.elapsed()
    };
    let first_lookup = async {
        eventually(|| scene.hub_at(deposed)).await.unwrap();
        restarted.elapsed()
    };
    let waits = tokio::join!(first_write, first_lookup);
    assert!(waits.0.min(waits.1) >= GUARD, "the deposed leader had a quorum after {waits:?}");
    eventually(|| scene.hub_at(reverted)).await.unwrap();
    scene.network.heal();
    for node in 0..3 {
        scene.assert_stopped(node).await;
    }
    let markers: Vec<_> = scene.cluster.nodes().iter().map(|node| node.data_dir.join("FORKED")).collect();
    eventually(|| async { markers.iter().all(|marker| marker.exists()).then_some(()) }).await.unwrap();

    // A restart does not end the stop, even if the other side is gone.
    (0..3).for_each(|node| scene.cluster.kill(node));
    scene.cluster.spawn(deposed);
    scene.assert_stopped(deposed).await;

    // The runbook, for the history of the majority.
    scene.cluster.kill(deposed);
    for node in [deposed, reverted] {
        fs::remove_file(&markers[node]).unwrap();
        scene.cluster.spawn(node);
    }
    cluster_command(&scene.cluster, &["remove", &scene.cluster.nodes()[witness].name]).await;
    fs::remove_dir_all(&scene.cluster.nodes()[witness].data_dir).unwrap();
    scene.cluster.spawn(witness);
    assert_eq!(eventually(|| scene.hub_at(witness)).await, Some(OLD_HUB));
    scene.cluster.assert_equal_digests().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn voter_that_cannot_call_out_blocks_election_only_briefly() {
    let mut scene = Scene::start().await;
    let [leader, restarted, other] = loop {
        let [leader, restarted, other] = scene.roles().await;
        scene.cluster.kill(restarted);
        write(&scene.caller, leader, DEVICE, NEW_HUB).await;
        scene.network.block_calls(leader, restarted);
        scene.network.block_calls(leader, other);
        // The leader appends this write unless its lease expires first. It then has the newest log.
        try_write(&scene.caller, leader, 9, OLD_HUB).await;
        if let (Some(old), Some(new)) =
            (scene.cluster.status(leader).await, scene.cluster.status(other).await)
            && old.term == new.term
            && old.leader_id == old.node_id
            && old.last_log_index > new.last_log_index
        {
            break [leader, restarted, other];
        }
        scene.network.heal();
        scene.cluster.spawn(restarted);
        scene.cluster.wait_all_ready().await;
    };

    scene.cluster.spawn(restarted);
    let started = Instant::now();
    let elected = async {
        write(&scene.caller, other, 1, NEW_HUB).await;
        started.elapsed()
    };
    let (elected_after, ()) =
        tokio::join!(elected, scene.wait_for_condition(restarted, "ELECTION_BLOCKED", leader));
    assert!(elected_after < Duration::from_secs(10), "the election took {elected_after:?}");
    assert_eq!(eventually(|| scene.hub_at(restarted)).await, Some(NEW_HUB));
    scene.wait_for_condition(other, "NODE_ISOLATED", leader).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_replica_is_found_under_load_and_stops_serving() {
    let _expected = expect_errors(ERRORS);
    // The first node, which usually leads, keeps fewer replies than the others.
    let cluster = NodeBuilder::default()
        .start_cluster_with(|index, node| {
            node.dependencies.machine.replies_max = if index == 0 { 20 } else { 40 }
        })
        .await;
    let caller = Caller::new(&Vec::from_iter(cluster.nodes.iter().map(|node| node.addresses().client)));
    caller.create_hubs(2).await;
    let load = async {
        for hub in [0, 1].into_iter().cycle() {
            try_write(&caller, 1, DEVICE, hub).await;
        }
    };
    let differing = async |node: usize| {
        let node = &cluster.nodes[node];
        let conditions = node.client().status_of(&node.endpoint()).await.ok()?.conditions.into_iter();
        let found = conditions.filter(|found| found.kind == "REPLICAS_DIFFER" && found.critical);
        Some(found.map(|found| found.subject).collect::<Vec<_>>().join(" "))
    };
    let reported = async {
        for (node, expected) in [(0, "n2 n3"), (1, "n1"), (2, "n1")] {
            eventually(|| async { differing(node).await.filter(|found| found == expected) }).await.unwrap();
        }
    };
    tokio::select! { () = load => {}, () = reported => {} }

    write(&caller, 1, DEVICE, NEW_HUB).await;
    for consistency in [read_at::linearizable, read_at::local] {
        assert!(caller.look_up(0, &[DEVICE], consistency()).await.is_none(), "the wrong replica serves");
        for node in [1, 2] {
            eventually(|| caller.look_up(node, &[DEVICE], consistency())).await.expect("the majority serves");
        }
    }
    cluster.stop().await;
}
