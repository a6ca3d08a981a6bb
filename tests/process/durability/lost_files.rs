//! A node whose files are deleted while it runs.

use std::fs;
use std::path::Path;

use berth_tests::final_check::expect_errors;
use berth_tests::process::{Cluster, ClusterOptions, copy_dir, eventually, pages_dirs};

use crate::common::binary;

const ERRORS: &[&str] = &["FILES_LOST", "was deleted or replaced", "has lost files", "DISK_FULL"];

const HUB: &str = "a.azure-devices.net";

async fn start(nodes: usize, options: ClusterOptions) -> Cluster {
    let cluster = Cluster::start(binary(), nodes, options);
    cluster.wait_all_ready().await;
    let cli = cluster.cli(0);
    cli.ok("stamp create s");
    cli.ok(&format!("hub create {HUB} --stamp s"));
    cli.ok(&format!("device assign kept --hub {HUB}"));
    cluster
}

/// Waits until node `observer` has the condition.
async fn await_condition(cluster: &Cluster, observer: usize) {
    let is_shown = eventually(|| async {
        let status = cluster.status(observer).await?;
        status.conditions.iter().any(|condition| condition.kind == "FILES_LOST").then_some(())
    });
    assert!(is_shown.await.is_some(), "the status has no FILES_LOST\n{}", cluster.logs());
}

async fn assert_single_node_keeps_its_last_copy(lose: impl FnOnce(&Path)) {
    // With the production interval, no checkpoint has the writes, so a backup needs a new one.
    let mut cluster = start(1, ClusterOptions::production()).await;
    lose(&cluster.nodes()[0].data_dir);
    await_condition(&cluster, 0).await;
    let cli = cluster.cli(0);
    let folder = tempfile::tempdir().unwrap();
    for line in [
        format!("device assign new --hub {HUB}"),
        "device remove kept".to_owned(),
        format!("backup --out {}/backup", folder.path().display()),
    ] {
        let output = cli.run(&format!("{line} --timeout 2s"));
        assert!(
            output.code != Some(0) && output.err.contains("has lost its data files"),
            "{line}: {output:?}"
        );
    }
    assert!(cli.ok("export").contains("kept"));
    assert!(cli.ok("export --topology").contains(HUB));
    assert!(cluster.is_running(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_its_directory_refuses_writes_and_exports() {
    let _expected = expect_errors(ERRORS);
    assert_single_node_keeps_its_last_copy(|data| fs::remove_dir_all(data).unwrap()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_its_log_refuses_writes_and_backs_up() {
    let _expected = expect_errors(ERRORS);
    let cluster = start(1, ClusterOptions::production()).await;
    fs::remove_dir_all(cluster.nodes()[0].data_dir.join("log")).unwrap();
    await_condition(&cluster, 0).await;
    let cli = cluster.cli(0);
    assert!(cli.run("device remove kept --timeout 2s").err.contains("has lost its data files"));
    let file = cluster.path("backup");
    cli.ok(&format!("backup --out {}", file.display()));
    let summary = cli.ok(&format!("backup verify {}", file.display()));
    assert!(summary.contains("revision 3, 1 device"), "{summary}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_its_log_writes_its_last_checkpoint() {
    let _expected = expect_errors(ERRORS);
    let mut cluster = start(1, ClusterOptions::production()).await;
    let data = cluster.nodes()[0].data_dir.clone();
    fs::remove_dir_all(data.join("log")).unwrap();
    await_condition(&cluster, 0).await;
    assert!(cluster.stop(0).success());
    let plan = cluster.cli(0).run(&format!("recover --data-dir {}", data.display()));
    assert!(plan.out.contains("n1: 1 device"), "{plan:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_its_pages_refuses_writes_and_exports() {
    let _expected = expect_errors(ERRORS);
    assert_single_node_keeps_its_last_copy(|data| {
        fs::remove_dir_all(data.join(&pages_dirs(data).0[0])).unwrap()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_whose_directory_is_replaced_by_a_copy_refuses_writes_and_exports() {
    let _expected = expect_errors(ERRORS);
    assert_single_node_keeps_its_last_copy(|data| {
        let copy = data.with_extension("copy");
        copy_dir(data, &copy);
        fs::rename(data, data.with_extension("old")).unwrap();
        fs::rename(&copy, data).unwrap();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_its_directory_backs_up_a_checkpoint_that_has_every_write() {
    let _expected = expect_errors(ERRORS);
    let cluster = start(1, ClusterOptions::default()).await;
    let is_checkpointed = eventually(|| async {
        let status = cluster.status(0).await?;
        (status.checkpoint_index == status.applied_index).then_some(())
    });
    assert!(is_checkpointed.await.is_some(), "{}", cluster.logs());
    fs::remove_dir_all(&cluster.nodes()[0].data_dir).unwrap();
    await_condition(&cluster, 0).await;

    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("backup");
    let cli = cluster.cli(0);
    cli.ok(&format!("backup --out {}", file.display()));
    let summary = cli.ok(&format!("backup verify {}", file.display()));
    assert!(summary.contains("revision 3, 1 device"), "{summary}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_without_its_files_hands_over() {
    let _expected = expect_errors(ERRORS);
    let cluster = start(3, ClusterOptions::production()).await;
    let leader = cluster.leader().await;
    let other = (leader + 1) % 3;
    fs::remove_dir_all(&cluster.nodes()[leader].data_dir).unwrap();
    await_condition(&cluster, other).await;
    let has_handed_over = eventually(|| async { (cluster.leader().await != leader).then_some(()) });
    assert!(has_handed_over.await.is_some(), "{}", cluster.logs());
    cluster.cli(other).ok(&format!("device assign new --hub {HUB}"));
}
