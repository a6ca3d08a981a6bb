//! A device that its hub lacks for a moment keeps its mapping and its migration.

use std::time::Duration;

use berth_azure::IfMatch;
use berth_azure::hub::Identity;
use berth_emulator::{Clock as _, Command};
use berth_proto::v1::ReportFinding::{Changed, Negative, NotVerified};
use berth_proto::v1::{self, MappingStatus, MigrationPhase, NegativeKind};
use berth_sim::{apply, simulated};

use crate::bed::helpers::{A, B};
use crate::bed::{AzureBed, DPS, device, ids};

const ID: &str = "unit-000000";

/// Reports that the mapped hub lacks the device. Returns the kind of the answer, and its retry delay in seconds.
async fn report(bed: &AzureBed) -> (NegativeKind, i64) {
    let response = bed.report_not_found(ID).await;
    let Some(v1::report_response::Result::Negative(negative)) = &response.result else {
        panic!("{response:?}")
    };
    (negative.kind(), response.retry_after.unwrap().seconds)
}

async fn with_instructed_member(lag_ms: u64) -> AzureBed {
    let bed = AzureBed::with_individuals(1).await;
    bed.run(Command::Lie { service: DPS.to_owned(), ms: lag_ms }).await;
    bed.berth(&format!("migrate create --from {A} --to {B} --automatic")).await;
    bed.await_instructed(1).await;
    bed
}

#[apply(simulated!)]
async fn reports_retire_no_device_and_back_off() {
    let bed = AzureBed::with_individuals(1).await;
    bed.delete_identities(&[ID.to_owned()], A).await;
    let first = bed.report_not_found(ID).await;
    assert_eq!((first.finding(), first.retry_after.unwrap().seconds), (NotVerified, 2), "DPS may lag");
    // The leader takes the second reading, which is cached for four seconds.
    let reads = bed.count_calls("dps.");
    bed.within(1, async || bed.count_calls("dps.") > reads).await;
    for seconds in [8, 16, 32, 60, 60] {
        bed.clock.advance(Duration::from_secs(61));
        assert_eq!(report(&bed).await, (NegativeKind::Missing, seconds));
    }
    assert!(bed.are_at(&[ID.to_owned()], Some(A)));
    bed.stop().await;
}

#[apply(simulated!)]
async fn absence_of_a_moving_member_is_temporary() {
    let bed = with_instructed_member(0).await;
    bed.delete_identities(&[ID.to_owned()], A).await;
    assert_eq!(report(&bed).await.0, NegativeKind::Enrolling);
    bed.stop().await;
}

#[apply(simulated!)]
async fn instructed_member_is_retired_after_five_minutes() {
    let bed = with_instructed_member(0).await;
    bed.delete_identities(&[ID.to_owned()], A).await;
    bed.hint(ID).await;
    bed.pass_minutes(4, 10).await;
    bed.hint(ID).await;
    assert_eq!(bed.mapping(ID).await.status(), MappingStatus::Assigned);
    bed.reach(MigrationPhase::Completed).await;
    assert_eq!(bed.mapping(ID).await.status(), MappingStatus::Unassigned);
    bed.stop().await;
}

#[apply(simulated!)]
async fn rollback_restores_an_enrollment_whose_update_dps_does_not_show_yet() {
    let bed = with_instructed_member(30_000).await;
    bed.berth("migrate rollback 1").await;
    bed.reach(MigrationPhase::RolledBack).await;
    bed.run(Command::ClearFaults).await;
    assert_eq!(bed.enrolled_hub(ID).await, A);
    bed.stop().await;
}

#[apply(simulated!)]
async fn rollback_waits_for_an_arrival_that_dps_does_not_show_yet() {
    let bed = with_instructed_member(0).await;
    bed.run(Command::Lie { service: DPS.to_owned(), ms: 4_900 }).await;
    bed.place_all(&[ID.to_owned()], B).await;
    bed.berth("migrate rollback 1").await;
    bed.pass_minutes(1, 1).await;
    assert_eq!(bed.first_migration().await.not_returned, Some(1));
    assert_eq!(bed.mapping(ID).await.hub, B);
    bed.stop().await;
}

#[apply(simulated!)]
async fn move_retires_a_scrapped_member_without_a_sweep() {
    let bed = with_instructed_member(0).await;
    bed.dps.delete_registration(&ID.parse().unwrap(), &berth_azure::IfMatch::Any).await.unwrap();
    bed.dps.delete_enrollment(&ID.parse().unwrap(), &berth_azure::IfMatch::Any).await.unwrap();
    bed.delete_identities(&[ID.to_owned()], A).await;
    bed.within(15, async || bed.first_migration().await.phase() == MigrationPhase::Completed).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn scrapped_member_blames_no_group() {
    let bed = AzureBed::with_unknown_group(1).await;
    bed.seed("own-", A, 1).await;
    bed.finish_sweep().await;
    let id = "own-000000";
    bed.berth(&format!("migrate create {id} --to {B} --automatic")).await;
    bed.await_instructed(1).await;
    bed.pass_minutes(1, 10).await;
    bed.delete_identities(&[id.to_owned()], A).await;
    bed.dps.delete_registration(&id.parse().unwrap(), &IfMatch::Any).await.unwrap();
    bed.dps.delete_enrollment(&id.parse().unwrap(), &IfMatch::Any).await.unwrap();
    for _ in 0..20 {
        bed.pass_minutes(1, 15).await;
        let status = bed.berth("migrate status 1").await;
        assert!(!status.contains("--iot-hubs"), "{status}");
    }
    assert_eq!(bed.mapping(id).await.status(), MappingStatus::Unassigned);
}

/// Reports a member whose identity is gone, until the leader retires it.
async fn report_until_retired(bed: AzureBed, minutes_max: u32) {
    bed.delete_identities(&[ID.to_owned()], A).await;
    report(&bed).await;
    // The app repeats its report, which first waits for a twin at the destination.
    bed.clock.advance(Duration::from_secs(2));
    report(&bed).await;
    bed.pass_minutes(2, 10).await;
    assert_eq!(report(&bed).await.0, NegativeKind::Enrolling);
    bed.within(minutes_max, async || bed.mapping(ID).await.status() == MappingStatus::Unassigned).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn leader_checks_an_instructed_member_that_apps_keep_missing() {
    report_until_retired(with_instructed_member(0).await, 8).await;
}

#[apply(simulated!)]
async fn leader_checks_a_staged_member_that_apps_keep_missing() {
    let bed = AzureBed::with_individuals(1).await;
    bed.berth(&format!("migrate create {ID} --to {B}")).await;
    report_until_retired(bed, 2).await;
}

#[apply(simulated!)]
async fn confirmed_absence_outlasts_ten_minutes_of_an_outage() {
    let bed = AzureBed::with_individuals(1).await;
    bed.delete_identities(&[ID.to_owned()], A).await;
    let outage = async |out| {
        bed.run(Command::Outage { service: DPS.to_owned(), out }).await;
        bed.pass_minutes(1, 30).await;
    };
    bed.report_not_found(ID).await;
    outage(true).await;
    assert_eq!(bed.report_not_found(ID).await.finding(), NotVerified, "one reading confirms nothing");
    outage(false).await;
    report(&bed).await;
    outage(true).await;
    assert_eq!(report(&bed).await.0, NegativeKind::Missing);
    bed.pass_minutes(10, 60).await;
    assert_eq!(bed.report_not_found(ID).await.finding(), NotVerified);
    bed.stop().await;
}

#[apply(simulated!)]
async fn deleted_devices_leave_budget_for_a_moved_one() {
    let bed = AzureBed::with_individuals(61).await;
    bed.berth(&format!("hub update {A} --tier s3 --units 1")).await;
    let deleted = Vec::from_iter(ids("unit-", 61).skip(1));
    bed.delete_identities(&deleted, A).await;
    bed.set_throttles(false).await;
    for id in deleted.iter().chain(&deleted) {
        bed.clock.advance(Duration::from_secs(1));
        bed.report_not_found(id).await;
    }
    bed.place_all(&[ID.to_owned()], B).await;
    bed.pass_minutes(1, 30).await;

    for id in &deleted {
        assert_eq!(bed.report_not_found(id).await.finding(), Negative, "{id}");
    }
    assert_eq!(bed.report_not_found(ID).await.finding(), Changed);
    bed.stop().await;
}

#[apply(simulated!)]
async fn identity_that_appears_late_is_not_gone_while_the_registry_has_no_budget() {
    let bed = AzureBed::with_individuals(41).await;
    bed.berth(&format!("hub update {A} --tier s1 --units 1")).await;
    let all = Vec::from_iter(ids("unit-", 41));
    bed.delete_identities(&all, A).await;
    bed.set_throttles(false).await;
    let _hold = bed.clock.hold();
    assert_eq!(bed.report_not_found(ID).await.finding(), NotVerified);
    bed.hubs[A].put_identity(&Identity::new(device(ID)), &IfMatch::Absent).await.unwrap();
    // The leader's own repeat is due a little later, and would read the registry.
    bed.clock.advance(Duration::from_millis(5_400));

    for id in &all[1..] {
        bed.report_not_found(id).await;
    }
    let response = bed.report_not_found(ID).await;
    assert!(response.finding() == NotVerified && response.problem.contains("budget"), "{response:?}");
}
