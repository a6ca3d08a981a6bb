//! Warnings and notes of moves, and of changes that Azure does not follow.

use berth_proto::convert::pack_ids;
use berth_proto::v1;
use serde_json::{Value, json};

use super::bed_with_devices;
use crate::CommandBed;

pub fn split_args(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[test]
fn plan_counts_edge_and_child_devices() {
    let bed = bed_with_devices(1);
    let rows = "device_id,hub,labels\ngw,h1.example,iot-edge=true\nleaf,h1.example,iot-edge-child=true\n\
                nested,h1.example,iot-edge=true;iot-edge-child=true\nplain,h1.example,iot-edge=false\n\
                arrived,h2.example,iot-edge=true\n";
    bed.json(&["import", &bed.file("edge.csv", rows)]);
    for (population, edge, children) in [("--all", 2, 2), ("gw leaf plain arrived", 1, 1), ("d0", 0, 0)] {
        let plan = bed.json(&split_args(&format!("migrate plan --to h2.example {population}")));
        for (class, count, warning) in
            [("IOT_EDGE", edge, "module twins"), ("IOT_EDGE_CHILD", children, "parent relationships")]
        {
            let found = plan["conflicts"].as_array().unwrap().iter().find(|found| found["class"] == class);
            assert_eq!(found.map_or(0, |found| found["devices"].as_u64().unwrap()), count, "{plan}");
            assert_eq!(plan["warnings"].to_string().contains(warning), count > 0, "{plan}");
        }
    }
}

#[test]
fn plan_names_routes_left_on_an_emptied_stamp() {
    let bed = bed_with_devices(2);
    bed.json(&split_args("hub create h4.example --stamp test-1"));
    for (selection, is_left) in [
        ("--from test-1 --to prod-1", true),
        ("d0 d1 --to h2.example", true),
        ("d0 --to prod-1", false),
        ("--from h1.example --to h4.example", false),
        ("--from test-1 --to prod-1 --route app.example", false),
    ] {
        let risks = bed.json(&split_args(&format!("migrate plan {selection}")))["risks"].to_string();
        assert_eq!(risks.contains("ROUTES_LEFT"), is_left, "{selection}: {risks}");
        assert_eq!(risks.contains("`app.example` on `test-1`"), is_left, "{selection}: {risks}");
    }
}

/// Cuts the source over with its route. Returns the topology file from before.
fn close_and_cut_over(bed: &CommandBed, source: &str) -> String {
    let file = bed.file("old.json", &bed.berth(&["export", "--topology", "--json"]).out);
    let line =
        format!("migrate run --from {source} --to prod-1 --cut-over --cordon-source --route app.example");
    assert!(bed.berth(&split_args(&line)).out.contains("SETTLING"));
    file
}

#[test]
fn apply_refuses_to_reverse_a_migration_until_its_commands_have_run() {
    for source in ["test-1", "h1.example"] {
        let bed = bed_with_devices(1);
        let file = close_and_cut_over(&bed, source);
        bed.json(&split_args("migrate complete 1"));
        let opens = format!("`{source}`, which migration 1 closed");
        for flag in ["--dry-run", "--json"] {
            let output = bed.berth(&["apply", "-f", &file, flag]);
            output.assert_exit(1, &[&opens, "returns route `app.example` to stamp `test-1`"]);
        }
        let refusal = bed.berth(&["apply", "-f", &file]).err;
        for advice in refusal.split("`berth ").skip(1) {
            bed.json(&split_args(advice.split('`').next().unwrap()));
        }
        assert_eq!(bed.berth(&["apply", "-f", &file]).err, "");
    }
}

#[test]
fn apply_blames_no_migration_that_was_rolled_back() {
    let bed = bed_with_devices(1);
    let file = close_and_cut_over(&bed, "test-1");
    bed.json(&split_args("migrate rollback 1"));
    let output = bed.berth(&["apply", "-f", &file]);
    assert!(output.out.contains("CORDONED -> ACTIVE"), "{}", output.out);
    output.assert_exit(0, &["changes the state of stamp `test-1` from cordoned to active"]);
    assert!(!output.err.contains("migration"), "{}", output.err);
}

#[test]
fn exported_topology_does_not_reopen_a_hub() {
    for name in ["topology.toml", "topology.yaml"] {
        let bed = bed_with_devices(1);
        let file = bed.node.dir().join(name).display().to_string();
        bed.berth(&["export", "--topology", "--out", &file]).assert_exit(0, &[]);
        bed.json(&split_args("hub offline h2.example --reason outage"));
        assert_eq!(bed.json(&["apply", "-f", &file])["changes"], json!([]));
    }
}

#[test]
fn apply_warns_of_each_change_of_state() {
    let bed = bed_with_devices(1);
    bed.json(&split_args("hub offline h2.example --reason outage"));
    let text = "stamps = [{ name = 'test-1', state = 'cordoned' }]\nhubs = [{ name = 'h2.example', state = 'active' }]";
    let file = bed.file("states.toml", text);
    for flag in ["--dry-run", "--json"] {
        let warnings = ["stamp `test-1` from active to cordoned", "hub `h2.example` from offline to active"];
        bed.berth(&["apply", "-f", &file, flag]).assert_exit(0, &warnings);
    }
}

/// Adds devices to the first hub. In a debug build, packed IDs load much faster than a file.
fn add_devices(bed: &CommandBed, count: usize) {
    let ids = Vec::from_iter((0..count).map(|no| format!("e{no}")));
    bed.node.runtime.block_on(async {
        let client = bed.node.client();
        for batch in ids.chunks(10_000) {
            let packed = v1::PackedAssignment {
                hub: "h1.example".to_owned(),
                packed_device_ids: pack_ids(batch),
                ..Default::default()
            };
            let request = v1::BatchAssignRequest { packed: vec![packed], ..Default::default() };
            client.batch_assign(request).await.unwrap();
        }
    });
}

#[test]
fn commands_warn_above_one_million_devices_per_hub() {
    let bed = bed_with_devices(1);
    add_devices(&bed, 999_998);
    let rows = "device_id,hub\na,h2.example\nb,h2.example\nc,h3.example\n";
    bed.json(&["import", &bed.file("more.csv", rows)]);
    let run = |line: &str| bed.json(&split_args(line));
    let warns = |result: Value, total: &str| {
        let expected =
            format!("hub `h1.example` would hold {total} devices, above Azure's limit of 1,000,000");
        assert!(result["warnings"].to_string().contains(&expected), "{result}");
    };
    let file = bed.file("grow.csv", "device_id,scope\nnew,\nd0,\na,\nrejected,0ne9\n");
    bed.berth(&["import", &file, "--hub", "h1.example", "--dry-run", "--accept=DISPLACED"])
        .assert_exit(1, &["has 1000001 devices"]);
    assert_eq!(
        run("migrate create --to h1.example --dry-run a")["warnings"].to_string().find("would hold"),
        None
    );
    warns(run("migrate plan --to h1.example a b"), "1,000,001");
    warns(run("evacuate h2.example --to test-1 --reason drill --dry-run"), "1,000,001");
    let output = bed.berth(&split_args("migrate create --to test-1 --from h2.example --dry-run"));
    output.assert_exit(0, &["warning: hub `h1.example` would hold 1,000,001 devices"]);
    warns(run("migrate create --to h1.example a b"), "1,000,001");
    // The reservations of that migration count too.
    warns(run("evacuate h3.example --to h1.example --reason drill"), "1,000,002");
    assert!(!run("suggest").to_string().contains("h1.example"));
    // A small hub with room comes before one at Azure's limit.
    run("hub create small.example --stamp test-1 --hard 5");
    run("device assign extra --hub h2.example");
    let plan = run("migrate plan --to test-1 extra");
    assert!(!plan["warnings"].to_string().contains("Azure's limit"), "{plan}");
}

/// The scope links the first two hubs. `d0` and `d1` are in it, and `d2` is not.
fn bed_with_scope() -> CommandBed {
    let bed = bed_with_devices(3);
    let scope = "[[scopes]]\nname = \"0ne1\"\nservice_host = \"my-dps.example\"\nlinked_hubs = [\"h1.example\", \"h2.example\"]\n";
    bed.json(&["apply", "-f", &bed.file("scope.toml", scope)]);
    for device in ["d0", "d1"] {
        bed.json(&["device", "assign", device, "--scope", "0ne1"]);
    }
    bed
}

#[test]
fn status_change_in_a_scope_warns_that_azure_prevails() {
    let bed = bed_with_scope();
    let warning = "to revoke a device, run `berth device revoke ID";
    bed.berth(&split_args("device assign d0 --status disabled --mapping-only")).assert_exit(0, &[warning]);
    let file = bed.file("stolen.csv", "device_id,status\nd1,disabled\n");
    assert!(
        bed.json(&["import", &file, "--accept=STATUS_IN_SCOPE"])["warnings"].to_string().contains(warning)
    );
    for line in ["device assign d2 --status disabled", "device assign d0 --label ring=1"] {
        assert_eq!(bed.json(&split_args(line))["azure_warning"], Value::Null, "{line}");
    }
}

#[test]
fn removal_in_a_scope_warns_that_a_sweep_undoes_it() {
    let bed = bed_with_scope();
    bed.json(&split_args("device assign new --hub h1.example --scope 0ne1 --actor anna"));
    for line in ["device remove d0", "device remove --hub h1.example --dry-run", "undo --from 1h --by anna"] {
        bed.berth(&split_args(line)).assert_exit(0, &["the next sweep adds back each device"]);
    }
    assert_eq!(bed.json(&split_args("device remove d2"))["azure_warning"], Value::Null);
}

#[test]
fn state_change_prints_the_command_that_dps_needs() {
    let bed = bed_with_scope();
    for (line, allocates) in [
        ("hub cordon h2.example", false),
        ("hub update h2.example --state active", true),
        ("stamp drain prod-1", false),
        ("stamp uncordon prod-1", true),
    ] {
        let output = bed.berth(&split_args(line));
        let expected = format!(
            "  az iot dps linked-hub update --dps-name my-dps --linked-hub h2.example --apply-allocation-policy {allocates}"
        );
        assert!(output.err.contains("this lists its names: az iot dps show"), "{line}");
        assert!(output.err.contains("use the portal"), "{line}");
        assert_eq!(
            Vec::from_iter(output.err.lines().skip(1).filter(|line| !line.starts_with("  #"))),
            [expected],
            "{line}"
        );
    }
    for line in ["hub cordon h3.example", "hub update h2.example --units 2"] {
        assert_eq!(bed.berth(&split_args(line)).err, "", "{line}");
    }
}

fn import_warnings(bed: &CommandBed, rows: &str, flags: &[&str]) -> (u8, String) {
    let output = bed.berth(&[&["import", &bed.file("rows.txt", rows), "--json"], flags].concat());
    (output.code, serde_json::from_str::<Value>(&output.out).unwrap()["warnings"].to_string())
}

#[test]
fn import_names_only_new_devices_without_a_hub() {
    let bed = CommandBed::with_topology();
    bed.json(&split_args("device assign old --hub h1.example"));
    for flags in [&["--dry-run"][..], &[]] {
        let (code, warnings) = import_warnings(&bed, "device_id,hub\nold,\nq3,\nq4,h1.example\n", flags);
        assert!(code == 0 && warnings.contains("creates 1 device (`q3`) without a hub"), "{warnings}");
    }
    assert_eq!(import_warnings(&bed, "device_id,label.ring\nold,1\n", &[]), (0, "[]".to_owned()));
}

#[test]
fn import_warns_of_a_file_that_fits_only_in_chunks() {
    let rows = String::from_iter((0..2_500).map(|number| format!("d{number}\n")));
    for (kind, name) in [("hub", "h1.example"), ("stamp", "prod-1")] {
        let bed = CommandBed::with_topology();
        let dry_run = ["--hub", "h1.example", "--dry-run"];
        bed.json(&[kind, "update", name, "--hard", "2500"]);
        assert_eq!(import_warnings(&bed, &rows, &dry_run), (0, "[]".to_owned()));
        bed.json(&[kind, "update", name, "--hard", "2499"]);
        let expected = format!("2,500 devices to {kind} `{name}`, which had room for 2,499");
        for (flags, exit_code) in [(&dry_run[..], 0), (&dry_run[..2], 1)] {
            let (code, warnings) = import_warnings(&bed, &rows, flags);
            assert!(code == exit_code && warnings.contains(&expected), "{code} {warnings}");
        }
    }
}

#[test]
fn tags_of_a_query_set_labels_and_move_nothing() {
    let bed = CommandBed::with_topology();
    bed.json(&split_args("device assign d --hub h2.example"));
    let rows = r#"[{"deviceId": "d", "tags": {"ring": "1"}}]"#;
    assert_eq!(import_warnings(&bed, rows, &["--label-tag", "ring", "--keep-labels"]), (0, "[]".to_owned()));
    let device = bed.json(&split_args("device get d"));
    assert_eq!((&device["hub"], &device["labels"]), (&json!("h2.example"), &json!({ "ring": "1" })));
}

#[test]
fn list_of_enrollments_advises_a_sweep() {
    let bed = CommandBed::with_topology();
    bed.json(&split_args("scope create 0ne1"));
    let rows = r#"[{"registrationId": "sn-1", "deviceId": "pump-1", "provisioningStatus": "enabled"}]"#;
    let (_, warnings) = import_warnings(&bed, rows, &["--scope", "0ne1"]);
    assert!(warnings.contains("`berth reconcile sweep` instead"), "{warnings}");
}
