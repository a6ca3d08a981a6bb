//! The drift list shows a second identity that is in use, and does not advise its deletion.

use berth_azure::IfMatch;
use berth_azure::hub::DeviceStatus;
use berth_proto::v1::{self, DriftClass};
use berth_sim::{apply, simulated};

use crate::app::Answer;
use crate::bed::helpers::{A, B, printed_commands};
use crate::bed::{AzureBed, device};

const ID: &str = "unit-000000";

async fn drift_after_sweep(bed: &AzureBed) -> Vec<DriftClass> {
    bed.finish_sweep().await;
    let drifts = bed.client.list_drift(v1::ListDriftRequest::default()).await.unwrap().drifts;
    drifts.iter().map(v1::DriftRecord::class).collect()
}

#[apply(simulated!)]
async fn rollback_does_not_hide_the_copy_of_a_revoked_device() {
    let bed = AzureBed::realistic().await;
    bed.create_group().await;
    bed.register_by_group(ID).await;
    bed.finish_sweep().await;
    bed.set_outage(A, true).await;
    bed.berth(&format!("hub offline {A}")).await;
    bed.berth(&format!("evacuate {A} --to {B} --source-lost --reason outage")).await;
    bed.point_at(B).await;
    bed.within(5, async || bed.dps.registration(&ID.parse().unwrap()).await.is_err()).await;
    bed.register_by_group(ID).await;
    bed.await_status("1 of 1 confirmed").await;
    let mut identity = bed.hubs[B].identity(&device(ID)).await.unwrap();
    identity.status = Some(DeviceStatus::Disabled);
    bed.hubs[B].put_identity(&identity, &IfMatch::Any).await.unwrap();
    bed.hint(ID).await;

    bed.set_outage(A, false).await;
    bed.berth(&format!("hub update {A} --state active")).await;
    bed.connect(ID, A).await;
    bed.berth("migrate rollback 1 --follow").await;
    assert!(drift_after_sweep(&bed).await.contains(&DriftClass::Duplicate));
    bed.stop().await;
}

#[apply(simulated!)]
async fn connected_identity_is_no_duplicate() {
    let bed = AzureBed::with_individuals(1).await;
    bed.create_identities(&[ID.to_owned()], B).await;
    bed.connect(ID, B).await;
    assert_eq!(drift_after_sweep(&bed).await, [DriftClass::Pending]);

    let (_, refusal) = bed.try_berth(&format!("reconcile resolve {ID} --adopt")).await;
    assert!(refusal.contains("delete its outdated record in DPS first"), "{refusal}");

    // This is the manual's remedy.
    bed.delete_record(ID).await;
    bed.pass_minutes(1, 30).await;
    bed.hint(ID).await;
    bed.berth(&format!("reconcile resolve {ID} --adopt")).await;
    bed.finish_sweep().await;
    assert_eq!(bed.mapping(ID).await.hub, B);
    bed.stop().await;
}

#[apply(simulated!)]
async fn check_of_a_device_keeps_its_connected_identity_listed() {
    let bed = AzureBed::with_individuals(1).await;
    bed.create_identities(&[ID.to_owned()], B).await;
    bed.connect(ID, B).await;
    assert_eq!(drift_after_sweep(&bed).await, [DriftClass::Pending]);
    for _ in 0..2 {
        bed.pass_minutes(1, 30).await;
        bed.hint(ID).await;
        assert_eq!(bed.drifted_ids().await, [ID]);
    }
    let (_, output) = bed.try_berth(&format!("reconcile device {ID}")).await;
    assert!(output.contains(&format!("PENDING (also on {B})")), "{output}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn connected_identity_cannot_be_enforced() {
    let bed = AzureBed::with_individuals(1).await;
    bed.create_identities(&[ID.to_owned()], B).await;
    bed.connect(ID, B).await;
    bed.finish_sweep().await;

    let drifts = bed.client.list_drift(v1::ListDriftRequest::default()).await.unwrap().drifts;
    assert!(drifts[0].second_identity);
    assert_eq!(Vec::from_iter(drifts[0].resolutions()), [v1::DriftResolution::Dismiss]);
    let (code, output) = bed.try_berth(&format!("reconcile resolve {ID} --enforce")).await;
    assert!(code != 0 && output.contains("nothing to rewrite"), "{output}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn revocation_makes_a_connected_identity_a_duplicate_without_a_read() {
    let bed = AzureBed::with_individuals(1).await;
    bed.create_identities(&[ID.to_owned()], B).await;
    bed.connect(ID, B).await;
    assert_eq!(drift_after_sweep(&bed).await, [DriftClass::Pending]);

    bed.set_outage(B, true).await;
    bed.set_identities(&[ID.to_owned()], DeviceStatus::Disabled).await;
    bed.pass_minutes(1, 30).await;
    bed.hint(ID).await;
    let (_, output) = bed.try_berth("reconcile drift").await;
    assert!(output.contains("DUPLICATE") && output.contains("still admit it"), "{output}");
    bed.stop().await;
}

/// An operator copies the identity to the second hub, gives the device that host name, and deletes the old identity.
async fn with_carried_device() -> AzureBed {
    let bed = AzureBed::with_individuals(1).await;
    bed.create_identities(&[ID.to_owned()], B).await;
    bed.connect(ID, B).await;
    bed.delete_identities(&[ID.to_owned()], A).await;
    bed
}

#[apply(simulated!)]
async fn carried_device_is_neither_retired_nor_denied() {
    let bed = with_carried_device().await;
    assert_eq!(drift_after_sweep(&bed).await, [DriftClass::Pending]);
    let response = bed.hint(ID).await;
    assert!(response.drift.is_some_and(|drift| !drift.second_identity), "it is the only identity");
    assert_eq!(drift_after_sweep(&bed).await, [DriftClass::Pending]);
    assert!(bed.are_at(&[ID.to_owned()], Some(A)));
    assert_eq!(bed.invoke_within(ID, 30).await.answer(), Answer::Temporary);
    bed.stop().await;
}

#[apply(simulated!)]
async fn advice_for_a_carried_and_retired_device_makes_it_reachable() {
    let bed = with_carried_device().await;
    // The device has a record, so it is retired while its new hub is down.
    bed.set_outage(B, true).await;
    bed.hint(ID).await;
    bed.within(1, async || bed.are_at(&[ID.to_owned()], None)).await;
    bed.set_outage(B, false).await;
    bed.connect(ID, B).await;
    assert_eq!(drift_after_sweep(&bed).await, [DriftClass::Pending]);
    assert_eq!(bed.invoke_within(ID, 30).await.answer(), Answer::Temporary);

    let (_, output) = bed.try_berth(&format!("reconcile device {ID}")).await;
    let [command] = printed_commands(&output)[..] else { panic!("{output}") };
    bed.berth(command).await;
    bed.finish_sweep().await;
    assert!(bed.are_at(&[ID.to_owned()], Some(B)));
    bed.stop().await;
}

#[apply(simulated!)]
async fn carried_device_is_retired_after_its_last_identity_is_deleted() {
    let bed = with_carried_device().await;
    bed.finish_sweep().await;
    bed.delete_identities(&[ID.to_owned()], B).await;
    bed.pass_minutes(1, 30).await;
    bed.hint(ID).await;
    bed.within(1, async || bed.are_at(&[ID.to_owned()], None)).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn later_sweep_notices_that_a_duplicate_is_in_use() {
    let bed = AzureBed::with_individuals(1).await;
    bed.create_identities(&[ID.to_owned()], B).await;
    assert_eq!(drift_after_sweep(&bed).await, [DriftClass::Duplicate]);

    bed.connect(ID, B).await;
    assert_eq!(drift_after_sweep(&bed).await, [DriftClass::Pending]);
    bed.stop().await;
}
