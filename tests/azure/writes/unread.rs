//! A hold ends as soon as Berth can read the device's twin, and its error says so until then.

use std::time::Duration;

use berth_emulator::Command;
use berth_proto::follow::pending_delay;
use berth_proto::v1::OperationKind::{self, Message, Write};
use berth_sim::{apply, simulated};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use super::switches::rolling_back;
use super::{ID, refusal};
use crate::bed::helpers::{A, B, units};
use crate::bed::{AzureBed, fail};

const SECOND: Duration = Duration::from_secs(1);
const TWIN_READ: &str = "hub.twin.get";

/// Starts with sleepers that were redirected long ago.
async fn long_handover(count: u32) -> AzureBed {
    let bed = AzureBed::with_individuals(count).await;
    bed.berth(&format!("migrate create --from {A} --to {B} --automatic")).await;
    bed.await_instructed(count.into()).await;
    bed.pass_minutes(10, 30).await;
    bed
}

async fn with_connected_member() -> AzureBed {
    let bed = long_handover(1).await;
    bed.connect(ID, A).await;
    bed
}

async fn fail_next_read(bed: &AzureBed, hub: &str, status: u16, retry_after_s: Option<u64>) {
    let Command::FailNext { mut fault } = fail(TWIN_READ, status, None, 1) else { unreachable!() };
    (fault.host, fault.retry_after_s) = (Some(hub.to_owned()), retry_after_s);
    bed.run(Command::FailNext { fault }).await;
}

/// Repeats an operation five times a second. Returns the time until it passes.
async fn time_to_pass(bed: &AzureBed, kind: OperationKind) -> Duration {
    let started = Instant::now();
    while let Some((problem, _)) = refusal(bed, ID, kind).await {
        assert!(problem.contains("has not read its twin") && started.elapsed() < 60 * SECOND, "{problem}");
        sleep(SECOND / 5).await;
    }
    started.elapsed()
}

#[apply(simulated!)]
async fn one_throttled_read_holds_messages_for_a_second() {
    let bed = with_connected_member().await;
    fail_next_read(&bed, A, 429, None).await;
    let (problem, delay) = refusal(&bed, ID, Message).await.unwrap();
    assert!(problem.contains("throttles") && delay == SECOND, "{problem}, {delay:?}");
    let status = bed.berth("migrate status 1").await;
    assert!(status.contains("has not read their twins") && !status.contains("--accept"), "{status}");
    assert!(time_to_pass(&bed, Message).await < 2 * SECOND);
    bed.stop().await;
}

#[apply(simulated!)]
async fn retry_after_of_the_hub_is_obeyed_and_passed_on() {
    let bed = with_connected_member().await;
    fail_next_read(&bed, A, 429, Some(20)).await;
    assert_eq!(refusal(&bed, ID, Message).await.unwrap().1.as_secs_f64().round(), 20.0);
    assert_eq!(time_to_pass(&bed, Message).await.as_secs_f64().round(), 20.0);
    bed.stop().await;
}

#[apply(simulated!)]
async fn one_throttled_read_at_the_target_holds_a_rollback_for_a_second() {
    let bed = rolling_back().await;
    bed.pass_minutes(2, 30).await;
    fail_next_read(&bed, B, 429, None).await;
    let (problem, delay) = refusal(&bed, ID, Write).await.unwrap();
    assert!(problem.contains(&format!("`{B}` throttles")) && delay == SECOND, "{problem}, {delay:?}");
    assert!(time_to_pass(&bed, Write).await < 2 * SECOND);
    bed.stop().await;
}

#[apply(simulated!)]
async fn one_failed_read_is_worth_a_wait() {
    let bed = with_connected_member().await;
    fail_next_read(&bed, A, 500, None).await;
    assert_eq!(refusal(&bed, ID, Message).await.unwrap().1, SECOND);
    assert!(time_to_pass(&bed, Message).await < 2 * SECOND);
    bed.stop().await;
}

#[apply(simulated!)]
async fn no_sender_waits_for_a_hub_that_stays_down() {
    let bed = with_connected_member().await;
    bed.set_outage(A, true).await;
    refusal(&bed, ID, Message).await.unwrap();
    sleep(3 * SECOND).await;
    let (problem, delay) = refusal(&bed, ID, Message).await.unwrap();
    assert!(
        problem.ends_with("calls to the hub fail") && pending_delay(delay).is_none(),
        "{problem}, {delay:?}"
    );
    bed.stop().await;
}

#[apply(simulated!)]
async fn brief_outage_of_the_target_lets_no_write_of_a_rollback_pass() {
    let bed = rolling_back().await;
    bed.create_identities(&units(1), B).await;
    // The rollback probes its hubs when it begins.
    sleep(5 * SECOND).await;
    bed.set_outage(B, true).await;
    refusal(&bed, ID, Write).await.unwrap();
    sleep(SECOND).await;
    bed.set_outage(B, false).await;
    sleep(3 * SECOND).await;
    assert!(refusal(&bed, ID, Write).await.unwrap().0.contains("may use"));
    bed.stop().await;
}

#[apply(simulated!)]
async fn no_sender_waits_for_a_hub_that_is_out_of_messages() {
    let bed = long_handover(12).await;
    let Command::FailNext { mut fault } = fail(TWIN_READ, 403, None, 1_000) else { unreachable!() };
    fault.code = Some(403_002);
    bed.run(Command::FailNext { fault }).await;
    for device in units(12) {
        let (problem, delay) = refusal(&bed, &device, Message).await.unwrap();
        assert!(pending_delay(delay).is_none() && !problem.contains("budget"), "{problem}, {delay:?}");
    }
    bed.stop().await;
}

#[apply(simulated!)]
async fn new_leader_passes_the_first_message() {
    let bed = with_connected_member().await.crash().await;
    assert_eq!(refusal(&bed, ID, Message).await, None);
    bed.stop().await;
}

/// Sends each device a message, and waits until their refusals have expired. Returns the problems.
async fn send_round(bed: &AzureBed, devices: &[String]) -> Vec<String> {
    let refusals = join_all(devices.iter().map(|device| refusal(bed, device, Message))).await;
    sleep(SECOND + SECOND / 100).await;
    refusals.into_iter().flatten().map(|(problem, _)| problem).collect()
}

#[apply(simulated!)]
async fn woken_sleepers_pass_although_others_have_spent_the_allowance() {
    let bed = long_handover(45).await;
    let devices = units(45);
    let (asleep, waking) = devices.split_at(25);
    send_round(&bed, waking).await;
    while !send_round(&bed, asleep).await.iter().any(|problem| problem.contains("daily messages")) {}
    assert_eq!(refusal(&bed, &waking[0], Message).await.unwrap().1, 60 * SECOND);

    for device in waking {
        bed.connect(device, A).await;
    }
    let (started, reads) = (Instant::now(), bed.count_calls(TWIN_READ));
    let mut held = waking.to_vec();
    while !held.is_empty() {
        assert!(started.elapsed() < 30 * SECOND, "{held:?}");
        send_round(&bed, asleep).await;
        let refusals = join_all(held.iter().map(|device| refusal(&bed, device, Message))).await;
        held = held
            .into_iter()
            .zip(refusals)
            .filter_map(|(device, refusal)| refusal.and(Some(device)))
            .collect();
    }
    // Each woken device costs one read. The allowance adds 14 a minute.
    assert!(bed.count_calls(TWIN_READ) - reads <= 20 + 10);
    bed.stop().await;
}
