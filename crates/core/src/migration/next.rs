//! Derives the leader's next action from a migration's state.

use super::{AbortBreach, Migration, Mode, Phase, Population, TrafficDue};
use crate::{ChunkNo, MigrationAction, Timestamp, WaveNo};

/// Minimum time between the last flip of a cut-over and its automatic completion. Members can settle
/// immediately, which would otherwise leave no time for a rollback.
pub const ROLLBACK_WINDOW_SECONDS: u64 = 15 * 60;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NextStep {
    /// Wait for an operator, for devices or for a timer.
    Wait,
    /// Stage the devices that match the selector, then seal the migration.
    SelectMembers,
    /// Check whether Azure confirms each member.
    Settle,
    /// Map arrived members back to the source, wherever they are registered.
    ReturnAtOnce,
    /// Point the enrollments at the source again.
    Return,
    /// Apply or restore a Traffic Manager step, or wait for its DNS TTL.
    Traffic(TrafficDue),
    Propose(MigrationAction),
    /// Propose this action because the abort rule is breached.
    Abort(MigrationAction, AbortBreach),
}

/// The abort rule also counts the `unconnected` members as late, although they have arrived.
pub fn next_step(migration: &Migration, now: Timestamp, unconnected: u64) -> NextStep {
    let head = &migration.head;
    if let (Some(breach), Some(rule)) = (migration.breach(now, unconnected), migration.spec.ramp.abort) {
        match head.phase {
            _ if rule.rolls_back => {
                return NextStep::Abort(MigrationAction::RollBack { at_once: false }, breach);
            }
            _ if migration.has_pausable_work() => return NextStep::Abort(MigrationAction::Pause, breach),
            _ => {}
        }
    }
    next_step_ignoring_abort(migration, now)
}

pub fn next_step_ignoring_abort(migration: &Migration, now: Timestamp) -> NextStep {
    let head = &migration.head;
    let is_selected = matches!(migration.spec.population, Population::Selected(_));
    let is_automatic = migration.spec.is_automatic;
    match head.phase {
        Phase::Planned if is_automatic && is_selected => NextStep::Propose(MigrationAction::BeginStaging),
        Phase::Staging if is_selected => NextStep::SelectMembers,
        // An automatic migration needs no further confirmation.
        Phase::Staged if is_automatic => NextStep::Propose(MigrationAction::Start { accepts_no_lever: true }),
        // A handover stays in `MOVING` until enough members arrive, a cut-over until Traffic Manager is
        // updated.
        Phase::Moving if migration.is_all_released() => match migration.traffic_due(now) {
            Some(due) => NextStep::Traffic(due),
            None if migration.awaits_retired() => NextStep::Wait,
            None if migration.is_ready_for_next_wave() => NextStep::Propose(MigrationAction::Settle),
            None => NextStep::Wait,
        },
        Phase::Moving if is_automatic && migration.is_ready_for_next_wave() => {
            NextStep::Propose(MigrationAction::Release(WaveNo(head.released)))
        }
        // The next wave is released when enough members have settled.
        Phase::Moving if is_automatic && migration.spec.mode == Mode::CutOver => NextStep::Settle,
        // Otherwise `complete` would count the members without DPS as stragglers.
        Phase::Paused if migration.is_paused_by_traffic() && !head.is_frozen => NextStep::Settle,
        Phase::Settling => {
            let tally = migration.tally();
            match tally.total() == tally.settled() {
                // Handover members settle when DPS reports their arrival.
                false if migration.spec.mode == Mode::Handover => NextStep::Wait,
                false => NextStep::Settle,
                true if is_automatic && !in_rollback_window(migration, now) => {
                    NextStep::Propose(MigrationAction::Complete { stragglers_max: 0 })
                }
                // A rollback remains possible until the migration is completed.
                true => NextStep::Wait,
            }
        }
        Phase::RollingBack if migration.returning_without_evidence() > 0 => NextStep::ReturnAtOnce,
        Phase::RollingBack if !head.leaves_stragglers && migration.tally().not_returned() > 0 => {
            NextStep::Return
        }
        Phase::Completing | Phase::RollingBack if migration.awaits_retired() => NextStep::Wait,
        Phase::Completing | Phase::RollingBack | Phase::Cancelling => {
            match head.finalized_chunks < head.chunks {
                true => NextStep::Propose(MigrationAction::Finalize {
                    chunk: ChunkNo(head.finalized_chunks),
                    leaves_stragglers: head.leaves_stragglers,
                }),
                false => migration
                    .traffic_due(now)
                    .map_or(NextStep::Propose(MigrationAction::Finish), NextStep::Traffic),
            }
        }
        _ => NextStep::Wait,
    }
}

fn in_rollback_window(migration: &Migration, now: Timestamp) -> bool {
    let flipped = migration.waves.iter().map(|wave| wave.state.flipped_at.0).max().unwrap_or(0);
    migration.spec.mode == Mode::CutOver && now.0 < flipped.saturating_add(ROLLBACK_WINDOW_SECONDS * 1_000)
}
