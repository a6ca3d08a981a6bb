//! `berth migrate watch`: how far a migration is, look by look, until it has ended or is paused.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use berth_client::{Client, v1};
use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressStyle};

use super::{next, plan, tell, traffic, verbs};
use crate::failure::{EXIT_DONE, EXIT_REFUSED, Failure};
use crate::present;
use crate::progress::{rate, whole};
use crate::screen::{Format, Screen, stderr_is_terminal};

/// Between two looks.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Looks at a migration that has nothing left to do, after which nobody waits for its end.
const REST_LOOKS: u32 = 5;
/// Looks that a rate is taken over.
const LOOKS_KEPT: usize = 15;
/// Between two plain lines, where nothing but figures changed.
const LINE_EVERY: Duration = Duration::from_secs(2);

/// Follows a migration to its end, or to a pause, and tells it then.
pub(super) async fn run(client: &Client, name: String, screen: &mut Screen) -> Result<u8, Failure> {
    let mut view = View::new();
    let mut looks_at_rest = 0;
    let migration = loop {
        let migration = verbs::read(client, &name).await?;
        // What is left to do for Azure is known once it moves, and what binds it hardly changes then.
        if is_bound(&migration) && !view.knows_limit {
            view.knows_limit = true;
            view.limit = plan::binding(client, &name).await;
        }
        view.look(&migration, Instant::now(), screen);
        looks_at_rest = if is_at_rest(&migration) { looks_at_rest + 1 } else { 0 };
        if is_over(&migration) || looks_at_rest == REST_LOOKS {
            break migration;
        }
        tokio::time::sleep(LOOK_EVERY).await;
    };
    view.clear();
    if screen.format == Format::Table {
        tell::draw(&migration, &[], screen)?;
    } else {
        screen.one(&tell::migration(&migration))?;
    }
    let is_done = migration.phase() == v1::MigrationPhase::Completed || is_at_rest(&migration);
    Ok(if is_done { EXIT_DONE } else { EXIT_REFUSED })
}

/// Whether all is done but the end itself, which whoever leads may put off so that there is a way back.
fn is_at_rest(migration: &v1::Migration) -> bool {
    let is_automatic = migration.spec.as_ref().is_some_and(|spec| spec.automatic);
    is_automatic && migration.phase() == v1::MigrationPhase::Settling && next::left(migration) == 0
}

fn is_over(migration: &v1::Migration) -> bool {
    use v1::MigrationPhase::{Cancelled, Completed, Paused, RolledBack};
    matches!(migration.phase(), Paused | Completed | RolledBack | Cancelled)
}

/// What is counted in a phase: its word, how much there is, and how much there will be, where that is known.
fn work(migration: &v1::Migration) -> (&'static str, u64, Option<u64>) {
    use v1::MigrationPhase as Phase;
    let told = migration.outcomes.unwrap_or_default();
    let left: u64 = [
        told.settled,
        told.stragglers,
        told.diverted,
        told.changed_elsewhere,
        told.removed,
        told.cancelled,
        told.rolled_back,
    ]
    .into_iter()
    .fold(0, u64::saturating_add);
    let settled = migration.members.unwrap_or_default().settled;
    let phase = match migration.phase() {
        Phase::Paused => migration.paused_in(),
        phase => phase,
    };
    match phase {
        Phase::Planned | Phase::Staging | Phase::Staged => ("members staged", migration.population, None),
        Phase::Moving | Phase::Settling => {
            ("members settled or gone", left.saturating_add(settled), Some(migration.population))
        }
        _ => ("members let go", left, Some(migration.population)),
    }
}

/// What the migration waits for a person to do; none where it goes on by itself.
fn waits_for(migration: &v1::Migration) -> Option<String> {
    use v1::{MigrationPhase as Phase, MigrationVerb as Verb};
    let is_automatic = migration.spec.as_ref().is_some_and(|spec| spec.automatic);
    let wanted = match migration.phase() {
        Phase::Planned if !is_automatic || tell::is_listed(migration) => "stage",
        Phase::Staging if tell::is_listed(migration) => "seal",
        Phase::Staged if !is_automatic => "start",
        Phase::Moving if next::moves_by_itself(migration) => return None,
        Phase::Moving if migration.next_steps.contains(&Verb::Release.into()) => "release",
        Phase::Settling if !is_automatic && next::left(migration) == 0 => "complete",
        _ => return None,
    };
    let is_wanted = |line: &String| line.starts_with(&format!("berth migrate {wanted} "));
    next::steps(migration).into_iter().find(is_wanted)
}

/// How fast something goes, from successive looks at how much of it there is.
#[derive(Default)]
struct Rate {
    looks: VecDeque<(Instant, u64)>,
}

impl Rate {
    fn look(&mut self, at: Instant, count: u64) {
        // What is counted changes with the phase; a lower figure is a new count.
        if self.looks.back().is_some_and(|(_, last)| *last > count) {
            self.looks.clear();
        }
        if self.looks.len() == LOOKS_KEPT {
            self.looks.pop_front();
        }
        self.looks.push_back((at, count));
    }

    /// So many a second; none before the second look.
    fn per_second(&self) -> Option<f64> {
        let ((began, first), (now, last)) = (self.looks.front()?, self.looks.back()?);
        let seconds = now.duration_since(*began).as_secs_f64();
        (self.looks.len() > 1 && seconds > 0.0).then(|| rate(last - first, seconds))
    }

    /// How long the rest takes at that rate; none where nothing moves.
    #[allow(clippy::cast_precision_loss)]
    fn left(&self, total: u64) -> Option<Duration> {
        let (_, count) = self.looks.back()?;
        let per_second = self.per_second().filter(|rate| *rate > 0.0)?;
        Duration::try_from_secs_f64(total.saturating_sub(*count) as f64 / per_second).ok()
    }
}

/// What was shown last.
struct View {
    bars: Option<Bars>,
    rate: Rate,
    phase: i32,
    waited_for: Option<String>,
    line_at: Option<Instant>,
    /// What binds it, once that was asked for.
    limit: Option<String>,
    knows_limit: bool,
}

impl View {
    fn new() -> Self {
        Self {
            bars: stderr_is_terminal().then(Bars::new),
            rate: Rate::default(),
            phase: 0,
            waited_for: None,
            line_at: None,
            limit: None,
            knows_limit: false,
        }
    }

    fn look(&mut self, migration: &v1::Migration, now: Instant, screen: &mut Screen) {
        if migration.phase != self.phase {
            self.rate = Rate::default();
        }
        self.rate.look(now, work(migration).1);
        let mut line = line(migration, &self.rate);
        if let Some(limit) = self.limit.as_ref().filter(|_| is_bound(migration)) {
            line.push_str(&format!("; {limit}"));
        }
        let is_due = self.line_at.is_none_or(|at| now.duration_since(at) >= LINE_EVERY);
        match &mut self.bars {
            Some(bars) => bars.show(migration, &line),
            None if is_due || migration.phase != self.phase => {
                self.line_at = Some(now);
                screen.remark(&line);
            }
            None => {}
        }
        self.phase = migration.phase;
        let waits_for = waits_for(migration);
        if let Some(command) = waits_for.as_ref().filter(|_| waits_for != self.waited_for) {
            let told = format!("{} waits for `{command}`", migration.name);
            match &self.bars {
                Some(bars) => bars.say(&told),
                None => screen.remark(&told),
            }
        }
        self.waited_for = waits_for;
    }

    fn clear(&self) {
        if let Some(bars) = &self.bars {
            bars.clear();
        }
    }
}

/// A migration in one line.
fn line(migration: &v1::Migration, rate: &Rate) -> String {
    let (what, count, total) = work(migration);
    let of = total.map_or_else(String::new, |total| format!(" of {total}"));
    let mut line = format!("{}: {count}{of} {what}", present::migration_phase(migration.phase));
    if let Some(per_second) = rate.per_second() {
        line.push_str(&format!(", {}/s", whole(per_second)));
        if let Some(left) = total.and_then(|total| rate.left(total)).filter(|left| !left.is_zero()) {
            line.push_str(&format!(", {} left", plan::span(left.as_secs() + 1)));
        }
    }
    let waves: Vec<String> = migration
        .waves
        .iter()
        .enumerate()
        .filter(|(_, wave)| wave.released)
        .map(|(at, wave)| {
            let (all, done) = tell::wave_members(wave);
            format!("wave {at}: {done} of {all} at the target")
        })
        .collect();
    if !waves.is_empty() && has_moved(migration) {
        line.push_str(&format!("; {}", waves.join(", ")));
    }
    let instructed = migration.members.unwrap_or_default().instructed;
    if instructed > 0 && is_bound(migration) {
        line.push_str(&format!("; waiting for {instructed} devices to re-register with DPS"));
    }
    if rate.per_second() == Some(0.0)
        && let Some(remark) = remark(migration)
    {
        line.push_str(&format!("; {remark}"));
    }
    for told in &migration.traffic {
        line.push_str(&format!("; {}", traffic::line(told)));
    }
    line
}

/// What was last remarked in the phase that it is in: whoever leads says there why nothing moves.
fn remark(migration: &v1::Migration) -> Option<&str> {
    match migration.history.as_slice() {
        [.., before, last] if before.phase == last.phase && last.phase == migration.phase => {
            Some(&last.reason)
        }
        _ => None,
    }
}

/// Whether Azure's limits are what it waits for.
fn is_bound(migration: &v1::Migration) -> bool {
    use v1::MigrationPhase::{Moving, Settling};
    matches!(migration.phase(), Moving | Settling) && next::left(migration) > 0
}

/// Whether members may be at the target: what a released wave holds says nothing of it once they return.
fn has_moved(migration: &v1::Migration) -> bool {
    use v1::MigrationPhase::{Moving, Paused, Settling};
    matches!(migration.phase(), Moving | Settling | Paused)
}

/// A line and a bar per wave on a terminal.
struct Bars {
    all: MultiProgress,
    head: ProgressBar,
    waves: Vec<ProgressBar>,
}

impl Bars {
    fn new() -> Self {
        let all = MultiProgress::with_draw_target(ProgressDrawTarget::stderr());
        let head = all.add(ProgressBar::no_length().with_style(style("{msg}")));
        Self { all, head, waves: Vec::new() }
    }

    fn show(&mut self, migration: &v1::Migration, line: &str) {
        self.head.set_message(format!("{} {line}", migration.name));
        // There are at most 64 waves.
        while self.waves.len() < migration.waves.len() {
            let bar =
                ProgressBar::new(0).with_style(style("{prefix:>8} {bar:32} {human_pos}/{human_len} {msg}"));
            self.waves.push(self.all.add(bar.with_prefix(format!("wave {}", self.waves.len()))));
        }
        for (bar, wave) in self.waves.iter().zip(&migration.waves) {
            let (all, done) = tell::wave_members(wave);
            bar.set_length(all);
            bar.set_position(done);
            bar.set_message(if wave.released { "at the target" } else { "not released" });
        }
    }

    fn say(&self, line: &str) {
        // Where the terminal is gone there is nowhere left to say so.
        let _ = self.all.println(line);
    }

    fn clear(&self) {
        let _ = self.all.clear();
    }
}

fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Instant {
        // Rates are of differences only.
        static BEGAN: std::sync::OnceLock<Instant> = std::sync::OnceLock::new();
        *BEGAN.get_or_init(Instant::now) + Duration::from_secs(seconds)
    }

    #[test]
    fn a_rate_is_of_the_latest_looks() {
        let mut rate = Rate::default();
        assert_eq!((rate.per_second(), rate.left(10)), (None, None));
        rate.look(at(0), 100);
        assert_eq!(rate.per_second(), None, "one look has no rate");
        rate.look(at(2), 300);
        assert_eq!((rate.per_second(), rate.left(1_300)), (Some(100.0), Some(Duration::from_secs(10))));
        for second in 3..=40 {
            rate.look(at(second), 300);
        }
        assert_eq!((rate.per_second(), rate.left(1_300)), (Some(0.0), None), "what stands still has no end");
        assert_eq!(rate.looks.len(), LOOKS_KEPT);
        rate.look(at(41), 5);
        assert_eq!(rate.per_second(), None, "a lower figure is a new count");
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
    fn a_line_tells_phase_figures_rate_and_waves() {
        let mut rate = Rate::default();
        rate.look(at(0), 0);
        rate.look(at(1), 50);
        assert_eq!(
            line(&moving(false, false), &rate),
            "MOVING: 50 of 300 members settled or gone, 50/s, 6 s left; wave 0: 40 of 40 at the target"
        );
    }

    #[test]
    fn what_binds_is_told_while_somebody_is_on_the_way() {
        let limit = v1::PlannedLimit {
            kind: v1::PlanLimitKind::ScopeShare.into(),
            place: Some(v1::planned_limit::Place::Scope("0ne1".to_owned())),
            per_minute: 600,
            ..Default::default()
        };
        assert_eq!(plan::bound(&limit), "SCOPE_SHARE of 0ne1 binds: 600 a minute");
        assert!(is_bound(&moving(false, true)));
        let paused = v1::Migration { phase: v1::MigrationPhase::Paused.into(), ..moving(false, true) };
        assert!(!is_bound(&paused));
    }

    #[test]
    fn what_stands_still_tells_why_where_that_was_remarked() {
        let change = |reason: &str| v1::MigrationPhaseChange {
            phase: v1::MigrationPhase::Moving.into(),
            reason: reason.to_owned(),
            ..Default::default()
        };
        let mut rate = Rate::default();
        rate.look(at(0), 50);
        rate.look(at(1), 50);
        let mut migration = moving(false, false);
        migration.history = vec![change("because")];
        assert!(!line(&migration, &rate).contains("because"));
        migration.history.push(change("scope 0ne1 has no credential"));
        assert!(
            line(&migration, &rate).ends_with("; scope 0ne1 has no credential"),
            "{}",
            line(&migration, &rate)
        );
    }

    #[test]
    fn a_pause_is_told_by_the_figures_of_what_it_interrupts() {
        let mut paused = moving(false, false);
        paused.phase = v1::MigrationPhase::Paused.into();
        paused.paused_in = v1::MigrationPhase::Moving.into();
        assert_eq!(
            line(&paused, &Rate::default()),
            "PAUSED: 50 of 300 members settled or gone; wave 0: 40 of 40 at the target"
        );
        paused.paused_in = v1::MigrationPhase::Staging.into();
        paused.waves.clear();
        assert_eq!(line(&paused, &Rate::default()), "PAUSED: 300 members staged");
    }

    #[test]
    fn what_waits_for_a_person_says_so() {
        assert_eq!(waits_for(&moving(false, false)).as_deref(), Some("berth migrate release 17"));
        assert_eq!(waits_for(&moving(false, true)), None);
        assert_eq!(waits_for(&moving(true, false)), None);
        let mut settling = moving(false, true);
        settling.phase = v1::MigrationPhase::Settling.into();
        settling.next_steps = vec![v1::MigrationVerb::Complete.into()];
        assert_eq!(waits_for(&settling), None, "Azure has to agree first");
        settling.members = Some(v1::MemberCounts { settled: 290, ..Default::default() });
        assert_eq!(waits_for(&settling).as_deref(), Some("berth migrate complete 17"));
    }
}
