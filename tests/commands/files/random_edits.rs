//! Runs random edits, exports and imports. An import must name exactly the devices that lose something.

use std::assert_matches;
use std::collections::BTreeMap;

use proptest::prelude::*;
use serde_json::{Value, json};

use super::overwrites::{ACCEPT_ALL, run};
use crate::CommandBed;
use crate::moves::bed_with_devices;

/// The steps leave one more device alone, so that no import is a restore.
const DEVICES: usize = 3;
const COMMANDS: &[&str] = &[
    "remove",
    "assign --hub h1.example --status assigned",
    "assign --hub h2.example",
    "assign --hub h1.example --status disabled",
    "assign --hub h1.example --label a=1 --label b=1 --accept LABELS_REMOVED",
    "assign --hub h1.example --label a=2 --accept LABELS_REMOVED",
];

type Directory = BTreeMap<String, Value>;

#[derive(Debug, Clone)]
enum Step {
    Command(usize, &'static str),
    Export,
    EditRow(usize, &'static str, Value),
    Import { is_safe: bool, keeps_labels: bool },
    ImportWithoutConsent,
}

fn step() -> impl Strategy<Value = Step> {
    let labels = prop::collection::btree_map("[a-l]", "[12]", 0..=8);
    let cell = prop_oneof![
        labels.prop_map(|labels| ("labels", json!(labels))),
        "h[12]\\.example".prop_map(|hub| ("hub", json!(hub))),
        "ASSIGNED|DISABLED".prop_map(|status| ("status", json!(status))),
    ];
    prop_oneof![
        2 => (0..DEVICES, prop::sample::select(COMMANDS)).prop_map(|(no, command)| Step::Command(no, command)),
        1 => Just(Step::Export),
        1 => Just(Step::ImportWithoutConsent),
        4 => (0..DEVICES, cell).prop_map(|(no, (field, value))| Step::EditRow(no, field, value)),
        2 => any::<(bool, bool)>().prop_map(|(is_safe, keeps_labels)| Step::Import { is_safe, keeps_labels }),
    ]
}

fn export(bed: &CommandBed) -> Directory {
    let rows: Vec<Value> = serde_json::from_value(run(bed, "export")).unwrap();
    rows.into_iter().map(|row| (row["device_id"].as_str().unwrap().to_owned(), row)).collect()
}

fn labels(row: &Value) -> impl Iterator<Item = (&String, &Value)> {
    row["labels"].as_object().into_iter().flatten()
}

fn check_import(bed: &CommandBed, rows: &Directory, is_safe: bool, keeps_labels: bool) {
    let file = bed.file("rows.json", &json!(Vec::from_iter(rows.values())).to_string());
    let mut args = vec!["import", &file, ACCEPT_ALL];
    args.extend(is_safe.then_some("--if-exists=unchanged"));
    args.extend(keeps_labels.then_some("--keep-labels"));
    let before = export(bed);
    let dry_run = bed.json(&[&args[..], &["--dry-run"]].concat());
    let warnings = bed.json(&args)["warnings"].to_string();
    assert_eq!(dry_run["warnings"].to_string(), warnings);
    let after = export(bed);
    for (id, row) in rows {
        let old = before.get(id).unwrap_or(&Value::Null);
        let new = after.get(id).unwrap_or(&Value::Null);
        let context = format!("row {row}\nold {old}\nnew {new}\n{warnings}");
        let is_outdated = old["revision"] != row["revision"];
        let is_overwritten = is_outdated && old != new;
        let is_enabled = old["status"] == "DISABLED" && new["status"] != "DISABLED";
        let removed = Vec::from_iter(labels(old).filter(|(key, _)| new["labels"][key].is_null()));
        let has_labels = labels(row).all(|(key, value)| new["labels"][key] == *value)
            && (keeps_labels || new["labels"] == row["labels"]);
        let is_placed = new["hub"] == row["hub"] && new["status"] == row["status"];
        assert!(is_placed || (is_safe && is_outdated), "{context}");
        assert!(!is_safe || !is_overwritten, "{context}");
        assert!(!keeps_labels || removed.is_empty(), "{context}");
        assert!(removed.iter().all(|(key, _)| warnings.contains(&format!("`{key}`"))), "{context}");
        let leaves_hub = !old["hub"].is_null() && old["hub"] != new["hub"];
        let has_loss =
            is_overwritten || is_enabled || leaves_hub || !removed.is_empty() || !has_labels || !is_placed;
        assert_eq!(warnings.contains(&format!("`{id}`")), has_loss, "{context}");
    }
}

/// Without consent, exactly the outdated rows that differ are left out.
fn check_refusals(bed: &CommandBed, rows: &Directory) {
    let file = bed.file("rows.json", &json!(Vec::from_iter(rows.values())).to_string());
    let before = export(bed);
    let output = bed.berth(&["import", &file]);
    let after = export(bed);
    let mut has_refused = false;
    for (id, row) in rows {
        let [old, new] = [&before, &after].map(|directory| directory.get(id).unwrap_or(&Value::Null));
        let matches = ["hub", "status", "labels"].iter().all(|field| new[field] == row[field]);
        assert!(
            if old["revision"] == row["revision"] { matches } else { old == new },
            "row {row}\nold {old}\nnew {new}"
        );
        has_refused |= !matches;
    }
    assert_eq!(output.code, u8::from(has_refused), "{}", output.err);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 6, max_shrink_iters: 100, ..ProptestConfig::default() })]

    #[test]
    fn import_names_exactly_the_devices_that_lose_something(steps in prop::collection::vec(step(), 10..60)) {
        let bed = bed_with_devices(DEVICES + 1);
        let mut rows = export(&bed);
        for step in steps {
            match step {
                Step::Command(no, command) => {
                    let output = bed.berth(&Vec::from_iter(format!("device {command} d{no}").split(' ')));
                    assert_matches!(output.code, 0 | 3, "{}", output.err);
                }
                Step::Export => rows = export(&bed),
                Step::ImportWithoutConsent => check_refusals(&bed, &rows),
                Step::EditRow(no, field, value) => {
                    if let Some(row) = rows.get_mut(&format!("d{no}")) {
                        row[field] = value;
                        row["stamp"] = Value::Null;
                    }
                }
                Step::Import { is_safe, keeps_labels } => check_import(&bed, &rows, is_safe, keeps_labels),
            }
        }
    }
}
