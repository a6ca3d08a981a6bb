//! Decides which members to check, and when.
//!
//! Each scope has its own worker, so a slow DPS instance delays only its own devices. A worker alternates between two
//! passes over each migration: one instructs members, and the other polls the instructed ones. A newly instructed
//! member also gets one early poll outside the passes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use berth_consensus::directory::Directory;
use berth_consensus::raft::Clock;
use berth_core::disconnect::CALLS_PER_DISCONNECT;
use berth_core::member_check::{CachedEnrollment, GROUP_WITHOUT_HOOK, MoveState};
use berth_core::migration::{Migration, Mode, Nudge};
use berth_core::{MigrationAction, MigrationNo, ScopeNo};
use berth_reconcile::{BULK_WRITE_MAX, Reconciler, millis, missing_dps_reason, while_leading};
use berth_store::machine::{RowDamage, Snapshot};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::task::JoinSet;

use super::batch::{BatchRunner, BatchSummary, NudgeTasks};
use super::blocked::BlockedMembers;
use super::chunk_index::{ChunkIndex, maintain_index};
use super::members::{
    ACTOR, ActiveMigration, MemberRow, PendingMember, active_migrations, member_rows, propose,
};
use super::return_polls::ReturnPolls;
use super::schedule::{MemberPass, MigrationPasses, PassKind, StartLimit, StartLimiter};

/// Maximum batch size. The other pass and other migrations wait for a batch.
const BATCH_MAX: usize = 250;
/// Minimum batch size, which keeps bulk writes full.
const BATCH_MIN: usize = 2 * BULK_WRITE_MAX;
/// A batch should take about this long, because arrivals go unnoticed in the meantime.
const BATCH_SECONDS: u64 = 5;
/// Estimated DPS operations to instruct one member.
const OPERATIONS_PER_MEMBER: u64 = 3;
/// Interval at which new scopes get a worker.
const SCOPE_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Wait of a worker whose scope has no moving members.
const IDLE_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum sleep, so that a worker notices changed migrations.
const SLEEP_MAX: Duration = Duration::from_secs(1);
/// The polling pass skips a member for this long after it was instructed. The first poll covers that time.
const PASS_POLL_DELAY: Duration = Duration::from_secs(5);
/// Maximum scheduled first polls. The polling pass covers any others.
const FIRST_POLLS_MAX: usize = 10_000;
/// Wait while the chunk index is incomplete.
const INDEX_WAIT_MS: u64 = 50;
/// Maximum delay between two batches of a pass.
const BATCH_DELAY_MAX: Duration = Duration::from_secs(5);

/// The leader task that moves members. It runs one worker per scope.
pub struct MemberMover {
    directory: Directory,
    reconciler: Reconciler,
    clock: Arc<dyn Clock>,
}

impl MemberMover {
    pub fn new(directory: Directory, reconciler: Reconciler, clock: Arc<dyn Clock>) -> Self {
        Self { directory, reconciler, clock }
    }

    /// Runs forever, and works while this node is the leader.
    pub fn run(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            while_leading(&self.reconciler.raft, &self.directory, |term| self.run_term(term)).await;
        })
    }

    async fn run_term(&self, term: u64) {
        let (mut tasks, mut served) = (JoinSet::new(), BTreeSet::new());
        let (limiter, index) = (Arc::default(), Arc::default());
        tasks.spawn(
            maintain_index(self.directory.clone(), Arc::clone(&self.clock), Arc::clone(&index)).boxed(),
        );
        loop {
            // The worker for `None` only reports that members without a scope are blocked.
            for scope in self.directory.newest().topology().scopes().map(|scope| Some(scope.no)).chain([None])
            {
                if served.insert(scope) {
                    let worker = ScopeWorker {
                        reconciler: self.reconciler.clone(),
                        clock: Arc::clone(&self.clock),
                        term,
                        scope,
                        passes: BTreeMap::new(),
                        limiter: Arc::clone(&limiter),
                        index: Arc::clone(&index),
                        nudges: NudgeTasks::default(),
                        last_started: None,
                    };
                    tasks.spawn(worker.run().boxed());
                }
            }
            self.clock.idle(SCOPE_CHECK_INTERVAL).await;
        }
    }
}

/// Checks the members of one scope during one term.
struct ScopeWorker {
    reconciler: Reconciler,
    clock: Arc<dyn Clock>,
    term: u64,
    scope: Option<ScopeNo>,
    passes: BTreeMap<ActiveMigration, MigrationPasses>,
    /// Shared by all workers, because a migration or a hub can span scopes.
    limiter: Arc<Mutex<StartLimiter>>,
    index: Arc<Mutex<ChunkIndex>>,
    nudges: NudgeTasks,
    /// The migration that most recently started a move.
    last_started: Option<ActiveMigration>,
}

impl ScopeWorker {
    /// Runs until its task is aborted.
    async fn run(mut self) {
        loop {
            if self.run_round().await {
                tokio::task::yield_now().await;
                continue;
            }
            let has_members = self.passes.keys().any(|migration| self.chunk_count(migration.no) != Some(0));
            match self.passes.values().map(MigrationPasses::not_before_ms).min().filter(|_| has_members) {
                None => self.clock.idle(IDLE_INTERVAL).await,
                Some(due_ms) => {
                    let wait = Duration::from_millis(due_ms.saturating_sub(self.now_ms()));
                    self.clock.sleep(wait.clamp(Duration::from_millis(1), SLEEP_MAX)).await;
                }
            }
        }
    }

    /// Runs the batches that are due in each migration. Returns false if none was due.
    async fn run_round(&mut self) -> bool {
        let mut active = active_migrations(&self.reconciler.directory.newest());
        self.passes.retain(|migration, _| active.contains(migration));
        self.limiter.lock().retain(&active);
        // Rotate, so that migrations that share a hub's rate limit take turns.
        let first =
            active.iter().position(|migration| self.last_started.is_some_and(|last| *migration > last));
        active.rotate_left(first.unwrap_or_default());
        let mut has_worked = false;
        for migration in active {
            if let Some(scope) = self.scope
                && self.chunk_count(migration.no) != Some(0)
            {
                let hubs = self.reconciler.watch_hubs(self.term, migration.no).await;
                let groups = self.reconciler.watch_groups(self.term, scope).await;
                self.passes_mut(migration).set_surroundings(hubs, groups);
            }
            has_worked |= self.advance_pass(migration, PassKind::Instruct).await;
            has_worked |= self.run_first_polls(migration).await;
            has_worked |= self.advance_pass(migration, PassKind::Poll).await;
        }
        has_worked
    }

    async fn run_first_polls(&mut self, migration: ActiveMigration) -> bool {
        let (now_ms, snapshot) = (self.now_ms(), self.reconciler.directory.newest());
        let queue = &mut self.passes_mut(migration).first_polls;
        let due = queue.iter().take(BATCH_MAX).take_while(|(due_ms, _)| *due_ms <= now_ms).count();
        let members = queue.drain(..due).filter_map(|(_, member)| {
            let mapping =
                snapshot.device(&member.device).ok()?.filter(|mapping| mapping.epoch == member.epoch)?;
            let state = MoveState::pending(snapshot.migrations(), &mapping)?;
            state.is_instructed.then_some(PendingMember { state, ..member })
        });
        let members = members.collect();
        drop(snapshot);
        // The polling pass reports blocked members.
        self.run_batch(migration, members, &mut BlockedMembers::default()).await;
        due > 0
    }

    /// Runs the next batch of a pass. Returns false if the pass is not due.
    async fn advance_pass(&mut self, migration: ActiveMigration, kind: PassKind) -> bool {
        let (now_ms, mut pass) = (self.now_ms(), *self.passes_mut(migration).pass_mut(kind));
        let mut blocked = self.passes_mut(migration).blocked.remove(&kind).unwrap_or_default();
        let mut has_worked = false;
        if self.with_returns(migration, kind, |returns, reconciler| returns.is_due(reconciler)) == Some(true)
        {
            pass.not_before_ms = now_ms;
        }
        let chunks = self.chunk_count(migration.no);
        if chunks.is_some_and(|chunks| pass.chunk_index >= chunks) {
            let now = self.clock.monotonic();
            self.with_returns(migration, kind, |returns, reconciler| returns.end_pass(reconciler, now));
        }
        match chunks {
            None => pass.wait(now_ms, INDEX_WAIT_MS),
            Some(0) => pass.wait(now_ms, millis(SLEEP_MAX)),
            Some(chunks) if pass.chunk_index >= chunks => {
                pass = pass.next_pass(kind, now_ms);
                self.report_blocked(migration.no, std::mem::take(&mut blocked)).await;
            }
            Some(_) if now_ms < pass.not_before_ms => {}
            Some(_) if kind == PassKind::Instruct && self.is_fully_instructed(migration) => {
                pass.wait(now_ms, millis(BATCH_DELAY_MAX))
            }
            Some(chunks) => match self.reconciler.write_fence_delay() {
                // Every member of the batch would be deferred.
                Some(delay) => pass.wait(now_ms, millis(delay)),
                None => {
                    self.check_next_members(migration, kind, chunks, &mut pass, &mut blocked).await;
                    has_worked = true;
                }
            },
        }
        let passes = self.passes_mut(migration);
        *passes.pass_mut(kind) = pass;
        passes.blocked.insert(kind, blocked);
        has_worked
    }

    /// Collects a batch, trims it to the rate limits, runs it and schedules the next one.
    async fn check_next_members(
        &mut self,
        migration: ActiveMigration,
        kind: PassKind,
        chunks: u32,
        pass: &mut MemberPass,
        blocked: &mut BlockedMembers,
    ) {
        let (mut members, mut chunk_index) = (Vec::new(), pass.chunk_index);
        // Skip finished chunks without giving up the turn, so that a new leader quickly finds the remaining members.
        while members.is_empty() && pass.chunk_index < chunks {
            chunk_index = pass.chunk_index;
            let chunk =
                self.index.lock().chunk(migration.no, self.scope, pass.chunk(kind, self.term, chunks));
            let Some(chunk) = chunk else { break };
            members = self.collect_members(migration, kind, chunk, pass, blocked).unwrap_or_else(|damage| {
                tracing::error!(%damage, "a chunk of members cannot be read");
                (pass.chunk_index, pass.position) = (chunk_index + 1, 0);
                Vec::new()
            });
            tokio::task::yield_now().await;
        }
        if kind == PassKind::Poll {
            let collected = members.len();
            members.retain(|member| !self.is_newly_instructed(member));
            pass.has_progress |= members.len() < collected;
        }

        let limits =
            members.first().map(|first| self.start_limits(migration, kind, first)).unwrap_or_default();
        let grant = self.limiter.lock().take(&limits, self.now_ms(), members.len());
        let permits = grant.unwrap_or_default();
        if let Some(next) = members.get(permits) {
            (pass.chunk_index, pass.position) = (chunk_index, next.position);
            pass.wait(self.now_ms(), grant.err().unwrap_or_default());
        }
        members.truncate(permits);

        let started_at = self.clock.monotonic();
        let summary = self.run_batch(migration, members.clone(), blocked).await;
        self.with_returns(migration, kind, |returns, reconciler| {
            returns.end_batch(reconciler, started_at, &members, &summary);
        });
        self.limiter.lock().refund(&limits, permits.saturating_sub(summary.started));
        if summary.started > 0 {
            self.last_started = Some(migration);
        }
        pass.has_progress |= summary.has_progress;
        pass.has_deferred |= summary.deferred > 0;
        // Deferred members wait for the next pass. They delay this one only if they are at least half of the batch.
        if let Some(delay) = summary.retry_after.filter(|_| 2 * summary.deferred >= permits) {
            pass.wait(self.now_ms(), millis(delay.min(BATCH_DELAY_MAX)));
        }
        if summary.suspends_scope {
            // Ending the pass reports the reason at once.
            (pass.chunk_index, pass.position) = (chunks, 0);
            pass.wait(self.now_ms(), millis(BATCH_DELAY_MAX));
        }
    }

    /// Returns the next batch from `chunk` and moves the pass beyond it. Adds members without DPS to `blocked`.
    fn collect_members(
        &self,
        migration: ActiveMigration,
        kind: PassKind,
        chunk: u32,
        pass: &mut MemberPass,
        blocked: &mut BlockedMembers,
    ) -> Result<Vec<PendingMember>, RowDamage> {
        let snapshot = self.reconciler.directory.newest();
        let (mut members, size) = (Vec::new(), self.batch_size(&snapshot, kind));
        for row in member_rows(&snapshot, migration.no, chunk, pass.position) {
            let MemberRow { position, device, mapping, .. } = row?;
            if mapping.scope != self.scope {
                self.index.lock().add(migration.no, mapping.scope, chunk);
                continue;
            }
            if members.len() >= size {
                pass.position = position;
                return Ok(members);
            }
            let state = MoveState::pending(snapshot.migrations(), &mapping);
            let Some(state) = state.filter(|state| state.is_instructed == (kind == PassKind::Poll)) else {
                continue;
            };
            match missing_dps_reason(&snapshot, &device, &mapping) {
                None => members.push(PendingMember { position, device, epoch: mapping.epoch, state }),
                Some(reason) if state.hub != state.destination || state.direction.is_rollback() => {
                    blocked.add(reason, &device)
                }
                // The driver settles it.
                Some(_) => {}
            }
        }
        (pass.chunk_index, pass.position) = (pass.chunk_index + 1, 0);
        Ok(members)
    }

    async fn run_batch(
        &mut self,
        migration: ActiveMigration,
        members: Vec<PendingMember>,
        blocked: &mut BlockedMembers,
    ) -> BatchSummary {
        let hubs = Arc::clone(&self.passes_mut(migration).hubs);
        let (reconciler, clock) = (&self.reconciler, &*self.clock);
        let runner = BatchRunner { reconciler, clock, term: self.term, scope: self.scope, migration, hubs };
        let mut summary = runner.run(members, &mut self.nudges, blocked).await;
        let scheduled: usize = self.passes.values().map(|passes| passes.first_polls.len()).sum();
        let first_polls = summary.first_polls.drain(..).take(FIRST_POLLS_MAX.saturating_sub(scheduled));
        self.passes_mut(migration).first_polls.extend(first_polls);
        summary
    }

    fn batch_size(&self, snapshot: &Snapshot, kind: PassKind) -> usize {
        let scope = self.scope.and_then(|no| snapshot.topology().scope(no));
        let per_minute = scope.map_or(0, |scope| self.reconciler.quotas().operation_budget(scope));
        let size = per_minute * BATCH_SECONDS / 60 / OPERATIONS_PER_MEMBER;
        let size = usize::try_from(size).unwrap_or(BATCH_MAX).clamp(BATCH_MIN, BATCH_MAX);
        // Instructing members gets most of the budget.
        if kind == PassKind::Poll { size / 2 } else { size }
    }

    /// Returns the limits on moves per minute for the chunk of `member`.
    ///
    /// DPS creates each identity at the new hub. Devices that exceed the hub's quota would wait without any hub. The
    /// hub limits do not apply to a cut-over without nudges, whose devices register at their own pace and whose
    /// source may be down. A rollback has no limits.
    fn start_limits(
        &self,
        migration: ActiveMigration,
        kind: PassKind,
        member: &PendingMember,
    ) -> Vec<(StartLimit, u64)> {
        let snapshot = self.reconciler.directory.newest();
        let is_limited = kind == PassKind::Instruct && !migration.direction.is_rollback();
        let Some(stored) = snapshot.migrations().get(migration.no).filter(|_| is_limited) else {
            return Vec::new();
        };
        let spec = &stored.spec;
        let mut limits =
            Vec::from_iter(spec.ramp.per_minute.map(|rate| (StartLimit::Ramp(migration), rate.into())));
        if spec.mode == Mode::Handover || stored.nudge().is_some() {
            let hubs = [member.state.source, member.state.target]
                .into_iter()
                .filter_map(|no| snapshot.topology().hub(no));
            limits.extend(
                hubs.map(|hub| (StartLimit::Registry(hub.no), self.reconciler.quotas().hub_registry(hub))),
            );
        }
        // Members that wait for their disconnect would only cost polls, and count as late.
        if let (Some(Nudge::Disconnect(_)), Some(hub)) =
            (stored.nudge(), snapshot.topology().hub(member.state.source))
        {
            limits.push((
                StartLimit::Disconnects(hub.no),
                self.reconciler.quotas().registry_budget(hub) / CALLS_PER_DISCONNECT,
            ));
        }
        limits
    }

    /// Adds the new reasons of a finished pass to the migration's history.
    async fn report_blocked(&self, no: MigrationNo, mut blocked: BlockedMembers) {
        // A new leader learns of the hook only when a device registers, which may have happened during the pass.
        if self.scope.is_some_and(|scope| self.reconciler.has_hook(scope)) {
            blocked.remove(&GROUP_WITHOUT_HOOK);
        }
        let directory = &self.reconciler.directory;
        let remarks = directory.newest().migrations().get(no).map(|migration| blocked.remarks(migration));
        for (reason, remark) in remarks.unwrap_or_default() {
            tracing::warn!(migration = no.0, remark, %reason, "members need attention");
            if let Err(error) = propose(directory, (ACTOR, &remark), no, None, MigrationAction::Remark).await
            {
                tracing::debug!(migration = no.0, %error, "cannot record remark; the next pass will retry");
            }
        }
    }

    /// Returns true if the migration moves forward and all members of its released waves are instructed.
    fn is_fully_instructed(&self, migration: ActiveMigration) -> bool {
        let snapshot = self.reconciler.directory.newest();
        let counts =
            snapshot.migrations().get(migration.no).map(Migration::released_tally).unwrap_or_default();
        !migration.direction.is_rollback() && counts.instructed() == counts.total()
    }

    fn is_newly_instructed(&self, member: &PendingMember) -> bool {
        let cached =
            self.reconciler.cached_enrollment(&member.device, member.epoch, member.state.destination);
        cached.is_some_and(|(cached, age)| {
            !matches!(cached, CachedEnrollment::NoLever(_)) && age < PASS_POLL_DELAY
        })
    }

    /// Returns the number of chunks with members of this scope, or `None` while the index is incomplete.
    fn chunk_count(&self, no: MigrationNo) -> Option<u32> {
        let chunks = self
            .reconciler
            .directory
            .newest()
            .migrations()
            .get(no)
            .map_or(0, |migration| migration.head.chunks);
        self.index.lock().count(no, chunks, self.scope)
    }

    fn passes_mut(&mut self, migration: ActiveMigration) -> &mut MigrationPasses {
        self.passes.entry(migration).or_insert_with(|| MigrationPasses::new(migration, self.scope))
    }

    /// Runs `access` if this is the polling pass of an immediate rollback.
    fn with_returns<T>(
        &mut self,
        migration: ActiveMigration,
        kind: PassKind,
        access: impl FnOnce(&mut ReturnPolls, &Reconciler) -> T,
    ) -> Option<T> {
        let returns = self.passes.get_mut(&migration)?.returns.as_mut()?;
        (kind == PassKind::Poll).then(|| access(returns, &self.reconciler))
    }

    fn now_ms(&self) -> u64 {
        millis(self.clock.monotonic())
    }
}
