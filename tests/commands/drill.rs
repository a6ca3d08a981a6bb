//! Runs `berth drill` as a process against emulators.

mod group;
mod proxy;
mod site;

use std::assert_matches;
use std::collections::BTreeSet;

use berth_emulator::{Config, MoveCopiesStatus, MoveMode};
use rustix::process::Signal;
use serde_json::{Value, json};

use self::site::{Case, DPS_RIGHTS, HUB_RIGHTS, KEY, Site};
use super::CommandOutput;

const NOTHING: [u64; 5] = [0; 5];
const QUERIES: [&str; 3] = ["marker-query", "id-query", "queue-query"];

type Configure = fn(&mut Config);

/// Settings of the emulator, each with the assumptions that it breaks.
const BREAKS: [(Configure, &[&str]); 20] = [
    (|c| c.switches.update_drops_fields = vec!["capabilities".to_owned()], &["enrollment-fields"]),
    (|c| c.switches.reprovision_changes_hub = false, &["reprovisioning"]),
    (|c| c.switches.state_follows_enrollment = true, &["registration-record"]),
    (|c| c.switches.state_follows_move = false, &["registration-record", "lookup"]),
    (|c| c.switches.migrate_copies_twin = false, &["twin", "disabled-move", "move-onto-copy"]),
    (|c| (c.dps[0].moving, c.dps[0].overlap_ms) = (MoveMode::Both, 600_000), &["old-identity"]),
    (|c| c.switches.check_etags = false, &["etags"]),
    (|c| c.switches.check_bulk_etags = false, &["etags"]),
    (
        |c| c.switches.delete_forgets_hub = false,
        &["record-deletion", "initial-twin", "old-twin", "existing-twin"],
    ),
    (|c| c.switches.unlinked_hub_status = 404, &["unlinked-host"]),
    (|c| c.switches.unsupported_version_status = 404, &["api-version"]),
    (|c| c.switches.move_copies_status = MoveCopiesStatus::Status, &["disabled-move"]),
    (|c| c.switches.identity_update_keeps_keys = false, &["status-keys"]),
    (|c| c.switches.query_finds_status_reason = false, &["marker-query"]),
    (|c| c.switches.query_finds_queues = false, &["queue-query"]),
    (|c| c.switches.twin_shows_status = false, &["twin-status"]),
    (|c| c.switches.move_replaces_identity = false, &["move-onto-copy"]),
    (|c| c.switches.first_registration_keeps_twin = false, &["existing-twin"]),
    (|c| c.switches.first_registration_sets_keys = false, &["existing-keys"]),
    (|c| c.switches.service_lists_configurations = false, &["configuration-right"]),
];

#[test]
fn drill_runs_and_cleans_up_in_each_environment() {
    let case = |name, configure: Configure, test: fn(&Site)| Case {
        name,
        configure: Box::new(configure),
        test: Box::new(test),
    };
    let link_device_names: Configure =
        |c| c.dps[0].hubs.iter_mut().for_each(|hub| hub.host = hub.host.replacen('.', ".device.", 1));
    let cases = [
        case("default", |_| (), confirms_assumptions_and_names_no_other_device),
        case("refused queries", |_| (), reports_refused_queries),
        case("tokens", link_device_names, works_with_tokens_and_device_host_names),
        case(
            "arrives enabled",
            |c| c.switches.move_copies_status = MoveCopiesStatus::No,
            |site| {
                site.drill("--yes").assert_exit(0, &[]);
            },
        ),
        case(
            "savings",
            |c| {
                c.switches.enrollment_shows_record_etag = false;
                c.switches.write_without_keys = berth_emulator::WriteWithoutKeys::Keep;
            },
            reports_opposite_savings,
        ),
        case("proxy", |_| (), proxy::honours_proxy_variables),
        case("refused move", |_| (), continues_after_refused_move),
        case("basic tier", |_| (), skips_twins_in_a_basic_tier),
        case("refusals", |c| c.dps[0].hubs.truncate(1), refusals_name_the_cause),
        case("rights", |_| (), missing_rights_are_named),
        case("node's rights", |_| (), blocked_migration_is_named),
        case("signals", |c| c.dps[0].assigning_ms = 1_000, signal_at_each_step_leaves_nothing),
        case("remains", |c| c.dps[0].assigning_ms = 1_000, remains_are_listed_and_cleaned),
    ];
    site::run_all(&cases);
}

#[test]
fn group_drill_runs_and_cleans_up_in_each_environment() {
    let case = |name, configure: Configure, test: fn(&Site)| Case {
        name,
        configure: Box::new(configure),
        test: Box::new(test),
    };
    site::run_all(&[
        case("default", |_| (), group::confirms_move_and_changes_no_other_group),
        case("stays", |c| c.switches.reprovision_changes_hub = false, group::reports_member_that_stays),
        case("signal", |c| c.dps[0].assigning_ms = 1_000, group::signal_leaves_no_group),
        case("killed", |c| c.dps[0].assigning_ms = 1_000, group::clean_removes_group_without_the_flag),
        case("rights", |_| (), group::missing_right_is_named),
    ]);
}

#[test]
fn drill_reports_each_broken_assumption() {
    site::run_all(&BREAKS.map(|(configure, broken)| Case {
        name: broken[0],
        configure: Box::new(configure),
        test: Box::new(move |site| reports_difference(site, broken)),
    }));
}

/// Returns the JSON report's assumptions that have this status.
fn with_status(output: &CommandOutput, status: &str) -> Vec<Value> {
    let report: Value = serde_json::from_str(&output.out).unwrap();
    assert_eq!(report["ok"], output.code == 0);
    report["assumptions"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|line| line["status"] == status)
        .cloned()
        .collect()
}

fn names(lines: &[Value]) -> BTreeSet<&str> {
    lines.iter().map(|line| line["name"].as_str().unwrap()).collect()
}

fn drill_name(output: &CommandOutput) -> &str {
    output.err.split_once("--clean ").unwrap().1.split_once('`').unwrap().0
}

fn confirms_assumptions_and_names_no_other_device(site: &Site) {
    let hub = &site.hubs[0];
    site.control(json!({ "command": "seed", "dps": site.dps, "hub": hub, "prefix": "fleet-", "count": 3 }));
    for no in 0..3 {
        site.berth(&format!("device assign fleet-00000{no} --hub {hub} --scope {}", site.scope));
    }
    let output = site.drill("--yes");
    output.assert_exit(0, &[&site.dps, &site.hubs[1], "Step 6 of 6"]);
    assert_eq!(site.counts(), [3, 3, 3, 0, 3]);
    let requests = site.requests();
    assert!(requests.contains(drill_name(&output)) && requests.contains("primaryKey"));
    assert!(!requests.contains("fleet-"), "{requests}");

    // The manual's table has the same lines as the report.
    let page =
        std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/azure.md")).unwrap();
    let rows =
        page.split_once("## Unverified assumptions").unwrap().1.lines().filter(|row| row.starts_with("| `"));
    let mut lines = output.out.lines();
    for row in rows {
        let [_, name, text, checked, _] = row.split('|').map(str::trim).collect::<Vec<_>>()[..] else {
            panic!("{row}")
        };
        let name = name.trim_matches('`');
        let expected = match checked.strip_prefix("No: ") {
            Some(reason) => format!("NOT CHECKED  {name:19}  {text} Reason: {reason}."),
            None if checked == "With `--group`" => {
                format!("NOT CHECKED  {name:19}  {text} Reason: the drill ran without --group.")
            }
            None => format!("CONFIRMED    {name:19}  {text}"),
        };
        assert_eq!(lines.next(), Some(expected.as_str()));
    }
    let savings = Vec::from_iter(lines.by_ref().take(2).map(|line| line[..26].trim_end()));
    assert_eq!(savings, ["YES          embedded-etag", "NO           keyless-bulk"]);
    assert_eq!(lines.collect::<Vec<_>>(), [format!("Nothing named {} remains.", drill_name(&output))]);
}

fn reports_opposite_savings(site: &Site) {
    let output = site.drill("--yes --json");
    output.assert_exit(0, &[]);
    let report: Value = serde_json::from_str(&output.out).unwrap();
    assert_eq!([&report["savings"][0]["answer"], &report["savings"][1]["answer"]], [false, true]);
}

fn works_with_tokens_and_device_host_names(site: &Site) {
    let output = site.drill(&format!("--yes --json --dps-credential {0} --hub-credential {0}", site.token()));
    output.assert_exit(0, &[]);
    let breakable: BTreeSet<_> =
        BREAKS.iter().flat_map(|(_, broken)| *broken).copied().chain(QUERIES).collect();
    assert_eq!(names(&with_status(&output, "CONFIRMED")), breakable);
    assert_eq!(site.counts(), NOTHING);
}

fn reports_difference(site: &Site, broken: &[&str]) {
    let output = site.drill("--yes --json --azure-lag 1s");
    output.assert_exit(1, &[]);
    let lines = with_status(&output, "DIFFERS");
    assert_eq!(names(&lines), broken.iter().copied().collect(), "{}", output.out);
    assert!(lines.iter().all(|line| line["detail"].is_string() && line["consequence"].is_string()));
    assert_eq!(site.counts(), NOTHING);
}

fn reports_refused_queries(site: &Site) {
    site.control(
        json!({ "command": "fail_next", "fault": { "operation": "hub.query", "status": 400, "count": 99 } }),
    );
    reports_difference(site, &QUERIES);
}

fn continues_after_refused_move(site: &Site) {
    // The query's latency holds the drill just before it registers the disabled device.
    site.control(json!({ "command": "latency", "operation": "hub.query", "ms": 2_000 }));
    let drill = site.spawn("--yes --json").until("Step 3 ");
    site.control(
        json!({ "command": "fail_next", "fault": { "operation": "device.register", "status": 400 } }),
    );
    let output = drill.finish();
    output.assert_exit(1, &["Step 5 "]);
    assert_eq!(names(&with_status(&output, "DIFFERS")), ["disabled-move"].into(), "{}", output.out);
    assert_eq!(site.counts(), NOTHING);
}

fn skips_twins_in_a_basic_tier(site: &Site) {
    let fault =
        json!({ "operation": "hub.twin", "host": site.hubs[1], "status": 403, "code": 403_010, "count": 99 });
    site.control(json!({ "command": "fail_next", "fault": fault }));
    let output = site.drill("--yes --json");
    output.assert_exit(0, &[]);
    let mut skipped = with_status(&output, "NOT_CHECKED");
    skipped.retain(|line| line["detail"] == "a hub's tier has no twins");
    assert_eq!(
        names(&skipped),
        [
            "twin",
            "initial-twin",
            "old-twin",
            "twin-status",
            "id-query",
            "queue-query",
            "marker-query",
            "move-onto-copy",
            "existing-twin"
        ]
        .into()
    );
}

fn refusals_name_the_cause(site: &Site) {
    let [from, to] = &site.hubs;
    for (flags, code, cause) in [
        (String::new(), 2, "add --yes"),
        ("--clean fleet-000001".to_owned(), 2, "not the name of a drill"),
        ("--clean berth-drill-pump".to_owned(), 2, "not the name of a drill"),
        (format!("--yes --to {from}"), 2, "specify two hubs"),
        (format!("--yes --dps-credential {KEY}"), 2, "invalid credential reference"),
        (format!("--yes --hub-credential {}", site.credential(from, "all")), 2, to),
        (format!("--yes --to other.azure-devices.net --hub-credential {}", site.token()), 1, "is not linked"),
        (
            format!(
                "--clean berth-drill-0123456789abcdef --to two.example --hub-credential {}",
                site.token()
            ),
            2,
            "a token is sent only to",
        ),
    ] {
        site.drill(&flags).assert_exit(code, &[cause]);
    }
    assert_eq!(site.requests(), "");
    site.drill("--yes").assert_exit(1, &[&format!("that DPS links {to}")]);
    assert_eq!(site.counts(), NOTHING);
}

fn missing_rights_are_named(site: &Site) {
    let dps =
        DPS_RIGHTS.map(|right| (right, format!("--dps-credential {}", site.credential(&site.dps, right))));
    let hub = HUB_RIGHTS.map(|right| {
        (
            right,
            format!(
                "--hub-credential {}",
                site.hubs.each_ref().map(|hub| site.credential(hub, right)).join(",")
            ),
        )
    });
    for (right, flag) in dps.into_iter().chain(hub) {
        site.drill(&format!("--yes {flag}")).assert_exit(1, &[&format!("needs the right {right}")]);
        assert_eq!(site.counts(), NOTHING, "{right}");
    }
}

fn blocked_migration_is_named(site: &Site) {
    let credential = site.credential(&site.dps, "EnrollmentWrite");
    site.berth(&format!("scope update {} --credential-ref {credential}", site.scope));
    site.drill("--yes").assert_exit(1, &["did not update the enrollment", "DPS refuses the credential"]);
    assert_eq!(site.counts(), NOTHING);
}

fn signal_at_each_step_leaves_nothing(site: &Site) {
    let drills: Vec<_> = (1..=6).map(|step| (step, site.spawn("--yes"))).collect();
    std::thread::scope(|threads| {
        for (step, drill) in drills {
            threads.spawn(move || {
                let (signal, name) =
                    if step % 2 == 0 { (Signal::TERM, "SIGTERM") } else { (Signal::INT, "SIGINT") };
                let output = drill.until(&format!("Step {step} ")).signal(signal).finish();
                assert!(output.out.contains("Nothing named"), "{}{}", output.out, output.err);
                // Only the clean-up follows step 5, so a signal from then on leaves the report complete.
                match step {
                    ..5 => output.assert_exit(1, &[&format!("interrupted by {name}")]),
                    _ => output.assert_exit(0, &[]),
                }
            });
        }
    });
    assert_eq!(site.counts(), NOTHING);
}

fn remains_are_listed_and_cleaned(site: &Site) {
    let stopped = site
        .spawn("--yes")
        .until("Step 1 ")
        .signal(Signal::INT)
        .until("Stopping")
        .signal(Signal::INT)
        .finish();
    stopped.assert_exit(1, &["the clean-up is incomplete"]);
    site.drill(&format!("--clean {}", drill_name(&stopped))).assert_exit(0, &[]);
    assert_eq!(site.counts(), NOTHING);

    let killed = site.spawn("--yes").until("Step 3 ").signal(Signal::KILL).finish();
    assert_matches!(site.counts(), [1, 1, _, _, 1]);
    let clean = format!("--clean {}", drill_name(&killed));
    let fault = json!({ "operation": "hub.identity.delete", "status": 400, "count": 2 });
    site.control(json!({ "command": "fail_next", "fault": fault }));
    let partial = site.drill(&clean);
    partial.assert_exit(1, &[&clean]);
    for hub in &site.hubs {
        assert!(partial.out.contains(&format!("MAY REMAIN   the identity in {hub}")), "{}", partial.out);
    }
    assert_matches!(site.counts(), [0, 0, 0, 1, 0] | [0, 0, 1, 0, 0]);
    site.drill(&clean).assert_exit(0, &[]);
    assert_eq!(site.counts(), NOTHING);
}
