//! Each way to a loss has the guard of its siblings.

use berth_sim::{apply, simulated};
use serde_json::json;

use super::risks::{A, B, Fact};
use super::world::Fleet;

/// Starts with the device `fixed`, which has no scope.
async fn with_unscoped_device() -> Fleet {
    let mut fleet = Fleet::start(&[]).await;
    fleet.run(&format!("device assign fixed --hub {A}")).await;
    fleet
}

#[apply(simulated!)]
async fn cut_over_without_a_lever_needs_consent_at_every_entry_point() {
    let mut fleet = with_unscoped_device().await;
    let (code, refusal) = fleet.bed.try_berth(&format!("migrate run fixed --to {B} --cut-over --yes")).await;
    assert!(code == 1 && refusal.contains("--accept-no-lever"), "{refusal}");
    fleet.run(&format!("migrate create fixed --to {B} --cut-over")).await;
    let refusal = fleet.try_berth("migrate start 1").await.unwrap_err();
    assert!(refusal.contains("--accept-no-lever"), "{refusal}");
    let refusal = fleet.http("POST /v1/migrations/1/start", "{}").await;
    assert!(refusal.contains("NO_LEVER"), "{refusal}");
    let page = fleet.http("GET /console/action?do=start&id=1", "").await;
    assert!(page.contains("name=\"accept_no_lever\""), "{page}");
    assert_eq!(fleet.bed.mapping("fixed").await.hub, A);

    fleet.http("POST /v1/migrations/1/start", json!({ "accept_no_lever": true })).await;
    assert_eq!(fleet.bed.mapping("fixed").await.hub, B);
    fleet.stop().await;
}

#[apply(simulated!)]
async fn automatic_cut_over_without_a_lever_needs_no_flag() {
    let mut fleet = with_unscoped_device().await;
    fleet.run(&format!("migrate create fixed --to {B} --cut-over --automatic")).await;
    fleet.pass_while(async |fleet| fleet.bed.mapping("fixed").await.hub == A).await;
    fleet.stop().await;
}

/// Completes a cut-over before its device has registered again.
async fn with_unreachable_straggler() -> Fleet {
    let mut fleet = Fleet::start(&[]).await;
    fleet.run(&format!("migrate create m0 --to {B} --cut-over --automatic")).await;
    fleet.wait_for_call("dps.enrollment.bulk").await;
    fleet.run("migrate complete 1 --stragglers 1").await;
    fleet.wait_for("migrate status 1", "COMPLETED").await;
    fleet
}

#[apply(simulated!)]
async fn forget_refuses_an_unreachable_straggler() {
    let mut fleet = with_unreachable_straggler().await;
    let (code, refusal) = fleet.bed.try_berth("migrate forget 1").await;
    assert!(code == 1 && refusal.contains("--accept LEFT_BEHIND"), "{refusal}");
    fleet.run("migrate forget 1 --accept LEFT_BEHIND").await;
    fleet.stop().await;
}

#[apply(simulated!)]
async fn forget_needs_no_flag_once_the_straggler_has_arrived() {
    let mut fleet = with_unreachable_straggler().await;
    fleet.register_until_at(0, B).await;
    fleet.pass_while(async |fleet| fleet.bed.try_berth("migrate forget 1 --dry-run").await.0 != 0).await;
    fleet.stop().await;
}

#[apply(simulated!)]
async fn forget_needs_no_flag_once_the_straggler_is_removed() {
    let mut fleet = with_unreachable_straggler().await;
    fleet.bed.decommission("m0", A).await;
    fleet.run("device remove m0").await;
    fleet.pass_while(async |fleet| fleet.bed.try_berth("migrate forget 1 --dry-run").await.0 != 0).await;
    fleet.stop().await;
}

#[apply(simulated!)]
async fn advice_to_accept_a_loss_says_that_it_ends_a_pause() {
    let mut fleet = Fleet::start(&[]).await;
    fleet.run(&format!("migrate create m0 --to {B}")).await;
    fleet.arrange(Fact::Module).await;
    let start =
        berth_client::v1::StartMigrationRequest { name: "migrations/1".to_owned(), ..Default::default() };
    fleet.bed.client.start_migration(start).await.unwrap();
    let running = fleet.wait_for("migrate members 1 --json", "--accept MODULES").await;
    assert!(!running.contains("pause"), "{running}");
    fleet.run("migrate pause 1").await;
    let paused = fleet.run("migrate members 1 --json").await;
    assert!(paused.contains("which also ends the pause"), "{paused}");
    fleet.stop().await;
}
