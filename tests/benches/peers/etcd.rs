//! A three-node etcd cluster, and the few messages of its API that the benchmark uses.

use std::net::SocketAddr;
use std::process::{Command, Stdio};

use berth_tests::process::eventually;
use prost::Message;
use tempfile::TempDir;

use crate::fleet;
use crate::load::{self, Call};
use crate::server::{Server, free_addresses};

pub struct Etcd {
    clients: Vec<SocketAddr>,
    _servers: Vec<Server>,
    _dir: TempDir,
}

/// A `RangeRequest` without a value, or a `PutRequest`. Ranges are linearizable by default.
#[derive(Message)]
struct KeyRequest {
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
    put: Option<KeyRequest>,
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
    pub async fn start(devices: u64) -> Self {
        let dir = TempDir::with_prefix("berth-etcd-").unwrap();
        let mut clients = free_addresses(6);
        let peers = clients.split_off(3);
        let members: Vec<_> = (0..3).map(|n| format!("n{n}=http://{}", peers[n])).collect();
        let spawn = |n: usize| {
            Server::spawn(
                Command::new("etcd")
                    .arg(format!("--name=n{n}"))
                    .arg(format!("--data-dir={}/n{n}", dir.path().display()))
                    .arg(format!("--listen-client-urls=http://{}", clients[n]))
                    .arg(format!("--advertise-client-urls=http://{}", clients[n]))
                    .arg(format!("--listen-peer-urls=http://{}", peers[n]))
                    .arg(format!("--initial-advertise-peer-urls=http://{}", peers[n]))
                    .arg(format!("--initial-cluster={}", members.join(",")))
                    .stderr(Stdio::null()),
            )
        };
        let etcd = Self { _servers: (0..3).map(spawn).collect(), clients, _dir: dir };
        let put_all = load::call_on(load::channels(etcd.leader().await), async |channel, devices| {
            let puts = devices.into_iter().map(|device| RequestOp { put: Some(put_request(device, device)) });
            let request = TxnRequest { success: puts.collect() };
            load::unary::<_, ()>(channel, "/etcdserverpb.KV/Txn", request).await.unwrap();
        });
        load::fill(put_all, devices).await;
        etcd
    }

    async fn leader(&self) -> SocketAddr {
        let mut nodes = self.clients.iter().copied().cycle();
        let leader = eventually(|| {
            let node = nodes.next().unwrap();
            async move {
                let call =
                    load::unary(load::channels(node).remove(0), "/etcdserverpb.Maintenance/Status", ());
                let status: StatusResponse = call.await.ok()?;
                (status.header?.member_id == status.leader).then_some(node)
            }
        });
        leader.await.expect("etcd elected no leader")
    }

    pub async fn get(&self) -> Call {
        load::call_on(load::channels(self.leader().await), async |channel, devices| {
            let request = KeyRequest { key: fleet::device_id(devices[0]), value: String::new() };
            let range: RangeResponse = load::unary(channel, "/etcdserverpb.KV/Range", request).await.unwrap();
            fleet::assert_hub(devices[0], range.kvs.first().expect("etcd lacks a key").value.as_bytes());
        })
    }

    /// Assigns a device to a random hub.
    pub async fn put(&self) -> Call {
        load::call_on(load::channels(self.leader().await), async |channel, devices| {
            let request = put_request(devices[0], rand::random_range(0..fleet::HUBS));
            load::unary::<_, ()>(channel, "/etcdserverpb.KV/Put", request).await.unwrap();
        })
    }
}

fn put_request(device: u64, record: u64) -> KeyRequest {
    KeyRequest { key: fleet::device_id(device), value: fleet::record(record) }
}
