//! The record "Journeys": eleven kinds of device go through the procedures of the manual.
//!
//! Each line of `journeys/journeys.snap` has a device, the hub that it uses, its mapping, the answer of `Follow` and its
//! reason as a member. A line is taken only once it has stopped changing. The record shows what Berth does, even if that
//! is wrong. To update it, run `INSTA_UPDATE=always cargo test --workspace match_their_record`.

mod devices;
mod lines;
mod stories;

use berth_proto::v1::MigrationPhase;

use self::devices::{Journey, SUSPENDED};
use crate::bed::helpers::{A, B, printed_commands};

#[test]
fn journeys_match_their_record() {
    let journeys: [fn() -> String; 6] = [
        || run(load()),
        || run(load_at_shared_hub()),
        || run(handover()),
        || run(evacuation()),
        || run(evacuation_to_standby()),
        || run(completed_evacuation()),
    ];
    let threads = journeys.map(std::thread::spawn);
    let record = threads.map(|thread| thread.join().unwrap()).concat();
    insta::with_settings!({snapshot_path => "journeys", prepend_module_to_snapshot => false, omit_expression => true}, {
        insta::assert_snapshot!("journeys", record);
    });
}

fn run(journey: impl Future<Output = Journey>) -> String {
    berth_sim::run(Box::pin(async {
        let journey = journey.await;
        journey.bed.node.halt().await;
        journey.lines
    }))
}

async fn load() -> Journey {
    let mut journey = Journey::start("load").await;
    let output = journey.import().await;
    journey.record("import").await;
    journey.sweep("reconcile sweep").await;
    journey.record("plain sweep").await;
    journey.sweep(printed_commands(&output)[0]).await;
    journey.record("printed sweep").await;
    journey
}

async fn load_at_shared_hub() -> Journey {
    let mut journey = Journey::start("two scopes").await;
    journey.bed.add_second_scope().await;
    journey.load().await;
    journey.record("plain sweep").await;
    journey
}

async fn handover() -> Journey {
    let mut journey = Journey::start("handover").await;
    journey.load().await;
    journey.copy_identities(|device| !device.uses_dps).await;
    journey
        .bed
        .berth(&format!("migrate create --from {A} --to {B} --automatic --accept TWIN_OVERWRITTEN"))
        .await;
    journey.bed.point_at(B).await;
    journey.pass_time().await;
    journey.set_host_names(B).await;
    journey.record("move").await;
    journey.end_suspension(A).await;
    journey.record("enable").await;
    journey.roll_back().await;
    journey
}

async fn evacuation() -> Journey {
    let mut journey = Journey::start("evacuation").await;
    journey.load().await;
    journey.evacuate().await;
    journey.record("move").await;
    journey.follow_advice().await;
    journey.restore_source().await;
    journey.roll_back().await;
    journey
}

async fn evacuation_to_standby() -> Journey {
    let mut journey = Journey::start("standby").await;
    journey.load().await;
    journey.copy_identities(|_| true).await;
    journey.evacuate().await;
    journey.set_host_names(B).await;
    journey.record("move").await;
    journey.end_suspension(B).await;
    journey.record("enable").await;
    journey.follow_advice().await;
    journey.restore_source().await;
    journey.roll_back().await;
    journey
}

async fn completed_evacuation() -> Journey {
    let mut journey = Journey::start("lost").await;
    journey.load().await;
    journey.evacuate().await;
    journey.restart_devices().await;
    journey.pass_time().await;
    journey.bed.berth(&format!("migrate complete 1 --stragglers {}", journey.devices.len())).await;
    journey.bed.reach(MigrationPhase::Completed).await;
    journey.record("complete").await;
    journey.sweep("reconcile sweep").await;
    journey.record("sweep").await;
    journey
}

impl Journey {
    async fn import(&self) -> String {
        let rows = String::from_iter(self.devices.iter().map(|device| format!("{},{A}\n", device.id)));
        let path = self.bed.dir.path().join("devices.csv");
        std::fs::write(&path, format!("device_id,hub\n{rows}")).unwrap();
        self.bed.berth(&format!("import {}", path.display())).await
    }

    async fn sweep(&self, command: &str) {
        self.bed.pass_query_lag();
        self.bed.berth(command).await;
        self.bed.await_sweep().await;
    }

    async fn load(&self) {
        self.import().await;
        self.sweep("reconcile sweep").await;
        self.pass_time().await;
    }

    async fn evacuate(&mut self) {
        self.bed.set_outage(A, true).await;
        self.is_source_lost = true;
        self.bed.berth(&format!("hub update {A} --state offline")).await;
        self.bed.berth(&format!("evacuate {A} --to {B} --source-lost --reason outage")).await;
        self.bed.point_at(B).await;
        self.pass_time().await;
    }

    /// Runs the commands that the reason of the suspended member prints.
    async fn follow_advice(&mut self) {
        let members = self.members().await;
        let member = members.iter().find(|member| member.device_id == SUSPENDED).unwrap();
        for command in printed_commands(&member.hindrance) {
            self.bed.berth(&command.replace(" ID", &format!(" {SUSPENDED}"))).await;
        }
        self.record("advice").await;
    }

    async fn restore_source(&mut self) {
        self.bed.set_outage(A, false).await;
        self.is_source_lost = false;
        self.end_suspension(A).await;
        self.bed.berth(&format!("hub update {A} --state active")).await;
        self.pass_time().await;
    }

    async fn roll_back(&mut self) {
        self.bed.berth("migrate rollback 1").await;
        self.bed.point_at(A).await;
        self.pass_time().await;
        self.set_host_names(A).await;
        self.record("rollback").await;
    }
}
