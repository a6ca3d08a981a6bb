//! If DPS has no record of a device, an unused copy of its identity is not the device.

use berth_azure::hub::DeviceStatus;
use berth_azure::{DeviceKey, SharedKey};
use berth_emulator::Command;
use berth_proto::v1;
use berth_sim::{apply, simulated};
use v1::MappingStatus::{self, Assigned, Disabled, Unassigned};

use crate::bed::helpers::{A, B, printed_commands};
use crate::bed::{AzureBed, fail};

const UNIT: &str = "unit-000000";

fn unit() -> [String; 1] {
    [UNIT.to_owned()]
}

/// Starts with a device on the first hub, and its copy on the second.
async fn with_copy() -> AzureBed {
    let bed = AzureBed::with_individuals(1).await;
    bed.create_identities(&unit(), B).await;
    bed
}

async fn evacuate(bed: &AzureBed) {
    bed.berth(&format!("evacuate {A} --to {B} --source-lost --reason outage")).await;
    bed.pass_minutes(2, 5).await;
}

async fn assert_swept(bed: &AzureBed, hub: &str, status: MappingStatus) {
    bed.finish_sweep().await;
    let mapping = bed.mapping(UNIT).await;
    assert_eq!((mapping.hub.as_str(), mapping.status()), (hub, status));
}

async fn retired_at_standby() -> AzureBed {
    let bed = with_copy().await;
    bed.decommission(UNIT, A).await;
    assert_swept(&bed, A, Unassigned).await;
    evacuate(&bed).await;
    assert_swept(&bed, B, Unassigned).await;
    bed
}

#[apply(simulated!)]
async fn call_does_not_move_a_deleted_device_to_its_leftover() {
    let bed = with_copy().await;
    bed.decommission(UNIT, A).await;
    bed.report_not_found(UNIT).await;
    assert_eq!(bed.mapping(UNIT).await.hub, A);
    bed.stop().await;
}

#[apply(simulated!)]
async fn standby_revives_no_retired_device() {
    let bed = retired_at_standby().await;
    bed.pass_minutes(16, 60).await;
    bed.reach(v1::MigrationPhase::Completed).await;
    assert_eq!(bed.report_not_found(UNIT).await.finding(), v1::ReportFinding::Negative);
    assert_swept(&bed, B, Unassigned).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn connection_at_the_standby_revives_a_retired_device() {
    let bed = retired_at_standby().await;
    bed.connect(UNIT, B).await;
    assert_swept(&bed, B, Assigned).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn restored_hub_revives_a_device_that_had_moved_there() {
    let bed = AzureBed::with_individuals(1).await;
    bed.berth(&format!("migrate create {UNIT} --to {B} --automatic")).await;
    bed.place_all(&unit(), B).await;
    bed.reach(v1::MigrationPhase::Completed).await;
    bed.decommission(UNIT, B).await;
    assert_swept(&bed, B, Unassigned).await;
    bed.create_identities(&unit(), B).await;
    assert_swept(&bed, B, Assigned).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn rollback_revives_no_device_that_was_retired_at_the_target() {
    let bed = with_copy().await;
    evacuate(&bed).await;
    let keys = bed.dps.attestation(&UNIT.parse().unwrap()).await.unwrap().symmetric_key.unwrap();
    let key = DeviceKey::Held(SharedKey::decode(&keys.primary.unwrap()).unwrap());
    bed.register_with(UNIT, key).await;
    bed.await_status("1 of 1 confirmed").await;
    bed.decommission(UNIT, B).await;
    bed.hint(UNIT).await;
    bed.within(10, async || bed.mapping(UNIT).await.status() == Unassigned).await;
    bed.berth("migrate rollback 1").await;
    bed.reach(v1::MigrationPhase::RolledBack).await;
    assert_eq!(bed.azure.identities(A).len(), 1);
    assert_swept(&bed, A, Unassigned).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn copy_is_adopted_only_by_id() {
    let bed = with_copy().await;
    bed.decommission(UNIT, A).await;
    assert_swept(&bed, A, Unassigned).await;
    let (code, output) = bed.try_berth("reconcile resolve --class pending --adopt").await;
    assert_eq!((code, bed.mapping(UNIT).await.status()), (1, Unassigned), "{output}");
    bed.berth(printed_commands(&output)[0]).await;
    assert_swept(&bed, B, Assigned).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn return_of_a_retired_device_ends_the_pending_entry_of_its_copy() {
    let bed = with_copy().await;
    bed.decommission(UNIT, A).await;
    assert_swept(&bed, A, Unassigned).await;
    assert!(bed.berth("reconcile drift").await.contains("PENDING"));
    bed.create_identities(&unit(), A).await;
    bed.hint(UNIT).await;
    bed.within(1, async || bed.mapping(UNIT).await.status() == Assigned).await;
    let drift = bed.berth("reconcile drift").await;
    assert!(!drift.contains("PENDING"), "{drift}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn straggler_that_is_connected_to_its_returned_hub_can_be_adopted() {
    let bed = with_copy().await;
    evacuate(&bed).await;
    bed.connect(UNIT, A).await;
    bed.hint(UNIT).await;
    assert_eq!(
        bed.try_berth(&format!("reconcile resolve {UNIT} --adopt")).await.0,
        1,
        "its migration is open"
    );
    bed.berth("migrate complete 1 --stragglers 1").await;
    bed.reach(v1::MigrationPhase::Completed).await;
    assert_swept(&bed, B, Assigned).await;
    bed.berth("reconcile resolve --class wrong-hub --adopt").await;
    assert_swept(&bed, A, Assigned).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn connected_copy_ends_no_revocation() {
    let bed = with_copy().await;
    bed.set_identities(&unit(), DeviceStatus::Disabled).await;
    assert_swept(&bed, A, Disabled).await;
    bed.decommission(UNIT, A).await;
    bed.connect(UNIT, B).await;
    assert_swept(&bed, A, Disabled).await;
    bed.try_berth(&format!("reconcile resolve {UNIT} --adopt")).await;
    evacuate(&bed).await;
    assert_swept(&bed, B, Disabled).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn printed_command_maps_a_member_that_has_fallen_back() {
    let bed = with_copy().await;
    bed.delete_record(UNIT).await;
    bed.connect(UNIT, B).await;
    bed.berth(&format!("migrate create {UNIT} --to {B} --accept TWIN_NOT_CARRIED")).await;
    bed.berth("migrate start 1").await;
    bed.await_status("1 of 1 confirmed").await;

    bed.run(Command::Disconnect { hub: B.to_owned(), device: UNIT.to_owned() }).await;
    bed.connect(UNIT, A).await;
    let (_, output) = bed.try_berth(&format!("reconcile device {UNIT}")).await;
    bed.berth(printed_commands(&output).first().expect(&output)).await;
    assert_swept(&bed, A, Assigned).await;
    bed.stop().await;
}

/// Evacuates a member that has no record and connects to its copy. The source then opens again.
async fn evacuated_to_copy() -> AzureBed {
    let bed = with_copy().await;
    bed.delete_record(UNIT).await;
    evacuate(&bed).await;
    bed.connect(UNIT, B).await;
    bed.berth(&format!("hub update {A} --state active")).await;
    bed
}

async fn assert_rollback_waits(bed: &AzureBed) {
    bed.pass_minutes(1, 5).await;
    let status = bed.berth("migrate status 1").await;
    assert!(status.contains("0 of 1 returned"), "{status}");
    bed.await_status("is connected to the target").await;
}

#[apply(simulated!)]
async fn rollback_waits_for_a_member_that_uses_its_copy() {
    let bed = evacuated_to_copy().await;
    bed.berth("migrate rollback 1").await;
    assert_rollback_waits(&bed).await;
    // The target still shows the old connection.
    bed.connect(UNIT, A).await;
    bed.await_status("ROLLED_BACK").await;
    assert_swept(&bed, A, Assigned).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn rollback_does_not_disconnect_a_member_from_its_copy() {
    let bed = evacuated_to_copy().await;
    bed.berth("migrate rollback 1 --disconnect 10s").await;
    assert_rollback_waits(&bed).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn rollback_stops_waiting_for_a_copy_if_the_target_fails() {
    let bed = evacuated_to_copy().await;
    bed.berth("migrate rollback 1").await;
    assert_rollback_waits(&bed).await;
    bed.run(Command::Outage { service: B.to_owned(), out: true }).await;
    bed.await_status("ROLLED_BACK").await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn rollback_does_not_wait_for_a_target_that_throttles() {
    let bed = with_copy().await;
    bed.delete_record(UNIT).await;
    evacuate(&bed).await;
    bed.berth(&format!("hub update {A} --state active")).await;
    let Command::FailNext { mut fault } = fail("hub.twin.get", 429, None, 10_000) else { unreachable!() };
    fault.host = Some(B.to_owned());
    bed.run(Command::FailNext { fault }).await;
    bed.berth("migrate rollback 1").await;
    bed.await_status("ROLLED_BACK").await;
    bed.stop().await;
}
