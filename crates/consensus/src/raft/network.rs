//! The peer client, and openraft's network on top of it.
//!
//! Each peer has four connections, so snapshots, entries and forwarded calls never block a heartbeat or a
//! vote. Read barriers have further connections.

mod barrier_stream;
mod client;
mod hello;
mod reversions;
mod stall;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use berth_proto::internal as pb;
use berth_proto::internal::peer_service_client::PeerServiceClient;
use berth_store::raft::{BerthConfig, BerthNode, LogId, Vote};
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

pub(super) use self::barrier_stream::BarrierStreams;
pub use self::client::{PeerClient, PeerNetwork};
pub use self::hello::probe_peer;
use self::reversions::LogReversions;
use super::dial::{Dial, QuietDial, lazy_channel};
use super::discovery::AddressBook;
use super::disk_space::SharedDiskSpace;
use super::divergence::DivergenceDetector;
use super::heartbeats::{HeartbeatAcks, QUORUM_TIMEOUT};
use super::identity::SharedIdentity;
use super::machine::MachineView;
use super::wire;

/// Maximum peer message size. The largest entry fits with a margin.
pub const PEER_MESSAGE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum cached channels: four per node of the largest cluster, plus outdated addresses.
const CHANNELS_MAX: usize = 256;
/// Maximum peers tried in one round of checkpoint or removal queries.
pub const PEERS_QUERIED_MAX: usize = 8;
/// Timeout for opening a stream. A slow start delays only that follower.
const STREAM_OPEN_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for a read index request. The leader gives up on its own when its lease expires.
pub(super) const READ_INDEX_TIMEOUT: Duration = Duration::from_millis(800);
/// Admission takes one entry and one membership change.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a forwarded call. It exceeds the leader's timeout for Azure.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(6);

type Client = PeerServiceClient<Channel>;

/// Connections to all peers. Calls fail with `Unavailable` if the peer is unreachable.
pub struct PeerLinks {
    dial: Arc<dyn Dial>,
    identity_store: SharedIdentity,
    view: Arc<dyn MachineView>,
    channels: Mutex<HashMap<(String, Lane), Channel>>,
    snapshot_bytes_per_second: Option<u64>,
    /// Runs the control connections, whichever runtime uses them first.
    runtime: Handle,
    acks: Arc<HeartbeatAcks>,
    sent_commit: Mutex<Option<LogId>>,
    health: LinkHealth,
    addresses: AddressBook,
    reversions: LogReversions,
    detector: DivergenceDetector,
    /// This node's security settings. The monitor updates it, and `Hello` reports it.
    pub security: Mutex<Option<berth_proto::v1::NodeSecurity>>,
    /// The conditions that only this node knows. The monitor updates them, and `Hello` reports them.
    pub conditions: Mutex<Vec<berth_proto::v1::Condition>>,
    /// The retired devices of full places, if this node leads. The monitor updates them, and `Hello` reports them.
    pub retired_devices: Mutex<Vec<berth_proto::v1::RetiredDevices>>,
    /// The revoked devices that migrations count as unreachable, if this node leads. They are shared in the same way.
    pub revoked_unreachable: Mutex<Vec<berth_proto::internal::RevokedCount>>,
    /// The ID of the leader if its entries do not commit. The monitor updates it.
    pub stalled_leader: Mutex<Option<u64>>,
    /// True while the client runtime makes no progress. The watchdog updates it.
    pub has_blocked_clients: AtomicBool,
    /// True while a sync of the log hangs. The watchdog updates it.
    pub has_hung_sync: AtomicBool,
    /// True once a graceful stop has begun. `Hello` reports it.
    pub(super) is_stopping: AtomicBool,
    /// True once the cluster has been below the level floor for longer than a new one is.
    pub(super) stays_below_floor: AtomicBool,
    /// A responding member that keeps the cluster below the level floor.
    pub(super) outdated_member: Mutex<Option<String>>,
    pub(super) disk_space: SharedDiskSpace,
    /// The members whose latest `Hello` response reported a stall.
    pub(super) stalled_members: Mutex<BTreeSet<u64>>,
}

/// This node's connectivity, mostly measured by `probe`.
#[derive(Debug, Default)]
pub(super) struct LinkHealth {
    round_trip: Mutex<Duration>,
    isolated: AtomicBool,
    has_leader_contact: AtomicBool,
}

impl LinkHealth {
    pub(super) fn update(&self, round_trip: Duration, isolated: bool) {
        *self.round_trip.lock() = round_trip;
        self.isolated.store(isolated, Ordering::Relaxed);
    }

    /// Round trip to the slowest reachable voter. Zero before the first sample.
    pub(super) fn round_trip(&self) -> Duration {
        *self.round_trip.lock()
    }

    pub(super) fn record_leader_contact(&self) {
        self.has_leader_contact.store(true, Ordering::Relaxed);
    }

    /// True once a leader has reached this process.
    pub(super) fn has_leader_contact(&self) -> bool {
        self.has_leader_contact.load(Ordering::Relaxed)
    }

    /// True if this node cannot reach a quorum.
    pub(super) fn is_isolated(&self) -> bool {
        self.isolated.load(Ordering::Relaxed)
    }
}

/// Selects one of a peer's connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Lane {
    /// Votes, heartbeats, read index requests, leadership transfers and joins.
    Control,
    Entries,
    Snapshots,
    /// Client calls forwarded to the leader.
    Forwards,
    /// Calls to an address that the cluster had before its restore. Their failures are expected, and log no warning.
    FormerPeers,
}

impl PeerLinks {
    /// `snapshot_bytes_per_second` limits the rate at which the leader sends snapshots.
    #[must_use]
    pub fn new(
        dial: Arc<dyn Dial>,
        identity_store: SharedIdentity,
        view: Arc<dyn MachineView>,
        snapshot_bytes_per_second: Option<u64>,
    ) -> Self {
        let (channels, acks) = (Mutex::default(), Arc::default());
        Self {
            detector: DivergenceDetector::new(view.samples(), Arc::clone(&identity_store)),
            dial,
            identity_store,
            view,
            channels,
            snapshot_bytes_per_second,
            runtime: Handle::current(),
            acks,
            sent_commit: Mutex::default(),
            health: LinkHealth::default(),
            addresses: AddressBook::default(),
            reversions: LogReversions::default(),
            security: Mutex::default(),
            stalled_leader: Mutex::default(),
            conditions: Mutex::default(),
            retired_devices: Mutex::default(),
            revoked_unreachable: Mutex::default(),
            has_blocked_clients: AtomicBool::new(false),
            has_hung_sync: AtomicBool::new(false),
            is_stopping: AtomicBool::new(false),
            stays_below_floor: AtomicBool::new(false),
            outdated_member: Mutex::default(),
            disk_space: SharedDiskSpace::default(),
            stalled_members: Mutex::default(),
        }
    }

    pub(super) fn health(&self) -> &LinkHealth {
        &self.health
    }

    pub(super) fn detector(&self) -> &DivergenceDetector {
        &self.detector
    }

    #[must_use]
    pub fn acks(&self) -> &Arc<HeartbeatAcks> {
        &self.acks
    }

    /// Returns the highest commit position that this process has sent to a peer.
    pub(super) fn sent_commit(&self) -> Option<LogId> {
        *self.sent_commit.lock()
    }

    /// Encodes an append or a heartbeat that is about to be sent, and records its commit position.
    fn encode_append(&self, request: AppendEntriesRequest<BerthConfig>) -> pb::AppendRequest {
        let mut sent = self.sent_commit.lock();
        *sent = request.leader_commit.max(*sent);
        drop(sent);
        wire::append_request(request)
    }

    #[must_use]
    pub fn view(&self) -> &Arc<dyn MachineView> {
        &self.view
    }

    #[must_use]
    pub fn identity_store(&self) -> &SharedIdentity {
        &self.identity_store
    }

    pub(super) fn addresses(&self) -> &AddressBook {
        &self.addresses
    }

    /// Counts, by node ID, how often a follower lost acknowledged entries while this process was the leader.
    #[must_use]
    pub fn log_reversions(&self) -> BTreeMap<u64, u64> {
        self.reversions.counts()
    }

    /// Requests admission to the cluster of the node at `addr`.
    pub async fn join(&self, addr: &str, request: pb::JoinRequest) -> Result<pb::JoinResponse, Status> {
        let mut client = self.client(addr, Lane::Control).map_err(Status::invalid_argument)?;
        with_timeout(JOIN_TIMEOUT, client.join(request)).await
    }

    /// Requests a read index. A `term` other than 0 lets this node count toward the quorum.
    pub async fn read_index(&self, leader: u64, node: &BerthNode, term: u64) -> Result<LogId, Status> {
        let mut client = self.client(&node.peer_addr, Lane::Control).map_err(Status::invalid_argument)?;
        let applied_index = self.detector.applied().map(|applied| applied.index);
        let request = self.with_envelope(leader, pb::ReadIndexRequest { term, applied_index });
        let response = with_timeout(READ_INDEX_TIMEOUT, client.read_index(request)).await;
        let response = response.inspect_err(|status| self.identity_store.detect_removal(status))?;
        self.accept_index(leader, &response)
    }

    /// Returns the position in a response of the leader.
    pub(super) fn accept_index(
        &self,
        leader: u64,
        response: &pb::ReadIndexResponse,
    ) -> Result<LogId, Status> {
        // The index means nothing in another history.
        self.detector.compare_sample(leader, response.sample.as_ref());
        self.detector.check_peer(leader)?;
        response
            .at
            .as_ref()
            .map(wire::from_position)
            .ok_or_else(|| Status::internal("the response has no log position"))
    }

    /// Sends a heartbeat that only confirms reads, and records its acknowledgement in [`Self::acks`].
    pub(super) fn request_confirmation(&self, peer: u64, node: &BerthNode, vote: Vote) {
        let Ok(mut client) = self.member_client(peer, &node.peer_addr, Lane::Control) else { return };
        let (acks, sent_at) = (Arc::clone(&self.acks), Instant::now());
        let request = self.with_envelope(peer, wire::confirmation_request(vote));
        // The call outlives its barrier, because HTTP/2 closes a connection with many cancelled calls.
        tokio::spawn(async move {
            if let Ok(response) = with_timeout(QUORUM_TIMEOUT, client.append(request)).await
                && let Ok(Ok(_)) = wire::from_append_response(response, None)
            {
                acks.record(peer, vote, sent_at);
            }
        });
    }

    pub async fn forward(
        &self,
        leader: u64,
        node: &BerthNode,
        call: pb::ForwardRequest,
    ) -> Result<pb::ForwardResponse, Status> {
        self.call(leader, node, call, FORWARD_TIMEOUT).await
    }

    /// Sends a call to any member.
    pub async fn call(
        &self,
        peer: u64,
        node: &BerthNode,
        call: pb::ForwardRequest,
        timeout: Duration,
    ) -> Result<pb::ForwardResponse, Status> {
        let mut client = self.client(&node.peer_addr, Lane::Forwards).map_err(Status::invalid_argument)?;
        let is_report = matches!(call.call, Some(pb::forward_request::Call::Report(_)));
        let mut request = self.with_envelope(peer, call);
        if is_report && let Some(report) = berth_edge::audit::AuditedCall::current() {
            report.origin().write(request.metadata_mut().as_mut());
        }
        with_timeout(timeout, client.forward(request)).await
    }

    /// Streams a peer's latest checkpoint.
    pub async fn fetch_snapshot(
        &self,
        peer: u64,
        addr: &str,
    ) -> Result<tonic::Streaming<pb::SnapshotPart>, Status> {
        let mut client = self.client(addr, Lane::Snapshots).map_err(Status::invalid_argument)?;
        let request = self.with_envelope(peer, pb::FetchSnapshotRequest {});
        with_timeout(STREAM_OPEN_TIMEOUT, client.fetch_snapshot(request)).await
    }

    /// Connects to the newest known address of a member. `addr` is its address in the membership.
    fn member_client(&self, id: u64, addr: &str, lane: Lane) -> Result<Client, String> {
        // The member may not have noticed the divergence yet, and must not count toward this node's quorum.
        self.detector.check_peer(id).map_err(|status| status.message().to_owned())?;
        self.client(self.member_addr(id).as_deref().unwrap_or(addr), lane)
    }

    fn member_addr(&self, id: u64) -> Option<String> {
        self.addresses.moved(id).or_else(|| self.identity_store.peer_addr(id))
    }

    fn client(&self, addr: &str, lane: Lane) -> Result<Client, String> {
        let mut channels = self.channels.lock();
        let key = (addr.to_owned(), lane);
        let channel = match channels.get(&key) {
            Some(channel) => channel.clone(),
            None => {
                if channels.len() >= CHANNELS_MAX {
                    // Outdated addresses eventually fill the cache. Channels in use are recreated on demand.
                    channels.clear();
                }
                let _context =
                    matches!(lane, Lane::Control | Lane::FormerPeers).then(|| self.runtime.enter());
                let dial = Arc::clone(&self.dial);
                let dial = if lane == Lane::FormerPeers { Arc::new(QuietDial(dial)) } else { dial };
                let channel = lazy_channel(&dial, addr)?;
                channels.insert(key, channel.clone());
                channel
            }
        };
        Ok(PeerServiceClient::new(channel)
            .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(PEER_MESSAGE_BYTES_MAX))
    }

    fn with_envelope<T>(&self, to: u64, message: T) -> Request<T> {
        let mut request = Request::new(message);
        self.identity_store.add_envelope(to, self.view.as_ref(), request.metadata_mut());
        request
    }
}

async fn with_timeout<T>(
    timeout: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Status> {
    match tokio::time::timeout(timeout, call).await {
        Ok(response) => response.map(Response::into_inner),
        Err(_) => Err(no_response(timeout)),
    }
}

pub(super) fn no_response(timeout: Duration) -> Status {
    Status::unavailable(format!("no response within {} ms", timeout.as_millis()))
}
