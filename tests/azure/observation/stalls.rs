//! The status says whether a move is still moving, and why each member waits.

use serde_json::Value;

use super::{A, B};
use crate::test_bed::{TestBed, ids};

const ID: &str = "unit-000001";

impl TestBed {
    async fn standstill(&self) -> Value {
        self.json("migrate status 1").await["standstill"].take()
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

#[tokio::test]
async fn move_stalls_five_minutes_after_its_last_arrival_and_then_recovers() {
    let bed = TestBed::with_individuals(3).await;
    let devices = Vec::from_iter(ids("unit-", 3));
    bed.berth(&format!("migrate create --from {A} --to {B} --automatic")).await;
    bed.await_instructed(3).await;
    assert!(bed.berth("migrate status 1").await.contains("this leader has watched since"));
    bed.arrive_as(&devices[0], 1).await;
    bed.pass_minutes(4, 20).await;
    assert_eq!(bed.standstill().await, Value::Null);

    bed.pass_minutes(2, 20).await;
    let status = bed.berth("migrate status 1").await;
    for part in
        ["last arrival   6 min", "Stalled: ", "for 2 members", "--disconnect 60s", "migrate rollback 1"]
    {
        assert!(status.contains(part), "no `{part}` in {status}");
    }
    bed.arrive_as(&devices[1], 2).await;
    assert_eq!(bed.standstill().await, Value::Null);
    bed.stop().await;
}

#[tokio::test]
async fn move_with_a_queue_has_not_stalled() {
    let bed = TestBed::with_individuals(20).await;
    bed.berth(&format!("migrate create --from {A} --to {B} --automatic --rate 1")).await;
    bed.pass_minutes(7, 10).await;
    assert_eq!(bed.standstill().await, Value::Null);
    bed.stop().await;
}

#[tokio::test]
async fn blocked_member_hides_no_stall() {
    let bed = TestBed::with_individuals(3).await;
    bed.set_identities(&[ID.to_owned()], berth_azure::hub::DeviceStatus::Disabled).await;
    bed.berth(&format!("migrate create --from {A} --to {B} --automatic")).await;
    bed.pass_minutes(7, 20).await;
    assert_eq!(bed.standstill().await["stalled"], true);
    bed.stop().await;
}

#[tokio::test]
async fn wave_below_its_threshold_offers_the_release() {
    let bed = TestBed::with_individuals(6).await;
    bed.start_two_waves().await;
    let standstill = bed.standstill().await;
    assert!(standstill["choices"].to_string().contains("berth migrate release 1"), "{standstill}");
    bed.stop().await;
}

#[tokio::test]
async fn move_whose_target_is_down_warns_against_a_release_and_offers_no_disconnect() {
    let bed = TestBed::with_individuals(6).await;
    bed.start_two_waves().await;
    bed.set_outage(B, true).await;
    bed.pass_minutes(7, 20).await;
    let choices = bed.standstill().await["choices"].to_string();
    assert!(choices.contains("do not run it if") && !choices.contains("--disconnect"), "{choices}");
    bed.stop().await;
}

#[tokio::test]
async fn each_waiting_member_has_a_reason_that_fits_a_terminal() {
    let bed = TestBed::with_individuals(6).await;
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

#[tokio::test]
async fn member_that_has_not_returned_is_not_shown_as_settled() {
    let bed = TestBed::with_individuals(6).await;
    bed.berth(&format!("migrate create --from {A} --to {B} --automatic")).await;
    bed.await_instructed(6).await;
    bed.arrive_as(ID, 1).await;
    bed.berth("migrate rollback 1").await;
    let output = bed.berth("migrate members 1").await;
    let row = output.lines().find(|line| line.contains(ID)).unwrap();
    assert!(row.ends_with("hub-b  not returned") && !row.contains("settled"), "{output}");
    bed.stop().await;
}

#[tokio::test]
async fn missing_device_may_have_moved_while_dps_is_down() {
    let bed = TestBed::with_individuals(2).await;
    bed.delete_identities(&[ID.to_owned()], A).await;
    bed.set_outage(crate::test_bed::DPS, true).await;
    let (_, output) = bed.try_berth(&format!("reconcile device {ID}")).await;
    assert!(output.contains("it may have moved"), "{output}");
    bed.stop().await;
}

#[tokio::test]
async fn diagnosis_of_a_member_mentions_its_move() {
    let bed = TestBed::with_individuals(2).await;
    bed.berth(&format!("migrate create --from {A} --to {B} --automatic")).await;
    bed.await_instructed(2).await;
    let (_, output) = bed.try_berth(&format!("reconcile device {ID}")).await;
    assert!(output.contains(&format!("migration 1 is to move it to {B}")), "{output}");
    bed.stop().await;
}
