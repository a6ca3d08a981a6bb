//! The method, path, headers and body of each operation, and the parsing of its response.

use std::assert_matches;

use berth_azure::id::{ArmName, DeviceId, EnrollmentGroupId, Etag, RegistrationId};
use berth_azure::{ARM_SCOPE, AzureError, Conflicting, Credential, IfMatch, Missing, Query, Secret};
use berth_azure::{dps, hub, traffic_manager};
use futures_util::TryStreamExt as _;
use serde_json::{Value, json as value};

use crate::bodies::body;
use crate::credentials::NumberedTokens;
use crate::scenarios::hub_reads::HubReads as _;
use crate::test_bed::{DPS, HUB, KEY, RecordedRequest, WireBed, host, json};

fn registration(text: &str) -> RegistrationId {
    RegistrationId::new(text).unwrap()
}

fn device(text: &str) -> DeviceId {
    DeviceId::new(text).unwrap()
}

fn group(text: &str) -> EnrollmentGroupId {
    EnrollmentGroupId::new(text).unwrap()
}

fn etag(text: &str) -> IfMatch {
    IfMatch::Etag(Etag::new(text).unwrap())
}

/// Asserts that exactly one new request arrived, and returns it.
fn take_request(bed: &WireBed) -> RecordedRequest {
    let mut requests = bed.server.take_requests();
    assert_eq!(requests.len(), 1, "{requests:?}");
    requests.remove(0)
}

fn request_line(request: &RecordedRequest) -> String {
    format!("{} {}", request.method, request.path)
}

fn assert_json_body(request: &RecordedRequest, expected: &str) {
    let sent: Value = serde_json::from_slice(&request.body).unwrap();
    assert_eq!(sent, serde_json::from_str::<Value>(expected).unwrap());
    assert_eq!(request.header("content-type"), Some("application/json"));
}

#[tokio::test]
async fn enrollment_requests_match_rest_api() {
    let bed = WireBed::new().await;
    let dps = bed.dps();

    let recorded = body!("dps/enrollment_get.json");
    bed.server.enqueue([json(200, recorded.replace("device-4dfe3739", "dev:1")), json(200, recorded)]);
    dps.enrollment(&registration("Dev:1")).await.unwrap();
    let request = take_request(&bed);
    assert_eq!(request_line(&request), "GET /enrollments/Dev%3A1?api-version=2026-11-01");
    assert_eq!(request.header("host"), Some(DPS));
    assert_eq!(request.header("accept"), Some("application/json"));
    assert!(request.header("user-agent").unwrap().starts_with("berth/"));
    let signature = request.header("authorization").unwrap();
    assert!(signature.starts_with(&format!("SharedAccessSignature sr={DPS}&sig=")), "{signature}");
    assert!(signature.ends_with("&se=1767229200&skn=service"), "{signature}");
    assert_eq!((request.header("if-match"), request.header("content-length")), (None, None));
    let fetched = dps.enrollment(&registration("device-4dfe3739")).await.unwrap();
    take_request(&bed);

    // A read-modify-write preserves unknown fields.
    let mut changed = fetched.clone();
    changed.iot_hubs = Some(vec![host("hub-b.azure-devices.net")]);
    bed.server.enqueue([json(200, body!("dps/enrollment_put_reply.json"))]);
    let stored = dps.put_enrollment(&changed, &IfMatch::Etag(fetched.etag.unwrap())).await.unwrap();
    let request = take_request(&bed);
    assert_eq!(request_line(&request), "PUT /enrollments/device-4dfe3739?api-version=2026-11-01");
    assert_eq!(request.header("if-match"), Some("IjBhMDBiNzQyLTAwMDAtMDgwMC0wMDAwLTY0NjgwMWY1MDAwMCI="));
    let sent: Value = serde_json::from_slice(&request.body).unwrap();
    let mut expected: Value = serde_json::from_str(body!("dps/enrollment_get.json")).unwrap();
    expected.as_object_mut().unwrap().remove("registrationState");
    expected["iotHubs"] = value!(["hub-b.azure-devices.net"]);
    assert_eq!(sent, expected);
    assert_eq!(stored.attestation.symmetric_key.unwrap().primary.unwrap().expose(), KEY);

    let stored = body!("dps/enrollment_put_reply.json").replace("device-4dfe3739", "dev-1");
    bed.server.enqueue([json(200, &stored)]);
    let new =
        dps::IndividualEnrollment::new(registration("dev-1"), dps::Attestation::symmetric_made_by_dps());
    dps.put_enrollment(&new, &IfMatch::Absent).await.unwrap();
    let request = take_request(&bed);
    assert_eq!(String::from_utf8(request.body.clone()).unwrap(), body!("dps/enrollment_create_request.json"));
    assert_eq!(request.header("if-match"), None);

    bed.server.enqueue([json(200, &stored)]);
    let keys = dps::Attestation::symmetric(Secret::new(KEY.into()), Secret::new(KEY.into()));
    let mut full = dps::IndividualEnrollment::new(registration("dev-1"), keys);
    full.device_id = Some(device("pump-1"));
    full.capabilities = Some(serde_json::from_value(value!({"iotEdge": true})).unwrap());
    full.iot_hubs = Some(vec![host("hub-b.azure-devices.net")]);
    full.allocation_policy = Some(dps::AllocationPolicy::Static);
    full.initial_twin = Some(
        serde_json::from_value(
            value!({"tags": {"ring": "canary"}, "properties": {"desired": {"interval": 30}}}),
        )
        .unwrap(),
    );
    full.provisioning_status = Some(dps::ProvisioningStatus::Enabled);
    full.reprovision_policy = Some(dps::ReprovisionPolicy::reset());
    dps.put_enrollment(&full, &IfMatch::Any).await.unwrap();
    let request = take_request(&bed);
    assert_eq!(String::from_utf8(request.body.clone()).unwrap(), body!("dps/enrollment_put_request.json"));
    assert_eq!(request.header("if-match"), Some("*"));

    bed.server.enqueue([crate::faults::no_content()]);
    dps.delete_enrollment(&registration("dev-1"), &etag("ImEi")).await.unwrap();
    let request = take_request(&bed);
    assert_eq!(request_line(&request), "DELETE /enrollments/dev-1?api-version=2026-11-01");
    assert_eq!((request.header("if-match"), request.body.len()), (Some("ImEi"), 0));

    bed.server.enqueue([json(200, body!("dps/attestation.json"))]);
    let attestation = dps.attestation(&registration("dev-1")).await.unwrap();
    let request = take_request(&bed);
    assert_eq!(request_line(&request), "POST /enrollments/dev-1/attestationmechanism?api-version=2026-11-01");
    assert_eq!((request.header("content-length"), request.header("content-type")), (Some("0"), None));
    assert_eq!(attestation.kind, dps::AttestationKind::SymmetricKey);

    let error = dps.delete_enrollment(&registration("dev-1"), &IfMatch::Absent).await.unwrap_err();
    assert_matches!(error, AzureError::Invalid { .. });
    assert!(bed.server.take_requests().is_empty());
}

#[tokio::test]
async fn group_and_registration_requests_match_rest_api() {
    let bed = WireBed::new().await;
    let dps = bed.dps();
    bed.server.enqueue([
        json(200, body!("dps/group_get.json")),
        json(200, body!("dps/group_get.json")),
        crate::faults::no_content(),
        json(200, body!("dps/attestation.json")),
        json(200, body!("dps/registration_state.json")),
        crate::faults::no_content(),
    ]);
    let fetched = dps.group(&group("group-1")).await.unwrap();
    assert_eq!(fetched.reprovision_policy, Some(dps::ReprovisionPolicy::never()));
    dps.put_group(&fetched, &IfMatch::Any).await.unwrap();
    dps.delete_group(&group("group-1"), &IfMatch::Any).await.unwrap();
    dps.group_attestation(&group("group-1")).await.unwrap();
    let state = dps.registration(&registration("device-4dfe3739")).await.unwrap();
    assert_eq!(state.device_id, Some(device("device-4dfe3739")));
    dps.delete_registration(&registration("dev-1"), &etag("ImEi")).await.unwrap();
    let lines: Vec<String> = bed.server.take_requests().iter().map(request_line).collect();
    assert_eq!(
        lines,
        [
            "GET /enrollmentGroups/group-1?api-version=2026-11-01",
            "PUT /enrollmentGroups/group-1?api-version=2026-11-01",
            "DELETE /enrollmentGroups/group-1?api-version=2026-11-01",
            "POST /enrollmentGroups/group-1/attestationmechanism?api-version=2026-11-01",
            "GET /registrations/device-4dfe3739?api-version=2026-11-01",
            "DELETE /registrations/dev-1?api-version=2026-11-01",
        ]
    );
}

#[tokio::test]
async fn bulk_validates_items_and_parses_results() {
    let bed = WireBed::new().await;
    let dps = bed.dps();
    let item = |id: &str| {
        dps::IndividualEnrollment::new(registration(id), dps::Attestation::symmetric_made_by_dps())
    };

    let eleven: Vec<_> = (0..11).map(|n| item(&format!("dev-{n}"))).collect();
    for (mode, items, expected) in [
        (dps::BulkMode::Create, eleven, "11 items"),
        (dps::BulkMode::Create, vec![], "no items"),
        (dps::BulkMode::Create, vec![item("Dev-1"), item("dev-1")], "twice"),
        (dps::BulkMode::UpdateIfMatchEtag, vec![item("dev-1")], "has no etag"),
    ] {
        let error = dps.bulk_enrollments(&mode, &items).await.unwrap_err();
        assert!(
            matches!(error, AzureError::Invalid { .. }) && error.to_string().contains(expected),
            "{error}"
        );
    }
    assert!(bed.server.requests().is_empty());

    bed.server.enqueue([json(200, body!("dps/bulk_reply_failed.json"))]);
    let mut with_etag = item("dev-1");
    with_etag.etag = Some(Etag::new("ImEi").unwrap());
    let result = dps.bulk_enrollments(&dps::BulkMode::UpdateIfMatchEtag, &[with_etag]).await.unwrap();
    assert!(!result.is_successful && result.errors.len() == 2);
    let request = take_request(&bed);
    assert_eq!(request_line(&request), "POST /enrollments?api-version=2026-11-01");
    assert_eq!(String::from_utf8(request.body).unwrap(), body!("dps/bulk_request.json"));

    let items = [item("dev-1")];
    bed.server.enqueue([
        json(400, r#"{"errorCode":400004,"message":"m"}"#),
        json(400, "<html>400 Bad Request</html>"),
        json(200, r#"{"isSuccessful":false,"errors":[{"registrationId":"","errorCode":409201}]}"#),
        json(200, r#"{"isSuccessful":true,"errors":null}"#),
        json(200, body!("dps/bulk_reply.json")),
    ]);
    let refused = dps.bulk_enrollments(&dps::BulkMode::Create, &items).await.unwrap_err();
    assert!(matches!(refused, AzureError::Refused { .. }) && !refused.outcome_unknown(), "{refused:?}");
    let proxy_error = dps.bulk_enrollments(&dps::BulkMode::Create, &items).await.unwrap_err();
    assert!(
        matches!(proxy_error, AzureError::Nonsense { .. }) && proxy_error.outcome_unknown(),
        "{proxy_error:?}"
    );
    let result = dps.bulk_enrollments(&dps::BulkMode::Create, &items).await.unwrap();
    assert_eq!(result.errors[0].registration_id, None);
    assert!(dps.bulk_enrollments(&dps::BulkMode::Create, &items).await.unwrap().is_successful);
    bed.server.take_requests();

    let one_group = dps::EnrollmentGroup::new(group("group-1"), dps::Attestation::symmetric_made_by_dps());
    assert!(dps.bulk_groups(&dps::BulkMode::Create, &[one_group]).await.unwrap().is_successful);
    let request = take_request(&bed);
    assert_eq!(request_line(&request), "POST /enrollmentGroups?api-version=2026-11-01");
    assert_eq!(String::from_utf8(request.body).unwrap(), body!("dps/bulk_groups_request.json"));
}

#[tokio::test]
async fn hub_requests_match_rest_api() {
    let bed = WireBed::new().await;
    let hub = bed.hub();

    bed.server.enqueue([json(200, body!("hub/identity.json"))]);
    let identity = hub.identity(&device("dev#1?x%y")).await.unwrap();
    let request = take_request(&bed);
    assert_eq!(request_line(&request), "GET /devices/dev%231%3Fx%25y?api-version=2021-04-12");
    assert_eq!(request.header("host"), Some(HUB));
    assert!(!identity.is_enabled());

    let created = body!("hub/identity.json").replace("dev#1?x%y", "dev-1");
    bed.server.enqueue([json(200, created), json(200, body!("hub/identity.json"))]);
    hub.put_identity(&hub::Identity::new(device("dev-1")), &IfMatch::Absent).await.unwrap();
    let request = take_request(&bed);
    assert_json_body(&request, body!("hub/identity_create_request.json"));
    assert_eq!(
        (request_line(&request).as_str(), request.header("if-match")),
        ("PUT /devices/dev-1?api-version=2021-04-12", None)
    );
    hub.put_identity(&identity, &etag("MTIzNDU2")).await.unwrap();
    let request = take_request(&bed);
    assert_eq!(request.header("if-match"), Some("\"MTIzNDU2\""));
    assert_json_body(&request, body!("hub/identity.json"));

    bed.server.enqueue([crate::faults::no_content()]);
    hub.delete_identity(&device("dev-1"), &IfMatch::Any).await.unwrap();
    let request = take_request(&bed);
    assert_eq!(
        (request_line(&request).as_str(), request.header("if-match")),
        ("DELETE /devices/dev-1?api-version=2021-04-12", Some("*"))
    );

    bed.server.enqueue([
        json(200, body!("hub/twin.json")),
        json(200, body!("hub/twin.json")),
        json(200, body!("hub/twin.json")),
        json(200, body!("hub/statistics_devices.json")),
        json(200, body!("hub/statistics_service.json")),
    ]);
    let twin = hub.twin(&device("dev-1")).await.unwrap();
    assert_eq!(twin.version, Some(2));
    let change =
        hub::TwinChange { tags: Some(value!({"stamp": null})), desired: Some(value!({"interval": 60})) };
    hub.patch_twin(&device("dev-1"), &change, &etag("AAAAAAAAAAE=")).await.unwrap();
    hub.patch_twin(&device("dev-1"), &change, &IfMatch::Absent).await.unwrap();
    assert_eq!(hub.device_statistics().await.unwrap().disabled_device_count, 3);
    assert_eq!(hub.service_statistics().await.unwrap().connected_device_count, 5);
    let requests = bed.server.take_requests();
    let lines: Vec<String> = requests.iter().map(request_line).collect();
    assert_eq!(
        lines,
        [
            "GET /twins/dev-1?api-version=2021-04-12",
            "PATCH /twins/dev-1?api-version=2021-04-12",
            "PATCH /twins/dev-1?api-version=2021-04-12",
            "GET /statistics/devices?api-version=2021-04-12",
            "GET /statistics/service?api-version=2021-04-12",
        ]
    );
    assert_json_body(&requests[1], body!("hub/twin_patch_request.json"));
    assert_eq!(
        (requests[1].header("if-match"), requests[2].header("if-match")),
        (Some("\"AAAAAAAAAAE=\""), None)
    );

    for bad in [
        hub::TwinChange::default(),
        hub::TwinChange { tags: Some(value!([1])), desired: None },
        hub::TwinChange { tags: None, desired: Some(value!(null)) },
    ] {
        let error = hub.patch_twin(&device("dev-1"), &bad, &IfMatch::Any).await.unwrap_err();
        assert_matches!(error, AzureError::Invalid { .. });
    }
}

#[tokio::test]
async fn direct_method_returns_device_response_or_hub_error() {
    let bed = WireBed::new().await;
    let hub = bed.hub();
    let call = hub::MethodCall {
        payload: value!({"delay": 5}),
        response_timeout_s: Some(30),
        connect_timeout_s: Some(0),
        ..hub::MethodCall::new("reboot")
    };

    bed.server.enqueue([json(200, body!("hub/method_reply.json"))]);
    let response = hub.invoke(&device("dev-1"), &call).await.unwrap();
    assert_eq!((response.status, response.payload), (418, value!({"said": "no"})));
    let request = take_request(&bed);
    assert_eq!(request_line(&request), "POST /twins/dev-1/methods?api-version=2021-04-12");
    assert_eq!(String::from_utf8(request.body).unwrap(), body!("hub/method_request.json"));

    bed.server.enqueue([
        json(404, body!("hub/error_404103_nested.json")).with_header("iothub-errorcode", "DeviceNotOnline"),
        json(404, body!("hub/error_404001_nested.json")).with_header("iothub-errorcode", "DeviceNotFound"),
    ]);
    let offline = hub.invoke(&device("dev-1"), &call).await.unwrap_err();
    assert!(matches!(offline, AzureError::NotOnline { .. }) && !offline.outcome_unknown());
    let absent = hub.invoke(&device("dev-1"), &call).await.unwrap_err();
    assert!(absent.is_missing(Missing::Device) && !absent.is_retryable());
    assert_eq!(bed.server.take_requests().len(), 2, "neither is retried");

    let with_timeouts = |response: u32, connect: u32| hub::MethodCall {
        response_timeout_s: Some(response),
        connect_timeout_s: Some(connect),
        ..hub::MethodCall::new("reboot")
    };
    let large =
        hub::MethodCall { payload: "x".repeat(hub::PAYLOAD_BYTES_MAX).into(), ..with_timeouts(30, 0) };
    for bad in
        [with_timeouts(4, 0), with_timeouts(301, 0), with_timeouts(300, 301), hub::MethodCall::new(""), large]
    {
        let error = hub.invoke(&device("dev-1"), &bad).await.unwrap_err();
        assert_matches!(error, AzureError::Invalid { .. });
    }
    assert!(bed.server.requests().is_empty());

    bed.server.enqueue([json(200, r#"{"status":200}"#)]);
    hub.invoke(&device("dev-1"), &with_timeouts(5, 300)).await.expect("the two timeouts are independent");
}

#[tokio::test]
async fn query_requests_match_rest_api() {
    let bed = WireBed::new().await;
    bed.server.enqueue([
        json(200, "[]").with_header("x-ms-item-type", "Enrollment"),
        json(200, "[]").with_header("x-ms-item-type", "enrollmentgroup"),
        json(200, "[]").with_header("x-ms-item-type", "DeviceRegistration"),
        json(200, "[]").with_header("x-ms-item-type", "Twin"),
        json(200, r#"[{"n":1}]"#).with_header("x-ms-item-type", "Raw"),
    ]);
    let (dps, hub) = (bed.dps(), bed.hub());
    let text = Query::new("SELECT * FROM enrollments");
    assert_eq!(dps.enrollments(text).try_collect::<Vec<_>>().await.unwrap()[0].items.len(), 0);
    dps.groups(Query::all()).try_collect::<Vec<_>>().await.unwrap();
    dps.registrations(&group("group-1"), Query::all()).try_collect::<Vec<_>>().await.unwrap();
    hub.twins(Query::new("SELECT * FROM devices")).try_collect::<Vec<_>>().await.unwrap();
    let rows: Vec<_> = hub.rows(Query::new("SELECT COUNT() AS n FROM devices")).try_collect().await.unwrap();
    assert_eq!(rows[0].items[0]["n"], 1);
    let requests = bed.server.take_requests();
    assert_eq!(String::from_utf8(requests[0].body.clone()).unwrap(), body!("dps/query_request.json"));
    let lines: Vec<String> = requests.iter().map(request_line).collect();
    assert_eq!(
        lines,
        [
            "POST /enrollments/query?api-version=2026-11-01",
            "POST /enrollmentGroups/query?api-version=2026-11-01",
            "POST /registrations/group-1/query?api-version=2026-11-01",
            "POST /devices/query?api-version=2021-04-12",
            "POST /devices/query?api-version=2021-04-12",
        ]
    );
}

#[tokio::test]
async fn traffic_manager_uses_arm_with_bearer_token() {
    let arm = traffic_manager::ARM_HOST;
    let bed = crate::tls::test_bed(&[arm], |endpoints, address| endpoints.at(host(arm), address)).await;
    let name = |text: &str| ArmName::new(text).unwrap();
    let profile_name = traffic_manager::ProfileName {
        subscription: name("sub-1"),
        resource_group: name("group(1)"),
        profile: name("stamps"),
    };
    let credential = Credential::bearer(NumberedTokens::new(), ARM_SCOPE);
    let service = traffic_manager::Service::new(bed.client.clone(), host(arm), credential, profile_name);
    let kind = traffic_manager::EndpointKind::External;

    bed.server.enqueue([
        json(200, body!("arm/endpoint.json")),
        json(200, body!("arm/endpoint.json")),
        json(200, body!("arm/endpoint.json")),
        json(200, body!("arm/profile.json")),
        json(404, body!("arm/error_404.json")),
    ]);
    let endpoint = service.endpoint(&kind, &name("stamp-a")).await.unwrap();
    assert_eq!(endpoint.properties.unknown.get("endpointMonitorStatus"), Some(&value!("Online")));
    let disable = traffic_manager::EndpointChange {
        status: Some(traffic_manager::EndpointStatus::Disabled),
        ..Default::default()
    };
    service.patch_endpoint(&kind, &name("stamp-a"), &disable).await.unwrap();
    let reweight = traffic_manager::EndpointChange { weight: Some(250), ..Default::default() };
    service.patch_endpoint(&kind, &name("stamp-a"), &reweight).await.unwrap();
    let profile = service.profile().await.unwrap();
    assert_eq!(profile.properties.dns_config.as_ref().unwrap().ttl, Some(60));
    let error = service.profile().await.unwrap_err();
    assert!(error.is_missing(Missing::Profile));

    let requests = bed.server.take_requests();
    let base = "/subscriptions/sub-1/resourceGroups/group%281%29/providers/Microsoft.Network/trafficmanagerprofiles/stamps";
    let endpoint = format!("{base}/ExternalEndpoints/stamp-a?api-version=2022-04-01");
    let profile = format!("{base}?api-version=2022-04-01");
    let expected = [
        format!("GET {endpoint}"),
        format!("PATCH {endpoint}"),
        format!("PATCH {endpoint}"),
        format!("GET {profile}"),
        format!("GET {profile}"),
    ];
    assert_eq!(requests.iter().map(request_line).collect::<Vec<_>>(), expected);
    assert_json_body(&requests[1], body!("arm/endpoint_disable_request.json"));
    assert_json_body(&requests[2], body!("arm/endpoint_reweight_request.json"));
    assert!(requests.iter().all(|request| request.header("authorization") == Some("Bearer token-1")));
    assert!(requests.iter().all(|request| request.header("host") == Some(arm)));

    for bad in [
        traffic_manager::EndpointChange::default(),
        traffic_manager::EndpointChange { weight: Some(0), ..Default::default() },
        traffic_manager::EndpointChange { priority: Some(1_001), ..Default::default() },
    ] {
        let error = service.patch_endpoint(&kind, &name("stamp-a"), &bad).await.unwrap_err();
        assert_matches!(error, AzureError::Invalid { .. });
    }
}

#[tokio::test]
async fn client_errors_are_classified_and_not_retried() {
    let bed = WireBed::new().await;
    bed.server.enqueue([
        json(409, body!("dps/error_409201.json")),
        json(412, r#"{"errorCode":412001,"message":"Precondition failed."}"#),
        json(404, body!("dps/error_404201.json")),
        json(403, r#"{"errorCode":403000,"message":"no"}"#),
    ]);
    let new =
        dps::IndividualEnrollment::new(registration("dev-1"), dps::Attestation::symmetric_made_by_dps());
    let dps = bed.dps();
    let error = dps.put_enrollment(&new, &IfMatch::Absent).await.unwrap_err();
    assert_matches!(error, AzureError::Conflict { conflicting: Conflicting::Enrollment, .. });
    let error = dps.put_enrollment(&new, &etag("ImEi")).await.unwrap_err();
    assert_matches!(error, AzureError::PreconditionFailed { .. });
    let error = dps.enrollment(&registration("dev-1")).await.unwrap_err();
    assert!(error.is_missing(Missing::Enrollment));
    let error = dps.enrollment(&registration("dev-1")).await.unwrap_err();
    assert_matches!(error, AzureError::Forbidden { .. });
    assert_eq!(bed.server.requests().len(), 4, "none is retried");
}
