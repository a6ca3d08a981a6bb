//! The peer client, and openraft's network on top of it.
//!
//! Each peer has four connections, so snapshots, entries and forwarded calls never block a heartbeat or a
//! vote.

use std::collections::HashMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use berth_proto::internal as pb;
use berth_proto::internal::peer_service_client::PeerServiceClient;
use berth_store::raft::{BerthConfig, BerthNode, LogId, Snapshot, SnapshotHandle, Vote};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, Stream, StreamExt};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{
    Backoff, RPCOption, RPCTypes, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential,
};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, errors};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use super::dial::{Dial, lazy_channel};
use super::heartbeats::{HeartbeatAcks, QUORUM_TIMEOUT};
use super::identity::SharedIdentity;
use super::machine::MachineView;
use super::{snapshot, wire};
use crate::edge::is_peer_rejection;

/// Maximum peer message size. The largest entry fits with a margin.
pub const PEER_MESSAGE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum cached channels: four per node of the largest cluster, plus outdated addresses.
const CHANNELS_MAX: usize = 256;
/// Maximum peers tried in one round of checkpoint or removal queries.
pub const PEERS_QUERIED_MAX: usize = 8;
/// Timeout for opening a stream. A slow start delays only that follower.
const STREAM_OPEN_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for a read index request. The leader gives up on its own when its lease expires.
const READ_INDEX_TIMEOUT: Duration = Duration::from_millis(800);
/// Admission takes one entry and one membership change.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a forwarded call. It exceeds the leader's timeout for Azure.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(6);
const HELLO_TIMEOUT: Duration = Duration::from_secs(1);

type Client = PeerServiceClient<Channel>;

/// Connections to all peers. Calls fail with `Unavailable` if the peer is unreachable.
pub struct PeerLinks {
    dial: Arc<dyn Dial>,
    identity_store: SharedIdentity,
    view: Arc<dyn MachineView>,
    channels: Mutex<HashMap<(String, Lane), Channel>>,
    snapshot_bytes_per_second: Option<u64>,
    acks: HeartbeatAcks,
    health: LinkHealth,
}

/// The latest results of `probe`.
#[derive(Debug, Default)]
pub(super) struct LinkHealth {
    round_trip: Mutex<Duration>,
    isolated: AtomicBool,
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
        let (channels, acks) = (Mutex::default(), HeartbeatAcks::default());
        Self {
            dial,
            identity_store,
            view,
            channels,
            snapshot_bytes_per_second,
            acks,
            health: LinkHealth::default(),
        }
    }

    pub(super) fn health(&self) -> &LinkHealth {
        &self.health
    }

    #[must_use]
    pub fn acks(&self) -> &HeartbeatAcks {
        &self.acks
    }

    #[must_use]
    pub fn view(&self) -> &Arc<dyn MachineView> {
        &self.view
    }

    #[must_use]
    pub fn identity_store(&self) -> &SharedIdentity {
        &self.identity_store
    }

    /// Queries the identity of the node at `addr`.
    pub async fn hello(&self, addr: &str) -> Result<pb::HelloResponse, Status> {
        let identity = self.identity_store.identity();
        let request = pb::HelloRequest {
            name: identity.name,
            incarnation: super::identity::uuid_bytes(Some(identity.incarnation)),
        };
        let mut client = self.client(addr, Lane::Control).map_err(Status::invalid_argument)?;
        with_timeout(HELLO_TIMEOUT, client.hello(request)).await
    }

    /// Requests admission to the cluster of the node at `addr`.
    pub async fn join(&self, addr: &str, request: pb::JoinRequest) -> Result<pb::JoinResponse, Status> {
        let mut client = self.client(addr, Lane::Control).map_err(Status::invalid_argument)?;
        with_timeout(JOIN_TIMEOUT, client.join(request)).await
    }

    pub async fn read_index(&self, leader: u64, node: &BerthNode) -> Result<LogId, Status> {
        let mut client = self.client(&node.peer_addr, Lane::Control).map_err(Status::invalid_argument)?;
        let request = self.with_envelope(leader, pb::ReadIndexRequest {});
        let response = with_timeout(READ_INDEX_TIMEOUT, client.read_index(request)).await;
        let response = response.inspect_err(|status| self.identity_store.detect_removal(status))?;
        response
            .at
            .as_ref()
            .map(wire::from_position)
            .ok_or_else(|| Status::internal("the response has no log position"))
    }

    pub async fn forward(
        &self,
        leader: u64,
        node: &BerthNode,
        call: pb::ForwardRequest,
    ) -> Result<pb::ForwardResponse, Status> {
        let mut client = self.client(&node.peer_addr, Lane::Forwards).map_err(Status::invalid_argument)?;
        with_timeout(FORWARD_TIMEOUT, client.forward(self.with_envelope(leader, call))).await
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
                let channel = lazy_channel(&self.dial, addr)?;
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

#[derive(Clone)]
pub struct PeerNetwork(pub Arc<PeerLinks>);

pub struct PeerClient {
    links: Arc<PeerLinks>,
    target: u64,
    /// The target's address when this client was created. A newer address in the identity store takes
    /// precedence.
    addr: String,
    /// Heartbeats are unary calls on the control lane. Entries use a stream.
    is_heartbeat: bool,
    /// The latest heartbeat response that arrived after its caller had timed out.
    late: Arc<Mutex<Option<LateResponse>>>,
}

struct LateResponse {
    prev_log_id: Option<LogId>,
    response: AppendEntriesResponse<BerthConfig>,
}

impl LateResponse {
    /// Converts this into the response to a later heartbeat.
    fn reuse(self, prev_log_id: Option<LogId>) -> AppendEntriesResponse<BerthConfig> {
        match self.response {
            // A conflict at another log position only shows that the peer accepts this leader.
            AppendEntriesResponse::Conflict if self.prev_log_id != prev_log_id => {
                AppendEntriesResponse::Success
            }
            response => response,
        }
    }
}

impl RaftNetworkFactory<BerthConfig> for PeerNetwork {
    type Network = PeerClient;

    async fn new_client(&mut self, target: u64, node: &BerthNode) -> PeerClient {
        PeerClient {
            links: Arc::clone(&self.0),
            target,
            addr: node.peer_addr.clone(),
            is_heartbeat: false,
            late: Arc::default(),
        }
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &BerthNode) -> PeerClient {
        let mut peer = self.new_client(target, node).await;
        peer.is_heartbeat = true;
        peer
    }
}

impl RaftNetworkV2<BerthConfig> for PeerClient {
    type SnapshotData = SnapshotHandle;

    /// Sends a heartbeat. Entries always use `stream_append`.
    ///
    /// openraft abandons a heartbeat after one interval, which is shorter than a slow round trip. The call continues in
    /// the background, and its response stands in for the next heartbeat that times out. This keeps the leader's lease
    /// alive. `HeartbeatAcks` records the true send time, which is what confirms reads.
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<BerthConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<BerthConfig>, RPCError<BerthConfig>> {
        self.check_quorum()?;
        let (vote, prev_log_id) = (request.vote, request.prev_log_id);
        let request = self.links.with_envelope(self.target, wire::append_request(request));
        let mut client = self.client(Lane::Control)?;
        let (links, target, sent_at) = (Arc::clone(&self.links), self.target, Instant::now());
        let call = async move {
            let response = with_timeout(QUORUM_TIMEOUT, client.append(request)).await;
            let response = response.map_err(|status| rpc_error(&status))?;
            let response = wire::from_append_response(response).map_err(network_error)?;
            if !matches!(response, AppendEntriesResponse::HigherVote(_)) {
                links.acks.record(target, vote, sent_at);
            }
            Ok::<_, RPCError<BerthConfig>>(response)
        };
        let (sender, receiver) = oneshot::channel();
        let late = Arc::clone(&self.late);
        tokio::spawn(async move {
            if let Err(Ok(response)) = sender.send(call.await) {
                *late.lock() = Some(LateResponse { prev_log_id, response });
            }
        });
        let result = tokio::time::timeout(option.soft_ttl(), receiver).await;
        let late = self.late.lock().take();
        match (result, late) {
            (Ok(Ok(result)), _) => result,
            (_, Some(late)) => Ok(late.reuse(prev_log_id)),
            (_, None) => Err(self.timeout(RPCTypes::AppendEntries, option.soft_ttl())),
        }
    }

    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        option: RPCOption,
    ) -> BoxFuture<
        's,
        Result<
            BoxStream<'s, Result<StreamAppendResult<BerthConfig>, RPCError<BerthConfig>>>,
            RPCError<BerthConfig>,
        >,
    >
    where
        S: Stream<Item = AppendEntriesRequest<BerthConfig>> + OptionalSend + Unpin + 'static,
    {
        if self.is_heartbeat {
            return stream_append_sequential(self, input, option);
        }
        Box::pin(async move {
            // openraft applies its retry backoff inside the input stream. A call that cannot connect never
            // polls its input and would be retried in a busy loop, so poll the input first.
            let Some(first) = input.next().await else {
                return Ok(Box::pin(stream::empty()) as BoxStream<'s, _>);
            };
            self.check_quorum()?;
            let requests = stream::iter([first]).chain(input).map(wire::append_request);
            let request = self.links.with_envelope(self.target, requests);
            let mut client = self.client(Lane::Entries)?;
            let open = self.call_with_timeout(
                RPCTypes::AppendEntries,
                STREAM_OPEN_TIMEOUT,
                client.append_stream(request),
            );
            let responses = open.await?.map(|response| match response {
                Ok(response) => wire::from_stream_response(response).map_err(network_error),
                Err(status) => Err(rpc_error(&status)),
            });
            Ok(Box::pin(responses) as BoxStream<'s, _>)
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<BerthConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<BerthConfig>, RPCError<BerthConfig>> {
        let request = self.links.with_envelope(self.target, wire::vote_request(&request));
        let mut client = self.client(Lane::Control)?;
        self.await_vote(&option, client.vote(request)).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<BerthConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<BerthConfig>, RPCError<BerthConfig>> {
        let request = self.links.with_envelope(self.target, wire::vote_request(&request));
        let mut client = self.client(Lane::Control)?;
        self.await_vote(&option, client.pre_vote(request)).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<BerthConfig>, StreamingError<BerthConfig>> {
        let source = self.links.view.open_snapshot(&snapshot.snapshot).await.map_err(|error| {
            tracing::error!(%error, target = self.target, "cannot open the snapshot for a peer");
            StreamingError::Unreachable(Unreachable::new(&error))
        })?;
        let rate = self.links.snapshot_bytes_per_second;
        let (progress_sender, mut progress) = watch::channel(());
        let parts = snapshot::parts(wire::snapshot_head(Some(&vote), &snapshot.meta), source, rate)
            .inspect(move |_| progress_sender.send_replace(()))
            .filter_map(|part| async move { part.inspect_err(log_read_error).ok() });
        let request = self.links.with_envelope(self.target, parts);
        let mut client = self.client(Lane::Snapshots)?;
        // The total time depends on size and rate, so only a lack of progress times out.
        let stall_timeout = option.hard_ttl();
        let stalled = async move {
            while let Ok(changed) = tokio::time::timeout(stall_timeout, progress.changed()).await {
                if changed.is_err() {
                    // All parts are sent. Give the receiver time to verify and install them.
                    tokio::time::sleep(stall_timeout).await;
                    break;
                }
            }
        };
        let installing = client.install_snapshot(request);
        let sending = async {
            tokio::select! {
                response = installing => response.map(Response::into_inner).map_err(|status| rpc_error(&status)),
                () = stalled => Err(self.timeout(RPCTypes::InstallSnapshot, stall_timeout)),
            }
        };
        let response = tokio::select! {
            biased;
            closed = cancel => return Err(closed.into()),
            response = sending => response?,
        };
        let vote = wire::from_vote(response.vote.as_ref()).map_err(network_error)?;
        Ok(SnapshotResponse::new(vote))
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<BerthConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<BerthConfig>, RPCError<BerthConfig>> {
        let message = self.links.with_envelope(self.target, wire::transfer_request(&request));
        let mut client = self.client(Lane::Control)?;
        let response = self
            .call_with_timeout(RPCTypes::TransferLeader, option.hard_ttl(), client.transfer_leader(message))
            .await?;
        wire::from_transfer_response(&request, response).map_err(network_error)
    }

    /// `None` selects the backoff configured in `timing`.
    fn backoff(&self) -> Option<Backoff> {
        None
    }
}

impl PeerClient {
    /// Withholds appends while this leader cannot reach a quorum. Followers that still received them would never elect
    /// another leader.
    fn check_quorum(&self) -> Result<(), RPCError<BerthConfig>> {
        if self.links.health.is_isolated() {
            return Err(RPCError::Unreachable(Unreachable::from_string("this node cannot reach a quorum")));
        }
        Ok(())
    }

    fn client(&self, lane: Lane) -> Result<Client, RPCError<BerthConfig>> {
        let known = self.links.identity_store.peer_addr(self.target);
        self.links
            .client(known.as_deref().unwrap_or(&self.addr), lane)
            .map_err(|error| RPCError::Unreachable(Unreachable::from_string(error)))
    }

    /// Awaits and decodes the response to a vote or pre-vote.
    async fn await_vote(
        &self,
        option: &RPCOption,
        call: impl Future<Output = Result<Response<pb::VoteResponse>, Status>>,
    ) -> Result<VoteResponse<BerthConfig>, RPCError<BerthConfig>> {
        let response = self.call_with_timeout(RPCTypes::Vote, option.hard_ttl(), call).await?;
        wire::from_vote_response(&response).map_err(network_error)
    }

    async fn call_with_timeout<T>(
        &self,
        action: RPCTypes,
        timeout: Duration,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, RPCError<BerthConfig>> {
        match tokio::time::timeout(timeout, call).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(rpc_error(&status)),
            Err(_) => Err(self.timeout(action, timeout)),
        }
    }

    fn timeout(&self, action: RPCTypes, timeout: Duration) -> RPCError<BerthConfig> {
        let id = self.links.identity_store.identity().node_id.unwrap_or_default();
        RPCError::Timeout(Timeout { action, id, target: self.target, timeout })
    }
}

async fn with_timeout<T>(
    timeout: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Status> {
    match tokio::time::timeout(timeout, call).await {
        Ok(response) => response.map(Response::into_inner),
        Err(_) => Err(Status::unavailable(format!("no response within {} ms", timeout.as_millis()))),
    }
}

/// Maps a peer that is down, starting or rejecting this node to `Unreachable`, so that openraft backs off. It
/// retries other errors without a backoff.
fn rpc_error(status: &Status) -> RPCError<BerthConfig> {
    let is_unreachable =
        matches!(status.code(), Code::Unavailable | Code::Unimplemented) || is_peer_rejection(status);
    if is_unreachable {
        RPCError::Unreachable(Unreachable::new(status))
    } else {
        RPCError::Network(NetworkError::new(status))
    }
}

fn network_error(error: wire::WireError) -> RPCError<BerthConfig> {
    RPCError::Network(errors::NetworkError::new(&error))
}

fn log_read_error(error: &std::io::Error) {
    tracing::error!(%error, "reading the snapshot for a peer failed; it will be sent again");
}
