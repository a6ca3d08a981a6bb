//! Moves of enrollment groups that do not use the allocation hook.

mod losses;
pub mod pointing;
mod split;

use berth_azure::IfMatch;
use berth_azure::dps::InitialTwin;
use berth_azure::id::EnrollmentGroupId;
use berth_client::v1;
use berth_emulator::Command;
use berth_sim::{apply, simulated};
use berth_tests::emulator::Devices;
use berth_tests::process::eventually;
use serde_json::json;

use crate::bed::migration::MigrationTest;
use crate::bed::{AzureBed, DPS, HUBS, emulator};

const QUOTA_FACTOR: u32 = 100;
pub const DEVICES: u32 = 12;
pub const A: &str = HUBS[0];
pub const B: &str = HUBS[1];

impl MigrationTest {
    /// Starts each group with [`DEVICES`] connected devices on the first hub. A listing of a group has three pages.
    pub async fn with_groups(groups: &[&str]) -> Self {
        Self::with_firmware(groups, |devices| devices).await
    }

    async fn with_firmware(groups: &[&str], firmware: fn(Devices) -> Devices) -> Self {
        let mut emulator = emulator().quota_factor(QUOTA_FACTOR).page_rows(5);
        for group in groups {
            let devices = Devices::new(&format!("{group}-"), DEVICES).group(*group).retries_ms(1_000, 2_000);
            emulator = emulator.devices(firmware(devices));
        }
        let test = Self::new(AzureBed::real_time(emulator, QUOTA_FACTOR).await);
        test.wait_for_connected(0, DEVICES * groups.len() as u32).await;
        for group in groups {
            test.bed.assign(&format!("{group}-"), A, DEVICES).await;
            test.point(group, A).await;
        }
        test
    }

    async fn edit_group(&self, name: &str, edit: impl FnOnce(&mut berth_azure::dps::EnrollmentGroup)) {
        let id = EnrollmentGroupId::new(name).unwrap();
        let mut group = self.bed.dps.group(&id).await.unwrap();
        group.attestation = self.bed.dps.group_attestation(&id).await.unwrap();
        edit(&mut group);
        self.bed.dps.put_group(&group, &IfMatch::Any).await.unwrap();
    }

    pub async fn point(&self, group: &str, hub: &str) {
        self.bed
            .run(Command::PointGroup { dps: DPS.to_owned(), group: group.to_owned(), hub: hub.to_owned() })
            .await;
    }
}

pub fn command(group: &str, hub: &str) -> String {
    format!("az iot dps enrollment-group update --dps-name {DPS} --enrollment-id {group} --iot-hubs {hub} ")
}

#[apply(simulated!)]
async fn plan_points_only_the_group_of_its_members() {
    let test = MigrationTest::with_groups(&["meters", "pumps", "valves"]).await;
    let plan = test.bed.berth(&format!("migrate plan pumps-000011 --to {B}")).await;
    assert!(plan.contains(&command("pumps", B)) && plan.contains("redirects the whole group"), "{plan}");
    assert!(!plan.contains("meters") && !plan.contains("valves") && !plan.contains("initial twin"), "{plan}");
    test.stop().await;
}

#[apply(simulated!)]
async fn plan_of_a_pointed_group_has_no_risk() {
    let test = MigrationTest::with_groups(&["meters", "pumps"]).await;
    let line = format!("migrate plan pumps-000011 --to {B} --nudge reprovision --json");
    assert!(test.bed.berth(&line).await.contains("OF_GROUP"));
    test.point("pumps", B).await;
    let plan = test.bed.berth(&line).await;
    assert!(plan.contains("\"risks\": []"), "{plan}");
    test.stop().await;
}

#[apply(simulated!)]
async fn plan_protects_an_initial_twin() {
    let test = MigrationTest::with_groups(&["meters"]).await;
    let twin = InitialTwin { tags: Some(json!({ "site": "north" })), ..InitialTwin::default() };
    test.edit_group("meters", |group| group.initial_twin = Some(twin)).await;
    let plan = test.bed.berth(&format!("migrate plan --from {A} --to {B}")).await;
    assert!(plan.contains("--initial-twin-tags"), "{plan}");
    test.stop().await;
}

#[apply(simulated!)]
async fn members_are_nudged_only_after_their_group_is_pointed() {
    let mut test = MigrationTest::with_groups(&["meters"]).await;
    test.bed.berth(&format!("migrate create --from {A} --to {B} --automatic --nudge reprovision")).await;
    test.wait_for_reason(&command("meters", B)).await;
    assert_eq!(test.calls("hub.method"), 0);
    test.point("meters", B).await;
    test.wait_for_phase(v1::MigrationPhase::Completed).await;
    test.wait_for_connected(1, DEVICES).await;
    test.stop().await;
}

#[apply(simulated!)]
async fn queued_members_drop_the_command_once_it_has_run() {
    let mut test = MigrationTest::with_groups(&["meters"]).await;
    test.bed.berth(&format!("migrate create --from {A} --to {B} --automatic --rate 4")).await;
    test.wait_for_reason(&command("meters", B)).await;
    test.point("meters", B).await;
    let is_dropped = eventually(|| async {
        let members = test.bed.berth("migrate members 1 --json").await;
        (!members.contains("GROUP_ELSEWHERE")).then_some(())
    });
    is_dropped.await.expect("the members still show the command");
    assert!(test.get().await.members.unwrap().staged > 0);
    test.stop().await;
}

#[apply(simulated!)]
async fn disconnect_moves_a_pointed_group_and_spares_another() {
    let mut test = MigrationTest::with_firmware(&["meters", "pumps"], Devices::ignoring_nudges).await;
    test.point("pumps", B).await;
    test.bed.berth(&format!("migrate create --from {A} --to {B} --automatic --disconnect 30s")).await;
    test.wait_for_settled(DEVICES).await;
    assert!(test.wait_for_reason(&command("meters", B)).await.starts_with("meters-"));
    test.wait_for_connected(1, DEVICES).await;
    // A disconnect disables an identity, and then enables it.
    assert!(test.calls("hub.identity.put") <= 2 * u64::from(DEVICES));
    test.stop().await;
}

/// The devices have not moved, but their next registration would take them to the target.
#[apply(simulated!)]
async fn rollback_ends_only_after_the_group_is_pointed_back() {
    let mut test = MigrationTest::with_groups(&["meters"]).await;
    test.point("meters", B).await;
    test.start_handover(v1::MigrationSpec::default()).await;
    test.wait_for_instructed(DEVICES.into()).await;
    let output = test.bed.berth("migrate rollback 1").await;
    assert!(output.contains(&command("meters", A)), "{output}");
    test.wait_for_reason(&command("meters", A)).await;
    assert_eq!(test.get().await.phase(), v1::MigrationPhase::RollingBack);
    test.point("meters", A).await;
    test.wait_for_phase(v1::MigrationPhase::RolledBack).await;
    test.stop().await;
}
