//! A minimal fake of DPS and two hubs. It shows that the scenario can pass, and that it detects each injected
//! bug.

mod device_api;
mod hub_api;
mod rules;
mod service_api;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use berth_azure::KeySource;
use berth_azure::id::{DeviceId, HostName, IdScope};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::scenarios::{self, Controls, Presence};
use crate::test_bed::{Action, DPS, HUB, KEY, RecordedRequest, WireBed, host};
use rules::InjectedBug;

const HUB_B: &str = "hub-b.azure-devices.net";
const SCOPE: &str = "0ne00000001";
/// Bytes 31 to 0.
const OTHER_KEY: &str = "Hx4dHBsaGRgXFhUUExIREA8ODQwLCgkIBwYFBAMCAQA=";

/// JSON resources by ID.
type Resources = BTreeMap<String, Value>;

#[derive(Default)]
struct FakeState {
    bug: Option<InjectedBug>,
    counter: u64,
    enrollments: Resources,
    groups: Resources,
    registrations: Resources,
    /// Identities and twins of each hub, by host.
    hubs: BTreeMap<String, (Resources, Resources)>,
    online: BTreeSet<String>,
    throttled: BTreeSet<String>,
    is_slow: bool,
    /// Number of remaining polls that return `assigning`, by registration ID.
    pending_polls: BTreeMap<String, u32>,
}

/// HTTP status and body.
type JsonResponse = (u16, Value);

impl FakeState {
    fn etag(&mut self) -> String {
        self.counter += 1;
        STANDARD.encode(format!("\"{}\"", self.counter))
    }

    fn key(&mut self) -> String {
        self.counter += 1;
        STANDARD.encode(format!("{:032}", self.counter))
    }

    fn has_bug(&self, bug: InjectedBug) -> bool {
        self.bug == Some(bug)
    }
}

fn handle(state: &mut FakeState, request: &RecordedRequest) -> Action {
    let host_name = request.header("host").unwrap_or_default().to_owned();
    let path = request.path.split('?').next().unwrap_or_default();
    let segments: Vec<String> = path
        .split('/')
        .skip(1)
        .map(|segment| percent_encoding::percent_decode_str(segment).decode_utf8().unwrap().into_owned())
        .collect();
    let segments: Vec<&str> = segments.iter().map(String::as_str).collect();
    if state.throttled.remove(&host_name) {
        return crate::test_bed::json(429, r#"{"errorCode":429001,"message":"throttled"}"#);
    }
    if host_name == DPS || host_name == HUB || host_name == HUB_B {
        let is_authenticated =
            rules::is_signed(request, &host_name, KEY) || state.has_bug(InjectedBug::AnyKey);
        if !is_authenticated {
            return crate::test_bed::json(401, r#"{"errorCode":401002,"message":"Unauthorized"}"#);
        }
    }
    if segments.last() == Some(&"query") {
        return service_api::query(state, request, &host_name, &segments);
    }
    let (status, body) = match host_name.as_str() {
        DPS => service_api::handle(state, request, &segments),
        HUB | HUB_B => hub_api::handle(state, request, &host_name, &segments),
        _ => device_api::handle(state, request, &segments),
    };
    if status == 204 {
        return crate::faults::no_content();
    }
    let action = crate::test_bed::json(status, body.to_string());
    match body.get("hubName").and_then(Value::as_str) {
        Some(name) => action.with_header("iothub-errorcode", name),
        None => action,
    }
}

struct FakeControls(Arc<Mutex<FakeState>>);

impl Controls for FakeControls {
    fn set_presence<'a>(
        &'a self,
        _hub: &'a HostName,
        device: &'a DeviceId,
        presence: Presence,
    ) -> BoxFuture<'a, Result<(), String>> {
        let mut state = self.0.lock();
        match presence {
            Presence::Echoes => state.online.insert(device.to_string()),
            Presence::Offline => state.online.remove(device.as_str()),
        };
        Box::pin(async { Ok(()) })
    }

    fn assign_slowly(&self, slowly: bool) -> BoxFuture<'_, Result<(), String>> {
        self.0.lock().is_slow = slowly;
        Box::pin(async { Ok(()) })
    }

    fn throttle_once<'a>(&'a self, host: &'a HostName) -> BoxFuture<'a, Result<(), String>> {
        self.0.lock().throttled.insert(host.to_string());
        Box::pin(async { Ok(()) })
    }

    fn refresh_index<'a>(&'a self, _hub: &'a HostName) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }
}

/// Runs the scenario against the fake, with an optional bug.
async fn run_scenario(bug: Option<InjectedBug>) -> Result<Vec<&'static str>, scenarios::StepError> {
    let state = Arc::new(Mutex::new(FakeState { bug, ..FakeState::default() }));
    state.lock().hubs = [(HUB.to_owned(), Default::default()), (HUB_B.to_owned(), Default::default())].into();
    let server_state = Arc::clone(&state);
    let certificates = crate::tls::issue_certificates(&[DPS, HUB, HUB_B, berth_azure::dps::GLOBAL_HOST]);
    let server = crate::test_bed::ScriptedServer::with_handler(certificates.acceptor, move |request| {
        handle(&mut server_state.lock(), request)
    })
    .await;
    let endpoints = berth_azure::Endpoints::public()
        .all_at(host(&server.address().to_string()))
        .trust_pem(certificates.authority_pem.as_bytes())
        .unwrap();
    let bed = WireBed::with_endpoints(server, endpoints.clone(), 4);
    let connection_string = |file: &str, name: &str, key: &str| {
        KeySource::File(
            bed.file(file, &format!("HostName={name};SharedAccessKeyName=all;SharedAccessKey={key}")),
        )
    };
    let scenario = scenarios::ScenarioTarget {
        endpoints,
        clock: Arc::new(bed.clock.clone()),
        dps: connection_string("dps", DPS, KEY),
        dps_wrong_key: connection_string("stranger", DPS, OTHER_KEY),
        device_host: host(berth_azure::dps::GLOBAL_HOST),
        id_scope: IdScope::new(SCOPE).unwrap(),
        hubs: [connection_string("a", HUB, KEY), connection_string("b", HUB_B, KEY)],
        controls: Arc::new(FakeControls(state)),
    };
    scenarios::run(&scenario).await
}

#[tokio::test]
async fn scenario_passes_without_bugs() {
    let completed = run_scenario(None).await.unwrap_or_else(|failed| panic!("{failed}"));
    assert_eq!(completed.len(), scenarios::steps().len());
}

#[tokio::test]
async fn each_bug_fails_at_expected_step() {
    for (bug, step) in rules::BUGS {
        let failed = run_scenario(Some(bug)).await.expect_err(&format!("{bug:?} was not detected"));
        assert_eq!(failed.step, step, "{bug:?}: {failed}");
    }
}

fn error_response(status: u16, code: u32, message: &str) -> JsonResponse {
    (status, json!({"errorCode": code, "trackingId": "0f1e2d3c", "message": message}))
}
