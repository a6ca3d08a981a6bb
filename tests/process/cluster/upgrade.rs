//! Rolling upgrades from the last release. `.ci/upgrade` runs these tests.

use std::path::Path;
use std::time::Duration;

use berth_core::{FEATURE_LEVEL, LEVEL_FLOOR};
use berth_tests::final_check::expect_errors;
use berth_tests::load::Load;
use berth_tests::process::{Cli, Cluster, ClusterOptions, Health, copy_dir, eventually};

use crate::apps::routing::{URL, apply_command, routing_field};
use crate::cluster::membership::cluster_command;
use crate::common::{binary, seed};
use crate::durability::crash::finish_and_verify;
use crate::moves::groups::GroupMove;

/// The level rises after ten minutes. A leader change restarts that period.
const LEVEL_TIMEOUT: Duration = Duration::from_secs(1_800);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an old binary and ten minutes"]
async fn rolling_upgrade_under_load_loses_nothing() {
    let seed = seed();
    let old_binary = old_binary();
    let mut cluster = Cluster::start(&old_binary, 3, ClusterOptions::default());
    cluster.wait_all_ready().await;
    let old_cli = cluster.cli(0);
    open_migration(&cluster, &old_cli).await;
    let load = Load::start_with_cut_overs(cluster.endpoints(), seed).await;
    wait_for_progress(&load).await;

    cluster.set_binary(binary());
    for node in 0..3 {
        assert!(cluster.stop(node).success());
        wait_for_progress(&load).await;
        cluster.spawn(node);
        cluster.wait_all_ready().await;
        // While the versions are mixed, this gives a new leader and then an old one.
        for leader in [node, 2] {
            transfer_leadership(&cluster, &old_cli, leader).await;
            wait_for_progress(&load).await;
            assert_eq!(member_hubs(&old_cli), ["a.example", "b.example"]);
        }
        if node == 0 {
            // The old leader n3 sends a snapshot to the upgraded n1, and then n1 sends one to n3.
            catch_up_by_snapshot(&mut cluster, &old_cli, 2, 0).await;
            cluster.set_binary(&old_binary);
            catch_up_by_snapshot(&mut cluster, &old_cli, 0, 2).await;
            cluster.set_binary(binary());
        }
        println!("upgraded n{} after {} writes and {} cut-overs", node + 1, load.accepted(), load.moves());
    }
    finish_and_verify(&cluster, load, "rolling upgrade", seed).await;

    let earlier = ["m1", "m2"].map(|id| change_count(&cluster.cli(0), id));

    tokio::time::timeout(LEVEL_TIMEOUT, wait_for_level(&cluster))
        .await
        .expect("the feature level did not rise");
    cluster.cli(0).ok(&apply_command(&cluster, &routing_field(URL)));
    old_cli.ok(&apply_command(&cluster, "units = 2"));
    old_cli.ok("hub update a.example --units 3");
    for member in ["m1", "m2"] {
        old_cli.ok(&format!("device assign {member} --label ring=2"));
    }
    old_cli.ok("migrate release 1");
    wait_for_members(&old_cli, ["a.example", "a.example"]).await;
    for node in 0..3 {
        assert_eq!(cluster.cli(node).json("lookup m1 --routing")["routing"]["telemetry"], URL);
        let changes = ["m1", "m2"].map(|id| change_count(&cluster.cli(node), id));
        // Two changes of labels, and the second wave.
        assert_eq!(changes.iter().sum::<usize>(), earlier.iter().sum::<usize>() + 3);
        cluster.recount(node).await;
    }
    cluster.cli(0).ok("migrate rollback 1 --follow --nudge reprovision");
    wait_for_members(&old_cli, ["b.example", "b.example"]).await;
    cluster.assert_equal_digests().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an old binary"]
async fn rolling_upgrade_keeps_the_move_of_a_group() {
    let mut test = GroupMove::start(old_binary()).await;
    test.move_early().await;
    test.cluster.set_binary(binary());
    for node in 0..3 {
        assert!(test.cluster.stop(node).success());
        test.cluster.spawn(node);
        test.cluster.wait_all_ready().await;
        transfer_leadership(&test.cluster, &test.cluster.cli(0), node).await;
        test.wait_for_right_lookups().await;
        test.cluster.assert_equal_digests().await;
    }
    test.roll_back().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an old binary"]
async fn rolling_upgrade_below_the_floor_ends_after_the_advised_transfer() {
    let _expected = expect_errors(&["FEATURE_LEVEL_TOO_LOW"]);
    let seed = seed();
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = start_below_floor(dir.path()).await;
    let (old_cli, devices) = (cluster.cli(0), cluster.cli(0).json("lookup meter-000000 meter-000001"));
    let load = Load::start(cluster.endpoints()[..3].to_vec(), seed).await;
    transfer_leadership(&cluster, &old_cli, 0).await;

    cluster.set_binary(binary());
    assert!(cluster.stop(1).success());
    cluster.spawn(1);
    let advice = "run `berth cluster transfer n2";
    let shown = eventually(|| async { cluster.cli(1).run("status").out.contains(advice).then_some(()) });
    shown.await.expect("the status gives no advice");
    let refusal = cluster.cli(1).run("lookup meter-000000 --timeout 1s").err;
    assert!(refusal.contains(advice), "{refusal}");
    assert!(!cluster.is_healthy(1, Health::Read).await);

    cluster.cli(1).ok("cluster transfer n2");
    for node in [0, 2] {
        cluster.wait_ready(1, Health::Read).await;
        assert_eq!(cluster.status(1).await.unwrap().feature_level, LEVEL_FLOOR);
        assert!(cluster.stop(node).success());
        cluster.spawn(node);
        cluster.wait_ready(node, Health::Read).await;
    }
    cluster.spawn(3);
    cluster.wait_all_ready().await;
    finish_and_verify(&cluster, load, "rolling upgrade below the floor", seed).await;
    let upgraded = cluster.cli(3).json("lookup meter-000000 meter-000001");
    for row in 0..2 {
        assert_eq!(upgraded[row]["hub"], devices[row]["hub"]);
    }
}

/// Starts three voters of the last release at its own floor. A stopped learner keeps the level there.
async fn start_below_floor(dir: &Path) -> Cluster {
    copy_dir(&Path::new(env!("CARGO_MANIFEST_DIR")).join("formats/9/data"), dir);
    std::fs::write(dir.join("MOVED"), "").unwrap();
    let options = ClusterOptions { data_dirs: vec![dir.to_owned()], ..ClusterOptions::default() };
    let mut cluster = Cluster::start(old_binary(), 1, options);
    cluster.wait_all_ready().await;
    for _ in 0..3 {
        cluster.join();
    }
    cluster.wait_all_ready().await;
    for voter in ["n2", "n3"] {
        cluster_command(&cluster, &["promote", voter]).await;
    }
    cluster.kill(3);
    cluster
}

fn old_binary() -> String {
    std::env::var("BERTH_OLD_BINARY").expect("BERTH_OLD_BINARY names an earlier release")
}

fn change_count(cli: &Cli, id: &str) -> usize {
    cli.json(&format!("history {id}"))["changes"].as_array().unwrap().len()
}

/// Stops `follower` until `leader` has purged the entries that it lacks.
async fn catch_up_by_snapshot(cluster: &mut Cluster, cli: &Cli, leader: usize, follower: usize) {
    transfer_leadership(cluster, cli, leader).await;
    cluster.kill(follower);
    let missed = cluster.status(leader).await.unwrap().last_log_index + 1;
    while cluster.metric(leader, "berth_raft_purged_index").unwrap() <= missed {
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    cluster.spawn(follower);
    cluster.wait_all_ready().await;
}

/// Starts a cut-over of two devices and leaves its second wave unreleased.
async fn open_migration(cluster: &Cluster, cli: &Cli) {
    cli.ok(&apply_command(cluster, ""));
    cli.ok("device assign m1 --hub b.example");
    cli.ok("device assign m2 --hub b.example");
    cli.ok("migrate create m1 m2 --to a.example --cut-over --wave 1 --wave rest");
    cli.ok("migrate start 1");
    wait_for_members(cli, ["a.example", "b.example"]).await;
}

/// Returns the hubs of the migration's members, sorted.
fn member_hubs(cli: &Cli) -> [String; 2] {
    let rows = cli.json("lookup m1 m2");
    let mut hubs = [0, 1].map(|row| rows[row]["hub"].as_str().unwrap().to_owned());
    hubs.sort();
    hubs
}

async fn wait_for_members(cli: &Cli, hubs: [&str; 2]) {
    eventually(|| async { (member_hubs(cli) == hubs).then_some(()) }).await.expect("the wave did not move");
}

async fn wait_for_progress(load: &Load) {
    let (writes, lookups, moves) = (load.accepted() + 200, load.lookups() + 200, load.moves() + 2);
    let has_progressed = || load.accepted() >= writes && load.lookups() >= lookups && load.moves() >= moves;
    eventually(|| async { has_progressed().then_some(()) }).await.expect("the load stalled");
}

async fn transfer_leadership(cluster: &Cluster, cli: &Cli, node: usize) {
    let transferred = eventually(|| async {
        cli.run(&format!("cluster transfer n{}", node + 1));
        (cluster.leader().await == node).then_some(())
    });
    transferred.await.expect("the leader did not change");
}

async fn wait_for_level(cluster: &Cluster) {
    for node in 0..3 {
        while cluster.status(node).await.is_none_or(|status| status.feature_level < FEATURE_LEVEL) {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }
}
