//! A command refuses to drop a stored value without consent, and is quiet if it drops nothing.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use serde_json::{Value, json};

use super::{CommandBed, CommandOutput};

/// Each command that sets labels, with the one that shows them.
const SETTERS: [(&str, [&str; 3]); 2] =
    [("device assign d", ["device", "get", "d"]), ("stamp update prod-1", ["stamp", "get", "prod-1"])];

fn start() -> CommandBed {
    let bed = CommandBed::with_topology();
    assert_quiet(&bed, "device assign d --create --hub h1.example --label a=1 --label b=2");
    assert_quiet(&bed, "stamp update prod-1 --label a=1 --label b=2");
    bed
}

fn run(bed: &CommandBed, line: &str) -> CommandOutput {
    bed.berth(&Vec::from_iter(line.split_whitespace()))
}

fn assert_quiet(bed: &CommandBed, line: &str) {
    let output = run(bed, line);
    assert_eq!((output.code, output.err.as_str()), (0, ""), "{line}");
}

fn assert_names_loss(bed: &CommandBed, line: &str, loss: &str) {
    run(bed, &format!("{line} --dry-run")).assert_exit(0, &[&format!("would lose {loss};")]);
    run(bed, &format!("{line} --json")).assert_exit(0, &[&format!("lost {loss};")]);
    assert_quiet(bed, line);
}

fn assert_needs_consent(bed: &CommandBed, line: &str, loss: &str, kind: &str) {
    for flag in ["--dry-run", "--json"] {
        run(bed, &format!("{line} {flag}"))
            .assert_exit(1, &[&format!("would lose {loss},"), &format!("--accept {kind}")]);
    }
    assert_quiet(bed, &format!("{line} --accept {kind}"));
    assert_quiet(bed, line);
}

fn labels(bed: &CommandBed, get: [&str; 3]) -> Value {
    bed.json(&get)["labels"].clone()
}

#[test]
fn dropping_a_label_needs_consent() {
    let bed = start();
    for (set, get) in SETTERS {
        assert_needs_consent(&bed, &format!("{set} --label a=9"), "1 label: `b=2`", "LABELS_REMOVED");
        assert_eq!(labels(&bed, get), json!({ "a": "9" }));
    }
}

#[test]
fn keep_labels_adds_labels_only_if_all_fit() {
    let bed = start();
    let six = (1..=6).map(|number| format!("--label k{number}=v")).collect::<Vec<_>>().join(" ");
    for (set, get) in SETTERS {
        assert_quiet(&bed, &format!("{set} --keep-labels --label a=9 --label c=3"));
        run(&bed, &format!("{set} --keep-labels {six}")).assert_exit(1, &["9 labels"]);
        assert_eq!(labels(&bed, get), json!({ "a": "9", "b": "2", "c": "3" }));
    }
}

#[test]
fn dropping_a_link_needs_consent() {
    let bed = start();
    bed.json(&["scope", "create", "0ne1", "--linked-hub", "h1.example", "--linked-hub", "h2.example"]);
    assert_needs_consent(
        &bed,
        "scope update 0ne1 --linked-hub H2.example",
        "1 linked hub: `h1.example`",
        "LINKS_REMOVED",
    );
}

#[test]
fn apply_names_replaced_labels() {
    let bed = start();
    bed.json(&["stamp", "update", "prod-1", "--keep-labels", "--label", "a=x\",y=z"]);
    let file = bed.file("labels.toml", "[[stamps]]\nname = 'prod-1'\nlabels = { a = '1' }\n");
    assert_names_loss(&bed, &format!("apply -f {file}"), "1 label: `b=2`");
}

/// Links both hubs to a scope. Returns a file that links only the second.
fn file_without_first_link(bed: &CommandBed) -> String {
    bed.json(&["scope", "create", "0ne1", "--linked-hub", "h1.example", "--linked-hub", "h2.example"]);
    bed.file("links.toml", "[[scopes]]\nname = '0ne1'\nlinked_hubs = ['H2.example']\n")
}

#[test]
fn apply_needs_consent_to_unlink_a_hub_with_devices_of_the_scope() {
    let bed = start();
    let file = file_without_first_link(&bed);
    bed.json(&["device", "assign", "d", "--scope", "0ne1"]);
    assert_needs_consent(&bed, &format!("apply -f {file}"), "1 linked hub: `h1.example`", "LINKS_REMOVED");
}

#[test]
fn apply_unlinks_a_hub_without_devices_of_the_scope() {
    let bed = start();
    assert_quiet(&bed, &format!("apply -f {}", file_without_first_link(&bed)));
    assert_eq!(bed.json(&["scope", "get", "0ne1"])["linked_hubs"], json!(["h2.example"]));
}

#[test]
fn filter_with_two_values_of_a_label_is_refused() {
    let bed = start();
    for command in [
        "device remove --yes",
        "device list",
        "export",
        "watch --stop-at-head",
        "suggest",
        "balance",
        "migrate plan --to h2.example",
        "migrate create --to h2.example",
        "migrate run --to h2.example --dry-run",
    ] {
        run(&bed, &format!("{command} --label a=0 --label a=1")).assert_exit(2, &["`a` appears twice"]);
    }
    assert_eq!(run(&bed, "device list -q --label a=1 --label a=1").out, "d\n");
}

#[test]
fn setter_with_two_values_of_a_label_warns_and_uses_the_last() {
    let bed = start();
    for (set, get) in SETTERS {
        run(&bed, &format!("{set} --label a=3 --label a=4 --label b=2"))
            .assert_exit(0, &["`a` appears twice"]);
        assert_eq!(labels(&bed, get), json!({ "a": "4", "b": "2" }));
    }
}

#[test]
fn renewal_drops_no_host_without_consent() {
    let bed = CommandBed::new();
    let dir = bed.node.dir().join("certs").display().to_string();
    assert_quiet(&bed, &format!("certs create {dir} --host a.example,::1"));
    assert_quiet(&bed, &format!("certs renew {dir} --host A.example,0::1,b.example"));
    let renew = format!("certs renew {dir} --host b.example");
    run(&bed, &renew).assert_exit(1, &["would lose 2 hosts: `a.example`, `::1`"]);
    assert_quiet(&bed, &format!("{renew} --accept HOSTS_REMOVED"));
}

#[test]
fn certificates_keep_their_lifetimes() {
    let bed = CommandBed::new();
    let dir = bed.node.dir().join("certs").display().to_string();
    assert_quiet(&bed, &format!("certs create {dir} --client app --days 7"));
    for verb in ["renew", "rotate", "rotate", "rotate"] {
        assert_quiet(&bed, &format!("certs {verb} {dir}"));
    }
    run(&bed, &format!("certs renew {dir} --days 2"))
        .assert_exit(0, &["`app` changed from 7 days to 2 days"]);
}

#[test]
fn export_keeps_the_mode_of_its_file() {
    let bed = start();
    let file = bed.file("devices.csv", "");
    for mode in [0o600, 0o664] {
        fs::set_permissions(&file, Permissions::from_mode(mode)).unwrap();
        run(&bed, &format!("export --out {file}")).assert_exit(0, &[]);
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, mode);
    }
}

#[test]
fn benchmark_refuses_a_cluster_with_other_hubs() {
    run(&CommandBed::new(), "bench import --devices 10").assert_exit(0, &[]);
    run(&start(), "bench import --devices 10").assert_exit(1, &["has other hubs", "--accept OTHER_HUBS"]);
}

#[test]
fn lookup_fails_until_the_cluster_has_had_a_hub() {
    let bed = CommandBed::new();
    run(&bed, "lookup d").assert_exit(4, &["never had a hub"]);
    for line in ["stamp create s", "hub create h.example --stamp s", "hub delete h.example"] {
        run(&bed, line).assert_exit(0, &[]);
    }
    run(&bed, "lookup d").assert_exit(3, &[]);
}

#[test]
fn minutes_are_no_age_of_retired_devices() {
    run(&start(), "device remove --retired-for 6m --yes").assert_exit(2, &["6m"]);
}

#[test]
fn repeated_request_loses_no_label() {
    let bed = CommandBed::with_topology();
    let first = format!(
        "device assign d --if-absent --hub h1.example --label a=1 --request-id {}",
        uuid::Uuid::now_v7()
    );
    assert_quiet(&bed, &first);
    assert_quiet(&bed, "device assign d --label b=2 --keep-labels");
    assert_quiet(&bed, &first);
}
