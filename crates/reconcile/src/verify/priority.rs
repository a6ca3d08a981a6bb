//! Decides whether a report goes before migrations and sweeps, and which stamp pays for it.

use berth_core::Mapping;
use berth_core::reconcile::VerifyTrigger;
use berth_store::machine::Snapshot;

use crate::azure::gate::Priority;
use crate::node::budget::{ReportRank, Reporter};

/// Returns whether a report goes before migrations and sweeps.
///
/// In an outage, apps report the very devices that an evacuation has yet to move. Such reports show nothing new, and
/// would spend the budget that the evacuation needs. A report about an unreachable member therefore goes last.
pub fn report_rank(snapshot: &Snapshot, mapping: &Mapping) -> ReportRank {
    if snapshot.migrations().is_unreachable(mapping) {
        return ReportRank::Last;
    }
    ReportRank::First(reporter_of(snapshot, Some(mapping)))
}

/// Returns the stamp whose allowance pays for a check, so that one stamp's reports cannot spend another's budget.
///
/// A fleet with one stamp needs no reserve for others.
pub(super) fn reporter_of(snapshot: &Snapshot, mapping: Option<&Mapping>) -> Reporter {
    let topology = snapshot.topology();
    if topology.stamps().nth(1).is_none() {
        return Reporter::Fleet;
    }
    let hub = mapping.and_then(|mapping| topology.hub(mapping.hub?));
    hub.map_or(Reporter::Unmapped, |hub| Reporter::Stamp(hub.stamp))
}

/// Returns the priority of a verification's reads. Background work has waited for spare budget before it began.
pub(super) fn priority_of(
    trigger: VerifyTrigger,
    snapshot: &Snapshot,
    mapping: Option<&Mapping>,
) -> Priority {
    match (trigger, mapping) {
        (VerifyTrigger::Report, Some(mapping)) => Priority::Report(report_rank(snapshot, mapping)),
        (VerifyTrigger::Reconcile, _) => Priority::Report(ReportRank::First(reporter_of(snapshot, mapping))),
        (VerifyTrigger::Lookup, _) => Priority::Lookup,
        (VerifyTrigger::Report, None)
        | (VerifyTrigger::Background | VerifyTrigger::Revocation | VerifyTrigger::Poll, _) => {
            Priority::Immediate
        }
    }
}
