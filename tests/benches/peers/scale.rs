//! Berth with more devices and more nodes.

use std::time::{Duration, Instant};

use berth_tests::process::{Cluster, Health};
use futures_util::future::join_all;

use crate::directory::Directory;
use crate::load::{self, ONE_CALLER, Target, UNARY};
use crate::{Build, Options};

/// The last checkpoint of a huge node can outlast one wait for its exit.
const STOP_WAITS: usize = 5;
const LEARNERS: usize = 3;
const LEARNER_ROUND: Duration = Duration::from_secs(5);
/// Devices per file, which limits the disk space that an import needs.
const FILE_DEVICES_MAX: u64 = 10_000_000;
/// Under light load, a node checkpoints when 3.1% of its devices have changed. This is the longest replay then.
const CHANGED_PERCENT: u64 = 3;

/// Imports ten times `devices`, restarts the cluster, and adds a node.
pub async fn large(binary: &str, devices: u64) {
    let total = 10 * devices;
    let mut directory = Directory::start(binary, 3, None).await;
    let first = directory.import(0..devices).await;
    let all = first + directory.import(devices..total).await;
    let (first, all) = (devices as f64 / first.as_secs_f64(), total as f64 / all.as_secs_f64());
    println!("import of {total} devices: {all:.0}/s, the first tenth {first:.0}/s, ratio {:.2}", all / first);
    println!("after the import: {}", directory.memory());

    (0..3).for_each(|node| directory.cluster.kill(node));
    let after_import = start_all(&mut directory.cluster).await;
    (0..3).for_each(|node| assert!(directory.cluster.stop(node).success()));
    let stopped = start_all(&mut directory.cluster).await;
    println!("restart after SIGTERM: {stopped:.1} s; {}", directory.memory());
    directory.import(total..total + total * CHANGED_PERCENT / 100).await;
    (0..3).for_each(|node| directory.cluster.kill(node));
    let after_changes = start_all(&mut directory.cluster).await;
    for (moment, seconds) in
        [("after changes to 3%", after_changes), ("at the end of the import", after_import)]
    {
        println!("restart after kill -9 {moment}: {seconds:.1} s, ratio {:.2}", seconds / stopped);
    }

    let started = Instant::now();
    let node = directory.cluster.join();
    directory.cluster.wait_ready(node, Health::Read).await;
    println!("a new node serves lookups after {:.1} s", started.elapsed().as_secs_f64());
    let target = Target { name: "new node", devices: total, call: directory.lookup_at(node).await };
    load::rate(&target, load::BATCH, Duration::from_secs(1)).await;
}

/// Imports ten times the devices into a new node in each round. Then restarts the nodes of the last round.
pub async fn growth(builds: &[Build], options: &Options) {
    let (&Options { devices, rounds, .. }, names) = (options, Build::names(builds));
    let (total, mut nodes) = (10 * devices, Vec::from_iter(builds.iter().map(|_| None)));
    let imports = load::run_rounds(builds.len(), rounds, async |build| {
        nodes[build] = None;
        let node = nodes[build].insert(Directory::start(&builds[build].binary, 1, None).await);
        let first = node.import(0..devices).await;
        let all = first + node.import(devices..total).await;
        // A running node would write its checkpoint during the next measurement.
        assert!(node.cluster.stop(0).success());
        let (first, all) = (devices as f64 / first.as_secs_f64(), total as f64 / all.as_secs_f64());
        [all, 100.0 * all / first]
    })
    .await;
    load::report("/s", &format!("one node: import of {total} devices"), &names, &imports, 0);
    load::report("%", "  against the rate of the first tenth", &names, &imports, 1);

    let mut nodes = Vec::from_iter(nodes.into_iter().flatten());
    for is_crash in [false, true] {
        for node in &mut nodes {
            start_all(&mut node.cluster).await;
            if is_crash {
                node.import(total..total + total * CHANGED_PERCENT / 100).await;
            }
        }
        let starts = load::run_rounds(builds.len(), rounds, async |build| {
            let cluster = &mut nodes[build].cluster;
            if is_crash {
                cluster.kill(0)
            } else {
                assert!(cluster.stop(0).success())
            }
            [1e3 * start_all(cluster).await]
        })
        .await;
        let title = if is_crash { "start after changes to 3% and kill -9" } else { "start after SIGTERM" };
        load::report(" ms", title, &names, &starts, 0);
        nodes.iter_mut().for_each(|node| node.cluster.kill(0));
    }
}

/// Returns the seconds until all nodes serve lookups.
async fn start_all(cluster: &mut Cluster) -> f64 {
    let started = Instant::now();
    (0..cluster.nodes().len()).for_each(|node| cluster.spawn(node));
    cluster.wait_all_ready().await;
    started.elapsed().as_secs_f64()
}

/// Imports a hundred and ten times the devices into one node each. Stops each node at the end of its import, and starts it.
pub async fn huge(binary: &str, options: &Options) {
    let (mut targets, mut directories, mut starts) = (Vec::new(), Vec::new(), Vec::new());
    for (name, devices) in [("huge", 100 * options.devices), ("large", 10 * options.devices)] {
        let mut directory = Directory::start(binary, 1, None).await;
        for first in (0..devices).step_by(FILE_DEVICES_MAX as usize) {
            let end = devices.min(first + FILE_DEVICES_MAX);
            let time = directory.import(first..end).await;
            println!("up to {end} devices in {time:.1?}: {}", directory.memory());
        }
        let (cluster, stopping) = (&mut directory.cluster, Instant::now());
        cluster.signal(0, rustix::process::Signal::TERM);
        assert!((0..STOP_WAITS).find_map(|_| cluster.wait_for_exit(0)).expect("the node exits").success());
        let (stop, start) = (stopping.elapsed(), start_all(cluster).await);
        println!("stop in {stop:.1?}, start in {start:.1} s: {}", directory.memory());
        starts.push(start / devices as f64);
        targets.push(Target { name, devices, call: directory.lookup().await });
        directories.push(directory);
    }
    println!("start per device, huge / large: {:.2}", starts[0] / starts[1]);
    load::compare("lookups on one node, 4 x 64 callers", UNARY, options.rounds, &targets, &[]).await;
}

/// Adds learners one by one. One caller per learner is the worst case, because no lookups share a read barrier.
pub async fn learners(binary: &str) {
    let mut directory = Directory::start(binary, 3, None).await;
    directory.import(0..1).await;
    let leader = directory.cluster.leader().await;
    let mut targets = Vec::new();
    println!("the leader's CPU time, in percent of a core");
    for count in 0..=LEARNERS {
        if count > 0 {
            let node = directory.cluster.join();
            directory.cluster.wait_ready(node, Health::Read).await;
            targets.push(Target { name: "learner", devices: 1, call: directory.lookup_at(node).await });
        }
        let cpu_time = || directory.cluster.cpu_time(leader);
        let percent_since = |start| 100.0 * Duration::div_duration_f64(cpu_time() - start, LEARNER_ROUND);
        let start = cpu_time();
        tokio::time::sleep(LEARNER_ROUND).await;
        print!("  {count} learners: {:.1} idle", percent_since(start));
        for shape in [ONE_CALLER, UNARY].into_iter().filter(|_| count > 0) {
            let start = cpu_time();
            let rates = join_all(targets.iter().map(|target| load::rate(target, shape, LEARNER_ROUND))).await;
            let (percent, rate) = (percent_since(start), rates.iter().sum::<f64>());
            print!("; {percent:.1} with {} callers each ({rate:.0} lookups/s)", shape.callers);
        }
        println!();
    }
}
