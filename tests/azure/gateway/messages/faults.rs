//! Sends while a hub, the directory or the gateway is unavailable.

use berth_emulator::{Command, SendInterruption};
use berth_sim::{apply, simulated};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use super::*;
use crate::bed::fail;

fn interrupt(mode: SendInterruption, count: u32) -> Command {
    Command::InterruptSends { hub: HUBS[0].to_owned(), mode, count }
}

#[apply(simulated!)]
async fn unknown_outcome_is_not_retried() {
    let test = GatewayTest::start().await;
    test.bed.seed_and_assign("a-", HUBS[0], 1).await;
    let app = connect(&test.gateway).await;
    test.bed.run(interrupt(SendInterruption::Drop, 1)).await;
    assert_rejected(send(&app, "a-000000", "dropped").await, Condition::Timeout, "may be queued");
    test.fail(SEND, 500, None).await;
    assert_rejected(send(&app, "a-000000", "failed").await, Condition::Timeout, "may be queued");
    // A throttled message is retried, and the next one does not overtake it.
    test.fail(SEND, 429, None).await;
    tokio::try_join!(send(&app, "a-000000", "throttled"), send(&app, "a-000000", "next")).unwrap();
    assert_eq!(queued_bodies(&test.bed.azure), ["dropped", "throttled", "next"]);
    test.stop().await;
}

#[apply(simulated!)]
async fn inconclusive_not_found_is_retried_in_order() {
    let test = GatewayTest::start().await;
    test.bed.seed_and_assign("a-", HUBS[0], 1).await;
    let app = connect(&test.gateway).await;
    // Azure confirms the mapping, so the resolver gives up after its second attempt.
    test.bed.run(fail(SEND, 404, None, 2)).await;
    tokio::try_join!(send(&app, "a-000000", "first"), send(&app, "a-000000", "second")).unwrap();
    assert_eq!(queued_bodies(&test.bed.azure), ["first", "second"]);
    test.stop().await;
}

/// Sends four times the link's credit to `devices` that cannot receive, and then one message to another hub.
/// Returns the outcomes of the messages that waited until the fault ended.
async fn overload_first_hub(fault: Command, devices: usize) -> Vec<SendResult> {
    const CREDIT: usize = 8;
    let test = GatewayTest::with_settings(|settings| settings.limits.messages = Some(CREDIT)).await;
    test.bed.seed_and_assign("a-", HUBS[0], 32).await;
    test.bed.seed_and_assign("b-", HUBS[1], 1).await;
    test.bed.run(fault).await;
    let app = connect(&test.gateway).await;
    let mut sends: FuturesUnordered<_> =
        (0..4 * CREDIT).map(|number| send(&app, &format!("a-{:06}", number % devices), number)).collect();
    send(&app, "b-000000", "other hub").await.unwrap();
    while sends.len() > CREDIT / 2 {
        assert_rejected(sends.next().await.unwrap(), Condition::Throttled, "not queued");
    }
    assert_eq!(metric(&test.gateway, "messages_in_flight"), CREDIT as u64 / 2);
    assert_eq!(queued_bodies(&test.bed.azure), ["other hub"]);
    test.bed.run(Command::ClearFaults).await;
    let results = sends.collect().await;
    send(&app, "a-000000", "recovered").await.unwrap();
    test.stop().await;
    results
}

#[apply(simulated!)]
async fn silent_or_throttling_hub_does_not_block_other_hubs() {
    let Command::FailNext { mut fault } = fail(SEND, 429, None, 1_000) else { unreachable!() };
    fault.host = Some(HUBS[0].to_owned());
    let (silent, throttled) = tokio::join!(
        overload_first_hub(interrupt(SendInterruption::Silent, 1_000), 32),
        // With two devices, most messages wait in their device's queue.
        overload_first_hub(Command::FailNext { fault }, 2),
    );
    silent.into_iter().for_each(|result| assert_rejected(result, Condition::Timeout, "may be queued"));
    throttled.into_iter().for_each(Result::unwrap);
}

#[apply(simulated!)]
async fn three_silent_hubs_do_not_block_the_link() {
    const CREDIT: u32 = 16;
    let test = GatewayTest::with_settings(|settings| settings.limits.messages = Some(CREDIT as usize)).await;
    test.bed.berth(&format!("hub create {} --stamp s", HUBS[3])).await;
    test.bed.seed_and_assign("healthy-", HUBS[0], 1).await;
    let app = connect(&test.gateway).await;
    let mut sends = FuturesUnordered::new();
    for hub in &HUBS[1..] {
        test.bed.seed_and_assign(&hub[..5], hub, CREDIT).await;
        let mode = SendInterruption::Silent;
        test.bed.run(Command::InterruptSends { hub: (*hub).to_owned(), mode, count: 1_000 }).await;
        sends.extend(ids(&hub[..5], CREDIT).map(|id| send(&app, &id, "stuck")));
    }
    send(&app, "healthy-000000", "other hub").await.unwrap();
    // No stuck message has timed out to make room.
    while sends.len() >= CREDIT as usize {
        assert_rejected(sends.next().await.unwrap(), Condition::Throttled, "not queued");
    }
    test.bed.run(Command::ClearFaults).await;
    test.stop().await;
}

#[apply(simulated!)]
async fn throttled_message_is_retried_in_the_second_half_of_its_time() {
    let test = GatewayTest::with_settings(|settings| settings.timeout_seconds = Some(13)).await;
    test.bed.seed_and_assign("a-", HUBS[0], 1).await;
    let app = connect(&test.gateway).await;
    // The seventh send starts after 6.75 to 8.5 s.
    test.bed.run(fail(SEND, 429, None, 6)).await;
    send(&app, "a-000000", "late").await.unwrap();
    test.stop().await;
}

#[apply(simulated!)]
async fn at_most_fifty_messages_wait_for_one_device() {
    let test = GatewayTest::start().await;
    test.add_connected("a-", HUBS[0], 1).await;
    test.bed.run(Command::Outage { service: HUBS[0].to_owned(), out: true }).await;
    let app = connect(&test.gateway).await;
    let waiting = join_all((0..51).map(|number| send(&app, "a-000000", number)));
    assert_rejected(send(&app, "a-000000", "excess").await, Condition::Throttled, "not queued");
    test.bed.run(Command::Outage { service: HUBS[0].to_owned(), out: false }).await;
    test.connect("a-000000", HUBS[0]).await;
    waiting.await.into_iter().for_each(Result::unwrap);
    assert_eq!(queued_bodies(&test.bed.azure), Vec::from_iter((0..51).map(|number| number.to_string())));
    test.stop().await;
}

#[apply(simulated!)]
async fn nothing_is_sent_without_the_directory() {
    // The timeout exceeds the 2 s after which a read would use the cached mapping.
    let test = GatewayTest::with_settings(|settings| settings.timeout_seconds = Some(3)).await;
    test.bed.seed_and_assign("a-", HUBS[0], 1).await;
    let app = connect(&test.gateway).await;
    send(&app, "a-000000", "before").await.unwrap();
    test.bed.node.shutdown().await;
    for result in join_all(["a-000000", "a-000000", "unknown"].map(|id| send(&app, id, "after"))).await {
        assert_rejected(result, Condition::Timeout, "not queued");
    }
    assert_eq!(queued_bodies(&test.bed.azure), ["before"]);
    assert!(!app.is_closed());
    test.gateway.shutdown().await;
    test.bed.azure.stop().await.unwrap();
}

#[apply(simulated!)]
async fn shutdown_under_load_settles_every_message() {
    let test = GatewayTest::start().await;
    test.add_connected("a-", HUBS[0], 64).await;
    test.bed.run(Command::Latency { operation: SEND.to_owned(), ms: 50 }).await;
    let GatewayTest { bed, gateway, .. } = test;
    let app = connect(&gateway).await;
    let send_until_refused = async |id: String| {
        let mut accepted = 0;
        loop {
            match send(&app, &id, accepted).await {
                Ok(()) => accepted += 1,
                Err(SendError::Unknown(cause)) => panic!("a message was not settled: {cause}"),
                Err(_) => return accepted,
            }
        }
    };
    let stop = async {
        wait_until("messages flow", async || queued(&bed.azure).len() > 128).await;
        gateway.shutdown().await;
    };
    let (accepted, ()) = tokio::join!(join_all(ids("a-", 64).map(&send_until_refused)), stop);
    assert_eq!(accepted.iter().sum::<usize>(), queued(&bed.azure).len());
    bed.stop().await;
}
