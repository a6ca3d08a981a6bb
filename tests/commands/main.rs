//! Tests the output and exit codes of commands against an in-process node, over loopback TCP.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

mod bench;
mod discover;
mod drill;
mod emulator;
mod entra;
mod environment;
mod evacuations;
mod files;
mod history;
mod http;
mod hub_names;
mod input;
mod losses;
mod manual;
mod moves;
mod operators;
mod questions;
mod retired;
mod undo;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use berth_tests::node::{BlockingNode, NodeBuilder};
use serde_json::Value;

/// A fake device key that must never appear in output or on disk.
const CANARY: &str = "Q0FOQVJZLWtleS10aGF0LW11c3QtbmV2ZXItYXBwZWFy";
/// Upper bound on each wait, so that a broken test fails instead of hanging.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A single-node cluster. Tests write their files next to its data directory.
struct CommandBed {
    node: BlockingNode,
    endpoint: String,
}

struct CommandOutput {
    code: u8,
    out: String,
    err: String,
}

impl CommandOutput {
    /// Asserts the exit code, and that stderr contains all `fragments`.
    fn assert_exit(&self, code: u8, fragments: &[&str]) {
        assert_eq!(self.code, code, "{}{}", self.out, self.err);
        for fragment in fragments {
            assert!(self.err.contains(fragment), "no `{fragment}` in: {}", self.err);
        }
    }
}

#[derive(Clone, Default)]
struct OutputBuffer(Arc<Mutex<Vec<u8>>>);

impl OutputBuffer {
    fn text(&self) -> String {
        String::from_utf8(self.0.lock().unwrap().clone()).unwrap()
    }
}

impl Write for OutputBuffer {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl CommandBed {
    fn new() -> Self {
        let node = NodeBuilder::default().start_blocking();
        Self { endpoint: node.endpoint(), node }
    }

    fn file(&self, name: &str, text: &str) -> String {
        let path: PathBuf = self.node.dir().join(name);
        std::fs::write(&path, text).unwrap();
        path.display().to_string()
    }

    fn berth(&self, args: &[&str]) -> CommandOutput {
        // The default timeout is too short for a busy machine.
        berth_at(&self.endpoint, &[args, &["--timeout", "2m"]].concat())
    }

    /// Runs a command with `--output json`, asserts success and parses the output.
    fn json(&self, args: &[&str]) -> Value {
        let mut all = args.to_vec();
        all.extend(["--output", "json"]);
        let output = self.berth(&all);
        assert_eq!(output.code, 0, "{args:?}: {}", output.err);
        serde_json::from_str(&output.out)
            .unwrap_or_else(|e| panic!("{args:?} printed no JSON ({e}): {}", output.out))
    }

    /// Asserts that a command fails with `code` and one error line that contains all `fragments`.
    fn assert_fails(&self, code: u8, args: &[&str], fragments: &[&str]) {
        let output = self.berth(args);
        assert_eq!(output.code, code, "{args:?}: {}{}", output.out, output.err);
        assert!(
            output.err.starts_with("berth: ") && output.err.lines().count() == 1,
            "{args:?}: {}",
            output.err
        );
        for fragment in fragments {
            assert!(output.err.contains(fragment), "{args:?} does not print `{fragment}`: {}", output.err);
        }
    }

    fn with_topology() -> Self {
        let bed = Self::new();
        let file = bed.file(
            "topology.toml",
            "[[stamps]]\nname = \"prod-1\"\n[[hubs]]\nname = \"h1.example\"\nstamp = \"prod-1\"\n[[hubs]]\n\
             name = \"h2.example\"\nstamp = \"prod-1\"\ncapacity = { hard = 3 }\n",
        );
        let output = bed.berth(&["apply", "-f", &file]);
        assert_eq!(output.code, 0, "{}", output.err);
        bed
    }
}

fn berth_at(endpoint: &str, args: &[&str]) -> CommandOutput {
    let (out, err) = (OutputBuffer::default(), OutputBuffer::default());
    let mut all = vec!["berth"];
    all.extend(args);
    all.extend(["--endpoints", endpoint]);
    let code = berth::run_with(all, Box::new(out.clone()), Box::new(err.clone()));
    // Suggested commands repeat the flag. The tests in `input` check that.
    let [out, err] = [out, err].map(|buffer| buffer.text().replace(&format!(" --endpoints {endpoint}"), ""));
    CommandOutput { code, out, err }
}

#[test]
fn apply_is_idempotent_and_supports_dry_run() {
    let bed = CommandBed::new();
    let file = bed.file(
        "t.yaml",
        "stamps:\n  - name: a\n    capacity: { soft: 5 }\nhubs:\n  - { name: h.x, stamp: a }\n",
    );
    let dry = bed.berth(&["apply", "-f", &file, "--dry-run"]);
    assert_eq!(dry.code, 0, "{}", dry.err);
    assert!(dry.out.contains("+ stamp a") && dry.out.contains("2 objects would change"), "{}", dry.out);
    assert_eq!(bed.json(&["stamp", "list"]), serde_json::json!([]));
    let applied = bed.json(&["apply", "-f", &file]);
    assert_eq!(applied["changes"].as_array().unwrap().len(), 2);
    let again = bed.berth(&["apply", "-f", &file]);
    assert_eq!(again.code, 0, "{}", again.err);
    assert!(again.out.contains("Nothing to change"), "{}", again.out);
    assert_eq!(bed.json(&["stamp", "get", "a"])["capacity"]["soft"], 5);
    assert_eq!(bed.json(&["hub", "get", "h.x"])["stamp"], "a");

    let invalid = bed.file("w.toml", "[[stamps]]\nname = \"a\"\nlables = {}\n");
    bed.assert_fails(1, &["apply", "-f", &invalid], &["line 3"]);
}

#[test]
fn report_returns_the_current_mapping() {
    let bed = CommandBed::with_topology();
    let created = bed.json(&["device", "assign", "pump-1", "--hub", "h1.example"]);
    let old = created["epoch"].as_u64().unwrap().to_string();
    let epoch = bed.json(&["device", "assign", "pump-1", "--hub", "h2.example"])["epoch"]
        .as_u64()
        .unwrap()
        .to_string();
    let report = |hub: &str, epoch: &str, observed: &str| {
        bed.json(&["report", "pump-1", "--hub", hub, "--epoch", epoch, "--observed", observed])
    };
    let stale = report("h1.example", &old, "not-found");
    assert_eq!((&stale["finding"], &stale["hub"]), (&Value::from("STALE"), &Value::from("h2.example")));
    assert_eq!(report("h2.example", &epoch, "offline")["finding"], "NOTHING_TO_CHECK");
    // A device without a scope cannot be verified with DPS.
    let unverified = report("h2.example", &epoch, "not-found");
    assert_eq!(
        (&unverified["finding"], &unverified["hub"]),
        (&Value::from("NOT_VERIFIED"), &Value::from("h2.example"))
    );
    assert!(unverified["problem"].as_str().unwrap().contains("scope"), "{unverified}");
    let table =
        bed.berth(&["report", "pump-1", "--hub", "h2.example", "--epoch", &epoch, "--observed", "ok"]);
    assert!(table.out.contains("FINDING") && table.out.contains("nothing to check"), "{}", table.out);
    let ahead = ["report", "pump-1", "--hub", "h2.example", "--epoch", "99999", "--observed", "not-found"];
    bed.assert_fails(1, &ahead, &["99999", &epoch]);
    let unknown = ["report", "nobody", "--hub", "h2.example", "--epoch", "1", "--observed", "not-found"];
    bed.assert_fails(3, &unknown, &["nobody"]);
}

#[test]
fn reconcile_commands_work_without_credentials() {
    let bed = CommandBed::with_topology();
    bed.json(&["device", "assign", "pump-1", "--hub", "h1.example"]);
    // A device without a scope cannot be verified with DPS.
    let output = bed.berth(&["reconcile", "device", "pump-1", "--output", "json"]);
    let result: Value = serde_json::from_str(&output.out).unwrap();
    assert_eq!((output.code, &result["finding"]), (1, &Value::from("NOT_VERIFIED")), "{result}");
    assert_eq!(result["mapping"]["hub"], "h1.example");
    let table = bed.berth(&["reconcile", "device", "pump-1"]);
    assert!(table.out.contains("PROBLEM") && table.out.contains("not verified"), "{}", table.out);
    assert_eq!(bed.json(&["reconcile", "drift", "--class", "wrong-hub"]), serde_json::json!([]));
    bed.assert_fails(3, &["reconcile", "drift", "--scope", "0ne9"], &["0ne9"]);
    bed.assert_fails(3, &["reconcile", "resolve", "pump-1", "--adopt"], &["pump-1", "no drift"]);
    bed.assert_fails(3, &["reconcile", "resolve", "pump-1", "--dismiss"], &["pump-1"]);
    assert_eq!(bed.berth(&["reconcile", "resolve", "pump-1"]).code, 2);
    assert_eq!(bed.berth(&["reconcile", "drift", "--class", "big"]).code, 2);
    let budgets = bed.json(&["reconcile", "budget"]);
    let names: Vec<_> = budgets.as_array().unwrap().iter().map(|row| row["name"].as_str().unwrap()).collect();
    assert_eq!(names, ["h1.example", "h2.example"]);
    assert_eq!((&budgets[0]["kind"], &budgets[0]["per_minute"]), (&Value::from("HUB"), &Value::from(60)));
    assert_eq!(bed.json(&["reconcile", "budget", "--hub", "h2.example"]).as_array().unwrap().len(), 1);
    // Without credentials, the sweep cannot list devices and ends as incomplete.
    bed.assert_fails(3, &["reconcile", "sweep", "--status"], &["no sweep"]);
    bed.assert_fails(3, &["reconcile", "sweep", "--cancel"], &["no sweep"]);
    let plan = bed.json(&["reconcile", "sweep", "--dry-run"]);
    assert_eq!((plan["calls"].as_u64(), plan["plan"].as_array().unwrap().len()), (Some(2), 2), "{plan}");
    let output = bed.berth(&["reconcile", "sweep", "--watch", "--output", "json"]);
    let result: Value = serde_json::from_str(&output.out).unwrap();
    assert_eq!((output.code, &result["state"]), (1, &Value::from("INCOMPLETE")), "{result}");
    assert_eq!(result["problems"].as_array().unwrap().len(), 2, "{result}");
    assert_eq!(bed.json(&["reconcile", "sweep", "--status"])["number"], 1);
    // Cancelling a finished sweep changes nothing.
    assert_eq!(bed.json(&["reconcile", "sweep", "--cancel"])["state"], "INCOMPLETE");
    assert_eq!(bed.berth(&["reconcile", "resolve", "pump-1", "--enforce"]).code, 3);
}

#[test]
fn devices_are_assigned_looked_up_moved_listed_and_removed() {
    let bed = CommandBed::with_topology();
    let created =
        bed.json(&["device", "assign", "pump-1", "--hub", "h1.example", "--label", "ring=1", "--if-absent"]);
    assert_eq!(created["created"], true);
    let epoch = created["epoch"].as_u64().unwrap();
    let found = bed.json(&["lookup", "pump-1"]);
    assert_eq!((found["hub"].as_str(), found["epoch"].as_u64()), (Some("h1.example"), Some(epoch)));

    bed.assert_fails(1, &["device", "assign", "pump-1", "--hub", "h2.example", "--if-absent"], &["pump-1"]);
    bed.assert_fails(
        1,
        &["device", "assign", "pump-1", "--hub", "h2.example", "--if-epoch", "99999"],
        &["99999", &epoch.to_string()],
    );
    assert_eq!(bed.json(&["lookup", "pump-1"])["hub"], "h1.example", "a rejected write changes nothing");
    let moved =
        bed.json(&["device", "assign", "pump-1", "--hub", "h2.example", "--if-epoch", &epoch.to_string()]);
    assert_eq!((&moved["epoch"], &moved["moved"]), (&Value::from(epoch + 1), &Value::from(true)));
    // The token comes from the move, so an older response would not satisfy it.
    let token = moved["header"]["token"].as_str().unwrap().to_owned();
    for level in ["local", "bounded:5s", &format!("at-least:{token}")] {
        assert_eq!(bed.json(&["lookup", "pump-1", "--consistency", level])["hub"], "h2.example", "{level}");
    }

    assert_eq!(bed.berth(&["lookup", "nobody"]).code, 3);
    let both = bed.berth(&["lookup", "nobody", "pump-1", "--output", "jsonl"]);
    assert_eq!(both.code, 3);
    let rows: Vec<Value> = both.out.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let hubs: Vec<_> = rows.iter().map(|row| (row["device_id"].as_str(), row["hub"].as_str())).collect();
    assert_eq!(hubs, [(Some("nobody"), None), (Some("pump-1"), Some("h2.example"))]);
    bed.assert_fails(3, &["device", "assign", "pump-2", "--hub", "nowhere.example"], &["nowhere.example"]);
    bed.assert_fails(2, &["device", "assign", "pump 2", "--hub", "h1.example"], &["`pump 2`"]);

    let listed = bed.json(&["device", "list", "--label", "ring=1"]);
    assert_eq!(listed.as_array().unwrap().len(), 1);
    assert_eq!(listed[0]["labels"]["ring"], "1");
    assert_eq!(bed.json(&["device", "list", "--label", "ring=2"]), serde_json::json!([]));
    assert_eq!(bed.json(&["device", "remove", "pump-1"])["epoch"], epoch + 1);
    bed.assert_fails(3, &["device", "get", "pump-1"], &["pump-1"]);
    let recreated = bed.json(&["device", "assign", "pump-1", "--hub", "h1.example", "--if-absent"]);
    assert!(recreated["epoch"].as_u64().unwrap() > epoch + 1, "an epoch is never reused: {recreated}");
}

#[test]
fn hub_export_imports_and_round_trips_without_keys() {
    let bed = CommandBed::with_topology();
    let mut text = String::new();
    for no in 0..5_000 {
        let status = if no % 100 == 7 { "disabled" } else { "enabled" };
        text.push_str(&format!(
            "{{\"id\":\"dev-{no:04}\",\"eTag\":\"MQ==\",\"status\":\"{status}\",\"authentication\":{{\"symmetricKey\":\
             {{\"primaryKey\":\"{CANARY}\",\"secondaryKey\":\"{CANARY}\"}},\"type\":\"sas\"}},\"tags\":{{\"ring\":{}}}}}\r\n",
            no % 3
        ));
    }
    text.push_str(&format!("{{\"id\":\"bad id\",\"authentication\":\"{CANARY}\"}}\n"));
    let file = bed.file("devices.txt", &text);
    let stopped = bed.berth(&["import", &file, "--format", "iothub", "--hub", "h1.example"]);
    assert_eq!(stopped.code, 1);
    assert!(stopped.err.contains("line 5001") && stopped.err.contains("--from-chunk 3"), "{}", stopped.err);
    let devices = |bed: &CommandBed| bed.json(&["cluster", "status"])["devices"].as_u64();
    assert_eq!(devices(&bed), Some(4_000), "the chunks before the one with the bad line are written");
    let args = [
        "import",
        &file,
        "--format",
        "iothub",
        "--hub",
        "h1.example",
        "--label-tag",
        "ring",
        "--on-error",
        "continue",
    ];
    let continued = bed.berth(&[args.as_slice(), &["--output", "json"]].concat());
    assert_eq!(continued.code, 1, "a bad line sets the exit code");
    let summary: Value = serde_json::from_str(&continued.out).unwrap();
    assert_eq!(summary["lines"], 5_001);
    assert_eq!(summary["bad"], 1);
    assert_eq!(summary["bad_lines"][0]["line"], 5_001);
    assert_eq!(summary["created"], 1_000, "the first run created the others: {summary}");
    assert_eq!(devices(&bed), Some(5_000));
    for text in [&stopped.out, &stopped.err, &continued.out, &continued.err] {
        assert!(!text.contains(CANARY));
    }
    let disabled = bed.json(&["device", "list", "--status", "disabled"]);
    assert_eq!(disabled.as_array().unwrap().len(), 50);
    assert_eq!(bed.berth(&["lookup", "dev-0007"]).code, 1, "a disabled device has no hub to call");
    let found = bed.json(&["device", "get", "dev-0004"]);
    assert_eq!((found["labels"]["ring"].as_str(), found["origin"].as_str()), (Some("1"), Some("IMPORTED")));

    for format in ["csv", "jsonl"] {
        let out = bed.node.dir().join(format!("out.{format}")).display().to_string();
        let exported = bed.json(&["export", "--out", &out, "--format", format]);
        assert_eq!(exported["devices"], 5_000);
        let again = bed.json(&["import", &out]);
        assert_eq!((again["unchanged"].as_u64(), again["bad"].as_u64()), (Some(5_000), Some(0)), "{format}");
        assert!(!has_bytes(Path::new(&out), CANARY.as_bytes()), "{format}");
    }
    assert!(has_bytes(&bed.node.dir().join("data"), b"dev-0004"), "the search must find stored data");
    assert!(!has_bytes(&bed.node.dir().join("data"), CANARY.as_bytes()), "a key is on disk");
}

/// Returns true if the file, or any file under the directory, contains `bytes`.
fn has_bytes(path: &Path, bytes: &[u8]) -> bool {
    if path.is_dir() {
        return std::fs::read_dir(path).unwrap().any(|entry| has_bytes(&entry.unwrap().path(), bytes));
    }
    std::fs::read(path).unwrap().windows(bytes.len()).any(|window| window == bytes)
}

#[test]
fn import_refuses_a_connection_string_without_quoting_it() {
    let bed = CommandBed::with_topology();
    let id = "HostName=h1;DeviceId=p1;SharedAccessKey=abc=";
    for (name, text, flags) in [
        ("ids.json", format!("[\"{id}\"]"), &[][..]),
        ("ids.txt", format!("{id}\n"), &[]),
        ("ids.txt", format!("{id}\n"), &["--format", "ids"]),
        ("table.csv", format!("device_id,hub\n{id},h1.example\n"), &[]),
    ] {
        let output = bed.berth(&[&["import", &bed.file(name, &text), "--hub", "h1.example"], flags].concat());
        output.assert_exit(1, &["is a connection string"]);
        assert!(!format!("{}{}", output.out, output.err).contains("abc="), "{}", output.err);
    }
    assert_eq!(bed.json(&["device", "list"]), serde_json::json!([]));
}

#[test]
fn import_dry_run_reports_bad_lines_and_writes_nothing() {
    let bed = CommandBed::with_topology();
    let file = bed.file(
        "d.csv",
        "device_id,hub\na,h2.example\nb,nowhere.example\nc c,h1.example\nd,h2.example\ne,h1.example,x\n",
    );
    let output = bed.berth(&["import", &file, "--dry-run", "--output", "json"]);
    assert_eq!(output.code, 1);
    let summary: Value = serde_json::from_str(&output.out).unwrap();
    let mut lines: Vec<u64> =
        summary["bad_lines"].as_array().unwrap().iter().map(|bad| bad["line"].as_u64().unwrap()).collect();
    lines.sort_unstable();
    assert_eq!(lines, [3, 4, 6], "{summary}");
    assert_eq!((&summary["lines"], &summary["bad"]), (&Value::from(5), &Value::from(3)), "{summary}");
    assert_eq!(bed.json(&["device", "list"]), serde_json::json!([]));
}

#[test]
fn registration_lookup_returns_one_row_per_id() {
    let bed = CommandBed::with_topology();
    assert_eq!(bed.berth(&["scope", "create", "0ne1"]).code, 0);
    for (device, status) in [("a", "assigned"), ("b", "disabled"), ("c", "assigned"), ("e", "enrolling")] {
        let args = ["device", "assign", device, "--hub", "h1.example", "--scope", "0ne1", "--status", status];
        let output = bed.berth(&args);
        assert_eq!(output.code, 0, "{}", output.err);
    }
    let args =
        ["lookup", "--registration-id", "--scope", "0ne1", "a", "b", "nobody", "c", "--output", "jsonl"];
    let output = bed.berth(&args);
    assert_eq!(output.code, 3, "{}", output.err);
    let rows: Vec<Value> = output.out.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let statuses: Vec<_> = rows.iter().map(|row| row["status"].as_str().unwrap()).collect();
    assert_eq!(statuses, ["ASSIGNED", "DISABLED", "UNKNOWN", "ASSIGNED"]);
    bed.assert_fails(3, &["lookup", "--registration-id", "--scope", "0ne9", "a", "c"], &["0ne9"]);
    assert_eq!(bed.berth(&["lookup", "e"]).code, 1, "an enrolling device has no usable hub");
    assert_eq!(bed.berth(&["lookup", "b"]).code, 1);

    let file = bed.node.dir().join("all.jsonl").display().to_string();
    assert_eq!(bed.berth(&["export", "--out", &file]).code, 0);
    let text = std::fs::read_to_string(&file).unwrap();
    assert_eq!(text.lines().filter(|line| serde_json::from_str::<Value>(line).is_ok()).count(), 4, "{text}");
}

#[test]
fn import_reports_every_bad_line_number() {
    const LINES: usize = 4_300;
    let bed = CommandBed::with_topology();
    let row = |n: usize| match n % 2 {
        0 => format!("device-{n},nowhere.example\n"),
        _ => format!("device {n},h1.example\n"),
    };
    let text: String = std::iter::once("device_id,hub\n".to_owned()).chain((0..LINES).map(row)).collect();
    let file = bed.file("bad.csv", &text);
    let output = bed.berth(&["import", &file, "--on-error", "continue", "--output", "json"]);
    assert_eq!(output.code, 1, "{}", output.err);
    let reported: std::collections::BTreeSet<usize> = output
        .err
        .lines()
        .filter_map(|line| line.strip_prefix("line ")?.split_once(':')?.0.parse().ok())
        .collect();
    assert_eq!(reported, (2..LINES + 2).collect());
    let summary: Value = serde_json::from_str(&output.out).unwrap();
    assert_eq!(summary["bad"], LINES);
    assert_eq!(summary["bad_lines"].as_array().unwrap().len(), 1_000);
}

#[test]
fn full_or_cordoned_hub_rejects_new_devices() {
    let bed = CommandBed::with_topology();
    for no in 0..3 {
        bed.json(&["device", "assign", &format!("d{no}"), "--hub", "h2.example"]);
    }
    bed.assert_fails(
        1,
        &["device", "assign", "d3", "--hub", "h2.example"],
        &["`h2.example` is full", "3 devices and 0 reserved of 3"],
    );
    let cordoned = bed.json(&["hub", "cordon", "h1.example", "--reason", "maintenance"]);
    assert_eq!((&cordoned["state"], &cordoned["changed"]), (&Value::from("CORDONED"), &Value::from(true)));
    assert_eq!(bed.json(&["hub", "cordon", "h1.example"])["changed"], false);
    bed.assert_fails(1, &["device", "assign", "d3", "--hub", "h1.example"], &["`h1.example`", "CORDONED"]);
    bed.assert_fails(1, &["suggest"], &["no hub has capacity"]);
    bed.json(&["hub", "uncordon", "h1.example"]);
    assert_eq!(bed.json(&["suggest"])["placements"][0]["hub"], "h1.example");
    let used = bed.json(&["capacity"]);
    let hub = used["hubs"].as_array().unwrap().iter().find(|hub| hub["name"] == "h2.example").unwrap();
    assert_eq!((hub["devices"].as_u64(), hub["headroom"].as_u64()), (Some(3), Some(0)));
    bed.assert_fails(1, &["hub", "delete", "h2.example"], &["in use: 3 devices"]);
    bed.assert_fails(2, &["hub", "update", "h2.example"], &["nothing to change"]);
    bed.json(&["hub", "update", "h2.example", "--hard", "unlimited"]);
    assert_eq!(bed.json(&["hub", "get", "h2.example"])["capacity"]["hard"], Value::Null);
    bed.json(&["route", "create", "contoso.example", "--stamp", "prod-1"]);
    assert_eq!(bed.json(&["route", "lookup", "contoso.example"])["stamp"], "prod-1");
    assert_eq!(bed.berth(&["route", "lookup", "other.example"]).code, 3);
}

/// A topology object, its `create` and `update` flags, and the JSON field that the update changes.
struct ObjectCase {
    kind: &'static str,
    name: &'static str,
    new: &'static [&'static str],
    change: &'static [&'static str],
    field: &'static str,
    changed: Value,
}

impl ObjectCase {
    fn count(&self, bed: &CommandBed) -> usize {
        let list = bed.json(&[self.kind, "list"]);
        let names = list.as_array().unwrap().iter().filter_map(|row| row.get("name").or(row.get("key")));
        names.filter(|name| *name == self.name).count()
    }

    /// Creates, reads, updates and deletes the object.
    fn check_lifecycle(&self, bed: &CommandBed) {
        let Self { kind, name, .. } = *self;
        let create = [[kind, "create", name].as_slice(), self.new].concat();
        let dry_run = bed.berth(&[create.as_slice(), &["--dry-run"]].concat());
        assert_eq!(dry_run.code, 0, "{}", dry_run.err);
        assert!(dry_run.out.starts_with(&format!("{kind} {name}: would be created")), "{}", dry_run.out);
        bed.assert_fails(3, &[kind, "get", name], &[name]);
        let created = bed.json(&create);
        assert_eq!((&created["dry_run"], self.count(bed)), (&Value::from(false), 1), "{created}");
        bed.assert_fails(1, &create, &[name, "exists already"]);

        let update = [[kind, "update", name].as_slice(), self.change].concat();
        bed.assert_fails(1, &[update.as_slice(), &["--if-revision", "1"]].concat(), &[name, "not 1"]);
        let before = bed.json(&[kind, "get", name]);
        assert_ne!(before.pointer(self.field), Some(&self.changed), "{before}");
        let revision = before["revision"].as_u64().unwrap().to_string();
        let updated = bed.json(&[update.as_slice(), &["--if-revision", &revision]].concat());
        assert_eq!(updated[kind].pointer(self.field), Some(&self.changed), "{updated}");
        assert_eq!(updated[kind], bed.json(&[kind, "get", name]));

        bed.assert_fails(1, &[kind, "delete", name, "--if-revision", &revision], &[name]);
        let deleted = bed.json(&[kind, "delete", name]);
        assert_eq!(deleted[kind], serde_json::json!({ "name": name, "done": "deleted" }));
        assert_eq!(self.count(bed), 0, "{kind}");
        bed.assert_fails(3, &[kind, "delete", name], &[name]);
    }
}

#[test]
fn topology_objects_support_create_read_update_delete() {
    let bed = CommandBed::with_topology();
    bed.json(&["stamp", "create", "prod-2"]);
    for (kind, name, new, change, field, changed) in [
        ("stamp", "s-1", [].as_slice(), ["--label", "ring=2"].as_slice(), "/labels/ring", "2".into()),
        ("hub", "h3.example", &["--stamp", "prod-1"], &["--hard", "7"], "/capacity/hard", 7.into()),
        ("scope", "0ne1", &[], &["--linked-hub", "h1.example"], "/linked_hubs/0", "h1.example".into()),
        ("route", "r.example", &["--stamp", "prod-1"], &["--stamp", "prod-2"], "/stamp", "prod-2".into()),
    ] {
        ObjectCase { kind, name, new, change, field, changed }.check_lifecycle(&bed);
    }
    let in_stamp = bed.json(&["hub", "list", "--stamp", "prod-2"]);
    assert_eq!(in_stamp, serde_json::json!([]), "both hubs are in the other stamp");
    assert_eq!(bed.json(&["hub", "list", "--stamp", "prod-1"]).as_array().unwrap().len(), 2);
}

#[test]
fn cluster_status_and_digest_describe_the_node() {
    let bed = CommandBed::with_topology();
    let status = bed.json(&["cluster", "status"]);
    assert_eq!(status["nodes"].as_array().unwrap().len(), 1);
    assert_eq!(status["nodes"][0]["client_address"], bed.endpoint.as_str());
    assert_eq!(
        (&status["serving_reads"], &status["serving_writes"]),
        (&Value::from(true), &Value::from(true))
    );
    let digest = bed.json(&["cluster", "digest", "--recount"]);
    assert_eq!(
        (&digest["nodes"][0]["recount"]["agrees"], &digest["differ"]),
        (&Value::from(true), &Value::from(false))
    );
    bed.assert_fails(3, &["cluster", "promote", "nobody"], &["`nobody`"]);
    let table = bed.berth(&["cluster", "status"]);
    assert!(table.out.contains("LEADER"), "{}", table.out);
}

#[test]
fn usage_and_connection_errors_have_distinct_codes() {
    let closed_port = "127.0.0.1:1";
    assert_eq!(berth_at(closed_port, &["lookup"]).code, 2);
    assert_eq!(berth_at(closed_port, &["lookup", "a", "--consistency", "strong"]).code, 2);
    assert_eq!(berth_at(closed_port, &["import", "x", "--format", "iothub"]).code, 2, "the hub is needed");
    assert_eq!(berth_at("invalid", &["lookup", "a"]).code, 2);
    let unavailable = berth_at(closed_port, &["lookup", "a", "--timeout", "300ms"]);
    assert_eq!((unavailable.code, unavailable.err.lines().count()), (4, 1), "{}", unavailable.err);
    assert!(unavailable.err.contains(closed_port) && unavailable.out.is_empty(), "{}", unavailable.err);
    let unavailable = berth_at(closed_port, &["device", "assign", "a", "--hub", "h.x", "--timeout", "300ms"]);
    assert_eq!(unavailable.code, 4, "{}", unavailable.err);
    let missing = berth_at(closed_port, &["import", "/nonexistent/file.csv"]);
    assert_eq!(missing.code, 1);
    assert!(missing.err.contains("/nonexistent/file.csv"), "{}", missing.err);
    let version = berth_at(closed_port, &["--version"]);
    assert_eq!((version.code, version.out.trim()), (0, concat!("berth ", env!("CARGO_PKG_VERSION"))));
}

#[test]
fn completions_and_manual_pages_are_written() {
    let dir = tempfile::tempdir().unwrap();
    let out = dir.path().display().to_string();
    assert_eq!(berth_at("127.0.0.1:1", &["man", "--out", &out]).code, 0);
    assert!(dir.path().join("berth-import.1").exists());
    let bash = berth_at("127.0.0.1:1", &["completions", "bash"]);
    assert_eq!(bash.code, 0, "{}", bash.err);
    assert!(bash.out.contains("_berth") && bash.out.contains("uncordon"), "completions of bash");
}
