//! Followers pass the devices of the reports that they refuse to the leader.

use berth_client::v1::{HubObservation, ReportFinding, ReportRequest};
use berth_client::{Client, Options};
use berth_emulator::Command;
use berth_proto::v1::lookup_response::Result::Found;
use berth_tests::azure::{Azure, DPS, QUOTA_FACTOR};
use berth_tests::process::{Cluster, ClusterOptions, eventually};
use futures_util::{StreamExt, stream};

use crate::backups::hold::run;
use crate::common::binary;
use crate::moves::cut_overs::HUBS;
use crate::moves::handover::populate;

const DEVICES: u32 = 120;

#[tokio::test(flavor = "multi_thread")]
async fn devices_that_were_reported_once_to_a_follower_are_followed() {
    let azure = Azure::start(&HUBS.map(str::to_owned), 1).await;
    let extra_config =
        azure.node_config().replace(&format!("quota_factor = {QUOTA_FACTOR}"), "quota_factor = 1");
    let options = ClusterOptions { extra_config, ..Default::default() };
    let cluster = Cluster::start(binary(), 3, options);
    cluster.wait_all_ready().await;
    populate(&cluster, &azure, 0).await;
    let (dps, hub, prefix) = (DPS.to_owned(), HUBS[0].to_owned(), "unit-".to_owned());
    let seed = Command::Seed { dps, hub, prefix, registration_prefix: None, first: 0, count: DEVICES };
    azure.running().command(seed).await.unwrap();
    run(&cluster, "reconcile sweep --watch");
    let ids = Vec::from_iter((0..DEVICES).map(|number| format!("unit-{number:06}")));
    for id in &ids {
        let place =
            Command::Place { dps: DPS.to_owned(), registration_id: id.clone(), hub: HUBS[1].to_owned() };
        azure.running().command(place).await.unwrap();
    }

    let follower = cluster.endpoints()[(cluster.leader().await + 1) % 3].to_string();
    let client = Client::connect(&[follower], Options::default()).unwrap();
    let lookup = async |id: &str| match client.lookup(id, None).await.unwrap().result {
        Some(Found(found)) => found,
        other => panic!("{other:?}"),
    };
    let reports = stream::iter(&ids).map(async |id| {
        let found = lookup(id).await;
        let observation = HubObservation::NotFound.into();
        let report = ReportRequest { device_id: id.clone(), hub: found.hub, epoch: found.epoch, observation };
        client.report(report).await.unwrap().finding()
    });
    let findings: Vec<_> = reports.buffered(16).collect().await;
    assert!(findings.contains(&ReportFinding::NotVerified), "the budget must refuse some reports");
    for id in &ids {
        eventually(|| async { (lookup(id).await.hub == HUBS[1]).then_some(()) }).await.unwrap();
    }
}
