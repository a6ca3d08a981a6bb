//! Raft and storage metrics. The [`super::Sampler`] sets the gauges at scrape time. The help texts below
//! describe each field.

use std::sync::atomic::AtomicU64;

use berth_edge::metrics::gauge_value;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};

type IntGauge = Gauge<i64>;
type FloatGauge = Gauge<f64, AtomicU64>;

#[derive(Debug, Default)]
pub struct RaftMetrics {
    pub term: IntGauge,
    pub is_leader: IntGauge,
    pub voters: IntGauge,
    pub learners: IntGauge,
    pub last_log_index: IntGauge,
    pub committed_index: IntGauge,
    pub applied_index: IntGauge,
    pub snapshot_index: IntGauge,
    pub purged_index: IntGauge,
    peer_lag: Family<[(&'static str, u64); 1], IntGauge>,
}

#[derive(Debug, Default)]
pub struct StoreMetrics {
    pub revision: IntGauge,
    pub devices: IntGauge,
    pub hubs: IntGauge,
    pub stamps: IntGauge,
    pub live_bytes: IntGauge,
    pub pages: IntGauge,
    pub pinned_roots: IntGauge,
    pub history_bytes: IntGauge,
    pub history_start_revision: IntGauge,
    pub history_start_seconds: IntGauge,
    pub disk_bytes: IntGauge,
    pub log_bytes: IntGauge,
    pub checkpoint_generation: IntGauge,
    pub checkpoint_age_seconds: FloatGauge,
    pub checkpoint_duration_seconds: FloatGauge,
    pub fell_back: Counter,
    pub rebuilt: Counter,
    pub scrubs: ScrubMetrics,
}

/// Counts integrity checks (scrubs).
#[derive(Debug, Clone, Default)]
pub struct ScrubMetrics {
    pub completed: Counter,
    pub damaged: Counter,
}

impl RaftMetrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let raft = Self::default();
        let registry = registry.sub_registry_with_prefix("raft");
        registry.register("term", "Current Raft term", raft.term.clone());
        registry.register("is_leader", "1 if this node is the leader, otherwise 0", raft.is_leader.clone());
        registry.register("voters", "Number of voters", raft.voters.clone());
        registry.register("learners", "Number of learners", raft.learners.clone());
        registry.register("last_log_index", "Index of the last log entry", raft.last_log_index.clone());
        registry.register(
            "committed_index",
            "Index of the last committed entry",
            raft.committed_index.clone(),
        );
        registry.register("applied_index", "Index of the last applied entry", raft.applied_index.clone());
        registry.register(
            "snapshot_index",
            "Index of the last checkpointed entry",
            raft.snapshot_index.clone(),
        );
        registry.register("purged_index", "Index of the last purged entry", raft.purged_index.clone());
        registry.register(
            "peer_lag_entries",
            "Replication lag of each peer in log entries (leader only)",
            raft.peer_lag.clone(),
        );
        raft
    }

    /// Replaces all lag samples with `(node ID, entries)` pairs.
    pub fn set_peer_lag(&self, lags: impl IntoIterator<Item = (u64, u64)>) {
        self.peer_lag.clear();
        for (node, lag) in lags {
            self.peer_lag.get_or_create(&[("node", node)]).set(gauge_value(lag));
        }
    }
}

impl StoreMetrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let store = Self::default();
        let registry = registry.sub_registry_with_prefix("store");
        let (bytes, seconds) = (Unit::Bytes, Unit::Seconds);
        registry.register("revision", "Revision visible to reads", store.revision.clone());
        registry.register("devices", "Number of devices", store.devices.clone());
        registry.register("hubs", "Number of hubs", store.hubs.clone());
        registry.register("stamps", "Number of stamps", store.stamps.clone());
        registry.register_with_unit(
            "live",
            "Size of all rows, excluding page overhead",
            bytes.clone(),
            store.live_bytes.clone(),
        );
        registry.register("pages", "Number of pages in memory", store.pages.clone());
        registry.register(
            "pinned_roots",
            "Snapshots pinned for lists, exports and watches",
            store.pinned_roots.clone(),
        );
        registry.register_with_unit(
            "history",
            "Size of the history",
            bytes.clone(),
            store.history_bytes.clone(),
        );
        let revision = store.history_start_revision.clone();
        registry.register(
            "history_start_revision",
            "The history holds every change after this revision",
            revision,
        );
        let time = store.history_start_seconds.clone();
        registry.register_with_unit(
            "history_start_timestamp",
            "Unix time at which the history starts",
            seconds.clone(),
            time,
        );
        registry.register_with_unit(
            "disk",
            "Size of the page store on disk",
            bytes.clone(),
            store.disk_bytes.clone(),
        );
        registry.register_with_unit("log", "Size of the Raft log on disk", bytes, store.log_bytes.clone());
        let generation = store.checkpoint_generation.clone();
        registry.register("checkpoint_generation", "Generation of the last checkpoint", generation);
        let age = store.checkpoint_age_seconds.clone();
        registry.register_with_unit("checkpoint_age", "Time since the last checkpoint", seconds.clone(), age);
        let duration = store.checkpoint_duration_seconds.clone();
        registry.register_with_unit(
            "checkpoint_duration",
            "Duration of the last checkpoint",
            seconds,
            duration,
        );
        let help = "Startups that used the previous checkpoint because the last one was corrupt";
        registry.register("fell_back", help, store.fell_back.clone());
        registry.register(
            "rebuilt",
            "Rebuilds of damaged pages from the log or a peer",
            store.rebuilt.clone(),
        );
        let help = "Completed integrity checks (scrubs) of memory and the last checkpoint";
        registry.register("scrubs", help, store.scrubs.completed.clone());
        let help = "Scrubs that found corruption in memory or on disk";
        registry.register("scrubs_damaged", help, store.scrubs.damaged.clone());
        store
    }
}
