//! The cost of sweeps, and the early sweeps and hints that find other tools' changes.

use berth_azure::IfMatch;
use berth_proto::v1::{self, ReportFinding};
use berth_sim::{apply, simulated};

use crate::bed::helpers::{A, B, fleet_size, some};
use crate::bed::{AzureBed, fail, ids};

fn count_sweeps(bed: &AzureBed) -> u64 {
    bed.count_calls("dps.group.query")
}

#[apply(simulated!)]
async fn early_sweep_finds_a_group_that_has_moved() {
    let bed = AzureBed::with_unknown_group(fleet_size()).await.scheduled().await;
    let before = bed.count_calls("dps.");
    bed.point_at(B).await;
    bed.place_all(&some(2_000), B).await;
    let minutes = bed.within(15, async || bed.are_at(&some(2_000), Some(B))).await;
    bed.pass_minutes(20, 20).await;
    let calls = bed.count_calls("dps.") - before;
    println!("moved group: {minutes:.1} minutes, {calls} calls");
    assert!(calls <= u64::from(fleet_size() / 8), "{calls}");
    let status = bed.berth("status").await;
    assert!(status.contains("counts suggest since: 0"), "{status}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn early_sweep_finds_the_new_members_of_a_group() {
    let bed = AzureBed::with_unknown_group(fleet_size()).await.scheduled().await;
    let before = bed.count_calls("dps.");
    let new = Vec::from_iter(ids("new-", fleet_size() / 10));
    bed.register_in_group(&new).await;
    let minutes = bed.within(15, async || bed.are_at(&new, Some(A))).await;
    let calls = bed.count_calls("dps.") - before;
    println!("new members: {minutes:.1} minutes, {calls} calls");
    assert!(calls <= u64::from(fleet_size() / 8), "{calls}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn early_sweep_finds_individual_devices_that_have_moved() {
    let bed = AzureBed::with_individuals(fleet_size()).await.scheduled().await;
    bed.place_all(&some(400), B).await;
    println!(
        "moved individuals: {:.1} minutes",
        bed.within(45, async || bed.are_at(&some(400), Some(B))).await
    );
    bed.stop().await;
}

#[apply(simulated!)]
async fn early_sweep_finds_deleted_identities() {
    let bed = AzureBed::with_individuals(fleet_size()).await.scheduled().await;
    bed.delete_identities(&some(400), A).await;
    println!(
        "deleted identities: {:.1} minutes",
        bed.within(45, async || bed.are_at(&some(400), None)).await
    );
    bed.stop().await;
}

#[apply(simulated!)]
async fn early_sweep_finds_new_devices() {
    let bed = AzureBed::with_individuals(fleet_size()).await.scheduled().await;
    bed.seed("new-", B, fleet_size() / 10).await;
    let new = Vec::from_iter(ids("new-", fleet_size() / 10));
    println!("new individuals: {:.1} minutes", bed.within(45, async || bed.are_at(&new, Some(B))).await);
    bed.stop().await;
}

#[apply(simulated!)]
async fn leftovers_start_no_early_sweep() {
    let bed = AzureBed::with_unknown_group(fleet_size()).await;
    bed.create_identities(&some(2_000), B).await;
    let bed = bed.scheduled().await;
    let queries = bed.count_calls("hub.query");
    bed.pass_minutes(12 * 60, 300).await;
    assert_eq!(count_sweeps(&bed), 1);
    assert!(bed.count_calls("hub.query") - queries <= 3 * 150);
    bed.stop().await;
}

#[apply(simulated!)]
async fn count_that_is_always_wrong_starts_few_sweeps() {
    let bed = AzureBed::with_unknown_group(10).await.scheduled().await;
    bed.run(fail("hub.query", 200, Some(r#"[{"total": 99}]"#), 1_000_000)).await;
    bed.pass_minutes(23 * 60, 300).await;
    println!("wrong count: {} early sweeps", count_sweeps(&bed) - 1);
    assert!((2..=11).contains(&count_sweeps(&bed)));
    bed.stop().await;
}

#[apply(simulated!)]
async fn second_sweep_reads_no_leftover() {
    let bed = AzureBed::with_unknown_group(fleet_size()).await;
    bed.create_identities(&Vec::from_iter(ids("unit-", fleet_size() * 11 / 20)), B).await;
    let first = bed.finish_sweep().await;
    let reads = || bed.count_calls("dps.registration.get") + bed.count_calls("hub.identity.get");
    let before = reads();
    assert_eq!(bed.finish_sweep().await.found, first.found, "{first:?}");
    assert_eq!(reads(), before);
    bed.stop().await;
}

#[apply(simulated!)]
async fn sweep_completes_after_a_group_was_deleted() {
    let bed = AzureBed::with_unknown_group(200).await;
    bed.seed("other-", B, 10).await;
    bed.finish_sweep().await;
    bed.dps
        .delete_group(&berth_azure::id::EnrollmentGroupId::new("meters").unwrap(), &IfMatch::Any)
        .await
        .unwrap();
    assert_eq!(bed.finish_sweep().await.state(), v1::SweepState::Completed);
    bed.stop().await;
}

#[apply(simulated!)]
async fn each_event_of_a_move_costs_one_call() {
    let bed = AzureBed::with_individuals(25).await;
    let devices = Vec::from_iter(ids("unit-", 25));
    bed.place_all(&devices, B).await;
    let before = bed.count_calls("dps.");
    for finding in [ReportFinding::Changed, ReportFinding::Confirmed] {
        for id in &devices {
            assert_eq!(bed.hint(id).await.finding(), finding);
        }
    }
    assert_eq!(bed.count_calls("dps.") - before, 50);
    bed.stop().await;
}

#[apply(simulated!)]
async fn early_sweep_runs_beside_an_open_migration() {
    let bed = AzureBed::with_individuals(fleet_size()).await.scheduled().await;
    bed.berth(&format!("migrate create unit-000001 --to {B} --automatic")).await;
    bed.place_all(&some(400), B).await;
    bed.within(45, async || bed.are_at(&some(400), Some(B))).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn unmanaged_identities_delay_no_early_sweep() {
    let bed = AzureBed::with_individuals(100).await.scheduled().await;
    // Some appear between a listing and the count that follows it.
    for id in ids("other-", 180) {
        bed.create_identities(&[id], A).await;
        bed.pass_minutes(1, 60).await;
    }
    let moved = Vec::from_iter(ids("unit-", 5));
    bed.place_all(&moved, B).await;
    bed.within(45, async || bed.are_at(&moved, Some(B))).await;
    bed.stop().await;
}
