//! `berth discover` and the reads of Resource Manager, against the emulator. A script stands in for the Azure CLI.

use std::os::unix::fs::PermissionsExt as _;
use std::sync::Arc;

use berth_azure::id::HostName;
use berth_azure::{
    Client, Cloud, CredentialLoader, CredentialRef, Endpoints, System, Transport, hub, resources,
};
use berth_emulator::{RunningEmulator, WallClock};
use berth_tests::emulator::EmulatorBuilder;
use berth_tests::process::Cli;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::{CANARY, CommandBed};

const FIRST: &str = "00000000-0000-0000-0000-000000000000";
const SECOND: &str = "00000000-0000-0000-0000-00000000000b";
/// The token is the scope that was requested.
const AZ: &str = r#"#!/bin/sh
echo "{\"accessToken\": \"$6\", \"expires_on\": 4000000000, \"tokenType\": \"Bearer\"}"
"#;

struct DiscoveryBed {
    emulator: RunningEmulator,
    runtime: Runtime,
    bed: CommandBed,
    cli: Cli,
    discover: String,
}

fn host(name: &str) -> String {
    format!("{name}.azure-devices.net")
}

fn hub_in(name: &str, subscription: &str, group: &str) -> Value {
    let id = format!(
        "/subscriptions/{subscription}/resourceGroups/{group}/providers/Microsoft.Devices/IotHubs/{name}"
    );
    json!({ "host": host(name), "resource": { "id": id } })
}

fn dps(scope: &str, hubs: &[&str]) -> Value {
    let hubs: Value = hubs.iter().map(|name| json!({ "host": host(name) })).collect();
    json!({ "id_scope": scope, "host": format!("{scope}.azure-devices-provisioning.net"), "hubs": hubs })
}

impl DiscoveryBed {
    fn start(hubs: &[Value], dps: &[Value]) -> Self {
        let mut emulator = EmulatorBuilder::new(&[""; 0]).reader("reader", None).edit(|config| {
            config.hubs = serde_json::from_value(json!(hubs)).unwrap();
            config.dps = serde_json::from_value(json!(dps)).unwrap();
        });
        for cloud in [Cloud::Public, Cloud::Government, Cloud::China] {
            let audience = format!("https://{}", cloud.arm_host());
            emulator = emulator.reader(&format!("{audience}/.default"), Some(&audience));
        }
        let runtime = Runtime::new().unwrap();
        let bed = CommandBed::new();
        let emulator = runtime.block_on(emulator.start(WallClock::new()));
        std::fs::set_permissions(bed.file("az", AZ), std::fs::Permissions::from_mode(0o700)).unwrap();
        let cli = Cli::new(env!("CARGO_BIN_EXE_berth_under_test")).env("PATH", bed.node.dir());
        let (address, ca) = (emulator.https_address(), bed.file("ca.pem", emulator.ca_pem()));
        let discover = format!("discover --all-at {address} --authority-file {ca} --subscription {FIRST}");
        Self { emulator, runtime, bed, cli, discover }
    }

    fn control(&self, command: Value) -> Value {
        self.runtime.block_on(self.emulator.command(serde_json::from_value(command).unwrap())).unwrap()
    }

    /// Makes the next request of this operation return `page`.
    fn answer(&self, operation: &str, page: &Value) {
        let fault = json!({ "operation": operation, "status": 200, "body": page.to_string() });
        self.control(json!({ "command": "fail_next", "fault": fault }));
    }

    /// Discovers and applies the topology. Returns the number of changes and the warnings.
    fn apply(&self, flags: &str) -> (usize, String) {
        let output = self.cli.run(&format!("{} {flags}", self.discover));
        assert!(output.code == Some(0) && !format!("{output:?}").contains(CANARY), "{output:?}");
        let applied = self.bed.json(&["apply", "-f", &self.bed.file("topology.toml", &output.out)]);
        (applied["changes"].as_array().unwrap().len(), output.err)
    }

    fn json(&self, line: &str) -> Value {
        self.bed.json(&Vec::from_iter(line.split(' ')))
    }

    fn hub(&self, name: &str) -> Value {
        self.json(&format!("hub get {}", host(name)))
    }
}

#[test]
fn second_apply_keeps_what_an_operator_has_set() {
    let mut hubs = [("a", FIRST), ("b", FIRST), ("c", FIRST), ("far", SECOND)].map(|(n, s)| hub_in(n, s, n));
    (hubs[0]["tier"], hubs[1]["tier"], hubs[1]["units"]) = (json!("F1"), json!("B2"), json!(3));
    let site = DiscoveryBed::start(
        &hubs,
        &[dps("0ne1", &["a", "a.device", "far"]), dps("0ne2", &["a"]), dps("0ne3", &[])],
    );
    let (changes, warnings) = site.apply("--dps-credential env:DPS");
    assert!(changes == 9 && warnings.contains("0ne1 links far.azure-devices.net"), "{changes} {warnings}");
    assert_eq!(
        json!([site.hub("a")["tier"], site.hub("b")["tier"], site.hub("b")["units"]]),
        json!(["F1", "B2", 3])
    );
    assert_eq!(site.json("stamp get a")["labels"], json!({ "region": "westeurope" }));
    assert_eq!(site.json("scope get 0ne1")["credential_ref"], "env:DPS");
    assert_eq!(site.apply(&format!("--subscription {SECOND},{FIRST}")).0, 3);
    let edits = json!({
        "stamps": [{
            "name": "a", "state": "cordoned", "labels": { "ring": 1 }, "capacity": { "soft": 5 },
            "cost": { "currency": "EUR", "fixed_per_month": 1, "per_device_month": 2 },
        }],
        "hubs": [{ "name": host("b"), "state": "offline", "capacity": { "hard": 7 } }],
        "scopes": [{ "name": "0ne1", "budget_percent": 9, "repair": "enforce", "read_through": true }],
    });
    site.bed.json(&["apply", "-f", &site.bed.file("edits.json", &edits.to_string())]);
    assert_eq!((site.apply("").0, site.apply("--output json").0), (0, 0));
    assert_eq!(site.json("scope get 0ne1")["linked_hubs"], json!([host("a"), host("far")]));
    site.json(&format!("apply --prune -f {}/topology.toml", site.bed.node.dir().display()));
    assert_eq!(site.json("scope get 0ne1")["linked_hubs"], json!([host("a")]));
    site.control(json!({ "command": "resource", "host": host("c"), "resource": { "sku": { "name": "S3", "capacity": 2 } } }));
    assert_eq!(site.apply("").0, 1);
}

#[test]
fn each_resource_group_or_tag_value_is_one_stamp() {
    let long = "x".repeat(90);
    let groups = ["Prod", "PROD", "rg(1)", "rg)1(", "東京", &long, "same"];
    let mut hubs =
        Vec::from_iter(groups.iter().enumerate().map(|(n, group)| hub_in(&format!("h{n}"), FIRST, group)));
    hubs.push(hub_in("h7", SECOND, "Same"));
    hubs[1]["resource"]["location"] = json!("eastus");
    for (index, value) in [(0, ""), (1, &format!("SharedAccessKey={CANARY}")), (6, "Blue"), (7, "blue ")] {
        hubs[index]["resource"]["tags"] = json!({ "Stamp": value });
    }
    let site = DiscoveryBed::start(&hubs, &[]);
    assert_eq!(site.apply(&format!("--subscription {SECOND}")).0, 8 + 7);
    assert_eq!(site.hub("h2")["stamp"], "rg-1-9be8c1a8");
    assert_eq!(site.json("stamp get prod")["labels"], json!({}), "the stamp spans two regions");
    let (changes, warnings) = site.apply(&format!("--subscription {SECOND} --stamp-tag stamp"));
    assert_eq!((changes, warnings.matches("no usable tag").count()), (3, 6), "{warnings}");
    assert_eq!(site.hub("h7")["stamp"], "blue");
}

#[test]
fn every_omission_has_a_warning() {
    let mut hubs = ["a", "new"].map(|name| hub_in(name, FIRST, "g"));
    let queues = (0..8)
        .map(|n| json!({ "name": format!("q{n}"), "endpointUri": "sb://bus.example", "entityPath": "q" }));
    let keyed = format!("Endpoint=sb://ns.example:5671/;SharedAccessKey={CANARY};EntityPath=t");
    hubs[0]["resource"]["sku"] = json!({ "name": "GEN2" });
    hubs[0]["resource"]["properties"]["routing"] = json!({
        "routes": [{ "isEnabled": true, "condition": null, "endpointNames": ["used"] }],
        "endpoints": {
            "eventHubs": [{ "name": "used", "connectionString": keyed }],
            "serviceBusQueues": Value::from_iter(queues),
            "serviceBusTopics": null,
            "storageContainers": [{ "name": "blobs", "connectionString": format!("AccountKey={CANARY}") }],
        },
    });
    hubs[1]["resource"]["properties"] = Value::Null;
    let site = DiscoveryBed::start(&hubs, &[]);
    let warnings = site.apply("").1;
    for omitted in ["GEN2", "IotHubs/new", "`blobs`", "`q6`", "`q7`"] {
        assert!(warnings.contains(omitted), "{omitted}: {warnings}");
    }
    let routing = &site.hub("a")["routing"];
    let urls = ["sb://ns.example/t", "sb://bus.example/q", "sb://emulated.servicebus.windows.net/a"];
    assert_eq!([&routing["used"], &routing["q0"], &routing["events"]].map(Value::as_str), urls.map(Some));
}

#[test]
fn output_is_complete_or_empty() {
    let site = DiscoveryBed::start(&[hub_in("a", SECOND, "g")], &[]);
    for cloud in ["public", "government", "china"] {
        assert!(site.apply(&format!("--cloud {cloud}")).1.contains("has no hub"));
    }
    let answer = |operation: &str, status: u16, link: Option<&str>| {
        let body = link.map(|link| json!({ "value": [], "nextLink": link }).to_string());
        site.control(json!({ "command": "fail_next", "fault": { "operation": operation, "status": status, "body": body } }));
    };
    let fails = |cause: &str| {
        let output = site.cli.run(&site.discover);
        assert!(output.code == Some(1) && output.out.is_empty() && output.err.contains(cause), "{output:?}");
    };
    // The emulator serves this path only at Resource Manager's host.
    let link = format!(
        "https://{}/subscriptions/{SECOND}/providers/Microsoft.Devices/IotHubs?api-version=2023-06-30",
        host("a")
    );
    answer("arm.hub.list", 200, Some(&link));
    answer("arm.hub.list", 429, None);
    assert_eq!(site.apply("").0, 2);
    answer("arm.hub.list", 200, Some("page-2"));
    fails("nextLink");
    answer("arm.hub.list", 200, Some(&link));
    answer("arm.dps.list", 403, None);
    fails("Reader role");
    std::fs::remove_file(site.bed.node.dir().join("az")).unwrap();
    fails("az login");
}

#[test]
fn dps_that_lists_no_hubs_keeps_its_links() {
    let site = DiscoveryBed::start(&[hub_in("a", FIRST, "g")], &[dps("0ne1", &["a"])]);
    site.apply("");
    let resource = json!({ "properties": { "iotHubs": [] } });
    site.control(
        json!({ "command": "resource", "host": "0ne1.azure-devices-provisioning.net", "resource": resource }),
    );
    let (changes, warnings) = site.apply("");
    assert!(changes == 0 && warnings.contains("Device Registry namespace"), "{changes} {warnings}");
    site.json(&format!("apply --prune -f {}/topology.toml", site.bed.node.dir().display()));
    assert_eq!(site.json("scope get 0ne1")["linked_hubs"], json!([host("a")]));
}

/// Starts with a scope that links `a` and `c`. Its DPS instance is in a namespace, and lists `a` and `b`.
fn site_with_namespace() -> DiscoveryBed {
    let mut instance = dps("0ne1", &["a", "b"]);
    instance["resource"]["properties"]["deviceRegistryNamespaces"] = json!([{ "resourceId": "/ns" }]);
    let site = DiscoveryBed::start(&["a", "b", "c"].map(|name| hub_in(name, FIRST, "g")), &[instance]);
    site.apply("");
    site.json("scope update 0ne1 --linked-hub a --linked-hub c --accept LINKS_REMOVED");
    site
}

fn fail_dps_listing(site: &DiscoveryBed, status: u16, code: &str) {
    let body = json!({ "error": { "code": code, "message": "The api-version is invalid." } }).to_string();
    let fault = json!({ "operation": "arm.dps.list", "status": status, "body": body });
    site.control(json!({ "command": "fail_next", "fault": fault }));
}

#[test]
fn dps_in_a_namespace_gains_links_and_loses_none() {
    let site = site_with_namespace();
    let (changes, warnings) = site.apply("");
    assert!(changes == 1 && warnings.contains("Device Registry namespace"), "{changes} {warnings}");
    assert_eq!(site.apply("--output json").0, 0);
    site.json(&format!("apply --prune -f {}/topology.toml", site.bed.node.dir().display()));
    assert_eq!(site.json("scope get 0ne1")["linked_hubs"], json!(["a", "b", "c"].map(host)));
}

#[test]
fn file_that_keeps_links_can_be_retried_under_its_request_id() {
    let site = site_with_namespace();
    let file =
        site.bed.file("links.toml", "[[scopes]]\nname = '0ne1'\nlinked_hubs = ['b']\nkeep_links = true\n");
    let apply = format!("apply -f {file} --request-id {}", uuid::Uuid::now_v7());
    assert_eq!(site.json(&apply)["header"]["revision"], site.json(&apply)["header"]["revision"]);
    assert_eq!(site.json("scope get 0ne1")["linked_hubs"], json!(["a", "b", "c"].map(host)));
}

#[test]
fn rejected_api_version_leads_to_the_older_one() {
    let site = site_with_namespace();
    for (status, code) in [
        (400, "InvalidApiVersionParameter"),
        (400, "NoRegisteredProviderFound"),
        (404, "InvalidResourceType"),
    ] {
        fail_dps_listing(&site, status, code);
        let output = site.cli.run(&site.discover);
        assert!(output.out.contains("linked_hubs") && !output.out.contains("keep_links"), "{output:?}");
    }
}

#[test]
fn other_failures_do_not_lead_to_the_older_api() {
    let site = site_with_namespace();
    for (status, code) in [(400, "BadRequest"), (403, "AuthorizationFailed"), (404, "SubscriptionNotFound")] {
        fail_dps_listing(&site, status, code);
        let output = site.cli.run(&site.discover);
        assert!(output.code == Some(1) && output.out.is_empty(), "{output:?}");
    }
    fail_dps_listing(&site, 503, "ServiceUnavailable");
    assert!(site.cli.run(&site.discover).out.contains("keep_links = true"));
}

#[test]
fn only_new_hubs_of_national_clouds_get_their_service_names() {
    let hosts = ["old.azure-devices.us", "a.azure-devices.us", "b.azure-devices.cn", "c.azure-devices.net"];
    let hubs = hosts.map(|host| json!({ "host": host }));
    let mut instance = dps("0ne1", &[]);
    instance["hubs"] = json!(hubs);
    let site = DiscoveryBed::start(&hubs, &[instance]);
    site.json("stamp create old");
    site.json("hub create old.azure-devices.us --stamp old");
    site.apply("");
    let links = site.json("scope get 0ne1")["linked_hubs"].clone();
    assert_eq!(
        links,
        json!([hosts[0], "a.service.azure-devices.us", "b.service.azure-devices.cn", hosts[3]])
    );
    assert!(site.json("hub get old.azure-devices.us")["routing"]["events"].is_string());
    let again = site.json(&format!("apply --prune -f {}/topology.toml", site.bed.node.dir().display()));
    assert_eq!(again["changes"], json!([]));
}

#[test]
fn listing_stops_at_a_link_that_repeats() {
    let site = DiscoveryBed::start(&[hub_in("a", FIRST, "g")], &[]);
    for page in [1, 2, 1] {
        let path =
            format!("subscriptions/{FIRST}/providers/Microsoft.Devices/IotHubs?api-version=2023-06-30");
        site.answer(
            "arm.hub.list",
            &json!({ "value": [], "nextLink": format!("https://arm.example/{path}&page={page}") }),
        );
    }
    let output = site.cli.run(&site.discover);
    assert!(output.code == Some(1) && output.out.is_empty() && output.err.contains("repeats"), "{output:?}");
}

#[test]
fn listing_has_a_limit_of_items() {
    let site = DiscoveryBed::start(&[], &[]);
    site.answer("arm.dps.list", &json!({ "value": vec![json!({ "properties": {} }); 10_001] }));
    let output = site.cli.run(&site.discover);
    assert!(output.code == Some(1) && output.err.contains("more than 10000 items"), "{:?}", output.code);
}

#[test]
fn hub_details_are_read() {
    let mut hub = hub_in("a", FIRST, "rg(1)");
    hub["resource"]["ConsumerGroups"] = json!([{ "name": "a" }, { "name": "b" }, { "name": "c" }]);
    hub["resource"]["routingEndpointsHealth"] = json!([{ "endpointId": "1", "healthStatus": "dead" }]);
    let site = DiscoveryBed::start(std::slice::from_ref(&hub), &[]);
    site.runtime.block_on(async {
        let address = HostName::new(&site.emulator.https_address().to_string()).unwrap();
        let endpoints =
            Endpoints::public().all_at(address).trust_pem(site.emulator.ca_pem().as_bytes()).unwrap();
        let client = Client::new(Transport::new(endpoints.clone()).unwrap(), Arc::new(System::new()));
        let token = CredentialRef::parse(&format!("file:{}", site.bed.file("token", "reader"))).unwrap();
        let token =
            CredentialLoader::new(Cloud::Public, endpoints, Arc::new(System::new())).resource_manager(&token);
        let arm = resources::Service::new(client, HostName::new(Cloud::Public.arm_host()).unwrap(), token);
        let id = hub["resource"]["id"].as_str().unwrap();
        assert!(arm.hub(id).await.unwrap().properties.routing.fallback_route.unwrap().is_enabled);
        assert_eq!(arm.consumer_groups(id).await.unwrap().len(), 3);
        assert_eq!(arm.endpoint_health(id).await.unwrap()[0].health_status, "dead");
        assert_eq!(arm.quota_metrics(id).await.unwrap()[0].max_value, 400_000);
    });
    let [one, equal, other] =
        [r#"{"m":{"a":1,"b":2}}"#, r#"{"m":{"b":2,"a":1},"d":{}}"#, r#"{"m":{"a":2,"b":2}}"#].map(
            |content| {
                serde_json::from_str::<hub::Configuration>(&format!(r#"{{"content":{content}}}"#)).unwrap()
            },
        );
    assert!(one == equal && one != other);
}

#[test]
fn hub_that_is_not_active_gets_a_warning() {
    let mut hubs = [hub_in("a", FIRST, "a"), hub_in("b", FIRST, "b")];
    hubs[1]["resource"]["properties"] = json!({ "state": "DeletionFailed" });
    let (_, warnings) = DiscoveryBed::start(&hubs, &[]).apply("");
    assert_eq!(warnings.lines().count(), 1, "{warnings}");
    assert!(warnings.contains("b.azure-devices.net is in the state DeletionFailed"), "{warnings}");
}
