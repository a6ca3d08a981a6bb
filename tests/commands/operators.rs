//! Aliases, hints and the guards on commands that change devices.

use serde_json::{Value, json};

use super::{CommandBed, CommandOutput};
use crate::moves::bed_with_devices;

fn split_args(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

pub fn run(bed: &CommandBed, line: &str) -> CommandOutput {
    bed.berth(&split_args(line))
}

pub fn value(bed: &CommandBed, line: &str) -> Value {
    bed.json(&split_args(line))
}

#[test]
fn aliases_match_their_commands() {
    let bed = bed_with_devices(3);
    for (alias, command) in [
        ("get d1", "lookup d1"),
        ("devices ls", "device list"),
        ("device show d1", "device get d1"),
        ("device delete d1 --dry-run", "device remove d1 --dry-run"),
        ("hubs rm h3.example --dry-run", "hub delete h3.example --dry-run"),
        ("hub list --json", "hub list -o json"),
        ("--json hub list -o jsonl", "hub list -o jsonl"),
        ("version", "--version"),
        (
            "migrate plan --from h1.example --to prod-1",
            "migrate plan --from hub:h1.example --to stamp:prod-1",
        ),
        (
            "migrate plan --from test-1 --to h2.example",
            "migrate plan --from stamp:test-1 --to hub:h2.example",
        ),
    ] {
        let (actual, expected) = (run(&bed, alias), run(&bed, command));
        assert_eq!((actual.code, actual.out), (0, expected.out), "{alias}: {}", actual.err);
    }
    run(&bed, "migrate plan --from nowhere --to prod-1").assert_exit(3, &["`nowhere`"]);
}

#[test]
fn unknown_commands_get_safe_hints() {
    let bed = CommandBed::new();
    for (line, hint) in
        [("start", "berth server"), ("snapshot", "berth backup"), ("device remvoe a", "'remove'")]
    {
        run(&bed, line).assert_exit(2, &[hint]);
    }
    for line in ["cluster move n1", "hub move h", "device revoke a", "device rename a", "route select"] {
        let CommandOutput { code, err, .. } = run(&bed, line);
        assert!(
            code == 2 && !["'remove'", "'rm'", "'delete'"].iter().any(|name| err.contains(name)),
            "{err}"
        );
    }
}

#[test]
fn move_never_creates_a_device() {
    let bed = bed_with_devices(1);
    run(&bed, "device move typo --to h2.example").assert_exit(3, &["`typo`"]);
    run(&bed, "device assign typo --hub h2.example --if-exists").assert_exit(3, &["`typo`"]);
    run(&bed, "device move d0 --to=").assert_exit(2, &["--to"]);
    run(&bed, "device move d0 --to h2.example --if-epoch 999").assert_exit(1, &["999"]);
    run(&bed, "lookup typo --json").assert_exit(3, &["`typo`", "UNKNOWN"]);

    let line = format!("device move d0 --to h2.example --request-id {}", uuid::Uuid::now_v7());
    let (first, retry) = (value(&bed, &line), value(&bed, &line));
    assert_eq!((&retry["moved"], &retry["epoch"]), (&json!(true), &first["epoch"]));
    assert_eq!(value(&bed, "lookup d0")["hub"], "h2.example");

    run(&bed, "device assign typo --hub h2.example").assert_exit(0, &["new device", "--if-exists"]);
    assert_eq!(run(&bed, "device assign new --hub h2.example --create").err, "");
}

#[test]
fn move_in_a_scope_without_a_host_needs_no_flag() {
    let bed = bed_with_devices(1);
    value(&bed, "scope create 0ne1");
    value(&bed, "device assign d0 --scope 0ne1");
    value(&bed, "device move d0 --to h2.example");
    assert_eq!(value(&bed, "lookup d0")["hub"], "h2.example");
}

#[test]
fn move_and_assign_choose_a_hub_of_a_stamp() {
    let bed = bed_with_devices(4);
    let line = format!("device move d0 --to prod-1 --request-id {}", uuid::Uuid::now_v7());
    let (first, retry) = (value(&bed, &line), value(&bed, &line));
    assert_eq!((&first["hub"], &retry["moved"]), (&json!("h2.example"), &json!(true)));
    assert_eq!(value(&bed, "device move d0 --to prod-1")["moved"], false, "it is already in the stamp");
    run(&bed, "device assign new --hub stamp:prod-1").assert_exit(0, &["hub h3.example"]);

    value(&bed, "scope create 0ne1 --service-host my-dps.example --linked-hub h3.example");
    value(&bed, "device assign d1 --scope 0ne1");
    run(&bed, "device move d1 --to prod-1").assert_exit(1, &["berth migrate create", "--mapping-only"]);
    value(&bed, "device move d1 --to prod-1 --mapping-only");
    assert_eq!(value(&bed, "lookup d1")["hub"], "h3.example", "only this hub is linked");

    value(&bed, "hub cordon h2.example");
    assert_eq!(value(&bed, "device move d2 --to prod-1 --dry-run")["hub"], "h3.example");
    value(&bed, "hub cordon h3.example");
    run(&bed, "device move d2 --to prod-1").assert_exit(1, &["`prod-1` has no active hub"]);
    run(&bed, "device move d2 --to nowhere").assert_exit(3, &["`nowhere`"]);
    assert_eq!(value(&bed, "device move d0 --to hub:h1.example")["moved"], true);
}

#[test]
fn apply_shows_costs_as_the_file_states_them() {
    let bed = CommandBed::new();
    let file = |fixed: &str| {
        let cost = format!("{{ currency = 'EUR', fixed_per_month = {fixed}, per_device_month = 0.02 }}");
        bed.file(
            "cost.toml",
            &format!(
                "stamps = [{{ name = 's', cost = {cost} }}]\nhubs = [{{ name = 'h.example', stamp = 's' }}]"
            ),
        )
    };
    let out = bed.berth(&["apply", "-f", &file("200")]).out;
    assert!(out.contains("fixed_per_month = 200\n") && out.contains("per_device_month = 0.02\n"), "{out}");
    assert!(!out.contains("units"), "{out}");
    let out = bed.berth(&["apply", "--dry-run", "-f", &file("0.5")]).out;
    assert!(out.contains("cost.fixed_per_month: 200 -> 0.5\n"), "{out}");
    let fields = &bed.json(&["apply", "-f", &file("0.5")])["changes"][0]["fields"];
    assert_eq!(fields, &json!([{ "field": "cost.fixed_micros", "before": "200000000", "after": "500000" }]));
}

#[test]
fn bulk_removal_requires_confirmation_and_valid_input() {
    let bed = bed_with_devices(300);
    value(&bed, "device move d0 --to h2.example");
    let file = bed.file("ids.txt", "d1\nd2\nd1\ntypo\n");
    for (flags, code, fragment) in [
        ("--yes", 2, "required"),
        ("--hub h1.example", 2, "299 devices would be removed"),
        ("d1 d2", 2, "--yes"),
        ("--hub= --yes", 2, "--hub is empty"),
        ("--hub typo.example --yes", 3, "typo.example"),
        ("d1 --hub h1.example --yes", 2, "cannot be used"),
        ("d1 d2 --if-epoch 2 --yes", 2, "single device"),
        ("d1 d/2 --yes", 1, "ID 2"),
        (&format!("--ids-file {file} --yes"), 3, "line 4"),
    ] {
        run(&bed, &format!("device remove {flags}")).assert_exit(code, &[fragment]);
    }
    let preview = value(&bed, "device remove --stamp test-1 --dry-run --yes");
    assert_eq!((&preview["selected"], &preview["removed"]), (&json!(299), &json!(0)));
    assert_eq!(value(&bed, "device remove --label no=match --yes")["removed"], 0);
    assert_eq!(value(&bed, "status")["devices"], 300);

    let result = value(&bed, &format!("device remove --ids-file {file} --yes --ignore-missing"));
    assert_eq!((&result["removed"], &result["missing"]), (&json!(2), &json!(1)));
    assert_eq!(value(&bed, "device remove --hub h1.example --yes")["removed"], 297);
    assert_eq!(run(&bed, "device list --ids-only").out, "d0\n");
}

/// Runs a command when a removal prints its first warning, which is between selection and removal.
struct RunOnWarning(Option<String>, &'static str);

impl std::io::Write for RunOnWarning {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        if let Some(endpoint) = self.0.take() {
            let args = split_args(self.1);
            std::thread::spawn(move || super::berth_at(&endpoint, &args)).join().unwrap().assert_exit(0, &[]);
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Returns the exit code of a removal that `change` overtakes, and the remaining devices.
fn remove_beside(change: &'static str) -> (u8, String) {
    let bed = bed_with_devices(3);
    value(&bed, "migrate create d0 --cut-over --to h2.example");
    let line = format!("berth device remove --hub h1.example --yes --endpoints {}", bed.endpoint);
    let stderr = RunOnWarning(Some(bed.endpoint.clone()), change);
    let code = berth::run_with(split_args(&line), Box::new(std::io::sink()), Box::new(stderr));
    (code, run(&bed, "device list -q").out)
}

#[test]
fn bulk_removal_keeps_device_moved_after_selection() {
    assert_eq!(remove_beside("device move d1 --to h3.example"), (1, "d1\n".to_owned()));
}

#[test]
fn bulk_removal_takes_device_labelled_after_selection() {
    assert_eq!(remove_beside("device assign d1 --label ring=1"), (0, String::new()));
}

#[test]
fn bench_clean_removes_only_benchmark_data() {
    let bed = bed_with_devices(1);
    let topology = || (value(&bed, "hub list"), value(&bed, "stamp list"));
    let before = topology();
    run(&bed, "bench import --devices 50 --accept OTHER_HUBS").assert_exit(0, &["berth bench clean"]);
    value(&bed, "device assign bench-press --hub bench-1.azure-devices.net");
    value(&bed, "device assign bench-0000000001 --hub h1.example");
    assert_eq!(value(&bed, "bench clean --dry-run")["devices"], 50);
    assert_eq!(value(&bed, "status")["devices"], 53);
    run(&bed, "bench clean").assert_exit(1, &["bench-1.azure-devices.net"]);
    assert_eq!(value(&bed, "status")["devices"], 3);
    value(&bed, "device move bench-press --to h1.example");
    assert_eq!(value(&bed, "bench --clean")["hubs"], 1);
    assert_eq!(topology(), before);
    assert_eq!(value(&bed, "bench clean")["hubs"], 0);
}

#[test]
fn rejected_create_does_not_consume_a_number() {
    let bed = bed_with_devices(5);
    value(&bed, "device move d0 --to h2.example");
    value(&bed, "device assign homeless");
    value(&bed, "hub update h3.example --hard 1");
    assert_eq!(value(&bed, "migrate create --cut-over --to h2.example d4")["name"], "migrations/1");
    for (flags, fragment) in [
        ("h2.example d1 a b c d e f g h i j k l", "ID 13: "),
        ("h2.example d1 d0", "at the target"),
        ("prod-1 d1 d0", "at the target"),
        ("h2.example d1 d4", "in migration 1"),
        ("h2.example d1 homeless", "`homeless`"),
        ("h3.example d1 d2", "full"),
    ] {
        run(&bed, &format!("migrate create --cut-over --to {flags}")).assert_exit(1, &[fragment]);
    }
    let created = value(&bed, "migrate create --cut-over --to h3.example d1 d2 --overcommit");
    assert_eq!(created["name"], "migrations/2");
}

#[test]
fn rollback_to_reopened_source_mentions_no_cordon() {
    let bed = bed_with_devices(3);
    value(&bed, "evacuate h1.example --to h2.example --reason drill --watch");
    value(&bed, "hub update h1.example --state active");
    let rollback = run(&bed, "migrate rollback 1");
    assert!(!rollback.err.contains("cordon"), "{}", rollback.err);
    run(&bed, "migrate watch 1").assert_exit(1, &[]);
    assert_eq!(value(&bed, "migrate status 1")["next_steps"], serde_json::json!(["berth migrate forget 1"]));
}

#[test]
fn closed_target_names_the_command_that_opens_it() {
    let bed = bed_with_devices(1);
    for (kind, name) in [("hub", "h2.example"), ("stamp", "prod-1")] {
        value(&bed, &format!("{kind} cordon {name}"));
        let command = format!("{kind} uncordon {name}");
        for line in ["migrate plan d0 --to h2.example", "device assign d0 --hub h2.example"] {
            run(&bed, line).assert_exit(1, &[&format!("run `berth {command}")]);
        }
        value(&bed, &command);
    }
}

#[test]
fn tables_explain_empty_and_long_results() {
    let bed = bed_with_devices(5_001);
    run(&bed, "reconcile drift").assert_exit(0, &["No drift"]);
    assert!(run(&bed, "hub get h1.example").out.contains("hard=1000000 soft=none"));
    assert!(!run(&bed, "hub list").out.contains("unlimited"));
    assert!(run(&bed, "stamp list").out.contains("unlimited"));
    let all = run(&bed, "device list");
    all.assert_exit(0, &["--limit"]);
    assert_eq!(all.out.lines().count(), 5_002);
    assert_eq!(run(&bed, "device list --limit 0").err, "");
}

#[test]
fn new_scope_reads_through_unless_it_says_otherwise() {
    let bed = bed_with_devices(1);
    for (name, flag, expected) in
        [("plain", "", true), ("on", " --read-through true", true), ("off", " --read-through false", false)]
    {
        assert_eq!(
            value(&bed, &format!("scope create {name}{flag}"))["scope"]["read_through"],
            expected,
            "{name}"
        );
    }
    let file = bed.file("scope.toml", "[[scopes]]\nname = 'applied'\n");
    let diff = value(&bed, &format!("apply --dry-run -f {file}")).to_string();
    assert!(diff.contains(r#"{"after":"true","before":"","field":"read_through"}"#), "{diff}");
    value(&bed, &format!("apply -f {file}"));
    assert_eq!(value(&bed, "scope get applied")["read_through"], true);
}
