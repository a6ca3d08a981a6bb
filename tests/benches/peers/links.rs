//! Lookup latency when a proxy delays the traffic between the nodes.

use std::time::{Duration, Instant};

use berth_lab::bench::round::median;
use berth_tests::process::Network;
use tokio::task::JoinSet;

use crate::directory::Directory;

const ROUND_TRIP: Duration = Duration::from_millis(20);
const CALLS_PER_CALLER: usize = 100;

/// Prints the median latency in round trips. Callers pause at random, so lookups arrive during other lookups' rounds.
pub async fn latency(binary: &str) {
    let network = Network::default();
    let directory = Directory::start(binary, 3, Some(network.clone())).await;
    directory.import(0..1).await;
    network.delay_all(ROUND_TRIP);
    let leader = directory.cluster.leader().await;
    println!("lookup latency in peer round trips of {ROUND_TRIP:?}");
    for (role, node) in [("leader", leader), ("follower", (leader + 1) % 3)] {
        for callers in [1, 16] {
            let call = directory.lookup_at(node).await;
            let tasks = (0..callers).map(|caller| {
                let call = call.clone();
                async move {
                    let mut latencies = Vec::new();
                    for _ in 0..CALLS_PER_CALLER {
                        tokio::time::sleep(ROUND_TRIP.mul_f64(rand::random())).await;
                        let started = Instant::now();
                        call(caller, vec![0]).await;
                        latencies.push(started.elapsed().div_duration_f64(ROUND_TRIP));
                    }
                    latencies
                }
            });
            let latencies = JoinSet::from_iter(tasks).join_all().await.concat();
            println!("  {role:<10} {callers:>2} callers: {:.2}", median(&latencies));
        }
    }
}
