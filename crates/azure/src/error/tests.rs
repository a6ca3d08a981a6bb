use std::assert_matches;

use http::{HeaderMap, StatusCode};
use proptest::prelude::*;

use super::*;

fn parse_error(
    resource_kind: ResourceKind,
    status: u16,
    headers: &[(&'static str, &str)],
    body: &[u8],
) -> AzureError {
    let mut map = HeaderMap::new();
    for (name, value) in headers {
        map.insert(*name, value.parse().unwrap());
    }
    let place = CallTarget { operation: "try", host: HostName::new("hub-a.azure-devices.net").unwrap() };
    let status = StatusCode::from_u16(status).unwrap();
    let now = Duration::from_secs(1_767_225_600);
    AzureError::from_response(
        place,
        resource_kind,
        ErrorResponse { status, headers: &map, body, now, attempts: 1 },
    )
}

macro_rules! body {
    ($name:literal) => {
        include_bytes!(concat!("../../tests/bodies/", $name))
    };
}

const TRACKING: &str = "0f1e2d3c4b5a69788796a5b4c3d2e1f0";

#[test]
fn missing_and_offline_devices_are_distinguished() {
    let plain = parse_error(
        ResourceKind::Device,
        404,
        &[("iothub-errorcode", "DeviceNotFound")],
        body!("hub/error_404001.json"),
    );
    assert!(plain.is_missing(Missing::Device), "{plain:?}");
    assert_eq!(plain.code(), Some(404_001));
    let details = plain.details().unwrap();
    assert_eq!(
        (details.message.as_str(), details.tracking_id.as_deref()),
        ("sensor-thl-001", Some("0f1e2d3c4b5a69788796a5b4c3d2e1f0-G:0"))
    );

    let nested = parse_error(ResourceKind::Device, 404, &[], body!("hub/error_404001_nested.json"));
    assert!(nested.is_missing(Missing::Device), "{nested:?}");
    assert_eq!(nested.details().unwrap().tracking_id.as_deref(), Some(TRACKING));

    for (headers, body) in [
        (&[("iothub-errorcode", "DeviceNotOnline")][..], &body!("hub/error_404103_nested.json")[..]),
        (&[], &body!("hub/error_404103_nested.json")[..]),
        (&[], &body!("hub/error_404103_older.json")[..]),
        (&[("iothub-errorcode", "DeviceNotOnline")], b"not json"),
    ] {
        let error = parse_error(ResourceKind::Device, 404, headers, body);
        assert_matches!(error, AzureError::NotOnline { .. });
        assert_eq!(error.code(), Some(404_103));
        assert!(!error.outcome_unknown());
    }
}

#[test]
fn all_error_formats_are_parsed() {
    let error = parse_error(
        ResourceKind::Enrollment,
        404,
        &[("x-ms-request-id", "8ad0463c")],
        body!("dps/error_404201.json"),
    );
    assert!(error.is_missing(Missing::Enrollment));
    let details = error.details().unwrap();
    assert_eq!(details.tracking_id.as_deref(), Some("8ad0463c-0000-4b7f-9c1e-2f6a5d4c3b2a"));
    assert_eq!(
        (details.request_id.as_deref(), details.message.as_str()),
        (Some("8ad0463c"), "Enrollment not found.")
    );

    let error = parse_error(ResourceKind::Enrollment, 404, &[], body!("dps/error_404204.json"));
    assert!(error.is_missing(Missing::EnrollmentGroup));
    let error = parse_error(ResourceKind::Enrollment, 409, &[], body!("dps/error_409201.json"));
    assert_matches!(error, AzureError::Conflict { conflicting: Conflicting::Enrollment, .. });
    assert!(!error.is_retryable());
    let error = parse_error(ResourceKind::EnrollmentGroup, 409, &[], body!("device/error_409203.json"));
    assert_matches!(error, AzureError::Conflict { conflicting: Conflicting::Registration, .. });
    assert!(error.is_retryable());
    let error = parse_error(ResourceKind::Enrollment, 401, &[], body!("dps/error_401002.json"));
    assert_matches!(error, AzureError::Unauthorized { .. });
    let error =
        parse_error(ResourceKind::Enrollment, 429, &[("retry-after", "7")], body!("dps/error_429001.json"));
    assert!(matches!(error, AzureError::Throttled { .. }) && error.is_retryable());
    assert_eq!(error.retry_after(), Some(Duration::from_secs(7)));

    let error = parse_error(ResourceKind::Device, 409, &[], body!("hub/error_409301_bare.json"));
    assert_matches!(error, AzureError::Conflict { conflicting: Conflicting::Module, .. });
    let error = parse_error(ResourceKind::Device, 409, &[], body!("hub/error_409001.json"));
    assert_matches!(error, AzureError::Conflict { conflicting: Conflicting::Device, .. });
    let error = parse_error(ResourceKind::Device, 412, &[], body!("hub/error_412.json"));
    assert_matches!(error, AzureError::PreconditionFailed { .. });
    assert_eq!(error.code(), Some(412_001));
    let error = parse_error(ResourceKind::Device, 401, &[], body!("hub/error_401.json"));
    assert_eq!(error.code(), Some(401_002));
    let error = parse_error(ResourceKind::Other, 400, &[], body!("hub/error_400.json"));
    assert!(matches!(error, AzureError::Refused { .. }) && error.code() == Some(400_004));

    let error = parse_error(ResourceKind::Profile, 404, &[], body!("arm/error_404.json"));
    assert!(error.is_missing(Missing::Profile));
    assert_eq!(error.details().unwrap().name.as_deref(), Some("ResourceNotFound"));
    let error = parse_error(ResourceKind::Profile, 403, &[], body!("arm/error_403.json"));
    assert_matches!(error, AzureError::Forbidden { .. });
}

#[test]
fn retry_delay_is_read_from_seconds_date_or_message() {
    let body = body!("hub/error_429.json");
    let in_message =
        parse_error(ResourceKind::Device, 429, &[("iothub-errorcode", "ThrottlingBacklogTimeout")], body);
    assert_eq!((in_message.code(), in_message.retry_after()), (Some(429_003), Some(Duration::from_secs(10))));
    let date =
        parse_error(ResourceKind::Device, 503, &[("retry-after", "Thu, 01 Jan 2026 00:00:30 GMT")], b"");
    assert_eq!(date.retry_after(), Some(Duration::from_secs(30)));
    let past =
        parse_error(ResourceKind::Device, 503, &[("retry-after", "Thu, 01 Jan 1998 00:00:30 GMT")], b"");
    assert_eq!(past.retry_after(), Some(Duration::ZERO));
    for too_long in ["3601", "18446744073709551615", "Fri, 01 Jan 2027 00:00:30 GMT"] {
        let error = parse_error(ResourceKind::Device, 503, &[("retry-after", too_long)], b"");
        assert_eq!(error.retry_after(), Some(RETRY_AFTER_TOLD_MAX), "{too_long}");
    }
    for invalid in ["soon", "-1", "1.5", ""] {
        assert_eq!(
            parse_error(ResourceKind::Device, 503, &[("retry-after", invalid)], b"").retry_after(),
            None
        );
    }
}

#[test]
fn header_name_overrides_body_code() {
    let body = br#"{"errorCode":404001,"message":"m"}"#;
    let error = parse_error(ResourceKind::Device, 404, &[("iothub-errorcode", "DeviceNotOnline")], body);
    assert_matches!(error, AzureError::NotOnline { .. });
}

#[test]
fn code_that_contradicts_status_is_ignored() {
    let body = br#"{"errorCode":404001,"message":"m"}"#;
    let error = parse_error(ResourceKind::Device, 503, &[], body);
    assert!(matches!(error, AzureError::Unavailable { .. }) && error.outcome_unknown());
}

#[test]
fn challenge_key_is_redacted() {
    let error = parse_error(ResourceKind::Registration, 401, &[], body!("device/error_401_challenge.json"));
    let output = format!("{error} {error:?}");
    assert!(!output.contains("AAEC"), "{output}");
}

#[test]
fn missing_resource_is_inferred_without_code() {
    for (resource_kind, missing) in [
        (ResourceKind::Profile, Missing::Profile),
        (ResourceKind::Endpoint, Missing::Endpoint),
        (ResourceKind::Other, Missing::Other),
    ] {
        let body = br#"{"error":{"code":"ResourceNotFound","message":"m"}}"#;
        assert!(parse_error(resource_kind, 404, &[], body).is_missing(missing));
    }
    for header in ["iothub-errorcode", "x-ms-error-code"] {
        let error = parse_error(ResourceKind::Device, 404, &[(header, "SomethingNew")], b"");
        assert!(error.is_missing(Missing::Device), "{error:?}");
    }
    let body = br#"{"error":{"code":"ParentResourceNotFound","message":"m"}}"#;
    assert!(parse_error(ResourceKind::Endpoint, 404, &[], body).is_missing(Missing::Profile));
    let body = br#"{"error":{"code":"ResourceGroupNotFound","message":"m"}}"#;
    assert!(parse_error(ResourceKind::Endpoint, 404, &[], body).is_missing(Missing::ResourceGroup));
}

#[test]
fn proxy_404_is_not_treated_as_not_found() {
    let resource_kinds = [
        ResourceKind::Device,
        ResourceKind::Enrollment,
        ResourceKind::EnrollmentGroup,
        ResourceKind::Registration,
        ResourceKind::Operation,
        ResourceKind::Profile,
        ResourceKind::Endpoint,
        ResourceKind::Other,
    ];
    let pages: [&[u8]; 10] = [
        b"<html>404 Not Found</html>",
        b"",
        b"null",
        br#"{"message":"no Route matched with those values"}"#,
        br#"{"code":"not_found","message":"m"}"#,
        br#"{"statusCode":404,"message":"Resource not found"}"#,
        br#"{"code":404,"message":"m"}"#,
        br#"{"errorCode":500001,"message":"m"}"#,
        br#"{"Message":"ErrorCode:ServerError;m"}"#,
        br#"{"error":{"message":"m"}}"#,
    ];
    for resource_kind in resource_kinds {
        for page in pages {
            let error = parse_error(resource_kind, 404, &[("server", "nginx")], page);
            assert_matches!(error, AzureError::Nonsense { status: 404, .. }, "{page:?}: {error:?}");
            assert!(error.outcome_unknown() && !error.is_retryable());
        }
        let error = parse_error(resource_kind, 409, &[], b"<html>");
        assert_matches!(error, AzureError::Conflict { conflicting: Conflicting::Other, .. });
    }
    let error = parse_error(ResourceKind::Device, 404, &[("iothub-errorcode", "ServerError")], b"");
    assert_matches!(error, AzureError::Nonsense { .. });
}

#[test]
fn error_code_determines_missing_resource() {
    for (code, missing) in [
        (404_001, Missing::Device),
        (404_002, Missing::Job),
        (404_010, Missing::Module),
        (404_201, Missing::Enrollment),
        (404_202, Missing::Registration),
        (404_203, Missing::Operation),
        (404_204, Missing::EnrollmentGroup),
        (404_205, Missing::Other),
        (404_206, Missing::Other),
        (404_207, Missing::Other),
        (404_208, Missing::Other),
        (404_209, Missing::Other),
        (404_210, Missing::LinkedHub),
        (404_211, Missing::Other),
        (404_777, Missing::Other),
    ] {
        let body = format!(r#"{{"errorCode":{code},"message":"m"}}"#);
        for resource_kind in [ResourceKind::Device, ResourceKind::Enrollment, ResourceKind::Registration] {
            let error = parse_error(resource_kind, 404, &[], body.as_bytes());
            assert!(error.is_missing(missing), "{error:?}");
        }
    }
}

#[test]
fn message_names_operation_host_and_cause() {
    let error = parse_error(ResourceKind::Enrollment, 404, &[], body!("dps/error_404201.json"));
    assert_eq!(
        error.to_string(),
        "enrollment not found: try at hub-a.azure-devices.net (HTTP 404, code 404201): Enrollment not found.; tracking \
         ID 8ad0463c-0000-4b7f-9c1e-2f6a5d4c3b2a"
    );
}

proptest! {
    #[test]
    fn arbitrary_response_does_not_panic(
        status in 400_u16..600,
        body in proptest::collection::vec(any::<u8>(), 0..200),
        text in "[{}\":,a-zA-Z0-9;\\\\ \\[\\]]{0,120}",
        name in "[ -~]{0,40}",
    ) {
        let headers = [("iothub-errorcode", name.as_str()), ("retry-after", name.as_str())];
        let _ = parse_error(ResourceKind::Device, status, &headers, &body).to_string();
        let nested = format!("{{\"Message\":{}}}", serde_json::to_string(&text).unwrap());
        let _ = parse_error(ResourceKind::Device, status, &headers, nested.as_bytes()).to_string();
        let _ = parse_error(ResourceKind::Device, status, &[], text.as_bytes()).to_string();
    }

    #[test]
    fn error_length_is_bounded(length in 0_usize..100_000, quoted in any::<bool>()) {
        let long = "wörd ".repeat(length / 5);
        let body = if quoted { format!("{{\"message\":\"{long}\",\"trackingId\":\"{long}\"}}") } else { long };
        let error = parse_error(ResourceKind::Device, 500, &[], body.as_bytes());
        prop_assert!(error.to_string().len() < 4_096);
    }
}
