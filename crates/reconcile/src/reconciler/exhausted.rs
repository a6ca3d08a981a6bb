//! A follower's cache of scopes whose DPS budget is exhausted at the leader.
//!
//! While an entry is valid, the follower answers most reports of its rank and stamp itself, at the cost of a lookup.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use berth_consensus::raft::Leadership;
use berth_core::ScopeNo;
use tokio::time::Instant;

use crate::node::budget::ReportRank;
use crate::outcome::{FailureCause, QueryError, Verification};

/// Maximum lifetime of an entry, because an operator may raise the budget.
const TTL_MAX: Duration = Duration::from_secs(1);
/// Maximum number of entries. Reports for other scopes are forwarded.
const SCOPES_MAX: usize = 1_024;
/// One in this many reports is still forwarded. The leader may have a cached result or a query in flight.
const FORWARD_ONE_IN: u32 = 16;

/// Exhausted scopes, as reported by one leader in one term.
#[derive(Debug, Default)]
pub struct ExhaustedScopes {
    leadership: Option<Leadership>,
    scopes: BTreeMap<(ScopeNo, ReportRank), ExhaustedScope>,
}

#[derive(Debug)]
struct ExhaustedScope {
    problem: String,
    /// The time at which the leader has budget again.
    retry_at: Instant,
    expires_at: Instant,
    answered: u32,
}

impl ExhaustedScopes {
    /// Records the leader's response to a call that started at `sent`.
    pub fn record(
        &mut self,
        leadership: Leadership,
        key: (ScopeNo, ReportRank),
        problem: &str,
        retry_after: Duration,
        sent: Instant,
    ) {
        if self.leadership != Some(leadership) {
            *self = Self { leadership: Some(leadership), scopes: BTreeMap::new() };
        }
        if self.scopes.len() >= SCOPES_MAX {
            self.scopes.retain(|_, entry| entry.expires_at > sent);
        }
        let has_capacity = self.scopes.len() < SCOPES_MAX;
        let expires_at = sent + retry_after.min(TTL_MAX);
        let entry = ExhaustedScope {
            problem: problem.to_owned(),
            retry_at: sent + retry_after,
            expires_at,
            answered: 0,
        };
        match self.scopes.entry(key) {
            Entry::Occupied(mut existing) => {
                // Concurrent responses describe the same period, so they must not reset the counter.
                let answered = existing.get().answered;
                existing.insert(ExhaustedScope { answered, ..entry });
            }
            Entry::Vacant(vacant) if has_capacity => {
                vacant.insert(entry);
            }
            Entry::Vacant(_) => {}
        }
    }

    /// Returns the response that the leader would give, or `None` if the report should be forwarded.
    pub fn answer(
        &mut self,
        leadership: Leadership,
        key: (ScopeNo, ReportRank),
        now: Instant,
    ) -> Option<Verification> {
        if self.leadership != Some(leadership) {
            return None;
        }
        let entry = self.scopes.get_mut(&key).filter(|entry| now < entry.expires_at)?;
        entry.answered = entry.answered.wrapping_add(1);
        if entry.answered.is_multiple_of(FORWARD_ONE_IN) {
            return None;
        }
        Some(
            QueryError::new(
                FailureCause::Throttled { scope: None },
                &entry.problem,
                entry.retry_at.duration_since(now),
            )
            .into(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Finding;
    use crate::node::budget::Reporter;

    const LEADERSHIP: Leadership = Leadership { term: 3, leader: 1 };
    const SCOPE: (ScopeNo, ReportRank) = (ScopeNo(7), ReportRank::Last);
    const OTHER_SCOPE: (ScopeNo, ReportRank) = (ScopeNo(8), ReportRank::Last);
    const MS: Duration = Duration::from_millis(1);

    fn cache_with_entry(retry_after: Duration) -> (ExhaustedScopes, Instant) {
        let (mut cache, now) = (ExhaustedScopes::default(), Instant::now());
        cache.record(LEADERSHIP, SCOPE, "the budget is spent", retry_after, now);
        (cache, now)
    }

    #[test]
    fn entry_expires_at_retry_time() {
        let (mut cache, now) = cache_with_entry(200 * MS);
        let verification = cache.answer(LEADERSHIP, SCOPE, now + 50 * MS).unwrap();
        let Finding::NotVerified { problem, .. } = &verification.finding else { panic!("{verification:?}") };
        assert_eq!((problem.as_str(), verification.retry_after), ("the budget is spent", 150 * MS));
        assert_eq!(cache.answer(LEADERSHIP, SCOPE, now + 199 * MS).unwrap().retry_after, MS);
        assert_eq!(cache.answer(LEADERSHIP, SCOPE, now + 200 * MS), None);
        assert_eq!(cache.answer(LEADERSHIP, OTHER_SCOPE, now), None);
    }

    #[test]
    fn refusal_of_the_last_priority_does_not_answer_the_first() {
        let (mut cache, now) = cache_with_entry(200 * MS);
        assert_eq!(cache.answer(LEADERSHIP, (SCOPE.0, ReportRank::First(Reporter::Fleet)), now), None);
    }

    #[test]
    fn entry_lifetime_is_capped() {
        let (mut cache, now) = cache_with_entry(Duration::from_secs(3_600));
        let last = now + TTL_MAX - MS;
        let left = Duration::from_secs(3_600) - (TTL_MAX - MS);
        assert_eq!(cache.answer(LEADERSHIP, SCOPE, last).unwrap().retry_after, left);
        assert_eq!(cache.answer(LEADERSHIP, SCOPE, now + TTL_MAX), None);
    }

    #[test]
    fn entry_is_ignored_after_leader_or_term_change() {
        for other in [Leadership { term: 4, ..LEADERSHIP }, Leadership { leader: 2, ..LEADERSHIP }] {
            let (mut cache, now) = cache_with_entry(200 * MS);
            assert_eq!(cache.answer(other, SCOPE, now), None);
            cache.record(other, OTHER_SCOPE, "closed", 200 * MS, now);
            assert!(cache.answer(other, OTHER_SCOPE, now).is_some());
            assert_eq!(cache.answer(other, SCOPE, now), None, "the entry came from the previous leader");
        }
    }

    #[test]
    fn some_reports_are_still_forwarded() {
        let (mut cache, now) = cache_with_entry(200 * MS);
        let forwarded = (0..160).filter(|_| cache.answer(LEADERSHIP, SCOPE, now).is_none()).count();
        assert_eq!(forwarded, 10);
    }

    #[test]
    fn cache_is_bounded_and_evicts_expired_entries() {
        let (mut cache, now) = (ExhaustedScopes::default(), Instant::now());
        for no in 0..=SCOPES_MAX {
            cache.record(
                LEADERSHIP,
                (ScopeNo(u16::try_from(no).unwrap()), ReportRank::Last),
                "spent",
                200 * MS,
                now,
            );
        }
        let last = (ScopeNo(u16::try_from(SCOPES_MAX).unwrap()), ReportRank::Last);
        assert_eq!((cache.scopes.len(), cache.answer(LEADERSHIP, last, now)), (SCOPES_MAX, None));
        cache.record(LEADERSHIP, last, "spent", 200 * MS, now + 200 * MS);
        assert!(cache.answer(LEADERSHIP, last, now + 200 * MS).is_some());
    }
}
