//! Tests `berth history`, `berth watch` and `berth lookup --at`.

use std::io::{BufRead, BufReader, Read};
use std::process::Stdio;

use berth_tests::node::NodeBuilder;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use super::environment::{KillOnDrop, berth};
use super::{CommandBed, berth_at};
use crate::moves::{bed_with_devices, until_phase};

/// Central European time, as a rule that needs no zone files.
const BERLIN: &str = "CET-1CEST,M3.5.0,M10.5.0/3";

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

fn events(bed: &CommandBed, flags: &str) -> Vec<Value> {
    let output = bed.berth(&words(&format!("watch --stop-at-head --json {flags}")));
    output.assert_exit(0, &[]);
    let all = output.out.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    all.filter(|event| event["type"] != "progress").collect()
}

fn field(items: &[Value], pointer: &str) -> Value {
    items.iter().map(|item| item.pointer(pointer).cloned().unwrap_or_default()).collect()
}

#[test]
fn history_watch_and_lookup_agree_on_a_rolled_back_cut_over() {
    let bed = bed_with_devices(3);
    bed.json(&words("device assign d0 --hub h2.example --actor anna --reason repair"));
    bed.json(&words("migrate create --cut-over --to h3.example d0 d1 --reason growth"));
    until_phase(&bed, "1", "STAGED");
    bed.json(&words("migrate start 1 --actor ben"));
    bed.json(&words("migrate rollback 1 --actor cleo --reason errors"));

    let history = bed.json(&["history", "d0"]);
    let changes = history["changes"].as_array().unwrap();
    let hubs = ["h1.example", "h2.example", "h3.example", "h2.example"];
    assert_eq!(field(changes, "/after/hub"), json!(hubs));
    assert_eq!(field(changes, "/before/hub"), json!([null, hubs[0], hubs[1], hubs[2]]));
    assert_eq!(field(&changes[1..], "/actor"), json!(["anna", "ben", "cleo"]));
    assert_eq!(field(&changes[1..], "/reason"), json!(["repair", "growth", "errors"]));
    assert_eq!(field(&changes[1..], "/migration"), json!([null, "migrations/1", "migrations/1"]));
    let table = bed.berth(&["history", "d0"]).out;
    assert!(table.contains("migrations/1 (rollback)") && table.contains("history begins"), "{table}");

    let oldest = history["history_start"]["revision"].to_string();
    bed.berth(&["lookup", "d0", "--at", &oldest]).assert_exit(3, &[]);
    for (change, hub) in changes.iter().zip(hubs) {
        let found = bed.json(&["lookup", "d0", "d2", "--at", &change["revision"].to_string()]);
        assert_eq!(field(found.as_array().unwrap(), "/hub"), json!([hub, "h1.example"]));
        assert_eq!(found[0].get("epoch"), None);
    }
    assert_eq!(bed.json(&["lookup", "d0", "--at", changes[1]["time"].as_str().unwrap()])["hub"], hubs[1]);

    let all = events(&bed, "d0 --from-oldest");
    assert_eq!(field(&all, "/revision"), field(changes, "/revision"));
    let after = format!("--after {}", all[1]["token"].as_str().unwrap());
    assert_eq!(events(&bed, &format!("d0 {after}")), all[2..]);
    assert_eq!(field(&events(&bed, &format!("--compact {after}")), "/devices"), json!([2, 2]));
    assert_eq!(field(&events(&bed, "--initial --hub h2.example"), "/device_id"), json!(["d0"]));
}

#[test]
fn removed_and_disabled_devices_keep_their_past() {
    let bed = bed_with_devices(1);
    let revision = |line| bed.json(&words(line))["header"]["revision"].to_string();
    let labelled = revision("device assign d0 --label ring=1");
    let disabled = revision("device assign d0 --status disabled");
    let removed = revision("device remove d0");
    for (at, code) in [(labelled, 0), (disabled, 1), (removed, 3)] {
        bed.berth(&["lookup", "d0", "--at", &at]).assert_exit(code, &[]);
    }
    for command in ["history d0", "watch d0 --from-oldest --stop-at-head"] {
        let text = bed.berth(&words(command)).out;
        for fragment in ["created", "labels changed", "ring=1", "disabled", "removed"] {
            assert!(text.contains(fragment), "no `{fragment}` in: {text}");
        }
    }
    bed.berth(&words("history nobody --json")).assert_exit(3, &["`nobody` does not exist now"]);
    assert!(bed.berth(&["status"]).out.contains("of 128 MiB used"));
    assert_eq!(bed.json(&["status"])["history"]["bytes_max"], 128 << 20);
}

#[test]
fn history_is_identical_on_all_nodes() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let cluster = runtime.block_on(NodeBuilder::default().start_cluster());
    let run = |node: usize, line| berth_at(&cluster.nodes[node].endpoint(), &words(line));
    for line in ["stamp create s", "hub create h.example --stamp s", "device assign d0 --hub h.example"] {
        run(0, line).assert_exit(0, &[]);
    }
    let [first, second, third] = [0, 1, 2].map(|node| run(node, "history d0 --json").out);
    assert!(first.contains("h.example") && first == second && first == third, "{first}{second}{third}");
    runtime.block_on(cluster.stop());
}

#[test]
fn invalid_positions_name_the_value_and_the_range() {
    let bed = bed_with_devices(1);
    for command in [["watch", "d0", "--after"], ["lookup", "d0", "--at"]] {
        for (code, value, problem) in [
            (2, "01ab", "not a token"),
            (2, "2026-02-30", "not a token"),
            (2, "01/12/2026", "YYYY-MM-DD"),
            (2, "999999", "does not exist yet"),
            (2, "2999-01-01", "in the future"),
            (1, "2001-01-01", "HISTORY_TRIMMED"),
            (1, "3 days ago", "the cluster did not exist yet"),
        ] {
            bed.assert_fails(code, &[&command[..], &[value]].concat(), &[value, problem, "revision "]);
        }
    }
    bed.assert_fails(1, &words("watch --after 2001-01-01"), &["--initial"]);
    bed.assert_fails(2, &words("watch --initial --after 1"), &["--initial", "--after"]);
    bed.berth(&words("lookup d0 --at 1 --routing")).assert_exit(2, &["--at", "--routing"]);
}

#[test]
fn times_without_a_zone_are_local() {
    let bed = bed_with_devices(1);
    // The error for a time before the history names the instant that the node received.
    for (typed, expected) in [
        ("2020-12-01", "2020-11-30T23:00:00Z"),
        ("2020-12-01 08:00", "08:00:00 UTC+01:00 (local time)"),
        ("2020/7/1 8:00", "2020-07-01T06:00:00Z"),
        ("2020-12-01T08:00Z", "2020-12-01T08:00:00Z"),
        ("2020-12-01t08:00:01.5-0330", "2020-12-01T11:30:01.500Z"),
        ("2020-12-01 08:00:00.123 UTC+02:00", "2020-12-01T06:00:00.123Z"),
        ("2020-10-25 02:30", "twice in local time"),
        ("2020-10-25 03:00", "2020-10-25T02:00:00Z"),
        ("2020-03-29 02:00", "does not exist in local time"),
        ("2020-12-01 08:00 CET", "is not a token"),
    ] {
        let output = berth(&bed, "lookup d0 --at").arg(typed).env("TZ", BERLIN).output().unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(error.contains(expected), "{typed}: {error}");
    }
}

#[test]
fn interrupted_watch_prints_the_command_that_resumes_it() {
    let bed = bed_with_devices(1);
    let mut command = berth(&bed, "watch --initial --hub h1.example -o jsonl");
    let mut watch = KillOnDrop(command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap());
    let mut lines = BufReader::new(watch.0.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.contains("\"token\"")));
    bed.json(&words("device assign seen --hub h1.example"));
    // An idle watch prints progress, so this limit ends the wait.
    assert!(lines.by_ref().take(10).any(|line| line.contains("seen")));
    kill_process(Pid::from_child(&watch.0), Signal::TERM).unwrap();
    let mut error = String::new();
    watch.0.stderr.take().unwrap().read_to_string(&mut error).unwrap();
    assert!(watch.0.wait().unwrap().success(), "{error}");

    bed.json(&words("device assign other --hub h2.example"));
    bed.json(&words("device assign missed --hub h1.example"));
    let resume = error.trim().strip_prefix("To resume: berth ").unwrap();
    let output = berth(&bed, &format!("{resume} --stop-at-head")).output().unwrap();
    let resumed = String::from_utf8(output.stdout).unwrap();
    assert_eq!(
        ["missed", "seen", "other", "d0"].map(|id| resumed.contains(&format!(":\"{id}\""))),
        [true, false, false, false]
    );
}
