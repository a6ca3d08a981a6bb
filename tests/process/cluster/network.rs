//! Partitions and slow links between peers. Clients can always reach every node.

use std::time::{Duration, Instant};

use berth_proto::v1::cluster_service_client::ClusterServiceClient;
use berth_proto::v1::{MigrationMode, MigrationPhase, TransferLeaderRequest};
use berth_tests::azure::Azure;
use berth_tests::load::{Caller, Load, read_at};
use berth_tests::process::{Cluster, ClusterOptions, Health, Network, eventually};

use crate::cluster::membership::cluster_command;
use crate::common::{self, binary, seed};
use crate::durability::crash::finish_and_verify;
use crate::moves::{cut_overs, handover};
use crate::operations::environment::berth;

/// The slowest round trip that the default settings support.
const SLOW: Duration = Duration::from_millis(150);
const TIMER_WARNING: &str = "Raft timers are too short";

async fn start(nodes: usize, round_trip: Duration, extra_config: &str) -> (Cluster, Network) {
    let network = Network::default();
    network.delay_all(round_trip);
    let options = ClusterOptions {
        network: Some(network.clone()),
        extra_config: extra_config.to_owned(),
        ..ClusterOptions::default()
    };
    let cluster = Cluster::start(binary(), nodes, options);
    cluster.wait_all_ready().await;
    (cluster, network)
}

/// Returns all node indexes, the leader first.
async fn roles<const N: usize>(cluster: &Cluster) -> [usize; N] {
    let leader = cluster.leader().await;
    std::array::from_fn(|offset| (leader + offset) % N)
}

async fn wait_until(what: &str, condition: impl AsyncFn() -> bool) {
    let started = Instant::now();
    assert!(eventually(|| async { condition().await.then_some(()) }).await.is_some(), "timed out: {what}");
    println!("{what}: {} ms", started.elapsed().as_millis());
}

/// Waits for more writes than can be in flight, then for a linearizable lookup at each of `nodes`.
async fn assert_serves(cluster: &Cluster, load: &Load, nodes: &[usize], phase: &str) {
    let accepted = load.accepted();
    wait_until(&format!("{phase}, writes"), async || load.accepted() >= accepted + 30).await;
    let caller = Caller::new(&cluster.endpoints());
    for &node in nodes {
        let found = eventually(|| caller.look_up(node, &[0], read_at::linearizable())).await;
        assert!(found.is_some(), "{phase}: n{} serves no lookup", node + 1);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn majority_serves_during_full_and_one_way_partitions() {
    let seed = seed();
    let (cluster, network) = start(3, Duration::ZERO, "").await;
    let load = Load::start(cluster.endpoints(), seed).await;
    let caller = Caller::new(&cluster.endpoints());
    for (phase, inbound, outbound) in [
        ("leader isolated", true, true),
        ("leader cannot receive", true, false),
        ("leader cannot send", false, true),
    ] {
        let [leader, a, b] = roles(&cluster).await;
        for follower in [a, b] {
            if inbound {
                network.block(follower, leader);
            }
            if outbound {
                network.block(leader, follower);
            }
        }
        assert_serves(&cluster, &load, &[a, b], phase).await;
        let stale = caller.look_up(leader, &[0], read_at::linearizable()).await;
        assert!(stale.is_none(), "{phase}: the old leader served {stale:?}");
        network.heal();
        assert_serves(&cluster, &load, &[leader, a, b], "healed").await;
    }
    finish_and_verify(&cluster, load, "full and one-way partitions", seed).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn majority_serves_during_partial_partitions() {
    let seed = seed();
    let (cluster, network) = start(5, Duration::ZERO, "").await;
    let load = Load::start(cluster.endpoints(), seed).await;
    let [leader, bridge, a, b, outsider] = roles(&cluster).await;
    network.cut(leader, outsider);
    let caller = Caller::new(&cluster.endpoints());
    wait_until("one end of the cut link stops serving", async || {
        let look_up = |node| caller.look_up(node, &[0], read_at::linearizable());
        look_up(outsider).await.is_none() || look_up(leader).await.is_none()
    })
    .await;
    assert_serves(&cluster, &load, &[bridge, a, b], "one link cut").await;

    // The only quorum needs the vote of `bridge`, which still hears the old leader.
    for (from, to) in [(outsider, bridge), (outsider, a), (outsider, b), (leader, a), (leader, b)] {
        network.cut(from, to);
    }
    assert_serves(&cluster, &load, &[bridge, a, b], "leader reaches one follower").await;
    network.heal();
    finish_and_verify(&cluster, load, "partial partitions", seed).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_cluster_bootstraps_serves_and_fails_over() {
    let seed = seed();
    let (mut cluster, _) = start(3, SLOW, "").await;
    let load = Load::start(cluster.endpoints(), seed).await;
    assert_serves(&cluster, &load, &[0, 1, 2], "slow links").await;
    let [_, target, _] = roles(&cluster).await;
    cluster_command(&cluster, &["transfer", &cluster.nodes()[target].name]).await;
    assert_serves(&cluster, &load, &[0, 1, 2], "transferred").await;

    let [leader, a, b] = roles(&cluster).await;
    cluster.kill(leader);
    assert_serves(&cluster, &load, &[a, b], "leader killed").await;
    cluster.spawn(leader);
    finish_and_verify(&cluster, load, "slow links", seed).await;
    // A starved machine really slows the links further. The node then warns, and names the longer round trip.
    for log in (0..3).map(|node| cluster.log(node)) {
        for warning in log.split(TIMER_WARNING).skip(1) {
            let ms = warning.split(' ').find_map(|word| word.parse().ok()).unwrap();
            assert!(Duration::from_millis(ms) >= SLOW * 3 / 2, "a round trip of {ms} ms caused the warning");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn distant_node_joins_and_links_slow_down_under_load() {
    let seed = seed();
    let (mut cluster, network) = start(3, Duration::ZERO, "").await;
    let load = Load::start(cluster.endpoints(), seed).await;
    wait_until("log purged, so a new node needs a snapshot", async || {
        (0..3).all(|node| cluster.metric(node, "berth_raft_purged_index") > Some(0))
    })
    .await;
    (0..3).for_each(|node| network.delay(node, 3, SLOW));
    let distant = cluster.join();
    cluster.wait_ready(distant, Health::Read).await;
    cluster_command(&cluster, &["promote", "n4"]).await;
    cluster_command(&cluster, &["transfer", "n4"]).await;
    cluster_command(&cluster, &["transfer", "n1"]).await;

    network.delay_all(SLOW);
    network.delay(1, 2, Duration::from_millis(40));
    assert_serves(&cluster, &load, &[0, 1, 2, distant], "uneven links").await;
    cluster.kill(0);
    // The load knows only the first three nodes.
    cluster_command(&cluster, &["transfer", "n2"]).await;
    assert_serves(&cluster, &load, &[1, 2, distant], "failover on uneven links").await;
    cluster.spawn(0);
    finish_and_verify(&cluster, load, "uneven links", seed).await;
}

/// A handover needs enrollment updates, which the fence allows only shortly after a quorum response.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handover_completes_over_slow_links() {
    const DEVICES: u64 = 20;
    let azure = Azure::start(&cut_overs::HUBS.map(str::to_owned), DEVICES).await;
    let (cluster, _) = start(3, SLOW, &azure.node_config()).await;
    handover::populate(&cluster, &azure, DEVICES).await;
    handover::create(&cluster, MigrationMode::Handover, DEVICES).await;
    wait_until("handover completed", async || {
        cut_overs::get_migration(&cluster, "migrations/1")
            .await
            .is_some_and(|found| found.phase() == MigrationPhase::Completed)
    })
    .await;
    azure.wait_until(|status| status["hubs"][1]["connected"] == DEVICES).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn short_explicit_timers_log_a_warning() {
    let (cluster, network) = start(3, Duration::ZERO, "[raft]\nelection_min_ms = 120\n").await;
    network.delay_all(SLOW);
    wait_until("warning logged", async || (0..3).all(|node| cluster.log(node).contains(TIMER_WARNING))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_recovers_when_transfer_target_is_lost() {
    let (cluster, network) = start(3, SLOW, "").await;
    let caller = Caller::new(&cluster.endpoints());
    caller.create_hubs(1).await;
    let [leader, target, other] = roles(&cluster).await;
    let target_id = cluster.status(target).await.unwrap().node_id;
    network.cut(other, target);
    let mut client = ClusterServiceClient::new(cluster.long_timeout_channel(leader));
    let request = TransferLeaderRequest { node_id: target_id, ..Default::default() };
    // The target has received the checks by then. Its answers arrive, but it never gets the request to take over.
    let block = async {
        tokio::time::sleep(SLOW).await;
        network.block(leader, target);
    };
    let (result, ()) = tokio::join!(client.transfer_leader(request), block);
    println!("transfer: {:?}", result.map(drop).map_err(|status| status.code()));
    common::write(&cluster, &caller, &[(0, 0)]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn membership_commands_check_that_nodes_respond() {
    // Long timers keep the leader in place on a busy machine.
    let (mut cluster, _) =
        start(3, Duration::ZERO, "[raft]\nelection_min_ms = 1000\nelection_max_ms = 2000\n").await;
    let [leader, a, b] = roles(&cluster).await;
    let endpoint = cluster.endpoints()[leader].to_string();
    let run = |args: &[&str]| {
        tokio::task::block_in_place(|| berth(&[&["cluster"], args, &["--endpoints", &endpoint]].concat()))
    };
    let added = run(&["add", "--peer-address", &cluster.nodes()[a].peer.to_string()]);
    assert!(added.out.contains("is a voter") && !added.out.contains("promote"), "{added:?}");

    cluster.kill(a);
    let promoted = run(&["promote", &cluster.nodes()[a].name]);
    assert!(promoted.code == Some(1) && promoted.err.contains("has not answered"), "{promoted:?}");
    cluster.kill(b);
    for command in ["transfer", "promote"] {
        let refused = run(&[command, &cluster.nodes()[leader].name]);
        assert!(refused.code == Some(1) && refused.err.contains("no quorum"), "{refused:?}");
    }
}
