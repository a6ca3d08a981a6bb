//! Decides when and how to look for the devices of one migration in one scope.
//!
//! A page of a group and a query of a hub both cover 100 devices. Pages show the present, but cover the whole group, and
//! DPS bills them. Queries name their devices, but can lag.

mod signs;

use std::collections::HashSet;
use std::time::Duration;

use berth_core::{Backoff, MigrationNo, Scope, ScopeNo};
use berth_reconcile::{EXPECTED_PAGE_ROWS, GroupRow, Priority, QUERY_DEVICES_MAX, QueryError, QueryResult};
use parking_lot::Mutex;

use self::signs::Look;
use super::ended::{LOOK_DELAY_MAX, next_look};
use super::{Stage, UninstructedArrivals};
use crate::polls::poll_rate;

/// The waits between the looks of an open migration that find nothing.
const LOOK_DELAYS: Backoff = Backoff::new(Duration::from_secs(10), LOOK_DELAY_MAX);
/// The longest wait while a group can move members that no worker watches. A change of a group is noticed as quickly.
const GROUP_INTERVAL: Duration = Duration::from_mins(2);
const RETRY_DELAYS: Backoff = Backoff::new(Duration::from_secs(1), GROUP_INTERVAL);

pub(super) struct Search<'a> {
    uninstructed: &'a UninstructedArrivals,
    no: MigrationNo,
    scope: ScopeNo,
    stage: Stage,
    /// The monotonic time of the next read of the groups.
    due: Duration,
    /// The monotonic time of the next look, unless the groups change.
    look_due: Duration,
    delays: Backoff,
    retries: Backoff,
    /// The Unix time in milliseconds at which a device or a group last changed, or 0.
    changed_ms: u64,
    groups: Vec<GroupRow>,
    /// The hashes of the signs that have led to nothing, such as a copy at the target.
    seen: Mutex<HashSet<u64>>,
}

impl<'a> Search<'a> {
    pub(super) fn new(
        uninstructed: &'a UninstructedArrivals,
        (no, scope): (MigrationNo, ScopeNo),
        stage: Stage,
    ) -> Self {
        Self {
            uninstructed,
            no,
            scope,
            stage,
            due: Duration::ZERO,
            look_due: Duration::ZERO,
            delays: LOOK_DELAYS,
            retries: RETRY_DELAYS,
            changed_ms: 0,
            groups: Vec::new(),
            seen: Mutex::default(),
        }
    }

    /// A new stage restarts the schedule.
    pub(super) fn is_due(&mut self, stage: Stage) -> bool {
        if stage != self.stage {
            *self = Self {
                seen: std::mem::take(&mut self.seen),
                ..Self::new(self.uninstructed, (self.no, self.scope), stage)
            };
        }
        let is_cleared = self.uninstructed.cleared.lock().contains(&(self.no, self.scope, stage));
        !is_cleared && self.due <= self.uninstructed.term.clock.monotonic()
    }

    pub(super) async fn run(&mut self) {
        let result = self.look().await;
        let now = self.uninstructed.term.clock.monotonic();
        if let Stage::LastLook { is_forced } = self.stage
            && (is_forced || result == Ok(false))
        {
            self.uninstructed.cleared.lock().insert((self.no, self.scope, self.stage));
            return self.uninstructed.has_cleared.notify_one();
        }
        self.due = match (result, self.stage) {
            (Err(_), _) | (_, Stage::LastLook { .. }) => now + self.retries.next_delay(),
            (_, Stage::Ended) => self.look_due,
            _ => self.look_due.min(now + GROUP_INTERVAL),
        };
    }

    /// Returns true if it has changed a device.
    async fn look(&mut self) -> QueryResult<bool> {
        let term = &self.uninstructed.term;
        let started_at = term.clock.monotonic();
        let scope = term
            .directory
            .newest()
            .topology()
            .scope(self.scope)
            .cloned()
            .ok_or_else(QueryError::superseded)?;
        let migration =
            term.directory.newest().migrations().get(self.no).cloned().ok_or_else(QueryError::superseded)?;
        let (devices, unwatched) = Look::new(self, &scope, &migration).count().await?;
        if devices > 0 {
            self.refresh_groups(&scope).await?;
        }
        let is_last = matches!(self.stage, Stage::LastLook { .. });
        if started_at < self.look_due && !is_last {
            return Ok(false);
        }

        let look = Look::new(self, &scope, &migration);
        let has_groups = devices > 0 && !self.groups.is_empty();
        let pages = term.directory.newest().scope_devices(scope.no).div_ceil(EXPECTED_PAGE_ROWS);
        // After a migration, no turns of its members share this part of the budget.
        let page_rate = poll_rate(term, &scope) * if self.stage == Stage::Ended { 2 } else { 1 };
        let page_time = Duration::from_millis(pages * 60_000 / page_rate);
        let sharers = self.count_sharers();
        let queries = (devices * sharers).div_ceil(QUERY_DEVICES_MAX as u64);
        let query_time = Duration::from_millis(queries * 60_000 / look.query_rate() / sharers);
        let uses_pages = has_groups && if is_last { pages <= devices } else { page_time <= query_time };
        let listed = if uses_pages { look.read_pages().await? } else { 0 };
        let is_uncovered = match self.stage {
            Stage::Ended => listed < devices,
            // Before its instruction, only a group or an earlier migration can move a member.
            _ => has_groups && !uses_pages,
        };
        self.uninstructed.blind.lock().remove(&self.no);
        look.read_devices(is_uncovered).await?;
        let is_urgent = unwatched > 0 && (listed > 0 || is_uncovered) && look.may_move_members();
        let result = look.finish();

        if result == Ok(true) {
            self.restart_delays();
        }
        if let Some(ended) = migration.ended_at().filter(|_| self.stage == Stage::Ended) {
            // The age is in the directory, so a new leader does not start old migrations at the shortest delay.
            let quiet =
                Duration::from_millis(term.clock.now_ms().saturating_sub(ended.0.max(self.changed_ms)));
            // A large look rests for its own time, or older migrations would never get a query.
            let rested_at =
                if uses_pages { started_at + page_time } else { term.clock.monotonic() + query_time };
            self.look_due = next_look(started_at, quiet).max(rested_at);
            return result;
        }
        let mut delay = self.delays.next_delay();
        if is_urgent {
            delay = delay.min(GROUP_INTERVAL);
        }
        // The worker needs the other half of the queries.
        self.look_due = started_at + delay.max(if uses_pages { page_time } else { 2 * query_time });
        result
    }

    /// Counts this search, and the newer ones whose queries it can fill.
    fn count_sharers(&self) -> u64 {
        if self.stage != Stage::Ended {
            return 1;
        }
        let snapshot = self.uninstructed.term.directory.newest();
        let newer = snapshot.migrations().iter().rev().take_while(|other| other.head.no > self.no);
        1 + newer.filter(|other| Stage::of(other) == Some(Stage::Ended)).take(QUERY_DEVICES_MAX).count()
            as u64
    }

    fn restart_delays(&mut self) {
        self.delays.reset();
        self.changed_ms = self.uninstructed.term.clock.now_ms();
    }

    async fn refresh_groups(&mut self, scope: &Scope) -> QueryResult<()> {
        let term = &self.uninstructed.term;
        let listing = match self.stage {
            Stage::Ended => self.uninstructed.shared.groups(term, scope).await,
            _ => term.azure.list_groups(scope, Priority::Spare).all_rows().await,
        };
        let mut groups = match listing {
            // A credential that may not list groups has moved no member of one.
            Err(error) if self.groups.is_empty() && error.cause.is_closed_listing() => Vec::new(),
            groups => groups?,
        };
        // The hook instructs a member before it sends it to the target.
        groups.retain(|group| !group.policy.uses_webhook || !term.has_hook(scope.no));
        if groups != self.groups {
            self.groups = groups;
            // Before the first look, the groups are only new to this leader.
            if !std::mem::take(&mut self.look_due).is_zero() {
                self.restart_delays();
            }
        }
        Ok(())
    }
}
