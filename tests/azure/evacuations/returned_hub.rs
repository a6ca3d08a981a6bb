//! An evacuation spares the records of a lost hub that has returned, so that DPS carries the twins.

use berth_emulator::Command;
use berth_sim::{apply, simulated};

use crate::bed::helpers::{A, B, printed_commands};
use crate::bed::{AzureBed, DPS, SCOPE, ids};

const DEVICES: u32 = 3;

async fn evacuate(bed: &AzureBed) -> String {
    bed.berth(&format!("hub offline {A}")).await;
    bed.berth(&format!("evacuate {A} --to {B} --source-lost --reason outage")).await
}

async fn with_lost_region() -> AzureBed {
    let bed = AzureBed::with_individuals(DEVICES).await;
    bed.set_outage(A, true).await;
    bed.set_outage(DPS, true).await;
    let plan = evacuate(&bed).await;
    assert!(plan.contains("unreachable until DPS is back"), "{plan}");
    bed.pass_minutes(1, 10).await;
    bed
}

async fn assert_spared(bed: &AzureBed) {
    bed.within(5, async || bed.enrolled_hub("unit-000002").await == B).await;
    bed.pass_minutes(2, 10).await;
    assert_eq!(bed.azure.assignments(SCOPE).len(), DEVICES as usize);
}

#[apply(simulated!)]
async fn hub_that_returns_with_dps_keeps_its_records() {
    let bed = with_lost_region().await;
    bed.run(Command::ClearFaults).await;
    assert_spared(&bed).await;
    bed.place_all(&Vec::from_iter(ids("unit-", DEVICES)), B).await;
    bed.await_status("3 of 3 confirmed").await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn new_leader_knows_that_the_hub_has_returned() {
    let bed = with_lost_region().await;
    bed.set_outage(A, false).await;
    let bed = bed.crash().await;
    bed.set_outage(DPS, false).await;
    assert_spared(&bed).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn printed_rollback_restores_the_lookups_while_dps_is_down() {
    let bed = with_lost_region().await;
    bed.set_outage(A, false).await;
    let status = bed.await_status("responds again").await;
    for command in printed_commands(status.lines().find(|line| line.contains("responds again")).unwrap()) {
        bed.berth(command).await;
    }
    bed.within(2, async || bed.are_at(&Vec::from_iter(ids("unit-", DEVICES)), Some(A))).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn hub_that_stays_down_loses_its_records() {
    let bed = with_lost_region().await;
    bed.set_outage(DPS, false).await;
    bed.within(5, async || bed.azure.assignments(SCOPE).is_empty()).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn rehearsal_deletes_the_records() {
    let bed = AzureBed::with_individuals(DEVICES).await;
    assert!(!evacuate(&bed).await.contains("DPS is back"));
    bed.within(5, async || bed.azure.assignments(SCOPE).is_empty()).await;
    assert!(!bed.berth("migrate status 1").await.contains("responds again"));
    bed.stop().await;
}
