//! Nodes whose syncs do not return. `strace` delays the calls.

use std::process::{Child, Command};
use std::time::Duration;

use berth_consensus::raft::identity::read_identity;
use berth_consensus::raft::timing::KEPT_ENTRIES;
use berth_proto::v1::FollowRequest;
use berth_proto::v1::follow_service_client::FollowServiceClient;
use berth_tests::load::Caller;
use berth_tests::process::{Cluster, ClusterOptions, eventually};

use crate::common::{self, binary};

/// Blocks the syncs of a node until it is dropped.
struct HungDisk(Child);

impl HungDisk {
    async fn attach(cluster: &Cluster, node: usize) -> Self {
        // A new node also syncs its identity file. If that hangs, the node is unreachable instead of stalled.
        let data = cluster.path(&format!("n{}-data", node + 1));
        let stored = eventually(|| async { read_identity(&data).ok()??.has_participated.then_some(()) });
        stored.await.expect("the node stores its identity");
        let log = cluster.path(&format!("strace-{node}"));
        let tracer = Command::new("strace")
            .args(["-f", "-o", "/dev/null", "-e", "trace=fsync,fdatasync"])
            .args(["-e", "inject=fsync,fdatasync:delay_enter=300s", "-p", &cluster.pid(node).to_string()])
            .stderr(std::fs::File::create(&log).unwrap())
            .spawn();
        let disk = Self(tracer.expect("this test needs strace"));
        let said =
            eventually(|| async { std::fs::read_to_string(&log).ok().filter(|text| text.contains('\n')) });
        let said = said.await.unwrap();
        assert!(said.contains("attached"), "{said}");
        disk
    }
}

impl Drop for HungDisk {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Waits until the status of `observer` has this many stalled nodes.
async fn await_status(cluster: &Cluster, observer: usize, stalled: usize, serves_writes: bool) {
    let is_shown = eventually(|| async {
        let status = cluster.status(observer).await?;
        let found = status.conditions.iter().filter(|condition| condition.kind == "NODE_STALLED").count();
        (found == stalled && status.serving_writes == serves_writes).then_some(())
    });
    assert!(is_shown.await.is_some(), "{:?}\n{}", cluster.status(observer).await, cluster.logs());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_with_a_hung_disk_serves_lookups_until_a_majority_can_replace_it() {
    let cluster = Cluster::start(binary(), 3, ClusterOptions::production());
    cluster.wait_all_ready().await;
    cluster.cli(0).ok("stamp create s");
    cluster.cli(0).ok("hub create a.example --stamp s");
    cluster.cli(0).ok("device assign kept --hub a.example");
    let leader = cluster.leader().await;
    let healthy = (leader + 1) % 3;
    let cli = cluster.cli(healthy);

    let leader_disk = HungDisk::attach(&cluster, leader).await;
    let follower_disk = HungDisk::attach(&cluster, (leader + 2) % 3).await;
    assert_ne!(cli.run("stamp create blocked --timeout 1s").code, Some(0));
    for observer in 0..3 {
        await_status(&cluster, observer, 2, false).await;
    }
    let has_stayed =
        eventually(|| async { cluster.log(leader).contains("keeps the leadership").then_some(()) });
    assert!(has_stayed.await.is_some(), "{}", cluster.logs());
    cli.ok("lookup kept");

    drop(follower_disk);
    await_status(&cluster, healthy, 1, true).await;
    cli.ok("stamp create written");

    drop(leader_disk);
    await_status(&cluster, leader, 0, true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replaced_leader_refuses_lookups_at_once_until_its_disk_returns() {
    let cluster = Cluster::start(binary(), 3, ClusterOptions::production());
    cluster.wait_all_ready().await;
    cluster.cli(0).ok("stamp create s");
    cluster.cli(0).ok("hub create h.example --stamp s");
    let leader = cluster.leader().await;
    let healthy = (leader + 1) % 3;
    let address = format!("http://{}", cluster.endpoints()[leader]);
    let client = FollowServiceClient::connect(address).await.unwrap();
    let answers_promptly = async |code| {
        let mut client = client.clone();
        let request = FollowRequest { device_id: "absent".to_owned(), ..Default::default() };
        let answer = tokio::time::timeout(Duration::from_millis(400), client.follow(request)).await.ok()?;
        answer.err().filter(|status| status.code() == code)
    };

    let disk = HungDisk::attach(&cluster, leader).await;
    cluster.cli(healthy).run("stamp create blocked --timeout 1s");
    await_status(&cluster, healthy, 1, true).await;
    assert!(eventually(|| answers_promptly(tonic::Code::Unavailable)).await.is_some(), "{}", cluster.logs());

    drop(disk);
    assert!(eventually(|| answers_promptly(tonic::Code::NotFound)).await.is_some(), "{}", cluster.logs());
}

/// Takes a minute, nearly all of it idle.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_purges_its_log_while_a_followers_disk_hangs() {
    // Long timers keep the leader in place on a busy machine. A new leader would hide the fault.
    let extra_config = "[raft]\nelection_min_ms = 1000\nelection_max_ms = 2000\n".to_owned();
    let cluster = Cluster::start(binary(), 3, ClusterOptions { extra_config, ..ClusterOptions::default() });
    cluster.wait_all_ready().await;
    let caller = Caller::new(&cluster.endpoints());
    caller.create_hubs(1).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let caller = Caller::new(&[cluster.endpoints()[leader]; 3]);

    let disk = HungDisk::attach(&cluster, follower).await;
    // The second round shows that the leader's retries do not hold the log again.
    for _ in 0..2 {
        let missed = cluster.metric(leader, "berth_raft_applied_index").unwrap() + 1;
        for _ in 0..2 * KEPT_ENTRIES {
            common::write(&cluster, &caller, &[(0, 0)]).await;
        }
        let purged = eventually(|| async {
            cluster.metric(leader, "berth_raft_purged_index").filter(|purged| *purged > missed)
        });
        assert!(purged.await.is_some(), "the leader kept entry {missed}");
    }

    drop(disk);
    await_status(&cluster, leader, 0, true).await;
    cluster.assert_equal_digests().await;
}
