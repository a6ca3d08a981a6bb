//! Tests `berth migrate` and `berth evacuate`: complete life cycles and rejections.

mod plans;
pub mod warnings;

use std::time::Instant;

use berth_client::{Client, Options, v1};
use serde_json::{Value, json};

use super::{CommandBed, CommandOutput, TIMEOUT};

const CUT_OVER: [&str; 4] = ["migrate", "create", "--cut-over", "--to"];

/// A topology of three hubs, with a route, and devices `d0` to `dN` on the first hub.
pub(super) fn bed_with_devices(devices: usize) -> CommandBed {
    let bed = CommandBed::new();
    let file = bed.file(
        "topology.toml",
        "[[stamps]]\nname = \"test-1\"\n[[stamps]]\nname = \"prod-1\"\n[[hubs]]\nname = \"h1.example\"\n\
         stamp = \"test-1\"\n[[hubs]]\nname = \"h2.example\"\nstamp = \"prod-1\"\n[[hubs]]\nname = \"h3.example\"\n\
         stamp = \"prod-1\"\n[[routes]]\nkey = \"app.example\"\nstamp = \"test-1\"\n",
    );
    assert_eq!(bed.berth(&["apply", "-f", &file]).code, 0);
    let rows: String = (0..devices).map(|no| format!("d{no},h1.example,assigned\n")).collect();
    let file = bed.file("devices.csv", &format!("device_id,hub,status\n{rows}"));
    assert_eq!(bed.json(&["import", &file])["created"], devices);
    bed
}

fn create_args<'a>(rest: &[&'a str]) -> Vec<&'a str> {
    [CUT_OVER.as_slice(), rest].concat()
}

fn status(bed: &CommandBed, number: &str) -> Value {
    bed.json(&["migrate", "status", number])
}

/// Polls the status until `condition` holds.
fn until(bed: &CommandBed, number: &str, condition: impl Fn(&Value) -> bool) -> Value {
    let started = Instant::now();
    loop {
        let status_json = status(bed, number);
        if condition(&status_json) {
            return status_json;
        }
        assert!(started.elapsed() < TIMEOUT, "still {status_json}");
        std::thread::yield_now();
    }
}

pub(super) fn until_phase(bed: &CommandBed, number: &str, phase: &str) -> Value {
    until(bed, number, |status_json| status_json["phase"] == phase)
}

fn hubs(bed: &CommandBed, ids: &[&str]) -> Vec<String> {
    let args = [["lookup"].as_slice(), ids, &["--output", "jsonl"]].concat();
    let output = bed.berth(&args);
    assert_eq!(output.code, 0, "{}", output.err);
    let hub = |line: &str| serde_json::from_str::<Value>(line).unwrap()["hub"].as_str().unwrap().to_owned();
    output.out.lines().map(hub).collect()
}

fn parse_json(output: &CommandOutput) -> Value {
    serde_json::from_str(&output.out)
        .unwrap_or_else(|e| panic!("no JSON ({e}): {}{}", output.out, output.err))
}

/// Creates a migration with an empty device list, as an interrupted staging leaves it. Returns its number.
fn create_empty(bed: &CommandBed) -> String {
    let target = v1::migration_place::Place::Hub("h2.example".to_owned());
    let spec = v1::MigrationSpec {
        mode: v1::MigrationMode::CutOver.into(),
        population: Some(v1::migration_spec::Population::Listed(v1::ListedPopulation {})),
        target: Some(v1::MigrationPlace { place: Some(target) }),
        ..Default::default()
    };
    let request = v1::CreateMigrationRequest { spec: Some(spec), ..Default::default() };
    let created = bed.node.runtime.block_on(async {
        let client = Client::connect(&[&bed.endpoint], Options::default()).unwrap();
        client.create_migration(request).await.unwrap().migration.unwrap()
    });
    created.name.trim_start_matches("migrations/").to_owned()
}

#[test]
fn status_explains_why_members_wait() {
    let bed = bed_with_devices(3);
    bed.json(&["migrate", "create", "d0", "d1", "--to", "h2.example"]);
    assert_eq!(status(&bed, "1")["waiting"], json!([]));
    bed.json(&["migrate", "start", "1", "--accept-no-lever"]);
    let waiting = &status(&bed, "1")["waiting"][0];
    assert_eq!(waiting["members"], 2);
    assert!(waiting["reason"].as_str().unwrap().contains("scope"), "{waiting}");
    assert!(bed.berth(&["migrate", "status", "1", "-v"]).out.contains("WAITING BECAUSE"));
}

#[test]
fn cut_over_moves_devices_wave_by_wave() {
    let bed = bed_with_devices(300);
    let args = create_args(&[
        "h2.example",
        "--from",
        "h1.example",
        "--wave",
        "50",
        "--wave",
        "10%",
        "--name",
        "to production",
        "--route",
        "app.example",
        "--cordon-source",
        "--reason",
        "it was tested",
    ]);
    let dry_run = bed.json(&[args.as_slice(), &["--dry-run"]].concat());
    assert_eq!((&dry_run["dry_run"], &dry_run["phase"]), (&json!(true), &Value::Null));
    assert_eq!(bed.json(&["migrate", "list"]), json!([]), "a dry run writes nothing");
    let created = bed.json(&args);
    assert_eq!((&created["name"], &created["phase"]), (&json!("migrations/1"), &json!("PLANNED")));
    assert_eq!(created["spec"]["waves"], json!(["50", "10%", "rest"]));
    assert_eq!(created["next_steps"], json!(["berth migrate stage 1", "berth migrate cancel 1"]));
    assert_eq!(bed.json(&["hub", "get", "h1.example"])["state"], "CORDONED");

    // The suggested command must work as printed.
    let next = created["next_steps"][0].as_str().unwrap().split(' ').skip(1).collect::<Vec<_>>();
    let staging = bed.berth(&next);
    assert_eq!(staging.code, 0, "{}", staging.err);
    assert!(staging.out.starts_with("migrations/1: staged"), "{}", staging.out);
    let staged = until_phase(&bed, "1", "STAGED");
    assert_eq!((&staged["population"], &staged["members"]["staged"]), (&json!(300), &json!(300)));
    assert_eq!(staged["history"][0]["reason"], "it was tested");

    // Lookups show the pending move.
    let found = bed.json(&["lookup", "d7"]);
    assert_eq!(found["hub"], "h1.example");
    assert_eq!(
        found["move"],
        json!({"migration": "migrations/1", "from": "h1.example", "to": "h2.example", "phase": "STAGED",
               "retry_after_ms": null, "returning": false})
    );
    assert_eq!(bed.json(&["device", "get", "d7"])["move"], found["move"]);
    let table = bed.berth(&["lookup", "d7", "d8"]).out;
    assert!(table.contains("TARGET") && table.contains("h2.example"), "{table}");
    let batch = bed.json(&["lookup", "d7", "d8"]);
    assert_eq!(batch[1]["move"], found["move"]);
    let listed = bed.berth(&["device", "list", "--limit", "2"]).out;
    assert!(listed.contains("migrations/1") && listed.contains("STAGED"), "{listed}");

    // A stale revision moves nothing.
    bed.assert_fails(1, &["migrate", "start", "1", "--if-revision", "1"], &["migration `1`", "not 1"]);
    let revision = staged["revision"].to_string();
    let started = bed.json(&["migrate", "start", "migrations/1", "--if-revision", &revision]);
    assert_eq!((&started["phase"], &started["done"]), (&json!("MOVING"), &json!("started")));
    assert_eq!(hubs(&bed, &["d0", "d1"]).len(), 2);
    let moved =
        |bed: &CommandBed| bed.json(&["device", "list", "--hub", "h2.example"]).as_array().unwrap().len();
    assert_eq!(moved(&bed), 50, "the canary goes first");
    let next = "`berth migrate release 1` starts the next wave";
    bed.assert_fails(1, &["migrate", "start", "1"], &["is MOVING", "cannot be started", next]);
    bed.assert_fails(1, &["migrate", "release", "1", "--wave", "2"], &["wave 2", "the next one is 1"]);
    assert_eq!(bed.json(&["migrate", "pause", "1"])["phase"], "PAUSED");
    let watched = bed.berth(&["migrate", "watch", "1", "--verbose"]);
    assert_eq!(watched.code, 1, "a pause ends it: {}", watched.err);
    assert!(watched.out.contains("PAUSED") && watched.out.contains("50 of 300 switched"), "{}", watched.out);
    bed.assert_fails(1, &["migrate", "release", "1", "--wave", "1"], &["is PAUSED"]);
    assert_eq!(bed.json(&["migrate", "resume", "1"])["phase"], "MOVING");
    assert_eq!(bed.json(&["migrate", "release", "1"])["done"], "wave 1 released");
    let second = moved(&bed);
    assert!((51..300).contains(&second), "about a tenth more: {second}");
    assert_eq!(bed.json(&["route", "lookup", "app.example"])["stamp"], "test-1");
    bed.json(&["migrate", "release", "1", "--wave", "2"]);
    assert_eq!(
        (moved(&bed), &bed.json(&["route", "lookup", "app.example"])["stamp"]),
        (300, &json!("prod-1"))
    );
    bed.assert_fails(1, &["migrate", "release", "1"], &["all waves are already released"]);

    let settled = until(&bed, "1", |migration| {
        migration["phase"] == "SETTLING" && migration["members"]["settled"] == 300
    });
    assert_eq!(settled["next_steps"], json!(["berth migrate complete 1", "berth migrate rollback 1"]));
    let preview = bed.berth(&["migrate", "complete", "1", "--dry-run"]);
    assert_eq!((preview.code, preview.out.as_str()), (0, "migrations/1: would be completed\n"));
    bed.json(&["migrate", "complete", "1", "--reason", "all is well"]);
    let watched = bed.berth(&["migrate", "watch", "1", "--output", "json"]);
    assert_eq!(watched.code, 0, "{}", watched.err);
    let done = parse_json(&watched);
    assert_eq!((&done["phase"], &done["outcomes"]["settled"]), (&json!("COMPLETED"), &json!(300)));
    // These devices have no DPS, so Azure has confirmed nothing.
    assert_eq!(
        done["progress"],
        json!({ "members": 300, "switched": 300, "confirmed": 0, "without_dps": 300 })
    );
    bed.berth(&["migrate", "watch", "1", "--require-confirmed"]).assert_exit(1, &["confirmed only 0 of 300"]);
    let reasons: Vec<_> =
        done["history"].as_array().unwrap().iter().map(|change| &change["reason"]).collect();
    assert!(reasons.contains(&&json!("all is well")), "{reasons:?}");
    let status_text = bed.berth(&["migrate", "status", "1", "--verbose"]).out;
    for fragment in [
        "to production",
        "hub=h1.example",
        "10%",
        "300 of 300 switched to the target",
        "0 of 300 confirmed by Azure",
        "settled=300",
        "all is well",
    ] {
        assert!(status_text.contains(fragment), "no `{fragment}` in: {status_text}");
    }
    bed.assert_fails(
        1,
        &["migrate", "rollback", "1"],
        &["is COMPLETED", "has ended", "`berth migrate members 1`"],
    );

    assert_eq!(bed.json(&["migrate", "members", "1", "--outcome", "settled"]).as_array().unwrap().len(), 300);
    let limited = bed.json(&["migrate", "members", "1", "--limit", "7"]);
    assert_eq!(limited.as_array().unwrap().len(), 7);
    assert_eq!((&limited[0]["from"], &limited[0]["hub"]), (&json!("h1.example"), &json!("h2.example")));
    assert_eq!(bed.json(&["migrate", "members", "1", "--outcome", "removed"]), json!([]));
    assert_eq!(bed.json(&["migrate", "list", "--open"]), json!([]));
    assert_eq!(bed.json(&["migrate", "list", "--phase", "completed"]).as_array().unwrap().len(), 1);
    assert_eq!(bed.berth(&["migrate", "forget", "1"]).code, 0);
    bed.assert_fails(3, &["migrate", "status", "1"], &["migration `1`"]);
    bed.assert_fails(3, &["migrate", "watch", "1"], &["migration `1`"]);
}

#[test]
fn rollback_skips_members_changed_elsewhere() {
    let bed = bed_with_devices(40);
    bed.json(&create_args(&["h2.example", "--from", "h1.example"]));
    bed.json(&["migrate", "stage", "1"]);
    until_phase(&bed, "1", "STAGED");
    bed.assert_fails(1, &["migrate", "rollback", "1"], &["is STAGED", "cancel it instead"]);
    bed.json(&["migrate", "start", "1"]);
    assert_eq!(hubs(&bed, &["d0", "d39"]), ["h2.example", "h2.example"]);
    until_phase(&bed, "1", "SETTLING");
    bed.assert_fails(1, &["migrate", "cancel", "1"], &["is SETTLING", "roll it back instead"]);
    let rows =
        bed.file("rows.csv", "device_id,hub\nd1,h1.example\nd2,h3.example\nd5,h2.example\nnew,h1.example\n");
    assert_eq!(
        bed.json(&["import", &rows, "--dry-run", "--accept=HUB_REPLACED"])["left_migrations"],
        json!({ "migrations/1": 2 })
    );
    let preview = bed.berth(&["device", "remove", "d1", "d2", "--dry-run"]).out;
    assert!(preview.contains("2 devices would leave migrations/1"), "{preview}");
    assert_eq!(bed.json(&["device", "assign", "d3", "--hub", "h2.example"])["left_migration"], Value::Null);
    assert_eq!(
        bed.json(&["device", "assign", "d3", "--hub", "h3.example"])["left_migration"],
        "migrations/1"
    );
    bed.berth(&["device", "remove", "d4"]).assert_exit(0, &["`d4` left migrations/1"]);
    let rollback = bed.berth(&["migrate", "rollback", "1", "--reason", "it was a mistake"]);
    assert!(
        rollback.out.starts_with("migrations/1: rolling back; phase "),
        "{}{}",
        rollback.out,
        rollback.err
    );
    let watched = bed.berth(&["migrate", "watch", "1", "--output", "json"]);
    assert_eq!(watched.code, 1, "it did not complete");
    assert!(
        parse_json(&watched)["caveats"].to_string().contains("`berth reconcile sweep`"),
        "{}",
        watched.out
    );
    let outcomes = &parse_json(&watched)["outcomes"];
    assert_eq!(
        (&outcomes["rolled_back"], &outcomes["changed_elsewhere"], &outcomes["removed"]),
        (&json!(38), &json!(1), &json!(1))
    );
    assert_eq!(hubs(&bed, &["d0", "d39", "d3"]), ["h1.example", "h1.example", "h3.example"]);
    let args = [
        "migrate",
        "members",
        "1",
        "--outcome",
        "removed",
        "--outcome",
        "changed-elsewhere",
        "--output",
        "jsonl",
    ];
    let mut exceptions: Vec<String> = bed
        .berth(&args)
        .out
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap()["device_id"].as_str().unwrap().to_owned())
        .collect();
    exceptions.sort();
    assert_eq!(exceptions, ["d3", "d4"]);
    assert_eq!(bed.json(&["lookup", "d0"])["move"], Value::Null);
    let plain = bed.berth(&["lookup", "d0"]).out;
    assert!(!plain.contains("MOVE"), "migration columns must be hidden: {plain}");
}

#[test]
fn staging_is_all_or_nothing_unless_errors_are_skipped() {
    let bed = bed_with_devices(5_000);
    bed.json(&["device", "assign", "there", "--hub", "h2.example"]);
    let good: String = (0..4_990).map(|no| format!("d{no}\n")).collect();
    let text = format!("\n{good}nobody\r\n\nd4990\nthere\nd17\n");
    let file = bed.file("ids.txt", &text);
    let listed = create_args(&["h2.example", "--ids-file", &file]);

    // A malformed line is detected before the migration is created.
    let malformed = bed.file("malformed.txt", "d1\nd 2\n");
    let output = bed.berth(&create_args(&["h2.example", "--ids-file", &malformed]));
    assert_eq!(output.code, 1);
    assert!(
        output.err.contains("malformed.txt line 2: ") && output.err.contains("nothing was written"),
        "{}",
        output.err
    );
    assert_eq!(bed.json(&["migrate", "list"]), json!([]));

    let output = bed.berth(&[listed.as_slice(), &["--output", "json"]].concat());
    assert_eq!(output.code, 1, "{}", output.err);
    for fragment in [
        "ids.txt line 4992: ",
        "`nobody`",
        "ids.txt line 4995: ",
        "2 of 4,994 devices",
        "nothing was written",
        "--on-error continue",
    ] {
        assert!(output.err.contains(fragment), "no `{fragment}` in: {}", output.err);
    }
    let result = parse_json(&output);
    assert_eq!(result.get("name"), Some(&Value::Null), "no migration was created");
    assert_eq!((&result["staging"]["refused"], &result["dry_run"]), (&json!(2), &json!(true)), "{result}");
    let mut lines: Vec<_> = result["staging"]["refused_lines"]
        .as_array()
        .unwrap()
        .iter()
        .map(|line| line["line"].as_u64())
        .collect();
    lines.sort();
    assert_eq!(lines, [Some(4_992), Some(4_995)]);
    assert_eq!(bed.json(&["migrate", "list"]), json!([]), "a rejected list leaves no migration");

    // An existing migration survives a rejected list.
    let number = create_empty(&bed);
    let again = format!("berth migrate stage {number} --seal --ids-file ");
    bed.berth(&["migrate", "stage", &number, "--ids-file", &file])
        .assert_exit(1, &["none was staged", &again]);
    let planned = status(&bed, &number);
    assert_eq!((&planned["phase"], &planned["population"]), (&json!("PLANNED"), &json!(0)));
    assert_eq!(planned["next_steps"][0], format!("berth migrate stage {number} --ids-file FILE"));
    bed.assert_fails(2, &["migrate", "stage", &number], &[&format!("migration {number}"), "--ids-file"]);

    // With `--on-error continue`, the valid devices are staged. A duplicate counts once.
    let args =
        ["migrate", "stage", &number, "--ids-file", &file, "--on-error", "continue", "--output", "json"];
    let output = bed.berth(&args);
    assert_eq!(output.code, 1, "a rejected line sets the exit code: {}", output.err);
    let result = parse_json(&output);
    let counts = &result["staging"];
    assert_eq!(
        (&counts["taken"], &counts["members_before"], &counts["refused"]),
        (&json!(4_991), &json!(1), &json!(2)),
        "{result}"
    );
    assert_eq!((&result["phase"], &result["population"]), (&json!("STAGING"), &json!(4_991)));

    // Staging an existing member again is not an error.
    let rest = bed.file("rest.txt", "d0\nd4995\n");
    let again = bed.json(&["migrate", "stage", &number, "--ids-file", &rest, "--seal"]);
    assert_eq!((&again["staging"]["taken"], &again["staging"]["members_before"]), (&json!(1), &json!(1)));
    assert_eq!((&again["phase"], &again["population"]), (&json!("STAGED"), &json!(4_992)));
    bed.assert_fails(
        1,
        &["migrate", "stage", &number, "--ids-file", &rest],
        &["is STAGED", "PLANNED or STAGING"],
    );
    bed.assert_fails(1, &["migrate", "seal", &number], &["is STAGED", "cannot be sealed"]);

    // A device is in one open migration at most.
    let output = bed.berth(&create_args(&["h3.example", "d0", "d4999"]));
    assert_eq!(output.code, 1);
    output.assert_exit(1, &["ID 1: ", &format!("in migration {number} already")]);

    let cancelled = bed.berth(&["migrate", "cancel", &number]);
    assert!(
        cancelled.out.starts_with(&format!("migrations/{number}: cancelled; phase CANCEL")),
        "{}",
        cancelled.out
    );
    assert_eq!(until_phase(&bed, &number, "CANCELLED")["outcomes"]["cancelled"], 4_992);
    assert_eq!(bed.json(&["lookup", "d0"])["move"], Value::Null);
    bed.assert_fails(1, &["migrate", "start", &number], &["is CANCELLED"]);
}

#[test]
fn create_stages_and_seals_listed_devices() {
    let bed = bed_with_devices(10);
    let output = bed.berth(&create_args(&["h3.example", "d1", "d2", "d1", "--automatic"]));
    assert_eq!(output.code, 0, "{}", output.err);
    assert!(
        output.out.contains("staged 2 devices from the arguments; 1 duplicate or already staged"),
        "{}",
        output.out
    );
    assert!(!output.out.contains("berth migrate start"), "the leader starts it: {}", output.out);
    let done = until(&bed, "1", |migration| migration["phase"] == "SETTLING");
    assert_eq!(done["population"], 2, "the leader advanced the migration");
    assert_eq!(hubs(&bed, &["d1", "d2", "d3"]), ["h3.example", "h3.example", "h1.example"]);

    let dry_run = bed.berth(&create_args(&["h3.example", "d3", "nobody", "--dry-run"]));
    assert_eq!(dry_run.code, 0, "{}", dry_run.err);
    assert!(
        dry_run.err.contains("2 device IDs") && dry_run.out.contains("would be created"),
        "{}",
        dry_run.err
    );
    assert_eq!(bed.json(&["migrate", "list"]).as_array().unwrap().len(), 1);
    let empty = bed.file("empty.txt", "\n\n");
    bed.assert_fails(1, &create_args(&["h3.example", "--ids-file", &empty]), &["empty.txt lists no devices"]);
    bed.assert_fails(
        1,
        &create_args(&["h3.example", "--ids-file", "/nonexistent/ids.txt"]),
        &["/nonexistent/ids.txt"],
    );

    // A dry run stages nothing.
    let number = create_empty(&bed);
    let dry_run = bed.json(&["migrate", "stage", &number, "d3", "d4", "--dry-run"]);
    assert_eq!((&dry_run["staging"]["taken"], &dry_run["dry_run"]), (&json!(2), &json!(true)));
    assert_eq!(status(&bed, &number)["population"], 0);

    // The command that the plan suggests repeats the IDs.
    let plan = bed.json(&["migrate", "plan", "--cut-over", "--to", "h3.example", "d5", "d6"]);
    let next = plan["next_steps"][0].as_str().unwrap();
    assert!(next.ends_with(" d5 d6"), "{next}");
    bed.berth(&next.split(' ').skip(1).collect::<Vec<_>>()).assert_exit(0, &[]);
}

#[test]
fn create_retry_with_request_id_is_idempotent() {
    let bed = bed_with_devices(10);
    let client = bed.node.runtime.block_on(async { Client::connect(&[&bed.endpoint], Options::default()) });
    let (staged, refused) = {
        let client = client.unwrap();
        (client.new_request_id(), client.new_request_id())
    };
    let twice = create_args(&["h3.example", "d1", "d2", "--request-id", &staged]);
    for _ in 0..2 {
        let output = bed.berth(&twice);
        output.assert_exit(0, &[]);
        assert!(
            output.out.contains("migrations/1: ") && output.out.contains("phase STAGED"),
            "{}",
            output.out
        );
    }
    assert_eq!(status(&bed, "1")["phase"], "STAGED");

    let with = |device| create_args(&["h3.example", device, "--request-id", &refused]);
    bed.berth(&with("nobody")).assert_exit(1, &["nothing was written"]);
    bed.berth(&with("d3")).assert_exit(1, &["no longer exists", "--request-id"]);
    assert_eq!(bed.json(&["migrate", "list"]).as_array().unwrap().len(), 1);
}

#[test]
fn full_target_is_rejected_before_any_write() {
    let bed = bed_with_devices(10);
    bed.json(&["hub", "update", "h3.example", "--hard", "1"]);
    bed.berth(&create_args(&["h3.example", "d1", "d2"])).assert_exit(1, &["h3.example", "full"]);
    assert_eq!(bed.json(&["migrate", "list"]), json!([]));
    let number = create_empty(&bed);
    bed.json(&["hub", "update", "h2.example", "--hard", "1"]);
    bed.berth(&["migrate", "stage", &number, "d1", "d2", "--dry-run"])
        .assert_exit(1, &["h2.example", "full"]);
    assert_eq!(status(&bed, &number)["population"], 0);

    // Evacuate a hub into its own stamp, whose other hub is cordoned.
    bed.json(&["device", "assign", "alone", "--hub", "h2.example"]);
    bed.json(&["hub", "cordon", "h3.example"]);
    let evacuate = ["evacuate", "h2.example", "--to", "prod-1", "--reason", "its region is down", "--yes"];
    bed.berth(&evacuate).assert_exit(1, &["no other hub"]);
    assert_eq!(bed.json(&["migrate", "list"]).as_array().unwrap().len(), 1);
}

#[test]
fn invalid_migration_requests_are_rejected() {
    let bed = bed_with_devices(3);
    let from_h1 = ["--from", "h1.example"];
    let with = |args: &[&'static str]| create_args(&[args, from_h1.as_slice()].concat());
    let handover = |args: &[&'static str]| {
        [&["migrate", "create", "--to", "h2.example", "--from", "h1.example"], args].concat()
    };
    bed.assert_fails(1, &with(&["h1.example"]), &["`h1.example` is both source and target"]);
    bed.assert_fails(3, &with(&["h9.example"]), &["h9.example"]);
    bed.assert_fails(3, &with(&["h2.example", "--scope", "0ne9"]), &["0ne9"]);
    bed.assert_fails(3, &with(&["h2.example", "--route", "no.route"]), &["no.route"]);
    bed.assert_fails(1, &with(&["h2.example", "--wave", "60%", "--wave", "50%"]), &["at most 100 %"]);
    bed.assert_fails(2, &with(&["h2.example", "--wave", "rest", "--wave", "5%"]), &["--wave rest", "last"]);
    bed.assert_fails(
        1,
        &create_args(&["h2.example", "--label", "ring=1", "--cordon-source"]),
        &["neither a hub nor a stamp"],
    );
    bed.assert_fails(1, &with(&["h2.example", "--rate", "100"]), &["a cut-over has no rate"]);
    bed.assert_fails(2, &handover(&["--abort-rolls-back"]), &["--abort-failed or --abort-late"]);
    bed.assert_fails(1, &handover(&["--nudge", "two words"]), &["1 to 64 printable ASCII characters"]);
    bed.assert_fails(1, &handover(&["--abort-late", "5%", "--late-after", "999h"]), &["1 to 2592000 s"]);
    bed.assert_fails(2, &create_args(&["h2.example", "--percent", "5"]), &["--all"]);
    bed.assert_fails(2, &with(&["h2.example", "--all"]), &["remove one of them"]);
    bed.json(&["hub", "cordon", "h2.example"]);
    bed.assert_fails(1, &with(&["h2.example"]), &["`h2.example`", "CORDONED"]);
    for invalid in [
        create_args(&["h2.example"]),
        create_args(&["h2.example", "d1", "--from", "h1.example"]),
        create_args(&["h2.example", "--from", "h1.example", "--wave", "0"]),
        create_args(&["h2.example", "--from", "h1.example", "--to", "prod-1"]),
        vec!["migrate", "create", "--cut-over", "--from", "h1.example"],
        handover(&["--abort-late", "5%"]),
        vec!["migrate", "status", "seventeen"],
        vec!["migrate", "members", "1", "--phase", "moved"],
        vec!["evacuate", "h1.example", "--to", "h2.example"],
    ] {
        let output = bed.berth(&invalid);
        assert_eq!(output.code, 2, "{invalid:?}: {}{}", output.out, output.err);
    }
    assert_eq!(bed.json(&["migrate", "list"]), json!([]), "nothing was written");
    for verb in [
        "stage", "seal", "start", "release", "pause", "resume", "cancel", "rollback", "complete", "forget",
        "status", "members", "watch",
    ] {
        bed.assert_fails(3, &["migrate", verb, "7"], &["migration `7`"]);
    }

    bed.json(&["hub", "uncordon", "h2.example"]);
    bed.json(&with(&["h2.example"]));
    bed.assert_fails(1, &["migrate", "start", "1"], &["migration 1 is PLANNED", "stage it first"]);
    bed.assert_fails(2, &["migrate", "seal", "1"], &["berth: it has a selected population"]);
    bed.assert_fails(1, &["migrate", "pause", "1"], &["is PLANNED", "cannot be paused"]);
    bed.assert_fails(1, &["migrate", "resume", "1"], &["is PLANNED", "cannot be resumed"]);
    bed.assert_fails(1, &["migrate", "complete", "1"], &["is PLANNED", "cannot be completed"]);
    bed.assert_fails(1, &["migrate", "forget", "1"], &["is PLANNED"]);
    bed.assert_fails(2, &["migrate", "stage", "1", "d1"], &["migration 1 selects its devices"]);
    assert_eq!(
        bed.json(&["migrate", "cancel", "1"])["phase"],
        "CANCELLED",
        "a migration without members ends immediately"
    );
}
