//! Raises the feature level after all nodes have supported a newer one for [`UPGRADE_DELAY`].
//!
//! Until then, old and new builds apply the log identically, and upgraded nodes can be downgraded.

use std::sync::Arc;
use std::time::Duration;

use berth_core::LEVEL_FLOOR;
use futures_util::future::join_all;
use openraft::async_runtime::WatchReceiver;

use super::clock::Clock;
use super::machine::Raft;
use super::membership::{MembershipManager, SILENCE_MAX};
use super::network::PeerLinks;
use super::status::NodeStatus;

pub const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which all nodes must continuously support a level and respond to the leader. Raising the level is
/// irreversible, so this leaves time to notice problems with a new version.
pub const UPGRADE_DELAY: Duration = Duration::from_secs(600);

/// Acts only on the leader. Runs until the cluster reaches this build's highest level or Raft stops.
pub(super) async fn watch(
    raft: Raft,
    links: Arc<PeerLinks>,
    membership: MembershipManager,
    clock: Arc<dyn Clock>,
) {
    // `Ok` holds the level that all nodes support, and since when. `Err` holds the last logged obstacle.
    let mut supported_since = Err(String::new());
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let levels = links.view().feature_levels();
        if levels.active >= levels.supported || raft.metrics().borrow_watched().running_state.is_err() {
            return;
        }
        let status = NodeStatus::from_raft(*raft.node_id(), &raft);
        if !status.is_leader || levels.active < LEVEL_FLOOR {
            supported_since = Err(String::new());
            continue;
        }
        let common = match common_level(&links, &status, levels.supported).await {
            Ok(common) if common > levels.active => common,
            // Log each obstacle once.
            result => {
                let reason = result
                    .map_or_else(|error| error, |common| format!("some nodes support only level {common}"));
                if supported_since.as_ref() != Err(&reason) {
                    tracing::info!(
                        in_force = levels.active,
                        known = levels.supported,
                        told = reason,
                        "cannot raise the feature level yet"
                    );
                }
                supported_since = Err(reason);
                continue;
            }
        };
        let now = clock.monotonic();
        let since = match &supported_since {
            Ok((level, since)) if *level == common => *since,
            _ => now,
        };
        supported_since = Ok((common, since));
        if now.saturating_sub(since) < UPGRADE_DELAY {
            continue;
        }
        let nodes = status.members.iter().map(|member| member.id).collect();
        match membership.raise_feature_level(common, &nodes).await {
            Ok(()) => tracing::info!(from = levels.active, to = common, "raised the feature level"),
            Err(error) => {
                tracing::warn!(%error, to = common, "could not confirm that the feature level was raised")
            }
        }
    }
}

/// Returns the highest level that all members support. Fails if a member does not respond to both `Hello` and
/// heartbeats, because it could return with an older version.
async fn common_level(links: &PeerLinks, leader: &NodeStatus, own_level: u32) -> Result<u32, String> {
    let others = leader.members.iter().filter(|member| member.id != leader.id).map(|member| async move {
        let (id, node) = (member.id, &member.node);
        let hello = links.hello(&node.peer_addr).await.ok().filter(|hello| hello.node_id == Some(id));
        match hello.filter(|_| leader.responded_within(id, SILENCE_MAX)) {
            Some(hello) => Ok(hello.feature_level),
            None => Err(format!("node {id} ({}) does not respond", node.name)),
        }
    });
    join_all(others).await.into_iter().try_fold(own_level, |common, level| Ok(common.min(level?)))
}
