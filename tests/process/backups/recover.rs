//! `berth recover` after the loss of a majority.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use berth_tests::final_check::expect_errors;
use berth_tests::load::{Caller, WriteAttempt, read_at};
use berth_tests::process::{Cluster, Health, eventually};
use serde_json::json;

use crate::backups::restore::{at, complete_despite_kills, data_dir, refuse, regrow, start, succeed};
use crate::common::{rounds, write};

/// Moves new devices to hub 1, one at a time, and counts the acknowledged writes.
async fn write_forever(caller: Caller, mut node: usize, acknowledged: Arc<AtomicU32>) {
    loop {
        let (request_id, device) = (uuid::Uuid::now_v7().to_string(), acknowledged.load(Ordering::SeqCst));
        match caller.write(node, &request_id, &[(device, 1)]).await {
            WriteAttempt::Done(_) => acknowledged.store(device + 1, Ordering::SeqCst),
            _ => node = (node + 1) % 3,
        }
    }
}

fn recover_command(cluster: &Cluster, survivor: usize) -> String {
    let [a, b] = [1, 2].map(|offset| &cluster.nodes()[(survivor + offset) % 3].name);
    format!("recover --data-dir {} --lost {a},{b}", data_dir(cluster, survivor))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_survivor_keeps_every_stored_write() {
    for round in 0..rounds().max(3) as usize {
        let (mut cluster, caller) = start(3).await;
        let leader = cluster.leader().await;
        let survivor = (leader + round) % 3;
        if round % 2 == 1 {
            // A backup forces a checkpoint, so these rounds replay only the end of the log.
            succeed(&format!("backup --out /dev/null {}", at(&cluster, survivor)));
        }
        // With one node down, every acknowledged write is on the survivor's disk.
        cluster.kill((0..3).find(|index| ![leader, survivor].contains(index)).unwrap());
        let acknowledged = Arc::new(AtomicU32::new(0));
        let writer =
            tokio::spawn(write_forever(Caller::new(&cluster.endpoints()), leader, Arc::clone(&acknowledged)));
        eventually(|| async { (acknowledged.load(Ordering::SeqCst) > 40).then_some(()) }).await.unwrap();
        (0..3).for_each(|offset| cluster.kill((leader + offset) % 3));
        writer.abort();
        assert!(writer.await.unwrap_err().is_cancelled());
        let old_request = uuid::Uuid::now_v7().to_string();

        succeed(&recover_command(&cluster, survivor));
        cluster.spawn(survivor);
        cluster.wait_ready(survivor, Health::Read).await;
        let devices: Vec<u32> = (0..acknowledged.load(Ordering::SeqCst)).collect();
        let (_, found) =
            eventually(|| caller.look_up(survivor, &devices, read_at::linearizable())).await.unwrap();
        let lost = found.iter().position(|mapping| mapping.as_ref().is_none_or(|mapping| mapping.hub != 1));
        assert_eq!(lost, None, "round {round}, {} writes", devices.len());
        write(&cluster, &caller, &[(0, 0)]).await;
        let retry = caller.write(survivor, &old_request, &[(0, 1)]).await;
        assert!(!matches!(retry, WriteAttempt::Done(_)), "an old request ID was accepted");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unsafe_recovery_is_refused_and_killed_recovery_can_be_repeated() {
    let _expected = expect_errors(&["was interrupted"]);
    let (mut cluster, caller) = start(3).await;
    cluster.assert_equal_digests().await;
    let (dir, recover) = (data_dir(&cluster, 0), recover_command(&cluster, 0));
    refuse(&format!("recover --data-dir {dir}-typo"), "no node's data");
    assert!(!Path::new(&format!("{dir}-typo")).exists());
    refuse(&recover, "stop the node");
    cluster.kill(2);
    refuse(&recover_command(&cluster, 2), "still has a majority");

    // A learner does not count toward the majority, but it can have the newest log.
    let learner = cluster.join();
    cluster.wait_ready(learner, Health::Read).await;
    cluster.spawn(2);
    cluster.assert_equal_digests().await;
    cluster.kill(2);
    write(&cluster, &Caller::new(&cluster.endpoints()), &[(10, 0)]).await;
    eventually(|| caller.look_up(0, &[10], read_at::linearizable())).await.unwrap();
    assert_eq!(cluster.recount(learner).await.devices, 11);
    (0..2).for_each(|index| cluster.kill(index));
    refuse(&recover_command(&cluster, 2), "n4 has a newer log");
    cluster.remove_last_node();

    assert_eq!(succeed(&format!("recover --data-dir {dir}"))["silent_voters"], json!(["n2", "n3"]));
    for lost in ["n2", "n1,n2,n3", "n2,n9"] {
        refuse(&format!("recover --data-dir {dir} --lost {lost}"), "pass --lost n2,n3");
    }
    // The node is unchanged, and can be backed up after a restart without a quorum.
    cluster.spawn(0);
    let backup = succeed(&format!("backup --out {dir}.berth --consistency local {}", at(&cluster, 0)));
    assert!(backup["devices"].as_u64() >= Some(10));
    cluster.kill(0);

    complete_despite_kills(&mut cluster, 0, &recover);
    assert!(Path::new(&dir).join("before-recover/IDENTITY").exists());
    cluster.spawn(0);
    cluster.leader().await;
    regrow(&mut cluster, 0).await;
    assert_eq!(cluster.recount(1).await.devices, 11);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_a_log_recovers_its_checkpoint() {
    let (mut cluster, _) = start(1).await;
    let dir = data_dir(&cluster, 0);
    succeed(&format!("backup --out /dev/null {}", at(&cluster, 0)));
    cluster.kill(0);
    std::fs::remove_dir_all(format!("{dir}/log")).unwrap();
    assert!(succeed(&format!("recover --data-dir {dir} --lost none"))["log_damage"].is_string());
    cluster.spawn(0);
    cluster.wait_all_ready().await;
    assert_eq!(cluster.recount(0).await.devices, 10);
}
