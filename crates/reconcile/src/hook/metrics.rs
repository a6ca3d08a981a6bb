//! Allocation hook metrics, recorded on the node that DPS called.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

#[derive(Debug, Default)]
pub struct HookMetrics {
    calls: Family<[(&'static str, &'static str); 1], Counter>,
}

impl HookMetrics {
    pub fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        let help = "Allocation hook calls; the outcomes held and placed return a hub";
        registry.register("hook_allocations", help, metrics.calls.clone());
        metrics
    }

    /// `outcome` must come from a fixed set.
    pub fn record_call(&self, outcome: &'static str) {
        self.calls.get_or_create(&[("outcome", outcome)]).inc();
    }
}
