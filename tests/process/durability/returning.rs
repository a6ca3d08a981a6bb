//! Nodes that return with a reverted disk, an empty volume, new addresses or superseded data.

use std::fs;
use std::time::{Duration, Instant};

use berth_tests::final_check::expect_errors;
use berth_tests::load::{Caller, read_at};
use berth_tests::process::{Cluster, ClusterOptions, Health, Security, copy_dir, eventually};
use tokio::io::AsyncWriteExt;

use crate::cluster::membership::{cluster_command, wait_for_voters};
use crate::common::{binary, rounds, write};
use crate::operations::environment::berth;
use crate::security::secure_clients;

/// How long a test watches for something that must not happen. It is enough for an election, and well below the 3 s
/// that a restarted node waits for a silent voter.
const OBSERVATION: Duration = Duration::from_millis(800);

/// Starts three nodes that all store device 0.
async fn start_cluster() -> Cluster {
    let cluster = Cluster::start(binary(), 3, ClusterOptions::default());
    cluster.wait_all_ready().await;
    Caller::new(&cluster.endpoints()).create_hubs(1).await;
    add_device(&cluster, 0).await;
    cluster.assert_equal_digests().await;
    cluster
}

async fn add_device(cluster: &Cluster, device: u32) {
    write(cluster, &Caller::new(&cluster.endpoints()), &[(device, 0)]).await;
}

async fn assert_has_device(cluster: &Cluster, node: usize, device: u32) {
    let (caller, devices) = (Caller::new(&cluster.endpoints()), [device]);
    let response = eventually(|| caller.look_up(node, &devices, read_at::linearizable())).await;
    assert!(response.expect("a lookup").1[0].is_some(), "an acknowledged write was lost: device {device}");
}

async fn wait_for_log(cluster: &Cluster, node: usize, text: &str) {
    let found = eventually(|| async { cluster.log(node).contains(text).then_some(()) }).await;
    assert!(found.is_some(), "node {node} did not log {text:?}");
}

/// Starts a node and waits until Raft runs.
async fn restart(cluster: &mut Cluster, node: usize) {
    cluster.spawn(node);
    let cluster = &*cluster;
    eventually(|| async { cluster.status(node).await.filter(|status| status.node_id != 0) }).await.unwrap();
}

async fn wait_for_registered_addresses(cluster: &Cluster) {
    let expected: Vec<_> =
        cluster.nodes().iter().map(|node| (node.peer.to_string(), node.client.to_string())).collect();
    let registered = eventually(|| async {
        let voters = cluster.status(0).await?.nodes.into_iter().filter(|node| node.voter);
        let actual: Vec<_> = voters.map(|node| (node.peer_address, node.client_address)).collect();
        (actual == expected).then_some(())
    });
    assert!(registered.await.is_some(), "{:?}", cluster.status(0).await);
}

fn wipe(cluster: &mut Cluster, node: usize) {
    cluster.kill(node);
    fs::remove_dir_all(&cluster.nodes()[node].data_dir).unwrap();
    cluster.clear_log(node);
}

fn assert_exits_superseded(cluster: &mut Cluster, node: usize) {
    assert!(cluster.wait_for_exit(node).is_some_and(|status| !status.success()));
    let log = cluster.log(node);
    assert!(log.contains("this node is superseded") && log.contains("--join"), "{log}");
    cluster.clear_log(node);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reverted_disk_loses_no_acknowledged_write() {
    let mut cluster = start_cluster().await;
    let snapshot = tempfile::tempdir().unwrap();
    for device in 1..=rounds() {
        let leader = cluster.leader().await;
        let (reverted, lagging) = ((leader + 1) % 3, (leader + 2) % 3);
        cluster.kill(reverted);
        copy_dir(&cluster.nodes()[reverted].data_dir, snapshot.path());
        cluster.spawn(reverted);
        cluster.wait_all_ready().await;
        cluster.kill(lagging);
        add_device(&cluster, device).await;
        cluster.kill(leader);
        cluster.kill(reverted);
        copy_dir(snapshot.path(), &cluster.nodes()[reverted].data_dir);

        // The pause simulates a slow restart of the only node that has the write.
        restart(&mut cluster, leader).await;
        cluster.pause(leader);
        restart(&mut cluster, lagging).await;
        restart(&mut cluster, reverted).await;
        tokio::time::sleep(OBSERVATION).await;
        cluster.resume(leader);
        // After another write, the leader has applied its whole log.
        add_device(&cluster, 0).await;
        assert_has_device(&cluster, cluster.leader().await, device).await;
        cluster.wait_all_ready().await;
    }
    cluster.assert_equal_digests().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_reports_and_repairs_shorter_log() {
    let mut cluster = start_cluster().await;
    let snapshot = tempfile::tempdir().unwrap();
    // Only the leader that received the acknowledgement can report the loss, so retry after an election.
    for device in 1..10 {
        let leader = cluster.leader().await;
        let (term, follower) = (cluster.status(leader).await.unwrap().term, (leader + 1) % 3);
        cluster.clear_log(leader);
        cluster.kill(follower);
        copy_dir(&cluster.nodes()[follower].data_dir, snapshot.path());
        cluster.spawn(follower);
        add_device(&cluster, device).await;
        cluster.assert_equal_digests().await;
        // A follower can apply an entry before the leader has its acknowledgement.
        let acknowledged = eventually(|| async {
            let status = cluster.status(leader).await?;
            let lag = status.nodes.iter().find(|node| node.id == follower as u64 + 1)?.lag;
            (status.term != term || lag == Some(0)).then_some(())
        });
        acknowledged.await.expect("the follower's acknowledgement");
        assert!(!cluster.log(leader).contains("became shorter"), "a normal restart was reported");
        cluster.kill(follower);
        copy_dir(snapshot.path(), &cluster.nodes()[follower].data_dir);
        cluster.spawn(follower);
        assert_has_device(&cluster, follower, device).await;
        if cluster.status(leader).await.unwrap().term == term {
            return wait_for_log(&cluster, leader, &format!("log of node {} became shorter", follower + 1))
                .await;
        }
    }
    panic!("the leader changed in every attempt");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_returns_at_new_addresses() {
    let mut cluster = start_cluster().await;
    for node in 0..3 {
        cluster.kill(node);
        cluster.relocate(node, "");
    }
    // A majority is enough, once it has stopped waiting for the third voter.
    for node in 0..2 {
        cluster.update_bootstrap_list(node);
        cluster.spawn(node);
    }
    add_device(&cluster, 1).await;
    // The leader finds the last node, which knows no current address.
    cluster.spawn(2);
    wait_for_registered_addresses(&cluster).await;
    assert_has_device(&cluster, 2, 0).await;
    cluster.assert_equal_digests().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moved_node_is_ready_only_when_reachable() {
    let mut cluster = start_cluster().await;
    let moved = (cluster.leader().await + 1) % 3;
    cluster.stop(moved);
    let outdated = format!("peer_advertise = \"{}\"", cluster.nodes()[moved].peer);
    cluster.relocate(moved, &outdated);
    restart(&mut cluster, moved).await;
    let started = Instant::now();
    while started.elapsed() < OBSERVATION {
        assert!(!cluster.is_healthy(moved, Health::Read).await, "an unreachable node is ready");
        tokio::time::sleep(OBSERVATION / 10).await;
    }

    cluster.kill(moved);
    cluster.relocate(moved, "");
    cluster.spawn(moved);
    wait_for_registered_addresses(&cluster).await;
    cluster.wait_all_ready().await;
    add_device(&cluster, 1).await;
    assert_has_device(&cluster, moved, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_founder_rejoins_with_unchanged_flags() {
    let mut cluster = start_cluster().await;
    for node in 0..2 {
        wipe(&mut cluster, node);
        if node == 0 {
            // The first founder cannot see the cluster at first, and must not form another.
            (1..3).for_each(|other| cluster.pause(other));
            cluster.spawn(node);
            let waiting = format!("bootstrap waits for n2 at {}", cluster.nodes()[1].peer);
            wait_for_log(&cluster, node, &waiting).await;
            (1..3).for_each(|other| cluster.resume(other));
        } else {
            cluster.spawn(node);
        }
        let old_id = (node + 1).to_string();
        wait_for_log(&cluster, node, &format!("berth cluster remove {old_id}")).await;
        assert!(!cluster.is_healthy(node, Health::Read).await);
        cluster_command(&cluster, &["remove", &old_id]).await;
        assert_has_device(&cluster, node, 0).await;
        assert!(cluster.status(node).await.unwrap().node_id > 3, "the old ID must not vote again");
        wait_for_voters(&cluster, &["n1", "n2", "n3"]).await;
    }
    cluster.kill(2);
    add_device(&cluster, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn superseded_majority_exits_and_stays_refused() {
    let _expected = expect_errors(&["this node is superseded"]);
    for is_moved in [false, true] {
        let mut cluster = start_cluster().await;
        (0..3).for_each(|node| cluster.kill(node));
        let dir = cluster.nodes()[0].data_dir.to_str().unwrap();
        let recovered = berth(&["recover", "--data-dir", dir, "--lost", "n2,n3"]);
        assert_eq!(recovered.code, Some(0), "{}", recovered.err);
        if is_moved {
            // The old nodes cannot find the recovered node.
            cluster.relocate(0, "");
        }
        cluster.spawn(0);
        add_device(&cluster, 1).await;
        (1..3).for_each(|node| cluster.spawn(node));
        (1..3).for_each(|node| assert_exits_superseded(&mut cluster, node));
        assert!(cluster.is_running(0));

        cluster.kill(0);
        cluster.spawn(1);
        assert_exits_superseded(&mut cluster, 1);

        // An empty node can reuse the name and the address.
        cluster.spawn(0);
        wipe(&mut cluster, 1);
        cluster.update_bootstrap_list(1);
        cluster.spawn(1);
        assert_has_device(&cluster, 1, 1).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovered_node_probes_a_former_address_without_warnings() {
    let mut cluster = secure_clients::start(3, Security::Tls).await;
    (0..3).for_each(|node| cluster.kill(node));
    let (dir, tls) = (cluster.nodes()[0].data_dir.to_str().unwrap(), cluster.certs().node());
    let recovered = berth(&["recover", "--data-dir", dir, "--lost", "n2,n3", "--tls", tls.to_str().unwrap()]);
    assert_eq!(recovered.code, Some(0), "{}", recovered.err);
    let stranger = tokio::net::TcpListener::bind(cluster.nodes()[1].peer).await.unwrap();
    cluster.clear_log(0);
    cluster.spawn(0);
    for _ in 0..3 {
        let (mut stream, _) = stranger.accept().await.unwrap();
        stream.write_all(b"SSH-2.0-another-service\r\n").await.unwrap();
    }
    assert!(!cluster.log(0).contains("cannot authenticate"), "{}", cluster.log(0));
}

#[test]
fn stored_identity_keeps_restore_epochs() {
    let fixture = concat!(env!("CARGO_MANIFEST_DIR"), "/formats/identity");
    let identity = berth_consensus::raft::identity::read_identity(fixture.as_ref()).unwrap().unwrap();
    assert!(identity.restore_epoch > 0 && identity.superseded_by > Some(identity.restore_epoch));
    assert_eq!(identity.former_peers.len(), 3);
}
