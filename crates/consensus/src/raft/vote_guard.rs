//! Restricts whom a restarted node supports, because its disk may have been reverted to a snapshot.
//!
//! Such a node has lost entries and votes, and cannot detect this locally. It could elect a leader that lacks committed
//! entries, or give a deposed leader a quorum. Every restarted node therefore asks the other voters for their logs.
//! It supports no candidate with an older log than theirs, including itself, and no leader of an earlier term.
//!
//! Refusing is always safe, but the voter with the newest log may be unable to lead. A voter therefore blocks only for a
//! few seconds. After that, a reverted disk can fork the history, which `divergence` detects.
//!
//! Entries that a voter has applied are committed, so they block without a limit. This delays no election while all
//! disks are intact, because a node that lacks a committed entry cannot win one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use berth_edge::tasks::{Task, Tasks};
use berth_proto::internal as pb;
use berth_store::raft::LogId;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::machine::Raft;
use super::network::PeerLinks;
use super::read_index::ReadIndex;
use super::wire;

/// A voter stops blocking after it has been silent, or unable to reach a quorum, for this long.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// Any other voter has this long to win. It may be stuck on its disk, or its links may be too slow for votes.
const BLOCK_MAX: Duration = Duration::from_secs(6);
/// Query interval while an election may be waiting for a voter's first report.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(20);
const REFRESH_INTERVAL: Duration = Duration::from_millis(200);
/// An election counts as blocked after candidates were refused for this long, without a pause of this length.
const BLOCKED_AFTER: Duration = Duration::from_secs(1);

pub struct VoteGuard {
    reports: Mutex<BTreeMap<u64, Report>>,
    refusals: Mutex<Option<Refusals>>,
    /// The first confirmed read shows that this node has caught up with a leader, and ends the restriction.
    reads: ReadIndex,
}

struct Report {
    /// Time of the last response, or of this node's start.
    at: Instant,
    /// Start of the voter's time to win: its first response, or the last time that this node had no quorum.
    since: Instant,
    log: VoterLog,
    applied: Option<LogId>,
    is_isolated: bool,
    has_leader: bool,
}

/// `Unknown` compares as newer than every log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum VoterLog {
    EndsAt(Option<LogId>),
    Unknown,
}

/// Consecutive refusals of candidates because of one voter.
#[derive(Clone, Copy)]
struct Refusals {
    voter: u64,
    first: Instant,
    last: Instant,
}

impl Report {
    fn new(now: Instant) -> Self {
        Self {
            at: now,
            since: now,
            log: VoterLog::Unknown,
            applied: None,
            is_isolated: false,
            has_leader: false,
        }
    }

    fn update(&mut self, hello: &pb::HelloResponse, now: Instant) {
        if self.log == VoterLog::Unknown {
            self.since = now;
        }
        // Entries that arrive after the first report cannot have been lost by this node.
        self.log = self.log.min(VoterLog::EndsAt(hello.last_log.as_ref().map(wire::from_position)));
        self.applied = self.applied.max(hello.applied.as_ref().map(wire::from_position));
        (self.at, self.is_isolated, self.has_leader) = (now, hello.isolated, hello.leader.is_some());
    }

    /// Returns the log that a candidate or a leader must match.
    fn required(&self, now: Instant) -> VoterLog {
        let limit = if self.is_isolated { SILENCE_MAX } else { BLOCK_MAX };
        let applied = VoterLog::EndsAt(self.applied);
        if now - self.at < SILENCE_MAX && now - self.since < limit { self.log.max(applied) } else { applied }
    }
}

impl VoteGuard {
    /// Starts querying the other voters of the stored membership. A new node has none.
    pub(super) async fn start(
        raft: &Raft,
        links: Arc<PeerLinks>,
        reads: ReadIndex,
        tasks: &mut Tasks,
    ) -> Arc<Self> {
        let id = *raft.node_id();
        let voters = raft.with_raft_state(move |state| {
            let membership = state.membership_state.effective().membership();
            let others = membership.voter_ids().filter(|voter| *voter != id);
            others.filter_map(|voter| Some((voter, membership.get_node(&voter)?.peer_addr.clone()))).collect()
        });
        // An error means that Raft has stopped.
        let voters: BTreeMap<u64, String> = voters.await.unwrap_or_default();
        let reports = voters.keys().map(|voter| (*voter, Report::new(Instant::now())));
        let guard =
            Arc::new(Self { reports: Mutex::new(reports.collect()), refusals: Mutex::default(), reads });
        let poll = Task::restartable((Arc::clone(&guard), links, voters), async |(guard, links, voters)| {
            join_all(voters.iter().map(|(voter, addr)| guard.poll_voter(&links, *voter, addr))).await;
        });
        tasks.spawn("vote-guard", poll);
        guard
    }

    /// Returns whether this node may support a candidate whose log ends at `last`.
    pub(super) fn allows_candidate(&self, last: Option<LogId>) -> bool {
        let Some((log, voter)) = self.newest_required().filter(|(log, _)| *log > VoterLog::EndsAt(last))
        else {
            return true;
        };
        if log != VoterLog::Unknown {
            let (mut refusals, now) = (self.refusals.lock(), Instant::now());
            let earlier =
                refusals.filter(|earlier| earlier.voter == voter && now - earlier.last < BLOCKED_AFTER);
            *refusals =
                Some(Refusals { voter, first: earlier.map_or(now, |earlier| earlier.first), last: now });
        }
        false
    }

    /// Returns false if a voter has, or may have, entries of a later term. This node may have forgotten that term.
    pub(super) fn allows_leader(&self, term: u64) -> bool {
        self.newest_required().is_none_or(|(log, _)| match log {
            VoterLog::EndsAt(last) => last.is_none_or(|last| last.committed_leader_id().term <= term),
            VoterLog::Unknown => false,
        })
    }

    /// Returns the voter whose newer log keeps this node from supporting any candidate.
    pub(super) fn blocking_voter(&self) -> Option<u64> {
        let Refusals { voter, first, last } = (*self.refusals.lock())?;
        // If the voter follows a leader, no election is needed. This node only fails to reach that leader.
        let follows_leader = self.reports.lock().get(&voter).is_some_and(|report| {
            report.has_leader && !report.is_isolated && report.at.elapsed() < SILENCE_MAX
        });
        let is_blocked = last - first >= BLOCKED_AFTER && last.elapsed() < BLOCKED_AFTER;
        (is_blocked && !follows_leader && self.is_active()).then_some(voter)
    }

    /// Returns the newest log that any voter requires, and that voter.
    fn newest_required(&self) -> Option<(VoterLog, u64)> {
        if !self.is_active() {
            return None;
        }
        let (reports, now) = (self.reports.lock(), Instant::now());
        reports.iter().map(|(voter, report)| (report.required(now), *voter)).max()
    }

    fn is_active(&self) -> bool {
        self.reads.fresh_as_of().is_none()
    }

    async fn poll_voter(&self, links: &PeerLinks, voter: u64, addr: &str) {
        while self.is_active() {
            let hello = links.hello_member(voter, addr).await;
            let is_awaited = self.reports.lock().get_mut(&voter).is_some_and(|report| {
                let now = Instant::now();
                if let Some(hello) = &hello {
                    report.update(hello, now);
                }
                if links.health().is_isolated() {
                    report.since = now;
                }
                report.required(now) == VoterLog::Unknown
            });
            tokio::time::sleep(if is_awaited { RETRY_PAUSE } else { REFRESH_INTERVAL }).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use berth_store::raft::log_id;

    use super::*;

    #[test]
    fn only_applied_entries_block_without_limit() {
        let start = Instant::now();
        let (last, applied) = (log_id(2, 9), log_id(2, 7));
        let at = |seconds| start + Duration::from_secs(seconds);
        // The voter responds once a second, from the start until `responds_until`.
        let required = |isolated, responds_until, now| {
            let [last_log, applied] = [last, applied].map(|id| Some(wire::position(&id)));
            let hello = pb::HelloResponse { last_log, applied, isolated, ..Default::default() };
            let mut report = Report::new(start);
            (0..=responds_until).for_each(|second| report.update(&hello, at(second)));
            report.required(at(now))
        };
        let [last, applied] = [last, applied].map(|id| VoterLog::EndsAt(Some(id)));
        assert!(required(false, 0, 2) == last && required(false, 0, 3) == applied, "a silent voter");
        assert!(required(true, 2, 2) == last && required(true, 3, 3) == applied, "an isolated voter");
        assert!(
            required(false, 5, 5) == last && required(false, 6, 6) == applied,
            "a voter that does not win"
        );
        let unknown = Report::new(start);
        assert!(
            unknown.required(at(2)) == VoterLog::Unknown && unknown.required(at(3)) == VoterLog::EndsAt(None)
        );
    }
}
