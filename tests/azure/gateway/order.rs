//! Twin writes that wait for their device keep the order of their arrival.

use std::time::Duration;

use futures_util::future::join_all;
use serde_json::json;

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

#[tokio::test(flavor = "multi_thread")]
async fn held_writes_arrive_in_order() {
    assert_eq!(assert_last_write_stays(patch).await, 4 * DEVICES as usize);
}

#[tokio::test(flavor = "multi_thread")]
async fn held_bulk_items_and_single_writes_share_the_order() {
    let acknowledged = assert_last_write_stays(async |test, id, step| match step % 2 {
        0 => patch(test, id, step).await,
        _ => patch_in_bulk(test, id, step).await,
    });
    // An item waits only for five seconds.
    assert!(acknowledged.await >= 2 * DEVICES as usize);
}
