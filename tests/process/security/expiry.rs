//! The expiry of clients' certificates.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use berth_auth::tls::{CA_FILE, DEFAULT_NODE_NAME, Tls};
use berth_tests::azure::Azure;
use berth_tests::process::{Cluster, Security, WAIT_TIMEOUT, eventually};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::apps::agent::{Service, send};
use crate::security::secure_clients::{HUB, plain_gateway_config, start};

const DAY: u64 = 86_400;

/// A node, and a client's folder with certificates from a second authority that the node trusts.
struct Bed {
    cluster: Cluster,
    authority: CertifiedIssuer<'static, KeyPair>,
    key: KeyPair,
    folder: PathBuf,
}

impl Bed {
    async fn start() -> Self {
        let cluster = start(1, Security::Tls).await;
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let authority = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let (trusted, folder) = (cluster.certs().node().join(CA_FILE), cluster.path("client"));
        let roots = fs::read_to_string(&trusted).unwrap();
        fs::write(&trusted, format!("{roots}\n{}", authority.pem())).unwrap();
        eventually(|| async { cluster.log(0).contains("loaded new TLS files").then_some(()) }).await.unwrap();
        let key = KeyPair::generate().unwrap();
        fs::create_dir(&folder).unwrap();
        fs::write(folder.join(CA_FILE), roots).unwrap();
        fs::write(folder.join("tls.key"), key.serialize_pem()).unwrap();
        fs::write(cluster.path("token"), "admin-token").unwrap();
        Self { cluster, authority, key, folder }
    }

    fn issue(&self, age_seconds: u64, seconds_left: u64) {
        let mut params = CertificateParams::new(["client.test".to_owned()]).unwrap();
        params.not_before = (SystemTime::now() - Duration::from_secs(age_seconds)).into();
        params.not_after = (SystemTime::now() + Duration::from_secs(seconds_left)).into();
        fs::write(self.folder.join("next"), params.signed_by(&self.key, &self.authority).unwrap().pem())
            .unwrap();
        fs::rename(self.folder.join("next"), self.folder.join("tls.crt")).unwrap();
    }

    async fn service(&self, name: &str, flags: &str) -> Service {
        let (folder, token) = (self.folder.display(), self.cluster.path("token"));
        Service::start(
            &self.cluster,
            name,
            &format!("--tls {folder} --token-file {}{flags}", token.display()),
        )
        .await
    }
}

async fn await_log(service: &Service, text: &str) -> String {
    let found =
        eventually(|| async { fs::read_to_string(&service.log).ok().filter(|log| log.contains(text)) });
    found.await.unwrap_or_else(|| panic!("no {text:?} in {:?}", fs::read_to_string(&service.log)))
}

fn days(address: &str, metric: &str) -> u64 {
    let (_, text) = send(address, "GET /metrics", "Host: localhost", "");
    let prefix = format!("berth_certificate_{metric}_seconds{{of=\"client\"}} ");
    text.lines().find_map(|line| line.strip_prefix(&prefix)?.parse::<u64>().ok()).expect(&text) / DAY
}

#[tokio::test(flavor = "multi_thread")]
async fn services_show_an_overdue_certificate_until_it_is_renewed() {
    let (bed, azure) = (Bed::start().await, Azure::start(&[HUB.to_owned()], 1).await);
    bed.issue(345 * DAY, 20 * DAY + 3_600);
    let config = bed.cluster.path("gateway.toml");
    fs::write(&config, plain_gateway_config(&bed.cluster, &azure)).unwrap();
    let agent = bed.service("agent", "").await;
    let gateway = bed.service("gateway", &format!(" --config {}", config.display())).await;
    let addresses = [agent.address.clone(), gateway.logged("http").await];
    for (service, address) in [&agent, &gateway].into_iter().zip(&addresses) {
        await_log(service, "the client certificate expires in 20 days").await;
        assert_eq!(["expiry", "warning"].map(|metric| days(address, metric)), [20, 30]);
    }
    bed.issue(0, 365 * DAY + 3_600);
    for address in &addresses {
        eventually(|| async { (days(address, "expiry") == 365).then_some(()) }).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn short_lived_certificate_is_logged_only_after_its_expiry() {
    let bed = Bed::start().await;
    bed.issue(3_600, 2);
    let log = await_log(&bed.service("agent", "").await, "the client certificate has expired, so").await;
    assert!(!log.contains("expires in"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_doctor_warns_of_its_own_certificate() {
    let bed = Bed::start().await;
    bed.issue(345 * DAY, 20 * DAY + 3_600);
    let cli = bed.cluster.cli(0).tls(&bed.folder).token("admin-token");
    assert!(cli.run("doctor").out.contains("the client certificate expires in 20 days"));
    assert_eq!(cli.run("lookup d1").err, "");
}

/// Sends raw HTTP/2 frames, because a gRPC client would obey GOAWAY and reconnect.
#[tokio::test(flavor = "multi_thread")]
async fn call_after_the_expiry_is_refused_and_closes_its_connection() {
    let bed = Bed::start().await;
    bed.issue(3_600, 1);
    let tls = Tls::client(Some(&bed.folder), DEFAULT_NODE_NAME).unwrap();
    let tcp = TcpStream::connect(bed.cluster.nodes()[0].client).await.unwrap();
    let mut stream = tls.connect(DEFAULT_NODE_NAME, tcp).await.unwrap();
    // The preface and an empty SETTINGS frame.
    stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
    eventually(|| async { tls.validity().filter(|validity| validity.seconds_left() < 0) }).await.unwrap();
    // A HEADERS frame for stream 1: POST, https and the path.
    let call = b"\0\0\x22\x01\x05\0\0\0\x01\x83\x87\x04\x1e/berth.v1.DeviceService/Remove";
    stream.write_all(call).await.unwrap();
    stream.flush().await.unwrap();
    let refused =
        eventually(|| async { bed.cluster.log(0).contains("certificate has expired").then_some(()) });
    assert!(refused.await.is_some(), "{}", bed.cluster.logs());
    let closed = tokio::time::timeout(WAIT_TIMEOUT / 3, stream.read_to_end(&mut Vec::new())).await;
    assert!(closed.is_ok(), "the connection stays open");
}
