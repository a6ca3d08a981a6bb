//! Compares the CPU time of a Python app that uses Berth's client with that of one that uses redis-py.

use std::process::{Command, Stdio};

use crate::directory::Directory;
use crate::redis::Redis;
use crate::{agent, fleet, load};

const APP: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/benches/peers/python_app.py");
const CLIENT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/clients/python");
const NAMES: [&str; 2] = ["Berth", "redis-py"];
/// The title, the devices per call and the calls per round.
const SHAPES: [(&str, u64, u64); 2] = [
    ("a Python app's CPU time per lookup, one caller", 1, 3_000),
    ("a Python app's CPU time per device, in batches of 128", 128, 500),
];

pub async fn run(binary: &str, options: &crate::Options) {
    let redis = Redis::start(options.devices).await;
    let directory = Directory::start(binary, 3, None).await;
    directory.import(0..options.devices).await;
    tokio::time::sleep(load::SETTLE).await;
    let (_agent, agent_address) = agent::start(binary, &directory.cluster.endpoints(), &[]).await;
    let addresses = [agent_address, redis.address];

    for (title, size, calls) in SHAPES {
        load::interleave(" ns", title, &NAMES, options.rounds, async |index| {
            let mut app = Command::new("python3");
            app.env("PYTHONPATH", CLIENT).args(["-B", APP, NAMES[index], &addresses[index].to_string()]);
            app.args([options.devices, fleet::HUBS, size, calls].map(|number| number.to_string()));
            let output = tokio::task::block_in_place(|| app.stderr(Stdio::inherit()).output());
            let output = output.expect("python3 on PATH");
            assert!(output.status.success(), "the app failed; docs/performance.md shows what it needs");
            str::from_utf8(&output.stdout).unwrap().trim().parse().unwrap()
        })
        .await;
    }
}
