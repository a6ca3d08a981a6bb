//! Tests pasted commands, and input that is easily misread.

use std::process::Command;

use clap::error::ErrorKind;
use serde_json::{Value, json};

use super::{CANARY, CommandBed, CommandOutput};

/// Runs a line in a shell whose `BERTH_ENDPOINTS` names no cluster. `$AT` is the node's address.
fn shell(bed: &CommandBed, line: &str) -> CommandOutput {
    let mut shell = Command::new("sh");
    shell.args([
        "-c",
        &format!("berth() {{ \"$0\" \"$@\"; }}; {line}"),
        env!("CARGO_BIN_EXE_berth_under_test"),
    ]);
    shell.env("BERTH_ENDPOINTS", "invalid").env("AT", &bed.endpoint).current_dir(bed.node.dir());
    let output = shell.output().unwrap();
    let [out, err] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    CommandOutput { code: output.status.code().unwrap().try_into().unwrap(), out, err }
}

#[test]
fn pasted_commands_address_the_same_cluster() {
    let bed = CommandBed::with_topology();
    bed.file("ids.txt", "d1\n");
    let paste = |line: &str, lead: &str, end: char| {
        let output = shell(&bed, line);
        let text = output.out + &output.err;
        let command = text.split_once(lead).expect(&text).1.split(end).next().unwrap();
        shell(&bed, command).assert_exit(0, &[]);
    };
    paste(
        r"berth import ids.txt --hub h1.example --actor 'a;`b'\''c' --endpoints $AT",
        "this import: ",
        '\n',
    );
    paste("berth migrate plan --from h1.example --to h2.example --endpoints $AT", "Next: ", '\n');
    paste("berth migrate complete 1 --endpoints $AT 2>&1 | grep -o '`berth.*'", "`", '`');
    bed.json(&["migrate", "create", "--from", "h2.example", "--to", "h1.example"]);
    paste("berth migrate status 2 --endpoints $AT", "  or: ", '\n');
    bed.file("ids.txt", "d2\n");
    paste("berth import ids.txt --hub h1.example -o jsonl --endpoints $AT", "\"undo_command\":\"", '"');
}

#[test]
fn hints_omit_the_flags_that_the_environment_supplies() {
    let bed = CommandBed::with_topology();
    bed.json(&["device", "assign", "d1", "--hub", "h1.example"]);
    let plan = "export BERTH_ENDPOINTS=$AT; berth migrate plan --from h1.example --to h2.example";
    let output = shell(&bed, plan);
    assert!(output.out.contains("Next: berth ") && !output.out.contains("--endpoints"), "{}", output.out);
}

#[test]
fn stored_text_gets_no_connection_flags() {
    let (bed, text) = (CommandBed::with_topology(), "see `berth status`");
    bed.json(&[
        "device",
        "assign",
        "d1",
        "--hub",
        "h1.example",
        "--label",
        &format!("fix={text}"),
        "--reason",
        text,
    ]);
    bed.json(&["migrate", "create", "d1", "--to", "h2.example", "--name", text, "--reason", text]);
    for line in ["device get d1", "device list", "history d1", "migrate status 1", "migrate list"] {
        for format in ["table", "json"] {
            let out = shell(&bed, &format!("berth {line} -o {format} --endpoints $AT")).out;
            assert!(!out.is_empty() && !out.contains("see `berth status --"), "{line}: {out}");
        }
    }
}

/// A new flag must refuse an empty value, or be listed in `not_selectors.txt`.
#[test]
fn no_selector_accepts_an_empty_value() {
    fn walk(root: &mut clap::Command, command: &clap::Command, path: &[&str], accepted: &mut Vec<String>) {
        let listed =
            std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/commands/not_selectors.txt"))
                .unwrap();
        for flag in command
            .get_arguments()
            .filter(|arg| arg.get_action().takes_values())
            .filter_map(|arg| arg.get_long())
        {
            let error = root.try_get_matches_from_mut([path, &[&format!("--{flag}=")]].concat()).err();
            let is_refused = error
                .is_some_and(|e| matches!(e.kind(), ErrorKind::ValueValidation | ErrorKind::InvalidValue));
            let name = format!("{}:{flag}", command.get_name());
            if !is_refused && !listed.split_whitespace().any(|known| known == flag || known == name) {
                accepted.push(name);
            }
        }
        for sub in command.get_subcommands() {
            walk(root, sub, &[path, &[sub.get_name()]].concat(), accepted);
        }
    }
    let mut accepted = Vec::new();
    walk(&mut berth::full_command(), &berth::full_command(), &["berth"], &mut accepted);
    assert_eq!(accepted.join(" "), "");
}

#[test]
fn iot_central_lists_keep_disabled_devices_and_report_further_pages() {
    let bed = CommandBed::with_topology();
    let import = |text: &str| {
        bed.json(&["import", &bed.file("list", text), "--hub", "h1.example", "--accept=ENABLED"])
    };
    let status = |id| bed.json(&["device", "get", id])["status"].clone();
    let page = |enabled: bool, link: Value| json!({"value": [{"id": "k1", "etag": "a", "enabled": enabled}], "nextLink": link});
    let first = page(false, json!(CANARY)).to_string();
    let result = import(&first).to_string();
    assert!(result.contains("one page of several") && !result.contains(CANARY), "{result}");
    assert_eq!(status("k1"), "DISABLED");
    let all = format!("{}\n{}", first.replace("k1", "k2"), page(true, Value::Null));
    let enabled = json!(["the import enables 1 device (`k1`) that the directory had disabled"]);
    assert_eq!((&import(&all)["warnings"], status("k1")), (&enabled, json!("ASSIGNED")));
    import("IOTC_DEVICEID,IOTC_DEVICENAME\nk3,Kiosk 3\n");
    import("Id,Enabled\nk4,False\n");
    assert_eq!([status("k3"), status("k4")], ["ASSIGNED", "DISABLED"]);
}

#[test]
fn event_id_is_not_a_device_id() {
    let bed = CommandBed::with_topology();
    for text in
        [r#"[{"id":"e1","eventType":"t"}]"#, r#"{"specversion":"1.0","id":"e1"}"#, "id,eventType\ne1,t\n"]
    {
        let output = bed.berth(&["import", &bed.file("events", text), "--hub", "h1.example"]);
        assert!(output.code != 0 && output.err.contains("names an event"), "{}", output.err);
    }
    assert_eq!(bed.json(&["device", "list"]), json!([]));
}

#[test]
fn label_lists_and_unknown_zones_cause_warnings() {
    let bed = CommandBed::with_topology();
    for (label, warns) in [("a=1,b=2", true), ("a=1 b=2", true), ("a=Bonn, DE", false)] {
        assert_eq!(bed.berth(&["device", "list", "--label", label]).err.contains("as one label"), warns);
    }
    for (zone, warns) in
        [("Europe/Berln", true), ("CEST", true), ("UTC+0100", true), ("JST-9", false), ("UTC", false)]
    {
        let output = shell(&bed, &format!("TZ={zone} berth lookup d1 --at 08:00 --endpoints $AT"));
        assert_eq!(output.err.contains("correct TZ"), warns, "{zone}: {}", output.err);
    }
}

#[test]
fn label_with_an_operator_or_a_pattern_is_questioned() {
    let bed = CommandBed::with_topology();
    for label in ["line==4", "line=~4", "line=>4", "line=4*", "line='4'", "line= 4"] {
        bed.berth(&["device", "list", "--label", label]).assert_exit(0, &[label, "exact value"]);
    }
    assert!(!bed.berth(&["device", "list", "--label", "line=NA=="]).err.contains("exact value"));
}

#[test]
fn file_without_objects_causes_a_warning() {
    let bed = CommandBed::with_topology();
    for format in ["table", "json"] {
        shell(&bed, &format!("true | berth apply -f - -o {format} --endpoints $AT"))
            .assert_exit(0, &["has no objects"]);
    }
}

#[test]
fn repeated_run_suggests_watching_the_first() {
    let bed = CommandBed::with_topology();
    bed.json(&["device", "assign", "d1", "--hub", "h1.example"]);
    bed.json(&["migrate", "create", "d1", "--to", "h2.example"]);
    bed.json(&["migrate", "start", "1", "--accept-no-lever"]);
    let output = bed.berth(&["migrate", "run", "d1", "--to", "h2.example"]);
    output.assert_exit(1, &["`berth migrate watch 1`"]);
    assert!(!output.err.contains("--on-error"), "{}", output.err);
}

#[test]
fn unfinished_completion_is_called_completing() {
    let bed = CommandBed::with_topology();
    bed.json(&["device", "assign", "d1", "--hub", "h1.example"]);
    bed.json(&["migrate", "create", "d1", "--to", "h2.example", "--cut-over"]);
    bed.json(&["migrate", "start", "1", "--accept-no-lever"]);
    let out = bed.berth(&["migrate", "complete", "1", "--stragglers", "1"]).out;
    // The leader may finish before the node reads the migration for its response.
    assert!(
        out.contains("completing; phase COMPLETING") || out.contains("completed; phase COMPLETED"),
        "{out}"
    );
}

#[test]
fn actor_that_would_be_cut_is_refused() {
    let actor = "a".repeat(129);
    CommandBed::new().berth(&["stamp", "create", "s", "--actor", &actor]).assert_exit(2, &["128 bytes"]);
}
