//! A cluster that does what a test wants: one history of mappings, and nodes that know it up to some revision.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use berth_client::{Client, Options, Resolver, ResolverOptions, v1};
use berth_core::Revision;
use berth_proto::error::ApiError;
use berth_proto::token::ReadToken;
use berth_proto::v1::cluster_service_server::{ClusterService, ClusterServiceServer};
use berth_proto::v1::consistency::Level;
use berth_proto::v1::lookup_service_server::{LookupService, LookupServiceServer};
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::{Request, Response, Status, Streaming};

use crate::link::Link;

/// A mapping, as of some revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mapped {
    pub revision: u64,
    /// `None` is a device that was removed.
    pub hub: Option<String>,
    pub epoch: u64,
    pub moving: Option<v1::Move>,
    /// When it was put there.
    pub since: Instant,
}

/// What all nodes would know, had they heard of it.
#[derive(Debug, Default)]
pub struct World {
    devices: Mutex<BTreeMap<String, Vec<Mapped>>>,
    revision: AtomicU64,
    pub has_quorum: AtomicBool,
    /// When the quorum was lost, by which the age of replicas is reckoned.
    lost_at: Mutex<Option<Instant>>,
    /// The last election: from when until when there was no leader.
    election: Mutex<Option<(Instant, Instant)>>,
    /// When a node last read what it said of a device.
    read_at: Mutex<BTreeMap<String, Instant>>,
    /// What a report finds, where a test says so; the device moves there.
    pub found_at: Mutex<BTreeMap<String, String>>,
    /// Milliseconds for which a node waits for Azure when it is asked for one device that it does not have.
    pub azure_ms: AtomicU64,
    pub reports: AtomicU64,
    /// Which cluster all tokens are of.
    pub cluster: AtomicU64,
}

impl World {
    pub fn revision(&self) -> u64 {
        self.revision.load(Ordering::SeqCst)
    }

    fn token(&self, revision: u64) -> ReadToken {
        let cluster = uuid::Uuid::from_u128(self.cluster.load(Ordering::SeqCst).into());
        ReadToken { cluster, restore_epoch: 0, revision: Revision(revision) }
    }

    /// Puts a device on a hub; `None` removes it.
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
        history.push(Mapped { revision, hub, epoch, moving, since });
        self.revision.store(revision, Ordering::SeqCst);
        revision
    }

    /// What was true of a device at a revision.
    pub fn at(&self, device: &str, revision: u64) -> Option<Mapped> {
        let devices = self.devices.lock().unwrap();
        let history = devices.get(device)?;
        let last = history.iter().rev().find(|mapped| mapped.revision <= revision)?;
        last.hub.is_some().then(|| last.clone())
    }

    pub fn set_quorum(&self, has_quorum: bool) {
        self.has_quorum.store(has_quorum, Ordering::SeqCst);
        *self.lost_at.lock().unwrap() = (!has_quorum).then(Instant::now);
    }

    /// When what was true of a device at a revision ceased to be.
    pub fn replaced_at(&self, device: &str, revision: u64) -> Option<Instant> {
        let devices = self.devices.lock().unwrap();
        devices.get(device)?.iter().find(|mapped| mapped.revision > revision).map(|mapped| mapped.since)
    }

    /// When a node last read what it said of a device.
    pub fn read_at(&self, device: &str) -> Option<Instant> {
        self.read_at.lock().unwrap().get(device).copied()
    }

    /// The leader is gone, and another one is there after this time.
    pub fn elect(&self, takes: Duration) {
        let now = Instant::now();
        *self.election.lock().unwrap() = Some((now, now + takes));
    }

    pub fn has_leader(&self) -> bool {
        self.has_quorum.load(Ordering::SeqCst) && self.leaderless_since().is_none()
    }

    fn leaderless_since(&self) -> Option<Instant> {
        self.election.lock().unwrap().filter(|(_, until)| Instant::now() < *until).map(|(since, _)| since)
    }

    /// How old what nodes have is at the most.
    fn age(&self) -> Duration {
        let lost_at = *self.lost_at.lock().unwrap();
        lost_at.into_iter().chain(self.leaderless_since()).map(|at| at.elapsed()).max().unwrap_or_default()
    }
}

/// A node: what it has applied, how it behaves, and what it was asked.
#[derive(Debug, Clone)]
pub struct Node {
    pub world: Arc<World>,
    /// The last revision that it has, and since when no other came; `None` is all.
    behind: Arc<Mutex<Option<(u64, Instant)>>>,
    /// Milliseconds before each answer.
    pub delay_ms: Arc<AtomicU64>,
    pub lookups: Arc<AtomicU64>,
    pub batches: Arc<AtomicU64>,
    /// It is cut off from the others, and not from its callers.
    pub is_cut_off: Arc<AtomicBool>,
    /// The traces that questions were in.
    pub traces: Arc<Mutex<Vec<Option<String>>>>,
    /// Times of all questions.
    pub asked: Arc<Mutex<Vec<Instant>>>,
    /// What it says of who is in the cluster.
    pub members: Arc<Mutex<Vec<String>>>,
}

impl Node {
    fn new(world: &Arc<World>) -> Self {
        Self {
            world: Arc::clone(world),
            behind: Arc::default(),
            delay_ms: Arc::default(),
            lookups: Arc::default(),
            batches: Arc::default(),
            is_cut_off: Arc::default(),
            traces: Arc::default(),
            asked: Arc::default(),
            members: Arc::default(),
        }
    }

    /// Has the node know nothing from here on.
    pub fn fall_behind(&self) {
        *self.behind.lock().unwrap() = Some((self.world.revision(), Instant::now()));
    }

    pub fn catch_up(&self) {
        *self.behind.lock().unwrap() = None;
    }

    pub fn calls(&self) -> u64 {
        self.lookups.load(Ordering::SeqCst) + self.batches.load(Ordering::SeqCst)
    }

    /// The revision to read at, the age of the answer, and when it was read. A slow node's answers are on their way for long.
    async fn read(
        &self,
        consistency: Option<&v1::Consistency>,
    ) -> Result<(u64, Duration, Instant), ApiError> {
        self.asked.lock().unwrap().push(Instant::now());
        let read = self.read_now(consistency).map(|(revision, age)| (revision, age, Instant::now()));
        match self.delay_ms.load(Ordering::SeqCst) {
            0 => {}
            delay_ms => tokio::time::sleep(Duration::from_millis(delay_ms)).await,
        }
        read
    }

    fn read_now(&self, consistency: Option<&v1::Consistency>) -> Result<(u64, Duration), ApiError> {
        let behind = *self.behind.lock().unwrap();
        let own = behind.map_or_else(|| self.world.revision(), |(revision, _)| revision);
        let age = self.world.age().max(behind.map_or(Duration::ZERO, |(_, since)| since.elapsed()));
        let is_behind = |asked: String| ApiError::ReplicaBehind { asked, actual: own.to_string() };
        match consistency.and_then(|consistency| consistency.level.as_ref()) {
            None | Some(Level::Linearizable(_))
                if self.world.has_leader() && !self.is_cut_off.load(Ordering::SeqCst) =>
            {
                Ok((self.world.revision(), Duration::ZERO))
            }
            None | Some(Level::Linearizable(_)) => {
                Err(ApiError::NoQuorum { cause: "a test took it".to_owned() })
            }
            Some(Level::AtLeast(token)) => {
                let asked = ReadToken::decode(token).unwrap().revision.0;
                if asked > own { Err(is_behind(asked.to_string())) } else { Ok((own, age)) }
            }
            Some(Level::Bounded(most)) => {
                let most = Duration::try_from(*most).unwrap();
                if age > most { Err(is_behind(format!("{most:?}"))) } else { Ok((own, age)) }
            }
            Some(Level::Local(_)) => Ok((own, age)),
        }
    }

    fn take_note<T>(&self, request: &Request<T>) {
        let trace = request.metadata().get("traceparent").map(|trace| trace.to_str().unwrap().to_owned());
        self.traces.lock().unwrap().push(trace);
    }

    fn header(&self, revision: u64, age: Duration) -> Option<v1::ResponseHeader> {
        let token = self.world.token(revision).encode();
        let age_bound = Some(age.try_into().unwrap());
        Some(v1::ResponseHeader { token, revision, age_bound, ..Default::default() })
    }

    fn found(mapped: Mapped) -> v1::LookupResult {
        v1::LookupResult {
            hub: mapped.hub.unwrap(),
            stamp: "s-1".to_owned(),
            epoch: mapped.epoch,
            revision: mapped.revision,
            r#move: mapped.moving,
            ..Default::default()
        }
    }
}

fn unknown(device: &str) -> ApiError {
    ApiError::NoHub {
        device: device.to_owned(),
        kind: v1::NegativeKind::Unknown,
        epoch: 0,
        remember_for: Duration::from_secs(1),
    }
}

fn negative(confirmed: bool) -> v1::Negative {
    v1::Negative { kind: v1::NegativeKind::Unknown as i32, confirmed, ..Default::default() }
}

#[tonic::async_trait]
impl LookupService for Node {
    async fn lookup(
        &self,
        request: Request<v1::LookupRequest>,
    ) -> Result<Response<v1::LookupResponse>, Status> {
        self.lookups.fetch_add(1, Ordering::SeqCst);
        self.take_note(&request);
        let asked = request.into_inner();
        let Some(v1::lookup_request::Device::DeviceId(device)) = asked.device else { panic!("a device ID") };
        let (revision, age, at) = self.read(asked.consistency.as_ref()).await?;
        self.world.read_at.lock().unwrap().insert(device.clone(), at);
        let is_fresh = matches!(asked.consistency.and_then(|c| c.level), None | Some(Level::Linearizable(_)));
        let result = match self.world.at(&device, revision) {
            Some(mapped) => v1::lookup_response::Result::Found(Self::found(mapped)),
            None if is_fresh => {
                let azure = Duration::from_millis(self.world.azure_ms.load(Ordering::SeqCst));
                tokio::time::sleep(azure).await;
                return Err(unknown(&device).into_status(Some(self.world.token(revision))));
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
        self.take_note(&request);
        let asked = request.into_inner();
        let (revision, age, at) = self.read(asked.consistency.as_ref()).await?;
        let packed = berth_proto::convert::PackedIds::new(&asked.packed_device_ids);
        let packed = packed.map(|id| id.unwrap().to_owned());
        let mut answer = v1::BatchLookupResponse { header: self.header(revision, age), ..Default::default() };
        for (index, device) in asked.device_ids.into_iter().chain(packed).enumerate() {
            let mapped = self.world.at(&device, revision);
            self.world.read_at.lock().unwrap().insert(device, at);
            answer.epochs.push(mapped.as_ref().map_or(0, |mapped| mapped.epoch));
            answer.revisions.push(mapped.as_ref().map_or(0, |mapped| mapped.revision));
            match mapped.and_then(|mapped| mapped.hub) {
                Some(hub) => {
                    answer.hubs.push(v1::BatchHub { hub, stamp: "s-1".to_owned(), state: 0 });
                    answer.hub_numbers.push(answer.hubs.len() as u32);
                }
                None => {
                    answer.hub_numbers.push(0);
                    let negative = Some(negative(true));
                    answer.negatives.push(v1::BatchNegative { index: index as u32, negative });
                }
            }
        }
        Ok(Response::new(answer))
    }

    async fn report(
        &self,
        request: Request<v1::ReportRequest>,
    ) -> Result<Response<v1::ReportResponse>, Status> {
        self.world.reports.fetch_add(1, Ordering::SeqCst);
        let asked = request.into_inner();
        let (_, age, _) = self.read(None).await?;
        let mapped = self
            .world
            .at(&asked.device_id, u64::MAX)
            .ok_or_else(|| Status::from(unknown(&asked.device_id)))?;
        let found = self.world.found_at.lock().unwrap().get(&asked.device_id).cloned();
        let finding = match found {
            _ if asked.epoch < mapped.epoch => v1::ReportFinding::Stale,
            Some(hub)
                if asked.observation() == v1::HubObservation::NotFound
                    && Some(&hub) != mapped.hub.as_ref() =>
            {
                self.world.put(&asked.device_id, Some(&hub));
                v1::ReportFinding::Changed
            }
            _ => v1::ReportFinding::Confirmed,
        };
        let now = self.world.at(&asked.device_id, u64::MAX).unwrap();
        let time = Some((std::time::SystemTime::now() - now.since.elapsed()).into());
        let evidence = Some(v1::Evidence { time, ..Default::default() });
        let found = v1::LookupResult { evidence, ..Self::found(now) };
        Ok(Response::new(v1::ReportResponse {
            header: self.header(self.world.revision(), age),
            result: Some(v1::report_response::Result::Found(found)),
            finding: finding as i32,
            ..Default::default()
        }))
    }

    type LookupStreamStream = ReceiverStream<Result<v1::LookupStreamResponse, Status>>;

    async fn lookup_stream(
        &self,
        _: Request<Streaming<v1::LookupStreamRequest>>,
    ) -> Result<Response<Self::LookupStreamStream>, Status> {
        Err(Status::unimplemented("not in this play"))
    }

    async fn lookup_route(
        &self,
        _: Request<v1::LookupRouteRequest>,
    ) -> Result<Response<v1::LookupRouteResponse>, Status> {
        Err(Status::unimplemented("not in this play"))
    }
}

macro_rules! not_in_this_play {
    ($($name:ident($request:ident) -> $response:ident),+ $(,)?) => {
        #[tonic::async_trait]
        impl ClusterService for Node {
            async fn status(
                &self,
                _: Request<v1::StatusRequest>,
            ) -> Result<Response<v1::StatusResponse>, Status> {
                let node = |address: &String| v1::Node { client_address: address.clone(), ..Default::default() };
                let nodes = self.members.lock().unwrap().iter().map(node).collect();
                Ok(Response::new(v1::StatusResponse { nodes, ..Default::default() }))
            }

            $(async fn $name(&self, _: Request<v1::$request>) -> Result<Response<v1::$response>, Status> {
                Err(Status::unimplemented("not in this play"))
            })+
        }
    };
}

not_in_this_play!(
    add_learner(AddLearnerRequest) -> AddLearnerResponse,
    promote(PromoteRequest) -> PromoteResponse,
    remove_node(RemoveNodeRequest) -> RemoveNodeResponse,
    transfer_leader(TransferLeaderRequest) -> TransferLeaderResponse,
    digest(DigestRequest) -> DigestResponse,
);

/// Some nodes, each behind a link that can be cut.
pub struct Stage {
    pub world: Arc<World>,
    pub nodes: Vec<Node>,
    pub links: Vec<Link>,
}

impl Stage {
    pub async fn start(count: usize) -> Self {
        let world = Arc::new(World::default());
        world.set_quorum(true);
        let (mut nodes, mut links) = (Vec::new(), Vec::new());
        for _ in 0..count {
            let node = Node::new(&world);
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            links.push(Link::to(listener.local_addr().unwrap()).await);
            let server = tonic::transport::Server::builder()
                .add_service(LookupServiceServer::new(node.clone()))
                .add_service(ClusterServiceServer::new(node.clone()))
                .serve_with_incoming(TcpListenerStream::new(listener));
            tokio::spawn(server);
            nodes.push(node);
        }
        Self { world, nodes, links }
    }

    pub fn addresses(&self) -> Vec<String> {
        self.links.iter().map(|link| link.address.to_string()).collect()
    }

    pub fn client(&self, options: Options) -> Client {
        Client::connect(&self.addresses(), options).unwrap()
    }

    pub fn resolver(&self, options: ResolverOptions) -> Resolver {
        Resolver::new(self.client(quick()), options).unwrap()
    }

    pub fn calls(&self) -> u64 {
        self.nodes.iter().map(Node::calls).sum()
    }
}

/// A client for tests: what takes seconds between machines takes a tenth here.
pub fn quick() -> Options {
    Options {
        deadline: Duration::from_secs(10),
        attempt_timeout: Duration::from_millis(500),
        backoff_first: Duration::from_millis(2),
        backoff_max: Duration::from_millis(50),
        connect_timeout: Duration::from_millis(500),
        ..Options::default()
    }
}

/// A resolver that soon turns to the next source.
pub fn impatient() -> ResolverOptions {
    ResolverOptions { patience: Duration::from_millis(100), ..ResolverOptions::default() }
}
