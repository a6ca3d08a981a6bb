//! The output of the commands during an evacuation.

use berth_emulator::Command;
use berth_proto::v1;
use berth_proto::v1::migration_service_client::MigrationServiceClient;
use berth_tests::azure::device;
use berth_tests::process::{Cluster, ClusterOptions};
use serde_json::{Value, json};

use crate::common::binary;
use crate::moves::cut_overs::HUBS;
use crate::moves::progress::{DEVICES, assert_says, progress, start, status_when};
use crate::operations::monitoring::{create_fleet, run, try_run, wait_for, wait_for_condition};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn evacuation_counts_only_devices_that_moved() {
    let (azure, cluster) = start().await;
    let (cli, [source, target]) = (cluster.cli(0), HUBS);
    let evacuate = format!("evacuate {source} --to {target} --reason test");
    let unreachable = cli.json(&evacuate)["unreachable"].clone();
    assert_eq!((&unreachable["devices"], &unreachable["takes_ms"]), (&json!(DEVICES), &Value::Null));
    assert_says(&unreachable, &["until each next registers", "--nudge"]);
    let status = status_when(&cli, 1, |status| status["phase"] == "SETTLING").await;
    assert_eq!(status["progress"], progress(DEVICES, 0));
    assert_says(&status["history"], &["lookups switched for 4 members", "confirmed 0 of 4"]);

    azure.place_devices(vec![(device(0), target.to_owned())]).await;
    status_when(&cli, 1, |status| status["progress"]["confirmed"] == 1).await;
    cli.ok("migrate complete 1 --stragglers 3");
    assert_says(&cli.run("migrate watch 1").err, &["confirmed only 1 of 4"]);
    cli.fail("migrate watch 1 --require-confirmed");
    let ended = cli.json("migrate status 1");
    assert_eq!((&ended["progress"], &ended["waves"][0]["progress"]), (&progress(4, 1), &progress(4, 1)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nudged_evacuation_is_confirmed() {
    let (azure, cluster) = start().await;
    let (cli, [source, target]) = (cluster.cli(0), HUBS);
    let started = cli.json(&format!("evacuate {source} --to {target} --reason test --nudge reprovision"));
    assert!(started["unreachable"]["takes_ms"].is_u64(), "{started}");
    status_when(&cli, 1, |status| status["progress"] == progress(DEVICES, DEVICES)).await;
    azure.wait_until(|status| status["hubs"][1]["connected"] == DEVICES).await;
    cli.ok("migrate complete 1");
    assert_eq!(cli.json("migrate watch 1 --require-confirmed")["caveats"], json!([]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_source_suggests_source_lost() {
    let (azure, cluster) = start().await;
    let (cli, [source, target]) = (cluster.cli((cluster.leader().await + 1) % 3), HUBS);
    let evacuate = format!("evacuate {source} --to {target} --reason test");
    azure.running().command(Command::Outage { service: source.to_owned(), out: true }).await.unwrap();
    assert_says(
        &cli.ok(&format!("{evacuate} --dry-run")),
        &["until the source returns", "with --source-lost"],
    );
    assert_eq!(cli.json(&evacuate)["unreachable"]["hubs_down"], json!([source]));
    status_when(&cli, 1, |status| status["waiting"].to_string().contains("--source-lost")).await;

    cli.ok("migrate rollback 1");
    let plan = cli.ok(&format!("{evacuate} --source-lost --dry-run"));
    assert_says(&plan, &["initial twin", "old identity", "registrations a minute", "hub failover"]);
    cli.ok(&format!("{evacuate} --source-lost"));
    status_when(&cli, 2, |status| status["progress"] == progress(DEVICES, DEVICES)).await;
}

#[tokio::test]
async fn limit_on_open_migrations_warns_first_and_admits_an_evacuation() {
    let cluster = Cluster::start(binary(), 1, ClusterOptions::production());
    cluster.wait_all_ready().await;
    create_fleet(&cluster);
    let create = "migrate create --from b.example.net --to a.example.net --cut-over";
    let mut client = MigrationServiceClient::new(cluster.long_timeout_channel(0));
    let first = client
        .get_migration(v1::GetMigrationRequest { name: "migrations/1".to_owned(), ..Default::default() });
    let spec = first.await.unwrap().into_inner().migration.unwrap().spec;
    for open in 2..=256 {
        let request = v1::CreateMigrationRequest { spec: spec.clone(), ..Default::default() };
        client.create_migration(request).await.unwrap();
        if open == 205 {
            wait_for_condition(&cluster, 0, "LIMIT_NEAR").await;
        }
    }
    assert!(try_run(&cluster, create).err.contains("256 migrations are open"));
    run(&cluster, "evacuate a.example.net --to b.example.net --reason outage");
    wait_for("the evacuation", || cluster.cli(0).json("lookup d2")["hub"] == "b.example.net").await;
}
