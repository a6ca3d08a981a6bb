//! Moves the members of all migrations while this node is the leader.
//!
//! Each scope has its own worker, so a slow DPS instance delays only its own devices. Read the parts in this order:
//!
//! - `marks` decides whether a member is *due* for a check, or *waits* for its device. Only checks cost DPS calls.
//! - `mover` passes over the members of one migration, and checks those that are due.
//! - `watch` queries the hubs about the members that wait.
//! - `batch` runs the checks.

mod batch;
mod blocked;
mod chunk_index;
mod marks;
mod mover;
mod nudges;
mod pass;
mod return_polls;
mod select;
mod start_limits;
mod watch;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use berth_core::{MigrationNo, ScopeNo};
use berth_edge::tasks::{Task, Tasks};
use berth_reconcile::{Term, millis};
use parking_lot::Mutex;

use self::chunk_index::{ChunkIndex, maintain_index};
use self::mover::Mover;
use self::nudges::NudgeTasks;
use self::start_limits::StartLimiter;
use crate::member::hubs::probe_rollbacks;
use crate::members::active_migrations;
use crate::moves::Moves;

/// Interval at which new scopes get a worker.
const SCOPE_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Wait of a worker whose scope has no moving members.
const IDLE_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum sleep, so that a worker notices changed migrations.
const SLEEP_MAX: Duration = Duration::from_secs(1);

/// Runs one worker for each scope.
pub async fn move_members(moves: Arc<Moves>) -> ! {
    let term = &moves.leader.term;
    let mut tasks = Tasks::new(term.raft.panics());
    let mut served = BTreeSet::new();
    let limiter = Arc::default();
    let index = Arc::default();
    let shared = (term.directory.clone(), Arc::clone(&term.clock), Arc::clone(&index));
    tasks.spawn(
        "member-index",
        Task::restartable(shared, |(directory, clock, index)| maintain_index(directory, clock, index)),
    );
    let probes = async |moves: Arc<Moves>| probe_rollbacks(&moves.leader).await;
    tasks.spawn("rollback-probes", Task::restartable(Arc::clone(&moves), probes));
    loop {
        // The worker for `None` only reports that members without a scope are blocked.
        for scope in term.directory.newest().topology().scopes().map(|scope| Some(scope.no)).chain([None]) {
            if served.insert(scope) {
                let context = Arc::new(Context {
                    term: Arc::clone(term),
                    moves: Arc::clone(&moves),
                    scope,
                    limiter: Arc::clone(&limiter),
                    index: Arc::clone(&index),
                    nudges: NudgeTasks::default(),
                });
                let run =
                    |context| ScopeWorker { context, movers: BTreeMap::new(), last_started: None }.run();
                tasks.spawn("scope-worker", Task::restartable(context, run));
            }
        }
        term.clock.idle(SCOPE_CHECK_INTERVAL).await;
    }
}

/// The state that the migrations of one scope share during one term.
struct Context {
    term: Arc<Term>,
    moves: Arc<Moves>,
    scope: Option<ScopeNo>,
    /// Shared by all workers, because a migration or a hub can span scopes.
    limiter: Arc<Mutex<StartLimiter>>,
    index: Arc<Mutex<ChunkIndex>>,
    nudges: NudgeTasks,
}

impl Context {
    fn now_ms(&self) -> u64 {
        millis(self.term.clock.monotonic())
    }
}

/// Gives each migration of one scope its turn.
struct ScopeWorker {
    context: Arc<Context>,
    movers: BTreeMap<MigrationNo, Mover>,
    /// The migration that most recently started a move.
    last_started: Option<MigrationNo>,
}

impl ScopeWorker {
    /// Runs until its task is aborted.
    async fn run(mut self) {
        loop {
            if self.run_round().await {
                tokio::task::yield_now().await;
                continue;
            }
            match self.movers.values().filter_map(Mover::next_work_ms).min() {
                None => self.context.term.clock.idle(IDLE_INTERVAL).await,
                Some(due_ms) => {
                    let wait = Duration::from_millis(due_ms.saturating_sub(self.context.now_ms()));
                    self.context.term.clock.sleep(wait.clamp(Duration::from_millis(1), SLEEP_MAX)).await;
                }
            }
        }
    }

    /// Returns false if no migration had work to do.
    async fn run_round(&mut self) -> bool {
        let mut active = active_migrations(&self.context.term.directory.newest());
        self.movers.retain(|_, mover| active.iter().any(|migration| migration.continues(mover.migration)));
        self.context.limiter.lock().retain(&active);
        // Rotate, so that migrations that share a hub's rate limit take turns.
        let first =
            active.iter().position(|migration| self.last_started.is_some_and(|last| migration.no > last));
        active.rotate_left(first.unwrap_or_default());
        let mut has_worked = false;
        for migration in active {
            let new = || Mover::new(Arc::clone(&self.context), migration);
            let round = self.movers.entry(migration.no).or_insert_with(new).run_round(migration).await;
            has_worked |= round.has_worked;
            if round.has_started {
                self.last_started = Some(migration.no);
            }
        }
        has_worked
    }
}
