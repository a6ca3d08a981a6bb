//! `berth migrate watch`: polls a migration and shows its progress until it ends or pauses, or its rollback is idle.

use std::time::Duration;

use berth_client::{Client, v1};
use berth_core::migration::too_few_connected;
use berth_core::{counted, pluralize};
use berth_io::terminal::escape;
use berth_json::migration::Migration;
use berth_json::names::words;
use berth_json::progress::{Progress, Returns, awaited_members};
use berth_json::risk::Risk;
use berth_json::standstill::{Standstill, describe_last_arrival, quiet_seconds};
use berth_json::waiting::Waiting;
use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget};
use tokio::time::Instant;

use super::next::{self, awaited_command};
use super::{plan, render, traffic, waiting};
use crate::failure::{EXIT_DONE, EXIT_REFUSED, Failure};
use crate::progress::{LineThrottle, ProgressMeter, bar_style};
use crate::screen::{Format, Screen, stderr_is_terminal};
use crate::{observations, present, prompt};

pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Number of polls after which the command stops waiting for automatic completion.
const IDLE_POLLS_MAX: u32 = 5;
/// Number of polls for which the command waits until the leader knows which stragglers are revoked.
const UNCHECKED_POLLS_MAX: u32 = 10;
/// Number of polls between two searches for a blocker.
const BLOCKER_POLLS: u32 = 3;
/// Number of polls without progress after which the command explains any other wait.
const STALLED_POLLS: u32 = 15;
/// A healthy wave has an arrival within this time, so the command names no choices before it.
const QUIET_SECONDS: u64 = 60;

/// The state in which the command succeeds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Goal {
    End,
    ConfirmedEnd,
    /// Azure has confirmed all members. The migration may still be open.
    Confirmed,
    /// A rollback or a cancellation has ended without stragglers.
    Undone,
}

pub(super) async fn run(
    client: &Client,
    name: &str,
    goal: Goal,
    verbose: bool,
    screen: &mut Screen,
) -> Result<u8, Failure> {
    let mut view = WatchView::new();
    screen.print_closing()?;
    let mut polls = 0;
    let mut idle_polls = 0;
    let mut unchecked_polls = 0;
    let mut stalled_polls = 0;
    let mut counts = None;
    let mut explained = None;
    let mut has_named_retired = false;
    let mut awaited_consent = None;
    let is_open_goal = |migration: &_| goal == Goal::Confirmed && is_settled(migration);
    let migration = loop {
        let request = v1::GetMigrationRequest { name: name.to_owned(), consistency: None };
        let response = client.migration(request).await?;
        let migration = response
            .migration
            .ok_or_else(|| Failure::refused("invalid response: the migration is missing"))?;
        // A script may restart the devices only after this command has returned.
        if response.rollback_idle && goal == Goal::End {
            break migration;
        }
        // The bottleneck rarely changes while members move.
        if !std::mem::replace(&mut view.limit_fetched, is_moving(&migration)) && view.limit_fetched {
            view.limit = plan::bottleneck(client, name).await;
        }
        if is_open_goal(&migration) && !awaits_auto_completion(&migration) {
            break migration;
        }
        // The leader's observations are read less often than the counts.
        if counts.is_some_and(|last: v1::MemberCounts| {
            migration.members.unwrap_or_default().settled > last.settled
        }) {
            view.last_arrival = Some("just now".to_owned());
        }
        polls = polls % BLOCKER_POLLS + 1;
        if polls == BLOCKER_POLLS {
            let observed = observations::read(client, name).await;
            // A person can accept the risks in another terminal. A script would wait for ever.
            if observed.awaits_consent && !prompt::is_interactive() {
                awaited_consent = observed.blocker;
                break migration;
            }
            view.set_blocker(observed.blocker.as_ref().map(Risk::new), &migration, screen);
            view.set_arrivals(&migration, &observed, screen);
            if observed.retired_pending > 0 && !has_named_retired && is_moving(&migration) {
                has_named_retired = true;
                view.say(
                    &format!(
                        "The migration also waits for the enrollments of {}.",
                        counted(observed.retired_pending, "retired device")
                    ),
                    screen,
                );
            }
        }
        view.update(&migration, Instant::now(), screen);
        let is_stalled = std::mem::replace(&mut counts, migration.members) == migration.members;
        stalled_polls = if is_stalled { stalled_polls % STALLED_POLLS + 1 } else { 0 };
        if stalled_polls == STALLED_POLLS && view.blocker.is_none() {
            let reasons = waiting::reasons(client, &migration, v1::Consistency::default()).await;
            if let Some(reason) = reasons.first().map(Waiting::describe)
                && explained.replace(reason.clone()).as_ref() != Some(&reason)
            {
                view.say(&format!("Waiting for {reason}"), screen);
                next::straggler_hint(&migration).iter().for_each(|hint| view.say(hint, screen));
            }
        }
        idle_polls = if awaits_auto_completion(&migration) { idle_polls + 1 } else { 0 };
        // After an election, revoked members count as stragglers until the new leader has read their enrollments.
        let has_stragglers = migration.outcomes.unwrap_or_default().stragglers > 0;
        if has_stragglers && migration.revoked.is_none() && unchecked_polls < UNCHECKED_POLLS_MAX {
            unchecked_polls += 1;
        } else if has_stopped(&migration) || idle_polls == IDLE_POLLS_MAX {
            break migration;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    view.clear();
    let observed = await_canaries(client, name).await;
    if screen.format == Format::Table {
        render::print_status(&migration, &[], &observed, None, verbose, screen)?;
    } else {
        observations::print_findings(&observed, screen)?;
        screen.attach("canaries_arrived", observed.canaries_arrived.into());
        screen.attach("canaries_connected", observed.canaries_connected.into());
        screen.attach("retired", observed.retired.into());
        screen.attach("retired_pending", observed.retired_pending.into());
        screen.attach("retired_skipped", observed.retired_skipped.into());
        screen.print_object(&Migration::new(&migration))?;
    }
    if let Some(blocker) = awaited_consent {
        let no = render::number(name);
        return Err(Failure::refused(format!("migration {no} stays open, and is blocked: {}", blocker.text)));
    }
    if migration.phase() == v1::MigrationPhase::RollingBack {
        screen.print_diagnostic(&format!(
            "warning: {} must register again; restart each, and wait with \
             `berth migrate watch {} --rollback`",
            counted(migration.unreachable, "unreachable device"),
            render::number(name)
        ));
    }
    if goal == Goal::Undone {
        let is_undone =
            matches!(migration.phase(), v1::MigrationPhase::RolledBack | v1::MigrationPhase::Cancelled);
        return Ok(if is_undone && migration.outcomes.unwrap_or_default().stragglers == 0 {
            EXIT_DONE
        } else {
            EXIT_REFUSED
        });
    }
    if too_few_connected(observed.canaries_connected, observed.canaries_arrived) {
        screen.print_diagnostic("warning: most sampled devices have registered, but not connected; Azure can show a connection five minutes late, so check them again before you complete the migration");
    }
    let is_done = migration.phase() == v1::MigrationPhase::Completed
        || awaits_auto_completion(&migration)
        || is_open_goal(&migration);
    let progress = Progress::of(&migration);
    let falls_short = is_done && !progress.is_all_confirmed();
    if falls_short {
        screen.print_diagnostic(&format!(
            "warning: Azure has confirmed only {} of {} {} at their target",
            progress.confirmed,
            progress.members,
            pluralize("member", progress.members)
        ));
    }
    let is_met = if goal == Goal::End { awaited_members(&migration) == 0 } else { !falls_short };
    Ok(if is_done && is_met { EXIT_DONE } else { EXIT_REFUSED })
}

/// Gives the last arrivals a moment to connect.
async fn await_canaries(client: &Client, name: &str) -> v1::GetObservationsResponse {
    let mut observed = observations::read(client, name).await;
    for _ in 0..IDLE_POLLS_MAX {
        if observed.canaries_connected == observed.canaries_arrived {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        observed = observations::read(client, name).await;
    }
    observed
}

/// Returns true if only automatic completion remains. The leader defers it to leave time for a rollback.
fn awaits_auto_completion(migration: &v1::Migration) -> bool {
    migration.spec.as_ref().is_some_and(|spec| spec.automatic) && is_settled(migration)
}

fn is_settled(migration: &v1::Migration) -> bool {
    migration.phase() == v1::MigrationPhase::Settling && next::unsettled_members(migration) == 0
}

fn has_stopped(migration: &v1::Migration) -> bool {
    use v1::MigrationPhase::{Cancelled, Completed, Paused, RolledBack};
    matches!(migration.phase(), Paused | Completed | RolledBack | Cancelled)
}

/// Returns the label, count and total (if known) that measure progress in the current phase.
fn phase_progress(migration: &v1::Migration) -> (&'static str, u64, Option<u64>) {
    use v1::MigrationPhase as Phase;
    if let Some(Returns { members, returned, .. }) = Returns::of(migration) {
        return ("returned", returned, Some(members));
    }
    let outcomes = migration.outcomes.unwrap_or_default();
    let finalized: u64 = [
        outcomes.settled,
        outcomes.stragglers,
        outcomes.diverted,
        outcomes.changed_elsewhere,
        outcomes.removed,
        outcomes.cancelled,
        outcomes.rolled_back,
    ]
    .into_iter()
    .fold(0, u64::saturating_add);
    let phase = match migration.phase() {
        Phase::Paused => migration.paused_in(),
        phase => phase,
    };
    match phase {
        Phase::Planned | Phase::Staging | Phase::Staged => ("members staged", migration.population, None),
        Phase::Moving | Phase::Settling => {
            ("members confirmed by Azure", Progress::of(migration).confirmed, Some(migration.population))
        }
        _ => ("members finalized", finalized, Some(migration.population)),
    }
}

/// The display state between polls.
struct WatchView {
    bars: Option<WaveBars>,
    meter: ProgressMeter,
    phase: i32,
    last_awaited: Option<String>,
    throttle: LineThrottle,
    /// Description of the bottleneck.
    limit: Option<String>,
    limit_fetched: bool,
    /// The text of the blocker.
    blocker: Option<String>,
    last_arrival: Option<String>,
    standstill: Option<Standstill>,
    /// The choices that were printed last.
    named_choices: Vec<String>,
    last_line: String,
}

impl WatchView {
    fn new() -> Self {
        Self {
            bars: stderr_is_terminal().then(WaveBars::new),
            meter: ProgressMeter::default(),
            phase: 0,
            last_awaited: None,
            throttle: LineThrottle::default(),
            limit: None,
            limit_fetched: false,
            blocker: None,
            last_arrival: None,
            standstill: None,
            named_choices: Vec::new(),
            last_line: String::new(),
        }
    }

    /// Records a poll and returns the status line.
    fn record(&mut self, migration: &v1::Migration, now: Instant) -> String {
        let (label, done, total) = phase_progress(migration);
        // A waiting migration has no rate, and the wait must not lower the later one.
        let is_waiting =
            !next::is_progressing(migration) || self.blocker.is_some() || self.standstill.is_some();
        if migration.phase != self.phase || is_waiting {
            self.meter = ProgressMeter::new(label, total);
        }
        self.phase = migration.phase;
        self.meter.record(now, done);
        if self.blocker.is_some() {
            return format!(
                "{}: blocked; {}",
                words(present::migration_phase(migration.phase)),
                self.meter.describe()
            );
        }
        let mut line = line(migration, &self.meter);
        if let Some(limit) = &self.limit
            && self.standstill.is_none()
            && is_rate_limited(migration, &self.meter)
        {
            line.push_str(&format!("; {limit}"));
        }
        line.extend(self.last_arrival.iter().map(|arrival| format!("; last arrival: {arrival}")));
        if awaited_command(migration).is_some() {
            line.push_str("; waiting for an operator");
        } else if self.standstill.as_ref().is_some_and(|standstill| standstill.stalled) {
            line.push_str("; stalled");
        }
        line
    }

    fn update(&mut self, migration: &v1::Migration, now: Instant, screen: &mut Screen) {
        let line = self.record(migration, now);
        match &mut self.bars {
            Some(bars) => bars.show(migration, &line),
            // A required command stays the last line until something changes.
            None if self.blocker.is_some() && line == self.last_line => {}
            None if self.throttle.allow(now, screen.format) => {
                screen.stderr().data(&line);
                self.last_line = line;
            }
            None => {}
        }
        let awaited_command = awaited_command(migration);
        if let Some(command) = awaited_command.as_ref().filter(|_| awaited_command != self.last_awaited) {
            self.say(&format!("{} is waiting for `{command}`", migration.name), screen);
        }
        self.last_awaited = awaited_command;
    }

    /// Names the choices once, after a pause in the arrivals. `update` names an awaited command.
    fn set_arrivals(
        &mut self,
        migration: &v1::Migration,
        observed: &v1::GetObservationsResponse,
        screen: &mut Screen,
    ) {
        self.last_arrival = describe_last_arrival(migration, observed);
        self.standstill = Standstill::of(migration, observed);
        let Some(standstill) = self.standstill.clone() else { return self.named_choices.clear() };
        if quiet_seconds(observed) >= Some(QUIET_SECONDS)
            && awaited_command(migration).is_none()
            && standstill.choices != self.named_choices
        {
            self.named_choices.clone_from(&standstill.choices);
            render::standstill_lines(standstill).iter().for_each(|line| self.say(line, screen));
        }
    }

    fn set_blocker(&mut self, blocker: Option<Risk>, migration: &v1::Migration, screen: &mut Screen) {
        let previous =
            std::mem::replace(&mut self.blocker, blocker.as_ref().map(|blocker| blocker.text.clone()));
        let Some(blocker) = blocker else { return };
        if self.blocker == previous {
            return;
        }
        self.last_line = self.record(migration, Instant::now());
        self.say(&format!("Blocked: {}", blocker.text), screen);
        if blocker.commands.is_empty() {
            next::straggler_hint(migration).iter().for_each(|hint| self.say(hint, screen));
        }
        blocker.commands.iter().for_each(|command| self.say(command, screen));
    }

    fn say(&self, message: &str, screen: &mut Screen) {
        match &self.bars {
            Some(bars) => bars.all.suspend(|| screen.print_note(message)),
            None => screen.print_note(message),
        }
    }

    fn clear(&self) {
        if let Some(bars) = &self.bars {
            bars.clear();
        }
    }
}

fn line(migration: &v1::Migration, meter: &ProgressMeter) -> String {
    let mut line = format!("{}: {}", words(present::migration_phase(migration.phase)), meter.describe());
    line.extend(Returns::of(migration).map(|returns| returns.describe_lookups()));
    let waves: Vec<String> = migration
        .waves
        .iter()
        .enumerate()
        .filter(|(_, wave)| wave.released)
        .map(|(index, wave)| {
            let Progress { members, switched, .. } = Progress::of_wave(migration, wave);
            format!("wave {index}: {switched} of {members} {} switched", pluralize("lookup", members))
        })
        .collect();
    if !waves.is_empty() && shows_arrivals(migration) {
        line.push_str(&format!("; {}", waves[waves.len().saturating_sub(2)..].join(", ")));
    }
    // An arrived member of a cut-over has switched only in lookups.
    let members = migration.members.unwrap_or_default();
    let pending = members.instructed.saturating_add(members.arrived);
    if pending > 0 && matches!(migration.phase(), v1::MigrationPhase::Moving | v1::MigrationPhase::Settling) {
        line.push_str(&format!("; waiting for {} to re-register with DPS", counted(pending, "device")));
    }
    if migration.unreachable > 0 {
        line.push_str(&format!("; {} unreachable", migration.unreachable));
    }

    for endpoint in &migration.traffic {
        line.push_str(&format!("; {}", traffic::line(endpoint)));
    }
    line
}

/// Returns false while the migration waits only for an operator or for devices to register.
fn is_rate_limited(migration: &v1::Migration, meter: &ProgressMeter) -> bool {
    let has_queue = |wave: &v1::MigrationWave| wave.released && wave.members.unwrap_or_default().staged > 0;
    is_moving(migration) && (migration.waves.iter().any(has_queue) || meter.per_second() > Some(0.0))
}

fn is_moving(migration: &v1::Migration) -> bool {
    use v1::MigrationPhase::{Moving, Settling};
    matches!(migration.phase(), Moving | Settling) && next::is_progressing(migration)
}

/// Returns true in phases where the arrival counts of waves are meaningful. They are not during a rollback.
fn shows_arrivals(migration: &v1::Migration) -> bool {
    use v1::MigrationPhase::{Moving, Paused, Settling};
    matches!(migration.phase(), Moving | Settling | Paused)
}

/// A status line and one bar per wave, for a terminal.
struct WaveBars {
    all: MultiProgress,
    head: ProgressBar,
    waves: Vec<ProgressBar>,
}

impl WaveBars {
    fn new() -> Self {
        let all = MultiProgress::with_draw_target(ProgressDrawTarget::stderr());
        let head = all.add(ProgressBar::no_length().with_style(bar_style("{msg}")));
        Self { all, head, waves: Vec::new() }
    }

    fn show(&mut self, migration: &v1::Migration, line: &str) {
        self.head.set_message(escape(&format!("{} {line}", migration.name)).into_owned());
        if migration.not_returned.is_some() {
            return self.waves.drain(..).for_each(|bar| bar.finish_and_clear());
        }
        // There are at most 64 waves.
        while self.waves.len() < migration.waves.len() {
            let bar = ProgressBar::new(0)
                .with_style(bar_style("{prefix:>8} {bar:32} {human_pos}/{human_len} {msg}"));
            self.waves.push(self.all.add(bar.with_prefix(format!("wave {}", self.waves.len()))));
        }
        for (bar, wave) in self.waves.iter().zip(&migration.waves) {
            let Progress { members, switched, confirmed, .. } = Progress::of_wave(migration, wave);
            bar.set_length(members);
            bar.set_position(confirmed);
            bar.set_message(match wave.released {
                true => format!("confirmed by Azure, {} switched", counted(switched, "lookup")),
                false => "not released".to_owned(),
            });
        }
    }

    fn clear(&self) {
        let _ = self.all.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Formats the status line. `previous` is the count one second earlier.
    fn line_after(migration: &v1::Migration, previous: Option<u64>) -> String {
        let (label, done, total) = phase_progress(migration);
        let (mut meter, start) = (ProgressMeter::new(label, total), Instant::now());
        if let Some(previous) = previous {
            meter.record(start, previous);
        }
        meter.record(start + Duration::from_secs(1), done);
        line(migration, &meter)
    }

    fn moving(automatic: bool, released: bool) -> v1::Migration {
        let wave = |released, staged, settled| v1::MigrationWave {
            released,
            members: Some(v1::MemberCounts { staged, settled, ..Default::default() }),
            ..Default::default()
        };
        let mut next_steps = vec![v1::MigrationVerb::Pause.into()];
        if !automatic && !released {
            next_steps.push(v1::MigrationVerb::Release.into());
        }
        v1::Migration {
            name: "migrations/17".to_owned(),
            phase: v1::MigrationPhase::Moving.into(),
            spec: Some(v1::MigrationSpec { automatic, ..Default::default() }),
            population: 300,
            members: Some(v1::MemberCounts { staged: 250, settled: 40, ..Default::default() }),
            outcomes: Some(v1::MemberOutcomes { removed: 10, ..Default::default() }),
            waves: vec![wave(true, 0, 40), wave(released, 250, 0)],
            next_steps,
            ..Default::default()
        }
    }

    #[test]
    fn line_shows_phase_counts_rate_and_waves() {
        assert_eq!(
            line_after(&moving(false, false), Some(0)),
            "moving: 40 of 300 members confirmed by Azure, 40/s, 7 s left; wave 0: 40 of 40 lookups switched"
        );
    }

    #[test]
    fn bottleneck_is_shown_while_members_move() {
        let limit = v1::PlannedLimit {
            kind: v1::PlanLimitKind::ScopeShare.into(),
            place: Some(v1::planned_limit::Place::Scope("0ne1".to_owned())),
            per_minute: 600,
            ..Default::default()
        };
        assert_eq!(plan::describe_limit(&limit), "limited by the DPS quota of 0ne1 to 600 per minute");
        let line = last_line(&[moving(false, true)]);
        assert!(line.contains(" left") && line.ends_with("; the limit"), "{line}");
    }

    /// Returns the line after a poll without progress, followed by `polls`.
    fn last_line(polls: &[v1::Migration]) -> String {
        let mut view = WatchView { bars: None, limit: Some("the limit".to_owned()), ..WatchView::new() };
        let (start, first) =
            (Instant::now(), v1::Migration { members: None, waves: Vec::new(), ..polls[0].clone() });
        let line = view.record(&first, start);
        polls
            .iter()
            .zip(1..)
            .fold(line, |_, (poll, second)| view.record(poll, start + Duration::from_secs(second)))
    }

    #[test]
    fn waiting_migration_shows_no_estimate_and_no_limit() {
        use v1::{MigrationPhase as Phase, MigrationVerb as Verb};
        let settled = Some(v1::MemberCounts { settled: 40, ..Default::default() });
        for (phase, verb) in
            [(Phase::Moving, Verb::Release), (Phase::Paused, Verb::Resume), (Phase::Settling, Verb::Complete)]
        {
            let mut migration = moving(false, false);
            (migration.phase, migration.next_steps) = (phase.into(), vec![verb.into()]);
            migration.paused_in = Phase::Moving.into();
            migration.members = if phase == Phase::Settling { settled } else { migration.members };
            let line = last_line(&[migration]);
            assert!(line.contains("40 of 300") && line.ends_with("; waiting for an operator"), "{line}");
            assert!(!["/s", " left", "limit"].iter().any(|part| line.contains(part)), "{line}");
        }
        let mut instructed = moving(false, true);
        instructed.members = Some(v1::MemberCounts { instructed: 250, ..Default::default() });
        instructed.waves[0].members = None;
        instructed.waves[1].members = instructed.members;
        let line = last_line(&[instructed]);
        assert!(line.ends_with("waiting for 250 devices to re-register with DPS"), "{line}");
    }

    #[test]
    fn paused_migration_shows_interrupted_phase() {
        let mut paused = moving(false, false);
        paused.phase = v1::MigrationPhase::Paused.into();
        paused.paused_in = v1::MigrationPhase::Moving.into();
        assert_eq!(
            line_after(&paused, None),
            "paused: 40 of 300 members confirmed by Azure; wave 0: 40 of 40 lookups switched"
        );
        paused.paused_in = v1::MigrationPhase::Staging.into();
        paused.waves.clear();
        assert_eq!(line_after(&paused, None), "paused: 300 members staged");
        paused.population = 1;
        assert_eq!(line_after(&paused, None), "paused: 1 member staged");
    }

    #[test]
    fn manual_migration_names_the_awaited_command() {
        assert_eq!(awaited_command(&moving(false, false)).as_deref(), Some("berth migrate release 17"));
        assert_eq!(awaited_command(&moving(false, true)), None);
        assert_eq!(awaited_command(&moving(true, false)), None);
        let mut settling = moving(false, true);
        settling.phase = v1::MigrationPhase::Settling.into();
        settling.next_steps = vec![v1::MigrationVerb::Complete.into()];
        assert_eq!(awaited_command(&settling), None, "members must settle first");
        settling.members = Some(v1::MemberCounts { settled: 290, ..Default::default() });
        assert_eq!(awaited_command(&settling).as_deref(), Some("berth migrate complete 17"));
    }
}
