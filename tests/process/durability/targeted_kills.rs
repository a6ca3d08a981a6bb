//! Kills nodes during a checkpoint, during startup and during a snapshot install.
//!
//! The test detects each step from the node's log and data directory. A kill inside the step is a hit. A late
//! kill is a miss and is retried.

use std::time::{Duration, Instant};

use berth_tests::load::{Caller, HUBS, Load};
use berth_tests::process::{Cluster, ClusterOptions, Health, WAIT_TIMEOUT, eventually, pages_dirs};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::common::{self, binary, seed};
use crate::durability::crash::{ACCEPTED_MIN, LOOKUPS_MIN, finish_and_verify, kill_count};

/// The default filter, plus debug logs for the targeted steps.
const LOG_FILTER: &str = "info,openraft=error,openraft_rt_tokio=error,chunked_wal=warn,raft_log=warn,sled=warn,h2=warn,\
                      hyper=warn,berth::audit=off,berth_store::machine=debug,berth_server::run=debug";
/// Minimum hits of each kind, so that each startup step gets one.
const KILLS_MIN: u32 = 3;
/// Each kind needs `BERTH_KILLS` divided by this many hits.
const KILLS_DIVISOR: u32 = 15;
const ATTEMPTS_PER_HIT: u32 = 8;
/// Extra devices, which make the steps long enough to hit.
const DEVICES: std::ops::Range<u32> = 1_000..31_000;
const BATCH: usize = 2_500;
/// Some steps last only milliseconds.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The log messages at the start and the end of each step.
const STARTUP_STEPS: [(&str, &str); 3] = [
    ("opening the data directory", "opened the log"),
    ("opened the log", "opened the pages"),
    ("opened the pages", "the node runs"),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_targeted_kills() {
    let required = (kill_count() / KILLS_DIVISOR).max(KILLS_MIN);
    let seed = seed();
    let mut random = StdRng::seed_from_u64(seed);
    let environment = vec![("BERTH_LOG".to_owned(), LOG_FILTER.to_owned())];
    let mut cluster =
        Cluster::start(binary(), 3, ClusterOptions { environment, ..ClusterOptions::default() });
    cluster.wait_all_ready().await;
    fill(&cluster).await;
    let load = Load::start(cluster.endpoints(), seed).await;
    let started = Instant::now();
    let (mut late, mut hits) = (0, [0; 3]);
    for (kind, hit) in hits.iter_mut().enumerate() {
        let attempts = required * ATTEMPTS_PER_HIT;
        for attempt in 0..attempts {
            if *hit == required {
                break;
            }
            let (accepted, lookups) = (load.accepted(), load.lookups());
            let (counted, missed) = match kind {
                0 => kill_during_checkpoint(&mut cluster, attempt, &mut random).await,
                1 => kill_during_startup(&mut cluster, *hit).await,
                _ => kill_during_install(&mut cluster, required - *hit, &mut random).await,
            };
            (*hit, late) = (*hit + counted, late + missed);
            // The startup and install cases need one extra kill as setup.
            let kills = u64::from(counted + missed) + u64::from(kind > 0);
            let progress = (accepted + kills * ACCEPTED_MIN, lookups + kills * LOOKUPS_MIN);
            wait_for_recovery(&cluster, &load, progress, seed).await;
        }
        assert_eq!(*hit, required, "kind {kind}: too many kills missed, seed {seed}\n{}", cluster.logs());
    }
    let seconds = started.elapsed().as_secs_f64();
    let [checkpoints, startups, installs] = hits;
    let label = format!(
        "kills during {checkpoints} checkpoints, {startups} startups and {installs} installs ({late} \
         missed) in {seconds:.1} s"
    );
    finish_and_verify(&cluster, load, &label, seed).await;
}

async fn fill(cluster: &Cluster) {
    let caller = Caller::new(&cluster.endpoints());
    caller.create_hubs(HUBS).await;
    let devices: Vec<u32> = DEVICES.collect();
    for batch in devices.chunks(BATCH) {
        let items: Vec<(u32, u32)> = batch.iter().map(|device| (*device, device % HUBS)).collect();
        common::write(cluster, &caller, &items).await;
    }
}

/// Waits until all nodes serve, the load reaches the given counts, and no unfinished page directory remains.
async fn wait_for_recovery(cluster: &Cluster, load: &Load, (accepted, lookups): (u64, u64), seed: u64) {
    for node in 0..cluster.nodes().len() {
        cluster.wait_ready(node, Health::Read).await;
    }
    let progress = eventually(|| {
        let done = load.accepted() >= accepted && load.lookups() >= lookups;
        async move { done.then_some(()) }
    });
    assert!(progress.await.is_some(), "the load stalled, seed {seed}\n{}", cluster.logs());
    // Each unfinished directory must be either activated or deleted.
    let unfinished = || -> Vec<(usize, String)> {
        let dirs_of_node = |node: usize| {
            pages_dirs(&cluster.nodes()[node].data_dir).1.into_iter().map(move |dir| (node, dir))
        };
        (0..cluster.nodes().len()).flat_map(dirs_of_node).collect()
    };
    let leftovers = unfinished();
    let clean = eventually(|| {
        let is_clean = !unfinished().iter().any(|dir| leftovers.contains(dir));
        async move { is_clean.then_some(()) }
    });
    assert!(
        clean.await.is_some(),
        "an unfinished page directory was not removed, seed {seed}\n{}",
        cluster.logs()
    );
}

/// Waits for a short-lived condition. Returns false on timeout.
async fn poll_fast(mut condition: impl FnMut() -> bool) -> bool {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !condition() {
        if Instant::now() > deadline {
            return false;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    true
}

/// Returns the numbers of hits and misses.
async fn kill_during_checkpoint(cluster: &mut Cluster, attempt: u32, random: &mut StdRng) -> (u32, u32) {
    let leader = cluster.leader().await;
    let victim = (leader + attempt as usize) % cluster.nodes().len();
    cluster.clear_log(victim);
    let in_progress = |log: &str| log.rfind("a checkpoint begins") > log.rfind("completed a checkpoint");
    assert!(
        poll_fast(|| in_progress(&cluster.log(victim))).await,
        "no checkpoint started\n{}",
        cluster.logs()
    );
    // Spread the kills from the first pages to the manifest.
    common::random_sleep(random, 0..400).await;
    cluster.kill(victim);
    let hit = in_progress(&cluster.log(victim));
    cluster.spawn(victim);
    (u32::from(hit), u32::from(!hit))
}

/// Restarts a follower and kills it during a startup step. Returns the numbers of hits and misses.
async fn kill_during_startup(cluster: &mut Cluster, nth: u32) -> (u32, u32) {
    let leader = cluster.leader().await;
    let victim = (leader + 1 + nth as usize % 2) % cluster.nodes().len();
    let (start_line, end_line) = STARTUP_STEPS[nth as usize % STARTUP_STEPS.len()];
    cluster.kill(victim);
    cluster.clear_log(victim);
    cluster.spawn(victim);
    assert!(
        poll_fast(|| cluster.log(victim).contains(start_line)).await,
        "the node did not log `{start_line}`\n{}",
        cluster.logs()
    );
    cluster.kill(victim);
    let hit = !cluster.log(victim).contains(end_line);
    cluster.spawn(victim);
    (u32::from(hit), u32::from(!hit))
}

/// Stops a follower until it needs a snapshot, then kills it repeatedly during the transfer. The last kill
/// comes just after the install. Returns the numbers of hits and misses.
async fn kill_during_install(cluster: &mut Cluster, hits_max: u32, random: &mut StdRng) -> (u32, u32) {
    let leader = cluster.leader().await;
    let victim = (leader + random.random_range(1..3)) % cluster.nodes().len();
    cluster.kill(victim);
    let last = cluster.metric(leader, "berth_raft_last_log_index").expect("the leader exports metrics");
    let purged = eventually(|| async {
        // The leader may have changed, and each node purges its own log.
        let leader = cluster.leader().await;
        (cluster.metric(leader, "berth_raft_purged_index")? > last).then_some(())
    });
    assert!(purged.await.is_some(), "the log is never purged\n{}", cluster.logs());
    let data = cluster.nodes()[victim].data_dir.clone();
    let (mut counted, mut missed) = (0, 0);
    while counted < hits_max && missed == 0 {
        let before = std::fs::read(data.join("CURRENT")).expect("cannot read CURRENT");
        let is_installed = || std::fs::read(data.join("CURRENT")).is_ok_and(|now| now != before);
        let is_receiving = || !is_installed() && !pages_dirs(&data).1.is_empty();
        let last = counted + 1 == hits_max;
        cluster.clear_log(victim);
        cluster.spawn(victim);
        // Startup removes the leftovers of the previous kill. Any later directory is a new snapshot.
        let opened = || cluster.log(victim).contains("opened the pages");
        assert!(poll_fast(opened).await, "the node did not open its pages\n{}", cluster.logs());
        if last {
            assert!(poll_fast(is_installed).await, "no snapshot was installed\n{}", cluster.logs());
        } else {
            assert!(
                poll_fast(|| is_receiving() || is_installed()).await,
                "no snapshot arrived\n{}",
                cluster.logs()
            );
            common::random_sleep(random, 0..600).await;
        }
        cluster.kill(victim);
        let hit = if last { is_installed() } else { is_receiving() };
        (counted, missed) = (counted + u32::from(hit), missed + u32::from(!hit));
    }
    cluster.spawn(victim);
    (counted, missed)
}
