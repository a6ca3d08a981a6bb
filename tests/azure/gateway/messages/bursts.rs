//! Bursts of messages with the default limits, at S3 hubs that enforce their quotas.

use berth_emulator::{Command, SendInterruption, Tier};
use berth_sim::{apply, simulated};
use futures_util::{StreamExt, stream};

use super::*;
use crate::bed::helpers::{A, B};
use crate::bed::{AzureBed, emulator};

async fn start() -> GatewayTest {
    let azure = emulator()
        .edit(|config| config.hubs.iter_mut().for_each(|hub| (hub.tier, hub.units) = (Tier::S3, 4)));
    let bed = AzureBed::real_time(azure, 1).await;
    for hub in &HUBS[..3] {
        bed.berth(&format!("hub update {hub} --tier s3 --units 4")).await;
    }
    GatewayTest::on(bed, |_| ()).await
}

async fn set_latency(test: &GatewayTest, ms: u64) {
    test.bed.run(Command::Latency { operation: SEND.to_owned(), ms }).await;
}

#[apply(simulated!)]
async fn broadcast_outlasts_a_pause_of_its_hubs() {
    let test = start().await;
    for hub in &HUBS[..3] {
        test.bed.seed_and_assign(&hub[..5], hub, 300).await;
    }
    let app = connect(&test.gateway).await;
    // Only the sends that begin before the first answer are slow.
    set_latency(&test, 1_500).await;
    let devices = (0..300).flat_map(|no| HUBS[..3].iter().map(move |hub| format!("{}{no:06}", &hub[..5])));
    let sends = join_all(devices.map(|id| send(&app, &id, "update")));
    let recover = async {
        wait_until("the link is full", async || metric(&test.gateway, "messages_in_flight") == 256).await;
        wait_until("a hub answers", async || !queued(&test.bed.azure).is_empty()).await;
        set_latency(&test, 100).await;
    };
    let (results, ()) = tokio::join!(sends, recover);
    assert_eq!(results.iter().filter(|result| result.is_err()).count(), 0);
    test.stop().await;
}

/// One unit accepts 83 messages a second, after a burst.
#[apply(simulated!)]
#[ignore = "takes half a minute; `.ci/run soak` runs it"]
async fn hub_above_its_quota_gets_every_message() {
    let count = 7_000;
    let azure = emulator().edit(|config| config.hubs[0].tier = Tier::S3);
    let test = GatewayTest::on(AzureBed::real_time(azure, 1).await, |_| ()).await;
    test.bed.seed_and_assign("a-", A, count).await;
    let app = connect(&test.gateway).await;
    let sends = stream::iter(ids("a-", count)).map(|id| send(&app, &id, "update"));
    let results: Vec<_> = sends.buffer_unordered(512).collect().await;
    assert_eq!(results.iter().filter(|result| result.is_err()).count(), 0);
    test.stop().await;
}

#[apply(simulated!)]
async fn hung_hub_costs_a_healthy_one_no_message() {
    let test = start().await;
    test.bed.seed_and_assign("a-", A, 400).await;
    test.bed.seed_and_assign("b-", B, 400).await;
    test.bed
        .run(Command::InterruptSends { hub: A.to_owned(), mode: SendInterruption::Silent, count: 1_000 })
        .await;
    let app = connect(&test.gateway).await;
    let pairs =
        ids("a-", 400).zip(ids("b-", 400)).map(|(a, b)| (send(&app, &a, "stuck"), send(&app, &b, "update")));
    let (_stuck, healthy): (Vec<_>, Vec<_>) = pairs.unzip();
    join_all(healthy).await.into_iter().for_each(Result::unwrap);
    assert_eq!(
        metric(&test.gateway, "messages_total{outcome=\"timeout\"}"),
        0,
        "no stuck message has made room"
    );
    test.bed.run(Command::ClearFaults).await;
}

#[apply(simulated!)]
async fn queue_of_a_deleted_device_shares_its_search() {
    let test = start().await;
    test.bed.seed_and_assign("a-", A, 1).await;
    test.bed.delete_identities(&["a-000000".to_owned()], A).await;
    let app = connect(&test.gateway).await;
    for result in join_all((0..40).map(|number| send(&app, "a-000000", number))).await {
        assert_rejected(result, Condition::NotFound, "");
    }
    assert!(test.bed.count_calls("hub.twin.get") < 20, "{:?}", test.bed.azure.calls());
    test.stop().await;
}

#[apply(simulated!)]
async fn queues_of_missing_devices_leave_slots_for_moved_ones() {
    let test = start().await;
    test.bed.seed_and_assign("gone-", A, 4).await;
    test.bed.seed("moved-", A, 12).await;
    test.bed.finish_sweep().await;
    // Their messages wait for the devices to arrive, until they time out.
    test.bed
        .berth(&format!(
            "migrate create {} --to {B} --cut-over --automatic",
            Vec::from_iter(ids("gone-", 4)).join(" ")
        ))
        .await;
    wait_until("the lookups switch", async || test.bed.are_at(&Vec::from_iter(ids("gone-", 4)), Some(B)))
        .await;
    let app = connect(&test.gateway).await;
    let _stuck = Vec::from_iter((0..45).flat_map(|_| ids("gone-", 4)).map(|id| send(&app, &id, "stuck")));
    wait_until("the share is full", async || {
        metric(&test.gateway, "messages_total{outcome=\"throttled\"}") > 0
    })
    .await;
    test.bed.place_all(&Vec::from_iter(ids("moved-", 12)), B).await;
    join_all(ids("moved-", 12).map(|id| send(&app, &id, "update")))
        .await
        .into_iter()
        .for_each(Result::unwrap);
}
