//! `berth migrate` and `berth evacuate` against a real node: the whole way of a population, and every way to be refused.

use std::time::Instant;

use berth_client::{Client, Options, v1};
use serde_json::{Value, json};

use super::{PATIENCE, Ran, Stage};

const CUT_OVER: [&str; 4] = ["migrate", "create", "--cut-over", "--to-hub"];

/// A topology of three hubs, with a route, and devices `d0` to `dN` on the first hub.
pub(super) fn stage_with(devices: usize) -> Stage {
    let stage = Stage::new();
    let file = stage.file(
        "topology.toml",
        "[[stamps]]\nname = \"test-1\"\n[[stamps]]\nname = \"prod-1\"\n[[hubs]]\nname = \"h1.example\"\n\
         stamp = \"test-1\"\n[[hubs]]\nname = \"h2.example\"\nstamp = \"prod-1\"\n[[hubs]]\nname = \"h3.example\"\n\
         stamp = \"prod-1\"\n[[routes]]\nkey = \"app.example\"\nstamp = \"test-1\"\n",
    );
    assert_eq!(stage.berth(&["apply", "-f", &file]).code, 0);
    let rows: String = (0..devices).map(|no| format!("d{no},h1.example,assigned\n")).collect();
    let file = stage.file("devices.csv", &format!("device_id,hub,status\n{rows}"));
    assert_eq!(stage.json(&["import", &file])["created"], devices);
    stage
}

fn create<'a>(rest: &[&'a str]) -> Vec<&'a str> {
    [CUT_OVER.as_slice(), rest].concat()
}

fn status(stage: &Stage, number: &str) -> Value {
    stage.json(&["migrate", "status", number])
}

/// Waits until a migration is so.
fn until(stage: &Stage, number: &str, holds: impl Fn(&Value) -> bool) -> Value {
    let began = Instant::now();
    loop {
        let told = status(stage, number);
        if holds(&told) {
            return told;
        }
        assert!(began.elapsed() < PATIENCE, "still {told}");
        std::thread::yield_now();
    }
}

fn until_phase(stage: &Stage, number: &str, phase: &str) -> Value {
    until(stage, number, |told| told["phase"] == phase)
}

fn hubs(stage: &Stage, ids: &[&str]) -> Vec<String> {
    let words = [["lookup"].as_slice(), ids, &["--output", "jsonl"]].concat();
    let ran = stage.berth(&words);
    assert_eq!(ran.code, 0, "{}", ran.err);
    let hub = |line: &str| serde_json::from_str::<Value>(line).unwrap()["hub"].as_str().unwrap().to_owned();
    ran.out.lines().map(hub).collect()
}

fn read(ran: &Ran) -> Value {
    serde_json::from_str(&ran.out).unwrap_or_else(|e| panic!("no JSON ({e}): {}{}", ran.out, ran.err))
}

/// Writes a migration down whose devices are yet to be named, as a staging that broke off leaves it; its number.
fn planned(stage: &Stage) -> String {
    let target = v1::migration_place::Place::Hub("h2.example".to_owned());
    let spec = v1::MigrationSpec {
        mode: v1::MigrationMode::CutOver.into(),
        population: Some(v1::migration_spec::Population::Listed(v1::ListedPopulation {})),
        target: Some(v1::MigrationPlace { place: Some(target) }),
        ..Default::default()
    };
    let request = v1::CreateMigrationRequest { spec: Some(spec), ..Default::default() };
    let made = stage.runtime.block_on(async {
        let client = Client::connect(&[&stage.endpoint], Options::default()).unwrap();
        client.create_migration(request).await.unwrap().migration.unwrap()
    });
    made.name.trim_start_matches("migrations/").to_owned()
}

#[test]
fn status_explains_why_members_wait() {
    let stage = stage_with(3);
    stage.json(&["migrate", "create", "d0", "d1", "--to-hub", "h2.example"]);
    assert_eq!(status(&stage, "1")["waiting"], json!([]));
    stage.json(&["migrate", "start", "1", "--accept-no-lever"]);
    let waiting = &status(&stage, "1")["waiting"][0];
    assert_eq!(waiting["members"], 2);
    assert!(waiting["reason"].as_str().unwrap().contains("scope"), "{waiting}");
    assert!(stage.berth(&["migrate", "status", "1"]).out.contains("WAITING BECAUSE"));
}

#[test]
fn a_population_is_cut_over_wave_by_wave() {
    let stage = stage_with(300);
    let words = create(&[
        "h2.example",
        "--hub",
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
    let tried = stage.json(&[words.as_slice(), &["--dry-run"]].concat());
    assert_eq!((&tried["dry_run"], &tried["phase"]), (&json!(true), &Value::Null));
    assert_eq!(stage.json(&["migrate", "list"]), json!([]), "a dry run writes nothing");
    let made = stage.json(&words);
    assert_eq!((&made["name"], &made["phase"]), (&json!("migrations/1"), &json!("PLANNED")));
    assert_eq!(made["spec"]["waves"], json!(["50", "10%", "rest"]));
    assert_eq!(made["next_steps"], json!(["berth migrate stage 1", "berth migrate cancel 1"]));
    assert_eq!(stage.json(&["hub", "get", "h1.example"])["state"], "CORDONED");

    // What may come next is said as a command line that works.
    let next = made["next_steps"][0].as_str().unwrap().split(' ').skip(1).collect::<Vec<_>>();
    let staging = stage.berth(&next);
    assert_eq!(staging.code, 0, "{}", staging.err);
    assert!(staging.out.starts_with("migrations/1: staged"), "{}", staging.out);
    let staged = until_phase(&stage, "1", "STAGED");
    assert_eq!((&staged["population"], &staged["members"]["staged"]), (&json!(300), &json!(300)));
    assert_eq!(staged["history"][0]["reason"], "it was tested");

    // Lookups tell of the move before it happens.
    let found = stage.json(&["lookup", "d7"]);
    assert_eq!(found["hub"], "h1.example");
    assert_eq!(
        found["move"],
        json!({"migration": "migrations/1", "from": "h1.example", "to": "h2.example", "phase": "STAGED",
               "retry_after_ms": null, "returning": false})
    );
    assert_eq!(stage.json(&["device", "get", "d7"])["move"], found["move"]);
    let table = stage.berth(&["lookup", "d7", "d8"]).out;
    assert!(table.contains("MOVES TO") && table.contains("h2.example"), "{table}");
    let batch = stage.json(&["lookup", "d7", "d8"]);
    assert_eq!(batch[1]["move"], found["move"]);
    let listed = stage.berth(&["device", "list", "--limit", "2"]).out;
    assert!(listed.contains("migrations/1") && listed.contains("STAGED"), "{listed}");

    // A stale revision moves nothing.
    stage.refused(1, &["migrate", "start", "1", "--if-revision", "1"], &["migration `1`", "not 1"]);
    let revision = staged["revision"].to_string();
    let started = stage.json(&["migrate", "start", "migrations/1", "--if-revision", &revision]);
    assert_eq!((&started["phase"], &started["done"]), (&json!("MOVING"), &json!("started")));
    assert_eq!(hubs(&stage, &["d0", "d1"]).len(), 2);
    let moved =
        |stage: &Stage| stage.json(&["device", "list", "--hub", "h2.example"]).as_array().unwrap().len();
    assert_eq!(moved(&stage), 50, "the canary goes first");
    let next = "`berth migrate release 1` begins with the next wave";
    stage.refused(1, &["migrate", "start", "1"], &["is MOVING", "cannot be started", next]);
    stage.refused(1, &["migrate", "release", "1", "--wave", "2"], &["wave 2", "the next one is 1"]);
    assert_eq!(stage.json(&["migrate", "pause", "1"])["phase"], "PAUSED");
    let watched = stage.berth(&["migrate", "watch", "1"]);
    assert_eq!(watched.code, 1, "a pause ends it: {}", watched.err);
    assert!(watched.out.contains("PAUSED") && watched.out.contains("50 of 50"), "{}", watched.out);
    stage.refused(1, &["migrate", "release", "1", "--wave", "1"], &["is PAUSED"]);
    assert_eq!(stage.json(&["migrate", "resume", "1"])["phase"], "MOVING");
    assert_eq!(stage.json(&["migrate", "release", "1"])["done"], "wave 1 released");
    let second = moved(&stage);
    assert!((51..300).contains(&second), "about a tenth more: {second}");
    assert_eq!(stage.json(&["route", "lookup", "app.example"])["stamp"], "test-1");
    stage.json(&["migrate", "release", "1", "--wave", "2"]);
    assert_eq!(
        (moved(&stage), &stage.json(&["route", "lookup", "app.example"])["stamp"]),
        (300, &json!("prod-1"))
    );
    stage.refused(1, &["migrate", "release", "1"], &["all its 3 waves are released"]);

    let settled = until(&stage, "1", |told| told["phase"] == "SETTLING" && told["members"]["settled"] == 300);
    assert_eq!(settled["next_steps"], json!(["berth migrate complete 1", "berth migrate rollback 1"]));
    let would = stage.berth(&["migrate", "complete", "1", "--dry-run"]);
    assert_eq!((would.code, would.out.as_str()), (0, "migrations/1: would be completed\n"));
    stage.json(&["migrate", "complete", "1", "--reason", "all is well"]);
    let watched = stage.berth(&["migrate", "watch", "1", "--output", "json"]);
    assert_eq!(watched.code, 0, "{}", watched.err);
    let done = read(&watched);
    assert_eq!((&done["phase"], &done["outcomes"]["settled"]), (&json!("COMPLETED"), &json!(300)));
    let reasons: Vec<_> =
        done["history"].as_array().unwrap().iter().map(|change| &change["reason"]).collect();
    assert!(reasons.contains(&&json!("all is well")), "{reasons:?}");
    let drawn = stage.berth(&["migrate", "status", "1"]).out;
    for fact in [
        "to production",
        "hub=h1.example",
        "10%",
        "#################### 50 of 50",
        "settled=300",
        "all is well",
    ] {
        assert!(drawn.contains(fact), "no `{fact}` in: {drawn}");
    }
    stage.refused(
        1,
        &["migrate", "rollback", "1"],
        &["is COMPLETED", "has ended", "`berth migrate members 1`"],
    );

    assert_eq!(
        stage.json(&["migrate", "members", "1", "--outcome", "settled"]).as_array().unwrap().len(),
        300
    );
    let some = stage.json(&["migrate", "members", "1", "--limit", "7"]);
    assert_eq!(some.as_array().unwrap().len(), 7);
    assert_eq!((&some[0]["from"], &some[0]["hub"]), (&json!("h1.example"), &json!("h2.example")));
    assert_eq!(stage.json(&["migrate", "members", "1", "--outcome", "removed"]), json!([]));
    assert_eq!(stage.json(&["migrate", "list", "--open"]), json!([]));
    assert_eq!(stage.json(&["migrate", "list", "--phase", "completed"]).as_array().unwrap().len(), 1);
    assert_eq!(stage.berth(&["migrate", "forget", "1"]).code, 0);
    stage.refused(3, &["migrate", "status", "1"], &["migration `1`"]);
    stage.refused(3, &["migrate", "watch", "1"], &["migration `1`"]);
}

#[test]
fn a_rollback_brings_back_whom_nobody_changed() {
    let stage = stage_with(40);
    stage.json(&create(&["h2.example", "--hub", "h1.example"]));
    stage.json(&["migrate", "stage", "1"]);
    until_phase(&stage, "1", "STAGED");
    stage.refused(1, &["migrate", "rollback", "1"], &["is STAGED", "cancel it instead"]);
    stage.json(&["migrate", "start", "1"]);
    assert_eq!(hubs(&stage, &["d0", "d39"]), ["h2.example", "h2.example"]);
    until_phase(&stage, "1", "SETTLING");
    stage.refused(1, &["migrate", "cancel", "1"], &["is SETTLING", "roll it back instead"]);
    stage.json(&["device", "assign", "d3", "--hub", "h3.example"]);
    stage.json(&["device", "remove", "d4"]);
    let back = stage.berth(&["migrate", "rollback", "1", "--reason", "it was a mistake"]);
    assert!(back.out.starts_with("migrations/1: on its way back; it is "), "{}{}", back.out, back.err);
    let watched = stage.berth(&["migrate", "watch", "1", "--output", "json"]);
    assert_eq!(watched.code, 1, "it did not complete");
    let outcomes = &read(&watched)["outcomes"];
    assert_eq!(
        (&outcomes["rolled_back"], &outcomes["changed_elsewhere"], &outcomes["removed"]),
        (&json!(38), &json!(1), &json!(1))
    );
    assert_eq!(hubs(&stage, &["d0", "d39", "d3"]), ["h1.example", "h1.example", "h3.example"]);
    let words = [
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
    let mut exceptions: Vec<String> = stage
        .berth(&words)
        .out
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap()["device_id"].as_str().unwrap().to_owned())
        .collect();
    exceptions.sort();
    assert_eq!(exceptions, ["d3", "d4"]);
    assert_eq!(stage.json(&["lookup", "d0"])["move"], Value::Null);
    let plain = stage.berth(&["lookup", "d0"]).out;
    assert!(!plain.contains("MOVE"), "no columns of moves where there is none: {plain}");
}

#[test]
fn a_file_with_a_bad_line_is_staged_as_a_whole_or_not_at_all() {
    let stage = stage_with(5_000);
    stage.json(&["device", "assign", "there", "--hub", "h2.example"]);
    let good: String = (0..4_990).map(|no| format!("d{no}\n")).collect();
    let text = format!("\n{good}nobody\r\n\nd4990\nthere\nd17\n");
    let file = stage.file("ids.txt", &text);
    let named = create(&["h2.example", "--ids-file", &file]);

    // A malformed line is known before anything is written down.
    let malformed = stage.file("malformed.txt", "d1\nd 2\n");
    let ran = stage.berth(&create(&["h2.example", "--ids-file", &malformed]));
    assert_eq!(ran.code, 1);
    assert!(
        ran.err.contains("malformed.txt line 2: ") && ran.err.contains("nothing is written"),
        "{}",
        ran.err
    );
    assert_eq!(stage.json(&["migrate", "list"]), json!([]));

    let ran = stage.berth(&[named.as_slice(), &["--output", "json"]].concat());
    assert_eq!(ran.code, 1, "{}", ran.err);
    for fact in [
        "ids.txt line 4992: ",
        "`nobody`",
        "ids.txt line 4995: ",
        "2 of 4994 devices",
        "nothing is written",
        "--on-error continue",
    ] {
        assert!(ran.err.contains(fact), "no `{fact}` in: {}", ran.err);
    }
    let told = read(&ran);
    assert_eq!((&told["staging"]["refused"], &told["dry_run"]), (&json!(2), &json!(true)), "{told}");
    let mut lines: Vec<_> = told["staging"]["refused_lines"]
        .as_array()
        .unwrap()
        .iter()
        .map(|line| line["line"].as_u64())
        .collect();
    lines.sort();
    assert_eq!(lines, [Some(4_992), Some(4_995)]);
    assert_eq!(stage.json(&["migrate", "list"]), json!([]), "what is refused leaves nothing behind");

    // One that is written down already stays so.
    let no = planned(&stage);
    let again = format!("berth migrate stage {no} --seal --ids-file ");
    stage.berth(&["migrate", "stage", &no, "--ids-file", &file]).tells(1, &["none is staged", &again]);
    let planned = status(&stage, &no);
    assert_eq!((&planned["phase"], &planned["population"]), (&json!("PLANNED"), &json!(0)));
    assert_eq!(planned["next_steps"][0], format!("berth migrate stage {no} --ids-file FILE"));
    stage.refused(2, &["migrate", "stage", &no], &[&format!("migration {no}"), "--ids-file"]);

    // Passed over, the refused ones do not keep the others; a device that is named twice is one member.
    let words = ["migrate", "stage", &no, "--ids-file", &file, "--on-error", "continue", "--output", "json"];
    let ran = stage.berth(&words);
    assert_eq!(ran.code, 1, "a refused line is told by the exit code: {}", ran.err);
    let told = read(&ran);
    let counts = &told["staging"];
    assert_eq!(
        (&counts["taken"], &counts["members_before"], &counts["refused"]),
        (&json!(4_991), &json!(1), &json!(2)),
        "{told}"
    );
    assert_eq!((&told["phase"], &told["population"]), (&json!("STAGING"), &json!(4_991)));

    // Staged again as a whole they are members already.
    let rest = stage.file("rest.txt", "d0\nd4995\n");
    let again = stage.json(&["migrate", "stage", &no, "--ids-file", &rest, "--seal"]);
    assert_eq!((&again["staging"]["taken"], &again["staging"]["members_before"]), (&json!(1), &json!(1)));
    assert_eq!((&again["phase"], &again["population"]), (&json!("STAGED"), &json!(4_992)));
    stage.refused(1, &["migrate", "stage", &no, "--ids-file", &rest], &["is STAGED", "PLANNED or STAGING"]);
    stage.refused(1, &["migrate", "seal", &no], &["is STAGED", "cannot be sealed"]);

    // A device is in one open migration at most.
    let ran = stage.berth(&create(&["h3.example", "d0", "d4999"]));
    assert_eq!(ran.code, 1);
    ran.tells(1, &["ID 1: ", &format!("in migration {no} already")]);

    let cancelled = stage.berth(&["migrate", "cancel", &no]);
    assert!(
        cancelled.out.starts_with(&format!("migrations/{no}: cancelled; it is CANCEL")),
        "{}",
        cancelled.out
    );
    assert_eq!(until_phase(&stage, &no, "CANCELLED")["outcomes"]["cancelled"], 4_992);
    assert_eq!(stage.json(&["lookup", "d0"])["move"], Value::Null);
    stage.refused(1, &["migrate", "start", &no], &["is CANCELLED"]);
}

#[test]
fn named_devices_are_staged_and_sealed_at_once() {
    let stage = stage_with(10);
    let ran = stage.berth(&create(&["h3.example", "d1", "d2", "d1", "--automatic"]));
    assert_eq!(ran.code, 0, "{}", ran.err);
    assert!(
        ran.out.contains("2 devices of the IDs named became members, 1 were members or named before"),
        "{}",
        ran.out
    );
    assert!(!ran.out.contains("berth migrate start"), "whoever leads does that: {}", ran.out);
    let done = until(&stage, "1", |told| told["phase"] == "SETTLING");
    assert_eq!(done["population"], 2, "whoever leads went on by itself");
    assert_eq!(hubs(&stage, &["d1", "d2", "d3"]), ["h3.example", "h3.example", "h1.example"]);

    let tried = stage.berth(&create(&["h3.example", "d3", "nobody", "--dry-run"]));
    assert_eq!(tried.code, 0, "{}", tried.err);
    assert!(
        tried.err.contains("2 device IDs") && tried.out.contains("would be written down"),
        "{}",
        tried.err
    );
    assert_eq!(stage.json(&["migrate", "list"]).as_array().unwrap().len(), 1);
    let empty = stage.file("empty.txt", "\n\n");
    stage.refused(1, &create(&["h3.example", "--ids-file", &empty]), &["empty.txt names no device"]);
    stage.refused(
        1,
        &create(&["h3.example", "--ids-file", "/nonexistent/ids.txt"]),
        &["/nonexistent/ids.txt"],
    );

    // What staging would do is checked without doing it.
    let no = planned(&stage);
    let tried = stage.json(&["migrate", "stage", &no, "d3", "d4", "--dry-run"]);
    assert_eq!((&tried["staging"]["taken"], &tried["dry_run"]), (&json!(2), &json!(true)));
    assert_eq!(status(&stage, &no)["population"], 0);

    // The plan's next step names them once more.
    let plan = stage.json(&["migrate", "plan", "--cut-over", "--to-hub", "h3.example", "d5", "d6"]);
    let next = plan["next_steps"][0].as_str().unwrap();
    assert!(next.ends_with(" d5 d6"), "{next}");
    stage.berth(&next.split(' ').skip(1).collect::<Vec<_>>()).tells(0, &[]);
}

#[test]
fn a_creation_that_is_repeated_under_its_request_id_leaves_what_it_has_made() {
    let stage = stage_with(10);
    let client = stage.runtime.block_on(async { Client::connect(&[&stage.endpoint], Options::default()) });
    let (staged, refused) = {
        let client = client.unwrap();
        (client.new_request_id(), client.new_request_id())
    };
    let twice = create(&["h3.example", "d1", "d2", "--request-id", &staged]);
    for _ in 0..2 {
        let told = stage.berth(&twice);
        told.tells(0, &[]);
        assert!(told.out.contains("migrations/1: ") && told.out.contains("it is STAGED"), "{}", told.out);
    }
    assert_eq!(status(&stage, "1")["phase"], "STAGED");

    let with = |device| create(&["h3.example", device, "--request-id", &refused]);
    stage.berth(&with("nobody")).tells(1, &["nothing is written"]);
    stage.berth(&with("d3")).tells(1, &["gone again", "--request-id"]);
    assert_eq!(stage.json(&["migrate", "list"]).as_array().unwrap().len(), 1);
}

#[test]
fn who_has_no_room_is_told_before_anything_is_written() {
    let stage = stage_with(10);
    stage.json(&["hub", "update", "h3.example", "--hard", "1"]);
    stage.berth(&create(&["h3.example", "d1", "d2"])).tells(1, &["h3.example", "full"]);
    assert_eq!(stage.json(&["migrate", "list"]), json!([]));
    let no = planned(&stage);
    stage.json(&["hub", "update", "h2.example", "--hard", "1"]);
    stage.berth(&["migrate", "stage", &no, "d1", "d2", "--dry-run"]).tells(1, &["h2.example", "full"]);
    assert_eq!(status(&stage, &no)["population"], 0);

    // From one hub of a stamp to the others, of which none is open.
    stage.json(&["device", "assign", "alone", "--hub", "h2.example"]);
    stage.json(&["hub", "cordon", "h3.example"]);
    let evacuate = ["evacuate", "h2.example", "--to", "prod-1", "--reason", "its region is down"];
    stage.berth(&evacuate).tells(1, &["no other hub"]);
    assert_eq!(stage.json(&["migrate", "list"]).as_array().unwrap().len(), 1);
}

#[test]
fn an_evacuation_goes_by_itself_and_is_refused_with_figures() {
    let stage = stage_with(120);
    let full = ["hub", "update", "h2.example", "--hard", "100"];
    stage.json(&full);
    let words = ["evacuate", "h1.example", "--to", "h2.example", "--reason", "its region is down"];
    stage.refused(1, &words, &["h2.example", "120", "100"]);
    assert_eq!(
        stage.json(&["hub", "get", "h1.example"])["state"],
        "ACTIVE",
        "what is refused changes nothing"
    );
    assert_eq!(stage.berth(&words[..4]).code, 2, "a reason is needed");
    stage.refused(
        3,
        &["evacuate", "h9.example", "--to", "prod-1", "--reason", "x"],
        &["h9.example", "hub list"],
    );
    stage.refused(
        1,
        &["evacuate", "h1.example", "--to", "h1.example", "--reason", "x"],
        &["both source and target"],
    );

    let tried = stage.berth(&[
        "evacuate",
        "h1.example",
        "--to",
        "prod-1",
        "--reason",
        "its region is down",
        "--dry-run",
    ]);
    assert_eq!(tried.code, 0, "{}", tried.err);
    for fact in ["h1.example would be closed", "members     120", "SEATS AT", "h3.example"] {
        assert!(tried.out.contains(fact), "no `{fact}` in: {}", tried.out);
    }
    let words = ["evacuate", "h1.example", "--to", "prod-1", "--reason", "its region is down", "--watch"];
    let ran = stage.berth(&words);
    assert_eq!(ran.code, 0, "{}", ran.err);
    assert!(ran.out.contains("SETTLING") && ran.out.contains("settled=120"), "{}", ran.out);
    assert!(ran.out.contains("berth migrate rollback 1"), "it can be thought better of: {}", ran.out);
    stage.json(&["migrate", "complete", "1"]);
    until_phase(&stage, "1", "COMPLETED");
    assert_eq!(stage.json(&["hub", "get", "h1.example"])["state"], "CORDONED");
    assert_eq!(stage.json(&["device", "list", "--hub", "h1.example"]), json!([]));

    // Past its capacity only where that is asked for, and then on record.
    stage.json(&["hub", "update", "h1.example", "--hard", "5"]);
    stage.json(&["hub", "uncordon", "h1.example"]);
    let words = ["evacuate", "stamp:prod-1", "--to", "hub:h1.example", "--reason", "back", "--overcommit"];
    let begun = stage.json(&words);
    assert_eq!((&begun["name"], &begun["spec"]["overcommit"]), (&json!("migrations/2"), &json!(true)));
    until_phase(&stage, "2", "SETTLING");
    assert_eq!(stage.json(&["device", "list", "--hub", "h1.example"]).as_array().unwrap().len(), 120);
    assert_eq!(stage.json(&["stamp", "get", "prod-1"])["state"], "CORDONED");
}

#[test]
fn what_makes_no_sense_is_refused_in_one_sentence() {
    let stage = stage_with(3);
    let from_h1 = ["--hub", "h1.example"];
    let with = |words: &[&'static str]| create(&[words, from_h1.as_slice()].concat());
    let handover = |words: &[&'static str]| {
        [&["migrate", "create", "--to-hub", "h2.example", "--hub", "h1.example"], words].concat()
    };
    stage.refused(1, &with(&["h1.example"]), &["`h1.example` is both source and target"]);
    stage.refused(3, &with(&["h9.example"]), &["h9.example"]);
    stage.refused(3, &with(&["h2.example", "--scope", "0ne9"]), &["0ne9"]);
    stage.refused(3, &with(&["h2.example", "--route", "no.route"]), &["no.route"]);
    stage.refused(1, &with(&["h2.example", "--wave", "60%", "--wave", "50%"]), &["at most 100 %"]);
    stage.refused(2, &with(&["h2.example", "--wave", "rest", "--wave", "5%"]), &["--wave rest", "last"]);
    stage.refused(
        1,
        &create(&["h2.example", "--label", "ring=1", "--cordon-source"]),
        &["neither a hub nor a stamp"],
    );
    stage.refused(1, &with(&["h2.example", "--rate", "100"]), &["a cut-over, which has no rate"]);
    stage.refused(2, &handover(&["--abort-rolls-back"]), &["--abort-failed or --abort-late"]);
    stage.refused(1, &handover(&["--nudge", "two words"]), &["1 to 64 plain characters"]);
    stage.refused(1, &handover(&["--abort-late", "5%", "--late-after", "999h"]), &["1 to 2592000 s"]);
    stage.refused(2, &create(&["h2.example", "--percent", "5"]), &["--all"]);
    stage.refused(2, &with(&["h2.example", "--all"]), &["leave one of the two out"]);
    stage.json(&["hub", "cordon", "h2.example"]);
    stage.refused(1, &with(&["h2.example"]), &["`h2.example`", "CORDONED"]);
    for wrong in [
        create(&["h2.example"]),
        create(&["h2.example", "d1", "--hub", "h1.example"]),
        create(&["h2.example", "--hub", "h1.example", "--handover"]),
        create(&["h2.example", "--hub", "h1.example", "--wave", "0"]),
        create(&["h2.example", "--hub", "h1.example", "--to-stamp", "prod-1"]),
        vec!["migrate", "create", "--cut-over", "--hub", "h1.example"],
        handover(&["--abort-late", "5%"]),
        vec!["migrate", "status", "seventeen"],
        vec!["migrate", "members", "1", "--phase", "moved"],
        vec!["evacuate", "h1.example", "--to", "h2.example"],
    ] {
        let ran = stage.berth(&wrong);
        assert_eq!(ran.code, 2, "{wrong:?}: {}{}", ran.out, ran.err);
    }
    assert_eq!(stage.json(&["migrate", "list"]), json!([]), "nothing was written");
    for verb in [
        "stage", "seal", "start", "release", "pause", "resume", "cancel", "rollback", "complete", "forget",
        "status", "members", "watch",
    ] {
        stage.refused(3, &["migrate", verb, "7"], &["migration `7`"]);
    }

    stage.json(&["hub", "uncordon", "h2.example"]);
    stage.json(&with(&["h2.example"]));
    stage.refused(1, &["migrate", "start", "1"], &["migration 1 is PLANNED", "stage it first"]);
    stage.refused(2, &["migrate", "seal", "1"], &["berth: it has a selected population"]);
    stage.refused(1, &["migrate", "pause", "1"], &["is PLANNED", "cannot be paused"]);
    stage.refused(1, &["migrate", "resume", "1"], &["is PLANNED", "cannot be resumed"]);
    stage.refused(1, &["migrate", "complete", "1"], &["is PLANNED", "cannot be completed"]);
    stage.refused(1, &["migrate", "forget", "1"], &["is PLANNED"]);
    stage.refused(2, &["migrate", "stage", "1", "d1"], &["migration 1 selects its devices"]);
    assert_eq!(
        stage.json(&["migrate", "cancel", "1"])["phase"],
        "CANCELLED",
        "there are no members to let go"
    );
}
