//! The gateway creates no module that a move would delete.

use berth_sim::{apply, simulated};
use serde_json::{Value, json};

use super::GatewayTest;
use super::holds::{ID, impatient, switched_onto_copy};
use super::messages::wait_until;
use super::routing::place;
use super::service_api::call;
use crate::bed::helpers::{A, B};

/// Creates one module singly and one in bulk. Returns the status of the first, and the error code of the second.
async fn create(test: &GatewayTest) -> (u16, Value) {
    let item = json!([{ "id": ID, "moduleId": "bulk", "importMode": "create" }]);
    let single = format!("PUT /devices/{ID}/modules/single");
    let ((status, ..), (.., result)) = tokio::join!(
        call(&test.app, &single, json!({ "deviceId": ID, "moduleId": "single" })),
        call(&test.app, "POST /devices", item)
    );
    (status, result["errors"][0]["errorCode"].clone())
}

async fn assert_refused(test: &GatewayTest, hub: &str) {
    assert_eq!(create(test).await, (503, json!("ServiceUnavailable")));
    assert_eq!(
        call(&test.bed.hubs[hub], &format!("GET /devices/{ID}/modules"), Value::Null).await.2,
        json!([])
    );
}

/// Starts a handover, and waits until it has redirected its sleeping member.
async fn redirect(test: &GatewayTest, flags: &str) {
    test.bed.berth(&format!("migrate create {ID} --to {B} {flags}")).await;
    test.bed.berth(&format!("migrate start 1 {flags}")).await;
    wait_until("the member is redirected", async || test.bed.enrolled_hub(ID).await == B).await;
}

#[apply(simulated!)]
async fn redirected_member_gets_no_module_until_it_arrives() {
    let test = GatewayTest::start().await;
    test.bed.seed_and_assign("a-", A, 1).await;
    redirect(&test, "").await;
    assert_refused(&test, A).await;
    test.bed.run(place(ID, B)).await;
    let module = json!({ "deviceId": ID, "moduleId": "first" });
    assert_eq!(call(&test.app, &format!("PUT /devices/{ID}/modules/first"), module).await.0, 200);
    assert_eq!(create(&test).await, (200, Value::Null));
    test.stop().await;
}

#[apply(simulated!)]
async fn existing_module_of_a_redirected_member_is_still_a_conflict() {
    let test = GatewayTest::start().await;
    test.bed.seed_and_assign("a-", A, 1).await;
    create(&test).await;
    redirect(&test, "--accept MODULES").await;
    assert_eq!(create(&test).await.0, 409);
    test.stop().await;
}

#[apply(simulated!)]
async fn copy_at_the_target_gets_no_module() {
    let test = switched_onto_copy(impatient).await;
    assert_refused(&test, B).await;
    test.stop().await;
}

#[apply(simulated!)]
async fn accept_loss_creates_the_module() {
    let test = GatewayTest::with_settings(|settings| settings.accept_loss = Some(true)).await;
    test.bed.seed_and_assign("a-", A, 1).await;
    redirect(&test, "").await;
    assert_eq!(create(&test).await, (200, Value::Null));
    test.stop().await;
}
