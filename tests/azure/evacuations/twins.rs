//! Berth restores the twins that an evacuation leaves at a lost hub.

use std::time::Duration;

use berth_azure::IfMatch;
use berth_azure::dps::ReprovisionPolicy;
use berth_azure::hub::DeviceStatus;
use berth_client::v1::MigrationPhase;
use berth_emulator::{Clock as _, Command};
use berth_sim::{apply, simulated};
use serde_json::{Value, json};

use crate::bed::helpers::{A, B, units};
use crate::bed::{AzureBed, device, fail};

const FIRST: &str = "unit-000000";
const SECOND: &str = "unit-000001";

fn old_values() -> Value {
    json!({ "site": "pier", "limits": { "low": 1, "high": 9 } })
}

fn both(values: Value) -> [Value; 2] {
    [values.clone(), values]
}

/// Starts with two devices that have twins at the first hub.
async fn with_twins() -> AzureBed {
    let bed = AzureBed::with_individuals(2).await;
    for id in units(2) {
        bed.write_twin(&id, A, old_values()).await;
    }
    bed
}

/// Both devices have arrived at the second hub, and the first is still down.
async fn during_outage() -> AzureBed {
    let bed = with_twins().await;
    bed.lose_first_hub("").await;
    bed.arrive(&units(2)).await;
    bed
}

async fn assert_home_with(bed: &AzureBed, id: &str, values: Value) {
    bed.within(10, async || bed.enrolled_hub(id).await == A).await;
    bed.register_at(id, A).await;
    assert_eq!(bed.twin_values(id, A).await, both(values));
}

#[apply(simulated!)]
async fn rollback_keeps_old_and_new_values_without_a_flag() {
    let bed = during_outage().await;
    bed.write_twin(FIRST, B, json!({ "limits": { "high": 5 }, "shift": 2 })).await;
    assert_eq!(bed.twin_of_member(FIRST).await, "WAITS");

    bed.reopen_first_hub().await;
    bed.berth("migrate rollback 1").await;
    assert!(bed.are_at(&units(2), Some(B)), "the rollback follows its devices");
    assert_home_with(&bed, FIRST, json!({ "site": "pier", "limits": { "low": 1, "high": 5 }, "shift": 2 }))
        .await;
    assert_home_with(&bed, SECOND, old_values()).await;
    bed.reach(MigrationPhase::RolledBack).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn handover_after_the_end_keeps_the_twins_without_a_flag() {
    let bed = during_outage().await;
    bed.reach(MigrationPhase::Completed).await;
    bed.reopen_first_hub().await;
    bed.berth(&format!("migrate create --from {B} --to {A} --automatic")).await;
    for id in units(2) {
        assert_home_with(&bed, &id, old_values()).await;
    }
    bed.stop().await;
}

#[apply(simulated!)]
async fn group_that_is_pointed_home_without_a_move_keeps_its_twins() {
    let bed = AzureBed::realistic().await;
    bed.create_group().await;
    bed.register_at(FIRST, A).await;
    bed.write_twin(FIRST, A, old_values()).await;
    bed.finish_sweep().await;
    bed.point_at(B).await;
    bed.lose_first_hub("").await;
    bed.arrive(&units(1)).await;

    bed.set_outage(A, false).await;
    bed.await_twin(FIRST, "RESTORED").await;
    bed.point_at(A).await;
    bed.register_at(FIRST, A).await;
    assert_eq!(bed.twin_values(FIRST, A).await, both(old_values()));
    bed.stop().await;
}

#[apply(simulated!)]
async fn new_leader_does_not_undo_a_deletion() {
    let bed = during_outage().await;
    bed.set_outage(A, false).await;
    bed.await_twin(FIRST, "RESTORED").await;
    bed.write_twin(FIRST, B, json!({ "limits": null })).await;

    let bed = bed.crash().await;
    bed.pass_minutes(2, 10).await;
    assert_eq!(bed.twin_values(FIRST, B).await, both(json!({ "site": "pier" })));
    bed.stop().await;
}

#[apply(simulated!)]
async fn sleeper_that_arrives_weeks_after_the_end_gets_its_twin() {
    let bed = with_twins().await;
    bed.lose_first_hub("").await;
    bed.arrive(&units(1)).await;
    bed.berth("migrate complete 1 --stragglers 1").await;
    bed.reach(MigrationPhase::Completed).await;
    bed.set_outage(A, false).await;
    bed.clock.advance(Duration::from_hours(30 * 24));

    bed.register_at(SECOND, B).await;
    bed.hint(SECOND).await;
    bed.await_twin(SECOND, "RESTORED").await;
    assert_eq!(bed.twin_values(SECOND, B).await, both(old_values()));
    bed.stop().await;
}

async fn assert_left_behind(bed: &AzureBed) {
    bed.await_twin(FIRST, "STAYS_BEHIND").await;
    assert_eq!(bed.twin_values(FIRST, B).await, both(json!({})));
}

#[apply(simulated!)]
async fn device_that_has_lived_a_week_without_its_twin_does_not_get_it() {
    let bed = during_outage().await;
    bed.clock.advance(Duration::from_hours(8 * 24));
    bed.reopen_first_hub().await;
    assert_left_behind(&bed).await;
    let (code, refusal) = bed.try_berth(&format!("migrate create --from {B} --to {A} --automatic")).await;
    assert!(code != 0 && refusal.contains("--accept TWIN_OVERWRITTEN"), "{refusal}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn evacuation_that_accepts_the_loss_restores_nothing() {
    let bed = with_twins().await;
    bed.lose_first_hub("--accept TWIN_NOT_CARRIED").await;
    bed.arrive(&units(2)).await;
    bed.set_outage(A, false).await;
    bed.await_status("responds again").await;
    bed.pass_minutes(1, 10).await;
    assert_left_behind(&bed).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn policy_that_resets_twins_is_obeyed() {
    let bed = with_twins().await;
    let mut enrollment = bed.dps.enrollment(&FIRST.parse().unwrap()).await.unwrap();
    enrollment.attestation = bed.dps.attestation(&FIRST.parse().unwrap()).await.unwrap();
    enrollment.reprovision_policy = Some(ReprovisionPolicy::reset());
    bed.dps.put_enrollment(&enrollment, &IfMatch::Any).await.unwrap();
    bed.lose_first_hub("").await;
    bed.arrive(&units(2)).await;

    bed.set_outage(A, false).await;
    assert_left_behind(&bed).await;
    bed.await_twin(SECOND, "RESTORED").await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn rejected_twin_holds_only_its_device() {
    let bed = during_outage().await;
    // Each twin is valid, but their tags together exceed 8 KB.
    bed.write_twin(FIRST, B, json!({ "new": ["n".repeat(3_000), "n".repeat(3_000)] })).await;
    bed.set_outage(A, false).await;
    bed.write_twin(FIRST, A, json!({ "old": ["o".repeat(3_000), "o".repeat(3_000)] })).await;
    bed.await_twin(FIRST, "STAYS_BEHIND").await;
    bed.berth(&format!("hub uncordon {A}")).await;

    bed.berth("migrate rollback 1").await;
    assert_home_with(&bed, SECOND, old_values()).await;
    bed.await_status("--accept TWIN_OVERWRITTEN").await;
    assert_eq!(bed.enrolled_hub(FIRST).await, B);
    bed.berth("migrate resume 1 --accept TWIN_OVERWRITTEN").await;
    bed.within(10, async || bed.enrolled_hub(FIRST).await == A).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn member_is_not_instructed_while_its_twin_cannot_be_written() {
    let bed = during_outage().await;
    bed.run(fail("hub.twin.patch", 500, None, 1_000)).await;
    bed.reopen_first_hub().await;
    bed.berth("migrate rollback 1 --accept TWIN_OVERWRITTEN").await;
    bed.await_status("has yet to restore").await;
    bed.pass_minutes(3, 10).await;
    assert_eq!(bed.enrolled_hub(FIRST).await, B);

    bed.run(Command::ClearFaults).await;
    assert_home_with(&bed, FIRST, old_values()).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn rollback_from_a_dead_target_ends_with_now() {
    let bed = during_outage().await;
    bed.set_outage(B, true).await;
    bed.reopen_first_hub().await;
    bed.berth("migrate rollback 1").await;
    bed.await_status("--now").await;
    bed.berth("migrate rollback 1 --now").await;
    bed.within(5, async || bed.are_at(&units(2), Some(A))).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn forget_is_refused_while_a_twin_waits() {
    let bed = during_outage().await;
    bed.reach(MigrationPhase::Completed).await;
    let (code, refusal) = bed.try_berth("migrate forget 1").await;
    assert!(code != 0 && refusal.contains("--accept TWIN_NOT_CARRIED"), "{refusal}");

    bed.set_outage(A, false).await;
    for id in units(2) {
        bed.await_twin(&id, "RESTORED").await;
    }
    bed.berth("migrate forget 1").await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn forget_is_refused_while_a_device_is_left_at_the_lost_hub() {
    let bed = with_twins().await;
    bed.lose_first_hub("--accept TWIN_NOT_CARRIED").await;
    bed.arrive(&units(1)).await;
    bed.berth("migrate complete 1 --stragglers 1").await;
    bed.reach(MigrationPhase::Completed).await;
    let (code, refusal) = bed.try_berth("migrate forget 1").await;
    assert!(code != 0 && refusal.contains("--accept LEFT_BEHIND"), "{refusal}");
    bed.berth("migrate forget 1 --accept LEFT_BEHIND").await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn status_and_diagnosis_say_that_the_hub_answers_again() {
    let bed = with_twins().await;
    bed.lose_first_hub("").await;
    bed.within(5, async || bed.try_berth("status").await.1.contains("has evacuated, does not respond")).await;
    bed.set_outage(A, false).await;
    bed.within(5, async || bed.try_berth("status").await.1.contains("answers again")).await;
    let (_, diagnosis) = bed.try_berth(&format!("reconcile device {FIRST}")).await;
    assert!(diagnosis.contains("again") && diagnosis.contains("migrate rollback 1"), "{diagnosis}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn handover_home_redirects_a_sleeper_that_has_never_left() {
    let bed = with_twins().await;
    bed.lose_first_hub("").await;
    bed.arrive(&units(1)).await;
    bed.berth("migrate complete 1 --stragglers 1").await;
    bed.reach(MigrationPhase::Completed).await;
    bed.reopen_first_hub().await;
    bed.berth(&format!("migrate create {SECOND} --to {A} --automatic")).await;
    bed.hint(SECOND).await;
    bed.within(10, async || bed.berth("migrate status 2").await.contains("COMPLETED")).await;
    assert_eq!(bed.enrolled_hub(SECOND).await, A);
    assert_home_with(&bed, SECOND, old_values()).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn way_home_holds_a_device_whose_modules_have_survived() {
    let bed = with_twins().await;
    bed.add_module(FIRST, A).await;
    bed.lose_first_hub("").await;
    bed.arrive(&units(2)).await;
    bed.reopen_first_hub().await;
    assert!(bed.berth("migrate rollback 1").await.contains("--accept MODULES"));
    assert_home_with(&bed, SECOND, old_values()).await;
    bed.await_status("--accept MODULES").await;
    assert_eq!(bed.enrolled_hub(FIRST).await, B);

    bed.berth("migrate resume 1 --accept MODULES").await;
    assert_home_with(&bed, FIRST, old_values()).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn device_that_is_deleted_during_the_outage_delays_no_twin() {
    let bed = during_outage().await;
    bed.delete_identities(&units(1), B).await;
    bed.reopen_first_hub().await;
    bed.await_twin(SECOND, "RESTORED").await;
    bed.within(15, async || bed.twin_of_member(FIRST).await.is_null()).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn device_that_another_tool_disables_during_the_outage_stays_out() {
    let bed = during_outage().await;
    let mut identity = bed.hubs[B].identity(&device(FIRST)).await.unwrap();
    identity.status = Some(DeviceStatus::Disabled);
    bed.hubs[B].put_identity(&identity, &IfMatch::Any).await.unwrap();
    bed.reopen_first_hub().await;
    bed.within(2, async || bed.admitting_hubs(FIRST).is_empty()).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn forget_is_refused_while_a_straggler_is_back_but_redirected() {
    let bed = with_twins().await;
    bed.lose_first_hub("").await;
    bed.berth("migrate complete 1 --stragglers 2").await;
    bed.reach(MigrationPhase::Completed).await;
    bed.reopen_first_hub().await;
    bed.finish_sweep().await;
    bed.within(10, async || bed.are_at(&units(2), Some(A))).await;
    let (code, output) = bed.try_berth("migrate forget 1").await;
    assert!(code == 1 && output.contains("--accept TWIN_NOT_CARRIED"), "{output}");
    bed.stop().await;
}

/// Starts with a device whose enrollment has these initial desired properties. Its twin has got `old` at the first hub,
/// and the device has then arrived at the second.
async fn with_initial_twin(initial: Value, old: Value) -> AzureBed {
    let bed = AzureBed::with_individuals(1).await;
    let mut enrollment = bed.dps.enrollment(&FIRST.parse().unwrap()).await.unwrap();
    enrollment.attestation = bed.dps.attestation(&FIRST.parse().unwrap()).await.unwrap();
    enrollment.initial_twin =
        serde_json::from_value(json!({ "properties": { "desired": initial } })).unwrap();
    bed.dps.put_enrollment(&enrollment, &IfMatch::Any).await.unwrap();
    bed.write_twin(FIRST, A, old).await;
    bed.lose_first_hub("").await;
    bed.arrive(&units(1)).await;
    bed
}

#[apply(simulated!)]
async fn app_that_saves_a_whole_twin_has_not_chosen_the_initial_values() {
    let bed =
        with_initial_twin(json!({ "interval": 300, "limit": 90 }), json!({ "interval": 10, "limit": 60 }))
            .await;
    let [_, mut saved] = bed.twin_values(FIRST, B).await;
    saved["led"] = json!("on");
    bed.write_twin(FIRST, B, saved).await;
    bed.set_outage(A, false).await;
    bed.await_twin(FIRST, "RESTORED").await;
    assert_eq!(bed.twin_values(FIRST, B).await[1], json!({ "interval": 10, "limit": 60, "led": "on" }));
    bed.stop().await;
}

#[apply(simulated!)]
async fn rewrite_of_the_only_initial_value_is_a_conflict() {
    let bed = with_initial_twin(json!({ "interval": 300 }), json!({ "interval": 10 })).await;
    bed.write_twin(FIRST, B, json!({ "interval": 300 })).await;
    bed.set_outage(A, false).await;
    bed.within(10, async || bed.twin_of_member(FIRST).await != "WAITS").await;
    assert_eq!(bed.twin_of_member(FIRST).await, "STAYS_BEHIND");
    bed.stop().await;
}

#[apply(simulated!)]
async fn twins_wait_for_a_hub_without_daily_messages() {
    let bed = during_outage().await;
    let use_messages = async |used: u32| {
        let metrics = json!([{ "name": "TotalMessages", "currentValue": used, "maxValue": 100 }]);
        let command = json!({ "command": "resource", "host": B, "resource": { "quotaMetrics": metrics } });
        bed.run(serde_json::from_value(command).unwrap()).await;
    };
    use_messages(100).await;
    bed.reopen_first_hub().await;
    bed.pass_minutes(2, 10).await;
    assert_eq!(bed.twin_of_member(FIRST).await, "WAITS");
    let mut advice = bed.berth("migrate rollback 1").await;
    bed.pass_minutes(3, 10).await;
    advice += &bed.berth("migrate status 1").await;
    assert!(advice.contains("add units") && !advice.contains("TWIN_OVERWRITTEN"), "{advice}");

    use_messages(0).await;
    assert_home_with(&bed, FIRST, old_values()).await;
    bed.stop().await;
}
