//! Twin writes while a rollback has switched lookups, but the device has not returned.

use berth_azure::IfMatch;
use berth_azure::hub::{DeviceStatus, Identity};
use berth_client::v1::RollBackMigrationRequest;
use berth_emulator::Command;
use berth_gateway::Settings;
use berth_sim::{apply, simulated};
use berth_tests::process::eventually;
use http::HeaderMap;
use serde_json::{Value, json};

use super::holds::{ID, assert_held, assert_written_at, impatient, reconcile};
use super::routing::{evacuate, place};
use super::service_api::{call, create_at};
use super::{GatewayTest, device};
use crate::bed::HUBS;

const SOURCE: &str = HUBS[0];
const TARGET: &str = HUBS[1];

/// Leaves the device connected to the target, with an outdated twin at the source.
async fn start_rollback(edit: impl FnOnce(&mut Settings)) -> GatewayTest {
    let test = GatewayTest::with_settings(edit).await;
    test.bed.seed_and_assign("a-", SOURCE, 1).await;
    evacuate(&test, ID).await;
    test.bed.run(place(ID, TARGET)).await;
    test.connect(ID, TARGET).await;
    reconcile(&test).await;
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

#[apply(simulated!)]
async fn writes_are_held_until_the_device_returns() {
    let test = start_rollback(impatient).await;
    assert_held(&test, TARGET).await;
    test.bed.run(place(ID, SOURCE)).await;
    reconcile(&test).await;
    assert_written_at(&test, SOURCE).await;
    test.stop().await;
}

#[apply(simulated!)]
async fn device_can_be_disabled_before_it_returns() {
    let test = start_rollback(|_| ()).await;
    let identity = test.app.identity(&device(ID)).await.unwrap();
    let disabled = Identity { status: Some(DeviceStatus::Disabled), ..identity };
    assert!(!test.app.put_identity(&disabled, &IfMatch::Any).await.unwrap().is_enabled());
    test.stop().await;
}

#[apply(simulated!)]
async fn writes_to_a_sleeper_are_held() {
    let test = start_rollback(impatient).await;
    test.bed.run(Command::Disconnect { hub: TARGET.to_owned(), device: ID.to_owned() }).await;
    assert_held(&test, TARGET).await;
    test.stop().await;
}

#[apply(simulated!)]
async fn write_to_a_device_that_is_connected_at_the_source_needs_no_target() {
    let test = start_rollback(|_| ()).await;
    test.bed.run(Command::Outage { service: TARGET.to_owned(), out: true }).await;
    test.bed.berth(&format!("hub update {TARGET} --state offline")).await;
    test.connect(ID, SOURCE).await;
    assert_written_at(&test, SOURCE).await;
    test.stop().await;
}

#[apply(simulated!)]
async fn twin_write_waits_if_the_source_has_no_twin() {
    let test = start_rollback(|_| ()).await;
    test.bed.hubs[SOURCE].delete_identity(&device(ID), &IfMatch::Any).await.unwrap();
    let misses = || test.bed.azure.calls().get(&("hub.twin.get", 404)).copied();
    let before = misses();
    let come_back = async {
        eventually(|| async { (misses() > before).then_some(()) }).await.unwrap();
        test.bed.run(place(ID, SOURCE)).await;
    };
    let ((status, _, body), ()) = tokio::join!(write(&test), come_back);
    assert_eq!(status, 200, "{body}");
    test.stop().await;
}
