//! Restricts the votes of a restarted node, because its disk may have been reverted to a snapshot.
//!
//! Such a node has lost entries that it acknowledged, and could elect a leader that lacks them. It cannot detect this
//! locally. Every restarted node therefore supports a candidate, including itself, only if no other voter reports a
//! newer log. Refusing a vote is always safe, and the voter with the newest log can still win.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_store::raft::LogId;
use futures_util::future::join_all;
use parking_lot::Mutex;

use super::machine::Raft;
use super::network::PeerLinks;
use super::read_index::ReadIndex;
use super::wire;

/// A voter that is silent for this long no longer blocks an election.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// Query interval while an election may be waiting for a voter's first report.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(20);
const REFRESH_INTERVAL: Duration = Duration::from_millis(200);

pub struct VoteGuard {
    reports: Mutex<BTreeMap<u64, Report>>,
    /// The first confirmed read proves that this node has all committed entries, and ends the restriction.
    reads: ReadIndex,
}

struct Report {
    /// Time of the last response, or of this node's start.
    at: Instant,
    log: VoterLog,
}

/// `Unknown` compares as newer than every log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum VoterLog {
    EndsAt(Option<LogId>),
    Unknown,
}

impl VoteGuard {
    /// Starts querying the other voters of the stored membership. A new node has none.
    pub(super) async fn start(raft: &Raft, links: Arc<PeerLinks>, reads: ReadIndex) -> Arc<Self> {
        let id = *raft.node_id();
        let voters = raft.with_raft_state(move |state| {
            let membership = state.membership_state.effective().membership();
            let others = membership.voter_ids().filter(|voter| *voter != id);
            others.filter_map(|voter| Some((voter, membership.get_node(&voter)?.peer_addr.clone()))).collect()
        });
        // An error means that Raft has stopped.
        let voters: BTreeMap<u64, String> = voters.await.unwrap_or_default();
        let reports =
            voters.keys().map(|voter| (*voter, Report { at: Instant::now(), log: VoterLog::Unknown }));
        let guard = Arc::new(Self { reports: Mutex::new(reports.collect()), reads });
        let shared = Arc::clone(&guard);
        tokio::spawn(async move {
            join_all(voters.iter().map(|(voter, addr)| shared.poll_voter(&links, *voter, addr))).await;
        });
        guard
    }

    /// Returns whether this node may support a candidate whose log ends at `last`.
    pub(super) fn allows_candidate(&self, last: Option<LogId>) -> bool {
        self.all_reports(|log| log <= VoterLog::EndsAt(last))
    }

    /// Returns false if a voter has entries of a later term. This node may have forgotten its vote in that term.
    pub(super) fn allows_leader(&self, term: u64) -> bool {
        self.all_reports(
            |log| !matches!(log, VoterLog::EndsAt(Some(last)) if last.committed_leader_id().term > term),
        )
    }

    fn all_reports(&self, accepts: impl Fn(VoterLog) -> bool) -> bool {
        !self.is_active()
            || self
                .reports
                .lock()
                .values()
                .all(|report| report.at.elapsed() >= SILENCE_MAX || accepts(report.log))
    }

    fn is_active(&self) -> bool {
        !cfg!(berth_break = "vote_guard") && self.reads.fresh_as_of().is_none()
    }

    async fn poll_voter(&self, links: &PeerLinks, voter: u64, addr: &str) {
        while self.is_active() {
            let hello = links.hello_member(voter, addr).await;
            let is_awaited = self.reports.lock().get_mut(&voter).is_some_and(|report| {
                if let Some(hello) = hello {
                    // Entries that arrive after the first report cannot have been lost by this node.
                    let log =
                        report.log.min(VoterLog::EndsAt(hello.last_log.as_ref().map(wire::from_position)));
                    *report = Report { at: Instant::now(), log };
                }
                report.log == VoterLog::Unknown && report.at.elapsed() < SILENCE_MAX
            });
            tokio::time::sleep(if is_awaited { RETRY_PAUSE } else { REFRESH_INTERVAL }).await;
        }
    }
}
