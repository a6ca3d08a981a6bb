//! Compares twin reads through `berth gateway` with those through nginx as a plain proxy. Both call the same stub hub.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_amqp::Io;
use berth_tests::process::{Cli, cpu_time, eventually};
use http_body_util::BodyExt;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use crate::directory::Directory;
use crate::load::{self, Shape, Target};
use crate::server::{Server, free_addresses};
use crate::{Build, fleet, gateway};

const TWIN: &str = r#"{"deviceId":"d","etag":"AAAAAAAAAAE=","status":"enabled","connectionState":"Connected","version":2,"tags":{"site":"pier"},"properties":{"desired":{"interval":60},"reported":{"interval":60}}}"#;
/// The clock of CPU times ticks every 10 ms, which is too coarse for a shorter round.
const ROUND: Duration = Duration::from_secs(3);

pub async fn run(builds: &[Build], options: &crate::Options) {
    let directory = Directory::start(&builds[0].binary, 3, None).await;
    directory.import(0..options.devices).await;
    tokio::time::sleep(load::SETTLE).await;
    let dir = tempfile::tempdir().unwrap();
    let certs = dir.path().join("certs");
    Cli::new(&builds[0].binary)
        .ok(&format!("certs create {} --host localhost,*.example.net", certs.display()));
    for tls in [None, Some(certs.join("node"))] {
        compare(builds, &directory, dir.path(), tls.as_deref(), options).await;
    }
}

/// With `tls`, both the caller's connection and the hub's use it.
async fn compare(
    builds: &[Build],
    directory: &Directory,
    dir: &Path,
    tls: Option<&Path>,
    options: &crate::Options,
) {
    let hub =
        Nginx::start(dir, tls, "", &format!("default_type application/json; return 200 '{TWIN}';")).await;
    let nginx = Nginx::proxy(dir, tls, hub.address).await;
    let hubs = Vec::from_iter((0..fleet::HUBS).map(|device| (fleet::hub(device), hub.address)));
    let endpoints = Vec::from_iter(directory.cluster.endpoints().iter().map(ToString::to_string)).join(",");
    let mut gateways = Vec::new();
    for build in builds {
        gateways.push(gateway::spawn(&build.binary, dir, &hubs, &["--endpoints", &endpoints], tls).await);
    }
    let names = [Build::names(builds), vec!["nginx"]].concat();
    for callers in [64, 1] {
        let shape = Shape { callers, devices_per_call: 1, round: ROUND };
        let results = load::run_rounds(names.len(), options.rounds, async |index| {
            let gateway = gateways.get(index);
            let address = gateway.map_or(nginx.address, |(_, address)| *address);
            let target = Target {
                name: names[index],
                devices: options.devices,
                call: twin_read(address, tls, callers).await,
            };
            load::rate(&target, shape, ROUND / 10).await;
            let times = || {
                [
                    gateway.map_or_else(|| nginx.cpu_time(), |(process, _)| process.cpu_time()),
                    directory.cpu_time(),
                ]
            };
            let before = times();
            let started = Instant::now();
            let rate = load::rate(&target, shape, ROUND).await;
            let calls = rate * started.elapsed().as_secs_f64();
            let after = times();
            let micros = |at: usize| 1e6 * (after[at] - before[at]).as_secs_f64() / calls;
            [rate, micros(0), micros(1)]
        })
        .await;
        let title = format!(
            "twin reads by {callers} callers, {} TLS",
            if tls.is_some() { "with" } else { "without" }
        );
        load::report("/s", &title, &names, &results, 0);
        load::report(" µs", "  the proxy's CPU time per read", &names, &results, 1);
        load::report(" µs", "  the nodes' CPU time per read", &names[..builds.len()], &results, 2);
    }
}

/// One worker without a master process, so that its CPU time is that of one process.
struct Nginx {
    process: Server,
    address: SocketAddr,
}

impl Nginx {
    async fn start(dir: &Path, tls: Option<&Path>, upstream: &str, location: &str) -> Self {
        let address = free_addresses(1)[0];
        let listen = tls.map_or(format!("listen {address};"), |folder| {
            let folder = folder.display();
            format!("listen {address} ssl; ssl_certificate {folder}/tls.crt; ssl_certificate_key {folder}/tls.key;")
        });
        let file = dir.join(format!("nginx-{}.conf", address.port()));
        let config = format!(
            "daemon off; master_process off; error_log stderr; pid {}.pid; events {{ worker_connections 4096; }}
            http {{
                access_log off; keepalive_requests 100000000; ssl_protocols TLSv1.2 TLSv1.3; {upstream}
                server {{ {listen} location / {{ {location} }} }}
            }}",
            file.display()
        );
        std::fs::write(&file, config).unwrap();
        let process = Server::spawn(Command::new("nginx").arg("-c").arg(file).stdout(Stdio::null()));
        eventually(|| async { TcpStream::connect(address).await.ok() }).await.unwrap();
        Self { process, address }
    }

    async fn proxy(dir: &Path, tls: Option<&Path>, hub: SocketAddr) -> Self {
        let upstream =
            format!("upstream hub {{ server {hub}; keepalive 128; keepalive_requests 100000000; }}");
        let scheme = if tls.is_some() { "https" } else { "http" };
        let location =
            format!("proxy_pass {scheme}://hub; proxy_http_version 1.1; proxy_set_header Connection '';");
        Self::start(dir, tls, &upstream, &location).await
    }

    fn cpu_time(&self) -> Duration {
        cpu_time(self.process.0.id())
    }
}

#[expect(deprecated, reason = "the product uses ring")]
fn connector(folder: &Path) -> TlsConnector {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(folder.join("ca.crt")).unwrap()).unwrap();
    Arc::new(ClientConfig::builder().with_root_certificates(roots).with_no_client_auth()).into()
}

/// Gives each caller an HTTP/1.1 connection.
async fn twin_read(address: SocketAddr, tls: Option<&Path>, callers: usize) -> load::Call {
    let mut connections = Vec::new();
    for _ in 0..callers {
        let stream = TcpStream::connect(address).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let stream: Box<dyn Io> = match tls {
            Some(folder) => {
                Box::new(connector(folder).connect("localhost".try_into().unwrap(), stream).await.unwrap())
            }
            None => Box::new(stream),
        };
        let (sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.unwrap();
        tokio::spawn(connection);
        connections.push((
            Arc::new(Mutex::new(sender)),
            http::HeaderValue::try_from(gateway::signature("localhost")).unwrap(),
        ));
    }
    load::call_on(connections, async |(connection, signature), devices| {
        let request =
            http::Request::get(format!("/twins/{}?api-version=2021-04-12", fleet::device_id(devices[0])));
        let request = request.header("host", "localhost").header("authorization", signature);
        let mut connection = connection.lock().await;
        connection.ready().await.unwrap();
        let response = connection.send_request(request.body(String::new()).unwrap()).await.unwrap();
        assert_eq!(response.collect().await.unwrap().to_bytes(), TWIN);
    })
}
