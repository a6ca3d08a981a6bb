//! Metrics for Azure calls, reports, sweeps and drift.

use std::collections::BTreeMap;

use berth_core::reconcile::DriftClass;
use berth_edge::metrics::gauge_value;
use berth_io::metrics_struct;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

type Labels<const N: usize> = [(&'static str, &'static str); N];
/// A label that names a scope or a hub.
type PlaceLabel = [(&'static str, String); 1];

metrics_struct! {
    /// Most of these change only on the leader.
    pub struct ReconcileMetrics {
        calls: Family<Labels<2>, Counter>
            => "azure_calls", "Azure API calls, including calls not sent because the budget was exhausted";
        budget: Family<PlaceLabel, Gauge>
            => "azure_budget_left", "Operations left in the budget of each scope or hub, as of its last Azure call";
        joined: Counter => "reconcile_flights_joined", "Reports that joined a verification already in progress";
        remembered: Counter => "reconcile_remembered", "Reports answered from a cached verification";
        answered_for_leader: Counter => "reconcile_answered_for_leader",
            "Reports that a follower answered because the leader's Azure budget was exhausted";
        doubted_writes: Family<Labels<1>, Counter> = counters_from_zero(&["passed", "held"])
            => "doubted_writes", "Requests for a write or a message to a mapping in doubt, which the leader passed or held";
        drift: Family<Labels<1>, Gauge> => "reconcile_drift", "Devices with known drift (leader only)";
        unreachable: Gauge => "unreachable_devices",
            "Devices that Azure has not seen at the hub that lookups return (complete only on the leader)";
        disabled: Gauge => "disconnected_devices",
            "Devices that the disconnect nudge has disabled and not yet enabled (leader only)";
        blocked_migrations: Gauge => "blocked_migrations", "Migrations that wait until an operator acts (leader only)";
        odd_rows: Counter => "azure_odd_rows", "Malformed rows in Azure listings";
        distrusted: Family<PlaceLabel, Counter>
            => "azure_listings_distrusted", "Azure listings that a sweep ignored because they were incomplete";
        sweep_age: Family<PlaceLabel, Gauge> => "reconcile_sweep_age_seconds",
            "Time since this node last completed a sweep of a scope, a hub or all devices";
        /// End of the last complete sweep of each target, in Unix milliseconds.
        swept_ms: Mutex<BTreeMap<String, u64>>;
    }
}

/// `rate()` misses the increase with which a series first appears.
fn counters_from_zero(outcomes: &[&'static str]) -> Family<Labels<1>, Counter> {
    let family = Family::<Labels<1>, Counter>::default();
    for outcome in outcomes {
        drop(family.get_or_create(&[("outcome", *outcome)]));
    }
    family
}

impl ReconcileMetrics {
    /// `operation` and `outcome` must come from fixed sets.
    pub fn record_azure_call(&self, operation: &'static str, outcome: &'static str) {
        self.calls.get_or_create(&[("operation", operation), ("outcome", outcome)]).inc();
    }

    /// Sets the remaining budget of a scope or hub.
    pub fn set_budget_left(&self, resource: &str, operations: u64) {
        self.budget.get_or_create(&[("place", resource.to_owned())]).set(gauge_value(operations));
    }

    pub fn set_devices(&self, unreachable: u64, disabled: u64) {
        self.unreachable.set(gauge_value(unreachable));
        self.disabled.set(gauge_value(disabled));
    }

    pub fn set_blocked_migrations(&self, count: u64) {
        self.blocked_migrations.set(gauge_value(count));
    }

    /// Counts a report that joined a verification in progress.
    pub fn record_joined_report(&self) {
        self.joined.inc();
    }

    /// Counts a report that was served from the cache.
    pub fn record_cached_report(&self) {
        self.remembered.inc();
    }

    /// Counts a report that a follower did not forward to the leader.
    pub fn record_unforwarded_report(&self) {
        self.answered_for_leader.inc();
    }

    /// `outcome` is `passed` or `held`.
    pub fn record_doubted_write(&self, outcome: &'static str) {
        self.doubted_writes.get_or_create(&[("outcome", outcome)]).inc();
    }

    pub fn record_malformed_rows(&self, count: u64) {
        self.odd_rows.inc_by(count);
    }

    /// Counts an incomplete listing of a scope or hub.
    pub fn record_ignored_listing(&self, resource: &str) {
        self.distrusted.get_or_create(&[("place", resource.to_owned())]).inc();
    }

    /// Records a complete sweep. `target` is `all`, a scope or a hub.
    pub fn record_sweep(&self, target: &str, now_ms: u64) {
        self.swept_ms.lock().insert(target.to_owned(), now_ms);
    }

    /// Updates the sweep ages.
    pub fn sample(&self, now_ms: u64) {
        for (target, at_ms) in &*self.swept_ms.lock() {
            let age = now_ms.saturating_sub(*at_ms) / 1_000;
            self.sweep_age.get_or_create(&[("of", target.clone())]).set(gauge_value(age));
        }
    }

    /// Sets the number of drifted devices per class. Missing classes are set to zero.
    pub fn set_drift(&self, counts: &BTreeMap<DriftClass, usize>) {
        for class in DriftClass::ALL {
            let count = counts.get(class).copied().unwrap_or_default();
            self.drift.get_or_create(&[("class", class.name())]).set(gauge_value(count as u64));
        }
    }
}
