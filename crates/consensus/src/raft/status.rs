//! A node's local view of Raft, derived from openraft's metrics.

use std::collections::BTreeSet;
use std::time::Duration;

use berth_proto::error::LeaderHint;
use berth_store::raft::{BerthNode, LogId, Membership};
use openraft::async_runtime::WatchReceiver;
use openraft::{Instant as _, ServerState};

use super::machine::Raft;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeStatus {
    pub id: u64,
    pub is_leader: bool,
    pub leader: Option<u64>,
    pub term: u64,
    pub last_index: Option<u64>,
    /// Last entry that this node knows to be committed.
    pub committed: Option<LogId>,
    pub applied: Option<LogId>,
    /// Last entry covered by the snapshot.
    pub snapshot: Option<LogId>,
    /// Last entry purged from the log.
    pub purged: Option<LogId>,
    /// Time since a quorum responded. Leader only; zero for a sole voter.
    pub quorum_age: Option<Duration>,
    pub members: Vec<MemberStatus>,
}

/// The leader and its term. Much cheaper to read than [`NodeStatus`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leadership {
    pub term: u64,
    pub leader: u64,
}

impl Leadership {
    /// Returns the view of node `id`. It names `id` only while that node is in the leader state.
    #[must_use]
    pub fn from_raft(id: u64, raft: &Raft) -> Option<Self> {
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        let leader = match metrics.state {
            ServerState::Leader => id,
            _ => metrics.current_leader.filter(|leader| *leader != id)?,
        };
        Some(Self { term: metrics.current_term, leader })
    }
}

impl NodeStatus {
    /// Returns whether this node leads and a responsive member lags by more than `entries_behind`. Purging
    /// the log would force that member to start over from a snapshot.
    #[must_use]
    pub fn has_lagging_member(&self, entries_behind: u64, silence_max: Duration) -> bool {
        let last = self.last_index.unwrap_or(0);
        let is_behind = |member: &MemberStatus| {
            member.response_age.is_some_and(|silence| silence <= silence_max)
                && last.saturating_sub(member.matched.map_or(0, |id| id.index())) > entries_behind
        };
        self.is_leader && self.members.iter().any(is_behind)
    }

    /// Returns whether this node leads and member `id` responded within `silence_max`. The leader itself
    /// always counts.
    #[must_use]
    pub fn responded_within(&self, id: u64, silence_max: Duration) -> bool {
        let member = self.members.iter().find(|member| member.id == id);
        let has_responded =
            member.and_then(|member| member.response_age).is_some_and(|silence| silence <= silence_max);
        self.is_leader && (id == self.id || has_responded)
    }

    /// Like [`Self::responded_within`], but also limits the lag. A commit that needs such a member does not
    /// wait for a snapshot transfer.
    #[must_use]
    pub fn keeps_up(&self, id: u64, entries_behind: u64, silence_max: Duration) -> bool {
        self.responded_within(id, silence_max) && (id == self.id || self.lag(id) <= entries_behind)
    }

    /// Returns a member's replication lag in entries. Meaningful only on the leader.
    #[must_use]
    pub fn lag(&self, id: u64) -> u64 {
        let matched = self.members.iter().find(|member| member.id == id).and_then(|member| member.matched);
        let count = |last: Option<u64>| last.map_or(0, |index| index + 1);
        count(self.last_index).saturating_sub(count(matched.map(|matched| matched.index())))
    }

    /// Returns whether this node leads and no quorum has responded within `silence_max`.
    #[must_use]
    pub fn lacks_quorum_for(&self, silence_max: Duration) -> bool {
        self.is_leader && self.quorum_age.is_none_or(|age| age > silence_max)
    }
}

/// Returns the leader's ID and addresses, if known.
#[must_use]
pub fn current_leader(raft: &Raft) -> Option<(u64, BerthNode)> {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let leader = metrics.current_leader?;
    let node = metrics.membership_config.membership().get_node(&leader)?;
    Some((leader, node.clone()))
}

/// Builds the hint that redirects clients to the leader.
#[must_use]
pub fn leader_hint(node_id: u64, node: &BerthNode) -> LeaderHint {
    LeaderHint { node_id, name: node.name.clone(), address: node.client_addr.clone() }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    pub id: u64,
    pub node: BerthNode,
    /// False until a promotion is complete.
    pub voter: bool,
    /// Last entry known to be replicated to this member. Leader only.
    pub matched: Option<LogId>,
    /// Time since this member last responded. Leader only, and `None` for the leader itself.
    pub response_age: Option<Duration>,
}

impl NodeStatus {
    #[must_use]
    pub fn from_raft(id: u64, raft: &Raft) -> Self {
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let leads = metrics.state == ServerState::Leader;
        let committed = leads.then(|| metrics.committed_membership_config.membership());
        let voters = settled_voters(membership, committed);
        let is_sole_voter = membership.voter_ids().eq([id]);
        let quorum_age = match &metrics.last_quorum_acked {
            // A sole voter sends no heartbeats.
            _ if is_sole_voter => Some(Duration::ZERO),
            acked => acked.as_ref().map(|at| at.elapsed()),
        };
        Self {
            id,
            is_leader: leads,
            leader: metrics.current_leader,
            term: metrics.current_term,
            last_index: metrics.last_log_index,
            committed: metrics.local_committed,
            applied: metrics.last_applied,
            snapshot: metrics.snapshot,
            purged: metrics.purged,
            quorum_age: quorum_age.filter(|_| leads),
            members: membership
                .nodes()
                .map(|(member, node)| MemberStatus {
                    id: *member,
                    node: node.clone(),
                    voter: voters.contains(member),
                    response_age: metrics
                        .heartbeat
                        .as_ref()
                        .filter(|_| *member != id)
                        .and_then(|all| all.get(member)?.as_ref())
                        .map(|at| at.elapsed()),
                    matched: metrics.replication.as_ref().and_then(|all| all.get(member)).copied().flatten(),
                })
                .collect(),
        }
    }
}

/// Returns the voters without those whose promotion is incomplete, because the cluster still needs a majority of the old ones.
///
/// `committed` is set on the leader, whose newest configuration may exist nowhere else.
fn settled_voters(newest: &Membership, committed: Option<&Membership>) -> BTreeSet<u64> {
    // A joint configuration starts with the old voters.
    let old_voters =
        |membership: &Membership| membership.get_joint_config().first().cloned().unwrap_or_default();
    let mut voters = old_voters(newest);
    if let Some(committed) = committed.map(old_voters).filter(|committed| !committed.is_empty()) {
        voters.retain(|id| committed.contains(id));
    }
    voters
}

#[cfg(test)]
mod tests {
    use berth_store::raft::log_id;

    use super::*;

    #[test]
    fn node_is_no_voter_until_its_promotion_is_complete() {
        let (old, new) = (BTreeSet::from([1, 2]), BTreeSet::from([1, 2, 3]));
        let [before, joint, after] = [vec![old.clone()], vec![old.clone(), new.clone()], vec![new.clone()]]
            .map(|sets| Membership::new_with_defaults(sets, []));
        assert_eq!(settled_voters(&joint, None), old);
        assert_eq!(settled_voters(&joint, Some(&before)), old);
        assert_eq!(settled_voters(&after, Some(&joint)), old);
        for committed in [None, Some(&after), Some(&Membership::default())] {
            assert_eq!(settled_voters(&after, committed), new);
        }
    }

    #[test]
    fn lag_checks_count_only_responsive_members() {
        let member = |id, matched, heard| MemberStatus {
            id,
            node: BerthNode::default(),
            voter: true,
            matched,
            response_age: heard,
        };
        let status = |other: MemberStatus| NodeStatus {
            id: 1,
            is_leader: true,
            leader: Some(1),
            term: 1,
            last_index: Some(1_000),
            committed: None,
            applied: None,
            snapshot: None,
            purged: None,
            quorum_age: None,
            members: vec![member(1, None, None), other],
        };
        let (recent, long_ago) = (Some(Duration::ZERO), Some(Duration::from_secs(60)));
        let is_lagging = |other| status(other).has_lagging_member(100, Duration::from_secs(1));
        assert!(is_lagging(member(2, None, recent)), "the member is receiving a snapshot");
        assert!(is_lagging(member(2, Some(log_id(1, 800)), recent)));
        assert!(!is_lagging(member(2, Some(log_id(1, 950)), recent)));
        assert!(!is_lagging(member(2, Some(log_id(1, 800)), long_ago)), "the member is unresponsive");

        let keeps_up = |other| status(other).keeps_up(2, 64, Duration::from_secs(1));
        assert!(keeps_up(member(2, Some(log_id(1, 940)), recent)));
        assert!(!keeps_up(member(2, Some(log_id(1, 930)), recent)), "the member responds but lags");
        assert!(!keeps_up(member(2, None, recent)), "the member is receiving a snapshot");
        assert!(!keeps_up(member(2, Some(log_id(1, 1_000)), long_ago)));
        assert!(
            status(member(2, None, None)).keeps_up(1, 64, Duration::from_secs(1)),
            "the leader always counts"
        );
    }
}
