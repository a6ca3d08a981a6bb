//! A rolling upgrade from an earlier release, under load. `.ci/upgrade` runs this test.

use std::time::Duration;

use berth_core::FEATURE_LEVEL;
use berth_tests::load::Load;
use berth_tests::process::{Cli, Cluster, ClusterOptions, eventually};

use crate::apps::routing::{URL, apply_command, routing_field};
use crate::common::{binary, seed};
use crate::durability::crash::finish_and_verify;
use crate::moves::groups::GroupMove;

/// The level rises after ten minutes. A leader change restarts that period.
const LEVEL_TIMEOUT: Duration = Duration::from_secs(1_800);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an old binary and ten minutes"]
async fn rolling_upgrade_under_load_loses_nothing() {
    let seed = seed();
    let old_binary = std::env::var("BERTH_OLD_BINARY").expect("BERTH_OLD_BINARY names an earlier release");
    let mut cluster = Cluster::start(&old_binary, 3, ClusterOptions::default());
    cluster.wait_all_ready().await;
    let old_cli = cluster.cli(0);
    let old_level = cluster.status(0).await.unwrap().feature_level;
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
            if old_level < 4 {
                assert_routing_is_refused(&cluster);
            }
            if old_level < 5 {
                assert_lost_source_is_refused(&cluster);
            }
            // Through a new node, an old leader refuses the unknown call.
            if old_level < 6 {
                cluster.cli(0).fail("migrate nudge 1 --disconnect 60s");
                cluster.cli(0).fail("migrate rollback 1 --follow");
            }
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

    assert!(old_level >= 5 || cluster.cli(0).fail("history m1").contains("feature level 5"));
    assert!(old_level >= 6 || cluster.cli(0).fail("migrate nudge 1 --off").contains("feature level 6"));
    let earlier = ["m1", "m2"].map(|id| if old_level < 5 { 0 } else { change_count(&cluster.cli(0), id) });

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
    let old_binary = std::env::var("BERTH_OLD_BINARY").expect("BERTH_OLD_BINARY names an earlier release");
    let mut test = GroupMove::start(old_binary).await;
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

/// An old leader would ignore the option, so it must not reach one either.
fn assert_lost_source_is_refused(cluster: &Cluster) {
    for cli in (0..3).map(|node| cluster.cli(node)) {
        let error = cli.fail("evacuate b.example --to a.example --source-lost --reason test");
        assert!(error.contains("feature level 5"), "{error}");
    }
}

fn assert_routing_is_refused(cluster: &Cluster) {
    for cli in (0..3).map(|node| cluster.cli(node)) {
        let error = cli.fail(&apply_command(cluster, &format!("units = 9\n{}", routing_field(URL))));
        assert!(error.contains("routing endpoints need feature level 4"), "{error}");
        assert!(cli.json("hub get a.example")["units"].is_null(), "a refused file was partly applied");
        // An export writes this for a hub without endpoints.
        cli.ok(&apply_command(cluster, "routing = {}"));
    }
}

async fn wait_for_level(cluster: &Cluster) {
    for node in 0..3 {
        while cluster.status(node).await.is_none_or(|status| status.feature_level < FEATURE_LEVEL) {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }
}
