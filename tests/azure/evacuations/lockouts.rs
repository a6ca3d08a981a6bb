//! A member that is closed at one hub of its evacuation is closed at both, and no other device is.

use berth_azure::IfMatch;
use berth_azure::hub::{DeviceStatus, Identity, MOVE_MARKER};
use berth_client::v1::{MappingStatus, MigrationPhase};
use berth_emulator::Command;
use berth_sim::{apply, simulated};
use serde_json::json;

use crate::bed::helpers::{A, B, units};
use crate::bed::{AzureBed, DPS, SCOPE, device, fail};

const CLOSED: &str = "unit-000000";
const OTHER: &str = "unit-000001";

impl AzureBed {
    async fn set_status_at(&self, hub: &str, status: DeviceStatus, reason: Option<&str>) {
        let mut identity = self.hubs[hub].identity(&device(CLOSED)).await.unwrap();
        identity.status = Some(status);
        identity.status_reason = reason.map(str::to_owned);
        self.hubs[hub].put_identity(&identity, &IfMatch::Any).await.unwrap();
        self.pass_minutes(1, 10).await;
    }

    /// Waits until both hubs and the mapping have the first device disabled.
    async fn await_lockout(&self) {
        self.within(5, async || self.admitting_hubs(CLOSED).is_empty()).await;
        self.within(1, async || self.mapping(CLOSED).await.status() == MappingStatus::Disabled).await;
        assert!(self.admitting_hubs(OTHER).contains(&B));
    }

    async fn assert_works_with_its_twin(&self) {
        self.await_twin(CLOSED, "RESTORED").await;
        assert!(self.admitting_hubs(CLOSED).contains(&B));
        assert_eq!(self.mapping(CLOSED).await.status(), MappingStatus::Assigned);
    }

    /// Makes the first hub deny every twin.
    async fn hide_old_twins(&self) {
        let fault =
            json!({ "operation": "hub.twin.get", "host": A, "status": 404, "code": 404_001, "count": 9_999 });
        self.run(Command::FailNext { fault: serde_json::from_value(fault).unwrap() }).await;
    }

    async fn retire_first_device(&self) {
        self.delete_identities(&units(1), B).await;
        self.hint(CLOSED).await;
        self.within(10, async || self.mapping(CLOSED).await.status() == MappingStatus::Unassigned).await;
    }

    /// Ends the outage. The first device's old identity must be disabled, and the second one's must not.
    async fn assert_old_identity_closes(self) {
        self.set_outage(A, false).await;
        self.within(2, async || self.admitting_hubs(CLOSED).iter().all(|hub| *hub != A)).await;
        assert!(self.azure.identities(A).contains(&(CLOSED.to_owned(), false)), "Berth deletes nothing");
        assert_eq!(self.admitting_hubs(OTHER), [A, B]);
        self.stop().await;
    }

    async fn assert_old_identity_stays_open(self) {
        self.set_outage(A, false).await;
        self.await_twin(OTHER, "RESTORED").await;
        self.pass_minutes(3, 10).await;
        assert!(self.admitting_hubs(CLOSED).contains(&A));
        self.stop().await;
    }
}

/// The first device is disabled in Azure, and Berth has not seen that.
async fn disabled_unseen() -> AzureBed {
    let bed = AzureBed::with_individuals(2).await;
    bed.set_status_at(A, DeviceStatus::Disabled, None).await;
    bed
}

/// Both devices arrive at the second hub, and the first stays down.
async fn evacuate(bed: AzureBed, options: &str) -> AzureBed {
    bed.lose_first_hub(options).await;
    bed.arrive(&units(2)).await;
    bed.pass_minutes(1, 10).await;
    bed
}

async fn during_outage() -> AzureBed {
    evacuate(AzureBed::with_individuals(2).await, "").await
}

#[apply(simulated!)]
async fn device_that_was_disabled_before_the_outage_is_disabled_at_its_new_hub() {
    let bed = evacuate(disabled_unseen().await, "").await;
    bed.set_outage(A, false).await;
    bed.await_lockout().await;
    bed.finish_sweep().await;
    bed.await_lockout().await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn rollback_does_not_bring_a_disabled_device_home() {
    let bed = evacuate(disabled_unseen().await, "").await;
    bed.berth(&format!("hub uncordon {A}")).await;
    bed.berth("migrate rollback 1").await;
    bed.set_outage(A, false).await;
    bed.await_lockout().await;
    bed.within(10, async || bed.enrolled_hub(OTHER).await == A).await;
    assert_eq!(bed.enrolled_hub(CLOSED).await, B);
    bed.stop().await;
}

#[apply(simulated!)]
async fn hidden_twin_does_not_hide_a_disabling() {
    let bed = evacuate(disabled_unseen().await, "").await;
    bed.hide_old_twins().await;
    bed.set_outage(A, false).await;
    bed.await_lockout().await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn disabled_sleeper_with_a_hidden_twin_is_disabled_when_it_arrives() {
    let bed = disabled_unseen().await;
    bed.lose_first_hub("").await;
    bed.hide_old_twins().await;
    bed.set_outage(A, false).await;
    bed.pass_minutes(1, 10).await;
    bed.arrive(&units(2)).await;
    bed.await_lockout().await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn new_hub_that_refuses_the_disabling_shows_the_command() {
    let bed = evacuate(disabled_unseen().await, "").await;
    bed.run(fail("hub.identity.put", 401, None, 1_000)).await;
    bed.set_outage(A, false).await;
    bed.await_status("az iot hub device-identity update").await;
    bed.run(Command::ClearFaults).await;
    bed.await_lockout().await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn device_that_is_reinstated_during_the_outage_stays_enabled() {
    let bed = disabled_unseen().await;
    bed.finish_sweep().await;
    bed.set_outage(A, true).await;
    bed.berth(&format!("device assign {CLOSED} --status assigned")).await;
    let bed = evacuate(bed, "").await.crash().await;
    bed.set_outage(A, false).await;
    bed.assert_works_with_its_twin().await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn device_that_is_enabled_at_its_new_hub_stays_enabled() {
    let bed = evacuate(disabled_unseen().await, "").await;
    bed.set_status_at(B, DeviceStatus::Disabled, None).await;
    bed.set_status_at(B, DeviceStatus::Enabled, None).await;
    bed.set_outage(A, false).await;
    bed.assert_works_with_its_twin().await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn disconnect_at_the_lost_hub_locks_nothing_out() {
    let bed = AzureBed::with_individuals(2).await;
    bed.set_status_at(A, DeviceStatus::Disabled, Some(MOVE_MARKER)).await;
    let bed = evacuate(bed, "").await;
    bed.set_outage(A, false).await;
    bed.assert_works_with_its_twin().await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn clean_up_of_the_old_identity_locks_nothing_out() {
    let bed = AzureBed::with_individuals(2).await;
    bed.lose_first_hub("").await;
    bed.set_outage(A, false).await;
    bed.set_status_at(A, DeviceStatus::Disabled, None).await;
    bed.arrive(&units(2)).await;
    bed.assert_works_with_its_twin().await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn disabled_leftover_of_an_unannounced_move_locks_nothing_out() {
    let bed = AzureBed::with_individuals(2).await;
    bed.delete_record(CLOSED).await;
    let mut enrollment = bed.dps.enrollment(&CLOSED.parse().unwrap()).await.unwrap();
    enrollment.attestation = bed.dps.attestation(&CLOSED.parse().unwrap()).await.unwrap();
    enrollment.iot_hubs = Some(vec![B.parse().unwrap()]);
    bed.dps.put_enrollment(&enrollment, &IfMatch::Any).await.unwrap();
    bed.register_at(CLOSED, B).await;
    bed.pass_minutes(1, 10).await;
    bed.set_status_at(A, DeviceStatus::Disabled, None).await;

    bed.set_outage(A, true).await;
    bed.berth(&format!("evacuate {A} --to {B} --source-lost --reason outage")).await;
    bed.pass_minutes(2, 10).await;
    bed.set_outage(A, false).await;
    bed.assert_works_with_its_twin().await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn old_identity_of_a_deleted_member_is_disabled() {
    let bed = during_outage().await;
    bed.delete_identities(&units(1), B).await;
    bed.assert_old_identity_closes().await;
}

#[apply(simulated!)]
async fn old_identity_of_a_decommissioned_member_is_disabled() {
    let bed = during_outage().await;
    bed.decommission(CLOSED, B).await;
    bed.assert_old_identity_closes().await;
}

#[apply(simulated!)]
async fn old_identity_of_a_removed_member_is_disabled_by_the_next_leader() {
    let bed = during_outage().await;
    bed.decommission(CLOSED, B).await;
    bed.berth(&format!("device remove {CLOSED}")).await;
    bed.crash().await.assert_old_identity_closes().await;
}

#[apply(simulated!)]
async fn removal_of_a_working_member_spares_its_new_identity() {
    let bed = during_outage().await;
    bed.berth(&format!("device remove {CLOSED}")).await;
    bed.set_outage(A, false).await;
    bed.within(2, async || bed.admitting_hubs(CLOSED) == [B]).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn old_identity_of_a_member_that_is_retired_after_its_restoration_is_disabled() {
    let bed = during_outage().await;
    bed.set_outage(A, false).await;
    bed.await_twin(CLOSED, "RESTORED").await;
    bed.reach(MigrationPhase::Completed).await;
    bed.retire_first_device().await;
    bed.assert_old_identity_closes().await;
}

#[apply(simulated!)]
async fn old_identity_of_a_retired_member_is_disabled_although_twins_are_given_up() {
    let bed = evacuate(AzureBed::with_individuals(2).await, "--accept TWIN_NOT_CARRIED").await;
    bed.retire_first_device().await;
    bed.assert_old_identity_closes().await;
}

#[apply(simulated!)]
async fn rollback_during_the_outage_does_not_reopen_a_retired_member() {
    let bed = during_outage().await;
    bed.retire_first_device().await;
    bed.berth(&format!("hub uncordon {A}")).await;
    bed.berth("migrate rollback 1").await;
    bed.pass_minutes(2, 10).await;
    bed.assert_old_identity_closes().await;
}

#[apply(simulated!)]
async fn forget_is_refused_until_the_old_identity_of_a_deleted_member_is_disabled() {
    let bed = during_outage().await;
    bed.reach(MigrationPhase::Completed).await;
    bed.berth(&format!("device remove {CLOSED}")).await;
    let forget = async || bed.try_berth("migrate forget 1 --accept TWIN_NOT_CARRIED").await;
    let (code, refusal) = forget().await;
    assert!(code == 1 && refusal.contains("REVOKED"), "{refusal}");
    bed.set_outage(A, false).await;
    bed.within(2, async || forget().await.0 == 0).await;
    assert_eq!(bed.admitting_hubs(CLOSED), [B]);
    bed.stop().await;
}

#[apply(simulated!)]
async fn removed_member_that_has_never_arrived_keeps_its_identity() {
    let bed = AzureBed::with_individuals(2).await;
    bed.lose_first_hub("").await;
    bed.arrive(&[OTHER.to_owned()]).await;
    bed.berth(&format!("device remove {CLOSED}")).await;
    bed.assert_old_identity_stays_open().await;
}

#[apply(simulated!)]
async fn id_that_maps_to_the_lost_hub_again_keeps_its_identity() {
    let bed = during_outage().await;
    bed.decommission(CLOSED, B).await;
    bed.berth(&format!("device remove {CLOSED}")).await;
    bed.berth(&format!("hub uncordon {A}")).await;
    bed.berth(&format!("device assign {CLOSED} --hub {A} --scope {SCOPE}")).await;
    bed.assert_old_identity_stays_open().await;
}

#[apply(simulated!)]
async fn removed_member_that_dps_has_sent_home_keeps_its_identity() {
    let bed = during_outage().await;
    bed.berth(&format!("device remove {CLOSED}")).await;
    bed.set_outage(A, false).await;
    bed.within(2, async || bed.admitting_hubs(CLOSED) == [B]).await;
    bed.run(Command::Place { dps: DPS.to_owned(), registration_id: CLOSED.to_owned(), hub: A.to_owned() })
        .await;
    bed.crash().await.assert_old_identity_stays_open().await;
}

#[apply(simulated!)]
async fn old_identity_of_a_missing_member_is_disabled_before_its_retirement() {
    let bed = during_outage().await;
    bed.set_outage(A, false).await;
    bed.await_twin(CLOSED, "RESTORED").await;
    bed.delete_identities(&units(1), B).await;
    bed.hint(CLOSED).await;
    bed.assert_old_identity_closes().await;
}

#[apply(simulated!)]
async fn enabling_that_the_mapping_has_missed_keeps_the_old_identity_enabled() {
    let bed = disabled_unseen().await;
    bed.finish_sweep().await;
    bed.pass_minutes(1, 10).await;
    bed.set_status_at(A, DeviceStatus::Enabled, None).await;
    bed.set_outage(A, true).await;
    bed.berth(&format!("evacuate {A} --to {B} --source-lost --reason outage")).await;
    bed.within(10, async || bed.assigned_hub(OTHER).is_none()).await;
    assert_eq!(bed.mapping(CLOSED).await.status(), MappingStatus::Disabled);
    bed.arrive(&[OTHER.to_owned()]).await;
    bed.assert_old_identity_stays_open().await;
}

/// Disables the first device at its new hub, and waits until Berth has disabled its old identity too.
async fn closed_at_both_hubs() -> AzureBed {
    let bed = during_outage().await;
    bed.set_status_at(B, DeviceStatus::Disabled, None).await;
    bed.set_outage(A, false).await;
    bed.await_lockout().await;
    bed.pass_minutes(1, 10).await;
    bed
}

#[apply(simulated!)]
async fn old_identity_is_enabled_again_with_the_new_one() {
    let bed = closed_at_both_hubs().await;
    bed.set_status_at(B, DeviceStatus::Enabled, None).await;
    bed.hint(CLOSED).await;
    bed.within(2, async || bed.admitting_hubs(CLOSED) == [A, B]).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn next_leader_enables_the_old_identity_of_a_repaired_device() {
    let bed = during_outage().await;
    bed.delete_identities(&units(1), B).await;
    bed.set_outage(A, false).await;
    bed.within(2, async || bed.admitting_hubs(CLOSED).is_empty()).await;
    bed.delete_record(CLOSED).await;
    bed.register_at(CLOSED, B).await;
    bed.pass_query_lag();
    let bed = bed.crash().await;
    bed.within(2, async || bed.admitting_hubs(CLOSED) == [A, B]).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn old_identity_stays_disabled_if_the_new_one_has_other_keys() {
    let bed = closed_at_both_hubs().await;
    bed.hubs[B].put_identity(&Identity::new(device(CLOSED)), &IfMatch::Any).await.unwrap();
    bed.hint(CLOSED).await;
    bed.assert_works_with_its_twin().await;
    bed.pass_minutes(2, 10).await;
    assert_eq!(bed.admitting_hubs(CLOSED), [B]);
    bed.stop().await;
}

#[apply(simulated!)]
async fn second_evacuation_enables_the_old_identity_of_a_device_that_arrives() {
    let bed = during_outage().await;
    bed.berth(&format!("device remove {CLOSED}")).await;
    bed.reopen_first_hub().await;
    bed.within(2, async || bed.admitting_hubs(CLOSED) == [B]).await;
    bed.berth(&format!("device assign {CLOSED} --hub {B} --scope {SCOPE}")).await;
    bed.reach(MigrationPhase::Completed).await;
    bed.pass_query_lag();

    bed.set_outage(B, true).await;
    bed.berth(&format!("evacuate {B} --to {A} --source-lost --reason outage")).await;
    bed.within(10, async || bed.assigned_hub(CLOSED).is_none()).await;
    bed.pass_minutes(1, 10).await;
    assert_eq!(bed.admitting_hubs(CLOSED), [B], "it still has its old keys");
    bed.register_at(CLOSED, A).await;
    bed.within(10, async || bed.admitting_hubs(CLOSED).contains(&A)).await;
    bed.stop().await;
}
