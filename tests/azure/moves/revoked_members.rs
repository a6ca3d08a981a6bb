//! Nothing waits for a member whose mapping and enrollment are both disabled, and no advice would readmit it.

use berth_azure::IfMatch;
use berth_azure::dps::ProvisioningStatus;
use berth_azure::hub::DeviceStatus;
use berth_client::v1::{self, MigrationPhase};
use berth_emulator::{Clock as _, Command};
use berth_sim::{apply, simulated};

use crate::bed::helpers::{A, B, units};
use crate::bed::{AzureBed, DPS, fail};

const HONEST: &str = "unit-000000";
const STOLEN: &str = "unit-000001";
const READMISSIONS: [&str; 6] =
    ["enable ", "reassign", "register again", "let it register", "restart", "--stragglers"];

impl AzureBed {
    async fn revoke_stolen(&self) {
        self.try_berth_in_time(&format!("device revoke {STOLEN} --reason stolen")).await;
    }

    async fn set_enrollment_status(&self, status: ProvisioningStatus) {
        let id = STOLEN.parse().unwrap();
        let mut enrollment = self.dps.enrollment(&id).await.unwrap();
        enrollment.attestation = self.dps.attestation(&id).await.unwrap();
        enrollment.provisioning_status = Some(status);
        self.dps.put_enrollment(&enrollment, &IfMatch::Any).await.unwrap();
    }

    /// Starts a move of both devices, and lets the honest one arrive.
    async fn move_honest_device(&self, options: &str) {
        self.berth(&format!("migrate create --from hub:{A} --to hub:{B} {options}")).await;
        if !options.contains("--automatic") {
            self.berth("migrate stage 1").await;
            self.reach(MigrationPhase::Staged).await;
            self.berth("migrate start 1").await;
        }
        self.within(10, async || self.enrolled_hub(HONEST).await == B).await;
        self.arrive(&units(1)).await;
    }

    async fn await_revoked(&self, count: u64) {
        self.within(10, async || self.first_migration().await.revoked == Some(count)).await;
    }

    async fn assert_watch_succeeds(&self, options: &str) {
        let (code, output) = self.try_berth_in_time(&format!("migrate watch 1 {options}")).await;
        assert!(code == 0 && output.contains("1 revoked member"), "{output}");
    }

    async fn assert_no_readmission(&self) {
        let commands = [
            "migrate status 1 --verbose",
            "migrate members 1",
            &format!("lookup {STOLEN}"),
            &format!("reconcile device {STOLEN}"),
        ];
        for command in commands {
            let (_, output) = self.try_berth_in_time(command).await;
            assert!(!READMISSIONS.iter().any(|advice| output.contains(advice)), "{command}: {output}");
        }
    }

    async fn assert_no_drift_of_stolen(&self) {
        self.pass_minutes(2, 10).await;
        let (_, before) = self.try_berth("reconcile drift").await;
        self.finish_sweep().await;
        let (_, after) = self.try_berth("reconcile drift").await;
        assert!(!before.contains(STOLEN) && !after.contains(STOLEN), "{before}\n{after}");
    }

    async fn lists_open_identity(&self) -> bool {
        let (_, drift) = self.try_berth("reconcile drift").await;
        drift.contains(&format!("berth device revoke --reason TEXT {STOLEN}"))
    }

    async fn assert_completion_is_refused(&self) {
        let (code, output) = self.try_berth_in_time("migrate complete 1").await;
        assert!(code == 1 && output.contains("--stragglers 1 "), "{output}");
    }
}

async fn with_revoked_device() -> AzureBed {
    let bed = AzureBed::with_individuals(2).await;
    bed.revoke_stolen().await;
    bed
}

#[apply(simulated!)]
async fn automatic_move_completes() {
    for options in ["--automatic", "--automatic --cut-over"] {
        let bed = with_revoked_device().await;
        bed.move_honest_device(options).await;
        bed.assert_no_readmission().await;
        bed.assert_watch_succeeds("").await;
        bed.reach(MigrationPhase::Completed).await;
        bed.assert_watch_succeeds("").await;
        bed.assert_no_drift_of_stolen().await;
        bed.stop().await;
    }
}

#[apply(simulated!)]
async fn run_succeeds() {
    let bed = with_revoked_device().await;
    let line = format!("migrate run --from hub:{A} --to hub:{B}");
    let arrive = async {
        bed.within(10, async || bed.enrolled_hub(HONEST).await == B).await;
        bed.arrive(&units(1)).await;
    };
    let ((code, output), ()) = tokio::join!(bed.try_berth_in_time(&line), arrive);
    assert!(code == 0 && !output.contains("enable "), "{output}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn revoked_wave_does_not_hold_the_next() {
    let bed = with_revoked_device().await;
    bed.try_berth_in_time(&format!("device revoke {HONEST} --reason stolen")).await;
    bed.berth(&format!("migrate create --from hub:{A} --to hub:{B} --automatic --wave 1 --wave rest")).await;
    assert_eq!(bed.reach(MigrationPhase::Completed).await.revoked, Some(2));
    bed.stop().await;
}

#[apply(simulated!)]
async fn completion_right_after_the_revocation_can_be_repeated() {
    let bed = AzureBed::with_individuals(2).await;
    bed.move_honest_device("").await;
    bed.revoke_stolen().await;
    let request = v1::CompleteMigrationRequest {
        name: "migrations/1".to_owned(),
        request_id: uuid::Uuid::now_v7().to_string(),
        ..Default::default()
    };
    bed.client.complete_migration(request.clone()).await.unwrap();
    bed.reach(MigrationPhase::Completed).await;
    bed.client.complete_migration(request).await.unwrap();
    bed.stop().await;
}

#[apply(simulated!)]
async fn stragglers_are_counted_without_the_revoked_member() {
    let bed = AzureBed::with_individuals(3).await;
    bed.revoke_stolen().await;
    bed.move_honest_device("").await;
    bed.assert_completion_is_refused().await;
    bed.berth("migrate complete 1 --stragglers 1").await;
    bed.reach(MigrationPhase::Completed).await;
    assert_eq!(bed.try_berth_in_time("migrate watch 1").await.0, 1);
    bed.stop().await;
}

#[apply(simulated!)]
async fn watch_succeeds_under_the_next_leader() {
    let bed = with_revoked_device().await;
    bed.move_honest_device("--automatic").await;
    bed.reach(MigrationPhase::Completed).await;
    let bed = bed.crash().await;
    bed.assert_watch_succeeds("").await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn blocked_member_of_a_group_needs_no_stragglers() {
    let bed = AzureBed::with_group(2).await;
    bed.berth(&format!("migrate create --from hub:{A} --to hub:{B} --automatic")).await;
    bed.reach(MigrationPhase::Moving).await;
    bed.pass_minutes(1, 10).await;
    bed.revoke_stolen().await;
    bed.point_at(B).await;
    bed.register_at(HONEST, B).await;
    bed.reach(MigrationPhase::Completed).await;
    bed.assert_watch_succeeds("").await;
    bed.assert_no_readmission().await;
    bed.assert_no_drift_of_stolen().await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn rollback_ends_without_a_member_that_was_revoked_at_the_target() {
    for (mode, options) in [("", ""), ("", "--now"), ("--cut-over", ""), ("--cut-over", "--follow")] {
        let bed = AzureBed::with_individuals(2).await;
        bed.move_honest_device(mode).await;
        bed.within(10, async || bed.enrolled_hub(STOLEN).await == B).await;
        bed.arrive(&units(2)).await;
        bed.revoke_stolen().await;
        bed.berth(&format!("migrate rollback 1 {options}")).await;
        bed.within(10, async || bed.enrolled_hub(HONEST).await == A).await;
        bed.register_at(HONEST, A).await;
        bed.within(5, async || bed.first_migration().await.phase() == MigrationPhase::RolledBack).await;
        assert_eq!(bed.try_berth_in_time("migrate watch 1 --rollback").await.0, 0);
        bed.assert_no_readmission().await;
        bed.assert_no_drift_of_stolen().await;
        bed.stop().await;
    }
}

#[apply(simulated!)]
async fn way_home_ends_without_a_member_that_was_revoked_in_the_outage() {
    let bed = AzureBed::with_individuals(2).await;
    bed.lose_first_hub("").await;
    bed.arrive(&units(2)).await;
    bed.revoke_stolen().await;
    bed.reopen_first_hub().await;
    bed.await_twin(HONEST, "RESTORED").await;
    bed.berth("migrate rollback 1").await;
    let bed = bed.crash().await;
    bed.within(10, async || bed.enrolled_hub(HONEST).await == A).await;
    bed.register_at(HONEST, A).await;
    bed.reach(MigrationPhase::RolledBack).await;
    bed.assert_watch_succeeds("--rollback").await;
    bed.assert_no_readmission().await;
    bed.assert_no_drift_of_stolen().await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn way_home_ends_without_the_blocked_member_of_a_group() {
    for arrivals in [1, 2] {
        let bed = AzureBed::realistic().await;
        bed.create_group().await;
        bed.register_at(HONEST, A).await;
        bed.register_at(STOLEN, A).await;
        bed.finish_sweep().await;
        bed.point_at(B).await;
        bed.lose_first_hub("").await;
        bed.arrive(&units(arrivals)).await;
        bed.revoke_stolen().await;
        bed.reopen_first_hub().await;
        bed.await_twin(HONEST, "RESTORED").await;
        bed.berth("migrate rollback 1").await;
        bed.await_status("az iot dps").await;
        bed.point_at(A).await;
        bed.register_at(HONEST, A).await;
        bed.reach(MigrationPhase::RolledBack).await;
        assert_eq!(bed.try_berth_in_time("migrate watch 1 --rollback").await.0, 0);
        bed.assert_no_readmission().await;
        bed.assert_no_drift_of_stolen().await;
        bed.stop().await;
    }
}

#[apply(simulated!)]
async fn evacuation_completes_while_its_source_is_lost() {
    let bed = AzureBed::with_individuals(2).await;
    bed.lose_first_hub("").await;
    bed.arrive(&units(1)).await;
    bed.revoke_stolen().await;
    bed.reach(MigrationPhase::Completed).await;
    bed.assert_watch_succeeds("").await;
    bed.assert_no_readmission().await;
    let (_, status) = bed.try_berth("status").await;
    assert!(!status.contains("unreachable device"), "{status}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn member_with_only_a_disabled_identity_is_awaited() {
    let bed = AzureBed::with_individuals(2).await;
    bed.set_identities(&[STOLEN.to_owned()], DeviceStatus::Disabled).await;
    bed.move_honest_device("--automatic").await;
    bed.pass_minutes(10, 10).await;
    bed.assert_completion_is_refused().await;

    bed.revoke_stolen().await;
    bed.reach(MigrationPhase::Completed).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn member_with_only_a_disabled_enrollment_is_awaited() {
    let bed = AzureBed::with_individuals(2).await;
    bed.set_enrollment_status(ProvisioningStatus::Disabled).await;
    bed.move_honest_device("--automatic").await;
    bed.pass_minutes(10, 10).await;
    bed.assert_completion_is_refused().await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn enrollment_that_was_just_enabled_stops_the_command() {
    let bed = with_revoked_device().await;
    bed.move_honest_device("").await;
    bed.await_revoked(1).await;
    bed.set_enrollment_status(ProvisioningStatus::Enabled).await;
    bed.clock.advance(std::time::Duration::from_secs(5));
    bed.assert_completion_is_refused().await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn member_that_is_reinstated_during_the_move_arrives() {
    let bed = with_revoked_device().await;
    bed.move_honest_device("").await;
    bed.await_revoked(1).await;
    bed.set_identities(&[STOLEN.to_owned()], DeviceStatus::Enabled).await;
    bed.berth(&format!("device assign {STOLEN} --status assigned")).await;
    bed.assert_completion_is_refused().await;

    bed.set_enrollment_status(ProvisioningStatus::Enabled).await;
    bed.within(10, async || bed.enrolled_hub(STOLEN).await == B).await;
    bed.arrive(&units(2)).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn move_does_not_end_while_dps_cannot_confirm_the_revocation() {
    let bed = with_revoked_device().await;
    bed.move_honest_device("--automatic --cut-over").await;
    bed.await_revoked(1).await;
    bed.set_outage(DPS, true).await;
    bed.pass_minutes(20, 10).await;
    assert_eq!(bed.first_migration().await.phase(), MigrationPhase::Settling);

    bed.set_outage(DPS, false).await;
    bed.reach(MigrationPhase::Completed).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn reopened_identity_is_drift_with_the_advice_to_revoke() {
    let bed = with_revoked_device().await;
    bed.set_identities(&[STOLEN.to_owned()], DeviceStatus::Enabled).await;
    bed.finish_sweep().await;
    bed.finish_sweep().await;
    let (_, drift) = bed.try_berth("reconcile drift").await;
    assert!(drift.contains(STOLEN), "{drift}");
    let (_, output) = bed.try_berth_in_time(&format!("reconcile device {STOLEN}")).await;
    assert!(output.contains("berth device revoke") && !output.contains("enable "), "{output}");
    bed.stop().await;
}

/// The hub has refused the write of the revocation.
async fn with_open_identity() -> AzureBed {
    let bed = AzureBed::with_individuals(2).await;
    bed.run(fail("hub.identity.put", 401, None, 1_000)).await;
    bed.revoke_stolen().await;
    bed.run(Command::ClearFaults).await;
    bed
}

#[apply(simulated!)]
async fn open_identity_is_drift_until_the_revocation_is_repeated() {
    let bed = with_open_identity().await;
    assert!(bed.lists_open_identity().await);
    bed.pass_minutes(2, 10).await;
    bed.try_berth_in_time(&format!("reconcile device {STOLEN}")).await;
    assert!(bed.lists_open_identity().await);
    bed.finish_sweep().await;
    assert!(bed.lists_open_identity().await);
    assert_eq!(bed.mapping(STOLEN).await.status(), v1::MappingStatus::Disabled);

    bed.revoke_stolen().await;
    assert!(!bed.lists_open_identity().await);
    bed.stop().await;
}

#[apply(simulated!)]
async fn sweep_ends_the_drift_of_an_identity_that_was_disabled_by_hand() {
    let bed = with_open_identity().await;
    bed.pass_minutes(2, 10).await;
    bed.set_identities(&[STOLEN.to_owned()], DeviceStatus::Disabled).await;
    bed.finish_sweep().await;
    assert!(!bed.lists_open_identity().await);
    bed.stop().await;
}

#[apply(simulated!)]
async fn member_with_an_open_identity_blocks_nothing_and_stays_drift() {
    for options in ["--automatic", "--automatic --cut-over"] {
        let bed = with_open_identity().await.crash().await;
        bed.move_honest_device(options).await;
        bed.reach(MigrationPhase::Completed).await;
        bed.within(5, async || bed.lists_open_identity().await).await;
        bed.finish_sweep().await;
        assert!(bed.lists_open_identity().await, "{options}");
        bed.stop().await;
    }
}

#[apply(simulated!)]
async fn revoked_device_that_had_no_scope_blocks_no_move() {
    let bed = AzureBed::realistic().await;
    bed.seed("unit-", A, 2).await;
    bed.assign("unit-", A, 1).await;
    bed.berth(&format!("device assign {STOLEN} --hub {A}")).await;
    bed.revoke_stolen().await;
    bed.move_honest_device("--automatic").await;
    assert_eq!(bed.reach(MigrationPhase::Completed).await.revoked, Some(1));
    bed.stop().await;
}
