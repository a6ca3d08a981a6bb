//! Twin writes while a rollback has switched lookups, but the device has not returned.

use std::time::{Duration, Instant};

use berth_azure::IfMatch;
use berth_azure::hub::{DeviceStatus, Identity};
use berth_client::v1::{ReconcileDeviceRequest, RollBackMigrationRequest};
use berth_emulator::Command;
use berth_tests::process::eventually;
use http::HeaderMap;
use serde_json::{Value, json};

use super::routing::{evacuate, place};
use super::service_api::{bulk, call, create_at};
use super::{GatewayTest, device};
use crate::bed::HUBS;

const ID: &str = "a-000000";
const SOURCE: &str = HUBS[0];
const TARGET: &str = HUBS[1];

/// Leaves the device connected to the target, with an outdated twin at the source.
async fn start_rollback() -> GatewayTest {
    let test = GatewayTest::start().await;
    test.bed.seed_and_assign("a-", SOURCE, 1).await;
    evacuate(&test, ID).await;
    test.bed.run(place(ID, TARGET)).await;
    test.connect(ID, TARGET).await;
    let request = ReconcileDeviceRequest { device_id: ID.to_owned() };
    test.bed.client.reconcile_device(request).await.unwrap();
    create_at(&test, SOURCE, ID).await;
    let request =
        RollBackMigrationRequest { name: "migrations/1".to_owned(), at_once: true, ..Default::default() };
    test.bed.client.roll_back_migration(request).await.unwrap();
    let switched =
        eventually(|| async { Some(test.bed.mapping(ID).await).filter(|mapping| mapping.hub == SOURCE) });
    assert!(switched.await.unwrap().r#move.unwrap().returning);
    test
}

async fn write(test: &GatewayTest) -> (u16, HeaderMap, Value) {
    call(&test.app, &format!("PATCH /twins/{ID}"), json!({ "tags": { "ring": 1 } })).await
}

/// Runs a write that must leave the twin unchanged.
///
/// The gateway sends a write whose check takes a second, so a write that was that slow is repeated.
async fn refused<T>(test: &GatewayTest, write: impl AsyncFn() -> T) -> T {
    let version = async || test.app.twin(&device(ID)).await.unwrap().version;
    for _ in 0..10 {
        let before = version().await;
        let started = Instant::now();
        let answer = write().await;
        let elapsed = started.elapsed();
        if version().await == before {
            return answer;
        }
        assert!(elapsed >= Duration::from_secs(1), "the twin was written after {elapsed:?}");
    }
    panic!("every write has changed the twin")
}

#[tokio::test(flavor = "multi_thread")]
async fn twin_write_is_refused_until_the_device_returns() {
    let test = start_rollback().await;
    let (status, headers, body) = refused(&test, async || write(&test).await).await;
    assert!(status == 503 && headers.contains_key("retry-after"), "{status} {body}");
    assert!(body.to_string().contains(TARGET), "{body}");
    let errors = refused(&test, async || bulk(&test, "updateTwin", &[ID]).await).await;
    assert_eq!(errors, [format!("{ID} ServiceUnavailable")]);

    test.bed.run(place(ID, SOURCE)).await;
    assert_eq!(write(&test).await.0, 200);
    test.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn device_can_be_disabled_before_it_returns() {
    let test = start_rollback().await;
    let identity = test.app.identity(&device(ID)).await.unwrap();
    let disabled = Identity { status: Some(DeviceStatus::Disabled), ..identity };
    assert!(!test.app.put_identity(&disabled, &IfMatch::Any).await.unwrap().is_enabled());
    test.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn twin_write_is_sent_unless_the_target_shows_a_connection() {
    let test = start_rollback().await;
    for obstacle in [
        Command::Outage { service: TARGET.to_owned(), out: true },
        Command::Latency { operation: "hub.twin.get".to_owned(), ms: 3_000 },
        Command::Disconnect { hub: TARGET.to_owned(), device: ID.to_owned() },
    ] {
        test.connect(ID, TARGET).await;
        assert_eq!(refused(&test, async || write(&test).await).await.0, 503);
        test.bed.run(obstacle).await;
        assert_eq!(write(&test).await.0, 200);
        test.bed.run(Command::ClearFaults).await;
    }
    test.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn twin_write_waits_if_the_source_has_no_twin() {
    let test = start_rollback().await;
    test.bed.hubs[SOURCE].delete_identity(&device(ID), &IfMatch::Any).await.unwrap();
    let come_back = async {
        eventually(|| async { test.bed.azure.calls().get(&("hub.twin.patch", 404)).copied() }).await.unwrap();
        test.bed.run(place(ID, SOURCE)).await;
    };
    let ((status, _, body), ()) = tokio::join!(write(&test), come_back);
    assert_eq!(status, 200, "{body}");
    test.stop().await;
}
