//! An import names what it overwrites, once the operator has accepted that.

use std::fs;

use serde_json::{Value, json};

use super::fields;
use crate::CommandBed;
use crate::moves::bed_with_devices;

pub(super) fn run(bed: &CommandBed, line: &str) -> Value {
    bed.json(&Vec::from_iter(line.split_whitespace()))
}

/// `refusals` tests the imports without it.
pub(crate) const ACCEPT_ALL: &str = "--accept=OUTDATED,RECREATED,HUB_REPLACED,DISPLACED,ENABLED,LABELS_REMOVED,LABELS_OMITTED,REGISTRATION_REPLACED";

pub(super) fn export(bed: &CommandBed, format: &str) -> String {
    bed.file("export", &bed.berth(&["export", "--format", format]).out)
}

pub(super) fn edit(file: &str, from: &str, to: &str) {
    fs::write(file, fs::read_to_string(file).unwrap().replace(from, to)).unwrap();
}

/// Asserts that a dry run and then the import print exactly one warning for each fragment.
#[track_caller]
fn import(bed: &CommandBed, file: &str, flags: &str, fragments: &[&str]) -> Value {
    let args = Vec::from_iter(["import", file, ACCEPT_ALL].into_iter().chain(flags.split_whitespace()));
    let outputs = ["--dry-run", "--json"].map(|flag| bed.berth(&[&args[..], &[flag]].concat()));
    for output in &outputs {
        output.assert_exit(0, fragments);
        assert_eq!(output.err.matches("warning:").count(), fragments.len(), "{}", output.err);
    }
    serde_json::from_str(&outputs[1].out).unwrap()
}

pub(super) fn bed_with_older_export(format: &str) -> (CommandBed, String) {
    let bed = bed_with_devices(5);
    run(&bed, "device assign d0 --label ring=1 --accept LABELS_REMOVED");
    let file = export(&bed, format);
    run(&bed, "device assign d1 --status disabled");
    run(&bed, "device remove d2");
    run(&bed, "device move d3 --to h2.example");
    run(&bed, "device assign d4 --label customer=B --label new=1 --keep-labels");
    (bed, file)
}

pub(super) fn bed_with_scope() -> CommandBed {
    let bed = bed_with_devices(2);
    run(&bed, "scope create 0ne1");
    run(&bed, "device assign d0 --scope 0ne1");
    bed
}

#[test]
fn older_export_names_each_change_that_it_reverses() {
    for format in ["csv", "jsonl", "json"] {
        let (bed, file) = bed_with_older_export(format);
        let warnings = [
            "newer changes of 3 devices",
            "creates 1 device (`d2`)",
            "enables 1 device (`d1`)",
            "labels `customer`, `new` from 1 device (`d4`)",
            "takes 1 device (`d3`) without a scope",
        ];
        let summary = import(&bed, &file, "", &warnings);
        assert_eq!([&summary["created"], &summary["moved"], &summary["touched"]], [1, 2, 1]);
        assert_eq!(import(&bed, &file, "", &[])["unchanged"], 5);
    }
}

#[test]
fn unchanged_skips_outdated_rows_also_when_resumed_or_repeated() {
    let (bed, file) = bed_with_older_export("csv");
    edit(&file, "ring=1", "ring=2");
    let first = import(&bed, &file, "--if-exists unchanged", &["skips 4 devices"]);
    let id = first["import_id"].as_str().unwrap();
    let resumed = run(&bed, &format!("import {file} --if-exists unchanged --import-id {id} --from-chunk 1"));
    assert!(resumed["warnings"].to_string().contains("an earlier attempt"), "{resumed}");
    for summary in [first, resumed] {
        assert_eq!([&summary["touched"], &summary["skipped"]], [1, 4]);
    }
    assert_eq!(import(&bed, &file, "--if-exists unchanged", &["skips 4 devices"])["unchanged"], 1);
}

#[test]
fn unchanged_only_creates_devices_without_a_revision() {
    let bed = bed_with_devices(1);
    let file = bed.file("ids.txt", "d0\nd1\n");
    let summary =
        import(&bed, &file, "--hub h2.example --if-exists unchanged", &["(`d0`) without a `revision`"]);
    assert_eq!([&summary["created"], &summary["skipped"]], [1, 1]);
}

#[test]
fn unchanged_replaces_no_scope() {
    let bed = bed_with_scope();
    run(&bed, "scope create 0ne2");
    let file = export(&bed, "csv");
    edit(&file, "0ne1", "0ne2");
    bed.berth(&["import", &file, "--if-exists", "unchanged"]).assert_exit(1, &["0ne1", "0ne2"]);
}

#[test]
fn export_from_before_a_migration_is_outdated() {
    let bed = bed_with_devices(2);
    let file = export(&bed, "csv");
    assert!(
        bed.berth(&["migrate", "run", "d0", "--to", "h2.example", "--cut-over"]).out.contains("SETTLING")
    );
    import(&bed, &file, "--if-exists unchanged", &["skips 1 device (`d0`)"]);
    run(&bed, "migrate complete 1");
    import(&bed, &file, "", &["newer changes of 1 device (`d0`)", "takes 1 device (`d0`)"]);
}

#[test]
fn export_fills_another_cluster_quietly() {
    let (_source, file) = bed_with_older_export("csv");
    let bed = bed_with_devices(0);
    assert_eq!(import(&bed, &file, "", &[])["created"], 5);
    assert_eq!(import(&bed, &file, "", &[])["unchanged"], 5);
}

#[test]
fn id_that_lost_its_zeros_is_named() {
    let bed = bed_with_devices(1);
    run(&bed, "device assign 000417 --hub h1.example");
    let file = export(&bed, "csv");
    edit(&file, "000417", "417");
    import(&bed, &file, "", &["creates 1 device (`417`)"]);
}

#[test]
fn hub_export_names_enabled_devices_and_removed_labels() {
    let bed = bed_with_scope();
    run(&bed, "device assign d0 --status disabled --label owner=anna --accept LABELS_REMOVED");
    let file = bed.file("hub.txt", r#"{"id":"d0","eTag":"MQ==","status":"enabled","tags":{"ring":1}}"#);
    import(&bed, &file, "--hub h1.example --label-tag ring --keep-labels", &["enables 1 device (`d0`)"]);
    import(&bed, &file, "--hub h1.example --label-tag ring", &["label `owner` from 1 device (`d0`)"]);
}

#[test]
fn edits_that_azure_does_not_follow_are_named() {
    let bed = bed_with_scope();
    run(&bed, "device assign d1 --scope 0ne1");
    for (from, to, warning) in [
        ("ASSIGNED", "DISABLED", "2 devices (`d0`, `d1`) with a scope; Azure is unchanged"),
        ("h1.example,test-1", "h2.example,prod-1", "2 devices (`d0`, `d1`) with a scope; DPS is not updated"),
    ] {
        let file = export(&bed, "csv");
        edit(&file, from, to);
        assert_eq!(import(&bed, &file, "", &[warning])["moved"], 2);
    }
}

#[test]
fn repeated_table_names_the_moves_that_it_reverses() {
    let bed = bed_with_scope();
    let file = bed.file("b.csv", "device_id,hub\nd0,h1.example\nd1,h1.example\n");
    run(&bed, "device move d0 --to h2.example --mapping-only");
    run(&bed, "device move d1 --to h2.example");
    import(&bed, &file, "--if-exists skip", &[]);
    let warnings =
        ["1 device (`d0`) with a scope", "takes 1 device (`d1`) without a scope off hub `h2.example`"];
    assert_eq!(import(&bed, &file, "", &warnings)["moved"], 2);
    import(&bed, &file, "", &[]);
}

#[test]
fn rows_with_another_hub_are_counted_and_ten_are_named() {
    let bed = bed_with_devices(2_100);
    let rows = String::from_iter((0..2_100).map(|no| format!("d{no},h2.example\n")));
    let file = bed.file("b.csv", &format!("device_id,hub\n{rows}"));
    let warning =
        "takes 2,100 devices (`d0`, `d1`, `d2`, `d3`, `d4`, `d5`, `d6`, `d7`, `d8`, `d9` and others)";
    import(&bed, &file, "", &[warning]);
}

#[test]
fn default_hub_and_hub_column_have_separate_warnings() {
    let bed = bed_with_devices(2);
    let file = bed.file("b.csv", "device_id,hub\nd0,\nd1,h2.example\n");
    import(&bed, &file, "--hub h2.example", &["moves 1 device (`d0`)", "takes 1 device (`d1`)"]);
}

#[test]
fn first_hub_of_a_device_is_no_loss() {
    let bed = bed_with_devices(0);
    import(&bed, &bed.file("b.csv", "device_id,hub\nd0,\n"), "", &["without a hub"]);
    let file = bed.file("b.csv", "device_id,hub\nd0,h2.example\n");
    assert_eq!(run(&bed, &format!("import {file} --dry-run"))["warnings"], json!([]));
}

#[test]
fn ignored_stamp_is_named() {
    let bed = bed_with_devices(2);
    let file =
        bed.file("b.csv", "device_id,stamp,hub\nd0,prod-1,\nd1,prod-1,h1.example\nd2,prod-1,h2.example\n");
    import(&bed, &file, "", &["`d0`: the record has no hub", "`d1`: its hub is in another stamp"]);
}

#[test]
fn label_with_two_values_is_named() {
    let bed = bed_with_devices(1);
    let file = bed.file("b.csv", "device_id,labels\nd0,customer=A;customer=B;ring=1;ring=1\n");
    import(&bed, &file, "", &["several values for the label `customer`"]);
    assert_eq!(fields(&bed, "d0", &["labels"]), json!([{"customer": "B", "ring": "1"}]));
}

#[test]
fn label_beyond_the_limit_is_named() {
    let bed = bed_with_devices(1);
    import(&bed, &bed.file("b.csv", "device_id,labels\nd0,a=;b=;c=;d=;e=;f=;g=;h=\n"), "", &[]);
    let file = bed.file("b.csv", "device_id,label.a,label.ring\nd0,1,1\n");
    import(&bed, &file, "--keep-labels", &["does not set the labels `a`, `ring` on 1 device (`d0`)"]);
    let file = bed.file("hub.txt", r#"{"id":"d0","capabilities":{"iotEdge":true}}"#);
    import(&bed, &file, "--hub h1.example", &["does not set the label `iot-edge`"]);
}

#[test]
fn rows_that_are_not_written_lose_nothing() {
    let bed = bed_with_devices(2);
    let file = bed.file("b.csv", "device_id,scope\nd0,0ne9\nd1,\n");
    let output = bed.berth(&["import", &file, "--hub", "h2.example"]);
    assert!(output.code == 1 && !output.err.contains("warning"), "{}", output.err);
    bed.berth(&["import", &file, "--hub", "h2.example", "--on-error", "continue", ACCEPT_ALL])
        .assert_exit(1, &["moves 1 device (`d1`)"]);
}

#[test]
fn losses_of_all_chunks_are_summed() {
    let bed = bed_with_devices(2_100);
    let file = bed.file("ids.txt", &String::from_iter((0..2_100).map(|no| format!("d{no}\n"))));
    import(&bed, &file, "--hub h2.example", &["moves 2,100 devices (`d0`, `d1`"]);
}

#[test]
fn older_list_of_dps_names_the_devices_that_it_moves() {
    let bed = bed_with_scope();
    let records = json!([{"assignedHub": "h2.example", "deviceId": "d0", "registrationId": "d0", "status": "assigned"}]);
    let file = bed.file("dps.json", &records.to_string());
    import(&bed, &file, "--scope 0ne1", &["1 device (`d0`), which reverses any move"]);
    import(&bed, &file, "--scope 0ne1", &[]);
}

fn bed_with_dps(scopes: &[&str]) -> CommandBed {
    let bed = bed_with_devices(1);
    for scope in scopes {
        let topology = format!(
            "[[scopes]]\nname = '{scope}'\nservice_host = '{scope}.azure-devices-provisioning.net'\n\
             linked_hubs = ['h2.example']\n"
        );
        run(&bed, &format!("apply -f {}", bed.file("scope.toml", &topology)));
    }
    bed
}

#[test]
fn sweep_is_advised_only_for_new_devices_without_a_scope_on_linked_hubs() {
    let bed = bed_with_dps(&["0ne1"]);
    let file = bed.file("new.csv", "device_id,hub,scope\na,h2.example,\nb,h2.example,0ne1\nc,h1.example,\n");
    let summary = import(&bed, &file, "", &["creates 1 device without a scope"]);
    assert!(summary["warnings"].to_string().contains("`berth reconcile sweep --scope 0ne1`"), "{summary}");
    import(&bed, &file, "", &[]);
}

/// Imports one device on each hub. Only the scope `own` links the first hub.
fn import_beside(scopes: &[&str]) -> String {
    let bed = bed_with_dps(scopes);
    let topology = "[[scopes]]\nname = 'own'\nservice_host = 'own.azure-devices-provisioning.net'\n\
                    linked_hubs = ['h1.example']\n";
    run(&bed, &format!("apply -f {}", bed.file("scope.toml", topology)));
    let file = bed.file("new.csv", "device_id,hub\na,h1.example\nb,h2.example\n");
    import(&bed, &file, "", &["creates 2 devices without a scope"])["warnings"].to_string()
}

#[test]
fn each_separate_scope_gets_its_own_sweep() {
    let advice = import_beside(&["0ne1"]);
    let sweeps = "`berth reconcile sweep --scope 0ne1 --watch` followed by `berth reconcile sweep --scope own --watch`";
    assert!(advice.contains(sweeps), "{advice}");
}

#[test]
fn whole_sweep_follows_those_of_separate_scopes() {
    let advice = import_beside(&["0ne1", "0ne2"]);
    let sweeps = "`berth reconcile sweep --scope own --watch` followed by `berth reconcile sweep --watch`";
    assert!(advice.contains(sweeps), "{advice}");
}

#[test]
fn scope_with_most_rows_at_a_shared_hub_gets_no_sweep_of_its_own() {
    let bed = bed_with_dps(&["0ne1"]);
    let topology = "[[scopes]]\nname = 'both'\nservice_host = 'both.azure-devices-provisioning.net'\n\
                    linked_hubs = ['h1.example', 'h2.example']\n";
    run(&bed, &format!("apply -f {}", bed.file("scope.toml", topology)));
    let file = bed.file("new.csv", "device_id,hub\na,h1.example\nb,h2.example\nc,h2.example\n");
    import(&bed, &file, "", &["afterwards, `berth reconcile sweep` gives"]);
}

#[test]
fn whole_sweep_is_advised_if_two_scopes_share_the_hub() {
    let bed = bed_with_dps(&["0ne1", "0ne2"]);
    let file = bed.file("new.txt", "new-1\nnew-2\n");
    let summary = import(&bed, &file, "--hub h2.example", &["creates 2 devices without a scope"]);
    assert!(summary["warnings"].to_string().contains("`berth reconcile sweep`"), "{summary}");
}
