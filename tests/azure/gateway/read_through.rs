//! The gateway uses an answer of read-through, and does not depend on one.

use berth_azure::IfMatch;
use berth_azure::dps::ProvisioningStatus;
use berth_sim::{apply, simulated};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::GatewayTest;
use super::placement::placement;
use super::service_api::{bulk, call};
use crate::bed::{AzureBed, HUBS, device, emulator, fail, ids};

/// Starts a gateway that places devices. Azure throttles at its real quotas.
async fn start() -> GatewayTest {
    let bed = AzureBed::real_time(emulator(), 1).await;
    GatewayTest::on(bed, |settings| settings.placement = placement()).await
}

async fn create_100_devices(test: GatewayTest) {
    let devices = Vec::from_iter(ids("new-", 100));
    let started = Instant::now();
    let errors = bulk(&test, "create", &Vec::from_iter(devices.iter().map(String::as_str))).await;
    println!("the bulk create took {:?}", started.elapsed());
    assert!(errors.is_empty(), "{errors:?}");
    test.stop().await;
}

#[apply(simulated!)]
async fn bulk_create_succeeds_beyond_the_budget() {
    create_100_devices(start().await).await;
}

#[apply(simulated!)]
async fn bulk_create_succeeds_while_dps_hangs() {
    let test = start().await;
    test.hang_dps().await;
    create_100_devices(test).await;
}

#[apply(simulated!)]
async fn hubs_answer_for_unknown_devices_while_dps_fails() {
    let test = start().await;
    test.bed.seed("a-", HUBS[0], 1).await;
    test.bed.run(fail("dps.registration.get", 503, None, 1_000)).await;
    test.app.twin(&device("a-000000")).await.unwrap();
    assert_eq!(call(&test.app, "GET /twins/mistyped", Value::Null).await.0, 404);
    assert_eq!(call(&test.app, "PUT /devices/new", json!({ "deviceId": "new" })).await.0, 200);
    test.stop().await;
}

/// Leaves a device with an enrollment in the given state, an identity, and no registration record.
async fn enroll(test: &GatewayTest, status: ProvisioningStatus) {
    test.bed.seed("a-", HUBS[0], 1).await;
    let (id, dps) = ("a-000000".parse().unwrap(), &test.bed.dps);
    let mut enrollment = dps.enrollment(&id).await.unwrap();
    enrollment.attestation = dps.attestation(&id).await.unwrap();
    enrollment.provisioning_status = Some(status);
    dps.put_enrollment(&enrollment, &IfMatch::Any).await.unwrap();
    dps.delete_registration(&id, &IfMatch::Any).await.unwrap();
}

#[apply(simulated!)]
async fn enrolled_device_is_not_created() {
    let test = start().await;
    enroll(&test, ProvisioningStatus::Enabled).await;
    test.bed.delete_identities(&["a-000000".to_owned()], HUBS[0]).await;
    // A new cluster has no budget for a read-through yet.
    tokio::time::sleep(std::time::Duration::from_secs(5)).await;
    let (status, _, body) = call(&test.app, "PUT /devices/a-000000", json!({ "deviceId": "a-000000" })).await;
    assert!(status == 404 && body.to_string().contains("never registered"), "{status} {body}");
    test.stop().await;
}

#[apply(simulated!)]
async fn identity_of_an_unknown_device_with_a_disabled_enrollment_is_reached() {
    let test = start().await;
    enroll(&test, ProvisioningStatus::Disabled).await;
    test.app.identity(&device("a-000000")).await.unwrap();
    test.stop().await;
}
