//! The share of a scope's DPS budget for devices that show no sign of a change.

use std::time::Duration;

use berth_core::limits::POLLS_PERCENT;
use berth_core::{Scope, ScopeNo};
use berth_reconcile::{BudgetKey, Gate, RETRY_DELAY, Term};

/// Grants up to `wanted` checks of devices that show no sign. Also returns the time until the next one.
pub fn grant_polls(term: &Term, no: ScopeNo, wanted: usize) -> (usize, Duration) {
    let snapshot = term.directory.newest();
    let Some(scope) = snapshot.topology().scope(no) else { return (0, RETRY_DELAY) };

    let gate = Gate::new(&term.azure, scope.name.as_str(), (BudgetKey::Polls(no), poll_rate(term, scope)));
    for granted in 0..wanted {
        if let Err(error) = gate.reserve() {
            return (granted, error.retry_after.max(RETRY_DELAY));
        }
    }
    (wanted, Duration::ZERO)
}

/// Returns the DPS calls a minute for devices that show no sign.
pub fn poll_rate(term: &Term, scope: &Scope) -> u64 {
    (term.quotas.scope_rate(scope) * POLLS_PERCENT / 100).max(1)
}

/// Returns the time between two such calls.
pub fn poll_interval(term: &Term, scope: &Scope) -> Duration {
    Duration::from_micros(60_000_000 / poll_rate(term, scope))
}
