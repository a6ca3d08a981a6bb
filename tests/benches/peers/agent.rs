//! Compares lookups through the agent with those through a node's HTTP API.

use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Instant;

use berth_lab::bench::round::median;
use berth_tests::process::eventually;
use http_body_util::BodyExt;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::sync::Mutex;

use crate::directory::Directory;
use crate::server::{Server, free_addresses};
use crate::{fleet, load};

pub async fn run(binary: &str, options: &crate::Options) {
    let directory = Directory::start(binary, 3, None).await;
    directory.import(0..options.devices).await;
    tokio::time::sleep(load::SETTLE).await;
    let nodes = directory.cluster.endpoints();
    let (_agent, address) = start(binary, &nodes, &[]).await;
    // The agent uses all nodes, and so does an app behind a load balancer.
    let calls = [lookup(&[address]).await, lookup(&nodes).await];
    let names = ["agent", "node"];

    load::interleave(" µs", "one caller's median latency over HTTP", &names, options.rounds, async |index| {
        let mut times = Vec::new();
        for device in 0..3_000 {
            let (connection, started) = (if index == 0 { 0 } else { device % nodes.len() }, Instant::now());
            calls[index](connection, vec![device as u64 % options.devices]).await;
            times.push(started.elapsed().as_secs_f64() * 1e6);
        }
        median(&times)
    })
    .await;
    // A node closes connections that stay silent.
    let calls = [lookup(&[address]).await, lookup(&nodes).await];
    let target = |index: usize| load::Target {
        name: names[index],
        devices: options.devices,
        call: calls[index].clone(),
    };
    let cpu_time = |_| Box::new(|| directory.cpu_time()) as load::CpuTime;
    let title = "lookups over HTTP, 256 callers; only the nodes count as servers";
    load::compare(title, load::UNARY, options.rounds, &[0, 1].map(target), &[0, 1].map(cpu_time)).await;
}

/// Starts an agent, and returns it with its address.
pub async fn start(binary: &str, nodes: &[SocketAddr], flags: &[&str]) -> (Server, SocketAddr) {
    let address = free_addresses(1)[0];
    let endpoints = Vec::from_iter(nodes.iter().map(ToString::to_string)).join(",");
    let mut command = Command::new(binary);
    command.args(["agent", "--listen", &address.to_string(), "--endpoints", &endpoints]).args(flags);
    let agent = Server::spawn(command.stderr(Stdio::null()));
    eventually(|| async { TcpStream::connect(address).await.ok() }).await.unwrap();
    (agent, address)
}

/// Gives each caller an HTTP/1.1 connection to one of the servers.
async fn lookup(servers: &[SocketAddr]) -> load::Call {
    let mut connections = Vec::new();
    for server in servers.iter().cycle().take(load::UNARY.callers) {
        let stream = TcpStream::connect(server).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let (sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.unwrap();
        tokio::spawn(connection);
        connections.push(Arc::new(Mutex::new(sender)));
    }
    load::call_on(connections, async |connection, devices| {
        let request = http::Request::get(format!("/v1/lookup/{}", fleet::device_id(devices[0])));
        let request = request.header("host", "localhost").body(String::new()).unwrap();
        let mut connection = connection.lock().await;
        connection.ready().await.unwrap();
        let body = connection.send_request(request).await.unwrap().collect().await.unwrap().to_bytes();
        let found: serde_json::Value = serde_json::from_slice(&body).unwrap();
        fleet::assert_hub(devices[0], found["hub"].as_str().unwrap().as_bytes());
    })
}
