//! Tests for parsing webhook calls and mapping errors to status codes.

use berth_core::{Labels, RegistrationId};
use serde_json::{Value, json};

use super::*;

const HUB: &str = "Hub-1.azure-devices.net";
const QUERY: &str = "scope=0ne00000001&code=x";

fn body() -> Value {
    json!({
        "individualEnrollment": {
            "registrationId": "pump-1", "attestation": { "type": "symmetricKey" }, "allocationPolicy": "custom",
            "etag": "\"0a00b742\"", "initialTwin": null, "deviceId": null,
        },
        "deviceRuntimeContext": { "registrationId": "Pump-1", "symmetricKey": {}, "payload": { "deep": [[1]] } },
        "linkedHubs": [HUB, "hub-2.azure-devices.net"],
    })
}

fn parse(body: &Value) -> Result<HookCall, MalformedCall> {
    HookCall::parse(QUERY, body.to_string().as_bytes())
}

#[test]
fn parses_individual_and_group_enrollments() {
    let request = parse(&body()).unwrap().request;
    assert_eq!(request.scope.as_str(), "0ne00000001");
    assert_eq!(request.registration.as_str(), "Pump-1");
    assert_eq!((request.device, request.current_hub), (None, None));
    assert_eq!(request.linked_hubs[0].as_str(), HUB.to_ascii_lowercase());
    let mut group = body();
    group.as_object_mut().unwrap().remove("individualEnrollment");
    // A device ID in a group enrollment is ignored.
    group["enrollmentGroup"] = json!({ "enrollmentGroupId": "g", "deviceId": "not-so" });
    group["deviceRuntimeContext"]["currentIotHubHostName"] = json!(HUB);
    group["deviceRuntimeContext"]["currentDeviceId"] = json!("PUMP-1");
    let request = parse(&group).unwrap().request;
    assert_eq!(request.device.unwrap().as_str(), "PUMP-1", "the hub's spelling is kept");
    assert_eq!(request.current_hub.unwrap().as_str(), HUB.to_ascii_lowercase());
}

#[test]
fn response_uses_the_offered_spelling() {
    let mut body = body();
    body["linkedHubs"][0] = json!("Hub-1.Device.azure-devices.net");
    assert_eq!(parse(&body).unwrap().offered_name(&HUB.parse().unwrap()), "Hub-1.Device.azure-devices.net");
}

#[test]
fn new_device_gets_the_classic_link_of_a_hub_with_a_service_name() {
    let mut body = body();
    body["linkedHubs"] = json!(["a.device.azure-devices.us", "a.azure-devices.us"]);
    let hub = "a.service.azure-devices.us".parse().unwrap();
    assert_eq!(parse(&body).unwrap().offered_name(&hub), "a.azure-devices.us");
}

#[test]
fn enrollment_sets_device_id_unless_device_keeps_its_hub() {
    let mut input = body();
    input["individualEnrollment"]["deviceId"] = json!("Pump #1");
    assert_eq!(parse(&input).unwrap_err().field, "individualEnrollment.deviceId");
    input["individualEnrollment"]["deviceId"] = json!("Pump#1");
    assert_eq!(parse(&input).unwrap().request.device.unwrap().as_str(), "Pump#1");
    input["deviceRuntimeContext"]["currentDeviceId"] = json!("old");
    assert_eq!(parse(&input).unwrap().request.device.unwrap().as_str(), "Pump#1");
    input["individualEnrollment"]["reprovisionPolicy"] = json!({ "updateHubAssignment": false });
    assert_eq!(parse(&input).unwrap().request.device.unwrap().as_str(), "old");
    input["individualEnrollment"]["reprovisionPolicy"] = json!({ "updateHubAssignment": true });
    input["individualEnrollment"]["deviceId"] = Value::Null;
    assert_eq!(parse(&input).unwrap().request.device, None, "falls back to the registration ID");
}

#[test]
fn query_requires_one_scope_and_valid_labels() {
    let text = body().to_string();
    let parse_query = |query: &str| HookCall::parse(query, text.as_bytes());
    let labelled =
        parse_query("label=ring:2&scope=0ne1&label=region:eu%2Dwest&api-version=1").unwrap().request;
    assert_eq!(labelled.stamp_labels, Labels::parse([("region", "eu-west"), ("ring", "2")]).unwrap());
    for (query, field) in [
        ("", "scope"),
        ("scope=", "scope"),
        ("scope=a&scope=b", "scope"),
        ("scope=0ne%001", "scope"),
        ("scope=%ff", "scope"),
        ("scope=0ne1&label=ring", "label"),
        ("scope=0ne1&label=:x", "label"),
        ("scope=0ne1&label=a:1&label=a:2", "label"),
        (&format!("scope=0ne1{}", (0..9).map(|n| format!("&label=k{n}:v")).collect::<String>()), "label"),
    ] {
        assert_eq!(parse_query(query).unwrap_err().field, field, "{query}");
    }
}

#[test]
fn secret_is_percent_decoded_and_must_appear_once() {
    for (query, expected) in [
        ("scope=a&code=a/b+c=", Some("a/b+c=")),
        ("code=a%2Fb%2bc%3D&scope=a", Some("a/b+c=")),
        ("code=", Some("")),
        ("Code=x", None),
        ("code=a&code=a", None),
        ("code=%ff", None),
        ("", None),
    ] {
        assert_eq!(url::code(query).as_deref(), expected, "{query}");
    }
}

#[test]
fn malformed_body_error_names_the_field() {
    type Change = fn(&mut Value);
    let cases: [(Change, &str); 15] = [
        (|b| *b = json!([]), "body"),
        (|b| *b = json!(null), "body"),
        (|b| drop(b.as_object_mut().unwrap().remove("linkedHubs")), "body"),
        (|b| b["linkedHubs"] = json!("hub"), "body"),
        (|b| b["linkedHubs"] = json!([1]), "body"),
        (|b| b["linkedHubs"] = json!([]), "linkedHubs"),
        (|b| b["linkedHubs"] = json!(["no host"]), "linkedHubs"),
        (|b| b["linkedHubs"] = (0..101).map(|n| json!(format!("h{n}.example"))).collect(), "linkedHubs"),
        (|b| b["enrollmentGroup"] = json!({}), "body"),
        (|b| b["individualEnrollment"] = Value::Null, "body"),
        (
            |b| b["individualEnrollment"]["registrationId"] = json!("other"),
            "individualEnrollment.registrationId",
        ),
        (|b| b["deviceRuntimeContext"] = json!({}), "body"),
        (
            |b| b["deviceRuntimeContext"]["registrationId"] = json!("a b"),
            "deviceRuntimeContext.registrationId",
        ),
        (
            |b| b["deviceRuntimeContext"]["registrationId"] = json!("x".repeat(129)),
            "deviceRuntimeContext.registrationId",
        ),
        (
            |b| b["deviceRuntimeContext"]["currentIotHubHostName"] = json!("-"),
            "deviceRuntimeContext.currentIotHubHostName",
        ),
    ];
    for (change, field) in cases {
        let mut wrong = body();
        change(&mut wrong);
        let malformed = parse(&wrong).unwrap_err();
        assert_eq!(malformed.field, field, "{malformed}");
        assert!(malformed.problem.len() <= 300, "{malformed}");
    }
    for text in ["", "{", "\u{0}", "{\"linkedHubs\":[],\"linkedHubs\":[]}"] {
        assert_eq!(HookCall::parse(QUERY, text.as_bytes()).unwrap_err().field, "body", "{text}");
    }
    // Ignored fields are skipped without recursion.
    let deep = format!("{}{}", "[".repeat(100_000), "]".repeat(100_000));
    let text = body().to_string().replace("[[1]]", &deep);
    assert!(HookCall::parse(QUERY, text.as_bytes()).is_ok());
}

#[test]
fn only_transient_errors_make_dps_retry() {
    use berth_proto::error::ApiError;
    use berth_proto::internal::AllocationRefusal as Reason;

    let no_hub = |reason| HookError::NoHub { reason, problem: "p".to_owned() };
    let unknown = ApiError::OutcomeUnknown { request_id: None, cause: "c".to_owned(), timed_out: true };
    for (error, status, retries) in [
        (HookError::Disabled, 404, false),
        (HookError::Unauthorized, 401, false),
        (HookError::Malformed(MalformedCall::new("body", "p")), 400, false),
        (HookError::TooLarge, 413, false),
        (HookError::Overloaded { limit: 1 }, 429, true),
        (HookError::from(AllocateError::Failed(unknown)), 503, true),
        (HookError::from(AllocateError::Failed(ApiError::NotLeader { leader: None })), 503, true),
        (no_hub(Reason::ScopeUnknown), 404, false),
        (no_hub(Reason::HubsUnknown), 422, false),
        (no_hub(Reason::HubNotLinked), 409, false),
        (no_hub(Reason::Duplicate), 409, false),
        (no_hub(Reason::NoRoom), 429, true),
        (no_hub(Reason::Rejected), 409, false),
    ] {
        let response = response::error(&error);
        assert_eq!(response.status(), status, "{error}");
        assert_eq!(response.headers().contains_key("retry-after"), retries, "{error}");
        assert_eq!(status >= 429, retries, "DPS retries on status 429 and above");
    }
    // Every registration ID is also a valid device ID.
    let id = RegistrationId::parse("a:b.c_d-").unwrap();
    assert_eq!(berth_core::DeviceId::from(&id).as_str(), id.as_str());
}

#[test]
fn malformed_route_and_device_labels_refuse_no_call() {
    let query =
        format!("{QUERY}&route=a&route=b&device_label=tenant:cora&device_label=tenant:x&device_label=ring");
    let request = HookCall::parse(&query, body().to_string().as_bytes()).unwrap().request;
    assert_eq!(request.route, Some(berth_core::allocation::RequestedRoute::Malformed));
    assert_eq!(request.device_labels.to_string(), "tenant=cora");
}

#[test]
fn warnings_name_each_mistake_without_unknown_values() {
    for (parameter, expected) in [
        ("labels=private", "parameter `labels` is ignored"),
        ("a-private-and-long-key=", "parameter `…` is ignored"),
        ("label=region:westeurop", "no stamp has the labels `region=westeurop`"),
        ("label=private", "`label` is malformed"),
        ("route=cora", "route `cora` is not known"),
        ("route=private%0A", "`route` is malformed"),
        ("device_label=private", "`device_label` is skipped"),
    ] {
        let mistakes =
            warnings::find_mistakes(&Default::default(), &format!("{QUERY}&{parameter}")).join("\n");
        assert!(mistakes.contains(expected) && !mistakes.contains("private"), "{mistakes}");
    }
}
