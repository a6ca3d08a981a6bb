//! Reports verified through the real Azure client, against a stub HTTP server.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_proto::v1::{DriftClass, HubObservation, NegativeKind, ReportFinding};
use berth_server::config::{AzureSettings, Settings};
use berth_server::run::Dependencies;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;

use super::bed::{SCOPE, hub_of, negative_of, topology};
use crate::{HUB_1, HUB_2, TestNode, apply, assignment};
use berth_proto::v1;

const DPS: &str = "dps.example";
/// Bytes 0 to 31.
const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

/// Status, `Retry-After` value and body, keyed by host and path.
type StubResponses = Arc<Mutex<BTreeMap<String, (u16, &'static str, String)>>>;

async fn start_stub(responses: StubResponses) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let handler = move |request: http::Request<Incoming>| {
        let host = request.headers().get("host").and_then(|host| host.to_str().ok()).unwrap_or_default();
        let is_signed = request.headers().get("authorization").is_some_and(|value| {
            value.to_str().is_ok_and(|text| text.starts_with("SharedAccessSignature sr="))
        });
        let request_path = request.uri().path().to_owned();
        let found = responses.lock().get(&format!("{host}{request_path}")).cloned();
        async move {
            let (status, retry_after, body) = match found {
                _ if !is_signed => (401, "", String::new()),
                Some(found) => found,
                None => {
                    let code = if request_path.contains("/enrollments/") { 404_201 } else { 404_202 };
                    (404, "", format!(r#"{{"errorCode":{code},"trackingId":"t","message":"none"}}"#))
                }
            };
            let mut response = http::Response::builder()
                .status(status)
                .header("content-type", "application/json; charset=utf-8");
            if !retry_after.is_empty() {
                response = response.header("retry-after", retry_after);
            }
            response.body(body)
        }
    };
    let service = hyper::service::service_fn(handler);
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let http = hyper::server::conn::http1::Builder::new();
            tokio::spawn(http.serve_connection(TokioIo::new(socket), service.clone()));
        }
    });
    address
}

fn registration(id: &str, hub: &str) -> String {
    format!(
        r#"{{"registrationId":"{id}","createdDateTimeUtc":"2026-01-01T00:00:00Z","assignedHub":"{hub}","deviceId":"{id}","status":"assigned","substatus":"initialAssignment","lastUpdatedDateTimeUtc":"2026-01-01T00:00:01.1234567Z","etag":"\"1\""}}"#
    )
}

fn identity(id: &str, status: &str) -> String {
    format!(r#"{{"deviceId":"{id}","generationId":"1","etag":"MQ==","status":"{status}"}}"#)
}

#[tokio::test(flavor = "multi_thread")]
async fn reports_are_verified_by_dps_and_the_hub() {
    let responses = StubResponses::default();
    let address = start_stub(Arc::clone(&responses)).await;
    let dir = tempfile::tempdir().unwrap();
    let credential = |host: &str| {
        let path = dir.path().join(host);
        let text = format!("HostName={host};SharedAccessKeyName=berth;SharedAccessKey={KEY}");
        std::fs::write(&path, text).unwrap();
        format!("file:{}", path.display())
    };
    let settings = Settings {
        azure: AzureSettings {
            plain_http: Some(true),
            addresses: Some([DPS, HUB_1].map(|host| (host.to_owned(), address.clone())).into()),
            hub_credentials: Some([(HUB_1.to_owned(), credential(HUB_1))].into()),
            ..AzureSettings::default()
        },
        ..Settings::default()
    };
    let mut server = TestNode::with_settings(settings, Dependencies::default()).await;
    let mut desired = topology();
    desired.scopes[0].credential_ref = Some(credential(DPS));
    server.topology.apply(apply(desired)).await.unwrap();

    let put = |path: String, status: u16, retry_after: &'static str, body: String| {
        responses.lock().insert(path, (status, retry_after, body));
    };
    let dps_path = |id: &str| format!("{DPS}/registrations/{id}");
    let hub_path = |id: &str| format!("{HUB_1}/devices/{id}");
    put(format!("{DPS}/enrollments/query"), 200, "", "[]".to_owned());
    put(dps_path("fine"), 200, "", registration("fine", HUB_1));
    put(hub_path("fine"), 200, "", identity("fine", "enabled"));
    put(dps_path("barred"), 200, "", registration("barred", HUB_1));
    put(hub_path("barred"), 200, "", identity("barred", "disabled"));
    put(dps_path("gone"), 200, "", registration("gone", HUB_1));
    let gone = r#"{"Message":"ErrorCode:DeviceNotFound;gone","ExceptionMessage":"Tracking ID:t"}"#;
    put(hub_path("gone"), 404, "", gone.to_owned());
    put(hub_path("unknown"), 404, "", gone.to_owned());
    put(dps_path("pending"), 200, "", registration("pending", HUB_2));
    put(dps_path("half"), 200, "", r#"{"registrationId":"half","status":"assigned"}"#.to_owned());
    put(dps_path("other"), 200, "", registration("another-id", HUB_1));
    put(dps_path("page"), 200, "", "<html>".to_owned());
    put(
        dps_path("slow"),
        429,
        "17",
        r#"{"errorCode":429001,"trackingId":"t","message":"throttled"}"#.to_owned(),
    );

    for (device, finding, drift) in [
        ("fine", ReportFinding::Confirmed, DriftClass::Unspecified),
        ("barred", ReportFinding::Changed, DriftClass::Unspecified),
        ("gone", ReportFinding::Negative, DriftClass::Missing),
        ("pending", ReportFinding::Drift, DriftClass::Pending),
        ("half", ReportFinding::NotVerified, DriftClass::Unspecified),
        ("other", ReportFinding::NotVerified, DriftClass::Unspecified),
        ("page", ReportFinding::NotVerified, DriftClass::Unspecified),
        ("unknown", ReportFinding::Negative, DriftClass::Orphan),
        ("slow", ReportFinding::NotVerified, DriftClass::Unspecified),
    ] {
        let row = v1::DeviceAssignment { scope: SCOPE.to_owned(), ..assignment(device, HUB_1) };
        let epoch = server.try_assign(row).await.unwrap().epoch;
        let request = v1::ReportRequest {
            device_id: device.to_owned(),
            hub: HUB_1.to_owned(),
            epoch,
            observation: HubObservation::NotFound as i32,
        };
        // The budget of a new leader may be spent for a moment.
        let response = loop {
            let response = server.lookups.report(request.clone()).await.unwrap().into_inner();
            if device == "gone" && response.finding() == ReportFinding::NotVerified {
                // The proof needs a second reading.
                tokio::time::sleep(response.retry_after.unwrap().try_into().unwrap()).await;
            } else if !response.problem.contains("budget") {
                break response;
            }
        };
        assert_eq!((response.finding(), response.drift()), (finding, drift), "{device}: {response:?}");
        assert!(!response.problem.contains(KEY), "{}", response.problem);
        match device {
            "barred" => assert_eq!(negative_of(&response).kind(), NegativeKind::Disabled),
            "gone" => assert_eq!(negative_of(&response).kind(), NegativeKind::Missing),
            "unknown" => assert_eq!(negative_of(&response).kind(), NegativeKind::Unknown),
            "slow" => assert_eq!(response.retry_after.unwrap().seconds, 17),
            _ => assert_eq!(hub_of(&response), HUB_1),
        }
    }
    server.stop().await;
}
