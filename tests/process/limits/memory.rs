//! The node, the gateway and the agent each stay under 512 MiB while one caller loads any route.
//!
//! `memory/routes.txt` has the load for each route. A route without a row fails the test.

mod routers;
mod traffic;

use std::collections::BTreeSet;
use std::fs;
use std::time::Instant;

use berth_tests::azure::device;
use berth_tests::final_check::expect_errors;
use berth_tests::process::{Cli, Cluster, eventually};
use futures_util::future::select_all;
use futures_util::{StreamExt, stream};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use self::traffic::{Reply, Target};
use crate::apps::agent::Service;
use crate::backups::hold::{run, start_with_azure};
use crate::common::binary;
use crate::moves::cut_overs::HUBS;
use crate::security::secure_clients::plain_gateway_config;

const CAP_MIB: u64 = 512;
const CONCURRENCY: usize = 8;
const LOADER: [u8; 4] = [127, 0, 0, 2];
const BYSTANDER: [u8; 4] = [127, 0, 0, 3];

#[derive(Debug)]
struct Row {
    port: &'static str,
    method: &'static str,
    path: &'static str,
    /// The input and its number of requests.
    loads: Vec<(&'static str, usize)>,
}

fn table() -> Vec<Row> {
    let parse = |line: &'static str| {
        let words = Vec::from_iter(line.split_whitespace());
        let loads = words[3..].iter().map(|load| load.split_once('*').unwrap());
        let loads = loads.map(|(input, count)| (input, count.parse().unwrap())).collect();
        Row { port: words[0], method: words[1], path: words[2], loads }
    };
    fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/process/limits/memory/routes.txt"))
        .unwrap()
        .leak()
        .lines()
        .filter(|line| line.starts_with(char::is_alphabetic))
        .map(parse)
        .collect()
}

#[test]
fn table_has_every_route() {
    let mut listed = BTreeSet::new();
    for Row { port, method, path, .. } in table() {
        let path = path.split('?').next().unwrap();
        listed.extend([
            format!("{port} {method} {path}"),
            format!("{port} * {}", path.trim_end_matches("{id}")),
        ]);
    }
    let missing = Vec::from_iter(routers::routes().into_iter().filter(|route| !listed.contains(route)));
    assert!(missing.is_empty(), "add these routes to memory/routes.txt: {missing:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_route_stays_under_the_cap() {
    let _expected = expect_errors(&["failed to decode Protobuf"]);
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
    let (azure, cluster, _dir) = start_with_azure(binary(), 1).await;
    add_devices(&cluster);
    let config = cluster.path("gateway.toml");
    let permissions = r#""ServiceConnect", "RegistryRead", "RegistryWrite""#;
    fs::write(&config, plain_gateway_config(&cluster, &azure).replace(r#""ServiceConnect""#, permissions))
        .unwrap();
    let flags = format!("--config {}", config.display());
    let signature = Cli::new(binary()).ok(&format!("gateway token {flags}"));
    let gateway = Service::start(&cluster, "gateway", &flags).await;
    let agent = Service::start(&cluster, "agent", "--timeout 30s").await;
    let (node, probes) = (&cluster.nodes()[0], gateway.logged("http").await);
    let target = |port| {
        let (address, headers) = match port {
            "node" => (node.client, String::new()),
            "peer" => (node.peer, String::new()),
            "node-probes" => (node.http, String::new()),
            "agent" => (agent.address.parse().unwrap(), String::new()),
            "gateway" => {
                (gateway.address.parse().unwrap(), format!("Authorization: {}\r\n", signature.trim()))
            }
            "gateway-probes" => (probes.parse().unwrap(), String::new()),
            _ => panic!("unknown port {port}"),
        };
        Target { address, headers }
    };

    for row in table() {
        let to = target(row.port);
        for &(input, count) in &row.loads {
            let (started, case) =
                (Instant::now(), format!("{} {} {} {input}", row.port, row.method, row.path));
            let check_memory = || {
                let peaks =
                    [cluster.memory(0), gateway.memory(), agent.memory()].map(|memory| memory.peak >> 20);
                assert!(
                    peaks.iter().all(|peak| *peak < CAP_MIB),
                    "{case}: node, gateway, agent: {peaks:?} MiB"
                );
                peaks
            };
            let held = load(&to, &row, input, count, &check_memory).await;
            if row.port == "agent" && input == "stalled" {
                let batch = traffic::http_request(&to, "POST", "/v1/lookup", "ids");
                assert_eq!(traffic::send_http(&to, BYSTANDER, &batch, true).await.status, "200", "{case}");
            }
            let lookup = traffic::http_request(&target("agent"), "GET", "/v1/lookup/{id}", "empty");
            assert_eq!(
                traffic::send_http(&target("agent"), LOADER, &lookup, true).await.status,
                "200",
                "{case}"
            );
            let statuses = BTreeSet::from_iter(held.iter().map(|reply| &reply.status));
            println!(
                "{case}*{}: {statuses:?}, peaks {:?} MiB, {} ms",
                held.len(),
                check_memory(),
                started.elapsed().as_millis()
            );
        }
    }
    run(&cluster, &format!("device assign last --hub {}", HUBS[0]));
}

/// Adds the devices of the input `ids`, and migration 1.
fn add_devices(cluster: &Cluster) {
    let (file, rows) = (cluster.path("long.csv"), traffic::ids().join(&format!(",{}\n", HUBS[0])));
    fs::write(&file, format!("device_id,hub\n{rows},{}\n", HUBS[0])).unwrap();
    run(cluster, &format!("import {}", file.display()));
    run(cluster, &format!("migrate create {} --to {} --cut-over", device(2), HUBS[1]));
}

/// Sends a row's requests, and returns their unread responses. It stops early once a limit keeps refusing them.
async fn load(
    to: &Target,
    row: &Row,
    input: &str,
    count: usize,
    check_memory: &dyn Fn() -> [u64; 3],
) -> Vec<Reply> {
    let requests = match row.method {
        "RPC" => traffic::rpc_messages(row.path, input),
        method => vec![traffic::http_request(to, method, row.path, input)],
    };
    let send = async |index: usize| match (row.method, &requests[index % requests.len()]) {
        ("RPC", message) => traffic::send_rpc(to, LOADER, row.path, message).await,
        (_, request) => traffic::send_http(to, LOADER, request, input != "stalled").await,
    };
    if matches!(input, "ids" | "valid") {
        // This also shows that the previous load has released its budget.
        let served = eventually(|| async { (send(0).await.status == "200").then_some(()) }).await;
        assert!(served.is_some(), "{row:?}: {}", send(0).await.status);
    }
    let mut replies = stream::iter(0..count * requests.len()).map(&send).buffer_unordered(CONCURRENCY);
    let (mut held, mut refusals) = (Vec::new(), 0);
    while refusals < 2 * CONCURRENCY
        && let Some(reply) = replies.next().await
    {
        assert!(!matches!(&*reply.status, "405" | "Unimplemented"), "{row:?} is not a route");
        refusals = if matches!(&*reply.status, "429" | "ResourceExhausted") { refusals + 1 } else { 0 };
        held.push(reply);
        check_memory();
    }
    if input == "stalled" && matches!(row.port, "agent" | "gateway") {
        let (text, ..) = select_all(held.iter_mut().map(|reply| Box::pin(reply.read()))).await;
        // On a busy machine, the first body can time out before the budget is spent.
        let is_refused = text.contains(" 429 ") && text.contains("(at most ");
        assert!(is_refused || text.contains("did not arrive"), "{text}");
    }
    held
}
