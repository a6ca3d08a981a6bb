//! Commands and HTTP routes through nginx, which sends each call to the next node.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::time::Duration;

use berth_client::{Client, Options, Resolver, ResolverOptions, Source};
use berth_tests::process::{Cli, Cluster, ClusterOptions, eventually};
use serde_json::Value;

use crate::apps::agent::send;
use crate::common::binary;
use crate::security::secure_clients::KillOnDrop;

/// The commands need three pages for these.
const DEVICES: usize = 12_000;
const HUBS: [&str; 2] = ["a.example.net", "b.example.net"];

/// Three nodes that clients can reach only through nginx.
struct Proxied {
    _nginx: KillOnDrop,
    cluster: Cluster,
    /// The nodes advertise this address. It never answers.
    _advertised: TcpListener,
    grpc: SocketAddr,
    http: SocketAddr,
    cli: Cli,
}

impl Proxied {
    async fn start(devices: usize) -> Self {
        let advertised = TcpListener::bind("127.0.0.1:0").unwrap();
        let settings = format!("advertise = \"{}\"\n", advertised.local_addr().unwrap());
        // Long timers keep the leader stable on a busy machine.
        let extra_config =
            "[raft]\nheartbeat_ms = 300\nelection_min_ms = 3000\nelection_max_ms = 5000\n".to_owned();
        let options = ClusterOptions { settings, extra_config, ..ClusterOptions::production() };
        let cluster = Cluster::start(binary(), 3, options);
        cluster.wait_all_ready().await;
        let [grpc, http] = [7_480, 7_481].map(|port| SocketAddr::new(cluster.endpoints()[0].ip(), port));
        let nginx = start_nginx(&cluster, grpc, http).await;

        let cli = Cli::new(binary()).env("BERTH_ENDPOINTS", grpc.to_string());
        cli.ok("stamp create s");
        for hub in HUBS {
            cli.ok(&format!("hub create {hub} --stamp s"));
        }
        let rows = Vec::from_iter((0..devices).map(|n| format!("d-{n},{}\n", HUBS[0])));
        let file = cluster.path("devices.csv");
        fs::write(&file, format!("device_id,hub\n{}", rows.concat())).unwrap();
        cli.ok(&format!("import {}", file.display()));
        Self { _nginx: nginx, cluster, _advertised: advertised, grpc, http, cli }
    }

    /// Returns the documents of all pages of an HTTP list.
    fn pages(&self, path: &str) -> Vec<Value> {
        let (mut rows, mut query) = (Vec::new(), Some("?page_size=2500".to_owned()));
        while let Some(current) = query {
            let url = format!("http://{}{path}{current}", self.http);
            let output = Command::new("curl").args(["-sSi", "--noproxy", "*", &url]).output().unwrap();
            let response = String::from_utf8(output.stdout).unwrap();
            let (head, body) = response.split_once("\r\n\r\n").unwrap();
            assert!(head.starts_with("HTTP/1.1 200"), "{response}");
            rows.extend(serde_json::from_str::<Vec<Value>>(body).unwrap());
            query = head.split(['<', '>']).nth(1).map(str::to_owned);
        }
        rows
    }
}

/// Uses the configuration of docs/http.md. nginx runs as one process, so that a kill ends all of it.
async fn start_nginx(cluster: &Cluster, grpc: SocketAddr, http: SocketAddr) -> KillOnDrop {
    let servers =
        Vec::from_iter(cluster.endpoints().iter().map(|address| format!("server {address};"))).concat();
    let folders =
        ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|name| format!("{name}_temp_path {name};"));
    let config = format!(
        "daemon off; master_process off; pid nginx.pid; events {{}}
        http {{
            access_log off; {}
            upstream berth {{ {servers} }}
            client_max_body_size 0;
            server {{
                listen {grpc} http2;
                location / {{ grpc_pass grpc://berth; grpc_read_timeout 15m; }}
            }}
            server {{
                listen {http};
                location / {{ proxy_pass http://berth; proxy_http_version 1.1; proxy_set_header Host $http_host; }}
            }}
        }}",
        folders.concat()
    );
    let (file, log) = (cluster.path("nginx.conf"), cluster.path("nginx.log"));
    fs::write(&file, config).unwrap();
    let mut command = Command::new("/usr/sbin/nginx");
    command.args(["-e", "stderr", "-p"]).arg(cluster.path("")).arg("-c").arg(file);
    let nginx = command.stderr(File::create(&log).unwrap()).spawn().expect("install the package nginx-light");
    let nginx = KillOnDrop(nginx);
    let listening = eventually(|| async { TcpStream::connect(http).ok() }).await;
    assert!(listening.is_some(), "{:?}", fs::read_to_string(log));
    nginx
}

fn parse_lines(text: &str) -> Vec<Value> {
    text.lines().map(|line| line.parse().expect(line)).collect()
}

/// Asserts that the documents name each device once.
#[track_caller]
fn assert_all_devices(documents: &[Value]) {
    let ids = Vec::from_iter(documents.iter().filter_map(|document| document["device_id"].as_str()));
    assert_eq!((ids.len(), BTreeSet::from_iter(&ids).len()), (DEVICES, DEVICES));
}

#[tokio::test]
async fn device_list_has_all_pages() {
    let proxied = Proxied::start(DEVICES).await;
    assert_all_devices(&parse_lines(&proxied.cli.ok("device list --output jsonl")));
    assert_all_devices(&proxied.pages("/v1/devices"));
}

#[tokio::test]
async fn member_list_has_all_pages() {
    let proxied = Proxied::start(DEVICES).await;
    proxied.cli.ok(&format!("migrate create --from {} --to {} --cut-over", HUBS[0], HUBS[1]));
    proxied.cli.ok("migrate stage 1");
    assert_all_devices(&parse_lines(&proxied.cli.ok("migrate members 1 --output jsonl")));
    assert_all_devices(&proxied.pages("/v1/migrations/1/members"));
}

#[tokio::test]
async fn export_has_all_partitions() {
    let proxied = Proxied::start(DEVICES).await;
    assert_all_devices(&parse_lines(&proxied.cli.ok("export --format jsonl")));
}

#[tokio::test]
async fn watch_starts_and_resumes_on_any_node() {
    let proxied = Proxied::start(DEVICES).await;
    assert_all_devices(&parse_lines(&proxied.cli.ok("watch --initial --stop-at-head --output jsonl")));
    let watch = |query: &str| {
        let request = format!("GET /v1/watch?stop_at_head=true&{query}");
        parse_lines(&send(&proxied.http.to_string(), &request, "Host: localhost", "").1)
    };
    let events = watch("initial=true");
    assert_all_devices(&events);
    let token = events.iter().find_map(|event| event["initial_token"].as_str()).unwrap();
    assert_all_devices(&watch(&format!("after={token}")));
}

#[tokio::test]
async fn digest_comes_from_each_node() {
    let proxied = Proxied::start(10).await;
    let report = proxied.cli.json("cluster digest --recount");
    let nodes = report["nodes"].as_array().unwrap();
    assert_eq!(Vec::from_iter(nodes.iter().map(|node| &node["devices"])), [10, 10, 10]);
}

#[tokio::test]
async fn digest_of_a_stopped_node_does_not_come_from_another() {
    let mut proxied = Proxied::start(10).await;
    let follower = (proxied.cluster.leader().await + 1) % 3;
    proxied.cluster.kill(follower);
    let output = proxied.cli.run("cluster digest --timeout 10s --output json");
    let report: Value = output.out.parse().unwrap();
    let name = &proxied.cluster.nodes()[follower].name;
    let node = report["nodes"].as_array().unwrap().iter().find(|node| node["name"] == **name).unwrap();
    assert!(output.code == Some(4) && node["error"].is_string(), "{output:?}");
}

#[tokio::test]
async fn cluster_commands_need_no_advertised_address() {
    let Proxied { cli, cluster, .. } = &Proxied::start(10).await;
    let follower = (cluster.leader().await + 1) % 3;
    cli.ok(&format!("cluster transfer {}", cluster.nodes()[follower].name));
    cli.ok("device remove d-1");
    cli.ok("cluster status");
    cli.ok(&format!("backup --out {}", cluster.path("backup.berth").display()));
    assert!(cli.run("doctor").out.contains("Incomplete: 0."));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lookups_stay_linearizable_while_a_follower_is_frozen() {
    const LOOKUPS: usize = 100;
    let proxied = Proxied::start(10).await;
    let client = Client::connect(&[proxied.grpc.to_string()], Options::default()).unwrap();
    let resolver = Resolver::new(client, ResolverOptions::default()).unwrap();
    eventually(|| async { resolver.resolve("d-1").await.ok() }).await.unwrap();

    proxied.cluster.pause((proxied.cluster.leader().await + 1) % 3);
    let mut fallbacks = 0;
    for _ in 0..LOOKUPS {
        let found = resolver.resolve("d-1").await.unwrap();
        fallbacks += usize::from(found.source != Source::Linearizable);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(fallbacks <= LOOKUPS / 10, "{fallbacks} of {LOOKUPS} lookups fell back: {:?}", resolver.stats());
}
