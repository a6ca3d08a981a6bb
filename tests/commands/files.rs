//! Files as Azure's tools, spreadsheets and Windows write them.

mod hub_fields;
mod id_fields;
pub(crate) mod overwrites;
mod random_edits;
mod refusals;

use berth_server::config::Settings;
use serde_json::{Value, json};

use super::{CANARY, CommandBed, CommandOutput};

/// Writes a file as `>` does in Windows PowerShell.
fn utf16_file(bed: &CommandBed, name: &str, text: &str) -> String {
    let path = bed.file(name, "");
    let text = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    std::fs::write(&path, text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()).unwrap();
    path
}

fn import(bed: &CommandBed, records: &Value, flags: &[&str]) -> CommandOutput {
    let file = utf16_file(bed, "az.txt", &format!("{records:#}"));
    let output = bed.berth(&[&["import", &file], flags].concat());
    assert!(!format!("{}{}", output.out, output.err).contains(&CANARY[..8]));
    output
}

fn fields(bed: &CommandBed, id: &str, names: &[&str]) -> Value {
    let device = bed.json(&["device", "get", id]);
    names.iter().map(|name| device[name].clone()).collect()
}

#[test]
fn dps_records_give_registration_ids_and_hubs() {
    let bed = CommandBed::with_topology();
    bed.json(&["scope", "create", "0ne1"]);
    bed.json(&["device", "assign", "fan-3", "--hub", "h2.example", "--status", "disabled"]);
    let keys = json!({"symmetricKey": {"primaryKey": CANARY}});
    let state = json!({"assignedHub": "h2.example", "deviceId": "fan-1", "status": "assigned"});
    let records = json!([
        {"attestation": keys, "deviceId": null, "registrationId": "r1", "registrationState": state},
        {"attestation": keys, "iotHubHostName": "h1.example", "registrationId": "r2", "registrationState": null},
        {"assignedHub": "h2.example", "deviceId": "fan-3", "registrationId": "r3", "status": "assigned"},
        {"attestation": keys, "enrollmentGroupId": "fans"},
    ]);
    import(&bed, &records, &[]).assert_exit(1, &["--scope"]);
    import(&bed, &records, &["--scope", "0ne1", "--hub", "h1.example"])
        .assert_exit(0, &["ignored --hub", "`r2`"]);
    let get = |id| fields(&bed, id, &["registration_id", "hub", "status"]);
    assert_eq!(get("fan-1"), json!(["r1", "h2.example", "ASSIGNED"]));
    assert_eq!(get("r2"), json!(["r2", null, "UNASSIGNED"]));
    assert_eq!(get("fan-3"), json!(["r3", "h2.example", "DISABLED"]));
    assert_eq!(bed.json(&["cluster", "status"])["devices"], 3);
}

#[test]
fn edge_labels_keep_other_labels_and_survive_a_resume() {
    let bed = CommandBed::with_topology();
    bed.json(&["device", "assign", "gate", "--hub", "h2.example", "--label", "ring=1"]);
    let scope = "ms-azure-iot-edge://gate-1";
    let twins = json!([
        {"deviceId": "gate", "etag": "AA==", "capabilities": {"iotEdge": true}, "deviceScope": scope},
        {"deviceId": "inner", "capabilities": {"iotEdge": true}, "parentScopes": [scope]},
        {"deviceId": "leaf", "capabilities": {"iotEdge": false}, "deviceScope": scope},
        {"deviceId": "plain", "parentScopes": []},
    ]);
    import(&bed, &twins, &[]).assert_exit(2, &["--hub"]);
    let output =
        import(&bed, &twins, &["--hub", "h1.example", "--accept=DISPLACED,HUB_REPLACED", "--output", "json"]);
    output.assert_exit(0, &["from hub `h2.example` to `h1.example`", "`gate`"]);
    let summary: Value = serde_json::from_str(&output.out).unwrap();
    let id = summary["import_id"].as_str().unwrap();
    import(&bed, &twins, &["--hub", "h1.example", "--import-id", id, "--from-chunk", "1"])
        .assert_exit(0, &[]);
    let labels = |id| fields(&bed, id, &["labels"])[0].clone();
    assert_eq!(labels("gate"), json!({"iot-edge": "true", "ring": "1"}));
    assert_eq!(labels("inner"), json!({"iot-edge": "true", "iot-edge-child": "true"}));
    assert_eq!(labels("leaf"), json!({"iot-edge-child": "true"}));
    assert_eq!(labels("plain"), json!({}));
}

#[test]
fn hub_state_export_gives_status_parent_and_tags() {
    let bed = CommandBed::with_topology();
    let state = json!({"arm": {"resources": vec![CANARY; 200]}, "configurations": {}, "devices": {"leaf": {
        "identity": {"authentication": {"symmetricKey": {"primaryKey": CANARY}}, "status": "disabled"},
        "modules": {"m": {"identity": {}}},
        "parent": "gate",
        "twin": {"tags": {"ring": 2, "note": "x".repeat(64)}},
    }}});
    import(&bed, &state, &["--hub", "h1.example", "--label-tag", "ring", "--label-tag", "note"])
        .assert_exit(0, &["`leaf` does not get the label `note`"]);
    let expected = json!(["DISABLED", {"iot-edge-child": "true", "ring": "2"}]);
    assert_eq!(fields(&bed, "leaf", &["status", "labels"]), expected);
}

#[test]
fn records_that_are_not_devices_change_nothing() {
    let bed = CommandBed::with_topology();
    let records = json!([
        {"id": "old", "status": "enabled", "importMode": "DeleteIfMatchETag"},
        {"id": "rollout", "content": {}, "targetCondition": "*", "importMode": "createOrUpdateIfMatchETag"},
        {"id": "gate", "moduleId": "$edgeHub"},
    ]);
    let output = import(&bed, &records, &["--hub", "h1.example"]);
    for kind in ["deletions", "hub configurations", "modules"] {
        assert!(output.out.contains(&format!("1 line with {kind}")), "{}{}", output.out, output.err);
    }
    import(&bed, &json!({"id": "a", "status": CANARY}), &["--hub", "h1.example"]).assert_exit(1, &["status"]);
    let empty = bed.file("devices.txt", "");
    bed.berth(&["import", &empty, "--hub", "h1.example", "--label-tag", "ring"])
        .assert_exit(0, &["is empty"]);
    bed.assert_fails(1, &["import", &empty], &["is empty"]);
    assert_eq!(bed.json(&["device", "list"]), json!([]));
}

#[test]
fn powershell_csv_gives_edge_roles() {
    let bed = CommandBed::with_topology();
    let rows = "Id,Status,Scope\nfan,Enabled,\ngate,Enabled,ms-azure-iot-edge://gate-63\n\
                leaf,Disabled,ms-azure-iot-edge://gate-63\n";
    bed.json(&["import", &utf16_file(&bed, "devices.csv", rows), "--hub", "h1.example"]);
    let get = |id| fields(&bed, id, &["status", "labels"]);
    assert_eq!(get("fan"), json!(["ASSIGNED", {}]));
    assert_eq!(get("gate"), json!(["ASSIGNED", {"iot-edge": "true"}]));
    assert_eq!(get("leaf"), json!(["DISABLED", {"iot-edge-child": "true"}]));
}

#[test]
fn only_an_export_job_enables_a_device_without_a_status() {
    let bed = CommandBed::with_topology();
    bed.json(&["device", "assign", "fan", "--hub", "h1.example", "--status", "disabled"]);
    for record in
        [json!({"id": "fan"}), json!({"id": "fan", "etag": "AA=="}), json!({"Id": "fan", "tags": {}})]
    {
        import(&bed, &record, &["--hub", "h1.example"]).assert_exit(0, &[]);
        assert_eq!(fields(&bed, "fan", &["status"]), json!(["DISABLED"]), "{record}");
    }
    import(&bed, &json!({"id": "fan", "eTag": "MQ=="}), &["--hub", "h1.example", "--accept=ENABLED"])
        .assert_exit(0, &["means enabled: `fan`"]);
    assert_eq!(fields(&bed, "fan", &["status"]), json!(["ASSIGNED"]));
}

#[test]
fn tag_that_no_record_has_removes_no_labels() {
    let bed = CommandBed::with_topology();
    bed.json(&["device", "assign", "fan", "--hub", "h1.example", "--label", "ring=1"]);
    let twins = json!([{"id": "new", "tags": {}}, {"id": "fan", "tags": {"site": {"ring": 2}, "zone": "a"}}]);
    let run = |tags: &[&str]| import(&bed, &twins, &[&["--hub", "h1.example"], tags].concat());
    run(&["--label-tag=site.Ring"]).assert_exit(1, &["`site.Ring`", "`site.ring`"]);
    assert_eq!(bed.json(&["cluster", "status"])["devices"], 1);
    run(&["--label-tag=ring"]).assert_exit(0, &["tag `ring`"]);
    run(&["--label-tag=site", "--label-tag=zone"]).assert_exit(0, &["tag `site`"]);
    assert_eq!(fields(&bed, "fan", &["labels"]), json!([{"ring": "1", "zone": "a"}]));
    run(&["--label-tag=zone", "--accept=LABELS_REMOVED"]).assert_exit(0, &[]);
    assert_eq!(fields(&bed, "fan", &["labels"]), json!([{"zone": "a"}]));
}

#[test]
fn error_log_of_an_import_job_creates_no_devices() {
    let bed = CommandBed::with_topology();
    for log in [
        r#"{"deviceId":"fan","errorCode":409001,"errorStatus":"exists"}"#,
        "DeviceId,ErrorCode,ErrorStatus\nfan,DeviceAlreadyExists,exists",
    ] {
        let summary = bed.json(&["import", &bed.file("errors.log", log), "--hub", "h1.example"]);
        assert_eq!((&summary["created"], &summary["error_records"]), (&json!(0), &json!(1)), "{summary}");
        assert!(summary["warnings"].to_string().contains("`fan`"), "{summary}");
    }
}

#[test]
fn every_command_reports_suspect_ids_in_its_json() {
    let bed = CommandBed::with_topology();
    let file = bed.file("fans.csv", "device_id,status\nfan-1,enabled\nfan-2,enabled\nSumme,\n");
    for command in [
        "import --hub h1.example",
        "migrate plan --cut-over --to h2.example --ids-file",
        "device remove --dry-run --ids-file",
        "migrate create --cut-over --to h2.example --ids-file",
    ] {
        let args: Vec<_> = command.split(' ').chain([file.as_str(), "--output", "json"]).collect();
        let output = bed.berth(&args);
        output.assert_exit(0, &["`Summe` (line 4)"]);
        let warnings = serde_json::from_str::<Value>(&output.out).unwrap()["warnings"].to_string();
        assert_eq!(warnings.matches("`Summe` (line 4)").count(), 1, "{command}: {}", output.out);
    }
}

#[test]
fn exports_round_trip_and_serve_as_id_files() {
    let bed = CommandBed::with_topology();
    let sheet = "Inventory;;\nDevice ID;Status;Owner\na,1;Enabled;me\n#2;Enabled;\ndevice_id;Enabled;\n";
    let sheet = utf16_file(&bed, "sheet.csv", sheet);
    bed.berth(&["import", &sheet, "--hub", "h1.example"]).assert_exit(0, &["`Owner`", "title rows"]);
    bed.json(&["device", "assign", "#2", "--hub", "h1.example", "--label", "note= \"é;\\| "]);
    for format in ["csv", "jsonl", "json"] {
        let file = bed.file("export", "");
        bed.json(&["export", "--out", &file, "--format", format]);
        let summary = bed.json(&["import", &file]);
        assert_eq!((&summary["unchanged"], &summary["warnings"]), (&json!(3), &json!([])), "{format}");
        let plan = ["migrate", "plan", "--cut-over", "--to", "h2.example", "--ids-file", &file];
        assert_eq!(bed.json(&plan)["members"], 3, "{format}");
    }
}

#[test]
fn topology_and_configuration_may_be_utf16() {
    let bed = CommandBed::new();
    bed.json(&["apply", "-f", &utf16_file(&bed, "T.JSON", r#"{"stamps": [{"name": "a"}]}"#)]);
    assert_eq!(bed.json(&["stamp", "list"])[0]["name"], "a");
    let file = utf16_file(&bed, "berth.toml", "listen = '127.0.0.1:1'\n");
    let settings: Settings = berth_server::config::from_file(file.as_ref()).unwrap();
    assert_eq!(settings.listen.as_deref(), Some("127.0.0.1:1"));
}

#[test]
fn pruning_with_an_empty_file_needs_confirmation() {
    let bed = CommandBed::with_topology();
    let file = bed.file("empty.toml", "# no objects\n");
    bed.assert_fails(1, &["apply", "--prune", "-f", &file], &["--allow-empty"]);
    let applied = bed.json(&["apply", "--prune", "--allow-empty", "-f", &file]);
    assert_eq!(applied["changes"].as_array().unwrap().len(), 3);
}

const FORMULAS: [&str; 4] = ["=1+1", "+1", "-1", "@a"];

/// Has a device for each of [`FORMULAS`], and two that need no prefix.
fn bed_with_formulas() -> CommandBed {
    let bed = CommandBed::with_topology();
    let rows = FORMULAS.map(|id| format!("{id},-k=' =v\n")).concat();
    let file = bed.file("devices.csv", &format!("device_id,labels\n{rows}a=b,k=-1\n'=2,k=v\n"));
    bed.json(&["import", &file, "--hub", "h1.example"]);
    bed
}

#[test]
fn csv_export_escapes_formulas_unless_told_not_to() {
    let bed = bed_with_formulas();
    for (command, prefix) in
        [("export", "' "), ("export --escape-formulas", "' "), ("export --escape-formulas=false", "")]
    {
        let csv = bed.berth(&Vec::from_iter(command.split(' '))).out;
        for id in FORMULAS {
            assert!(csv.contains(&format!("\n{prefix}{id},")), "{csv}");
        }
        assert_eq!(csv.matches(&format!(",{prefix}-k=' =v,")).count(), 4, "{csv}");
        assert!(csv.contains("\na=b,") && csv.contains(",k=-1,") && csv.contains("\n'=2,"), "{csv}");
    }
    assert!(bed.json(&["export"]).to_string().contains(r#""device_id":"=1+1""#));
}

#[test]
fn escaped_and_raw_exports_import_unchanged() {
    let bed = bed_with_formulas();
    for flag in ["--escape-formulas=true", "--escape-formulas=false"] {
        let file = bed.file("export.csv", &bed.berth(&["export", flag]).out);
        assert_eq!(bed.json(&["import", &file])["unchanged"], 6, "{flag}");
    }
}

#[test]
fn label_in_another_code_page_needs_its_encoding() {
    let bed = CommandBed::with_topology();
    let file = bed.file("devices.csv", "");
    std::fs::write(&file, b"device_id,label.city\na,\xcc\xee\xf1\xea\xe2\xe0\n").unwrap();
    let import = ["import", &file, "--hub", "h1.example"];
    bed.berth(&import).assert_exit(1, &["line 2", "not UTF-8", "--encoding", "CSV UTF-8"]);
    assert_eq!(bed.json(&["export"]), json!([]));
    bed.json(&[&import[..], &["--encoding", "windows-1251"]].concat());
    assert_eq!(bed.json(&["device", "get", "a"])["labels"], json!({"city": "Москва"}));
}

#[test]
fn twin_tag_that_is_not_utf8_is_refused_only_as_a_label() {
    let bed = CommandBed::with_topology();
    let file = bed.file("twins.json", "");
    std::fs::write(&file, b"[{\"deviceId\":\"a\",\"tags\":{\"city\":\"M\xfcnchen\",\"ring\":1}}]").unwrap();
    let import = |tag| bed.berth(&["import", &file, "--hub", "h1.example", "--label-tag", tag]);
    import("city").assert_exit(1, &["tag `city`", "not UTF-8", "--encoding"]);
    import("ring").assert_exit(0, &[]);
    assert_eq!(bed.json(&["device", "get", "a"])["labels"], json!({"ring": "1"}));
}
