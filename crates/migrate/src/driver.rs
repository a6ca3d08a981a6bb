//! Advances migrations through their phases. [`berth_core::migration::next`] decides each step.

mod reason;
mod revoked;
mod rollback;
mod select;
mod settle;
mod throttle;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use berth_consensus::directory::Directory;
use berth_consensus::raft::Clock;
use berth_core::migration::{Migration, NextStep, next_step, next_step_ignoring_abort};
use berth_core::{MigrationAction, MigrationNo, Rejection, Revision, Timestamp};
use berth_store::machine::{AzureHold, Snapshot};

use self::reason::step_reason;
use self::select::SelectorScan;
use self::settle::SettleBackoff;
use self::throttle::StepThrottle;
use crate::members::{ACTOR, propose};
use crate::moves::Moves;

/// Maximum wait between rounds while the directory is unchanged.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum wait between idle rounds.
const ROUND_SPACING: Duration = Duration::from_millis(10);
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The leader task that advances migrations through their phases.
pub struct Driver {
    directory: Directory,
    moves: Arc<Moves>,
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
    pub fn new(moves: Arc<Moves>, traffic_margin: Duration) -> Self {
        let term = &moves.leader.term;
        Self {
            directory: term.directory.clone(),
            clock: Arc::clone(&term.clock),
            traffic_margin,
            scans: BTreeMap::new(),
            next_chunks: BTreeMap::new(),
            backoffs: BTreeMap::new(),
            moves,
        }
    }

    pub async fn run(mut self) -> ! {
        let mut positions = self.directory.positions();
        loop {
            match self.run_round().await {
                StepOutcome::Progress => {}
                StepOutcome::Idle => {
                    tokio::time::sleep(ROUND_SPACING).await;
                    positions.borrow_and_update();
                    tokio::select! {
                        _ = positions.changed() => {}
                        () = self.moves.uninstructed.has_cleared.notified() => {}
                        () = self.moves.switches.has_checked.notified() => {}
                        () = self.clock.idle(POLL_INTERVAL) => {}
                    }
                }
                StepOutcome::Failed => self.clock.idle(RETRY_DELAY).await,
            }
        }
    }

    /// Takes one step in each migration, so that a large one does not delay the others.
    async fn run_round(&mut self) -> StepOutcome {
        self.moves.arrivals.sample();
        self.moves.advised.remember().await;
        let snapshot = self.directory.newest();
        let now = Timestamp(self.clock.now_ms());
        let is_active = |no: &MigrationNo| {
            snapshot.migrations().get(*no).is_some_and(|migration| !migration.head.phase.is_terminal())
        };
        self.scans.retain(|no, _| is_active(no));
        self.next_chunks.retain(|no, _| is_active(no));
        self.backoffs.retain(|no, _| is_active(no));
        let todo = snapshot.migrations().open().filter_map(|migration| {
            let head = &migration.head;
            let awaited = self.moves.revoked.omit(&snapshot, migration).migration;
            let next = due_step(&snapshot, &awaited, now, self.moves.canaries.late(&snapshot, migration));
            let next = self.allow_for_revoked(&snapshot, migration, &awaited, next, now);
            if matches!(
                next,
                NextStep::Propose(MigrationAction::Release(_) | MigrationAction::Complete { .. })
            ) && self.moves.canaries.hold(&snapshot, migration).is_some()
            {
                return None;
            }
            if matches!(next, NextStep::Propose(MigrationAction::Start { .. } | MigrationAction::Release(_)))
                && !self.moves.may_switch(migration)
            {
                return None;
            }
            let is_ending = matches!(
                next,
                NextStep::Propose(
                    MigrationAction::Settle
                        | MigrationAction::Complete { .. }
                        | MigrationAction::Finalize { .. }
                        | MigrationAction::Finish
                )
            );
            if is_ending
                && (self.is_in_traffic_margin(migration, now)
                    || self.moves.uninstructed.holds(&snapshot, migration))
            {
                return None;
            }
            let reason = match (
                &next,
                snapshot.migrations().vacated_destination(snapshot.topology(), migration),
            ) {
                (NextStep::Propose(MigrationAction::Pause), Some(hub)) => format!(
                    "target hub `{}` is being drained or is offline: roll this back, or open that hub and \
                     resume",
                    hub.name
                ),
                (NextStep::Propose(action), _) => step_reason(&awaited, action),
                _ => String::new(),
            };
            (next != NextStep::Wait).then_some((head.no, head.revision, next, reason))
        });
        let todo: Vec<(MigrationNo, Revision, NextStep, String)> = todo.collect();
        drop(snapshot);
        let mut round = StepOutcome::Idle;
        for (no, revision, next, reason) in todo {
            let outcome = match next {
                NextStep::Wait => StepOutcome::Idle,
                NextStep::Propose(action @ MigrationAction::Finalize { .. }) => {
                    let throttle = StepThrottle::start(self.directory.work());
                    let outcome = self.advance(no, revision, action, &reason).await;
                    throttle.pause(self.directory.work()).await;
                    outcome
                }
                NextStep::Propose(action) => self.advance(no, revision, action, &reason).await,
                NextStep::Abort(action, breach) => {
                    tracing::warn!(migration = no.0, %breach, "abort rule stopped a migration");
                    self.step(no, Some(revision), action, &breach.to_string()).await
                }
                NextStep::SelectMembers => self.select_members(no).await,
                NextStep::Settle => self.settle(no).await,
                NextStep::ReturnAtOnce => self.reset_mappings(no).await,
                // The scope workers return the members.
                NextStep::Return => self.end_idle_rollback(no).await,
                // The traffic switcher performs this step.
                NextStep::Traffic(_) => StepOutcome::Idle,
            };
            round = round.max(outcome);
        }
        round
    }

    /// True while DNS may still return the endpoints that the migration has changed.
    fn is_in_traffic_margin(&self, migration: &Migration, now: Timestamp) -> bool {
        let mut expiries = migration.traffic().filter_map(|(.., state)| state.dns_expiry());
        expiries.any(|expiry| Duration::from_millis(now.0.saturating_sub(expiry.0)) < self.traffic_margin)
    }

    /// Proposes the next step. If a start, release or completion is rejected, pauses the migration so that
    /// operators see the reason.
    async fn advance(
        &self,
        no: MigrationNo,
        revision: Revision,
        action: MigrationAction,
        reason: &str,
    ) -> StepOutcome {
        let pauses_on_rejection = matches!(
            action,
            MigrationAction::Start { .. } | MigrationAction::Release(_) | MigrationAction::Complete { .. }
        );
        match self.try_step(no, Some(revision), action, reason).await {
            Err(rejection) if pauses_on_rejection => self.pause(no, &rejection.to_string()).await,
            Err(_) => StepOutcome::Failed,
            Ok(outcome) => outcome,
        }
    }

    async fn step(
        &self,
        no: MigrationNo,
        expected: Option<Revision>,
        action: MigrationAction,
        reason: &str,
    ) -> StepOutcome {
        self.try_step(no, expected, action, reason).await.unwrap_or(StepOutcome::Failed)
    }

    /// Proposes a step. A rejection caused by a concurrent change counts as progress.
    async fn try_step(
        &self,
        no: MigrationNo,
        expected: Option<Revision>,
        action: MigrationAction,
        reason: &str,
    ) -> Result<StepOutcome, Rejection> {
        let result = propose(&self.directory, (ACTOR, reason), no, expected, action).await;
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
        self.step(no, None, MigrationAction::Pause, reason).await
    }
}

/// Returns the next step. Pauses instead of moving or returning devices to a hub that is being drained.
fn due_step(snapshot: &Snapshot, migration: &Migration, now: Timestamp, unconnected: u64) -> NextStep {
    let (topology, migrations) = (snapshot.topology(), snapshot.migrations());
    if migrations.vacated_destination(topology, migration).is_some() {
        return NextStep::Propose(MigrationAction::Pause);
    }
    if let Some(hold) = snapshot.meta().azure_hold {
        return step_during_hold(snapshot, hold, migration, now);
    }
    match next_step(migration, now, unconnected) {
        NextStep::Abort(MigrationAction::RollBack { .. }, breach)
            if migrations.has_vacated_source(topology, migration) =>
        {
            match migration.has_pausable_work() {
                true => NextStep::Abort(MigrationAction::Pause, breach),
                false => next_step_ignoring_abort(migration, now),
            }
        }
        next => next,
    }
}

/// Ignores abort rules, because members cannot move and the counts are out of date. A migration from the backup
/// also releases no wave and does not end, because the sweep may find further members instructed. A newer one, such as
/// an evacuation, proceeds.
fn step_during_hold(snapshot: &Snapshot, hold: AzureHold, migration: &Migration, now: Timestamp) -> NextStep {
    // The restore epoch is the Unix time of the restore.
    let restored_at = snapshot.cluster().map_or(0, |cluster| u64::from(cluster.restore_epoch));
    let is_restored =
        migration.history.values().next().is_some_and(|created| created.at.0 / 1_000 <= restored_at);
    match next_step_ignoring_abort(migration, now) {
        NextStep::Propose(
            MigrationAction::Start { .. }
            | MigrationAction::Release(_)
            | MigrationAction::Complete { .. }
            | MigrationAction::Finalize { .. },
        ) if is_restored && hold == AzureHold::UntilSweep => NextStep::Wait,
        next => next,
    }
}
