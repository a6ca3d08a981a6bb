//! The status command, the log and the metrics must agree about each problem.

mod prometheus;

use std::fs;

use berth_tests::final_check::expect_errors;
use berth_tests::process::{Cluster, ClusterOptions, eventually};
use serde_json::Value;

use crate::common::binary;
use crate::operations::environment::mount::Tmpfs;
use crate::operations::environment::{CommandOutput, berth};

/// Runs a command with the endpoints of all nodes, including stopped ones.
pub fn try_run(cluster: &Cluster, command: &str) -> CommandOutput {
    let endpoints: Vec<_> = cluster.endpoints().iter().map(ToString::to_string).collect();
    berth(&Vec::from_iter(format!("{command} --endpoints {}", endpoints.join(",")).split(' ')))
}

pub fn run(cluster: &Cluster, command: &str) -> String {
    let output = try_run(cluster, &format!("{command} --timeout 2m"));
    assert_eq!(output.code, Some(0), "{command}: {}", output.err);
    output.out
}

fn status(cluster: &Cluster) -> Value {
    serde_json::from_str(&run(cluster, "status --json")).unwrap()
}

pub async fn wait_for(what: &str, is_done: impl Fn() -> bool) {
    assert!(eventually(|| async { is_done().then_some(()) }).await.is_some(), "timed out: {what}");
}

async fn wait_for_metric(cluster: &Cluster, node: usize, name: &str, value: u64) {
    wait_for(name, || cluster.metric(node, name) == Some(value)).await;
}

pub async fn wait_for_condition(cluster: &Cluster, node: usize, kind: &str) {
    wait_for_metric(cluster, node, &format!("berth_condition{{kind=\"{kind}\"}}"), 1).await;
    assert!(cluster.log(node).contains(kind), "{kind} is not in the log");
    wait_for(kind, || status(cluster)["conditions"].to_string().contains(kind)).await;
}

/// Fills a hub with two devices, and starts a migration that waits after moving one of them.
pub fn create_fleet(cluster: &Cluster) {
    for command in [
        "stamp create s --hard 100",
        "hub create a.example.net --stamp s --hard 2",
        "hub create b.example.net --stamp s",
        "device assign d1 --hub a.example.net",
        "device assign d2 --hub a.example.net",
        "migrate create --from a.example.net --to b.example.net --cut-over --wave 1",
        "migrate stage 1",
        "migrate start 1",
    ] {
        run(cluster, command);
    }
}

#[tokio::test]
async fn lost_leader_and_lost_quorum_are_reported() {
    let mut cluster = Cluster::start(binary(), 3, ClusterOptions::default());
    cluster.wait_all_ready().await;
    for node in 0..3 {
        wait_for_metric(&cluster, node, "berth_raft_has_quorum", 1).await;
    }
    let first = cluster.leader().await;
    cluster.kill(first);
    for node in (0..3).filter(|node| *node != first) {
        wait_for_condition(&cluster, node, "NODE_UNREACHABLE").await;
        wait_for_metric(&cluster, node, &format!("berth_peer_reachable{{peer=\"n{}\"}}", first + 1), 0).await;
        wait_for("a change", || cluster.metric(node, "berth_raft_leader_changes_total") > Some(0)).await;
        assert!(cluster.log(node).contains("the leader changed"));
    }
    let text = run(&cluster, "status");
    assert!(text.contains("UNREACHABLE") && text.contains("The leader changed"), "{text}");

    let survivor = cluster.leader().await;
    cluster.kill(3 - first - survivor);
    wait_for_condition(&cluster, survivor, "NO_QUORUM").await;
    wait_for_metric(&cluster, survivor, "berth_serving{of=\"writes\"}", 0).await;
    assert!(run(&cluster, "status").contains("reads unavailable, writes unavailable"));
    for command in ["capacity --timeout 1s", "stamp create s --timeout 1s"] {
        wait_for(command, || try_run(&cluster, command).err.contains("no quorum")).await;
    }

    cluster.spawn(first);
    wait_for_metric(&cluster, survivor, "berth_serving{of=\"writes\"}", 1).await;
    assert!(cluster.log(survivor).contains("the condition has ended"));
}

#[tokio::test]
async fn waiting_bootstrap_names_the_missing_node() {
    let mut cluster = Cluster::start(binary(), 3, ClusterOptions::default());
    for node in 0..3 {
        cluster.kill(node);
        // The node may not have created its directory yet.
        let _ = fs::remove_dir_all(&cluster.nodes()[node].data_dir);
    }
    cluster.spawn(0);
    cluster.spawn(1);
    let missing = format!("n3 at {}", cluster.nodes()[2].peer);
    for node in 0..2 {
        wait_for_metric(&cluster, node, "berth_condition{kind=\"BOOTSTRAP_WAITING\"}", 1).await;
        wait_for("the log", || cluster.log(node).contains(&missing)).await;
    }
    wait_for("the status", || try_run(&cluster, "status --timeout 300ms").err.contains(&missing)).await;
    cluster.spawn(2);
    cluster.wait_all_ready().await;
    assert_eq!(cluster.metric(0, "berth_condition{kind=\"BOOTSTRAP_WAITING\"}"), None);
}

#[tokio::test]
async fn fill_and_migration_progress_are_reported() {
    let cluster = Cluster::start(binary(), 1, ClusterOptions::default());
    cluster.wait_all_ready().await;
    create_fleet(&cluster);
    let staged = r#"berth_migration_members{migration="1",phase="MOVING",member="staged"}"#;
    wait_for_metric(&cluster, 0, staged, 1).await;
    wait_for_metric(&cluster, 0, r#"berth_place_reserved{kind="hub",place="a.example.net"}"#, 1).await;
    wait_for_condition(&cluster, 0, "PLACE_FULL").await;
    assert!(cluster.log(0).contains("migration progress"));
    let status = status(&cluster);
    assert_eq!(status["fullest"][0]["used_percent"], 100);
    assert_eq!(status["migrations"][0]["members"]["staged"], 1);

    run(&cluster, "migrate rollback 1");
    wait_for("the end", || cluster.log(0).contains("ROLLED_BACK") && cluster.metric(0, staged).is_none())
        .await;
}

#[tokio::test]
async fn node_restarts_on_a_full_disk_and_reports_it() {
    let _expected = expect_errors(&["DISK_FULL", "the disk is nearly full"]);
    let Some(tmpfs) = Tmpfs::mount(100) else { return };
    let options =
        ClusterOptions { data_dirs: vec![tmpfs.data_dir()], checkpoint_seconds: 600, ..Default::default() };
    let mut cluster = Cluster::start(binary(), 1, options);
    cluster.wait_all_ready().await;
    create_fleet(&cluster);
    cluster.kill(0);
    tmpfs.fill(0);
    cluster.spawn(0);
    cluster.wait_all_ready().await;
    wait_for_condition(&cluster, 0, "DISK_LOW").await;

    tmpfs.fill(2 << 20);
    wait_for_condition(&cluster, 0, "DISK_FULL").await;
    assert!(run(&cluster, "status").contains("reads available, writes unavailable"));
    assert!(run(&cluster, "lookup d1").contains("example.net"));
}
