//! An automatic move waits for its devices to connect.

use berth_emulator::Command;
use berth_proto::v1::MigrationPhase;
use berth_sim::{apply, simulated};

use crate::bed::helpers::{A, B};
use crate::bed::{AzureBed, fail, ids};

/// Moves two connected devices in two waves. The first has registered at the target, and has not connected.
async fn with_silent_canary(flags: &str) -> (AzureBed, String) {
    let bed = AzureBed::with_individuals(2).await;
    for id in ids("unit-", 2) {
        bed.connect(&id, A).await;
    }
    bed.berth(&format!("migrate create --from {A} --to {B} --automatic --wave 1 --ready 100% {flags}")).await;
    let canary = register_next(&bed).await;
    (bed, canary)
}

async fn register_next(bed: &AzureBed) -> String {
    let instructed = async || bed.first_migration().await.members.unwrap_or_default().instructed;
    bed.within(5, async || instructed().await == 1).await;
    let members = bed.berth("migrate members 1 --phase instructed").await;
    let id = ids("unit-", 2).find(|id| members.contains(id)).unwrap();
    bed.place_all(std::slice::from_ref(&id), B).await;
    bed.within(5, async || bed.mapping(&id).await.hub == B).await;
    id
}

async fn is_released(bed: &AzureBed) -> bool {
    bed.first_migration().await.waves[1].released
}

#[apply(simulated!)]
async fn silent_canary_holds_the_next_wave_under_any_leader() {
    let (bed, canary) = with_silent_canary("").await;
    let bed = bed.crash().await;
    bed.pass_minutes(3, 10).await;
    assert!(!is_released(&bed).await);
    let status = bed.berth("migrate status 1").await;
    assert!(status.starts_with("blocked") && status.contains("0 of 1 sampled device"), "{status}");

    // A connection between two reads counts too.
    bed.connect(&canary, B).await;
    bed.run(Command::Disconnect { hub: B.to_owned(), device: canary }).await;
    bed.within(2, async || is_released(&bed).await).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn printed_commands_override_both_holds() {
    let (bed, _) = with_silent_canary("").await;
    assert!(bed.berth("migrate status 1").await.contains("`berth migrate release 1"));
    bed.berth("migrate release 1").await;
    register_next(&bed).await;
    bed.pass_minutes(2, 10).await;
    assert!(bed.berth("migrate status 1").await.contains("`berth migrate complete 1"));
    bed.berth("migrate complete 1").await;
    bed.reach(MigrationPhase::Completed).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn silent_canary_is_late() {
    let (bed, _) = with_silent_canary("--abort-late 10% --late-after 3m").await;
    bed.reach(MigrationPhase::Paused).await;
    assert!(!is_released(&bed).await);
    bed.stop().await;
}

#[apply(simulated!)]
async fn unreadable_target_holds_nothing() {
    let (bed, _) = with_silent_canary("").await;
    bed.run(fail("hub.twin.get", 401, None, 1_000)).await;
    bed.within(2, async || is_released(&bed).await).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn outage_of_the_target_does_not_end_the_hold() {
    let (bed, _) = with_silent_canary("").await;
    for out in [true, false] {
        bed.run(Command::Outage { service: B.to_owned(), out }).await;
        bed.pass_minutes(1, 2).await;
    }
    assert!(!is_released(&bed).await);
    bed.stop().await;
}

#[apply(simulated!)]
async fn sleepers_leave_the_trial_of_a_disconnect_to_a_canary() {
    let connected = "unit-000008";
    let bed = AzureBed::with_individuals(9).await;
    bed.connect(connected, A).await;
    bed.berth(&format!("migrate create --from {A} --to {B} --automatic --disconnect 60s")).await;
    let tried = std::cell::RefCell::new(std::collections::BTreeSet::new());
    bed.within(20, async || {
        let disabled = bed.azure.identities(A).into_iter().filter(|(_, is_enabled)| !is_enabled);
        tried.borrow_mut().extend(disabled.map(|(id, _)| id));
        tried.borrow().contains(connected)
    })
    .await;
    // One sleeper can start before the canary has a task.
    assert!(tried.borrow().len() <= 2, "{tried:?}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn share_that_no_device_falls_into_still_holds_back_the_next_wave() {
    let bed = AzureBed::with_individuals(20).await;
    let flags = format!("--from {A} --to {B} --wave 0.01% --wave 0.01% --automatic");
    let plan = bed.berth(&format!("migrate plan {flags}")).await;
    assert!(plan.contains("in waves of 1, 1 and 18"), "{plan}");
    bed.berth(&format!("migrate create {flags}")).await;
    bed.await_instructed(1).await;
    bed.pass_minutes(2, 10).await;
    let released = Vec::from_iter(bed.first_migration().await.waves.iter().map(|wave| wave.released));
    assert_eq!(released, [true, false, false]);
    bed.stop().await;
}
