//! Moves between hubs that respond, but refuse some calls.

use berth_emulator::{Command, MoveCopiesStatus, Tier};
use berth_sim::{apply, simulated};
use serde_json::json;

use super::case::Trait;
use super::risks::{A, B, after_handover};
use super::world::Fleet;

impl Fleet {
    async fn set_messages_used(&self, hub: &str, used: u32) {
        let metrics = json!([{ "name": "TotalMessages", "currentValue": used, "maxValue": 100 }]);
        let command = json!({ "command": "resource", "host": hub, "resource": { "quotaMetrics": metrics } });
        self.bed.run(serde_json::from_value(command).unwrap()).await;
    }

    pub async fn refuse(&self, hub: &str, operation: &str) {
        let fault = json!({ "operation": operation, "host": hub, "status": 403, "message": "no entry", "count": 9_999 });
        self.bed.run(Command::FailNext { fault: serde_json::from_value(fault).unwrap() }).await;
    }

    /// Revokes `m0`, moves both devices of A, and expects only `m1` at B.
    async fn expect_revocation_to_hold(mut self) {
        self.revoke(A).await;
        let output = self.run(&format!("migrate create m0 m1 --to {B} --automatic")).await;
        assert!(output.contains("does not redirect a disabled device"), "{output}");
        self.wait_for_members(1, "REVOKED").await;
        self.register_until_at(1, B).await;
        self.register(0).await;
        assert_eq!(self.identity("m0", B), None, "{}", self.report);
        self.stop().await;
    }

    pub async fn register_until_at(&mut self, index: usize, hub: &str) {
        for _ in 0..50 {
            self.pass(30).await;
            self.register(index).await;
            if self.devices[index].hub == Some(hub) {
                return;
            }
        }
        panic!("{}the device has not reached {hub}", self.report);
    }

    /// Starts a move of `m0` while A is readable, and closes A before the device is redirected.
    pub async fn close_source_during_move(traits: &[Trait]) -> Self {
        let mut fleet = Self::start(traits).await;
        fleet.set_outage(B, true).await;
        fleet.run(&format!("migrate create m0 --to {B} --automatic")).await;
        fleet.wait_for_members(1, "DESTINATION_DOWN").await;
        fleet.refuse(A, "hub").await;
        fleet.set_outage(B, false).await;
        fleet
    }
}

#[apply(simulated!)]
async fn basic_hub_shows_a_revocation_in_its_registry() {
    let fleet = Fleet::configured(&[], |config| {
        config.hubs[0].tier = Tier::B1;
        config.switches.move_copies_status = MoveCopiesStatus::No;
    });
    Box::pin(fleet.await.expect_revocation_to_hold()).await;
}

#[apply(simulated!)]
async fn only_enabled_devices_leave_a_hub_without_messages() {
    let fleet = Fleet::start(&[]).await;
    fleet.set_messages_used(A, 100).await;
    Box::pin(fleet.expect_revocation_to_hold()).await;
}

#[apply(simulated!)]
async fn refused_twin_read_falls_back_to_the_registry() {
    let fleet = Fleet::start(&[]).await;
    fleet.refuse(A, "hub.twin").await;
    Box::pin(fleet.expect_revocation_to_hold()).await;
}

#[apply(simulated!)]
async fn member_waits_until_its_destination_has_messages() {
    let mut fleet = Fleet::start(&[]).await;
    fleet.set_messages_used(B, 100).await;
    let output = fleet.run(&format!("migrate create m0 --to {B} --automatic")).await;
    assert!(output.contains("the destination has spent its daily messages"), "{output}");
    fleet.wait_for_members(1, "has spent its daily messages").await;
    fleet.register(0).await;
    assert_eq!(fleet.identity("m0", B), None);
    fleet.set_messages_used(B, 0).await;
    fleet.register_until_at(0, B).await;
    fleet.stop().await;
}

#[apply(simulated!)]
async fn target_without_messages_fails_the_requirement() {
    let fleet = Fleet::start(&[]).await;
    fleet.set_messages_used(B, 100).await;
    let (code, output) = fleet.bed.try_berth(&format!("migrate create m0 --to {B} --require-target")).await;
    assert_ne!(code, 0, "{output}");
    assert!(output.contains("has spent its daily messages"), "{output}");
    assert!(fleet.migrations().await.is_empty());
    fleet.stop().await;
}

#[apply(simulated!)]
async fn member_waits_for_a_source_that_has_closed() {
    for traits in [&[][..], &[Trait::Group]] {
        let mut fleet = Fleet::close_source_during_move(traits).await;
        let members = fleet.wait_for_members(1, "IDENTITY_REFUSED").await;
        assert!(members.contains("no entry"), "{members}");
        fleet.register(0).await;
        assert_eq!(fleet.identity("m0", B), None);
        fleet.bed.run(Command::ClearFaults).await;
        fleet.register_until_at(0, B).await;
        fleet.stop().await;
    }
}

#[apply(simulated!)]
async fn next_leader_knows_that_the_source_was_readable() {
    let mut fleet = Box::pin(Fleet::close_source_during_move(&[]).await.restart()).await;
    fleet.wait_for_members(1, "IDENTITY_REFUSED").await;
    fleet.stop().await;
}

#[apply(simulated!)]
async fn move_that_starts_with_a_closed_source_needs_consent() {
    let mut fleet = Fleet::start(&[]).await;
    fleet.refuse(A, "hub").await;
    let output = fleet.run(&format!("migrate create m0 --to {B} --automatic")).await;
    assert!(output.contains("could not check"), "{output}");
    fleet.accept_as_advised("NOT_CHECKED").await;
    fleet.register_until_at(0, B).await;
    fleet.stop().await;
}

#[apply(simulated!)]
async fn urgent_rollback_that_starts_with_a_closed_origin_proceeds() {
    let mut fleet = after_handover(&[]).await;
    fleet.refuse(B, "hub").await;
    fleet.run("migrate rollback 1 --now").await;
    fleet.register_until_at(0, A).await;
    fleet.stop().await;
}

#[apply(simulated!)]
async fn hook_holds_a_member_until_the_registry_has_shown_it() {
    let mut fleet = Fleet::configured(&[Trait::Group], |config| config.hubs[0].tier = Tier::B1).await;
    fleet.revoke(A).await;
    fleet.bed.run(crate::bed::fail("hub.identity.get", 500, None, 9_999)).await;
    fleet.run(&format!("migrate create m0 --to {B} --automatic")).await;
    fleet.wait_for_members(1, "IDENTITY_UNREAD").await;
    fleet.register(0).await;
    assert_eq!(fleet.identity("m0", B), None, "{}", fleet.report);
    fleet.stop().await;
}
