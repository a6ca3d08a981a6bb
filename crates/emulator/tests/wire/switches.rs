//! The switches for unconfirmed Azure behaviour.

use berth_emulator::{
    BulkOverLimit, Command, Config, ErrorBody, IdCase, InvalidReprovisionPolicy, MethodMissing, Switches,
    WriteToMissing, WriteWithoutKeys,
};
use serde_json::{Value, json};

use crate::support::*;

async fn with_switches(change: impl FnOnce(&mut Switches)) -> EmulatorBed {
    EmulatorBed::with_config(|config| change(&mut config.switches)).await
}

fn enrollment(id: &str) -> Value {
    json!({ "registrationId": id, "attestation": { "type": "symmetricKey" } })
}

#[tokio::test]
async fn service_error_body_can_be_empty() {
    let bed = with_switches(|switches| switches.service_error_body = ErrorBody::Empty).await;
    let bad_token = request().with_header("authorization", "Bearer unknown");
    let rejected = bed.call("GET", DPS, "/enrollments/x", bad_token).await.expect(401);
    assert_eq!((rejected.text.as_str(), rejected.header("content-type")), ("", None));
    assert!(rejected.header("x-ms-request-id").is_some());
    assert_eq!(
        bed.call("GET", DPS, "/enrollments/x", request()).await.expect(404).body["errorCode"],
        404_201
    );
}

#[tokio::test]
async fn error_codes_are_configurable() {
    let bed = with_switches(|switches| {
        switches.precondition_failed_code = 1;
        switches.forbidden_code = 2;
        switches.operation_not_found_code = 3;
        switches.too_many_enrollments_code = 4;
        switches.bulk_over_limit = BulkOverLimit::PayloadTooLarge;
    });
    let bed = bed.await;
    bed.enroll("dev-1", json!({})).await;
    let stale = request().with_header("if-match", "x").body(enrollment("dev-1"));
    assert_eq!(bed.call("PUT", DPS, "/enrollments/dev-1", stale).await.expect(412).body["errorCode"], 1);
    let reader = request().with_header("authorization", "Bearer reader-token");
    assert_eq!(bed.call("DELETE", DPS, "/enrollments/dev-1", reader).await.expect(403).body["errorCode"], 2);
    let not_found = bed.device("GET", "dev-1", "/operations/x", &key(), json!({})).await.expect(404);
    assert_eq!(not_found.body["errorCode"], 3);
    let items: Vec<_> = (0..11).map(|index| enrollment(&format!("x{index}"))).collect();
    let bulk = request().body(json!({ "mode": "create", "enrollments": items }));
    assert_eq!(bed.call("POST", DPS, "/enrollments", bulk).await.expect(413).body["errorCode"], 4);
}

#[tokio::test]
async fn write_to_missing_enrollment_follows_switch() {
    for (switch, status) in [(WriteToMissing::PreconditionFailed, 412), (WriteToMissing::Create, 200)] {
        let bed = with_switches(|switches| switches.write_to_missing = switch).await;
        let req = request().with_header("if-match", "*").body(enrollment("dev-1"));
        bed.call("PUT", DPS, "/enrollments/dev-1", req).await.expect(status);
        let exists = bed.call("GET", DPS, "/enrollments/dev-1", request()).await.status == 200;
        assert_eq!(exists, status == 200);
    }
}

#[tokio::test]
async fn write_without_keys_follows_switch() {
    for (switch, status, keys_unchanged) in
        [(WriteWithoutKeys::Keep, 200, true), (WriteWithoutKeys::Refuse, 400, true)]
    {
        let bed = with_switches(|switches| switches.write_without_keys = switch).await;
        let created = bed
            .call("PUT", DPS, "/enrollments/dev-1", request().body(enrollment("dev-1")))
            .await
            .expect(200)
            .body;
        let req = request().with_header("if-match", "*").body(enrollment("dev-1"));
        bed.call("PUT", DPS, "/enrollments/dev-1", req).await.expect(status);
        let keys = bed.call("POST", DPS, "/enrollments/dev-1/attestationmechanism", request()).await.body;
        assert_eq!(keys == created["attestation"], keys_unchanged);
    }
}

#[tokio::test]
async fn registration_id_case_follows_switch() {
    for (case, stored) in
        [(IdCase::Preserve, Some("Dev-1")), (IdCase::Lower, Some("dev-1")), (IdCase::RefuseUpper, None)]
    {
        let bed = with_switches(|switches| switches.registration_id_case = case).await;
        let put = bed.call("PUT", DPS, "/enrollments/Dev-1", request().body(enrollment("Dev-1"))).await;
        match stored {
            Some(id) => assert_eq!(put.expect(200).body["registrationId"], id),
            None => assert_eq!(put.expect(400).body["errorCode"], 400_004),
        }
    }
}

#[tokio::test]
async fn page_sizes_are_configurable() {
    let bed = with_switches(|switches| (switches.query_page_default, switches.query_page_max) = (3, 4)).await;
    for index in 0..9 {
        bed.enroll(&format!("dev-{index}"), json!({})).await;
    }
    let rows = |req: TestRequest| bed.call("POST", DPS, "/enrollments/query", req);
    assert_eq!(rows(request()).await.body.as_array().unwrap().len(), 3);
    assert_eq!(
        rows(request().with_header("x-ms-max-item-count", "100")).await.body.as_array().unwrap().len(),
        4
    );
}

#[tokio::test]
async fn enrollment_change_can_unassign_registration() {
    for (follows, status) in [(false, "assigned"), (true, "unassigned")] {
        let bed = with_switches(|switches| switches.state_follows_enrollment = follows).await;
        bed.enroll("dev-1", json!({ "iotHubs": [HUB_A] })).await;
        bed.register("dev-1", &key()).await;
        bed.enroll("dev-1", json!({ "iotHubs": [HUB_B] })).await;
        let state = bed.call("GET", DPS, "/registrations/dev-1", request()).await.expect(200).body;
        assert_eq!(state["status"], status);
        assert_eq!(bed.register("dev-1", &key()).await["registrationState"]["assignedHub"], HUB_B);
    }
}

#[tokio::test]
async fn method_on_unknown_device_can_use_plain_error() {
    let bed = with_switches(|switches| switches.method_missing = MethodMissing::Plain).await;
    let body = request().body(json!({ "methodName": "m" }));
    let rejected = bed.call("POST", HUB_A, "/twins/unknown/methods", body).await.expect(404);
    assert_eq!(rejected.body["Message"], "ErrorCode:DeviceNotFound;unknown");
}

#[tokio::test]
async fn token_resource_can_include_scheme() {
    let bed = with_switches(|switches| switches.accept_scheme_in_resource = true).await;
    let expiry = START.unix_seconds() + 99;
    let token = sas(&format!("https://{DPS}:8443/"), &key(), Some("provisioningserviceowner"), expiry);
    bed.call("GET", DPS, "/enrollments/x", request().with_header("authorization", token)).await.expect(404);
}

#[tokio::test]
async fn invalid_reprovision_policy_can_mean_never() {
    let bed =
        with_switches(|switches| switches.invalid_reprovision_policy = InvalidReprovisionPolicy::Never).await;
    let invalid = json!({ "updateHubAssignment": false, "migrateDeviceData": true });
    bed.enroll("dev-1", json!({ "iotHubs": [HUB_A] })).await;
    bed.register("dev-1", &key()).await;
    bed.enroll("dev-1", json!({ "iotHubs": [HUB_B], "reprovisionPolicy": invalid })).await;
    assert_eq!(bed.register("dev-1", &key()).await["registrationState"]["assignedHub"], HUB_A);
}

#[tokio::test]
async fn service_api_can_send_retry_after() {
    let bed = EmulatorBed::with_config(|config| config.throttle.service_retry_after = true).await;
    bed.command(Command::Throttle { enabled: true, factor: 0.001 }).await;
    bed.call("GET", DPS, "/enrollments/x", request()).await.expect(404);
    let rejected = bed.call("GET", DPS, "/enrollments/x", request()).await.expect(429);
    assert_eq!(rejected.header("retry-after"), Some("60"));
}

#[test]
fn switches_parse_from_toml() {
    let text = r#"
        [switches]
        service_error_body = "empty"
        precondition_failed_code = 1
        forbidden_code = 2
        operation_not_found_code = 3
        too_many_enrollments_code = 4
        write_to_missing = "precondition_failed"
        write_without_keys = "keep"
        registration_id_case = "refuse_upper"
        bulk_over_limit = "payload_too_large"
        query_page_default = 5
        query_page_max = 6
        failed_registration = "state"
        state_follows_enrollment = true
        method_missing = "plain"
        accept_scheme_in_resource = true
        register_while_assigning = "same_operation"
        invalid_reprovision_policy = "never"
    "#;
    assert_eq!(Config::from_toml(text).unwrap().switches.query_page_max, 6);
    assert!(Config::from_toml("[switches]\nunheard_of = 1").is_err());
}
