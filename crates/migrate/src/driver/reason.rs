//! The reasons that a migration's history shows for the driver's steps.

use berth_core::migration::{MemberOutcome, Migration, Mode, Phase, ROLLBACK_WINDOW_SECONDS};
use berth_core::{MigrationAction, counted, pluralize};

use crate::members::ACTOR;

pub(super) fn step_reason(migration: &Migration, action: &MigrationAction) -> String {
    let tally = migration.tally();
    let is_cut_over = migration.spec.mode == Mode::CutOver;
    match action {
        MigrationAction::BeginStaging => "automatic: staging all devices that match the selector".to_owned(),
        MigrationAction::Start { .. } => format!("automatic: {} staged", counted(tally.total(), "member")),
        MigrationAction::Release(_) if is_cut_over => {
            format!("automatic: {}", confirmations(migration, migration.released_tally().total()))
        }
        MigrationAction::Release(_) => format!("automatic: {} arrived", counted(tally.at_target(), "member")),
        MigrationAction::Settle if is_cut_over => format!(
            "lookups switched for {}; so far, {}",
            counted(tally.at_target(), "member"),
            confirmations(migration, tally.at_target())
        ),
        MigrationAction::Settle => confirmations(migration, migration.live_population()),
        MigrationAction::Complete { stragglers_max: revoked @ 1.. } => {
            format!("automatic: nothing is left but {}", counted(*revoked, "revoked member"))
        }
        MigrationAction::Complete { .. } if is_cut_over => format!(
            "automatic, {} min after the last flip: {}",
            ROLLBACK_WINDOW_SECONDS / 60,
            confirmations(migration, migration.live_population())
        ),
        MigrationAction::Complete { .. } => {
            format!("automatic: {}", confirmations(migration, migration.live_population()))
        }
        MigrationAction::Finish => {
            let parts = shortfall(migration).into_iter().chain([inherited_reason(migration)]);
            Vec::from_iter(parts.filter(|part| !part.is_empty())).join("; ")
        }
        _ => inherited_reason(migration),
    }
}

fn confirmations(migration: &Migration, members: u64) -> String {
    let tally = migration.released_tally();
    let without_dps = if migration.spec.mode == Mode::CutOver { tally.settled_uninstructed() } else { 0 };
    let noun = pluralize("member", members);
    let confirmed = format!("Azure has confirmed {} of {members} {noun}", tally.settled() - without_dps);
    match without_dps {
        0 => confirmed,
        _ => format!("{confirmed}, and cannot confirm {without_dps} that have no DPS instance"),
    }
}

/// Describes what the final phase does not say about the devices.
fn shortfall(migration: &Migration) -> Option<String> {
    let head = &migration.head;
    let members =
        format!("{} {}", migration.live_population(), pluralize("member", migration.live_population()));
    match head.phase {
        Phase::Completing => {
            let missing =
                migration.live_population().saturating_sub(head.outcomes.count(MemberOutcome::Settled));
            (missing > 0).then(|| format!("{missing} of {members} stayed behind or left"))
        }
        Phase::RollingBack => {
            let missing = head.outcomes.stragglers();
            (missing > 0).then(|| format!("{missing} of {members} did not return"))
        }
        _ => None,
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
