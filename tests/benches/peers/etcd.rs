//! A three-node etcd cluster, and the few messages of its API that the benchmark uses.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use berth_client::Channel;
use berth_lab::bench::raw;
use berth_tests::process::eventually;
use http::uri::PathAndQuery;
use prost::Message;
use tempfile::TempDir;

use crate::fleet;
use crate::load::{self, Call};
use crate::server::{Server, free_addresses};

const NODES: usize = 3;
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Ranges are linearizable by default.
pub const RANGE: &str = "/etcdserverpb.KV/Range";
const PUT: &str = "/etcdserverpb.KV/Put";

pub struct Etcd {
    pub clients: Vec<SocketAddr>,
    peers: Vec<SocketAddr>,
    pub servers: Vec<Server>,
    dir: TempDir,
    flags: &'static [&'static str],
    /// The certificate of the servers and their client.
    tls: Option<PathBuf>,
}

#[derive(Message)]
struct PutRequest {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(string, tag = "2")]
    value: String,
}

#[derive(Message)]
struct RangeResponse {
    #[prost(message, repeated, tag = "2")]
    kvs: Vec<KeyValue>,
}

#[derive(Message)]
struct KeyValue {
    #[prost(string, tag = "5")]
    value: String,
}

#[derive(Message)]
struct TxnRequest {
    #[prost(message, repeated, tag = "2")]
    success: Vec<RequestOp>,
}

#[derive(Message)]
struct RequestOp {
    #[prost(message, optional, tag = "2")]
    put: Option<PutRequest>,
}

#[derive(Message)]
struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
    #[prost(uint64, tag = "4")]
    leader: u64,
}

#[derive(Message)]
struct ResponseHeader {
    #[prost(uint64, tag = "2")]
    member_id: u64,
}

impl Etcd {
    /// Starts a cluster, fills it and restarts it.
    pub async fn start(devices: u64) -> Self {
        Self::with_options(devices, &[], None).await
    }

    pub async fn with_options(devices: u64, flags: &'static [&'static str], tls: Option<PathBuf>) -> Self {
        let dir = TempDir::with_prefix("berth-etcd-").unwrap();
        let mut clients = free_addresses(2 * NODES);
        let mut etcd =
            Self { peers: clients.split_off(NODES), clients, servers: Vec::new(), dir, flags, tls };
        etcd.spawn();
        load::fill(etcd.put_all().await, devices).await;
        etcd.restart().await;
        etcd
    }

    /// Writes the devices of a call in one transaction.
    pub async fn put_all(&self) -> Call {
        load::call_on(self.channels().await, async |channel, mut devices| {
            // etcd refuses a repeated key.
            devices.sort_unstable();
            devices.dedup();
            let puts = devices.into_iter().map(|device| RequestOp { put: Some(put_request(device, device)) });
            let request = TxnRequest { success: puts.collect() };
            load::unary::<()>(channel, "/etcdserverpb.KV/Txn", request.encode_to_vec()).await;
        })
    }

    /// Starts a node that was removed from `servers`.
    pub async fn revive(&mut self, node: usize) {
        self.servers.insert(node, self.spawn_node(node));
        self.wait_healthy().await;
    }

    async fn channels(&self) -> Vec<Channel> {
        load::channels_as(self.leader().await, self.tls.as_deref()).await
    }

    fn spawn(&mut self) {
        self.servers = (0..NODES).map(|node| self.spawn_node(node)).collect();
    }

    fn spawn_node(&self, n: usize) -> Server {
        let Self { clients, peers, dir, .. } = self;
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        let tls_flags = self.tls.iter().map(|folder| folder.display()).flat_map(|folder| {
            [
                format!("--cert-file={folder}/tls.crt"),
                format!("--key-file={folder}/tls.key"),
                format!("--trusted-ca-file={folder}/ca.crt"),
                "--client-cert-auth".to_owned(),
                "--peer-auto-tls".to_owned(),
            ]
        });
        let members: Vec<_> = (0..NODES).map(|n| format!("n{n}={scheme}://{}", peers[n])).collect();
        Server::spawn(
            Command::new("etcd")
                .arg(format!("--name=n{n}"))
                .arg(format!("--data-dir={}/n{n}", dir.path().display()))
                .arg(format!("--listen-client-urls={scheme}://{}", clients[n]))
                .arg(format!("--advertise-client-urls={scheme}://{}", clients[n]))
                .arg(format!("--listen-peer-urls={scheme}://{}", peers[n]))
                .arg(format!("--initial-advertise-peer-urls={scheme}://{}", peers[n]))
                .arg(format!("--initial-cluster={}", members.join(",")))
                .args(self.flags)
                .args(tls_flags)
                .stderr(Stdio::null()),
        )
    }

    /// After heavy writes, etcd 3.4 serves reads at less than half of its usual rate until it restarts.
    async fn restart(&mut self) {
        // A node that lags or is killed would repeat some of the writes after its start.
        self.wait_healthy().await;
        tokio::task::block_in_place(|| self.servers.drain(..).for_each(Server::stop));
        self.spawn();
        self.wait_healthy().await;
    }

    /// Waits until each node serves a linearizable read, and so has applied all writes.
    async fn wait_healthy(&self) {
        for &node in &self.clients {
            let range =
                eventually(|| probe::<RangeResponse>(node, self.tls.as_deref(), RANGE, range_request(0)))
                    .await;
            assert_eq!(range.expect("an etcd node did not become healthy").kvs.len(), 1, "etcd lacks a key");
        }
    }

    pub async fn leader(&self) -> SocketAddr {
        let mut nodes = self.clients.iter().copied().cycle();
        let leader = eventually(|| {
            let node = nodes.next().unwrap();
            async move {
                let status: StatusResponse =
                    probe(node, self.tls.as_deref(), "/etcdserverpb.Maintenance/Status", Vec::new()).await?;
                (status.header?.member_id == status.leader).then_some(node)
            }
        });
        leader.await.expect("etcd elected no leader")
    }

    pub fn cpu_time(&self) -> Duration {
        self.servers.iter().map(Server::cpu_time).sum()
    }

    pub async fn get(&self) -> Call {
        load::call_on(self.channels().await, async |channel, devices| {
            let range: RangeResponse = load::unary(channel, RANGE, range_request(devices[0])).await;
            fleet::assert_hub(devices[0], range.kvs.first().expect("etcd lacks a key").value.as_bytes());
        })
    }

    /// Assigns a device to a random hub. Measure reads first, because writes slow them down.
    pub async fn put(&self) -> Call {
        load::call_on(self.channels().await, async |channel, devices| {
            let request = put_request(devices[0], rand::random_range(0..fleet::HUBS)).encode_to_vec();
            // etcd closes an idle connection after the channel's third ping. A round can start at that moment.
            if raw::call(&channel, &PathAndQuery::from_static(PUT), request.clone().into()).await.is_err() {
                load::unary::<()>(channel, PUT, request).await;
            }
        })
    }
}

/// Calls a node that may still be starting.
async fn probe<Response: Message + Default>(
    node: SocketAddr,
    tls: Option<&Path>,
    path: &'static str,
    request: Vec<u8>,
) -> Option<Response> {
    let call = async {
        let channels = raw::connect_with(&[node.to_string()], 1, &load::credentials(tls)).await.ok()?;
        let response =
            raw::call(&channels[0], &PathAndQuery::from_static(path), request.into()).await.ok()?;
        Response::decode(response).ok()
    };
    tokio::time::timeout(PROBE_TIMEOUT, call).await.ok()?
}

fn range_request(device: u64) -> Vec<u8> {
    fleet::encode_ids(1, &[device])
}

fn put_request(device: u64, record: u64) -> PutRequest {
    PutRequest { key: fleet::device_id(device), value: fleet::record(record) }
}
