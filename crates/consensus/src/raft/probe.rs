//! Measures the links to the voters.
//!
//! A probe is a `Hello` call on the connection that carries votes, which keeps that connection open for the next
//! election. Unlike a heartbeat, a probe does not wait for the peer to sync its log.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::async_runtime::WatchReceiver;
use tokio::time::{Instant, MissedTickBehavior};

use super::heartbeats::is_quorum;
use super::machine::Raft;
use super::network::PeerLinks;
use super::timing::Timing;

/// Interval between probes of one voter. The `Hello` timeout bounds the probes in flight.
pub(super) const INTERVAL: Duration = Duration::from_millis(200);
/// Samples kept per link. Their minimum is the estimate, so a busy peer does not look like a slow link.
const SAMPLES: usize = 6;
/// A voter is unreachable after this long without a response.
const UNREACHABLE_AFTER: Duration = Duration::from_millis(1_500);
/// A link must be slow for this many probes in a row before the node warns. A busy machine delays them for a second or two.
const SLOW_SAMPLES_MIN: usize = 30;
/// Minimum interval between warnings about one link.
const WARN_INTERVAL: Duration = Duration::from_secs(300);

struct Link {
    samples: VecDeque<Duration>,
    /// Number of consecutive samples that were too slow for the timers.
    slow_samples: usize,
    last_response: Instant,
    last_warning: Option<Instant>,
}

impl Link {
    fn new() -> Self {
        Self { samples: VecDeque::new(), slow_samples: 0, last_response: Instant::now(), last_warning: None }
    }

    fn record(&mut self, sample: Duration) {
        self.samples.push_front(sample);
        self.samples.truncate(SAMPLES);
        self.last_response = Instant::now();
    }

    fn round_trip(&self) -> Duration {
        self.samples.iter().min().copied().unwrap_or_default()
    }

    fn is_reachable(&self) -> bool {
        self.last_response.elapsed() < UNREACHABLE_AFTER
    }

    fn warn_if_slow(&mut self, peer: u64, timing: &Timing) {
        let is_slow = self.samples.front().is_some_and(|sample| *sample > timing.round_trip_max());
        self.slow_samples = if is_slow { self.slow_samples + 1 } else { 0 };
        if self.slow_samples < SLOW_SAMPLES_MIN
            || self.last_warning.is_some_and(|at| at.elapsed() < WARN_INTERVAL)
        {
            return;
        }
        self.last_warning = Some(Instant::now());
        let ms = self.round_trip().as_millis();
        let fits_defaults = self.round_trip() <= Timing::default().round_trip_max();
        tracing::warn!(
            peer,
            "the Raft timers are too short for the {ms} ms round trip to node {peer}, so elections may be slow or fail; \
             on every node, {}set raft.election_min_ms = {} and raft.election_max_ms = {}",
            if fits_defaults { "remove the [raft] timers or " } else { "" },
            3 * ms,
            6 * ms,
        );
    }
}

/// Probes the other voters and updates [`super::network::LinkHealth`]. Runs until Raft's runtime shuts down.
pub(super) async fn run(raft: Raft, links: Arc<PeerLinks>, timing: Timing) {
    let id = *raft.node_id();
    let mut peers = BTreeMap::<u64, Link>::new();
    let mut voter_sets = Vec::new();
    let mut probes = FuturesUnordered::new();
    let mut ticks = tokio::time::interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = ticks.tick() => {
                let stored = Arc::clone(&raft.server_metrics().borrow_watched().membership_config);
                voter_sets.clone_from(stored.membership().get_joint_config());
                let is_probed = |peer: &u64| *peer != id && stored.membership().voter_ids().any(|voter| voter == *peer);
                peers.retain(|peer, _| is_probed(peer));
                for (&peer, node) in stored.membership().nodes().filter(|(peer, _)| is_probed(peer)) {
                    peers.entry(peer).or_insert_with(Link::new);
                    probes.push(probe(&links, peer, node.peer_addr.clone()));
                }
            }
            Some((peer, sample)) = probes.next() => {
                if let (Some(link), Some(sample)) = (peers.get_mut(&peer), sample) {
                    link.record(sample);
                    link.warn_if_slow(peer, &timing);
                }
            }
        }
        let slowest = peers.values().filter(|link| link.is_reachable()).map(Link::round_trip).max();
        let is_reachable = |voter| voter == id || peers.get(&voter).is_some_and(Link::is_reachable);
        let isolated = !is_quorum(&voter_sets, is_reachable);
        links.health().update(slowest.unwrap_or_default(), isolated);
    }
}

/// Returns the peer and its round trip, if it responded.
async fn probe(links: &PeerLinks, peer: u64, addr: String) -> (u64, Option<Duration>) {
    let sent_at = Instant::now();
    let responded = links.hello_member(peer, &addr).await.is_some();
    (peer, responded.then(|| sent_at.elapsed()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimate_ignores_spikes_and_follows_lasting_changes() {
        let (fast, slow) = (Duration::from_millis(1), Duration::from_millis(150));
        let mut link = Link::new();
        link.record(fast);
        for _ in 0..SAMPLES {
            assert_eq!(link.round_trip(), fast);
            link.record(slow);
        }
        assert_eq!(link.round_trip(), slow);
        link.record(fast);
        assert_eq!(link.round_trip(), fast);
    }

    #[test]
    fn short_delay_causes_no_warning() {
        let mut link = Link::new();
        let mut has_warned_after = |count, millis| {
            for _ in 0..count {
                link.record(Duration::from_millis(millis));
                link.warn_if_slow(1, &Timing::default());
            }
            link.last_warning.is_some()
        };
        assert!(!has_warned_after(2 * SAMPLES, 230) && !has_warned_after(100, 150));
        assert!(has_warned_after(SLOW_SAMPLES_MIN, 230));
    }
}
