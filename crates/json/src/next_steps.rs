//! Suggests the next commands for a migration.

use berth_io::shell;
use berth_proto::v1;
use v1::migration_spec::Population;
use v1::{MigrationPhase as Phase, MigrationVerb as Verb};

use crate::migration::{is_cut_over, is_listed, number, wave_members};
use crate::progress::Progress;

/// Share of a wave that must arrive before the next wave is the first suggestion. Matches the default of
/// `--ready`.
const READY_PERCENT: u128 = 95;

/// A step that an operator can take next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    Watch,
    Act(Verb),
    /// Starts or corrects a rollback, so that lookups follow the devices.
    Follow,
    Uncordon,
}

impl Step {
    /// Returns the command line, or `None` if the step has none for this migration.
    pub fn command(self, migration: &v1::Migration) -> Option<String> {
        let (verb, flags) = match self {
            Self::Uncordon => return uncordon_command(migration),
            Self::Watch if matches!(migration.phase(), Phase::RollingBack | Phase::Cancelling) => {
                ("watch", " --rollback")
            }
            Self::Watch => ("watch", ""),
            Self::Follow => ("rollback", " --follow"),
            Self::Act(Verb::Unspecified) => return None,
            Self::Act(Verb::Stage) if is_listed(migration) => ("stage", " --ids-file FILE"),
            Self::Act(Verb::Stage) => ("stage", ""),
            Self::Act(Verb::Seal) => ("seal", ""),
            // `--accept-no-lever` is never suggested here. The operator must choose it.
            Self::Act(Verb::Start) => ("start", ""),
            Self::Act(Verb::Release) => ("release", ""),
            Self::Act(Verb::Pause) => ("pause", ""),
            Self::Act(Verb::Resume) => ("resume", ""),
            Self::Act(Verb::Cancel) => ("cancel", ""),
            Self::Act(Verb::RollBack) => ("rollback", ""),
            Self::Act(Verb::Complete) => ("complete", ""),
            Self::Act(Verb::Forget) => ("forget", ""),
        };
        Some(format!("berth migrate {verb} {}{flags}", number(&migration.name)))
    }
}

/// Returns the steps that apply now, the recommended one first.
pub fn suggested(migration: &v1::Migration) -> Vec<Step> {
    let phase = migration.phase();
    let mut steps = Vec::new();
    if is_progressing(migration) {
        steps.push(Step::Watch);
    }
    for verb in migration.next_steps() {
        match verb {
            // Completion would fail or abandon pending members.
            Verb::Complete if phase == Phase::RollingBack || unsettled_members(migration) > 0 => {}
            // Reversing a completed migration requires its member list.
            Verb::Forget if phase == Phase::Completed => {}
            // Lookups would no longer follow the stragglers.
            Verb::Forget if migration.outcomes.is_some_and(|outcomes| outcomes.stragglers > 0) => {}
            Verb::RollBack if should_follow(migration) => steps.push(Step::Follow),
            verb => steps.push(Step::Act(verb)),
        }
    }
    if can_follow(migration) {
        steps.push(Step::Follow);
    }
    // A rollback or cancellation leaves the source cordoned.
    if matches!(phase, Phase::RolledBack | Phase::Cancelled) {
        steps.push(Step::Uncordon);
    }
    steps
}

/// Returns the command lines of the [`suggested`] steps.
pub fn steps(migration: &v1::Migration) -> Vec<String> {
    suggested(migration).into_iter().filter_map(|step| step.command(migration)).collect()
}

/// Returns true if the leader has work in progress that the operator should wait for.
pub fn is_progressing(migration: &v1::Migration) -> bool {
    let is_automatic = migration.spec.as_ref().is_some_and(|spec| spec.automatic);
    match migration.phase() {
        Phase::Planned => is_automatic && !is_listed(migration),
        Phase::Staged => is_automatic,
        Phase::Staging => !is_listed(migration),
        Phase::Moving => {
            let is_last = migration.waves.iter().all(|wave| wave.released);
            is_automatic
                || is_last && unsettled_members(migration) > 0
                || migration.waves.iter().any(|wave| wave.released && !is_wave_ready(wave))
        }
        Phase::Settling => unsettled_members(migration) > 0,
        Phase::Completing | Phase::Cancelling | Phase::RollingBack => true,
        _ => false,
    }
}

/// Returns the command that the migration is waiting for, if it needs an operator.
pub fn awaited_command(migration: &v1::Migration) -> Option<String> {
    let is_automatic = migration.spec.as_ref().is_some_and(|spec| spec.automatic);
    let verb = match migration.phase() {
        Phase::Planned if !is_automatic || is_listed(migration) => Verb::Stage,
        Phase::Staging if is_listed(migration) => Verb::Seal,
        Phase::Staged if !is_automatic => Verb::Start,
        Phase::Moving if is_progressing(migration) => return None,
        Phase::Moving => Verb::Release,
        Phase::Settling if !is_automatic && unsettled_members(migration) == 0 => Verb::Complete,
        Phase::Paused => Verb::Resume,
        _ => return None,
    };
    let step = Step::Act(verb);
    if suggested(migration).contains(&step) { step.command(migration) } else { None }
}

/// Does not require all members, because some devices never register again.
fn is_wave_ready(wave: &v1::MigrationWave) -> bool {
    let (total, arrived) = wave_members(wave);
    u128::from(arrived) * 100 >= u128::from(total) * READY_PERCENT
}

fn unsettled(counts: &v1::MemberCounts) -> u64 {
    counts.staged.saturating_add(counts.instructed).saturating_add(counts.arrived)
}

/// Number of members that have not settled.
pub fn unsettled_members(migration: &v1::Migration) -> u64 {
    migration.members.as_ref().map_or(0, unsettled)
}

/// Returns true if a plain rollback would switch lookups away from devices that Azure has confirmed at the target.
pub fn should_follow(migration: &v1::Migration) -> bool {
    is_cut_over(migration) && Progress::of(migration).confirmed > 0
}

/// Returns true if a running rollback has made devices unreachable, and can still change to following them.
pub fn can_follow(migration: &v1::Migration) -> bool {
    let is_immediate = migration.phase() == Phase::RollingBack && !migration.follows_devices;
    is_immediate && migration.unreachable > 0 && !migration.leaves_stragglers
}

/// Returns the command that uncordons the source, if the migration cordoned it and it is still cordoned.
pub fn uncordon_command(migration: &v1::Migration) -> Option<String> {
    if !migration.source_cordoned() {
        return None;
    }
    let spec = migration.spec.as_ref()?;
    let Some(Population::Selector(selector)) = &spec.population else { return None };
    match (selector.hub.as_str(), selector.stamp.as_str()) {
        ("", "") => None,
        ("", stamp) => Some(format!("berth stamp uncordon {}", shell::operand(stamp))),
        (hub, _) => Some(format!("berth hub uncordon {hub}")),
    }
}

/// Number of members that would become stragglers if the migration or its rollback ended now.
pub fn pending_members(migration: &v1::Migration) -> u64 {
    let counts = migration.members.unwrap_or_default();
    match migration.phase() {
        Phase::RollingBack if migration.not_returned.is_some() => migration.not_returned(),
        // A member that was never instructed does not need to return.
        Phase::RollingBack if !is_cut_over(migration) => {
            counts.instructed.saturating_add(counts.arrived).saturating_add(counts.settled)
        }
        Phase::RollingBack => unsettled_members(migration).saturating_add(counts.settled),
        _ => unsettled_members(migration),
    }
}
