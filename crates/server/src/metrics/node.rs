//! Raft and storage metrics. The [`super::Sampler`] sets the gauges at scrape time.

use std::sync::atomic::AtomicU64;

use berth_edge::metrics::gauge_value;
use berth_io::metrics_struct;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

type FloatGauge = Gauge<f64, AtomicU64>;

metrics_struct! {
    pub struct RaftMetrics {
        pub term: Gauge => "raft_term", "Current Raft term";
        pub is_leader: Gauge => "raft_is_leader", "1 if this node is the leader, otherwise 0";
        pub voters: Gauge => "raft_voters", "Number of voters";
        pub learners: Gauge => "raft_learners", "Number of learners";
        pub last_log_index: Gauge => "raft_last_log_index", "Index of the last log entry";
        pub committed_index: Gauge => "raft_committed_index", "Index of the last committed entry";
        pub applied_index: Gauge => "raft_applied_index", "Index of the last applied entry";
        pub snapshot_index: Gauge => "raft_snapshot_index", "Index of the last checkpointed entry";
        pub purged_index: Gauge => "raft_purged_index", "Index of the last purged entry";
        peer_lag: Family<[(&'static str, u64); 1], Gauge>
            => "raft_peer_lag_entries", "Replication lag of each peer in log entries (leader only)";
    }
}

metrics_struct! {
    pub struct StoreMetrics {
        pub revision: Gauge => "store_revision", "Revision visible to reads";
        pub devices: Gauge => "store_devices", "Number of devices";
        pub hubs: Gauge => "store_hubs", "Number of hubs";
        pub stamps: Gauge => "store_stamps", "Number of stamps";
        pub live_bytes: Gauge => "store_live" in Bytes, "Size of all rows, excluding page overhead";
        pub pages: Gauge => "store_pages", "Number of pages in memory";
        pub pinned_roots: Gauge => "store_pinned_roots", "Snapshots pinned for lists, exports and watches";
        pub history_bytes: Gauge => "store_history" in Bytes, "Size of the history";
        pub history_start_revision: Gauge
            => "store_history_start_revision", "The history holds every change after this revision";
        pub history_start_seconds: Gauge
            => "store_history_start_timestamp" in Seconds, "Unix time at which the history starts";
        pub disk_bytes: Gauge => "store_disk" in Bytes, "Size of the page store on disk";
        pub log_bytes: Gauge => "store_log" in Bytes, "Size of the Raft log on disk";
        pub checkpoint_generation: Gauge => "store_checkpoint_generation", "Generation of the last checkpoint";
        pub checkpoint_age_seconds: FloatGauge
            => "store_checkpoint_age" in Seconds, "Time since the last checkpoint";
        pub checkpoint_duration_seconds: FloatGauge
            => "store_checkpoint_duration" in Seconds, "Duration of the last checkpoint";
        pub fell_back: Counter
            => "store_fell_back", "Startups that used the previous checkpoint because the last one was corrupt";
        pub rebuilt: Counter => "store_rebuilt", "Rebuilds of damaged pages from the log or a peer";
    }
}

metrics_struct! {
    #[derive(Clone)]
    pub struct ScrubMetrics {
        pub completed: Counter
            => "store_scrubs", "Completed integrity checks (scrubs) of memory and the last checkpoint";
        pub damaged: Counter => "store_scrubs_damaged", "Scrubs that found corruption in memory or on disk";
    }
}

impl RaftMetrics {
    /// Replaces all lag samples with `(node ID, entries)` pairs.
    pub fn set_peer_lag(&self, lags: impl IntoIterator<Item = (u64, u64)>) {
        self.peer_lag.clear();
        for (node, lag) in lags {
            self.peer_lag.get_or_create(&[("node", node)]).set(gauge_value(lag));
        }
    }
}
