//! Writes that are close to an exemption of the ledger, and must arrive. `.ci/break-it` loses each with a planted bug.

use berth_client::v1::MigrationMode;
use berth_sim::{apply, simulated};

use super::case::Trait;
use super::risks::{A, B};
use super::world::Fleet;

impl Fleet {
    async fn expect_writes_to_arrive(&mut self) {
        self.wake().await;
        self.check_writes();
        assert!(self.report.violation.is_none(), "{}", self.report);
        assert!(!self.report.writes.acknowledged.is_empty(), "{}", self.report);
    }
}

#[apply(simulated!)]
async fn consent_to_unread_members_keeps_a_queue_that_berth_can_read() {
    let mut fleet = Fleet::start(&[Trait::Writes, Trait::Dozes]).await;
    fleet.write_all().await;
    fleet.move_unplanned(MigrationMode::Handover).await;
    fleet.wait_for_members(1, "QUEUED_MESSAGES").await;
    fleet.run("migrate resume 1 --accept NOT_CHECKED").await;
    fleet.pass(120).await;
    fleet.register(1).await;
    fleet.expect_writes_to_arrive().await;
    fleet.stop().await;
}

#[apply(simulated!)]
async fn twin_write_at_a_lost_hub_arrives_after_its_return() {
    let mut fleet = Fleet::start(&[Trait::Writes, Trait::Dozes]).await;
    fleet.write_all().await;
    fleet.set_outage(A, true).await;
    fleet.run(&format!("evacuate {A} --to {B} --source-lost --reason outage")).await;
    fleet.register_until_at(1, B).await;
    fleet.set_outage(A, false).await;
    fleet.pass(600).await;
    fleet.expect_writes_to_arrive().await;
    fleet.stop().await;
}

#[apply(simulated!)]
async fn device_without_dps_gets_its_writes_after_its_arrival() {
    let mut fleet = Fleet::start(&[Trait::Writes, Trait::WithoutDps]).await;
    fleet.run(&format!("migrate create pump --to {B}")).await;
    fleet.run("migrate start 1 --accept-no-lever").await;
    fleet.pass(6).await;
    fleet.send_pump_along().await.unwrap();
    fleet.wait_for("migrate status 1", "SETTLING").await;
    fleet.write_all().await;
    fleet.expect_writes_to_arrive().await;
    fleet.stop().await;
}
