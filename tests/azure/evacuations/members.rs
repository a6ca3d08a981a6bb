//! Members that enroll through a group, have another registration ID, or are still in their boxes.

use std::time::Duration;

use berth_client::v1::DriftClass;
use berth_emulator::Command;
use berth_sim::{apply, simulated};

use crate::bed::migration::MigrationTest;
use crate::bed::{DPS, HUBS};
use crate::moves::boxed::{assert_redirected, empty_hub};
use crate::moves::groups::{self, A, B, command};
use crate::moves::registration_ids::{DEVICES, PER_KIND, call_hook, drift, fleet, imported};

#[apply(simulated!)]
async fn pointed_group_leaves_a_lost_hub() {
    let mut test = MigrationTest::with_groups(&["meters"]).await;
    test.bed.run(Command::Outage { service: A.to_owned(), out: true }).await;
    let output = test.bed.berth(&format!("evacuate {A} --to {B} --source-lost --reason outage")).await;
    assert!(output.contains(&command("meters", B)), "{output}");
    test.wait_for_reason(&command("meters", B)).await;
    assert!(!test.bed.azure.calls().contains_key(&("dps.registration.delete", 204)));
    test.point("meters", B).await;
    test.wait_for_settled(groups::DEVICES).await;
    test.stop().await;
}

#[apply(simulated!)]
async fn evacuation_learns_ids_of_members_and_locks_none_out() {
    let mut test = imported().await;
    let epoch = test.bed.mapping("boiler-000000").await.epoch;
    let outage = |out| Command::Outage { service: DPS.to_owned(), out };
    test.bed.run(outage(true)).await;
    test.evacuate().await;
    // Members without a registration ID settle without DPS at first.
    test.wait_for_settled(PER_KIND).await;
    assert_eq!(call_hook(&test.bed, "boiler-000000", "sn-000000").await, 200);
    assert_eq!(drift(&test.bed).await, [("boiler-000000".to_owned(), DriftClass::HubNotLinked)]);
    test.bed.run(outage(false)).await;
    let updated = async {
        while test.enrollment_writes().await != (u64::from(DEVICES), 1) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(90), updated).await.expect("every enrollment is updated once");
    test.register_all(&fleet().map(|(_, id)| id).collect::<Vec<_>>(), HUBS[1]).await;
    test.wait_for_settled(DEVICES).await;
    for (device, _) in fleet() {
        assert_eq!(test.bed.mapping(&device).await.epoch, epoch + 1, "{device}");
    }
    test.stop().await;
}

#[apply(simulated!)]
async fn second_evacuation_does_not_wait_for_a_boxed_device() {
    let (bed, advice) = empty_hub(&format!("evacuate {A} --to {B} --source-lost --reason outage")).await;
    bed.berth(&advice).await;
    assert_redirected(bed).await;
}
