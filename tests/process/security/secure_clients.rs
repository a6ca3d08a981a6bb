//! The CLI, the client library and the gateway with TLS and tokens.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Child, Command};

use berth_auth::token::StaticTokenHash;
use berth_client::{
    Client, Credentials, KeySource, Options, ResolveError, Resolver, ResolverOptions, Source, v1,
};
use berth_tests::azure::{self, Azure};
use berth_tests::process::{
    Certs, Cli, Cluster, ClusterOptions, Security, WAIT_TIMEOUT, copy_dir, eventually, role_file,
};

use crate::common::binary;

pub const HUB: &str = "hub-a.azure-devices.net";

/// Starts a cluster with the device `d1`. The token `ROLE-token` has that role.
pub async fn start(nodes: usize, security: Security) -> Cluster {
    let tokens = ["lookup", "report", "admin"].map(|role| {
        let hash = StaticTokenHash::of(&format!("{role}-token"));
        format!("[[callers]]\nname = \"{role}-app\"\nis = [\"token:{hash}\"]\nroles = [\"{role}\"]\n")
    });
    let options =
        ClusterOptions { security, access: Some(role_file() + &tokens.concat()), ..Default::default() };
    let cluster = Cluster::start(binary(), nodes, options);
    cluster.wait_all_ready().await;
    let topology = cluster.path("topology.toml");
    fs::write(&topology, format!("[[stamps]]\nname = \"s\"\n[[hubs]]\nname = \"{HUB}\"\nstamp = \"s\"\n"))
        .unwrap();
    let admin = cluster.cli_as(0, "node");
    admin.ok(&format!("apply -f {}", topology.display()));
    admin.ok(&format!("device assign d1 --hub {HUB}"));
    cluster
}

fn tls(folder: &Path) -> Credentials {
    Credentials::default().with_tls(folder, None).unwrap()
}

fn connect(cluster: &Cluster, credentials: Credentials) -> Client {
    let endpoints: Vec<String> = cluster.endpoints().iter().map(ToString::to_string).collect();
    Client::connect_with(&endpoints, Options { deadline: WAIT_TIMEOUT, ..Default::default() }, credentials)
        .unwrap()
}

#[track_caller]
fn assert_refused(cli: &Cli, command: &str, cause: &str) {
    let error = cli.fail(command);
    assert!(error.contains(cause), "{command}: {error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn cli_authenticates_or_reports_the_cause() {
    let cluster = start(1, Security::Tls).await;
    let (devices, token_file) = (cluster.path("devices.csv"), cluster.path("token"));
    fs::write(&devices, format!("device_id,hub\nd2,{HUB}\n")).unwrap();
    fs::write(&token_file, "admin-token\r\n").unwrap();
    let anonymous = cluster.cli(0).tls(&cluster.certs().ca_only());
    let wrong_token = anonymous.clone().token("wrong");
    let admin = wrong_token.clone().env("BERTH_TOKEN_FILE", &token_file);
    let wrong_authority = cluster.cli(0).tls(&Certs::create(binary(), cluster.path("other")).node());
    for command in [
        "lookup d1",
        "cluster digest",
        "doctor",
        "export",
        &format!("device assign d3 --hub {HUB}"),
        &format!("import {}", devices.display()),
        &format!("backup --out {}", cluster.path("backup").display()),
    ] {
        assert_refused(&cluster.cli(0), command, "--tls");
        assert_refused(&wrong_token, command, "UNAUTHENTICATED");
        assert_refused(&wrong_authority, command, "certificate");
        // The doctor's result also depends on the host's disk.
        assert!(command == "doctor" || admin.run(command).code == Some(0), "{:?}", admin.run(command));
    }
    assert!(admin.run("doctor").out.contains("Incomplete: 0"));

    let reader = anonymous.token("lookup-token");
    assert_refused(&reader, "device remove d1", "lookup-app");
    assert_refused(&reader, "doctor", "lookup-app");
    assert_eq!(reader.run("cluster digest").code, Some(1));
    assert_refused(&reader, "lookup d1 --tls-name other.example", "other.example");
    let https = format!("lookup d1 --endpoints https://{}", cluster.endpoints()[0]);
    assert_eq!(reader.json(&https)["hub"], HUB);
    assert_refused(&cluster.cli(0), &https, "certificate");
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_token_is_sent_only_to_loopback() {
    let cluster = start(1, Security::Mixed).await;
    assert_refused(&cluster.cli(0).token("lookup-token"), "device remove d1", "lookup-app");

    // The system resolves the node's IP address in decimal form. The client treats that form as a remote host name.
    let SocketAddr::V4(node) = cluster.endpoints()[0] else { panic!("expected an IPv4 address") };
    let address = format!("{}:{}", node.ip().to_bits(), node.port());
    let command = format!("lookup d1 --endpoints {address}");
    cluster.cli(0).ok(&command);
    assert_refused(&cluster.cli(0).token("lookup-token"), &command, "a token requires TLS");

    // `status_of` adds a node in the same way as a leader hint.
    fs::write(cluster.path("token"), "lookup-token").unwrap();
    let client =
        connect(&cluster, Credentials::default().with_token(KeySource::File(cluster.path("token"))).unwrap());
    assert!(client.status_of(&address).await.unwrap_err().to_string().contains("a token requires TLS"));
    client.lookup("d1", None).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn client_skips_node_without_tls() {
    let mut cluster = start(3, Security::Mixed).await;
    let plain = (cluster.leader().await + 1) % 3;
    cluster.kill(plain);
    cluster.set_security(plain, Security::Plain);
    cluster.spawn(plain);
    cluster.wait_all_ready().await;

    let credentials = tls(&cluster.certs().client("operator"));
    // Each new client starts at a random node.
    for number in 0..12 {
        let assignment = v1::DeviceAssignment {
            device_id: format!("new-{number}"),
            hub: HUB.to_owned(),
            ..Default::default()
        };
        let request = v1::AssignRequest { assignment: Some(assignment), ..Default::default() };
        connect(&cluster, credentials.clone()).assign(request).await.unwrap();
    }
    let client = connect(&cluster, credentials);
    for _ in 0..3 {
        client.lookup("new-11", None).await.unwrap();
    }
    assert_refused(&cluster.cli_as(plain, "operator"), "lookup d1", "TLS");
}

#[tokio::test(flavor = "multi_thread")]
async fn resolver_falls_back_on_tls_failure_but_not_on_refusal() {
    let mut cluster = start(1, Security::Tls).await;
    let file = cluster.path("token");
    fs::write(&file, "report-token").unwrap();
    let credentials = tls(&cluster.certs().ca_only()).with_token(KeySource::File(file.clone())).unwrap();
    let resolver = Resolver::new(connect(&cluster, credentials), ResolverOptions::default()).unwrap();
    let is_denied = |error| matches!(error, ResolveError::Failed(error) if error.is_access_denied());
    assert_eq!(resolver.resolve("d1").await.unwrap().hub, HUB);

    fs::write(&file, "wrong").unwrap();
    assert!(is_denied(eventually(|| async { resolver.resolve("d1").await.err() }).await.unwrap()));
    fs::write(&file, "lookup-token").unwrap();
    eventually(|| async { resolver.resolve("d1").await.ok() }).await.unwrap();

    cluster.kill(0);
    cluster.set_security(0, Security::Plain);
    cluster.spawn(0);
    cluster.wait_all_ready().await;
    assert_eq!(resolver.resolve("d1").await.unwrap().source, Source::LastKnown);
    assert!(is_denied(resolver.resolve("uncached").await.unwrap_err()));
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_client_recovers_with_new_certificate() {
    let cluster = start(1, Security::Tls).await;
    let (valid, folder) = (cluster.certs().client("lookup"), cluster.path("client"));
    copy_dir(&Certs::create(binary(), cluster.path("other")).client("lookup"), &folder);
    let install = |file: &str| fs::copy(valid.join(file), folder.join(file)).unwrap();
    install("ca.crt");
    let client = connect(&cluster, tls(&folder));
    let error = client.lookup("d1", None).await.unwrap_err();
    assert!(error.is_access_denied() && error.to_string().contains("certificate"), "{error}");

    install("tls.crt");
    install("tls.key");
    eventually(|| async { client.lookup("d1", None).await.ok() }).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn benchmark_compares_tls_with_plain() {
    let cluster = start(1, Security::Mixed).await;
    let command = "bench lookup --compare-plain --devices 10 --seconds 2 --connections 1 --in-flight 1 --json --accept OTHER_HUBS";
    assert_eq!(cluster.cli(0).run(command).code, Some(2));
    let output = cluster.cli(0).tls(&cluster.certs().ca_only()).token("admin-token").run(command);
    let report: serde_json::Value = serde_json::from_str(&output.out).expect(&output.err);
    assert!(report["plain_per_second"].as_f64() > Some(0.0) && report["errors"] == 0, "{report}");
    assert_eq!(output.code, Some(if report["ratio"].as_f64() < Some(0.85) { 5 } else { 0 }));
}

#[tokio::test(flavor = "multi_thread")]
async fn import_resumes_with_renewed_token() {
    let cluster = start(1, Security::Tls).await;
    let file = cluster.path("token");
    fs::write(&file, "admin-token").unwrap();
    let client =
        connect(&cluster, tls(&cluster.certs().ca_only()).with_token(KeySource::File(file.clone())).unwrap());
    let chunk = |chunk_no| {
        let row = v1::DeviceAssignment {
            device_id: format!("i{chunk_no}"),
            hub: HUB.to_owned(),
            ..Default::default()
        };
        v1::ImportChunk { chunk_no, rows: vec![row], ..Default::default() }
    };
    let (sender, chunks) = tokio::sync::mpsc::channel(1);
    let send = async {
        sender.send(chunk(1)).await.unwrap();
        eventually(|| async { client.lookup("i1", None).await.ok() }).await.unwrap();
        fs::write(&file, "renewed").unwrap();
        let hash = StaticTokenHash::of("renewed");
        cluster.write_access(&format!(
            "[[callers]]\nname = \"renewed\"\nis = [\"token:{hash}\"]\nroles = [\"admin\"]\n"
        ));
        let renewed =
            || async { client.who_am_i(v1::WhoAmIRequest {}).await.ok().filter(|me| me.name == "renewed") };
        eventually(renewed).await.unwrap();
        sender.send(chunk(2)).await.unwrap();
        drop(sender);
    };
    let (totals, ()) = tokio::join!(client.import(v1::ImportStart::default(), chunks, |_| ()), send);
    assert_eq!(totals.unwrap().chunks, 2);
}

pub struct KillOnDrop(pub Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub fn gateway_config(cluster: &Cluster, azure: &Azure) -> String {
    let directory = format!("[directory]\ntls = {:?}\n[policies", cluster.certs().ca_only());
    plain_gateway_config(cluster, azure).replacen("[policies", &directory, 1)
}

pub fn plain_gateway_config(cluster: &Cluster, azure: &Azure) -> String {
    let key = cluster.path("gateway.key");
    fs::write(&key, "A".repeat(32)).unwrap();
    let node_config = azure.node_config();
    let is_shared =
        |line: &&str| ["plain_http", "addresses", "hub_credentials"].iter().any(|key| line.starts_with(key));
    format!(
        "listen = \"127.0.0.1:0\"\nhttp_listen = \"127.0.0.1:0\"\nendpoints = [\"{}\"]\n\
         [policies.service]\npermissions = [\"ServiceConnect\"]\nprimary_key = \"file:{}\"\n[azure]\n{}",
        cluster.endpoints()[0],
        key.display(),
        node_config.lines().filter(is_shared).collect::<Vec<_>>().join("\n")
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_serves_until_its_token_is_refused() {
    let (cluster, azure) = (start(1, Security::Tls).await, Azure::start(&[HUB.to_owned()], 2).await);
    let device = azure::device(1);
    cluster.cli_as(0, "node").ok(&format!("device assign {device} --hub {HUB}"));
    let [config, token, log] = ["gateway.toml", "token", "gateway.log"].map(|name| cluster.path(name));
    fs::write(&config, gateway_config(&cluster, &azure)).unwrap();
    fs::write(&token, "report-token").unwrap();
    let mut command = Command::new(binary());
    command.args(["gateway", "--config"]).arg(&config).arg("--token-file").arg(&token);
    let _gateway = KillOnDrop(command.stderr(File::create(&log).unwrap()).spawn().unwrap());
    let wait_for_log = async |text: &str| {
        let found = eventually(|| async { fs::read_to_string(&log).ok().filter(|log| log.contains(text)) });
        found.await.unwrap_or_else(|| panic!("{:?}", fs::read_to_string(&log)))
    };
    let started = wait_for_log("the gateway serves").await;
    let address = started.split_once("\"apps\":\"").unwrap().1.split('"').next().unwrap();
    let signature = Cli::new(binary()).ok(&format!("gateway token --config {}", config.display()));
    let get_twin = || {
        let (mut stream, mut response) = (TcpStream::connect(address).unwrap(), String::new());
        let headers = format!("Host: localhost\r\nAuthorization: {}\r\nConnection: close", signature.trim());
        write!(stream, "GET /twins/{device}?api-version=2021-04-12 HTTP/1.1\r\n{headers}\r\n\r\n").unwrap();
        stream.read_to_string(&mut response).unwrap();
        response
    };
    let twin = get_twin();
    assert!(twin.starts_with("HTTP/1.1 200") && twin.contains(&device), "{twin}");

    fs::write(&token, "revoked-token").unwrap();
    let refused = eventually(|| async { Some(get_twin()).filter(|text| text.starts_with("HTTP/1.1 503")) });
    assert!(refused.await.unwrap().contains("no access to the device directory"));
    assert!(!wait_for_log("UNAUTHENTICATED").await.contains("revoked-token"));
}
