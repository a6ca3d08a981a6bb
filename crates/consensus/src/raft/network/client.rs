//! Implements openraft's network traits with [`PeerLinks`].

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use berth_edge::listener::is_peer_rejection;
use berth_proto::internal as pb;
use berth_store::disk::DiskError;
use berth_store::raft::{BerthConfig, BerthNode, LogId, Snapshot, SnapshotHandle, Vote};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, Stream, StreamExt};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{
    Backoff, RPCOption, RPCTypes, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential,
};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, errors};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;
use tonic::{Code, Response, Status};

use super::stall::{STALL_TIMEOUT, end_on_stall};
use super::{Client, Lane, PeerLinks, STREAM_OPEN_TIMEOUT, with_timeout};
use crate::raft::heartbeats::QUORUM_TIMEOUT;
use crate::raft::{snapshot, wire};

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
    late: Arc<Mutex<Option<AppendResult<BerthConfig>>>>,
}

/// Converts a late response into the response to a later heartbeat, which named `prev_log_id`.
fn reuse(late: AppendResult<BerthConfig>, prev_log_id: Option<LogId>) -> AppendResult<BerthConfig> {
    match late {
        Err(AppendError::HigherVote(_)) => late,
        Err(AppendError::Conflict { log_id, .. }) if Some(log_id) == prev_log_id => late,
        // A conflict at another log position only shows that the peer accepts this leader.
        Ok(_) | Err(AppendError::Conflict { .. }) => Ok(prev_log_id),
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
    /// openraft sends one heartbeat at a time, so the leader's lease would lapse between slow round trips. This method
    /// therefore returns within one interval. The call continues in the background, and its response stands in for the next
    /// heartbeat that times out. `HeartbeatAcks` records the true send time, which is what confirms reads.
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<BerthConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<BerthConfig>, RPCError<BerthConfig>> {
        self.check_quorum()?;
        let (vote, prev_log_id) = (request.vote, request.prev_log_id);
        let request = self.links.with_envelope(self.target, self.links.encode_append(request));
        let mut client = self.client(Lane::Control)?;
        let (links, target, sent_at) = (Arc::clone(&self.links), self.target, Instant::now());
        let progress = links.reversions.progress(target);
        let call = async move {
            let response = with_timeout(QUORUM_TIMEOUT, client.append(request)).await;
            let response = response.map_err(|status| rpc_error(&status))?;
            let response = wire::from_append_response(response, prev_log_id).map_err(network_error)?;
            if let Err(AppendError::Conflict { log_id: missing, .. }) = response {
                links.reversions.record_conflict(target, vote.leader_id.term, missing, progress);
            }
            if !matches!(response, Err(AppendError::HigherVote(_))) {
                links.acks.record(target, vote, sent_at);
            }
            Ok::<_, RPCError<BerthConfig>>(response)
        };
        let (sender, receiver) = oneshot::channel();
        let late = Arc::clone(&self.late);
        tokio::spawn(async move {
            if let Err(Ok(response)) = sender.send(call.await) {
                *late.lock() = Some(response);
            }
        });
        let result = tokio::time::timeout(option.soft_ttl(), receiver).await;
        let late = self.late.lock().take();
        match (result, late) {
            (Ok(Ok(result)), _) => result,
            (_, Some(late)) => Ok(reuse(late, prev_log_id)),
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
            BoxStream<'s, Result<AppendResult<BerthConfig>, RPCError<BerthConfig>>>,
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
            // The first request names the leader's term.
            let Some(first) = input.next().await else {
                return Ok(Box::pin(stream::empty()) as BoxStream<'s, _>);
            };
            self.check_quorum()?;
            let (links, target, term) = (Arc::clone(&self.links), self.target, first.vote.leader_id.term);
            let progress = links.reversions.progress(target);
            let sender = Arc::clone(&links);
            // The first request counts even if flow control never lets it leave.
            let sent = Arc::new(AtomicU64::new(1));
            let counter = Arc::clone(&sent);
            let input = input.inspect(move |_| {
                counter.fetch_add(1, Ordering::Relaxed);
            });
            let requests =
                stream::iter([first]).chain(input).map(move |request| sender.encode_append(request));
            let request = self.links.with_envelope(self.target, requests);
            let mut client = self.client(Lane::Entries)?;
            let open = self.call_with_timeout(
                RPCTypes::AppendEntries,
                STREAM_OPEN_TIMEOUT,
                client.append_stream(request),
            );
            let responses = open.await?.map(|response| match response {
                Ok(response) => wire::from_append_response(response, None).map_err(network_error),
                Err(status) => Err(rpc_error(&status)),
            });
            let responses = responses.inspect(move |response| match response {
                Ok(Ok(acked)) => links.reversions.record_ack(target, term, *acked),
                Ok(Err(AppendError::Conflict { log_id: missing, .. })) => {
                    links.reversions.record_conflict(target, term, *missing, progress);
                }
                _ => {}
            });
            let stalled = move || {
                tracing::warn!(peer = target, "a peer has stopped acknowledging entries; check its disk");
                Err(self.timeout(RPCTypes::AppendEntries, STALL_TIMEOUT))
            };
            Ok(Box::pin(end_on_stall(responses, sent, STALL_TIMEOUT, stalled)) as BoxStream<'s, _>)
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
        // The snapshot would erase the peer's side of a fork. This call finds one, and `client` then fails.
        let addr = self.links.member_addr(self.target);
        if self.links.hello_member_at(self.target, addr.as_deref().unwrap_or(&self.addr)).await.is_none() {
            return Err(Unreachable::from_string("the peer has not reported its history").into());
        }
        let source = self.links.view.open_snapshot(&snapshot.snapshot).await.map_err(|error| {
            match error.get_ref().and_then(|cause| cause.downcast_ref()) {
                // A newer checkpoint has replaced this one, or other peers come first. Raft tries again.
                Some(DiskError::NoCheckpoint | DiskError::TooManySnapshots) => {
                    tracing::debug!(%error, target = self.target, "the snapshot for a peer is delayed");
                }
                _ => tracing::error!(%error, target = self.target, "cannot open the snapshot for a peer"),
            }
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
        let index = snapshot.meta.last_log_id.map(|id| id.index());
        tracing::info!(index, target = self.target, "sent a snapshot to a peer");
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
        self.links
            .member_client(self.target, &self.addr, lane)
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

/// Maps a peer that is down, starting or rejecting this node to `Unreachable`, so that openraft backs off at once.
/// After other errors, it backs off only if they repeat.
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
