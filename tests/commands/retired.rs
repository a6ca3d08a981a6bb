//! The selection of retired devices, and bulk removals.

use serde_json::Value;

use super::CommandBed;
use crate::moves::bed_with_devices;
use crate::operators::{run, value};

/// Adds a device that was retired years ago, one that was retired now, and others that look similar.
fn bed_with_retired_devices() -> CommandBed {
    let bed = bed_with_devices(1);
    let rows = "device_id,hub,status,origin,evidence_source,evidence_time\n\
        scrapped,h1.example,unassigned,adopted,dps,2020-01-01T00:00:00Z\n\
        repaired,h1.example,unassigned,adopted,dps,2099-01-01T00:00:00Z\n\
        working,h1.example,assigned,adopted,dps,2020-01-01T00:00:00Z\n\
        hubless,,unassigned,adopted,dps,2020-01-01T00:00:00Z\n";
    value(&bed, &format!("import {}", bed.file("old.csv", rows)));
    value(&bed, "device assign boxed --hub h1.example --status unassigned --label tenant=a");
    bed
}

fn sorted_ids(bed: &CommandBed, line: &str) -> String {
    let rows = value(bed, line);
    let mut ids =
        Vec::from_iter(rows.as_array().unwrap().iter().map(|row| row["device_id"].as_str().unwrap()));
    ids.sort_unstable();
    ids.join(" ")
}

fn revision(bed: &CommandBed) -> u64 {
    value(bed, "capacity")["header"]["revision"].as_u64().unwrap()
}

#[test]
fn lists_select_retired_devices_by_their_age() {
    let bed = bed_with_retired_devices();
    for command in ["device list", "export"] {
        assert_eq!(sorted_ids(&bed, &format!("{command} --retired")), "repaired scrapped");
        assert_eq!(sorted_ids(&bed, &format!("{command} --retired-for 90d")), "scrapped");
        assert_eq!(sorted_ids(&bed, &format!("{command} --retired --hub h2.example")), "");
        run(&bed, &format!("{command} --retired --status assigned")).assert_exit(2, &["cannot be used"]);
    }
    assert_eq!(sorted_ids(&bed, "device list --retired-for 90d --limit 1"), "scrapped");
}

#[test]
fn removal_of_retired_devices_spares_placed_and_recent_ones() {
    let bed = bed_with_retired_devices();
    run(&bed, "device remove d0 --retired").assert_exit(2, &["cannot be used"]);
    run(&bed, "device remove --retired-for 90d --dry-run").assert_exit(0, &["in repair"]);
    assert_eq!(value(&bed, "device remove --stamp test-1 --retired-for 90d --yes")["removed"], 1);
    assert_eq!(sorted_ids(&bed, "device list"), "boxed d0 hubless repaired working");
}

#[test]
fn bulk_removal_takes_one_revision_for_each_thousand_devices() {
    let bed = bed_with_devices(2_500);
    let before = revision(&bed);
    assert_eq!(value(&bed, "device remove --hub h1.example --yes")["removed"], 2_500);
    assert_eq!(revision(&bed), before + 3);
    assert_eq!(value(&bed, "device list"), Value::Array(Vec::new()));
}

#[test]
fn assignment_that_leaves_a_device_retired_warns() {
    let bed = bed_with_retired_devices();
    let assign =
        |id: &str| run(&bed, &format!("device assign {id} --hub h1.example --status unassigned")).err;
    assert!(assign("scrapped").contains("stays retired") && !assign("boxed").contains("retired"));
}
