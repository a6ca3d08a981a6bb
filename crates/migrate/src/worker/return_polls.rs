//! Reports one scope's polling passes to the reconciler, which measures how long an immediate rollback has been idle.

use std::time::Duration;

use berth_core::member_check::MoveDirection;
use berth_core::{MigrationNo, ScopeNo};
use berth_reconcile::{ROLLBACK_IDLE_AFTER, Reconciler};

use super::batch::BatchSummary;
use crate::members::{ActiveMigration, PendingMember};

#[derive(Debug)]
pub(super) struct ReturnPolls {
    no: MigrationNo,
    scope: ScopeNo,
    /// The time up to which the current pass counts as a poll. It is unset between passes.
    polled_at: Option<Duration>,
    /// True if the current pass has left an enrollment update or a first nudge for later.
    has_work_left: bool,
    /// True if the previous pass left no work.
    was_served: bool,
}

impl ReturnPolls {
    /// Returns `None` outside an immediate rollback.
    pub(super) fn new(migration: ActiveMigration, scope: Option<ScopeNo>) -> Option<Self> {
        if migration.direction != MoveDirection::ImmediateRollback {
            return None;
        }
        Some(Self {
            no: migration.no,
            scope: scope?,
            polled_at: None,
            has_work_left: false,
            was_served: false,
        })
    }

    /// Returns true if the next pass should start now, whatever its back-off.
    pub(super) fn is_due(&self, reconciler: &Reconciler) -> bool {
        reconciler.is_rollback_poll_due(self.no, self.scope) && self.polled_at.is_none()
    }

    pub(super) fn end_batch(
        &mut self,
        reconciler: &Reconciler,
        started_at: Duration,
        members: &[PendingMember],
        summary: &BatchSummary,
    ) {
        let snapshot = reconciler.directory.newest();
        let Some(migration) = snapshot.migrations().get(self.no) else { return };
        let is_served = |member: &PendingMember| {
            reconciler.has_served(migration, &member.device, member.epoch, member.state.destination)
        };
        // If a batch has neither progressed nor been deferred, Berth can do no more for its members.
        let is_busy = summary.has_progress || summary.deferred > 0;
        let has_work_left = summary.suspends_scope || (is_busy && !members.iter().all(is_served));
        self.has_work_left |= has_work_left;
        if has_work_left || summary.has_progress {
            reconciler.record_rollback_activity(self.no);
        }
        // A pass over a large fleet takes minutes, so it also reports on the way.
        let polled_at = self.polled_at.get_or_insert(started_at);
        if self.was_served && !self.has_work_left && started_at >= *polled_at + ROLLBACK_IDLE_AFTER {
            *polled_at = started_at;
            reconciler.record_rollback_poll(self.no, self.scope, started_at);
        }
    }

    pub(super) fn end_pass(&mut self, reconciler: &Reconciler, now: Duration) {
        let polled_at = self.polled_at.take().unwrap_or(now);
        self.was_served = !std::mem::take(&mut self.has_work_left);
        if self.was_served {
            reconciler.record_rollback_poll(self.no, self.scope, polled_at);
        }
    }
}
