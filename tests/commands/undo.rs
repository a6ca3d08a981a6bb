//! Tests `berth undo`, and the commands that `berth import` and `berth undo` print.

use std::collections::BTreeMap;
use std::io::Write;
use std::process::Command;

use berth_server::config::{Settings, StoreSettings};
use serde_json::{Value, json};

use super::{CommandBed, CommandOutput, OutputBuffer};
use crate::files::overwrites::ACCEPT_ALL;
use crate::moves::bed_with_devices;

/// Runs a command line, which a shell splits into words.
fn run(bed: &CommandBed, line: &str) -> CommandOutput {
    let words = Command::new("sh").args(["-c", &format!(r"printf '%s\n' {line}")]).output().unwrap().stdout;
    bed.berth(&Vec::from_iter(String::from_utf8(words).unwrap().lines().skip(1)))
}

fn run_json(bed: &CommandBed, code: u8, line: &str) -> Value {
    let output = run(bed, &format!("{line} --json"));
    output.assert_exit(code, &[]);
    serde_json::from_str(&output.out).unwrap()
}

fn undo_command(result: &Value) -> &str {
    result["undo_command"].as_str().unwrap_or_else(|| panic!("no command in {result}"))
}

fn states(bed: &CommandBed) -> BTreeMap<String, Value> {
    let state = |device: &Value| {
        let fields =
            ["hub", "status", "labels", "scope", "registration_id"].map(|field| device[field].clone());
        (device["device_id"].as_str().unwrap().to_owned(), json!(fields))
    };
    bed.json(&["device", "list"]).as_array().unwrap().iter().map(state).collect()
}

fn causes(result: &Value) -> BTreeMap<&str, &str> {
    let skipped = result["skipped"].as_array().unwrap().iter();
    skipped.map(|row| (row["device_id"].as_str().unwrap(), row["cause"].as_str().unwrap())).collect()
}

/// Imports CSV rows as `anna`, and returns the command that undoes them.
fn import(bed: &CommandBed, rows: &str) -> String {
    let file = bed.file("wrong.csv", &format!("device_id,hub,status,labels\n{rows}"));
    undo_command(&bed.json(&["import", &file, "--actor", "anna", ACCEPT_ALL])).to_owned()
}

#[test]
fn printed_command_undoes_an_import_except_later_changes() {
    let bed = bed_with_devices(4);
    run_json(&bed, 0, "berth device assign d1 --label ring=1");
    let mut expected = states(&bed);
    let rows =
        "d0,h2.example,assigned,a=b\nd1,h1.example,disabled,\nd2,h2.example,assigned,\nnew,h2.example,,\n";
    let file = bed.file("wrong.csv", &format!("device_id,hub,status,labels\n{rows}"));
    assert_eq!(bed.json(&["import", &file, "--dry-run", ACCEPT_ALL])["undo_command"], Value::Null);
    let imported = bed.berth(&["import", &file, "--actor", "Anna O'Neil", ACCEPT_ALL]).out;
    let command = imported.lines().last().unwrap().strip_prefix("To undo this import: ").unwrap();
    assert_eq!(bed.json(&["import", &file])["undo_command"], Value::Null, "nothing changed");
    run_json(&bed, 0, "berth device assign d2 --label checked=yes --actor bob");
    let wrong = states(&bed);

    let preview = run(&bed, command);
    preview.assert_exit(1, &[]);
    for fragment in ["3 to undo, 1 to skip", " d2  by bob at revision", "Azure is not changed", "Add --yes"] {
        assert!(preview.out.contains(fragment), "no `{fragment}` in: {}", preview.out);
    }
    assert_eq!(states(&bed), wrong);

    let undone = run_json(&bed, 1, &format!("{command} --yes"));
    assert_eq!(causes(&undone), [("d2", "CHANGED_LATER")].into());
    expected.insert("d2".to_owned(), wrong["d2"].clone());
    assert_eq!(states(&bed), expected);
    let again = run_json(&bed, 1, &format!("{command} --yes"));
    assert_eq!(json!([again["undone"], again["already_undone"], again["undo_command"]]), json!([0, 3, null]));

    run_json(&bed, 0, &format!("{} --yes", undo_command(&undone)));
    assert_eq!(states(&bed), wrong);
}

#[test]
fn devices_that_cannot_return_are_listed_by_cause() {
    let bed = bed_with_devices(4);
    for line in [
        "hub create closed.example --stamp prod-1",
        "hub create gone.example --stamp prod-1",
        "device assign c --hub closed.example",
        "device assign g --hub gone.example",
        "device assign u --status unassigned",
    ] {
        run_json(&bed, 0, &format!("berth {line}"));
    }
    let rows = ["c", "g", "u", "d0", "d1", "d2"].map(|id| format!("{id},h2.example,assigned,\n")).concat();
    let command = import(&bed, &format!("{rows}d3,h2.example,disabled,\n"));
    for line in [
        "hub cordon closed.example --reason test",
        "hub delete gone.example",
        "hub update h1.example --hard 1",
        "migrate create --cut-over --to h3.example d2 d3 --reason test",
    ] {
        run(&bed, &format!("berth {line}")).assert_exit(0, &[]);
    }
    let expected = BTreeMap::from([
        ("c", "HUB_CLOSED"),
        ("d1", "HUB_FULL"),
        ("d2", "IN_MIGRATION"),
        ("d3", "IN_MIGRATION"),
        ("g", "HUB_DELETED"),
        ("u", "GAINED_HUB"),
    ]);
    for flag in ["--dry-run", "--yes"] {
        let result = run_json(&bed, 1, &format!("{command} {flag}"));
        assert_eq!((causes(&result), &result["undone"]), (expected.clone(), &json!(1)));
    }
}

#[test]
fn registration_ids_are_recorded_and_restored() {
    let bed = bed_with_devices(1);
    bed.json(&["scope", "create", "0ne1"]);
    let register = |rows: &str| {
        let file = bed.file("ids.csv", &format!("device_id,registration_id\n{rows}"));
        bed.berth(&["import", &file, "--hub", "h1.example", "--scope", "0ne1", ACCEPT_ALL])
    };
    let undo = |import: &CommandOutput, code| {
        let (_, command) = import.out.trim().split_once("To undo this import: ").unwrap();
        run_json(&bed, code, &format!("{command} --yes"))
    };
    let first_scope = register("d0,sn-0\n");
    first_scope.assert_exit(0, &["no command can undo"]);
    assert!(!first_scope.out.contains("berth undo"));

    // The longest IDs fill several rows of the history.
    let long = |prefix| String::from_iter((0..40).map(|no| format!("{no:0128},{prefix}{no:0127}\n")));
    let created = register(&format!("a,sn-1\nb,\n{}", long("x")));
    let right = states(&bed);
    let overwritten = register(&format!("a,po-1\nb,po-2\n{}", long("y")));
    let history = bed.berth(&["history", "a"]).out;
    assert!(
        ["registration ID changed", "sn-1", "po-1"].iter().all(|text| history.contains(text)),
        "{history}"
    );
    assert_eq!(undo(&created, 1)["undone"], 0);
    assert_eq!(undo(&overwritten, 0)["undone"], 42);
    assert_eq!(states(&bed), right);
    run_json(&bed, 0, &format!("{} --yes", undo_command(&undo(&created, 0))));
    assert_eq!(states(&bed), right);
}

#[test]
fn imports_are_undone_from_the_newest_to_the_oldest() {
    let bed = bed_with_devices(1);
    let before = states(&bed);
    let commands = [2, 3, 1].map(|hub| import(&bed, &format!("d0,h{hub}.example,,\nnew,h{hub}.example,,\n")));
    for command in commands.iter().rev() {
        assert_eq!(run_json(&bed, 0, &format!("{command} --yes"))["undone"], 2);
    }
    assert_eq!(states(&bed), before);
}

#[test]
fn assignment_that_reverses_a_later_import_is_kept() {
    let bed = bed_with_devices(1);
    let [command, _] = [2, 3].map(|hub| import(&bed, &format!("d0,h{hub}.example,,\n")));
    run_json(&bed, 0, "berth device assign d0 --hub h2.example");
    assert_eq!(run_json(&bed, 1, &format!("{command} --yes"))["undone"], 0);
}

#[test]
fn command_of_a_resumed_import_covers_all_runs() {
    let bed = bed_with_devices(1);
    let attempt = |code, bad, flags: &str| {
        let ids = (0..4_010).map(|no| format!("{}{no}\n", if no == bad { "/" } else { "n" }));
        let file = bed.file("ids.csv", &format!("device_id\n{}", String::from_iter(ids)));
        run_json(&bed, code, &format!("berth import {file} --hub h2.example --actor anna {flags}"))
    };
    let first = attempt(1, 2_005, "");
    import(&bed, "between,h2.example,,\n");
    let second = attempt(1, 4_005, first["go_on"].as_str().unwrap());
    let flags = second["go_on"].as_str().unwrap();
    assert_eq!(run_json(&bed, 0, undo_command(&attempt(0, -1, flags)))["undone"], 4_010);
    let partial = attempt(0, -1, flags.split_once("--written").unwrap().0);
    assert!(partial["warnings"].to_string().contains("this run only"), "{partial}");
}

#[test]
fn import_that_overflows_the_history_warns() {
    let store = StoreSettings { history_mib: Some(1), ..StoreSettings::default() };
    let node = super::NodeBuilder::with_settings(Settings { store, ..Settings::default() }).start_blocking();
    let bed = CommandBed { endpoint: node.endpoint(), node };
    run_json(&bed, 0, "berth stamp create s");
    run_json(&bed, 0, "berth hub create h.example --stamp s");
    let is_short = || run(&bed, "berth cluster status --json").out.contains("HISTORY_SHORT");
    assert!(!is_short());
    let file = bed.file("ids.txt", &String::from_iter((0..8_300).map(|no| format!("d{no:x<127}\n"))));
    let output = bed.berth(&["import", &file, "--hub", "h.example"]);
    output.assert_exit(0, &["no command can undo", "store.history_mib"]);
    assert!(!output.out.contains("berth undo") && is_short());
}

/// An output stream that runs a function when the first text reaches it.
struct OnOutput(Option<Box<dyn FnOnce() + Send>>, OutputBuffer);

impl Write for OnOutput {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        // The command's runtime occupies this thread.
        self.0.take().into_iter().for_each(|action| std::thread::spawn(action).join().unwrap());
        self.1.write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[test]
fn changes_between_preview_and_write_are_kept() {
    let bed = bed_with_devices(16);
    let rows = String::from_iter((0..14).map(|no| format!("d{no},h2.example,assigned,\n")));
    let from = bed.json(&["device", "remove", "d14", "--actor", "anna"])["header"]["revision"].to_string();
    run_json(&bed, 0, "berth device remove d15 --actor anna");
    import(&bed, &format!("{rows}n0,h2.example,,\nn1,h2.example,,\n"));
    // A rejected batch names only eight of these devices.
    let late = String::from_iter((0..10).chain([14, 15]).map(|no| format!("d{no},h2.example,late=yes\n")));
    let late = bed.file("late.csv", &format!("device_id,hub,labels\n{late}n0,h2.example,late=yes\n"));
    let (endpoint, out) = (bed.endpoint.clone(), OutputBuffer::default());
    let interfere = move || {
        let stage = ["migrate", "create", "--cut-over", "--to", "h3.example", "d10", "--reason", "test"];
        for args in [
            &["import", &late][..],
            &["device", "remove", "d15"],
            &stage,
            &["hub", "update", "h1.example", "--hard", "2"],
        ] {
            super::berth_at(&endpoint, args).assert_exit(0, &[]);
        }
    };
    let args = ["berth", "undo", "--from", &from, "--by", "anna", "--yes", "--endpoints", &bed.endpoint];
    let stdout = Box::new(OnOutput(Some(Box::new(interfere)), out.clone()));
    assert_eq!(berth::run_with(args, stdout, Box::new(out.clone())), 1);
    let (out, states) = (out.text(), states(&bed));
    let fragments = [
        "18 to undo",
        "to 3 devices, and skipped 15",
        "13 devices that changed after",
        "1 device in a",
        "is full",
    ];
    assert!(fragments.iter().all(|fragment| out.contains(fragment)), "{out}");
    assert_eq!(states.values().filter(|state| state[2]["late"] == "yes").count(), 12, "{states:?}");
    assert_eq!(states.values().filter(|state| state[0] == "h1.example").count(), 2, "{states:?}");
    assert!(!states.contains_key("n1"));
}

#[cfg(unix)]
#[test]
fn command_of_a_stopped_import_excludes_a_parallel_import() {
    let bed = bed_with_devices(1);
    let pipe = bed.node.dir().join("pipe.jsonl").display().to_string();
    assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    let rows = |numbers: std::ops::Range<u32>| {
        String::from_iter(numbers.map(|no| {
            format!("{{\"device_id\":\"d{no}\",\"hub\":\"h1.example\",\"labels\":{{\"a\":\"b\"}}}}\n")
        }))
    };
    let output = std::thread::scope(|threads| {
        let slow = threads.spawn(|| bed.berth(&["import", &pipe, "--actor", "anna", "--json"]));
        let mut input = std::fs::File::options().write(true).open(&pipe).unwrap();
        input.write_all(rows(1..3_000).as_bytes()).unwrap();
        let started = std::time::Instant::now();
        while bed.berth(&["lookup", "d1"]).code != 0 {
            assert!(started.elapsed() < super::TIMEOUT, "the first chunk was not written");
        }
        import(&bed, "parallel,h2.example,,\n");
        input.write_all((rows(3_000..4_002) + "invalid\n").as_bytes()).unwrap();
        drop(input);
        slow.join().unwrap()
    });
    output.assert_exit(1, &["the import stopped"]);
    let preview = run_json(&bed, 0, undo_command(&serde_json::from_str(&output.out).unwrap()));
    assert_eq!(
        preview["groups"],
        json!([{"action": "remove", "from": "h1.example", "to": null, "devices": 4_000}])
    );
}

#[test]
fn ranges_take_times_and_errors_name_the_next_step() {
    let bed = bed_with_devices(1);
    import(&bed, "d0,h2.example,,\n");
    assert_eq!(run_json(&bed, 0, "berth undo --from 1h --to now --by anna")["undone"], 1);
    for (code, flags, fragment) in [
        (3, "--from 3 --by Anna", "an actor who did: `anna`"),
        (3, "--from 2h --to 1h --by anna", "has no change"),
        (2, "--from 3 --to 2 --by anna", "swap them"),
        (1, "--from 3 --to 99 --by anna", "revision 99 does not exist yet"),
    ] {
        run(&bed, &format!("berth undo {flags}")).assert_exit(code, &[fragment]);
    }
}
