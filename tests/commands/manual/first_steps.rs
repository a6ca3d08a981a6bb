//! A new user's first steps: the manual's commands, mistyped values and a missing server.

use std::time::Instant;

use serde_json::{Value, json};

use crate::{CommandBed, CommandOutput, OutputBuffer, TIMEOUT, berth_at};

const MANUAL: &str = include_str!("../../../docs/operations.md");
const DEPLOY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/");

/// The manual's everyday commands, split into arguments.
fn commands() -> Vec<Vec<String>> {
    let section = MANUAL.split("## Everyday commands").nth(1).unwrap().split("```").nth(1).unwrap();
    let args = |line: &str| {
        let line = line.split(" #").next().unwrap();
        // Text in quotes is one word.
        let parts = line.split('"').enumerate().flat_map(|(at, part)| match at % 2 {
            0 => part.split_whitespace().map(str::to_owned).collect::<Vec<_>>(),
            _ => vec![part.to_owned()],
        });
        parts.skip(1).collect()
    };
    section.lines().filter(|line| line.starts_with("berth ")).map(args).collect()
}

#[test]
fn everyday_commands_work_in_order() {
    let bed = CommandBed::new();
    let devices = bed.node.dir().join("devices.jsonl").display().to_string();
    let commands = commands();
    assert!(commands.len() > 18, "{commands:?}");
    for command in commands {
        let command: Vec<String> = command
            .into_iter()
            .map(|word| word.replace("deploy/", DEPLOY).replace("devices.jsonl", &devices))
            .collect();
        let args: Vec<&str> = command.iter().map(String::as_str).collect();
        let started = Instant::now();
        let output = loop {
            let output = bed.berth(&args);
            // Members need a moment to settle. A person would not type this fast, so retry.
            let is_early = matches!(args[..], ["migrate", "complete", ..]);
            if output.code == 0 || !is_early || started.elapsed() > TIMEOUT {
                break output;
            }
        };
        // The sample devices have no DPS, so Azure cannot confirm their move.
        let is_unconfirmed = matches!(args[..], ["migrate", "run", ..]) && !args.contains(&"--dry-run");
        assert_eq!(output.code, u8::from(is_unconfirmed), "{args:?}: {}{}", output.out, output.err);
    }
    bed.json(&["hub", "uncordon", "test-1.azure-devices.net"]);
    let again = bed.json(&["import", &devices, "--if-exists", "unchanged"]);
    assert_eq!(
        (&again["bad"], again["lines"].as_u64()),
        (&json!(0), Some(20)),
        "the export format is detected"
    );
}

#[test]
fn import_counts_every_line_once() {
    let bed = CommandBed::with_topology();
    let rows: String = (0..2_500).map(|no| format!("d{no}\n")).collect();
    let file = bed.file("ids.csv", &format!("device_id\n{rows}"));
    let nowhere = ["import", &file, "--hub", "nowhere.example"];
    bed.assert_fails(3, &nowhere, &["hub `nowhere.example` is not known", "nothing was imported"]);

    let file = bed.file("twice.csv", &format!("device_id\na\nb\na\n{rows}"));
    let output = bed.berth(&["import", &file, "--hub", "h1.example", "--output", "json"]);
    assert_eq!(output.code, 1);
    assert!(output.err.contains("line 4: device `a` is already listed on line 2"), "{}", output.err);
    let result: Value = serde_json::from_str(&output.out).unwrap();
    assert!(result["go_on"].as_str().unwrap().starts_with("--import-id "), "{result}");
    let counts = ["created", "moved", "touched", "unchanged", "skipped", "bad", "modules", "left_out"];
    let all: u64 = counts.iter().map(|count| result[count].as_u64().unwrap()).sum();
    assert_eq!((Some(all), &result["bad"]), (result["lines"].as_u64(), &json!(1)), "{result}");

    let file = bed.file("serials.txt", "serial\n17\n");
    bed.assert_fails(1, &["import", &file, "--hub", "h1.example"], &["unknown column `serial`", "--format"]);
    let file = bed.file("hub.txt", "{\"id\":\"e1\",\"status\":\"enabled\"}\n");
    bed.assert_fails(2, &["import", &file], &["--hub"]);
    assert_eq!(bed.json(&["import", &file, "--hub", "h1.example"])["created"], 1);
}

#[test]
fn invalid_value_is_a_usage_error_without_field_path() {
    let bed = CommandBed::with_topology();
    for (args, fragment) in [
        (vec!["lookup", "bad id"], "berth: device ID `bad id` has"),
        (vec!["lookup", "d1", "bad id"], "berth: device ID `bad id` has"),
        (
            vec!["device", "assign", "d1", "--hub", "h1.example", "--request-id", "foo"],
            "berth: request ID `foo` is",
        ),
        (vec!["device", "assign", "bad id", "--hub", "h1.example"], "berth: device ID `bad id` has"),
        (vec!["hub", "create", "nodots", "--stamp", "prod-1"], "nodots.azure-devices.net"),
    ] {
        bed.assert_fails(2, &args, &[fragment]);
    }
    // The three cost flags must be used together.
    bed.berth(&["stamp", "update", "prod-1", "--fixed-per-month", "1300"]).assert_exit(2, &["--currency"]);
    bed.assert_fails(1, &["suggest", "--label", "no=such"], &["no stamp has label no=such"]);
    assert_eq!(bed.berth(&["suggest", "--label", "no=such"]).out, "");
}

#[test]
fn json_output_is_valid_for_empty_and_failed_results() {
    let bed = CommandBed::with_topology();
    assert_eq!(bed.json(&["export"]), json!([]));
    for device in ["a", "b"] {
        bed.json(&["device", "assign", device, "--hub", "h1.example"]);
    }
    let all = bed.json(&["export"]);
    assert_eq!((all.as_array().unwrap().len(), &all[1]["hub"]), (2, &json!("h1.example")));
    let unknown = bed.berth(&["lookup", "nope", "--output", "json"]);
    let result: Value = serde_json::from_str(&unknown.out).unwrap();
    assert_eq!((unknown.code, &result["status"], &result["hub"]), (3, &json!("UNKNOWN"), &Value::Null));
}

#[test]
fn actor_is_recorded_in_history() {
    let bed = CommandBed::with_topology();
    bed.json(&["device", "assign", "a", "--hub", "h1.example"]);
    let create = ["migrate", "create", "--cut-over", "--to", "h2.example", "a", "--actor", "alice"];
    let created = bed.json(&create);
    let history = created["history"].as_array().unwrap();
    assert!(!history.is_empty() && history.iter().all(|change| change["actor"] == "alice"), "{created}");
}

#[test]
fn unavailable_errors_name_the_cause() {
    let closed_port = "127.0.0.1:1";
    let CommandOutput { code, err, .. } = berth_at(closed_port, &["lookup", "a", "--timeout", "2500ms"]);
    let lines: Vec<&str> = err.lines().collect();
    assert_eq!((code, lines.len()), (4, 2), "{err}");
    assert!(lines[0].starts_with("Cannot connect to 127.0.0.1:1 yet"), "{err}");
    assert!(lines[1].contains("`berth server`") && lines[1].contains("BERTH_ENDPOINTS"), "{err}");

    let bed = CommandBed::with_topology();
    let token = bed.json(&["device", "assign", "a", "--hub", "h1.example"])["header"]["token"].clone();
    let (cluster, revision) = token.as_str().unwrap().split_at(42);
    let ahead = u64::from_str_radix(revision, 16).unwrap() + 50;
    let level = format!("at-least:{cluster}{ahead:016x}");
    let fragment = format!("DIRECTORY_WENT_BACK: the token has revision {ahead}");
    for args in [vec!["lookup", "a"], vec!["lookup", "a", "b"], vec!["device", "get", "a"]] {
        let args = [args.as_slice(), &["--consistency", &level]].concat();
        bed.assert_fails(1, &args, &[&fragment]);
    }
    bed.assert_fails(
        4,
        &["cluster", "add", "--peer-address", closed_port],
        &["nobody answers at 127.0.0.1:1"],
    );
}

#[test]
fn help_lists_command_flags_before_global_flags() {
    let buffer = OutputBuffer::default();
    let code =
        berth::run_with(["berth", "help", "import"], Box::new(buffer.clone()), Box::new(std::io::sink()));
    let help = buffer.text();
    assert_eq!(code, 0, "{help}");
    let (own, common) = help.split_once("Connection and output:").unwrap();
    assert!(own.contains("--on-error") && !own.contains("--endpoints"), "{own}");
    assert!(common.contains("--endpoints") && !common.contains("--on-error"), "{common}");
    assert!(own.contains("iothub (an IoT Hub device export)"), "{own}");
    assert!(!help.contains("BERTH_IMPORT_") && help.lines().count() < 60, "{help}");
}
