//! Random partitions and restarts, with and without one reverted disk.

use std::time::Duration;

use berth_tests::final_check::expect_errors;
use berth_tests::load::read_at;
use berth_tests::process::{copy_dir, eventually};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{GUARD, NEW_HUB, Scene, write};
use crate::common::seed;

const PHASES: u32 = 5;
/// A follower stores the commit position with a later entry. After this many writes, it has stored that of the first.
const WRITES_MIN: u32 = 4;
const WRITES_MAX: u32 = 30;

/// Returns true if all nodes have stopped, and false if they have one history with all writes.
async fn ends_with_alarm(seed: u64, reverts: bool) -> bool {
    let (mut random, mut scene) = (StdRng::seed_from_u64(seed), Scene::start().await);
    let (victim, snapshot) = (random.random_range(0..3), tempfile::tempdir().unwrap());
    let copied_at = random.random_range(0..PHASES - 2);
    let reverted_at = copied_at + random.random_range(1..=2);
    let (mut committed, mut away) = (Vec::new(), (victim + 1) % 3);
    for phase in 0..PHASES {
        // Usually the victim changes sides, because a fork needs it on both.
        away = if away != victim && random.random_bool(0.8) {
            3 - victim - away
        } else {
            random.random_range(0..3)
        };
        let pair = [(away + 1) % 3, (away + 2) % 3];
        pair.into_iter().for_each(|node| scene.network.cut(away, node));
        let restarted =
            if [copied_at, reverted_at].contains(&phase) { victim } else { random.random_range(0..3) };
        scene.cluster.kill(restarted);
        let data_dir = &scene.cluster.nodes()[victim].data_dir;
        if phase == copied_at {
            copy_dir(data_dir, snapshot.path());
        } else if phase == reverted_at && reverts {
            copy_dir(snapshot.path(), data_dir);
        }
        scene.cluster.spawn(restarted);
        scene.network.join(pair[0], pair[1]);
        // A short phase ends during the election or the writes.
        let extra_ms = if random.random_bool(0.3) { random.random_range(0..800) } else { 5_000 };
        let (first, count) = (1 + phase * WRITES_MAX, random.random_range(WRITES_MIN..WRITES_MAX));
        let writes = async {
            eventually(|| scene.hub_at(pair[0])).await.expect("the pair serves lookups");
            for device in first..first + count {
                write(&scene.caller, pair[0], device, NEW_HUB).await;
            }
            committed.push(first);
        };
        let _ = tokio::time::timeout(GUARD + Duration::from_millis(extra_ms), writes).await;
    }
    scene.network.heal();
    let outcome = eventually(|| async {
        let stopped =
            scene.cluster.nodes().iter().filter(|node| node.data_dir.join("FORKED").exists()).count();
        if stopped > 0 {
            return (stopped == 3).then_some(true);
        }
        for node in 0..3 {
            let devices = [&committed[..], &[super::DEVICE]].concat();
            let (_, found) = scene.caller.look_up(node, &devices, read_at::linearizable()).await?;
            found.iter().all(Option::is_some).then_some(())?;
        }
        let digests = scene.cluster.cli(0).run("cluster digest --json --timeout 5s");
        let report: serde_json::Value = serde_json::from_str(&digests.out).ok()?;
        (digests.code == Some(0) && report["comparable"] == true).then_some(false)
    });
    outcome
        .await
        .unwrap_or_else(|| panic!("neither one history nor an alarm, seed {seed}\n{}", scene.cluster.logs()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reverted_disk_ends_with_one_history_or_an_alarm() {
    let _expected = expect_errors(&["HISTORY_FORKED"]);
    println!("alarm: {}", ends_with_alarm(seed(), true).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn intact_disks_raise_no_alarm() {
    assert!(!ends_with_alarm(seed(), false).await);
}
