//! Implements [`Replicate`] and [`ReadBarrier`] with openraft, and converts its errors.

use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_store::raft::{BerthConfig, BerthNode, EntryResults, LogId, Payload};
use futures_util::future::BoxFuture;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, ForwardReason, LinearizableReadError, RaftError};
use openraft::raft::ReadPolicy;
use openraft::{Raft, ServerState};

use super::grouper::{Replicate, WriteError};
use super::heartbeats::vote_and_voters;
use super::machine::RaftMachine;
use super::network::PeerLinks;
use super::read_index::{ReadBarrier, ReadError, Role};
use super::status::NodeStatus;

/// Maximum time that a write waits for the leader to renew an expired lease.
const LEASE_WAIT_MAX: Duration = Duration::from_secs(1);
/// Maximum successive leaders that one read tries.
const LEADERS_MAX: usize = 8;
/// Retry interval while the lease is expired.
const LEASE_PAUSE: Duration = Duration::from_millis(5);

pub(super) struct RaftReplicate<SM: RaftMachine> {
    pub(super) id: u64,
    pub(super) silence_max: Duration,
    pub(super) raft: Raft<BerthConfig, SM>,
}

impl<SM: RaftMachine> Replicate for RaftReplicate<SM> {
    fn replicate(&self, payload: Payload) -> BoxFuture<'static, Result<(LogId, EntryResults), WriteError>> {
        let (id, raft, silence_max) = (self.id, self.raft.clone(), self.silence_max);
        Box::pin(async move {
            let started = Instant::now();
            loop {
                match raft.client_write(payload.clone()).await.map_err(write_error) {
                    Ok(written) => return Ok((written.log_id, written.data)),
                    // The lease expired and nothing was appended, so a retry is safe. A disk stall of a few
                    // hundred milliseconds causes this in an otherwise healthy cluster.
                    Err(WriteError::NoQuorum)
                        if started.elapsed() < LEASE_WAIT_MAX
                            && !NodeStatus::from_raft(id, &raft).lacks_quorum_for(silence_max) =>
                    {
                        tokio::time::sleep(LEASE_PAUSE).await;
                    }
                    Err(error) => return Err(error),
                }
            }
        })
    }
}

pub(super) struct RaftBarrier<SM: RaftMachine> {
    pub(super) raft: Raft<BerthConfig, SM>,
    pub(super) links: Arc<PeerLinks>,
    pub(super) id: u64,
}

impl<SM: RaftMachine> ReadBarrier for RaftBarrier<SM> {
    async fn confirm(&self) -> Result<(LogId, Role), ReadError> {
        for _ in 0..LEADERS_MAX {
            let (id, leader) = self.leader().ok_or(ReadError::NoLeader)?;
            if id == self.id {
                let started = Instant::now();
                let linearizer =
                    self.raft.get_read_linearizer(ReadPolicy::ReadIndex).await.map_err(read_error)?;
                let read_at = *linearizer.read_log_id().log_id();
                tokio::select! {
                    is_confirmed = self.confirm_leadership(started, read_at) => if is_confirmed {
                        return Ok((read_at, Role::Leader));
                    },
                    () = self.wait_for_new_leader(id) => continue,
                }
                let cause = "no quorum has acknowledged a heartbeat since the read arrived";
                return Err(ReadError::NoQuorum(cause.to_owned()));
            }
            // Stop waiting if the leader changes. A dead leader never responds, and a replaced one may be
            // waiting for this node.
            tokio::select! {
                result = self.query_leader(id, leader) => return result,
                () = self.wait_for_new_leader(id) => {}
            }
        }
        Err(ReadError::NoLeader)
    }
}

impl<SM: RaftMachine> RaftBarrier<SM> {
    /// Reads the leader from the same channel as [`Self::wait_for_new_leader`]. Other metrics channels may be
    /// out of step with it.
    fn leader(&self) -> Option<(u64, BerthNode)> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let leader = metrics.current_leader?;
        Some((leader, metrics.membership_config.membership().get_node(&leader)?.clone()))
    }

    /// Waits for a quorum to confirm this leader, in the term of `read_at`, with heartbeats sent at or after
    /// `since`. See [`super::heartbeats`].
    async fn confirm_leadership(&self, since: Instant, read_at: LogId) -> bool {
        let (vote, voters) = vote_and_voters(&self.raft);
        // This node may have lost leadership and won a later term since it obtained `read_at`.
        vote.leader_id.term == read_at.committed_leader_id().term
            && self.links.acks().wait_for_quorum(since, (self.id, &vote), &voters).await
    }

    async fn query_leader(&self, id: u64, leader: BerthNode) -> Result<(LogId, Role), ReadError> {
        match self.links.read_index(id, &leader).await {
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
            Err(status) => Err(ReadError::LeaderUnreachable { leader, cause: status.message().to_owned() }),
        }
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

pub(super) fn current_role<SM: RaftMachine>(raft: &Raft<BerthConfig, SM>) -> Role {
    match raft.metrics().borrow_watched().state {
        ServerState::Leader => Role::Leader,
        ServerState::Learner => Role::Learner,
        _ => Role::Follower,
    }
}

/// `ForwardToLeader` guarantees that nothing was appended. After any other error, the entry may be in the
/// log.
fn write_error(error: RaftError<BerthConfig, ClientWriteError<BerthConfig>>) -> WriteError {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => match forward.reason {
            ForwardReason::LeaseExpired => WriteError::NoQuorum,
            ForwardReason::NotLeader | ForwardReason::LeadershipTransfer => {
                WriteError::NotLeader { leader: forward.leader_id.zip(forward.leader_node) }
            }
        },
        RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => {
            WriteError::Unknown("the leader changed after the write was accepted".to_owned())
        }
        error => WriteError::Unknown(error.to_string()),
    }
}
