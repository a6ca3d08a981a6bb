//! The node's metrics, exported as OpenMetrics text.
//!
//! Names start with `berth_`, except for the conventional `rpc_server_*` and `process_*`. Values use base
//! units, and no label contains a device ID. Counters on the hot path are lock-free. A [`Sampler`] reads
//! current state at scrape time.

mod audit;
mod histogram;
mod hook;
mod monitor;
mod node;
mod process;
mod reconcile;
mod work;

use std::fmt;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::{Mutex, RwLock};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;

pub use audit::AuditMetrics;
pub use histogram::Histogram;
pub use hook::HookMetrics;
pub use monitor::{MonitorMetrics, NodeHealth, Observation};
pub use node::{RaftMetrics, ScrubMetrics, StoreMetrics, gauge_value};
pub use process::{cpu_seconds, resident_bytes};
pub use reconcile::ReconcileMetrics;
pub use work::{LookupOutcome, WorkMetrics};

/// Updates gauges just before a scrape.
pub type Sampler = Box<dyn Fn(&Metrics) + Send + Sync>;

/// All metrics of a node.
pub struct Metrics {
    registry: Mutex<Registry>,
    sampler: RwLock<Option<Sampler>>,
    pub work: Arc<WorkMetrics>,
    pub reconcile: Arc<ReconcileMetrics>,
    pub hook: Arc<HookMetrics>,
    pub monitor: MonitorMetrics,
    pub raft: RaftMetrics,
    pub store: StoreMetrics,
    pub audit: AuditMetrics,
}

impl Metrics {
    pub fn new(started: SystemTime) -> Arc<Self> {
        let mut registry = Registry::default();
        let started_unix_seconds =
            started.duration_since(UNIX_EPOCH).map_or(0.0, |since| since.as_secs_f64());
        registry.register_collector(Box::new(process::ProcessCollector { started_unix_seconds }));
        let berth = registry.sub_registry_with_prefix("berth");
        berth.register("build", "Build information", Info::new([("version", env!("CARGO_PKG_VERSION"))]));
        let work = Arc::new(WorkMetrics::register(berth));
        let reconcile = Arc::new(ReconcileMetrics::register(berth));
        let hook = Arc::new(HookMetrics::register(berth));
        let monitor = MonitorMetrics::new();
        berth.register_collector(Box::new(monitor.clone()));
        let raft = RaftMetrics::register(berth);
        let store = StoreMetrics::register(berth);
        let audit = AuditMetrics::register(berth);
        let (registry, sampler) = (Mutex::new(registry), RwLock::new(None));
        Arc::new(Self { registry, sampler, work, reconcile, hook, monitor, raft, store, audit })
    }

    /// Adds a sample to each labelled family of this module.
    pub(crate) fn add_example_samples(&self) {
        self.work.record_failed_write("example");
        self.reconcile.record_azure_call("example", "example");
        self.reconcile.set_budget_left("example", 0);
        self.reconcile.record_ignored_listing("example");
        self.reconcile.record_sweep("example", 0);
        self.reconcile.sample(0);
        self.reconcile.set_drift(&std::collections::BTreeMap::new());
        self.hook.record_call("example");
        self.register_collector(crate::backup::state::ScheduleState::new(String::new(), Default::default()));
        self.monitor.add_example_samples();
        self.raft.set_peer_lag([(1, 0)]);
    }

    /// Replaces the sampler.
    pub fn set_sampler(&self, sampler: Sampler) {
        *self.sampler.write() = Some(sampler);
    }

    /// Adds metrics that another module owns.
    pub(crate) fn register_collector(&self, collector: impl Collector) {
        self.registry.lock().register_collector(Box::new(collector));
    }

    /// Runs the sampler and encodes all metrics. An error indicates a bug.
    pub fn text(&self) -> Result<String, fmt::Error> {
        if let Some(sampler) = &*self.sampler.read() {
            sampler(self);
        }
        let mut text = String::new();
        encode(&mut text, &self.registry.lock())?;
        Ok(text)
    }
}

impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Metrics").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Config, Settings};

    #[test]
    fn example_includes_every_registered_metric() {
        let metrics = Metrics::example(&Config::from_settings([Settings::default()]).unwrap().limits);
        let text = metrics.text().unwrap();
        // The registry has no iterator. Only its debug output lists empty families.
        let registry = format!("{:?}", metrics.registry.lock());
        let descriptors: Vec<_> = registry.split("help: \"").skip(1).collect();
        assert!(!descriptors.is_empty());
        for descriptor in descriptors {
            let (help, _) = descriptor.split_once('"').unwrap();
            assert!(text.contains(help), "add a sample to `add_example_samples` for: {help}");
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
