//! Advances migrations through their phases. [`berth_core::migration::next`] decides each step.

mod reason;
mod rollback;
mod select;
mod settle;
mod throttle;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use berth_core::migration::{Migration, Next, next, next_unless_aborted};
use berth_core::{MigrationNo, Rejection, Revision, Timestamp, Verb};
use berth_store::machine::{Machine, Snapshot};

use self::reason::step_reason;
use self::select::SelectorScan;
use self::settle::SettleBackoff;
use self::throttle::StepThrottle;
use super::members::{ACTOR, propose};
use crate::directory::Directory;
use crate::raft::{Clock, RaftNode};
use crate::reconcile::while_leading;

/// Maximum wait between rounds while the directory is unchanged.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum wait between idle rounds.
const ROUND_SPACING: Duration = Duration::from_millis(10);
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The leader task that advances migrations through their phases.
pub struct Driver {
    directory: Directory,
    raft: Arc<RaftNode<Machine>>,
    clock: Arc<dyn Clock>,
    /// Extra wait after the DNS TTL of a Traffic Manager change.
    traffic_margin: Duration,
    /// The selector scans of migrations that are staging.
    scans: BTreeMap<MigrationNo, SelectorScan>,
    /// The next chunk of each migration that is settling or rolling back immediately.
    next_chunks: BTreeMap<MigrationNo, u32>,
    backoffs: BTreeMap<MigrationNo, SettleBackoff>,
}

/// The outcome of a step. The outcome of a round is the maximum over its steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum StepOutcome {
    Idle,
    Failed,
    Progress,
}

impl Driver {
    pub fn new(
        directory: Directory,
        raft: Arc<RaftNode<Machine>>,
        clock: Arc<dyn Clock>,
        traffic_margin: Duration,
    ) -> Self {
        Self {
            directory,
            raft,
            clock,
            traffic_margin,
            scans: BTreeMap::new(),
            next_chunks: BTreeMap::new(),
            backoffs: BTreeMap::new(),
        }
    }

    /// Runs forever, and works while this node is the leader.
    pub async fn run(self) {
        let fresh = || {
            Self::new(
                self.directory.clone(),
                Arc::clone(&self.raft),
                Arc::clone(&self.clock),
                self.traffic_margin,
            )
        };
        while_leading(&self.raft, &self.directory, |_| fresh().run_term()).await;
    }

    async fn run_term(mut self) {
        let mut positions = self.directory.positions();
        loop {
            match self.run_round().await {
                StepOutcome::Progress => {}
                StepOutcome::Idle => {
                    tokio::time::sleep(ROUND_SPACING).await;
                    positions.borrow_and_update();
                    let _ = tokio::time::timeout(POLL_INTERVAL, positions.changed()).await;
                }
                StepOutcome::Failed => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Takes one step in each migration, so that a large one does not delay the others.
    async fn run_round(&mut self) -> StepOutcome {
        let snapshot = self.directory.newest();
        let now = Timestamp(self.clock.now_ms());
        let is_active = |no: &MigrationNo| {
            snapshot.migrations().get(*no).is_some_and(|migration| !migration.head.phase.is_terminal())
        };
        self.scans.retain(|no, _| is_active(no));
        self.next_chunks.retain(|no, _| is_active(no));
        self.backoffs.retain(|no, _| is_active(no));
        let todo = snapshot.migrations().open().filter_map(|migration| {
            let (head, next) = (&migration.head, next_step(&snapshot, migration, now));
            let is_ending = matches!(
                next,
                Next::Do(Verb::Settle | Verb::Complete { .. } | Verb::Fold { .. } | Verb::Finish)
            );
            if is_ending && self.is_in_traffic_margin(migration, now) {
                return None;
            }
            let reason = match (&next, snapshot.migrations().dead_end(snapshot.topology(), migration)) {
                (Next::Do(Verb::Pause), Some(hub)) => format!(
                    "target hub `{}` is being drained or is offline: roll this back, or open that hub and \
                     resume",
                    hub.name
                ),
                (Next::Do(verb), _) => step_reason(migration, verb),
                _ => String::new(),
            };
            (next != Next::Wait).then_some((head.no, head.revision, next, reason))
        });
        let todo: Vec<(MigrationNo, Revision, Next, String)> = todo.collect();
        drop(snapshot);
        let mut round = StepOutcome::Idle;
        for (no, revision, next, reason) in todo {
            let outcome = match next {
                Next::Wait => StepOutcome::Idle,
                Next::Do(verb @ Verb::Fold { .. }) => {
                    let throttle = StepThrottle::start(self.directory.work());
                    let outcome = self.advance(no, revision, verb, &reason).await;
                    throttle.pause(self.directory.work()).await;
                    outcome
                }
                Next::Do(verb) => self.advance(no, revision, verb, &reason).await,
                Next::Abort(verb, breach) => {
                    tracing::warn!(migration = no.0, %breach, "abort rule stopped a migration");
                    self.step(no, Some(revision), verb, &breach.to_string()).await
                }
                Next::Choose => self.select_members(no).await,
                Next::Settle => self.settle(no).await,
                Next::ReturnAtOnce => self.reset_mappings(no).await,
                // The scope workers and the traffic switcher perform these.
                Next::Return | Next::Traffic(_) => StepOutcome::Idle,
            };
            round = round.max(outcome);
        }
        round
    }

    /// True while DNS may still return the endpoints that the migration has changed.
    fn is_in_traffic_margin(&self, migration: &Migration, now: Timestamp) -> bool {
        let mut expiries = migration.traffic().filter_map(|(.., state)| state.waits_until());
        expiries.any(|expiry| Duration::from_millis(now.0.saturating_sub(expiry.0)) < self.traffic_margin)
    }

    /// Proposes the next step. If a start, release or completion is rejected, pauses the migration so that
    /// operators see the reason.
    async fn advance(&self, no: MigrationNo, revision: Revision, verb: Verb, reason: &str) -> StepOutcome {
        let pauses_on_rejection =
            matches!(verb, Verb::Start { .. } | Verb::Release(_) | Verb::Complete { .. });
        match self.try_step(no, Some(revision), verb, reason).await {
            Err(rejection) if pauses_on_rejection => self.pause(no, &rejection.to_string()).await,
            Err(_) => StepOutcome::Failed,
            Ok(outcome) => outcome,
        }
    }

    async fn step(
        &self,
        no: MigrationNo,
        expected: Option<Revision>,
        verb: Verb,
        reason: &str,
    ) -> StepOutcome {
        self.try_step(no, expected, verb, reason).await.unwrap_or(StepOutcome::Failed)
    }

    /// Proposes a step. A rejection caused by a concurrent change counts as progress.
    async fn try_step(
        &self,
        no: MigrationNo,
        expected: Option<Revision>,
        verb: Verb,
        reason: &str,
    ) -> Result<StepOutcome, Rejection> {
        let result = propose(&self.directory, (ACTOR, reason), no, expected, verb).await;
        Ok(match result {
            Ok(Ok(_)) => StepOutcome::Progress,
            Ok(Err(Rejection::EtagMismatch { .. } | Rejection::OutOfTurn { .. })) => StepOutcome::Progress,
            Ok(Err(rejection)) => {
                tracing::warn!(migration = no.0, %rejection, "migration step rejected");
                return Err(rejection);
            }
            Err(error) => {
                tracing::debug!(migration = no.0, %error, "migration step failed");
                StepOutcome::Failed
            }
        })
    }

    /// Pauses a migration and records the reason.
    async fn pause(&self, no: MigrationNo, reason: &str) -> StepOutcome {
        tracing::warn!(migration = no.0, why = reason, "migration paused");
        self.step(no, None, Verb::Pause, reason).await
    }
}

/// Returns the next step. Pauses instead of moving or returning devices to a hub that is being drained.
fn next_step(snapshot: &Snapshot, migration: &Migration, now: Timestamp) -> Next {
    let (topology, migrations) = (snapshot.topology(), snapshot.migrations());
    if migrations.dead_end(topology, migration).is_some() {
        return Next::Do(Verb::Pause);
    }
    match next(migration, now) {
        Next::Abort(Verb::RollBack { .. }, breach) if migrations.returns_to_left(topology, migration) => {
            match migration.begins_more() {
                true => Next::Abort(Verb::Pause, breach),
                false => next_unless_aborted(migration, now),
            }
        }
        next => next,
    }
}
