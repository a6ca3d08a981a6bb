//! The gateway, which serves several emulated hubs under one host name.

mod connections;
mod copies;
mod entra;
mod faults;
mod feedback;
mod holds;
mod hosts;
mod isolation;
mod keys;
mod lockouts;
mod messages;
mod modules;
mod order;
mod placement;
mod queries;
mod read_through;
mod rollback;
mod routing;
mod sdk_requests;
pub(crate) mod service_api;
mod standby;

use std::assert_matches;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use berth_azure::hub::{self, MethodCall, TwinChange};
use berth_azure::id::{DeviceId, HostName};
use berth_azure::{AzureError, Credential, Endpoints, KeySource, Missing, Query, Relay, System, Transport};
use berth_client::v1::{ImportChunk, ImportStart, RemoveRequest};
use berth_emulator::{Behaviour, Command, FailNext};
use berth_gateway::config::{AzureSettings, LimitSettings, Permission, PolicySettings, TlsSettings};
use berth_gateway::{Config, Gateway, Settings};
use berth_sim::{apply, simulated};
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use http::{HeaderMap, Method};
use tokio::time::Instant;

use crate::KEY;
use crate::bed::{AzureBed, DPS, HUBS, SCOPE, SILENT_DPS, emulator, ids};
use crate::scenarios::hub_reads::HubReads as _;

/// The gateway's host name.
const HOST: &str = "gateway.example";

struct GatewayTest {
    bed: AzureBed,
    gateway: Gateway,
    /// A gateway client with all permissions.
    app: hub::Service,
}

fn device(id: &str) -> DeviceId {
    DeviceId::new(id).unwrap()
}

/// Creates a gateway client that authenticates with a shared access policy.
pub(crate) fn app(bed: &AzureBed, gateway: &Gateway, policy: &str, key: &str) -> hub::Service {
    let address = HostName::new(&gateway.addresses().calls.to_string()).unwrap();
    app_with_endpoints(bed, Endpoints::public().plain_at(HostName::new(HOST).unwrap(), address), policy, key)
}

fn app_with_endpoints(bed: &AzureBed, endpoints: Endpoints, policy: &str, key: &str) -> hub::Service {
    let file = bed.dir.path().join(format!("app-{policy}-{}", key.get(..8).unwrap_or_default()));
    std::fs::write(&file, format!("HostName={HOST};SharedAccessKeyName={policy};SharedAccessKey={key}"))
        .unwrap();
    let (credential, host) =
        (Credential::connection_string(KeySource::File(file)), HostName::new(HOST).unwrap());
    let client = berth_azure::Client::new(
        Transport::with_connections(endpoints, 256).unwrap(),
        Arc::new(System::new()),
    );
    hub::Service::new(client.attempts(1), host, credential.unwrap())
}

pub(crate) fn settings(bed: &AzureBed) -> Settings {
    let dir = bed.dir.path();
    let key = dir.join("app.key");
    std::fs::write(&key, KEY).unwrap();
    let policy = |permissions: &[Permission]| PolicySettings {
        permissions: Some(permissions.to_vec()),
        primary_key: Some(format!("file:{}", key.display())),
        ..PolicySettings::default()
    };
    let all = [Permission::RegistryRead, Permission::RegistryWrite, Permission::ServiceConnect];
    let policies = [("owner", policy(&all)), ("reader", policy(&all[..1]))];
    let credential = |hub: &&str| ((*hub).to_owned(), format!("file:{}", dir.join(hub).display()));
    Settings {
        listen: Some("127.0.0.1:0".to_owned()),
        http_listen: Some("127.0.0.1:0".to_owned()),
        endpoints: Some(vec![bed.node.endpoint()]),
        hosts: Some(vec![HOST.to_owned()]),
        policies: Some(policies.map(|(name, policy)| (name.to_owned(), policy)).into_iter().collect()),
        azure: AzureSettings {
            all_at: Some(bed.azure.https_address().to_string()),
            authority_file: Some(dir.join("authorities.pem")),
            hub_credentials: Some(HUBS.iter().map(credential).collect()),
            ..AzureSettings::default()
        },
        ..Settings::default()
    }
}

impl GatewayTest {
    async fn start() -> Self {
        Self::with_settings(|_| ()).await
    }

    async fn with_settings(edit: impl FnOnce(&mut Settings)) -> Self {
        let bed = AzureBed::real_time(emulator(), 1).await;
        bed.run(Command::Throttle { enabled: false, factor: 1.0 }).await;
        Self::on(bed, edit).await
    }

    async fn on(bed: AzureBed, edit: impl FnOnce(&mut Settings)) -> Self {
        let mut settings = settings(&bed);
        edit(&mut settings);
        let gateway = Gateway::start(Config::from_settings(settings).unwrap()).await.unwrap();
        gateway.ready().await;
        let app = app(&bed, &gateway, "owner", KEY);
        Self { bed, gateway, app }
    }

    /// Adds connected devices that echo direct methods.
    async fn add_connected(&self, prefix: &str, hub: &str, count: u32) {
        self.bed.seed_and_assign(prefix, hub, count).await;
        for device in ids(prefix, count) {
            self.connect(&device, hub).await;
        }
    }

    async fn connect(&self, device: &str, hub: &str) {
        let (hub, device) = (hub.to_owned(), device.to_owned());
        self.bed.run(Command::Connect { hub, device: device.clone() }).await;
        self.bed.run(Command::Behave { device, behaviour: Behaviour::Echo }).await;
    }

    async fn fail(&self, operation: &str, status: u16, retry_after_s: Option<u64>) {
        let fault = FailNext {
            operation: operation.to_owned(),
            host: None,
            status,
            code: None,
            message: None,
            retry_after_s,
            body: None,
            count: 1,
        };
        self.bed.run(Command::FailNext { fault }).await;
    }

    /// Makes the scope's DPS instance accept connections, and never answer.
    async fn hang_dps(&self) {
        let credential = self.bed.dir.path().join(SILENT_DPS);
        let access = format!("--service-host {SILENT_DPS} --credential-ref file:{}", credential.display());
        self.bed.berth(&format!("scope update {SCOPE} {access}")).await;
    }

    async fn stop(self) {
        self.gateway.shutdown().await;
        self.bed.stop().await;
    }
}

/// Sends a raw request. Returns the status, headers and body of the response.
pub(crate) async fn send(
    app: &hub::Service,
    method: Method,
    path: &[&str],
    headers: HeaderMap,
    body: &str,
) -> (u16, HeaderMap, String) {
    use http_body_util::BodyExt as _;
    let query = Some("api-version=2021-04-12");
    let relay = Relay::new("test", method, path, query, headers, Bytes::from(body.to_owned()));
    match app.relay(&relay, Duration::from_secs(60)).await {
        Ok(response) => {
            let (head, body) = response.into_parts();
            let body = body.collect().await.unwrap().to_bytes();
            (head.status.as_u16(), head.headers, String::from_utf8(body.to_vec()).unwrap())
        }
        Err(failed) => {
            let (head, body) = failed.response.unwrap_or_else(|| panic!("{}", failed.error)).into_parts();
            (head.status.as_u16(), head.headers, String::from_utf8(body.to_vec()).unwrap())
        }
    }
}

/// Removes a device and imports it again, so that DPS takes precedence over its mapping.
async fn reimport(bed: &AzureBed, device: &str, hub: &str) {
    bed.client.remove(RemoveRequest { device_id: device.to_owned(), ..Default::default() }).await.unwrap();
    let (chunks, receiver) = tokio::sync::mpsc::channel(1);
    let packed_device_ids = berth_client::pack_ids([device]).unwrap().into();
    chunks.send(ImportChunk { chunk_no: 1, packed_device_ids, ..Default::default() }).await.unwrap();
    drop(chunks);
    let (default_hub, default_scope) = (hub.to_owned(), "0ne00000001".to_owned());
    let start = ImportStart { default_hub, default_scope, ..Default::default() };
    assert_eq!(bed.client.import(start, receiver, |_| ()).await.unwrap().created, 1);
}

#[apply(simulated!)]
async fn calls_reach_each_device_on_its_hub() {
    let test = GatewayTest::start().await;
    let [a, b, ..] = HUBS;
    test.add_connected("a-", a, 2).await;
    test.add_connected("b-", b, 2).await;
    for id in ["a-000001", "b-000001"] {
        let id = device(id);
        assert_eq!(test.app.identity(&id).await.unwrap().device_id, id);
        let change = TwinChange { tags: Some(serde_json::json!({ "ring": 3 })), desired: None };
        test.app.patch_twin(&id, &change, &berth_azure::IfMatch::Any).await.unwrap();
        assert_eq!(test.app.twin(&id).await.unwrap().tags.unwrap()["ring"], 3);
        let call = MethodCall { payload: 7.into(), ..MethodCall::new("ping") };
        assert_eq!(test.app.invoke(&id, &call).await.unwrap().payload, 7);
    }
    // The device moves without the directory's knowledge. The old hub returns 404001, DPS names the new hub,
    // and the call succeeds there.
    reimport(&test.bed, "a-000001", a).await;
    let (dps, hub) = (DPS.to_owned(), b.to_owned());
    test.bed.run(Command::Place { dps, registration_id: "a-000001".to_owned(), hub }).await;
    test.connect("a-000001", b).await;
    test.app.invoke(&device("a-000001"), &MethodCall::new("ping")).await.unwrap();
    assert_eq!(test.bed.mapping("a-000001").await.hub, b);
    assert_eq!(metric(&test.gateway, "berth_gateway_followed_total{operation=\"invoke method\"}").await, 1);
    let unknown = test.app.twin(&device("unknown")).await.unwrap_err();
    assert!(unknown.is_missing(Missing::Device) && unknown.code() == Some(404_001), "{unknown}");
    test.stop().await;
}

#[apply(simulated!)]
async fn only_safe_calls_are_retried_and_hub_errors_pass_through() {
    let test = GatewayTest::start().await;
    test.add_connected("a-", HUBS[0], 1).await;
    let id = device("a-000000");
    // A 500 does not prove that the method did not run.
    test.fail("hub.method", 500, None).await;
    let failed = test.app.invoke(&id, &MethodCall::new("ping")).await.unwrap_err();
    assert_matches!(failed, AzureError::Unavailable { .. });
    assert_eq!(test.bed.azure.calls().get(&("hub.method", 200)), None, "the method must not be retried");
    // Throttled calls and reads are safe to retry.
    test.fail("hub.method", 429, None).await;
    test.app.invoke(&id, &MethodCall::new("ping")).await.unwrap();
    test.fail("hub.twin.get", 503, None).await;
    test.app.twin(&id).await.unwrap();
    // `Retry-After` exceeds the caller's timeout, so the gateway returns the hub's response.
    test.fail("hub.twin.patch", 429, Some(9)).await;
    let headers = [("berth-timeout-ms", "2000"), ("content-type", "application/json")];
    let headers: HeaderMap = headers
        .into_iter()
        .map(|(name, value)| (name.parse::<http::HeaderName>().unwrap(), value.parse().unwrap()))
        .collect();
    let (status, headers, body) =
        send(&test.app, Method::PATCH, &["twins", "a-000000"], headers, r#"{"tags":{"x":1}}"#).await;
    assert_eq!((status, headers["retry-after"].to_str().unwrap()), (429, "9"), "{body}");
    // A call to an offline device that is not migrating fails promptly.
    test.bed.run(Command::Disconnect { hub: HUBS[0].to_owned(), device: "a-000000".to_owned() }).await;
    let start = Instant::now();
    let offline = test.app.invoke(&id, &MethodCall::new("ping")).await.unwrap_err();
    assert_matches!(offline, AzureError::NotOnline { .. });
    assert!(start.elapsed() < Duration::from_secs(10));
    test.stop().await;
}

#[apply(simulated!)]
async fn policy_limits_caller_permissions() {
    let test = GatewayTest::start().await;
    test.add_connected("a-", HUBS[0], 1).await;
    let id = device("a-000000");
    let reader = app(&test.bed, &test.gateway, "reader", KEY);
    reader.identity(&id).await.unwrap();
    for error in [reader.twin(&id).await.unwrap_err(), reader.twin(&device("unknown")).await.unwrap_err()] {
        assert_eq!(error.details().unwrap().name.as_deref(), Some("IotHubUnauthorizedAccess"), "{error}");
    }
    let wrong_key = app(&test.bed, &test.gateway, "owner", &KEY.replace("AAEC", "AAED"));
    assert_matches!(wrong_key.identity(&id).await.unwrap_err(), AzureError::Unauthorized { .. });
    // The gateway has its own policies and rejects those of the hubs.
    let hub_owner = app(&test.bed, &test.gateway, "iothubowner", KEY);
    assert_matches!(hub_owner.identity(&id).await.unwrap_err(), AzureError::Unauthorized { .. });
    test.stop().await;
}

#[apply(simulated!)]
async fn fleet_reads_cover_all_hubs_or_fail() {
    let test = GatewayTest::start().await;
    test.bed.seed_and_assign("a-", HUBS[0], 7).await;
    test.bed.seed_and_assign("c-", HUBS[2], 6).await;
    let statistics = test.app.device_statistics().await.unwrap();
    assert_eq!((statistics.total_device_count, statistics.enabled_device_count), (13, 13));
    assert_eq!(test.app.service_statistics().await.unwrap().connected_device_count, 0);
    // The hubs have 7, 0 and 6 devices. The third page spans all three.
    let query = Query::new("SELECT * FROM devices").page_items(3);
    let pages: Vec<_> = test.app.twins(query).map_ok(|page| page.items).try_collect().await.unwrap();
    assert_eq!(pages.iter().map(Vec::len).collect::<Vec<_>>(), [3, 3, 3, 3, 1]);
    let seen: BTreeSet<String> = pages.iter().flatten().map(|twin| twin.device_id.to_string()).collect();
    assert_eq!(seen, ids("a-", 7).chain(ids("c-", 6)).collect());
    let (_, _, listed) = send(&test.app, Method::GET, &["devices"], HeaderMap::new(), "").await;
    let listed: Vec<serde_json::Value> = serde_json::from_str(&listed).unwrap();
    assert_eq!(listed.len(), 13);
    // An unreachable hub fails the whole read, unless the hub is marked offline.
    test.bed.run(Command::Outage { service: HUBS[0].to_owned(), out: true }).await;
    let error = test.app.device_statistics().await.unwrap_err();
    assert_matches!(error, AzureError::Unavailable { .. });
    let offline = berth_client::v1::SetStateRequest {
        target: Some(berth_client::v1::set_state_request::Target::Hub(HUBS[0].to_owned())),
        state: berth_client::v1::AcceptState::Offline as i32,
        ..Default::default()
    };
    test.bed.client.set_state(offline).await.unwrap();
    assert_eq!(test.app.device_statistics().await.unwrap().total_device_count, 6);
    // A hub in an offline stamp is skipped too. This hub is empty, so its stamp can be changed.
    test.bed.run(Command::Outage { service: HUBS[1].to_owned(), out: true }).await;
    let error = test.app.device_statistics().await.unwrap_err();
    assert_matches!(error, AzureError::Unavailable { .. });
    let desired = berth_client::v1::DesiredTopology {
        stamps: vec![berth_client::v1::DesiredStamp {
            name: "down".to_owned(),
            state: Some(berth_client::v1::AcceptState::Offline as i32),
            ..Default::default()
        }],
        hubs: vec![berth_client::v1::DesiredHub {
            name: HUBS[1].to_owned(),
            stamp: Some("down".to_owned()),
            ..Default::default()
        }],
        ..Default::default()
    };
    let apply = berth_client::v1::ApplyRequest { desired: Some(desired), ..Default::default() };
    test.bed.client.apply(apply).await.unwrap();
    assert_eq!(test.app.device_statistics().await.unwrap().total_device_count, 6);
    test.stop().await;
}

#[apply(simulated!)]
async fn excess_calls_are_shed() {
    const LIMIT: usize = 8;
    /// Two slots are reserved for other hubs.
    const PER_HUB_LIMIT: usize = 6;
    let limits = LimitSettings { calls: Some(LIMIT), ..LimitSettings::default() };
    let test = GatewayTest::with_settings(|settings| settings.limits = limits).await;
    test.bed.seed_and_assign("a-", HUBS[0], 1).await;
    test.bed.run(Command::Latency { operation: "hub.twin.get".to_owned(), ms: 20 }).await;
    let id = device("a-000000");
    test.app.twin(&id).await.unwrap();
    let end = Instant::now() + Duration::from_secs(60);
    let mut served = 0;
    let mut shed = 0;
    // Each round has four calls per slot. Callers that retried at once would starve the admitted calls.
    while served.min(shed) < 50 {
        assert!(Instant::now() < end, "{served} served, {shed} shed");
        for result in futures_util::future::join_all((0..4 * LIMIT).map(|_| test.app.twin(&id))).await {
            match result {
                Ok(_) => served += 1,
                Err(AzureError::Throttled { told }) => {
                    assert_eq!(told.retry_after, Some(Duration::from_secs(1)));
                    shed += 1;
                }
                Err(other) => panic!("{other}"),
            }
        }
    }
    // All slots are free again immediately.
    let after = futures_util::future::join_all((0..PER_HUB_LIMIT).map(|_| test.app.twin(&id))).await;
    assert!(after.iter().all(Result::is_ok), "{after:?}");
    test.stop().await;
}

#[apply(simulated!)]
async fn directory_outage_allows_cached_reads_but_no_writes() {
    let test = GatewayTest::start().await;
    test.add_connected("a-", HUBS[0], 2).await;
    test.app.twin(&device("a-000000")).await.unwrap();
    let GatewayTest { bed, gateway, app } = test;
    let AzureBed { node, azure, dir, .. } = bed;
    node.shutdown().await;
    let send = async |method: Method, body: &'static str| {
        let timeout = ("berth-timeout-ms".parse::<http::HeaderName>().unwrap(), "4000".parse().unwrap());
        let (path, query) = (["twins", "a-000000"], Some("api-version=2021-04-12"));
        let headers = [timeout].into_iter().collect();
        let relay = Relay::new("test", method, &path, query, headers, Bytes::from_static(body.as_bytes()));
        app.relay(&relay, Duration::from_secs(30)).await
    };
    let response = send(Method::GET, "").await.unwrap();
    let source = response.headers()["berth-source"].to_str().unwrap();
    assert!(source.starts_with("LastKnown; age="), "{source}");
    app.invoke(&device("a-000000"), &MethodCall::new("ping")).await.unwrap();
    let resolutions = async |source| {
        metric(&gateway, &format!("berth_gateway_resolutions_total{{source=\"{source}\"}}")).await
    };
    assert_eq!(
        (resolutions("linearizable").await, resolutions("last_known").await),
        (1, 2),
        "resolutions by source"
    );
    assert!(metric(&gateway, "berth_gateway_directory_repeats_total").await > 0);
    assert_eq!(metric(&gateway, "berth_gateway_directory_hedges_total").await, 0);
    // The cached hub may be stale, and a write to it could be lost silently.
    let error = send(Method::PATCH, r#"{"tags":{"x":1}}"#).await.unwrap_err();
    assert_matches!(error.error, AzureError::Unavailable { .. }, "{}", error.error);
    assert_eq!(azure.calls().get(&("hub.twin.patch", 200)), None);
    assert_eq!(faults::causes(&gateway), ["directory_unavailable"]);
    gateway.shutdown().await;
    azure.stop().await.unwrap();
    drop(dir);
}

#[apply(simulated!)]
async fn gateway_serves_its_certificate() {
    let certified = rcgen::generate_simple_self_signed([HOST.to_owned()]).unwrap();
    let files = tempfile::tempdir().unwrap();
    let (certificate_file, key_file) = (files.path().join("cert.pem"), files.path().join("key.pem"));
    std::fs::write(&certificate_file, certified.cert.pem()).unwrap();
    std::fs::write(&key_file, certified.signing_key.serialize_pem()).unwrap();
    let tls = TlsSettings { certificate_file: Some(certificate_file), key_file: Some(key_file) };
    let test = GatewayTest::with_settings(|settings| settings.tls = tls).await;
    test.bed.seed_and_assign("a-", HUBS[0], 1).await;
    let plain = test.app.twin(&device("a-000000")).await.unwrap_err();
    assert_matches!(plain, AzureError::Broken { .. });
    let address = HostName::new(&test.gateway.addresses().calls.to_string()).unwrap();
    let endpoints = Endpoints::public().at(HostName::new(HOST).unwrap(), address);
    let untrusting = app_with_endpoints(&test.bed, endpoints.clone(), "owner", KEY);
    assert_matches!(untrusting.twin(&device("a-000000")).await.unwrap_err(), AzureError::Connect { .. });
    let trusting = endpoints.trust_pem(certified.cert.pem().as_bytes()).unwrap();
    app_with_endpoints(&test.bed, trusting, "owner", KEY).twin(&device("a-000000")).await.unwrap();
    test.stop().await;
}

#[apply(simulated!)]
async fn shutdown_drains_calls_in_flight() {
    let test = GatewayTest::start().await;
    test.add_connected("a-", HUBS[0], 1).await;
    let behaviour = Behaviour::Slow { ms: 5_000 };
    test.bed.run(Command::Behave { device: "a-000000".to_owned(), behaviour }).await;
    let GatewayTest { bed, gateway, app } = test;
    let (id, slow) = (device("a-000000"), app.clone());
    let call = tokio::spawn(async move { slow.invoke(&id, &MethodCall::new("ping")).await });
    let started = async {
        while !in_flight(&gateway).await {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), started).await.expect("the call did not start");
    gateway.shutdown().await;
    call.await.unwrap().unwrap();
    let error = app.twin(&device("a-000000")).await.unwrap_err();
    assert_matches!(error, AzureError::Connect { .. });
    bed.stop().await;
}

async fn in_flight(gateway: &Gateway) -> bool {
    metric(gateway, "berth_gateway_calls_in_flight").await == 1
}

/// Scrapes one gateway metric. `name` includes the labels.
async fn metric(gateway: &Gateway, name: &str) -> u64 {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let mut socket = berth_host::net::TcpStream::connect(&[gateway.addresses().http]).await.unwrap();
    socket.write_all(b"GET /metrics HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await.unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).await.unwrap();
    assert!(response.contains("openmetrics-text") && response.trim_end().ends_with("# EOF"), "{response}");
    let value = response.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.unwrap_or_else(|| panic!("no {name} in {response}")).parse().unwrap()
}
