//! Full disks. With little free space, a node refuses writes and still serves lookups. With none, it exits
//! with an error. In both cases it loses no acknowledged write and recovers once space is freed.

use std::fs;

use berth_proto::error::ApiError;
use berth_proto::v1;
use berth_proto::v1::cluster_service_client::ClusterServiceClient;
use berth_proto::v1::device_service_client::DeviceServiceClient;
use berth_tests::final_check::expect_errors;
use berth_tests::history::assert_linearizable;
use berth_tests::load::{Caller, HUBS, Load, WriteAttempt, read_at};
use berth_tests::process::{Cluster, ClusterOptions, Health, eventually};
use rand::RngExt;

use super::mount::Tmpfs;
use super::{REFUSED, UNAVAILABLE, assert_fails, berth};
use crate::common::{binary, write};

const ERRORS: &[&str] = &["DISK_FULL", "the disk is nearly full", "No space left"];

/// File system size. Writes require 5% of it to be free.
const SIZE_MIB: u32 = 192;
/// Large enough that releasing the ballast allows writes again.
const BALLAST_MIB: u64 = 24;
/// Free space after filling: too little for new writes, but enough for those in flight.
const LEFT_BYTES: u64 = 6 << 20;
const DEVICES: u32 = 300;
const WRITES_WHILE_DOWN: u64 = 200;

/// Assigns a device through the first node. Returns the revision.
async fn assign(cluster: &Cluster, device: &str, hub: u32) -> Result<u64, ApiError> {
    let assignment = v1::DeviceAssignment {
        device_id: device.to_owned(),
        hub: format!("hub-{hub}.example.net"),
        ..v1::DeviceAssignment::default()
    };
    let request = v1::AssignRequest { assignment: Some(assignment), ..v1::AssignRequest::default() };
    let response = DeviceServiceClient::new(cluster.channel(0)).assign(request).await;
    response
        .map(|response| response.into_inner().header.map_or(0, |header| header.revision))
        .map_err(ApiError::from)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nearly_full_disk_refuses_writes_but_serves_lookups() {
    let _expected = expect_errors(ERRORS);
    let Some(tmpfs) = Tmpfs::mount(SIZE_MIB) else { return };
    let options = ClusterOptions {
        ballast_mib: BALLAST_MIB,
        data_dirs: vec![tmpfs.data_dir()],
        ..ClusterOptions::default()
    };
    let mut cluster = Cluster::start(binary(), 1, options);
    cluster.wait_all_ready().await;
    let ballast = tmpfs.data_dir().join("BALLAST");
    let has_ballast =
        || async { fs::metadata(&ballast).is_ok_and(|file| file.len() == BALLAST_MIB << 20).then_some(()) };
    assert!(eventually(has_ballast).await.is_some(), "the ballast was not created\n{}", cluster.logs());
    let caller = Caller::new(&cluster.endpoints());
    caller.create_hubs(HUBS).await;
    let devices: Vec<u32> = (0..DEVICES).collect();
    let items: Vec<(u32, u32)> = devices.iter().map(|device| (*device, device % HUBS)).collect();
    write(&cluster, &caller, &items).await;
    let assert_all_devices = |case: &'static str| {
        let (caller, devices) = (&caller, &devices);
        async move {
            let found = eventually(|| caller.look_up(0, devices, read_at::linearizable()));
            let (_, seen) = found.await.expect(case);
            for (device, seen) in devices.iter().zip(seen) {
                assert_eq!(seen.map(|seen| seen.hub), Some(device % HUBS), "{case}: device {device}");
            }
        }
    };

    // The first time the disk fills up, the node releases its ballast and continues.
    tmpfs.fill(LEFT_BYTES);
    let released = eventually(|| async { (!ballast.exists()).then_some(()) });
    assert!(released.await.is_some(), "the ballast was not released\n{}", cluster.logs());
    let accepted = eventually(|| async { assign(&cluster, "after-ballast", 1).await.ok() });
    assert!(accepted.await.is_some(), "writes fail after the ballast was released\n{}", cluster.logs());

    tmpfs.fill(LEFT_BYTES);
    let full = eventually(|| async {
        match assign(&cluster, "while-filling", 2).await {
            Err(error @ ApiError::DiskFull { .. }) => Some(error),
            Ok(_) => None,
            Err(other) => panic!("expected DiskFull, got {other}"),
        }
    });
    let full = full.await.unwrap_or_else(|| panic!("writes are never refused\n{}", cluster.logs()));
    let ApiError::DiskFull { free_bytes, needed_bytes } = full else { panic!("{full}") };
    assert!(free_bytes < needed_bytes && needed_bytes >= u64::from(SIZE_MIB) << 20 >> 5, "{full}");
    assert_all_devices("lookups with a full disk").await;
    let endpoint = cluster.nodes()[0].client.to_string();
    let args = [
        "device",
        "assign",
        "from-a-shell",
        "--hub",
        "hub-1.example.net",
        "--endpoints",
        &endpoint,
        "--timeout",
        "10s",
    ];
    let output = tokio::task::block_in_place(|| berth(&args));
    assert_fails("berth device assign", REFUSED, output.code, &output.err, &["bytes free", "make room"]);
    // A checkpoint needs over 4 MiB, so none can include the removal.
    tmpfs.fill(2 << 20);
    let removal = v1::RemoveRequest { device_id: "after-ballast".to_owned(), ..v1::RemoveRequest::default() };
    let removed = DeviceServiceClient::new(cluster.channel(0)).remove(removal).await;
    assert!(removed.is_ok(), "removals must succeed on a full disk: {removed:?}");
    let args = ["backup", "--out", "/dev/null", "--endpoints", &endpoint];
    let output = tokio::task::block_in_place(|| berth(&args));
    assert_fails("berth backup", UNAVAILABLE, output.code, &output.err, &["more free disk space"]);

    tmpfs.empty();
    let resumed = eventually(|| async { assign(&cluster, "with-room-again", 3).await.ok() });
    assert!(resumed.await.is_some(), "writes still fail after space was freed\n{}", cluster.logs());
    assert!(eventually(has_ballast).await.is_some(), "the ballast was not recreated\n{}", cluster.logs());
    assert!(cluster.is_running(0), "the node exited");
    assert_all_devices("after freeing space").await;
    assert!(cluster.stop(0).success());
    cluster.spawn(0);
    cluster.wait_all_ready().await;
    assert_all_devices("after a restart").await;
    cluster.recount(0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_with_nearly_full_disk_transfers_leadership() {
    let _expected = expect_errors(ERRORS);
    let Some(tmpfs) = Tmpfs::mount(SIZE_MIB) else { return };
    let mut cluster = Cluster::start(
        binary(),
        3,
        ClusterOptions { data_dirs: vec![tmpfs.data_dir()], ..ClusterOptions::default() },
    );
    cluster.wait_all_ready().await;
    let caller = Caller::new(&cluster.endpoints());
    caller.create_hubs(HUBS).await;
    set_leader(&cluster, true).await;
    tmpfs.fill(LEFT_BYTES);
    let accepted = eventually(|| async {
        let leader = cluster.leader().await;
        let written = caller.write(leader, &uuid::Uuid::now_v7().to_string(), &[(7, 1)]).await;
        (leader != 0 && matches!(written, WriteAttempt::Done(_))).then_some(())
    });
    assert!(accepted.await.is_some(), "no other node took over\n{}", cluster.logs());
    assert!(cluster.is_running(0), "the full node must keep running");
    // The full node forwards writes to the leader.
    let forwarded = eventually(|| async {
        let response = caller.write(0, &uuid::Uuid::now_v7().to_string(), &[(7, 2)]).await;
        matches!(response, WriteAttempt::Done(_)).then_some(())
    });
    assert!(forwarded.await.is_some(), "the full node does not forward writes\n{}", cluster.logs());
}

/// Starts three nodes, and returns once the first has too little space and follows another.
async fn start_with_full_follower(tmpfs: &Tmpfs) -> (Cluster, Caller) {
    let options = ClusterOptions { data_dirs: vec![tmpfs.data_dir()], ..ClusterOptions::production() };
    let cluster = Cluster::start(binary(), 3, options);
    cluster.wait_all_ready().await;
    let caller = Caller::new(&cluster.endpoints());
    caller.create_hubs(HUBS).await;
    set_leader(&cluster, false).await;
    tmpfs.fill(LEFT_BYTES);
    let noticed = eventually(|| async { cluster.metric(1, "berth_condition{kind=\"DISK_FULL\"}") });
    assert!(noticed.await.is_some(), "the shortage is not reported\n{}", cluster.logs());
    (cluster, caller)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nearly_full_node_hands_over_after_each_election_that_it_wins() {
    let _expected = expect_errors(ERRORS);
    let Some(tmpfs) = Tmpfs::mount(SIZE_MIB) else { return };
    let (mut cluster, caller) = start_with_full_follower(&tmpfs).await;
    for round in 0..3 {
        // The third node misses a write, so only the full node can win the next election.
        let leader = cluster.leader().await;
        let third = if leader == 1 { 2 } else { 1 };
        cluster.kill(third);
        write(&cluster, &caller, &[(round, 0)]).await;
        cluster.kill(3 - third);
        cluster.spawn(third);
        write(&cluster, &caller, &[(round, 1)]).await;
        cluster.spawn(3 - third);
        cluster.wait_all_ready().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfer_avoids_a_nearly_full_node() {
    let _expected = expect_errors(ERRORS);
    let Some(tmpfs) = Tmpfs::mount(SIZE_MIB) else { return };
    let (cluster, _) = start_with_full_follower(&tmpfs).await;
    let transfer = |command| {
        let output = cluster.cli(1).run(command);
        assert!(!output.out.contains("node 1 is now"), "{}", output.out);
        output
    };
    // On a busy machine, an election can fail a transfer for another reason.
    let refusal = "node n1 may not lead, because its disk is nearly full";
    let refused =
        eventually(|| async { transfer("cluster transfer n1").err.contains(refusal).then_some(()) });
    assert!(refused.await.is_some(), "the transfer is not refused\n{}", cluster.logs());
    for _ in 0..4 {
        let moved = eventually(|| async { (transfer("cluster transfer").code == Some(0)).then_some(()) });
        assert!(moved.await.is_some(), "no voter takes over\n{}", cluster.logs());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disk_stops_the_node_without_data_loss() {
    let _expected = expect_errors(ERRORS);
    let Some(tmpfs) = Tmpfs::mount(SIZE_MIB) else { return };
    let seed = rand::rng().random();
    println!("seed {seed}");
    let mut cluster = Cluster::start(
        binary(),
        3,
        ClusterOptions { data_dirs: vec![tmpfs.data_dir()], ..ClusterOptions::default() },
    );
    cluster.wait_all_ready().await;
    let load = Load::start(cluster.endpoints(), seed).await;
    for leads in [false, true] {
        set_leader(&cluster, leads).await;
        tmpfs.fill(0);
        let case = if leads { "a leader's full disk" } else { "a follower's full disk" };
        let exit = cluster.wait_for_exit(0);
        let status = exit.unwrap_or_else(|| panic!("{case}: the node did not exit\n{}", cluster.logs()));
        let log = cluster.log(0);
        assert_fails(case, REFUSED, status.code(), &log, &["Raft stopped", "No space left on device"]);
        let accepted = load.accepted();
        let progress =
            eventually(|| async { (load.accepted() > accepted + WRITES_WHILE_DOWN).then_some(()) });
        assert!(progress.await.is_some(), "{case}: the majority made no progress\n{}", cluster.logs());
        tmpfs.empty();
        cluster.clear_log(0);
        cluster.spawn(0);
        cluster.wait_ready(0, Health::Read).await;
    }
    let history = load.finish().await;
    cluster.wait_all_ready().await;
    cluster.assert_equal_digests().await;
    cluster.recount(0).await;
    println!("full disks: {:?}", assert_linearizable(&history, seed));
}

/// Transfers leadership to the first node, or away from it.
async fn set_leader(cluster: &Cluster, first_leads: bool) {
    let done = eventually(|| async {
        let leader = cluster.leader().await;
        if (leader == 0) == first_leads {
            return Some(());
        }
        let to = if first_leads { 0 } else { 1 };
        let node_id = cluster.status(to).await?.node_id;
        let request = v1::TransferLeaderRequest { reason: "a test".to_owned(), node_id };
        // The next poll checks the result.
        let _ = ClusterServiceClient::new(cluster.channel(leader)).transfer_leader(request).await;
        None
    });
    assert!(done.await.is_some(), "leadership cannot be moved\n{}", cluster.logs());
}
