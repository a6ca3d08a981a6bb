//! Disabling, deleting and enabling a device that has an identity at both hubs of its move.

use std::assert_matches;

use berth_azure::IfMatch;
use berth_azure::hub::{MethodCall, Service};
use berth_sim::{apply, simulated};
use http::header::IF_MATCH;
use http::{HeaderMap, Method};
use serde_json::{Value, json};

use super::holds::{ID, impatient, seen_elsewhere, switched_onto_copy};
use super::messages::wait_until;
use super::routing::{evacuate, place};
use super::service_api::{bulk, call, create_at};
use super::{GatewayTest, device, send};
use crate::bed::HUBS;
use crate::bed::helpers::{A, B};
use crate::scenarios::hub_reads::HubReads as _;

async fn read(service: &Service) -> Value {
    call(service, &format!("GET /devices/{ID}"), Value::Null).await.2
}

async fn change(service: &Service, method: Method, etag: &str, body: &str) -> (u16, String) {
    let headers = HeaderMap::from_iter([(IF_MATCH, etag.parse().unwrap())]);
    let (status, _, body) = send(service, method, &["devices", ID], headers, body).await;
    (status, body)
}

/// Reads the identity and writes it back under its ETag, as `az` does.
pub(super) async fn set_status(service: &Service, status: &str) -> (u16, String) {
    let mut identity = read(service).await;
    identity["status"] = status.into();
    change(service, Method::PUT, &identity["etag"].to_string(), &identity.to_string()).await
}

async fn delete(test: &GatewayTest) -> (u16, String) {
    change(&test.app, Method::DELETE, "*", "").await
}

/// Returns the errors of a bulk update.
async fn set_in_bulk(test: &GatewayTest, status: &str, etag: Option<&str>) -> Value {
    let mode = if etag.is_some() { "updateIfMatchETag" } else { "update" };
    let keys = &read(&test.app).await["authentication"];
    let item =
        json!({ "id": ID, "importMode": mode, "eTag": etag, "status": status, "authentication": keys });
    call(&test.app, "POST /devices", json!([item])).await.2["errors"].clone()
}

/// Returns the status at the first two hubs.
async fn statuses(test: &GatewayTest) -> [String; 2] {
    let status = async |hub| read(&test.bed.hubs[hub]).await["status"].as_str().unwrap_or("gone").to_owned();
    [status(A).await, status(B).await]
}

#[apply(simulated!)]
async fn disabling_and_enabling_reach_both_hubs_and_keep_their_keys() {
    let test = switched_onto_copy(|_| ()).await;
    create_at(&test, HUBS[2], ID).await;
    let keys = async |hub| read(&test.bed.hubs[hub]).await["authentication"].clone();
    let before = [keys(A).await, keys(B).await];
    assert_ne!(before[0], before[1]);
    for status in ["disabled", "enabled"] {
        assert_eq!(set_status(&test.app, status).await.0, 200);
        assert_eq!(statuses(&test).await, [status; 2]);
        assert_eq!(read(&test.bed.hubs[HUBS[2]]).await["status"], "enabled");
    }
    for status in ["disabled", "enabled"] {
        assert_eq!(set_in_bulk(&test, status, None).await, json!([]));
        assert_eq!(statuses(&test).await, [status; 2]);
    }
    assert_eq!([keys(A).await, keys(B).await], before);
    test.stop().await;
}

#[apply(simulated!)]
async fn enabling_keeps_a_revocation_that_was_made_at_the_hub() {
    let test = switched_onto_copy(|_| ()).await;
    assert_eq!(set_status(&test.bed.hubs[A], "disabled").await.0, 200);
    for status in ["disabled", "enabled"] {
        assert_eq!(set_status(&test.app, status).await.0, 200);
    }
    assert_eq!(statuses(&test).await, ["disabled", "enabled"]);
    test.stop().await;
}

#[apply(simulated!)]
async fn enabling_reaches_both_hubs_after_lookups_have_switched() {
    let test = GatewayTest::start().await;
    test.add_connected("a-", A, 1).await;
    create_at(&test, B, ID).await;
    test.bed.berth(&format!("migrate create {ID} --to {B} --cut-over --accept TWIN_OVERWRITTEN")).await;
    wait_until("the move advances", async || test.bed.mapping(ID).await.r#move.is_some()).await;
    assert_eq!(set_status(&test.app, "disabled").await.0, 200);
    assert_eq!(statuses(&test).await, ["disabled"; 2]);
    test.bed.berth("migrate start 1").await;
    wait_until("the move advances", async || test.bed.mapping(ID).await.hub == B).await;
    assert_eq!(set_status(&test.app, "enabled").await.0, 200);
    assert_eq!(statuses(&test).await, ["enabled"; 2]);
    test.stop().await;
}

#[apply(simulated!)]
async fn wrong_etag_changes_nothing() {
    let test = switched_onto_copy(|_| ()).await;
    let body = json!({ "deviceId": ID, "status": "disabled" }).to_string();
    assert_eq!(change(&test.app, Method::PUT, "\"MA==\"", &body).await.0, 412);
    assert_eq!(change(&test.app, Method::DELETE, "\"MA==\"", "").await.0, 412);
    assert_eq!(set_in_bulk(&test, "disabled", Some("MA==")).await[0]["deviceId"], ID);
    assert_eq!(statuses(&test).await, ["enabled"; 2]);
    test.stop().await;
}

#[apply(simulated!)]
async fn repeated_disabling_reaches_a_copy_whose_hub_was_down() {
    let test = switched_onto_copy(impatient).await;
    test.bed.set_outage(A, true).await;
    assert_eq!(set_status(&test.app, "enabled").await.0, 200, "an update that changes no status");
    let (status, body) = set_status(&test.app, "disabled").await;
    assert!(status == 503 && body.contains(A), "{status} {body}");
    assert!(set_in_bulk(&test, "disabled", None).await[0]["errorStatus"].to_string().contains(A));
    test.bed.set_outage(A, false).await;
    assert_eq!(statuses(&test).await, ["enabled", "disabled"]);
    // This call lets the directory learn of the status.
    test.app.invoke(&device(ID), &MethodCall::new("ping")).await.unwrap_err();
    assert_eq!(set_status(&test.app, "disabled").await.0, 200);
    assert_eq!(statuses(&test).await, ["disabled"; 2]);
    test.stop().await;
}

#[apply(simulated!)]
async fn repeated_deletion_reaches_the_leftover_of_an_ended_evacuation() {
    let test = GatewayTest::start().await;
    test.bed.seed_and_assign("a-", A, 1).await;
    evacuate(&test, ID).await;
    test.bed.run(place(ID, B)).await;
    super::holds::reconcile(&test).await;
    test.bed.berth("migrate complete 1").await;
    wait_until("the move advances", async || test.bed.mapping(ID).await.r#move.is_none()).await;
    create_at(&test, A, ID).await;
    test.bed.set_outage(A, true).await;
    let (status, body) = delete(&test).await;
    assert!(status == 503 && body.contains(A), "{status} {body}");
    test.bed.set_outage(A, false).await;
    assert_eq!(statuses(&test).await, ["enabled", "gone"]);
    test.bed.report_not_found(ID).await;
    assert_eq!(bulk(&test, "delete", &[ID]).await, [""; 0]);
    assert_eq!(statuses(&test).await, ["gone"; 2]);
    test.stop().await;
}

#[apply(simulated!)]
async fn deletion_reaches_the_source_while_the_mapped_hub_is_down() {
    let test = switched_onto_copy(impatient).await;
    test.bed.set_outage(B, true).await;
    assert_ne!(change(&test.app, Method::DELETE, "\"MA==\"", "").await.0, 204);
    assert_eq!(statuses(&test).await[0], "enabled", "no hub has checked the ETag");
    let (status, body) = delete(&test).await;
    assert!(status == 503 && body.contains(B), "{status} {body}");
    test.bed.set_outage(B, false).await;
    assert_eq!(statuses(&test).await, ["gone", "enabled"]);
    assert_eq!(delete(&test).await.0, 204);
    assert_eq!(statuses(&test).await, ["gone"; 2]);
    test.stop().await;
}

#[apply(simulated!)]
async fn cut_over_without_a_copy_changes_the_identity_at_the_source() {
    let test = GatewayTest::start().await;
    test.add_connected("a-", A, 2).await;
    evacuate(&test, "a-000001").await;
    for status in ["disabled", "enabled"] {
        assert_eq!(set_status(&test.app, status).await.0, 200);
        assert_eq!(statuses(&test).await, [status, "gone"]);
    }
    assert_eq!(delete(&test).await.0, 204);
    assert_eq!(bulk(&test, "delete", &["a-000001"]).await, [""; 0]);
    assert_eq!(test.bed.hubs[A].device_statistics().await.unwrap().total_device_count, 0);
    test.stop().await;
}

#[apply(simulated!)]
async fn hub_of_a_sighting_is_only_named() {
    let test = seen_elsewhere().await;
    let (status, body) = set_status(&test.app, "disabled").await;
    assert!(status == 400 && body.contains(B), "{status} {body}");
    assert_eq!(statuses(&test).await, ["disabled", "enabled"]);
    test.stop().await;
}

#[apply(simulated!)]
async fn deleting_a_module_leaves_both_identities() {
    let test = switched_onto_copy(|_| ()).await;
    let path = ["devices", ID, "modules", "m"];
    let module = json!({ "deviceId": ID, "moduleId": "m" }).to_string();
    assert!(send(&test.bed.hubs[B], Method::PUT, &path, HeaderMap::new(), &module).await.0 < 300);
    let any = HeaderMap::from_iter([(IF_MATCH, "*".parse().unwrap())]);
    assert_eq!(send(&test.app, Method::DELETE, &path, any, "").await.0, 204);
    assert!(send(&test.bed.hubs[B], Method::PUT, &path, HeaderMap::new(), &module).await.0 < 300);
    let item = json!([{ "id": ID, "moduleId": "m", "importMode": "delete" }]);
    assert_eq!(call(&test.app, "POST /devices", item).await.0, 200);
    assert_eq!(statuses(&test).await, ["enabled"; 2]);
    test.stop().await;
}

#[apply(simulated!)]
async fn deletion_outside_a_move_is_one_call_to_azure() {
    let test = GatewayTest::start().await;
    test.bed.seed_and_assign("a-", A, 1).await;
    create_at(&test, B, ID).await;
    test.app.delete_identity(&device(ID), &IfMatch::Any).await.unwrap();
    let text = test.gateway.metrics().unwrap();
    let requests = Vec::from_iter(
        text.lines()
            .filter(|line| line.starts_with("berth_gateway_hub_requests_total") && !line.ends_with(" 0")),
    );
    assert_matches!(requests[..], [line] if line.ends_with(" 1"), "{requests:?}");
    assert_eq!(statuses(&test).await, ["gone", "enabled"]);
    test.stop().await;
}

#[apply(simulated!)]
async fn device_without_a_mapping_is_disabled_and_deleted() {
    let test = GatewayTest::start().await;
    create_at(&test, B, ID).await;
    assert_eq!(set_status(&test.app, "disabled").await.0, 200);
    assert_eq!(statuses(&test).await, ["gone", "disabled"]);
    assert_eq!(delete(&test).await.0, 204);
    assert_eq!(statuses(&test).await, ["gone"; 2]);
    test.stop().await;
}

#[apply(simulated!)]
async fn disabling_replaces_the_marker_of_a_disconnect() {
    let test = switched_onto_copy(|_| ()).await;
    let mut identity = read(&test.bed.hubs[A]).await;
    identity["status"] = "disabled".into();
    identity["statusReason"] = berth_azure::hub::MOVE_MARKER.into();
    assert_eq!(change(&test.bed.hubs[A], Method::PUT, "*", &identity.to_string()).await.0, 200);
    assert_eq!(set_status(&test.app, "disabled").await.0, 200);
    let revoked = read(&test.bed.hubs[A]).await;
    assert!(
        revoked["status"] == "disabled" && revoked["statusReason"] != identity["statusReason"],
        "{revoked}"
    );
    test.stop().await;
}
