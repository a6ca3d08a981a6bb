//! Kills nodes repeatedly under load. No acknowledged write may be lost, no lookup may be stale, no epoch may
//! decrease, and all replicas must end up equal.

use std::ops::Range;
use std::time::Instant;

use berth_tests::history::assert_linearizable;
use berth_tests::load::Load;
use berth_tests::process::{Cluster, ClusterOptions, Health, eventually};

use crate::common::{self, binary, seed};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// Minimum load for each kill. With less, the test proves little.
pub const ACCEPTED_MIN: u64 = 50;
pub const LOOKUPS_MIN: u64 = 100;

/// The nodes that one round kills.
#[derive(Debug, Clone, Copy)]
enum KillScenario {
    /// The leader, then its successor.
    Leader,
    /// Both followers, one right after the other.
    Followers,
    /// All nodes, one right after the other.
    All,
    /// A follower, then twice more during startup.
    WhileStarting,
    /// A follower that stays down for a while, then twice more as it catches up.
    WhileCatchingUp,
    /// The leader during a checkpoint, then again during startup.
    WhileCheckpointing,
}

const ROUNDS: [KillScenario; 8] = [
    KillScenario::Leader,
    KillScenario::Followers,
    KillScenario::WhileStarting,
    KillScenario::All,
    KillScenario::WhileCheckpointing,
    KillScenario::Leader,
    KillScenario::WhileCatchingUp,
    KillScenario::WhileStarting,
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_kills() {
    let kill_count = kill_count();
    let seed = seed();
    let mut random = StdRng::seed_from_u64(seed);
    let mut cluster = Cluster::start(binary(), 3, ClusterOptions::default());
    cluster.wait_all_ready().await;
    let load = Load::start(cluster.endpoints(), seed).await;
    let (mut kills, mut round) = (0, 0);
    let started = Instant::now();
    while kills < kill_count {
        let scenario = ROUNDS[round % ROUNDS.len()];
        round += 1;
        let (accepted, lookups) = (load.accepted(), load.lookups());
        let killed = run_scenario(&mut cluster, scenario, &mut random).await;
        kills += killed;
        for node in 0..cluster.nodes().len() {
            cluster.wait_ready(node, Health::Read).await;
        }
        // The load must make progress in every round.
        let progress = eventually(|| {
            let done = load.accepted() - accepted >= ACCEPTED_MIN * u64::from(killed)
                && load.lookups() - lookups >= LOOKUPS_MIN * u64::from(killed);
            async move { done.then_some(()) }
        });
        assert!(
            progress.await.is_some(),
            "round {round} ({scenario:?}) stalled: {} writes and {} lookups for {killed} kills, seed {seed}\n{}",
            load.accepted() - accepted,
            load.lookups() - lookups,
            cluster.logs()
        );
    }
    let seconds = started.elapsed().as_secs_f64();
    finish_and_verify(&cluster, load, &format!("{kills} kills in {round} rounds and {seconds:.1} s"), seed)
        .await;
}

/// Stops the load. Asserts that its history is linearizable, the digests are equal and each node's counters
/// are correct.
pub async fn finish_and_verify(cluster: &Cluster, load: Load, label: &str, seed: u64) {
    let history = load.finish().await;
    let digest = cluster.assert_equal_digests().await;
    for node in 0..cluster.nodes().len() {
        cluster.recount(node).await;
    }
    let summary = assert_linearizable(&history, seed);
    println!(
        "{label}: {} writes acknowledged, {} of unknown outcome ({} of them observed), {} lookups, digest \
         {digest} on every node, seed {seed}",
        summary.accepted, summary.unknown, summary.revealed, summary.lookups
    );
}

pub fn kill_count() -> u32 {
    std::env::var("BERTH_KILLS").ok().and_then(|n| n.parse().ok()).unwrap_or(60)
}

/// Kills and restarts nodes. Returns the number of kills.
async fn run_scenario(cluster: &mut Cluster, scenario: KillScenario, random: &mut StdRng) -> u32 {
    let leader = cluster.leader().await;
    let follower = (leader + random.random_range(1..3)) % 3;
    match scenario {
        KillScenario::Leader => {
            cluster.kill(leader);
            cluster.spawn(leader);
            let next = cluster.leader().await;
            cluster.kill(next);
            cluster.spawn(next);
            2
        }
        KillScenario::Followers => {
            let others = [follower, 3 - leader - follower];
            others.iter().for_each(|node| cluster.kill(*node));
            others.iter().for_each(|node| cluster.spawn(*node));
            2
        }
        KillScenario::All => {
            let first = random.random_range(0..3);
            (0..3).for_each(|nth| cluster.kill((first + nth) % 3));
            (0..3).for_each(|node| cluster.spawn(node));
            3
        }
        KillScenario::WhileStarting => {
            cluster.kill(follower);
            cluster.spawn(follower);
            // The delay covers the time from process start to readiness.
            1 + kill_repeatedly(cluster, follower, 2, 0..250, random).await
        }
        KillScenario::WhileCatchingUp => {
            cluster.kill(follower);
            let before = cluster.status(leader).await.map_or(0, |status| status.checkpoint_index);
            // After further checkpoints, the leader may have purged entries that the follower needs.
            eventually(|| async {
                let status = cluster.status(leader).await?;
                (status.checkpoint_index > before + 100).then_some(())
            })
            .await
            .expect("the leader writes further checkpoints");
            cluster.spawn(follower);
            1 + kill_repeatedly(cluster, follower, 2, 50..600, random).await
        }
        KillScenario::WhileCheckpointing => {
            let before = cluster.status(leader).await.map_or(0, |status| status.checkpoint_index);
            eventually(|| async {
                let status = cluster.status(leader).await?;
                (status.checkpoint_index != before).then_some(())
            })
            .await
            .expect("the leader completes a checkpoint");
            // Checkpoints run back to back in this test, so the next one is in progress.
            common::random_sleep(random, 0..1_000).await;
            cluster.kill(leader);
            cluster.spawn(leader);
            1 + kill_repeatedly(cluster, leader, 1, 0..250, random).await
        }
    }
}

/// Kills and restarts a node after random delays. Returns `times`.
async fn kill_repeatedly(
    cluster: &mut Cluster,
    node: usize,
    times: u32,
    after_ms: Range<u64>,
    random: &mut StdRng,
) -> u32 {
    for _ in 0..times {
        common::random_sleep(random, after_ms.clone()).await;
        cluster.kill(node);
        cluster.spawn(node);
    }
    times
}
