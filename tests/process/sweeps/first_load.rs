//! A first load by `berth reconcile sweep` survives a killed leader, within its limits on memory and calls.
//!
//! Set `BERTH_LOAD_DEVICES=1000000` to load a full hub.

use std::time::{Duration, Instant};

use berth_emulator::Command;
use berth_proto::v1;
use berth_proto::v1::reconcile_service_client::ReconcileServiceClient;
use berth_tests::azure::{Azure, device, emulator};
use berth_tests::emulator::Devices;
use berth_tests::process::{Cluster, ClusterOptions, WAIT_TIMEOUT};

use crate::common::binary;
use crate::moves::cut_overs::HUBS;
use crate::moves::handover::populate;

const DEVICES: u32 = 3_000;
const MEMORY_MAX: u64 = 512 << 20;
/// The emulator seeds at most this many devices at once.
const SEED_MAX: u32 = 200_000;
const PAGE_ROWS: usize = 100;

fn devices() -> u32 {
    std::env::var("BERTH_LOAD_DEVICES").map_or(DEVICES, |count| count.parse().unwrap())
}

/// Like `eventually`, with a timeout that grows with the fleet.
async fn wait_until(condition: impl AsyncFn() -> bool) {
    let reached = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT + Duration::from_millis(2) * devices(), reached).await.unwrap();
}

/// Counts the queries and the reads of single devices. The devices' own registrations do not count.
fn calls(azure: &Azure) -> u64 {
    let is_read = |operation: &str| operation.ends_with(".query") || operation.ends_with(".get");
    let calls = azure.running().calls();
    calls.iter().filter(|((operation, _), _)| is_read(operation)).map(|(_, count)| count).sum()
}

async fn load_and_kill_leader(azure: &Azure) {
    let devices = u64::from(devices());
    let options = ClusterOptions { extra_config: azure.node_config(), ..ClusterOptions::production() };
    let mut cluster = Cluster::start(binary(), 3, options);
    cluster.wait_all_ready().await;
    populate(&cluster, azure, 0).await;
    let leader = cluster.leader().await;
    let survivor = (leader + 1) % 3;
    // The outage of the empty hub keeps the sweep from ending before the kill.
    let outage = |out| azure.running().command(Command::Outage { service: HUBS[1].to_owned(), out });
    outage(true).await.unwrap();
    let calls_before = calls(azure);
    let started = Instant::now();

    let cli = cluster.cli(survivor);
    let command = tokio::task::spawn_blocking(move || cli.run("reconcile sweep --watch"));
    wait_until(async || {
        let mut client = ReconcileServiceClient::new(cluster.long_timeout_channel(leader));
        let response = client.get_sweep(v1::GetSweepRequest {}).await.ok();
        response
            .and_then(|response| response.into_inner().sweep)
            .is_some_and(|sweep| sweep.rows >= devices / 4)
    })
    .await;
    let mut peaks = vec![cluster.memory(leader).peak];
    cluster.kill(leader);
    outage(false).await.unwrap();
    cluster.spawn(leader);
    wait_until(async || command.is_finished()).await;

    let output = command.await.unwrap();
    let calls = calls(azure) - calls_before;
    peaks.extend((0..3).map(|node| cluster.memory(node).peak));
    let mib = Vec::from_iter(peaks.iter().map(|peak| peak >> 20));
    println!(
        "{devices} devices: {:?}, {calls} calls, peaks of {mib:?} MiB\n{}",
        started.elapsed(),
        output.out
    );
    assert_eq!(output.code, Some(0), "{output:?}");
    assert!(output.err.contains("the sweep starts again"), "{output:?}");
    assert!(output.out.contains("No unresolved drift"), "{output:?}");
    let cli = cluster.cli(survivor);
    assert_eq!(cli.json("reconcile sweep --dry-run")["plan"][0]["devices"], devices);
    assert_eq!(cli.json(&format!("lookup {}", device(devices - 1)))["hub"], HUBS[0]);
    assert!(calls * 10 <= devices, "{calls} calls");
    assert!(peaks.iter().all(|peak| *peak <= MEMORY_MAX), "{mib:?} MiB");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn load_of_a_group_survives_a_killed_leader() {
    let fleet = Devices::new("sim-", devices()).group("fleet").spread_ms((devices() / 10).into());
    let azure = Azure::start_with(emulator(&HUBS).page_rows(PAGE_ROWS).devices(fleet)).await;
    wait_until(async || azure.status().await["hubs"][0]["connected"] == devices()).await;
    load_and_kill_leader(&azure).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn load_of_individual_enrollments_survives_a_killed_leader() {
    let azure = Azure::start_with(emulator(&HUBS).page_rows(PAGE_ROWS)).await;
    for first in (0..devices()).step_by(SEED_MAX as usize) {
        let seed = Command::Seed {
            dps: azure.scope().service_host.unwrap(),
            hub: HUBS[0].to_owned(),
            prefix: "sim-".to_owned(),
            registration_prefix: Some("registration-".to_owned()),
            first,
            count: SEED_MAX.min(devices() - first),
        };
        azure.running().command(seed).await.unwrap();
    }
    load_and_kill_leader(&azure).await;
}
