//! Metrics for lookups, writes, group commit and read index rounds.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use berth_edge::metrics::Histogram;
use berth_io::metrics_struct;
use prometheus_client::encoding::{EncodeMetric, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;

/// Bucket bounds for commands per entry and reads per round.
const SIZES: [u64; 11] = [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1_000];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LookupOutcome {
    Hit,
    /// The device does not exist.
    Unknown,
    /// The device is disabled, enrolling, unassigned or failed.
    Unavailable,
    /// The request is malformed or ambiguous.
    Refused,
}

metrics_struct! {
    pub struct WorkMetrics {
        lookups: Shared<LookupCounts> => "lookups", "Devices looked up, by outcome";
        routes: Counter => "route_lookups", "Routes looked up";
        writes: Counter => "writes_accepted", "Accepted write commands, including no-ops";
        devices: Counter => "writes_devices", "Devices in accepted write commands";
        writes_refused: Family<[(&'static str, &'static str); 1], Counter>
            => "writes_refused", "Write commands that were rejected or whose outcome is unknown";
        group_commands: Shared<Histogram> = size_histogram()
            => "write_group_commands", "Client commands per Raft log entry";
        read_rounds: Counter => "read_index_rounds", "Read index rounds for reads on this node";
        peer_reads: Counter
            => "read_index_asked", "Read index requests from other nodes that this node confirmed as leader";
        reads_per_round: Shared<Histogram> = size_histogram() => "read_index_sharers", "Reads per read index round";
    }
}

fn size_histogram() -> Shared<Histogram> {
    Shared(Arc::new(Histogram::new(&SIZES, 1.0)))
}

impl LookupOutcome {
    const ALL: [Self; 4] = [Self::Hit, Self::Unknown, Self::Unavailable, Self::Refused];

    fn name(self) -> &'static str {
        match self {
            Self::Hit => "hit",
            Self::Unknown => "unknown",
            Self::Unavailable => "unavailable",
            Self::Refused => "refused",
        }
    }
}

impl WorkMetrics {
    pub fn record_lookups(&self, outcome: LookupOutcome, devices: u64) {
        let [hit, unknown, unavailable, refused] = &self.lookups.0.counts;
        let counter = match outcome {
            LookupOutcome::Hit => hit,
            LookupOutcome::Unknown => unknown,
            LookupOutcome::Unavailable => unavailable,
            LookupOutcome::Refused => refused,
        };
        counter.fetch_add(devices, Ordering::Relaxed);
    }

    pub fn record_route_lookup(&self) {
        self.routes.inc();
    }

    /// Counts an accepted command and its devices.
    pub fn record_accepted_write(&self, devices: u64) {
        self.writes.inc();
        self.devices.inc_by(devices);
    }

    /// Counts a command that was rejected or has an unknown outcome. `reason` is the API error reason.
    pub fn record_failed_write(&self, reason: &'static str) {
        self.writes_refused.get_or_create(&[("reason", reason)]).inc();
    }

    /// Records the number of client commands in a log entry.
    pub fn record_group(&self, commands: u64) {
        self.group_commands.0.observe(commands);
    }

    /// Counts a read index round and the reads that shared it.
    pub fn record_read_round(&self, reads: u64) {
        self.read_rounds.inc();
        self.reads_per_round.0.observe(reads);
    }

    /// Counts a read index request that this leader confirmed for another node.
    pub fn record_peer_read(&self) {
        self.peer_reads.inc();
    }

    /// Returns local lookups plus other nodes' read index requests. Its growth measures the read load.
    pub fn total_reads(&self) -> u64 {
        let lookups: u64 = self.lookups.0.counts.iter().map(|counter| counter.load(Ordering::Relaxed)).sum();
        lookups.wrapping_add(self.peer_reads.get())
    }
}

/// Lookup counts by outcome. A `Family` would take a lock for each update.
#[derive(Debug, Default)]
struct LookupCounts {
    counts: [AtomicU64; LookupOutcome::ALL.len()],
}

impl EncodeMetric for LookupCounts {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> Result<(), fmt::Error> {
        for (outcome, count) in LookupOutcome::ALL.iter().zip(&self.counts) {
            let labels = [("outcome", outcome.name())];
            ConstCounter::new(count.load(Ordering::Relaxed)).encode(encoder.encode_family(&labels)?)?;
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Counter
    }
}

/// A metric that its owner shares with the registry.
#[derive(Debug, Default)]
struct Shared<M>(Arc<M>);

impl<M> Clone for Shared<M> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<M: EncodeMetric> EncodeMetric for Shared<M> {
    fn encode(&self, encoder: MetricEncoder<'_>) -> Result<(), fmt::Error> {
        self.0.encode(encoder)
    }

    fn metric_type(&self) -> MetricType {
        self.0.metric_type()
    }
}
