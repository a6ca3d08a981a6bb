//! Sample Azure bodies survive deserialization and serialization without loss.

use berth_azure::{Timestamp, dps, hub, traffic_manager};
use proptest::prelude::*;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::scenarios::hub_reads::{DeviceStatistics, ServiceStatistics};

macro_rules! body {
    ($name:literal) => {
        include_str!(concat!("../bodies/", $name))
    };
}
pub(crate) use body;

/// Returns the parsed value, its serialized JSON and the original JSON.
fn round_trip<T: Serialize + DeserializeOwned + std::fmt::Debug>(text: &str) -> (T, Value, Value) {
    let parsed: T = serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"));
    let debug = format!("{parsed:?}");
    assert!(!debug.contains("AAECAwQF"), "Debug leaks a key: {debug}");
    let written = serde_json::to_value(&parsed).unwrap();
    (parsed, written, serde_json::from_str(text).unwrap())
}

fn assert_round_trip<T: Serialize + DeserializeOwned + std::fmt::Debug>(text: &str) -> T {
    let (parsed, written, original) = round_trip(text);
    assert_eq!(written, original);
    parsed
}

fn without(mut value: Value, names: &[&str]) -> Value {
    for name in names {
        value.as_object_mut().unwrap().remove(*name);
    }
    value
}

#[test]
fn enrollments_round_trip_except_read_only_fields() {
    let (parsed, written, original) =
        round_trip::<dps::IndividualEnrollment>(body!("dps/enrollment_get.json"));
    assert_eq!(written, without(original, &["registrationState"]));
    assert_eq!(parsed.device_id.unwrap().as_str(), "pump#1");
    assert_eq!(parsed.unknown.names().collect::<Vec<_>>(), ["credentialPolicyName"]);
    assert_eq!(parsed.registration_state.unwrap().status, dps::RegistrationStatus::Unassigned);
    assert_eq!(parsed.created_date_time_utc.unwrap().to_string(), "2023-05-19T23:10:45.1256254Z");

    let (parsed, written, original) =
        round_trip::<dps::IndividualEnrollment>(body!("dps/enrollment_put_reply.json"));
    assert_eq!(written, without(original, &["provisioningStatus"]));
    assert!(parsed.attestation.symmetric_key.unwrap().primary_key().unwrap().is_ok());

    let page: Vec<dps::IndividualEnrollment> = assert_round_trip(body!("dps/enrollments_page.json"));
    assert_eq!(page[2].allocation_policy, Some(dps::AllocationPolicy::Custom));
    assert_round_trip::<dps::EnrollmentGroup>(body!("dps/group_get.json"));
    assert_round_trip::<dps::Attestation>(body!("dps/attestation.json"));
    assert_round_trip::<dps::IndividualEnrollment>(body!("dps/enrollment_put_request.json"));
    assert_round_trip::<dps::BulkResult>(body!("dps/bulk_reply.json"));
    let failed: dps::BulkResult = assert_round_trip(body!("dps/bulk_reply_failed.json"));
    assert_eq!(failed.errors[0].error_code, Some(409_201));
}

#[test]
fn registrations_round_trip() {
    let state: dps::RegistrationState = assert_round_trip(body!("dps/registration_state.json"));
    assert_eq!(state.substatus, Some(dps::Substatus::Initial));
    assert_eq!(state.assigned_hub.unwrap().as_str(), "rk-cli-test-hub.azure-devices.net");
    for text in [
        body!("device/assigning.json"),
        body!("device/assigning_with_state.json"),
        body!("device/assigned.json"),
        body!("device/assigned_x509.json"),
        body!("device/assigned_tpm.json"),
        body!("device/failed.json"),
    ] {
        assert_round_trip::<dps::RegistrationOperation>(text);
    }
    let (disabled, written, original) =
        round_trip::<dps::RegistrationOperation>(body!("device/disabled.json"));
    assert_eq!(written, without(original, &["operationId"]));
    assert_eq!(disabled.status, dps::RegistrationStatus::Disabled);
    assert_eq!(disabled.operation_id, None);
}

#[test]
fn hub_and_traffic_manager_bodies_round_trip() {
    let identity: hub::Identity = assert_round_trip(body!("hub/identity.json"));
    assert!(!identity.is_enabled() && identity.last_activity_time == Some(Timestamp::NEVER));
    let (twin, written, original) = round_trip::<hub::Twin>(body!("hub/twin.json"));
    assert_eq!(written, without(original, &["modelId"]));
    assert_eq!(twin.properties.unwrap().reported.unwrap()["battery"], 0.3);
    assert_round_trip::<hub::MethodResponse>(body!("hub/method_reply.json"));
    assert_round_trip::<DeviceStatistics>(body!("hub/statistics_devices.json"));
    assert_round_trip::<ServiceStatistics>(body!("hub/statistics_service.json"));
    assert_round_trip::<traffic_manager::Endpoint>(body!("arm/endpoint.json"));
    assert_round_trip::<traffic_manager::Profile>(body!("arm/profile.json"));
}

#[test]
fn string_enums_ignore_case_and_keep_unknown_values() {
    let parsed: dps::AllocationPolicy = serde_json::from_str("\"GEOLATENCY\"").unwrap();
    assert_eq!(parsed, dps::AllocationPolicy::GeoLatency);
    let parsed: dps::AllocationPolicy = serde_json::from_str("\"byMoonPhase\"").unwrap();
    assert_eq!(serde_json::to_string(&parsed).unwrap(), "\"byMoonPhase\"");
}

#[test]
fn webhook_debug_hides_key() {
    let text =
        r#"{"webhookUrl":"https://example.org/?code=planted","apiVersion":"2019-03-31","more":"planted"}"#;
    let debug = format!("{:?}", assert_round_trip::<dps::CustomAllocation>(text));
    assert!(!debug.contains("planted"), "{debug}");
}

fn parse_as_all_types(bytes: &[u8]) {
    let _ = serde_json::from_slice::<dps::IndividualEnrollment>(bytes);
    let _ = serde_json::from_slice::<dps::EnrollmentGroup>(bytes);
    let _ = serde_json::from_slice::<dps::RegistrationOperation>(bytes);
    let _ = serde_json::from_slice::<dps::RegistrationState>(bytes);
    let _ = serde_json::from_slice::<dps::BulkResult>(bytes);
    let _ = serde_json::from_slice::<hub::Identity>(bytes);
    let _ = serde_json::from_slice::<hub::Twin>(bytes);
    let _ = serde_json::from_slice::<hub::MethodResponse>(bytes);
    let _ = serde_json::from_slice::<traffic_manager::Profile>(bytes);
}

const SAMPLES: [&str; 5] = [
    body!("dps/enrollment_get.json"),
    body!("device/assigned.json"),
    body!("hub/identity.json"),
    body!("hub/twin.json"),
    body!("arm/profile.json"),
];

proptest! {
    #[test]
    fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
        parse_as_all_types(&bytes);
    }

    #[test]
    fn corrupted_body_does_not_panic(
        sample in 0..SAMPLES.len(),
        changes in proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..6),
        cut in any::<prop::sample::Index>(),
    ) {
        let mut bytes = SAMPLES[sample].as_bytes().to_vec();
        for (position, byte) in changes {
            let position = position.index(bytes.len());
            bytes[position] = byte;
        }
        parse_as_all_types(&bytes);
        bytes.truncate(cut.index(bytes.len()));
        parse_as_all_types(&bytes);
    }

    #[test]
    fn twin_numbers_round_trip(number in any::<f64>().prop_filter("JSON numbers are finite", |n| n.is_finite())) {
        let twin: InitialTwin = serde_json::from_value(serde_json::json!({"tags": {"n": number}})).unwrap();
        let text = serde_json::to_string(&twin).unwrap();
        let parsed: InitialTwin = serde_json::from_str(&text).unwrap();
        prop_assert_eq!(parsed, twin);
    }
}

type InitialTwin = dps::InitialTwin;
