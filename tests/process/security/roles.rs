//! Roles over real connections.

mod forwarding;
mod matrix;
mod revocation;

use berth_auth::token::StaticTokenHash;
use berth_proto::v1;
use berth_proto::v1::lookup_service_client::LookupServiceClient;
use berth_proto::v1::topology_service_client::TopologyServiceClient;
use berth_tests::final_check::expect_errors;
use berth_tests::process::{Cluster, ClusterOptions, Security, eventually, role_file};
use serde_json::{Value, json};
use tonic::{Code, Request};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::common::binary;

const HUBS: [&str; 2] = ["a.azure-devices.net", "b.azure-devices.net"];
const TOKEN: &str = "the-token-of-ci";

/// Returns the usual role file, with an entry `ci` that grants `role` to [`TOKEN`].
fn with_ci(role: &str) -> String {
    let hash = StaticTokenHash::of(TOKEN);
    format!("{}[[callers]]\nname = \"ci\"\nis = [\"token:{hash}\"]\nroles = [\"{role}\"]\n", role_file())
}

fn options(security: Security) -> ClusterOptions {
    ClusterOptions { security, access: Some(with_ci("operator")), ..ClusterOptions::default() }
}

async fn start(nodes: usize, options: ClusterOptions) -> Cluster {
    let cluster = Cluster::start(binary(), nodes, options);
    cluster.wait_all_ready().await;
    let cli = cluster.cli_as(0, "topology");
    cli.ok("stamp create s");
    for hub in HUBS {
        cli.ok(&format!("hub create {hub} --stamp s"));
    }
    cluster
}

fn with_token<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
    request
}

#[track_caller]
fn assert_contains(text: &str, parts: &[&str]) {
    assert!(parts.iter().all(|part| text.contains(part)), "expected {parts:?} in {text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn refusal_names_the_caller_and_changes_nothing() {
    let cluster = start(1, options(Security::Tls)).await;
    let (node, anonymous) = (cluster.cli_as(0, "node"), cluster.cli(0).tls(&cluster.certs().ca_only()));
    let identity = |who: Value| json!([who["name"], who["credential"], who["roles"]]);
    assert_eq!(identity(node.json("whoami")), json!(["node", "certificate", ["admin"]]));
    assert_eq!(identity(anonymous.json("whoami")), json!(["anonymous", "none", []]));
    // A token replaces the certificate, even if the token is invalid.
    assert_eq!(identity(node.token(TOKEN).json("whoami")), json!(["ci", "static-token", ["operator"]]));
    let (digest, assign) =
        (cluster.assert_equal_digests().await, format!("device assign d1 --hub {}", HUBS[0]));
    assert_contains(&cluster.cli_as(0, "node").token("wrong").fail(&assign), &["not in the role file"]);

    let parts =
        ["caller `report", "credential: certificate", "roles: report", "role `operator`", "role file"];
    assert_contains(&cluster.cli_as(0, "report").fail(&assign), &parts);
    assert_contains(&cluster.cli_as(0, "unlisted").fail(&assign), &["cert:CN=unlisted", "roles: none"]);
    assert_contains(&anonymous.fail(&assign), &["`anonymous`", "role `operator`", "--token-file"]);
    assert_contains(&cluster.cli(0).fail("lookup d1"), &["TLS", "--tls"]);
    assert_eq!(cluster.assert_equal_digests().await, digest);
}

#[tokio::test(flavor = "multi_thread")]
async fn anonymous_watches_leave_permits_for_lookup_streams() {
    let extra_config = "[limits]\nstreams = 2\n".to_owned();
    let cluster = start(1, ClusterOptions { extra_config, ..options(Security::Tls) }).await;
    let channel = cluster.channel_as(0, Some(&cluster.certs().ca_only()));
    let mut health = HealthClient::new(channel.clone());
    let _open = health.watch(HealthCheckRequest::default()).await.unwrap();
    assert_eq!(
        health.watch(HealthCheckRequest::default()).await.unwrap_err().code(),
        Code::ResourceExhausted
    );
    LookupServiceClient::new(channel)
        .lookup_stream(with_token(TOKEN, futures_util::stream::pending()))
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_work_with_their_intended_role() {
    let cluster = start(1, options(Security::Tls)).await;
    let (dir, [a, b]) = (cluster.path("").display().to_string(), HUBS);
    std::fs::write(cluster.path("ids.txt"), "d2\nd3\n").unwrap();
    std::fs::write(cluster.path("topology.toml"), "[[stamps]]\nname = \"t\"\n").unwrap();
    let script = format!(
        "topology: apply -f {dir}/topology.toml
         topology: stamp delete t
         operator: device assign d1 --hub {a}
         operator: import {dir}/ids.txt --hub {a}
         lookup: lookup d1 d2
         lookup: status
         report: device get d1
         report: report d1 --hub {a} --epoch 1 --observed ok
         viewer: device list
         viewer: hub list
         viewer: capacity
         viewer: suggest
         viewer: export
         viewer: backup --out {dir}/backup
         viewer: cluster digest
         viewer: doctor
         viewer: reconcile drift
         viewer: reconcile budget
         viewer: migrate plan --from {a} --to {b} --cut-over
         operator: migrate create d2 --to {b} --cut-over
         viewer: migrate status 1
         viewer: migrate members 1
         operator: migrate cancel 1
         operator: device remove d3
         operator: hub cordon {a}
         operator: reconcile resume
         operator: evacuate {a} --to {b} --reason test"
    );
    for (role, command) in script.lines().map(|line| line.trim().split_once(": ").unwrap()) {
        let output = cluster.cli_as(0, role).run(command);
        let text = output.out + &output.err;
        assert!(output.code == Some(0) && !text.contains("needs the role"), "{command}: {text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn viewer_previews_a_removal_and_learns_what_is_unchecked() {
    let cluster = start(1, options(Security::Tls)).await;
    cluster.cli_as(0, "operator").ok(&format!("device assign d1 --hub {} --status disabled", HUBS[0]));
    let output = cluster.cli_as(0, "viewer").run("device remove --status disabled --dry-run");
    assert_eq!(output.code, Some(0), "{}", output.err);
    assert_contains(&(output.out + &output.err), &["1 device would be removed", "your role cannot check"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn status_shows_modes_role_files_and_insecure_callers() {
    let _expected = expect_errors(&["cannot reload the role file"]);
    let mut cluster = start(1, options(Security::Mixed)).await;
    let learner = cluster.join();
    cluster.wait_all_ready().await;
    let cli = cluster.cli_as(0, "lookup");
    assert_contains(&cli.ok("status"), &["MIXED", "No caller"]);
    assert_contains(&cli.fail("hub list"), &["role `viewer`"]);

    let mut topology = TopologyServiceClient::new(cluster.channel_as(learner, None));
    topology.list_hubs(v1::ListHubsRequest::default()).await.unwrap();
    let listed = eventually(|| async {
        cli.json("status")["nodes"][1]["security"]["insecure_callers"].get(0).cloned()
    });
    assert_eq!(
        listed.await.unwrap(),
        json!({ "address": "127.0.0.1", "plain": true, "anonymous": true, "connections": 1 })
    );

    // The first node never sees the new role file, because it is paused until the file is invalid.
    cluster.pause(0);
    cluster.write_access(&with_ci("viewer"));
    let ci = cluster.cli_as(learner, "node").token(TOKEN);
    eventually(|| async { (ci.json("whoami")["roles"][0] == "viewer").then_some(()) }).await.unwrap();
    cluster.write_access("invalid");
    cluster.resume(0);
    let reported = eventually(|| async {
        let conditions = cli.json("status")["conditions"].to_string();
        let kinds = ["ROLE_FILES_DIFFER", "ACCESS_DEGRADED", "ROLES_NOT_ENFORCED"];
        kinds.iter().all(|kind| conditions.contains(kind)).then_some(())
    });
    assert!(reported.await.is_some(), "{}", cli.ok("status"));
}
