//! TLS on a node's listeners and between peers.

use std::assert_matches;
use std::io::ErrorKind::WouldBlock;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use berth_auth::tls::{CA_FILE, DEFAULT_NODE_NAME, fetch_chain, read_certificates};
use berth_client::{Client, Credentials, Options, v1};
use berth_proto::v1::cluster_service_client::ClusterServiceClient;
use berth_tests::load::{Caller, Load};
use berth_tests::process::{
    Certs, Cluster, ClusterOptions, Security, WAIT_TIMEOUT, copy_dir, eventually, role_file,
};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use tonic::Code;

use crate::common::{binary, seed, write};
use crate::durability::crash::finish_and_verify;

const DEVICE: &str = "device-0000";
/// These timers keep a busy machine from causing an election.
const SLOW_ELECTIONS: &str = "[raft]\nelection_min_ms = 1000\nelection_max_ms = 1500\n";

fn tls_options() -> ClusterOptions {
    ClusterOptions { security: Security::Tls, access: Some(role_file()), ..ClusterOptions::default() }
}

/// Starts a cluster that knows [`DEVICE`].
async fn start(nodes: usize, options: ClusterOptions) -> Cluster {
    let cluster = Cluster::start(binary(), nodes, options);
    cluster.wait_all_ready().await;
    let caller = Caller::new(&cluster.endpoints());
    caller.create_hubs(2).await;
    write(&cluster, &caller, &[(0, 0)]).await;
    cluster
}

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "expected `{part}` in: {text}");
}

/// Continuous lookups through the client library.
struct Lookups {
    stop: Arc<AtomicBool>,
    task: JoinHandle<u64>,
}

impl Lookups {
    fn start(cluster: &Cluster, folder: Option<&Path>) -> Self {
        let endpoints: Vec<_> = cluster.endpoints().iter().map(ToString::to_string).collect();
        let credentials = folder.map(|folder| Credentials::default().with_tls(folder, None).unwrap());
        let client =
            Client::connect_with(&endpoints, Options::default(), credentials.unwrap_or_default()).unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let task = tokio::spawn(async move {
            let mut count = 0;
            while !stopped.load(Ordering::Relaxed) {
                client.lookup(DEVICE, None).await.unwrap();
                count += 1;
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            count
        });
        Self { stop, task }
    }

    async fn assert_none_failed(self, cluster: &Cluster) {
        self.stop.store(true, Ordering::Relaxed);
        assert!(self.task.await.is_ok_and(|count| count > 0), "a lookup failed\n{}", cluster.logs());
    }
}

async fn serves_certificate(addr: SocketAddr, folder: &Path) -> bool {
    let chain = fetch_chain(DEFAULT_NODE_NAME, TcpStream::connect(addr).await.unwrap()).await;
    chain.unwrap() == read_certificates(&folder.join("tls.crt")).unwrap()
}

async fn wait_for_condition(cluster: &Cluster, kind: &str) -> String {
    let find = || async { cluster.status(0).await?.conditions.into_iter().find(|found| found.kind == kind) };
    eventually(find).await.unwrap_or_else(|| panic!("no {kind}\n{}", cluster.logs())).problem
}

#[tokio::test]
async fn wildcard_address_starts_with_tls_and_explains_refusals() {
    let mut cluster = start(1, tls_options()).await;
    let lookup = format!("lookup {DEVICE}");
    assert_contains(&cluster.cli(0).fail(&lookup), "takes TLS only; set --tls");
    assert_contains(&cluster.cli_as(0, "lookup").ok(&lookup), "hub-0");

    let foreign = Certs::create(binary(), cluster.path("foreign")).node();
    let stranger = cluster.cli(0).tls(&foreign);
    assert_contains(&stranger.fail(&lookup), "server certificate is not signed by a trusted authority");
    std::fs::copy(cluster.certs().node().join(CA_FILE), foreign.join(CA_FILE)).unwrap();
    assert_contains(&stranger.fail(&lookup), "client certificate is not signed by a trusted authority");
    cluster.kill(0);

    let environment = [("BERTH_LISTEN", "0.0.0.0:0"), ("BERTH_ADVERTISE", "127.0.0.1:1")];
    let environment = environment.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    let cluster = Cluster::start(binary(), 1, ClusterOptions { environment, ..tls_options() });
    let port = logged_address(&cluster, "clients").await.port();
    let whoami = cluster.cli_as(0, "node").ok(&format!("whoami --endpoints 127.0.0.1:{port}"));
    assert_contains(&whoami, "admin");
}

/// Reads a listener's address from the first node's log.
async fn logged_address(cluster: &Cluster, field: &str) -> SocketAddr {
    let find = || async {
        let log = cluster.log(0);
        let line = log.lines().find(|line| line.contains("the node runs"))?;
        let words = line.split([' ', '=', '"']);
        words.skip_while(|word| *word != field).find_map(|word| word.parse().ok())
    };
    eventually(find).await.unwrap_or_else(|| panic!("no address for {field}\n{}", cluster.logs()))
}

#[tokio::test]
async fn only_a_node_certificate_can_join() {
    let mut cluster = start(1, tls_options()).await;
    let join = format!(
        "server --node-name x --data-dir {} --listen 127.0.0.1:0 --peer-listen 127.0.0.1:0 --http-listen 127.0.0.1:0 \
         --join {}",
        cluster.path("x").display(),
        cluster.nodes()[0].peer
    );
    assert_contains(&cluster.cli_as(0, "admin").fail(&join), "this certificate does not name a node");
    assert_contains(&cluster.cli(0).fail(&join), "takes TLS only");

    let learner = cluster.join();
    cluster.wait_all_ready().await;
    // The learner forwards this write.
    cluster.cli_as(learner, "operator").ok("device assign d1 --hub hub-1.example.net");
    cluster.assert_equal_digests().await;
}

#[tokio::test]
async fn restore_and_recover_never_take_a_tls_node_for_dead() {
    let mut cluster = start(3, tls_options()).await;
    let backup = cluster.path("fleet.berth");
    cluster.cli_as(0, "node").ok(&format!("backup --out {}", backup.display()));
    cluster.assert_equal_digests().await;
    cluster.stop(0);
    let recover = format!("recover --data-dir {} --lost n2,n3", cluster.nodes()[0].data_dir.display());
    let restore = format!("restore {} --data-dir {}", backup.display(), cluster.path("restored").display());
    let foreign = Certs::create(binary(), cluster.path("foreign")).node();
    for (cli, cause) in [
        (cluster.cli(0), "takes TLS only"),
        (cluster.cli_as(0, "admin"), "this certificate does not name a node"),
        (cluster.cli(0).tls(&cluster.certs().ca_only()), "requires a node certificate"),
        (cluster.cli(0).tls(&foreign), "not signed by a trusted authority"),
        (cluster.cli_as(0, "node"), "a majority"),
    ] {
        assert_contains(&cli.fail(&recover), cause);
        assert_contains(&cli.fail(&restore), cause);
    }
    cluster.kill(1);
    cluster.kill(2);
    cluster.cli_as(0, "node").ok(&recover);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewal_causes_no_failed_call_and_no_election() {
    let cluster = start(3, ClusterOptions { extra_config: SLOW_ELECTIONS.to_owned(), ..tls_options() }).await;
    let lookups = Lookups::start(&cluster, Some(&cluster.certs().client("lookup")));
    let term = eventually(|| cluster.status(0)).await.unwrap().term;
    let folder = cluster.certs().node();
    let old = read_certificates(&folder.join("tls.crt")).unwrap();
    cluster.certs().renew();
    assert_ne!(read_certificates(&folder.join("tls.crt")).unwrap(), old);
    for addr in cluster.nodes().iter().flat_map(|node| [node.client, node.peer, node.http]) {
        let renewed = || async { serves_certificate(addr, &folder).await.then_some(()) };
        assert!(eventually(renewed).await.is_some(), "{addr} keeps the old certificate");
    }
    write(&cluster, &Caller::new(&cluster.endpoints()), &[(0, 1)]).await;
    lookups.assert_none_failed(&cluster).await;
    assert_eq!(eventually(|| cluster.status(0)).await.unwrap().term, term, "{}", cluster.logs());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rotation_closes_connections_of_the_old_authority() {
    let cluster = start(3, tls_options()).await;
    let (folder, stolen) = (cluster.certs().node(), cluster.path("stolen"));
    let lookups = Lookups::start(&cluster, Some(&cluster.certs().client("lookup")));
    copy_dir(&folder, &stolen);
    let thief = ClusterServiceClient::new(cluster.channel_as(0, Some(&stolen)));
    let call = || async { thief.clone().status(v1::StatusRequest::default()).await };
    for _ in 0..3 {
        call().await.unwrap();
        let reloads = |node| cluster.log(node).matches("loaded new TLS files").count();
        let before = [0, 1, 2].map(reloads);
        cluster.certs().rotate();
        eventually(|| async { (0..3).all(|node| reloads(node) > before[node]).then_some(()) }).await.unwrap();
        std::fs::copy(folder.join(CA_FILE), stolen.join(CA_FILE)).unwrap();
    }
    call().await.unwrap_err();
    let refused =
        eventually(|| async { call().await.err().filter(|status| status.code() == Code::Unauthenticated) });
    assert_contains(refused.await.unwrap().message(), "not signed by a trusted authority");
    write(&cluster, &Caller::new(&cluster.endpoints()), &[(0, 1)]).await;
    cluster.assert_equal_digests().await;
    lookups.assert_none_failed(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_moves_to_tls_and_back_under_load() {
    let seed = seed();
    let mut cluster =
        Cluster::start(binary(), 3, ClusterOptions { security: Security::Plain, ..tls_options() });
    cluster.wait_all_ready().await;
    let load = Load::start(cluster.endpoints(), seed).await;
    let folder = cluster.certs().client("lookup");
    let secure = Some(folder.as_path());
    for (mode, clients) in
        [(Security::Mixed, None), (Security::Tls, secure), (Security::Mixed, secure), (Security::Plain, None)]
    {
        let lookups = Lookups::start(&cluster, clients);
        for node in 0..3 {
            cluster.stop(node);
            cluster.set_security(node, mode);
            cluster.spawn(node);
            cluster.wait_all_ready().await;
            let before = load.accepted();
            let progress = eventually(|| async { (load.accepted() > before).then_some(()) }).await;
            assert!(progress.is_some(), "writes stalled at {mode:?} on node {node}\n{}", cluster.logs());
        }
        lookups.assert_none_failed(&cluster).await;
    }
    finish_and_verify(&cluster, load, "to TLS and back", seed).await;
}

#[tokio::test]
async fn silent_connections_block_no_caller_and_are_closed() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
    let mut cluster = start(1, tls_options()).await;
    let (node, mut silent) = (&cluster.nodes()[0], Vec::new());
    for addr in [node.client, node.peer, node.http] {
        for nth in 0..5_000 {
            let mut socket = TcpStream::connect(addr).await.unwrap();
            if nth % 2 == 0 {
                // Starts a handshake. The node may already have closed the connection.
                let _ = socket.write_all(&[0x16]).await;
            }
            silent.push(socket);
            if nth % 500 == 499 {
                assert!(serves_certificate(addr, &cluster.certs().node()).await);
                // Free the descriptors of closed connections.
                silent.retain(|socket| {
                    socket.try_read(&mut [0]).is_err_and(|error| error.kind() == WouldBlock)
                });
            }
        }
    }
    cluster.cli_as(0, "lookup").ok(&format!("lookup {DEVICE}"));
    assert!(cluster.metric(0, "berth_connections_open").unwrap() <= 1_024);
    cluster.join();
    cluster.wait_all_ready().await;
    for mut socket in silent {
        let closed = tokio::time::timeout(WAIT_TIMEOUT, socket.read_u8()).await;
        assert_matches!(closed, Ok(Err(_)), "a silent connection stays open");
    }
}

async fn http(mut stream: impl AsyncRead + AsyncWrite + Unpin, request: &str) -> String {
    let request = format!("{request} HTTP/1.1\r\nhost: berth\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

/// Writes a self-signed certificate for `hook.test` that expires in ten days. Returns a connector that trusts it.
#[expect(deprecated, reason = "the product uses ring")]
fn write_expiring_certificate(folder: &Path) -> TlsConnector {
    let key = rcgen::KeyPair::generate().unwrap();
    let mut params = rcgen::CertificateParams::new(["hook.test".to_owned()]).unwrap();
    params.not_after = (SystemTime::now() + Duration::from_secs(10 * 86_400 + 3_600)).into();
    let certificate = params.self_signed(&key).unwrap();
    std::fs::write(folder.join("tls.crt"), certificate.pem()).unwrap();
    std::fs::write(folder.join("tls.key"), key.serialize_pem()).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(certificate.der().clone()).unwrap();
    Arc::new(ClientConfig::builder().with_root_certificates(roots).with_no_client_auth()).into()
}

#[tokio::test]
async fn hook_has_its_own_listener_and_monitored_certificate() {
    let folder = tempfile::tempdir().unwrap();
    let connector = write_expiring_certificate(folder.path());
    let options = ClusterOptions {
        settings: format!("hook_listen = \"127.0.0.1:0\"\nhttp_tls = {:?}\n", folder.path()),
        extra_config: "[azure]\nhook_secret = \"env:HOOK_SECRET\"\n".to_owned(),
        environment: vec![("HOOK_SECRET".to_owned(), "s".repeat(32))],
        ..tls_options()
    };
    let cluster = start(1, options).await;
    let (monitoring, hook) = (cluster.nodes()[0].http, logged_address(&cluster, "hook").await);
    std::fs::write(folder.path().join("tls.key"), "").unwrap();
    assert_contains(&wait_for_condition(&cluster, "TLS_FILES_INVALID").await, "no PEM private key");
    assert_contains(&wait_for_condition(&cluster, "CERTIFICATE_EXPIRING").await, "expires in 10 days");
    for (of, days) in [("http", 10..11), ("node", 360..370), ("authority", 3_600..3_700)] {
        let metric = format!("berth_certificate_expiry_seconds{{of=\"{of}\"}}");
        let seconds = eventually(|| async { cluster.metric(0, &metric) }).await.unwrap();
        assert!(days.contains(&(seconds / 86_400)), "{metric} {seconds}");
    }
    let allocate = "POST /hooks/dps/allocate";
    for (addr, request, status) in [
        (monitoring, "GET /metrics", 200),
        (monitoring, allocate, 404),
        (hook, "GET /metrics", 404),
        (hook, allocate, 401),
    ] {
        let connect = || async { TcpStream::connect(addr).await.unwrap() };
        let secure = connector.connect("hook.test".try_into().unwrap(), connect().await).await.unwrap();
        for response in [http(secure, request).await, http(connect().await, request).await] {
            assert_contains(&response, &format!("HTTP/1.1 {status}"));
        }
    }
}
