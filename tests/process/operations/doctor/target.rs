//! The check of a move's target, in plans, commands, the console and the doctor.

use std::io::{Read, Write};
use std::process::Stdio;

use super::*;

const DROPPED: &str = "TELEMETRY_DROPPED";
/// Without its prefix, a name could also be a stamp's, and only the leader can confirm that it is not.
const MOVE: &str = "--from hub:old.azure-devices.net --to hub:new.azure-devices.net";

/// A hub whose names, addresses and white space differ from those of every other hub.
fn resource(name: &str) -> Value {
    let endpoint = format!("Endpoint=sb://{name}.example:5671/;SharedAccessKey={KEY};EntityPath=data");
    let condition = format!("a{}= 1", " ".repeat(name.len()));
    json!({
        "sku": { "name": "S1", "capacity": 1 },
        "properties": {
            "routing": {
                "endpoints": { "eventHubs": [{ "id": "1", "name": name, "connectionString": endpoint }] },
                "routes": [{
                    "name": name, "source": "DeviceMessages", "condition": condition, "endpointNames": [name], "isEnabled": true,
                }],
                "enrichments": [{ "key": "site", "value": name }],
            },
            "storageEndpoints": { "$default": { "containerName": name, "connectionString": format!("AccountKey={KEY}") } },
            "disableDeviceSAS": null, "disableModuleSAS": null, "minTlsVersion": null, "publicNetworkAccess": null,
        },
        "ConsumerGroups": [{ "name": "billing" }],
        "routingEndpointsHealth": [{ "endpointId": "1", "healthStatus": "unknown" }],
        "quotaMetrics": [{ "name": "TotalMessages", "currentValue": 0, "maxValue": 400_000 }],
    })
}

impl Subscription {
    async fn control(&self, command: Value) {
        self.emulator.command(serde_json::from_value(command).unwrap()).await.unwrap();
    }

    /// Resets a hub's description, and changes one field.
    async fn plant(&self, name: &str, pointer: &str, value: Value) {
        let mut resource = resource(name);
        *resource.pointer_mut(pointer).unwrap() = value;
        self.control(json!({ "command": "resource", "host": hub(name), "resource": resource })).await;
    }

    async fn set_properties(&self, host: &str, properties: Value) {
        self.control(
            json!({ "command": "resource", "host": host, "resource": { "properties": properties } }),
        )
        .await;
    }

    async fn set_route(&self, is_enabled: bool) {
        self.plant("new", "/properties/routing/routes/0/isEnabled", json!(is_enabled)).await;
    }
}

/// Starts the hubs `old`, which has one device, `new` and `others`. The deployment of `edited` differs.
async fn start(nodes: usize, others: &[&str]) -> (Subscription, Cluster) {
    let configure = |config: &mut Config| {
        for hub in &mut config.hubs {
            let name = hub.host.split('.').next().unwrap();
            let content =
                json!({ "modulesContent": { "password": if name == "edited" { WRONG_KEY } else { KEY } } });
            hub.configurations = vec![json!({ "id": "edge", "etag": name, "content": content })];
            hub.resource = serde_json::from_value(resource(name)).unwrap();
        }
    };
    let azure =
        Subscription::start_with(&[&["new", "old"], others].concat(), WallClock::new(), configure).await;
    let settings = azure.arm_setting() + "quota_factor = 100";
    let cluster = azure.cluster(nodes, &settings, &[azure.scope(1, 1, &["new"])]).await;
    change(&cluster, &format!("device assign d --hub {}", hub("old")));
    (azure, cluster)
}

fn kinds(cluster: &Cluster, target: &str) -> Vec<String> {
    let (code, out) = berth(cluster, &format!("migrate plan d --to {} --json", hub(target)));
    assert_eq!(code, 0, "{out}");
    let plan: Value = serde_json::from_str(&out).unwrap();
    plan["target_checks"]
        .as_array()
        .unwrap()
        .iter()
        .map(|check| check["kind"].as_str().unwrap().into())
        .collect()
}

/// Plans again if a loaded machine has exceeded the check's time limit.
async fn findings(cluster: &Cluster, target: &str) -> Vec<String> {
    let is_complete = |kinds: &Vec<String>| kinds.iter().all(|kind| kind != "NOT_CHECKED");
    eventually(|| async { Some(kinds(cluster, target)).filter(is_complete) }).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_finding_appears_alone() {
    let (azure, cluster) = start(1, &["equal", "edited"]).await;
    assert_eq!(findings(&cluster, "equal").await, ["TARGET"]);
    assert_eq!(findings(&cluster, "edited").await, ["CONFIGURATION_DIFFERS"]);
    for (kind, pointer, value) in [
        (DROPPED, "/properties/routing/routes/0/isEnabled", json!(false)),
        (DROPPED, "/properties/routing/routes/0/source", json!("TwinChangeEvents")),
        ("ENDPOINT_UNHEALTHY", "/routingEndpointsHealth/0/healthStatus", json!("dead")),
        ("ROUTE_MISSING", "/properties/routing/routes/0/condition", json!("a = 2")),
        ("ROUTE_MISSING", "/properties/routing/routes/0/endpointNames/0", json!("events")),
        ("ROUTE_MISSING", "/properties/routing/enrichments", json!(null)),
        ("CONSUMER_GROUP_MISSING", "/ConsumerGroups", json!([])),
        ("DEVICE_ACCESS", "/properties/disableDeviceSAS", json!(true)),
        ("DEVICE_ACCESS", "/properties/disableModuleSAS", json!(true)),
        ("DEVICE_ACCESS", "/properties/minTlsVersion", json!("1.2")),
        ("DEVICE_ACCESS", "/properties/publicNetworkAccess", json!("Disabled")),
        ("FEATURE_MISSING", "/sku/name", json!("B1")),
        ("FEATURE_MISSING", "/properties/storageEndpoints/$default/containerName", json!("")),
        ("TARGET", "/sku/capacity", json!(2)),
    ] {
        azure.plant("new", pointer, value).await;
        assert_eq!(findings(&cluster, "new").await, [kind], "{pointer}");
    }
    let links =
        json!({ "iotHubs": [{ "name": "new.device.azure-devices.net", "applyAllocationPolicy": false }] });
    azure
        .control(json!({ "command": "resource", "host": dps(1), "resource": { "properties": links } }))
        .await;
    assert_eq!(findings(&cluster, "new").await, ["LINK_NOT_ALLOCATED"]);

    azure.plant("edited", "/properties/routing/routes", json!([])).await;
    azure.plant("equal", "/quotaMetrics/0/name", json!("Other")).await;
    let entry = |name| json!({ "name": hub(name), "stamp": "s", "tier": "S1", "units": 1, "routing": { "data": "sb://new.example/data" } });
    fs::write(azure.path("hubs.json"), json!({ "hubs": [entry("old"), entry("new")] }).to_string()).unwrap();
    change(&cluster, &format!("apply -f {}", azure.path("hubs.json")));
    let report = Report::run(&cluster, "60s");
    report.assert("PROBLEM", &["TELEMETRY_DROPPED hub edited"]);
    let warnings = [
        "UNRESTRICTED_CREDENTIALS setting azure.allowed_credentials",
        "ROUTING_DIFFERS hub old",
        "TIER_DIFFERS hub new",
        "LINK_NOT_ALLOCATED scope 0ne00000001",
    ];
    report.assert("WARNING", &warnings);
    assert!(report.with_status("UNVERIFIED").contains("NOT_CHECKED hub equal"));
    let fix = report.find("TIER_DIFFERS").unwrap()["fix"].as_str().unwrap();
    change(&cluster, fix.trim_matches('`').strip_prefix("berth ").unwrap());
    change(&cluster, &format!("hub cordon {}", hub("new")));
    Report::run(&cluster, "60s").assert("WARNING", &warnings[..2]);
    azure.assert_only_reads();
}

/// Waits until a plan to `new` has a result with this status and kind. Returns all its results.
async fn expect_result(cluster: &Cluster, status: &str, kind: &str) -> Vec<Value> {
    let plan = || async {
        let plan: Value =
            serde_json::from_str(&berth(cluster, &format!("migrate plan {MOVE} --json")).1).unwrap();
        let checks = plan["target_checks"].as_array().unwrap().clone();
        checks.iter().any(|check| check["status"] == status && check["kind"] == kind).then_some(checks)
    };
    eventually(plan).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_target_is_a_problem_without_its_source() {
    let (azure, cluster) = start(1, &[]).await;
    let topology = json!({ "hubs": [{ "name": hub("old"), "state": "offline" }] });
    fs::write(azure.path("offline.json"), topology.to_string()).unwrap();
    change(&cluster, &format!("apply -f {}", azure.path("offline.json")));
    for (kind, host, properties) in [
        ("HUB_NOT_ACTIVE", hub("new"), json!({ "state": "Suspended" })),
        ("DEVICE_ACCESS", hub("new"), json!({ "publicNetworkAccess": "Disabled" })),
        ("LINK_REFUSED", hub("new"), json!({ "disableLocalAuth": true })),
        ("LINK_MISSING_IN_DPS", dps(1), json!({ "iotHubs": [{ "name": hub("old") }] })),
    ] {
        azure.set_properties(&host, properties).await;
        expect_result(&cluster, "PROBLEM", kind).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scope_of_the_source_must_link_the_target() {
    let (azure, cluster) = start(1, &[]).await;
    change(&cluster, &format!("scope update 0ne00000001 --linked-hub {} --accept LINKS_REMOVED", hub("old")));
    azure.set_properties(&dps(1), json!({ "iotHubs": [{ "name": hub("old") }] })).await;
    expect_result(&cluster, "PROBLEM", "LINK_MISSING_IN_DPS").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn link_with_an_identity_needs_no_key() {
    let (azure, cluster) = start(1, &[]).await;
    let link = json!({ "name": hub("new"), "connectionString": "" });
    azure.set_properties(&dps(1), json!({ "iotHubs": [link, { "name": hub("old") }] })).await;
    for name in ["old", "new"] {
        azure.set_properties(&hub(name), json!({ "disableLocalAuth": true })).await;
    }
    assert_eq!(findings(&cluster, "new").await, ["TARGET"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_list_of_links_is_unknown() {
    let (azure, cluster) = start(1, &[]).await;
    azure.set_properties(&dps(1), json!({ "iotHubs": [] })).await;
    let checks = expect_result(&cluster, "UNVERIFIED", "NOT_CHECKED").await;
    assert!(checks.iter().all(|check| check["status"] != "PROBLEM"), "{checks:?}");
}

/// Starts with a DPS instance that is in a namespace, and lists only `old`. The scope links `linked` too.
async fn start_in_namespace(linked: &str) -> (Subscription, Cluster) {
    let (azure, cluster) = start(1, &[]).await;
    change(
        &cluster,
        &format!("scope update 0ne00000001 --linked-hub old --linked-hub {linked} --accept LINKS_REMOVED"),
    );
    let properties =
        json!({ "iotHubs": [{ "name": hub("old") }], "deviceRegistryNamespaces": [{ "resourceId": "/ns" }] });
    azure.set_properties(&dps(1), properties).await;
    (azure, cluster)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn link_that_a_namespace_may_hold_is_unverified() {
    let (_azure, cluster) = start_in_namespace("new").await;
    let report = Report::run(&cluster, "60s");
    report.assert("PROBLEM", &[]);
    assert!(report.with_status("UNVERIFIED").contains("NOT_CHECKED scope 0ne00000001"));
    assert!(report.find("LINKS").is_none());
    expect_result(&cluster, "UNVERIFIED", "NOT_CHECKED").await;
    let create = format!("migrate create {MOVE} --require-target");
    eventually(|| async { (berth(&cluster, &create).0 == 0).then_some(()) }).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scope_in_a_namespace_must_still_link_the_target() {
    let (_azure, cluster) = start_in_namespace("old.device.azure-devices.net").await;
    expect_result(&cluster, "PROBLEM", "LINK_MISSING_IN_TOPOLOGY").await;
}

/// Runs a command on a terminal, and answers no.
fn decline(cluster: &Cluster, args: &str) -> String {
    let mut script = std::process::Command::new("script");
    script.args([
        "-qec",
        &format!("\"$PROGRAM\" --endpoints {} {args}", cluster.endpoints()[0]),
        "/dev/null",
    ]);
    let mut child =
        script.env("PROGRAM", binary()).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut input = child.stdin.take().unwrap();
    input.write_all(b"n\n").unwrap();
    String::from_utf8(child.wait_with_output().unwrap().stdout).unwrap()
}

fn submit_form(cluster: &Cluster, fields: &str) -> String {
    let (host, body) =
        (cluster.endpoints()[0].to_string(), format!("device_ids=d&to=hub:{}{fields}", hub("new")));
    let mut stream = std::net::TcpStream::connect(&host).unwrap();
    let request = format!(
        "POST /console/new-migration HTTP/1.1\r\nHost: {host}\r\nOrigin: http://{host}\r\nConnection: close\r\n\
         Content-Type: application/x-www-form-urlencoded\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes()).unwrap();
    let mut page = String::new();
    stream.read_to_string(&mut page).unwrap();
    page
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropped_telemetry_needs_a_decision() {
    let (azure, cluster) = start(1, &[]).await;
    azure.set_route(false).await;
    assert_eq!(findings(&cluster, "new").await, [DROPPED]);
    for command in [
        format!("migrate create {MOVE}"),
        format!("migrate run d --to {} --accept-no-lever", hub("new")),
        format!("balance --create --empty {}", hub("old")),
    ] {
        assert_eq!(berth(&cluster, &format!("{command} --require-target --yes")).0, 1, "{command}");
        let text = decline(&cluster, &command);
        println!("{text}");
        assert_eq!([DROPPED, "[y/N]", "nothing has changed"].map(|part| text.matches(part).count()), [1; 3]);
    }
    let page = submit_form(&cluster, "");
    assert!(page.contains(DROPPED) && page.contains("name=\"accepts_risks\""), "{page}");
    let hidden =
        |name| page.split_once(&format!("name=\"{name}\" value=\"")).unwrap().1.split_once('"').unwrap().0;
    let (token, planned) = (format!("&plan={}", hidden("plan")), format!("&planned={}", hidden("planned")));
    for fields in [format!("{token}{planned}"), format!("{token}&accepts_risks=true")] {
        assert!(submit_form(&cluster, &fields).starts_with("HTTP/1.1 400"), "{fields}");
    }
    assert_eq!(berth(&cluster, "migrate status 1").0, 3);
    assert!(
        submit_form(&cluster, &format!("{token}{planned}&accepts_risks=true")).starts_with("HTTP/1.1 303")
    );

    azure.set_route(true).await;
    change(&cluster, &format!("migrate create {MOVE} --require-target"));
    azure.set_route(false).await;
    for command in [
        format!("migrate create {MOVE}"),
        format!("evacuate {} --to {} --reason test", hub("old"), hub("new")),
    ] {
        let (code, out) = berth(&cluster, &format!("{command} --json"));
        assert!(code == 0 && (out.contains(DROPPED) || out.contains("in time")), "{out}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_read_stops_only_a_required_check() {
    let (azure, mut cluster) = start(3, &[]).await;
    let fail = |operation, status| json!({ "command": "fail_next", "fault": { "operation": operation, "status": status, "code": 0, "count": 999 } });
    let silence = json!({ "command": "latency", "operation": "arm.hub.get", "ms": 60_000 });
    for fault in [fail("arm", 403), fail("arm.hub.health", 429), silence] {
        azure.control(json!({ "command": "clear_faults" })).await;
        azure.control(fault).await;
        let create = |flag| berth(&cluster, &format!("migrate create {MOVE} {flag}"));
        std::thread::scope(|scope| {
            scope.spawn(|| assert_eq!(create("--require-target").0, 1));
            let (code, out) = create("--json");
            assert!(code == 0 && out.contains("not checked"), "{out}");
        });
    }
    azure.control(json!({ "command": "clear_faults" })).await;

    // A follower forwards the check. A local plan also works without the leader.
    let leader = cluster.leader().await;
    let (follower, plan) =
        ((leader + 1) % 3, format!("migrate plan {MOVE} --enrollments 0 --consistency local"));
    let shows = async |cluster: &Cluster, text| {
        let is_shown = |(code, out): &(i32, String)| *code == 0 && out.contains(text);
        eventually(|| async { Some(berth_at(cluster, follower, &plan)).filter(is_shown) }).await.unwrap();
    };
    azure.set_route(false).await;
    shows(&cluster, DROPPED).await;
    cluster.kill((leader + 2) % 3);
    cluster.kill(leader);
    shows(&cluster, "target: not checked").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_plan_reads_only_its_own_hubs() {
    let names = Vec::from_iter((2..200).map(|no| format!("h{no}")));
    for others in [Vec::new(), names.iter().map(String::as_str).collect()] {
        let (azure, cluster) = start(1, &others).await;
        let calls = || azure.emulator.calls().values().sum::<u64>();
        findings(&cluster, "new").await;
        // On a busy machine, a plan's time limit can leave reads to the next plan.
        let reads_little = eventually(|| async {
            let before = calls();
            let kinds = kinds(&cluster, "new");
            // Four calls and a probe for each hub, two pages of DPS instances, and the source's children and size.
            (kinds == ["TARGET"] && calls() - before == 14).then_some(())
        });
        reads_little.await.expect("no plan made exactly 14 calls");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn doctor_finds_a_hub_that_refuses_the_key_of_its_link() {
    let (azure, cluster) = start(1, &[]).await;
    azure.set_properties(&hub("new"), json!({ "disableLocalAuth": true })).await;
    Report::run(&cluster, "60s").assert("PROBLEM", &["LINK_REFUSED scope 0ne00000001"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn move_from_a_classic_link_to_a_device_only_link_is_a_finding() {
    let (azure, cluster) = start(1, &[]).await;
    let links = json!([{ "name": hub("old") }, { "name": "new.device.azure-devices.net" }]);
    azure.set_properties(&dps(1), json!({ "iotHubs": links })).await;
    assert_eq!(findings(&cluster, "new").await, ["DEVICE_ACCESS"]);
    assert!(berth(&cluster, &format!("migrate plan {MOVE} --json")).1.contains("`--hostname-type classic`"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn move_from_a_device_link_to_a_classic_link_is_no_finding_in_the_public_cloud() {
    let (azure, cluster) = start(1, &[]).await;
    let links = json!([{ "name": "old.device.azure-devices.net" }, { "name": hub("new") }]);
    azure.set_properties(&dps(1), json!({ "iotHubs": links })).await;
    assert_eq!(findings(&cluster, "new").await, ["TARGET"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn national_move_keeps_the_device_host() {
    let (azure, cluster) = start(1, &[]).await;
    let [east, west] = ["east", "west"].map(|name| format!("{name}.service.azure-devices.us"));
    change(&cluster, &format!("hub create {east} --stamp s"));
    change(&cluster, &format!("hub create {west} --stamp s"));
    change(
        &cluster,
        &format!("scope update 0ne00000001 --linked-hub {east} --linked-hub {west} --accept LINKS_REMOVED"),
    );
    change(&cluster, &format!("device assign d --hub {east}"));
    for (target, kind) in [(Some("west.azure-devices.us"), "DEVICE_ACCESS"), (None, "LINK_MISSING_IN_DPS")] {
        let links =
            ["east.device.azure-devices.us"].into_iter().chain(target).map(|name| json!({ "name": name }));
        azure.set_properties(&dps(1), json!({ "iotHubs": Vec::from_iter(links) })).await;
        let plan = || async {
            Some(berth(&cluster, &format!("migrate plan d --to {west} --json")).1)
                .filter(|plan| plan.contains(kind))
        };
        let plan = eventually(plan).await.expect(kind);
        assert!(plan.contains("`--hostname-type device`") && !plan.contains("type classic"), "{plan}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn doctor_warns_of_an_enrolled_hub_that_neither_side_links() {
    let (azure, cluster) = start(1, &[]).await;
    let seed = json!({ "command": "seed", "dps": dps(1), "hub": "new.device.azure-devices.net", "prefix": "d-", "count": 1 });
    azure.control(seed).await;
    azure.set_properties(&dps(1), json!({ "iotHubs": [{ "name": hub("old") }] })).await;
    change(&cluster, &format!("scope update 0ne00000001 --linked-hub {} --accept LINKS_REMOVED", hub("old")));
    let report = Report::run(&cluster, "60s");
    let found = Vec::from_iter(
        report.checks.iter().filter(|check| check["kind"].as_str().unwrap().starts_with("LINK")),
    );
    assert!(found.len() == 1 && found[0]["status"] == "WARNING" && report.code == 0, "{:?}", report.checks);
}
