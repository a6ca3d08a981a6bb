//! Pauses and graceful restarts. Lookups must never be stale, and the cluster must recover.

use berth_tests::history::assert_linearizable;
use berth_tests::load::{Caller, HUBS, Load, read_at};
use berth_tests::process::{Cluster, ClusterOptions, Health, eventually};

use crate::common::{self, binary, seed};
use crate::durability::crash::{ACCEPTED_MIN, LOOKUPS_MIN};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const ROUNDS: u32 = 25;
const PAUSES_PER_ROUND: u32 = 5;
/// Minimum writes that a node misses just before it resumes.
const WRITES_MISSED: u64 = 20;

/// A paused follower misses a write and finds a lookup queued when it resumes. Without the read index, it
/// would return stale data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resumed_follower_serves_no_stale_lookup() {
    let cluster = Cluster::start(binary(), 3, ClusterOptions::default());
    cluster.wait_all_ready().await;
    let caller = Caller::new(&cluster.endpoints());
    caller.create_hubs(HUBS).await;
    let mut last = common::write(&cluster, &caller, &[(0, 0)]).await;
    for round in 1..=ROUNDS {
        let leader = cluster.leader().await;
        let follower = (leader + 1 + round as usize % 2) % 3;
        // Connect before the pause, so that the lookup waits in the follower's socket.
        assert!(eventually(|| caller.look_up(follower, &[0], read_at::linearizable())).await.is_some());
        cluster.pause(follower);
        last = common::write(&cluster, &caller, &[(0, round % HUBS)]).await.max(last);
        let waiting = {
            let caller = Caller::new(&cluster.endpoints());
            tokio::spawn(async move { caller.look_up(follower, &[0], read_at::linearizable()).await })
        };
        let direct = caller.look_up(follower, &[0], read_at::linearizable());
        let (waited, direct) = {
            let resume = async {
                common::random_sleep(&mut StdRng::seed_from_u64(u64::from(round)), 5..60).await;
                cluster.resume(follower);
            };
            let (direct, ()) = tokio::join!(direct, resume);
            (waiting.await.expect("the lookup does not panic"), direct)
        };
        for (revision, seen) in [waited, direct].into_iter().flatten() {
            let seen = seen[0].expect("the device exists");
            assert!(
                revision >= last && seen.revision >= last && seen.hub == round % HUBS,
                "round {round}: revision {last} was acknowledged before, the lookup shows {seen:?} at \
                 {revision}"
            );
        }
    }
}

/// Pauses leaders and followers under load until they have missed writes. Their queued lookups must wait for
/// the read index.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn histories_with_pauses_are_linearizable() {
    let seed = seed();
    let mut random = StdRng::seed_from_u64(seed);
    let cluster = Cluster::start(binary(), 3, ClusterOptions::default());
    cluster.wait_all_ready().await;
    let load = Load::start(cluster.endpoints(), seed).await.with_merged_lookups(seed);
    let pauses = PAUSES_PER_ROUND * common::rounds();
    for round in 0..pauses {
        let leader = cluster.leader().await;
        let victim = if round % 2 == 0 { leader } else { (leader + random.random_range(1..3)) % 3 };
        let (accepted, lookups) = (load.accepted(), load.lookups());
        cluster.pause(victim);
        common::random_sleep(&mut random, 100..2_000).await;
        let baseline = load.accepted();
        let written = eventually(|| {
            let done = load.accepted() >= baseline + WRITES_MISSED;
            async move { done.then_some(()) }
        });
        assert!(written.await.is_some(), "the majority made no progress, seed {seed}\n{}", cluster.logs());
        cluster.resume(victim);
        let progress = eventually(|| {
            let done = load.accepted() >= accepted + ACCEPTED_MIN && load.lookups() >= lookups + LOOKUPS_MIN;
            async move { done.then_some(()) }
        });
        assert!(
            progress.await.is_some(),
            "the load stalled after pause {round}, seed {seed}\n{}",
            cluster.logs()
        );
    }
    assert!(load.merged_calls() > 0, "no lookups shared a call");
    let history = load.finish().await;
    cluster.wait_all_ready().await;
    cluster.assert_equal_digests().await;
    println!("{pauses} pauses: {:?}", assert_linearizable(&history, seed));
}

/// On SIGTERM, a leader transfers leadership and exits without errors or data loss.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn graceful_leader_restarts_lose_no_writes() {
    let seed = seed();
    let mut cluster = Cluster::start(binary(), 3, ClusterOptions::default());
    cluster.wait_all_ready().await;
    let load = Load::start(cluster.endpoints(), seed).await;
    for _ in 0..4 {
        let leader = cluster.leader().await;
        let status = cluster.stop(leader);
        assert!(status.success(), "{status}\n{}", cluster.log(leader));
        assert!(!cluster.log(leader).contains("\"ERROR\""), "{}", cluster.log(leader));
        cluster.spawn(leader);
        cluster.wait_ready(leader, Health::Read).await;
    }
    let history = load.finish().await;
    cluster.assert_equal_digests().await;
    assert_linearizable(&history, seed);
}
