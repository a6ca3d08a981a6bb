//! A group's command is withheld for a loss in any device of the group, also outside the sample and the move.

use berth_client::v1;
use berth_emulator::Command;
use berth_sim::{apply, simulated};
use serde_json::json;

use crate::bed::helpers::{A, B};
use crate::bed::{AzureBed, HUBS, SCOPE, fail, ids};
use crate::gateway::service_api::call;

const C: &str = HUBS[2];
const MEMBER: &str = "unit-000000";
const OUTSIDER: &str = "unit-000007";
const COMMAND: &str = "--iot-hubs";

impl AzureBed {
    /// Starts with a group whose devices sleep at the first hub.
    async fn with_sleeping_group() -> Self {
        let bed = Self::realistic().await;
        bed.create_group().await;
        for id in [MEMBER, OUTSIDER] {
            bed.register_by_group(id).await;
        }
        bed.finish_sweep().await;
        bed
    }

    async fn queue(&self, id: &str, messages: u8) {
        self.run(Command::Queue { hub: A.to_owned(), device: id.to_owned(), messages }).await;
        self.pass_query_lag();
    }

    /// Gives each device a module of this name.
    async fn add_modules(&self, devices: &[String], module: &str, hub: &str) {
        self.set_throttles(false).await;
        for devices in devices.chunks(100) {
            let items =
                devices.iter().map(|id| json!({ "id": id, "moduleId": module, "importMode": "create" }));
            assert_eq!(call(&self.hubs[hub], "POST /devices", items.collect()).await.0, 200);
        }
        self.set_throttles(true).await;
        self.pass_query_lag();
    }

    /// Plans the move of [`MEMBER`], with a full budget.
    async fn plan_member(&self, flags: &str) -> String {
        self.pass_minutes(1, 30).await;
        self.berth(&format!("migrate plan {MEMBER} --to {B} {flags}")).await
    }

    /// Starts the move of [`MEMBER`] over gRPC, so no plan precedes it.
    async fn start_unplanned(&self) {
        self.berth(&format!("device assign {MEMBER} --label ring=1")).await;
        let labels = [("ring".to_owned(), "1".to_owned())].into();
        let spec = v1::MigrationSpec {
            mode: v1::MigrationMode::Handover.into(),
            population: Some(v1::migration_spec::Population::Selector(v1::DeviceSelector {
                labels,
                ..Default::default()
            })),
            target: Some(v1::MigrationPlace { place: Some(v1::migration_place::Place::Hub(B.to_owned())) }),
            automatic: true,
            ..Default::default()
        };
        let request = v1::CreateMigrationRequest { spec: Some(spec), ..Default::default() };
        self.client.create_migration(request).await.unwrap();
    }

    /// Waits until the status has `text`, and fails if Berth prints the command before that.
    async fn await_withheld(&self, text: &str) -> String {
        self.within(10, async || {
            let shown = self.berth("migrate status 1").await + &self.berth("migrate members 1").await;
            assert!(!shown.contains(COMMAND), "{shown}");
            shown.contains(text)
        })
        .await;
        self.berth("migrate status 1").await
    }

    /// Moves [`OUTSIDER`] to the third hub, while the group keeps naming the first.
    async fn send_outsider_to_third_hub(&self) {
        self.berth(&format!("scope update {SCOPE} --linked-hub {A} --linked-hub {B} --linked-hub {C}")).await;
        self.point_at(C).await;
        self.register_at(OUTSIDER, C).await;
        self.point_at(A).await;
        self.finish_sweep().await;
    }
}

#[track_caller]
fn assert_withheld(output: &str, kind: &str) {
    assert!(!output.contains(COMMAND) && output.contains(&format!("--accept {kind}")), "{output}");
}

#[apply(simulated!)]
async fn plan_finds_a_module_outside_the_move() {
    let bed = AzureBed::with_sleeping_group().await;
    bed.add_modules(&[OUTSIDER.to_owned()], "billing", A).await;
    let plan = bed.plan_member("").await;
    assert_withheld(&plan, "MODULES");
    assert!(plan.contains(OUTSIDER) && plan.contains("`billing` on 1 device"), "{plan}");
    assert!(bed.plan_member("--accept MODULES").await.contains(COMMAND));
    bed.stop().await;
}

#[apply(simulated!)]
async fn plan_finds_a_queue_outside_the_sample() {
    let bed = AzureBed::with_group(120).await;
    let sleeper = "sleeper";
    bed.register_by_group(sleeper).await;
    bed.finish_sweep().await;
    bed.queue(sleeper, 3).await;
    let plan = bed.berth(&format!("migrate plan --from {A} --to {B} --enrollments 1")).await;
    assert_withheld(&plan, "QUEUED_MESSAGES");
    assert!(plan.contains(sleeper), "{plan}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn plan_finds_a_module_at_a_third_hub() {
    let bed = AzureBed::with_sleeping_group().await;
    bed.send_outsider_to_third_hub().await;
    bed.add_modules(&[OUTSIDER.to_owned()], "billing", C).await;
    assert_withheld(&bed.plan_member("").await, "MODULES");
    bed.stop().await;
}

#[apply(simulated!)]
async fn plan_finds_a_device_that_has_joined_since_the_sweep() {
    let bed = AzureBed::with_sleeping_group().await;
    bed.register_by_group("newcomer").await;
    bed.add_modules(&["newcomer".to_owned()], "billing", A).await;
    assert_withheld(&bed.plan_member("").await, "MODULES");
    bed.stop().await;
}

#[apply(simulated!)]
async fn module_of_an_individual_enrollment_withholds_nothing() {
    let bed = AzureBed::with_sleeping_group().await;
    bed.seed("own-", A, 1).await;
    bed.add_modules(&["own-000000".to_owned()], "billing", A).await;
    let plan = bed.plan_member("").await;
    assert!(plan.contains(COMMAND) && !plan.contains("billing"), "{plan}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn outdated_row_of_a_queue_withholds_nothing() {
    let bed = AzureBed::with_sleeping_group().await;
    bed.queue(OUTSIDER, 3).await;
    bed.pass_minutes(1, 30).await;
    let _hold = bed.clock.hold();
    bed.run(Command::Queue { hub: A.to_owned(), device: OUTSIDER.to_owned(), messages: 0 }).await;
    let plan = bed.berth(&format!("migrate plan {MEMBER} --to {B}")).await;
    assert!(plan.contains(COMMAND), "{plan}");
    drop(_hold);
    bed.stop().await;
}

#[apply(simulated!)]
async fn hub_that_rejects_the_queries_leaves_the_decision_to_the_sample() {
    let bed = AzureBed::with_sleeping_group().await;
    bed.run(fail("hub.query", 400, None, 9_999)).await;
    let plan = bed.plan_member("").await;
    assert!(plan.contains(COMMAND) && plan.contains("could not check"), "{plan}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn silent_hub_of_the_group_withholds_the_command() {
    let bed = AzureBed::with_sleeping_group().await;
    bed.send_outsider_to_third_hub().await;
    bed.set_outage(C, true).await;
    assert_withheld(&bed.plan_member("").await, "NOT_CHECKED");
    bed.start_unplanned().await;
    assert_withheld(&bed.await_withheld(C).await, "NOT_CHECKED");
    bed.set_outage(C, false).await;
    bed.await_status(COMMAND).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn offline_hub_of_the_group_withholds_nothing() {
    let bed = AzureBed::with_sleeping_group().await;
    bed.send_outsider_to_third_hub().await;
    bed.set_outage(C, true).await;
    bed.berth(&format!("hub offline {C}")).await;
    let plan = bed.plan_member("").await;
    assert!(plan.contains(COMMAND) && plan.contains("the hub is offline"), "{plan}");
    bed.start_unplanned().await;
    bed.await_status(COMMAND).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn evacuation_waits_for_no_query() {
    let bed = AzureBed::with_sleeping_group().await;
    bed.add_modules(&[OUTSIDER.to_owned()], "billing", A).await;
    bed.run(fail("hub.query", 500, None, 9_999)).await;
    assert!(bed.berth(&format!("evacuate {A} --to {B} --reason test")).await.contains(COMMAND));
    bed.await_status(COMMAND).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn migration_finds_a_module_without_a_plan() {
    let bed = AzureBed::with_sleeping_group().await;
    bed.add_modules(&[OUTSIDER.to_owned()], "billing", A).await;
    bed.start_unplanned().await;
    let status = bed.await_withheld("--accept MODULES").await;
    assert!(status.contains(OUTSIDER) && status.contains("`billing` on 1 device"), "{status}");
    bed.berth("migrate resume 1 --accept MODULES").await;
    bed.await_status(COMMAND).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn migration_prints_the_command_once_the_queue_is_empty() {
    let bed = AzureBed::with_sleeping_group().await;
    bed.queue(OUTSIDER, 3).await;
    bed.start_unplanned().await;
    assert!(bed.await_withheld("--accept QUEUED_MESSAGES").await.contains("pause the messages"));
    bed.queue(OUTSIDER, 0).await;
    bed.await_status(COMMAND).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn finding_stays_while_its_hub_is_down() {
    let bed = AzureBed::with_sleeping_group().await;
    bed.send_outsider_to_third_hub().await;
    bed.add_modules(&[OUTSIDER.to_owned()], "billing", C).await;
    bed.start_unplanned().await;
    bed.await_withheld("--accept MODULES").await;
    bed.set_outage(C, true).await;
    bed.pass_minutes(6, 10).await;
    assert_withheld(&bed.berth("migrate status 1").await, "MODULES");
    bed.stop().await;
}

#[apply(simulated!)]
async fn migration_samples_its_later_waves_without_a_plan() {
    let bed = AzureBed::with_sleeping_group().await;
    bed.berth(&format!("migrate create {MEMBER} {OUTSIDER} --to {B} --wave 1 --wave rest")).await;
    bed.create_identities(&[OUTSIDER.to_owned()], B).await;
    let start = v1::StartMigrationRequest { name: "migrations/1".to_owned(), ..Default::default() };
    bed.client.start_migration(start).await.unwrap();
    bed.await_withheld("--accept TWIN_OVERWRITTEN").await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn migration_reads_the_pages_that_a_plan_has_no_time_for() {
    let bed = AzureBed::with_sleeping_group().await;
    bed.seed("own-", A, 1_200).await;
    bed.finish_sweep().await;
    bed.add_modules(&Vec::from_iter(ids("own-", 1_200)), "agent", A).await;
    bed.add_modules(&[OUTSIDER.to_owned()], "billing", A).await;
    let plan = bed.plan_member("").await;
    assert!(!plan.contains(COMMAND) && plan.contains("has more modules"), "{plan}");
    bed.start_unplanned().await;
    bed.await_withheld("--accept MODULES").await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn consent_names_each_module() {
    let bed = AzureBed::with_individuals(8).await;
    let devices = Vec::from_iter(ids("unit-", 8));
    bed.add_modules(&devices, "agent", A).await;
    bed.add_modules(&devices[7..], "billing", A).await;
    let named = "`agent` on 8 devices, `billing` on 1 device";
    let (code, refusal) = bed.try_berth(&format!("migrate create --from {A} --to {B}")).await;
    assert!(code == 1 && refusal.contains(named), "{refusal}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn status_names_the_modules_of_held_members() {
    let bed = AzureBed::with_individuals(1).await;
    bed.add_modules(&[MEMBER.to_owned()], "billing", A).await;
    bed.start_unplanned().await;
    let status = bed.await_status("Berth holds members").await;
    assert!(status.contains("`billing` on 1 device"), "{status}");
    bed.stop().await;
}
