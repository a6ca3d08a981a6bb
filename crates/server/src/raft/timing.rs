//! How long Raft waits for what, and how much it lets wait.

use std::sync::Arc;
use std::time::Duration;

use openraft::{Config, SnapshotPolicy};

/// Entries of one AppendEntries request: with entries of 2 MiB the bytes decide, with small ones this.
const REQUEST_ENTRIES_MAX: u64 = 300;
/// Entries of one write to the log.
const APPEND_ENTRIES_MAX: u64 = 512;
/// Calls that may wait for Raft's own task. The grouper has at most four entries in flight; the rest are
/// reads, votes, membership and metrics.
const API_QUEUE_MAX: u64 = 1_024;
/// Notices that may wait for Raft's own task. It puts some there itself, and waits for room that only it could make: so there has
/// to be room for all ticks, of which each heartbeat brings five, of the longest time that a disk may stand still. Of the
/// shortest heartbeats it is half an hour, of the usual ones four.
const NOTICE_QUEUE_MAX: u64 = 1 << 21;
/// Commands that may wait for the state machine.
const MACHINE_QUEUE_MAX: u64 = 256;
/// Entries that a follower may lag before it gets a snapshot, if its log is still here. Far above what
/// accumulates between two checkpoints, so that a snapshot is sent when entries are gone and not before.
const LAG_ENTRIES_MAX: u64 = 1_000_000;
/// Entries kept behind a snapshot for followers that are a little late. They may be 2 MiB each.
pub const KEPT_ENTRIES: u64 = 256;
/// How long a snapshot may stand still on its way, and how long it may then take to be verified and installed.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(180);
/// Pauses between attempts to reach a peer: a restarted peer is found within 200 ms.
const BACKOFF: &str = "20ms 40ms ...200ms";

/// The timers that decide how soon a dead leader is replaced. All nodes of a cluster should agree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// How often the leader shows that it lives.
    pub heartbeat: Duration,
    /// The shortest silence after which a follower may stand for election.
    pub election_min: Duration,
    /// The longest. A follower first honours the leader's lease of this length, then waits its own
    /// turn: failover takes `election_max + (election_min..election_max)` and one round of voting.
    pub election_max: Duration,
    /// Extends election timeouts by the measured round trip. False if the operator set an election timer.
    pub adaptive: bool,
}

impl Default for Timing {
    /// Replaces a dead leader of a local network in 0.3 to 0.4 s.
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(40),
            election_min: Duration::from_millis(100),
            election_max: Duration::from_millis(200),
            adaptive: true,
        }
    }
}

impl Timing {
    /// Time without contact after which a node starts a pre-vote.
    ///
    /// `is_following` is true for the first attempt after a leader goes silent. `rank` is the node's position among the
    /// possible candidates. `jitter` is a random number from 0 to 1.
    pub(super) fn election_timeout(
        &self,
        is_following: bool,
        rank: usize,
        round_trip: Duration,
        jitter: f64,
    ) -> Duration {
        // An election takes two round trips. Candidates start that far apart to avoid a split vote.
        let election = if self.adaptive { 2 * round_trip } else { Duration::ZERO };
        let stagger = election.saturating_mul(u32::try_from(rank).unwrap_or(u32::MAX));
        let random = self.election_max.saturating_sub(self.election_min).mul_f64(jitter);
        let base = if is_following { self.lease() } else { self.election_min + election };
        base + stagger + random
    }

    /// The longest peer round trip that these timers suit.
    pub(super) fn round_trip_max(&self) -> Duration {
        // A vote must fit into the lease with time left for a disk sync. Fixed timers must cover a whole election.
        if self.adaptive { self.lease() * 3 / 4 } else { self.election_min / 2 }
    }

    /// How long a follower rejects candidates after hearing from its leader. Reads do not depend on it.
    fn lease(&self) -> Duration {
        self.election_max + self.election_min
    }

    /// openraft's configuration with these timers.
    ///
    /// # Errors
    /// What openraft finds wrong with them, such as heartbeats that are slower than elections.
    pub fn config(&self) -> Result<Arc<Config>, openraft::ConfigError> {
        let config = Config {
            cluster_name: "berth".to_owned(),
            heartbeat_interval: millis(self.heartbeat),
            // `election` replaces openraft's timer. openraft still uses the minimum as the timeout of vote requests
            // and the maximum as the lease, so both are as long as they can be without delaying failover.
            enable_elect: false,
            election_timeout_min: millis(self.lease()).saturating_sub(1),
            election_timeout_max: millis(self.lease()),
            enable_pre_vote: Some(true),
            // A node that was restarted asks for votes like any other: what it had applied may be behind.
            enable_leader_restore: Some(false),
            // A follower whose disk lost acknowledged entries comes back with a shorter log. Refusing that
            // would stop the leader, which has done nothing wrong; so the leader starts over with it.
            // What a quorum had accepted stays accepted.
            allow_log_reversion: Some(true),
            max_payload_entries: REQUEST_ENTRIES_MAX,
            max_append_entries: Some(APPEND_ENTRIES_MAX),
            api_channel_size: Some(API_QUEUE_MAX),
            notification_channel_size: Some(NOTICE_QUEUE_MAX),
            state_machine_channel_size: Some(MACHINE_QUEUE_MAX),
            // Checkpoints follow bytes and time, which the state machine knows; openraft counts entries.
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: KEPT_ENTRIES,
            replication_lag_threshold: LAG_ENTRIES_MAX,
            install_snapshot_timeout: millis(SNAPSHOT_TIMEOUT),
            backoff: BACKOFF.to_owned(),
            ..Config::default()
        };
        config.validate().map(Arc::new)
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn local_links_and_explicit_timers_add_no_delay() {
        let explicit = Timing { adaptive: false, ..Timing::default() };
        for (timing, round_trip) in [(Timing::default(), Duration::ZERO), (explicit, 150 * MS)] {
            assert_eq!(timing.election_timeout(true, 0, round_trip, 0.0), 300 * MS);
            assert_eq!(timing.election_timeout(true, 3, round_trip, 1.0), 400 * MS);
            assert_eq!(timing.election_timeout(false, 3, round_trip, 0.0), 100 * MS);
        }
    }

    #[test]
    fn slow_links_stagger_candidates() {
        let round_trip = 150 * MS;
        for is_following in [true, false] {
            let timeout =
                |rank, jitter| Timing::default().election_timeout(is_following, rank, round_trip, jitter);
            assert!(timeout(1, 0.0) > timeout(0, 1.0) + round_trip);
        }
    }
}
