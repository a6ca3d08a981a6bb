//! Ends a migration that has only revoked members left.

use std::time::Duration;

use berth_core::migration::{Migration, NextStep, Phase, next_step_ignoring_abort};
use berth_core::{MigrationAction, Timestamp};
use berth_store::machine::Snapshot;

use super::Driver;

/// A rollback first gives the worker this time for a revoked member that never left. Its enrollment would otherwise
/// keep naming the target, and send it there once it is reinstated.
const RESTORE_TIME: Duration = Duration::from_secs(10);

impl Driver {
    /// Adapts `next`, the step of the migration without its revoked members, to the stored counts that `decide` checks.
    pub(super) fn allow_for_revoked(
        &self,
        snapshot: &Snapshot,
        stored: &Migration,
        awaited: &Migration,
        next: NextStep,
        now: Timestamp,
    ) -> NextStep {
        let revoked = stored.pending() - awaited.pending();
        if revoked > 0 && next_step_ignoring_abort(stored, now) == NextStep::ReturnAtOnce {
            return NextStep::ReturnAtOnce;
        }
        let is_rollback = stored.head.phase == Phase::RollingBack;
        let would_end = match next {
            NextStep::Propose(MigrationAction::Complete { .. }) => true,
            NextStep::Propose(MigrationAction::Finalize { leaves_stragglers: false, .. }) => is_rollback,
            _ => false,
        };
        if revoked == 0 || !would_end {
            self.moves.revoked.postpone_end(stored.head.no);
            return next;
        }
        // `Complete` would also abandon the Traffic Manager restores that have failed.
        if is_rollback && stored.traffic_due(now).is_some() {
            return NextStep::Wait;
        }
        let delay = if is_rollback { RESTORE_TIME } else { Duration::ZERO };
        if !self.moves.revoked.is_confirmed(snapshot, stored, revoked, delay) {
            return NextStep::Wait;
        }
        NextStep::Propose(MigrationAction::Complete { stragglers_max: revoked })
    }
}
