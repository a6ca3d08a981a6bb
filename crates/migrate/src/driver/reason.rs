//! The reasons that a migration's history shows for the driver's steps.

use berth_core::MigrationAction;
use berth_core::migration::{Migration, Mode, ROLLBACK_WINDOW_SECONDS};

use crate::members::ACTOR;

pub(super) fn step_reason(migration: &Migration, action: &MigrationAction) -> String {
    let tally = migration.tally();
    let is_cut_over = migration.spec.mode == Mode::CutOver;
    match action {
        MigrationAction::BeginStaging => "automatic: staging all devices that match the selector".to_owned(),
        MigrationAction::Start { .. } => format!("automatic: {} members are staged", tally.total()),
        MigrationAction::Release(_) if is_cut_over => {
            format!("automatic: {} members of earlier waves have settled", tally.settled())
        }
        MigrationAction::Release(_) => format!("automatic: {} members have arrived", tally.at_target()),
        MigrationAction::Settle if is_cut_over => {
            format!("all {} members are at their targets", tally.at_target())
        }
        MigrationAction::Settle => format!("{} of {} members have arrived", tally.at_target(), tally.total()),
        MigrationAction::Complete { .. } if is_cut_over => {
            let minutes = ROLLBACK_WINDOW_SECONDS / 60;
            format!(
                "automatic: all {} members have settled, {minutes} min after the last flip",
                tally.total()
            )
        }
        MigrationAction::Complete { .. } => format!("automatic: all {} members have arrived", tally.total()),
        _ => inherited_reason(migration),
    }
}

/// Repeats the actor and reason of the latest history entry of the current phase.
fn inherited_reason(migration: &Migration) -> String {
    let entry = migration.history.values().rev().find(|change| change.phase == migration.head.phase);
    match entry {
        Some(entry) if entry.actor == ACTOR => entry.reason.clone(),
        Some(entry) if entry.reason.is_empty() => format!("requested by {}", entry.actor),
        Some(entry) => format!("requested by {}: {}", entry.actor, entry.reason),
        None => String::new(),
    }
}
