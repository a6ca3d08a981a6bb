//! Tests `berth evacuate`.

use serde_json::json;

use crate::moves::warnings::split_args;
use crate::moves::{bed_with_devices, until_phase};
use crate::operators::{run, value};

#[test]
fn evacuation_rollback_warns_about_cordon() {
    let bed = bed_with_devices(3);
    value(&bed, "evacuate h1.example --to h2.example --reason drill --watch");
    run(&bed, "migrate rollback 1").assert_exit(0, &["stays cordoned", "berth hub uncordon h1.example"]);
    assert_eq!(value(&bed, "hub get h1.example")["state"], "CORDONED");
}

#[test]
fn evacuation_checks_capacity_and_runs_automatically() {
    let bed = bed_with_devices(120);
    let full = ["hub", "update", "h2.example", "--hard", "100"];
    bed.json(&full);
    let args = ["evacuate", "h1.example", "--to", "h2.example", "--reason", "its region is down"];
    bed.assert_fails(1, &args, &["h2.example", "120", "100"]);
    assert_eq!(
        bed.json(&["hub", "get", "h1.example"])["state"],
        "ACTIVE",
        "a rejected evacuation changes nothing"
    );
    assert_eq!(bed.berth(&args[..4]).code, 2, "a reason is needed");
    bed.assert_fails(
        3,
        &["evacuate", "h9.example", "--to", "prod-1", "--reason", "x"],
        &["h9.example", "hub list"],
    );
    bed.assert_fails(
        1,
        &["evacuate", "h1.example", "--to", "h1.example", "--reason", "x"],
        &["both source and target"],
    );

    let dry_run = bed.berth(&[
        "evacuate",
        "h1.example",
        "--to",
        "prod-1",
        "--reason",
        "its region is down",
        "--dry-run",
        "--verbose",
    ]);
    assert_eq!(dry_run.code, 0, "{}", dry_run.err);
    for fragment in ["h1.example would be cordoned", "members      120", "RESERVE AT", "h3.example"] {
        assert!(dry_run.out.contains(fragment), "no `{fragment}` in: {}", dry_run.out);
    }
    let args = [
        "evacuate",
        "h1.example",
        "--to",
        "prod-1",
        "--reason",
        "its region is down",
        "--watch",
        "--yes",
        "-v",
    ];
    let output = bed.berth(&args);
    assert_eq!(output.code, 0, "{}", output.err);
    assert!(output.out.contains("SETTLING") && output.out.contains("settled=120"), "{}", output.out);
    assert!(output.out.contains("berth migrate rollback 1"), "a rollback is still possible: {}", output.out);
    bed.json(&["migrate", "complete", "1"]);
    until_phase(&bed, "1", "COMPLETED");
    assert_eq!(bed.json(&["hub", "get", "h1.example"])["state"], "CORDONED");
    assert_eq!(bed.json(&["device", "list", "--hub", "h1.example"]), json!([]));

    // `--overcommit` exceeds the limit and is recorded in the specification.
    bed.json(&["hub", "update", "h1.example", "--hard", "5"]);
    bed.json(&["hub", "uncordon", "h1.example"]);
    let args = ["evacuate", "stamp:prod-1", "--to", "hub:h1.example", "--reason", "back", "--overcommit"];
    let evacuation = bed.json(&args);
    assert_eq!(
        (&evacuation["name"], &evacuation["spec"]["overcommit"]),
        (&json!("migrations/2"), &json!(true))
    );
    until_phase(&bed, "2", "SETTLING");
    assert_eq!(bed.json(&["device", "list", "--hub", "h1.example"]).as_array().unwrap().len(), 120);
    assert_eq!(bed.json(&["stamp", "get", "prod-1"])["state"], "CORDONED");
}

#[test]
fn evacuate_mentions_manual_failover() {
    let bed = bed_with_devices(1);
    let line = "evacuate h1.example --to h2.example --reason drill --yes";
    let dry_run = format!("{line} --dry-run");
    assert!(bed.json(&split_args(&dry_run))["notes"].to_string().contains("manual IoT Hub failover"));
    for line in [dry_run.as_str(), line] {
        let output = bed.berth(&split_args(line));
        assert!(output.out.contains("Note: a manual IoT Hub failover"), "{}{}", output.out, output.err);
    }
}
