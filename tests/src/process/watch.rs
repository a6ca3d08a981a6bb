//! Polls nodes for health, leadership and digests.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use berth_proto::v1;
use berth_proto::v1::cluster_service_client::ClusterServiceClient;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use super::{Cluster, WAIT_TIMEOUT, admin_channel};

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(15);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(100);
/// Short, because the node may be paused.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The gRPC health services of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Health {
    /// The node serves lookups.
    Read,
    /// The node accepts writes: it is the leader or knows the leader.
    Write,
}

impl Health {
    fn service(self) -> &'static str {
        match self {
            Self::Read => "berth.read",
            Self::Write => "berth.write",
        }
    }
}

/// Polls `probe` until it returns a value. Returns `None` on timeout.
///
/// A long wait polls less often, because a probe may open a connection or run a command.
pub async fn eventually<T, F: Future<Output = Option<T>>>(mut probe: impl FnMut() -> F) -> Option<T> {
    let started = tokio::time::Instant::now();
    loop {
        if let Some(value) = probe().await {
            return Some(value);
        }
        let waited = started.elapsed();
        if waited > WAIT_TIMEOUT {
            return None;
        }
        tokio::time::sleep((waited / 20).clamp(POLL_INTERVAL, POLL_INTERVAL_MAX)).await;
    }
}

async fn is_serving(channel: Channel, health: Health) -> bool {
    let request = HealthCheckRequest { service: health.service().to_owned() };
    match HealthClient::new(channel).check(request).await {
        Ok(response) => response.into_inner().status() == ServingStatus::Serving,
        Err(_) => false,
    }
}

impl Cluster {
    /// Returns a lazy channel with a short timeout.
    pub fn channel(&self, index: usize) -> Channel {
        self.channel_with_timeout(index, PROBE_TIMEOUT)
    }

    /// Returns a lazy channel for calls that must succeed even on a busy node.
    pub fn long_timeout_channel(&self, index: usize) -> Channel {
        self.channel_with_timeout(index, WAIT_TIMEOUT)
    }

    fn channel_with_timeout(&self, index: usize, timeout: Duration) -> Channel {
        let uri = format!("http://{}", self.nodes()[index].client);
        let endpoint = Endpoint::from_shared(uri).expect("an address is a URI");
        admin_channel(&endpoint.timeout(timeout).connect_timeout(timeout), self.nodes()[index].client)
    }

    pub async fn is_healthy(&self, index: usize, health: Health) -> bool {
        is_serving(self.channel(index), health).await
    }

    pub async fn wait_ready(&self, index: usize, health: Health) {
        // A slow node would never answer if each probe gave up on its connection and opened another.
        let channel = self.long_timeout_channel(index);
        let value = eventually(|| async { is_serving(channel.clone(), health).await.then_some(()) }).await;
        assert!(
            value.is_some(),
            "{} never became healthy for {health:?}\n{}",
            self.nodes()[index].name,
            self.logs()
        );
    }

    /// Waits until every node serves lookups and a leader accepts writes.
    pub async fn wait_all_ready(&self) {
        for index in 0..self.nodes().len() {
            self.wait_ready(index, Health::Read).await;
        }
        self.leader().await;
    }

    /// Returns `None` if the call fails.
    pub async fn status(&self, index: usize) -> Option<v1::StatusResponse> {
        let mut client = ClusterServiceClient::new(self.channel(index));
        client.status(v1::StatusRequest {}).await.ok().map(tonic::Response::into_inner)
    }

    /// Reads a value from `/metrics`. Returns `None` if the request fails or the metric is missing.
    pub fn metric(&self, index: usize, name: &str) -> Option<u64> {
        let mut stream = TcpStream::connect_timeout(&self.nodes()[index].http, PROBE_TIMEOUT).ok()?;
        stream.set_read_timeout(Some(PROBE_TIMEOUT)).ok()?;
        stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: berth\r\nConnection: close\r\n\r\n").ok()?;
        let mut response = String::new();
        stream.read_to_string(&mut response).ok()?;
        let line = response.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?;
        line.trim().parse().ok()
    }

    /// Waits for a node that reports itself as leader and accepts writes. Returns its index.
    pub async fn leader(&self) -> usize {
        let mut next = 0;
        let leader = eventually(|| {
            let index = next % self.nodes().len();
            next += 1;
            async move {
                let status = self.status(index).await?;
                let is_leader =
                    status.leader_id == status.node_id && status.node_id != 0 && status.serving_writes;
                is_leader.then_some(index)
            }
        })
        .await;
        leader.unwrap_or_else(|| panic!("no leader was elected\n{}", self.logs()))
    }

    /// Waits until all nodes have the same applied index, then compares their digests. Returns the digest.
    pub async fn assert_equal_digests(&self) -> String {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        let responses = loop {
            let mut results = Vec::new();
            for index in 0..self.nodes().len() {
                results.push(self.digest(index, false).await);
            }
            let indexes: Vec<_> = results.iter().flatten().map(|response| response.applied_index).collect();
            if indexes.len() == results.len() && indexes.array_windows().all(|[one, next]| one == next) {
                break results.into_iter().flatten().collect::<Vec<_>>();
            }
            if Instant::now() > deadline {
                let mut statuses = Vec::new();
                for index in 0..self.nodes().len() {
                    statuses.push(self.status(index).await);
                }
                panic!("the applied indexes did not converge\n{results:?}\n{statuses:?}\n{}", self.logs());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        for (node, response) in self.nodes().iter().zip(&responses) {
            assert_eq!(
                response.digest, responses[0].digest,
                "{} differs at index {}",
                node.name, response.applied_index
            );
        }
        responses[0].digest.clone()
    }

    /// Makes a node recount its rows, and asserts that its stored counters match.
    pub async fn recount(&self, index: usize) -> v1::DigestResponse {
        let name = &self.nodes()[index].name;
        let response = eventually(|| async { self.digest(index, true).await.ok() }).await;
        let response = response.unwrap_or_else(|| panic!("{name} returned no digest\n{}", self.logs()));
        let recount = response.recount.clone().unwrap_or_else(|| panic!("{name} did not recount"));
        assert!(recount.agrees, "{name}: {:?}", recount.disagreements);
        response
    }

    /// Returns what the recounts have found. A node that a test has stopped or broken gives no result.
    pub(super) fn recount_running_nodes(&self) -> Vec<String> {
        let recount = async |index: usize| {
            let consistency = berth_client::local();
            let mut client = ClusterServiceClient::new(self.channel(index));
            let response = client.digest(v1::DigestRequest { consistency, recount: true }).await.ok()?;
            Some(response.into_inner().recount?.disagreements)
        };
        let running = (0..self.nodes().len()).filter(|index| self.nodes()[*index].child.is_some());
        // The caller may be inside a runtime.
        let run = || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(futures_util::future::join_all(running.map(recount)))
        };
        let results = std::thread::scope(|scope| scope.spawn(run).join().unwrap());
        results.into_iter().flatten().flatten().collect()
    }

    async fn digest(&self, index: usize, recount: bool) -> Result<v1::DigestResponse, Status> {
        let level = v1::consistency::Level::Linearizable(v1::Linearizable {});
        let request =
            v1::DigestRequest { consistency: Some(v1::Consistency { level: Some(level) }), recount };
        let mut client = ClusterServiceClient::new(self.channel(index));
        client.digest(request).await.map(tonic::Response::into_inner)
    }
}

const _: () = assert!(POLL_INTERVAL.as_millis() < WAIT_TIMEOUT.as_millis());
