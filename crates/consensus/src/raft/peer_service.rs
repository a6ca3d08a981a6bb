//! The gRPC service on the peer port.

mod barrier;
mod handles;

use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use berth_edge::listener::{self, Account, FORWARDED_FOR, Handler, ProxyTarget};
use berth_proto::error::ApiError;
use berth_proto::internal as pb;
use berth_proto::internal::peer_service_server::{PeerService, PeerServiceServer, SERVICE_NAME};
use berth_store::machine::FIRST_LEVEL;
use berth_store::raft::{BerthConfig, BerthNode, LogId, Snapshot};
use futures_util::future::BoxFuture;
use futures_util::stream::{BoxStream, StreamExt};
use openraft::async_runtime::WatchReceiver;
use openraft::errors::RaftError;
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status, Streaming};
use tower::Service;
use uuid::Uuid;

use self::barrier::BarrierResponder;
pub use self::handles::RaftHandles;
use super::clock::Clock;
use super::fitness::local_facts;
use super::identity::{Identity, PeerCaller, PeerRejection, read_uuid, rejection_status, uuid_bytes};
use super::machine::Raft;
use super::membership::{JoiningNode, MembershipError};
use super::network::{PEER_MESSAGE_BYTES_MAX, PeerLinks};
use super::quorum::current_role;
use super::read_index::{ReadError, Role};
use super::status::current_leader;
use super::{newcomer, snapshot, wire};
use crate::metrics::WorkMetrics;

/// Maximum concurrent checkpoint downloads. Each reads the disk at full speed.
const FETCHES_MAX: usize = 2;
/// Maximum concurrent `Forward` calls. Further calls are rejected.
const FORWARDED_MAX: usize = 1_024;

/// Index of the initial membership entry, the only entry of a cluster's first candidate.
pub(super) const FOUNDING_INDEX: u64 = 0;

/// Retry delay suggested for a rejected `Forward` call.
const FORWARDED_RETRY: Duration = Duration::from_millis(200);

/// Handles the `Forward` RPC. It runs on Raft's threads and must not block.
pub type ForwardHandler =
    Box<dyn Fn(pb::ForwardRequest) -> BoxFuture<'static, Result<pb::ForwardResponse, Status>> + Send + Sync>;

/// The handlers for work that followers send to the leader.
pub struct ForwardHandlers {
    pub internal: ForwardHandler,
    /// Runs forwarded calls of the public API.
    pub public: ProxyTarget,
}

/// State of the peer service. It listens before Raft starts, because bootstrapping needs `Hello`.
pub struct PeerPort {
    links: Arc<PeerLinks>,
    node: BerthNode,
    /// Set once the node knows that it may form or join a cluster.
    hello_enabled: OnceLock<()>,
    handles: OnceLock<RaftHandles>,
    install_permit: Arc<Semaphore>,
    fetch_permits: Arc<Semaphore>,
    forwarded: Arc<OnceLock<ForwardHandlers>>,
    forward_permits: Semaphore,
    work: Arc<WorkMetrics>,
    /// Time of the last heartbeat from a leader.
    last_heartbeat: Mutex<Instant>,
    clock: Arc<dyn Clock>,
    /// The last log entry at startup. `Hello` reports it until Raft runs.
    stored_last_log: Option<LogId>,
}

impl PeerPort {
    /// Creates a service that rejects all calls until they are enabled.
    #[must_use]
    pub fn new(
        links: Arc<PeerLinks>,
        node: BerthNode,
        forwarded: Arc<OnceLock<ForwardHandlers>>,
        work: Arc<WorkMetrics>,
        clock: Arc<dyn Clock>,
        stored_last_log: Option<LogId>,
    ) -> Self {
        Self {
            links,
            node,
            hello_enabled: OnceLock::new(),
            handles: OnceLock::new(),
            install_permit: Arc::new(Semaphore::new(1)),
            fetch_permits: Arc::new(Semaphore::new(FETCHES_MAX)),
            forwarded,
            forward_permits: Semaphore::new(FORWARDED_MAX),
            work,
            last_heartbeat: Mutex::new(Instant::now()),
            clock,
            stored_last_log,
        }
    }

    /// Returns the time since the last heartbeat, or since startup.
    pub fn silence(&self) -> Duration {
        self.last_heartbeat.lock().elapsed()
    }

    pub fn enable_hello(&self) {
        let _ = self.hello_enabled.set(());
    }

    /// Enables all Raft calls.
    pub fn enable_raft(&self, handles: RaftHandles) {
        self.enable_hello();
        let _ = self.handles.set(handles);
    }

    /// Returns the handler of the peer listener.
    pub fn service(self: &Arc<Self>) -> Handler {
        let port = Arc::clone(self);
        Arc::new(move |request, account| {
            let routed = Arc::clone(&port).route(request, account);
            Box::pin(async move { Ok(routed.await.unwrap_or_else(Status::into_http)) })
        })
    }

    async fn route(
        self: Arc<Self>,
        request: http::Request<listener::RequestBody>,
        account: Arc<Account>,
    ) -> Result<http::Response<Body>, Status> {
        let mut server = PeerServiceServer::from_arc(Arc::clone(&self))
            .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(PEER_MESSAGE_BYTES_MAX);
        match request.uri().path().trim_start_matches('/').split_once('/') {
            // These callers need not be members yet.
            Some((SERVICE_NAME, "Hello" | "Join")) => {
                listener::call_metered(request, account, move |request| server.call(request)).await
            }
            Some((SERVICE_NAME, _)) => {
                self.verify(request.headers(), &account)?;
                // Of the internal calls, only a forwarded report names a client.
                let origin = berth_edge::access::Origin::from_peer(request.headers(), &account);
                let Ok(response) =
                    berth_edge::audit::for_report(origin, server.call(request.map(Body::new))).await;
                Ok(response)
            }
            _ if request.headers().contains_key(FORWARDED_FOR) => {
                let forwarded = self.forwarded.get().ok_or(ApiError::NotLeader { leader: None })?;
                self.verify(request.headers(), &account)?;
                forwarded.public.call(request, &account).await
            }
            _ => Err(Status::unimplemented(format!(
                "clients must use {}; this is the peer port of node `{}`",
                self.node.client_addr, self.node.name
            ))),
        }
    }

    /// Checks the envelope before the body is read, and protects a member's connection from eviction.
    fn verify(&self, headers: &http::HeaderMap, account: &Account) -> Result<(), Status> {
        self.handles()?;
        self.links
            .identity_store()
            .check(&MetadataMap::from_headers(headers.clone()), self.links.view().as_ref())?;
        account.pin();
        Ok(())
    }

    fn handles(&self) -> Result<&RaftHandles, Status> {
        self.handles.get().ok_or_else(|| Status::unavailable("this node is starting; try again shortly"))
    }

    /// Checks the envelope and returns the Raft handles.
    fn check_peer<T>(&self, request: &Request<T>) -> Result<&RaftHandles, Status> {
        self.identify_peer(request).map(|(handles, _)| handles)
    }

    /// Like [`Self::check_peer`], but also returns the caller.
    fn identify_peer<T>(&self, request: &Request<T>) -> Result<(&RaftHandles, PeerCaller), Status> {
        let handles = self.handles()?;
        let caller = self.links.identity_store().check(request.metadata(), self.links.view().as_ref())?;
        self.links.detector().check_peer(caller.id)?;
        Ok((handles, caller))
    }

    /// Like [`Self::check_peer`], but also checks that this node may vote.
    ///
    /// A founder whose disk was replaced may reach only lagging peers and mistake its cluster for a new one.
    /// It has lost the entries that it acknowledged, so its vote could elect a leader that lacks committed
    /// entries. A node with an empty log therefore votes only in the first election, or if the candidate
    /// knows its incarnation.
    fn check_candidate(&self, request: &Request<pb::VoteRequest>) -> Result<&RaftHandles, Status> {
        let (handles, caller) = self.identify_peer(request)?;
        let last = request.get_ref().last.as_ref().map_or(0, |last| last.index);
        let is_blank = handles.raft.metrics().borrow_watched().last_log_index.is_none();
        if is_blank && !caller.knows_our_incarnation && last > FOUNDING_INDEX {
            return Err(Status::unavailable(
                "this node's log is empty and the candidate does not know its data directory; it does not \
                 vote until a leader has contacted it",
            ));
        }
        // The target of a transfer has the leader's entire log.
        let pb::VoteRequest { last, leadership_transfer, .. } = request.get_ref();
        if !leadership_transfer && !handles.guard.allows_candidate(last.as_ref().map(wire::from_position)) {
            return Err(Status::unavailable(
                "this node has just started, and another voter may have a newer log than the candidate",
            ));
        }
        Ok(handles)
    }
}

#[tonic::async_trait]
impl PeerService for PeerPort {
    type AppendStreamStream = BoxStream<'static, Result<pb::AppendResponse, Status>>;
    type BarrierStream = BoxStream<'static, Result<pb::BarrierResponse, Status>>;
    type FetchSnapshotStream = BoxStream<'static, Result<pb::SnapshotPart, Status>>;

    async fn hello(&self, request: Request<pb::HelloRequest>) -> Result<Response<pb::HelloResponse>, Status> {
        if self.hello_enabled.get().is_none() {
            return Err(Status::unavailable("this node is starting; try again shortly"));
        }
        let identity = self.links.identity_store().identity();
        let caller = request.into_inner();
        let cluster = read_uuid(&caller.cluster);
        if identity.newcomer_from.is_some() {
            if cluster == identity.cluster {
                self.links.addresses().announce(caller.name, caller.peer_addr);
            }
            return Ok(Response::new(newcomer::hello(identity)));
        }
        // A superseded caller still gets the response, which contains the current epoch.
        if self
            .links
            .identity_store()
            .check_epoch(cluster, caller.restore_epoch, read_uuid(&caller.founder))
            .is_ok()
            && cluster == identity.cluster
        {
            self.links.addresses().announce(caller.name, caller.peer_addr);
        }
        let last_log =
            self.handles.get().and_then(|handles| handles.raft.data_metrics().borrow_watched().last_log);
        let leader = self.handles.get().and_then(|handles| current_leader(&handles.raft)).map(|(id, _)| id);
        let detector = self.links.detector();
        Ok(Response::new(pb::HelloResponse {
            name: self.node.name.clone(),
            node_id: identity.node_id,
            incarnation: uuid_bytes(Some(identity.incarnation)),
            cluster: uuid_bytes(identity.cluster.or_else(|| self.links.view().cluster_id())),
            leader,
            client_addr: self.node.client_addr.clone(),
            feature_level: self.links.view().feature_levels().supported,
            restore_epoch: identity.restore_epoch,
            founder: uuid_bytes(identity.founder),
            last_log: last_log.or(self.stored_last_log).as_ref().map(wire::position),
            clock_ms: self.clock.now_ms(),
            security: self.links.security.lock().clone(),
            conditions: self.links.conditions.lock().clone(),
            retired_devices: self.links.retired_devices.lock().clone(),
            revoked_unreachable: self.links.revoked_unreachable.lock().clone(),
            applied: detector.applied().as_ref().map(wire::position),
            sample: detector.sample_for(caller.applied_index),
            branch: caller.applied_index.and_then(|index| self.links.view().branch_up_to(index)),
            ..local_facts(&self.links)
        }))
    }

    async fn join(&self, request: Request<pb::JoinRequest>) -> Result<Response<pb::JoinResponse>, Status> {
        let handles = self.handles()?;
        let request = request.into_inner();
        let joiner = parse_joining_node(&request)?;
        match handles.membership.admit(joiner).await {
            Ok((cluster, node_id)) => {
                let Identity { restore_epoch, founder, .. } = self.links.identity_store().identity();
                Ok(Response::new(pb::JoinResponse {
                    cluster: uuid_bytes(Some(cluster)),
                    node_id,
                    restore_epoch,
                    founder: uuid_bytes(founder),
                }))
            }
            Err(MembershipError::NotLeader { leader: Some((_, leader)) }) if !request.forwarded => {
                let relayed = pb::JoinRequest { forwarded: true, ..request };
                self.links.join(&leader.peer_addr, relayed).await.map(Response::new)
            }
            Err(error) => Err(ApiError::from(error).into()),
        }
    }

    async fn vote(&self, request: Request<pb::VoteRequest>) -> Result<Response<pb::VoteResponse>, Status> {
        let handles = self.check_candidate(&request)?;
        let request = wire::from_vote_request(request.get_ref(), handles.vote()).map_err(invalid)?;
        let response = handles.raft.vote(request).await.map_err(fatal)?;
        Ok(Response::new(wire::vote_response(&response)))
    }

    async fn pre_vote(
        &self,
        request: Request<pb::VoteRequest>,
    ) -> Result<Response<pb::VoteResponse>, Status> {
        let handles = self.check_candidate(&request)?;
        let request = wire::from_vote_request(request.get_ref(), handles.vote()).map_err(invalid)?;
        let response = handles.raft.pre_vote(request).await.map_err(fatal)?;
        Ok(Response::new(wire::vote_response(&response)))
    }

    async fn append(
        &self,
        request: Request<pb::AppendRequest>,
    ) -> Result<Response<pb::AppendResponse>, Status> {
        let handles = self.check_peer(&request)?;
        let confirm_only = request.get_ref().confirm_only;
        let request = wire::from_append_request(request.into_inner()).map_err(invalid)?;
        handles.check_append(self.links.detector(), &request)?;
        if confirm_only && request.vote.leader_id.term == handles.barrier.term() {
            return Ok(Response::new(wire::heartbeat_response(&Ok(None))));
        }
        self.links.health().record_leader_contact();
        *self.last_heartbeat.lock() = Instant::now();
        let response = handles.raft.append_entries(request).await.map_err(fatal)?;
        Ok(Response::new(wire::heartbeat_response(&response)))
    }

    async fn append_stream(
        &self,
        request: Request<Streaming<pb::AppendRequest>>,
    ) -> Result<Response<Self::AppendStreamStream>, Status> {
        let handles = self.check_peer(&request)?;
        self.links.health().record_leader_contact();
        let (checks, links) = (handles.clone(), Arc::clone(&self.links));
        // A malformed or refused request ends the stream, because later requests depend on it.
        let requests = request
            .into_inner()
            .map(move |request| {
                decode_append(request)
                    .filter(|request| checks.check_append(links.detector(), request).is_ok())
            })
            .take_while(|request| std::future::ready(request.is_some()))
            .filter_map(std::future::ready);
        let responses = handles.raft.stream_append(Box::pin(requests)).map(|result| match result {
            Ok(result) => Ok(wire::stream_response(&result)),
            Err(error) => Err(Status::unavailable(error.to_string())),
        });
        Ok(Response::new(Box::pin(responses)))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<pb::SnapshotPart>>,
    ) -> Result<Response<pb::InstallSnapshotResponse>, Status> {
        let handles = self.check_peer(&request)?;
        let permit = Arc::clone(&self.install_permit)
            .try_acquire_owned()
            .map_err(|_| Status::unavailable("this node is already receiving a snapshot"))?;
        let (links, handles) = (Arc::clone(&self.links), handles.clone());
        // The task holds the permit even if the caller disconnects. Otherwise the next snapshot could replace
        // this one while it is being stored or installed.
        let installing = tokio::spawn(async move {
            let (_permit, view) = (permit, links.view());
            let received = snapshot::receive(view.as_ref(), request.into_inner(), None).await?;
            let vote =
                received.vote.ok_or_else(|| Status::invalid_argument("the snapshot has no leader vote"))?;
            let handle = received.handle.clone();
            let installed = async {
                handles.check_leader(links.detector(), &vote, received.meta.last_log_id)?;
                let snapshot = Snapshot { meta: received.meta, snapshot: received.handle };
                let installed = handles.raft.install_full_snapshot(vote, snapshot).await;
                installed.map_err(|error| Status::unavailable(error.to_string()))
            };
            let installed = installed.await;
            // A snapshot that Raft ignored would otherwise stay on disk and in memory.
            view.drop_received(handle).await;
            installed
        });
        let response = installing.await.map_err(|error| {
            Status::unavailable(format!("receiving the snapshot was interrupted: {error}"))
        })??;
        Ok(Response::new(pb::InstallSnapshotResponse { vote: Some(wire::vote(&response.vote)) }))
    }

    async fn transfer_leader(
        &self,
        request: Request<pb::TransferLeaderRequest>,
    ) -> Result<Response<pb::TransferLeaderResponse>, Status> {
        let handles = self.check_peer(&request)?;
        let request = wire::from_transfer_request(request.get_ref()).map_err(invalid)?;
        let response = handles
            .raft
            .handle_transfer_leader(request)
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(Response::new(wire::transfer_response(&response)))
    }

    async fn read_index(
        &self,
        request: Request<pb::ReadIndexRequest>,
    ) -> Result<Response<pb::ReadIndexResponse>, Status> {
        let (handles, caller) = self.identify_peer(&request)?;
        let no_leader = || Status::failed_precondition("it is no longer the leader");
        // A follower must not relay the request, because that could form a loop.
        if current_role(&handles.raft) != Role::Leader {
            return Err(no_leader());
        }
        let to_status = |error| match error {
            ReadError::NoLeader => no_leader(),
            // The code tells the follower that the leader was reached.
            ReadError::NoQuorum(cause) => Status::aborted(cause),
            error => Status::unavailable(error.to_string()),
        };
        let log_id = match handles.barrier.confirm_with(caller.id, request.get_ref().term) {
            Some(log_id) => log_id,
            // Requests from all nodes share one confirmation round.
            None => match handles.reads.confirm().await.map_err(to_status)? {
                point if point.role == Role::Leader => point.log_id,
                _ => return Err(no_leader()),
            },
        };
        // A quorum has just confirmed this leader, so its membership is the latest.
        if is_removed(&handles.raft, caller.id) {
            return Err(rejection_status(&PeerRejection::Removed { from: caller.id }));
        }
        self.work.record_peer_read();
        let sample = self.links.detector().sample_for(request.get_ref().applied_index);
        Ok(Response::new(pb::ReadIndexResponse { at: Some(wire::position(&log_id)), sample }))
    }

    async fn barrier(
        &self,
        request: Request<Streaming<pb::BarrierRequest>>,
    ) -> Result<Response<Self::BarrierStream>, Status> {
        let (handles, caller) = self.identify_peer(&request)?;
        let (metadata, _, requests) = request.into_parts();
        let (links, work) = (Arc::clone(&self.links), Arc::clone(&self.work));
        let responder =
            BarrierResponder { caller: caller.id, metadata, handles: handles.clone(), links, work };
        Ok(Response::new(requests.map(move |request| responder.respond(&request?)).boxed()))
    }

    async fn forward(
        &self,
        request: Request<pb::ForwardRequest>,
    ) -> Result<Response<pb::ForwardResponse>, Status> {
        self.check_peer(&request)?;
        let Some(forwarded) = self.forwarded.get() else {
            return Err(Status::unavailable("this node is starting; try again shortly"));
        };
        let Ok(_permit) = self.forward_permits.try_acquire() else {
            return Err(ApiError::Overloaded {
                what: "forwarded calls".to_owned(),
                limit: FORWARDED_MAX as u64,
                retry_after: FORWARDED_RETRY,
            }
            .into());
        };
        (forwarded.internal)(request.into_inner()).await.map(Response::new)
    }

    async fn fetch_snapshot(
        &self,
        request: Request<pb::FetchSnapshotRequest>,
    ) -> Result<Response<Self::FetchSnapshotStream>, Status> {
        self.check_peer(&request)?;
        let permit = Arc::clone(&self.fetch_permits).try_acquire_owned().map_err(|_| {
            Status::unavailable("this node is already sending the maximum number of snapshots")
        })?;
        let view = self.links.view();
        let (meta, handle) = view
            .last_snapshot()
            .await
            .map_err(snapshot_read_error)?
            .ok_or_else(|| Status::unavailable("this node has no checkpoint yet; use another node"))?;
        let source = view.open_snapshot(&handle).await.map_err(snapshot_read_error)?;
        let parts = snapshot::parts(wire::snapshot_head(None, &meta), source, None);
        let parts = parts.map(move |part| {
            let _permit = &permit;
            part.map_err(snapshot_read_error)
        });
        Ok(Response::new(Box::pin(parts)))
    }
}

/// Returns whether the latest membership is applied, and therefore committed, and excludes node `id`.
fn is_removed(raft: &Raft, id: u64) -> bool {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let membership = &metrics.membership_config;
    *membership.log_id() <= metrics.last_applied && membership.membership().get_node(&id).is_none()
}

fn decode_append(request: Result<pb::AppendRequest, Status>) -> Option<AppendEntriesRequest<BerthConfig>> {
    // A disconnect is a normal end of the stream.
    let request = request.ok()?;
    wire::from_append_request(request)
        .inspect_err(|error| tracing::error!(%error, "cannot accept the leader's entries"))
        .ok()
}

fn parse_joining_node(request: &pb::JoinRequest) -> Result<JoiningNode, Status> {
    let incarnation: Uuid = read_uuid(&request.incarnation)
        .ok_or_else(|| Status::invalid_argument("the incarnation of the joining node is not a UUID"))?;
    Ok(JoiningNode {
        incarnation,
        node: BerthNode {
            name: request.name.clone(),
            peer_addr: request.peer_addr.clone(),
            client_addr: request.client_addr.clone(),
        },
        feature_level: request.feature_level.max(FIRST_LEVEL),
    })
}

fn invalid(error: wire::WireError) -> Status {
    Status::invalid_argument(error.to_string())
}

fn fatal(error: RaftError<BerthConfig>) -> Status {
    Status::unavailable(format!("Raft has stopped on this node: {error}"))
}

fn snapshot_read_error(error: io::Error) -> Status {
    tracing::error!(%error, "reading a snapshot for a peer failed");
    Status::internal("the snapshot could not be read; see the log of this node")
}
