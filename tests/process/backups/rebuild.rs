//! Rebuilds a cluster from the exports of its topology and devices.

use std::fs;

use berth_tests::azure::{Azure, SCOPE, device};
use berth_tests::process::{Cluster, ClusterOptions};
use serde_json::{Value, json};

use crate::common::binary;
use crate::operations::environment::berth;

const HUBS: [&str; 2] = ["h1.azure-devices.net", "h2.azure-devices.net"];

/// Runs a command that must succeed, and returns its JSON output.
pub fn json_output(cluster: &Cluster, command: &str) -> Value {
    let output = berth(&arguments(cluster, command));
    serde_json::from_str(&output.out)
        .ok()
        .filter(|_| output.code == Some(0))
        .unwrap_or_else(|| panic!("{command}: {}{}", output.out, output.err))
}

fn arguments(cluster: &Cluster, command: &str) -> Vec<String> {
    let line = format!("--json --timeout 60s --endpoints {} {command}", cluster.endpoints()[0]);
    line.split(' ').map(str::to_owned).collect()
}

async fn start(azure: &Azure) -> Cluster {
    let options = ClusterOptions { extra_config: azure.node_config(), ..ClusterOptions::default() };
    let cluster = Cluster::start(binary(), 1, options);
    cluster.wait_all_ready().await;
    cluster
}

/// Lists all objects and devices, without their revisions and epochs.
fn contents(cluster: &Cluster) -> Vec<Value> {
    let lists = ["stamp", "hub", "scope", "route", "device"]
        .map(|kind| json_output(cluster, &format!("{kind} list")));
    let mut rows: Vec<_> = lists.iter().flat_map(|list| list.as_array().unwrap().clone()).collect();
    for row in &mut rows {
        row.as_object_mut().unwrap().retain(|key, _| key != "revision" && key != "epoch");
    }
    rows.sort_by_key(Value::to_string);
    rows
}

/// Sets every topology field, and moves a device away from the hub that DPS knows. Then closes both hubs.
fn populate(cluster: &Cluster, azure: &Azure, dir: &str) {
    let apply = |topology: Value| {
        fs::write(format!("{dir}/in.json"), topology.to_string()).unwrap();
        json_output(cluster, &format!("apply -f {dir}/in.json"));
    };
    let (scope, [first, second]) = (azure.scope(), HUBS);
    apply(json!({
        "stamps": [{"name": "bare", "state": "offline"}, {
            "name": "s", "labels": {"a.b": "1.10", "state": "\"É\" \\"}, "app_endpoint": "https://app.example",
            "capacity": {"soft": 7, "hard": u64::MAX},
            "cost": {"currency": "EUR", "fixed_per_month": "1200.5", "per_device_month": "0.000001"},
        }],
        "hubs": [{"name": first, "stamp": "s", "tier": "s2", "units": 3}, {"name": second, "stamp": "s"}],
        "scopes": [{"name": "0ne00000002", "repair": "enforce"}, {
            "name": SCOPE, "service_host": scope.service_host, "credential_ref": scope.credential_ref,
            "linked_hubs": HUBS, "budget_percent": 90, "read_through": true,
        }],
        "routes": [{"key": "tenant.example", "stamp": "s"}],
    }));
    // `twin` has no registration ID, because `TWIN` holds it.
    let rows = format!(
        "TWIN,{first},,,\ntwin,{first},,,\nhubless,,,,\nold,{first},migrated,hook,2020-01-01T00:00:00Z"
    );
    fs::write(format!("{dir}/in.csv"), format!("device_id,hub,origin,evidence_source,evidence_time\n{rows}"))
        .unwrap();
    json_output(cluster, &format!("import {dir}/in.csv --scope 0ne00000002"));
    assert_eq!(json_output(cluster, "device get old")["evidence"]["time"], "2020-01-01T00:00:00Z");
    json_output(
        cluster,
        &format!("device assign {} --hub {second} --scope {SCOPE} --label ring=1", device(1)),
    );
    apply(json!({"hubs": [{"name": first, "capacity": {"hard": 1}}, {"name": second, "state": "cordoned"}]}));
}

#[tokio::test(flavor = "multi_thread")]
async fn exports_rebuild_cluster_and_sweep_keeps_placement() {
    let azure = Azure::start(&HUBS.map(str::to_owned), 2).await;
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().to_str().unwrap();
    let original = start(&azure).await;
    populate(&original, &azure, dir);
    let expected = contents(&original);
    for (topology, devices) in [("toml", "csv"), ("yaml", "jsonl"), ("json", "json")] {
        json_output(&original, &format!("export --topology --out {dir}/t.{topology}"));
        json_output(&original, &format!("export --format {devices} --out {dir}/devices"));
        let apply = format!("apply --prune -f {dir}/t.{topology}");
        assert_eq!(json_output(&original, &apply)["changes"], json!([]));

        let rebuilt = start(&azure).await;
        json_output(&rebuilt, &apply);
        json_output(&rebuilt, &format!("import {dir}/devices"));
        assert_eq!(contents(&rebuilt), expected, "{topology} and {devices}");
        if devices == "csv" {
            // Make room, so that only the evidence keeps the sweep from moving the device back.
            fs::write(
                format!("{dir}/open.json"),
                json!({"hubs": [{"name": HUBS[0], "capacity": {"hard": 9}}]}).to_string(),
            )
            .unwrap();
            json_output(&rebuilt, &format!("apply -f {dir}/open.json"));
            json_output(&rebuilt, &format!("reconcile sweep --scope {SCOPE} --watch"));
            assert_eq!(json_output(&rebuilt, &format!("device get {}", device(1)))["hub"], HUBS[1]);
            assert!(json_output(&rebuilt, "reconcile drift").to_string().contains(&device(1)));
        }
    }

    // An edited export cannot move existing devices to a full or closed hub.
    let export = fs::read_to_string(format!("{dir}/devices")).unwrap();
    for (from, to) in [(0, 1), (1, 0)] {
        fs::write(format!("{dir}/edited"), export.replace(HUBS[from], HUBS[to])).unwrap();
        assert_eq!(berth(&arguments(&original, &format!("import {dir}/edited"))).code, Some(1));
    }
    assert_eq!(contents(&original), expected);
}
