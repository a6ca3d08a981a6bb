//! A new user's first steps: the manual's commands, mistyped values and a missing server.

use std::time::Instant;

use serde_json::{Value, json};

use super::{PATIENCE, Page, Ran, Stage, berth_at};

const MANUAL: &str = include_str!("../../../../docs/operations.md");
const DEPLOY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/");

/// The manual's everyday commands, split into arguments.
fn commands() -> Vec<Vec<String>> {
    let section = MANUAL.split("## Everyday commands").nth(1).unwrap().split("```").nth(1).unwrap();
    let words = |line: &str| {
        let line = line.split(" #").next().unwrap();
        // Text in quotes is one word.
        let parts = line.split('"').enumerate().flat_map(|(at, part)| match at % 2 {
            0 => part.split_whitespace().map(str::to_owned).collect::<Vec<_>>(),
            _ => vec![part.to_owned()],
        });
        parts.skip(1).collect()
    };
    section.lines().filter(|line| line.starts_with("berth ")).map(words).collect()
}

#[test]
fn everyday_commands_work_in_order() {
    let stage = Stage::new();
    let devices = stage.folder.path().join("devices.jsonl").display().to_string();
    let commands = commands();
    assert!(commands.len() > 18, "{commands:?}");
    for command in commands {
        let command: Vec<String> = command
            .into_iter()
            .map(|word| word.replace("deploy/", DEPLOY).replace("devices.jsonl", &devices))
            .collect();
        let words: Vec<&str> = command.iter().map(String::as_str).collect();
        // Without credentials Azure cannot be compared with, and the sweep says so.
        let due = u8::from(matches!(words[..], ["reconcile", "sweep", ..]));
        let began = Instant::now();
        let ran = loop {
            let ran = stage.berth(&words);
            // People type slower than devices without a provisioning service are settled.
            let is_early = matches!(words[..], ["migrate", "complete", ..]);
            if ran.code == due || !is_early || began.elapsed() > PATIENCE {
                break ran;
            }
        };
        assert_eq!(ran.code, due, "{words:?}: {}{}", ran.out, ran.err);
    }
    stage.json(&["hub", "uncordon", "test-1.azure-devices.net"]);
    let again = stage.json(&["import", &devices]);
    assert_eq!((&again["bad"], again["lines"].as_u64()), (&json!(0), Some(20)), "an export is known as one");
}

#[test]
fn an_import_tells_of_every_line_once() {
    let stage = Stage::with_topology();
    let rows: String = (0..2_500).map(|no| format!("d{no}\n")).collect();
    let file = stage.file("ids.csv", &format!("device_id\n{rows}"));
    let nowhere = ["import", &file, "--hub", "nowhere.example"];
    stage.refused(3, &nowhere, &["hub `nowhere.example` is not known", "nothing is imported"]);

    let file = stage.file("twice.csv", &format!("device_id\na\nb\na\n{rows}"));
    let ran = stage.berth(&["import", &file, "--hub", "h1.example", "--output", "json"]);
    assert_eq!(ran.code, 1);
    assert!(ran.err.contains("line 4: device `a` stands on line 2 already"), "{}", ran.err);
    let told: Value = serde_json::from_str(&ran.out).unwrap();
    assert!(told["go_on"].as_str().unwrap().starts_with("--import-id "), "{told}");
    let counts = ["created", "moved", "touched", "unchanged", "skipped", "bad", "modules", "left_out"];
    let all: u64 = counts.iter().map(|count| told[count].as_u64().unwrap()).sum();
    assert_eq!((Some(all), &told["bad"]), (told["lines"].as_u64(), &json!(1)), "{told}");

    let file = stage.file("odd.txt", "serial\n17\n");
    stage.refused(1, &["import", &file, "--hub", "h1.example"], &["unknown column `serial`", "--format"]);
    let file = stage.file("hub.txt", "{\"id\":\"e1\",\"status\":\"enabled\"}\n");
    stage.refused(2, &["import", &file], &["--hub"]);
    assert_eq!(stage.json(&["import", &file, "--hub", "h1.example"])["created"], 1);
}

#[test]
fn a_mistyped_value_is_wrong_usage_and_told_without_paths() {
    let stage = Stage::with_topology();
    for (words, fact) in [
        (vec!["lookup", "bad id"], "berth: device ID `bad id` has"),
        (vec!["lookup", "d1", "bad id"], "berth: device ID `bad id` has"),
        (
            vec!["device", "assign", "d1", "--hub", "h1.example", "--request-id", "foo"],
            "berth: request ID `foo` is",
        ),
        (vec!["device", "assign", "bad id", "--hub", "h1.example"], "berth: device ID `bad id` has"),
        (vec!["hub", "create", "nodots", "--stamp", "prod-1"], "nodots.azure-devices.net"),
    ] {
        stage.refused(2, &words, &[fact]);
    }
    // The three figures replace each other as a whole.
    stage.berth(&["stamp", "update", "prod-1", "--fixed-per-month", "1300"]).tells(2, &["--currency"]);
    stage.refused(1, &["suggest", "--label", "no=such"], &["no stamp has label no=such"]);
    assert_eq!(stage.berth(&["suggest", "--label", "no=such"]).out, "");
}

#[test]
fn json_is_always_json() {
    let stage = Stage::with_topology();
    assert_eq!(stage.json(&["export"]), json!([]));
    for device in ["a", "b"] {
        stage.json(&["device", "assign", device, "--hub", "h1.example"]);
    }
    let all = stage.json(&["export"]);
    assert_eq!((all.as_array().unwrap().len(), &all[1]["hub"]), (2, &json!("h1.example")));
    let unknown = stage.berth(&["lookup", "nope", "--output", "json"]);
    let told: Value = serde_json::from_str(&unknown.out).unwrap();
    assert_eq!((unknown.code, &told["status"], &told["hub"]), (3, &json!("UNKNOWN"), &Value::Null));
}

#[test]
fn who_asked_stands_in_the_record() {
    let stage = Stage::with_topology();
    stage.json(&["device", "assign", "a", "--hub", "h1.example"]);
    let create = ["migrate", "create", "--cut-over", "--to-hub", "h2.example", "a", "--actor", "alice"];
    let made = stage.json(&create);
    let history = made["history"].as_array().unwrap();
    assert!(!history.is_empty() && history.iter().all(|change| change["actor"] == "alice"), "{made}");
}

#[test]
fn whoever_waits_is_told_for_what() {
    let nobody = "127.0.0.1:1";
    let Ran { code, err, .. } = berth_at(nobody, &["lookup", "a", "--timeout", "2500ms"]);
    let lines: Vec<&str> = err.lines().collect();
    assert_eq!((code, lines.len()), (4, 2), "{err}");
    assert!(lines[0].starts_with("Nobody answers at 127.0.0.1:1 yet"), "{err}");
    assert!(lines[1].contains("`berth server`") && lines[1].contains("BERTH_ENDPOINTS"), "{err}");

    let stage = Stage::with_topology();
    let token = stage.json(&["device", "assign", "a", "--hub", "h1.example"])["header"]["token"].clone();
    let (cluster, revision) = token.as_str().unwrap().split_at(42);
    let ahead = u64::from_str_radix(revision, 16).unwrap() + 50;
    let level = format!("at-least:{cluster}{ahead:016x}");
    let fact = format!("no node has reached revision {ahead} yet");
    for words in [vec!["lookup", "a"], vec!["lookup", "a", "b"], vec!["device", "get", "a"]] {
        let words = [words.as_slice(), &["--consistency", &level, "--timeout", "500ms"]].concat();
        stage.refused(4, &words, &[&fact]);
    }
    stage.refused(4, &["cluster", "add", "--peer-address", nobody], &["nobody answers at 127.0.0.1:1"]);
}

#[test]
fn help_tells_a_commands_own_flags_first() {
    let page = Page::default();
    let code =
        berth::run_with(["berth", "help", "import"], Box::new(page.clone()), Box::new(std::io::sink()));
    let help = page.text();
    assert_eq!(code, 0, "{help}");
    let (own, common) = help.split_once("Connection and output:").unwrap();
    assert!(own.contains("--on-error") && !own.contains("--endpoints"), "{own}");
    assert!(common.contains("--endpoints") && !common.contains("--on-error"), "{common}");
    assert!(own.contains("iothub (an IoT Hub device export)"), "{own}");
    assert!(!help.contains("BERTH_IMPORT_") && help.lines().count() < 60, "{help}");
}
