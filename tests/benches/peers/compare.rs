//! Runs the same work on Berth and on the other systems.

use std::time::Duration;

use crate::Measurement::{Batch, Memory, Resolver, Single, Unary, Writes};
use crate::Options;
use crate::directory::Directory;
use crate::echo::Echo;
use crate::etcd::Etcd;
use crate::load::{self, BATCH, ONE_CALLER, Target, UNARY};
use crate::redis::Redis;

/// Time for the servers to finish their background work after loading.
const SETTLE: Duration = Duration::from_secs(10);

/// Starts only the systems that the selected measurements need.
pub async fn run(binary: &str, options: &Options) {
    let includes_any = |measurements: &[_]| measurements.iter().any(|one| options.includes(*one));
    if !includes_any(&[Memory, Single, Unary, Batch, Resolver, Writes]) {
        return;
    }
    let &Options { devices, rounds, .. } = options;
    eprintln!("loading {devices} devices");
    let etcd = if includes_any(&[Single, Writes]) { Some(Etcd::start(devices).await) } else { None };
    let redis =
        if includes_any(&[Memory, Batch, Resolver]) { Some(Redis::start(devices).await) } else { None };
    let mut builds = Vec::new();
    for (name, binary) in [("Berth", Some(binary)), ("baseline", options.baseline.as_deref())] {
        let Some(binary) = binary else { continue };
        let directory = Directory::start(binary, 3, None).await;
        println!("{name}, empty: {}", directory.memory());
        directory.import(0..devices).await;
        builds.push((name, directory));
    }
    tokio::time::sleep(SETTLE).await;

    if let Some(redis) = redis.as_ref().filter(|_| options.includes(Memory)) {
        let peer = redis.memory();
        println!("Redis: {peer}");
        for (name, directory) in &builds {
            let own = directory.memory();
            println!("{name}: {own}; {name} / Redis: {:.2}", own.resident as f64 / peer.resident as f64);
        }
    }
    let echo = Echo::start(binary, &builds[0].1.sample_response().await);
    // Writes come last, because they change the hubs that the reads expect.
    for (measurement, title, shape) in [
        (Single, "lookups, one caller", ONE_CALLER),
        (Unary, "lookups, 4 x 64 callers", UNARY),
        (Batch, "devices in batches of 128, 4 x 8 callers", BATCH),
        (Resolver, "Resolver, 256 callers", UNARY),
        (Writes, "writes, 4 x 64 callers", UNARY),
    ] {
        if !options.includes(measurement) {
            continue;
        }
        let mut targets = Vec::new();
        for (name, directory) in &builds {
            let call = match measurement {
                Resolver => directory.resolve(),
                Writes => directory.assign().await,
                _ => directory.lookup().await,
            };
            targets.push(Target { name, devices, call });
        }
        let (name, call) = match measurement {
            Single => ("etcd", etcd.as_ref().unwrap().get().await),
            Writes => ("etcd", etcd.as_ref().unwrap().put().await),
            Unary => ("echo", echo.lookup()),
            _ => ("Redis", redis.as_ref().unwrap().get()),
        };
        targets.push(Target { name, devices, call });
        load::compare(title, shape, rounds, &targets).await;
    }
}
