//! The size of a backup, its cost to a serving node, and the time to verify and restore it.

use std::process::Command;
use std::time::Instant;

use berth_tests::load::{Caller, WriteAttempt, read_at};
use berth_tests::process::{Cluster, ClusterOptions};
use futures_util::future::join_all;
use tokio::task::JoinHandle;

use super::{RETRY_DELAY, binary, fill, production_options};

const ROUNDS: usize = 7;
const WRITERS: u32 = 8;

pub async fn measure() {
    let devices = std::env::var("BERTH_DEVICES").map_or(1_000_000, |count| count.parse().unwrap());
    let mut cluster =
        Cluster::start(binary(), 1, ClusterOptions { checkpoint_seconds: 3_600, ..production_options() });
    cluster.wait_all_ready().await;
    let caller = Caller::new(&cluster.endpoints());
    caller.create_hubs(2).await;
    fill(&cluster, devices).await;
    assert!(write(&caller, 0, 0).await);
    let dir = cluster.nodes()[0].data_dir.display().to_string();
    let backup = format!("backup --out {dir}.berth --endpoints {}", cluster.nodes()[0].client);
    let started = Instant::now();
    berth(&backup).await.unwrap();
    // Peaks and percentiles are comparable only over equal periods.
    let baseline = started.elapsed();
    let live_bytes = cluster.status(0).await.unwrap().disk.unwrap().live_bytes;
    let file_bytes = std::fs::metadata(format!("{dir}.berth")).unwrap().len();
    println!("backup of {devices} devices on one node, medians of {ROUNDS} rounds");
    report("file / live bytes", "at most 0.6", [(file_bytes as f64, live_bytes as f64)].into_iter());

    let mut loads = Vec::new();
    for _ in 0..ROUNDS {
        let without = load_during(&cluster, tokio::spawn(tokio::time::sleep(baseline))).await;
        loads.push((load_during(&cluster, berth(&backup)).await, without));
    }
    let figures = [
        ("lookup p99 in ms", "at most 1.1"),
        ("writes per second", "at least 0.9"),
        ("peak MiB", "at most 1.05"),
    ];
    for (index, (name, target)) in figures.into_iter().enumerate() {
        let pairs = loads.iter().map(|(during, without)| (during[index], without[index]));
        report(&format!("{name}, during a backup / without"), target, pairs);
    }

    let (mut verifications, mut restores) = (Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        cluster.stop(0);
        let start = seconds(start_and_look_up(&mut cluster)).await;
        cluster.kill(0);
        std::fs::remove_dir_all(&dir).unwrap();
        let verify = seconds(async { berth(&format!("backup verify {dir}.berth")).await.unwrap() }).await;
        let restore =
            seconds(async { berth(&format!("restore {dir}.berth --data-dir {dir}")).await.unwrap() }).await;
        verifications.push((verify, start));
        restores.push((restore + seconds(start_and_look_up(&mut cluster)).await, start));
    }
    report("seconds to verify / to start", "at most 2", verifications.into_iter());
    report("seconds to restore and start / to start", "at most 3", restores.into_iter());
}

pub fn berth(line: &str) -> JoinHandle<()> {
    let mut command = Command::new(binary());
    command.args(line.split(' '));
    tokio::task::spawn_blocking(move || {
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
    })
}

async fn write(caller: &Caller, device: u32, hub: u32) -> bool {
    matches!(
        caller.write(0, &uuid::Uuid::now_v7().to_string(), &[(device, hub)]).await,
        WriteAttempt::Done(_)
    )
}

/// Writes and looks up until `task` ends. Returns the lookups' p99 in ms, writes per second and peak memory in MiB.
async fn load_during(cluster: &Cluster, task: JoinHandle<()>) -> [f64; 3] {
    let (caller, started) = (Caller::new(&cluster.endpoints()), Instant::now());
    let writer = async |device| {
        let mut count = 0;
        while !task.is_finished() {
            count += u32::from(write(&caller, device, count % 2).await);
        }
        count
    };
    let (mut latencies, mut resident) = (Vec::new(), 0);
    let reader = async {
        while latencies.is_empty() || !task.is_finished() {
            latencies.push(seconds(caller.look_up(0, &[0], read_at::linearizable())).await * 1_000.0);
            resident = resident.max(cluster.memory(0).resident);
        }
    };
    let (writes, ()) = tokio::join!(join_all((0..WRITERS).map(&writer)), reader);
    let rate = f64::from(writes.iter().sum::<u32>()) / started.elapsed().as_secs_f64();
    task.await.unwrap();
    latencies.sort_by(f64::total_cmp);
    [latencies[latencies.len() * 99 / 100], rate, (resident >> 20) as f64]
}

async fn start_and_look_up(cluster: &mut Cluster) {
    cluster.spawn(0);
    let caller = Caller::new(&cluster.endpoints());
    while caller.look_up(0, &[0], read_at::linearizable()).await.is_none() {
        assert!(cluster.is_running(0), "the node exited");
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

pub async fn seconds(work: impl Future) -> f64 {
    let started = Instant::now();
    work.await;
    started.elapsed().as_secs_f64()
}

/// Prints the pair with the median ratio.
pub fn report(name: &str, target: &str, pairs: impl Iterator<Item = (f64, f64)>) {
    let mut pairs: Vec<_> = pairs.collect();
    pairs.sort_by(|a, b| (a.0 / a.1).total_cmp(&(b.0 / b.1)));
    let (value, baseline) = pairs[pairs.len() / 2];
    println!("{name}: {value:.2} / {baseline:.2} = {:.2} (target: {target})", value / baseline);
}
