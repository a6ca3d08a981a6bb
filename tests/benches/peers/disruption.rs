//! Lookups during a bulk write and after the loss of the leader, against etcd.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use berth_lab::bench::raw;
use futures_util::future::join_all;
use http::uri::PathAndQuery;
use tokio::task::JoinSet;

use crate::directory::{Directory, LOOKUP, start_all};
use crate::etcd::{Etcd, RANGE};
use crate::load::{self, Shape, Target};
use crate::{Build, Options, fleet};

/// etcd allows 128 operations in a transaction.
const BULK: Shape = Shape { callers: 4, ..load::BATCH };
const BULK_TIME: Duration = Duration::from_secs(4);
const PROBE_INTERVAL: Duration = Duration::from_millis(10);
const PROBES_MAX: u32 = 3_000;
/// etcd then campaigns after 250 to 500 ms of silence, and Berth after 300 to 400 ms.
const ETCD_TIMERS: [&str; 2] = ["--heartbeat-interval=50", "--election-timeout=250"];

/// Keeps each device on its hub, so that the lookups can check their results.
pub async fn bulk(builds: &[Build], &Options { devices, rounds, .. }: &Options) {
    let etcd = Etcd::start(devices).await;
    let directories = start_all(builds, devices).await;
    tokio::time::sleep(load::SETTLE).await;
    let mut calls = Vec::new();
    for directory in &directories {
        calls.push((directory.lookup().await, directory.relabel().await));
    }
    calls.push((etcd.get().await, etcd.put_all().await));
    let names = [Build::names(builds), vec!["etcd"]].concat();
    let results = load::run_rounds(names.len(), rounds, async |system| {
        let (lookup, call) = calls[system].clone();
        let writes = Target { name: names[system], devices, call };
        let figures = load::latency_beside(&lookup, &writes, BULK, BULK_TIME).await;
        // Lets the followers and the checkpoints catch up.
        tokio::time::sleep(BULK_TIME).await;
        figures
    })
    .await;
    load::report(" µs", "lookups during a bulk write: 99th percentile", &names, &results, 0);
    load::report("/s", "  written devices", &names, &results, 1);
}

/// An election does not depend on the number of devices, so small clusters save the time of their restarts.
pub async fn failover(builds: &[Build], rounds: u32) {
    let mut etcd = Etcd::with_options(1_000, &ETCD_TIMERS, None).await;
    let mut directories = start_all(builds, 1_000).await;
    let names = [Build::names(builds), vec!["etcd"]].concat();
    let results = load::run_rounds(names.len(), rounds, async |system| {
        // A node that has just started delays its vote.
        tokio::time::sleep(Duration::from_secs(3)).await;
        if let Some(Directory { cluster, .. }) = directories.get_mut(system) {
            let leader = cluster.leader().await;
            let time = time_to_lookup(cluster.endpoints(), leader, LOOKUP, || cluster.kill(leader)).await;
            cluster.spawn(leader);
            cluster.wait_all_ready().await;
            return [time];
        }
        let (nodes, leader) = (etcd.clients.clone(), etcd.leader().await);
        let leader = nodes.iter().position(|node| *node == leader).unwrap();
        let time = time_to_lookup(nodes, leader, RANGE, || drop(etcd.servers.remove(leader))).await;
        etcd.revive(leader).await;
        [time]
    })
    .await;
    load::report(" ms", "from kill -9 of the leader to the next lookup", &names, &results, 0);
}

/// Starts lookups at the other nodes in turn, and returns the milliseconds until one succeeds.
async fn time_to_lookup(
    mut nodes: Vec<SocketAddr>,
    leader: usize,
    path: &'static str,
    kill: impl FnOnce(),
) -> f64 {
    nodes.remove(leader);
    let channels = join_all(nodes.into_iter().map(load::channels)).await.concat();
    let (started, mut probes) = (Instant::now(), JoinSet::new());
    kill();
    for (turn, channel) in (0..PROBES_MAX).zip(channels.into_iter().cycle()) {
        probes.spawn(async move {
            tokio::time::sleep(PROBE_INTERVAL * turn).await;
            raw::call(&channel, &PathAndQuery::from_static(path), fleet::encode_ids(1, &[0]).into())
                .await
                .is_ok()
        });
    }
    while !probes.join_next().await.expect("no node served a lookup").unwrap() {}
    started.elapsed().as_secs_f64() * 1e3
}
