//! Tests arguments that name a hub by its name in Azure.

use serde_json::{Value, json};

use super::{CommandBed, CommandOutput};

const EAST: &str = "east.azure-devices.net";
const WEST: &str = "west.azure-devices.net";

/// Starts a node with two hubs in one stamp, and with the device `d1` on the first.
fn bed_with(more_hubs: &[(&str, &str)]) -> CommandBed {
    let bed = CommandBed::new();
    let hubs = [(EAST, "rg"), (WEST, "rg")].into_iter().chain(more_hubs.iter().copied());
    let hubs: Value = hubs.map(|(name, stamp)| json!({ "name": name, "stamp": stamp })).collect();
    let topology = json!({ "stamps": [{ "name": "rg" }, { "name": "north" }], "hubs": hubs });
    bed.json(&["apply", "-f", &bed.file("topology.json", &topology.to_string())]);
    bed.json(&["device", "assign", "d1", "--hub", EAST]);
    bed
}

fn run(bed: &CommandBed, line: &str) -> CommandOutput {
    bed.berth(&Vec::from_iter(line.split(' ')))
}

fn document(bed: &CommandBed, line: &str) -> Value {
    bed.json(&Vec::from_iter(line.split(' ')))
}

#[test]
fn commands_take_the_name_in_any_case() {
    let bed = bed_with(&[]);
    let epoch = &document(&bed, "lookup d1")["epoch"];
    let ids = bed.file("ids.txt", "d2\n");
    for line in [
        "device list --hub East",
        "device remove --hub East --dry-run",
        "export --hub East",
        "watch --hub East --initial --stop-at-head",
        &format!("report d1 --hub East --epoch {epoch} --observed ok"),
        &format!("import {ids} --hub East"),
        "reconcile sweep --hub East --dry-run",
        "reconcile budget --hub East",
        "migrate plan --from East --to West",
        "migrate plan --from hub:East --to hub:West",
        "evacuate East --to West --reason test --dry-run",
        "balance --empty East",
        "hub show East",
        "hub update East --soft 9",
        "hub cordon West",
        "hub uncordon West",
        "hubs rm West",
    ] {
        let output = run(&bed, line);
        assert_eq!(output.code, 0, "{line}: {}", output.err);
    }
}

#[test]
fn writes_store_the_host_name() {
    let bed = bed_with(&[]);
    document(&bed, "scope create 0ne1 --linked-hub east --linked-hub WEST");
    assert_eq!(document(&bed, "scope get 0ne1")["linked_hubs"], json!([EAST, WEST]));
    document(&bed, "device move d1 --to west");
    assert_eq!(document(&bed, "lookup d1")["hub"], WEST);
    let created = document(&bed, "migrate create d1 --to east").to_string();
    assert!(created.contains(EAST) && !created.contains("\"east\""), "{created}");
}

#[test]
fn drill_takes_the_name() {
    let bed = bed_with(&[]);
    let line =
        format!("drill --scope 0ne1 --from east --to {EAST} --dps-credential env:A --hub-credential env:B");
    run(&bed, &line).assert_exit(2, &["both name"]);
}

#[test]
fn stamp_of_that_name_wins() {
    let bed = bed_with(&[("north.azure-devices.net", "rg"), ("other.azure-devices.net", "north")]);
    for (target, hub) in [("north", "other.azure-devices.net"), ("hub:north", "north.azure-devices.net")] {
        document(&bed, &format!("device move d1 --to {target}"));
        assert_eq!(document(&bed, "lookup d1")["hub"], hub);
    }
    assert_eq!(document(&bed, "hub get north")["name"], "north.azure-devices.net");
}

#[test]
fn new_hub_needs_its_host_name() {
    let bed = bed_with(&[]);
    bed.assert_fails(2, &["hub", "create", "west", "--stamp", "north"], &["not a full host name"]);
}

#[test]
fn ambiguous_name_lists_the_choices() {
    let bed = bed_with(&[("west.azure-devices.cn", "rg")]);
    bed.assert_fails(2, &["migrate", "run", "d1", "--to", "west"], &[WEST, "west.azure-devices.cn"]);
}

#[test]
fn part_of_a_name_is_unknown() {
    let bed = bed_with(&[]);
    bed.assert_fails(3, &["hub", "delete", "wes"], &["`wes`"]);
}

#[test]
fn device_list_takes_the_name() {
    let bed = bed_with(&[]);
    bed.json(&["import", &bed.file("devices.csv", "deviceId,hubName\np1,West\n")]);
    assert_eq!(document(&bed, "lookup p1")["hub"], WEST);
}

#[test]
fn device_list_with_an_ambiguous_name_imports_nothing() {
    let bed = bed_with(&[("west.azure-devices.cn", "rg")]);
    let file = bed.file("devices.csv", "deviceId,hubName\np1,east\np2,west\n");
    bed.berth(&["import", &file]).assert_exit(1, &["line 3", WEST, "west.azure-devices.cn"]);
    assert_eq!(run(&bed, "lookup p1").code, 3);
}

#[test]
fn topology_file_links_hubs_by_their_names() {
    let bed = bed_with(&[]);
    let hubs = json!([{ "name": EAST, "stamp": "rg" }, { "name": "new.azure-devices.net", "stamp": "rg" }]);
    let topology =
        json!({ "hubs": hubs, "scopes": [{ "name": "0ne1", "linked_hubs": ["East", "new", "west"] }] });
    bed.json(&["apply", "-f", &bed.file("scope.json", &topology.to_string())]);
    assert_eq!(document(&bed, "scope get 0ne1")["linked_hubs"], json!([EAST, WEST, "new.azure-devices.net"]));
}
