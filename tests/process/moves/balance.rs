//! Runs `berth balance` against a node.

use berth_tests::process::{Cli, Cluster, ClusterOptions, eventually};
use serde_json::{Value, json};

use crate::common::binary;

/// Starts a node with hubs `a`, `b` and `c`, which hold 950, 400 and 380 devices. A device costs less on `c`.
async fn start(soft: Option<u64>) -> (Cluster, Cli) {
    let cluster = Cluster::start(binary(), 1, ClusterOptions::default());
    cluster.wait_all_ready().await;
    let (cli, dir) = (cluster.cli(0), tempfile::tempdir().unwrap());
    let (mut stamps, mut hubs, mut rows) = (Vec::new(), Vec::new(), "device_id,hub\n".to_owned());
    for (name, devices, price) in [("a", 950, "0.03"), ("b", 400, "0.03"), ("c", 380, "0.02")] {
        let cost = json!({"currency": "EUR", "fixed_per_month": 100, "per_device_month": price});
        stamps.push(json!({"name": format!("stamp-{name}"), "cost": cost}));
        let capacity = soft.map_or(json!({}), |soft| json!({"soft": soft}));
        hubs.push(json!({"name": format!("{name}.example"), "stamp": format!("stamp-{name}"), "capacity": capacity}));
        rows.extend((0..devices).map(|index| format!("{name}{index},{name}.example\n")));
    }
    let topology = json!({"stamps": stamps, "hubs": hubs}).to_string();
    for (command, file, text) in [("apply -f", "topology.json", topology), ("import", "devices.csv", rows)] {
        std::fs::write(dir.path().join(file), text).unwrap();
        cli.ok(&format!("{command} {}", dir.path().join(file).display()));
    }
    (cluster, cli)
}

fn column(rows: &Value, key: &str) -> Vec<Value> {
    rows.as_array().unwrap().iter().map(|row| row[key].clone()).collect()
}

async fn wait_for_phase(cli: &Cli, phase: &str) {
    let is_reached = || column(&cli.json("migrate list"), "phase").iter().all(|current| current == phase);
    eventually(|| async { is_reached().then_some(()) }).await.expect(phase);
}

#[tokio::test(flavor = "multi_thread")]
async fn uneven_hubs_are_balanced_once() {
    let (_cluster, cli) = start(Some(1_000)).await;
    let text = cli.ok("balance --verbose");
    assert!(text.contains("a.example -> c.example: 163 devices, 2 s, -1.63 EUR per month"), "{text}");
    assert!(text.contains("the source is at 95.0% and the target is at 38.0%"), "{text}");
    assert!(cli.run("balance --create --cut-over --rate 5").err.contains("a cut-over has no rate"));
    assert_eq!(cli.json("migrate list"), json!([]));

    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| cli.ok("balance --create --cut-over"));
        }
    });
    let migrations = cli.json("migrate list");
    assert_eq!(column(&migrations, "phase"), ["STAGED"; 2]);
    assert_eq!(column(&migrations, "population"), [163, 144]);
    assert_eq!(column(&cli.json("capacity")["hubs"], "devices"), [950, 400, 380]);

    for (command, phase) in [("start", "SETTLING"), ("complete --stragglers 200", "COMPLETED")] {
        for no in [1, 2] {
            cli.ok(&format!("migrate {command} {no}"));
            assert_eq!(cli.json("balance")["moves"], json!([]));
        }
        wait_for_phase(&cli, phase).await;
    }
    assert_eq!(column(&cli.json("capacity")["hubs"], "devices"), [643, 544, 543]);
    assert!(cli.ok("balance").contains("balanced, nothing to move"));
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_capacity_is_explained() {
    let (_cluster, cli) = start(None).await;
    assert_eq!(column(&cli.json("balance")["hubs"], "capacity"), [1_000_000; 3]);
    for (hub, soft) in [("a", 950), ("b", 400), ("c", 380)] {
        cli.ok(&format!("hub update {hub}.example --soft {soft}"));
    }
    assert!(cli.fail("balance").contains("193 seats missing to get down to 90%"));
    cli.ok("hub update a.example --soft 900");
    assert!(cli.fail("balance").contains("50 seats missing on `a.example`"));
    assert!(cli.fail("balance --empty c.example --create").contains("380 seats missing"));
    assert_eq!(cli.json("migrate list"), json!([]));
    assert_eq!(column(&cli.json("hub list"), "state"), ["ACTIVE"; 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn emptied_stamp_is_not_refilled() {
    let (_cluster, cli) = start(Some(1_000)).await;
    cli.ok("stamp update stamp-a --label region=north");
    assert!(cli.run("balance --empty stamp-a").out.contains("`--across=region`"));
    assert!(cli.run("balance --across regoin").err.contains("no stamp has the label `regoin`"));
    let plan = cli.json("balance --empty stamp-a --across region --create --cut-over --automatic");
    assert_eq!(plan["devices"], 950);
    wait_for_phase(&cli, "SETTLING").await;
    assert_eq!(column(&cli.json("capacity")["hubs"], "devices"), column(&plan["hubs"], "devices_after"));
    assert_eq!(column(&cli.json("stamp list"), "state"), ["CORDONED", "ACTIVE", "ACTIVE"]);
    assert!(cli.ok("balance --across region").contains("balanced, nothing to move"));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_eligible_devices_are_picked() {
    let (_cluster, cli) = start(Some(1_000)).await;
    for device in ["plain", "edge --label iot-edge=true", "off --status disabled", "busy"] {
        cli.ok(&format!("device assign {device} --hub a.example --label ring=1"));
    }
    cli.ok("migrate create --to b.example busy");
    let plan = cli.json("balance --label ring=1 --create");
    assert_eq!((&plan["pending_devices"], &plan["meets_goal"]), (&json!(1), &json!(false)));
    assert_eq!(column(&cli.json("migrate members 2"), "device_id"), ["plain"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_run_is_finished() {
    use berth_proto::v1::{self, migration_place::Place, migration_spec::Population};

    let (cluster, cli) = start(Some(1_000)).await;
    let spec = v1::MigrationSpec {
        population: Some(Population::Listed(v1::ListedPopulation {})),
        target: Some(v1::MigrationPlace { place: Some(Place::Hub("c.example".to_owned())) }),
        ..Default::default()
    };
    let display_name = "berth balance from a.example".to_owned();
    let request = v1::CreateMigrationRequest { display_name, spec: Some(spec), ..Default::default() };
    let mut client =
        v1::migration_service_client::MigrationServiceClient::new(cluster.long_timeout_channel(0));
    for _ in 0..2 {
        client.create_migration(request.clone()).await.unwrap();
    }
    cli.ok("migrate stage 1 a1 a2 a3");
    cli.ok("balance --create");
    let migrations = cli.json("migrate list");
    assert_eq!(column(&migrations, "phase"), ["STAGED", "CANCELLED", "STAGED", "STAGED"]);
    assert_eq!(column(&migrations, "population"), [3, 0, 160, 144]);
}
