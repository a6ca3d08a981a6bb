//! The HTTP/JSON API: its responses equal the command line's, and bad input changes nothing.

use std::io::{Read, Write};
use std::net::TcpStream;

use serde_json::{Value, json};

use super::CommandBed;

const TOPOLOGY: &str = r#"
stamps = [{ name = "a", cost = { currency = "EUR", fixed_per_month = 10, per_device_month = 0 } }, { name = "b" }]
hubs = [
    { name = "a.example", stamp = "a", routing = { telemetry = "sb://ns.servicebus.windows.net/t" } },
    { name = "b.example", stamp = "b", capacity = { hard = 3 } },
]
scopes = [{ name = "0ne1", linked_hubs = ["a.example"] }]
routes = [{ key = "app.example", stamp = "a" }]
"#;
const ODD_ID: &str = "a:b%c#1";
const ODD_PATH: &str = "a%3Ab%25c%231";

struct Response {
    status: u16,
    head: String,
    body: Value,
}

impl Response {
    fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }

    #[track_caller]
    fn ok(self) -> Value {
        assert_eq!(self.status, 200, "{}", self.body);
        self.body
    }

    #[track_caller]
    fn assert_problem(&self, status: u16, reason: &str) {
        assert_eq!((self.status, self.body["reason"].as_str()), (status, Some(reason)), "{}", self.body);
        assert_eq!(self.header("content-type"), Some("application/problem+json"));
        assert_eq!(self.body["status"], status);
    }
}

fn start() -> CommandBed {
    let bed = CommandBed::new();
    bed.json(&["apply", "-f", &bed.file("topology.toml", TOPOLOGY)]);
    for id in ["d1", "d2", "d3", ODD_ID] {
        send(
            &bed,
            &format!("PUT /v1/devices/{}", id.replace(ODD_ID, ODD_PATH)),
            &[],
            r#"{"hub": "a.example", "labels": {"ring": "1"}}"#,
        )
        .ok();
    }
    bed
}

/// Sends a request with `Content-Type: application/json`, unless `headers` starts with another type.
fn send(bed: &CommandBed, line: &str, headers: &[&str], body: &str) -> Response {
    let mut stream = TcpStream::connect(&bed.endpoint).unwrap();
    let extra: String = headers.iter().flat_map(|header| [header, "\r\n"]).collect();
    let fixed = "host: localhost\r\nconnection: close\r\ncontent-type: application/json";
    write!(stream, "{line} HTTP/1.1\r\n{extra}{fixed}\r\ncontent-length: {}\r\n\r\n{body}", body.len())
        .unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    Response {
        status: head[9..12].parse().unwrap(),
        head: head.to_owned(),
        body: serde_json::from_str(body).unwrap(),
    }
}

fn get(bed: &CommandBed, path: &str) -> Response {
    send(bed, &format!("GET {path}"), &[], "")
}

/// Compares a response with a command's JSON output, except for values that change with time.
#[track_caller]
fn assert_same(bed: &CommandBed, response: Response, command: &str) {
    let stable = |mut document: Value| {
        if let Some(header) = document.get_mut("header") {
            header["age_bound_ms"].take();
        }
        for row in document.as_array_mut().into_iter().flatten().filter(|row| row.get("left").is_some()) {
            row["left"].take();
        }
        document
    };
    let printed = bed.json(&command.split(' ').collect::<Vec<_>>());
    assert_eq!(stable(response.ok()), stable(printed), "{command}");
}

#[test]
fn responses_equal_the_command_line() {
    let bed = start();
    let spec =
        json!({ "spec": { "selector": { "hub": "a.example" }, "target": { "stamp": "b" }, "waves": ["1"] } });
    let planned = send(&bed, "POST /v1/migrations/plan", &[], &spec.to_string());
    let output = bed.berth(&["migrate", "plan", "--from", "a.example", "--to", "b", "--wave", "1", "--json"]);
    let printed: Value = serde_json::from_str(&output.out).unwrap();
    for field in ["members", "conflicts", "seats", "waves", "obstacles", "plan_token"] {
        assert_eq!(planned.body[field], printed[field], "{field}");
    }
    bed.json(&["migrate", "create", "d1", "d2", "--to", "b", "--cut-over", "--name", "first"]);
    for (path, command) in [
        ("/v1/lookup/d1", "lookup d1"),
        ("/v1/lookup/d3?routing=true&consistency=local", "lookup d3 --routing --consistency local"),
        (&format!("/v1/devices/{ODD_PATH}"), &format!("device get {ODD_ID}")),
        ("/v1/devices?hub=a.example&label=ring:1&status=assigned", "device list --hub a.example"),
        (&format!("/v1/devices/{ODD_PATH}/history"), &format!("history {ODD_ID}")),
        ("/v1/stamps", "stamp list"),
        ("/v1/hubs", "hub list"),
        ("/v1/scopes", "scope list"),
        ("/v1/routes", "route list"),
        ("/v1/routes/app.example", "route lookup app.example"),
        ("/v1/capacity", "capacity"),
        ("/v1/devices?label=ring:a%3Db", "device list --label ring=a=b"),
        ("/v1/cost?by=label:ring", "cost --by label:ring"),
        ("/v1/migrations", "migrate list"),
        ("/v1/migrations/1", "migrate status 1"),
        ("/v1/migrations/1/members?phase=staged", "migrate members 1"),
        ("/v1/drift", "reconcile drift"),
        ("/v1/budget", "reconcile budget"),
        ("/v1/whoami", "whoami"),
    ] {
        assert_same(&bed, get(&bed, path), command);
    }
    for (line, body, command) in [
        ("POST /v1/lookup", r#"{"device_ids": ["d1", "d3"]}"#, "lookup d1 d3"),
        (
            "PUT /v1/devices/d3?dry_run=true",
            r#"{"hub": "b.example"}"#,
            "device assign d3 --hub b.example --dry-run",
        ),
        ("DELETE /v1/devices/d3?dry_run=true", "", "device remove d3 --dry-run"),
        (
            "PUT /v1/hubs/b.example/state?dry_run=true",
            r#"{"state": "CORDONED"}"#,
            "hub cordon b.example --dry-run",
        ),
        ("POST /v1/migrations/1/cancel?dry_run=true", "", "migrate cancel 1 --dry-run"),
    ] {
        assert_same(&bed, send(&bed, line, &[], body), command);
    }
    let keys = |document: Value| Vec::from_iter(document.as_object().unwrap().keys().cloned());
    assert_eq!(keys(get(&bed, "/v1/cluster").ok()), keys(bed.json(&["cluster", "status"])));
}

#[test]
fn routes_take_the_name_of_a_hub_in_azure() {
    let bed = start();
    assert_same(&bed, get(&bed, "/v1/devices?hub=A"), "device list --hub a.example");
    assert_same(&bed, get(&bed, "/v1/budget?hub=a"), "reconcile budget --hub a.example");
    let spec = json!({ "spec": { "selector": { "hub": "a", "percent": "1%" }, "target": { "hub": "b" } } });
    let evacuation = json!({ "source": { "hub": "b" }, "target": { "hub": "a" } });
    send(&bed, "PUT /v1/devices/d1", &[], r#"{"hub": "b"}"#).ok();
    let found = get(&bed, "/v1/lookup/d1").ok();
    assert_eq!(found["hub"], "b.example");
    for (line, body) in [
        ("POST /v1/migrations/plan", spec.clone()),
        ("POST /v1/migrations?dry_run=true", spec),
        ("POST /v1/migrations/evacuate?dry_run=true&reason=test", evacuation),
        ("POST /v1/devices/d1/report", json!({ "hub": "b", "epoch": found["epoch"], "observed": "OK" })),
        ("PUT /v1/hubs/b/state", json!({ "state": "CORDONED" })),
    ] {
        let response = send(&bed, line, &[], &body.to_string());
        assert_eq!(response.status, 200, "{line}: {}", response.body);
    }
    assert_eq!(
        watch(&bed, "hub=b&initial=true", "").len(),
        watch(&bed, "hub=b.example&initial=true", "").len()
    );
}

#[test]
fn follow_names_the_new_hub_and_then_stops() {
    let bed = start();
    let follow = |body: Value| send(&bed, "POST /v1/devices/d1/follow", &[], &body.to_string());
    let first = follow(json!({})).ok();
    assert_eq!(first["call"]["hub"], "a.example");
    send(&bed, "PUT /v1/devices/d1", &[], r#"{"hub": "b"}"#).ok();
    let second = follow(json!({ "token": first["token"], "observed": "NOT_FOUND" })).ok();
    assert_eq!(second["call"]["hub"], "b.example");
    let last = follow(json!({ "token": second["token"], "observed": "NOT_FOUND" })).ok();
    assert_eq!(last["stop"]["temporary"], false, "{last}");
    assert_eq!(follow(json!({ "token": "not hex" })).status, 400);
}

#[test]
fn console_takes_the_name_of_a_hub_in_azure() {
    let bed = start();
    for (page, text) in [
        ("hub?id=a", "Hub in stamp"),
        ("devices?hub=a", ">d1<"),
        ("action?do=cordon&id=hub:a", "Cordon a.example"),
        ("new-migration?from=hub:a", r#"value="hub:a.example" selected"#),
    ] {
        let mut stream = TcpStream::connect(&bed.endpoint).unwrap();
        write!(stream, "GET /console/{page} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n")
            .unwrap();
        let response = std::io::read_to_string(stream).unwrap();
        assert!(response.starts_with("HTTP/1.1 200") && response.contains(text), "{page}: {response}");
    }
}

#[test]
fn conditions_and_request_ids_protect_writes() {
    let bed = start();
    let (put, body) = ("PUT /v1/devices/d1", r#"{"hub": "b.example"}"#);
    let device = get(&bed, "/v1/devices/d1");
    let (if_match, epoch) =
        (format!("if-match: {}", device.header("etag").unwrap()), device.body["epoch"].as_u64().unwrap());
    let key = format!("idempotency-key: {}", uuid::Uuid::now_v7());
    let first = send(&bed, put, &[&if_match, &key], body).ok();
    assert_eq!(first["epoch"], epoch + 1);
    assert_eq!(
        send(&bed, put, &[&if_match, &key], body).ok()["header"]["revision"],
        first["header"]["revision"]
    );
    let stale = send(&bed, put, &[&if_match], body);
    stale.assert_problem(412, "EPOCH_MISMATCH");
    assert!(
        stale.body["detail"].as_str().unwrap().contains(&format!("is at epoch {}, not {epoch}", epoch + 1))
    );
    send(&bed, put, &["if-none-match: *"], body).assert_problem(412, "DEVICE_EXISTS");
    get(&bed, "/v1/lookup/nope").assert_problem(404, "DEVICE_UNKNOWN");
    assert_eq!(get(&bed, &format!("/v1/lookup/{ODD_PATH}")).ok()["device_id"], ODD_ID);
    send(&bed, "PUT /v1/devices/d2", &[], body).ok();
    send(&bed, "PUT /v1/devices/d3", &[], body).ok();
    send(&bed, "PUT /v1/devices/d4", &[], body).assert_problem(409, "CAPACITY_EXHAUSTED");
}

#[test]
fn bad_input_names_its_field_and_changes_nothing() {
    let bed = start();
    send(&bed, "POST /v1/migrations", &[], r#"{"spec": {"listed": true, "target": {"stamp": "b"}}}"#).ok();
    let digest =
        || bed.json(&["cluster", "digest"]).to_string().split("\"digest\"").nth(1).unwrap()[..30].to_owned();
    let before = digest();
    let (put, valid) = ("PUT /v1/devices/d1", r#"{"hub": "b.example"}"#);
    let too_many = json!({ "device_ids": vec!["d"; 10_001] }).to_string();
    for (line, header, body, field) in [
        (put, "", "{\n\"hub\": ", "body"),
        (put, "", r#"["b.example"]"#, "body"),
        (put, "", r#"{"hub": "b.example"} {}"#, "body"),
        (put, "", r#"{"hbu": "b.example"}"#, "hbu"),
        (put, "", r#"{"hub": 7}"#, "hub"),
        (put, "", r#"{"hub": "not a host"}"#, "hub"),
        (put, "", r#"{"status": "GONE"}"#, "status"),
        (put, "", r#"{"hub": "a.example", "hub": "b.example"}"#, "hub"),
        (put, "if-match: \"0\"", valid, "If-Match"),
        (put, "idempotency-key: 7", valid, "Idempotency-Key"),
        (put, "berth-timeout-ms: soon", valid, "berth-timeout-ms"),
        ("PUT /v1/devices/d1?dryrun=true", "", valid, "dryrun"),
        ("PUT /v1/devices/d1?dry_run=yes", "", valid, "dry_run"),
        ("PUT /v1/devices/d1?dry_run", "", valid, "dry_run"),
        ("PUT /v1/devices/d1?dry_run=true&dry_run=false", "", valid, "dry_run"),
        ("PUT /v1/devices/a%20b", "", valid, "device_id"),
        ("PUT /v1/hubs/b.example/state", "if-match: \"1\"", r#"{"state": "OFFLINE"}"#, "if-match"),
        ("PUT /v1/hubs/b.example/state", "", "{}", "state"),
        ("GET /v1/lookup/d1?consistency=fresh", "", "", "consistency"),
        ("POST /v1/lookup", "", &too_many, "device_ids"),
        ("POST /v1/lookup", "", r#"{"device_ids": ["d1", ""]}"#, "device_ids[1]"),
        ("POST /v1/migrations", "", r#"{"spec": {"listed": true}}"#, "spec.target"),
        ("POST /v1/migrations/1/stage", "", r#"{"device_ids": ["d1", "nope"]}"#, "device_ids[1]"),
        ("POST /v1/migrations/1/stage", "", "", "device_ids"),
        ("POST /v1/migrations/x/start", "", "", "number"),
    ] {
        let response =
            send(&bed, line, Vec::from_iter(Some(header).filter(|h| !h.is_empty())).as_slice(), body);
        response.assert_problem(400, "INVALID_ARGUMENT");
        assert_eq!(response.body["fields"][0]["field"], field, "{line}: {}", response.body);
    }
    assert!(send(&bed, put, &[], "{\n\"hub\": ").body["detail"].as_str().unwrap().contains("line 2"));
    send(&bed, put, &[], &format!("{valid}{}", " ".repeat(5_000_000))).assert_problem(413, "BODY_TOO_LARGE");
    send(&bed, put, &["content-type: text/plain"], valid).assert_problem(415, "UNSUPPORTED_MEDIA_TYPE");
    send(&bed, put, &["origin: http://other.example"], valid).assert_problem(403, "CROSS_ORIGIN");
    send(&bed, put, &["host: other.example"], valid).assert_problem(403, "HOST_NOT_ALLOWED");
    send(&bed, put, &["host: other.example", "authorization: x"], valid)
        .assert_problem(403, "HOST_NOT_ALLOWED");
    send(&bed, "PATCH /v1/devices/d1", &[], valid).assert_problem(405, "METHOD_NOT_ALLOWED");
    assert_eq!(digest(), before);
}

#[test]
fn filter_with_two_values_of_a_label_is_refused() {
    let bed = start();
    let spec = r#"{"spec": {"selector": {"labels": {"a": "1", "a": "2"}}, "target": {"hub": "a.example"}}}"#;
    for response in
        [get(&bed, "/v1/devices?label=a:1&label=a:2"), send(&bed, "POST /v1/migrations/plan", &[], spec)]
    {
        response.assert_problem(400, "INVALID_ARGUMENT");
        assert!(response.body.to_string().contains("`a` appears twice"), "{}", response.body);
    }
}

#[test]
fn links_page_through_a_list() {
    let bed = start();
    let (mut query, mut ids) = (Some("?page_size=3&hub=a.example".to_owned()), Vec::new());
    while let Some(current) = query {
        let page = get(&bed, &format!("/v1/devices{current}"));
        query = page.header("link").map(|link| link[1..link.find('>').unwrap()].to_owned());
        ids.extend(
            page.ok().as_array().unwrap().iter().map(|row| row["device_id"].as_str().unwrap().to_owned()),
        );
    }
    ids.sort();
    assert_eq!(ids, [ODD_ID, "d1", "d2", "d3"]);
}

#[test]
fn listed_cut_over_moves_and_returns_devices() {
    let bed = start();
    let spec =
        json!({ "mode": "CUT_OVER", "listed": true, "target": { "hub": "b.example" }, "waves": ["1"] });
    let created =
        send(&bed, "POST /v1/migrations?reason=test", &[], &json!({ "spec": spec }).to_string()).ok();
    assert_eq!(created["history"][0]["reason"], "test");
    // A returned specification is valid input.
    send(&bed, "POST /v1/migrations?dry_run=true", &[], &json!({ "spec": created["spec"] }).to_string()).ok();
    let act = |verb: &str, body: &str| send(&bed, &format!("POST /v1/migrations/1/{verb}"), &[], body).ok();
    let staged = act("stage", r#"{"device_ids": ["d1", "nope", "d2"], "on_error": "CONTINUE"}"#);
    assert_eq!((&staged["phase"], &staged["staging"]["taken"]), (&json!("STAGED"), &json!(2)));
    assert_eq!(staged["staging"]["refused_lines"][0]["line"], 2);
    send(&bed, "POST /v1/migrations/1/start", &["if-match: \"1\""], "")
        .assert_problem(412, "REVISION_MISMATCH");
    act("start", "");
    assert_eq!(act("pause", "")["phase"], "PAUSED");
    act("resume", "");
    assert_eq!(act("release", "")["done"], "wave 1 released");
    assert_eq!(get(&bed, "/v1/lookup/d2").ok()["hub"], "b.example");
    act("rollback", "");
    assert_eq!(get(&bed, "/v1/lookup/d2").ok()["hub"], "a.example");
}

/// Reads a watch to its end, and returns each server-sent event's ID and document.
fn watch(bed: &CommandBed, query: &str, last_id: &str) -> Vec<(Option<String>, Value)> {
    let mut stream = TcpStream::connect(&bed.endpoint).unwrap();
    // HTTP/1.0 has no chunks to decode.
    let headers = format!("accept: text/event-stream\r\nlast-event-id: {last_id}");
    write!(stream, "GET /v1/watch?stop_at_head=true&{query} HTTP/1.0\r\n{headers}\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    assert!(head.contains("content-type: text/event-stream"), "{response}");
    let parse = |event: &str| {
        let field = |name| event.lines().find_map(|line| line.strip_prefix(name));
        (field("id: ").map(str::to_owned), serde_json::from_str(field("data: ").unwrap()).unwrap())
    };
    body.split_terminator("\n\n").map(parse).collect()
}

#[test]
fn last_event_id_resumes_without_a_gap() {
    let bed = start();
    bed.json(&["migrate", "create", "d1", "d2", "--to", "b", "--cut-over"]);
    bed.json(&["migrate", "start", "1"]);
    bed.json(&["device", "remove", "d3", "--reason", "data: \"scrapped\""]);
    let changes = |events: &[(Option<String>, Value)]| {
        let changes = events.iter().map(|(_, event)| event).filter(|event| event["type"] != "progress");
        let name = |event: &Value| format!("{} {} {}", event["revision"], event["device_id"], event["name"]);
        let mut changes = Vec::from_iter(changes.map(name));
        changes.sort();
        changes
    };
    let all = watch(&bed, "oldest=true", "");
    assert_eq!(all.iter().filter(|(_, event)| event["type"] == "device").count(), 7);
    for (index, (id, event)) in all.iter().enumerate() {
        assert_eq!(id.as_deref(), event["token"].as_str());
        if let Some(id) = id {
            assert_eq!(changes(&watch(&bed, "oldest=true", id)), changes(&all[index + 1..]), "after {event}");
        }
    }
}

#[test]
fn interrupted_initial_watch_reports_removals() {
    let bed = start();
    let events = watch(&bed, "initial=true", "");
    let (id, first) = events.iter().find(|(_, event)| event["type"] == "device").unwrap();
    bed.json(&["device", "remove", first["device_id"].as_str().unwrap()]);
    let id = id.as_deref().unwrap();
    for (query, header) in
        [("initial=true", id), (&format!("after={}", first["initial_token"].as_str().unwrap()), "")]
    {
        let mut resumed = watch(&bed, query, header);
        resumed.retain(|(_, event)| event["type"] == "device");
        assert_eq!((&resumed[0].1["device_id"], &resumed[0].1["after"]), (&first["device_id"], &Value::Null));
        assert_eq!(resumed.len(), 4, "the other devices follow");
    }
}

#[test]
fn empty_filters_are_refused() {
    let bed = start();
    for path in [
        "devices?hub",
        "devices?stamp=",
        "hubs?stamp=",
        "drift?class=",
        "watch?scope=",
        "watch?device=",
        "watch?after=",
    ] {
        let response = get(&bed, &format!("/v1/{path}"));
        response.assert_problem(400, "INVALID_ARGUMENT");
        assert!(response.body["detail"].as_str().unwrap().contains("is empty"), "{path}");
    }
    for (path, body, field) in [
        ("watch", r#"{"device_ids": []}"#, "device_ids"),
        ("watch", "{}", "device_ids"),
        (
            "migrations/plan",
            r#"{"spec": {"selector": {"hub": "", "percent": "50%"}, "target": {"stamp": "b"}}}"#,
            "spec.selector.hub",
        ),
    ] {
        let response = send(&bed, &format!("POST /v1/{path}"), &["content-type: application/json"], body);
        assert_eq!(response.body["fields"][0]["field"], field, "{}", response.body);
    }
    // A generated client sends every default.
    get(&bed, "/v1/devices?hub=&stamp=&scope=&page_size=0&page_token=").ok();
    assert!(watch(&bed, "after=0", "").iter().any(|(_, event)| event["type"] == "device"));
}

#[test]
fn history_has_pages_and_refuses_invalid_positions() {
    let bed = start();
    for ring in 2..5 {
        bed.json(&["device", "assign", "d1", "--label", &format!("ring={ring}")]);
    }
    let first = get(&bed, "/v1/devices/d1/history?page_size=2");
    let query = first.header("link").unwrap().split(['<', '>']).nth(1).unwrap();
    let second = get(&bed, &format!("/v1/devices/d1/history{query}"));
    assert_eq!(second.header("link"), None);
    let pages = [first.ok(), second.ok()];
    let changes = pages.iter().flat_map(|page| page["changes"].as_array().unwrap());
    assert_eq!(
        Vec::from_iter(changes.map(|change| &change["after"]["labels"]["ring"])),
        ["1", "2", "3", "4"]
    );

    get(&bed, "/v1/watch?after=2001-01-01").assert_problem(410, "HISTORY_TRIMMED");
    for (query, header, field) in [
        ("after=999999", "", "after"),
        ("after=soon", "", "after"),
        ("after=1&initial=true", "", "query"),
        ("device=a%20b", "", "device"),
        ("", "7", "Last-Event-ID"),
    ] {
        let response =
            send(&bed, &format!("GET /v1/watch?{query}"), &[&format!("last-event-id: {header}")], "");
        response.assert_problem(400, "INVALID_ARGUMENT");
        assert_eq!(response.body["fields"][0]["field"], field);
    }
}
