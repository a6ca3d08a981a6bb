//! Tests that an outage does not cause a thundering herd.

use std::time::Duration;

use berth_client::{Client, Options, Resolver, ResolverOptions, Source};
use berth_sim::{apply, simulated};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::test_bed::{ResolverBed, fast_fallback, fast_options};

/// Returns the peak number of requests in any one second.
fn busiest_second(request_times: &[Instant]) -> usize {
    let second = Duration::from_secs(1);
    let within =
        |from: usize| request_times[from..].iter().filter(|at| **at < request_times[from] + second).count();
    (0..request_times.len()).map(within).max().unwrap_or(0)
}

#[apply(simulated!)]
async fn callers_share_one_probe_during_outage() {
    let bed = ResolverBed::start(1).await;
    bed.directory.put("d-1", Some("hub-1"));
    bed.directory.set_quorum(false);
    let options = ResolverOptions { last_resort: Source::Linearizable, ..fast_fallback() };
    let client = bed.client(Options { deadline: Duration::from_secs(2), ..fast_options() });
    let resolver = Resolver::new(client, options).unwrap();
    let started = Instant::now();
    let mut callers = JoinSet::new();
    for _ in 0..500 {
        let resolver = resolver.clone();
        callers.spawn(async move { resolver.resolve("d-1").await.unwrap_err() });
    }
    while let Some(caller) = callers.join_next().await {
        caller.unwrap();
    }
    // Expect a few initial calls, an extra call if they are slow, and then only probes.
    let (calls, seconds) = (bed.calls(), started.elapsed().as_secs_f64());
    assert!((calls as f64) < 8.0 + 4.0 * seconds, "{calls} calls in {seconds} s");
}

#[apply(simulated!)]
async fn probes_do_not_count_as_retries() {
    let bed = ResolverBed::start(1).await;
    bed.directory.set_quorum(false);
    let options = Options { attempts_max: 2, hedge_after: Duration::from_secs(60), ..fast_options() };
    let resolver = Resolver::new(bed.client(options), fast_fallback()).unwrap();
    resolver.with_last_resort(Source::Linearizable).resolve("d-1").await.unwrap_err();
    let repeats = resolver.stats().repeats;
    let probed = async {
        while bed.calls() < 5 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), probed).await.unwrap();
    assert_eq!(resolver.stats().repeats, repeats);
}

#[apply(simulated!)]
async fn thousand_clients_recover_without_herd() {
    check_recovery(1_000).await;
}

#[apply(simulated!)]
async fn hundred_clients_recover_without_herd() {
    check_recovery(100).await;
}

async fn check_recovery(client_count: usize) {
    let bed = ResolverBed::start(1).await;
    bed.directory.put("d-1", Some("hub-1"));
    bed.directory.set_quorum(false);
    let addresses = bed.addresses();
    let mut clients = JoinSet::new();
    for _ in 0..client_count {
        let options = Options { connections: 1, deadline: Duration::from_secs(10), ..Options::default() };
        let client = Client::connect(&addresses, options).unwrap();
        let options = ResolverOptions { last_resort: Source::Linearizable, ..ResolverOptions::default() };
        let resolver = Resolver::new(client, options).unwrap();
        clients.spawn(async move {
            // Ten callers each.
            let callers: Vec<_> = (0..10)
                .map(|_| {
                    let resolver = resolver.clone();
                    tokio::spawn(async move { resolver.resolve("d-1").await.unwrap() })
                })
                .collect();
            for caller in callers {
                assert_eq!(caller.await.unwrap().hub, "hub-1");
            }
        });
    }
    tokio::time::sleep(Duration::from_secs(3)).await;
    let recovered_at = Instant::now();
    bed.directory.set_quorum(true);
    while let Some(client) = clients.join_next().await {
        client.unwrap();
    }
    let request_times = bed.nodes[0].request_times.lock().unwrap().clone();
    let (during, after) = request_times.split_at(request_times.partition_point(|at| *at < recovered_at));
    // Each client makes up to five calls, then probes about once a second. Ten independent callers would make
    // 70 calls in the first second.
    for (busiest, when) in [(busiest_second(during), "during"), (busiest_second(after), "after")] {
        assert!(
            busiest <= 8 * client_count,
            "{busiest} requests in one second {when} the outage, from {client_count} clients with ten \
             callers each"
        );
    }
}
