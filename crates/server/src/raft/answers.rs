//! Which heartbeats peers have answered: a read is confirmed by those that were sent after it came.
//!
//! openraft tells that a quorum has answered, but takes the answer to one append of entries for an answer to the next one that
//! ends at the same entry. Where a leader stood still and was replaced meanwhile, an answer from before may so pass for a new one,
//! and the read would be stale. Each heartbeat has an answer of its own, so that none is mistaken here.
//!
//! On slow links `network` also reports late heartbeat responses to openraft as new ones. Reads and the Azure write fence
//! must therefore rely on this module, never on openraft's lease or acknowledgement times.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use berth_store::raft::{BerthConfig, Vote};
use openraft::Raft;
use openraft::async_runtime::WatchReceiver;
use tokio::sync::watch;

use super::peer_service::Machine;

/// How long a quorum may take to answer a heartbeat, lost ones included. An answer waits until what its peer has taken before is on
/// disk, which may be many intervals.
pub(super) const QUORUM_WITHIN: Duration = Duration::from_millis(500);

/// A heartbeat that a peer has answered.
#[derive(Debug, Clone)]
struct Answered {
    /// Whose leadership it has accepted.
    vote: Vote,
    sent_at: Instant,
}

/// The last heartbeat that each peer has answered, of those that ever were members.
#[derive(Debug, Default)]
pub struct Answers(watch::Sender<BTreeMap<u64, Answered>>);

impl Answers {
    /// Takes note that a peer has accepted a leadership after `sent_at`.
    pub fn note(&self, peer: u64, vote: Vote, sent_at: Instant) {
        self.0.send_if_modified(|last| {
            let is_news = last.get(&peer).is_none_or(|known| known.sent_at < sent_at);
            if is_news {
                last.insert(peer, Answered { vote, sent_at });
            }
            is_news
        });
    }

    /// Waits until a quorum of each of these sets of voters has accepted the leadership of `own` after a moment; false where it
    /// does not come to that.
    pub async fn since(&self, moment: Instant, (own, vote): (u64, &Vote), voters: &[BTreeSet<u64>]) -> bool {
        let has_accepted = |last: &BTreeMap<u64, Answered>, peer: u64| {
            let answered = last.get(&peer).filter(|answered| answered.sent_at >= moment);
            peer == own || answered.is_some_and(|answered| answered.vote == *vote)
        };
        let is_quorum = |last: &BTreeMap<u64, Answered>| {
            voters.iter().all(|set| {
                let accepted = set.iter().filter(|peer| has_accepted(last, **peer)).count();
                2 * accepted > set.len()
            })
        };
        let mut last = self.0.subscribe();
        matches!(tokio::time::timeout(QUORUM_WITHIN, last.wait_for(is_quorum)).await, Ok(Ok(_)))
    }

    /// The last moment after which a quorum of each of these sets of voters has accepted the leadership of `own`.
    #[must_use]
    pub fn last_quorum(&self, (own, vote): (u64, &Vote), voters: &[BTreeSet<u64>]) -> Option<Instant> {
        let (last, now) = (self.0.borrow(), Instant::now());
        let accepted_at = |peer: &u64| match last.get(peer) {
            _ if *peer == own => Some(now),
            answered => answered.filter(|answered| answered.vote == *vote).map(|answered| answered.sent_at),
        };
        let quorum_of = |set: &BTreeSet<u64>| {
            let mut moments: Vec<Option<Instant>> = set.iter().map(accepted_at).collect();
            moments.sort_unstable();
            // As many as make a quorum are at least as late as this one.
            moments.get(moments.len().checked_sub(1)? / 2).copied().flatten()
        };
        // `None`, where a set has no quorum, is the least.
        voters.iter().map(quorum_of).min().flatten()
    }
}

/// What a leader relies on: its vote, and whose answers make a quorum.
pub(super) fn leadership<SM: Machine>(raft: &Raft<BerthConfig, SM>) -> (Vote, Vec<BTreeSet<u64>>) {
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
    async fn only_what_was_sent_since_and_for_this_leadership_counts() {
        let (answers, before) = (Answers::default(), Instant::now());
        let moment = before + Duration::from_millis(1);
        let three = [BTreeSet::from([1, 2, 3])];
        let since = async |voters: &[BTreeSet<u64>]| answers.since(moment, (1, &vote(1)), voters).await;
        assert!(since(&[BTreeSet::from([1])]).await, "nobody else votes");
        answers.note(2, vote(1), before);
        assert!(!since(&three).await, "an answer to what was sent before says nothing");
        answers.note(3, vote(2), moment);
        assert!(!since(&three).await, "it has accepted another leadership");
        answers.note(2, vote(1), moment);
        answers.note(2, vote(1), before);
        assert!(since(&three).await);
        assert!(
            !since(&[BTreeSet::from([1, 2, 3]), BTreeSet::from([1, 4, 5])]).await,
            "each set has its quorum"
        );
    }
    #[test]
    fn a_quorum_is_as_old_as_the_last_answer_that_it_needs() {
        let (answers, start) =
            (Answers::default(), Instant::now().checked_sub(Duration::from_secs(9)).unwrap());
        let at = |ms| start + Duration::from_millis(ms);
        let last = |voters: &[BTreeSet<u64>]| answers.last_quorum((1, &vote(1)), voters);
        let five = BTreeSet::from([1, 2, 3, 4, 5]);
        assert!(last(&[BTreeSet::from([1])]).is_some(), "nobody else votes");
        answers.note(2, vote(1), at(9));
        answers.note(5, vote(2), at(8));
        assert_eq!(last(std::slice::from_ref(&five)), None, "two of five, and one that follows another");
        answers.note(3, vote(1), at(4));
        assert_eq!(last(std::slice::from_ref(&five)), Some(at(4)));
        answers.note(4, vote(1), at(7));
        assert_eq!(last(std::slice::from_ref(&five)), Some(at(7)));
        assert_eq!(last(&[five.clone(), BTreeSet::from([1, 3])]), Some(at(4)), "each set has its quorum");
        assert_eq!(last(&[five, BTreeSet::from([1, 6])]), None);
    }
}
