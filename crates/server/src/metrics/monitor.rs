//! Exports the latest [`Observation`] and the duration of log syncs.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use berth_edge::metrics::{Histogram, gauge_value};
use berth_proto::v1;
use berth_store::disk::FreeSpace;
use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeGaugeValue, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;

const MS: u64 = 1_000_000;
const SYNC_BOUNDS_NANOS: [u64; 11] =
    [MS / 2, MS, 2 * MS, 5 * MS, 10 * MS, 25 * MS, 50 * MS, 100 * MS, 250 * MS, 1_000 * MS, 10_000 * MS];

/// The cluster's health as one node sees it. The default describes a node that is starting.
#[derive(Debug, Default)]
pub struct Observation {
    pub serving_reads: bool,
    pub serving_writes: bool,
    pub has_quorum: bool,
    pub leader_changes: u64,
    pub since_leader_change: Option<Duration>,
    pub disk: Option<FreeSpace>,
    /// All members, including this node.
    pub nodes: Vec<NodeHealth>,
    /// Hubs, then stamps. Each group starts with its fullest entry.
    pub places: Vec<v1::PlaceFill>,
    pub limits: Vec<LimitUsage>,
    pub migrations: Vec<v1::MigrationSummary>,
    pub conditions: Vec<v1::Condition>,
}

/// A count that grows with ordinary use, and its limit.
#[derive(Debug, Default)]
pub struct LimitUsage {
    pub name: &'static str,
    pub used: u64,
    pub max: u64,
    pub fix: &'static str,
}

#[derive(Debug, Default)]
pub struct NodeHealth {
    pub id: u64,
    pub name: String,
    pub peer_addr: String,
    pub is_local: bool,
    pub is_voter: bool,
    /// Time since the last response. Set only if the node is unreachable.
    pub unreachable_for: Option<Duration>,
    /// True if the node responds, but its own calls reach no quorum. Never set for this node.
    pub is_isolated: bool,
    /// True if the node has stopped because of a fork. Never set for this node.
    pub is_forked: bool,
    /// The node reports that its client runtime makes no progress.
    pub is_stalled: bool,
    /// The node's clock minus the local clock.
    pub clock_offset_ms: Option<i64>,
    /// Free bytes, and the free bytes that writes need.
    pub space: Option<(u64, u64)>,
    pub security: Option<v1::NodeSecurity>,
}

/// Clones share state.
#[derive(Debug, Clone)]
pub struct MonitorMetrics {
    latest: Arc<Mutex<Observation>>,
    log_syncs: Arc<Histogram>,
}

impl MonitorMetrics {
    pub(super) fn new() -> Self {
        Self { latest: Arc::default(), log_syncs: Arc::new(Histogram::new(&SYNC_BOUNDS_NANOS, 1e-9)) }
    }

    pub fn publish(&self, observation: Observation) {
        *self.latest.lock() = observation;
    }

    pub fn record_log_sync(&self, duration: Duration) {
        self.log_syncs.observe(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX));
    }

    pub(super) fn add_example_samples(&self) {
        let members = [("example".to_owned(), 0)].into();
        let security =
            Some(v1::NodeSecurity { certificates: vec![Default::default()], ..Default::default() });
        self.publish(Observation {
            has_quorum: true,
            disk: Some(FreeSpace { free_bytes: 0, total_bytes: 0 }),
            nodes: vec![
                NodeHealth { is_local: true, space: Some((0, 0)), security, ..NodeHealth::default() },
                NodeHealth { clock_offset_ms: Some(0), ..NodeHealth::default() },
            ],
            places: vec![v1::PlaceFill { capacity: Some(0), ..Default::default() }],
            limits: vec![LimitUsage { max: 1, ..LimitUsage::default() }],
            migrations: vec![v1::MigrationSummary { members, ..Default::default() }],
            conditions: vec![v1::Condition::default()],
            ..Observation::default()
        });
    }
}

impl Collector for MonitorMetrics {
    fn encode(&self, mut out: DescriptorEncoder<'_>) -> fmt::Result {
        let help = "Time from appending entries to the Raft log until they are synced.";
        self.log_syncs.encode(out.encode_descriptor(
            "log_sync_seconds",
            help,
            None,
            MetricType::Histogram,
        )?)?;
        let latest = self.latest.lock();
        encode_node(&mut out, &latest)?;
        encode_peers(&mut out, &latest)?;
        // A node without a quorum would hide the current figures of other nodes behind outdated ones.
        if latest.has_quorum { encode_fleet(&mut out, &latest) } else { Ok(()) }
    }
}

fn encode_node(out: &mut DescriptorEncoder<'_>, latest: &Observation) -> fmt::Result {
    let serving = [("reads", latest.serving_reads), ("writes", latest.serving_writes)];
    let help = "1 if linearizable reads, or writes, can succeed through this node, otherwise 0.";
    gauge(out, "serving", help, serving.map(|(of, serves)| ([("of", of)], i64::from(serves))))?;
    let help = "1 if a quorum has recently confirmed this node's state, otherwise 0.";
    gauge(out, "raft_has_quorum", help, [([], i64::from(latest.has_quorum))])?;
    let help = "Leader changes that this node has seen.";
    let changes = out.encode_descriptor("raft_leader_changes", help, None, MetricType::Counter)?;
    ConstCounter::new(latest.leader_changes).encode(changes)?;
    let free = latest.disk.iter().map(|disk| ([], gauge_value(disk.free_bytes)));
    gauge(out, "disk_free_bytes", "Free space on the file system of the data directory.", free)?;
    let size = latest.disk.iter().map(|disk| ([], gauge_value(disk.total_bytes)));
    gauge(out, "disk_size_bytes", "Size of the file system of the data directory.", size)?;
    let space = latest.nodes.iter().filter(|node| node.is_local).filter_map(|node| node.space);
    let needed = space.map(|(_, needed)| ([], gauge_value(needed)));
    gauge(out, "disk_needed_bytes", "Free space that this node needs to accept writes.", needed)?;
    let security = latest.nodes.iter().filter(|node| node.is_local).filter_map(|node| node.security.as_ref());
    let certificates = security.flat_map(|security| &security.certificates);
    let expiries =
        certificates.clone().map(|certificate| ([("of", &*certificate.kind)], certificate.seconds_left));
    gauge(
        out,
        "certificate_expiry_seconds",
        "Time until the TLS certificate expires; negative after that.",
        expiries,
    )?;
    let warnings = certificates.map(|certificate| {
        (
            [("of", &*certificate.kind)],
            berth_auth::tls::Validity::warning_seconds(certificate.lifetime_seconds),
        )
    });
    gauge(
        out,
        "certificate_warning_seconds",
        "Time before its expiry from which the certificate is overdue.",
        warnings,
    )?;
    let mut counts = BTreeMap::<_, i64>::new();
    for condition in &latest.conditions {
        *counts.entry([("kind", condition.kind.as_str())]).or_default() += 1;
    }
    gauge(out, "condition", "Number of problems that the cluster status of this node lists.", counts)
}

fn encode_peers(out: &mut DescriptorEncoder<'_>, latest: &Observation) -> fmt::Result {
    let peers = latest.nodes.iter().filter(|node| !node.is_local).map(|node| ([("peer", &*node.name)], node));
    let reachable = peers.clone().map(|(labels, node)| (labels, i64::from(node.unreachable_for.is_none())));
    gauge(
        out,
        "peer_reachable",
        "0 if the peer has not responded for three seconds, otherwise 1.",
        reachable,
    )?;
    #[allow(clippy::cast_precision_loss, reason = "offsets are far below 2^53 ms")]
    let offsets = peers.filter_map(|(labels, node)| Some((labels, node.clock_offset_ms? as f64 / 1e3)));
    gauge(out, "peer_clock_offset_seconds", "The peer's clock minus this node's clock.", offsets)
}

fn encode_fleet(out: &mut DescriptorEncoder<'_>, latest: &Observation) -> fmt::Result {
    let places = |value: fn(&v1::PlaceFill) -> Option<u64>| {
        latest.places.iter().filter_map(move |place| {
            Some(([("kind", &*place.kind), ("place", &*place.name)], gauge_value(value(place)?)))
        })
    };
    let help = "Devices in each of the 500 fullest hubs and the 500 fullest stamps.";
    gauge(out, "place_devices", help, places(|place| Some(place.devices)))?;
    let help = "Capacity that migrations have reserved in a hub or stamp.";
    gauge(out, "place_reserved", help, places(|place| Some(place.reserved)))?;
    let help = "Hard capacity of a hub or stamp; Azure's limit for a hub that has none.";
    gauge(out, "place_capacity", help, places(|place| place.capacity))?;
    #[allow(clippy::cast_precision_loss, reason = "counts are far below 2^53")]
    let ratios =
        latest.limits.iter().map(|limit| ([("limit", limit.name)], limit.used as f64 / limit.max as f64));
    gauge(
        out,
        "limit_used_ratio",
        "Used share of each limit on a count that grows with ordinary use.",
        ratios,
    )?;
    let ids: Vec<_> = latest.migrations.iter().map(|migration| migration.id.to_string()).collect();
    let members = latest.migrations.iter().zip(&ids).flat_map(|(migration, id)| {
        migration.members.iter().map(move |(state, count)| {
            ([("migration", &**id), ("phase", &*migration.phase), ("member", &**state)], gauge_value(*count))
        })
    });
    gauge(out, "migration_members", "Members of each open migration, by state.", members)
}

fn gauge<'a, const N: usize>(
    out: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    samples: impl IntoIterator<Item = ([(&'static str, &'a str); N], impl EncodeGaugeValue)>,
) -> fmt::Result {
    let mut family = out.encode_descriptor(name, help, None, MetricType::Gauge)?;
    samples.into_iter().try_for_each(|(labels, value)| match N {
        0 => family.encode_gauge(&value),
        _ => family.encode_family(&labels)?.encode_gauge(&value),
    })
}
