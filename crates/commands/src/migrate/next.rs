//! Prints the next commands for a migration, and adds them to errors.

use berth_client::{ApiError, Client, Error, v1};
use berth_core::{Rejection, counted};
use berth_json::migration::number;
use berth_json::next_steps::{Step, pending_members, suggested, uncordon_command};
use berth_json::standstill::{completion_choice, has_arrivals};
use berth_ops::action::Action;
use v1::{MigrationPhase as Phase, MigrationVerb as Verb};

use super::actions;
use crate::failure::Failure;
use crate::screen::Screen;

pub(super) use berth_json::next_steps::{awaited_command, is_progressing, unsettled_members};

/// Warns that a rollback or cancellation does not uncordon the source.
pub(super) fn warn_of_cordon(migration: Option<&v1::Migration>, screen: &mut Screen) {
    if let Some(command) = migration.and_then(uncordon_command) {
        screen.print_diagnostic(&format!(
            "warning: the source stays cordoned and accepts no new devices until you run `{command}`"
        ));
    }
}

/// Describes the pending members for `migrate status`.
pub(super) fn straggler_hint(migration: &v1::Migration) -> Option<String> {
    let state = match migration.phase() {
        Phase::RollingBack => "not returned yet",
        _ if has_arrivals(migration) => "not confirmed at the target by Azure yet",
        _ => return None,
    };
    let pending = pending_members(migration);
    Some(format!("{} {state}; {}", counted(pending, "member"), completion_choice(migration, pending)?))
}

/// Prints the commands after a change. An automatic migration starts before anyone could cancel it.
pub(super) fn print(migration: &v1::Migration, screen: &mut Screen) -> Result<(), Failure> {
    let is_automatic = migration.spec.as_ref().is_some_and(|spec| spec.automatic);
    if is_automatic && is_progressing(migration) && migration.next_steps.contains(&Verb::Cancel.into()) {
        return print_steps(vec![Step::Watch, Step::Act(Verb::RollBack)], migration, screen);
    }
    print_steps(suggested(migration), migration, screen)
}

pub(super) fn print_steps(
    mut steps: Vec<Step>,
    migration: &v1::Migration,
    screen: &mut Screen,
) -> Result<(), Failure> {
    // `forget` deletes the record, so it is never a required step.
    steps.retain(|step| *step != Step::Act(Verb::Forget));
    for (at, command) in steps.iter().filter_map(|step| step.command(migration)).enumerate() {
        screen.print_command(if at == 0 { "Next" } else { "  or" }, &command)?;
    }
    Ok(())
}

/// Describes a step that serves the user's aim. Returns `None` for any other step.
fn purpose(step: Step, is_undo: bool) -> Option<&'static str> {
    Some(match (step, is_undo) {
        (Step::Watch, _) => "shows its progress",
        (Step::Act(Verb::Stage), false) => "adds its members",
        (Step::Act(Verb::Seal), false) => "finalizes its member list",
        (Step::Act(Verb::Start), false) => "starts the first wave",
        (Step::Act(Verb::Release), false) => "starts the next wave",
        (Step::Act(Verb::Resume), false) => "resumes it",
        (Step::Act(Verb::Complete), false) => "completes it",
        (Step::Act(Verb::Cancel), true) => "cancels it",
        (Step::Act(Verb::RollBack) | Step::Follow, true) => "returns its members to their source hubs",
        _ => return None,
    })
}

/// Adds the command that overrides a start's refusal for members without a lever.
pub(super) fn without_lever(name: &str, failure: Failure) -> Failure {
    with_hint(failure, &format!("`berth migrate start {} --accept-no-lever` starts it anyway", number(name)))
}

/// Converts the error of an action. Suggests another command if the migration's state caused the error.
pub(super) async fn explain(client: &Client, name: &str, action: &Action, error: Error) -> Failure {
    let stragglers = match error.api_error() {
        Some(ApiError::Rejected(Rejection::WrongPhase { .. })) => 0,
        Some(ApiError::Rejected(Rejection::Stragglers { stragglers, .. })) => *stragglers,
        Some(ApiError::Rejected(Rejection::NoLever { .. })) => return without_lever(name, error.into()),
        _ => return error.into(),
    };
    let failure = Failure::from(error);
    // The hint is optional, so a failed read is ignored.
    let Ok(migration) = actions::read(client, name).await else { return failure };
    let is_undo = matches!(action, Action::Cancel | Action::RollBack(_));
    match completion_choice(&migration, stragglers) {
        Some(hint) => with_hint(failure, &hint),
        None if is_undo && migration.phase() == Phase::Completed => {
            let hint = format!(
                "`berth migrate members {}` lists the devices to move back with a new migration",
                number(name)
            );
            with_hint(failure, &hint)
        }
        None => advise(&migration, is_undo, failure),
    }
}

/// Appends a suggested command to a failure. `is_undo` means that the user tried to cancel or roll back.
pub(super) fn advise(migration: &v1::Migration, is_undo: bool, failure: Failure) -> Failure {
    let mut steps = suggested(migration);
    // The user wanted to act, so watching is the last choice.
    steps.sort_by_key(|step| *step == Step::Watch);
    let describe = |step: Step| Some(format!("`{}` {}", step.command(migration)?, purpose(step, is_undo)?));
    match steps.into_iter().find_map(describe) {
        Some(hint) => with_hint(failure, &hint),
        None => failure,
    }
}

fn with_hint(failure: Failure, hint: &str) -> Failure {
    Failure { message: format!("{}; {hint}", failure.message), ..failure }
}

#[cfg(test)]
mod tests {
    use berth_json::next_steps::steps;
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
        assert_eq!(steps(&migration)[0], "berth migrate watch 17 --rollback");
        assert!(!steps(&migration).iter().any(|step| step.contains("complete")));
    }

    #[test]
    fn completion_is_advised_only_after_an_arrival() {
        let mut migration = migration_in(Phase::Settling, &[Verb::Complete]);
        migration.members = Some(v1::MemberCounts { instructed: 138, ..Default::default() });
        assert_eq!(straggler_hint(&migration), None);
        migration.spec =
            Some(v1::MigrationSpec { mode: v1::MigrationMode::CutOver.into(), ..Default::default() });
        migration.members = Some(v1::MemberCounts { arrived: 138, ..Default::default() });
        assert_eq!(straggler_hint(&migration), None);
        migration.members = Some(v1::MemberCounts { arrived: 137, settled: 1, ..Default::default() });
        assert!(straggler_hint(&migration).unwrap().contains("--stragglers 137"));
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
        migration.source_cordoned = Some(true);
        assert_eq!(steps(&migration), ["berth migrate forget 17", "berth hub uncordon h1.example"]);
        migration.phase = Phase::Completed.into();
        assert!(steps(&migration).is_empty(), "forget is not suggested for a completed migration");
    }
}
