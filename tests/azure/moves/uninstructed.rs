//! Members that move before their turn, and stragglers that move after the end.

use berth_emulator::Command;
use berth_proto::v1::{MigrationPhase, ReportFinding};
use berth_sim::{apply, simulated};
use berth_tests::emulator::Devices;

use crate::bed::helpers::{A, B, fleet_size, some};
use crate::bed::{AzureBed, SCOPE, fail, ids, realistic_emulator};

/// Starts a handover of a pointed group, whose second wave waits for the operator.
async fn with_canary() -> AzureBed {
    let bed = AzureBed::with_group(fleet_size()).await;
    bed.point_at(B).await;
    bed.berth(&format!("migrate create --from {A} --to {B} --wave 2 --wave rest --nudge reprovision")).await;
    bed.berth("migrate stage 1").await;
    bed.reach(MigrationPhase::Staged).await;
    bed.berth("migrate start 1").await;
    bed.within(5, async || bed.first_migration().await.members.unwrap().settled == 2).await;
    bed
}

/// Starts a handover without a nudge, and waits until all members are instructed.
async fn instruct_all(bed: &AzureBed) {
    bed.berth(&format!("migrate create --from {A} --to {B} --automatic")).await;
    bed.reach(MigrationPhase::Moving).await;
    bed.within(30, async || bed.first_migration().await.members.unwrap().staged == 0).await;
}

#[apply(simulated!)]
async fn lookups_follow_a_group_before_its_turn() {
    let bed = with_canary().await;
    bed.place_all(&some(200), B).await;
    let minutes = bed.within(10, async || bed.are_at(&some(200), Some(B))).await;
    println!("early members: {minutes:.1} minutes");
    bed.stop().await;
}

#[apply(simulated!)]
async fn rollback_brings_back_the_members_that_it_never_instructed() {
    let bed = with_canary().await;
    bed.berth("migrate rollback 1").await;
    bed.pass_minutes(1, 2).await;
    bed.place_all(&some(200), B).await;
    bed.point_at(A).await;
    let outcomes = bed.reach(MigrationPhase::RolledBack).await.outcomes.unwrap();
    assert_eq!(bed.azure.identities(B), []);
    assert_eq!(outcomes.rolled_back, u64::from(fleet_size()));
    bed.stop().await;
}

#[apply(simulated!)]
async fn forced_rollback_counts_the_members_at_the_target() {
    let bed = with_canary().await;
    bed.berth("migrate rollback 1").await;
    bed.pass_minutes(1, 2).await;
    bed.place_all(&some(200), B).await;
    bed.berth("migrate complete 1 --stragglers 1000").await;
    let outcomes = bed.reach(MigrationPhase::RolledBack).await.outcomes.unwrap();
    assert_eq!(outcomes.stragglers, bed.azure.identities(B).len() as u64);
    bed.stop().await;
}

#[apply(simulated!)]
async fn lookups_follow_stragglers_although_the_scope_enforces() {
    let count = fleet_size() / 20;
    let bed = AzureBed::with_individuals(count).await;
    bed.berth(&format!("scope update {SCOPE} --repair enforce")).await;
    instruct_all(&bed).await;
    bed.berth(&format!("migrate complete 1 --stragglers {count}")).await;
    let devices = Vec::from_iter(ids("unit-", count));
    let (early, late) = devices.split_at(devices.len() / 2);
    for (devices, after_minutes, step_s, limit) in [(early, 2, 2, 5), (late, 720, 600, 65)] {
        bed.pass_minutes(after_minutes, step_s).await;
        bed.place_all(devices, B).await;
        let minutes = bed.within(limit, async || bed.are_at(devices, Some(B))).await;
        println!("stragglers after {after_minutes} minutes: {minutes:.1} minutes");
    }
    bed.stop().await;
}

#[apply(simulated!)]
async fn later_registration_overrides_a_confirmed_cut_over() {
    for completes in [false, true] {
        let bed = AzureBed::with_individuals(1).await;
        let devices = Vec::from_iter(ids("unit-", 1));
        bed.berth(&format!("migrate create --from {A} --to {B} --automatic --cut-over")).await;
        bed.reach(MigrationPhase::Settling).await;
        bed.place_all(&devices, B).await;
        bed.within(1, async || bed.first_migration().await.members.unwrap().settled == 1).await;
        if completes {
            bed.berth("migrate complete 1").await;
            bed.reach(MigrationPhase::Completed).await;
        }
        bed.place_all(&devices, A).await;
        assert_eq!(bed.hint(&devices[0]).await.finding(), ReportFinding::Changed);
        assert!(bed.are_at(&devices, Some(A)));
        bed.stop().await;
    }
}

#[apply(simulated!)]
async fn member_that_is_enrolled_late_starts_within_five_minutes() {
    let bed = AzureBed::realistic().await;
    bed.assign("unit-", A, 1).await;
    bed.berth(&format!("migrate create --from {A} --to {B} --automatic")).await;
    bed.pass_minutes(30, 20).await;
    bed.seed("unit-", A, 1).await;
    bed.within(5, async || bed.first_migration().await.members.unwrap().instructed == 1).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn answered_nudges_confirm_a_move_that_queries_hide() {
    let fleet = Devices::new("unit-", 150).spread_ms(60_000);
    let bed = AzureBed::real_time(realistic_emulator().devices(fleet), 1).await;
    bed.within(10, async || bed.run(Command::Status).await["hubs"][0]["connected"] == 150).await;
    bed.assign("unit-", A, 150).await;
    bed.run(Command::QueryLag { hub: B.to_owned(), ms: 1_800_000 }).await;
    bed.berth(&format!("migrate create --from {A} --to {B} --automatic --nudge reprovision")).await;
    // Turns alone would need five minutes.
    bed.within(3, async || bed.are_at(&Vec::from_iter(ids("unit-", 150)), Some(B))).await;
    bed.stop().await;
}

/// Checks the DPS calls a day for a group whose members have slept for a day.
async fn assert_sleep_is_cheap(refuses_queries: bool) {
    let members = fleet_size() / 20;
    let bed = AzureBed::with_group(members).await;
    bed.point_at(B).await;
    if refuses_queries {
        bed.run(fail("hub.query", 403, None, 1_000_000)).await;
    }
    instruct_all(&bed).await;
    bed.pass_minutes(22 * 60, 1_800).await;
    let step_s = if members > 100 { 2 } else { 30 };
    bed.pass_minutes(72, step_s).await;
    let before = bed.count_calls("dps.");
    // All members can be due together, so the window must be a multiple of their rest of 70 minutes.
    bed.pass_minutes(140, step_s).await;
    let calls = (bed.count_calls("dps.") - before) * 1_440 / 140;
    println!("sleeping members, queries refused {refuses_queries}: {calls} calls a day");
    assert!(calls <= 4_000 + 21 * u64::from(members), "{calls}: {:?}", bed.azure.calls());
    let status = bed.berth("migrate status 1").await;
    assert_eq!(status.contains("has failed or found no budget"), refuses_queries, "{status}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn sleeping_members_cost_about_one_call_an_hour() {
    assert_sleep_is_cheap(false).await;
}

#[apply(simulated!)]
async fn sleeping_members_cost_no_more_if_the_hub_refuses_queries() {
    assert_sleep_is_cheap(true).await;
}
