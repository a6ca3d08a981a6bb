//! An app that waits for a device spends little of Azure's quotas, and does not block that device.

use std::time::Duration;

use berth_azure::hub::DeviceStatus;
use berth_emulator::{Clock as _, Command};
use berth_sim::{apply, simulated};

use crate::app::{Answer, Operation};
use crate::bed::helpers::{A, B};
use crate::bed::{AzureBed, ids};

const ID: &str = "unit-000000";

#[apply(simulated!)]
async fn sleeping_member_is_called_three_times() {
    let bed = AzureBed::with_individuals(1).await;
    bed.berth(&format!("migrate create --from {A} --to {B} --automatic")).await;
    bed.await_instructed(1).await;
    let _hold = bed.clock.hold();
    let operation = bed.invoke_within(ID, 10).await;
    assert_eq!((operation.answer(), operation.hub_calls), (Answer::Offline, 3));
}

#[apply(simulated!)]
async fn late_evacuee_is_called_once() {
    call_late_evacuee("offline").await;
}

#[apply(simulated!)]
async fn late_evacuee_is_not_awaited_although_its_check_fails() {
    call_late_evacuee("cordon").await;
}

async fn call_late_evacuee(source_verb: &str) {
    let bed = AzureBed::with_individuals(1).await;
    bed.run(Command::Outage { service: A.to_owned(), out: true }).await;
    bed.berth(&format!("hub {source_verb} {A}")).await;
    bed.berth(&format!("evacuate {A} --to {B} --source-lost --reason test")).await;
    bed.within(1, async || bed.count_calls("dps.registration.delete") > 0).await;
    bed.pass_minutes(1, 30).await;
    // The finding is cached for a minute, and its age must not matter.
    for _ in 0..7 {
        let operation = bed.invoke_within(ID, 30).await;
        assert_eq!((operation.end, operation.hub_calls), (Some(Answer::Temporary), 1));
        bed.clock.advance(Duration::from_secs(9));
    }
}

#[apply(simulated!)]
async fn early_call_does_not_block_a_new_device() {
    let bed = AzureBed::realistic().await;
    assert_eq!(bed.invoke_within(ID, 10).await.answer(), Answer::NotFound);
    bed.seed("unit-", A, 1).await;
    bed.connect(ID, A).await;
    bed.clock.advance(Duration::from_secs(2));
    assert_eq!(bed.invoke_within(ID, 10).await.answer(), Answer::Success);
}

#[apply(simulated!)]
async fn early_call_does_not_block_an_enabled_device() {
    let bed = AzureBed::with_individuals(1).await;
    bed.set_identities(&[ID.to_owned()], DeviceStatus::Disabled).await;
    assert_eq!(bed.invoke_within(ID, 10).await.answer(), Answer::NotFound);
    bed.set_identities(&[ID.to_owned()], DeviceStatus::Enabled).await;
    bed.connect(ID, A).await;
    bed.clock.advance(Duration::from_secs(2));
    assert_eq!(bed.invoke_within(ID, 10).await.answer(), Answer::Success);
}

#[apply(simulated!)]
async fn reports_that_wait_for_a_registry_spare_dps() {
    let bed = AzureBed::with_individuals(30).await;
    let devices = Vec::from_iter(ids("unit-", 30));
    bed.set_identities(&devices, DeviceStatus::Disabled).await;
    let before = bed.count_calls("dps.");
    let mut operations = Vec::from_iter(devices.iter().map(|id| Operation::new(&bed, id)));
    bed.drive(&mut operations, 120).await;
    assert!(operations.iter().all(|operation| operation.answer() == Answer::NotFound));
    assert!(bed.count_calls("dps.") - before <= 3 * 30, "{:?}", bed.azure.calls());
}
