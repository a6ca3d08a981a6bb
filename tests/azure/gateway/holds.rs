//! Twin writes and messages to a hub that could lose them.

use std::time::Duration;

use berth_amqp::Condition;
use berth_azure::hub::MethodCall;
use berth_client::v1::{GetRequest, ReconcileDeviceRequest, get_request};
use berth_emulator::Command;
use berth_gateway::Settings;
use berth_sim::{apply, simulated};
use berth_tests::process::eventually;
use futures_util::future::join_all;
use serde_json::{Value, json};

use super::copies::set_status;
use super::messages::{assert_rejected, connect, queued, send, wait_until};
use super::routing::{evacuate, place};
use super::service_api::{bulk, call, create_at};
use super::{GatewayTest, device, faults};
use crate::bed::helpers::{A, B};
use crate::bed::{SECOND_DPS, ids};

pub(super) const ID: &str = "a-000000";

/// Shortens the wait of a held call.
pub(super) fn impatient(settings: &mut Settings) {
    settings.timeout_seconds = Some(6);
}

/// Leaves the device connected to the source of an evacuation, with a copy at the target.
pub(super) async fn switched_onto_copy(edit: impl FnOnce(&mut Settings)) -> GatewayTest {
    let test = GatewayTest::with_settings(edit).await;
    test.add_connected("a-", A, 1).await;
    create_at(&test, B, ID).await;
    evacuate(&test, ID).await;
    test
}

/// Checks that every kind of twin write, and a message, ends with a temporary error that has `text`, and reaches no hub.
pub(super) async fn assert_held(test: &GatewayTest, text: &str) {
    let versions = async || {
        let twins = join_all([A, B].map(async |hub| test.bed.hubs[hub].twin(&device(ID)).await)).await;
        Vec::from_iter(twins.into_iter().map(|twin| twin.ok().map(|twin| twin.version)))
    };
    let (before, app) = (versions().await, connect(&test.gateway).await);
    let tags = json!({ "tags": { "ring": 1 } });
    let singles = [
        (format!("PATCH /twins/{ID}"), tags.clone()),
        (format!("PUT /twins/{ID}"), tags.clone()),
        (format!("PATCH /twins/{ID}/modules/m"), tags),
        (format!("PATCH /digitaltwins/{ID}"), json!([{ "op": "add", "path": "/speed", "value": 3 }])),
        (format!("POST /devices/{ID}/applyConfigurationContent"), json!({ "modulesContent": {} })),
    ];
    let singles = join_all(singles.iter().map(|(request, body)| call(&test.app, request, body.clone())));
    let item = json!([{ "id": ID, "importMode": "updateTwin", "tags": { "ring": 1 } }]);
    let (singles, (_, _, result), sent) =
        tokio::join!(singles, call(&test.app, "POST /devices", item), send(&app, ID, "held"));
    let is_explained = |message: &Value| {
        [text, "could lose the write", "did not run, so try again in"]
            .iter()
            .all(|part| message.to_string().contains(part))
    };
    for (status, headers, body) in singles {
        assert!(
            status == 503 && headers.contains_key("retry-after") && is_explained(&body),
            "{status} {body}"
        );
    }
    let error = &result["errors"][0];
    assert!(error["errorCode"] == "ServiceUnavailable" && is_explained(&error["errorStatus"]), "{result}");
    assert_rejected(sent, Condition::Timeout, text);
    assert_eq!(versions().await, before);
    assert!(queued(&test.bed.azure).is_empty());
}

/// Checks that a twin write, a bulk item and a message reach `hub`.
pub(super) async fn assert_written_at(test: &GatewayTest, hub: &str) {
    let (status, _, body) =
        call(&test.app, &format!("PATCH /twins/{ID}"), json!({ "tags": { "ring": 2 } })).await;
    assert_eq!(status, 200, "{body}");
    assert_eq!(bulk(test, "updateTwin", &[ID]).await, [""; 0]);
    let tags = test.bed.hubs[hub].twin(&device(ID)).await.unwrap().tags.unwrap();
    assert!(tags["ring"] == 2 && tags["bulk"] == "updateTwin", "{tags:?}");
    send(&connect(&test.gateway).await, ID, "sent").await.unwrap();
    assert_eq!(&*queued(&test.bed.azure).pop().unwrap().hub, hub);
}

/// Waits until DPS has confirmed the mapping. The leader can answer a request from a recent check.
pub(super) async fn reconcile(test: &GatewayTest) {
    let client = &test.bed.client;
    wait_until("the doubt ends", async || {
        client
            .reconcile_device(ReconcileDeviceRequest { device_id: ID.to_owned(), ..Default::default() })
            .await
            .unwrap();
        let device = Some(get_request::Device::DeviceId(ID.to_owned()));
        client.get(GetRequest { device, ..Default::default() }).await.unwrap().doubt == 0
    })
    .await;
}

/// Disables the device at its hub, and waits until the directory knows.
async fn disable(test: &GatewayTest) {
    assert_eq!(set_status(&test.app, "disabled").await.0, 200);
    test.app.invoke(&device(ID), &MethodCall::new("ping")).await.unwrap_err();
}

#[apply(simulated!)]
async fn switch_onto_a_copy_holds_writes_until_the_device_arrives() {
    let test = switched_onto_copy(impatient).await;
    assert_held(&test, "has not been seen there").await;
    assert_eq!(faults::causes(&test.gateway), [""; 0]);
    test.app.twin(&device(ID)).await.unwrap();
    test.bed.run(place(ID, B)).await;
    reconcile(&test).await;
    assert_written_at(&test, B).await;
    test.stop().await;
}

#[apply(simulated!)]
async fn accept_loss_writes_at_the_copy() {
    let test = switched_onto_copy(|settings| settings.accept_loss = Some(true)).await;
    assert_written_at(&test, B).await;
    test.stop().await;
}

#[apply(simulated!)]
async fn accept_loss_takes_no_fallback() {
    let test = GatewayTest::with_settings(|settings| {
        (settings.accept_loss, settings.timeout_seconds) = (Some(true), Some(3));
    })
    .await;
    test.add_connected("a-", A, 1).await;
    test.app.twin(&device(ID)).await.unwrap();
    test.bed.node.shutdown().await;
    let (status, _, body) =
        call(&test.app, &format!("PATCH /twins/{ID}"), json!({ "tags": { "ring": 1 } })).await;
    assert_eq!(status, 503, "{body}");
    assert_eq!(test.bed.azure.calls().get(&("hub.twin.patch", 200)), None);
}

#[apply(simulated!)]
async fn leftover_takes_no_write_until_the_sighting_is_dismissed() {
    let test = seen_elsewhere().await;
    assert_held(&test, "was last seen at").await;
    test.bed.berth(&format!("reconcile resolve {ID} --dismiss")).await;
    assert_written_at(&test, A).await;
    test.stop().await;
}

/// Maps the device to the first hub, and lets a sweep find its registration at the second, through another DPS instance.
pub(super) async fn seen_elsewhere() -> GatewayTest {
    let test = GatewayTest::with_settings(impatient).await;
    test.bed.seed_and_assign("a-", A, 1).await;
    test.bed.add_second_scope().await;
    // Only a registration in a later second than the mapping is news.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let (dps, hub, prefix) = (SECOND_DPS.to_owned(), B.to_owned(), "a-".to_owned());
    test.bed.run(Command::Seed { dps, hub, prefix, registration_prefix: None, first: 0, count: 1 }).await;
    test.bed.sweep(Default::default()).await;
    test
}

#[apply(simulated!)]
async fn held_items_do_not_hold_the_others() {
    let test = GatewayTest::start().await;
    test.bed.seed_and_assign("a-", A, 40).await;
    test.bed.seed_and_assign("b-", B, 1).await;
    evacuate(&test, "a-000039").await;
    let all = Vec::from_iter(ids("a-", 40).chain(ids("b-", 1)));
    let all = Vec::from_iter(all.iter().map(String::as_str));
    let is_written =
        || async { test.bed.hubs[B].twin(&device("b-000000")).await.unwrap().tags?.get("bulk").cloned() };
    let mut errors = Box::pin(bulk(&test, "updateTwin", &all));
    tokio::select! {
        errors = &mut errors => panic!("the last item has waited for the held ones: {errors:?}"),
        written = eventually(is_written) => assert!(written.is_some()),
    }
    assert_eq!(errors.await, Vec::from_iter(ids("a-", 40).map(|id| format!("{id} ServiceUnavailable"))));
    assert_eq!(faults::causes(&test.gateway), [""; 0]);
    test.stop().await;
}

#[apply(simulated!)]
async fn held_item_is_sent_when_its_device_arrives() {
    let test = GatewayTest::start().await;
    test.bed.seed_and_assign("a-", A, 1).await;
    evacuate(&test, ID).await;
    let misses = || test.bed.azure.calls().get(&("hub.twin.get", 404)).copied();
    // A new leader has no twin reads to spare for some seconds, which would use up the wait of the item.
    wait_until("the leader has budget for twin reads", async || {
        assert_eq!(bulk(&test, "updateTwin", &[ID]).await, [format!("{ID} ServiceUnavailable")]);
        misses().is_some()
    })
    .await;
    let before = misses();
    let arrive = async {
        wait_until("the leader reads the twin", async || misses() > before).await;
        test.bed.run(place(ID, B)).await;
    };
    let (errors, ()) = tokio::join!(bulk(&test, "updateTwin", &[ID]), arrive);
    assert_eq!(errors, [""; 0]);
    test.stop().await;
}

#[apply(simulated!)]
async fn copy_of_a_disabled_device_takes_no_write() {
    let test = GatewayTest::with_settings(impatient).await;
    test.add_connected("a-", A, 1).await;
    disable(&test).await;
    create_at(&test, B, ID).await;
    evacuate(&test, ID).await;
    assert_held(&test, "disabled or retired").await;
    test.stop().await;
}

#[apply(simulated!)]
async fn disabled_device_without_a_copy_takes_twin_writes_at_the_source() {
    let test = GatewayTest::start().await;
    test.add_connected("a-", A, 1).await;
    disable(&test).await;
    evacuate(&test, ID).await;
    assert_eq!(call(&test.app, &format!("PATCH /twins/{ID}"), json!({ "tags": { "ring": 1 } })).await.0, 200);
    assert_eq!(bulk(&test, "updateTwin", &[ID]).await, [""; 0]);
    assert_eq!(test.bed.hubs[A].twin(&device(ID)).await.unwrap().tags.unwrap()["ring"], 1);
    test.stop().await;
}

#[apply(simulated!)]
async fn advice_for_held_messages_says_that_it_ends_a_pause() {
    let test = GatewayTest::with_settings(impatient).await;
    test.bed.seed_and_assign("a-", A, 1).await;
    test.bed.berth(&format!("migrate create {ID} --to {B} --automatic")).await;
    wait_until("the member is redirected", async || test.bed.enrolled_hub(ID).await == B).await;
    test.bed.berth("migrate pause 1").await;
    let sent = send(&connect(&test.gateway).await, ID, "held").await;
    assert_rejected(sent, Condition::Timeout, "which is not connected");
    let status = test.bed.berth("migrate status 1").await;
    let is_advice = |line: &str| line.contains("held messages") && line.contains("which also ends the pause");
    assert!(status.lines().any(is_advice), "{status}");
    test.stop().await;
}
