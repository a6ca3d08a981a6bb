//! Passes over the members that one migration has in one scope.
//!
//! Three passes take turns, one batch at a time. The first instructs members, the second checks or queries the others,
//! and the third ends the wait of a few members in turn.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use berth_core::DeviceId;
use berth_core::MigrationAction;
use berth_core::member_check::{GROUP_WITHOUT_HOOK, KnownHubs};
use berth_core::risk::RiskKinds;
use berth_reconcile::{BULK_WRITE_MAX, millis};

use super::batch::{BatchRunner, BatchSummary};
use super::blocked::BlockedMembers;
use super::marks::Marks;
use super::pass::{MemberPass, PassKind};
use super::return_polls::ReturnPolls;
use super::start_limits::start_limits;
use super::watch::Watch;
use super::{Context, SLEEP_MAX};
use crate::member::hubs::probe_hubs;
use crate::members::{ACTOR, ActiveMigration, PendingMember, propose};
use crate::polls::grant_polls;
use crate::status::quota_waits::Quota;

/// Wait while the chunk index is incomplete.
const INDEX_WAIT_MS: u64 = 50;
/// Maximum delay between two batches of a pass.
const BATCH_DELAY_MAX: Duration = Duration::from_secs(5);

/// A member rests for this fraction of the time since the last wave or change, up to [`REST_MAX_S`].
const REST_DIVISOR: u32 = 8;
const REST_MAX_S: u32 = 70 * 60;

pub(super) struct Mover {
    pub(super) context: Arc<Context>,
    pub(super) migration: ActiveMigration,
    pub(super) marks: Marks,
    pub(super) watch: Watch,
    pub(super) hubs: KnownHubs,
    /// The version of the scope's enrollment groups in the last round.
    groups_version: Option<u64>,
    /// True if DPS had called the allocation hook by the last round.
    has_hook: bool,
    passes: BTreeMap<PassKind, MemberPass>,
    /// The blocked members that each current pass has found.
    blocked: BTreeMap<PassKind, BlockedMembers>,
    returns: Option<ReturnPolls>,
    /// True once a member has started. Until then, no start limit has slowed the move.
    has_started: bool,
    round: Round,
    created_ms: u64,
    /// The time of the last wave, or change of a hub or a group. See [`Marks::now_s`].
    changed_s: u32,
}

#[derive(Default)]
pub(super) struct Round {
    pub(super) has_worked: bool,
    pub(super) has_started: bool,
}

impl Mover {
    pub(super) fn new(context: Arc<Context>, migration: ActiveMigration) -> Self {
        Self {
            returns: ReturnPolls::new(migration, context.scope),
            created_ms: context.now_ms(),
            changed_s: 0,
            context,
            migration,
            marks: Marks::default(),
            watch: Watch::default(),
            hubs: KnownHubs::default(),
            groups_version: None,
            has_hook: false,
            passes: BTreeMap::new(),
            blocked: BTreeMap::new(),
            has_started: false,
            round: Round::default(),
        }
    }

    /// Returns `None` if the migration has no members in this scope.
    pub(super) fn next_work_ms(&self) -> Option<u64> {
        if self.chunk_count() == Some(0) {
            return None;
        }
        self.passes.values().map(|pass| pass.not_before_ms).chain(self.watch.next_work_ms()).min()
    }

    /// Runs the batches that are due. `migration` may have released another wave, or accepted a risk.
    pub(super) async fn run_round(&mut self, migration: ActiveMigration) -> Round {
        self.marks.now_s =
            u32::try_from(self.context.now_ms().saturating_sub(self.created_ms) / 1_000).unwrap_or(u32::MAX);
        if migration != self.migration {
            self.changed_s = self.marks.now_s;
            self.marks.make_released_due(migration.guarded.unwrap_or_default());
            self.migration = migration;
            self.passes.clear();
            self.blocked.clear();
        }
        self.observe_surroundings().await;
        self.advance(PassKind::Instruct).await;
        // A small hub's budget allows one query at a time, so the polling pass and the watch take turns to go first.
        if self.watch.has_asked_last {
            self.advance(PassKind::Poll).await;
            self.round.has_worked |= self.watch_recent().await;
        } else {
            self.round.has_worked |= self.watch_recent().await;
            self.advance(PassKind::Poll).await;
        }
        self.round.has_worked |= self.check_connected().await;
        self.advance(PassKind::Turn).await;
        std::mem::take(&mut self.round)
    }

    /// Makes all members due if a hub has failed or returned, a group has changed, or DPS has begun to call the hook.
    async fn observe_surroundings(&mut self) {
        let Context { term, moves, scope: Some(scope), .. } = &*self.context else { return };
        if self.chunk_count() == Some(0) {
            return;
        }
        let hubs = probe_hubs(&moves.leader, self.migration.no).await;
        let groups_version =
            moves.groups.version(*scope, Duration::from_secs((self.rest_s() / REST_DIVISOR).into())).await;
        let has_hook = term.has_hook(*scope);
        let has_hub_changed = hubs.iter().any(|(no, hub)| self.hubs.get(no).is_some_and(|old| old != hub));
        let has_group_changed = self.groups_version.is_some() && self.groups_version != groups_version;
        let has_hook_changed = self.has_hook != has_hook;
        self.hubs = hubs;
        self.groups_version = groups_version;
        self.has_hook = has_hook;
        self.marks.unqueried_hubs = self.watch.unqueried_hubs(&self.hubs, self.context.now_ms());
        for hub in self.watch.failures.keys() {
            moves.quota_waits.record(self.migration.no, Quota::RefusedQueries(*hub));
        }
        let is_own = |device: &DeviceId| {
            let mapping = term.mapping(device).ok().flatten().filter(|mapping| mapping.scope == Some(*scope));
            mapping
                .and_then(|mapping| mapping.member)
                .is_some_and(|member| member.migration == self.migration.no)
        };
        let drained = term.hook_holds.lock().take_drained(term.clock.now_ms(), is_own);
        if !drained.is_empty() {
            self.marks.drained.extend(drained);
            self.passes.values_mut().for_each(MemberPass::hurry);
        }
        if has_hub_changed || has_group_changed || has_hook_changed {
            self.changed_s = self.marks.now_s;
            self.marks.make_all_due();
            self.passes.values_mut().for_each(MemberPass::hurry);
        }
    }

    /// Runs the next batch of a pass if it is time, or starts the next pass.
    async fn advance(&mut self, kind: PassKind) {
        let context = Arc::clone(&self.context);
        let Context { term, moves, .. } = &*context;
        let now_ms = context.now_ms();
        let mut pass = self.passes.get(&kind).copied().unwrap_or_default();
        let mut blocked = self.blocked.remove(&kind).unwrap_or_default();
        if self.returns(kind).is_some_and(|returns| returns.is_due(moves)) {
            pass.not_before_ms = now_ms;
        }
        match self.chunk_count() {
            None => pass.wait(now_ms, INDEX_WAIT_MS),
            Some(0) => pass.wait(now_ms, millis(SLEEP_MAX)),
            Some(chunks) if pass.chunk_index >= chunks => {
                if let Some(returns) = self.returns(kind) {
                    returns.end_pass(moves, context.term.clock.monotonic());
                }
                if pass.has_woken {
                    self.passes.entry(PassKind::Instruct).or_default().not_before_ms = 0;
                }
                pass = pass.next_pass(kind, now_ms);
                self.report_blocked(std::mem::take(&mut blocked)).await;
            }
            Some(_) if now_ms < pass.not_before_ms => {}
            Some(_) if kind == PassKind::Instruct && self.is_fully_instructed() => {
                pass.wait(now_ms, millis(BATCH_DELAY_MAX))
            }
            Some(chunks) => match term.azure.write_delay() {
                // Every member of the batch would be deferred.
                Some(delay) => pass.wait(now_ms, millis(delay)),
                None => {
                    self.run_next_batch(kind, chunks, &mut pass, &mut blocked).await;
                    self.round.has_worked = true;
                }
            },
        }
        self.passes.insert(kind, pass);
        self.blocked.insert(kind, blocked);
    }

    async fn run_next_batch(
        &mut self,
        kind: PassKind,
        chunks: u32,
        pass: &mut MemberPass,
        blocked: &mut BlockedMembers,
    ) {
        let context = Arc::clone(&self.context);
        let started_at = context.term.clock.monotonic();
        let members = self.next_members(kind, chunks, pass, blocked).await;
        let (members, summary) = match kind {
            PassKind::Instruct => self.instruct(members, pass, blocked).await,
            PassKind::Poll => {
                let due = self.query_waiting(members, pass).await;
                self.check_instructed(due, pass, blocked).await
            }
            PassKind::Turn => {
                let due = self.take_turns(members, pass);
                self.check_instructed(due, pass, blocked).await
            }
        };
        if let Some(returns) = self.returns(kind) {
            returns.end_batch(&context.moves, started_at, &members, &summary);
        }
        pass.has_progress |= summary.has_progress;
        pass.has_deferred |= summary.deferred > 0;
        // Deferred members wait for the next pass. They delay this one only if they are at least half of the batch.
        if let Some(delay) = summary.retry_after
            && 2 * summary.deferred >= members.len()
        {
            pass.wait(context.now_ms(), millis(delay.min(BATCH_DELAY_MAX)));
        }
        if summary.suspends_scope {
            // Ending the pass reports the reason at once.
            pass.chunk_index = chunks;
            pass.wait(context.now_ms(), millis(BATCH_DELAY_MAX));
        }
    }

    /// Checks as many uninstructed members as the rate limits allow.
    async fn instruct(
        &mut self,
        mut members: Vec<PendingMember>,
        pass: &mut MemberPass,
        blocked: &mut BlockedMembers,
    ) -> (Vec<PendingMember>, BatchSummary) {
        let context = Arc::clone(&self.context);
        let limits = match members.first() {
            Some(first) => start_limits(&context.term, self.migration, &first.state),
            None => Vec::new(),
        };
        let grant = context.limiter.lock().take(&limits, context.now_ms(), members.len());
        if let Some(next) = members.get(grant.permits) {
            pass.rewind(next);
            pass.wait(context.now_ms(), grant.wait_ms);
        }
        if let Some(quota) = grant.awaited
            && self.has_started
        {
            context.moves.quota_waits.record(self.migration.no, quota);
        }
        members.truncate(grant.permits);

        let were_blocked = members.iter().any(|member| self.marks.is_woken(member));
        let summary = self.check(members.clone(), blocked).await;
        context.limiter.lock().refund(&limits, grant.permits.saturating_sub(summary.started));
        if summary.started > 0 {
            self.round.has_started = true;
            self.has_started = true;
            if were_blocked {
                // The operator may have removed the obstacle of many members.
                self.marks.make_uninstructed_due();
            }
            // The records that came with the enrollments are still current, so their deletions go next.
            let mut undeleted = members.clone();
            undeleted.retain_mut(|member| {
                member.state.is_source_lost && self.refresh(member) && self.marks.is_due(member)
            });
            if !undeleted.is_empty() {
                self.check(undeleted, blocked).await;
            }
        }
        (members, summary)
    }

    /// Returns the members for which the budget has a turn now.
    fn take_turns(&self, mut members: Vec<PendingMember>, pass: &mut MemberPass) -> Vec<PendingMember> {
        let Context { term, scope: Some(scope), .. } = &*self.context else { return Vec::new() };
        let (turns, wait) = grant_polls(term, *scope, members.len());
        if let Some(next) = members.get(turns) {
            pass.rewind(next);
            pass.wait(self.context.now_ms(), millis(wait));
        }
        members.truncate(turns);
        members
    }

    /// Checks the instructed members. Makes the others due for the instructing pass, which observes the rate limits.
    async fn check_instructed(
        &mut self,
        mut members: Vec<PendingMember>,
        pass: &mut MemberPass,
        blocked: &mut BlockedMembers,
    ) -> (Vec<PendingMember>, BatchSummary) {
        for member in members.extract_if(.., |member| !member.state.is_instructed) {
            self.marks.wake(&member);
            pass.has_woken = true;
        }
        let summary = self.check(members.clone(), blocked).await;
        (members, summary)
    }

    /// Runs one batch, and marks its members.
    pub(super) async fn check(
        &mut self,
        members: Vec<PendingMember>,
        blocked: &mut BlockedMembers,
    ) -> BatchSummary {
        // A member stays due if its check is dropped.
        for member in &members {
            self.marks.wake(member);
        }
        let runner = BatchRunner {
            context: &self.context,
            migration: self.migration,
            hubs: Arc::clone(&self.hubs),
            changed_ms: self.created_ms + u64::from(self.changed_s) * 1_000,
        };
        let is_large = members.len() >= BULK_WRITE_MAX;
        let mut summary = runner.run(members, blocked).await;
        if let Some(scope) = self.context.scope
            && (is_large || summary.deferred > 0)
        {
            self.context.moves.quota_waits.record_spent_budgets(self.migration.no, scope);
        }
        for checked in std::mem::take(&mut summary.checked) {
            self.marks.set_checked(&checked.member, checked.waits);
            // No query shows that an operator has removed an obstacle.
            let is_blocked =
                self.context.moves.reasons.is_blocked(&checked.member.device, checked.member.epoch);
            let (held_for, age) = checked.held.unwrap_or_default();
            let rest_s = match is_blocked {
                // Each check of a held member spends daily messages of its hubs.
                _ if !(held_for & RiskKinds::LOSSES).is_empty() => u32::try_from(age.as_secs())
                    .map_or(REST_MAX_S, |age_s| (age_s / REST_DIVISOR).min(REST_MAX_S)),
                true => 0,
                false => self.rest_s(),
            };
            let rests_until_s = self.marks.now_s.saturating_add(rest_s);
            self.marks.update(&checked.member, |mark| {
                mark.nudge_is_directed = checked.nudge_is_directed;
                mark.rests_until_s = rests_until_s;
                mark.held_for = held_for;
            });
            if checked.may_move_soon {
                self.start_watching(checked.member);
            }
        }
        summary
    }

    fn rest_s(&self) -> u32 {
        (self.marks.now_s.saturating_sub(self.changed_s) / REST_DIVISOR).min(REST_MAX_S)
    }

    /// Adds the new reasons of a finished pass to the migration's history.
    async fn report_blocked(&self, mut blocked: BlockedMembers) {
        let Context { term, scope, moves, .. } = &*self.context;
        let no = self.migration.no;
        // A new leader learns of the hook only when a device registers, which may have happened during the pass.
        if scope.is_some_and(|scope| term.has_hook(scope)) {
            blocked.remove(&GROUP_WITHOUT_HOOK);
        }
        let directory = &term.directory;
        let remarks = directory.newest().migrations().get(no).map(|migration| blocked.remarks(migration));
        for (reason, remark) in remarks.unwrap_or_default() {
            let reason = moves.without_withheld_command(no, reason.clone());
            tracing::warn!(migration = no.0, remark, %reason, "members need attention");
            if let Err(error) = propose(directory, (ACTOR, &remark), no, None, MigrationAction::Remark).await
            {
                tracing::debug!(migration = no.0, %error, "cannot record remark; the next pass will retry");
            }
        }
    }

    /// Returns true if the migration moves forward and all members of its released waves are instructed.
    fn is_fully_instructed(&self) -> bool {
        let snapshot = self.context.term.directory.newest();
        let Some(migration) = snapshot.migrations().get(self.migration.no) else { return true };
        let counts = migration.released_tally();
        !self.migration.direction.is_rollback()
            && counts.instructed() == counts.total()
            && !migration.awaits_retired()
    }

    /// Returns true once a whole pass has redirected the live members. One that is blocked does not hold the retired ones.
    pub(super) fn has_served_live_members(&self) -> bool {
        let kind = if self.migration.direction.is_rollback() { PassKind::Poll } else { PassKind::Instruct };
        self.passes.get(&kind).is_some_and(|pass| pass.is_repeated)
    }

    /// Returns the number of chunks with members of this scope, or `None` while the index is incomplete.
    fn chunk_count(&self) -> Option<u32> {
        let snapshot = self.context.term.directory.newest();
        let chunks =
            snapshot.migrations().get(self.migration.no).map_or(0, |migration| migration.head.chunks);
        self.context.index.lock().count(self.migration.no, chunks, self.context.scope)
    }

    /// Returns `None` unless this is the polling pass of an immediate rollback.
    fn returns(&mut self, kind: PassKind) -> Option<&mut ReturnPolls> {
        if kind == PassKind::Poll { self.returns.as_mut() } else { None }
    }
}
