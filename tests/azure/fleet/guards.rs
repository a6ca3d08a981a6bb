//! The check of each member while it moves, and the reasons that it shows.

use berth_client::v1::MigrationPhase;
use berth_emulator::MoveCopiesStatus;
use berth_sim::{apply, simulated};
use serde_json::json;

use super::case::Trait;
use super::risks::{A, B, C, after_handover};
use super::world::Fleet;
use crate::bed::fail;

const ROUNDS_MAX: usize = 600;

impl Fleet {
    /// Lets time pass until the output of `command` contains `text`.
    pub async fn wait_for(&mut self, command: &str, text: &str) -> String {
        for _ in 0..ROUNDS_MAX {
            let output = self.run(command).await;
            self.report.events.pop();
            if output.contains(text) {
                return output;
            }
            self.pass(6).await;
        }
        let output = self.run(command).await;
        panic!("{}`{command}` does not show `{text}`:\n{output}", self.report)
    }

    pub async fn wait_for_members(&mut self, no: u32, text: &str) -> String {
        self.wait_for(&format!("migrate members {no} --json"), text).await
    }

    pub fn count_calls(&self, wanted: &str) -> u64 {
        self.bed
            .azure
            .calls()
            .iter()
            .filter(|((operation, _), _)| *operation == wanted)
            .map(|(_, count)| count)
            .sum()
    }

    pub async fn wait_for_call(&self, operation: &str) {
        self.pass_while(async |fleet| fleet.count_calls(operation) == 0).await;
    }
}

#[apply(simulated!)]
async fn no_kind_of_move_enables_a_revoked_device() {
    let moves = [
        format!("migrate create m0 --to {B} --automatic --nudge reprovision"),
        format!("migrate create m0 --to {B} --automatic --cut-over --disconnect 60s"),
        format!("evacuate {A} --to {B} --reason test --source-lost"),
        format!("balance --empty {A} --create --automatic"),
    ];
    for copies in [MoveCopiesStatus::No, MoveCopiesStatus::Status, MoveCopiesStatus::Both] {
        for (command, traits) in
            moves.iter().flat_map(|command| [(command, &[][..]), (command, &[Trait::Group])])
        {
            let mut fleet =
                Fleet::configured(traits, |config| config.switches.move_copies_status = copies).await;
            fleet.run(&format!("hub cordon {C}")).await;
            fleet.revoke(A).await;
            fleet.run(command).await;
            // The device can register before the leader has checked it.
            fleet.register(0).await;
            fleet.wait_for("migrate status 1", "its identity is disabled").await;
            fleet.register(0).await;
            assert_eq!(fleet.identity("m0", B), None, "{}", fleet.report);
            fleet.stop().await;
        }
    }
}

#[apply(simulated!)]
async fn rollback_holds_a_revoked_device_until_it_is_enabled() {
    let mut fleet = after_handover(&[]).await;
    fleet.revoke(B).await;
    fleet.run("migrate rollback 1 --nudge reprovision").await;
    fleet.wait_for_members(1, "REVOKED").await;
    fleet.register(0).await;
    assert_eq!(fleet.identity("m0", A), None);
    fleet.edit_at(B, "m0", |identity| identity.status = Some(berth_azure::hub::DeviceStatus::Enabled)).await;
    fleet.wait_for_call("hub.method").await;
    fleet.register(0).await;
    fleet.wait_for("migrate status 1", "ROLLED_BACK").await;
    fleet.stop().await;
}

#[apply(simulated!)]
async fn revocation_during_a_disconnect_pauses_nothing() {
    let mut fleet = Fleet::start(&[]).await;
    fleet.run(&format!("migrate create m0 --to {B} --disconnect 10m")).await;
    fleet.run("migrate start 1").await;
    fleet.wait_for_call("hub.identity.put").await;
    fleet.revoke(A).await;
    fleet.register(0).await;
    fleet.wait_for("device get m0", "DISABLED").await;
    fleet.wait_for_members(1, "SETTLED").await;
    fleet.pass(120).await;
    let migration = &fleet.migrations().await[0];
    assert_eq!((migration.phase(), migration.disconnect_seconds), (MigrationPhase::Settling, 600));
    assert_eq!(fleet.identity("m0", B), Some(false));
    fleet.stop().await;
}

#[apply(simulated!)]
async fn marker_is_released_at_a_third_hub() {
    let mut fleet = Fleet::start(&[]).await;
    fleet.run(&format!("migrate create m0 --to {B} --automatic --disconnect 10m")).await;
    fleet.wait_for_call("hub.identity.put").await;
    fleet.enroll(0, C).await;
    fleet.register(0).await;
    assert!(fleet.identity("m0", C).is_some(), "{}", fleet.report);
    fleet.pass_while(async |fleet| fleet.identity("m0", C) == Some(false)).await;
    fleet.stop().await;
}

#[apply(simulated!)]
async fn next_leader_releases_a_marker_at_a_third_hub() {
    let mut fleet = Fleet::start(&[]).await;
    fleet.run(&format!("migrate create m0 m1 --to {B} --automatic --disconnect 10m")).await;
    // The first device is the trial, which the next leader would follow anyway.
    fleet.wait_for_call("hub.identity.put").await;
    let trial = usize::from(fleet.identity("m1", A) == Some(false));
    fleet.register(trial).await;
    let other = 1 - trial;
    let id = fleet.devices[other].id;
    fleet.pass_while(async |fleet| fleet.identity(id, A) == Some(true)).await;
    fleet.enroll(other, C).await;
    fleet.register(other).await;
    let fleet = Box::pin(fleet.restart()).await;
    fleet.pass_while(async |fleet| fleet.identity(id, C) != Some(true)).await;
    fleet.stop().await;
}

#[apply(simulated!)]
async fn handover_leaves_devices_alone_until_its_destination_is_back() {
    let mut fleet = Fleet::start(&[]).await;
    fleet.set_outage(B, true).await;
    fleet.run(&format!("migrate create m0 --to {B} --automatic --nudge reprovision")).await;
    fleet.wait_for_members(1, "DESTINATION_DOWN").await;
    fleet.wait_for("status", B).await;
    assert!(fleet.register(0).await, "a device that restarts must still find its hub");
    assert_eq!(fleet.count_calls("hub.method"), 0);
    fleet.set_outage(B, false).await;
    fleet.wait_for_call("hub.method").await;
    fleet.register(0).await;
    fleet.wait_for("migrate status 1", "COMPLETED").await;
    fleet.stop().await;
}

#[apply(simulated!)]
async fn nudges_stop_if_the_destination_fails_during_a_move() {
    let mut fleet = Fleet::start(&[]).await;
    fleet.run(&format!("migrate create m0 --to {B} --automatic --cut-over --nudge reprovision")).await;
    fleet.wait_for_call("hub.method").await;
    fleet.set_outage(B, true).await;
    fleet.wait_for_members(1, "DESTINATION_DOWN").await;
    let nudges = fleet.count_calls("hub.method");
    fleet.pass(3_600).await;
    assert_eq!(fleet.count_calls("hub.method"), nudges);
    fleet.stop().await;
}

#[apply(simulated!)]
async fn rollback_disconnects_nothing_while_its_destination_is_offline() {
    let mut fleet = after_handover(&[]).await;
    fleet.run(&format!("hub offline {A}")).await;
    assert!(fleet.run("migrate rollback 1 --disconnect 60s").await.contains("destination is offline"));
    fleet.wait_for_members(1, "DESTINATION_DOWN").await;
    fleet.pass(600).await;
    assert_eq!(fleet.count_calls("hub.identity.put"), 0);
    fleet.run(&format!("hub uncordon {A}")).await;
    fleet.wait_for_call("hub.identity.put").await;
    fleet.stop().await;
}

#[apply(simulated!)]
async fn refusal_shows_the_status_and_text_of_azure() {
    let item = json!({ "registrationId": "m0", "errorCode": 409_201, "errorStatus": "not today" });
    let refused_item = json!({ "isSuccessful": false, "errors": [item] });
    let refusal = json!({ "message": "not today" });
    for (operation, status, body, nudge, expected) in [
        ("dps.enrollment.bulk", 200, &refused_item, "", "409201"),
        ("dps.enrollment.bulk", 409, &refusal, "", "HTTP 409"),
        ("dps.enrollment.attestation", 400, &refusal, "", "HTTP 400"),
        ("dps.registration.get", 400, &refusal, "", "HTTP 400"),
        ("hub.twin.get", 400, &refusal, "", "HTTP 400"),
        ("hub.method", 403, &refusal, "--nudge reprovision", "HTTP 403"),
        ("hub.twin.patch", 400, &refusal, "--nudge-property again", "HTTP 400"),
        ("hub.identity.put", 400, &refusal, "--disconnect 60s", "HTTP 400"),
    ] {
        let mut fleet = Fleet::start(&[]).await;
        let mut failure = fail(operation, status, Some(&body.to_string()), 1_000);
        if let berth_emulator::Command::FailNext { fault } = &mut failure
            && operation.starts_with("hub.")
        {
            // A destination that fails its probe would be the member's reason.
            fault.host = Some(A.to_owned());
        }
        fleet.bed.run(failure).await;
        fleet.run(&format!("migrate create m0 --to {B} --automatic {nudge}")).await;
        let reason = fleet.wait_for_members(1, expected).await;
        assert!(reason.contains("not today") && reason.contains("refuse"), "{operation}: {reason}");
        fleet.stop().await;
    }
}

#[apply(simulated!)]
async fn move_between_hubs_without_twins_runs_and_says_what_it_did_not_check() {
    let mut fleet = Fleet::start(&[]).await;
    fleet.bed.run(fail("hub.twin", 403, None, 1_000)).await;
    let output = fleet.run(&format!("migrate create m0 --to {B} --automatic")).await;
    assert!(output.contains(&format!("could not check {A} for disabled identities")), "{output}");
    fleet.wait_for_call("dps.enrollment.bulk").await;
    fleet.register(0).await;
    fleet.wait_for("migrate status 1", "COMPLETED").await;
    fleet.stop().await;
}

#[apply(simulated!)]
async fn history_records_a_twin_that_is_not_carried() {
    let mut fleet = after_handover(&[Trait::Resets]).await;
    fleet.wait_for("migrate status 1 --verbose", "DPS does not carry its twin").await;
    fleet.stop().await;
}

#[apply(simulated!)]
async fn failed_registration_shows_the_error_code_of_dps() {
    let mut fleet = Fleet::start(&[]).await;
    fleet.set_outage(C, true).await;
    assert!(!fleet.register(3).await);
    fleet.set_outage(C, false).await;
    let (_, output) = fleet.bed.try_berth("reconcile device m3").await;
    assert!(output.contains("the registration failed with DPS error "), "{output}");
    fleet.stop().await;
}
