//! Devices that have a fixed host name. The operator copies their identities, and reconfigures them.

use berth_azure::IfMatch;
use berth_azure::hub::DeviceStatus;
use berth_emulator::Command;
use berth_proto::v1::{self, DriftClass, MigrationPhase};
use berth_sim::{apply, simulated};

use crate::bed::helpers::{A, B};
use crate::bed::{AzureBed, HUBS, device, ids};

const PUMP: &str = "pump";

/// Starts with a mapped device that is connected to the first hub, and has a copy on the second.
async fn with_copy() -> AzureBed {
    let bed = AzureBed::realistic().await;
    for hub in [A, B] {
        bed.create_identities(&[PUMP.to_owned()], hub).await;
    }
    bed.berth(&format!("device assign {PUMP} --hub {A} --create")).await;
    bed.connect(PUMP, A).await;
    bed.pass_minutes(1, 30).await;
    bed
}

async fn in_handover() -> AzureBed {
    let bed = with_copy().await;
    bed.berth(&format!("migrate create {PUMP} --to {B}")).await;
    bed.berth("migrate start 1 --accept-no-lever").await;
    bed
}

async fn disconnect(bed: &AzureBed, hub: &str) {
    bed.run(Command::Disconnect { hub: hub.to_owned(), device: PUMP.to_owned() }).await;
}

async fn reconfigure(bed: &AzureBed, from: &str, to: &str) {
    disconnect(bed, from).await;
    bed.connect(PUMP, to).await;
}

async fn disable(bed: &AzureBed, hub: &str) {
    let mut identity = bed.hubs[hub].identity(&device(PUMP)).await.unwrap();
    identity.status = Some(DeviceStatus::Disabled);
    bed.hubs[hub].put_identity(&identity, &IfMatch::Any).await.unwrap();
}

async fn revoke(bed: &AzureBed, hub: &str) {
    let mut identity = bed.hubs[hub].identity(&device(PUMP)).await.unwrap();
    identity.status = Some(DeviceStatus::Disabled);
    identity.status_reason = Some("stolen".to_owned());
    bed.hubs[hub].put_identity(&identity, &IfMatch::Any).await.unwrap();
}

async fn drift_after_sweep(bed: &AzureBed) -> Vec<DriftClass> {
    bed.finish_sweep().await;
    let drifts = bed.client.list_drift(v1::ListDriftRequest::default()).await.unwrap().drifts;
    drifts.iter().map(v1::DriftRecord::class).collect()
}

async fn await_hub(bed: &AzureBed, hub: &str) {
    bed.within(2, async || bed.mapping(PUMP).await.hub == hub).await;
}

#[apply(simulated!)]
async fn member_is_followed_there_and_back() {
    let bed = in_handover().await;
    reconfigure(&bed, A, B).await;
    await_hub(&bed, B).await;
    bed.berth("migrate rollback 1").await;
    bed.pass_minutes(2, 20).await;
    assert_eq!(bed.mapping(PUMP).await.hub, B);

    reconfigure(&bed, B, A).await;
    await_hub(&bed, A).await;
    bed.reach(MigrationPhase::RolledBack).await;
}

#[apply(simulated!)]
async fn rollback_advises_enabling_the_identity_at_the_source() {
    let bed = in_handover().await;
    reconfigure(&bed, A, B).await;
    await_hub(&bed, B).await;
    bed.berth("migrate rollback 1").await;
    let members = bed.berth("migrate members 1 --json").await;
    assert!(members.contains("source's host name yourself, and enable its identity there"), "{members}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn copy_alone_moves_no_member() {
    let bed = in_handover().await;
    disconnect(&bed, A).await;
    bed.pass_minutes(3, 20).await;
    assert_eq!(drift_after_sweep(&bed).await, []);
    assert_eq!(bed.mapping(PUMP).await.hub, A);
}

#[apply(simulated!)]
async fn member_follows_after_the_old_hub_has_shown_a_stale_connection_for_five_minutes() {
    let bed = in_handover().await;
    bed.connect(PUMP, B).await;
    bed.pass_minutes(5, 20).await;
    assert_eq!(drift_after_sweep(&bed).await, []);
    assert_eq!(bed.mapping(PUMP).await.hub, A);

    disconnect(&bed, A).await;
    await_hub(&bed, B).await;
}

#[apply(simulated!)]
async fn sleeping_member_follows_its_only_enabled_identity() {
    let bed = in_handover().await;
    disable(&bed, A).await;
    await_hub(&bed, B).await;
}

#[apply(simulated!)]
async fn unused_copy_at_the_target_takes_no_member_from_a_third_hub() {
    let bed = in_handover().await;
    bed.create_identities(&[PUMP.to_owned()], HUBS[2]).await;
    reconfigure(&bed, A, HUBS[2]).await;
    disable(&bed, A).await;
    bed.pass_minutes(3, 10).await;
    assert_eq!(drift_after_sweep(&bed).await, [DriftClass::WrongHub]);
    assert_eq!(bed.mapping(PUMP).await.hub, A);
}

#[apply(simulated!)]
async fn sleeping_member_with_a_third_copy_follows_once_it_has_used_the_target() {
    let bed = in_handover().await;
    bed.create_identities(&[PUMP.to_owned()], HUBS[2]).await;
    // The connection at the source keeps the mapping there until the device sleeps.
    bed.connect(PUMP, B).await;
    disconnect(&bed, B).await;
    disable(&bed, A).await;
    await_hub(&bed, B).await;
}

#[apply(simulated!)]
async fn member_does_not_follow_against_its_direction() {
    let bed = in_handover().await;
    reconfigure(&bed, A, B).await;
    await_hub(&bed, B).await;
    reconfigure(&bed, B, A).await;
    assert_eq!(drift_after_sweep(&bed).await, [DriftClass::WrongHub]);
    assert_eq!(bed.mapping(PUMP).await.hub, B);
}

#[apply(simulated!)]
async fn disabled_mapping_does_not_follow_a_copy() {
    let bed = with_copy().await;
    disable(&bed, A).await;
    bed.berth(&format!("device assign {PUMP} --status disabled")).await;
    bed.berth(&format!("migrate create {PUMP} --to {B} --automatic")).await;
    bed.connect(PUMP, B).await;
    bed.pass_minutes(3, 20).await;
    bed.finish_sweep().await;
    assert_eq!(bed.mapping(PUMP).await.hub, A);
}

#[apply(simulated!)]
async fn waiting_members_cost_few_reads_and_a_late_one_is_found() {
    let bed = AzureBed::realistic().await;
    let pumps = Vec::from_iter(ids("pump-", 150));
    for hub in [A, B] {
        bed.create_identities(&pumps, hub).await;
    }
    let path = bed.dir.path().join("pumps.txt");
    std::fs::write(&path, pumps.join("\n")).unwrap();
    bed.berth(&format!("import {} --format ids --hub {A}", path.display())).await;
    bed.berth(&format!("migrate create --from {A} --to {B} --automatic")).await;
    bed.pass_minutes(3, 5).await;
    let before = bed.count_calls("hub.twin");
    bed.pass_minutes(10, 5).await;
    let reads = bed.count_calls("hub.twin") - before;
    assert!(reads < 200, "{reads} twin reads, including the probes");

    bed.connect(&pumps[149], B).await;
    bed.pass_query_lag();
    bed.within(2, async || bed.are_at(&pumps[149..], Some(B))).await;
    assert!(bed.are_at(&pumps[..149], Some(A)));
}

#[apply(simulated!)]
async fn duplicate_becomes_drift_that_can_be_adopted() {
    let bed = with_copy().await;
    assert_eq!(drift_after_sweep(&bed).await, [DriftClass::Duplicate]);
    reconfigure(&bed, A, B).await;
    assert_eq!(drift_after_sweep(&bed).await, [DriftClass::WrongHub]);
    let result = bed.json(&format!("reconcile device {PUMP}")).await;
    assert!(result["diagnosis"]["summary"].as_str().unwrap().ends_with(B), "{result}");
    assert_eq!(result["mapping"]["hub"], A);

    bed.berth(&format!("reconcile resolve {PUMP} --adopt")).await;
    assert_eq!(bed.mapping(PUMP).await.hub, B);
}

#[apply(simulated!)]
async fn identity_is_no_duplicate_while_both_hubs_show_a_connection() {
    let bed = with_copy().await;
    bed.finish_sweep().await;
    bed.connect(PUMP, B).await;
    assert_eq!(drift_after_sweep(&bed).await, [DriftClass::Pending]);
}

#[apply(simulated!)]
async fn identity_is_no_duplicate_while_the_device_sleeps() {
    let bed = with_copy().await;
    bed.finish_sweep().await;
    disconnect(&bed, A).await;
    assert_eq!(drift_after_sweep(&bed).await, [DriftClass::Pending]);
}

#[apply(simulated!)]
async fn copy_on_a_standby_does_not_hide_a_missing_identity() {
    let bed = with_copy().await;
    bed.berth(&format!("hub offline {B}")).await;
    bed.delete_identities(&[PUMP.to_owned()], A).await;
    assert_eq!(drift_after_sweep(&bed).await, [DriftClass::Missing]);
}

#[apply(simulated!)]
async fn check_of_a_missing_device_names_the_hub_that_it_cannot_search() {
    let bed = with_copy().await;
    bed.delete_identities(&[PUMP.to_owned()], A).await;
    bed.run(Command::Outage { service: B.to_owned(), out: true }).await;
    let (_, text) = bed.try_berth(&format!("reconcile device {PUMP} --json")).await;
    assert!(text.contains("MISSING") && text.contains(&format!("cannot search hub `{B}`")), "{text}");
}

#[apply(simulated!)]
async fn event_lists_an_unknown_identity_that_can_be_adopted() {
    let bed = with_copy().await;
    bed.create_identities(&["valve".to_owned()], B).await;
    assert_eq!(bed.hint("valve").await.drift.unwrap().class(), DriftClass::Orphan);
    bed.berth("reconcile resolve --class orphan --adopt").await;
    let mapping = bed.mapping("valve").await;
    assert_eq!([mapping.hub, mapping.scope], [B, ""]);
}

#[apply(simulated!)]
async fn unknown_device_with_two_silent_identities_is_not_adopted() {
    let bed = with_copy().await;
    bed.berth(&format!("device remove {PUMP}")).await;
    disconnect(&bed, A).await;
    bed.finish_sweep().await;
    let (code, output) = bed.try_berth(&format!("reconcile resolve {PUMP} --adopt")).await;
    assert!(code != 0 && output.contains("which identity it uses"), "{output}");
}

#[apply(simulated!)]
async fn device_that_a_rollback_has_overtaken_is_listed_until_it_returns() {
    let bed = in_handover().await;
    bed.berth("migrate rollback 1").await;
    bed.reach(MigrationPhase::RolledBack).await;
    reconfigure(&bed, A, B).await;
    bed.pass_query_lag();
    let is_listed = async || bed.try_berth("reconcile drift").await.1.contains("WRONG_HUB");
    bed.within(2, is_listed).await;
    reconfigure(&bed, B, A).await;
    bed.within(2, async || !is_listed().await).await;
}

#[apply(simulated!)]
async fn revoked_device_does_not_move_to_its_copy() {
    for bed in [with_copy().await, in_handover().await] {
        revoke(&bed, A).await;
        bed.pass_minutes(2, 20).await;
        let epoch = bed.mapping(PUMP).await.epoch;
        bed.try_berth(&format!("report {PUMP} --hub {A} --epoch {epoch} --observed disabled")).await;
        let drift = drift_after_sweep(&bed).await;
        assert!(drift.contains(&DriftClass::Disabled) && !drift.contains(&DriftClass::WrongHub), "{drift:?}");
        assert_eq!(bed.mapping(PUMP).await.hub, A);
    }
}

#[apply(simulated!)]
async fn offline_report_finds_a_member_at_its_target() {
    let bed = in_handover().await;
    bed.pass_minutes(2, 20).await;
    // The migration's own search cannot become due.
    let _hold = bed.clock.hold();
    reconfigure(&bed, A, B).await;
    bed.invoke_within(PUMP, 0).await;
    let arrival =
        berth_tests::process::eventually(|| async { (bed.mapping(PUMP).await.hub == B).then_some(()) });
    assert!(arrival.await.is_some());
}

#[apply(simulated!)]
async fn adopted_revocation_stays_although_a_copy_is_enabled() {
    let bed = with_copy().await;
    disable(&bed, A).await;
    assert!(drift_after_sweep(&bed).await.contains(&DriftClass::Disabled));
    bed.berth(&format!("reconcile resolve {PUMP} --adopt")).await;
    let mapping = bed.mapping(PUMP).await;
    assert_eq!((mapping.hub.as_str(), mapping.status()), (A, v1::MappingStatus::Disabled));
    bed.stop().await;
}

#[apply(simulated!)]
async fn rollback_of_a_cut_over_lists_a_member_at_the_target() {
    let bed = with_copy().await;
    bed.berth(&format!("migrate create {PUMP} --to {B} --cut-over --automatic")).await;
    bed.await_status("switched in lookups only").await;
    reconfigure(&bed, A, B).await;
    assert!(bed.berth("migrate rollback 1 --follow").await.contains("1 member without DPS"));
    bed.reach(MigrationPhase::RolledBack).await;
    bed.await_status("still at the target").await;
    bed.stop().await;
}

/// Returns a rollback that has ended without a sign of its sleeping member.
async fn rolled_back_asleep() -> AzureBed {
    let bed = in_handover().await;
    disconnect(&bed, A).await;
    bed.berth("migrate rollback 1").await;
    bed.reach(MigrationPhase::RolledBack).await;
    bed
}

#[apply(simulated!)]
async fn rollback_says_for_an_hour_that_it_may_have_missed_a_move() {
    let bed = rolled_back_asleep().await;
    let is_qualified = async || bed.berth("migrate status 1").await.contains("counts as returned unless");
    assert!(is_qualified().await);
    bed.pass_minutes(61, 610).await;
    assert!(!is_qualified().await);
}

#[apply(simulated!)]
async fn member_that_is_disabled_after_a_rollback_has_not_moved() {
    let bed = rolled_back_asleep().await;
    disable(&bed, A).await;
    bed.pass_minutes(3, 20).await;
    // The second entry is its unused copy.
    assert_eq!(drift_after_sweep(&bed).await, [DriftClass::Disabled, DriftClass::Pending]);
}

#[apply(simulated!)]
async fn plan_says_that_a_handover_needs_hub_credentials() {
    let bed = with_copy().await;
    let plan = format!("migrate plan {PUMP} --to {B}");
    assert!(!bed.try_berth(&plan).await.1.contains("never finish"));
    let bed = bed.without_hub_credentials().await;
    let (_, text) = bed.try_berth(&plan).await;
    assert!(text.contains("never finish") && !text.contains("--nudge"), "{text}");
    bed.stop().await;
}
