//! A move takes the enrollments of retired devices along, and does not wait for those devices.

use berth_azure::IfMatch;
use berth_azure::dps::ProvisioningStatus;
use berth_emulator::Command;
use berth_proto::v1::{MappingStatus, MigrationPhase};
use berth_sim::{apply, simulated};

use crate::bed::helpers::{A, B};
use crate::bed::{AzureBed, fail};

const RETIRED: &str = "unit-000000";
const LIVE: &str = "unit-000001";

async fn with_retired_device() -> AzureBed {
    let bed = AzureBed::with_individuals(2).await;
    bed.delete_identities(&[RETIRED.to_owned()], A).await;
    bed.finish_sweep().await;
    bed
}

async fn start_move(bed: &AzureBed, flags: &str) {
    bed.berth(&format!("migrate create --from {A} --to {B} --automatic {flags}")).await;
    bed.pass_minutes(1, 2).await;
}

/// Returns the retired members: all, the pending and the skipped ones.
async fn counts(bed: &AzureBed) -> [u64; 3] {
    bed.node.directory().newest().recount().unwrap();
    let status = bed.json("migrate status 1").await;
    ["retired", "retired_pending", "retired_skipped"].map(|name| status[name].as_u64().unwrap())
}

async fn assert_retired_at(bed: &AzureBed, hub: &str) {
    let mapping = bed.mapping(RETIRED).await;
    assert_eq!((mapping.hub.as_str(), mapping.status()), (hub, MappingStatus::Unassigned));
    assert_eq!(bed.enrolled_hub(RETIRED).await, hub);
}

#[apply(simulated!)]
async fn move_redirects_a_retired_device_after_the_last_wave() {
    for mode in ["", "--cut-over"] {
        let bed = with_retired_device().await;
        start_move(&bed, &format!("{mode} --wave 1 --wave rest --ready 100%")).await;
        assert_eq!(bed.enrolled_hub(LIVE).await, B);
        assert_retired_at(&bed, A).await;
        bed.place_all(&[LIVE.to_owned()], B).await;
        let done = bed.reach(MigrationPhase::Completed).await;
        assert_eq!((done.population, done.outcomes.unwrap().settled, done.unreachable), (1, 1, 0));
        assert_eq!(counts(&bed).await, [1, 0, 0]);
        // Its registration record still names the source.
        assert_eq!(bed.finish_sweep().await.verified, 0);
        bed.hint(RETIRED).await;
        assert_retired_at(&bed, B).await;
        bed.stop().await;
    }
}

#[apply(simulated!)]
async fn rollback_returns_a_retired_device() {
    for (mode, flag) in [("", ""), ("", "--now"), ("--cut-over", ""), ("--cut-over", "--follow")] {
        let bed = with_retired_device().await;
        start_move(&bed, mode).await;
        assert_retired_at(&bed, B).await;
        bed.berth(&format!("migrate rollback 1 {flag}")).await;
        assert_eq!(bed.reach(MigrationPhase::RolledBack).await.not_returned, Some(0));
        assert_eq!(counts(&bed).await, [1, 0, 0]);
        assert_retired_at(&bed, A).await;
        bed.stop().await;
    }
}

#[apply(simulated!)]
async fn rollback_waits_for_a_retired_member_that_has_reappeared() {
    let bed = with_retired_device().await;
    start_move(&bed, "").await;
    bed.place_all(&[RETIRED.to_owned()], B).await;
    bed.berth("migrate rollback 1").await;
    bed.pass_minutes(2, 2).await;
    assert!(bed.are_at(&[RETIRED.to_owned()], Some(B)));
    bed.place_all(&[RETIRED.to_owned()], A).await;
    assert_eq!(bed.reach(MigrationPhase::RolledBack).await.outcomes.unwrap().rolled_back, 2);
    bed.stop().await;
}

#[apply(simulated!)]
async fn move_revives_no_device_that_has_returned_unseen_and_was_deleted_again() {
    for mode in ["", "--cut-over"] {
        let bed = with_retired_device().await;
        bed.pass_minutes(1, 30).await;
        bed.register_at(RETIRED, A).await;
        bed.pass_minutes(1, 30).await;
        bed.delete_identities(&[RETIRED.to_owned()], A).await;
        start_move(&bed, mode).await;
        assert_retired_at(&bed, B).await;
        bed.stop().await;
    }
}

#[apply(simulated!)]
async fn move_skips_a_missing_enrollment() {
    let bed = with_retired_device().await;
    bed.dps.delete_enrollment(&RETIRED.parse().unwrap(), &IfMatch::Any).await.unwrap();
    start_move(&bed, "").await;
    assert_eq!(counts(&bed).await, [1, 0, 1]);
    bed.stop().await;
}

#[apply(simulated!)]
async fn move_skips_a_disabled_enrollment() {
    let bed = with_retired_device().await;
    let mut enrollment = bed.dps.enrollment(&RETIRED.parse().unwrap()).await.unwrap();
    enrollment.provisioning_status = Some(ProvisioningStatus::Disabled);
    enrollment.iot_hubs = Some(vec![A.parse().unwrap()]);
    bed.dps.put_enrollment(&enrollment, &IfMatch::Any).await.unwrap();
    start_move(&bed, "").await;
    assert_eq!(counts(&bed).await, [1, 0, 1]);
    assert_eq!(bed.enrolled_hub(RETIRED).await, A);
    bed.stop().await;
}

/// Completes a move while DPS fails every write.
async fn with_early_completion() -> AzureBed {
    let bed = with_retired_device().await;
    bed.run(fail("dps.enrollment.bulk", 500, None, 100_000)).await;
    start_move(&bed, "").await;
    bed.berth("migrate complete 1 --stragglers 1").await;
    bed.pass_minutes(1, 2).await;
    assert_eq!(counts(&bed).await, [1, 1, 0]);
    bed
}

#[apply(simulated!)]
async fn completion_waits_for_the_enrollment_of_a_retired_device() {
    let bed = with_early_completion().await;
    bed.run(Command::ClearFaults).await;
    bed.reach(MigrationPhase::Completed).await;
    assert_retired_at(&bed, B).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn second_completion_gives_up_a_retired_device() {
    let bed = with_early_completion().await;
    assert!(bed.berth("migrate status 1").await.contains("`berth migrate complete 1"));
    bed.berth("migrate complete 1").await;
    assert_eq!(bed.reach(MigrationPhase::Completed).await.outcomes.unwrap().removed, 1);
    bed.stop().await;
}
