//! Registration and polling through the DPS device API.

use std::time::Duration;

use berth_azure::id::{IdScope, OperationId, RegistrationId};
use berth_azure::{AzureError, DeviceKey, KeySource, Missing, Secret, SharedKey, dps};
use serde_json::json as value;

use crate::bodies::body;
use crate::test_bed::{KEY, WireBed, host, json};

const OPERATION: &str = "5.316aac5bdc130deb.b1e02da8-c3a0-4ff2-a121-7ea7a6b7f550";

fn device(bed: &WireBed) -> dps::Device {
    let key = SharedKey::decode(&Secret::new(KEY.into())).unwrap();
    dps::Device::new(
        bed.client.clone(),
        host(dps::GLOBAL_HOST),
        IdScope::new("0ne00000001").unwrap(),
        RegistrationId::new("dev-1").unwrap(),
        DeviceKey::Held(key),
    )
    .unwrap()
}

#[tokio::test]
async fn registration_polls_at_requested_interval() {
    let bed = WireBed::new().await;
    bed.server.enqueue([
        json(202, body!("device/assigning.json")).with_header("retry-after", "3"),
        json(202, body!("device/assigning_with_state.json")),
        json(200, body!("device/assigned.json")),
    ]);
    let operation = device(&bed).register(Some(&value!({"model": 7}))).await.unwrap();
    let result = operation.registration_state.unwrap();
    assert_eq!(result.state.assigned_hub, Some(host("contoso.azure-devices.net")));
    assert_eq!(result.symmetric_key.unwrap().enrollment_group_id.unwrap().as_str(), "group-1");
    assert_eq!(bed.clock.pauses(), [Duration::from_secs(3), dps::POLL_WAIT]);

    let requests = bed.server.take_requests();
    let lines: Vec<String> =
        requests.iter().map(|request| format!("{} {}", request.method, request.path)).collect();
    let poll = format!("GET /0ne00000001/registrations/dev-1/operations/{OPERATION}?api-version=2019-03-31");
    assert_eq!(
        lines,
        [
            "PUT /0ne00000001/registrations/dev-1/register?api-version=2019-03-31",
            poll.as_str(),
            poll.as_str()
        ]
    );
    assert_eq!(String::from_utf8(requests[0].body.clone()).unwrap(), body!("device/register_request.json"));
    assert!(requests[1].body.is_empty());
    let signature = requests[0].header("authorization").unwrap();
    assert!(
        signature.starts_with("SharedAccessSignature sr=0ne00000001%2Fregistrations%2Fdev-1&sig="),
        "{signature}"
    );
    assert!(signature.ends_with("&skn=registration"), "{signature}");
}

#[tokio::test]
async fn poll_interval_has_minimum() {
    let bed = WireBed::new().await;
    bed.server.enqueue([
        json(202, body!("device/assigning.json")).with_header("retry-after", "0"),
        json(202, body!("device/assigning.json")).with_header("retry-after", "Thu, 01 Jan 1998 00:00:30 GMT"),
        json(200, body!("device/assigned.json")),
    ]);
    device(&bed).register(None).await.unwrap();
    assert_eq!(bed.clock.pauses(), [dps::POLL_WAIT; 2]);
}

#[tokio::test]
async fn failed_or_disabled_status_is_not_an_error() {
    let bed = WireBed::new().await;
    bed.server.enqueue([
        json(200, body!("device/failed.json")),
        json(200, body!("device/disabled.json")),
        json(202, body!("device/assigning.json")),
    ]);
    let device = device(&bed);
    let failed = device.register(None).await.unwrap();
    assert_eq!(failed.status, dps::RegistrationStatus::Failed);
    assert_eq!(failed.registration_state.unwrap().state.error_code, Some(400_207));
    assert_eq!(device.register(None).await.unwrap().status, dps::RegistrationStatus::Disabled);
    let pending = device.begin(None).await.unwrap();
    assert_eq!(pending.status, dps::RegistrationStatus::Assigning);
    assert_eq!(pending.operation_id, Some(OperationId::new(OPERATION).unwrap()));
}

#[tokio::test]
async fn status_lookup_does_not_register() {
    let bed = WireBed::new().await;
    bed.server.enqueue([
        json(200, body!("dps/registration_state.json").replace("device-4dfe3739", "dev-1")),
        json(404, body!("dps/error_404204.json")),
    ]);
    let result = device(&bed).status(None).await.unwrap();
    assert_eq!(result.state.status, dps::RegistrationStatus::Assigned);
    let requests = bed.server.take_requests();
    assert_eq!(requests[0].path, "/0ne00000001/registrations/dev-1?api-version=2019-03-31");
    assert_eq!(
        (requests[0].method.as_str(), requests[0].body.as_slice()),
        ("POST", br#"{"registrationId":"dev-1"}"#.as_slice())
    );
    let error = device(&bed).status(None).await.unwrap_err();
    assert!(error.is_missing(Missing::EnrollmentGroup));
}

#[tokio::test]
async fn pending_registration_times_out_between_polls() {
    let bed = WireBed::new().await;
    bed.server.enqueue(vec![json(202, body!("device/assigning.json")).with_header("retry-after", "3"); 10]);
    let error = device(&bed).within(Duration::from_secs(10)).register(None).await.unwrap_err();
    match &error {
        AzureError::Deadline { in_flight, attempts, last, .. } => {
            assert!(!in_flight && *attempts == 4 && last.contains("assigning"), "{error}");
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(bed.server.requests().len(), 4, "at 0, 3, 6 and 9 s");
}

#[tokio::test]
async fn concurrent_registration_conflict_is_retried() {
    let bed = WireBed::new().await;
    bed.server
        .enqueue([json(409, body!("device/error_409203.json")), json(200, body!("device/disabled.json"))]);
    device(&bed).register(None).await.unwrap();
    assert_eq!(bed.server.requests().len(), 2);
}

#[tokio::test]
async fn wrong_device_or_invalid_hub_is_rejected() {
    let bed = WireBed::new().await;
    let other =
        body!("device/assigned.json").replace("\"registrationId\":\"dev-1\"", "\"registrationId\":\"dev-2\"");
    let no_hub = body!("device/assigned.json").replace("\"assignedHub\":\"contoso.azure-devices.net\",", "");
    let invalid_hub = body!("device/assigned.json").replace("contoso.azure-devices.net", "https://x/y");
    bed.server.enqueue([json(200, other), json(200, no_hub), json(200, invalid_hub)]);
    for expected in ["dev-2", "no hub", "`registrationState`"] {
        let error = device(&bed).register(None).await.unwrap_err();
        assert!(
            matches!(error, AzureError::Nonsense { .. }) && error.to_string().contains(expected),
            "{error}"
        );
    }
    // Registration IDs ignore case.
    let case_variant =
        body!("device/assigned.json").replace("\"registrationId\":\"dev-1\"", "\"registrationId\":\"DEV-1\"");
    bed.server.enqueue([json(200, case_variant)]);
    device(&bed).register(None).await.unwrap();
}

#[tokio::test]
async fn group_key_signs_like_derived_device_key() {
    let bed = WireBed::new().await;
    let group = KeySource::File(bed.file("group", KEY));
    let derived = KeySource::File(bed.file("own", "uPrGCZtSCJ9Nt+iY0r7te47dbsu7OCYEU9tz7kQloUs="));
    for key in [DeviceKey::OfGroup(group), DeviceKey::Own(derived)] {
        let device = dps::Device::new(
            bed.client.clone(),
            host(dps::GLOBAL_HOST),
            IdScope::new("0ne00000001").unwrap(),
            RegistrationId::new("dev-1").unwrap(),
            key,
        );
        bed.server.enqueue([json(200, body!("device/disabled.json"))]);
        device.unwrap().register(None).await.unwrap();
    }
    let requests = bed.server.requests();
    assert_eq!(requests[0].header("authorization"), requests[1].header("authorization"));
}
