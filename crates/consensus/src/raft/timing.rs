//! Raft's timers and queue limits.

use std::sync::Arc;
use std::time::Duration;

use openraft::{Config, SnapshotPolicy};

/// Maximum entries per AppendEntries request. Large entries reach the byte limit first.
const REQUEST_ENTRIES_MAX: u64 = 300;
/// Maximum entries per log write.
const APPEND_ENTRIES_MAX: u64 = 512;
/// Capacity of openraft's API queue. The grouper uses at most four slots. The rest are for reads, votes,
/// membership changes and metrics.
const API_QUEUE_MAX: u64 = 1_024;
/// Capacity of the state machine's command queue.
const MACHINE_QUEUE_MAX: u64 = 256;
/// Entries retained before a snapshot for slightly lagging followers. Each can be 2 MiB.
pub const KEPT_ENTRIES: u64 = 256;
/// Timeout for a stalled snapshot transfer, and again for verification and installation.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(180);
/// Reconnect backoff. The leader reaches a restarted peer within 200 ms.
const BACKOFF: &str = "20ms 40ms ...200ms";

/// The timers that determine failover time. All nodes should use the same values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Heartbeat interval.
    pub heartbeat: Duration,
    /// Minimum election timeout.
    pub election_min: Duration,
    /// Maximum election timeout. Failover takes `election_max + (election_min..election_max)` plus the
    /// election itself.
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

    /// Builds openraft's configuration. Fails if the timers are inconsistent, such as a heartbeat interval
    /// above the election timeout.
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
            // A restarted leader must not campaign before `vote_guard` allows it.
            enable_leader_restore: Some(false),
            // A follower whose disk lost acknowledged entries returns with a shorter log. By default that
            // stops the healthy leader. Replicate the entries again instead. Committed entries stay
            // committed.
            allow_log_reversion: Some(true),
            max_payload_entries: REQUEST_ENTRIES_MAX,
            max_append_entries: Some(APPEND_ENTRIES_MAX),
            api_channel_size: Some(API_QUEUE_MAX),
            state_machine_channel_size: Some(MACHINE_QUEUE_MAX),
            // Berth triggers checkpoints by bytes and time. openraft can only count entries.
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: KEPT_ENTRIES,
            install_snapshot_timeout: millis(SNAPSHOT_TIMEOUT),
            backoff: Some(BACKOFF.to_owned()),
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
