//! Tests that printed text is safe for a terminal, and that printed commands work in a shell.

use std::process::Command;

use berth_tests::process::{Cli, Cluster, ClusterOptions};
use tempfile::TempDir;

use crate::common::binary;

const CONTROLS: [char; 6] = ['\u{1b}', '\r', '\t', '\u{7f}', '\u{9b}', '\u{202e}'];

async fn start() -> Cluster {
    let cluster = Cluster::start(binary(), 1, ClusterOptions::default());
    cluster.wait_all_ready().await;
    for line in [
        "stamp create -- -s",
        "stamp create -- -t",
        "hub create a.example --stamp=-s",
        "hub create b.example --stamp=-t",
    ] {
        cluster.cli(0).ok(line);
    }
    cluster
}

/// Runs a printed command as a user would.
#[track_caller]
fn paste(cluster: &Cluster, command: &str) {
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!("berth() {{ \"$0\" \"$@\"; }}; {command}"), &binary()]);
    let output = shell.env("BERTH_ENDPOINTS", cluster.endpoints()[0].to_string()).output().unwrap();
    assert!(output.status.success(), "{command}: {output:?}");
}

#[tokio::test]
async fn stored_and_quoted_text_is_escaped() {
    let cluster = start().await;
    let (cli, text) = (cluster.cli(0), format!("{}\nforged", String::from_iter(CONTROLS)));
    cli.ok("device assign d1 --hub a.example --label ring=\u{202e}1");
    let file = cluster.path("topology.json");
    std::fs::write(&file, serde_json::json!({ &text: [] }).to_string()).unwrap();
    for args in [
        &[
            "migrate",
            "create",
            "d1",
            "--to",
            "b.example",
            "--name",
            "\u{202e}",
            "--reason",
            &text,
            "--actor",
            &text,
        ][..],
        &["migrate", "status", "1", "--verbose"],
        &["migrate", "status", "1", "--output", "json"],
        &["migrate", "list"],
        &["device", "get", "d1"],
        &["device", "list", "--output", "jsonl"],
        &["hub", "get", &text],
        &["apply", "-f", file.to_str().unwrap()],
    ] {
        let output = cli.run_args(args);
        let printed = output.out + &output.err;
        assert!(!printed.contains(CONTROLS), "{args:?}: {printed:?}");
        assert!(!printed.lines().any(|line| line.trim_start().starts_with("forged")), "{printed}");
    }
    assert_eq!(cli.json("migrate status 1")["history"][0]["reason"], text);
}

#[tokio::test]
async fn suggested_commands_accept_awkward_values() {
    let cluster = start().await;
    let (cli, label) = (cluster.cli(0), "--label=-k=it's $a;\u{202e}");
    assert_eq!(cli.run_args(&["device", "assign", "--hub", "a.example", label, "--", "-d'1"]).code, Some(0));
    let last_step = |json: serde_json::Value| json["next_steps"].as_array().unwrap().last().unwrap().clone();

    let plan = cli.run_args(&["migrate", "plan", "--from=-s", "--to=-t", label, "--cordon-source"]).out;
    paste(&cluster, &plan[plan.find("berth migrate create").expect(&plan)..]);
    cli.ok("migrate cancel 1");
    paste(&cluster, last_step(cli.json("migrate status 1")).as_str().unwrap());
    assert_eq!(cli.ok("stamp list").matches("ACTIVE").count(), 2);

    let plan = cli.ok("migrate plan --to=-t --output json -- -d'1");
    paste(&cluster, last_step(plan.parse().unwrap()).as_str().unwrap());
    assert!(cli.ok("migrate members 2").contains("-d'1"));
}

#[test]
fn certificate_folder_is_quoted() {
    let dir = TempDir::new().unwrap();
    let folder = format!("{}/my certs;x", dir.path().display());
    let run = |verb| Cli::new(binary()).run_args(&["certs", verb, &folder]).out;
    assert!(run("create").contains(&format!("`berth server --tls '{folder}/node'`")));
    assert!(run("rotate").contains(&format!("`berth certs rotate '{folder}'`")));
}
