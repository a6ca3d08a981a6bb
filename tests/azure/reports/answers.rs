//! An app is told "not found" only with proof, and soon after there is one.

use std::time::Duration;

use berth_azure::IfMatch;
use berth_emulator::{Clock as _, Command};
use berth_proto::v1::{DriftClass, MappingStatus, ReportFinding};
use berth_sim::{apply, simulated};
use berth_tests::process::eventually;

use crate::app::{Answer, Operation};
use crate::bed::helpers::{A, B};
use crate::bed::{AzureBed, DPS, HUBS, SCOPE, fail, ids, realistic_emulator};

const ID: &str = "unit-000000";

/// Starts with devices of DPS that were imported without their scope.
async fn with_imported(count: u32, registration_prefix: &str) -> AzureBed {
    let bed = AzureBed::realistic().await;
    bed.run(Command::Seed {
        dps: DPS.to_owned(),
        hub: A.to_owned(),
        prefix: "unit-".to_owned(),
        registration_prefix: Some(registration_prefix.to_owned()),
        first: 0,
        count,
    })
    .await;
    import(&bed, count).await;
    bed
}

/// Starts with imported devices of which Azure has no trace.
async fn with_deleted(count: u32) -> AzureBed {
    let bed = AzureBed::realistic().await;
    import(&bed, count).await;
    bed
}

async fn import(bed: &AzureBed, count: u32) {
    let path = bed.dir.path().join("fleet.csv");
    let rows = String::from_iter(ids("unit-", count).map(|id| format!("{id},{A}\n")));
    std::fs::write(&path, format!("device_id,hub\n{rows}")).unwrap();
    bed.berth(&format!("import {}", path.display())).await;
    bed.pass_minutes(1, 60).await;
}

async fn follow_twenty_moves(registration_prefix: &str) {
    let bed = with_imported(20, registration_prefix).await;
    bed.place_all(&Vec::from_iter(ids(registration_prefix, 20)), B).await;
    let mut operations = Vec::new();
    for id in ids("unit-", 20) {
        bed.connect(&id, B).await;
        operations.push(Operation::new(&bed, &id));
    }
    bed.drive(&mut operations, 30).await;
    assert_eq!(Vec::from_iter(operations.iter().map(Operation::answer)), [Answer::Success; 20]);
}

#[apply(simulated!)]
async fn imported_devices_are_followed_on_a_small_budget() {
    follow_twenty_moves("unit-").await;
}

#[apply(simulated!)]
async fn imported_devices_are_followed_under_other_registration_ids() {
    follow_twenty_moves("serial-").await;
}

#[apply(simulated!)]
async fn device_is_followed_although_dps_lags() {
    let bed = with_imported(1, "unit-").await;
    bed.run(Command::Lie { service: DPS.to_owned(), ms: 4_900 }).await;
    bed.place_all(&[ID.to_owned()], B).await;
    bed.connect(ID, B).await;
    assert_eq!(bed.invoke_within(ID, 10).await.answer(), Answer::Success);
}

#[apply(simulated!)]
async fn sighting_without_dps_ends_an_operation_as_temporary() {
    let bed = with_imported(1, "unit-").await;
    bed.place_all(&[ID.to_owned()], B).await;
    bed.set_outage(DPS, true).await;
    assert_eq!(bed.invoke_within(ID, 0).await.end, Some(Answer::Temporary));
    // Only this form lets the gateways of earlier releases search the hubs.
    let response = bed.report_not_found(ID).await;
    assert_eq!((response.finding(), response.drift()), (ReportFinding::NotVerified, DriftClass::Pending));
    assert_eq!((response.retry_after, response.other_hub.as_str()), (None, ""));
}

#[apply(simulated!)]
async fn deleted_identity_is_final_within_ten_seconds() {
    let bed = with_imported(1, "unit-").await;
    bed.delete_identities(&[ID.to_owned()], A).await;
    assert_eq!(bed.invoke_within(ID, 10).await.answer(), Answer::NotFound);
}

#[apply(simulated!)]
async fn report_stands_for_a_hub_without_a_credential() {
    let bed = AzureBed::realistic().await.without_hub_credentials().await;
    bed.seed_and_assign("unit-", A, 1).await;
    bed.pass_minutes(2, 60).await;
    bed.delete_identities(&[ID.to_owned()], A).await;
    assert_eq!(bed.invoke_within(ID, 10).await.answer(), Answer::NotFound);
}

#[apply(simulated!)]
async fn refused_credential_proves_no_absence() {
    let bed = with_deleted(1).await;
    bed.run(fail("hub", 401, None, 1_000)).await;
    assert_eq!(bed.invoke_within(ID, 20).await.answer(), Answer::Temporary);
}

#[apply(simulated!)]
async fn refused_dps_key_proves_no_absence() {
    let bed = with_deleted(1).await;
    bed.run(fail("dps", 401, None, 1_000)).await;
    assert!(bed.report_not_found(ID).await.retry_after.unwrap().seconds > 5);
    assert_eq!(bed.invoke_within(ID, 20).await.answer(), Answer::Temporary);
}

#[apply(simulated!)]
async fn absence_that_only_reports_show_is_cached_briefly() {
    let bed = AzureBed::realistic().await.without_hub_credentials().await;
    bed.seed_and_assign("unit-", A, 1).await;
    for _ in 0..6 {
        bed.pass_minutes(2, 60).await;
        bed.report_not_found(ID).await;
    }
    bed.place_all(&[ID.to_owned()], B).await;
    bed.connect(ID, B).await;
    bed.clock.advance(Duration::from_secs(5));
    assert_eq!(bed.invoke_within(ID, 10).await.answer(), Answer::Success);
}

#[apply(simulated!)]
async fn device_is_followed_although_its_new_hub_is_slow() {
    let bed = with_imported(1, "unit-").await;
    bed.place_all(&[ID.to_owned()], B).await;
    for operation in ["dps.registration", "hub.identity"] {
        bed.run(Command::Latency { operation: operation.to_owned(), ms: 1_600 }).await;
    }
    bed.report_not_found(ID).await;
    // Time limits ignore the jumps of the clock, so it must run by itself.
    let followed = eventually(|| async { (bed.mapping(ID).await.hub == B).then_some(()) });
    followed.await.unwrap();
}

#[apply(simulated!)]
async fn failing_hub_prevents_a_proof_until_it_is_marked_offline() {
    let bed = with_deleted(1).await;
    bed.set_outage(HUBS[2], true).await;
    assert_eq!(bed.invoke_within(ID, 20).await.answer(), Answer::Temporary);
    let problem = bed.report_not_found(ID).await.problem;
    assert!(problem.contains(HUBS[2]) && problem.contains("mark it offline"), "{problem}");
    bed.berth(&format!("hub offline {}", HUBS[2])).await;
    assert_eq!(bed.invoke_within(ID, 10).await.answer(), Answer::NotFound);
}

#[apply(simulated!)]
async fn identity_at_an_unlinked_hub_prevents_a_proof() {
    let bed = AzureBed::with_individuals(1).await;
    bed.delete_identities(&[ID.to_owned()], A).await;
    bed.dps.delete_registration(&ID.parse().unwrap(), &IfMatch::Any).await.unwrap();
    bed.create_identities(&[ID.to_owned()], HUBS[2]).await;
    assert_eq!(bed.invoke_within(ID, 10).await.end, Some(Answer::Temporary));
}

#[apply(simulated!)]
async fn device_that_never_had_a_hub_is_awaited_while_dps_is_down() {
    let bed = AzureBed::realistic().await;
    bed.berth(&format!("device assign {ID} --scope {SCOPE}")).await;
    bed.seed("unit-", A, 1).await;
    bed.connect(ID, A).await;
    bed.set_outage(DPS, true).await;
    assert_eq!(bed.invoke_within(ID, 10).await.end, None);
    // A gateway finds the device through this answer.
    let (_, lookup) = bed.try_berth(&format!("lookup {ID}")).await;
    assert!(lookup.contains("never registered"), "{lookup}");
    bed.set_outage(DPS, false).await;
    assert_eq!(bed.invoke_within(ID, 10).await.answer(), Answer::Success);
}

#[apply(simulated!)]
async fn repeated_calls_to_a_deleted_device_back_off() {
    let bed = with_deleted(1).await;
    let mut operations =
        Vec::from_iter((0..30).map(|second| Operation::new(&bed, ID).after(Duration::from_secs(second))));
    bed.drive(&mut operations, 30).await;
    assert!(operations.iter().all(|operation| operation.answer() == Answer::NotFound));
    assert!(bed.count_calls("dps.registration") <= 5, "{:?}", bed.azure.calls());
}

#[apply(simulated!)]
async fn devices_without_dps_do_not_wait_for_the_registry() {
    let bed = with_deleted(12).await;
    let devices = Vec::from_iter(ids("unit-", 12));
    bed.create_identities(&devices, B).await;
    for id in &devices {
        assert_eq!(bed.invoke_within(id, 0).await.end, Some(Answer::Temporary), "{id}");
    }
}

#[apply(simulated!)]
async fn failed_checks_do_not_prolong_a_later_proof() {
    let bed = with_deleted(1).await;
    bed.set_outage(DPS, true).await;
    assert_eq!(bed.invoke_within(ID, 30).await.answer(), Answer::Temporary);
    bed.set_outage(DPS, false).await;
    assert_eq!(bed.invoke_within(ID, 10).await.answer(), Answer::NotFound);
    assert!(bed.report_not_found(ID).await.retry_after.unwrap().seconds <= 2);
}

/// Starts with a device that works at the first hub, and whose registration at the second has failed.
async fn with_failed_registration() -> AzureBed {
    let emulator = realistic_emulator().edit(|config| config.dps[0].assigning_ms = 1_000);
    let bed = AzureBed::real_time(emulator, 1).await;
    bed.create_group().await;
    bed.register_by_group(ID).await;
    bed.finish_sweep().await;
    bed.pass_minutes(2, 60).await;
    bed.point_at(B).await;
    bed.set_outage(B, true).await;
    bed.register_in_group(&[ID.to_owned()]).await;
    bed.within(1, async || bed.azure.assignments(SCOPE)[0].status == "failed").await;
    bed.set_outage(B, false).await;
    bed.pass_minutes(1, 60).await;
    bed
}

#[apply(simulated!)]
async fn retry_of_a_failed_registration_is_awaited_although_dps_lags() {
    let bed = with_failed_registration().await;
    bed.run(Command::Lie { service: DPS.to_owned(), ms: 4_900 }).await;
    bed.register_in_group(&[ID.to_owned()]).await;
    // The device has reached the second hub, but does not connect.
    assert_eq!(bed.invoke_within(ID, 60).await.answer(), Answer::Offline);
    assert_eq!(bed.mapping(ID).await.hub, B);
}

#[apply(simulated!)]
async fn deleted_identity_with_a_failed_registration_is_final_within_ten_seconds() {
    let bed = with_failed_registration().await;
    bed.delete_identities(&[ID.to_owned()], A).await;
    assert_eq!(bed.invoke_within(ID, 10).await.answer(), Answer::NotFound);
    assert_eq!(bed.mapping(ID).await.status(), MappingStatus::Failed);
}
