//! Sends read barriers on one long-lived stream per peer.
//!
//! A stream and its connection run on the runtime that first uses them, so a barrier needs no hand-off between
//! threads. If a peer's stream has failed, the caller uses unary calls.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use berth_proto::internal as pb;
use berth_store::raft::Vote;
use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;

use super::{Client, PeerLinks};
use crate::raft::dial::lazy_channel;
use crate::raft::heartbeats::HeartbeatAcks;

/// A stream is replaced at this age, even if it has failed. The new one follows a peer's new address, and the peer
/// verifies this node's certificate again.
const AGE_MAX: Duration = Duration::from_secs(5);
/// Maximum unanswered requests per stream.
const UNANSWERED_MAX: usize = 64;

pub(in crate::raft) struct BarrierStreams {
    links: Arc<PeerLinks>,
    acks: Arc<HeartbeatAcks>,
    streams: Mutex<BTreeMap<u64, PeerStream>>,
}

struct PeerStream {
    addr: String,
    client: Client,
    opened_at: Instant,
    last_sequence: u64,
    requests: mpsc::Sender<pb::BarrierRequest>,
    /// The unanswered requests by sequence number, oldest first.
    waiters: mpsc::Sender<(u64, Waiter)>,
}

enum Waiter {
    Ack { vote: Vote, sent_at: Instant },
    Response(oneshot::Sender<pb::BarrierResponse>),
}

impl BarrierStreams {
    pub(in crate::raft) fn new(links: Arc<PeerLinks>, acks: Arc<HeartbeatAcks>) -> Self {
        Self { links, acks, streams: Mutex::default() }
    }

    /// Asks a voter to confirm `vote`, and records its acknowledgement. Returns false if nothing was sent.
    pub(in crate::raft) fn request_confirmation(&self, peer: u64, addr: &str, vote: Vote) -> bool {
        let request = pb::BarrierRequest { term: vote.leader_id.term, ..Default::default() };
        self.send(peer, addr, request, Waiter::Ack { vote, sent_at: Instant::now() })
    }

    /// Sends `request` now. The receiver fails if the stream is or becomes unusable.
    pub(in crate::raft) fn exchange(
        &self,
        peer: u64,
        addr: &str,
        request: pb::BarrierRequest,
    ) -> oneshot::Receiver<pb::BarrierResponse> {
        let (sender, response) = oneshot::channel();
        self.send(peer, addr, request, Waiter::Response(sender));
        response
    }

    fn send(&self, peer: u64, addr: &str, request: pb::BarrierRequest, waiter: Waiter) -> bool {
        if self.links.detector.check_peer(peer).is_err() {
            return false;
        }
        let mut streams = self.streams.lock();
        if streams.get(&peer).is_none_or(|stream| stream.opened_at.elapsed() >= AGE_MAX) {
            let opened = self.open(peer, addr, streams.remove(&peer));
            // Close the connections to peers that are no longer asked.
            streams.retain(|_, stream| stream.opened_at.elapsed() < 2 * AGE_MAX);
            streams.extend(opened.map(|stream| (peer, stream)));
        }
        let Some(stream) = streams.get_mut(&peer) else { return false };
        let (Ok(queued), Ok(sent)) = (stream.waiters.try_reserve(), stream.requests.try_reserve()) else {
            return false;
        };
        stream.last_sequence += 1;
        queued.send((stream.last_sequence, waiter));
        sent.send(pb::BarrierRequest { sequence: stream.last_sequence, ..request });
        true
    }

    /// Opens a stream, on the connection of the `old` one if possible. That one ends after its last response.
    fn open(&self, peer: u64, addr: &str, old: Option<PeerStream>) -> Option<PeerStream> {
        let addr = self.links.member_addr(peer).unwrap_or_else(|| addr.to_owned());
        let client = match old.filter(|old| old.addr == addr) {
            Some(old) => old.client,
            None => Client::new(lazy_channel(&self.links.dial, &addr).ok()?),
        };
        let ((requests, outgoing), (waiters, unanswered)) =
            (mpsc::channel(UNANSWERED_MAX), mpsc::channel(UNANSWERED_MAX));
        let call = self.links.with_envelope(peer, ReceiverStream::new(outgoing));
        tokio::spawn(read_responses(client.clone(), call, unanswered, peer, Arc::clone(&self.acks)).boxed());
        Some(PeerStream { addr, client, opened_at: Instant::now(), last_sequence: 0, requests, waiters })
    }
}

/// Runs until the stream ends. The connection's keep-alive ends the stream of a silent peer.
async fn read_responses(
    mut client: Client,
    call: tonic::Request<ReceiverStream<pb::BarrierRequest>>,
    mut unanswered: mpsc::Receiver<(u64, Waiter)>,
    peer: u64,
    acks: Arc<HeartbeatAcks>,
) {
    let Ok(mut responses) = client.barrier(call).await.map(tonic::Response::into_inner) else { return };
    while let Ok(Some(response)) = responses.message().await
        && let Ok((sequence, waiter)) = unanswered.try_recv()
        && sequence == response.sequence
    {
        match waiter {
            Waiter::Ack { vote, sent_at } if response.confirmed => {
                acks.record(peer, vote, sent_at);
            }
            // A voter in an earlier term confirms the next regular heartbeat.
            Waiter::Ack { .. } => {}
            Waiter::Response(sender) => drop(sender.send(response)),
        }
    }
}
