//! Detects a leader whose entries do not commit although a majority answers its heartbeats.

use berth_consensus::raft::NodeStatus;
use berth_proto::kinds::ConditionKind;
use berth_proto::v1::Condition;

use super::conditions::warning;

/// Rounds of the monitor without a commit that make a stall. Unlike a timer, a count ignores a pause of the whole process.
const STALL_ROUNDS: u32 = 10;

#[derive(Default)]
pub(super) struct CommitWatch {
    /// The term and the committed index, if later entries were waiting in the previous round.
    waiting_at: Option<(u64, Option<u64>)>,
    rounds: u32,
}

impl CommitWatch {
    /// Call this once per round. Time without a quorum does not count, because that has its own condition.
    pub(super) fn check(&mut self, status: &NodeStatus, lacks_quorum: bool) -> Option<Condition> {
        let committed = status.committed.map(|id| id.index());
        let is_waiting = status.is_leader && status.last_index > committed;
        let waiting_at = is_waiting.then_some((status.term, committed));
        if !is_waiting || waiting_at != self.waiting_at {
            *self = Self { waiting_at, rounds: 0 };
        } else if !lacks_quorum {
            self.rounds = self.rounds.saturating_add(1);
        }
        let leader = status.members.iter().find(|member| member.id == status.id)?;
        (self.rounds >= STALL_ROUNDS).then(|| stalled(&leader.node.name))
    }
}

/// The text is short, because it must reach the followers over a link that drops large packets.
fn stalled(leader: &str) -> Condition {
    let problem = format!("writes wait, but leader {leader} has committed none for {STALL_ROUNDS} s or more");
    let fix =
        "check the MTU between the nodes, and their disks; `berth cluster transfer` tries another leader";
    Condition { critical: true, ..warning(ConditionKind::CommitsStalled, leader, problem, fix) }
}

#[cfg(test)]
mod tests {
    use berth_consensus::raft::MemberStatus;
    use berth_store::raft::{BerthNode, log_id};

    use super::*;

    fn leader(last_index: u64, committed: u64) -> NodeStatus {
        let node = BerthNode::default();
        NodeStatus {
            id: 1,
            is_leader: true,
            leader: Some(1),
            term: 1,
            last_index: Some(last_index),
            committed: Some(log_id(1, committed)),
            applied: None,
            snapshot: None,
            purged: None,
            quorum_age: None,
            members: vec![MemberStatus { id: 1, node, voter: true, matched: None, response_age: None }],
        }
    }

    /// Returns the rounds that have the condition.
    fn stalled_rounds(status_at: impl Fn(u64) -> NodeStatus) -> Vec<u64> {
        let mut watch = CommitWatch::default();
        (0..40).filter(|round| watch.check(&status_at(*round), false).is_some()).collect()
    }

    #[test]
    fn stall_lasts_from_the_tenth_round_until_a_commit() {
        assert_eq!(
            stalled_rounds(|round| leader(5 + round.min(12), if round < 12 { 4 } else { 17 })),
            [10, 11]
        );
    }

    #[test]
    fn idle_time_does_not_count() {
        assert_eq!(stalled_rounds(|round| leader(if round < 29 { 4 } else { 5 }, 4)), [39]);
    }

    #[test]
    fn slow_commits_are_no_stall() {
        assert!(stalled_rounds(|round| leader(1_000, round / 9)).is_empty());
    }

    #[test]
    fn lagging_follower_is_no_stall() {
        assert!(stalled_rounds(|_| NodeStatus { is_leader: false, ..leader(9, 4) }).is_empty());
    }

    #[test]
    fn lost_quorum_is_no_stall() {
        let mut watch = CommitWatch::default();
        assert!((0..40).all(|_| watch.check(&leader(9, 4), true).is_none()));
    }
}
