//! What may come next: command lines that fit its phase, the one to take first of all.

use berth_client::{ApiError, Client, Error, v1};
use berth_core::Rejection;
use v1::migration_spec::Population;
use v1::{MigrationPhase as Phase, MigrationVerb as Verb};

use super::tell::{is_listed, number, wave_members};
use super::verbs;
use crate::failure::Failure;
use crate::screen::Screen;

/// So much of a wave is waited for, as an automatic handover does by default.
const READY_PERCENT: u128 = 95;

/// What may be done with a migration now, as command lines.
pub(super) fn steps(told: &v1::Migration) -> Vec<String> {
    let watch = moves_by_itself(told).then(|| format!("berth migrate watch {}", number(&told.name)));
    let verbs = told.next_steps.iter().filter_map(|verb| command(told, Verb::try_from(*verb).ok()?));
    watch.into_iter().chain(verbs).chain(reopening(told)).collect()
}

/// Whether there is something to wait for, before anybody should do more.
pub(super) fn moves_by_itself(told: &v1::Migration) -> bool {
    let is_automatic = told.spec.as_ref().is_some_and(|spec| spec.automatic);
    match told.phase() {
        Phase::Planned => is_automatic && !is_listed(told),
        Phase::Staged => is_automatic,
        Phase::Staging => !is_listed(told),
        Phase::Moving => {
            let is_last = told.waves.iter().all(|wave| wave.released);
            is_automatic
                || is_last && left(told) > 0
                || told.waves.iter().any(|wave| wave.released && !is_there(wave))
        }
        Phase::Settling => left(told) > 0,
        Phase::Completing | Phase::Cancelling | Phase::RollingBack => true,
        _ => false,
    }
}

/// Whether so many of a wave are at the target that the next one may begin: some devices never come.
fn is_there(wave: &v1::MigrationWave) -> bool {
    let (all, there) = wave_members(wave);
    u128::from(there) * 100 >= u128::from(all) * READY_PERCENT
}

fn unsettled(counts: &v1::MemberCounts) -> u64 {
    counts.staged.saturating_add(counts.instructed).saturating_add(counts.arrived)
}

/// Members of which Azure does not agree yet.
pub(super) fn left(told: &v1::Migration) -> u64 {
    told.members.as_ref().map_or(0, unsettled)
}

fn command(told: &v1::Migration, verb: Verb) -> Option<String> {
    let number = number(&told.name);
    let verb = match verb {
        Verb::Unspecified => return None,
        Verb::Stage if is_listed(told) => {
            return Some(format!("berth migrate stage {number} --ids-file FILE"));
        }
        Verb::Stage => "stage",
        Verb::Seal => "seal",
        // Where it is refused because of members that nobody can send on, it is for people to accept that.
        Verb::Start => "start",
        Verb::Pause => "pause",
        Verb::Resume => "resume",
        Verb::Cancel => "cancel",
        Verb::RollBack => "rollback",
        // It would be refused, or give up members that are on their way: see `giving_up`.
        Verb::Complete if told.phase() == Phase::RollingBack || left(told) > 0 => return None,
        Verb::Complete => "complete",
        // Its list of members is what there is to go back by.
        Verb::Forget if told.phase() == Phase::Completed => return None,
        Verb::Forget => "forget",
        Verb::Release => "release",
    };
    Some(format!("berth migrate {verb} {number}"))
}

/// What the migration had closed takes devices again only when somebody says so.
fn reopening(told: &v1::Migration) -> Option<String> {
    uncordon_command(told).filter(|_| matches!(told.phase(), Phase::RolledBack | Phase::Cancelled))
}

/// Returns the command that uncordons the source, if the migration cordoned it.
fn uncordon_command(migration: &v1::Migration) -> Option<String> {
    let spec = migration.spec.as_ref().filter(|spec| spec.cordon_source)?;
    let Some(Population::Selector(selector)) = &spec.population else { return None };
    match (selector.hub.as_str(), selector.stamp.as_str()) {
        ("", "") => None,
        ("", stamp) => Some(format!("berth stamp uncordon {stamp}")),
        (hub, _) => Some(format!("berth hub uncordon {hub}")),
    }
}

/// Warns that a rollback or cancellation does not uncordon the source.
pub(super) fn warn_of_cordon(migration: Option<&v1::Migration>, screen: &mut Screen) {
    if let Some(command) = migration.and_then(uncordon_command) {
        screen.complain(&format!(
            "warning: the source stays cordoned and accepts no new devices until you run `{command}`"
        ));
    }
}

/// How many members a migration waits for, and how it ends without them; none where it waits for nobody.
fn without_them(told: &v1::Migration) -> Option<(u64, String)> {
    let counts = told.members.unwrap_or_default();
    let is_cut_over = told.spec.as_ref().is_some_and(|spec| spec.mode() == v1::MigrationMode::CutOver);
    let waited_for = match told.phase() {
        // Who was not told to leave has nowhere to return from.
        Phase::RollingBack if !is_cut_over => {
            counts.instructed.saturating_add(counts.arrived).saturating_add(counts.settled)
        }
        Phase::RollingBack => left(told).saturating_add(counts.settled),
        _ => left(told),
    };
    ending_without(told, waited_for)
}

/// How a migration ends without so many members; none where that is nobody, or it cannot end now.
fn ending_without(told: &v1::Migration, waited_for: u64) -> Option<(u64, String)> {
    let can = told.next_steps.contains(&Verb::Complete.into()) && waited_for > 0;
    let number = number(&told.name);
    can.then(|| {
        let way = format!(
            "`berth migrate complete {number} --stragglers {waited_for}` gives them up, and ends it for good"
        );
        (waited_for, way)
    })
}

/// The same as a sentence for whoever looks at the migration.
pub(super) fn giving_up(told: &v1::Migration) -> Option<String> {
    let what = match told.phase() {
        Phase::RollingBack => "have not returned yet",
        _ => "have not been seen at their target by Azure yet",
    };
    without_them(told).map(|(members, way)| format!("{members} members {what}; {way}"))
}

/// Tells people what may come next.
pub(super) fn say(told: &v1::Migration, screen: &mut Screen) -> Result<(), Failure> {
    let steps = steps(told);
    if !steps.is_empty() {
        screen.say(&format!("Next: {}", steps.join(" | ")))?;
    }
    Ok(())
}

/// What a command line does, said behind it.
fn purpose(step: &str) -> &'static str {
    match step.split(' ').nth(2) {
        Some("watch") => "follows it",
        Some("stage") => "chooses its members",
        Some("seal") => "says that its population is complete",
        Some("start") => "begins with its first wave",
        Some("release") => "begins with the next wave",
        Some("pause") => "holds it",
        Some("resume") => "goes on with it",
        Some("cancel") => "lets its members go",
        Some("rollback") => "brings its members back",
        Some("complete") => "ends it",
        _ => "comes next",
    }
}

/// The failure of a verb; where it was the wrong one for now, with the one to take.
pub(super) async fn explain(client: &Client, name: &str, error: Error) -> Failure {
    let is_untimely = matches!(
        error.api_error(),
        Some(ApiError::Rejected(
            Rejection::WrongPhase { .. } | Rejection::Stragglers { .. } | Rejection::NoLever { .. }
        ))
    );
    let (mut goes_back, mut missing) = (false, None);
    match error.api_error() {
        Some(ApiError::Rejected(Rejection::WrongPhase { verb, .. })) => {
            goes_back = verb == "cancelled" || verb == "rolled back";
        }
        Some(ApiError::Rejected(Rejection::Stragglers { stragglers, .. })) => missing = Some(*stragglers),
        _ => {}
    }
    let lacks_lever = matches!(error.api_error(), Some(ApiError::Rejected(Rejection::NoLever { .. })));
    let failure = Failure::from(error);
    if !is_untimely {
        return failure;
    }
    if lacks_lever {
        let way = format!("`berth migrate start {} --accept-no-lever` does that", number(name));
        return Failure { message: format!("{}; {way}", failure.message), ..failure };
    }
    // Where it cannot be read now, the refusal is all there is to tell.
    let Ok(migration) = verbs::read(client, name).await else { return failure };
    match missing.and_then(|members| ending_without(&migration, members)) {
        Some((_, way)) => Failure { message: format!("{}; {way}", failure.message), ..failure },
        None if goes_back && migration.phase() == Phase::Completed => {
            let way = format!("`berth migrate members {}` lists whom a new one can bring back", number(name));
            Failure { message: format!("{}; {way}", failure.message), ..failure }
        }
        None => advise(&migration, goes_back, failure),
    }
}

/// Puts behind a failure what may be done instead.
pub(super) fn advise(migration: &v1::Migration, goes_back: bool, failure: Failure) -> Failure {
    let wanted: &[&str] = match goes_back {
        true => &["cancel", "rollback"],
        false => &["stage", "seal", "start", "release", "resume", "complete"],
    };
    let steps = steps(migration);
    let of = |verbs: &[&str]| {
        steps.iter().find(|step| verbs.iter().any(|verb| step.starts_with(&format!("berth migrate {verb} "))))
    };
    let step = of(wanted).or_else(|| of(&["watch"]));
    match step {
        Some(step) => {
            Failure { message: format!("{}; `{step}` {}", failure.message, purpose(step)), ..failure }
        }
        None => failure,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn migration(phase: Phase, verbs: &[Verb]) -> v1::Migration {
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
        let mut told = migration(Phase::Planned, &[Verb::Stage, Verb::RollBack, Verb::Unspecified]);
        told.next_steps.push(9_999);
        told.spec = Some(v1::MigrationSpec { population: Some(listed), ..Default::default() });
        assert_eq!(
            steps(&told),
            ["berth migrate stage 17 --ids-file FILE", "berth migrate rollback 17"],
            "what this version does not know is left out"
        );
        told.without_lever = 3;
        told.next_steps.push(Verb::Start.into());
        assert_eq!(
            steps(&told)[2],
            "berth migrate start 17",
            "what it would be refused for is for people to accept"
        );
        told.spec = None;
        assert_eq!(steps(&told)[0], "berth migrate stage 17");
    }

    #[test]
    fn whoever_has_to_wait_is_told_to_watch_and_not_to_go_on() {
        let wave = |released, staged, settled| v1::MigrationWave {
            released,
            members: Some(v1::MemberCounts { staged, settled, ..Default::default() }),
            ..Default::default()
        };
        let mut told = migration(Phase::Moving, &[Verb::Release, Verb::Pause]);
        told.waves = vec![wave(true, 1, 0), wave(false, 9, 0)];
        assert_eq!(steps(&told)[..2], ["berth migrate watch 17", "berth migrate release 17"]);
        told.waves = vec![wave(true, 0, 1), wave(false, 9, 0)];
        assert_eq!(steps(&told)[0], "berth migrate release 17", "the canary is there");

        let mut told = migration(Phase::Settling, &[Verb::Complete, Verb::RollBack]);
        told.members = Some(v1::MemberCounts { arrived: 3, ..Default::default() });
        assert_eq!(steps(&told), ["berth migrate watch 17", "berth migrate rollback 17"]);
        assert!(giving_up(&told).unwrap().contains("`berth migrate complete 17 --stragglers 3`"));
        told.members = Some(v1::MemberCounts { settled: 3, ..Default::default() });
        assert_eq!((steps(&told)[0].as_str(), giving_up(&told)), ("berth migrate complete 17", None));
        told.phase = Phase::RollingBack.into();
        assert_eq!(steps(&told)[0], "berth migrate watch 17");
        assert!(!steps(&told).iter().any(|step| step.contains("complete")));
    }

    #[test]
    fn what_an_evacuation_closed_is_opened_again() {
        let selector = v1::DeviceSelector { hub: "h1.example".to_owned(), ..Default::default() };
        let mut told = migration(Phase::RolledBack, &[Verb::Forget]);
        told.spec = Some(v1::MigrationSpec {
            population: Some(Population::Selector(selector)),
            cordon_source: true,
            ..Default::default()
        });
        assert_eq!(steps(&told), ["berth migrate forget 17", "berth hub uncordon h1.example"]);
        told.phase = Phase::Completed.into();
        assert!(steps(&told).is_empty(), "its members are listed as long as it is kept");
    }
}
