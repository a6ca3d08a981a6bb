//! The time to plan a balance, compared with an export of the same devices.

use berth_tests::process::Cluster;
use serde_json::json;

use super::backup::{berth, report, seconds};
use super::{binary, production_options};

const ROUNDS: usize = 7;
const HUBS: u64 = 200;

pub async fn measure() {
    let devices: u64 = std::env::var("BERTH_DEVICES").map_or(1_000_000, |count| count.parse().unwrap());
    let cluster = Cluster::start(binary(), 1, production_options());
    cluster.wait_all_ready().await;
    let (cli, temporary) = (cluster.cli(0), tempfile::tempdir().unwrap());
    let dir = temporary.path().display();
    let hub = |no| json!({"name": format!("h{no}.example"), "stamp": "s", "capacity": {"soft": 2 * devices / HUBS}});
    let topology = json!({"stamps": [{"name": "s"}], "hubs": (0..HUBS).map(hub).collect::<Vec<_>>()});
    std::fs::write(format!("{dir}/topology.json"), topology.to_string()).unwrap();
    cli.ok(&format!("apply -f {dir}/topology.json"));
    // The square root spreads the hubs evenly from empty to full.
    let row = |no: u64| format!("device-{no:09},h{}.example\n", (no * HUBS * HUBS / devices).isqrt());
    let rows: String = (0..devices).map(row).collect();
    std::fs::write(format!("{dir}/devices.csv"), format!("device_id,hub\n{rows}")).unwrap();
    cli.ok(&format!("import {dir}/devices.csv"));
    let plan = cli.json("balance");
    assert_eq!(plan["meets_goal"], true);
    let moves = plan["moves"].as_array().unwrap().len();
    println!("balance of {devices} devices on {HUBS} hubs: {} devices in {moves} moves", plan["devices"]);

    let endpoint = cluster.nodes()[0].client;
    let run = async |command: &str| berth(&format!("{command} --endpoints {endpoint}")).await.unwrap();
    let mut pairs = Vec::new();
    for _ in 0..ROUNDS {
        pairs.push((seconds(run("balance")).await, seconds(run("export")).await));
    }
    report("seconds to plan / to export", "at most 1", pairs.into_iter());
}
