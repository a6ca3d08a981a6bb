//! Admits, promotes and removes nodes, and transfers leadership. Changes run one at a time.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_edge::audit::AuditLog;
use berth_store::machine::FeatureLevels;
use berth_store::payload::{Admit, RaiseLevel};
use berth_store::raft::{BerthNode, LogId, Payload};
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::FuturesOrdered;
use openraft::async_runtime::WatchReceiver;
use openraft::{ChangeMembers, ServerState};
use tokio::sync::Mutex;
use tokio::time::Instant;
use uuid::Uuid;

use super::clock::Clock;
use super::fitness::{Unfit, may_lead};
use super::machine::{MachineView, Raft};
use super::network::PeerLinks;
use super::read_index::wait_for_applied;
use super::status::{NodeStatus, current_leader};

mod audit;
mod error;
mod limits;

pub use error::MembershipError;
use error::{change_error, write_error};
pub use limits::NODES_MAX;
use limits::{LAG_MAX, SYNC_WAIT, TRANSFER_TIMEOUT};

/// Timeout for a membership change to commit.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// A node counts as responsive if it responded within this time, which allows for several lost heartbeats. A
/// new leader waits equally long for the first response.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum wait for the previous change to finish.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum length of a name or an address.
pub(super) const FIELD_BYTES_MAX: usize = 1_024;

/// A node that requests to join.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoiningNode {
    /// ID of its data directory.
    pub incarnation: Uuid,
    pub node: BerthNode,
    /// Highest feature level that it supports.
    pub feature_level: u32,
}

/// Changes the membership. Clones share one lock.
#[derive(Clone)]
pub struct MembershipManager {
    raft: Raft,
    links: Arc<PeerLinks>,
    view: Arc<dyn MachineView>,
    clock: Arc<dyn Clock>,
    change_lock: Arc<Mutex<()>>,
    audit: AuditLog,
}

impl MembershipManager {
    #[must_use]
    pub fn new(raft: Raft, links: Arc<PeerLinks>, clock: Arc<dyn Clock>, audit: AuditLog) -> Self {
        let view = Arc::clone(links.view());
        Self { raft, links, view, clock, change_lock: Arc::default(), audit }
    }

    /// Admits a node as a learner and returns the cluster ID and the node ID. Idempotent for the same data
    /// directory.
    pub async fn admit(&self, joiner: JoiningNode) -> Result<(Uuid, u64), MembershipError> {
        validate_node(&joiner.node)?;
        let _guard = self.lock_changes().await?;
        self.check_leader()?;
        let cluster = self
            .view
            .cluster_id()
            .ok_or_else(|| MembershipError::Busy("the cluster is being formed".into()))?;
        self.check_feature_level(&joiner)?;
        let members = self.members();
        if let Some(unbound) = members.nodes.keys().find(|&&id| self.view.incarnation_of(id).is_none()) {
            // Founders have small IDs, and later nodes use the log index of their admission. Binding all
            // founders first prevents a collision.
            return Err(MembershipError::Busy(format!("initial member {unbound} is not registered yet")));
        }
        let existing_id = self.view.node_of(joiner.incarnation);
        let same_name = members
            .nodes
            .iter()
            .find(|(id, node)| node.name == joiner.node.name && Some(**id) != existing_id);
        if let Some((&id, node)) = same_name {
            return Err(MembershipError::NameTaken { name: node.name.clone(), id });
        }
        if existing_id.is_none_or(|id| !members.nodes.contains_key(&id)) && members.nodes.len() >= NODES_MAX {
            return Err(MembershipError::Full);
        }
        let id = match existing_id {
            Some(id) => id,
            None => {
                let recorded = self.write_admission(None, joiner.incarnation, &joiner.node).await?;
                // Entries of earlier leaders are now applied too, and may have raised the level.
                self.check_feature_level(&joiner)?;
                recorded.index()
            }
        };
        if members.nodes.get(&id) != Some(&joiner.node) {
            let change = match members.nodes.contains_key(&id) {
                // The node's addresses have changed.
                true => ChangeMembers::SetNodes([(id, joiner.node)].into()),
                false => ChangeMembers::AddNodes([(id, joiner.node)].into()),
            };
            self.change(change).await?;
        }
        Ok((cluster, id))
    }

    /// Replaces the addresses of a member. Unlike [`Self::admit`], this never adds a removed node.
    pub(super) async fn set_addresses(&self, id: u64, node: BerthNode) -> Result<(), MembershipError> {
        validate_node(&node)?;
        let _guard = self.lock_changes().await?;
        self.check_leader()?;
        if !self.members().nodes.contains_key(&id) {
            return Err(MembershipError::UnknownNode(id));
        }
        self.change(ChangeMembers::SetNodes([(id, node)].into())).await
    }

    fn check_feature_level(&self, joiner: &JoiningNode) -> Result<(), MembershipError> {
        let levels = FeatureLevels { supported: joiner.feature_level, ..self.view.feature_levels() };
        match levels.supported < levels.active {
            true => Err(MembershipError::TooOld { name: joiner.node.name.clone(), levels }),
            false => Ok(()),
        }
    }

    /// Binds a founder's ID to its data directory, unless it is already bound.
    pub async fn bind_founder(
        &self,
        id: u64,
        incarnation: Uuid,
        node: &BerthNode,
    ) -> Result<(), MembershipError> {
        let _guard = self.lock_changes().await?;
        if self.view.incarnation_of(id).is_none() {
            self.write_admission(Some(id), incarnation, node).await?;
        }
        Ok(())
    }

    /// Raises the feature level. Fails unless `supported_by` is exactly the current membership.
    pub async fn raise_feature_level(
        &self,
        feature_level: u32,
        supported_by: &BTreeSet<u64>,
    ) -> Result<(), MembershipError> {
        let _guard = self.lock_changes().await?;
        self.check_leader()?;
        if !self.members().nodes.keys().eq(supported_by) {
            return Err(MembershipError::Busy("nodes were added or removed".into()));
        }
        let stamp_ms = self.clock.now_ms().max(self.view.stamp_ms());
        self.write(Payload::raise_level(&RaiseLevel { stamp_ms, feature_level })).await.map(drop)
    }

    /// Promotes a learner that has caught up to a voter.
    pub fn promote(&self, id: u64) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(async move {
            let _guard = self.lock_changes().await?;
            self.check_leader()?;
            let members = self.members();
            if members.voters.contains(&id) && !members.joint {
                self.check_responds(id).await?;
                return self.check_quorum(&members.voters).await;
            }
            if !members.nodes.contains_key(&id) {
                return Err(MembershipError::UnknownNode(id));
            }
            self.check_responds(id).await?;
            self.check_caught_up(id).await?;
            let voters = members.voters.into_iter().chain([id]).collect();
            self.check_new_quorum(&voters).await?;
            self.change(ChangeMembers::AddVoterIds([id].into())).await
        })
    }

    /// Removes a node. A leader that removes itself steps down after the change commits.
    pub fn remove(&self, id: u64) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(async move {
            let _guard = self.lock_changes().await?;
            self.check_leader()?;
            let members = self.members();
            if !members.nodes.contains_key(&id) {
                return Err(MembershipError::UnknownNode(id));
            }
            if !members.voters.contains(&id) {
                return self.change(ChangeMembers::RemoveNodes([id].into())).await;
            }
            if members.voters.len() == 1 {
                return Err(MembershipError::LastVoter(id));
            }
            let voters = members.voters.into_iter().filter(|voter| *voter != id).collect();
            self.check_new_quorum(&voters).await?;
            self.change(ChangeMembers::RemoveVoters([id].into())).await
        })
    }

    /// Transfers leadership to the voter with the longest log among those that may lead. Returns its ID.
    pub fn transfer_to_any(&self) -> BoxFuture<'_, Result<u64, MembershipError>> {
        Box::pin(async move {
            self.check_leader()?;
            let NodeStatus { id, mut members, .. } = self.status();
            members.retain(|member| member.voter && member.id != id);
            // In an idle cluster, a dead voter can still have the full log, so the most recent response breaks a tie.
            members.sort_by_key(|member| {
                (Reverse(member.matched), member.response_age.unwrap_or(Duration::MAX))
            });
            let mut answers = FuturesOrdered::new();
            for member in &members {
                answers.push_back(async { (member.id, self.check_may_lead(member.id, &member.node).await) });
            }
            let mut first_refusal = None;
            while let Some((heir, answer)) = answers.next().await {
                match answer {
                    Ok(()) => return self.transfer(heir).await.map(|()| heir),
                    Err(error) => first_refusal = first_refusal.or(Some(error)),
                }
            }
            Err(first_refusal.unwrap_or(MembershipError::LastVoter(id)))
        })
    }

    /// Transfers leadership to a voter that may lead, and waits until it leads. If it already leads, this only checks
    /// the quorum.
    pub fn transfer(&self, to: u64) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(async move {
            let _guard = self.lock_changes().await?;
            self.check_leader()?;
            let members = self.members();
            let heir = members.nodes.get(&to).ok_or(MembershipError::UnknownNode(to))?;
            if !members.voters.contains(&to) {
                return Err(MembershipError::NotVoter(to));
            }
            if to == *self.raft.node_id() {
                return self.check_quorum(&members.voters).await;
            }
            if self.links.has_hung_sync.load(Ordering::Relaxed) && !self.can_others_elect().await {
                return Err(MembershipError::MayNotLead {
                    name: heir.name.clone(),
                    reason: Unfit::Unelectable,
                });
            }
            let checks = tokio::join!(
                self.check_responds(to),
                self.check_quorum(&members.voters),
                self.check_caught_up(to),
                self.check_may_lead(to, heir)
            );
            checks.0.and(checks.1).and(checks.2).and(checks.3)?;
            self.check_leader()?;
            let record = audit::begin_node_change(&self.audit, "cluster.transfer", to, &members.nodes);
            // openraft now stops its heartbeats. If the target does not take over, the followers elect a leader.
            self.raft.trigger().transfer_leader(to).await.map_err(|_| MembershipError::Stopped)?;
            let result =
                self.raft.wait(Some(TRANSFER_TIMEOUT)).current_leader(to, "leadership is transferred").await;
            record.observe(result.map(drop).map_err(|_| MembershipError::TransferTimeout(to)))
        })
    }

    /// Returns true if a majority can sync its votes without this node. An election that cannot end would stop lookups.
    ///
    /// A voter's disk may hang although it reports no stall yet, so the voter must also have synced this node's log.
    async fn can_others_elect(&self) -> bool {
        let last_index = self.status().last_index;
        tokio::time::sleep(SYNC_WAIT).await;
        let NodeStatus { id, mut members, .. } = self.status();
        members.retain(|member| member.voter);
        let majority = members.len() / 2 + 1;
        members.retain(|member| member.id != id && member.matched.map(|entry| entry.index) >= last_index);
        let hellos = members.iter().map(|member| self.links.hello_member(member.id, &member.node.peer_addr));
        join_all(hellos).await.into_iter().flatten().filter(|hello| !hello.stalled).count() >= majority
    }

    /// Asks the node whether it may lead.
    async fn check_may_lead(&self, id: u64, node: &BerthNode) -> Result<(), MembershipError> {
        let hello =
            self.links.hello_member(id, &node.peer_addr).await.ok_or_else(|| self.unresponsive(id))?;
        may_lead(&hello).map_err(|reason| MembershipError::MayNotLead { name: node.name.clone(), reason })
    }

    /// Fails unless the node responds to a new heartbeat.
    async fn check_responds(&self, id: u64) -> Result<(), MembershipError> {
        self.wait_for_majority(&[id].into(), u64::MAX).await?.map_err(|_| self.unresponsive(id))
    }

    fn unresponsive(&self, id: u64) -> MembershipError {
        let silence = self
            .status()
            .members
            .iter()
            .find(|member| member.id == id)
            .and_then(|member| member.response_age);
        MembershipError::Unresponsive { id, silence: silence.unwrap_or(SILENCE_MAX) }
    }

    /// Fails unless the node has nearly all of the current log.
    async fn check_caught_up(&self, id: u64) -> Result<(), MembershipError> {
        let result = self.wait_for_majority(&[id].into(), LAG_MAX).await?;
        result.map_err(|_| MembershipError::NotCaughtUp { id, lag: self.status().lag(id) })
    }

    /// Fails unless a majority of the voters responds to a new heartbeat.
    async fn check_quorum(&self, voters: &BTreeSet<u64>) -> Result<(), MembershipError> {
        let result = self.wait_for_majority(voters, u64::MAX).await?;
        result.map_err(|responding| MembershipError::NoQuorum { voters: voters.len(), responding })
    }

    /// Fails unless a majority of the proposed voters responds and has caught up. Otherwise the change would
    /// be stuck in the joint configuration, and no later change could undo it.
    async fn check_new_quorum(&self, voters: &BTreeSet<u64>) -> Result<(), MembershipError> {
        let result = self.wait_for_majority(voters, LAG_MAX).await?;
        result.map_err(|ready| MembershipError::QuorumLost { voters: voters.len(), ready })
    }

    /// Waits until a majority of `nodes` responds and lags by at most `lag_max` entries. On timeout, the inner error is the
    /// number of nodes that do.
    ///
    /// Entries appended during the wait do not count: under load, a distant node is always one round trip behind.
    async fn wait_for_majority(
        &self,
        nodes: &BTreeSet<u64>,
        lag_max: u64,
    ) -> Result<Result<(), usize>, MembershipError> {
        let (started, start_index) = (Instant::now(), self.status().last_index.unwrap_or(0));
        self.raft.trigger().heartbeat().await.map_err(|_| MembershipError::Stopped)?;
        loop {
            self.check_leader()?;
            let (waited, status) = (started.elapsed(), self.status());
            let lag_max = lag_max.saturating_add(status.last_index.unwrap_or(0).saturating_sub(start_index));
            let ready = nodes.iter().filter(|id| status.keeps_up(**id, lag_max, waited)).count();
            if 2 * ready > nodes.len() {
                return Ok(Ok(()));
            }
            if waited >= SILENCE_MAX {
                return Ok(Err(ready));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn status(&self) -> NodeStatus {
        NodeStatus::from_raft(*self.raft.node_id(), &self.raft)
    }

    fn check_leader(&self) -> Result<(), MembershipError> {
        let leads = self.raft.metrics().borrow_watched().state == ServerState::Leader;
        let leader = current_leader(&self.raft);
        if leads { Ok(()) } else { Err(MembershipError::NotLeader { leader }) }
    }

    fn members(&self) -> MemberSet {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        MemberSet {
            nodes: membership.nodes().map(|(id, node)| (*id, node.clone())).collect(),
            voters: membership.voter_ids().collect(),
            joint: membership.get_joint_config().len() > 1,
        }
    }

    async fn lock_changes(&self) -> Result<tokio::sync::MutexGuard<'_, ()>, MembershipError> {
        tokio::time::timeout(LOCK_TIMEOUT, self.change_lock.lock())
            .await
            .map_err(|_| MembershipError::Busy("the previous change has not finished".into()))
    }

    /// Writes an admission entry and returns its position once this node has applied it.
    async fn write_admission(
        &self,
        node_id: Option<u64>,
        incarnation: Uuid,
        node: &BerthNode,
    ) -> Result<LogId, MembershipError> {
        let admit = Admit {
            stamp_ms: self.clock.now_ms().max(self.view.stamp_ms()),
            node_id,
            incarnation,
            name: node.name.clone(),
            peer_addr: node.peer_addr.clone(),
            client_addr: node.client_addr.clone(),
        };
        let payload = Payload::admit(&admit).map_err(|error| MembershipError::InvalidField {
            field: "description",
            value: error.to_string(),
        })?;
        self.write(payload).await
    }

    /// Writes an entry and returns its position once this node has applied it.
    pub async fn write(&self, payload: Payload) -> Result<LogId, MembershipError> {
        let record = audit::begin_entry(&self.audit, &payload);
        let written = with_timeout(self.raft.client_write(payload)).await?.map_err(write_error);
        let written = match record {
            Some(record) => record.observe(written)?,
            None => written?,
        };
        if wait_for_applied(self.view.applied(), written.log_id).await {
            Ok(written.log_id)
        } else {
            Err(MembershipError::Unknown("the entry is not applied yet".into()))
        }
    }

    /// Completes a change that an earlier leader left in the joint configuration.
    pub async fn finish_change(&self) -> Result<(), MembershipError> {
        let _guard = self.lock_changes().await?;
        self.check_leader()?;
        if !self.members().joint {
            return Ok(());
        }
        tracing::warn!("completing an interrupted membership change");
        self.change(ChangeMembers::AddVoterIds(BTreeSet::new())).await
    }

    async fn change(&self, change: ChangeMembers<u64, BerthNode>) -> Result<(), MembershipError> {
        let manager = self.clone();
        let before = self.membership_log_id().await;
        let record = audit::begin_change(&self.audit, &change, &self.members().nodes);
        // A change has two steps: joint, then final. A separate task runs both even if the caller stops
        // waiting.
        let task = tokio::spawn(async move {
            let Err(error) = manager.raft.change_membership(change, false).await else {
                return record.observe(Ok(()));
            };
            let is_untouched = before.is_some() && before == manager.membership_log_id().await;
            record.observe(Err(change_error(write_error(error), is_untouched)))
        });
        with_timeout(task).await?.map_err(|error| MembershipError::Unknown(error.to_string()))?
    }

    /// Returns the position of the latest membership entry, committed or not. The outer `None` means that
    /// Raft has stopped.
    async fn membership_log_id(&self) -> Option<Option<LogId>> {
        self.raft.with_raft_state(|state| *state.membership_state.effective().log_id()).await.ok()
    }
}

struct MemberSet {
    nodes: std::collections::BTreeMap<u64, BerthNode>,
    voters: BTreeSet<u64>,
    /// True during a change, when both the old and the new quorum are required.
    joint: bool,
}

async fn with_timeout<T>(change: impl Future<Output = T>) -> Result<T, MembershipError> {
    tokio::time::timeout(CHANGE_TIMEOUT, change)
        .await
        .map_err(|_| MembershipError::Unknown(format!("timed out after {} s", CHANGE_TIMEOUT.as_secs())))
}

fn validate_node(node: &BerthNode) -> Result<(), MembershipError> {
    let fields =
        [("name", &node.name), ("peer address", &node.peer_addr), ("client address", &node.client_addr)];
    for (field, value) in fields {
        if value.is_empty() || value.len() > FIELD_BYTES_MAX || value.contains(['\n', '\r']) {
            let value = value.chars().take(80).collect();
            return Err(MembershipError::InvalidField { field, value });
        }
    }
    Ok(())
}
