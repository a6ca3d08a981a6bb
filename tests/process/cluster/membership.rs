//! Membership changes and leadership transfers through `berth cluster`.

use berth_core::LEVEL_FLOOR;
use berth_proto::v1;
use berth_tests::final_check::expect_errors;
use berth_tests::load::Load;
use berth_tests::node::NodeBuilder;
use berth_tests::process::{Cluster, ClusterOptions, Health, WAIT_TIMEOUT, eventually};

use crate::common::{binary, seed};
use crate::durability::crash::{ACCEPTED_MIN, LOOKUPS_MIN, finish_and_verify};
use crate::operations::environment::berth;

const ERRORS: &[&str] = &["was removed from its cluster"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_grows_to_five_survives_two_kills_and_shrinks() {
    let _expected = expect_errors(ERRORS);
    let seed = seed();
    let mut cluster = Cluster::start(binary(), 3, ClusterOptions::default());
    cluster.wait_all_ready().await;
    let load = Load::start(cluster.endpoints(), seed).await;
    for _ in 0..2 {
        let joined = cluster.join();
        cluster.wait_ready(joined, Health::Read).await;
        let peer = cluster.nodes()[joined].peer.to_string();
        // The node has already joined, so `add` must be idempotent.
        cluster_command(&cluster, &["add", "--peer-address", &peer]).await;
        // Promotion fails until the node has caught up.
        cluster_command(&cluster, &["promote", &cluster.nodes()[joined].name]).await;
    }
    assert_eq!(voters(&cluster).await, ["n1", "n2", "n3", "n4", "n5"]);
    // Retry, because a slow disk can cause another election.
    let transferred = eventually(|| async {
        cluster_command(&cluster, &["transfer", "n5"]).await;
        (cluster.leader().await == 4).then_some(())
    });
    assert!(transferred.await.is_some(), "n5 did not become leader, seed {seed}\n{}", cluster.logs());

    let (accepted, lookups) = (load.accepted(), load.lookups());
    cluster.kill(4);
    cluster.kill(0);
    cluster_command(&cluster, &["transfer", "n2"]).await;
    let progress = eventually(|| async {
        // The load knows only the first three nodes, so keep the leader among them.
        if cluster.leader().await == 3 {
            cluster_command(&cluster, &["transfer", "n2"]).await;
        }
        let done =
            load.accepted() >= accepted + 2 * ACCEPTED_MIN && load.lookups() >= lookups + 2 * LOOKUPS_MIN;
        done.then_some(())
    });
    assert!(progress.await.is_some(), "the majority made no progress, seed {seed}\n{}", cluster.logs());
    cluster.spawn(0);
    cluster.spawn(4);
    cluster.wait_all_ready().await;

    cluster_command(&cluster, &["remove", "n5"]).await;
    let exit = cluster.wait_for_exit(4);
    assert!(
        exit.is_some_and(|status| !status.success()),
        "the removed node should exit with an error: {exit:?}"
    );
    assert!(cluster.log(4).contains("removed"), "{}", cluster.log(4));
    cluster.remove_last_node();
    assert_eq!(voters(&cluster).await, ["n1", "n2", "n3", "n4"]);
    finish_and_verify(&cluster, load, "membership changes", seed).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfer_to_leader_or_dead_node_causes_no_election() {
    let mut cluster = Cluster::start(binary(), 3, ClusterOptions::default());
    cluster.wait_all_ready().await;
    let leader = cluster.leader().await;
    let term = cluster.status(leader).await.unwrap_or_default().term;
    let stopped = (leader + 1) % 3;
    cluster.kill(stopped);
    cluster_command(&cluster, &["transfer", &cluster.nodes()[leader].name]).await;
    let name = cluster.nodes()[stopped].name.as_str();
    let is_silent = eventually(|| async {
        let status = cluster.status(leader).await?;
        let node = status.nodes.iter().find(|node| node.name == name)?;
        (node.last_contact.as_ref()?.seconds > 0).then_some(())
    });
    assert!(is_silent.await.is_some(), "{}", cluster.logs());
    let endpoint = cluster.endpoints()[leader].to_string();
    let refused =
        tokio::task::block_in_place(|| berth(&["cluster", "transfer", name, "--endpoints", &endpoint]));
    assert!(refused.err.contains("has not answered for"), "{}", refused.err);
    assert_eq!(cluster.leader().await, leader);
    assert_eq!(cluster.status(leader).await.unwrap_or_default().term, term, "the term must not change");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_voter_is_reported_until_founder_is_replaced() {
    let _expected = expect_errors(ERRORS);
    let mut cluster = Cluster::start(binary(), 3, ClusterOptions::default());
    cluster.wait_all_ready().await;
    let learner = cluster.join();
    cluster.wait_ready(learner, Health::Read).await;
    let is_reported = async |cluster: &Cluster| {
        let conditions = cluster.status(0).await?.conditions;
        Some(conditions.iter().any(|condition| condition.kind == "TOO_FEW_VOTERS"))
    };
    assert_eq!(is_reported(&cluster).await, Some(false));

    cluster.kill(1);
    cluster_command(&cluster, &["remove", "n2"]).await;
    eventually(|| async { is_reported(&cluster).await.filter(|reported| *reported) }).await.unwrap();
    let doctor = tokio::task::block_in_place(|| cluster.cli(0).run("doctor"));
    assert!(doctor.code != Some(0) && doctor.out.contains("2 of the 3 voters"), "{doctor:?}");

    // The learner has the lower ID and has caught up long before, so the leader would promote it first.
    std::fs::remove_dir_all(&cluster.nodes()[1].data_dir).unwrap();
    cluster.spawn(1);
    wait_for_voters(&cluster, &["n1", "n2", "n3"]).await;
    eventually(|| async { is_reported(&cluster).await.filter(|reported| !reported) }).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn founders_of_different_versions_start_at_lowest_level() {
    let cluster = NodeBuilder::default()
        .start_cluster_with(|index, node| {
            node.dependencies.machine.feature_level =
                if index == 2 { LEVEL_FLOOR + 1 } else { LEVEL_FLOOR + 2 }
        })
        .await;
    for node in &cluster.nodes {
        let level = || async {
            Some(node.client().status_of(&node.endpoint()).await.ok()?.feature_level)
                .filter(|level| *level > LEVEL_FLOOR)
        };
        assert_eq!(eventually(level).await, Some(LEVEL_FLOOR + 1));
    }
    cluster.stop().await;
}

pub async fn wait_for_voters(cluster: &Cluster, expected: &[&str]) {
    let found = eventually(|| async { (voters(cluster).await == expected).then_some(()) }).await;
    assert!(found.is_some(), "the voters are {:?}", voters(cluster).await);
}

/// Retries a `berth cluster` command until it succeeds.
pub async fn cluster_command(cluster: &Cluster, args: &[&str]) {
    let endpoints: Vec<String> = cluster.endpoints().iter().map(ToString::to_string).collect();
    let endpoints = endpoints.join(",");
    let line = [&["cluster"], args, &["--endpoints", &endpoints]].concat();
    let mut last_error = String::new();
    let deadline = std::time::Instant::now() + WAIT_TIMEOUT;
    while std::time::Instant::now() < deadline {
        let output = tokio::task::block_in_place(|| berth(&line));
        if output.code == Some(0) {
            return;
        }
        // If the response to a removal was lost, the retry fails because the node is gone.
        if let ["remove", name] = args
            && is_removed(cluster, name).await
        {
            return;
        }
        last_error = output.err;
    }
    panic!("{line:?}: {last_error}\n{}", cluster.logs());
}

async fn is_removed(cluster: &Cluster, name: &str) -> bool {
    let leader = cluster.leader().await;
    let status = cluster.status(leader).await;
    status.is_some_and(|status| status.nodes.iter().all(|node| node.name != name))
}

/// Returns the sorted names of the voters, as reported by the leader.
async fn voters(cluster: &Cluster) -> Vec<String> {
    let leader = cluster.leader().await;
    let status = cluster.status(leader).await.unwrap_or_default();
    let votes = |node: &&v1::Node| node.voter;
    let mut names: Vec<String> = status.nodes.iter().filter(votes).map(|node| node.name.clone()).collect();
    names.sort();
    names
}
