//! Cluster measurements that need control of the processes, which `berth bench` lacks: failover time, the
//! write gap of a leadership transfer, memory and disk use, startup time and the cost of backups.
//!
//! ```text
//! cargo bench -p berth-tests --bench figures                        # all
//! cargo bench -p berth-tests --bench figures -- failover transfer   # selected
//! ```
//!
//! The nodes use the real disk and loopback TCP. Each result is printed on one line.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::print_stdout,
    reason = "a benchmark prints its results and panics on failure"
)]

mod backup;
mod balance;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use berth_client::{Client, Options};
use berth_commands::screen::{Format, Screen, StderrHandle};
use berth_proto::v1;
use berth_proto::v1::cluster_service_client::ClusterServiceClient;
use berth_tests::load::{Caller, Load, WriteAttempt, read_at};
use berth_tests::process::{Cluster, ClusterOptions, Health, WAIT_TIMEOUT, eventually, files_below};

const KILLS: usize = 20;
const TRANSFERS: usize = 20;
/// The two directory sizes whose memory use is compared.
const DEVICES: [u64; 2] = [1_000_000, 3_000_000];
const RETRY_DELAY: Duration = Duration::from_millis(2);

fn main() {
    let filters: Vec<String> = std::env::args().skip(1).filter(|arg| !arg.starts_with('-')).collect();
    let is_selected = |name: &str| filters.is_empty() || filters.iter().any(|arg| arg == name);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(async {
        if is_selected("failover") {
            failover().await;
        }
        if is_selected("transfer") {
            transfer().await;
        }
        if is_selected("backup") {
            backup::measure().await;
        }
        if is_selected("balance") {
            balance::measure().await;
        }
        if is_selected("devices") {
            devices().await;
        }
    });
}

fn binary() -> String {
    berth_tests::process::binary_under_test(option_env!("CARGO_BIN_EXE_berth_under_test").unwrap_or_default())
}

fn production_options() -> ClusterOptions {
    ClusterOptions {
        environment: vec![("BERTH_LOG".to_owned(), "warn,berth::audit=off".to_owned())],
        ..ClusterOptions::production()
    }
}

/// Kills the leader under load. Measures the time to the first write and the first linearizable lookup.
async fn failover() {
    let mut cluster = Cluster::start(binary(), 3, production_options());
    cluster.wait_all_ready().await;
    let load = Load::start(cluster.endpoints(), 1).await;
    let (mut writes, mut lookups) = (Vec::new(), Vec::new());
    for kill in 0..KILLS {
        let leader = cluster.leader().await;
        let others: Vec<usize> = (0..3).filter(|index| *index != leader).collect();
        let endpoints = cluster.endpoints();
        let killed = Instant::now();
        cluster.kill(leader);
        let (write, lookup) = tokio::join!(
            first_write(&endpoints, &others, kill, killed),
            first_lookup(&endpoints, &others, killed)
        );
        writes.push(write);
        lookups.push(lookup);
        cluster.spawn(leader);
        cluster.wait_ready(leader, Health::Read).await;
    }
    println!(
        "failover, {KILLS} leaders killed during {} writes and {} lookups: first write {}, first \
         linearizable lookup {}",
        load.accepted(),
        load.lookups(),
        median_and_worst(&mut writes),
        median_and_worst(&mut lookups)
    );
    load.finish().await;
}

/// Returns the time until one of `nodes` acknowledges a write.
async fn first_write(
    endpoints: &[std::net::SocketAddr],
    nodes: &[usize],
    kill: usize,
    since: Instant,
) -> Duration {
    let caller = Caller::new(endpoints);
    let request_id = uuid::Uuid::now_v7().to_string();
    loop {
        for &node in nodes {
            if let WriteAttempt::Done(_) = caller.write(node, &request_id, &[(9_000, kill as u32 % 2)]).await
            {
                return since.elapsed();
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Returns the time until one of `nodes` serves a linearizable lookup.
async fn first_lookup(endpoints: &[std::net::SocketAddr], nodes: &[usize], since: Instant) -> Duration {
    let caller = Caller::new(endpoints);
    loop {
        for &node in nodes {
            if caller.look_up(node, &[0], read_at::linearizable()).await.is_some() {
                return since.elapsed();
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Measures how long a leadership transfer delays a sequential writer.
async fn transfer() {
    let cluster = Cluster::start(binary(), 3, production_options());
    cluster.wait_all_ready().await;
    let caller = Caller::new(&cluster.endpoints());
    caller.create_hubs(2).await;
    let mut gaps = Vec::new();
    let mut baseline = Vec::new();
    for _ in 0..TRANSFERS {
        let leader = cluster.leader().await;
        baseline.push(longest_gap(&cluster, leader, false).await);
        gaps.push(longest_gap(&cluster, leader, true).await);
    }
    println!(
        "planned transfer, {TRANSFERS} times: largest gap of a sequential writer {}; without a transfer {}",
        median_and_worst(&mut gaps),
        median_and_worst(&mut baseline)
    );
}

/// Writes sequentially for about 500 ms. Returns the longest time between two acknowledgements.
async fn longest_gap(cluster: &Cluster, leader: usize, with_transfer: bool) -> Duration {
    let stop = Arc::new(AtomicBool::new(false));
    let writer = {
        let (stop, caller) = (Arc::clone(&stop), Caller::new(&cluster.endpoints()));
        tokio::spawn(async move {
            let (mut node, mut hub) = (leader, 0);
            let (mut last, mut longest) = (None::<Instant>, Duration::ZERO);
            while !stop.load(Ordering::Relaxed) {
                let request_id = uuid::Uuid::now_v7().to_string();
                loop {
                    match caller.write(node, &request_id, &[(9_001, hub % 2)]).await {
                        WriteAttempt::Done(_) => break,
                        WriteAttempt::NotLeader(Some(hint)) if hint != node => node = hint,
                        WriteAttempt::NotLeader(_) => tokio::time::sleep(RETRY_DELAY).await,
                        WriteAttempt::Unknown => {}
                        WriteAttempt::Refused => panic!("a benchmark write was refused"),
                    }
                }
                hub += 1;
                if let Some(last) = last {
                    longest = longest.max(Instant::now() - last);
                }
                last = Some(Instant::now());
            }
            longest
        })
    };
    tokio::time::sleep(Duration::from_millis(250)).await;
    if with_transfer {
        let mut client = ClusterServiceClient::new(cluster.channel(leader));
        let request = v1::TransferLeaderRequest { reason: "bench".to_owned(), node_id: 0 };
        client.transfer_leader(request).await.expect("the leadership transfer failed");
    }
    tokio::time::sleep(Duration::from_millis(250)).await;
    stop.store(true, Ordering::Relaxed);
    writer.await.expect("the writer does not panic")
}

/// Measures memory, disk use and startup time of a large directory.
async fn devices() {
    // A short interval gets the new devices into a checkpoint sooner.
    let options = ClusterOptions { checkpoint_seconds: 5, ..production_options() };
    let mut cluster = Cluster::start(binary(), 3, options);
    cluster.wait_all_ready().await;
    let mut resident = Vec::new();
    for target in DEVICES {
        fill(&cluster, target).await;
        wait_for_checkpoints(&cluster).await;
        resident.push((0..3).map(|index| cluster.memory(index).resident).collect::<Vec<u64>>());
        for index in 0..3 {
            let disk =
                cluster.status(index).await.and_then(|status| status.disk).expect("a status with disk usage");
            let pages: u64 = files_below(&cluster.nodes()[index].data_dir)
                .iter()
                .filter(|path| {
                    path.components().any(|part| part.as_os_str().to_string_lossy().starts_with("pages-"))
                })
                .map(|path| std::fs::metadata(path).map_or(0, |meta| meta.len()))
                .sum();
            println!(
                "{target} devices at {}: resident {} MiB, pages on disk {} MiB, {:.2} x {} MiB live",
                cluster.nodes()[index].name,
                resident.last().map_or(0, |all| all[index]) >> 20,
                pages >> 20,
                pages as f64 / disk.live_bytes.max(1) as f64,
                disk.live_bytes >> 20
            );
        }
    }
    let added = DEVICES[1] - DEVICES[0];
    for (node, (before, after)) in cluster.nodes().iter().zip(resident[0].iter().zip(&resident[1])) {
        let bytes = *after as f64 - *before as f64;
        println!("marginal memory of a device at {}: {:.1} bytes", node.name, bytes / added as f64);
    }
    for (label, is_graceful) in [("stopped", true), ("killed", false)] {
        let mut times = Vec::new();
        for _ in 0..3 {
            let follower = (cluster.leader().await + 1) % 3;
            if is_graceful {
                cluster.stop(follower);
            } else {
                cluster.kill(follower);
            }
            let started = Instant::now();
            cluster.spawn(follower);
            cluster.wait_ready(follower, Health::Read).await;
            times.push(started.elapsed());
        }
        println!(
            "start of a {label} node with {} devices until it serves: {}",
            DEVICES[1],
            median_and_worst(&mut times)
        );
    }
}

/// Creates any missing ones of the first `devices` devices of `berth bench`. Their IDs have 16 bytes.
async fn fill(cluster: &Cluster, devices: u64) {
    let leader = cluster.endpoints()[cluster.leader().await].to_string();
    let client =
        Client::connect(&[leader], Options { deadline: WAIT_TIMEOUT, ..Options::default() }).unwrap();
    let mut screen = Screen::new(Format::Table, Box::new(std::io::sink()), StderrHandle::default());
    berth_lab::bench::prepare::devices(&client, devices, &mut screen).await.unwrap();
}

/// Waits until every node has checkpointed all entries. Then gives the allocator time to release memory.
async fn wait_for_checkpoints(cluster: &Cluster) {
    cluster.assert_equal_digests().await;
    for index in 0..3 {
        let done = eventually(|| async {
            let status = cluster.status(index).await?;
            (status.checkpoint_index == status.applied_index).then_some(())
        });
        done.await.expect("a checkpoint of everything");
    }
    tokio::time::sleep(Duration::from_secs(3)).await;
}

fn median_and_worst(times: &mut [Duration]) -> String {
    times.sort();
    let ms = |time: Option<&Duration>| time.map_or(0.0, |time| time.as_secs_f64() * 1_000.0);
    format!("median {:.1} ms, worst {:.1} ms", ms(times.get(times.len() / 2)), ms(times.last()))
}
