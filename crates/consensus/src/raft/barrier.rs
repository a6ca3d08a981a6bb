//! Implements [`ReadBarrier`]: obtains a read index and confirms it with a quorum, without trusting clocks.
//!
//! # Safety argument
//!
//! A read arrives. Afterwards, the leader of term `T` supplies a read index, and each member of a quorum shows that
//! its own term is still `T`. The order of these steps does not matter.
//!
//! - The read index covers every entry that any node had applied in a term up to `T` before the read arrived. Only an
//!   applied entry can have been acknowledged or read.
//! - A commit in a later term needs a quorum that has stored that term. Two quorums intersect, and a node's term never
//!   falls while its disk keeps what it has synced. No such commit can therefore precede the read.
//!
//! The leader shows its term by supplying the index. Another voter shows its term in one of two ways:
//!
//! - It acknowledges a heartbeat that was sent after the read arrived. [`CurrentTerm`] rises before a vote is stored,
//!   so the voter can respond without waiting for its log.
//! - It received the read itself, and sends its term with the request for the index. With three voters, the follower
//!   and the leader are then a quorum, and the read takes one round trip.
//!
//! Both exchanges use a stream (`network/barrier_stream`). A response names its request, and counts only for the reads
//! that arrived before that request was sent. The responder checks the caller's envelope, its own term and its vote
//! guard again for each request, because a stream outlives changes of all three.
//!
//! A quorum is a majority of every voter set in the leader's membership, so the argument also holds during a
//! membership change. That membership comes from openraft's metrics, and can be one change behind. A change adds or
//! removes only one voter, so the old quorums intersect the new ones.
//!
//! # The read index
//!
//! The leader's read index is the later of two positions:
//!
//! - The last entry that it has applied. This must be an entry of its own term, because only such an entry follows all
//!   that earlier leaders have committed. Until then, the leader asks openraft for the commit position.
//! - The highest commit position that it has sent to a peer. A peer can apply an entry before the leader does, and
//!   serve it to a reader. The leader records the position before the message leaves.
//!
//! openraft's metrics are no substitute for the second position. Its main loop reports them only at the start of a round, and
//! can commit and send several positions within one round.
//!
//! # Reverted disks
//!
//! A node whose disk was reverted may have forgotten a term. A barrier cannot reveal that, because a deposed leader
//! can confirm it with a heartbeat to the same node. Only the other voters know the term. A restarted node therefore
//! acknowledges no heartbeat until `vote_guard` has their reports. It sends its term only after its first barrier, which
//! needs a leader that the guard has accepted.
//!
//! The guard waits 3 s for a silent voter. If every voter that knows the later term is silent for longer, the argument
//! fails: reads can be stale, and writes fork the history. `divergence` stops both sides when they meet again.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use berth_proto::internal as pb;
use berth_store::log::CurrentTerm;
use berth_store::raft::{BerthConfig, BerthNode, LogId, Vote};
use futures_util::future::BoxFuture;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::raft::linearizable_read::LinearizerOption;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::heartbeats::is_quorum;
use super::machine::Raft;
use super::network::{BarrierStreams, PeerLinks, READ_INDEX_TIMEOUT, no_response};
use super::quorum::current_role;
use super::read_index::{ReadBarrier, ReadError, Role};
use super::status::Leadership;

/// Maximum successive leaders that one read tries.
const LEADERS_MAX: usize = 8;
/// If the preferred voters have not responded after this long, the leader also asks the others.
const HEDGE_AFTER: Duration = Duration::from_millis(25);

/// Each runtime that runs barriers needs its own instance.
pub struct RaftBarrier {
    raft: Raft,
    links: Arc<PeerLinks>,
    streams: BarrierStreams,
    id: u64,
    term: CurrentTerm,
    /// True once a barrier has succeeded in this process.
    has_confirmed: AtomicBool,
    /// The quorum that responded first to the last barrier. Regular heartbeats let a faster voter take its place.
    preferred: Mutex<BTreeSet<u64>>,
}

impl ReadBarrier for RaftBarrier {
    fn confirm(&self) -> BoxFuture<'_, Result<(LogId, Role), ReadError>> {
        Box::pin(async move {
            if self.links.detector().is_forked() {
                return Err(ReadError::Stopped);
            }
            for _ in 0..LEADERS_MAX {
                let (id, leader) = self.leader().ok_or(ReadError::NoLeader)?;
                let attempt = async {
                    if id == self.id {
                        self.confirm_as_leader().await
                    } else {
                        self.query_leader(id, leader).await
                    }
                };
                // Stop waiting if the leader changes. A dead leader never responds, and a replaced one may be
                // waiting for this node.
                tokio::select! {
                    biased;
                    result = attempt => {
                        self.has_confirmed.fetch_or(result.is_ok(), Ordering::Relaxed);
                        return result;
                    }
                    () = self.wait_for_new_leader(id) => {}
                }
            }
            Err(ReadError::NoLeader)
        })
    }
}

impl RaftBarrier {
    pub(super) fn new(raft: Raft, links: Arc<PeerLinks>, term: CurrentTerm) -> Self {
        let id = *raft.node_id();
        let streams = BarrierStreams::new(Arc::clone(&links), Arc::clone(links.acks()));
        Self {
            raft,
            links,
            streams,
            id,
            term,
            has_confirmed: AtomicBool::new(false),
            preferred: Mutex::default(),
        }
    }

    /// Returns this node's current term.
    pub(super) fn term(&self) -> u64 {
        self.term.get()
    }

    /// Returns a read index if this node leads in `term`, and forms a quorum with `follower`, which is in that term.
    pub(super) fn confirm_with(&self, follower: u64, term: u64) -> Option<LogId> {
        let (own_term, index) = self.local_index()?;
        (term == own_term && self.is_quorum_with(follower)).then_some(index)
    }

    fn is_quorum_with(&self, peer: u64) -> bool {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        is_quorum(metrics.membership_config.membership().get_joint_config(), |voter| {
            [self.id, peer].contains(&voter)
        })
    }

    /// Returns the term and the read index if this node leads and has applied an entry of its term.
    fn local_index(&self) -> Option<(u64, LogId)> {
        let leadership = Leadership::from_raft(self.id, &self.raft);
        let term = leadership.filter(|known| known.leader == self.id)?.term;
        // The samples are never behind the state that readers see.
        let applied = self.links.detector().applied()?;
        let sent = self.links.sent_commit();
        let is_own_term = applied.committed_leader_id().term == term;
        (is_own_term && self.term() == term).then(|| (term, sent.map_or(applied, |sent| sent.max(applied))))
    }

    /// Returns the leader's read index, which is in its own term.
    ///
    /// openraft skips its quorum round while the lease is valid. Safety does not depend on that lease, because the
    /// caller confirms the index.
    async fn unconfirmed_index(&self) -> Result<LogId, ReadError> {
        if let Some((_, index)) = self.local_index() {
            return Ok(index);
        }
        let linearizer = self.raft.get_read_linearizer(LinearizerOption::new(None, true)).await;
        Ok(*linearizer.map_err(read_error)?.read_log_id().log_id())
    }

    async fn confirm_as_leader(&self) -> Result<(LogId, Role), ReadError> {
        let since = Instant::now();
        let read_at = self.unconfirmed_index().await?;
        let vote = Vote::new_committed(read_at.committed_leader_id().term, self.id);
        let stored = Arc::clone(&self.raft.server_metrics().borrow_watched().membership_config);
        let (membership, preferred) = (stored.membership(), self.preferred.lock().clone());
        let voters = membership.get_joint_config();
        let has_preference = is_quorum(voters, |voter| preferred.contains(&voter));
        let peers = membership.voter_ids().filter(|voter| *voter != self.id);
        let (first, others): (Vec<_>, Vec<_>) =
            peers.partition(|peer| !has_preference || preferred.contains(peer));
        let ask = |peers: Vec<u64>| {
            // An older release treats the request as a normal heartbeat, which an isolated leader must withhold.
            for peer in peers.into_iter().filter(|_| !self.links.health().is_isolated()) {
                if let Some(node) = membership.get_node(&peer)
                    && !self.streams.request_confirmation(peer, &node.peer_addr, vote)
                {
                    self.links.request_confirmation(peer, node, vote);
                }
            }
        };
        ask(first);
        let mut waiting = pin!(self.links.acks().wait_for_quorum(since, (self.id, &vote), voters));
        let quorum = match tokio::time::timeout(HEDGE_AFTER, &mut waiting).await {
            Ok(quorum) => quorum,
            Err(_) => {
                ask(others);
                waiting.await
            }
        };
        let cause = "too few voters have acknowledged the leader's heartbeat";
        *self.preferred.lock() = quorum.ok_or_else(|| ReadError::NoQuorum(cause.to_owned()))?;
        Ok((read_at, Role::Leader))
    }

    async fn query_leader(&self, id: u64, leader: BerthNode) -> Result<(LogId, Role), ReadError> {
        match self.request_index(id, &leader).await {
            // A node that has moved can reach the leader, but receives no entries until the leader finds it.
            Ok(_) if !self.links.health().has_leader_contact() => {
                let cause = "it has not connected to this node's peer address yet".to_owned();
                Err(ReadError::LeaderUnreachable { leader, cause })
            }
            // Another node confirmed the read. Do not report `Leader`, even if this node has since been
            // elected.
            Ok(log_id) => match current_role(&self.raft) {
                Role::Learner => Ok((log_id, Role::Learner)),
                Role::Leader | Role::Follower => Ok((log_id, Role::Follower)),
            },
            Err(status) if status.code() == tonic::Code::Aborted => {
                Err(ReadError::NoQuorum(status.message().to_owned()))
            }
            Err(status) => Err(ReadError::LeaderUnreachable { leader, cause: status.message().to_owned() }),
        }
    }

    async fn request_index(&self, id: u64, leader: &BerthNode) -> Result<LogId, tonic::Status> {
        let term = if self.has_confirmed.load(Ordering::Relaxed) { self.term() } else { 0 };
        // On the stream, the leader responds at once, so it cannot ask other voters.
        if term > 0 && self.is_quorum_with(id) {
            let applied_index = self.links.detector().applied().map(|applied| applied.index);
            let request = pb::BarrierRequest { term, wants_index: true, applied_index, ..Default::default() };
            let response = self.streams.exchange(id, &leader.peer_addr, request);
            match tokio::time::timeout(READ_INDEX_TIMEOUT, response).await {
                Ok(Ok(pb::BarrierResponse { index: Some(index), .. })) => {
                    return self.links.accept_index(id, &index);
                }
                Ok(_) => {}
                Err(_) => return Err(no_response(READ_INDEX_TIMEOUT)),
            }
        }
        // Boxing this rare path keeps the future of every other barrier small.
        Box::pin(self.links.read_index(id, leader, term)).await
    }

    /// Reads the leader from the same channel as [`Self::wait_for_new_leader`]. Other metrics channels may be
    /// out of step with it.
    fn leader(&self) -> Option<(u64, BerthNode)> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let leader = metrics.current_leader?;
        Some((leader, metrics.membership_config.membership().get_node(&leader)?.clone()))
    }

    /// Waits until a node other than `id` is known to lead.
    async fn wait_for_new_leader(&self, id: u64) {
        let mut metrics = self.raft.server_metrics();
        while metrics.borrow_watched().current_leader.is_none_or(|leader| leader == id) {
            if metrics.changed().await.is_err() {
                // Raft has stopped. The other `select!` branch has its own timeout.
                return std::future::pending().await;
            }
        }
    }
}

fn read_error(error: RaftError<BerthConfig, LinearizableReadError<BerthConfig>>) -> ReadError {
    match error {
        RaftError::Fatal(_) => ReadError::Stopped,
        RaftError::APIError(LinearizableReadError::ForwardToLeader(_)) => ReadError::NoLeader,
        RaftError::APIError(_) => ReadError::NoQuorum("the leader cannot reach a majority".to_owned()),
    }
}
