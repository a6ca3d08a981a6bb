//! Reports one scope's polling passes to `status/idle_rollback`, which measures how long an immediate rollback has been idle.

use std::time::Duration;

use berth_core::member_check::MoveDirection;
use berth_core::{MigrationNo, ScopeNo};

use super::batch::BatchSummary;
use crate::members::{ActiveMigration, PendingMember};
use crate::moves::Moves;
use crate::status::idle_rollback::ROLLBACK_IDLE_AFTER;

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
    pub(super) fn is_due(&self, moves: &Moves) -> bool {
        moves.rollbacks.is_poll_due(self.no, self.scope) && self.polled_at.is_none()
    }

    pub(super) fn end_batch(
        &mut self,
        moves: &Moves,
        started_at: Duration,
        members: &[PendingMember],
        summary: &BatchSummary,
    ) {
        let snapshot = moves.leader.term.directory.newest();
        let Some(migration) = snapshot.migrations().get(self.no) else { return };
        let is_served = |member: &PendingMember| {
            let PendingMember { device, epoch, state, .. } = member;
            moves.leader.term.cache.enrollment(device, *epoch, state.destination).is_some()
                && moves.nudges.has_started(migration, device, *epoch, state.destination)
        };
        // If a batch has neither progressed nor been deferred, Berth can do no more for its members.
        let is_busy = summary.has_progress || summary.deferred > 0;
        let has_work_left = summary.suspends_scope || (is_busy && !members.iter().all(is_served));
        self.has_work_left |= has_work_left;
        if has_work_left || summary.has_progress {
            moves.rollbacks.record_activity(self.no);
        }
        // A pass over a large fleet takes minutes, so it also reports on the way.
        let polled_at = self.polled_at.get_or_insert(started_at);
        if self.was_served && !self.has_work_left && started_at >= *polled_at + ROLLBACK_IDLE_AFTER {
            *polled_at = started_at;
            moves.rollbacks.record_poll(self.no, self.scope, started_at);
        }
    }

    pub(super) fn end_pass(&mut self, moves: &Moves, now: Duration) {
        let polled_at = self.polled_at.take().unwrap_or(now);
        self.was_served = !std::mem::take(&mut self.has_work_left);
        if self.was_served {
            moves.rollbacks.record_poll(self.no, self.scope, polled_at);
        }
    }
}
