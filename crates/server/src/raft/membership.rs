//! Who belongs to the cluster: admitting, promoting, removing, handing over. One change at a time.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use berth_store::machine::FeatureLevels;
use berth_store::payload::{Admit, Rise};
use berth_store::raft::{BerthConfig, BerthNode, LogId, Payload};
use openraft::async_runtime::WatchReceiver;
use openraft::{ChangeMembers, Raft, RaftMetrics, ServerState};
use tokio::sync::Mutex;
use tokio::time::Instant;
use uuid::Uuid;

use super::machine::{Clock, MachineView};
use super::peer_service::Machine;
use super::read_index::reached;
use super::status::NodeStatus;

mod error;

pub use error::MembershipError;
use error::{change_error, write_error};

/// Entries that a node may lag whose vote is needed from now on: it must not hold up writes by catching up.
const LAG_MAX: u64 = 64;
/// How long one change of the membership may take to be agreed on.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long handing over may take: a round of votes and two syncs.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
/// A leader stops its heartbeats if the transfer target has not started an election after this long.
const TRANSFER_ABANDON_AFTER: Duration = Duration::from_secs(1);
/// Who has answered so lately is there: several heartbeats may be lost. A new leader waits as long for the first of them.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(1);
/// Between two looks at who has answered.
const LOOK_EVERY: Duration = Duration::from_millis(10);
/// How long a change waits for the change before it.
const TURN_TIMEOUT: Duration = Duration::from_secs(5);
/// Nodes of a cluster, learners included.
pub const NODES_MAX: usize = 32;

/// A node that asks to be admitted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applicant {
    /// The identity of its data directory.
    pub incarnation: Uuid,
    /// Its name and addresses.
    pub node: BerthNode,
    /// The newest feature level that it knows.
    pub feature_level: u32,
}

/// Changes the membership. Clones take turns.
pub struct Membership<SM: Machine> {
    raft: Raft<BerthConfig, SM>,
    view: Arc<dyn MachineView>,
    clock: Arc<dyn Clock>,
    turn: Arc<Mutex<()>>,
}

impl<SM: Machine> Clone for Membership<SM> {
    fn clone(&self) -> Self {
        Self {
            raft: self.raft.clone(),
            view: Arc::clone(&self.view),
            clock: Arc::clone(&self.clock),
            turn: Arc::clone(&self.turn),
        }
    }
}

impl<SM: Machine> Membership<SM> {
    /// Changes the membership of `raft`.
    #[must_use]
    pub fn new(raft: Raft<BerthConfig, SM>, view: Arc<dyn MachineView>, clock: Arc<dyn Clock>) -> Self {
        Self { raft, view, clock, turn: Arc::default() }
    }

    /// Admits a node as a learner, and answers the cluster and the node's ID. Asking again with the same
    /// data directory answers the same ID.
    ///
    /// # Errors
    /// [`MembershipError`].
    pub async fn admit(&self, applicant: Applicant) -> Result<(Uuid, u64), MembershipError> {
        usable(&applicant.node)?;
        let _turn = self.turn().await?;
        self.lead()?;
        let cluster = self
            .view
            .cluster_id()
            .ok_or_else(|| MembershipError::Busy("the cluster is being formed".into()))?;
        self.is_new_enough(&applicant)?;
        let members = self.members();
        if let Some(stranger) = members.nodes.keys().find(|&&id| self.view.incarnation_of(id).is_none()) {
            // IDs of founders are small numbers, those of others log indexes: these must not meet.
            return Err(MembershipError::Busy(format!("founder {stranger} is not known yet")));
        }
        let known = self.view.node_of(applicant.incarnation);
        let namesake =
            members.nodes.iter().find(|(id, node)| node.name == applicant.node.name && Some(**id) != known);
        if let Some((&id, node)) = namesake {
            return Err(MembershipError::NameTaken { name: node.name.clone(), id });
        }
        if known.is_none_or(|id| !members.nodes.contains_key(&id)) && members.nodes.len() >= NODES_MAX {
            return Err(MembershipError::Full);
        }
        let id = match known {
            Some(id) => id,
            None => {
                let recorded = self.record(None, applicant.incarnation, &applicant.node).await?;
                // What an earlier leader had written is applied by now, too.
                self.is_new_enough(&applicant)?;
                recorded.index()
            }
        };
        if members.nodes.get(&id) != Some(&applicant.node) {
            let change = match members.nodes.contains_key(&id) {
                // Known by other addresses: it has moved.
                true => ChangeMembers::SetNodes([(id, applicant.node)].into()),
                false => ChangeMembers::AddNodes([(id, applicant.node)].into()),
            };
            self.change(change).await?;
        }
        Ok((cluster, id))
    }

    /// Fails where a node would not decide as the others do.
    fn is_new_enough(&self, applicant: &Applicant) -> Result<(), MembershipError> {
        let levels = FeatureLevels { known: applicant.feature_level, ..self.view.feature_levels() };
        match levels.known < levels.in_force {
            true => Err(MembershipError::TooOld { name: applicant.node.name.clone(), levels }),
            false => Ok(()),
        }
    }

    /// Binds a founder's ID to its data directory, if it is not bound yet.
    ///
    /// # Errors
    /// [`MembershipError`].
    pub async fn bind_founder(
        &self,
        id: u64,
        incarnation: Uuid,
        node: &BerthNode,
    ) -> Result<(), MembershipError> {
        let _turn = self.turn().await?;
        if self.view.incarnation_of(id).is_none() {
            self.record(Some(id), incarnation, node).await?;
        }
        Ok(())
    }

    /// Has the cluster rise to a feature level that these nodes have said they know, which must be all there are.
    ///
    /// # Errors
    /// [`MembershipError`].
    pub async fn rise(&self, feature_level: u32, known_by: &BTreeSet<u64>) -> Result<(), MembershipError> {
        let _turn = self.turn().await?;
        self.lead()?;
        if !self.members().nodes.keys().eq(known_by) {
            return Err(MembershipError::Busy("nodes have come or gone".into()));
        }
        let stamp_ms = self.clock.now_ms().max(self.view.stamp_ms());
        self.write(Payload::rise(&Rise { stamp_ms, feature_level })).await.map(drop)
    }

    /// Gives a learner that has caught up a vote.
    ///
    /// # Errors
    /// [`MembershipError`].
    pub async fn promote(&self, id: u64) -> Result<(), MembershipError> {
        let _turn = self.turn().await?;
        self.lead()?;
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
        self.are_enough(&voters).await?;
        self.change(ChangeMembers::AddVoterIds([id].into())).await
    }

    /// Removes a node. If it leads it hands over when the removal is agreed on.
    ///
    /// # Errors
    /// [`MembershipError`].
    pub async fn remove(&self, id: u64) -> Result<(), MembershipError> {
        let _turn = self.turn().await?;
        self.lead()?;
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
        self.are_enough(&voters).await?;
        self.change(ChangeMembers::RemoveVoters([id].into())).await
    }

    /// Hands the leadership to a voter, and returns when it leads. Nothing happens where it leads already.
    ///
    /// # Errors
    /// [`MembershipError`].
    pub async fn transfer(&self, to: u64) -> Result<(), MembershipError> {
        let _turn = self.turn().await?;
        self.lead()?;
        let members = self.members();
        if !members.nodes.contains_key(&to) {
            return Err(MembershipError::UnknownNode(to));
        }
        if !members.voters.contains(&to) {
            return Err(MembershipError::NotVoter(to));
        }
        if to == *self.raft.node_id() {
            return self.check_quorum(&members.voters).await;
        }
        let checks = tokio::join!(
            self.check_responds(to),
            self.check_quorum(&members.voters),
            self.check_caught_up(to)
        );
        checks.0.and(checks.1).and(checks.2)?;
        let term = self.status().term;
        self.lead()?;
        self.raft.trigger().transfer_leader(to).await.map_err(|_| MembershipError::Stopped)?;
        tokio::spawn(recover_failed_transfer(self.raft.clone(), term));
        let taken =
            self.raft.wait(Some(TRANSFER_TIMEOUT)).current_leader(to, "leadership is handed over").await;
        taken.map(drop).map_err(|_| MembershipError::NotTakenOver(to))
    }

    /// Fails unless the node responds to a new heartbeat.
    async fn check_responds(&self, id: u64) -> Result<(), MembershipError> {
        if self.wait_for_majority(&[id].into(), u64::MAX).await?.is_ok() {
            return Ok(());
        }
        let heard =
            self.status().members.iter().find(|member| member.id == id).and_then(|member| member.heard);
        Err(MembershipError::Silent { id, silence: heard.unwrap_or(SILENCE_MAX) })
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

    /// Fails where these voters could decide nothing, since too few of them answer and have what the others have. A change that
    /// begins with their votes would stand half-way then, and none could undo it.
    async fn are_enough(&self, voters: &BTreeSet<u64>) -> Result<(), MembershipError> {
        let result = self.wait_for_majority(voters, LAG_MAX).await?;
        result.map_err(|able| MembershipError::QuorumLost { voters: voters.len(), able })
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
            self.lead()?;
            let (waited, status) = (started.elapsed(), self.status());
            let lag_max = lag_max.saturating_add(status.last_index.unwrap_or(0).saturating_sub(start_index));
            let ready = nodes.iter().filter(|id| status.keeps_up(**id, lag_max, waited)).count();
            if 2 * ready > nodes.len() {
                return Ok(Ok(()));
            }
            if waited >= SILENCE_MAX {
                return Ok(Err(ready));
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    fn status(&self) -> NodeStatus {
        NodeStatus::of(*self.raft.node_id(), &self.raft)
    }

    fn lead(&self) -> Result<(), MembershipError> {
        let leads = self.raft.metrics().borrow_watched().state == ServerState::Leader;
        let leader = super::peer_service::leader_of(&self.raft);
        if leads { Ok(()) } else { Err(MembershipError::NotLeader { leader }) }
    }

    fn members(&self) -> Members {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        Members {
            nodes: membership.nodes().map(|(id, node)| (*id, node.clone())).collect(),
            voters: membership.voter_ids().collect(),
            joint: membership.get_joint_config().len() > 1,
        }
    }

    async fn turn(&self) -> Result<tokio::sync::MutexGuard<'_, ()>, MembershipError> {
        tokio::time::timeout(TURN_TIMEOUT, self.turn.lock())
            .await
            .map_err(|_| MembershipError::Busy("an earlier change takes long".into()))
    }

    /// Writes an admission, and returns its position when this node has applied it.
    async fn record(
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
        let payload = Payload::admit(&admit)
            .map_err(|error| MembershipError::Unusable { what: "description", value: error.to_string() })?;
        self.write(payload).await
    }

    /// Writes an entry, and returns its position when this node has applied it.
    async fn write(&self, payload: Payload) -> Result<LogId, MembershipError> {
        let written = bounded(self.raft.client_write(payload)).await?.map_err(write_error)?;
        if reached(self.view.applied(), written.log_id).await {
            Ok(written.log_id)
        } else {
            Err(MembershipError::Unknown("what was written is not applied yet".into()))
        }
    }

    /// Ends a change that an earlier leader left half-way.
    ///
    /// # Errors
    /// [`MembershipError`].
    pub async fn finish_change(&self) -> Result<(), MembershipError> {
        let _turn = self.turn().await?;
        self.lead()?;
        if !self.members().joint {
            return Ok(());
        }
        tracing::warn!("a change of the membership was left half-way; finishing it");
        self.change(ChangeMembers::AddVoterIds(BTreeSet::new())).await
    }

    async fn change(&self, change: ChangeMembers<u64, BerthNode>) -> Result<(), MembershipError> {
        let raft = self.raft.clone();
        let before = self.newest_change().await;
        // A change takes two steps. In a task of its own both are made, though the caller may stop waiting.
        let changing = tokio::spawn(async move { raft.change_membership(change, false).await });
        let changed = bounded(changing).await?.map_err(|lost| MembershipError::Unknown(lost.to_string()))?;
        let Err(error) = changed else { return Ok(()) };
        let is_untouched = before.is_some() && before == self.newest_change().await;
        Err(change_error(write_error(error), is_untouched))
    }

    /// Where in this node's log the newest membership is, committed or not; `None` where Raft does not say any more.
    async fn newest_change(&self) -> Option<Option<LogId>> {
        self.raft.with_raft_state(|state| *state.membership_state.effective().log_id()).await.ok()
    }
}

/// Forces an election if the target of a leadership transfer does not start one.
///
/// openraft cannot cancel a transfer. The leader rejects all requests for the rest of its term, while its heartbeats keep
/// the followers from electing another leader.
async fn recover_failed_transfer<SM: Machine>(raft: Raft<BerthConfig, SM>, term: u64) {
    let is_over = move |metrics: &RaftMetrics<BerthConfig>| metrics.current_term > term;
    if raft.wait(Some(TRANSFER_ABANDON_AFTER)).metrics(is_over, "the term ends").await.is_err() {
        raft.runtime_config().heartbeat(false);
        // This fails only when Raft stops.
        let _ = raft.wait(None).metrics(is_over, "the term ends").await;
        raft.runtime_config().heartbeat(true);
    }
}

struct Members {
    nodes: std::collections::BTreeMap<u64, BerthNode>,
    voters: BTreeSet<u64>,
    /// Whether a change stands half-way, with the quorums of before and after.
    joint: bool,
}

async fn bounded<T>(change: impl Future<Output = T>) -> Result<T, MembershipError> {
    tokio::time::timeout(CHANGE_TIMEOUT, change)
        .await
        .map_err(|_| MembershipError::Unknown(format!("no answer within {} s", CHANGE_TIMEOUT.as_secs())))
}

fn usable(node: &BerthNode) -> Result<(), MembershipError> {
    let fields =
        [("name", &node.name), ("peer address", &node.peer_addr), ("client address", &node.client_addr)];
    for (what, value) in fields {
        if value.is_empty() || value.len() > 1_024 || value.contains(['\n', '\r']) {
            let value = value.chars().take(80).collect();
            return Err(MembershipError::Unusable { what, value });
        }
    }
    Ok(())
}
