//! Audit log metrics.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

#[derive(Debug, Clone)]
pub struct AuditMetrics {
    lost_changes: Counter,
    lost_refusals: Counter,
}

impl AuditMetrics {
    pub fn register(registry: &mut Registry) -> Self {
        let family = Family::<[(&'static str, &'static str); 1], Counter>::default();
        let [lost_changes, lost_refusals] =
            ["change", "refusal"].map(|kind| family.get_or_create(&[("kind", kind)]).clone());
        registry.register(
            "audit_lost",
            "Audit lines that were not written; kind is change or refusal",
            family,
        );
        Self { lost_changes, lost_refusals }
    }

    pub fn record_lost(&self, is_refusal: bool) {
        let counter = if is_refusal { &self.lost_refusals } else { &self.lost_changes };
        counter.inc();
    }

    pub fn lost(&self) -> u64 {
        self.lost_changes.get() + self.lost_refusals.get()
    }
}
