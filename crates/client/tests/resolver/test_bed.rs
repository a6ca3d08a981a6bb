//! A mock cluster: one shared history of mappings, and nodes that can lag behind it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use berth_client::{Client, Options, Resolver, ResolverOptions, Source, v1};
use berth_core::Revision;
use berth_host::net::TcpListener;
use berth_proto::error::ApiError;
use berth_proto::token::ReadToken;
use berth_proto::v1::cluster_service_server::ClusterServiceServer;
use berth_proto::v1::consistency::Level;
use berth_proto::v1::lookup_service_server::{LookupService, LookupServiceServer};
use futures_util::{Stream, stream};
use tokio::io::{DuplexStream, copy_bidirectional, duplex};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use tower::Service;

use crate::link::{Link, listen};
use crate::status::MockStatus;

/// One version of a device's mapping.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MappingVersion {
    pub revision: u64,
    /// `None` if the device was removed.
    pub hub: Option<String>,
    pub epoch: u64,
    pub moving: Option<v1::Move>,
    /// When this version was written.
    pub since: Instant,
}

/// The authoritative state that all nodes share.
#[derive(Debug, Default)]
pub struct MockDirectory {
    devices: Mutex<BTreeMap<String, Vec<MappingVersion>>>,
    revision: AtomicU64,
    pub has_quorum: AtomicBool,
    /// When the quorum was lost. Replica staleness counts from here.
    lost_at: Mutex<Option<Instant>>,
    /// Start and end of the last election.
    election: Mutex<Option<(Instant, Instant)>>,
    /// When a node last served each device.
    read_at: Mutex<BTreeMap<String, Instant>>,
    /// The hub that Azure has for a device. A "not found" report moves the mapping there.
    pub azure_hubs: Mutex<BTreeMap<String, String>>,
    /// Read-through delay for a single lookup of an unknown device.
    pub read_through_ms: AtomicU64,
    pub reports: AtomicU64,
    /// The number of further reports for which Azure fails.
    pub unverified_reports: AtomicU64,
    /// The `retry_after` of such a report.
    pub report_again_secs: AtomicU64,
    /// The cluster ID in read tokens.
    pub cluster: Arc<AtomicU64>,
    pub restore_epoch: AtomicU64,
}

impl MockDirectory {
    pub fn revision(&self) -> u64 {
        self.revision.load(Ordering::SeqCst)
    }

    fn token(&self, revision: u64) -> ReadToken {
        let cluster = uuid::Uuid::from_u128(self.cluster.load(Ordering::SeqCst).into());
        let restore_epoch = self.restore_epoch.load(Ordering::SeqCst).try_into().unwrap();
        ReadToken { cluster, restore_epoch, revision: Revision(revision) }
    }

    /// Assigns a device to a hub. `None` removes the device.
    pub fn put(&self, device: &str, hub: Option<&str>) -> u64 {
        self.put_moving(device, hub, None)
    }

    pub fn put_moving(&self, device: &str, hub: Option<&str>, moving: Option<v1::Move>) -> u64 {
        let mut devices = self.devices.lock().unwrap();
        let revision = self.revision() + 1;
        let history = devices.entry(device.to_owned()).or_default();
        let epoch = match history.last() {
            Some(last) if last.hub.is_some() => last.epoch + 1,
            _ => revision,
        };
        let (hub, since) = (hub.map(str::to_owned), Instant::now());
        history.push(MappingVersion { revision, hub, epoch, moving, since });
        self.revision.store(revision, Ordering::SeqCst);
        revision
    }

    /// Adds a device to a migration, which keeps its hub and its epoch.
    pub fn stage(&self, device: &str) {
        let mut devices = self.devices.lock().unwrap();
        let history = devices.get_mut(device).unwrap();
        let revision = self.revision.fetch_add(1, Ordering::SeqCst) + 1;
        let last = history.last().unwrap().clone();
        history.push(MappingVersion { revision, moving: Some(v1::Move::default()), ..last });
    }

    pub fn mapping_at(&self, device: &str, revision: u64) -> Option<MappingVersion> {
        let devices = self.devices.lock().unwrap();
        let history = devices.get(device)?;
        let last = history.iter().rev().find(|mapping| mapping.revision <= revision)?;
        last.hub.is_some().then(|| last.clone())
    }

    pub fn set_quorum(&self, has_quorum: bool) {
        self.has_quorum.store(has_quorum, Ordering::SeqCst);
        *self.lost_at.lock().unwrap() = (!has_quorum).then(Instant::now);
    }

    /// Returns when the mapping at `revision` was superseded.
    pub fn replaced_at(&self, device: &str, revision: u64) -> Option<Instant> {
        let devices = self.devices.lock().unwrap();
        devices.get(device)?.iter().find(|mapping| mapping.revision > revision).map(|mapping| mapping.since)
    }

    /// Keeps the latest time, because a slow node can finish an earlier read after a later one.
    fn record_read(&self, device: String, at: Instant) {
        let mut read_at = self.read_at.lock().unwrap();
        let latest = read_at.entry(device).or_insert(at);
        *latest = at.max(*latest);
    }

    pub fn read_at(&self, device: &str) -> Option<Instant> {
        self.read_at.lock().unwrap().get(device).copied()
    }

    /// Leaves the cluster without a leader for `duration`.
    pub fn start_election(&self, duration: Duration) {
        let now = Instant::now();
        *self.election.lock().unwrap() = Some((now, now + duration));
    }

    pub fn has_leader(&self) -> bool {
        self.has_quorum.load(Ordering::SeqCst) && self.leaderless_since().is_none()
    }

    fn leaderless_since(&self) -> Option<Instant> {
        self.election.lock().unwrap().filter(|(_, until)| Instant::now() < *until).map(|(since, _)| since)
    }

    /// Returns the upper bound on replica staleness.
    fn age(&self) -> Duration {
        let lost_at = *self.lost_at.lock().unwrap();
        lost_at.into_iter().chain(self.leaderless_since()).map(|at| at.elapsed()).max().unwrap_or_default()
    }
}

/// A node with injectable faults that records its requests.
#[derive(Debug, Clone)]
pub struct MockNode {
    pub directory: Arc<MockDirectory>,
    /// The revision and time at which the node stopped replicating, if it did.
    behind: Arc<Mutex<Option<(u64, Instant)>>>,
    /// Delay before each response.
    pub delay_ms: Arc<AtomicU64>,
    pub lookups: Arc<AtomicU64>,
    pub batches: Arc<AtomicU64>,
    /// Partitioned from its peers, but still reachable by clients.
    pub is_partitioned: Arc<AtomicBool>,
    pub traces: Arc<Mutex<Vec<Option<String>>>>,
    pub request_times: Arc<Mutex<Vec<Instant>>>,
    pub status: MockStatus,
    /// The devices of each batch, in the order of arrival.
    pub requested: Arc<Mutex<Vec<Vec<String>>>>,
    /// The number of batches that the node may answer. It holds the responses of later ones.
    pub released: watch::Sender<usize>,
}

impl MockNode {
    fn new(directory: &Arc<MockDirectory>) -> Self {
        Self {
            directory: Arc::clone(directory),
            behind: Arc::default(),
            delay_ms: Arc::default(),
            lookups: Arc::default(),
            batches: Arc::default(),
            is_partitioned: Arc::default(),
            traces: Arc::default(),
            request_times: Arc::default(),
            status: MockStatus { cluster: Arc::clone(&directory.cluster), ..MockStatus::default() },
            requested: Arc::default(),
            released: watch::Sender::new(usize::MAX),
        }
    }

    /// Stops replication at the current revision.
    pub fn fall_behind(&self) {
        self.fall_behind_since(Duration::ZERO);
    }

    pub fn fall_behind_since(&self, age: Duration) {
        let since = Instant::now().checked_sub(age).unwrap();
        *self.behind.lock().unwrap() = Some((self.directory.revision(), since));
    }

    pub fn catch_up(&self) {
        *self.behind.lock().unwrap() = None;
    }

    /// Answers the batches that have arrived, and holds later ones.
    pub fn answer_and_hold(&self) {
        self.released.send_replace(self.requested.lock().unwrap().len());
    }

    pub fn calls(&self) -> u64 {
        self.lookups.load(Ordering::SeqCst) + self.batches.load(Ordering::SeqCst)
    }

    /// Returns the revision, staleness and time of a read. The delay comes after the read, like network
    /// latency.
    async fn read(
        &self,
        consistency: Option<&v1::Consistency>,
    ) -> Result<(u64, Duration, Instant), ApiError> {
        self.request_times.lock().unwrap().push(Instant::now());
        let read = self.read_now(consistency).map(|(revision, age)| (revision, age, Instant::now()));
        match self.delay_ms.load(Ordering::SeqCst) {
            0 => {}
            delay_ms => tokio::time::sleep(Duration::from_millis(delay_ms)).await,
        }
        read
    }

    fn read_now(&self, consistency: Option<&v1::Consistency>) -> Result<(u64, Duration), ApiError> {
        let behind = *self.behind.lock().unwrap();
        let applied = behind.map_or_else(|| self.directory.revision(), |(revision, _)| revision);
        let age = self.directory.age().max(behind.map_or(Duration::ZERO, |(_, since)| since.elapsed()));
        let is_behind = |asked: String| ApiError::ReplicaBehind { asked, actual: applied.to_string() };
        match consistency.and_then(|consistency| consistency.level.as_ref()) {
            None | Some(Level::Linearizable(_))
                if self.directory.has_leader() && !self.is_partitioned.load(Ordering::SeqCst) =>
            {
                Ok((self.directory.revision(), Duration::ZERO))
            }
            None | Some(Level::Linearizable(_)) => {
                Err(ApiError::NoQuorum { cause: "disabled by the test".to_owned() })
            }
            Some(Level::AtLeast(token)) => {
                let required = ReadToken::decode(token).unwrap().revision.0;
                if required > applied { Err(is_behind(required.to_string())) } else { Ok((applied, age)) }
            }
            Some(Level::Bounded(age_max)) => {
                let age_max = Duration::try_from(*age_max).unwrap();
                if age > age_max { Err(is_behind(format!("{age_max:?}"))) } else { Ok((applied, age)) }
            }
            Some(Level::Local(_)) => Ok((applied, age)),
        }
    }

    fn record_trace<T>(&self, request: &Request<T>) {
        let trace = request.metadata().get("traceparent").map(|trace| trace.to_str().unwrap().to_owned());
        self.traces.lock().unwrap().push(trace);
    }

    fn header(&self, revision: u64, age: Duration) -> Option<v1::ResponseHeader> {
        let token = self.directory.token(revision).encode();
        let age_bound = Some(age.try_into().unwrap());
        Some(v1::ResponseHeader { token, revision, age_bound, ..Default::default() })
    }

    fn found(mapping: MappingVersion) -> v1::LookupResult {
        v1::LookupResult {
            hub: mapping.hub.unwrap(),
            stamp: "s-1".to_owned(),
            epoch: mapping.epoch,
            revision: mapping.revision,
            r#move: mapping.moving,
            ..Default::default()
        }
    }
}

/// DPS never finishes assigning this device.
pub const ENROLLING: &str = "enrolling";

fn unknown(device: &str) -> ApiError {
    ApiError::NoHub {
        device: device.to_owned(),
        kind: if device == ENROLLING { v1::NegativeKind::Enrolling } else { v1::NegativeKind::Unknown },
        epoch: 0,
        remember_for: Duration::from_secs(1),
    }
}

fn negative(confirmed: bool) -> v1::Negative {
    v1::Negative { kind: v1::NegativeKind::Unknown as i32, confirmed, ..Default::default() }
}

#[tonic::async_trait]
impl LookupService for MockNode {
    async fn lookup(
        &self,
        request: Request<v1::LookupRequest>,
    ) -> Result<Response<v1::LookupResponse>, Status> {
        self.lookups.fetch_add(1, Ordering::SeqCst);
        self.record_trace(&request);
        let request = request.into_inner();
        let Some(v1::lookup_request::Device::DeviceId(device)) = request.device else {
            panic!("a device ID")
        };
        let (revision, age, at) = self.read(request.consistency.as_ref()).await?;
        self.directory.record_read(device.clone(), at);
        let is_linearizable =
            matches!(request.consistency.and_then(|c| c.level), None | Some(Level::Linearizable(_)));
        let result = match self.directory.mapping_at(&device, revision) {
            Some(mapping) => v1::lookup_response::Result::Found(Self::found(mapping)),
            None if is_linearizable => {
                let azure = Duration::from_millis(self.directory.read_through_ms.load(Ordering::SeqCst));
                tokio::time::sleep(azure).await;
                return Err(unknown(&device).into_status(Some(self.directory.token(revision))));
            }
            None => v1::lookup_response::Result::Negative(negative(false)),
        };
        Ok(Response::new(v1::LookupResponse { header: self.header(revision, age), result: Some(result) }))
    }

    async fn batch_lookup(
        &self,
        request: Request<v1::BatchLookupRequest>,
    ) -> Result<Response<v1::BatchLookupResponse>, Status> {
        self.batches.fetch_add(1, Ordering::SeqCst);
        self.record_trace(&request);
        let request = request.into_inner();
        let packed = berth_proto::convert::PackedIds::new(&request.packed_device_ids);
        let devices =
            Vec::from_iter(request.device_ids.into_iter().chain(packed.map(|id| id.unwrap().to_owned())));
        let (revision, age, at) = self.read(request.consistency.as_ref()).await?;
        let number = {
            let mut requested = self.requested.lock().unwrap();
            requested.push(devices.clone());
            requested.len()
        };
        self.released.subscribe().wait_for(|released| *released >= number).await.unwrap();
        let is_linearizable =
            matches!(request.consistency.and_then(|c| c.level), None | Some(Level::Linearizable(_)));
        let mut response =
            v1::BatchLookupResponse { header: self.header(revision, age), ..Default::default() };
        for (index, device) in devices.into_iter().enumerate() {
            let mapping = self.directory.mapping_at(&device, revision);
            self.directory.record_read(device, at);
            response.epochs.push(mapping.as_ref().map_or(0, |mapping| mapping.epoch));
            response.revisions.push(mapping.as_ref().map_or(0, |mapping| mapping.revision));
            let moving = mapping.as_ref().and_then(|mapping| mapping.moving.clone());
            response.move_numbers.push(if moving.is_some() { response.moves.len() as u32 + 1 } else { 0 });
            response.moves.extend(moving);
            match mapping.and_then(|mapping| mapping.hub) {
                Some(hub) => {
                    response.hubs.push(v1::BatchHub { hub, stamp: "s-1".to_owned(), state: 0 });
                    response.hub_numbers.push(response.hubs.len() as u32);
                }
                None => {
                    response.hub_numbers.push(0);
                    let negative = Some(negative(is_linearizable));
                    response.negatives.push(v1::BatchNegative { index: index as u32, negative });
                }
            }
        }
        Ok(Response::new(response))
    }

    async fn report(
        &self,
        request: Request<v1::ReportRequest>,
    ) -> Result<Response<v1::ReportResponse>, Status> {
        self.directory.reports.fetch_add(1, Ordering::SeqCst);
        let request = request.into_inner();
        let (_, age, _) = self.read(None).await?;
        let mapping = self
            .directory
            .mapping_at(&request.device_id, u64::MAX)
            .ok_or_else(|| Status::from(unknown(&request.device_id)))?;
        let found = self.directory.azure_hubs.lock().unwrap().get(&request.device_id).cloned();
        let failures = &self.directory.unverified_reports;
        let is_unverified =
            failures.try_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1)).is_ok();
        let finding = match found {
            _ if is_unverified => v1::ReportFinding::NotVerified,
            _ if request.epoch < mapping.epoch => v1::ReportFinding::Stale,
            Some(hub)
                if request.observation() == v1::HubObservation::NotFound
                    && Some(&hub) != mapping.hub.as_ref() =>
            {
                self.directory.put(&request.device_id, Some(&hub));
                v1::ReportFinding::Changed
            }
            _ => v1::ReportFinding::Confirmed,
        };
        let now = self.directory.mapping_at(&request.device_id, u64::MAX).unwrap();
        let time = Some((berth_host::now() - now.since.elapsed()).into());
        let evidence = Some(v1::Evidence { time, ..Default::default() });
        let found = v1::LookupResult { evidence, ..Self::found(now) };
        let retry_after = Duration::from_secs(self.directory.report_again_secs.load(Ordering::SeqCst));
        Ok(Response::new(v1::ReportResponse {
            header: self.header(self.directory.revision(), age),
            result: Some(v1::report_response::Result::Found(found)),
            finding: finding as i32,
            retry_after: is_unverified.then(|| retry_after.try_into().unwrap()),
            ..Default::default()
        }))
    }

    type LookupStreamStream = ReceiverStream<Result<v1::LookupStreamResponse, Status>>;

    async fn lookup_stream(
        &self,
        _: Request<Streaming<v1::LookupStreamRequest>>,
    ) -> Result<Response<Self::LookupStreamStream>, Status> {
        Err(Status::unimplemented("not mocked"))
    }

    async fn lookup_route(
        &self,
        _: Request<v1::LookupRouteRequest>,
    ) -> Result<Response<v1::LookupRouteResponse>, Status> {
        Err(Status::unimplemented("not mocked"))
    }
}

/// A mock cluster with each node behind a link that can be cut.
pub struct ResolverBed {
    pub directory: Arc<MockDirectory>,
    pub nodes: Vec<MockNode>,
    pub links: Vec<Link>,
}

impl ResolverBed {
    pub async fn start(count: usize) -> Self {
        let directory = Arc::new(MockDirectory::default());
        directory.set_quorum(true);
        let (mut nodes, mut links) = (Vec::new(), Vec::new());
        for _ in 0..count {
            let node = MockNode::new(&directory);
            let (listener, address) = listen();
            links.push(Link::new(address));
            let mock = node.clone();
            let router = tower::service_fn(move |request: http::Request<tonic::body::Body>| {
                match request.uri().path().starts_with("/berth.v1.LookupService/") {
                    true => LookupServiceServer::new(mock.clone()).call(request),
                    false => ClusterServiceServer::new(mock.status.clone()).call(request),
                }
            });
            let server =
                tonic::transport::Server::builder().serve_with_incoming(router, connections(listener));
            tokio::spawn(server);
            nodes.push(node);
        }
        Self { directory, nodes, links }
    }

    pub fn addresses(&self) -> Vec<String> {
        self.links.iter().map(|link| link.address.to_string()).collect()
    }

    pub fn client(&self, options: Options) -> Client {
        Client::connect(&self.addresses(), options).unwrap()
    }

    pub fn resolver(&self, options: ResolverOptions) -> Resolver {
        Resolver::new(self.client(fast_options()), options).unwrap()
    }

    /// Returns a resolver that never repeats a slow call, for tests that count calls.
    pub fn patient_resolver(&self) -> Resolver {
        let long = Duration::from_secs(60);
        let options = Options { deadline: long, attempt_timeout: long, hedge_after: long, ..fast_options() };
        let resolver = Resolver::new(self.client(options), ResolverOptions::default()).unwrap();
        resolver.with_last_resort(Source::Linearizable)
    }

    pub fn calls(&self) -> u64 {
        self.nodes.iter().map(MockNode::calls).sum()
    }
}

/// tonic serves only streams that it knows, so each connection passes through one.
fn connections(listener: TcpListener) -> impl Stream<Item = std::io::Result<DuplexStream>> {
    stream::unfold(listener, async |listener| {
        let (mut socket, _) = listener.accept().await.ok()?;
        let (mut near, far) = duplex(1 << 16);
        tokio::spawn(async move { copy_bidirectional(&mut socket, &mut near).await });
        Some((Ok(far), listener))
    })
}

/// Returns client options with short timeouts.
pub fn fast_options() -> Options {
    Options {
        deadline: Duration::from_secs(10),
        attempt_timeout: Duration::from_millis(500),
        backoff_first: Duration::from_millis(2),
        backoff_max: Duration::from_millis(50),
        connect_timeout: Duration::from_millis(500),
        ..Options::default()
    }
}

/// Returns resolver options that fall back quickly.
pub fn fast_fallback() -> ResolverOptions {
    ResolverOptions { patience: Duration::from_millis(100), ..ResolverOptions::default() }
}
