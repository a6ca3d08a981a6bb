//! Tests the Azure hold and the client library after a restore.

use std::path::Path;
use std::time::Duration;

use berth_azure::IfMatch;
use berth_azure::hub::{DeviceStatus, MOVE_MARKER};
use berth_azure::id::DeviceId;
use berth_client::{
    ApiError, Client, Options, Resolver, ResolverOptions, at_least, bounded, linearizable, local,
};
use berth_emulator::Command;
use berth_proto::{ReadToken, v1};
use berth_tests::azure::{Azure, HOOK_CODE, SCOPE, device};
use berth_tests::final_check::expect_errors;
use berth_tests::process::{Cluster, ClusterOptions, WAIT_TIMEOUT, eventually};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::common::binary;
use crate::moves::cut_overs::HUBS;
use crate::moves::handover::populate;

pub const DEVICES: u64 = 6;
/// An empty hub. Its outage keeps a sweep from completing while DPS is available.
const SPARE_HUB: &str = "spare.azure-devices.net";
/// Longer than a new leader waits before it writes to Azure.
const WRITE_OPPORTUNITY: Duration = Duration::from_secs(4);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sweep_adopts_moves_before_any_write_reaches_dps() {
    let (azure, mut cluster, dir) = start_with_azure(binary(), 1).await;
    let dps = azure.scope().service_host.unwrap();
    run(&cluster, &format!("scope update {SCOPE} --repair enforce"));
    set_outage(&azure, &dps, true).await;
    run(&cluster, &format!("migrate create {} --to {} --automatic --nudge reprovision", device(5), HUBS[1]));
    wait_for_output(&cluster, "migrate status 1", "MOVING").await;
    restore(&mut cluster, dir.path(), "");
    set_outage(&azure, &dps, false).await;
    set_outage(&azure, SPARE_HUB, true).await;
    azure.place_devices(vec![(device(0), HUBS[1].to_owned())]).await;
    let writes = enrollment_writes(&azure).await;

    cluster.spawn(0);
    wait_for_output(&cluster, &format!("lookup {}", device(0)), HUBS[1]).await;
    cluster.kill(0);
    cluster.spawn(0);
    cluster.join();
    cluster.wait_all_ready().await;
    wait_for_output(&cluster, "cluster promote n2", "").await;
    wait_for_output(&cluster, "cluster transfer n2", "").await;
    tokio::time::sleep(WRITE_OPPORTUNITY).await;
    assert_eq!(enrollment_writes(&azure).await, writes);
    for node in 0..2 {
        assert_on_hold(&cluster, node).await;
    }
    wait_for_output(&cluster, "migrate resume 1", "").await;
    wait_for_output(&cluster, "migrate status 1", "berth reconcile resume").await;

    set_outage(&azure, SPARE_HUB, false).await;
    // A new leader sweeps at once, while the current one backs off.
    wait_for_output(&cluster, "cluster transfer n1", "").await;
    wait_for_output(&cluster, "migrate status 1", "COMPLETED").await;
    assert_eq!(enrollment_writes(&azure).await, writes + 1, "only the member's enrollment changes");
    assert!(call_hook(&cluster, 0).await.contains(HUBS[1]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_migrations_are_paused_and_undo_moves_made_after_the_backup() {
    let (azure, mut cluster, dir) = start_with_azure(binary(), 1).await;
    let list = |devices: std::ops::Range<u64>| devices.map(device).collect::<Vec<_>>().join(" ");
    run(&cluster, &format!("migrate create {} --to {} --wave 1", list(0..4), HUBS[1]));
    run(&cluster, &format!("migrate create {} --to {} --cut-over", list(4..6), HUBS[1]));
    run(&cluster, "migrate start 1");
    let file = dir.path().join("backup");
    run(&cluster, &format!("backup --out {}", file.display()));
    run(&cluster, "migrate release 1");
    run(&cluster, "migrate start 2");
    azure.wait_until(|status| status["dps"][0]["rewrites"] == DEVICES).await;
    azure.place_devices([1, 3, 5].map(|no| (device(no), HUBS[1].to_owned())).to_vec()).await;
    cluster.kill(0);
    restore_from(&cluster, &file, "");
    // The rollback and the cancellation come before the sweep can list anything.
    let dps = azure.scope().service_host.unwrap();
    set_outage(&azure, &dps, true).await;
    cluster.spawn(0);
    for (no, undo) in [(1, "rollback"), (2, "cancel")] {
        wait_for_output(&cluster, &format!("migrate status {no}"), "PAUSED").await;
        run(&cluster, &format!("migrate {undo} {no}"));
    }
    set_outage(&azure, &dps, false).await;

    azure.wait_until(|status| status["dps"][0]["rewrites"] == 2 * DEVICES).await;
    azure.place_devices([1, 3, 5].map(|no| (device(no), HUBS[0].to_owned())).to_vec()).await;
    for (no, members) in [(1, 4), (2, 2)] {
        wait_for_output(&cluster, &format!("migrate status {no} -v"), &format!("rolled_back={members}"))
            .await;
    }
    let rows = run(&cluster, &format!("lookup {}", list(0..DEVICES)));
    assert!(rows.as_array().unwrap().iter().all(|row| row["hub"] == HUBS[0]), "{rows}");
    cluster.recount(0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resume_ends_hold_except_in_a_copy() {
    let (azure, mut cluster, dir) = start_with_azure(binary(), 1).await;
    set_outage(&azure, SPARE_HUB, true).await;
    restore(&mut cluster, dir.path(), "");
    cluster.spawn(0);
    assert_on_hold(&cluster, 0).await;
    assert_eq!(run(&cluster, "reconcile resume")["was_on_hold"], true);
    cluster.kill(0);
    cluster.spawn(0);
    cluster.wait_all_ready().await;
    assert_eq!(run(&cluster, "reconcile resume")["was_on_hold"], false);
    assert!(call_hook(&cluster, 0).await.starts_with("HTTP/1.1 200"));

    set_outage(&azure, SPARE_HUB, false).await;
    restore(&mut cluster, dir.path(), "--as-new-cluster");
    cluster.spawn(0);
    cluster.wait_all_ready().await;
    run(&cluster, "reconcile sweep --watch");
    let (code, output) = try_run(&cluster, "reconcile resume");
    assert!(code != 0 && output.contains("--as-new-cluster"), "{output}");
    assert_on_hold(&cluster, 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn markers_from_after_the_backup_are_released_without_a_sweep() {
    let (azure, mut cluster, dir) = start_with_azure(binary(), 1).await;
    restore(&mut cluster, dir.path(), "");
    // The lost cluster was disconnecting one device at its source, and another had moved with its marker.
    azure.place_devices(vec![(device(1), HUBS[1].to_owned())]).await;
    let dps = azure.scope().service_host.unwrap();
    set_outage(&azure, &dps, true).await;
    let marked = [0, 1].map(|no| (azure.hub(HUBS[no]), DeviceId::new(&device(no as u64)).unwrap()));
    for (hub, id) in &marked {
        let mut identity = hub.identity(id).await.unwrap();
        identity.status = Some(DeviceStatus::Disabled);
        identity.status_reason = Some(MOVE_MARKER.to_owned());
        hub.put_identity(&identity, &IfMatch::Any).await.unwrap();
    }

    cluster.spawn(0);
    cluster.wait_all_ready().await;
    assert_eq!(run(&cluster, "reconcile resume")["was_on_hold"], true);
    for (hub, id) in &marked {
        let released = eventually(|| async { hub.identity(id).await.unwrap().is_enabled().then_some(()) });
        assert!(released.await.is_some(), "{id} stays disabled\n{}", cluster.logs());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_follows_restore_and_ignores_superseded_node() {
    let _expected = expect_errors(&["this node is superseded"]);
    let dir = TempDir::new().unwrap();
    let [mut old, mut new] = [(); 2].map(|()| Cluster::start(binary(), 1, ClusterOptions::default()));
    new.kill(0);
    old.wait_all_ready().await;
    run(&old, "stamp create s");
    for hub in HUBS {
        run(&old, &format!("hub create {hub} --stamp s"));
    }
    run(&old, &format!("device assign d --hub {}", HUBS[0]));
    let file = dir.path().join("backup");
    run(&old, &format!("backup --out {}", file.display()));
    for device in ["d", "lost"] {
        run(&old, &format!("device assign {device} --hub {}", HUBS[1]));
    }
    let endpoints = [&old, &new].map(|cluster| cluster.endpoints()[0].to_string());
    let client =
        Client::connect(&endpoints, Options { deadline: WAIT_TIMEOUT, ..Options::default() }).unwrap();
    client.lookup("d", None).await.unwrap();
    let token = client.token().unwrap();
    let printed = run(&old, "lookup d").to_string();
    let printed = printed.split("token\":\"").nth(1).unwrap().split('"').next().unwrap();

    let mut ahead = ReadToken::decode(&token).unwrap();
    ahead.revision.0 += 1;
    let error = client.lookup("d", at_least(ahead.encode())).await.unwrap_err();
    assert_eq!(error.api_error().map(ApiError::reason), Some("DIRECTORY_WENT_BACK"), "{error}");

    old.kill(0);
    restore_from(&new, &file, "");
    new.spawn(0);
    new.wait_all_ready().await;
    let error = client.lookup("d", at_least(&token)).await.unwrap_err();
    let Some(ApiError::TokenBeforeRestore { asked: 0, actual }) = error.api_error() else {
        panic!("{error}")
    };
    let (code, output) = try_run(&new, &format!("lookup d --consistency at-least:{printed}"));
    assert!(code == 1 && output.contains(&format!("restore epoch 0, now {actual}")), "{code} {output}");
    let released = eventually(|| async { new.log(0).contains("the Azure hold ended").then_some(()) });
    released.await.expect("a cluster without Azure needs no sweep");

    // Only the superseded node responds.
    new.kill(0);
    old.spawn(0);
    old.wait_all_ready().await;
    let hasty = client.with_deadline(Duration::from_millis(200));
    for level in
        [linearizable(), bounded(Duration::from_secs(60)), local(), client.token().and_then(at_least)]
    {
        assert!(hasty.lookup("d", level).await.unwrap_err().is_unavailable());
    }
    assert!(hasty.lookup("unknown", None).await.unwrap_err().is_unavailable());
    hasty.remove(v1::RemoveRequest { device_id: "lost".to_owned(), ..Default::default() }).await.unwrap_err();

    new.spawn(0);
    new.wait_all_ready().await;
    let resolver = Resolver::new(client.clone(), ResolverOptions::default()).unwrap();
    for _ in 0..10 {
        assert_eq!(resolver.resolve("d").await.unwrap().hub, HUBS[0]);
    }
    assert_eq!(*client.restores().borrow(), 1);
}

/// Starts the emulator and a cluster that has imported its devices.
pub async fn start_with_azure(binary: impl AsRef<Path>, nodes: usize) -> (Azure, Cluster, TempDir) {
    let azure = Azure::start(&[HUBS[0], HUBS[1], SPARE_HUB].map(str::to_owned), DEVICES).await;
    let options = ClusterOptions { extra_config: azure.node_config(), ..ClusterOptions::default() };
    let (cluster, dir) = (Cluster::start(binary, nodes, options), TempDir::new().unwrap());
    cluster.wait_all_ready().await;
    run(&cluster, "stamp create spare");
    run(&cluster, &format!("hub create {SPARE_HUB} --stamp spare"));
    populate(&cluster, &azure, 0).await;
    let rows: Vec<_> = (0..DEVICES).map(|no| format!("{},{},{SCOPE}", device(no), HUBS[0])).collect();
    let file = dir.path().join("devices.csv");
    std::fs::write(&file, format!("device_id,hub,scope\n{}\n", rows.join("\n"))).unwrap();
    run(&cluster, &format!("import {}", file.display()));
    (azure, cluster, dir)
}

/// Backs up the only node, kills it and restores its data directory.
fn restore(cluster: &mut Cluster, dir: &Path, flags: &str) {
    let file = dir.join(format!("backup{flags}"));
    run(cluster, &format!("backup --out {}", file.display()));
    cluster.kill(0);
    restore_from(cluster, &file, flags);
}

fn restore_from(cluster: &Cluster, file: &Path, flags: &str) {
    let data = &cluster.nodes()[0].data_dir;
    // The node may have been killed before it created the directory.
    let _ = std::fs::remove_dir_all(data);
    run(cluster, &format!("restore {} --data-dir {} --node-name n1 {flags}", file.display(), data.display()));
}

async fn assert_on_hold(cluster: &Cluster, node: usize) {
    cluster.wait_all_ready().await;
    let shown = eventually(|| async {
        let response = call_hook(cluster, node).await;
        assert!(response.starts_with("HTTP/1.1 503"), "{response}");
        let conditions = cluster.status(node).await?.conditions;
        let is_shown = conditions.iter().any(|condition| condition.kind == "AZURE_HOLD")
            && cluster.metric(node, "berth_condition{kind=\"AZURE_HOLD\"}") == Some(1)
            && cluster.log(node).contains("AZURE_HOLD");
        (is_shown && response.contains("on hold")).then_some(())
    });
    assert!(shown.await.is_some(), "{}", cluster.logs());
}

/// Requests a hub for the first device, and returns the HTTP response.
async fn call_hook(cluster: &Cluster, node: usize) -> String {
    call_hook_for(cluster, node, &device(0), HOOK_CODE).await
}

pub async fn call_hook_for(cluster: &Cluster, node: usize, registration: &str, code: &str) -> String {
    let id = json!({ "registrationId": registration });
    let body =
        json!({ "individualEnrollment": id, "deviceRuntimeContext": id, "linkedHubs": HUBS }).to_string();
    let request = format!(
        "POST /hooks/dps/allocate?scope={SCOPE}&code={code} HTTP/1.1\r\nhost: berth\r\nconnection: close\r\n\
         content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    let mut stream = tokio::net::TcpStream::connect(cluster.nodes()[node].http).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

async fn set_outage(azure: &Azure, service: &str, out: bool) {
    azure.running().command(Command::Outage { service: service.to_owned(), out }).await.unwrap();
}

async fn enrollment_writes(azure: &Azure) -> u64 {
    azure.status().await["dps"][0]["rewrites"].as_u64().unwrap()
}

/// Repeats a command until it succeeds and prints `expected`.
pub async fn wait_for_output(cluster: &Cluster, command: &str, expected: &str) {
    let printed = eventually(|| async {
        let (code, output) = try_run(cluster, command);
        (code == 0 && output.contains(expected)).then_some(())
    });
    assert!(printed.await.is_some(), "{command}: {}\n{}", try_run(cluster, command).1, cluster.logs());
}

pub fn run(cluster: &Cluster, command: &str) -> Value {
    let (code, output) = try_run(cluster, &format!("{command} --json"));
    assert_eq!(code, 0, "{command}: {output}\n{}", cluster.logs());
    serde_json::from_str(&output).unwrap()
}

/// Returns the exit code and standard output. After a failure, standard error follows.
fn try_run(cluster: &Cluster, command: &str) -> (i32, String) {
    let mut process = std::process::Command::new(binary());
    process.args(command.split_whitespace()).args(["--timeout", "60s"]);
    let mut output = process.env("BERTH_ENDPOINTS", cluster.endpoints()[0].to_string()).output().unwrap();
    if !output.status.success() {
        output.stdout.append(&mut output.stderr);
    }
    (output.status.code().unwrap(), String::from_utf8(output.stdout).unwrap())
}
