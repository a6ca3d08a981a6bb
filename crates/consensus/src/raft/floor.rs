//! Brings a cluster of an earlier release up to [`LEVEL_FLOOR`], below which no node serves.
//!
//! The level rises through the log, so every replica applies the earlier entries by their old rules. Raising it while a
//! node opens its data would fork replicas whose logs end at different entries.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_core::LEVEL_FLOOR;
use berth_io::shell;
use futures_util::future::join_all;
use tokio::time::Instant;

use super::machine::Raft;
use super::membership::MembershipManager;
use super::network::PeerLinks;
use super::node::RaftNode;
use super::status::{MemberStatus, NodeStatus};

/// The first release that supports the floor. It also serves at the level before it.
const FLOOR_RELEASE: &str = "0.10.0";
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A new cluster is at level 1 until its second entry. A shorter stay below the floor therefore raises no alarm.
const GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Why a node does not serve below the floor, and how to go on.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{problem}; {fix}")]
pub struct BelowFloor {
    pub problem: String,
    pub fix: String,
}

/// Runs on every node until the cluster has reached the floor.
///
/// The leader waits neither ten minutes nor for silent members, because it serves nothing meanwhile.
pub(super) async fn raise(raft: Raft, links: Arc<PeerLinks>, membership: MembershipManager) {
    let mut first_seen = None;
    while links.view().feature_levels().active < LEVEL_FLOOR {
        tokio::time::sleep(POLL_INTERVAL).await;
        if !links.view().feature_levels().is_below_floor() {
            continue;
        }
        let waited = first_seen.get_or_insert_with(Instant::now).elapsed();
        links.stays_below_floor.store(waited >= GRACE_PERIOD, Ordering::Relaxed);
        let status = NodeStatus::from_raft(*raft.node_id(), &raft);
        let levels = supported_levels(&links, &status).await;
        let outdated = levels.iter().find(|(_, level)| *level < LEVEL_FLOOR);
        *links.outdated_member.lock() = outdated.map(|(member, _)| member.node.name.clone());
        // An outdated node stops at the new level. If a majority had only missed the poll, that would end the cluster.
        let answers = levels.iter().filter(|(member, _)| member.voter).count();
        let voters = status.members.iter().filter(|member| member.voter).count();
        if !status.is_leader || outdated.is_some() || 2 * answers <= voters {
            continue;
        }
        let nodes = status.members.iter().map(|member| member.id).collect();
        match membership.raise_feature_level(LEVEL_FLOOR, &nodes).await {
            Ok(()) => tracing::info!(to = LEVEL_FLOOR, "raised the feature level"),
            Err(error) => {
                tracing::warn!(%error, to = LEVEL_FLOOR, "could not confirm that the feature level was raised")
            }
        }
    }
    *links.outdated_member.lock() = None;
}

/// Returns the members that respond, including this node, each with the highest level that it supports.
async fn supported_levels<'a>(links: &PeerLinks, status: &'a NodeStatus) -> Vec<(&'a MemberStatus, u32)> {
    let levels = status.members.iter().map(|member| async move {
        if member.id == status.id {
            return Some((member, links.view().feature_levels().supported));
        }
        Some((member, links.hello_member(member.id, &member.node.peer_addr).await?.feature_level))
    });
    join_all(levels).await.into_iter().flatten().collect()
}

impl RaftNode {
    /// Explains why this node does not serve, if its cluster is below the floor.
    pub fn below_floor(&self) -> Option<BelowFloor> {
        let levels = self.links().view().feature_levels();
        let stays = levels.is_below_floor() && self.links().stays_below_floor.load(Ordering::Relaxed);
        // A new member replays the log from level 1. Only a quorum's confirmation shows that the cluster is still there.
        if !stays || self.fresh_as_of().is_none() {
            return None;
        }
        let problem = format!(
            "the cluster is at feature level {}, but this version serves only from level {LEVEL_FLOOR}",
            levels.active
        );
        let status = self.status();
        let local = status.members.iter().find(|member| member.id == status.id && member.voter);
        let outdated = self.links().outdated_member.lock().clone();
        let fix = match (outdated, local) {
            (Some(name), _) => format!(
                "node {name} does not support that level; run {FLOOR_RELEASE} on every node, this one too, until the \
                 cluster has that level, or upgrade node {name} too, which stops all lookups for a moment"
            ),
            _ if status.is_leader => "wait while this node raises the level".to_owned(),
            (None, Some(local)) => format!(
                "run `berth cluster transfer {}`, which raises the level at once, or remove each silent member and \
                 wait ten minutes",
                shell::operand(&local.node.name)
            ),
            (None, None) => "upgrade a voter, and run `berth cluster transfer` with its name".to_owned(),
        };
        Some(BelowFloor { problem, fix })
    }
}
