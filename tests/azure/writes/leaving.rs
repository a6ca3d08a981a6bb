//! Messages to a member that can leave its hub at any time.

use berth_emulator::Command;
use berth_proto::v1::{FollowRequest, MigrationPhase, OperationKind};
use berth_sim::{apply, simulated};

use super::{ID, hub_for, request};
use crate::bed::helpers::{A, B, printed_commands, units};
use crate::bed::{AzureBed, fail};
use crate::ledger::apps::{Apps, Outcome, Payload, WAYS};
use crate::ledger::{Ledger, Moment, home};

/// Starts with a sleeper that was redirected long ago.
async fn redirected(flags: &str) -> AzureBed {
    let bed = AzureBed::with_individuals(1).await;
    bed.berth(&format!("migrate create --from {A} --to {B} --automatic {flags}")).await;
    bed.within(10, async || bed.enrolled_hub(ID).await == B).await;
    bed.pass_minutes(5, 30).await;
    bed
}

#[apply(simulated!)]
async fn message_to_a_redirected_sleeper_is_refused() {
    let bed = redirected("").await;
    let problem = hub_for(&bed, request(OperationKind::Message)).await.unwrap_err();
    assert!(problem.ends_with("migrations/1 is moving the device, which is not connected"), "{problem}");
    let opted_in = FollowRequest { accept_loss: true, ..request(OperationKind::Message) };
    assert_eq!(hub_for(&bed, opted_in).await.unwrap(), A);
    bed.stop().await;
}

#[apply(simulated!)]
async fn status_counts_held_messages_until_its_advice_is_followed() {
    let bed = redirected("").await;
    for _ in 0..3 {
        hub_for(&bed, request(OperationKind::Message)).await.unwrap_err();
    }
    let status = bed.berth("migrate status 1").await;
    let line = status.lines().find(|line| line.contains("held messages 3 times")).expect(&status);
    assert!(line.contains(ID), "{line}");
    bed.berth(printed_commands(line)[0]).await;
    assert_eq!(hub_for(&bed, request(OperationKind::Message)).await.unwrap(), A);
    assert!(!bed.berth("migrate status 1").await.contains("held messages"));
    bed.stop().await;
}

#[apply(simulated!)]
async fn other_operations_cost_no_twin_read() {
    let bed = redirected("").await;
    let reads = bed.count_calls("hub.twin.get");
    for kind in [OperationKind::Write, OperationKind::Read, OperationKind::Method] {
        assert_eq!(hub_for(&bed, request(kind)).await.unwrap(), A);
    }
    assert_eq!(bed.count_calls("hub.twin.get"), reads);
    bed.stop().await;
}

#[apply(simulated!)]
async fn each_message_needs_a_connection() {
    let bed = redirected("").await;
    bed.connect(ID, A).await;
    assert_eq!(hub_for(&bed, request(OperationKind::Message)).await.unwrap(), A);
    bed.run(Command::Disconnect { hub: A.to_owned(), device: ID.to_owned() }).await;
    hub_for(&bed, request(OperationKind::Message)).await.unwrap_err();
    bed.stop().await;
}

#[apply(simulated!)]
async fn missing_twin_lets_a_message_pass_unless_a_disconnect_could_hide_it() {
    for (nudge, passes) in [("", true), ("--disconnect 60s", false)] {
        let bed = redirected(nudge).await;
        let Command::FailNext { mut fault } = fail("hub.twin.get", 404, None, 1_000) else { unreachable!() };
        fault.code = Some(404_001);
        bed.run(Command::FailNext { fault }).await;
        assert_eq!(hub_for(&bed, request(OperationKind::Message)).await.is_ok(), passes, "{nudge}");
        bed.stop().await;
    }
}

#[apply(simulated!)]
async fn accepting_queued_messages_ends_the_error() {
    let bed = redirected("--accept QUEUED_MESSAGES").await;
    assert_eq!(hub_for(&bed, request(OperationKind::Message)).await.unwrap(), A);
    bed.stop().await;
}

/// Sends each device a message. Returns the number of those that were held.
async fn send_to_all(bed: &AzureBed, ledger: &Ledger, devices: &[String]) -> usize {
    let apps = Apps::new(bed, false);
    let mut held = 0;
    for (device, way) in devices.iter().zip(WAYS.into_iter().cycle()) {
        let send = |write| apps.send(bed, write);
        let (_, outcome) = ledger.record((device, way, Payload::Message), Moment::default, send).await;
        held += usize::from(outcome == Outcome::Held);
    }
    held
}

#[apply(simulated!)]
async fn sleepy_fleet_loses_no_message_once_its_senders_pause() {
    let devices = units(9);
    let bed = AzureBed::with_individuals(9).await;
    bed.azure.record_deliveries();
    let ledger = Ledger::default();
    bed.berth(&format!("migrate create --from {A} --to {B}")).await;
    bed.berth("migrate stage 1").await;
    assert_eq!(send_to_all(&bed, &ledger, &devices).await, 0);
    let (code, refusal) = bed.try_berth("migrate start 1").await;
    assert!(code == 1 && refusal.contains("--accept QUEUED_MESSAGES"), "{refusal}");

    for device in &devices {
        bed.connect(device, A).await;
    }
    bed.run(Command::DisconnectAll { hub: A.to_owned() }).await;
    bed.berth("migrate start 1").await;
    bed.await_instructed(9).await;
    bed.pass_minutes(5, 30).await;
    // One sender has not paused.
    assert_eq!(send_to_all(&bed, &ledger, &devices).await, devices.len());
    bed.place_all(&devices, B).await;
    bed.within(120, async || bed.are_at(&devices, Some(B))).await;
    bed.berth("migrate complete 1").await;
    bed.reach(MigrationPhase::Completed).await;
    assert_eq!(send_to_all(&bed, &ledger, &devices).await, 0);
    let tally = ledger.judge(&bed.azure, |device| home(&bed.azure, device));
    assert!(tally.lost.is_empty(), "{tally}");
    bed.stop().await;
}
