//! `berth migrate plan` against a real node: the report for people, the value for programs, and the next step, which works.

use serde_json::json;

use super::migrate::stage_with;

#[test]
fn a_plan_is_a_report_and_writes_nothing() {
    let stage = stage_with(300);
    let file = stage.file(
        "cost.toml",
        "[[stamps]]\nname = \"test-1\"\n[stamps.cost]\ncurrency = \"EUR\"\nfixed_per_month = 0\n\
         per_device_month = \"0.25\"\n[[stamps]]\nname = \"prod-1\"\n[stamps.cost]\ncurrency = \"EUR\"\n\
         fixed_per_month = 0\nper_device_month = \"0.5\"\n",
    );
    assert_eq!(stage.berth(&["apply", "-f", &file]).code, 0);
    let asked = [
        "migrate",
        "plan",
        "--cut-over",
        "--to-hub",
        "h2.example",
        "--hub",
        "h1.example",
        "--wave",
        "50",
        "--wave",
        "10%",
    ];
    let plan = stage.json(&asked);
    assert_eq!((&plan["population"], &plan["members"]), (&json!(300), &json!(300)));
    assert_eq!(plan["pairs"], json!([{"from": "h1.example", "to": "h2.example", "devices": 300}]));
    assert_eq!(plan["costs"], json!([{"currency": "EUR", "per_month": "+75"}]));
    assert_eq!(plan["conflicts"][0]["class"], "NO_SCOPE");
    assert_eq!(
        (&plan["limits"][0]["kind"], &plan["limits"][0]["hub"]),
        (&json!("HUB_CONNECTIONS"), &json!("h2.example"))
    );
    assert_eq!(plan["obstacles"], json!([]));
    let report = stage.berth(&asked);
    assert_eq!(report.code, 0, "{}", report.err);
    for told in [
        "population  300",
        "cost        +75 EUR a month",
        "WAVE  DEVICES",
        "SEATS AT",
        "HUB_CONNECTIONS at h2.example binds:",
        "  300 devices connect here anew = 300 connections",
        "Warning: messages to devices",
        "Warning: `h1.example` still takes newcomers",
    ] {
        assert!(report.out.contains(told), "{told}: {}", report.out);
    }
    assert_eq!(stage.json(&["migrate", "list"]), json!([]), "nothing is written");

    // The next step is a command line that writes down what was planned.
    let next = plan["next_steps"][0].as_str().unwrap();
    assert!(report.out.ends_with(&format!("Next: {next}\n")), "{}", report.out);
    let next: Vec<_> = next.split(' ').skip(1).collect();
    let made = stage.json(&next);
    assert!(made["history"][0]["reason"].as_str().unwrap().contains("300 of 300 devices"), "{made}");
    assert_eq!(
        (&made["name"], &made["spec"]["waves"]),
        (&json!("migrations/1"), &json!(["50", "10%", "rest"]))
    );
    assert_eq!(stage.berth(&["device", "assign", "late", "--hub", "h1.example"]).code, 0);
    stage.refused(1, &next, &["planned by at revision", "plan it again"]);
}

#[test]
fn named_devices_are_told_with_their_lines() {
    let stage = stage_with(5);
    let ids = stage.file("ids.txt", "d0\n\nnobody\nd1\nd0\n");
    let asked = ["migrate", "plan", "--cut-over", "--to-stamp", "prod-1", "--ids-file", &ids];
    let plan = stage.json(&asked);
    assert_eq!((&plan["population"], &plan["members"]), (&json!(4), &json!(2)));
    let [unknown, repeated] = [&plan["conflicts"][0], &plan["conflicts"][1]];
    assert_eq!(unknown["samples"], json!([{"device_id": "nobody", "line": 3}]));
    assert_eq!((&repeated["class"], &repeated["samples"][0]["line"]), (&json!("REPEATED"), &json!(5)));
    let next = plan["next_steps"][0].as_str().unwrap();
    assert!(next.contains("--to-stamp prod-1 --plan "), "{next}");
    assert!(next.ends_with(&format!(" --on-error continue --ids-file {ids}")), "{next}");
    let made = stage.berth(&next.split(' ').skip(1).collect::<Vec<_>>());
    assert!(made.out.contains("2 devices of"), "{}{}", made.out, made.err);

    let bad = stage.file("bad.txt", "d0\nd 1\n");
    let bad = ["migrate", "plan", "--cut-over", "--to-stamp", "prod-1", "--ids-file", &bad];
    let refused = stage.berth(&bad);
    assert_eq!(refused.code, 1);
    assert!(
        refused.err.contains("bad.txt line 2") && refused.err.contains("1 of 2 lines"),
        "{}",
        refused.err
    );
}

#[test]
fn what_stands_in_the_way_ends_with_another_code() {
    let stage = stage_with(30);
    let file = stage.file(
        "tight.toml",
        "[[hubs]]\nname = \"h2.example\"\nstamp = \"prod-1\"\ncapacity = { hard = 10 }\n",
    );
    assert_eq!(stage.berth(&["apply", "-f", &file]).code, 0);
    let asked = ["migrate", "plan", "--cut-over", "--to-hub", "h2.example", "--hub", "h1.example"];
    let report = stage.berth(&asked);
    assert_eq!(report.code, 1, "{}", report.err);
    assert!(report.out.contains("Obstacle: hub `h2.example` is full: 30 more seats asked"), "{}", report.out);
    assert!(!report.out.contains("Next:"), "{}", report.out);
    stage.refused(
        3,
        &["migrate", "plan", "--cut-over", "--to-hub", "no.example", "--all"],
        &["hub `no.example`"],
    );
    let nobody = stage.berth(&["migrate", "plan", "--cut-over", "--to-hub", "h2.example"]);
    assert!(nobody.code == 2 && nobody.err.contains("required"), "{}", nobody.err);
}
