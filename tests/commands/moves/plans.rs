//! Tests the table, the JSON and the suggested command of `berth migrate plan`.

use serde_json::json;

use super::bed_with_devices;

#[test]
fn plan_reports_estimates_and_writes_nothing() {
    let bed = bed_with_devices(300);
    let file = bed.file(
        "cost.toml",
        "[[stamps]]\nname = \"test-1\"\n[stamps.cost]\ncurrency = \"EUR\"\nfixed_per_month = 0\n\
         per_device_month = \"0.25\"\n[[stamps]]\nname = \"prod-1\"\n[stamps.cost]\ncurrency = \"EUR\"\n\
         fixed_per_month = 0\nper_device_month = \"0.5\"\n",
    );
    assert_eq!(bed.berth(&["apply", "-f", &file]).code, 0);
    let args = [
        "migrate",
        "plan",
        "--cut-over",
        "--to",
        "h2.example",
        "--from",
        "h1.example",
        "--wave",
        "50",
        "--wave",
        "10%",
    ];
    let plan = bed.json(&args);
    assert_eq!((&plan["population"], &plan["members"]), (&json!(300), &json!(300)));
    assert_eq!(plan["pairs"], json!([{"from": "h1.example", "to": "h2.example", "devices": 300}]));
    assert_eq!(plan["costs"], json!([{"currency": "EUR", "per_month": "+75"}]));
    assert_eq!(plan["conflicts"][0]["class"], "NO_SCOPE");
    assert_eq!(
        (&plan["limits"][0]["kind"], &plan["limits"][0]["hub"]),
        (&json!("HUB_CONNECTIONS"), &json!("h2.example"))
    );
    assert_eq!(plan["obstacles"], json!([]));
    let report = bed.berth(&[&args[..], &["--verbose"]].concat());
    assert_eq!(report.code, 0, "{}", report.err);
    for fragment in [
        "population   300",
        "cost         +75 EUR per month",
        "WAVE  DEVICES",
        "RESERVE AT",
        "Bottleneck: the connection quota of h2.example",
        "  300 devices connect to this hub = 300 connections",
        "Warning: `h1.example` still accepts new devices",
    ] {
        assert!(report.out.contains(fragment), "{fragment}: {}", report.out);
    }
    assert_eq!(bed.json(&["migrate", "list"]), json!([]), "nothing is written");

    // The suggested command creates the planned migration.
    let next = plan["next_steps"][0].as_str().unwrap();
    assert!(report.out.ends_with(&format!("Next: {next}\n")), "{}", report.out);
    let next: Vec<_> = next.split(' ').skip(1).collect();
    let created = bed.json(&next);
    assert!(created["history"][0]["reason"].as_str().unwrap().contains("300 of 300 devices"), "{created}");
    assert_eq!(
        (&created["name"], &created["spec"]["waves"]),
        (&json!("migrations/1"), &json!(["50", "10%", "rest"]))
    );
    assert_eq!(bed.berth(&["device", "assign", "late", "--hub", "h1.example"]).code, 0);
    bed.assert_fails(1, &next, &["plan from revision", "plan it again"]);
}

#[test]
fn plan_conflicts_include_line_numbers() {
    let bed = bed_with_devices(5);
    let ids = bed.file("ids.txt", "d0\n\nnobody\nd1\nd0\n");
    let args = ["migrate", "plan", "--cut-over", "--to", "prod-1", "--ids-file", &ids];
    let plan = bed.json(&args);
    assert_eq!((&plan["population"], &plan["members"]), (&json!(4), &json!(2)));
    let [unknown, repeated] = [&plan["conflicts"][0], &plan["conflicts"][1]];
    assert_eq!(unknown["samples"], json!([{"device_id": "nobody", "line": 3}]));
    assert_eq!((&repeated["class"], &repeated["samples"][0]["line"]), (&json!("REPEATED"), &json!(5)));
    let next = plan["next_steps"][0].as_str().unwrap();
    assert!(next.contains("--to stamp:prod-1 --plan "), "{next}");
    assert!(next.ends_with(&format!(" --on-error continue --ids-file {ids}")), "{next}");
    let created = bed.berth(&next.split(' ').skip(1).collect::<Vec<_>>());
    assert!(created.out.contains("2 devices from"), "{}{}", created.out, created.err);

    let bad = bed.file("bad.txt", "d0\nd 1\n");
    let bad = ["migrate", "plan", "--cut-over", "--to", "prod-1", "--ids-file", &bad];
    let refused = bed.berth(&bad);
    assert_eq!(refused.code, 1);
    assert!(
        refused.err.contains("bad.txt line 2") && refused.err.contains("1 of 2 lines"),
        "{}",
        refused.err
    );
}

#[test]
fn plan_with_obstacle_exits_with_error() {
    let bed = bed_with_devices(30);
    let file = bed.file(
        "tight.toml",
        "[[hubs]]\nname = \"h2.example\"\nstamp = \"prod-1\"\ncapacity = { hard = 10 }\n",
    );
    assert_eq!(bed.berth(&["apply", "-f", &file]).code, 0);
    let args = ["migrate", "plan", "--cut-over", "--to", "h2.example", "--from", "h1.example"];
    let report = bed.berth(&args);
    assert_eq!(report.code, 1, "{}", report.err);
    assert!(report.out.contains("Obstacle: hub `h2.example` is full: 30 more requested"), "{}", report.out);
    assert!(!report.out.contains("Next:"), "{}", report.out);
    bed.assert_fails(
        3,
        &["migrate", "plan", "--cut-over", "--to", "hub:no.example", "--all"],
        &["hub `no.example`"],
    );
    let no_selector = bed.berth(&["migrate", "plan", "--cut-over", "--to", "h2.example"]);
    assert!(no_selector.code == 2 && no_selector.err.contains("required"), "{}", no_selector.err);
}

#[test]
fn many_waves_and_hubs_take_ten_lines() {
    let bed = bed_with_devices(300);
    let brief = |line: &str| {
        let output = bed.berth(&Vec::from_iter(line.split(' ')));
        let lines = output.out.lines().filter(|line| !line.starts_with("Warning: ")).count();
        assert!(output.code == 0 && lines <= 10, "{line}: {}{}", output.out, output.err);
        output.out
    };
    bed.json(&["hub", "update", "h1.example", "--soft", "300"]);
    for no in 0..12 {
        bed.json(&["hub", "create", &format!("x{no}.example"), "--stamp", "prod-1", "--soft", "40"]);
    }
    for hub in ["h2.example", "h3.example"] {
        bed.json(&["hub", "cordon", hub]);
    }
    assert!(brief("balance --empty h1.example").contains("--verbose lists all moves"));
    brief("evacuate test-1 --to prod-1 --reason test --dry-run");
    let spec = format!("--cut-over --from test-1 --to prod-1{}", " --wave 5".repeat(30));
    let plan = brief(&format!("migrate plan {spec}"));
    assert!(plan.contains("Next: berth migrate run") && !plan.contains("--plan"), "{plan}");
    for step in [&format!("create {spec}"), "stage 1", "start 1", "pause 1", "rollback 1 --yes"] {
        brief(&format!("migrate {step}"));
        brief("migrate status 1");
    }
}

#[test]
fn automatic_moves_suggest_watch_and_rollback() {
    let bed = bed_with_devices(3);
    for line in [
        "migrate create d0 --to prod-1 --cut-over --automatic",
        "evacuate test-1 --to prod-1 --reason test --yes",
    ] {
        let out = bed.berth(&Vec::from_iter(line.split(' '))).out;
        let steps = Vec::from_iter(
            out.lines().filter(|line| line.starts_with("Next: ") || line.starts_with("  or: ")),
        );
        assert!(steps.first().is_some_and(|step| step.contains("migrate watch")), "{out}");
        assert!(steps.iter().any(|step| step.contains("migrate rollback")), "{out}");
        assert!(!out.contains("migrate cancel"), "{out}");
    }
}

#[test]
fn run_fails_without_azure() {
    let bed = bed_with_devices(3);
    let run = |rest: &[&str]| bed.berth(&[&["migrate", "run", "--yes", "--to", "h2.example"], rest].concat());
    run(&["d0"]).assert_exit(1, &["--accept-no-lever"]);
    run(&["--from", "h3.example"]).assert_exit(1, &["no devices"]);
    run(&["d0", "--cut-over", "--dry-run"]).assert_exit(0, &[]);
    assert_eq!(bed.json(&["migrate", "list"]), json!([]));
    run(&["d0", "--cut-over"]).assert_exit(1, &["confirmed only 0 of 1"]);
}

#[test]
fn short_help_has_at_most_twelve_own_flags() {
    let mut root = berth::full_command();
    root.build();
    let find = |name| root.find_subcommand(name).unwrap();
    for command in find("migrate").get_subcommands().chain([find("evacuate"), find("balance")]) {
        let own = command.get_arguments().filter(|arg| !arg.is_global_set() && !arg.is_hide_set());
        let own = Vec::from_iter(own.filter_map(|arg| Some(format!("--{}", arg.get_long()?))));
        let count = |help: String| {
            let rows = help.lines().filter_map(|line| line.get(6..)?.split(' ').next());
            rows.filter(|word| own.iter().any(|flag| flag == word)).count()
        };
        assert!(count(command.clone().render_help().to_string()) <= 12, "{command}");
        assert_eq!(count(command.clone().render_long_help().to_string()), own.len(), "{command}");
    }
}
