//! Berth says whether hubs and devices can be reached.

use berth_azure::IfMatch;
use berth_azure::hub::DeviceStatus;
use berth_proto::v1;
use berth_sim::{apply, simulated};
use berth_tests::process::eventually;
use serde_json::json;

use crate::bed::helpers::{A, B};
use crate::bed::{AzureBed, DPS, SCOPE, device, emulator, fail, ids};

pub const ID: &str = "unit-000000";

pub(crate) async fn assert_diagnosis(bed: &AzureBed, kind: &str, detail: &str) {
    bed.pass_minutes(1, 30).await;
    let diagnosis = &bed.json(&format!("reconcile device {ID}")).await["diagnosis"];
    assert!(diagnosis["kind"] == kind && diagnosis.to_string().contains(detail), "{diagnosis}");
}

/// The node collects its conditions once a second, and a jump does not count.
pub(crate) async fn await_conditions(bed: &AzureBed, kind: &str, hubs: &[&str]) {
    let is_shown = eventually(|| async {
        let status = bed.json("status").await;
        let outages = status["conditions"].as_array()?.iter().filter(|condition| condition["kind"] == kind);
        (Vec::from_iter(outages.map(|condition| condition["subject"].clone())) == hubs).then_some(())
    });
    is_shown.await.expect("the status has other conditions");
}

#[apply(simulated!)]
async fn dead_hub_with_devices_has_a_condition_until_it_returns() {
    let bed = AzureBed::with_individuals(1).await;
    bed.set_outage(A, true).await;
    bed.set_outage(B, true).await;
    bed.pass_minutes(2, 5).await;
    await_conditions(&bed, "HUB_DOWN", &[A]).await;
    assert_diagnosis(&bed, "HUB_DOWN", "Losing a hub").await;
    bed.set_outage(A, false).await;
    bed.pass_minutes(1, 5).await;
    await_conditions(&bed, "HUB_DOWN", &[]).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn hub_that_has_spent_its_messages_has_a_condition() {
    let bed = AzureBed::with_individuals(1).await;
    let metrics = json!([{ "name": "TotalMessages", "currentValue": 100, "maxValue": 100 }]);
    let command = json!({ "command": "resource", "host": A, "resource": { "quotaMetrics": metrics } });
    bed.run(serde_json::from_value(command).unwrap()).await;
    bed.pass_minutes(2, 5).await;
    await_conditions(&bed, "HUB_DOWN", &[A]).await;
    assert_diagnosis(&bed, "HUB_DOWN", "00:00 UTC").await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn one_failed_call_is_no_outage() {
    let bed = AzureBed::with_individuals(1).await;
    bed.run(fail("hub.twin.get", 503, None, 1)).await;
    assert_eq!(bed.json(&format!("reconcile device {ID}")).await["diagnosis"]["kind"], "NOT_CHECKED");
    bed.stop().await;
}

#[apply(simulated!)]
async fn diagnosis_follows_the_life_of_a_device() {
    let bed = AzureBed::with_individuals(1).await;
    assert_diagnosis(&bed, "DISCONNECTED", A).await;
    bed.connect(ID, A).await;
    assert_diagnosis(&bed, "CONNECTED", A).await;
    bed.delete_identities(&[ID.to_owned()], A).await;
    assert_diagnosis(&bed, "RETIRED", "berth device remove").await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn missing_device_without_dps_is_not_told_to_register() {
    let bed = AzureBed::realistic().await;
    bed.berth(&format!("device assign {ID} --hub {A} --create")).await;
    assert_diagnosis(&bed, "NO_IDENTITY", "moved or deleted").await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn member_of_a_group_without_a_record_needs_no_enrollment() {
    let bed = AzureBed::realistic().await;
    bed.create_group().await;
    bed.register_by_group(ID).await;
    bed.finish_sweep().await;
    bed.delete_record(ID).await;
    assert_diagnosis(&bed, "DISCONNECTED", "enrollment group").await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn diagnosis_quotes_the_reason_of_a_revocation() {
    let bed = AzureBed::with_individuals(1).await;
    let mut identity = bed.hubs[A].identity(&device(ID)).await.unwrap();
    identity.status = Some(DeviceStatus::Disabled);
    identity.status_reason = Some("stolen".to_owned());
    bed.hubs[A].put_identity(&identity, &IfMatch::Any).await.unwrap();
    assert_diagnosis(&bed, "DISABLED", "stolen").await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn diagnosis_names_the_other_hub_and_its_command_works() {
    let bed = AzureBed::with_individuals(1).await;
    bed.berth(&format!("device assign {ID} --hub {B} --mapping-only")).await;
    assert_diagnosis(&bed, "OTHER_HUB", A).await;
    bed.berth(&format!("reconcile resolve --adopt {ID}")).await;
    assert_eq!(bed.mapping(ID).await.hub, A);
    bed.stop().await;
}

#[apply(simulated!)]
async fn diagnosis_names_the_blocker_of_a_member_that_has_had_no_check() {
    let bed = AzureBed::with_group(1_000).await;
    bed.set_outage(A, true).await;
    bed.berth(&format!("evacuate {A} --to {B} --source-lost --reason test")).await;
    bed.within(1, async || !bed.json("migrate status 1").await["blocker"].is_null()).await;
    for id in ids("unit-", 1_000).step_by(100) {
        let request = v1::ExplainDeviceRequest { device_id: id };
        let next_step = bed.client.explain_device(request).await.unwrap().next_step;
        assert!(next_step.contains("enrollment-group update"), "{next_step}");
    }
    bed.stop().await;
}

#[apply(simulated!)]
async fn explanation_makes_no_azure_call() {
    let bed = AzureBed::with_individuals(1).await;
    let request = v1::ExplainDeviceRequest { device_id: ID.to_owned() };
    let before = bed.count_calls("");
    assert_eq!(bed.client.explain_device(request).await.unwrap().kind, "NOT_CHECKED");
    assert_eq!(bed.count_calls(""), before);
    bed.stop().await;
}

#[apply(simulated!)]
async fn hub_in_a_failover_is_down() {
    for code in [401_001, 403_001, 404_012] {
        let bed =
            AzureBed::real_time(emulator().edit(|config| config.switches.hub_outage_code = code), 1).await;
        bed.seed_and_assign("unit-", A, 1).await;
        bed.set_outage(A, true).await;
        bed.pass_minutes(2, 5).await;
        await_conditions(&bed, "HUB_DOWN", &[A]).await;
        assert_diagnosis(&bed, "HUB_DOWN", "Losing a hub").await;
        bed.stop().await;
    }
}

#[apply(simulated!)]
async fn emptied_hub_has_a_condition_while_dps_assigns_its_devices() {
    let bed = AzureBed::with_individuals(9).await;
    bed.delete_identities(&Vec::from_iter(ids("unit-", 5)), A).await;
    bed.finish_sweep().await;
    let bed = bed.crash().await;
    bed.pass_minutes(1, 5).await;
    await_conditions(&bed, "HUB_EMPTIED", &[A]).await;
    // Without its record, a device is like one in a box.
    bed.dps.delete_registration(&"unit-000000".parse().unwrap(), &berth_azure::IfMatch::Any).await.unwrap();
    bed.finish_sweep().await;
    bed.pass_minutes(1, 5).await;
    await_conditions(&bed, "HUB_EMPTIED", &[]).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn devices_without_enrollments_empty_no_hub() {
    let bed = AzureBed::with_individuals(9).await;
    bed.delete_identities(&Vec::from_iter(ids("unit-", 5)), A).await;
    bed.finish_sweep().await;
    bed.pass_minutes(1, 5).await;
    await_conditions(&bed, "HUB_EMPTIED", &[A]).await;
    bed.dps.delete_enrollment(&ID.parse().unwrap(), &IfMatch::Any).await.unwrap();
    bed.finish_sweep().await;
    bed.pass_minutes(1, 5).await;
    await_conditions(&bed, "HUB_EMPTIED", &[]).await;
}

#[apply(simulated!)]
async fn failing_dps_has_a_condition_until_it_returns() {
    let bed = AzureBed::with_individuals(1).await;
    bed.set_outage(DPS, true).await;
    bed.hint(ID).await;
    bed.pass_minutes(1, 5).await;
    await_conditions(&bed, "DPS_DOWN", &[SCOPE]).await;
    bed.set_outage(DPS, false).await;
    bed.pass_minutes(2, 5).await;
    await_conditions(&bed, "DPS_DOWN", &[]).await;

    let calls = bed.count_calls("dps.");
    bed.pass_minutes(3, 15).await;
    assert_eq!(bed.count_calls("dps."), calls, "a healthy instance gets no probe");
}

#[apply(simulated!)]
async fn refused_dps_key_has_a_condition() {
    let bed = AzureBed::with_individuals(1).await;
    bed.run(fail("dps", 401, None, 1_000)).await;
    bed.hint(ID).await;
    bed.pass_minutes(1, 5).await;
    await_conditions(&bed, "DPS_DOWN", &[SCOPE]).await;
    assert!(bed.berth("status").await.contains("refuses Berth's credential"));
}

#[apply(simulated!)]
async fn throttling_dps_has_no_condition() {
    let bed = AzureBed::with_individuals(1).await;
    bed.run(fail("dps", 429, None, 1_000)).await;
    for _ in 0..4 {
        bed.hint(ID).await;
        bed.pass_minutes(1, 15).await;
    }
    // This condition shows that the node has collected them again.
    bed.set_outage(A, true).await;
    bed.pass_minutes(2, 5).await;
    await_conditions(&bed, "HUB_DOWN", &[A]).await;
    await_conditions(&bed, "DPS_DOWN", &[]).await;
}
