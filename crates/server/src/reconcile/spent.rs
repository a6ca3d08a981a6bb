//! What the leader has told this node of scopes of which nobody may be asked for now: as long as that is so, most reports
//! are answered here, at the price of a lookup, as the leader would answer them.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::{Duration, Instant};

use berth_core::{DeviceId, Mapping, ScopeNo};
use berth_proto::convert::duration_message;
use berth_proto::error::ApiError;
use berth_proto::internal as peer;
use berth_proto::v1::{ReportFinding, ReportRequest, ReportResponse};
use berth_store::machine::Snapshot;

use super::registry::other_hub;
use super::{Found, Reconciler, served_scope};
use crate::raft::Leadership;

/// Longest time that this is remembered, whatever the leader has told: a scope may be given more budget meanwhile.
const REMEMBER_MAX: Duration = Duration::from_secs(1);
/// Scopes that are remembered at once; reports of others are sent on.
const SCOPES_MAX: usize = 1_024;
/// Of so many reports that come meanwhile, one is sent on all the same: the leader may remember the device, or be asking
/// about it, and answer better than by the budget.
const SENT_ON_EVERY: u32 = 16;

/// Scopes of which nobody may be asked for now, as one leader has told in its term.
#[derive(Debug, Default)]
pub(super) struct Spent {
    led: Option<Leadership>,
    scopes: BTreeMap<ScopeNo, Told>,
}

#[derive(Debug)]
struct Told {
    problem: String,
    /// When the leader may ask again.
    over: Instant,
    /// Until when this is believed.
    until: Instant,
    answered: u32,
}

impl Spent {
    /// Notes what this leader has told, of a call that was made while it led.
    fn note(&mut self, by: Leadership, scope: ScopeNo, problem: &str, retry_after: Duration, sent: Instant) {
        if self.led != Some(by) {
            *self = Self { led: Some(by), scopes: BTreeMap::new() };
        }
        if self.scopes.len() >= SCOPES_MAX {
            self.scopes.retain(|_, told| told.until > sent);
        }
        let room = self.scopes.len() < SCOPES_MAX;
        let until = sent + retry_after.min(REMEMBER_MAX);
        let told = Told { problem: problem.to_owned(), over: sent + retry_after, until, answered: 0 };
        match self.scopes.entry(scope) {
            Entry::Occupied(mut known) => {
                // Those who were on their way at the same time tell of the same time.
                let answered = known.get().answered;
                known.insert(Told { answered, ..told });
            }
            Entry::Vacant(place) if room => {
                place.insert(told);
            }
            Entry::Vacant(_) => {}
        }
    }

    /// What the leader would say of a report in this scope, if it is the one that has told this, and for as long as that
    /// goes; none for a report that is to be sent on.
    fn answer(&mut self, led: Leadership, scope: ScopeNo, now: Instant) -> Option<Found> {
        if self.led != Some(led) {
            return None;
        }
        let told = self.scopes.get_mut(&scope).filter(|told| now < told.until)?;
        told.answered = told.answered.wrapping_add(1);
        if told.answered.is_multiple_of(SENT_ON_EVERY) {
            return None;
        }
        Some(Found::not_verified(&told.problem, told.over.duration_since(now)))
    }
}

impl Reconciler {
    /// What is to be said of a report, by a node that does not lead, without the leader: that nobody can ever be asked
    /// about the device, or that nobody may be now. `snapshot` has passed a barrier, so that whoever led by then is the
    /// leader that this node knows.
    pub fn without_leader(&self, snapshot: &Snapshot, device: &DeviceId, mapping: &Mapping) -> Option<Found> {
        let scope = match served_scope(snapshot, mapping) {
            Ok(scope) => scope.no,
            // The leader may ask a hub.
            Err(_) if other_hub(snapshot, device, mapping).is_some() => return None,
            Err(problem) => return Some(Found::not_verified(problem, Duration::ZERO)),
        };
        let led = self.inner.raft.leadership()?;
        let found = self.inner.spent.lock().answer(led, scope, Instant::now())?;
        self.inner.metrics.answered_for_leader();
        Some(found)
    }

    /// Sends a report on to the leader, and notes where it says that nobody may be asked.
    ///
    /// # Errors
    /// As [`Reconciler::forward`].
    pub async fn send_on(&self, asked: ReportRequest) -> Result<ReportResponse, ApiError> {
        // Whoever leads by the time that the answer comes may be another one than has given it; and the time that it tells
        // has begun after this.
        let (led, sent) = (self.inner.raft.leadership(), Instant::now());
        let call = peer::ForwardRequest { call: Some(peer::forward_request::Call::Report(asked)) };
        let told = self.forward(call).await?;
        let Some(peer::forward_response::Answer::Report(answer)) = told.answer else {
            return Err(ApiError::NoQuorum { cause: "the leader gave no answer to the report".to_owned() });
        };
        if let (Some(led), Some(no_leave)) = (led, told.no_leave)
            && answer.finding() == ReportFinding::NotVerified
            && let (Ok(scope), Some(retry_after)) = (u16::try_from(no_leave.scope), no_leave.retry_after)
            && let Ok(retry_after) = Duration::try_from(retry_after)
        {
            let mut spent = self.inner.spent.lock();
            spent.note(led, ScopeNo(scope), &answer.problem, retry_after, sent);
        }
        Ok(answer)
    }
}

/// What a peer is told beside the answer to its report, so that it need not ask for each.
pub fn no_leave(found: &Found) -> Option<peer::NoLeave> {
    let scope = found.shut_scope()?;
    Some(peer::NoLeave { scope: scope.0.into(), retry_after: Some(duration_message(found.again_after)) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reconcile::Finding;

    const LED: Leadership = Leadership { term: 3, leader: 1 };
    const SCOPE: ScopeNo = ScopeNo(7);
    const MS: Duration = Duration::from_millis(1);

    fn told(retry_after: Duration) -> (Spent, Instant) {
        let (mut spent, now) = (Spent::default(), Instant::now());
        spent.note(LED, SCOPE, "the budget is spent", retry_after, now);
        (spent, now)
    }

    #[test]
    fn what_was_told_is_said_until_then_and_no_longer() {
        let (mut spent, now) = told(200 * MS);
        let found = spent.answer(LED, SCOPE, now + 50 * MS).unwrap();
        let Finding::NotVerified { problem, .. } = &found.finding else { panic!("{found:?}") };
        assert_eq!((problem.as_str(), found.again_after), ("the budget is spent", 150 * MS));
        assert_eq!(spent.answer(LED, SCOPE, now + 199 * MS).unwrap().again_after, MS);
        assert_eq!(spent.answer(LED, SCOPE, now + 200 * MS), None);
        assert_eq!(spent.answer(LED, ScopeNo(8), now), None);
    }

    #[test]
    fn the_leader_is_asked_again_long_before_a_long_time_is_over() {
        let (mut spent, now) = told(Duration::from_secs(3_600));
        let last = now + REMEMBER_MAX - MS;
        let left = Duration::from_secs(3_600) - (REMEMBER_MAX - MS);
        assert_eq!(spent.answer(LED, SCOPE, last).unwrap().again_after, left);
        assert_eq!(spent.answer(LED, SCOPE, now + REMEMBER_MAX), None);
    }

    #[test]
    fn another_term_or_leader_knows_nothing_of_it() {
        for other in [Leadership { term: 4, ..LED }, Leadership { leader: 2, ..LED }] {
            let (mut spent, now) = told(200 * MS);
            assert_eq!(spent.answer(other, SCOPE, now), None);
            spent.note(other, ScopeNo(8), "closed", 200 * MS, now);
            assert!(spent.answer(other, ScopeNo(8), now).is_some());
            assert_eq!(spent.answer(other, SCOPE, now), None, "the former leader told that");
        }
    }

    #[test]
    fn some_reports_are_sent_on_all_the_same() {
        let (mut spent, now) = told(200 * MS);
        let sent_on = (0..160).filter(|_| spent.answer(LED, SCOPE, now).is_none()).count();
        assert_eq!(sent_on, 10);
    }

    #[test]
    fn scopes_are_bounded_and_make_room_when_their_time_is_over() {
        let (mut spent, now) = (Spent::default(), Instant::now());
        for no in 0..=SCOPES_MAX {
            spent.note(LED, ScopeNo(u16::try_from(no).unwrap()), "spent", 200 * MS, now);
        }
        let last = ScopeNo(u16::try_from(SCOPES_MAX).unwrap());
        assert_eq!((spent.scopes.len(), spent.answer(LED, last, now)), (SCOPES_MAX, None));
        spent.note(LED, last, "spent", 200 * MS, now + 200 * MS);
        assert!(spent.answer(LED, last, now + 200 * MS).is_some());
    }
}
