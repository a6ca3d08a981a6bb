//! The drift list shows a second identity that is in use, and does not advise its deletion.

use berth_azure::IfMatch;
use berth_azure::hub::DeviceStatus;
use berth_proto::v1::{self, DriftClass};

use crate::bed::helpers::{A, B};
use crate::bed::{AzureBed, device};

const ID: &str = "unit-000000";

async fn drift_after_sweep(bed: &AzureBed) -> Vec<DriftClass> {
    bed.finish_sweep().await;
    let drifts = bed.client.list_drift(v1::ListDriftRequest::default()).await.unwrap().drifts;
    drifts.iter().map(v1::DriftRecord::class).collect()
}

#[tokio::test]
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

#[tokio::test]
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

#[tokio::test]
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
    assert!(output.contains(&format!("PENDING ({B})")), "{output}");
    bed.stop().await;
}

#[tokio::test]
async fn connected_identity_cannot_be_enforced() {
    let bed = AzureBed::with_individuals(1).await;
    bed.create_identities(&[ID.to_owned()], B).await;
    bed.connect(ID, B).await;
    bed.finish_sweep().await;

    let drifts = bed.client.list_drift(v1::ListDriftRequest::default()).await.unwrap().drifts;
    assert_eq!(Vec::from_iter(drifts[0].resolutions()), [v1::DriftResolution::Dismiss]);
    let (code, output) = bed.try_berth(&format!("reconcile resolve {ID} --enforce")).await;
    assert!(code != 0 && output.contains("nothing to rewrite"), "{output}");
    bed.stop().await;
}

#[tokio::test]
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
