//! A cluster of three grows to five by the commands that operators use, goes on without two of them, and lets one go.

use berth_proto::v1;
use berth_tests::load::Load;
use berth_tests::process::{Cluster, Health, PATIENCE, Tuning, eventually};

use crate::common::{binary, seed};
use crate::crash::{ACCEPTED_MIN, LOOKUPS_MIN, all_is_well};
use crate::surroundings::berth;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_become_five_go_on_without_two_and_let_one_go() {
    let seed = seed();
    let mut cluster = Cluster::start(binary(), 3, Tuning::default());
    cluster.all_ready().await;
    let load = Load::start(cluster.endpoints(), seed).await;
    for _ in 0..2 {
        let joined = cluster.join();
        cluster.ready(joined, Health::Read).await;
        let peer = cluster.nodes()[joined].peer.to_string();
        // It has asked to be taken in, so that this finds it there.
        change(&cluster, &["add", "--peer-address", &peer]).await;
        // Refused until it has caught up.
        change(&cluster, &["promote", &cluster.nodes()[joined].name]).await;
    }
    assert_eq!(voters(&cluster).await, ["n1", "n2", "n3", "n4", "n5"]);
    // A slow disk may have another node lead right after.
    let leads = eventually(|| async {
        change(&cluster, &["transfer", "n5"]).await;
        (cluster.leader().await == 4).then_some(())
    });
    assert!(leads.await.is_some(), "n5 does not come to lead, seed {seed}\n{}", cluster.logs());

    let (accepted, lookups) = (load.accepted(), load.lookups());
    cluster.kill(4);
    cluster.kill(0);
    change(&cluster, &["transfer", "n2"]).await;
    let enough = eventually(|| async {
        // The load knows the first three nodes alone, and writes nothing while the fourth leads.
        if cluster.leader().await == 3 {
            change(&cluster, &["transfer", "n2"]).await;
        }
        let done =
            load.accepted() >= accepted + 2 * ACCEPTED_MIN && load.lookups() >= lookups + 2 * LOOKUPS_MIN;
        done.then_some(())
    });
    assert!(enough.await.is_some(), "three of five do not go on, seed {seed}\n{}", cluster.logs());
    cluster.spawn(0);
    cluster.spawn(4);
    cluster.all_ready().await;

    change(&cluster, &["remove", "n5"]).await;
    let ended = cluster.wait_for_exit(4);
    assert!(ended.is_some_and(|status| !status.success()), "{ended:?}: it goes on without a cluster");
    assert!(cluster.log(4).contains("removed"), "{}", cluster.log(4));
    cluster.leave_out_last();
    assert_eq!(voters(&cluster).await, ["n1", "n2", "n3", "n4"]);
    all_is_well(&cluster, load, "3 nodes, then 5, 3 of them, and 4", seed).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leadership_is_given_neither_to_whom_has_it_nor_to_whom_is_away() {
    let mut cluster = Cluster::start(binary(), 3, Tuning::default());
    cluster.all_ready().await;
    let leader = cluster.leader().await;
    let term = cluster.status(leader).await.unwrap_or_default().term;
    let away = (leader + 1) % 3;
    cluster.kill(away);
    change(&cluster, &["transfer", &cluster.nodes()[leader].name]).await;
    let name = cluster.nodes()[away].name.as_str();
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
    assert_eq!(cluster.status(leader).await.unwrap_or_default().term, term, "nobody was elected");
}

/// Changes the membership by `berth cluster`, again where it is told to try again.
pub async fn change(cluster: &Cluster, words: &[&str]) {
    let endpoints: Vec<String> = cluster.endpoints().iter().map(ToString::to_string).collect();
    let endpoints = endpoints.join(",");
    let line = [&["cluster"], words, &["--endpoints", &endpoints]].concat();
    let mut last = String::new();
    let deadline = std::time::Instant::now() + PATIENCE;
    while std::time::Instant::now() < deadline {
        let ended = tokio::task::block_in_place(|| berth(&line));
        if ended.code == Some(0) {
            return;
        }
        // Who is gone cannot be removed again: it was the answer that was lost.
        if let ["remove", name] = words
            && is_gone(cluster, name).await
        {
            return;
        }
        last = ended.err;
    }
    panic!("{line:?}: {last}\n{}", cluster.logs());
}

/// Whether the leader knows no node of this name.
async fn is_gone(cluster: &Cluster, name: &str) -> bool {
    let leader = cluster.leader().await;
    let status = cluster.status(leader).await;
    status.is_some_and(|status| status.nodes.iter().all(|node| node.name != name))
}

/// The names of those that vote, as the leader has it.
async fn voters(cluster: &Cluster) -> Vec<String> {
    let leader = cluster.leader().await;
    let status = cluster.status(leader).await.unwrap_or_default();
    let votes = |node: &&v1::Node| node.voter;
    let mut names: Vec<String> = status.nodes.iter().filter(votes).map(|node| node.name.clone()).collect();
    names.sort();
    names
}
