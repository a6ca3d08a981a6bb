//! The gateway reaches hubs by name, and says whether a failed call may have run.

use std::fs;
use std::process::Command;

use berth_amqp::{Address, Client, Message};
use berth_tests::azure::{Azure, device};
use berth_tests::process::{Cli, Cluster, ClusterOptions, WAIT_TIMEOUT, eventually};
use futures_util::future::join_all;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};

use super::namespace::{Namespace, SILENT_V4, SILENT_V6, forward};
use crate::apps::agent::{Service, send};
use crate::common::binary;
use crate::moves::cut_overs::HUBS;
use crate::moves::handover::populate;
use crate::security::secure_clients::plain_gateway_config;

/// A request, in which `ID` stands for the device, and its body.
type Call = (&'static str, &'static str);

const METHOD: Call = ("POST /twins/ID/methods", r#"{"methodName":"m"}"#);
const READ: Call = ("GET /twins/ID", "");
const WRITE: Call = ("PATCH /twins/ID", "{}");
const BULK: Call = ("POST /devices", r#"[{"id":"ID","importMode":"updateTwin","tags":{"a":1}}]"#);

/// The gateway finds all hubs at `hub.test:8000`, and its proxy at `proxy.test:8000`.
struct NamedHubs {
    gateway: Service,
    signature: String,
    azure: Azure,
    _cluster: Cluster,
}

impl NamedHubs {
    async fn start(uses_tls: bool, proxy: &str) -> Self {
        let azure = Azure::start(&HUBS.map(str::to_owned), 1).await;
        let options = ClusterOptions { extra_config: azure.node_config(), ..ClusterOptions::production() };
        let cluster = Cluster::start(binary(), 1, options);
        cluster.wait_all_ready().await;
        populate(&cluster, &azure, 1).await;
        let config = cluster.path("gateway.toml");
        let text = plain_gateway_config(&cluster, &azure)
            .replace("\"ServiceConnect\"", "\"ServiceConnect\", \"RegistryWrite\"")
            .replace(&azure.running().http_address().unwrap().to_string(), "hub.test:8000")
            .replace("plain_http = true", &format!("plain_http = {}", !uses_tls));
        fs::write(&config, format!("timeout_seconds = 3\n{text}")).unwrap();
        let mut command = Command::new(binary());
        command.args(["gateway", "--config"]).arg(&config);
        command
            .env("HTTPS_PROXY", proxy)
            .env_remove("https_proxy")
            .env_remove("NO_PROXY")
            .env_remove("no_proxy");
        let gateway = Service::spawn(command, cluster.path("gateway.log")).await;
        let signature = Cli::new(binary()).ok(&format!("gateway token --config {}", config.display()));
        Self { gateway, signature: signature.trim().to_owned(), azure, _cluster: cluster }
    }

    /// The hubs accept connections at `127.0.1.1`.
    async fn start_reachable() -> Self {
        let fleet = Self::start(false, "").await;
        forward("127.0.1.1:8000", fleet.azure.running().http_address().unwrap()).await;
        fleet
    }

    async fn call(&self, (request, body): Call) -> (u16, String) {
        let request = format!("{}?api-version=2021-04-12", request.replace("ID", &device(0)));
        let body = body.replace("ID", &device(0));
        let headers = format!(
            "Host: localhost\r\nContent-Type: application/json\r\nberth-timeout-ms: 3000\r\nAuthorization: {}",
            self.signature
        );
        let address = self.gateway.address.clone();
        tokio::task::spawn_blocking(move || send(&address, &request, &headers, &body)).await.unwrap()
    }

    async fn wait_for_success(&self, call: Call) {
        let succeeded = eventually(|| async { (self.call(call).await.0 == 200).then_some(()) }).await;
        assert!(succeeded.is_some(), "{:?}", self.call(call).await);
    }

    async fn send_message(&self) -> Result<(), String> {
        let stream = TcpStream::connect(self.gateway.logged("amqp").await).await.unwrap();
        let client = Client::connect(stream, "localhost", &self.signature).await.unwrap();
        let message = Message::new("hello").with_to(&Address::device(device(0)));
        client.send(message, WAIT_TIMEOUT).await.map_err(|error| error.to_string())
    }

    async fn assert_no_call_runs(&self) {
        // The timers of the resolver and the transport race, so several calls cover both orders.
        let calls = [METHOD, READ, WRITE].repeat(6);
        let (responses, (_, bulk), message) = tokio::join!(
            join_all(calls.iter().map(|call| self.call(*call))),
            self.call(BULK),
            self.send_message()
        );
        for (status, body) in responses {
            assert!(status == 503 && body.contains("did not run"), "{status}: {body}");
        }
        assert!(bulk.contains("did not run"), "{bulk}");
        assert!(message.as_ref().is_err_and(|error| error.contains("was not queued")), "{message:?}");
        let log = || fs::read_to_string(&self.gateway.log).unwrap();
        let logged = eventually(|| async { log().contains("no connection opened").then_some(()) }).await;
        assert!(logged.is_some(), "{}", log());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_reaches_a_hub_past_silent_addresses() {
    let Some(namespace) = Namespace::enter(|| ()) else { return };
    namespace.publish(&[SILENT_V6, SILENT_V4, "127.0.1.1"].map(|address| format!("{address} hub.test")));
    let fleet = NamedHubs::start_reachable().await;
    fleet.wait_for_success(READ).await;
    fleet.send_message().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_opens_a_connection_to_a_hub_while_dns_is_silent() {
    let Some(namespace) = Namespace::enter(|| ()) else { return };
    namespace.publish(&["127.0.1.1 hub.test".to_owned()]);
    let fleet = NamedHubs::start_reachable().await;
    fleet.wait_for_success(READ).await;

    namespace.drop_packets("udp dport 53");
    namespace.publish(&[]);
    fleet.wait_for_success(METHOD).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn doctor_reports_a_name_that_no_longer_resolves() {
    let Some(namespace) = Namespace::enter(|| ()) else { return };
    namespace.publish(&["127.0.1.1 azure.test".to_owned()]);
    let azure = Azure::start(&HUBS.map(str::to_owned), 1).await;
    let address = azure.running().http_address().unwrap();
    forward("127.0.1.1:8000", address).await;
    let extra_config = azure.node_config().replace(&address.to_string(), "azure.test:8000");
    let cluster =
        Cluster::start(binary(), 1, ClusterOptions { extra_config, ..ClusterOptions::production() });
    cluster.wait_all_ready().await;
    populate(&cluster, &azure, 1).await;
    let healthy = cluster.cli(0).run("doctor");
    assert!(!healthy.out.contains("[DNS]"), "{healthy:?}");

    namespace.publish(&[]);
    let broken = cluster.cli(0).run("doctor");
    assert!(broken.code == Some(1) && broken.out.contains("[DNS]"), "{broken:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn call_to_a_silent_hub_did_not_run() {
    let Some(namespace) = Namespace::enter(|| ()) else { return };
    namespace.publish(&[format!("{SILENT_V4} hub.test")]);
    NamedHubs::start(false, "").await.assert_no_call_runs().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn call_did_not_run_if_the_tls_handshake_hangs() {
    let Some(namespace) = Namespace::enter(|| ()) else { return };
    namespace.publish(&["127.0.1.1 hub.test".to_owned()]);
    let _hub = TcpListener::bind("127.0.1.1:8000").await.unwrap();
    NamedHubs::start(true, "").await.assert_no_call_runs().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn call_did_not_run_if_the_tunnel_hangs_behind_a_silent_address() {
    let Some(namespace) = Namespace::enter(|| ()) else { return };
    namespace.publish(&[SILENT_V6, "127.0.1.1"].map(|address| format!("{address} proxy.test")));
    let proxy = TcpListener::bind("127.0.1.1:8000").await.unwrap();
    NamedHubs::start(true, "http://proxy.test:8000").await.assert_no_call_runs().await;

    let (mut tunnel, _) = tokio::time::timeout(WAIT_TIMEOUT, proxy.accept()).await.unwrap().unwrap();
    let mut method = [0; 7];
    tunnel.read_exact(&mut method).await.unwrap();
    assert_eq!(&method, b"CONNECT");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn call_on_a_reused_connection_may_have_run() {
    let Some(namespace) = Namespace::enter(|| ()) else { return };
    namespace.publish(&["127.0.1.1 hub.test".to_owned()]);
    let fleet = NamedHubs::start_reachable().await;
    fleet.wait_for_success(METHOD).await;
    fleet.wait_for_success(WRITE).await;
    fleet.send_message().await.unwrap();

    // Requests still arrive. Their responses do not, and no new connection opens.
    namespace.drop_packets("tcp sport 8000");
    let (method, write, message) = tokio::join!(fleet.call(METHOD), fleet.call(WRITE), fleet.send_message());
    for (status, body) in [method, write] {
        assert!(status == 504 && body.contains("may have run"), "{status}: {body}");
    }
    assert!(message.as_ref().is_err_and(|error| error.contains("may be queued")), "{message:?}");
}
