//! Gathers the metrics of all parts of a node. A [`Sampler`] reads current state at scrape time.

mod monitor;
mod node;

use std::fmt;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use berth_consensus::metrics::WorkMetrics;
use berth_edge::audit::AuditMetrics;
use berth_edge::listener::{ClientEdge, Limits};
use berth_edge::metrics::MetricsRegistry;
use berth_reconcile::ReconcileMetrics;
use berth_reconcile::hook::HookMetrics;
use parking_lot::RwLock;
use prometheus_client::metrics::info::Info;

pub use monitor::{LimitUsage, MonitorMetrics, NodeHealth, Observation};
pub use node::{RaftMetrics, ScrubMetrics, StoreMetrics};

/// Updates gauges just before a scrape.
pub type Sampler = Box<dyn Fn(&Metrics) + Send + Sync>;

/// All metrics of a node.
pub struct Metrics {
    pub registry: MetricsRegistry,
    sampler: RwLock<Option<Sampler>>,
    pub work: Arc<WorkMetrics>,
    pub reconcile: Arc<ReconcileMetrics>,
    pub hook: Arc<HookMetrics>,
    pub monitor: MonitorMetrics,
    pub raft: RaftMetrics,
    pub store: StoreMetrics,
    pub scrubs: ScrubMetrics,
    pub audit: AuditMetrics,
}

impl Metrics {
    pub fn new(started: SystemTime) -> Arc<Self> {
        let registry = MetricsRegistry::new(started);
        let build = Info::new([("version", env!("CARGO_PKG_VERSION"))]);
        registry.register(|berth| berth.register("build", "Build information", build));
        let monitor = MonitorMetrics::new();
        registry.register(|berth| berth.register_collector(Box::new(monitor.clone())));
        Arc::new(Self {
            sampler: RwLock::new(None),
            work: Arc::new(registry.register(WorkMetrics::register)),
            reconcile: Arc::new(registry.register(ReconcileMetrics::register)),
            hook: Arc::new(registry.register(HookMetrics::register)),
            monitor,
            raft: registry.register(RaftMetrics::register),
            store: registry.register(StoreMetrics::register),
            scrubs: registry.register(ScrubMetrics::register),
            audit: registry.register(AuditMetrics::register),
            registry,
        })
    }

    /// Creates metrics with a sample in every family, for the reference page. The encoder omits empty families.
    #[doc(hidden)]
    pub fn example(limits: &Limits) -> Arc<Self> {
        let metrics = Self::new(UNIX_EPOCH);
        metrics.work.record_failed_write("example");
        metrics.reconcile.record_azure_call("example", "example");
        metrics.reconcile.set_budget_left("example", 0);
        metrics.reconcile.record_ignored_listing("example");
        metrics.reconcile.record_sweep("example", 0);
        metrics.reconcile.sample(0);
        metrics.reconcile.set_drift(&std::collections::BTreeMap::new());
        metrics.hook.record_call("example");
        metrics
            .registry
            .register_collector(crate::backup::state::ScheduleState::new(String::new(), Default::default()));
        metrics.monitor.add_example_samples();
        metrics.raft.set_peer_lag([(1, 0)]);
        ClientEdge::add_example_samples(limits, &metrics.registry);
        metrics
    }

    /// Replaces the sampler.
    pub fn set_sampler(&self, sampler: Sampler) {
        *self.sampler.write() = Some(sampler);
    }

    /// Runs the sampler and encodes all metrics. An error indicates a bug.
    pub fn text(&self) -> Result<String, fmt::Error> {
        if let Some(sampler) = &*self.sampler.read() {
            sampler(self);
        }
        self.registry.text()
    }
}

impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Metrics").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use berth_consensus::metrics::LookupOutcome;

    use super::*;
    use crate::config::{Config, Settings};

    #[test]
    fn example_includes_every_registered_metric() {
        let metrics = Metrics::example(&Config::from_settings(Settings::default()).unwrap().limits);
        let text = metrics.text().unwrap();
        // The registry has no iterator. Only its debug output lists empty families.
        let registry = format!("{:?}", metrics.registry);
        let descriptors: Vec<_> = registry.split("help: \"").skip(1).collect();
        assert!(!descriptors.is_empty());
        for descriptor in descriptors {
            let (help, _) = descriptor.split_once('"').unwrap();
            assert!(text.contains(help), "add a sample to `Metrics::example` for: {help}");
        }
    }

    #[test]
    fn text_contains_samples_and_eof_marker() {
        let metrics = Metrics::new(UNIX_EPOCH);
        metrics.work.record_lookups(LookupOutcome::Hit, 3);
        metrics.work.record_lookups(LookupOutcome::Unknown, 1);
        metrics.work.record_accepted_write(10);
        metrics.work.record_failed_write("CAPACITY_EXHAUSTED");
        metrics.work.record_read_round(40);
        metrics.reconcile.record_azure_call("get registration", "ok");
        metrics.reconcile.set_budget_left("0ne00112233", 49);
        metrics.reconcile.record_joined_report();
        metrics.reconcile.record_malformed_rows(2);
        metrics.reconcile.record_sweep("all", 1_000);
        metrics.reconcile.sample(61_000);
        metrics.hook.record_call("placed");
        metrics.reconcile.set_drift(&[(berth_core::reconcile::DriftClass::Pending, 3)].into());
        metrics.set_sampler(Box::new(|metrics| {
            metrics.store.devices.set(7);
            metrics.raft.set_peer_lag([(2, 5)]);
        }));
        let text = metrics.text().unwrap();
        for line in [
            "berth_lookups_total{outcome=\"hit\"} 3",
            "berth_lookups_total{outcome=\"unknown\"} 1",
            "berth_writes_accepted_total 1",
            "berth_writes_devices_total 10",
            "berth_writes_refused_total{reason=\"CAPACITY_EXHAUSTED\"} 1",
            "berth_read_index_sharers_bucket{le=\"64.0\"} 1",
            "berth_azure_calls_total{operation=\"get registration\",outcome=\"ok\"} 1",
            "berth_azure_budget_left{place=\"0ne00112233\"} 49",
            "berth_reconcile_flights_joined_total 1",
            "berth_azure_odd_rows_total 2",
            "berth_reconcile_sweep_age_seconds{of=\"all\"} 60",
            "berth_hook_allocations_total{outcome=\"placed\"} 1",
            "berth_reconcile_drift{class=\"PENDING\"} 3",
            "berth_store_devices 7",
            "berth_raft_peer_lag_entries{node=\"2\"} 5",
            concat!("berth_build_info{version=\"", env!("CARGO_PKG_VERSION"), "\"} 1"),
            "process_start_time_seconds 0.0",
        ] {
            assert!(text.lines().any(|actual| actual == line), "{line} is missing in:\n{text}");
        }
        assert!(text.ends_with("# EOF\n"));
    }

    #[test]
    fn removed_peer_has_no_lag_metric() {
        let metrics = Metrics::new(UNIX_EPOCH);
        metrics.raft.set_peer_lag([(2, 5), (3, 0)]);
        metrics.raft.set_peer_lag([(3, 1)]);
        let text = metrics.text().unwrap();
        assert!(!text.contains("node=\"2\""), "{text}");
        assert!(text.contains("node=\"3\"} 1"), "{text}");
    }
}
