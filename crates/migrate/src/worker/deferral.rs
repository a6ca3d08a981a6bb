//! Lets an evacuation redirect its members before it confirms them.
//!
//! An evacuation has switched its lookups, so a device works as soon as it registers. A confirmation only takes budget from
//! the devices that cannot register yet. A member that has waited is therefore checked only in its turn.
//!
//! A rollback keeps only the confirmed devices reachable. Only the evacuation of a lost hub therefore defers, and it
//! catches up as soon as that hub returns.

use super::batch::BatchSummary;
use super::mover::Mover;
use super::pass::{MemberPass, PassKind};
use crate::members::PendingMember;
use crate::status::quota_waits::Quota;

/// Confirmations wait for this long after a batch. That outlasts the pause between a member's update and its next check.
const DEFERRAL_MS: u64 = 5_000;

/// The confirmations that an evacuation owes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Confirmations {
    Current,
    Deferred {
        until_ms: u64,
    },
    /// The deferral has ended, so they share the budget with the redirections.
    Behind,
    /// They go first, until the polling pass has ended.
    CatchingUp,
}

impl Mover {
    pub(super) fn defers(&self) -> bool {
        matches!(self.confirmations, Confirmations::Deferred { .. })
    }

    /// Returns true if the member needs at most a confirmation, and that has to wait.
    pub(super) fn is_deferred(&self, member: &PendingMember) -> bool {
        self.defers() && member.state.is_instructed && self.marks.has_waited(member)
    }

    /// Defers the confirmations if a batch has spent the budget on redirections. Blocked members cause none.
    pub(super) fn defer_after(&mut self, summary: &BatchSummary) {
        let snapshot = self.context.term.directory.newest();
        let Some(migration) = snapshot.migrations().get(self.migration.no) else { return };
        // An abort rule would count the unconfirmed members as late.
        let may_defer = migration.spec.is_source_lost
            && migration.spec.ramp.abort.is_none()
            && !self.migration.direction.is_rollback();
        if let Some(scope) = self.context.scope
            && may_defer
            && !self.has_returned_hub()
            && summary.has_redirected
            && summary.has_spent_budget
        {
            self.confirmations = Confirmations::Deferred { until_ms: self.context.now_ms() + DEFERRAL_MS };
            self.context.moves.quota_waits.record(self.migration.no, Quota::Redirections(scope));
        }
    }

    /// Ends a deferral that has expired, or whose hub has returned.
    pub(super) fn review_deferral(&mut self) {
        use Confirmations::{Behind, CatchingUp, Current, Deferred};
        let Some(scope) = self.context.scope else { return };
        let has_returned = self.has_returned_hub();
        let polls = self.passes.entry(PassKind::Poll).or_default();
        self.confirmations = match self.confirmations {
            Deferred { .. } | Behind if has_returned => {
                *polls = MemberPass::default();
                CatchingUp
            }
            Deferred { until_ms } if until_ms <= self.context.now_ms() => {
                polls.hurry();
                Behind
            }
            CatchingUp if polls.is_repeated || !has_returned => Current,
            _ => return,
        };
        self.context.moves.quota_waits.forget(self.migration.no, Quota::Redirections(scope));
    }

    fn has_returned_hub(&self) -> bool {
        self.hubs.values().any(|hub| hub.has_returned)
    }
}
