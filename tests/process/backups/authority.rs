//! Whatever is restored where, one cluster serves.

use berth_tests::final_check::expect_errors;
use berth_tests::process::{Cluster, Health, eventually};

use super::restore::{at, data_dir, refuse, start, succeed, wipe};

const YIELDED: &str = "its cluster already serves at";

/// Returns a stopped cluster without data, and its backup.
async fn lost_cluster() -> (Cluster, String) {
    let (mut cluster, _) = start(3).await;
    let file = format!("{}.berth", data_dir(&cluster, 0));
    succeed(&format!("backup --out {file} {}", at(&cluster, 0)));
    (0..3).for_each(|index| wipe(&mut cluster, index));
    (cluster, file)
}

fn restore_command(cluster: &Cluster, file: &str, index: usize) -> String {
    format!(
        "restore {file} --data-dir {} --node-name {}",
        data_dir(cluster, index),
        cluster.nodes()[index].name
    )
}

fn assert_yields(cluster: &mut Cluster, index: usize) {
    cluster.clear_log(index);
    cluster.spawn(index);
    assert_eq!(cluster.wait_for_exit(index).and_then(|status| status.code()), Some(1));
    assert!(cluster.log(index).contains(YIELDED), "{}", cluster.logs());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_of_three_restored_nodes_serves() {
    let _expected = expect_errors(&[YIELDED]);
    let (mut cluster, file) = lost_cluster().await;
    std::thread::scope(|scope| {
        for line in (0..3).map(|index| restore_command(&cluster, &file, index)) {
            scope.spawn(move || succeed(&line));
        }
    });
    (0..3).for_each(|index| cluster.spawn(index));
    let losers = || async {
        let losers = Vec::from_iter((0..3).filter(|index| cluster.log(*index).contains(YIELDED)));
        (losers.len() >= 2).then_some(losers)
    };
    let losers = eventually(losers).await.unwrap();
    let winner = (0..3).find(|index| !losers.contains(index)).unwrap();
    cluster.wait_ready(winner, Health::Read).await;

    // A loser must not win during the winner's restart.
    cluster.kill(winner);
    for loser in losers {
        cluster.wait_for_exit(loser);
        assert_yields(&mut cluster, loser);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_nodes_that_start_first_join_the_restored_node() {
    let (mut cluster, file) = lost_cluster().await;
    succeed(&restore_command(&cluster, &file, 0));
    for index in 1..3 {
        cluster.clear_log(index);
        cluster.spawn(index);
        let waits = || async { cluster.log(index).contains("bootstrap waits for").then_some(()) };
        eventually(waits).await.unwrap();
    }

    cluster.spawn(0);
    for index in 0..3 {
        cluster.wait_ready(index, Health::Read).await;
    }
    assert_eq!(cluster.recount(2).await.devices, 10);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn later_restore_leaves_a_serving_cluster_alone_and_can_be_recovered() {
    let _expected = expect_errors(&[YIELDED]);
    let (mut cluster, file) = lost_cluster().await;
    // The backup names none of the new addresses, so `restore` finds nobody.
    (0..3).for_each(|index| cluster.relocate(index, ""));
    (0..3).for_each(|index| cluster.update_bootstrap_list(index));
    succeed(&restore_command(&cluster, &file, 0));
    cluster.spawn(0);
    cluster.wait_ready(0, Health::Read).await;
    succeed(&format!("device assign newer {}", at(&cluster, 0)));

    succeed(&restore_command(&cluster, &file, 1));
    assert_yields(&mut cluster, 1);
    succeed(&format!("device get newer {}", at(&cluster, 0)));

    cluster.kill(0);
    succeed(&format!("recover --data-dir {} --lost none", data_dir(&cluster, 1)));
    cluster.spawn(1);
    cluster.wait_ready(1, Health::Read).await;
    assert_eq!(cluster.recount(1).await.devices, 10);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_majority_that_returns_before_the_first_start_keeps_serving() {
    let _expected = expect_errors(&[YIELDED]);
    let (mut cluster, _) = start(3).await;
    let file = format!("{}.berth", data_dir(&cluster, 0));
    succeed(&format!("backup --out {file} {}", at(&cluster, 0)));
    (1..3).for_each(|index| cluster.kill(index));
    wipe(&mut cluster, 0);
    succeed(&restore_command(&cluster, &file, 0));

    (1..3).for_each(|index| cluster.spawn(index));
    cluster.wait_ready(1, Health::Read).await;
    assert_yields(&mut cluster, 0);
    succeed(&format!("device assign newer {}", at(&cluster, 1)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_is_refused_while_one_old_member_answers() {
    let (mut cluster, _) = start(3).await;
    let file = format!("{}.berth", data_dir(&cluster, 0));
    succeed(&format!("backup --out {file} {}", at(&cluster, 0)));
    (0..2).for_each(|index| wipe(&mut cluster, index));
    refuse(&restore_command(&cluster, &file, 0), "run `berth recover` there");
}
