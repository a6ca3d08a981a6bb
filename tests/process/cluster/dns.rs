//! Changes of leader while DNS fails. Each node has a mount namespace whose `resolv.conf` names the test's server.

use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::sync::{Arc, OnceLock};

use berth_tests::process::{Cluster, ClusterOptions, eventually};
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::net::UdpSocket;

use crate::common::binary;

const WARNING: &str = "cannot resolve the name of a peer";

#[derive(Clone, Copy)]
enum Mode {
    Answering,
    Failing,
    Silent,
}

/// A name server on loopback that gives all names one IPv4 address.
struct NameServer {
    address: Ipv4Addr,
    mode: Arc<Mutex<Mode>>,
}

impl NameServer {
    async fn start(host: Arc<OnceLock<Ipv4Addr>>) -> std::io::Result<Self> {
        let address = Ipv4Addr::new(127, rand::random_range(2..255), rand::random(), 53);
        let socket = UdpSocket::bind((address, 53)).await?;
        let mode = Arc::new(Mutex::new(Mode::Answering));
        let server = Self { address, mode: Arc::clone(&mode) };
        tokio::spawn(async move {
            let mut query = [0; 512];
            while let Ok((length, client)) = socket.recv_from(&mut query).await {
                let mode = *mode.lock();
                let response = match mode {
                    Mode::Answering => respond(&query[..length], host.get()),
                    Mode::Failing => respond(&query[..length], None),
                    Mode::Silent => continue,
                };
                let _ = socket.send_to(&response, client).await;
            }
        });
        Ok(server)
    }
}

/// Returns SERVFAIL without a `host`. The query must have one question and no other records.
fn respond(query: &[u8], host: Option<&Ipv4Addr>) -> Vec<u8> {
    let mut response = query.to_vec();
    response[2..4].copy_from_slice(&[0x81, if host.is_some() { 0x80 } else { 0x82 }]);
    let asks_for_ipv4 = query.ends_with(&[0, 1, 0, 1]);
    if let Some(host) = host.filter(|_| asks_for_ipv4) {
        response[7] = 1;
        // The question's name, type A, class IN, a TTL of zero, and the length of the address.
        response.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4]);
        response.extend(host.octets());
    }
    response
}

/// Three nodes that know each other only by name.
struct NamedCluster {
    cluster: Cluster,
    server: NameServer,
    _files: TempDir,
}

impl NamedCluster {
    /// Returns `None` to skip the test without root, unless `BERTH_MOUNTS` is set.
    async fn start() -> Option<Self> {
        let host = Arc::new(OnceLock::new());
        let has_namespaces =
            Command::new("unshare").args(["--mount", "true"]).output().is_ok_and(|ran| ran.status.success());
        let server = NameServer::start(Arc::clone(&host)).await;
        let Some(server) = server.ok().filter(|_| has_namespaces) else {
            let required = std::env::var_os("BERTH_MOUNTS").is_some_and(|set| !set.is_empty());
            assert!(!required, "BERTH_MOUNTS is set, but port 53 or a mount namespace is unavailable");
            println!("SKIPPED: port 53 or a mount namespace is unavailable");
            return None;
        };
        let files = TempDir::new().unwrap();
        std::fs::write(files.path().join("resolv.conf"), format!("nameserver {}\n", server.address)).unwrap();
        std::fs::write(files.path().join("nsswitch.conf"), "hosts: dns\n").unwrap();
        let script = format!(
            r#"#!/bin/sh -e
[ -n "$ISOLATED" ] || ISOLATED=1 exec unshare --mount "$0" "$@"
for file in resolv.conf nsswitch.conf; do mount --bind "${{0%/*}}/$file" /etc/$file; done
n=$(basename "$3" .toml | tr -d n)
exec {:?} "$@" --peer-advertise n$n.berth.test:74$((n - 1))1 \
    --bootstrap n1=n1.berth.test:7401,n2=n2.berth.test:7411,n3=n3.berth.test:7421
"#,
            binary()
        );
        let launcher = files.path().join("berth");
        std::fs::write(&launcher, script).unwrap();
        std::fs::set_permissions(&launcher, PermissionsExt::from_mode(0o700)).unwrap();

        let mut cluster = Cluster::start(launcher, 3, ClusterOptions::production());
        cluster.set_binary(binary());
        let IpAddr::V4(address) = cluster.nodes()[0].peer.ip() else { unreachable!() };
        host.set(address).unwrap();
        cluster.wait_all_ready().await;
        cluster.cli(0).ok("stamp create s");
        cluster.cli(0).ok("hub create a.example --stamp s");
        cluster.cli(0).ok("device assign kept --hub a.example");
        Some(Self { cluster, server, _files: files })
    }

    fn set_mode(&self, mode: Mode) {
        *self.server.mode.lock() = mode;
    }

    /// Waits until each node but `absent` serves a lookup, a write and a report.
    async fn assert_others_serve(&self, absent: usize) {
        let report = "report kept --hub a.example --epoch 1 --observed not-found";
        for line in ["lookup kept", "device assign new --hub a.example", report, "cluster status"] {
            for node in (0..3).filter(|node| *node != absent) {
                self.cluster.cli(node).ok(line);
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_leader_is_replaced_while_dns_is_silent() {
    let Some(mut named) = NamedCluster::start().await else { return };
    let leader = named.cluster.leader().await;
    named.set_mode(Mode::Silent);
    named.cluster.kill(leader);
    named.assert_others_serve(leader).await;

    let survivor = (leader + 1) % 3;
    let warned = eventually(|| async { named.cluster.log(survivor).contains(WARNING).then_some(()) });
    assert!(warned.await.is_some());
    assert!(named.cluster.stop(survivor).success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_leader_is_replaced_while_dns_fails() {
    let Some(mut named) = NamedCluster::start().await else { return };
    let leader = named.cluster.leader().await;
    named.set_mode(Mode::Failing);
    named.cluster.kill(leader);
    named.assert_others_serve(leader).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_leader_follows_its_successor_while_dns_is_silent() {
    let Some(named) = NamedCluster::start().await else { return };
    let leader = named.cluster.leader().await;
    named.set_mode(Mode::Silent);
    named.cluster.pause(leader);
    named.assert_others_serve(leader).await;
    named.cluster.resume(leader);
    named.assert_others_serve((leader + 1) % 3).await;
}
