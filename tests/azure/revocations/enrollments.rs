//! A device has never registered, or has several enrollments in its scope.

use berth_azure::IfMatch;
use berth_azure::hub::DeviceStatus;
use berth_client::v1::MappingStatus;
use berth_emulator::Command;
use berth_sim::{apply, simulated};

use super::{STOLEN, enroll, is_disabled};
use crate::bed::helpers::{A, B, units};
use crate::bed::{AzureBed, DPS, SCOPE, device, fail};

#[apply(simulated!)]
async fn unregistered_device_is_closed() {
    for registration in [STOLEN, "sn-1"] {
        for scope in [String::new(), format!("--scope {SCOPE}")] {
            let bed = AzureBed::realistic().await;
            enroll(&bed.dps, registration, A).await;
            bed.berth(&format!("device assign {STOLEN} --hub {A} {scope}")).await;
            bed.revoke_with_code(0).await;
            assert_eq!(is_disabled(&bed.dps, registration).await, Some(true));
            assert_eq!(bed.count_calls("dps.enrollment.put"), 2, "one write enrolls, and one revokes");
            bed.stop().await;
        }
    }
}

#[apply(simulated!)]
async fn unregistered_member_of_a_group_needs_its_scope() {
    let bed = AzureBed::realistic().await;
    bed.create_group().await;
    bed.berth(&format!("device assign {STOLEN} --hub {A}")).await;
    let output = bed.revoke_with_code(1).await;
    assert!(output.contains(&format!("berth device assign --scope {SCOPE} {STOLEN}")), "{output}");
    assert_eq!(is_disabled(&bed.dps, STOLEN).await, None);

    bed.berth(&format!("device assign --scope {SCOPE} {STOLEN}")).await;
    bed.revoke_with_code(0).await;
    assert_eq!(is_disabled(&bed.dps, STOLEN).await, Some(true));
    bed.stop().await;
}

#[apply(simulated!)]
async fn device_without_dps_gets_no_enrollment() {
    let bed = AzureBed::realistic().await;
    bed.create_group().await;
    bed.create_identities(&units(1), A).await;
    bed.berth(&format!("device assign {STOLEN} --hub {A}")).await;
    bed.revoke_with_code(0).await;
    assert_eq!(bed.admitting_hubs(STOLEN), [""; 0]);
    assert_eq!(is_disabled(&bed.dps, STOLEN).await, None);
    bed.stop().await;
}

#[apply(simulated!)]
async fn device_that_nothing_would_admit_is_closed() {
    let bed = AzureBed::realistic().await;
    bed.berth(&format!("device assign {STOLEN} --hub {A}")).await;
    bed.revoke_with_code(0).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn device_without_a_scope_stays_open_while_dps_is_down() {
    let bed = AzureBed::realistic().await;
    bed.seed("unit-", A, 1).await;
    bed.berth(&format!("device assign {STOLEN} --hub {A}")).await;
    bed.set_outage(DPS, true).await;
    bed.revoke_with_code(1).await;
    assert_eq!(bed.admitting_hubs(STOLEN), [""; 0]);
    bed.stop().await;
}

/// The device is `sn-1` at the first hub. The scope has `others` further enrollments.
async fn with_first_unit(others: u32) -> AzureBed {
    let bed = AzureBed::realistic().await;
    bed.seed("other-", A, others).await;
    bed.assign("other-", A, others).await;
    enroll(&bed.dps, "sn-1", A).await;
    bed.register_at("sn-1", A).await;
    bed.finish_sweep().await;
    bed
}

async fn replace_and_revoke(others: u32, deletes_old: bool) {
    let bed = with_first_unit(others).await;
    if deletes_old {
        bed.dps.delete_enrollment(&"sn-1".parse().unwrap(), &IfMatch::Any).await.unwrap();
    }
    enroll(&bed.dps, "sn-2", B).await;
    bed.register_at("sn-2", B).await;
    bed.revoke_with_code(0).await;
    assert_ne!(is_disabled(&bed.dps, "sn-1").await, Some(false));
    assert_eq!(is_disabled(&bed.dps, "sn-2").await, Some(true));
    assert_eq!(bed.admitting_hubs(STOLEN), [""; 0]);
    bed.stop().await;
}

#[apply(simulated!)]
async fn replacement_of_a_deleted_enrollment_is_closed() {
    replace_and_revoke(1, true).await;
}

#[apply(simulated!)]
async fn replacement_of_a_kept_enrollment_is_closed() {
    replace_and_revoke(1, false).await;
}

#[apply(simulated!)]
async fn replacement_in_a_large_scope_is_closed() {
    replace_and_revoke(6_000, false).await;
}

#[apply(simulated!)]
async fn large_scope_is_not_listed_again_without_a_sign() {
    let bed = with_first_unit(6_000).await;
    let pages = bed.count_calls("dps.enrollment.query");
    bed.revoke_with_code(0).await;
    assert_eq!(bed.count_calls("dps.enrollment.query"), pages);
    bed.stop().await;
}

#[apply(simulated!)]
async fn spare_unit_that_has_not_registered_is_closed() {
    let bed = with_first_unit(1).await;
    enroll(&bed.dps, "sn-2", A).await;
    bed.revoke_with_code(0).await;
    assert_eq!(is_disabled(&bed.dps, "sn-2").await, Some(true));
    bed.stop().await;
}

#[apply(simulated!)]
async fn older_enrollment_is_closed_after_an_election() {
    let bed = with_first_unit(1).await;
    enroll(&bed.dps, "sn-2", B).await;
    bed.pass_minutes(2, 10).await;
    bed.register_at("sn-2", B).await;
    bed.finish_sweep().await;
    let bed = bed.crash().await;
    bed.revoke_with_code(0).await;
    assert_eq!(is_disabled(&bed.dps, "sn-1").await, Some(true));
    assert_eq!(is_disabled(&bed.dps, "sn-2").await, Some(true));
    assert_eq!(bed.admitting_hubs(STOLEN), [""; 0]);
    bed.stop().await;
}

#[apply(simulated!)]
async fn replacement_from_a_group_is_closed() {
    let bed = with_first_unit(1).await;
    bed.create_group().await;
    bed.point_at(B).await;
    bed.register_at(STOLEN, B).await;
    bed.revoke_with_code(0).await;
    assert_eq!(is_disabled(&bed.dps, STOLEN).await, Some(true));
    assert_eq!(bed.admitting_hubs(STOLEN), [""; 0]);
    bed.stop().await;
}

#[apply(simulated!)]
async fn failed_listing_leaves_dps_open_and_closes_the_rest() {
    let bed = with_first_unit(1).await;
    bed.run(fail("dps.enrollment.query", 503, None, 1_000)).await;
    bed.revoke_with_code(1).await;
    assert_eq!(is_disabled(&bed.dps, "sn-1").await, Some(true));

    bed.run(Command::ClearFaults).await;
    bed.pass_minutes(1, 10).await;
    bed.revoke_with_code(0).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn device_id_that_cannot_be_a_registration_id_is_not_read_as_one() {
    let bed = AzureBed::realistic().await;
    bed.create_identities(&["meter_".to_owned()], A).await;
    bed.berth(&format!("device assign meter_ --hub {A}")).await;
    let (code, output) = bed.revoke_ids("meter_").await;
    assert_eq!(code, 0, "{output}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn spare_unit_takes_the_id_over_as_the_manual_says() {
    let bed = with_first_unit(1).await;
    bed.revoke_with_code(0).await;
    let keys = async || bed.hubs[A].identity(&device(STOLEN)).await.unwrap().credentials();
    let stolen_keys = keys().await;

    bed.delete_record("sn-1").await;
    enroll(&bed.dps, "sn-2", A).await;
    bed.register_at("sn-2", A).await;
    assert!(keys().await.iter().all(|key| !stolen_keys.contains(key)));
    bed.set_identities(&units(1), DeviceStatus::Enabled).await;
    bed.berth(&format!("device assign {STOLEN} --status assigned --registration-id sn-2")).await;
    bed.finish_sweep().await;
    assert_eq!(bed.mapping(STOLEN).await.status(), MappingStatus::Assigned);
    assert_eq!(is_disabled(&bed.dps, "sn-1").await, Some(true));
    assert_eq!(bed.berth("reconcile drift --output jsonl").await, "");
    bed.stop().await;
}
