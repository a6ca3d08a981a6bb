//! Decides whether a report goes before migrations and sweeps.

use berth_core::Mapping;
use berth_core::reconcile::VerifyTrigger;
use berth_store::machine::Snapshot;

use super::device::DeviceQuery;
use crate::gate::DPS_OPERATIONS;
use crate::outcome::QueryResult;
use crate::reconciler::Reconciler;
use crate::state::budget::Priority;

/// A report about a member that counts as unreachable tells nothing new, so it must not delay that member's move.
pub fn report_priority(snapshot: &Snapshot, mapping: &Mapping) -> Priority {
    let Some((member, hub)) = mapping.member.zip(mapping.hub) else { return Priority::First };
    match snapshot.migrations().get(member.migration) {
        Some(migration) if migration.is_unreachable(&member, hub) => Priority::Last,
        _ => Priority::First,
    }
}

impl Reconciler {
    /// Fails if a query's registration read cannot be charged now. Otherwise returns the purpose to charge it to.
    pub(super) fn admit_query(&self, query: &DeviceQuery) -> QueryResult<VerifyTrigger> {
        if query.purpose != VerifyTrigger::Report {
            self.check_budget(query.term, query.purpose, &query.scope)?;
            return Ok(query.purpose);
        }
        let priority = report_priority(&query.snapshot, &query.mapping);
        let gate = self.dps_gate(query.term, &query.scope);
        Ok(match gate.admit_report("get registration", DPS_OPERATIONS, priority)? {
            Priority::First => VerifyTrigger::Report,
            // Like a sweep, such a report does not use the share of reports.
            Priority::Last => VerifyTrigger::Sweep,
        })
    }
}
