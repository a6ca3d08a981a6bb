//! An import leaves out each row that would lose something, and writes the others.

use serde_json::{Value, json};

use super::fields;
use super::overwrites::{bed_with_older_export, bed_with_scope, edit, export, run};
use crate::CommandBed;
use crate::moves::bed_with_devices;

/// Asserts that a dry run and then the import exit with 1, and ask for exactly these kinds.
#[track_caller]
fn refuse(bed: &CommandBed, file: &str, flags: &str, kinds: &[&str]) -> Value {
    let args = Vec::from_iter(["import", file, "--json"].into_iter().chain(flags.split_whitespace()));
    let [_, result] = [bed.berth(&[&args[..], &["--dry-run"]].concat()), bed.berth(&args)].map(|output| {
        output.assert_exit(1, &[&format!("--accept {}", kinds.join(","))]);
        let result: Value =
            serde_json::Deserializer::from_str(&output.out).into_iter().next().unwrap().unwrap();
        assert_eq!(result["accept"], json!(kinds));
        result
    });
    result
}

#[test]
fn older_export_reverses_nothing_and_its_other_rows_are_written() {
    let (bed, file) = bed_with_older_export("csv");
    edit(&file, "ring=1", "ring=2");
    let kinds = ["OUTDATED", "RECREATED", "ENABLED", "LABELS_REMOVED", "HUB_REPLACED"];
    let summary = refuse(&bed, &file, "", &kinds);
    assert_eq!([&summary["touched"], &summary["refused"], &summary["left_out"]], [1, 4, 0]);
    assert_eq!(fields(&bed, "d0", &["labels"]), json!([{ "ring": "2" }]));
    assert_eq!(fields(&bed, "d1", &["status"]), json!(["DISABLED"]));

    run(&bed, &format!("import {file} --accept {}", kinds.join(",")));
    assert_eq!(fields(&bed, "d1", &["status"]), json!(["ASSIGNED"]));
}

#[test]
fn repeated_chunk_is_still_refused() {
    let (bed, file) = bed_with_older_export("csv");
    let first = bed.berth(&["import", &file, "--json"]);
    let summary: Value = serde_json::Deserializer::from_str(&first.out).into_iter().next().unwrap().unwrap();
    let id = summary["import_id"].as_str().unwrap();
    bed.berth(&["import", &file, "--import-id", id, "--from-chunk", "1"])
        .assert_exit(1, &["4 refused lines"]);
}

#[test]
fn list_overrules_an_import_but_no_move() {
    let bed = bed_with_devices(0);
    run(&bed, &format!("import {} --hub h1.example", bed.file("ids.txt", "a\nb\n")));
    run(&bed, "migrate create b --to h2.example --cut-over --automatic");
    while fields(&bed, "b", &["hub"]) != json!(["h2.example"]) {}
    let file = bed.file("team.csv", "device_id,hub\na,h2.example\nb,h1.example\n");
    assert_eq!(refuse(&bed, &file, "", &["HUB_REPLACED"])["refused_lines"], json!([3]));
    assert_eq!(
        ["a", "b"].map(|id| fields(&bed, id, &["hub"])),
        [json!(["h2.example"]), json!(["h2.example"])]
    );
}

#[test]
fn default_hub_displaces_no_device() {
    let bed = bed_with_devices(1);
    let summary = refuse(&bed, &bed.file("ids.txt", "d0\nnew-1\n"), "--hub h2.example", &["DISPLACED"]);
    assert_eq!([&summary["created"], &summary["moved"]], [1, 0]);
}

#[test]
fn current_export_is_a_deliberate_edit() {
    let bed = bed_with_devices(0);
    run(&bed, "device assign d0 --hub h1.example --status disabled --label a=1 --label b=2");
    let file = export(&bed, "csv");
    for (from, to) in
        [("DISABLED", "ASSIGNED"), ("a=1;b=2", "a=1"), ("h1.example,test-1", "h2.example,prod-1")]
    {
        edit(&file, from, to);
    }
    assert_eq!(run(&bed, &format!("import {file}"))["moved"], 1);
}

#[test]
fn current_export_moves_no_placed_device_with_a_scope() {
    let bed = bed_with_scope();
    run(&bed, "device move d0 --to h2.example --mapping-only");
    let file = export(&bed, "csv");
    edit(&file, "h2.example,prod-1", "h1.example,test-1");
    refuse(&bed, &file, "", &["HUB_REPLACED"]);
}

#[test]
fn column_of_one_label_drops_no_other() {
    let bed = bed_with_devices(0);
    let revision = &run(&bed, "device assign d0 --hub h1.example --label owner=anna")["header"]["revision"];
    let file = bed.file("b.csv", &format!("device_id,epoch,revision,label.ring\nd0,1,{revision},1\n"));
    refuse(&bed, &file, "", &["LABELS_REMOVED"]);
    run(&bed, &format!("import {file} --keep-labels"));
}

#[test]
fn registration_id_keeps_its_zeros() {
    let bed = bed_with_scope();
    run(&bed, "device assign d0 --registration-id 004711a");
    let file = export(&bed, "csv");
    edit(&file, "004711a", "4711a");
    refuse(&bed, &file, "--if-exists unchanged --keep-labels", &["REGISTRATION_REPLACED"]);
    edit(&file, "4711a", "004711A");
    run(&bed, &format!("import {file}"));
}

#[test]
fn hardware_revision_is_not_berths() {
    let bed = bed_with_devices(1);
    let file = bed.file("b.csv", "device_id,hub,revision\nd0,h1.example,1\nnew-1,h1.example,2\n");
    let summary = run(&bed, &format!("import {file}"));
    assert_eq!(summary["created"], 1);
    assert!(summary["warnings"].to_string().contains("ignored `revision`"), "{summary}");
}

#[test]
fn export_with_few_columns_reverses_nothing() {
    let bed = bed_with_devices(1);
    let revision = run(&bed, "device assign d0 --keep-labels --label n=1")["header"]["revision"].clone();
    let labels = "customer=A;n=1";
    let file = bed.file("b.csv", &format!("device_id,revision,labels\nd0,{revision},{labels}\n"));
    run(&bed, "device assign d0 --keep-labels --label n=2");
    refuse(&bed, &file, "--keep-labels", &["OUTDATED"]);
}

#[test]
fn imported_status_lets_no_list_reverse_a_move() {
    let bed = bed_with_devices(1);
    run(&bed, "device move d0 --to h2.example");
    run(&bed, &format!("import {}", bed.file("status.csv", "device_id,status\nd0,disabled\n")));
    refuse(&bed, &bed.file("list.csv", "device_id,hub\nd0,h1.example\n"), "", &["HUB_REPLACED"]);
}

#[test]
fn rounded_revision_is_rejected_if_it_decides() {
    let bed = bed_with_devices(1);
    let file = bed.file("b.csv", "device_id,revision,label.ring\nd0,1.15146E+14,1\n");
    bed.berth(&["import", &file, "--if-exists", "unchanged"]).assert_exit(1, &["open that column as text"]);
}

#[test]
fn row_with_known_words_is_no_header() {
    let bed = bed_with_devices(0);
    let file =
        bed.file("b.csv", "device_id,kind,state\npump-1,gateway,ok\npump-2,device,error\npump-3,device,ok\n");
    assert_eq!(run(&bed, &format!("import {file} --hub h1.example"))["created"], 3);
}

#[test]
fn list_of_exactly_1000_twins_may_be_cut() {
    let bed = bed_with_devices(0);
    for (count, warns) in [(999, false), (1_000, true)] {
        let twins = Vec::from_iter(
            (0..count).map(|no| json!({ "deviceId": format!("t{no}"), "etag": "AAAA", "status": "enabled" })),
        );
        let file = bed.file("twins.json", &json!(twins).to_string());
        let summary = run(&bed, &format!("import {file} --hub h1.example --dry-run"));
        assert_eq!(summary["warnings"].to_string().contains("--top -1"), warns, "{summary}");
    }
}

#[test]
fn dry_run_warns_of_too_many_label_sets() {
    let bed = bed_with_devices(0);
    let rows = String::from_iter((0..65_537).map(|no| format!("d{no},{no}\n")));
    let file = bed.file("b.csv", &format!("device_id,label.serial\n{rows}"));
    bed.berth(&["import", &file, "--hub", "h1.example", "--dry-run"])
        .assert_exit(0, &["65,535 different label sets"]);
}

#[test]
fn list_enables_what_a_list_has_disabled() {
    let bed = bed_with_devices(0);
    let list = |status| bed.file("team.csv", &format!("device_id,hub,status\nfixed,h1.example,{status}\n"));
    run(&bed, &format!("import {}", list("disabled")));
    run(&bed, &format!("import {}", list("enabled")));
    assert_eq!(fields(&bed, "fixed", &["status"]), json!(["ASSIGNED"]));

    run(&bed, "device assign fixed --status disabled");
    refuse(&bed, &list("enabled"), "", &["ENABLED"]);
}

#[test]
fn accepted_displacement_reverses_no_move() {
    let bed = bed_with_devices(0);
    let ids = bed.file("ids.txt", "a\n");
    run(&bed, &format!("import {ids} --hub h1.example"));
    run(&bed, "device move a --to h2.example");
    bed.berth(&["import", &ids, "--hub", "h1.example", "--accept=DISPLACED"])
        .assert_exit(1, &["HUB_REPLACED"]);
}

/// Starts with the imported device `d0`, whose scope has a DPS host.
fn bed_with_dps() -> CommandBed {
    let bed = bed_with_devices(0);
    run(&bed, "scope create 0ne1 --service-host dps.example");
    run(&bed, &format!("import {} --scope 0ne1", bed.file("first.csv", "device_id,hub\nd0,h1.example\n")));
    bed
}

#[test]
fn list_moves_no_imported_device_of_dps() {
    let bed = bed_with_dps();
    let file = bed.file("team.csv", "device_id,hub\nd0,h2.example\n");
    refuse(&bed, &file, "", &["HUB_REPLACED"]);
    assert_eq!(fields(&bed, "d0", &["hub"]), json!(["h1.example"]));
    assert_eq!(run(&bed, &format!("import {file} --accept HUB_REPLACED"))["moved"], 1);
}

#[test]
fn list_disables_no_device_of_dps() {
    let bed = bed_with_dps();
    let file = bed.file("team.csv", "device_id,enabled\nd0,false\n");
    refuse(&bed, &file, "", &["STATUS_IN_SCOPE"]);
    assert_eq!(fields(&bed, "d0", &["status"]), json!(["ASSIGNED"]));
    run(&bed, &format!("import {file} --accept STATUS_IN_SCOPE"));
    assert_eq!(fields(&bed, "d0", &["status"]), json!(["DISABLED"]));
}

#[test]
fn first_load_and_its_repeat_need_no_flag() {
    let bed = bed_with_dps();
    let file = bed.file("team.csv", "device_id,hub,status\nd0,h1.example,enabled\nd1,h2.example,disabled\n");
    let counts = [0, 1].map(|_| run(&bed, &format!("import {file} --scope 0ne1"))["unchanged"].clone());
    assert_eq!(counts, [1, 2]);
}

#[test]
fn file_from_azure_moves_and_disables_an_imported_device() {
    let bed = bed_with_dps();
    let record = json!({ "registrationId": "d0", "deviceId": "d0", "assignedHub": "h2.example", "status": "disabled" });
    run(&bed, &format!("import {} --scope 0ne1", bed.file("dps.json", &json!([record]).to_string())));
    assert_eq!(fields(&bed, "d0", &["hub", "status"]), json!(["h2.example", "DISABLED"]));
}

#[test]
fn file_from_azure_reverses_no_move() {
    let bed = bed_with_dps();
    run(&bed, "device move d0 --to h2.example --mapping-only");
    let record = json!({ "registrationId": "d0", "deviceId": "d0", "assignedHub": "h1.example", "status": "assigned" });
    refuse(&bed, &bed.file("dps.json", &json!([record]).to_string()), "--scope 0ne1", &["HUB_REPLACED"]);
}

#[test]
fn own_documents_with_azure_fields_get_the_refusals_of_a_list() {
    let bed = bed_with_dps();
    for (document, kind) in [
        (json!({ "id": "d0", "hub": "h1.example", "enabled": false, "_etag": "x" }), "STATUS_IN_SCOPE"),
        (json!({ "id": "d0", "hub": "h2.example", "_etag": "x" }), "HUB_REPLACED"),
        (json!({ "deviceId": "d0", "hub": "h2.example", "etag": "1" }), "HUB_REPLACED"),
        (
            json!({ "deviceId": "d0", "hub": "h1.example", "status": "disabled", "properties": {} }),
            "STATUS_IN_SCOPE",
        ),
    ] {
        refuse(&bed, &bed.file("team.json", &json!([document]).to_string()), "", &[kind]);
    }
}
