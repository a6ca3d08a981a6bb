//! Prints the next commands for a migration, and adds them to errors.

use berth_client::{ApiError, Client, Error, v1};
use berth_core::Rejection;
use berth_json::migration::number;
pub(super) use berth_json::next_steps::{awaited_command, is_progressing, steps, unsettled_members};
use berth_json::next_steps::{pending_members, uncordon_command};
use v1::{MigrationPhase as Phase, MigrationVerb as Verb};

use super::actions;
use crate::failure::Failure;
use crate::screen::Screen;

/// Warns that a rollback or cancellation does not uncordon the source.
pub(super) fn warn_of_cordon(migration: Option<&v1::Migration>, screen: &mut Screen) {
    if let Some(command) = migration.and_then(uncordon_command) {
        screen.print_diagnostic(&format!(
            "warning: the source stays cordoned and accepts no new devices until you run `{command}`"
        ));
    }
}

/// Returns `None` if no member is pending or the migration cannot be completed now.
fn completion_hint(migration: &v1::Migration, pending: u64) -> Option<(u64, String)> {
    let can_complete = migration.next_steps.contains(&Verb::Complete.into()) && pending > 0;
    let number = number(&migration.name);
    can_complete.then(|| {
        let hint = format!(
            "`berth migrate complete {number} --stragglers {pending}` ends the migration without them, \
             which cannot be undone"
        );
        (pending, hint)
    })
}

/// Describes the pending members for `migrate status`.
pub(super) fn straggler_hint(migration: &v1::Migration) -> Option<String> {
    let state = match migration.phase() {
        Phase::RollingBack => "have not returned yet",
        _ => "are not confirmed at their target by Azure yet",
    };
    completion_hint(migration, pending_members(migration))
        .map(|(members, hint)| format!("{members} members {state}; {hint}"))
}

/// Prints the commands after a change. An automatic migration starts before anyone could cancel it.
pub(super) fn print(migration: &v1::Migration, screen: &mut Screen) -> Result<(), Failure> {
    let is_automatic = migration.spec.as_ref().is_some_and(|spec| spec.automatic);
    if is_automatic && is_progressing(migration) && migration.next_steps.contains(&Verb::Cancel.into()) {
        let no = number(&migration.name);
        return print_steps(&["watch", "rollback"].map(|verb| format!("berth migrate {verb} {no}")), screen);
    }
    print_steps(&steps(migration), screen)
}

pub(super) fn print_steps(steps: &[String], screen: &mut Screen) -> Result<(), Failure> {
    for (at, step) in steps.iter().enumerate() {
        screen.print_text(&format!("{}: {step}", if at == 0 { "Next" } else { "  or" }))?;
    }
    Ok(())
}

/// Describes a suggested command.
fn purpose(step: &str) -> &'static str {
    match step.split(' ').nth(2) {
        Some("watch") => "shows its progress",
        Some("stage") => "adds its members",
        Some("seal") => "finalizes its member list",
        Some("start") => "starts the first wave",
        Some("release") => "starts the next wave",
        Some("pause") => "pauses it",
        Some("resume") => "resumes it",
        Some("cancel") => "cancels it",
        Some("rollback") => "returns its members to their source hubs",
        Some("complete") => "completes it",
        _ => "is the next step",
    }
}

/// Converts the error of an action. Suggests another command if the migration's state caused the error.
pub(super) async fn explain(client: &Client, name: &str, error: Error) -> Failure {
    let is_state_error = matches!(
        error.api_error(),
        Some(ApiError::Rejected(
            Rejection::WrongPhase { .. } | Rejection::Stragglers { .. } | Rejection::NoLever { .. }
        ))
    );
    let (mut is_undo, mut straggler_count) = (false, None);
    match error.api_error() {
        Some(ApiError::Rejected(Rejection::WrongPhase { verb, .. })) => {
            is_undo = verb == "cancelled" || verb == "rolled back";
        }
        Some(ApiError::Rejected(Rejection::Stragglers { stragglers, .. })) => {
            straggler_count = Some(*stragglers)
        }
        _ => {}
    }
    let is_no_lever = matches!(error.api_error(), Some(ApiError::Rejected(Rejection::NoLever { .. })));
    let failure = Failure::from(error);
    if !is_state_error {
        return failure;
    }
    if is_no_lever {
        let hint = format!("`berth migrate start {} --accept-no-lever` starts it anyway", number(name));
        return Failure { message: format!("{}; {hint}", failure.message), ..failure };
    }
    // The hint is optional, so a failed read is ignored.
    let Ok(migration) = actions::read(client, name).await else { return failure };
    match straggler_count.and_then(|members| completion_hint(&migration, members)) {
        Some((_, hint)) => Failure { message: format!("{}; {hint}", failure.message), ..failure },
        None if is_undo && migration.phase() == Phase::Completed => {
            let hint = format!(
                "`berth migrate members {}` lists the devices to move back with a new migration",
                number(name)
            );
            Failure { message: format!("{}; {hint}", failure.message), ..failure }
        }
        None => advise(&migration, is_undo, failure),
    }
}

/// Appends a suggested command to a failure. `is_undo` means that the user tried to cancel or roll back.
pub(super) fn advise(migration: &v1::Migration, is_undo: bool, failure: Failure) -> Failure {
    let preferred: &[&str] = match is_undo {
        true => &["cancel", "rollback"],
        false => &["stage", "seal", "start", "release", "resume", "complete"],
    };
    let steps = steps(migration);
    let find_step = |verbs: &[&str]| {
        steps.iter().find(|step| verbs.iter().any(|verb| step.starts_with(&format!("berth migrate {verb} "))))
    };
    let step = find_step(preferred).or_else(|| find_step(&["watch"]));
    match step {
        Some(step) => {
            Failure { message: format!("{}; `{step}` {}", failure.message, purpose(step)), ..failure }
        }
        None => failure,
    }
}

#[cfg(test)]
mod tests {
    use v1::migration_spec::Population;

    use super::*;

    fn migration_in(phase: Phase, verbs: &[Verb]) -> v1::Migration {
        v1::Migration {
            name: "migrations/17".to_owned(),
            phase: phase.into(),
            next_steps: verbs.iter().map(|verb| (*verb).into()).collect(),
            ..Default::default()
        }
    }

    #[test]
    fn steps_are_command_lines() {
        let listed = Population::Listed(v1::ListedPopulation {});
        let mut migration = migration_in(Phase::Planned, &[Verb::Stage, Verb::RollBack, Verb::Unspecified]);
        migration.next_steps.push(9_999);
        migration.spec = Some(v1::MigrationSpec { population: Some(listed), ..Default::default() });
        assert_eq!(
            steps(&migration),
            ["berth migrate stage 17 --ids-file FILE", "berth migrate rollback 17"],
            "unknown verbs are omitted"
        );
        migration.without_lever = 3;
        migration.next_steps.push(Verb::Start.into());
        assert_eq!(steps(&migration)[2], "berth migrate start 17", "--accept-no-lever is not suggested");
        migration.spec = None;
        assert_eq!(steps(&migration)[0], "berth migrate stage 17");
    }

    #[test]
    fn pending_members_suggest_watch_first() {
        let wave = |released, staged, settled| v1::MigrationWave {
            released,
            members: Some(v1::MemberCounts { staged, settled, ..Default::default() }),
            ..Default::default()
        };
        let mut migration = migration_in(Phase::Moving, &[Verb::Release, Verb::Pause]);
        migration.waves = vec![wave(true, 1, 0), wave(false, 9, 0)];
        assert_eq!(steps(&migration)[..2], ["berth migrate watch 17", "berth migrate release 17"]);
        migration.waves = vec![wave(true, 0, 1), wave(false, 9, 0)];
        assert_eq!(steps(&migration)[0], "berth migrate release 17", "the first wave has arrived");

        let mut migration = migration_in(Phase::Settling, &[Verb::Complete, Verb::RollBack]);
        migration.members = Some(v1::MemberCounts { arrived: 3, ..Default::default() });
        assert_eq!(steps(&migration), ["berth migrate watch 17", "berth migrate rollback 17"]);
        assert!(straggler_hint(&migration).unwrap().contains("`berth migrate complete 17 --stragglers 3`"));
        migration.members = Some(v1::MemberCounts { settled: 3, ..Default::default() });
        assert_eq!(
            (steps(&migration)[0].as_str(), straggler_hint(&migration)),
            ("berth migrate complete 17", None)
        );
        migration.phase = Phase::RollingBack.into();
        assert_eq!(steps(&migration)[0], "berth migrate watch 17");
        assert!(!steps(&migration).iter().any(|step| step.contains("complete")));
    }

    #[test]
    fn rolled_back_evacuation_suggests_uncordon() {
        let selector = v1::DeviceSelector { hub: "h1.example".to_owned(), ..Default::default() };
        let mut migration = migration_in(Phase::RolledBack, &[Verb::Forget]);
        migration.spec = Some(v1::MigrationSpec {
            population: Some(Population::Selector(selector)),
            cordon_source: true,
            ..Default::default()
        });
        assert_eq!(steps(&migration), ["berth migrate forget 17", "berth hub uncordon h1.example"]);
        migration.phase = Phase::Completed.into();
        assert!(steps(&migration).is_empty(), "forget is not suggested for a completed migration");
    }
}
