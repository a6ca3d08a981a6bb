//! The election timer.
//!
//! openraft's own timer is fixed at startup, and its minimum is also the timeout of a vote request. No single value
//! gives both fast local failover and elections over slow links. This timer replaces it and only decides when to start a
//! pre-vote. openraft still runs the election, so the timer cannot affect safety.

use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use tokio::time::Instant;

use super::changes::Changes;
use super::fitness::{local_facts, may_lead};
use super::machine::Raft;
use super::network::PeerLinks;
use super::probe;
use super::timing::Timing;
use super::vote_guard::{RETRY_PAUSE, VoteGuard};

/// Starts a pre-vote whenever the election timeout expires. Runs until Raft stops.
pub(super) async fn run(
    raft: Raft,
    mut changes: Changes,
    links: Arc<PeerLinks>,
    guard: Arc<VoteGuard>,
    timing: Timing,
) {
    let id = *raft.node_id();
    let mut last_campaign = None;
    let mut jitter = berth_host::random();
    loop {
        let (state, leader, voters) = {
            let metrics = changes.borrow_and_update();
            let voters: Vec<u64> = metrics.membership_config.membership().voter_ids().collect();
            (metrics.state, metrics.current_leader, voters)
        };
        // openraft elects a sole voter immediately.
        let is_sole_voter = voters == [id];
        raft.runtime_config().elect(is_sole_voter);

        // Every accepted append and every granted vote refreshes this timestamp.
        let Ok(last_contact) = raft.with_raft_state(|state| state.vote_last_modified()).await else { return };
        let last_contact = last_contact.map(|at| Instant::now() - openraft::Instant::elapsed(&at));
        let is_following = leader.is_some() && last_contact > last_campaign;
        let rank = voters.iter().filter(|voter| **voter < id && Some(**voter) != leader).count();
        let round_trip = links.health().round_trip();
        let mut timeout = timing.election_timeout(is_following, rank, round_trip, jitter);
        if may_lead(&local_facts(&links)).is_err() {
            // Every other voter gets its turn first. This node must still campaign, because it may have the newest log.
            timeout += timing.election_timeout(true, voters.len(), round_trip, 1.0);
        }
        let remaining =
            last_contact.max(last_campaign).map_or(Duration::ZERO, |at| timeout.saturating_sub(at.elapsed()));

        // openraft ignores the trigger on a learner.
        let is_armed = state != ServerState::Leader && !is_sole_voter && !links.detector().is_forked();
        if is_armed && remaining.is_zero() {
            let last_log = raft.data_metrics().borrow_watched().last_log;
            if !guard.allows_candidate(last_log) {
                tokio::time::sleep(RETRY_PAUSE.mul_f64(1.0 + jitter)).await;
                continue;
            }
            if raft.trigger().elect(true).await.is_err() {
                return;
            }
            (last_campaign, jitter) = (Some(Instant::now()), berth_host::random());
            continue;
        }
        tokio::select! {
            // The timeout shrinks as soon as the node may lead again.
            () = tokio::time::sleep(remaining.min(probe::INTERVAL)), if is_armed => {}
            changed = changes.changed() => match changed {
                Ok(()) => jitter = berth_host::random(),
                Err(_) => return,
            },
        }
    }
}
