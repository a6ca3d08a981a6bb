//! Measures how long an immediate rollback has been idle, which means that it waits only for devices to register again.
//!
//! An enrollment update, a first nudge and a returned device count as activity. A blocked member does not. Time counts
//! only up to the latest poll, because a device may have returned since. A new leader starts again from zero.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use berth_core::migration::{MemberTally, NextStep, next_step_ignoring_abort};
use berth_core::{MigrationNo, Revision, ScopeNo, Timestamp};
use berth_reconcile::Term;
use parking_lot::Mutex;

/// Idle time after which `berth migrate watch` returns.
pub const ROLLBACK_IDLE_AFTER: Duration = Duration::from_secs(15);
/// Idle time after which a rollback without a nudge ends.
pub const ROLLBACK_ENDS_AFTER: Duration = Duration::from_mins(15);

/// The activity in one immediate rollback. All times are monotonic.
#[derive(Debug, Default)]
struct RollbackActivity {
    /// The latest member counts and revision of the nudge. A change counts as activity.
    seen: Option<(MemberTally, Option<Revision>)>,
    /// Each first nudge holds a clone until it ends.
    first_nudges: Arc<()>,
    active_at: Duration,
    /// The time up to which each scope's worker has looked for returned devices.
    polled_at: BTreeMap<ScopeNo, Duration>,
}

impl RollbackActivity {
    /// Returns true if the scope was polled at least `time` after the last activity.
    fn is_polled_after(&self, scope: ScopeNo, time: Duration) -> bool {
        self.polled_at.get(&scope).is_some_and(|polled_at| *polled_at >= self.active_at + time)
    }
}

pub struct IdleRollbacks {
    term: Arc<Term>,
    activity: Mutex<BTreeMap<MigrationNo, RollbackActivity>>,
}

impl IdleRollbacks {
    pub fn new(term: Arc<Term>) -> Self {
        Self { term, activity: Mutex::default() }
    }

    /// Returns true if the migration is in an immediate rollback that has been idle for `time`.
    pub fn is_idle(&self, no: MigrationNo, time: Duration) -> bool {
        let snapshot = self.term.directory.newest();
        let Some(migration) = snapshot.migrations().get(no) else { return false };
        let now = Timestamp(self.term.clock.now_ms());
        if next_step_ignoring_abort(migration, now) != NextStep::Return
            || migration.traffic_due(now).is_some()
        {
            return false;
        }
        let is_idle = self.with_rollback(no, |rollback| {
            snapshot.topology().scopes().all(|scope| rollback.is_polled_after(scope.no, time))
        });
        is_idle == Some(true)
    }

    /// Returns true if an idle time has passed, and the scope has not been polled since.
    pub fn is_poll_due(&self, no: MigrationNo, scope: ScopeNo) -> bool {
        let now = self.term.clock.monotonic();
        let is_due = self.with_rollback(no, |rollback| {
            let mut times = [ROLLBACK_IDLE_AFTER, ROLLBACK_ENDS_AFTER].into_iter();
            times.any(|time| now >= rollback.active_at + time && !rollback.is_polled_after(scope, time))
        });
        is_due == Some(true)
    }

    pub fn record_poll(&self, no: MigrationNo, scope: ScopeNo, at: Duration) {
        self.with_rollback(no, |rollback| rollback.polled_at.insert(scope, at));
    }

    pub fn record_activity(&self, no: MigrationNo) {
        self.with_rollback(no, |rollback| rollback.active_at = self.term.clock.monotonic());
    }

    /// Returns a guard that keeps the rollback active.
    pub fn track_first_nudge(&self, no: MigrationNo) -> Option<Arc<()>> {
        self.with_rollback(no, |rollback| Arc::clone(&rollback.first_nudges))
    }

    /// Updates the activity, and runs `access` on it. Returns `None` outside an immediate rollback.
    fn with_rollback<T>(
        &self,
        no: MigrationNo,
        access: impl FnOnce(&mut RollbackActivity) -> T,
    ) -> Option<T> {
        let snapshot = self.term.directory.newest();
        let find = |no| snapshot.migrations().get(no).filter(|migration| migration.is_immediate_rollback());
        let migration = find(no)?;
        let seen = Some((migration.tally(), migration.nudge_revision()));
        let mut activity = self.activity.lock();
        activity.retain(|no, _| find(*no).is_some());
        let rollback = activity.entry(no).or_default();
        if rollback.seen != seen || Arc::strong_count(&rollback.first_nudges) > 1 {
            rollback.seen = seen;
            rollback.active_at = self.term.clock.monotonic();
        }
        Some(access(rollback))
    }
}
