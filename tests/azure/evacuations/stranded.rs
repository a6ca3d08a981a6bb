//! After an evacuation has ended, the devices that are left at the lost hub are not gone.

use berth_azure::Missing;
use berth_azure::hub::{DeviceStatus, MethodCall};
use berth_gateway::{Config, Gateway};
use berth_proto::v1::MigrationPhase;
use berth_sim::{apply, simulated};

use crate::app::{Answer, Operation};
use crate::bed::helpers::{A, B};
use crate::bed::{AzureBed, HUBS, SCOPE, device, realistic_emulator};
use crate::{KEY, gateway};

const THIRD: &str = HUBS[2];
const SLEEPER: &str = "group-sleeper";
const FIXED: &str = "fixed";
/// It uses DPS, but was imported without a scope after the last sweep.
const UNSWEPT: &str = "unswept-000000";
const DEVICES: [&str; 3] = [SLEEPER, FIXED, UNSWEPT];

async fn with_fleet() -> AzureBed {
    let bed = AzureBed::real_time(realistic_emulator().without_quotas(), 1).await;
    bed.create_group().await;
    bed.register_by_group(SLEEPER).await;
    bed.finish_sweep().await;
    bed.create_identities(&[FIXED.to_owned()], A).await;
    bed.seed("unswept-", A, 1).await;
    let path = bed.dir.path().join("devices.csv");
    std::fs::write(&path, format!("device_id,hub\n{FIXED},{A}\n{UNSWEPT},{A}\n")).unwrap();
    bed.berth(&format!("import {}", path.display())).await;
    bed.pass_minutes(2, 60).await;
    bed
}

async fn during_evacuation() -> AzureBed {
    let bed = with_fleet().await;
    bed.set_outage(A, true).await;
    bed.berth(&format!("hub offline {A}")).await;
    bed.berth(&format!("evacuate {A} --to {B} --source-lost --reason outage")).await;
    bed.point_at(B).await;
    bed.within(10, async || bed.dps.registration(&SLEEPER.parse().unwrap()).await.is_err()).await;
    bed
}

async fn after_evacuation() -> AzureBed {
    let bed = during_evacuation().await;
    bed.berth("migrate complete 1 --stragglers 3").await;
    bed.reach(MigrationPhase::Completed).await;
    bed
}

/// Calls each device, after any earlier finding has expired.
async fn answers(bed: &AzureBed) -> [Answer; 3] {
    bed.pass_minutes(2, 60).await;
    let mut calls = DEVICES.map(|id| Operation::new(bed, id));
    bed.drive(&mut calls, 30).await;
    calls.map(|call| call.answer())
}

#[apply(simulated!)]
async fn answers_stay_temporary_after_checks_and_restarts() {
    let bed = after_evacuation().await;
    assert_eq!(answers(&bed).await, [Answer::Temporary; 3]);
    for line in ["reconcile sweep".to_owned(), format!("reconcile sweep --scope {SCOPE}")] {
        bed.berth(&line).await;
        bed.await_sweep().await;
        assert_eq!(answers(&bed).await, [Answer::Temporary; 3], "{line}");
    }
    for id in DEVICES {
        bed.hint(id).await;
        bed.try_berth(&format!("reconcile device {id}")).await;
    }
    assert_eq!(answers(&bed).await, [Answer::Temporary; 3]);
    let bed = bed.crash().await;
    assert_eq!(answers(&bed).await, [Answer::Temporary; 3]);
    assert!(bed.are_at(&DEVICES.map(str::to_owned), Some(B)));
    bed.stop().await;
}

async fn add_leftover(bed: &AzureBed) {
    bed.berth(&format!("scope update {SCOPE} --linked-hub {A} --linked-hub {B} --linked-hub {THIRD}")).await;
    bed.create_identities(&[SLEEPER.to_owned()], THIRD).await;
}

async fn assert_ignores_a_leftover(bed: AzureBed) {
    add_leftover(&bed).await;
    assert_eq!(answers(&bed).await[0], Answer::Temporary);
    bed.finish_sweep().await;
    bed.hint(SLEEPER).await;
    assert!(bed.are_at(&[SLEEPER.to_owned()], Some(B)));
    bed.stop().await;
}

#[apply(simulated!)]
async fn member_is_not_mapped_to_a_leftover() {
    assert_ignores_a_leftover(during_evacuation().await).await;
}

#[apply(simulated!)]
async fn straggler_is_not_mapped_to_a_leftover() {
    assert_ignores_a_leftover(after_evacuation().await).await;
}

#[apply(simulated!)]
async fn straggler_is_followed_to_an_identity_that_it_uses() {
    let bed = after_evacuation().await;
    add_leftover(&bed).await;
    bed.connect(SLEEPER, THIRD).await;
    bed.pass_minutes(2, 60).await;
    bed.hint(SLEEPER).await;
    assert!(bed.are_at(&[SLEEPER.to_owned()], Some(THIRD)));
    bed.stop().await;
}

#[apply(simulated!)]
async fn gateway_does_not_answer_not_found() {
    let bed = after_evacuation().await;
    bed.pass_minutes(2, 60).await;
    let gateway = Gateway::start(Config::from_settings(gateway::settings(&bed)).unwrap()).await.unwrap();
    gateway.ready().await;
    let app = gateway::app(&bed, &gateway, "owner", KEY);
    let call = async |id| {
        let error = app.invoke(&device(id), &MethodCall::new("ping")).await.unwrap_err();
        assert!(!error.is_missing(Missing::Device), "{id}: {error}");
        assert_eq!(error.details().map(|details| details.status), Some(503), "{id}: {error}");
    };
    futures_util::future::join_all(DEVICES.map(call)).await;
    gateway.shutdown().await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn forgetting_the_evacuation_makes_the_answers_final() {
    let bed = after_evacuation().await;
    bed.berth("migrate forget 1 --accept TWIN_NOT_CARRIED,LEFT_BEHIND").await;
    assert_eq!(answers(&bed).await[..2], [Answer::NotFound; 2]);
    bed.stop().await;
}

#[apply(simulated!)]
async fn offline_standby_leaves_a_deletion_final() {
    let bed = AzureBed::realistic().await;
    let standby = HUBS[2];
    bed.berth(&format!("hub offline {standby}")).await;
    bed.berth(&format!("device assign {FIXED} --hub {A} --create")).await;
    bed.berth(&format!("evacuate {A} --to {B} --reason test")).await;
    bed.reach(MigrationPhase::Completed).await;
    assert_eq!(bed.invoke_within(FIXED, 30).await.answer(), Answer::NotFound);
    bed.stop().await;
}

#[apply(simulated!)]
async fn diagnosis_of_a_revoked_device_invents_no_identity() {
    let bed = AzureBed::with_individuals(1).await;
    let id = "unit-000000";
    bed.set_identities(&[id.to_owned()], DeviceStatus::Disabled).await;
    bed.hint(id).await;
    bed.set_outage(A, true).await;
    bed.berth(&format!("hub offline {A}")).await;
    bed.berth(&format!("evacuate {A} --to {B} --source-lost --reason outage")).await;
    bed.within(10, async || bed.mapping(id).await.hub == B).await;

    let (_, output) = bed.try_berth(&format!("reconcile device {id}")).await;
    assert!(output.contains(&format!("{B}, which has no identity for it")), "{output}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn diagnosis_names_the_evacuation() {
    let bed = after_evacuation().await;
    for (id, advice) in [(SLEEPER, "register again"), (FIXED, "host name")] {
        let diagnosis = &bed.json(&format!("reconcile device {id}")).await["diagnosis"];
        assert!(diagnosis["kind"] == "SWITCHED" && diagnosis.to_string().contains(advice), "{diagnosis}");
    }
    bed.stop().await;
}

#[apply(simulated!)]
async fn answers_stay_temporary_after_a_further_cut_over() {
    let bed = after_evacuation().await;
    bed.berth(&format!("scope update {SCOPE} --linked-hub {A} --linked-hub {B} --linked-hub {THIRD}")).await;
    bed.berth(&format!("migrate create {} --to {THIRD} --cut-over", DEVICES.join(" "))).await;
    bed.berth("migrate start 2 --accept-no-lever").await;
    bed.pass_minutes(1, 20).await;
    bed.berth("migrate complete 2 --stragglers 3").await;
    bed.within(5, async || bed.node.directory().newest().migrations().open().next().is_none()).await;
    assert!(bed.are_at(&DEVICES.map(str::to_owned), Some(THIRD)));
    assert_eq!(answers(&bed).await, [Answer::Temporary; 3]);
    bed.stop().await;
}

/// Starts with a device without DPS that a planned cut-over has switched to the second hub, where it has its only identity.
async fn after_planned_switch() -> AzureBed {
    let bed = AzureBed::realistic().await;
    bed.create_identities(&[FIXED.to_owned()], B).await;
    bed.berth(&format!("device assign {FIXED} --hub {A} --create")).await;
    bed.berth(&format!("migrate create {FIXED} --to {B} --cut-over")).await;
    bed.berth("migrate start 1 --accept-no-lever").await;
    bed.pass_minutes(2, 60).await;
    bed
}

#[apply(simulated!)]
async fn deletion_is_final_after_a_planned_cut_over_from_an_offline_hub() {
    let bed = after_planned_switch().await;
    bed.berth("migrate complete 1").await;
    bed.reach(MigrationPhase::Completed).await;
    bed.berth(&format!("hub offline {A}")).await;
    bed.delete_identities(&[FIXED.to_owned()], B).await;
    assert_eq!(bed.invoke_within(FIXED, 30).await.answer(), Answer::NotFound);
    bed.stop().await;
}

/// Rolls back at once, marks the target offline, and calls the device.
async fn answer_after_rollback(bed: AzureBed) -> Answer {
    bed.berth("migrate rollback 1 --now").await;
    let has_probed =
        || bed.node.directory().newest().migrations().iter().all(|m| m.head.unreadable_hubs.is_some());
    bed.within(1, async || has_probed()).await;
    bed.berth(&format!("hub offline {B}")).await;
    bed.pass_minutes(2, 60).await;
    let answer = bed.invoke_within(FIXED, 30).await.answer();
    bed.stop().await;
    answer
}

#[apply(simulated!)]
async fn rollback_from_a_lost_target_leaves_the_answer_temporary() {
    let bed = after_planned_switch().await;
    bed.set_outage(B, true).await;
    assert_eq!(answer_after_rollback(bed).await, Answer::Temporary);
}

#[apply(simulated!)]
async fn rollback_from_a_working_target_leaves_a_deletion_final() {
    let bed = after_planned_switch().await;
    bed.delete_identities(&[FIXED.to_owned()], B).await;
    assert_eq!(answer_after_rollback(bed).await, Answer::NotFound);
}

#[apply(simulated!)]
async fn diagnosis_advises_no_identity_that_exists() {
    let bed = after_evacuation().await;
    bed.create_identities(&[FIXED.to_owned()], B).await;
    let diagnosis = bed.json(&format!("reconcile device {FIXED}")).await["diagnosis"].to_string();
    assert!(diagnosis.contains("new host name") && !diagnosis.contains("an identity"), "{diagnosis}");
    bed.stop().await;
}
