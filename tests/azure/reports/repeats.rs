//! The leader finishes a check that could not decide. A real deletion stays cheap.

use std::time::Duration;

use berth_emulator::{Clock, Command};
use berth_proto::v1::{self, MappingStatus, NegativeKind, ReportFinding};
use berth_sim::{apply, simulated};

use crate::bed::helpers::{A, B, units};
use crate::bed::{AzureBed, DPS, HUBS, ids};

const ID: &str = "unit-000000";

async fn with_deleted_device() -> AzureBed {
    let bed = AzureBed::with_individuals(1).await;
    bed.delete_identities(&[ID.to_owned()], A).await;
    bed
}

/// Waits for the mapping's next change, and returns the mapping. Also returns the seconds that have passed.
async fn next_change(bed: &AzureBed, before: &v1::Mapping) -> (v1::Mapping, f64) {
    let minutes = bed.within(1, async || bed.mapping(ID).await.epoch > before.epoch).await;
    let mapping = bed.mapping(ID).await;
    assert_eq!(mapping.epoch, before.epoch + 1, "the mapping has changed more than once");
    (mapping, minutes * 60.0)
}

#[apply(simulated!)]
async fn event_within_the_lag_of_a_move_ends_at_the_new_hub() {
    let bed = AzureBed::with_individuals(1).await;
    bed.run(Command::Lie { service: DPS.to_owned(), ms: 4_000 }).await;
    let before = bed.mapping(ID).await;
    bed.place_all(&[ID.to_owned()], B).await;
    bed.hint(ID).await;
    let (mapping, _) = next_change(&bed, &before).await;
    assert_eq!((mapping.status(), mapping.hub.as_str()), (MappingStatus::Assigned, B));
    bed.stop().await;
}

#[apply(simulated!)]
async fn single_report_within_the_lag_of_a_move_ends_at_the_new_hub() {
    let bed = AzureBed::with_individuals(1).await;
    bed.run(Command::Lie { service: DPS.to_owned(), ms: 4_000 }).await;
    let before = bed.mapping(ID).await;
    bed.place_all(&[ID.to_owned()], B).await;
    bed.report_not_found(ID).await;
    assert_eq!(next_change(&bed, &before).await.0.hub, B);
    bed.stop().await;
}

/// Starts with a member of a group that DPS takes this long to move.
async fn with_registering_device(time: Duration) -> AzureBed {
    let bed = AzureBed::realistic().await;
    bed.create_group().await;
    bed.register_by_group(ID).await;
    bed.finish_sweep().await;
    bed.run(Command::Assigning { dps: DPS.to_owned(), ms: time.as_millis() as u64 }).await;
    bed.point_at(B).await;
    bed.register_in_group(&[ID.to_owned()]).await;
    bed
}

#[apply(simulated!)]
async fn event_during_a_registration_keeps_the_status_until_the_device_has_moved() {
    let bed = with_registering_device(Duration::from_secs(20)).await;
    let before = bed.mapping(ID).await;
    assert_eq!(bed.hint(ID).await.negative(), NegativeKind::Enrolling);
    let (mapping, _) = next_change(&bed, &before).await;
    assert_eq!((mapping.status(), mapping.hub.as_str()), (MappingStatus::Assigned, B));
    bed.stop().await;
}

#[apply(simulated!)]
async fn repeats_of_an_endless_registration_end() {
    let bed = with_registering_device(Duration::from_hours(1)).await;
    bed.hint(ID).await;
    let reads = bed.count_calls("dps.registration.get");
    bed.pass_minutes(30, 20).await;
    assert_eq!(bed.count_calls("dps.registration.get") - reads, 14);
    bed.stop().await;
}

#[apply(simulated!)]
async fn one_event_retires_a_device_with_two_readings() {
    let bed = with_deleted_device().await;
    let before = bed.mapping(ID).await;
    let counts = || ["dps.", "hub.identity.get", "hub.twin.get"].map(|prefix| bed.count_calls(prefix));
    let hold = bed.clock.hold();
    let [dps, identities, twins] = counts();
    let mut waits = Vec::new();
    for _ in 0..3 {
        let response = bed.hint(ID).await;
        assert_eq!(
            (response.finding(), response.negative()),
            (ReportFinding::Negative, NegativeKind::Missing)
        );
        waits.push(Duration::try_from(response.again_after.unwrap()).unwrap().as_millis());
    }
    assert_eq!(waits, [5_001, 3_801, 2_601], "a repeat postpones nothing");
    assert_eq!(counts(), [dps + 1, identities + 1, twins]);

    let (mapping, seconds) = next_change(&bed, &before).await;
    assert!(mapping.status() == MappingStatus::Unassigned && seconds < 7.0, "{mapping:?} after {seconds} s");
    assert_eq!(counts(), [dps + 2, identities + 1, twins + 3], "each hub is read once");
    drop(hold);
    bed.stop().await;
}

#[apply(simulated!)]
async fn retirement_waits_for_a_second_reading_that_succeeds() {
    let bed = with_deleted_device().await;
    let before = bed.mapping(ID).await;
    bed.hint(ID).await;
    bed.set_outage(DPS, true).await;
    bed.pass_minutes(1, 5).await;
    assert_eq!(bed.mapping(ID).await, before);
    bed.set_outage(DPS, false).await;
    assert_eq!(next_change(&bed, &before).await.0.status(), MappingStatus::Unassigned);
    bed.stop().await;
}

#[apply(simulated!)]
async fn burst_of_events_beyond_the_budget_of_a_registry_retires_every_device() {
    let bed = AzureBed::with_individuals(20).await;
    let all = Vec::from_iter(ids("unit-", 20));
    bed.delete_identities(&all, A).await;
    let mut refused = 0;
    for id in &all {
        let response = bed
            .client
            .reconcile_device(v1::ReconcileDeviceRequest { device_id: id.clone(), ..Default::default() })
            .await;
        refused += usize::from(response.unwrap().finding() == ReportFinding::NotVerified);
    }
    assert!(refused > 0);
    bed.within(2, async || bed.are_at(&all, None)).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn event_that_meets_a_report_in_flight_retires_the_device() {
    let bed = with_deleted_device().await;
    bed.run(Command::Latency { operation: "hub.identity.get".to_owned(), ms: 2_000 }).await;
    let reads = bed.count_calls("dps.registration.get");
    let event_after_first_read = async {
        while bed.count_calls("dps.registration.get") == reads {
            bed.rest().await;
        }
        bed.hint(ID).await
    };
    let (_, response) = tokio::join!(bed.report_not_found(ID), event_after_first_read);
    assert_eq!(response.finding(), ReportFinding::NotVerified);
    bed.within(1, async || bed.are_at(&[ID.to_owned()], None)).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn command_waits_for_the_retirement() {
    let bed = with_deleted_device().await;
    let (code, output) = bed.try_berth(&format!("reconcile device {ID}")).await;
    assert!(code == 1 && output.contains("the device is retired"), "{code}: {output}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn sweep_counts_its_retirements_and_reads_each_registry_once() {
    let bed = AzureBed::with_individuals(20).await;
    // A check that finds the registry's budget spent reads DPS again.
    bed.berth(&format!("hub update {A} --tier s3 --units 1")).await;
    let all = Vec::from_iter(ids("unit-", 20));
    bed.delete_identities(&all, A).await;
    bed.set_throttles(false).await;
    let counts = || ["dps.registration.get", "hub.identity.get"].map(|prefix| bed.count_calls(prefix));
    let [records, identities] = counts();
    let sweep = bed.finish_sweep().await;
    assert_eq!((sweep.verified, sweep.repaired, sweep.unverified), (20, 20, 0));
    assert!(bed.are_at(&all, None));
    assert_eq!(counts(), [records + 40, identities + 20]);
    bed.stop().await;
}

#[apply(simulated!)]
async fn move_instructs_no_deleted_member_before_its_retirement() {
    let bed = with_deleted_device().await;
    bed.berth(&format!("migrate create {ID} --to {B} --automatic")).await;
    // An instructed member would be retired only after five minutes.
    bed.within(1, async || bed.are_at(&[ID.to_owned()], None)).await;
    bed.stop().await;
}

/// Starts with deleted devices, and returns them. Ten further devices have moved.
async fn with_deleted_and_moved(deleted: u32) -> (AzureBed, Vec<String>, Vec<String>) {
    let bed = AzureBed::with_individuals(deleted + 10).await;
    for hub in &HUBS[..3] {
        bed.berth(&format!("hub update {hub} --tier S3")).await;
    }
    let mut deleted = units(deleted + 10);
    let moved = deleted.split_off(deleted.len() - 10);
    bed.place_all(&moved, B).await;
    bed.delete_identities(&deleted, A).await;
    bed.set_throttles(false).await;
    bed.pass_minutes(1, 30).await;
    (bed, deleted, moved)
}

#[apply(simulated!)]
async fn repeats_of_many_deletions_leave_the_budget_to_apps() {
    let (bed, deleted, moved) = with_deleted_and_moved(200).await;
    let hold = bed.clock.hold();
    for id in &deleted {
        bed.client
            .reconcile_device(v1::ReconcileDeviceRequest { device_id: id.clone(), ..Default::default() })
            .await
            .unwrap();
    }
    for _ in 0..60 {
        bed.clock.advance(Duration::from_millis(200));
        bed.rest().await;
    }
    bed.report_at_once(&moved).await;
    assert!(bed.are_at(&moved, Some(B)));
    drop(hold);
    bed.soon(5, async || bed.are_at(&deleted, None)).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn second_readings_leave_the_leftover_budget_to_refused_reports() {
    let (bed, deleted, moved) = with_deleted_and_moved(80).await;
    for id in &deleted {
        bed.delete_record(id).await;
    }
    let _hold = bed.clock.hold();
    // The first readings cost 170 operations, and the allowance 20. The budget gains ten a second.
    for _ in 0..21 {
        bed.report_at_once(&deleted).await;
        bed.report_at_once(&moved).await;
        for _ in 0..5 {
            bed.clock.advance(Duration::from_millis(200));
            bed.rest().await;
        }
    }
    assert!(bed.are_at(&moved, Some(B)));
}

#[apply(simulated!)]
async fn second_readings_of_decommissioned_devices_leave_the_budget_to_moved_ones() {
    let (bed, deleted, moved) = with_deleted_and_moved(24).await;
    for id in &deleted {
        bed.delete_record(id).await;
    }
    let _hold = bed.clock.hold();
    bed.report_at_once(&deleted).await;
    bed.clock.advance(Duration::from_millis(5_100));
    bed.report_at_once(&deleted).await;
    bed.report_at_once(&moved).await;
    assert!(bed.are_at(&moved, Some(B)));
}
