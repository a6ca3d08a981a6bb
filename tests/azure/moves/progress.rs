//! The progress and the advice of a move are true of its devices.

use berth_azure::hub::DeviceStatus;
use berth_sim::{apply, simulated};

use crate::bed::helpers::{A, B};
use crate::bed::{AzureBed, DPS, fail};

const UNIT: &str = "unit-000000";

async fn start_move(bed: &AzureBed, flags: &str) {
    bed.berth(&format!("migrate create --from {A} --to {B} --automatic {flags}")).await;
}

#[apply(simulated!)]
async fn sleeping_devices_do_not_block_a_move() {
    let bed = AzureBed::with_individuals(2).await;
    start_move(&bed, "--nudge reprovision").await;
    bed.await_status("the device is offline").await;
    assert!(bed.json("migrate status 1").await["blocker"].is_null());
    bed.stop().await;
}

#[apply(simulated!)]
async fn rollback_counts_the_lookups_that_are_back() {
    let bed = AzureBed::with_individuals(2).await;
    start_move(&bed, "").await;
    bed.await_instructed(2).await;
    bed.place_all(&[UNIT.to_owned()], B).await;
    bed.await_status("1 of 2 confirmed").await;
    bed.set_outage(DPS, true).await;
    bed.berth("migrate rollback 1").await;
    bed.await_status("0 of 2 returned; 1 lookup back at the source").await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn revoked_and_deleted_device_is_to_be_removed() {
    let bed = AzureBed::with_individuals(1).await;
    bed.set_identities(&[UNIT.to_owned()], DeviceStatus::Disabled).await;
    bed.finish_sweep().await;
    bed.decommission(UNIT, A).await;
    let (_, diagnosis) = bed.try_berth(&format!("reconcile device {UNIT}")).await;
    assert!(diagnosis.contains("berth device remove"), "{diagnosis}");
    start_move(&bed, "").await;
    assert!(!bed.await_status("berth device remove").await.contains("enable the identity"));
    bed.stop().await;
}

#[apply(simulated!)]
async fn enrollment_without_its_key_is_not_written() {
    let bed = AzureBed::with_individuals(1).await;
    bed.run(fail("dps.enrollment.attestation", 200, Some(r#"{"type":"symmetricKey"}"#), 1_000)).await;
    start_move(&bed, "").await;
    bed.await_status("without its primary key").await;
    assert_eq!(bed.count_calls("dps.enrollment.bulk") + bed.count_calls("dps.enrollment.put"), 0);
    bed.stop().await;
}

#[apply(simulated!)]
async fn balance_counts_the_retired_devices_of_a_source() {
    let bed = AzureBed::with_individuals(4).await;
    bed.decommission(UNIT, A).await;
    bed.finish_sweep().await;
    assert!(bed.berth("balance").await.contains("includes 1 retired device"));
    bed.stop().await;
}
