//! Background work that follows each change of leader or membership.
//!
//! Every node persists its peers' addresses. The leader also writes the genesis entry that creates the
//! cluster, completes interrupted membership changes, and binds the founders (initial members) to their data
//! directories.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use berth_core::LEVEL_FLOOR;
use berth_store::machine::FIRST_LEVEL;
use berth_store::payload::{Genesis, RaiseLevel};
use berth_store::raft::{BerthNode, Payload};
use openraft::ServerState;
use openraft::errors::{ClientWriteError, RaftError};

use super::changes::Changes;
use super::clock::Clock;
use super::identity::read_uuid;
use super::machine::Raft;
use super::membership::MembershipManager;
use super::network::PeerLinks;
use super::read_index::wait_for_applied;

const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Timeout for one attempt to write an initial entry.
const GENESIS_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub struct MaintenanceTask {
    pub raft: Raft,
    pub links: Arc<PeerLinks>,
    pub membership: MembershipManager,
    pub clock: Arc<dyn Clock>,
    pub local: BerthNode,
    pub hash_key: [u8; 16],
    pub founder_levels: BTreeMap<u64, u32>,
}

struct MembershipView {
    is_leader: bool,
    id: u64,
    nodes: BTreeMap<u64, BerthNode>,
    /// True while the membership is in a joint configuration.
    joint: bool,
}

impl MaintenanceTask {
    /// Runs until Raft stops.
    pub(super) async fn run(self, mut changes: Changes) {
        loop {
            // Mark the value as seen now, so that a change during the work triggers another iteration.
            let current = {
                let latest = changes.borrow_and_update();
                let membership = latest.membership_config.membership();
                MembershipView {
                    is_leader: latest.state == ServerState::Leader,
                    id: latest.id,
                    nodes: membership.nodes().map(|(id, node)| (*id, node.clone())).collect(),
                    joint: membership.get_joint_config().len() > 1,
                }
            };
            let mut done = self.persist_peers(&current);
            if current.is_leader {
                done &= self.run_leader_steps(&current).await;
            }
            if !done {
                tokio::time::sleep(RETRY_PAUSE).await;
                continue;
            }
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Persists the peers' addresses and that this node has participated. Returns false if a retry is needed.
    fn persist_peers(&self, current: &MembershipView) -> bool {
        if current.nodes.is_empty() {
            return true;
        }
        // Wait for an applied entry, which proves that the log is on disk. The membership is visible before
        // it is synced.
        if self.links.view().applied().borrow().is_none() {
            return false;
        }
        let others = current.nodes.iter().filter(|(id, _)| **id != current.id);
        let peers = others.map(|(id, node)| (*id, node.peer_addr.clone())).collect();
        let result = self.links.identity_store().update(|identity| {
            identity.peers = peers;
            identity.has_participated = true;
        });
        if let Err(error) = &result {
            tracing::error!(%error, "cannot store the peer addresses");
        }
        result.is_ok()
    }

    /// Returns false if a retry is needed.
    async fn run_leader_steps(&self, current: &MembershipView) -> bool {
        let view = self.links.view();
        if view.cluster_id().is_none() && !self.write_genesis(current).await {
            return false;
        }
        let mut done = true;
        if current.joint
            && let Err(error) = self.membership.finish_change().await
        {
            tracing::warn!(%error, "cannot complete the membership change; will retry");
            done = false;
        }
        for (&id, node) in &current.nodes {
            if view.incarnation_of(id).is_none() {
                done &= self.bind_founder(current.id, id, node).await;
            }
        }
        done
    }

    /// Returns the highest feature level that all founders support.
    ///
    /// A founder that has never responded to this process counts as supporting only the floor. The level then rises later.
    async fn founding_level(&self, current: &MembershipView) -> u32 {
        let mut lowest = self.links.view().feature_levels().supported;
        for (id, node) in current.nodes.iter().filter(|(id, _)| **id != current.id) {
            let hello = self.links.hello_member(*id, &node.peer_addr).await;
            let level = hello.map(|hello| hello.feature_level).or(self.founder_levels.get(id).copied());
            lowest = lowest.min(level.unwrap_or(LEVEL_FLOOR));
        }
        lowest
    }

    async fn write_genesis(&self, current: &MembershipView) -> bool {
        let Some(cluster_id) = self.links.identity_store().identity().cluster else { return false };
        let known = self.founding_level(current).await;
        let stamp_ms = self.clock.now_ms();
        let genesis = Genesis { stamp_ms, cluster_id, hash_key: self.hash_key };
        if !self.write(Payload::genesis(&genesis)).await {
            return false;
        }
        // Retry here, because the caller skips this function once the genesis entry is applied.
        let raise = Payload::raise_level(&RaiseLevel { stamp_ms, feature_level: known });
        let deadline = tokio::time::Instant::now() + GENESIS_TIMEOUT;
        while known > FIRST_LEVEL
            && !self.write(raise.clone()).await
            && tokio::time::Instant::now() < deadline
        {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        true
    }

    /// Returns whether the entry was committed and applied.
    async fn write(&self, payload: Payload) -> bool {
        match tokio::time::timeout(GENESIS_TIMEOUT, self.raft.client_write(payload)).await {
            Ok(Ok(written)) => wait_for_applied(self.links.view().applied(), written.log_id).await,
            // A new leader rejects writes until its first heartbeat is acknowledged.
            Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_)))) => false,
            Ok(Err(error)) => {
                tracing::warn!(%error, "cannot write the cluster's initial entries");
                false
            }
            Err(_) => false,
        }
    }

    async fn bind_founder(&self, own_id: u64, id: u64, node: &BerthNode) -> bool {
        let (incarnation, node) = if id == own_id {
            (Some(self.links.identity_store().identity().incarnation), self.local.clone())
        } else {
            let hello = self.links.hello_member(id, &node.peer_addr).await;
            (hello.and_then(|hello| read_uuid(&hello.incarnation)), node.clone())
        };
        let Some(incarnation) = incarnation else { return false };
        match self.membership.bind_founder(id, incarnation, &node).await {
            Ok(()) => true,
            Err(error) => {
                tracing::warn!(%error, id, "cannot bind an initial member to its data directory; will retry");
                false
            }
        }
    }
}
