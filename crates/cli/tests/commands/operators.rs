//! Aliases, hints and the guards on commands that change devices.

use serde_json::{Value, json};

use super::migrate::stage_with;
use super::{Ran, Stage};

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn run(stage: &Stage, line: &str) -> Ran {
    stage.berth(&words(line))
}

fn value(stage: &Stage, line: &str) -> Value {
    stage.json(&words(line))
}

#[test]
fn aliases_match_their_commands() {
    let stage = stage_with(3);
    for (alias, command) in [
        ("get d1", "lookup d1"),
        ("devices ls", "device list"),
        ("device show d1", "device get d1"),
        ("device delete d1 --dry-run", "device remove d1 --dry-run"),
        ("hubs rm h3.example --dry-run", "hub delete h3.example --dry-run"),
        ("hub list --json", "hub list -o json"),
        ("--json hub list -o jsonl", "hub list -o jsonl"),
        ("version", "--version"),
        ("migrate plan --from h1.example --to prod-1", "migrate plan --hub h1.example --to-stamp prod-1"),
        ("migrate plan --from test-1 --to h2.example", "migrate plan --stamp test-1 --to-hub h2.example"),
    ] {
        let (actual, expected) = (run(&stage, alias), run(&stage, command));
        assert_eq!((actual.code, actual.out), (0, expected.out), "{alias}: {}", actual.err);
    }
    run(&stage, "migrate plan --from nowhere --to prod-1").tells(3, &["`nowhere`"]);
}

#[test]
fn unknown_commands_get_safe_hints() {
    let stage = Stage::new();
    for (line, hint) in
        [("start", "berth server"), ("backup", "berth export"), ("device remvoe a", "'remove'")]
    {
        run(&stage, line).tells(2, &[hint]);
    }
    for line in ["cluster move n1", "hub move h", "device revoke a", "device rename a", "route select"] {
        let Ran { code, err, .. } = run(&stage, line);
        assert!(
            code == 2 && !["'remove'", "'rm'", "'delete'"].iter().any(|name| err.contains(name)),
            "{err}"
        );
    }
}

#[test]
fn move_never_creates_a_device() {
    let stage = stage_with(1);
    run(&stage, "device move typo --to h2.example").tells(3, &["`typo`"]);
    run(&stage, "device assign typo --hub h2.example --if-exists").tells(3, &["`typo`"]);
    run(&stage, "device move d0 --to=").tells(2, &["--to"]);
    run(&stage, "device move d0 --to h2.example --if-epoch 999").tells(1, &["999"]);
    run(&stage, "lookup typo --json").tells(3, &["`typo`", "UNKNOWN"]);

    let line = format!("device move d0 --to h2.example --request-id {}", uuid::Uuid::now_v7());
    let (first, retry) = (value(&stage, &line), value(&stage, &line));
    assert_eq!((&retry["moved"], &retry["epoch"]), (&json!(true), &first["epoch"]));
    assert_eq!(value(&stage, "lookup d0")["hub"], "h2.example");

    run(&stage, "device assign typo --hub h2.example").tells(0, &["new device", "--if-exists"]);
    assert_eq!(run(&stage, "device assign new --hub h2.example --create").err, "");
}

#[test]
fn bulk_removal_requires_confirmation_and_valid_input() {
    let stage = stage_with(300);
    value(&stage, "device move d0 --to h2.example");
    let file = stage.file("ids.txt", "d1\nd2\nd1\ntypo\n");
    for (flags, code, fact) in [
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
        run(&stage, &format!("device remove {flags}")).tells(code, &[fact]);
    }
    let preview = value(&stage, "device remove --stamp test-1 --dry-run --yes");
    assert_eq!((&preview["selected"], &preview["removed"]), (&json!(299), &json!(0)));
    assert_eq!(value(&stage, "device remove --label no=match --yes")["removed"], 0);
    assert_eq!(value(&stage, "status")["devices"], 300);

    let result = value(&stage, &format!("device remove --ids-file {file} --yes --ignore-missing"));
    assert_eq!((&result["removed"], &result["missing"]), (&json!(2), &json!(1)));
    assert_eq!(value(&stage, "device remove --hub h1.example --yes")["removed"], 297);
    assert_eq!(run(&stage, "device list --ids-only").out, "d0\n");
}

/// Moves a device when the command prints its first warning, which is between selection and removal.
struct MoveOnWarning(Option<String>);

impl std::io::Write for MoveOnWarning {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        if let Some(endpoint) = self.0.take() {
            let mover = std::thread::spawn(move || {
                super::berth_at(&endpoint, &words("device move d1 --to h3.example"))
            });
            mover.join().unwrap().tells(0, &[]);
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[test]
fn bulk_removal_keeps_device_moved_after_selection() {
    let stage = stage_with(3);
    value(&stage, "migrate create d0 --cut-over --to h2.example");
    let line = format!("berth device remove --hub h1.example --yes --endpoints {}", stage.endpoint);
    let stderr = MoveOnWarning(Some(stage.endpoint.clone()));
    assert_eq!(berth::run_with(words(&line), Box::new(std::io::sink()), Box::new(stderr)), 1);
    assert_eq!(run(&stage, "device list -q").out, "d1\n");
}

#[test]
fn bench_clean_removes_only_benchmark_data() {
    let stage = stage_with(1);
    let topology = || (value(&stage, "hub list"), value(&stage, "stamp list"));
    let before = topology();
    run(&stage, "bench import --devices 50").tells(0, &["berth bench clean"]);
    value(&stage, "device assign bench-press --hub bench-1.azure-devices.net");
    value(&stage, "device assign bench-0000000001 --hub h1.example");
    assert_eq!(value(&stage, "bench clean --dry-run")["devices"], 50);
    assert_eq!(value(&stage, "status")["devices"], 53);
    run(&stage, "bench clean").tells(1, &["bench-1.azure-devices.net"]);
    assert_eq!(value(&stage, "status")["devices"], 3);
    value(&stage, "device move bench-press --to h1.example");
    assert_eq!(value(&stage, "bench --clean")["hubs"], 1);
    assert_eq!(topology(), before);
    assert_eq!(value(&stage, "bench clean")["hubs"], 0);
}

#[test]
fn rejected_create_does_not_consume_a_number() {
    let stage = stage_with(5);
    value(&stage, "device move d0 --to h2.example");
    value(&stage, "device assign homeless");
    value(&stage, "hub update h3.example --hard 1");
    assert_eq!(value(&stage, "migrate create --cut-over --to h2.example d4")["name"], "migrations/1");
    for (flags, fact) in [
        ("h2.example d1 a b c d e f g h i j k l", "ID 13: "),
        ("h2.example d1 d0", "at the target"),
        ("prod-1 d1 d0", "at the target"),
        ("h2.example d1 d4", "in migration 1"),
        ("h2.example d1 homeless", "`homeless`"),
        ("h3.example d1 d2", "full"),
    ] {
        run(&stage, &format!("migrate create --cut-over --to {flags}")).tells(1, &[fact]);
    }
    let created = value(&stage, "migrate create --cut-over --to h3.example d1 d2 --overcommit");
    assert_eq!(created["name"], "migrations/2");
}

#[test]
fn evacuation_rollback_warns_about_cordon() {
    let stage = stage_with(3);
    value(&stage, "evacuate h1.example --to h2.example --reason drill --watch");
    run(&stage, "migrate rollback 1").tells(0, &["stays cordoned", "berth hub uncordon h1.example"]);
    assert_eq!(value(&stage, "hub get h1.example")["state"], "CORDONED");
}

#[test]
fn tables_explain_empty_and_long_results() {
    let stage = stage_with(5_001);
    run(&stage, "reconcile drift").tells(0, &["No drift"]);
    assert!(run(&stage, "hub get h1.example").out.contains("hard=unlimited soft=unlimited"));
    assert!(run(&stage, "stamp list").out.contains("unlimited"));
    let all = run(&stage, "device list");
    all.tells(0, &["--limit"]);
    assert_eq!(all.out.lines().count(), 5_002);
    assert_eq!(run(&stage, "device list --limit 0").err, "");
}
