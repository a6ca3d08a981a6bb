//! Runs the same work on Berth and on another system or another build.

use berth_tests::process::Cli;

use crate::Measurement::{self, Batch, Memory, Resolver, Single, Unary, Writes};
use crate::Options;
use crate::directory::Directory;
use crate::etcd::Etcd;
use crate::load::{self, BATCH, ONE_CALLER, SETTLE, Shape, Target, UNARY};
use crate::redis::Redis;

/// Each measurement's title, its shape, and the `berth bench` command of that shape.
///
/// Writes come last, because they change the hubs that the reads expect and slow down etcd's reads.
const RATES: [(Measurement, &str, Shape, &str); 5] = [
    (Single, "lookups, one caller", ONE_CALLER, "lookup --connections 1 --in-flight 1"),
    (Unary, "lookups, 4 x 64 callers", UNARY, "lookup"),
    (Batch, "devices in batches of 128, 4 x 8 callers", BATCH, "batch --batch 128 --in-flight 8"),
    (Resolver, "Resolver, 256 callers", UNARY, "resolve"),
    (Writes, "writes, 4 x 64 callers", UNARY, "assign --batch 1"),
];

pub async fn run(binary: &str, options: &Options) {
    if !options.includes_any(&[Memory, Single, Unary, Batch, Resolver, Writes]) {
        return;
    }
    eprintln!("loading {} devices", options.devices);
    match &options.baseline {
        Some(baseline) => with_build([binary, baseline], options).await,
        None => with_peers(binary, options).await,
    }
}

/// Starts only the systems that the selected measurements need.
async fn with_peers(binary: &str, options: &Options) {
    let &Options { devices, rounds, .. } = options;
    let etcd = if options.includes_any(&[Single, Writes]) { Some(Etcd::start(devices).await) } else { None };
    let redis = if options.includes_any(&[Memory, Batch, Resolver]) {
        Some(Redis::start(devices).await)
    } else {
        None
    };
    let directory = Directory::start(binary, 3, None).await;
    println!("Berth, empty: {}", directory.memory());
    directory.import(0..devices).await;
    tokio::time::sleep(SETTLE).await;

    if let Some(redis) = redis.as_ref().filter(|_| options.includes(Memory)) {
        let (own, peer) = (directory.memory(), redis.memory());
        println!("Redis: {peer}");
        println!("Berth: {own}; Berth / Redis: {:.2}", own.resident as f64 / peer.resident as f64);
    }
    for (measurement, title, shape, _) in RATES.into_iter().filter(|row| options.includes(row.0)) {
        let call = match measurement {
            Resolver => directory.resolve(),
            Writes => directory.assign(true).await,
            _ => directory.lookup().await,
        };
        let own = Target { name: "Berth", devices, call };
        let (name, call) = match measurement {
            Single => ("etcd", etcd.as_ref().unwrap().get().await),
            Writes => ("etcd", etcd.as_ref().unwrap().put().await),
            Unary => ("echo", directory.echo(binary).await),
            _ => ("Redis", redis.as_ref().unwrap().get()),
        };
        let peer = Target { name, devices, call };
        let peer_cpu = || match measurement {
            Single | Writes => etcd.as_ref().unwrap().cpu_time(),
            _ => redis.as_ref().unwrap().cpu_time(),
        };
        let compare = async |title, own: &Target| {
            load::compare(title, shape, rounds, [own, &peer]).await;
            if measurement != Unary {
                load::compare_cpu(shape, rounds, [own, &peer], [&|| directory.cpu_time(), &peer_cpu]).await;
            }
        };
        compare(title, &own).await;
        if measurement == Writes {
            compare("writes without request IDs", &Target { call: directory.assign(false).await, ..own })
                .await;
        }
    }
}

/// Each round is a run of `berth bench`, so the build of this program does not affect the rates.
async fn with_build(binaries: [&str; 2], options: &Options) {
    let names = ["Berth", "baseline"];
    let directories =
        [Directory::start(binaries[0], 3, None).await, Directory::start(binaries[1], 3, None).await];
    let bench = async |client: usize, cluster: usize, command: &str| {
        let cluster = &directories[cluster].cluster;
        let leader = cluster.endpoints()[cluster.leader().await];
        let cli = Cli::new(binaries[client]).env("BERTH_ENDPOINTS", leader.to_string());
        let line = format!("bench {command} --seconds 2 --devices {}", options.devices);
        tokio::task::block_in_place(|| cli.json(&line))["per_second"].as_f64().unwrap()
    };
    for build in 0..2 {
        // The first run creates the devices.
        bench(build, build, "lookup").await;
    }
    tokio::time::sleep(SETTLE).await;

    for (name, directory) in names.iter().zip(&directories).filter(|_| options.includes(Memory)) {
        println!("{name}: {}", directory.memory());
    }
    for (measurement, title, _, command) in RATES.into_iter().filter(|row| options.includes(row.0)) {
        // `Resolver` is part of the build. Otherwise, the baseline's load generator calls both clusters.
        let rate = async |build| bench(if measurement == Resolver { build } else { 1 }, build, command).await;
        load::interleave(title, names, options.rounds, rate).await;
    }
}

/// Each round imports the devices into a new cluster.
pub async fn imports(binaries: [&str; 2], options: &Options) {
    load::interleave("imported devices", ["Berth", "baseline"], options.rounds, async |build| {
        let directory = Directory::start(binaries[build], 3, None).await;
        options.devices as f64 / directory.import(0..options.devices).await.as_secs_f64()
    })
    .await;
}
