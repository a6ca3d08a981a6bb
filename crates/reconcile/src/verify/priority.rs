//! Decides whether a report goes before migrations and sweeps.

use berth_core::Mapping;
use berth_core::reconcile::VerifyTrigger;
use berth_store::machine::Snapshot;

use crate::azure::gate::Priority;
use crate::budget::ReportRank;

/// A report about a member that counts as unreachable tells nothing new, so it must not delay that member's move.
pub fn report_rank(snapshot: &Snapshot, mapping: &Mapping) -> ReportRank {
    if snapshot.migrations().is_unreachable(mapping) { ReportRank::Last } else { ReportRank::First }
}

/// Returns the priority of a verification's reads. Background work has waited for spare budget before it began.
pub(super) fn priority_of(
    purpose: VerifyTrigger,
    snapshot: &Snapshot,
    mapping: Option<&Mapping>,
) -> Priority {
    match (purpose, mapping) {
        (VerifyTrigger::Report, Some(mapping)) => Priority::Report(report_rank(snapshot, mapping)),
        (VerifyTrigger::Hint, _) => Priority::Report(ReportRank::First),
        (VerifyTrigger::ReadThrough, _) => Priority::ReadThrough,
        _ => Priority::Immediate,
    }
}
