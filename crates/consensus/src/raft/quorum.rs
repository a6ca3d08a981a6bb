//! Implements [`Replicate`] with openraft, and converts its errors.

use std::time::Duration;

use berth_store::raft::{BerthConfig, EntryResults, LogId, Payload};
use futures_util::future::BoxFuture;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, ForwardReason, RaftError};
use tokio::time::Instant;

use super::grouper::{Replicate, WriteError};
use super::machine::Raft;
use super::read_index::Role;
use super::status::NodeStatus;

/// Maximum time that a write waits for the leader to renew an expired lease.
const LEASE_WAIT_MAX: Duration = Duration::from_secs(1);
/// Retry interval while the lease is expired.
const LEASE_PAUSE: Duration = Duration::from_millis(5);

pub(super) struct RaftReplicate {
    pub(super) id: u64,
    pub(super) silence_max: Duration,
    pub(super) raft: Raft,
}

impl Replicate for RaftReplicate {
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

pub(super) fn current_role(raft: &Raft) -> Role {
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
