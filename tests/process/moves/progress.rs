//! Compares what the commands report about moves with the simulated devices.

use berth_tests::azure::{Azure, device};
use berth_tests::process::{Cli, Cluster, ClusterOptions, eventually};
use serde_json::{Value, json};

use crate::common::binary;
use crate::moves::cut_overs::HUBS;
use crate::moves::handover::populate;

pub const DEVICES: u64 = 4;

pub async fn start() -> (Azure, Cluster) {
    let azure = Azure::start(&HUBS.map(str::to_owned), DEVICES).await;
    let options = ClusterOptions { extra_config: azure.node_config(), ..ClusterOptions::default() };
    let cluster = Cluster::start(binary(), 3, options);
    cluster.wait_all_ready().await;
    populate(&cluster, &azure, DEVICES).await;
    (azure, cluster)
}

pub async fn status_when(cli: &Cli, number: u32, condition: impl Fn(&Value) -> bool) -> Value {
    let status = || cli.json(&format!("migrate status {number}"));
    eventually(|| async { Some(status()).filter(&condition) }).await.unwrap_or_else(|| panic!("{}", status()))
}

pub fn progress(switched: u64, confirmed: u64) -> Value {
    json!({ "members": DEVICES, "switched": switched, "confirmed": confirmed, "without_dps": 0 })
}

#[track_caller]
pub fn assert_says(output: &impl ToString, fragments: &[&str]) {
    let output = output.to_string();
    assert!(fragments.iter().all(|fragment| output.contains(fragment)), "expected {fragments:?} in {output}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_at_a_follower_returns_when_the_rollback_is_idle() {
    let (_azure, cluster) = start().await;
    let cli = cluster.cli((cluster.leader().await + 1) % 3);
    let [source, target] = HUBS;
    cli.ok(&format!("evacuate {source} --to {target} --reason test --nudge reprovision"));
    status_when(&cli, 1, |status| status["progress"] == progress(DEVICES, DEVICES)).await;
    cli.ok("migrate nudge 1 --off");
    cli.ok("migrate rollback 1");
    assert_says(&cli.run("migrate watch 1").err, &["4 unreachable devices"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn command_from_device_move_really_moves_the_device() {
    let (azure, cluster) = start().await;
    let (cli, id) = (cluster.cli(0), device(0));
    let moved = cli.run(&format!("device move {id} --to {}", HUBS[1]));
    assert_eq!(moved.code, Some(1), "{moved:?}");
    let command = moved.err.split_once("`berth ").unwrap().1.split_once('`').unwrap().0;
    let output = cli.run(&format!("{command} --nudge reprovision"));
    assert!(output.code == Some(0) && !output.err.contains("warning"), "{command}: {output:?}");
    status_when(&cli, 1, |status| status["progress"]["confirmed"] == 1).await;
    azure.wait_until(|status| status["hubs"][1]["connected"] == 1).await;
    assert_eq!(cli.json(&format!("device assign {id} --label ring=1"))["mapping_only"], Value::Null);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn run_succeeds_only_if_azure_confirms_all_devices() {
    let (azure, cluster) = start().await;
    let (cli, [source, target]) = (cluster.cli(0), HUBS);
    let canary = format!("migrate run {} --to {target} --nudge reprovision", device(0));
    let moved = cli.json(&canary);
    assert_eq!((&moved["phase"], &moved["plan"]["members"]), (&json!("SETTLING"), &json!(1)));
    azure.wait_until(|status| status["hubs"][1]["connected"] == 1).await;
    assert_says(&cli.run(&canary).err, &["`berth migrate status 1"]);

    // Without a nudge, the other devices stay where they are.
    let other = cluster.cli(0);
    let rest = std::thread::spawn(move || {
        other.run(&format!("migrate run --from {source} --to {target} --cut-over"))
    });
    let complete = || async { (cli.run("migrate complete 2 --stragglers 3").code == Some(0)).then_some(()) };
    eventually(complete).await.unwrap();
    let output = rest.join().unwrap();
    assert!(output.code == Some(1) && output.err.contains("confirmed only 0 of 3"), "{output:?}");
}
