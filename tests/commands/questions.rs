//! A move asks its question whenever a person has started it.

use std::io::Write;
use std::process::{Command, Stdio};

use serde_json::json;

use crate::CommandBed;
use crate::moves::bed_with_devices;

const QUESTION: &str = "[y/N]";

/// Runs a shell line on a terminal, and types `answer` there. Returns what the terminal has shown.
fn on_terminal(bed: &CommandBed, line: &str, answer: &str) -> String {
    let mut script = Command::new("script")
        .args(["-qec", line, "/dev/null"])
        .current_dir(bed.node.dir())
        .env("SHELL", "/bin/sh")
        .env("BERTH", env!("CARGO_BIN_EXE_berth_under_test"))
        .env("BERTH_ENDPOINTS", &bed.endpoint)
        .env("BERTH_TIMEOUT", "2m")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut keyboard = script.stdin.take().unwrap();
    writeln!(keyboard, "{answer}").unwrap();
    String::from_utf8(script.wait_with_output().unwrap().stdout).unwrap()
}

fn has_migration(bed: &CommandBed) -> bool {
    bed.json(&["migrate", "list"]) != json!([])
}

#[test]
fn piped_list_does_not_skip_the_question() {
    let bed = bed_with_devices(1);
    let line = r#"echo d0 | "$BERTH" migrate run --ids-file - --to h2.example --cut-over"#;
    let shown = on_terminal(&bed, line, "n");
    assert!(shown.contains(QUESTION) && !has_migration(&bed), "{shown}");
    let shown = on_terminal(&bed, line, "y");
    assert!(has_migration(&bed), "{shown}");
}

#[test]
fn log_file_does_not_hide_the_question_or_the_risks() {
    let bed = bed_with_devices(1);
    let line = r#""$BERTH" evacuate h1.example --to h2.example --reason test --source-lost >log 2>&1"#;
    let shown = on_terminal(&bed, line, "n");
    assert!(shown.contains(QUESTION) && shown.contains("warning: ") && !has_migration(&bed), "{shown}");
}

#[test]
fn script_without_input_is_not_asked() {
    let bed = bed_with_devices(1);
    let shown =
        on_terminal(&bed, r#""$BERTH" evacuate h1.example --to h2.example --reason test </dev/null"#, "n");
    assert!(!shown.contains(QUESTION) && has_migration(&bed), "{shown}");
}
