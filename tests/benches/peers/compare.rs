//! Runs the same work on Berth, on other builds of it, and on another system.

use std::time::Duration;

use berth_tests::process::{ClusterOptions, Security, role_file};

use crate::Measurement::{self, Batch, Client, Many, Mixed, Resolver, Single, Unary, Writes};
use crate::directory::{Directory, start_all};
use crate::etcd::Etcd;
use crate::load::{self, BATCH, Call, CpuTime, ONE_CALLER, SETTLE, Shape, Target, UNARY, WRITES};
use crate::redis::Redis;
use crate::{Build, Options, clients};

const MIXED_TIME: Duration = Duration::from_secs(2);
const WITHOUT_IDS: &str = "writes without request IDs";

/// Writes come last, because they change the hubs that the reads expect and slow down etcd's reads.
const RATES: [(Measurement, &str, Shape); 10] = [
    (Single, "lookups, one caller", ONE_CALLER),
    (Unary, "lookups, 4 x 64 callers", UNARY),
    (Batch, "devices in batches of 128, 4 x 8 callers", BATCH),
    (Client, "Client::batch_lookup, 32 callers x 128", BATCH),
    (Many, "resolve_many, 32 callers x 128", BATCH),
    (Resolver, "resolve, one caller", ONE_CALLER),
    (Resolver, "resolve, 256 callers", UNARY),
    (Resolver, "resolve, 2,048 callers", Shape { callers: 2_048, ..UNARY }),
    (Writes, "writes, 4 x 64 callers", WRITES),
    (Writes, WITHOUT_IDS, WRITES),
];

/// Starts only the systems that the selected measurements need.
pub async fn run(builds: &[Build], options: &Options) {
    if !options.includes_any(&[Single, Unary, Batch, Client, Many, Mixed, Resolver, Writes]) {
        return;
    }
    let &Options { devices, rounds, .. } = options;
    eprintln!("loading {devices} devices");
    let etcd = if options.includes_any(&[Single, Writes]) { Some(Etcd::start(devices).await) } else { None };
    let redis = if options.includes_any(&[Batch, Client, Many, Mixed, Resolver]) {
        Some(Redis::start(devices).await)
    } else {
        None
    };
    let directories = start_all(builds, devices).await;
    tokio::time::sleep(SETTLE).await;

    if let Some(redis) = redis.as_ref().filter(|_| options.includes(Mixed)) {
        let mut calls = Vec::from_iter(
            directories.iter().map(|directory| clients::resolve(&directory.cluster.endpoints())),
        );
        calls.push(redis.get());
        mixed(&[Build::names(builds), vec!["Redis"]].concat(), &calls, options).await;
    }
    for (measurement, title, shape) in RATES.into_iter().filter(|row| options.includes(row.0)) {
        let (mut targets, mut cpu_times) = (Vec::new(), Vec::<CpuTime>::new());
        for (build, directory) in builds.iter().zip(&directories) {
            let call = match measurement {
                Client => clients::batch_lookup(&directory.cluster.endpoints()),
                Many | Resolver => clients::resolve(&directory.cluster.endpoints()),
                Writes => directory.assign(title != WITHOUT_IDS).await,
                _ => directory.lookup().await,
            };
            targets.push(Target { name: build.name, devices, call });
            cpu_times.push(Box::new(|| directory.cpu_time()));
        }
        let (name, call) = match measurement {
            Single => ("etcd", etcd.as_ref().unwrap().get().await),
            Writes => ("etcd", etcd.as_ref().unwrap().put().await),
            Unary => ("echo", directories[0].echo(&builds[0].binary).await),
            _ => ("Redis", redis.as_ref().unwrap().get()),
        };
        targets.push(Target { name, devices, call });
        match measurement {
            Single | Writes => cpu_times.push(Box::new(|| etcd.as_ref().unwrap().cpu_time())),
            Unary => cpu_times.clear(),
            _ => cpu_times.push(Box::new(|| redis.as_ref().unwrap().cpu_time())),
        }
        load::compare(title, shape, rounds, &targets, &cpu_times).await;
    }
}

/// Measures one caller of single lookups, while 32 others look up batches through the same client.
async fn mixed(names: &[&'static str], calls: &[Call], &Options { devices, rounds, .. }: &Options) {
    let results = load::run_rounds(names.len(), rounds, async |system| {
        let batches = Target { name: names[system], devices, call: calls[system].clone() };
        load::latency_beside(&calls[system], &batches, BATCH, MIXED_TIME).await
    })
    .await;
    load::report(" µs", "resolve beside resolve_many: 99th percentile", names, &results, 0);
}

/// Compares single lookups with TLS and roles to those without, and to etcd with TLS and client certificates.
pub async fn tls(binary: &str, &Options { devices, rounds, .. }: &Options) {
    let options =
        ClusterOptions { security: Security::Tls, access: Some(role_file()), ..ClusterOptions::production() };
    let secured = Directory::with_options(binary, 3, options).await;
    let etcd = Etcd::with_options(devices, &[], Some(secured.cluster.certs().node())).await;
    secured.import(0..devices).await;
    let plain = Directory::start(binary, 3, None).await;
    plain.import(0..devices).await;
    tokio::time::sleep(SETTLE).await;
    let targets = [
        Target { name: "Berth TLS", devices, call: secured.lookup().await },
        Target { name: "Berth", devices, call: plain.lookup().await },
        Target { name: "etcd TLS", devices, call: etcd.get().await },
    ];
    let cpu_times: [CpuTime; 3] =
        [Box::new(|| secured.cpu_time()), Box::new(|| plain.cpu_time()), Box::new(|| etcd.cpu_time())];
    load::compare("lookups with TLS, one caller", ONE_CALLER, rounds, &targets, &cpu_times).await;
    load::compare("lookups with TLS, 4 x 64 callers", UNARY, rounds, &targets, &cpu_times).await;
}

/// Compares a first `Follow` with the `Lookup` of each build.
pub async fn follow(builds: &[Build], &Options { devices, rounds, .. }: &Options) {
    let directories = start_all(builds, devices).await;
    tokio::time::sleep(SETTLE).await;
    let mut targets = vec![Target { name: "Follow", devices, call: directories[0].follow().await }];
    let mut cpu_times: Vec<CpuTime> = vec![Box::new(|| directories[0].cpu_time())];
    for (build, directory) in builds.iter().zip(&directories) {
        targets.push(Target { name: build.name, devices, call: directory.lookup().await });
        cpu_times.push(Box::new(|| directory.cpu_time()));
    }
    load::compare(
        "a first Follow and each build's Lookup, 4 x 64 callers",
        UNARY,
        rounds,
        &targets,
        &cpu_times,
    )
    .await;
}

/// Each round imports the devices into a new cluster.
pub async fn imports(builds: &[Build], options: &Options) {
    load::interleave("/s", "imported devices", &Build::names(builds), options.rounds, async |build| {
        let directory = Directory::start(&builds[build].binary, 3, None).await;
        options.devices as f64 / directory.import(0..options.devices).await.as_secs_f64()
    })
    .await;
}

/// Each round fills new servers, and lets them settle.
pub async fn memory(builds: &[Build], id: fn(u64) -> String, &Options { devices, rounds, .. }: &Options) {
    let names = [Build::names(builds), vec!["Redis"]].concat();
    let results = load::run_rounds(names.len(), rounds, async |system| {
        let Some(build) = builds.get(system) else {
            let (empty, full) = (Redis::start(0).await, Redis::start_as(devices, id).await);
            tokio::time::sleep(SETTLE).await;
            return [full.memory(), empty.memory()].map(|memory| memory.resident as f64 / 1e6);
        };
        let directory = Directory::start(&build.binary, 3, None).await;
        let empty = directory.memory();
        directory.import_as(0..devices, id).await;
        tokio::time::sleep(SETTLE).await;
        [directory.memory(), empty].map(|memory| memory.resident as f64 / 1e6)
    })
    .await;
    load::report(" MB", "resident memory of the largest node", &names, &results, 0);
    load::report(" MB", "  when empty", &names, &results, 1);
}
