//! Tracks heartbeat acknowledgements. Only heartbeats sent after a read arrived can confirm that read.
//!
//! Each heartbeat is a separate call, so this module always matches a response to its request. It also counts the
//! confirmations of `barrier`, which bypass openraft and do not wait for the peer's log.
//!
//! On slow links `network` reports late heartbeat responses to openraft as new ones. Reads and the Azure
//! write fence must therefore rely on this module, never on openraft's lease or acknowledgement times.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use berth_store::raft::Vote;
use openraft::async_runtime::WatchReceiver;
use tokio::sync::watch;
use tokio::time::Instant;

use super::machine::Raft;

/// Timeout for a quorum to acknowledge a heartbeat, allowing for lost ones. A peer responds only after it has
/// synced its earlier entries, which can take many heartbeat intervals.
pub(super) const QUORUM_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug, Clone)]
struct HeartbeatAck {
    /// The leader and term that the peer accepted.
    vote: Vote,
    sent_at: Instant,
}

/// The latest acknowledged heartbeat of each current or former member.
#[derive(Debug, Default)]
pub struct HeartbeatAcks(watch::Sender<BTreeMap<u64, HeartbeatAck>>);

impl HeartbeatAcks {
    /// Records that `peer` accepted `vote` in a heartbeat sent at `sent_at`.
    pub fn record(&self, peer: u64, vote: Vote, sent_at: Instant) {
        self.0.send_if_modified(|last| {
            let is_newer = last.get(&peer).is_none_or(|known| known.sent_at < sent_at);
            if is_newer {
                last.insert(peer, HeartbeatAck { vote, sent_at });
            }
            is_newer
        });
    }

    /// Waits until a majority of every voter set has accepted `vote` in a heartbeat sent at or after `since`.
    /// Returns the nodes that have, or `None` on timeout. The leader, `own_id`, always counts.
    pub async fn wait_for_quorum(
        &self,
        since: Instant,
        (own_id, vote): (u64, &Vote),
        voters: &[BTreeSet<u64>],
    ) -> Option<BTreeSet<u64>> {
        let mut accepted = BTreeSet::from([own_id]);
        let mut last = self.0.subscribe();
        let waiting = last.wait_for(|last| {
            let recent = last.iter().filter(|(_, ack)| ack.sent_at >= since && ack.vote == *vote);
            accepted.extend(recent.map(|(peer, _)| *peer));
            is_quorum(voters, |voter| accepted.contains(&voter))
        });
        let has_quorum = matches!(tokio::time::timeout(QUORUM_TIMEOUT, waiting).await, Ok(Ok(_)));
        has_quorum.then_some(accepted)
    }

    /// Returns the latest time after which a majority of every voter set is known to have accepted `vote`.
    #[must_use]
    pub fn last_quorum(&self, (own_id, vote): (u64, &Vote), voters: &[BTreeSet<u64>]) -> Option<Instant> {
        let (last, now) = (self.0.borrow(), Instant::now());
        let accepted_at = |peer: &u64| match last.get(peer) {
            _ if *peer == own_id => Some(now),
            ack => ack.filter(|ack| ack.vote == *vote).map(|ack| ack.sent_at),
        };
        let quorum_time = |set: &BTreeSet<u64>| {
            let mut times: Vec<Option<Instant>> = set.iter().map(accepted_at).collect();
            times.sort_unstable();
            // This element and the later ones form a majority.
            times.get(times.len().checked_sub(1)? / 2).copied().flatten()
        };
        // `None` sorts first, so the result is `None` if any set lacks a majority.
        voters.iter().map(quorum_time).min().flatten()
    }
}

/// Returns whether the nodes that `includes` accepts are a majority of every voter set.
pub(super) fn is_quorum(voters: &[BTreeSet<u64>], includes: impl Fn(u64) -> bool) -> bool {
    let is_majority =
        |set: &BTreeSet<u64>| 2 * set.iter().filter(|voter| includes(**voter)).count() > set.len();
    voters.iter().all(is_majority)
}

/// Returns the current vote and the voter sets. A joint configuration has two sets.
pub(super) fn vote_and_voters(raft: &Raft) -> (Vote, Vec<BTreeSet<u64>>) {
    let metrics = raft.server_metrics();
    let metrics = metrics.borrow_watched();
    (metrics.vote, metrics.membership_config.membership().get_joint_config().clone())
}

#[cfg(test)]
mod tests {
    use berth_store::raft::LeaderId;

    use super::*;

    fn vote(term: u64) -> Vote {
        Vote { leader_id: LeaderId { term, voted_for: 1 }, committed: true }
    }

    #[tokio::test]
    async fn quorum_needs_recent_acks_of_same_vote() {
        let (acks, before) = (HeartbeatAcks::default(), Instant::now());
        let since = before + Duration::from_millis(1);
        let three = [BTreeSet::from([1, 2, 3])];
        let has_quorum = async |voters: &[BTreeSet<u64>]| {
            acks.wait_for_quorum(since, (1, &vote(1)), voters).await.is_some()
        };
        assert!(has_quorum(&[BTreeSet::from([1])]).await, "a sole voter is a quorum");
        acks.record(2, vote(1), before);
        assert!(!has_quorum(&three).await, "an earlier heartbeat does not count");
        acks.record(3, vote(2), since);
        assert!(!has_quorum(&three).await, "the peer accepted another term");
        acks.record(2, vote(1), since);
        acks.record(2, vote(1), before);
        assert!(has_quorum(&three).await);
        assert!(
            !has_quorum(&[BTreeSet::from([1, 2, 3]), BTreeSet::from([1, 4, 5])]).await,
            "every set needs a majority"
        );
    }
    #[test]
    fn quorum_time_is_oldest_required_ack() {
        let (acks, start) =
            (HeartbeatAcks::default(), Instant::now().checked_sub(Duration::from_secs(9)).unwrap());
        let at = |ms| start + Duration::from_millis(ms);
        let last = |voters: &[BTreeSet<u64>]| acks.last_quorum((1, &vote(1)), voters);
        let five = BTreeSet::from([1, 2, 3, 4, 5]);
        assert!(last(&[BTreeSet::from([1])]).is_some(), "a sole voter is a quorum");
        acks.record(2, vote(1), at(9));
        acks.record(5, vote(2), at(8));
        assert_eq!(last(std::slice::from_ref(&five)), None, "only two of five accepted this term");
        acks.record(3, vote(1), at(4));
        assert_eq!(last(std::slice::from_ref(&five)), Some(at(4)));
        acks.record(4, vote(1), at(7));
        assert_eq!(last(std::slice::from_ref(&five)), Some(at(7)));
        assert_eq!(last(&[five.clone(), BTreeSet::from([1, 3])]), Some(at(4)), "every set needs a majority");
        assert_eq!(last(&[five, BTreeSet::from([1, 6])]), None);
    }
}
