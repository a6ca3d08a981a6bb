//! Tests the audit log.

use std::fs;
use std::path::Path;

use berth_proto::v1;
use berth_proto::v1::device_service_client::DeviceServiceClient;
use berth_proto::v1::reconcile_service_client::ReconcileServiceClient;
use berth_tests::azure::{HOOK_CODE, device};
use berth_tests::final_check::expect_errors;
use berth_tests::process::{Cli, Cluster, ClusterOptions, Security, eventually, role_file};
use futures_util::future::join_all;
use serde_json::{Value, json};
use tempfile::TempDir;
use tower::ServiceExt;

use crate::backups::hold::{call_hook_for, start_with_azure, wait_for_output};
use crate::common::binary;
use crate::moves::cut_overs::HUBS;

const ERRORS: &[&str] = &["audit lines were lost"];

const A: &str = "a.example.net";
const B: &str = "b.example.net";
const LOST_CHANGES: &str = r#"berth_audit_lost_total{kind="change"}"#;
const LOST_REFUSALS: &str = r#"berth_audit_lost_total{kind="refusal"}"#;
const WRITES_IN_FLIGHT: &str = r#"berth_rpc_permits_in_use{class="writes"}"#;

/// Starts one node with two hubs. This writes three audit lines.
async fn start(options: ClusterOptions) -> Cluster {
    let is_plain = matches!(options.security, Security::Plain);
    let cluster = Cluster::start(binary(), 1, options);
    cluster.wait_all_ready().await;
    let cli = if is_plain { cluster.cli(0) } else { cluster.cli_as(0, "node") };
    cli.ok("stamp create s");
    for hub in [A, B] {
        cli.ok(&format!("hub create {hub} --stamp s"));
    }
    cluster
}

async fn start_with_file(file: &Path, options: ClusterOptions) -> Cluster {
    let cluster = start(ClusterOptions { settings: format!("audit_file = {file:?}\n"), ..options }).await;
    wait_for(|| read(file), json!({ "object": format!("hubs/{B}") })).await;
    cluster
}

fn with_roles(security: Security) -> ClusterOptions {
    ClusterOptions { security, access: Some(role_file()), ..ClusterOptions::default() }
}

fn read(file: &Path) -> String {
    fs::read_to_string(file).unwrap_or_default()
}

/// Returns the fields of the audit lines that contain `pattern`. Every complete line must be JSON.
fn find(log: &str, pattern: &Value) -> Vec<Value> {
    let complete = log.split_inclusive('\n').filter(|line| line.ends_with('\n'));
    let lines = complete.map(|line| line.parse::<Value>().expect(line));
    let fields = lines.filter(|line| line["target"] == "berth::audit").map(|line| line["fields"].clone());
    fields.filter(|fields| contains(fields, pattern)).collect()
}

fn contains(value: &Value, pattern: &Value) -> bool {
    match pattern {
        Value::Object(fields) => fields.iter().all(|(key, pattern)| contains(&value[key], pattern)),
        _ => value == pattern,
    }
}

async fn wait_for(log: impl Fn() -> String, pattern: Value) {
    let found = eventually(|| async { find(&log(), &pattern).pop() }).await;
    assert!(found.is_some(), "no line matches {pattern}\n{}", log());
}

/// Asserts that the lines after the set-up and `patterns` match one to one.
#[track_caller]
fn assert_lines(log: &str, patterns: &[Value]) {
    for pattern in patterns {
        assert_eq!(find(log, pattern).len(), 1, "{pattern}\n{log}");
    }
    // Commands read the history before they offer an undo.
    let watches = find(log, &json!({ "rpc": "berth.v1.WatchService/Watch" })).len();
    assert_eq!(find(log, &json!({})).len() - watches, 3 + patterns.len(), "{log}");
}

fn assign(device: &str) -> v1::AssignRequest {
    let assignment =
        v1::DeviceAssignment { device_id: device.to_owned(), hub: A.to_owned(), ..Default::default() };
    v1::AssignRequest { assignment: Some(assignment), ..Default::default() }
}

#[tokio::test]
async fn each_change_export_and_backup_has_one_line() {
    let environment = vec![("BERTH_LOG".to_owned(), "warn".to_owned())];
    let mut cluster = start(ClusterOptions { environment, ..ClusterOptions::default() }).await;
    let (cli, csv) = (cluster.cli(0).env("BERTH_ACTOR", "anna"), cluster.path("devices.csv"));
    fs::write(&csv, format!("device_id,hub\nd1,{A}\nd2,{B}\nd3,{A}\n")).unwrap();
    let [move_id, sweep_id] = [(); 2].map(|()| uuid::Uuid::now_v7().to_string());
    for flag in ["--dry-run", ""] {
        cli.ok(&format!("import {} --reason first {flag}", csv.display()));
    }
    for flag in ["--dry-run", "", ""] {
        cli.ok(&format!("device assign d1 --hub {B} --reason ticket-7 --request-id {move_id} {flag}"));
        let (request_id, reason, validate_only) = (sweep_id.clone(), "check".to_owned(), !flag.is_empty());
        let sweep = v1::StartSweepRequest { request_id, reason, validate_only, ..Default::default() };
        ReconcileServiceClient::new(cluster.long_timeout_channel(0)).start_sweep(sweep).await.unwrap();
    }
    for read in ["lookup d1", "device get d1", "hub list", "cluster status", "whoami"] {
        cli.ok(read);
    }
    assert_eq!(cli.run("device assign d1 --hub missing.example.net").code, Some(3));
    assert_ne!(cli.run("cluster remove n1").code, Some(0));
    cli.ok("device remove d3");
    cli.ok(&format!("hub update {A} --hard 9"));
    cli.ok(&format!("export --hub {B}"));
    cli.ok(&format!("backup --out {}", cluster.path("backup").display()));
    DeviceServiceClient::new(cluster.long_timeout_channel(0)).assign(assign("")).await.unwrap_err();
    cluster.stop(0);

    let imported = json!([{ "hub": A, "ids": ["d1", "d3"] }, { "hub": B, "ids": ["d2"] }]);
    let moved = json!({
        "node": "n1", "caller": "anonymous", "credential": "none", "actor": "anna",
        "rpc": "berth.v1.DeviceService/Assign", "object": "devices/d1", "devices": [{ "hub": B, "ids": ["d1"] }],
        "reason": "ticket-7", "request_id": move_id, "result": "OK", "revision": 5, "details": { "moved": 1 },
    });
    let lines = [
        json!({ "rpc": "berth.v1.ImportService/ImportAndCompare", "reason": "first", "devices": imported }),
        moved,
        json!({ "request_id": move_id, "result": "REPEATED", "revision": 5 }),
        json!({ "request_id": sweep_id, "result": "OK", "reason": "check" }),
        json!({ "request_id": sweep_id, "result": "REPEATED" }),
        json!({
            "object": "devices/d1", "details": { "hub": "missing.example.net" }, "result": "HUB_UNKNOWN",
            "revision": null, "devices": [],
        }),
        json!({ "object": "nodes/1", "result": "MEMBERSHIP_REFUSED" }),
        json!({ "action": "device.remove", "object": "devices/d3", "revision": 6 }),
        json!({ "action": "topology.edit", "object": format!("hubs/{A}"), "revision": 7 }),
        json!({ "rpc": "berth.v1.ClusterService/Backup", "result": "OK", "revision": 7 }),
        json!({ "result": "INVALID_ARGUMENT" }),
    ];
    let export = [0, 1, 2, 3]
        .map(|part| json!({ "details": { "filter": { "hub": B }, "partition": part }, "result": "OK", "revision": 7 }));
    assert_lines(&cluster.log(0), &[&lines[..], &export[..]].concat());
    let parts = find(&cluster.log(0), &json!({ "details": { "partitions": 4 } }));
    assert_eq!(parts.iter().filter(|part| part["address"] == parts[0]["address"]).count(), 4);
}

#[tokio::test]
async fn caller_text_cannot_forge_a_line_or_a_name() {
    let mut cluster = start(with_roles(Security::Mixed)).await;
    let reason = "\"}}\r\n{\"target\":\"berth::audit\",\"fields\":{}}\u{1b}[2K\u{85}\u{2028}\u{202e}é";
    let (actor, trace_id) = (r#"x","caller":"admin"#, "4bf92f3577b34da6a3ce929d0e0e4736");
    let mut request = tonic::Request::new(v1::AssignRequest { reason: reason.to_owned(), ..assign("d1") });
    request.metadata_mut().insert("berth-actor", actor.parse().unwrap());
    request
        .metadata_mut()
        .insert("traceparent", format!("00-{trace_id}-00f067aa0ba902b7-01").parse().unwrap());
    DeviceServiceClient::new(cluster.channel_as(0, None)).assign(request).await.unwrap();

    let operator = cluster.cli_as(0, "operator");
    let name = operator.json("whoami")["name"].as_str().unwrap().to_owned();
    operator.ok(&format!("migrate create d1 --to {B} --actor anna"));
    cluster.cli(0).ok(&format!("migrate start 1 --accept-no-lever --actor {name}"));
    operator.ok(&format!("migrate pause 1 --actor {}", "x".repeat(128)));
    let history = operator.json("migrate status 1").to_string();
    for actor in [format!("{name} (anna)"), format!("anonymous ({name})"), format!("{name} (xxx")] {
        assert!(history.contains(&format!("\"actor\":\"{actor}")), "{actor}: {history}");
    }
    cluster.stop(0);

    let log = cluster.log(0);
    assert!(!log.contains(['\r', '\u{1b}', '\u{85}', '\u{2028}', '\u{202e}']));
    for pattern in [
        json!({ "caller": "anonymous", "actor": actor, "reason": reason, "trace_id": trace_id }),
        json!({ "caller": name, "action": "migration.stage", "devices": [{ "hub": B, "wave": 0, "ids": ["d1"] }] }),
        json!({ "caller": "anonymous", "actor": name, "action": "migration.start" }),
    ] {
        assert_eq!(find(&log, &pattern).len(), 1, "{pattern}\n{log}");
    }
}

#[tokio::test]
async fn migration_lines_have_the_specification_and_topology_changes() {
    let mut cluster = start(ClusterOptions::default()).await;
    let cli = cluster.cli(0);
    for line in [
        "stamp create t",
        "hub create c.example.net --stamp t",
        "route create app.example --stamp s",
        &format!("device assign d1 --hub {A}"),
        &format!(
            "migrate create --cut-over --from {A} --status assigned --percent 99.99 --to t --route app.example \
             --cordon-source --overcommit --ready 0.07% --abort-failed 5% --abort-rolls-back --nudge reconnect"
        ),
        "migrate stage 1",
        "migrate start 1 --accept-no-lever",
        "migrate rollback 1",
    ] {
        cli.ok(line);
    }
    cluster.stop(0);

    let diff = |object: &str, field: &str, from, to| json!([{ "object": object, "change": "UPDATED", "fields": { field: { "from": from, "to": to } } }]);
    let created = json!({
        "mode": "CUT_OVER", "selector": { "hub": A, "status": "ASSIGNED", "percent": "99.99%" }, "waves": ["rest"],
        "routes": ["app.example"], "cordon_source": true, "overcommit": true, "source_lost": false,
        "ramp": { "ready": "0.07%", "abort": { "failed": "5%" }, "nudge": "reconnect" },
        "diff": diff(&format!("hubs/{A}"), "state", "ACTIVE", "CORDONED"),
    });
    let log = cluster.log(0);
    for (action, details) in [
        ("migration.create", created),
        (
            "migration.start",
            json!({ "accept_no_lever": true, "diff": diff("routes/app.example", "stamp", "s", "t") }),
        ),
        ("migration.roll_back", json!({ "diff": diff("routes/app.example", "stamp", "t", "s") })),
    ] {
        assert_eq!(find(&log, &json!({ "action": action, "details": details })).len(), 1, "{details}\n{log}");
    }
}

#[tokio::test]
async fn only_a_new_hub_counts_as_moved() {
    let mut cluster = start(ClusterOptions::default()).await;
    let (cli, csv) = (cluster.cli(0).env("BERTH_ACTOR", "Zoë 山田"), cluster.path("devices.csv"));
    for rows in [format!("d1,{A},assigned\nd2,{A},assigned"), format!("d1,{A},disabled\nd2,{B},disabled")] {
        fs::write(&csv, format!("device_id,hub,status\n{rows}\n")).unwrap();
        cli.ok(&format!("import {} --if-exists update", csv.display()));
    }
    cli.ok("device assign d1 --status assigned");
    cluster.stop(0);

    let line = |object, moved, status_changed| json!({ "actor": "Zoë 山田", "object": object, "details": { "moved": moved, "status_changed": status_changed } });
    assert_lines(&cluster.log(0), &[line("devices", 0, 0), line("devices", 1, 1), line("devices/d1", 0, 1)]);
}

#[tokio::test]
async fn refused_http_request_is_recorded_once_as_its_call() {
    let mut cluster = start(with_roles(Security::Tls)).await;
    let (form, large) = ("application/x-www-form-urlencoded", "x".repeat(20_000));
    let (cordon, assign) = ("POST /console/action?do=cordon&id=stamp:s", "PUT /v1/devices/d1");
    let (create, release) = ("POST /console/new-migration", "POST /v1/migrations/1/release");
    let (roll_back, follow) = ("POST /v1/migrations/1/rollback", r#"{"follow": true}"#);
    let cases = [
        ("anonymous", assign, "{", 401, "UNAUTHENTICATED", "DeviceService/Assign"),
        ("anonymous", assign, &large, 401, "UNAUTHENTICATED", "DeviceService/Assign"),
        ("anonymous", release, "{}", 401, "UNAUTHENTICATED", "MigrationService/ReleaseWave"),
        ("anonymous", cordon, "", 401, "UNAUTHENTICATED", "TopologyService/SetState"),
        ("anonymous", create, "plan=1", 401, "UNAUTHENTICATED", "MigrationService/CreateMigration"),
        ("anonymous", create, "", 401, "UNAUTHENTICATED", "MigrationService/PlanMigration"),
        ("viewer", cordon, "", 403, "PERMISSION_DENIED", "TopologyService/SetState"),
        ("viewer", roll_back, follow, 403, "PERMISSION_DENIED", "MigrationService/RollBackMigration"),
        ("operator", assign, "{", 400, "INVALID_ARGUMENT", "DeviceService/Assign"),
        ("operator", assign, r#"{"hub": "c"}"#, 404, "HUB_UNKNOWN", "DeviceService/Assign"),
        ("operator", cordon, "", 403, "CROSS_ORIGIN", "TopologyService/SetState"),
        ("anonymous", assign, "{}", 403, "CROSS_ORIGIN", "DeviceService/Assign"),
    ];
    let mut lines = Vec::new();
    for (index, (caller, line, body, status, result, rpc)) in cases.into_iter().enumerate() {
        let ((method, uri), actor) = (line.split_once(' ').unwrap(), format!("Zoë {index}"));
        let latin_1 = Vec::from_iter(actor.chars().map(|character| character as u8));
        let request = http::Request::builder()
            .method(method)
            .uri(uri)
            .header("content-type", if uri.starts_with("/v1/") { "application/json" } else { form })
            .header("sec-fetch-site", if result == "CROSS_ORIGIN" { "cross-site" } else { "same-origin" })
            .header("berth-actor", if index % 2 == 0 { actor.as_bytes() } else { &latin_1 });
        let folder =
            if caller == "anonymous" { cluster.certs().ca_only() } else { cluster.certs().client(caller) };
        let request = request.body(tonic::body::Body::new(body.to_owned())).unwrap();
        let response = cluster.channel_as(0, Some(&folder)).oneshot(request).await.unwrap();
        assert_eq!(response.status(), status, "case {index}");
        lines.push(
            json!({ "actor": actor, "caller": caller, "result": result, "rpc": format!("berth.v1.{rpc}") }),
        );
    }
    cluster.stop(0);
    assert_lines(&cluster.log(0), &lines);
}

#[tokio::test]
async fn cluster_records_each_call_once_as_its_caller() {
    let _expected = expect_errors(&["was removed from its cluster"]);
    // The leader must keep its quorum while the follower is paused.
    let extra_config = "[raft]\nelection_min_ms = 3000\nelection_max_ms = 4000\n".to_owned();
    let mut cluster = start(ClusterOptions { extra_config, ..with_roles(Security::Tls) }).await;
    cluster.join();
    cluster.wait_all_ready().await;
    let admin = cluster.cli_as(1, "admin");
    admin.ok("cluster promote n2 --reason grow");
    let client = |name| DeviceServiceClient::new(cluster.channel_as(1, Some(&cluster.certs().client(name))));
    client("operator").assign(assign("forwarded")).await.unwrap();
    client("viewer").assign(assign("refused")).await.unwrap_err();
    DeviceServiceClient::new(cluster.channel_as(1, None)).assign(assign("plain")).await.unwrap_err();
    disconnect_before_commit(&cluster).await;
    admin.ok("cluster transfer n2");
    admin.ok("cluster remove n1 --reason shrink");
    cluster.wait_for_exit(0);
    cluster.stop(1);

    let lines = [
        json!({ "action": "cluster.add", "details": { "name": "n2" }, "result": "OK" }),
        json!({ "action": "cluster.promote", "caller": "admin", "reason": "grow", "result": "OK" }),
        json!({ "object": "devices/forwarded", "node": "n1", "caller": "operator", "credential": "certificate" }),
        json!({ "result": "PERMISSION_DENIED", "node": "n2", "caller": "viewer" }),
        json!({ "result": "TLS_REQUIRED", "rpc": "berth.v1.DeviceService/Assign" }),
        json!({ "object": "devices/abandoned", "caller": "node", "result": "OK", "revision": 5 }),
        json!({ "action": "cluster.transfer", "caller": "admin", "result": "OK" }),
        json!({ "action": "cluster.remove", "details": { "name": "n1" }, "reason": "shrink", "result": "OK" }),
    ];
    assert_lines(&(cluster.log(0) + &cluster.log(1)), &lines);
}

/// Cancels a write that the leader has appended, but cannot commit yet.
async fn disconnect_before_commit(cluster: &Cluster) {
    let before = cluster.status(0).await.unwrap().last_log_index;
    let mut client = DeviceServiceClient::new(cluster.long_timeout_channel(0));
    cluster.pause(1);
    tokio::select! {
        response = client.assign(assign("abandoned")) => panic!("{response:?}"),
        _ = eventually(|| async { cluster.status(0).await.filter(|status| status.last_log_index > before) }) => {}
    }
    drop(client);
    eventually(|| async { cluster.metric(0, WRITES_IN_FLIGHT).filter(|calls| *calls == 0) }).await.unwrap();
    cluster.resume(1);
    wait_for(|| cluster.log(0), json!({ "object": "devices/abandoned" })).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn own_changes_are_recorded_and_no_revision_is_missing() {
    let (azure, mut cluster, _dir) = start_with_azure(binary(), 1).await;
    azure.place_devices(vec![(device(0), HUBS[1].to_owned())]).await;
    wait_for_output(&cluster, &format!("reconcile device {}", device(0)), HUBS[1]).await;
    assert!(call_hook_for(&cluster, 0, "new", HOOK_CODE).await.starts_with("HTTP/1.1 200"));
    assert!(call_hook_for(&cluster, 0, "new", "wrong-code").await.starts_with("HTTP/1.1 401"));
    cluster.cli(0).ok(&format!("migrate create --from {} --to {} --automatic", HUBS[0], HUBS[1]));
    wait_for(|| cluster.log(0), json!({ "action": "migration.start", "credential": "internal" })).await;
    cluster.stop(0);

    let log = cluster.log(0);
    for pattern in [
        json!({ "reason": "repaired to match Azure", "result": "OK", "object": format!("devices/{}", device(0)) }),
        json!({ "caller": "berth", "actor": "allocation hook", "object": "devices/new" }),
        json!({ "rpc": "/hooks/dps/allocate", "result": "UNAUTHENTICATED" }),
    ] {
        assert_eq!(find(&log, &pattern).len(), 1, "{pattern}\n{log}");
    }
    let mut changes = find(&log, &json!({ "result": "OK" }));
    changes.retain(|line| line["rpc"] != "berth.v1.WatchService/Watch");
    let mut revisions: Vec<_> = changes.iter().filter_map(|line| line["revision"].as_u64()).collect();
    revisions.sort_unstable();
    assert!(revisions.iter().copied().eq(1..=revisions.len() as u64), "{revisions:?}");
}

#[tokio::test]
async fn scheduled_backup_is_recorded() {
    let dir = TempDir::new().unwrap();
    let extra_config = format!("[backup]\nto = {:?}\n", dir.path());
    let cluster = Cluster::start(binary(), 1, ClusterOptions { extra_config, ..ClusterOptions::default() });
    cluster.wait_all_ready().await;
    cluster.cli(0).ok("stamp create s");
    wait_for(|| cluster.log(0), json!({ "action": "backup.create", "caller": "berth", "result": "OK" }))
        .await;
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn file_is_reopened_and_full_disk_does_not_stop_writes() {
    let _expected = expect_errors(ERRORS);
    let dir = TempDir::new().unwrap();
    let (file, rotated) = (dir.path().join("audit"), dir.path().join("audit.1"));
    let mut cluster = start_with_file(&file, ClusterOptions::default()).await;
    fs::rename(&file, &rotated).unwrap();
    std::os::unix::fs::symlink("/dev/full", &file).unwrap();
    for device in ["d1", "d2"] {
        cluster.cli(0).ok(&format!("device assign {device} --hub {A}"));
    }
    eventually(|| async { cluster.metric(0, LOST_CHANGES).filter(|lost| *lost == 2) }).await.unwrap();
    fs::remove_file(&file).unwrap();
    cluster.cli(0).ok("device remove d2");
    cluster.stop(0);

    assert_lines(&read(&rotated), &[]);
    assert_lines(&(read(&rotated) + &read(&file)), &[json!({ "action": "device.remove" })]);
    let log = cluster.log(0);
    assert_eq!(log.matches("No space left on device").count(), 1, "{log}");
    assert!(find(&log, &json!({})).is_empty(), "{log}");
}

#[tokio::test]
async fn refusals_do_not_displace_changes_while_file_is_blocked() {
    let _expected = expect_errors(ERRORS);
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("audit");
    let mut cluster = start_with_file(&file, with_roles(Security::Tls)).await;
    // Opening a pipe blocks until it has a reader.
    fs::remove_file(&file).unwrap();
    assert!(std::process::Command::new("mkfifo").arg(&file).status().unwrap().success());
    let viewer = DeviceServiceClient::new(cluster.channel_as(0, Some(&cluster.certs().client("viewer"))));
    let mut refused = 0;
    while cluster.metric(0, LOST_REFUSALS).unwrap_or(0) == 0 {
        let calls = (0..100).map(|_| async { viewer.clone().assign(assign("d1")).await.unwrap_err() });
        refused += join_all(calls).await.len();
        assert!(refused < 10_000, "the queue has no bound");
    }
    cluster.cli_as(0, "operator").ok(&format!("device assign d1 --hub {A}"));
    let lost = eventually(|| async { cluster.metric(0, LOST_REFUSALS) }).await.unwrap();
    let reader = std::thread::spawn(move || read(&file));
    cluster.stop(0);

    let log = reader.join().unwrap();
    assert_eq!(find(&log, &json!({ "result": "OK", "object": "devices/d1" })).len(), 1);
    assert_eq!(find(&log, &json!({ "result": "PERMISSION_DENIED" })).len() + lost as usize, refused);
}

#[test]
fn unwritable_file_stops_the_start() {
    let dir = TempDir::new().unwrap();
    let ports = "--listen 127.0.0.1:0 --peer-listen 127.0.0.1:0 --http-listen 127.0.0.1:0";
    let paths = format!("--data-dir {0}/data --audit-file {0}/missing/audit", dir.path().display());
    let error = Cli::new(binary()).fail(&format!("server {ports} {paths}"));
    assert!(error.contains("cannot open audit_file") && error.contains("missing/audit"), "{error}");
    assert!(!dir.path().join("data").exists());
}
