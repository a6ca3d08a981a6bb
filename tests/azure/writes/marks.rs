//! A check has seen the device at another hub, and the mapped hub keeps an identity.

use std::time::Duration;

use berth_emulator::{Clock as _, Command};
use berth_proto::v1::Doubt;
use berth_sim::{apply, simulated};

use super::{ID, doubt, write_hub};
use crate::bed::helpers::{A, B, units};
use crate::bed::{AzureBed, HUBS, SECOND_DPS};

/// Starts with a device that has registered at another hub through a second scope.
async fn registered_elsewhere() -> AzureBed {
    let bed = AzureBed::with_individuals(1).await;
    bed.add_second_scope().await;
    bed.clock.advance(Duration::from_secs(5));
    let (dps, hub, prefix) = (SECOND_DPS.to_owned(), B.to_owned(), "unit-".to_owned());
    bed.run(Command::Seed { dps, hub, prefix, registration_prefix: None, first: 0, count: 1 }).await;
    bed
}

async fn marked() -> AzureBed {
    let bed = registered_elsewhere().await;
    bed.finish_sweep().await;
    assert_eq!(doubt(&bed).await, Doubt::SeenElsewhere);
    bed.clock.advance(Duration::from_secs(5));
    bed
}

/// Starts with a device without DPS that has an identity at both hubs, and is mapped to the first.
async fn with_two_identities() -> AzureBed {
    let bed = AzureBed::realistic().await;
    bed.create_identities(&units(1), A).await;
    bed.create_identities(&units(1), B).await;
    bed.berth(&format!("device assign {ID} --hub {A}")).await;
    bed.clock.advance(Duration::from_secs(5));
    bed
}

#[apply(simulated!)]
async fn mark_outlasts_an_election_and_the_own_record() {
    let bed = marked().await.restart().await;
    let problem = write_hub(&bed).await.unwrap_err();
    assert!([A, B].iter().all(|text| problem.contains(text)), "{problem}");
    let (_, diagnosis) = bed.try_berth(&format!("reconcile device {ID}")).await;
    assert!(diagnosis.contains("berth reconcile resolve --dismiss"), "{diagnosis}");
    bed.hint(ID).await;
    write_hub(&bed).await.unwrap_err();
    bed.stop().await;
}

#[apply(simulated!)]
async fn dismissal_works_after_an_election() {
    let bed = marked().await.restart().await;
    bed.berth(&format!("reconcile resolve {ID} --dismiss")).await;
    assert_eq!(write_hub(&bed).await.unwrap(), A);
    bed.stop().await;
}

#[apply(simulated!)]
async fn adoption_works_after_an_election() {
    let bed = marked().await.restart().await;
    doubt(&bed).await;
    bed.pass_minutes(1, 30).await;
    bed.berth(&format!("reconcile resolve {ID} --adopt")).await;
    assert_eq!((doubt(&bed).await, write_hub(&bed).await.unwrap().as_str()), (Doubt::Unspecified, B));
    bed.stop().await;
}

#[apply(simulated!)]
async fn later_activity_ends_a_mark_for_good() {
    let bed = marked().await;
    bed.connect(ID, A).await;
    assert_eq!(write_hub(&bed).await.unwrap(), A);
    let bed = bed.restart().await;
    bed.finish_sweep().await;
    assert_eq!(doubt(&bed).await, Doubt::Unspecified);
    bed.stop().await;
}

#[apply(simulated!)]
async fn newer_own_record_ends_a_mark() {
    let bed = marked().await;
    bed.place_all(&units(1), A).await;
    assert_eq!(write_hub(&bed).await.unwrap(), A);
    assert_eq!(doubt(&bed).await, Doubt::Unspecified);
    bed.stop().await;
}

#[apply(simulated!)]
async fn sweep_ends_a_mark_after_the_other_identity_is_deleted() {
    let bed = marked().await.restart().await;
    bed.delete_identities(&units(1), B).await;
    bed.finish_sweep().await;
    assert_eq!(doubt(&bed).await, Doubt::Unspecified);
    bed.stop().await;
}

#[apply(simulated!)]
async fn idle_copy_sets_no_mark() {
    let bed = with_two_identities().await;
    bed.finish_sweep().await;
    bed.hint(ID).await;
    assert_eq!(doubt(&bed).await, Doubt::Unspecified);
    bed.stop().await;
}

#[apply(simulated!)]
async fn event_marks_a_device_whose_leftover_still_shows_its_connection() {
    let bed = with_two_identities().await;
    bed.connect(ID, A).await;
    bed.clock.advance(Duration::from_secs(5));
    bed.connect(ID, B).await;
    bed.hint(ID).await;
    write_hub(&bed).await.unwrap_err();
    bed.stop().await;
}

#[apply(simulated!)]
async fn lasting_connection_ends_the_mark_of_a_shared_id() {
    let bed = with_two_identities().await;
    bed.connect(ID, A).await;
    bed.clock.advance(Duration::from_secs(5));
    bed.connect(ID, B).await;
    bed.hint(ID).await;
    bed.pass_minutes(5, 60).await;
    assert_eq!(write_hub(&bed).await.unwrap(), A);
    bed.stop().await;
}

#[apply(simulated!)]
async fn sleeper_that_was_carried_to_its_mapped_hub_gets_no_mark() {
    let bed = AzureBed::with_individuals(1).await;
    bed.connect(ID, A).await;
    bed.run(Command::Disconnect { hub: A.to_owned(), device: ID.to_owned() }).await;
    bed.clock.advance(Duration::from_secs(5));
    bed.create_identities(&units(1), B).await;
    bed.berth(&format!("device assign {ID} --hub {B} --mapping-only")).await;
    bed.pass_minutes(10, 60).await;
    bed.finish_sweep().await;
    assert_eq!((doubt(&bed).await, write_hub(&bed).await.unwrap().as_str()), (Doubt::Unspecified, B));
    bed.stop().await;
}

#[apply(simulated!)]
async fn sweep_marks_a_device_that_was_carried_away_from_its_record() {
    let bed = AzureBed::with_individuals(1).await;
    bed.clock.advance(Duration::from_secs(5));
    bed.create_identities(&units(1), B).await;
    bed.connect(ID, B).await;
    bed.pass_query_lag();
    bed.finish_sweep().await;
    write_hub(&bed).await.unwrap_err();
    bed.stop().await;
}

#[apply(simulated!)]
async fn record_alone_sets_no_mark_without_hub_credentials() {
    let bed = registered_elsewhere().await.without_hub_credentials().await;
    bed.finish_sweep().await;
    assert_eq!(doubt(&bed).await, Doubt::Unspecified);
    bed.stop().await;
}

#[apply(simulated!)]
async fn dismissed_sighting_counts_again_only_after_new_activity() {
    let bed = marked().await;
    bed.berth(&format!("reconcile resolve {ID} --dismiss")).await;
    bed.finish_sweep().await;
    assert_eq!(doubt(&bed).await, Doubt::Unspecified);
    bed.connect(ID, B).await;
    bed.pass_minutes(1, 30).await;
    bed.hint(ID).await;
    assert_eq!(doubt(&bed).await, Doubt::SeenElsewhere);
    bed.stop().await;
}

#[apply(simulated!)]
async fn mark_outlasts_a_cut_over_and_its_rollback() {
    let bed = with_two_identities().await;
    bed.connect(ID, B).await;
    bed.hint(ID).await;
    assert_eq!(doubt(&bed).await, Doubt::SeenElsewhere);
    bed.berth(&format!("evacuate {A} --to {} --reason test", HUBS[2])).await;
    bed.within(10, async || bed.are_at(&units(1), Some(HUBS[2]))).await;
    // The target lacks the identity, which says nothing about the leftover at the source.
    bed.pass_minutes(1, 30).await;
    bed.hint(ID).await;
    bed.berth(&format!("hub update {A} --state active")).await;
    bed.berth("migrate rollback 1").await;
    bed.reach(berth_proto::v1::MigrationPhase::RolledBack).await;
    assert_eq!(doubt(&bed).await, Doubt::SeenElsewhere);
    bed.stop().await;
}

async fn cut_over(bed: &AzureBed) {
    bed.berth(&format!("evacuate {A} --to {B} --reason test")).await;
    bed.within(10, async || bed.are_at(&units(1), Some(B))).await;
    bed.pass_minutes(1, 30).await;
}

async fn roll_back(bed: &AzureBed, mode: &str) {
    bed.berth(&format!("hub update {A} --state active")).await;
    bed.berth(&format!("migrate rollback 1 {mode}")).await;
    bed.reach(berth_proto::v1::MigrationPhase::RolledBack).await;
    assert!(bed.are_at(&units(1), Some(A)));
}

#[apply(simulated!)]
async fn other_scope_that_is_found_in_a_cut_over_holds_writes_after_the_rollback() {
    for mode in ["--follow", "--now"] {
        let bed = registered_elsewhere().await;
        cut_over(&bed).await;
        bed.finish_sweep().await;
        roll_back(&bed, mode).await;
        write_hub(&bed).await.unwrap_err();
        bed.stop().await;
    }
}

#[apply(simulated!)]
async fn sweep_marks_a_sleeper_that_had_changed_its_scope_before_a_rollback() {
    let bed = registered_elsewhere().await;
    cut_over(&bed).await;
    roll_back(&bed, "--follow").await;
    bed.finish_sweep().await;
    write_hub(&bed).await.unwrap_err();
    bed.stop().await;
}
