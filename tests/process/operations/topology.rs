//! The guards and limits of topology changes.

use std::fs;

use berth_tests::process::{Cluster, ClusterOptions, files_below};
use serde_json::{Value, json};

use crate::common::binary;

const SCOPE: &str = "0ne00000001";

async fn start(options: ClusterOptions) -> Cluster {
    let cluster = Cluster::start(binary(), 1, options);
    cluster.wait_all_ready().await;
    cluster
}

fn apply_command(cluster: &Cluster, topology: &Value) -> String {
    let file = cluster.path("topology.json");
    fs::write(&file, topology.to_string()).unwrap();
    format!("apply -f {}", file.display())
}

#[tokio::test(flavor = "multi_thread")]
async fn no_field_stores_or_echoes_a_key() {
    const KEY: &str = "Tm90QVJlYWxLZXlCdXRJdExvb2tzTGlrZU9uZTEyMzQ";
    let environment = vec![("BERTH_LOG".to_owned(), "debug,openraft=info".to_owned())];
    let mut cluster = start(ClusterOptions { environment, ..Default::default() }).await;
    let (cli, mut outputs) = (cluster.cli(0), Vec::new());
    cli.ok("stamp create s");
    let connection = format!("HostName=a.example;SharedAccessKeyName=b;SharedAccessKey={KEY}=");
    for secret in
        [KEY.to_owned(), format!("{KEY}="), connection, format!("eyJhbGciOiJIUzI1NiJ9.eyJhIjoxfQ.{KEY}")]
    {
        let routed = json!({"name": "a.example", "stamp": "s", "routing": {"a": format!("sb://a/{secret}")}});
        let cost = json!({"currency": secret, "fixed_per_month": 1, "per_device_month": 0});
        let files = [json!({"hubs": [routed]}), json!({"stamps": [{"name": "s", "cost": cost}]})];
        outputs.extend(files.iter().map(|file| cli.fail(&apply_command(&cluster, file))));
        for command in [
            "stamp create X",
            "stamp delete X",
            "stamp update s --label X=a",
            "stamp update s --label a=X",
            "stamp update s --app-endpoint X",
            "stamp update s --app-endpoint https://a.example/?code=X",
            "stamp update s --app-endpoint https://user:X@a.example/ --dry-run",
            "hub create X.example --stamp s",
            "hub create a.example --stamp X",
            "scope create X",
            "scope create 0ne1 --service-host X",
            "scope create 0ne1 --credential-ref X",
            "scope create 0ne1 --credential-ref file:X",
            "route create X --stamp s",
            "route create a --stamp X",
            "route delete X",
            "route get X",
            "migrate create --all --cut-over --to s --route X",
        ] {
            let output = cli.run(&command.replace('X', &secret));
            assert_ne!(output.code, Some(0), "{command}");
            outputs.push(format!("{command}: {output:?}"));
        }
    }
    cluster.stop(0);
    outputs.push(cluster.log(0));
    for file in files_below(&cluster.nodes()[0].data_dir) {
        outputs.push(String::from_utf8_lossy(&fs::read(file).unwrap()).into_owned());
    }
    let (exact, lower) = (&KEY[..12], KEY[..12].to_ascii_lowercase());
    let lines = outputs.iter().flat_map(|output| output.lines());
    let leaks: Vec<_> = lines.filter(|line| line.contains(exact) || line.contains(&lower)).collect();
    assert!(leaks.is_empty(), "{leaks:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn scope_cannot_use_a_token_file_by_default() {
    let cluster = start(ClusterOptions::default()).await;
    let cli = cluster.cli(0);
    let refusal = cli.fail(&format!("scope create {SCOPE} --credential-ref token-file:/run/token"));
    assert!(refusal.contains("azure.allowed_credentials"), "{refusal}");
    assert_eq!(cli.json("scope list"), json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn scopes_use_only_allowed_credentials() {
    let dir = tempfile::tempdir().unwrap();
    let (keys, outside) = (dir.path().join("keys"), dir.path().join("admin"));
    fs::create_dir(&keys).unwrap();
    fs::write(&outside, "token").unwrap();
    std::os::unix::fs::symlink(&outside, keys.join("link")).unwrap();
    let keys = keys.display();
    let extra_config = format!(
        "[azure]\nall_at = '127.0.0.1:1'\nsweep_every = '0'\nallowed_credentials = ['token-file:{keys}/']\n"
    );
    let cluster = start(ClusterOptions { extra_config, ..Default::default() }).await;
    let cli = cluster.cli(0);
    let create = |file| {
        let host = "a.azure-devices-provisioning.net";
        format!("scope create {SCOPE} --service-host {host} --credential-ref token-file:{keys}/{file}")
    };
    let refusal = cli.fail(&create("../admin"));
    assert!(refusal.contains("azure.allowed_credentials"), "{refusal}");
    assert_eq!(cli.fail(&create("../missing")), refusal);
    let scope = json!({"name": SCOPE, "credential_ref": "env:HOME"});
    assert_eq!(cli.fail(&apply_command(&cluster, &json!({"scopes": [scope]}))), refusal);

    cli.ok(&create("link"));
    let report = cli.run("doctor --json").out;
    assert!(
        report.contains("CREDENTIAL_NOT_ALLOWED") && !report.contains("UNRESTRICTED_CREDENTIALS"),
        "{report}"
    );
    cli.ok(&format!("device assign d --scope {SCOPE}"));
    let checked = format!("{:?}", cli.run("reconcile device d"));
    assert!(checked.contains("links out of its folder"), "{checked}");
}

#[tokio::test(flavor = "multi_thread")]
async fn topology_beyond_one_request_is_applied_in_parts() {
    let cluster = start(ClusterOptions::default()).await;
    let cli = cluster.cli(0);
    let routes: Vec<_> = (0..10_050).map(|no| json!({"key": format!("R{no}"), "stamp": "s"})).collect();
    let mut topology = json!({
        "stamps": [{"name": "s", "labels": {"a": "\u{2028}\u{feff}\u{ffff}\"é\\ #"}}],
        "hubs": [{"name": "a.example", "stamp": "s"}],
        "scopes": [{"name": SCOPE, "linked_hubs": ["a.example"]}],
        "routes": routes,
    });
    let apply = |topology: &Value, flags| cli.ok(&format!("{} {flags}", apply_command(&cluster, topology)));
    topology["routes"][10_049]["stamp"] = json!("absent");
    assert!(cli.run(&apply_command(&cluster, &topology)).err.contains("`absent`"));
    topology["routes"][10_049]["stamp"] = json!("s");
    assert!(apply(&topology, "--dry-run").contains("10053 objects would change"));
    assert!(apply(&topology, "").contains("10053 objects changed in 2 steps"));

    let export = cluster.path("export.yaml").display().to_string();
    cli.ok(&format!("export --topology --out {export}"));
    assert!(cli.ok(&format!("apply -f {export} --prune")).contains("Nothing to change"));

    topology["hubs"][0]["units"] = json!(2);
    topology["routes"][10_049]["key"] = json!("new");
    assert!(apply(&topology, "").contains("2 objects changed at revision"));
    assert!(apply(&topology, "--prune").starts_with("- route r10049\n1 object changed"));
}
