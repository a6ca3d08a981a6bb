//! The leader follows the devices that have left a hub that is down. No app can report them.

use std::time::Duration;

use berth_emulator::{Clock, Command};
use berth_sim::{apply, simulated};

use crate::bed::helpers::{A, B, units};
use crate::bed::{AzureBed, HUBS, SCOPE, SECOND_DPS, SECOND_SCOPE};

const READS: &str = "dps.registration.get";

async fn with_dead_hub(departed: u32) -> AzureBed {
    let bed = AzureBed::with_individuals(200).await;
    bed.clock.advance(Duration::from_secs(90));
    bed.place_all(&units(departed), B).await;
    bed.set_outage(A, true).await;
    bed
}

#[apply(simulated!)]
async fn departed_devices_are_followed_without_a_report() {
    let bed = with_dead_hub(150).await;
    let seconds = bed.soon(5, async || bed.are_at(&units(150), Some(B))).await;
    assert!(seconds < 150.0, "{seconds}");
    assert!(bed.are_at(&units(200)[150..], Some(A)));
    bed.stop().await;
}

#[apply(simulated!)]
async fn outage_without_departures_costs_only_samples() {
    let bed = with_dead_hub(0).await;
    let before = bed.count_calls(READS);
    // The hub is down after a minute or two. Samples follow 0, 0.5, 1, 2, 3, 5 and 7 minutes later.
    bed.pass_minutes(11, 5).await;
    assert_eq!(bed.count_calls(READS) - before, 7 * 10);
    bed.stop().await;
}

#[apply(simulated!)]
async fn devices_that_leave_during_the_outage_are_followed() {
    let bed = with_dead_hub(100).await;
    bed.soon(5, async || bed.are_at(&units(100), Some(B))).await;
    bed.pass_minutes(1, 2).await;
    bed.place_all(&units(200)[100..], B).await;
    bed.soon(5, async || bed.are_at(&units(200), Some(B))).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn reads_during_an_outage_keep_no_later_report_out_of_the_backlog() {
    let bed = with_dead_hub(100).await;
    bed.soon(5, async || bed.are_at(&units(100), Some(B))).await;
    bed.set_outage(A, false).await;
    bed.pass_minutes(3, 5).await;
    bed.place_all(&units(200)[100..], B).await;
    bed.report_at_once(&units(200)[100..]).await;
    bed.soon(1, async || bed.are_at(&units(200), Some(B))).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn outage_of_another_scope_stops_no_sample() {
    let bed = AzureBed::with_individuals(200).await;
    bed.add_second_scope().await;
    let (dps, hub, prefix) = (SECOND_DPS.to_owned(), A.to_owned(), "other-".to_owned());
    bed.run(Command::Seed { dps, hub, prefix, registration_prefix: None, first: 0, count: 200 }).await;
    bed.assign_in(SECOND_SCOPE, "other-", A, 200).await;
    bed.set_outage(SECOND_DPS, true).await;
    bed.set_outage(A, true).await;
    bed.pass_minutes(4, 5).await;
    bed.place_all(&units(150), B).await;
    bed.within(6, async || bed.are_at(&units(150), Some(B))).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn staged_members_are_followed() {
    let bed = AzureBed::with_individuals(100).await;
    let third = HUBS[2];
    bed.berth(&format!("scope update {SCOPE} --linked-hub {A} --linked-hub {B} --linked-hub {third}")).await;
    bed.berth(&format!("migrate create --from {A} --to {third}")).await;
    bed.berth("migrate stage 1").await;
    bed.reach(berth_proto::v1::MigrationPhase::Staged).await;
    bed.clock.advance(Duration::from_secs(90));
    bed.place_all(&units(60), B).await;
    bed.set_outage(A, true).await;
    bed.soon(5, async || bed.are_at(&units(60), Some(B))).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn staged_cut_over_can_be_cancelled_after_its_members_have_reached_the_target() {
    let bed = AzureBed::with_individuals(40).await;
    bed.berth(&format!("migrate create --from {A} --to {B} --cut-over")).await;
    bed.berth("migrate stage 1").await;
    bed.reach(berth_proto::v1::MigrationPhase::Staged).await;
    bed.clock.advance(Duration::from_secs(90));
    bed.set_outage(A, true).await;
    bed.place_all(&units(40), B).await;
    bed.pass_minutes(3, 2).await;
    bed.berth("migrate cancel 1").await;
    bed.reach(berth_proto::v1::MigrationPhase::Cancelled).await;
    bed.within(10, async || bed.are_at(&units(40), Some(B))).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn return_of_the_hub_abandons_no_device_that_has_left() {
    let bed = with_dead_hub(200).await;
    bed.soon(5, async || bed.count_calls(READS) > 20).await;
    bed.spend_budgets(&[]);
    bed.set_outage(A, false).await;
    bed.within(5, async || bed.are_at(&units(200), Some(B))).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn record_from_before_an_import_moves_no_device_of_a_dead_hub() {
    let bed = AzureBed::realistic().await;
    let carried = units(3);
    bed.seed("unit-", B, 3).await;
    bed.create_identities(&carried, A).await;
    bed.clock.advance(Duration::from_secs(90));
    let path = bed.dir.path().join("fleet.csv");
    let rows = String::from_iter(carried.iter().map(|id| format!("{id},{A},{SCOPE}\n")));
    std::fs::write(&path, format!("device_id,hub,scope\n{rows}")).unwrap();
    bed.berth(&format!("import {}", path.display())).await;

    let before = bed.count_calls(READS);
    bed.set_outage(A, true).await;
    bed.soon(5, async || bed.count_calls(READS) >= before + 3).await;
    bed.pass_minutes(1, 5).await;
    assert!(bed.are_at(&carried, Some(A)));
    bed.stop().await;
}
