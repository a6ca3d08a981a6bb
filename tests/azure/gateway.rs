//! Apps that know one host, and devices on several: the gateway between the emulated Azure and a directory, over real TCP.

mod entra;
mod hosts;
mod told;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_azure::hub::{self, MethodCall, TwinChange};
use berth_azure::id::{DeviceId, HostName};
use berth_azure::{AzureError, Credential, Endpoints, KeySource, Missing, Query, Relay, System, Transport};
use berth_client::v1::{ImportChunk, ImportStart, RemoveRequest};
use berth_emulator::{Behaviour, Command, FailNext};
use berth_gateway::config::{AzureSettings, LimitSettings, Permission, PolicySettings, TlsSettings};
use berth_gateway::{Config, Gateway, Settings};
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use http::{HeaderMap, Method};

use crate::KEY;
use crate::world::{DPS, HUBS, World, ids};

/// What apps know.
const HOST: &str = "gateway.example";

struct Stage {
    world: World,
    gateway: Gateway,
    /// An app that may do everything.
    app: hub::Service,
}

fn device(id: &str) -> DeviceId {
    DeviceId::new(id).unwrap()
}

/// An app with the key of a policy.
fn app(world: &World, gateway: &Gateway, policy: &str, key: &str) -> hub::Service {
    let address = HostName::new(&gateway.addresses().calls.to_string()).unwrap();
    app_by(world, Endpoints::public().plain_at(HostName::new(HOST).unwrap(), address), policy, key)
}

fn app_by(world: &World, endpoints: Endpoints, policy: &str, key: &str) -> hub::Service {
    let file = world.folder.path().join(format!("app-{policy}-{}", key.get(..8).unwrap_or_default()));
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

fn settings(world: &World) -> Settings {
    let folder = world.folder.path();
    let key = folder.join("app.key");
    std::fs::write(&key, KEY).unwrap();
    let policy = |permissions: &[Permission]| PolicySettings {
        permissions: Some(permissions.to_vec()),
        primary_key: Some(format!("file:{}", key.display())),
        ..PolicySettings::default()
    };
    let all = [Permission::RegistryRead, Permission::RegistryWrite, Permission::ServiceConnect];
    let policies = [("owner", policy(&all)), ("reader", policy(&all[..1]))];
    let credential = |hub: &&str| ((*hub).to_owned(), format!("file:{}", folder.join(hub).display()));
    Settings {
        listen: Some("127.0.0.1:0".to_owned()),
        http_listen: Some("127.0.0.1:0".to_owned()),
        endpoints: Some(vec![world.node.addresses().client.to_string()]),
        hosts: Some(vec![HOST.to_owned()]),
        policies: Some(policies.map(|(name, policy)| (name.to_owned(), policy)).into_iter().collect()),
        azure: AzureSettings {
            all_at: Some(world.azure.https_address().to_string()),
            authority_file: Some(folder.join("authorities.pem")),
            hub_credentials: Some(HUBS.iter().map(credential).collect()),
            ..AzureSettings::default()
        },
        ..Settings::default()
    }
}

impl Stage {
    async fn start() -> Self {
        Self::with(|_| ()).await
    }

    async fn with(edit: impl FnOnce(&mut Settings)) -> Self {
        let world = World::raised("", 1).await;
        world.run(Command::Throttle { enabled: false, factor: 1.0 }).await;
        let mut settings = settings(&world);
        edit(&mut settings);
        let gateway = Gateway::start(Config::from_settings([settings]).unwrap()).await.unwrap();
        gateway.ready().await;
        let app = app(&world, &gateway, "owner", KEY);
        Self { world, gateway, app }
    }

    /// Devices that are on a hub, connected, and answer.
    async fn connected(&self, prefix: &str, hub: &str, count: u32) {
        self.world.agree(prefix, hub, count).await;
        for device in ids(prefix, count) {
            self.connect(&device, hub).await;
        }
    }

    async fn connect(&self, device: &str, hub: &str) {
        let (hub, device) = (hub.to_owned(), device.to_owned());
        self.world.run(Command::Connect { hub, device: device.clone() }).await;
        self.world.run(Command::Behave { device, behaviour: Behaviour::Echo }).await;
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
        self.world.run(Command::FailNext { fault }).await;
    }

    async fn stop(self) {
        self.gateway.shutdown().await;
        self.world.stop().await;
    }
}

/// One request as it is, and its answer's status, headers and body.
async fn send(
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
        Ok(answer) => {
            let (head, body) = answer.into_parts();
            let body = body.collect().await.unwrap().to_bytes();
            (head.status.as_u16(), head.headers, String::from_utf8(body.to_vec()).unwrap())
        }
        Err(failed) => {
            let (head, body) = failed.answer.unwrap_or_else(|| panic!("{}", failed.error)).into_parts();
            (head.status.as_u16(), head.headers, String::from_utf8(body.to_vec()).unwrap())
        }
    }
}

/// Takes a device in again from a file, whose word is weaker than the provisioning service's.
async fn import(world: &World, device: &str, hub: &str) {
    world.client.remove(RemoveRequest { device_id: device.to_owned(), ..Default::default() }).await.unwrap();
    let (chunks, taken) = tokio::sync::mpsc::channel(1);
    let packed_device_ids = berth_client::pack_ids([device]).unwrap().into();
    chunks.send(ImportChunk { chunk_no: 1, packed_device_ids, ..Default::default() }).await.unwrap();
    drop(chunks);
    let (default_hub, default_scope) = (hub.to_owned(), "0ne00000001".to_owned());
    let start = ImportStart { default_hub, default_scope, ..Default::default() };
    assert_eq!(world.client.import(start, taken, |_| ()).await.unwrap().created, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_app_reaches_every_device_where_it_is() {
    let stage = Stage::start().await;
    let [a, b, ..] = HUBS;
    stage.connected("a-", a, 2).await;
    stage.connected("b-", b, 2).await;
    for id in ["a-000001", "b-000001"] {
        let id = device(id);
        assert_eq!(stage.app.identity(&id).await.unwrap().device_id, id);
        let change = TwinChange { tags: Some(serde_json::json!({ "ring": 3 })), desired: None };
        stage.app.patch_twin(&id, &change, &berth_azure::IfMatch::Any).await.unwrap();
        assert_eq!(stage.app.twin(&id).await.unwrap().tags.unwrap()["ring"], 3);
        let call = MethodCall { payload: 7.into(), ..MethodCall::new("ping") };
        assert_eq!(stage.app.invoke(&id, &call).await.unwrap().payload, 7);
    }
    // One that moved, and nobody has told the directory, which has it from a file: its old hub says 404001, the provisioning
    // service knows better, and the call arrives all the same.
    import(&stage.world, "a-000001", a).await;
    let (dps, hub) = (DPS.to_owned(), b.to_owned());
    stage.world.run(Command::Place { dps, registration_id: "a-000001".to_owned(), hub }).await;
    stage.connect("a-000001", b).await;
    stage.app.invoke(&device("a-000001"), &MethodCall::new("ping")).await.unwrap();
    assert_eq!(stage.world.mapping("a-000001").await.hub, b);
    assert_eq!(figure(&stage.gateway, "berth_gateway_followed_total{operation=\"invoke method\"}").await, 1);
    // One that nobody knows.
    let unknown = stage.app.twin(&device("nobody")).await.unwrap_err();
    assert!(unknown.is_missing(Missing::Device) && unknown.code() == Some(404_001), "{unknown}");
    stage.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_method_runs_once_and_a_hub_s_own_words_arrive() {
    let stage = Stage::start().await;
    stage.connected("a-", HUBS[0], 1).await;
    let id = device("a-000000");
    // A server's error may come after the method ran.
    stage.fail("hub.method", 500, None).await;
    let failed = stage.app.invoke(&id, &MethodCall::new("ping")).await.unwrap_err();
    assert!(matches!(failed, AzureError::Unavailable { .. }), "{failed}");
    assert_eq!(stage.world.azure.calls().get(&("hub.method", 200)), None, "it was not called again");
    // What was turned away did not run, and what only reads may run again.
    stage.fail("hub.method", 429, None).await;
    stage.app.invoke(&id, &MethodCall::new("ping")).await.unwrap();
    stage.fail("hub.twin.get", 503, None).await;
    stage.app.twin(&id).await.unwrap();
    // Within a caller's own time, the hub's refusal is the answer, and its wait comes with it.
    stage.fail("hub.twin.patch", 429, Some(9)).await;
    let headers = [("berth-timeout-ms", "2000"), ("content-type", "application/json")];
    let headers: HeaderMap = headers
        .into_iter()
        .map(|(name, value)| (name.parse::<http::HeaderName>().unwrap(), value.parse().unwrap()))
        .collect();
    let (status, told, body) =
        send(&stage.app, Method::PATCH, &["twins", "a-000000"], headers, r#"{"tags":{"x":1}}"#).await;
    assert_eq!((status, told["retry-after"].to_str().unwrap()), (429, "9"), "{body}");
    // Not connected, and not on its way anywhere.
    stage.world.run(Command::Disconnect { hub: HUBS[0].to_owned(), device: "a-000000".to_owned() }).await;
    let begun = Instant::now();
    let offline = stage.app.invoke(&id, &MethodCall::new("ping")).await.unwrap_err();
    assert!(matches!(offline, AzureError::NotOnline { .. }), "{offline}");
    assert!(begun.elapsed() < Duration::from_secs(10));
    stage.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_caller_does_what_its_policy_permits() {
    let stage = Stage::start().await;
    stage.connected("a-", HUBS[0], 1).await;
    let id = device("a-000000");
    let reader = app(&stage.world, &stage.gateway, "reader", KEY);
    reader.identity(&id).await.unwrap();
    for refused in [reader.twin(&id).await.unwrap_err(), reader.twin(&device("nobody")).await.unwrap_err()] {
        assert_eq!(
            refused.told_by_azure().unwrap().name.as_deref(),
            Some("IotHubUnauthorizedAccess"),
            "{refused}"
        );
    }
    let stranger = app(&stage.world, &stage.gateway, "owner", &KEY.replace("AAEC", "AAED"));
    assert!(matches!(stranger.identity(&id).await.unwrap_err(), AzureError::Unauthorized { .. }));
    // A key that the hub knows opens nothing here: policies are the gateway's own.
    let hubs = app(&stage.world, &stage.gateway, "iothubowner", KEY);
    assert!(matches!(hubs.identity(&id).await.unwrap_err(), AzureError::Unauthorized { .. }));
    stage.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_of_the_fleet_are_of_all_hubs_or_refused() {
    let stage = Stage::start().await;
    stage.world.agree("a-", HUBS[0], 7).await;
    stage.world.agree("c-", HUBS[2], 6).await;
    let told = stage.app.device_statistics().await.unwrap();
    assert_eq!((told.total_device_count, told.enabled_device_count), (13, 13));
    assert_eq!(stage.app.service_statistics().await.unwrap().connected_device_count, 0);
    // Seven and six in pages of three; the hub between them has none, and makes no page.
    let query = Query::new("SELECT * FROM devices").page_items(3);
    let pages: Vec<_> = stage.app.twins(query).map_ok(|page| page.items).try_collect().await.unwrap();
    assert_eq!(pages.iter().map(Vec::len).collect::<Vec<_>>(), [3, 3, 1, 3, 3]);
    let seen: BTreeSet<String> = pages.iter().flatten().map(|twin| twin.device_id.to_string()).collect();
    assert_eq!(seen, ids("a-", 7).chain(ids("c-", 6)).collect());
    let counting = stage.app.rows(Query::new("SELECT COUNT() AS n FROM devices"));
    let counted = counting.try_collect::<Vec<_>>().await;
    assert!(counted.unwrap_err().to_string().contains("aggregates"));
    let (_, _, listed) = send(&stage.app, Method::GET, &["devices"], HeaderMap::new(), "").await;
    let listed: Vec<serde_json::Value> = serde_json::from_str(&listed).unwrap();
    assert_eq!(listed.len(), 13);
    // A hub that is away leaves a part, which is not given for the whole; one that is known to be away is left out.
    stage.world.run(Command::Outage { service: HUBS[0].to_owned(), out: true }).await;
    let refused = stage.app.device_statistics().await.unwrap_err();
    assert!(matches!(refused, AzureError::Unavailable { .. }), "{refused}");
    let offline = berth_client::v1::SetStateRequest {
        target: Some(berth_client::v1::set_state_request::Target::Hub(HUBS[0].to_owned())),
        state: berth_client::v1::AcceptState::Offline as i32,
        ..Default::default()
    };
    stage.world.client.set_state(offline).await.unwrap();
    assert_eq!(stage.app.device_statistics().await.unwrap().total_device_count, 6);
    // So is one whose stamp is. It has no devices, so that its stamp can be changed.
    stage.world.run(Command::Outage { service: HUBS[1].to_owned(), out: true }).await;
    let refused = stage.app.device_statistics().await.unwrap_err();
    assert!(matches!(refused, AzureError::Unavailable { .. }), "{refused}");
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
    stage.world.client.apply(apply).await.unwrap();
    assert_eq!(stage.app.device_statistics().await.unwrap().total_device_count, 6);
    stage.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn too_many_calls_are_turned_away_at_once_and_the_rest_goes_well() {
    const LIMIT: usize = 8;
    /// Two are kept for calls to other hubs.
    const AT_ONE_HUB: usize = 6;
    let limits = LimitSettings { calls: Some(LIMIT), ..LimitSettings::default() };
    let stage = Stage::with(|settings| settings.limits = limits).await;
    stage.world.agree("a-", HUBS[0], 1).await;
    stage.world.run(Command::Latency { operation: "hub.twin.get".to_owned(), ms: 20 }).await;
    let id = device("a-000000");
    stage.app.twin(&id).await.unwrap();
    let end = Instant::now() + Duration::from_secs(2);
    // Four times as many callers as there are places, none of which waits.
    let caller = async || {
        let (mut served, mut shed) = (0, 0);
        while Instant::now() < end {
            match stage.app.twin(&id).await {
                Ok(_) => served += 1,
                Err(AzureError::Throttled { told }) => {
                    assert_eq!(told.retry_after, Some(Duration::from_secs(1)));
                    shed += 1;
                }
                Err(other) => panic!("{other}"),
            }
        }
        (served, shed)
    };
    let told = futures_util::future::join_all((0..4 * LIMIT).map(|_| caller())).await;
    let (served, shed) = told.iter().fold((0, 0), |(a, b), (c, d)| (a + c, b + d));
    assert!(served > 50 && shed > 50, "{served} served, {shed} shed");
    // At once after that, as many as there are places go well together.
    let after = futures_util::future::join_all((0..AT_ONE_HUB).map(|_| stage.app.twin(&id))).await;
    assert!(after.iter().all(Result::is_ok), "{after:?}");
    stage.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_the_directory_reads_go_on_and_say_so_and_changes_wait() {
    let stage = Stage::start().await;
    stage.connected("a-", HUBS[0], 2).await;
    stage.app.twin(&device("a-000000")).await.unwrap();
    let Stage { world, gateway, app } = stage;
    let World { node, azure, folder, .. } = world;
    node.shutdown().await;
    let send = async |method: Method, body: &'static str| {
        let timeout = ("berth-timeout-ms".parse::<http::HeaderName>().unwrap(), "4000".parse().unwrap());
        let (path, query) = (["twins", "a-000000"], Some("api-version=2021-04-12"));
        let headers = [timeout].into_iter().collect();
        let relay = Relay::new("test", method, &path, query, headers, Bytes::from_static(body.as_bytes()));
        app.relay(&relay, Duration::from_secs(30)).await
    };
    let told = send(Method::GET, "").await.unwrap();
    let source = told.headers()["berth-source"].to_str().unwrap();
    assert!(source.starts_with("LastKnown; age="), "{source}");
    app.invoke(&device("a-000000"), &MethodCall::new("ping")).await.unwrap();
    let by = async |source| {
        figure(&gateway, &format!("berth_gateway_resolutions_total{{source=\"{source}\"}}")).await
    };
    assert_eq!((by("linearizable").await, by("last_known").await), (1, 2), "operators see it");
    assert!(figure(&gateway, "berth_gateway_directory_repeats_total").await > 0);
    assert_eq!(figure(&gateway, "berth_gateway_directory_hedges_total").await, 0);
    // What was written to a hub that the device has left would be lost, and nobody can tell.
    let refused = send(Method::PATCH, r#"{"tags":{"x":1}}"#).await.unwrap_err();
    assert!(matches!(refused.error, AzureError::Unavailable { .. }), "{}", refused.error);
    assert_eq!(azure.calls().get(&("hub.twin.patch", 200)), None);
    gateway.shutdown().await;
    azure.stop().await.unwrap();
    drop(folder);
}

#[tokio::test(flavor = "multi_thread")]
async fn apps_are_shown_the_gateway_s_certificate() {
    let made = rcgen::generate_simple_self_signed([HOST.to_owned()]).unwrap();
    let files = tempfile::tempdir().unwrap();
    let (certificate_file, key_file) = (files.path().join("cert.pem"), files.path().join("key.pem"));
    std::fs::write(&certificate_file, made.cert.pem()).unwrap();
    std::fs::write(&key_file, made.signing_key.serialize_pem()).unwrap();
    let tls = TlsSettings { certificate_file: Some(certificate_file), key_file: Some(key_file) };
    let stage = Stage::with(|settings| settings.tls = tls).await;
    stage.world.agree("a-", HUBS[0], 1).await;
    let plain = stage.app.twin(&device("a-000000")).await.unwrap_err();
    assert!(matches!(plain, AzureError::Broken { .. }), "{plain}");
    let address = HostName::new(&stage.gateway.addresses().calls.to_string()).unwrap();
    let endpoints = Endpoints::public().at(HostName::new(HOST).unwrap(), address);
    let stranger = app_by(&stage.world, endpoints.clone(), "owner", KEY);
    assert!(matches!(stranger.twin(&device("a-000000")).await.unwrap_err(), AzureError::Connect { .. }));
    let trusting = endpoints.trust_pem(made.cert.pem().as_bytes()).unwrap();
    app_by(&stage.world, trusting, "owner", KEY).twin(&device("a-000000")).await.unwrap();
    stage.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_that_stops_ends_what_it_began() {
    let stage = Stage::start().await;
    stage.connected("a-", HUBS[0], 1).await;
    // Long enough for a busy machine to see that the call is under way.
    let behaviour = Behaviour::Slow { ms: 5_000 };
    stage.world.run(Command::Behave { device: "a-000000".to_owned(), behaviour }).await;
    let Stage { world, gateway, app } = stage;
    let (id, slow) = (device("a-000000"), app.clone());
    let under_way = tokio::spawn(async move { slow.invoke(&id, &MethodCall::new("ping")).await });
    let seen = async {
        while !in_flight(&gateway).await {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), seen).await.expect("the method is under way");
    gateway.shutdown().await;
    under_way.await.unwrap().unwrap();
    let refused = app.twin(&device("a-000000")).await.unwrap_err();
    assert!(matches!(refused, AzureError::Connect { .. }), "{refused}");
    world.stop().await;
}

/// Whether the gateway says that a call is under way.
async fn in_flight(gateway: &Gateway) -> bool {
    figure(gateway, "berth_gateway_calls_in_flight").await == 1
}

/// A figure of the gateway's metrics, by its name and labels as they stand there.
async fn figure(gateway: &Gateway, name: &str) -> u64 {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let mut socket = tokio::net::TcpStream::connect(gateway.addresses().http).await.unwrap();
    socket.write_all(b"GET /metrics HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await.unwrap();
    let mut told = String::new();
    socket.read_to_string(&mut told).await.unwrap();
    assert!(told.contains("openmetrics-text") && told.trim_end().ends_with("# EOF"), "{told}");
    let found = told.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    found.unwrap_or_else(|| panic!("no {name} in {told}")).parse().unwrap()
}
