//! Says whether a migration is still moving, and what an operator can do if it is not.

use berth_core::{counted, format_duration};
use berth_proto::v1;
use schemars::JsonSchema;
use serde::Serialize;
use v1::{MigrationPhase as Phase, MigrationVerb as Verb};

use crate::format::time;
use crate::migration::{is_cut_over, is_evacuation, is_running, is_source_lost, number, wave_members};
use crate::next_steps::{Step, awaited_command, pending_members, should_follow, steps};
use crate::waiting::pending_phases;

/// The leader that starts a migration begins to watch it within this time.
const WATCH_DELAY_MAX_S: i64 = 10;

/// A running migration that may not end without an operator. It has no estimate of its time left.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Standstill {
    /// True after five minutes without an arrival, while no member was queued.
    pub stalled: bool,
    pub text: String,
    /// What an operator can do. Each has its command in backticks.
    pub choices: Vec<String>,
}

impl Standstill {
    pub fn of(migration: &v1::Migration, observed: &v1::GetObservationsResponse) -> Option<Self> {
        let is_blocked = observed.blocker.is_some();
        if !is_running(migration) {
            return None;
        }
        if awaited_command(migration).is_some() {
            let choices = steps(migration).iter().map(|command| format!("`{command}`")).collect();
            return Some(Self {
                stalled: false,
                text: "the migration waits for an operator".to_owned(),
                choices,
            });
        }
        let released = || migration.waves.iter().filter(|wave| wave.released);
        let pending = match migration.phase() {
            Phase::RollingBack => pending_members(migration),
            _ => released().map(|wave| wave_members(wave).0 - wave.members.unwrap_or_default().settled).sum(),
        };
        let pending = counted(pending, "member");
        if observed.stalled {
            let text =
                format!("no device has arrived for five minutes or more; the migration waits for {pending}");
            return Some(Self { stalled: true, text, choices: stall_choices(migration, is_blocked) });
        }
        let is_automatic = migration.spec.as_ref().is_some_and(|spec| spec.automatic);
        let has_queue = released().any(|wave| wave.members.unwrap_or_default().staged > 0);
        if is_automatic || has_queue {
            return None;
        }
        Some(Self {
            stalled: false,
            text: format!("the next wave waits for an operator, and the released waves for {pending}"),
            choices: vec![members_choice(migration), release_choice(migration, is_blocked)?],
        })
    }
}

/// Returns true if a list marks the migration as stalled. It agrees with the migration's own status.
pub fn is_stalled(migration: &v1::Migration, observed: &v1::GetObservationsResponse) -> bool {
    Standstill::of(migration, observed).is_some_and(|standstill| standstill.stalled)
}

fn release_choice(migration: &v1::Migration, is_blocked: bool) -> Option<String> {
    if !allows(migration, Verb::Release) {
        return None;
    }
    let command = Step::Act(Verb::Release).command(migration)?;
    let mut choice = format!("`{command}` starts the next wave without waiting for them");
    if is_blocked {
        choice += ", but do not run it if their obstacle would block that wave too";
    }
    if is_cut_over(migration) {
        choice +=
            "; its devices are unreachable until they register again, and the last wave switches any routes";
    }
    Some(choice)
}

fn members_choice(migration: &v1::Migration) -> String {
    let mut command = format!("berth migrate members {}", number(&migration.name));
    for phase in pending_phases(migration) {
        let (name, count): (_, fn(v1::MemberCounts) -> u64) = match phase {
            v1::MemberPhase::Staged => ("staged", |members| members.staged),
            v1::MemberPhase::Instructed => ("instructed", |members| members.instructed),
            v1::MemberPhase::Arrived => ("arrived", |members| members.arrived),
            _ => ("settled", |members| members.settled),
        };
        if migration.waves.iter().any(|wave| wave.released && wave.members.map_or(0, count) > 0) {
            command += &format!(" --phase {name}");
        }
    }
    format!("`{command}` shows why each member waits")
}

fn stall_choices(migration: &v1::Migration, is_blocked: bool) -> Vec<String> {
    let no = number(&migration.name);
    let mut choices = vec![members_choice(migration)];
    choices.extend(release_choice(migration, is_blocked));
    if migration.disconnect_seconds == 0 && !is_blocked && can_disconnect(migration) {
        choices.push(format!(
            "`berth migrate nudge {no} --disconnect 60s` replaces the nudge, also for later waves, and takes each remaining \
             device offline until it registers again; run a drill first; see `berth drill --help`"
        ));
    }
    if has_arrivals(migration) {
        choices.extend(completion_choice(migration, pending_members(migration)));
    }
    let undo = if should_follow(migration) { Step::Follow } else { Step::Act(Verb::RollBack) };
    if migration.phase() != Phase::RollingBack && allows(migration, Verb::RollBack) {
        let caveat = if is_evacuation(migration) { ", if the source works" } else { "" };
        choices.extend(
            undo.command(migration).map(|command| format!("`{command}` moves the devices back{caveat}")),
        );
    }
    choices
}

/// Berth disconnects only the devices that DPS would send to their destination, and none at a lost hub.
fn can_disconnect(migration: &v1::Migration) -> bool {
    if migration.phase() == Phase::RollingBack {
        return migration.not_returned.is_some();
    }
    let members = migration.members.unwrap_or_default();
    !is_source_lost(migration) && (members.instructed > 0 || members.arrived > 0)
}

/// Until a member has arrived, giving up the others is bad advice.
pub fn has_arrivals(migration: &v1::Migration) -> bool {
    let members = migration.members.unwrap_or_default();
    // An arrived member of a cut-over has switched only in lookups.
    migration.phase() == Phase::RollingBack
        || members.settled > 0
        || (members.arrived > 0 && !is_cut_over(migration))
}

/// Returns `None` if no member is pending or the migration cannot be completed now.
pub fn completion_choice(migration: &v1::Migration, pending: u64) -> Option<String> {
    (allows(migration, Verb::Complete) && pending > 0).then(|| {
        format!(
            "`berth migrate complete {} --stragglers {pending}` ends the migration without them, which cannot be undone",
            number(&migration.name)
        )
    })
}

fn allows(migration: &v1::Migration, verb: Verb) -> bool {
    migration.next_steps.contains(&verb.into())
}

/// Returns the seconds since the last arrival, or else since the leader began to watch. Both are on the leader's clock.
pub fn quiet_seconds(observed: &v1::GetObservationsResponse) -> Option<u64> {
    let now = observed.arrival_samples.last()?.time?;
    let since = observed.last_arrival.or(observed.watched_since)?;
    Some(now.seconds.saturating_sub(since.seconds).try_into().unwrap_or(0))
}

/// Returns `None` unless the leader watches the migration.
pub fn describe_last_arrival(
    migration: &v1::Migration,
    observed: &v1::GetObservationsResponse,
) -> Option<String> {
    let age = format_duration(quiet_seconds(observed)?.saturating_mul(1_000));
    Some(match observed.last_arrival {
        Some(_) => format!("{age} ago"),
        None if is_watched_from_start(migration, observed) => format!("none in {age}"),
        None => {
            let since = observed.watched_since.map(|since| prost_types::Timestamp { nanos: 0, ..since });
            format!("none in {age}; this leader has watched since {}", time(since)?)
        }
    })
}

/// Returns false if the leader has changed since the start of the migration, or of its rollback.
fn is_watched_from_start(migration: &v1::Migration, observed: &v1::GetObservationsResponse) -> bool {
    let first = |phase| migration.history.iter().find(|change| change.phase() == phase);
    let start = first(Phase::RollingBack).or_else(|| first(Phase::Moving)).and_then(|change| change.time);
    start
        .zip(observed.watched_since)
        .is_some_and(|(start, since)| since.seconds.saturating_sub(start.seconds) <= WATCH_DELAY_MAX_S)
}
