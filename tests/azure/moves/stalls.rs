//! The status says whether a move is still moving, and why each member waits.

use berth_azure::dps::{AllocationPolicy, CustomAllocation};
use berth_azure::{IfMatch, Secret, Unknown};
use berth_sim::{apply, simulated};
use serde_json::Value;

use crate::bed::helpers::{A, B};
use crate::bed::{AzureBed, HOOK_SECRET, SCOPE, ids};

const ID: &str = "unit-000001";

impl AzureBed {
    async fn standstill(&self) -> Value {
        self.json("migrate status 1").await["standstill"].take()
    }

    async fn assert_lists_mark_a_stall(&self, is_stalled: bool) {
        let is_listed = || async { (self.json("status").await["migrations"][0]["id"] == 1).then_some(()) };
        berth_tests::process::eventually(is_listed).await.unwrap();
        for line in ["status", "migrate list"] {
            let table = self.berth(line).await;
            assert_eq!(table.contains("(stalled)"), is_stalled, "{table}");
            let json = self.berth(&format!("{line} --json")).await;
            assert_eq!(json.contains(r#""stalled": true"#), is_stalled, "{json}");
        }
    }

    async fn arrive_as(&self, id: &str, count: u64) {
        self.place_all(&[id.to_owned()], B).await;
        self.within(5, async || self.json("migrate status 1").await["progress"]["confirmed"] == count).await;
    }

    /// Starts a manual handover of six sleeping devices, and waits until the first wave has instructed four.
    async fn start_two_waves(&self) {
        self.berth(&format!("migrate create --from {A} --to {B} --wave 4")).await;
        self.berth("migrate stage 1").await;
        self.within(1, async || self.try_berth("migrate start 1").await.0 == 0).await;
        self.await_instructed(4).await;
    }
}

#[apply(simulated!)]
async fn move_stalls_five_minutes_after_its_last_arrival_and_then_recovers() {
    let bed = AzureBed::with_individuals(3).await;
    let devices = Vec::from_iter(ids("unit-", 3));
    bed.berth(&format!("migrate create --from {A} --to {B} --automatic")).await;
    bed.await_instructed(3).await;
    let status = bed.berth("migrate status 1").await;
    assert!(status.contains("none in ") && !status.contains("this leader has watched"), "{status}");
    bed.arrive_as(&devices[0], 1).await;
    bed.pass_minutes(4, 20).await;
    assert_eq!(bed.standstill().await, Value::Null);

    bed.pass_minutes(2, 20).await;
    bed.assert_lists_mark_a_stall(true).await;
    let status = bed.berth("migrate status 1").await;
    for part in
        ["last arrival   6 min", "Stalled: ", "for 2 members", "--disconnect 60s", "migrate rollback 1"]
    {
        assert!(status.contains(part), "no `{part}` in {status}");
    }
    bed.arrive_as(&devices[1], 2).await;
    assert_eq!(bed.standstill().await, Value::Null);
    bed.assert_lists_mark_a_stall(false).await;
    let bed = bed.restart().await;
    bed.within(1, async || bed.berth("migrate status 1").await.contains("this leader has watched since"))
        .await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn stalled_rollback_is_marked_and_its_advice_lists_the_waiting_member() {
    let bed = AzureBed::with_individuals(3).await;
    bed.berth(&format!("migrate create --from {A} --to {B} --automatic")).await;
    bed.await_instructed(3).await;
    bed.arrive_as(ID, 1).await;
    bed.berth("migrate rollback 1").await;
    bed.pass_minutes(7, 20).await;
    bed.assert_lists_mark_a_stall(true).await;
    let standstill = bed.standstill().await;
    let advice = standstill["choices"][0].as_str().unwrap();
    let line = advice.strip_prefix("`berth ").unwrap().split(" --endpoints").next().unwrap();
    let members = bed.berth(line).await;
    let rows = Vec::from_iter(members.lines().filter(|row| row.starts_with(" unit-")));
    assert!(rows.len() == 1 && rows[0].contains(ID), "{line}: {members}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn disconnect_that_waits_for_the_hook_says_so() {
    let bed = AzureBed::with_individuals(2).await;
    let id = ID.parse().unwrap();
    let mut enrollment = bed.dps.enrollment(&id).await.unwrap();
    enrollment.attestation = bed.dps.attestation(&id).await.unwrap();
    enrollment.allocation_policy = Some(AllocationPolicy::Custom);
    enrollment.iot_hubs = None;
    let hook = bed.node.addresses().http;
    enrollment.custom_allocation_definition = Some(CustomAllocation {
        webhook_url: Secret::new(format!(
            "http://{hook}/hooks/dps/allocate?scope={SCOPE}&code={HOOK_SECRET}"
        )),
        api_version: "2021-10-01".to_owned(),
        unknown: Unknown::default(),
    });
    bed.dps.put_enrollment(&enrollment, &IfMatch::Any).await.unwrap();
    bed.berth(&format!("migrate create {ID} --to {B} --automatic --disconnect 60s")).await;
    bed.await_instructed(1).await;
    let status = bed.berth("migrate status 1").await;
    assert!(status.contains("allocation hook; if no device") && !status.contains("nudges it"), "{status}");
    bed.stop().await;
}

/// Asserts that the output advises commands, and that each has the connection flag once.
fn assert_flags_once(output: &str) {
    let commands = Vec::from_iter(output.split('`').filter(|part| part.starts_with("berth ")));
    assert!(!commands.is_empty(), "{output}");
    for command in commands {
        assert_eq!(command.matches("--endpoints").count(), 1, "{command}");
    }
}

#[apply(simulated!)]
async fn json_of_a_waiting_move_has_the_connection_flags_once() {
    let bed = AzureBed::with_individuals(6).await;
    bed.start_two_waves().await;
    let status = bed.json("migrate status 1").await;
    assert_flags_once(&status["waiting"].to_string());
    assert_flags_once(&status["standstill"].to_string());
    assert_flags_once(&bed.json(&format!("reconcile device {ID}")).await["diagnosis"].to_string());
    bed.stop().await;
}

#[apply(simulated!)]
async fn json_of_a_blocker_has_the_connection_flags_once() {
    let bed = AzureBed::with_individuals(2).await;
    bed.set_identities(&[ID.to_owned()], berth_azure::hub::DeviceStatus::Disabled).await;
    bed.berth(&format!("migrate create --from {A} --to {B} --automatic")).await;
    bed.within(2, async || bed.json("migrate status 1").await["blocker"].is_object()).await;
    for line in ["migrate status 1", "migrate list"] {
        assert_flags_once(&bed.json(line).await["blocker"].to_string());
    }
    bed.stop().await;
}

#[apply(simulated!)]
async fn move_with_a_queue_has_not_stalled() {
    let bed = AzureBed::with_individuals(20).await;
    bed.berth(&format!("migrate create --from {A} --to {B} --automatic --rate 1")).await;
    bed.pass_minutes(7, 10).await;
    assert_eq!(bed.standstill().await, Value::Null);
    bed.stop().await;
}

#[apply(simulated!)]
async fn blocked_member_hides_no_stall() {
    let bed = AzureBed::with_individuals(3).await;
    bed.set_identities(&[ID.to_owned()], berth_azure::hub::DeviceStatus::Disabled).await;
    bed.berth(&format!("migrate create --from {A} --to {B} --automatic")).await;
    bed.pass_minutes(7, 20).await;
    assert_eq!(bed.standstill().await["stalled"], true);
    bed.stop().await;
}

#[apply(simulated!)]
async fn wave_below_its_threshold_offers_the_release() {
    let bed = AzureBed::with_individuals(6).await;
    bed.start_two_waves().await;
    let standstill = bed.standstill().await;
    assert!(standstill["choices"].to_string().contains("berth migrate release 1"), "{standstill}");
    assert!(standstill["choices"].to_string().contains("members 1 --phase instructed --end"), "{standstill}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn move_whose_target_is_down_warns_against_a_release_and_offers_no_disconnect() {
    let bed = AzureBed::with_individuals(6).await;
    bed.start_two_waves().await;
    bed.set_outage(B, true).await;
    bed.pass_minutes(7, 20).await;
    let choices = bed.standstill().await["choices"].to_string();
    assert!(choices.contains("do not run it if") && !choices.contains("--disconnect"), "{choices}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn each_waiting_member_has_a_reason_that_fits_a_terminal() {
    let bed = AzureBed::with_individuals(6).await;
    bed.start_two_waves().await;
    let output = bed.berth("migrate members 1").await;
    let rows = Vec::from_iter(output.lines().filter(|line| line.starts_with(" unit-")));
    assert_eq!(rows.len(), 6, "{output}");
    for row in rows {
        let is_instructed = row.contains("instructed");
        let reason = if is_instructed { "not registered again" } else { "wave not released" };
        assert!(row.ends_with(reason) && row.len() <= 80, "{output}");
    }
    let member = bed.json("migrate members 1 --limit 1").await;
    assert!(member["waiting"]["text"].is_string() && member["hindrance"].is_null(), "{member}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn member_that_has_not_returned_is_not_shown_as_settled() {
    let bed = AzureBed::with_individuals(6).await;
    bed.berth(&format!("migrate create --from {A} --to {B} --automatic")).await;
    bed.await_instructed(6).await;
    bed.arrive_as(ID, 1).await;
    bed.berth("migrate rollback 1").await;
    let output = bed.berth("migrate members 1").await;
    let row = output.lines().find(|line| line.contains(ID)).unwrap();
    assert!(row.ends_with("hub-b  not returned") && !row.contains("settled"), "{output}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn missing_device_may_have_moved_while_dps_is_down() {
    let bed = AzureBed::with_individuals(2).await;
    bed.delete_identities(&[ID.to_owned()], A).await;
    bed.set_outage(crate::bed::DPS, true).await;
    let (_, output) = bed.try_berth(&format!("reconcile device {ID}")).await;
    assert!(output.contains("it may have moved"), "{output}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn diagnosis_of_a_member_mentions_its_move() {
    let bed = AzureBed::with_individuals(2).await;
    bed.berth(&format!("migrate create --from {A} --to {B} --automatic")).await;
    bed.await_instructed(2).await;
    let (_, output) = bed.try_berth(&format!("reconcile device {ID}")).await;
    assert!(output.contains(&format!("migration 1 is to move it to {B}")), "{output}");
    bed.stop().await;
}
