//! Twin writes that wait for their device keep the order of their arrival.

use std::time::Duration;

use berth_emulator::Clock;
use berth_sim::{apply, simulated};
use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::routing::{evacuate, place};
use super::service_api::call;
use super::{GatewayTest, device};
use crate::bed::helpers::{A, B};
use crate::bed::{AzureBed, emulator, ids};

const DEVICES: u32 = 8;
/// The first device's time between two writes. Each further device adds it once more, so their polls interleave differently.
const GAP: Duration = Duration::from_millis(110);

/// Returns true if the write is acknowledged.
async fn patch(test: &GatewayTest, id: &str, step: u32) -> bool {
    call(&test.app, &format!("PATCH /twins/{id}"), json!({ "tags": { "step": step } })).await.0 == 200
}

async fn patch_in_bulk(test: &GatewayTest, id: &str, step: u32) -> bool {
    let item = json!([{ "id": id, "importMode": "updateTwin", "tags": { "step": step } }]);
    call(&test.app, "POST /devices", item).await.0 == 200
}

/// Writes the steps 0 to 3 to each device of a cut-over, which arrives before the last. Counts the acknowledged writes.
async fn assert_last_write_stays(write: impl AsyncFn(&GatewayTest, &str, u32) -> bool) -> usize {
    let test = GatewayTest::on(AzureBed::real_time(emulator().without_quotas(), 100).await, |_| ()).await;
    test.bed.seed_and_assign("a-", A, DEVICES).await;
    evacuate(&test, "a-000007").await;
    let run = async |(id, gaps): (String, u32)| {
        let step = async |step: u32| {
            tokio::time::sleep(GAP * gaps * step).await;
            if step == 3 {
                test.bed.run(place(&id, B)).await;
            }
            write(&test, &id, step).await.then_some(step)
        };
        let acknowledged = Vec::from_iter(join_all((0..4).map(step)).await.into_iter().flatten());
        let tags = test.bed.hubs[B].twin(&device(&id)).await.unwrap().tags.unwrap_or_default();
        assert_eq!(tags["step"], json!(acknowledged.last()), "{id} after {acknowledged:?}");
        acknowledged.len()
    };
    let acknowledged = join_all(ids("a-", DEVICES).zip(1..).map(run)).await.into_iter().sum();
    test.stop().await;
    acknowledged
}

#[apply(simulated!)]
async fn held_writes_arrive_in_order() {
    assert_eq!(assert_last_write_stays(patch).await, 4 * DEVICES as usize);
}

#[apply(simulated!)]
async fn held_bulk_items_and_single_writes_share_the_order() {
    let acknowledged = assert_last_write_stays(async |test, id, step| match step % 2 {
        0 => patch(test, id, step).await,
        _ => patch_in_bulk(test, id, step).await,
    });
    // An item waits only for five seconds.
    assert!(acknowledged.await >= 2 * DEVICES as usize);
}

#[apply(simulated!)]
async fn bulk_item_that_waits_for_the_directory_is_not_overtaken() {
    let GatewayTest { bed, gateway, app } = GatewayTest::start().await;
    bed.seed_and_assign("a-", A, DEVICES).await;
    let stopped = bed.node.shutdown().await;
    let write = async |(id, gaps): (String, u32)| {
        let item = |step| json!([{ "id": id, "importMode": "updateTwin", "tags": { "step": step } }]);
        let later = async {
            tokio::time::sleep(GAP).await;
            match gaps % 2 {
                0 => call(&app, "POST /devices", item(2)).await.0,
                _ => call(&app, &format!("PATCH /twins/{id}"), json!({ "tags": { "step": 2 } })).await.0,
            }
        };
        let ((first, ..), second) = tokio::join!(call(&app, "POST /devices", item(1)), later);
        let tags = bed.hubs[A].twin(&device(&id)).await.unwrap().tags.unwrap_or_default();
        assert_eq!((first, second, &tags["step"]), (200, 200, &json!(2)), "{id}");
    };
    let restart = async {
        tokio::time::sleep(GAP * 2).await;
        stopped.start().await
    };
    let (_, node) = tokio::join!(join_all(ids("a-", DEVICES).zip(1..).map(write)), restart);
    gateway.shutdown().await;
    node.shutdown().await;
}

/// Writes to a deleted device about twice a second, and returns each answer with its delay.
async fn write_to_deleted(request: &str, body: Value) -> Vec<(u16, Value, Duration)> {
    let test = GatewayTest::start().await;
    test.bed.seed_and_assign("a-", A, 1).await;
    test.bed.clock.advance(Duration::from_mins(5));
    test.bed.delete_identities(&Vec::from_iter(ids("a-", 1)), A).await;
    let write = async |step: u32| {
        tokio::time::sleep(GAP * 4 * step).await;
        let started = Instant::now();
        let (status, _, answer) = call(&test.app, request, body.clone()).await;
        (status, answer, started.elapsed())
    };
    let answers = join_all((0..100).map(write)).await;
    test.stop().await;
    answers
}

#[apply(simulated!)]
async fn writes_to_a_deleted_device_do_not_pile_up() {
    for (status, answer, delay) in write_to_deleted("PATCH /twins/a-000000", json!({ "tags": {} })).await {
        assert!(status == 404 && delay < Duration::from_secs(7), "{answer} after {delay:?}");
    }
}

#[apply(simulated!)]
async fn bulk_items_for_a_deleted_device_do_not_pile_up() {
    let item = json!([{ "id": "a-000000", "importMode": "updateTwin", "tags": {} }]);
    // The first item waits for a late record of DPS, which takes longer than the next ones wait.
    for (_, answer, _) in write_to_deleted("POST /devices", item).await.into_iter().skip(5) {
        assert_eq!(answer["errors"][0]["errorCode"], "DeviceNotFound", "{answer}");
    }
}
