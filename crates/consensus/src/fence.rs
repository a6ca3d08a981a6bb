//! Prevents two leaders from writing to Azure at the same time.
//!
//! Azure cannot recognize a deposed leader, and that leader may not know yet that it was replaced. So:
//!
//! - A leader starts a write only if a quorum acknowledged it within [`QUORUM_AGE_MAX`].
//! - Every write ends within [`WRITE_TIMEOUT`].
//! - A new leader waits longer than the sum of both before its first write.
//!
//! This assumes that the nodes' clocks run at about the same rate over a few seconds.
//!
//! In addition, write budgets start empty in each term. Writers read first and send the exact ETag, so a
//! retry detects a completed write.
//!
//! The fence also enforces the [`AzureHold`] of a restored cluster.

use std::sync::Arc;
use std::time::Duration;

use berth_store::machine::AzureHold;
use parking_lot::Mutex;

use crate::directory::Directory;
use crate::raft::{Clock, RaftNode};

/// Maximum age of the last quorum acknowledgement when a write starts.
pub const QUORUM_AGE_MAX: Duration = Duration::from_millis(500);
/// Time limit of one write, including all work in the Azure client.
pub const WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before a new leader's first write.
pub const NEW_LEADER_DELAY: Duration = Duration::from_millis(2_700);
/// Interval between leadership checks. The new leader's delay starts at the first check that sees it leading.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Retry delay if the required wait is unknown.
const RETRY_DELAY: Duration = Duration::from_secs(1);

const _: () =
    assert!(NEW_LEADER_DELAY.as_millis() > (QUORUM_AGE_MAX.as_millis() + WRITE_TIMEOUT.as_millis()));

/// Permission for one write, which must start immediately.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WritePermit {
    /// The write must complete or be aborted within this time.
    pub timeout: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FenceError {
    #[error("the leadership changed")]
    TermOver,
    /// This node may no longer be the leader.
    #[error("no quorum has answered the leader within the last {} ms", QUORUM_AGE_MAX.as_millis())]
    QuorumStale,
    /// The write is obsolete.
    #[error("the device was changed concurrently")]
    Superseded,
    /// A write by the previous leader may still be in flight.
    #[error("the leader is new and must wait another {} ms before it writes to Azure", .0.as_millis())]
    TooEarly(Duration),
    #[error("{0}")]
    OnHold(AzureHold),
}

impl FenceError {
    pub fn retry_after(self) -> Duration {
        match self {
            Self::TermOver | Self::QuorumStale | Self::Superseded | Self::OnHold(_) => RETRY_DELAY,
            Self::TooEarly(wait) => wait,
        }
    }
}

/// Every write to Azure must get a permit here immediately before it starts.
pub struct Fence {
    directory: Directory,
    raft: Arc<RaftNode>,
    clock: Arc<dyn Clock>,
    tracker: Mutex<TermTracker>,
}

impl Fence {
    pub fn new(directory: Directory, raft: Arc<RaftNode>, clock: Arc<dyn Clock>) -> Self {
        Self { directory, raft, clock, tracker: Mutex::default() }
    }

    /// Polls the leadership forever and calls `on_elected` when it finds that this node leads a new term.
    pub async fn watch(&self, on_elected: impl Fn(u64)) {
        loop {
            if let Some(term) = self.observe() {
                on_elected(term);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns a permit for a write in `term`.
    pub fn permit(&self, term: u64) -> Result<WritePermit, FenceError> {
        if let Some(hold) = self.directory.azure_hold() {
            return Err(FenceError::OnHold(hold));
        }
        let status = self.status();
        self.tracker.lock().permit(term, status, self.clock.monotonic())
    }

    /// Returns the rest of the new leader's delay in `term`, if any. During a hold, returns a retry delay.
    pub fn remaining_delay(&self, term: u64) -> Option<Duration> {
        if self.directory.azure_hold().is_some() {
            return Some(RETRY_DELAY);
        }
        let status = self.status();
        self.tracker.lock().remaining_delay(term, status, self.clock.monotonic())
    }

    fn observe(&self) -> Option<u64> {
        let status = self.status();
        self.tracker.lock().observe(status, self.clock.monotonic())
    }

    fn status(&self) -> LeaderStatus {
        let led_term = self.raft.term_and_quorum_age();
        LeaderStatus {
            term: led_term.map(|(term, _)| term),
            quorum_age: led_term.and_then(|(_, quorum_age)| quorum_age),
        }
    }
}

#[derive(Debug, Clone, Copy)]
struct LeaderStatus {
    /// The current term, if this node is the leader.
    term: Option<u64>,
    /// Time since the last quorum acknowledgement.
    quorum_age: Option<Duration>,
}

/// Tracks the term that this node leads, and when it first observed that term.
#[derive(Debug, Default)]
struct TermTracker {
    since: Option<(u64, Duration)>,
}

impl TermTracker {
    /// Records `status`. Returns the term if this node has just become its leader.
    fn observe(&mut self, status: LeaderStatus, now: Duration) -> Option<u64> {
        let known = self.since.map(|(term, _)| term);
        if status.term != known {
            self.since = status.term.map(|term| (term, now));
            return status.term;
        }
        None
    }

    /// Returns `None` if the delay has passed or this node does not lead `term`.
    fn remaining_delay(&mut self, term: u64, status: LeaderStatus, now: Duration) -> Option<Duration> {
        self.observe(status, now);
        let (_, since) = self.since.filter(|(led_term, _)| *led_term == term)?;
        let wait = NEW_LEADER_DELAY.saturating_sub(now.saturating_sub(since));
        Some(wait).filter(|wait| !wait.is_zero())
    }

    fn permit(&mut self, term: u64, status: LeaderStatus, now: Duration) -> Result<WritePermit, FenceError> {
        let wait = self.remaining_delay(term, status, now);
        if self.since.is_none_or(|(led_term, _)| led_term != term) {
            return Err(FenceError::TermOver);
        }
        if status.quorum_age.is_none_or(|age| age >= QUORUM_AGE_MAX) {
            return Err(FenceError::QuorumStale);
        }
        match wait {
            None => Ok(WritePermit { timeout: WRITE_TIMEOUT }),
            Some(wait) => Err(FenceError::TooEarly(wait)),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn leader(term: u64, quorum_age: Duration) -> LeaderStatus {
        LeaderStatus { term: Some(term), quorum_age: Some(quorum_age) }
    }

    #[test]
    fn leader_waits_at_start_of_every_term() {
        let (mut tracker, fresh, start) = (TermTracker::default(), MS * 40, Duration::from_secs(1_000));
        assert_eq!(tracker.observe(leader(3, fresh), start), Some(3));
        assert_eq!(tracker.observe(leader(3, fresh), start + MS), None, "a term is reported only once");
        let permit = Ok(WritePermit { timeout: WRITE_TIMEOUT });
        assert_eq!(tracker.permit(3, leader(3, fresh), start), Err(FenceError::TooEarly(NEW_LEADER_DELAY)));
        let last = start + NEW_LEADER_DELAY - MS;
        assert_eq!(tracker.permit(3, leader(3, fresh), last), Err(FenceError::TooEarly(MS)));
        assert_eq!(
            tracker.remaining_delay(3, leader(3, QUORUM_AGE_MAX), last),
            Some(MS),
            "independent of quorum age"
        );
        assert_eq!(tracker.remaining_delay(4, leader(3, fresh), last), None, "the node does not lead term 4");
        assert_eq!(tracker.remaining_delay(3, leader(3, fresh), last + MS), None);
        assert_eq!(tracker.permit(3, leader(3, fresh), last + MS), permit);
        // A new term restarts the delay and invalidates earlier terms.
        let now = start + Duration::from_secs(60);
        assert_eq!(tracker.permit(4, leader(5, fresh), now), Err(FenceError::TermOver));
        assert_eq!(tracker.permit(5, leader(5, fresh), now), Err(FenceError::TooEarly(NEW_LEADER_DELAY)));
        assert_eq!(tracker.permit(3, leader(5, fresh), now + NEW_LEADER_DELAY), Err(FenceError::TermOver));
        assert_eq!(tracker.permit(5, leader(5, fresh), now + NEW_LEADER_DELAY), permit);
        // A clock that goes backwards does not shorten the delay.
        assert!(tracker.permit(5, leader(5, fresh), now - MS).is_err());
    }

    #[test]
    fn follower_or_isolated_leader_gets_no_permit() {
        let (mut tracker, follower) = (TermTracker::default(), LeaderStatus { term: None, quorum_age: None });
        let late = Duration::from_secs(1_000);
        assert_eq!(tracker.permit(3, follower, late), Err(FenceError::TermOver));
        assert_eq!(tracker.observe(leader(3, MS), Duration::ZERO), Some(3));
        assert!(tracker.permit(3, leader(3, QUORUM_AGE_MAX - MS), late).is_ok());
        assert_eq!(tracker.permit(3, leader(3, QUORUM_AGE_MAX), late), Err(FenceError::QuorumStale));
        let unacknowledged = LeaderStatus { term: Some(3), quorum_age: None };
        assert_eq!(tracker.permit(3, unacknowledged, late), Err(FenceError::QuorumStale));
        assert_eq!(tracker.observe(follower, late), None);
        assert_eq!(tracker.permit(3, follower, late), Err(FenceError::TermOver));
    }

    /// A leader change between two nodes that share a clock. All times are in milliseconds.
    #[derive(Debug, Clone)]
    struct Failover {
        /// Time of the old leader's last quorum acknowledgement.
        last_ack: u64,
        /// Delay from `last_ack` to the election, and from the election until the new leader observes it.
        election_delays: (u64, u64),
        /// Delay from the election until the old leader learns of it.
        step_down_delay: u64,
        /// Start time and uncapped duration of each write. Both leaders attempt all of them.
        attempts: Vec<(u64, u64)>,
    }

    fn failover() -> impl Strategy<Value = Failover> {
        let attempts = prop::collection::vec((0..12_000u64, 0..6_000u64), 1..60);
        (3_000..6_000u64, (1..3_000u64, 0..100u64), 0..6_000u64, attempts).prop_map(
            |(last_ack, election_delays, step_down_delay, attempts)| Failover {
                last_ack,
                election_delays,
                step_down_delay,
                attempts,
            },
        )
    }

    /// Returns the start and end times of the permitted writes, for the old and the new leader.
    fn writes(scenario: &Failover) -> [Vec<(u64, u64)>; 2] {
        let ms = Duration::from_millis;
        let elected_at = scenario.last_ack + scenario.election_delays.0;
        let (mut first, mut second) = (TermTracker::default(), TermTracker::default());
        first.observe(leader(1, MS), Duration::ZERO);
        second.observe(leader(2, MS), ms(elected_at + scenario.election_delays.1));
        let mut written = [Vec::new(), Vec::new()];
        let mut attempts = scenario.attempts.clone();
        attempts.sort_unstable();
        for (at, duration) in attempts {
            let age = ms(at.saturating_sub(scenario.last_ack));
            let believes_it_leads = at < elected_at + scenario.step_down_delay;
            let status = if believes_it_leads {
                leader(1, age)
            } else {
                LeaderStatus { term: None, quorum_age: None }
            };
            if let Ok(permit) = first.permit(1, status, ms(at)) {
                written[0].push((at, at + duration.min(u64::try_from(permit.timeout.as_millis()).unwrap())));
            }
            if at >= elected_at + scenario.election_delays.1
                && let Ok(permit) = second.permit(2, leader(2, MS), ms(at))
            {
                written[1].push((at, at + duration.min(u64::try_from(permit.timeout.as_millis()).unwrap())));
            }
        }
        written
    }

    proptest! {
        #[test]
        fn no_two_leaders_write_at_the_same_time(scenario in failover()) {
            let [before, after] = writes(&scenario);
            for (start, end) in &before {
                for (from, to) in &after {
                    prop_assert!(end < from || to < start, "{start}-{end} overlaps {from}-{to}");
                }
            }
        }
    }

    #[test]
    fn failover_lets_both_leaders_write_in_turn() {
        let attempts = (0..120).map(|n| (n * 100, 5_000)).collect();
        let [before, after] = writes(&Failover {
            last_ack: 3_500,
            election_delays: (10, 40),
            step_down_delay: 5_000,
            attempts,
        });
        // The old leader writes from the end of its own delay until 500 ms after its last acknowledgement.
        assert_eq!((before.first(), before.last()), (Some(&(2_700, 4_700)), Some(&(3_900, 5_900))));
        assert_eq!(after.first(), Some(&(6_300, 8_300)));
    }
}
