//! Allocation hook metrics, recorded on the node that DPS called.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;

berth_io::metrics_struct! {
    pub struct HookMetrics {
        calls: Family<[(&'static str, &'static str); 1], Counter>
            => "hook_allocations", "Allocation hook calls; the outcomes held and placed return a hub";
    }
}

impl HookMetrics {
    /// `outcome` must come from a fixed set.
    pub fn record_call(&self, outcome: &'static str) {
        self.calls.get_or_create(&[("outcome", outcome)]).inc();
    }
}
