//! `berth device revoke` closes DPS and each copy of an identity, also at a hub that returns later.

use berth_azure::IfMatch;
use berth_azure::dps::ProvisioningStatus;
use berth_azure::hub::DeviceStatus;
use berth_client::v1::{MappingStatus, MigrationPhase};
use berth_emulator::Command;
use berth_sim::{apply, simulated};
use serde_json::json;

use crate::bed::helpers::{A, B, units};
use crate::bed::{AzureBed, DPS, SCOPE, fail};

const STOLEN: &str = "unit-000000";
const OTHER: &str = "unit-000001";

impl AzureBed {
    async fn revoke(&self, options: &str) -> (u8, String) {
        self.try_berth_in_time(&format!("device revoke {STOLEN} --reason stolen {options}")).await
    }

    async fn assert_revoked(&self) {
        assert_eq!(self.admitting_hubs(STOLEN), [""; 0]);
        let enrollment = self.dps.enrollment(&STOLEN.parse().unwrap()).await.unwrap();
        assert_eq!(enrollment.provisioning_status, Some(ProvisioningStatus::Disabled));
        assert_eq!(self.mapping(STOLEN).await.status(), MappingStatus::Disabled);
    }

    fn count_writes(&self) -> u64 {
        ["hub.identity.put", "dps.enrollment.put"].map(|operation| self.count_calls(operation)).iter().sum()
    }
}

#[apply(simulated!)]
async fn revocation_outlasts_a_sweep() {
    let bed = AzureBed::with_individuals(2).await;
    let (code, output) = bed.revoke("").await;
    assert_eq!(code, 0, "{output}");
    bed.finish_sweep().await;
    bed.assert_revoked().await;
    assert_eq!(bed.admitting_hubs(OTHER), [A]);
    bed.stop().await;
}

#[apply(simulated!)]
async fn member_of_a_group_is_revoked_alone() {
    let bed = AzureBed::with_group(2).await;
    let (code, output) = bed.revoke("").await;
    assert_eq!(code, 0, "{output}");
    bed.assert_revoked().await;
    bed.point_at(B).await;
    bed.register_at(OTHER, B).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn dry_run_and_repeat_write_nothing() {
    let bed = AzureBed::with_individuals(1).await;
    let (code, output) = bed.revoke("--dry-run").await;
    assert!(code == 0 && output.contains("would disable"), "{output}");
    assert_eq!((bed.count_writes(), bed.mapping(STOLEN).await.status()), (0, MappingStatus::Assigned));

    bed.revoke("").await;
    let (writes, epoch) = (bed.count_writes(), bed.mapping(STOLEN).await.epoch);
    assert_eq!(bed.revoke("").await.0, 0);
    assert_eq!((bed.count_writes(), bed.mapping(STOLEN).await.epoch), (writes, epoch));
    bed.stop().await;
}

#[apply(simulated!)]
async fn unknown_id_changes_nothing() {
    let bed = AzureBed::with_individuals(1).await;
    let (code, output) = bed.revoke("unit-missing").await;
    assert_eq!((code, bed.count_writes()), (3, 0), "{output}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn hub_is_closed_while_dps_is_down() {
    let bed = AzureBed::with_individuals(1).await;
    bed.set_outage(DPS, true).await;
    let (code, output) = bed.revoke("").await;
    assert!(code == 1 && output.contains("may still connect through DPS"), "{output}");
    assert_eq!(bed.admitting_hubs(STOLEN), [""; 0]);

    bed.set_outage(DPS, false).await;
    bed.pass_minutes(1, 10).await;
    assert_eq!(bed.revoke("").await.0, 0);
    bed.assert_revoked().await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn missing_right_gives_the_command() {
    let bed = AzureBed::with_individuals(1).await;
    bed.run(fail("hub.identity.put", 401, None, 1_000)).await;
    let (code, output) = bed.revoke("").await;
    assert!(code == 1 && output.contains("az iot hub device-identity update"), "{output}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn other_tenants_device_with_the_same_id_is_spared() {
    let bed = AzureBed::with_individuals(1).await;
    bed.create_identities(&units(1), B).await;
    let (code, output) = bed.revoke("").await;
    assert!(code == 0 && output.contains(B), "{output}");
    assert_eq!(bed.admitting_hubs(STOLEN), [B]);
    bed.stop().await;
}

#[apply(simulated!)]
async fn copy_of_a_forgotten_evacuation_is_disabled() {
    let bed = AzureBed::with_individuals(1).await;
    bed.lose_first_hub("--accept TWIN_NOT_CARRIED").await;
    bed.arrive(&units(1)).await;
    bed.reach(MigrationPhase::Completed).await;
    bed.berth("migrate forget 1").await;
    bed.set_outage(A, false).await;
    bed.pass_minutes(2, 10).await;

    let (code, output) = bed.revoke("").await;
    assert_eq!(code, 0, "{output}");
    bed.assert_revoked().await;
    bed.stop().await;
}

/// Revokes the device during an outage, which then ends.
async fn revoke_during_outage(has_arrived: bool) -> AzureBed {
    let bed = AzureBed::with_individuals(2).await;
    bed.lose_first_hub("").await;
    bed.arrive(&units(has_arrived.into())).await;
    let (code, output) = bed.revoke("").await;
    assert!(code == 1 && output.contains(&format!("may still connect through {A}")), "{output}");
    bed
}

#[apply(simulated!)]
async fn old_identity_is_disabled_within_a_minute_of_the_return() {
    for has_arrived in [false, true] {
        let bed = revoke_during_outage(has_arrived).await.crash().await;
        bed.pass_minutes(30, 30).await;
        bed.set_outage(A, false).await;
        bed.within(1, async || bed.admitting_hubs(STOLEN).is_empty()).await;
        bed.assert_revoked().await;
        assert!(bed.admitting_hubs(OTHER).contains(&A));
        bed.stop().await;
    }
}

#[apply(simulated!)]
async fn mapping_stays_until_the_old_identity_is_disabled() {
    let bed = revoke_during_outage(true).await;
    for devices in [STOLEN, "--status disabled --yes", &format!("{STOLEN} {OTHER} --dry-run")] {
        let (code, output) = bed.try_berth(&format!("device remove {devices}")).await;
        assert!(code == 1 && output.contains(A), "{output}");
    }
    bed.berth(&format!("device remove {OTHER}")).await;

    bed.set_outage(A, false).await;
    bed.within(2, async || bed.try_berth(&format!("device remove {STOLEN}")).await.0 == 0).await;
    assert_eq!(bed.admitting_hubs(STOLEN), [""; 0]);
    bed.stop().await;
}

#[apply(simulated!)]
async fn rollback_does_not_enable_a_revoked_device() {
    let bed = revoke_during_outage(true).await;
    bed.reopen_first_hub().await;
    bed.berth("migrate rollback 1 --now").await;
    bed.pass_minutes(10, 10).await;
    bed.finish_sweep().await;
    bed.assert_revoked().await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn old_identity_is_disabled_after_a_rollback_that_ended_during_the_outage() {
    let bed = revoke_during_outage(false).await;
    bed.berth(&format!("hub uncordon {A}")).await;
    bed.berth("migrate rollback 1 --now").await;
    bed.pass_minutes(2, 10).await;
    bed.try_berth("migrate complete 1 --stragglers 2").await;
    bed.reach(MigrationPhase::RolledBack).await;

    bed.set_outage(A, false).await;
    bed.within(1, async || bed.admitting_hubs(STOLEN).is_empty()).await;
    assert!(bed.admitting_hubs(OTHER).contains(&A));
    bed.stop().await;
}

#[apply(simulated!)]
async fn standby_copy_that_was_disabled_before_the_outage_revokes_nothing() {
    let bed = AzureBed::with_individuals(1).await;
    bed.create_identities(&units(1), B).await;
    let mut copy = bed.hubs[B].identity(&STOLEN.parse().unwrap()).await.unwrap();
    copy.status = Some(DeviceStatus::Disabled);
    bed.hubs[B].put_identity(&copy, &IfMatch::Any).await.unwrap();
    bed.pass_minutes(1, 10).await;
    bed.lose_first_hub("").await;
    bed.berth(&format!("device assign {STOLEN} --status disabled --mapping-only")).await;

    bed.set_outage(A, false).await;
    bed.pass_minutes(3, 10).await;
    assert_eq!(bed.admitting_hubs(STOLEN), [A]);
    bed.stop().await;
}

#[apply(simulated!)]
async fn reinstated_member_of_a_group_gets_its_twin_before_it_can_register() {
    let bed = AzureBed::realistic().await;
    bed.create_group().await;
    bed.register_at(STOLEN, A).await;
    bed.write_twin(STOLEN, A, json!({ "site": "pier" })).await;
    bed.finish_sweep().await;
    bed.point_at(B).await;
    bed.lose_first_hub("").await;
    bed.arrive(&units(1)).await;
    bed.revoke("").await;
    bed.set_outage(A, false).await;
    bed.within(1, async || bed.admitting_hubs(STOLEN).is_empty()).await;

    let mut identity = bed.hubs[B].identity(&STOLEN.parse().unwrap()).await.unwrap();
    identity.status = Some(DeviceStatus::Enabled);
    bed.hubs[B].put_identity(&identity, &IfMatch::Any).await.unwrap();
    bed.berth(&format!("device assign {STOLEN} --status assigned")).await;
    bed.set_identities(&units(1), DeviceStatus::Enabled).await;
    bed.await_twin(STOLEN, "RESTORED").await;
    assert_eq!(bed.twin_values(STOLEN, B).await[0], json!({ "site": "pier" }));
    bed.stop().await;
}

#[apply(simulated!)]
async fn returned_hub_that_refuses_the_write_is_a_condition() {
    let bed = revoke_during_outage(true).await;
    bed.run(fail("hub.identity.put", 401, None, 1_000)).await;
    bed.set_outage(A, false).await;
    bed.within(5, async || bed.try_berth("status").await.1.contains("may still connect to its old hub"))
        .await;
    bed.run(Command::ClearFaults).await;
    bed.within(2, async || bed.admitting_hubs(STOLEN).is_empty()).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn disabling_only_the_mapping_needs_its_flag() {
    let bed = AzureBed::with_individuals(1).await;
    let line = format!("device assign {STOLEN} --hub {A} --scope {SCOPE} --status disabled");
    let (code, refusal) = bed.try_berth(&line).await;
    assert!(code == 1 && refusal.contains("berth device revoke"), "{refusal}");
    assert_eq!(bed.mapping(STOLEN).await.status(), MappingStatus::Assigned);

    bed.berth(&format!("{line} --mapping-only")).await;
    assert_eq!(bed.admitting_hubs(STOLEN), [A]);
    bed.stop().await;
}

#[apply(simulated!)]
async fn device_that_is_reinstated_during_the_evacuation_gets_its_twin() {
    let bed = AzureBed::with_individuals(1).await;
    bed.write_twin(STOLEN, A, json!({ "site": "pier" })).await;
    bed.lose_first_hub("").await;
    bed.revoke("").await;
    bed.set_outage(A, false).await;
    bed.within(1, async || bed.admitting_hubs(STOLEN).is_empty()).await;

    let mut enrollment = bed.dps.enrollment(&STOLEN.parse().unwrap()).await.unwrap();
    enrollment.attestation = bed.dps.attestation(&STOLEN.parse().unwrap()).await.unwrap();
    enrollment.provisioning_status = Some(ProvisioningStatus::Enabled);
    bed.dps.put_enrollment(&enrollment, &IfMatch::Any).await.unwrap();
    bed.berth(&format!("device assign {STOLEN} --status assigned")).await;
    bed.arrive(&units(1)).await;
    bed.await_twin(STOLEN, "RESTORED").await;
    assert_eq!(bed.twin_values(STOLEN, B).await[0], json!({ "site": "pier" }));
    assert_eq!(bed.admitting_hubs(STOLEN), [B]);
    bed.stop().await;
}

#[apply(simulated!)]
async fn revoked_device_that_has_never_left_does_not_block_the_rollback() {
    let bed = revoke_during_outage(false).await;
    bed.reopen_first_hub().await;
    bed.berth("migrate rollback 1").await;
    bed.reach(MigrationPhase::RolledBack).await;
    bed.within(1, async || bed.admitting_hubs(STOLEN).is_empty()).await;
    bed.assert_revoked().await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn scope_without_a_host_stays_open() {
    let bed = AzureBed::with_individuals(1).await;
    bed.berth(&format!("scope update {SCOPE} --service-host=")).await;
    let (code, output) = bed.revoke("").await;
    assert!(code == 1 && output.contains("may still connect through DPS"), "{output}");
    assert_eq!(bed.admitting_hubs(STOLEN), [""; 0]);
    bed.stop().await;
}
