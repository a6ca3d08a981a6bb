//! Measures lookup latency during each phase of a cut-over, at half of the cluster's peak throughput.

use std::time::{Duration, Instant};

use berth_client::Client;
use berth_commands::failure::Failure;
use berth_commands::progress::{rate, round_rate};
use serde_json::{Value, json};

use super::flips::wait_idle;
use super::migration::{StagingMethod, TimedMigration};
use super::population::Population;
use crate::bench::load::LoadGenerator;
use crate::bench::paced::PacedLoad;
use crate::bench::progress::PhaseProgress;
use crate::bench::round::{Round, latency, median};
use crate::bench::{ROUND_DURATION, WARM_UP, round_to_thousandths};
use crate::testbed::LocalCluster;

/// Rounds that measure peak throughput.
const PEAK_ROUNDS: u64 = 3;
/// Prefixes of the result keys. `quiet` is the baseline. `settling` lasts from the flip until all members
/// have settled. `folding` lasts while the migration finalizes its members.
const PHASES: [&str; 4] = ["quiet", "staging", "settling", "folding"];
const QUIET: usize = 0;
const STAGING: usize = 1;
const SETTLING: usize = 2;
const FINALIZING: usize = 3;

pub(super) struct LookupImpact {
    max_per_second: f64,
    per_second: f64,
    /// One entry for each of [`PHASES`].
    rounds: Vec<Round>,
    /// Latency of each flip under load.
    flips: Vec<Duration>,
    pub(super) errors: u64,
    pub(super) first_error: Option<String>,
}

impl LookupImpact {
    /// Returns the p99 latency while settling and finalizing, divided by the baseline p99.
    pub(super) fn ratio(&self) -> f64 {
        let quiet = latency(self.rounds.get(QUIET..=QUIET).unwrap_or_default(), 0.99);
        let moving = latency(self.rounds.get(SETTLING..=FINALIZING).unwrap_or_default(), 0.99);
        if quiet == 0 { 0.0 } else { rate(moving, 1.0) / rate(quiet, 1.0) }
    }

    pub(super) fn to_json(&self) -> Value {
        let mut fields = json!({
            "max_per_second": round_rate(self.max_per_second),
            "per_second": round_rate(self.per_second),
            "flips_us": self.flips.iter().map(|elapsed| round_rate(elapsed.as_secs_f64() * 1e6)).collect::<Value>(),
            "errors": self.errors,
        });
        for (name, round) in PHASES.iter().zip(&self.rounds) {
            fields[format!("{name}_p50_us")] = round.latency_us(0.5).into();
            fields[format!("{name}_p99_us")] = round.latency_us(0.99).into();
            fields[format!("{name}_max_us")] = round.latency_us(1.0).into();
            fields[format!("{name}_calls")] = round.calls.into();
            fields[format!("{name}_seconds")] = round_to_thousandths(round.seconds).into();
        }
        fields
    }
}

/// Moves a population `turns` times under lookup load. Each turn includes a baseline period of length
/// `quiet`.
pub(super) async fn measure(
    population: &Population,
    (turns, quiet): (u32, Duration),
    generator: &LoadGenerator,
    seed: u64,
    cluster: &Client,
    nodes: &LocalCluster,
) -> Result<LookupImpact, Failure> {
    generator.round(WARM_UP).await;
    let mut rounds = Vec::new();
    let progress = PhaseProgress::new("rounds", PEAK_ROUNDS);
    for _ in 0..PEAK_ROUNDS {
        rounds.push(generator.round(ROUND_DURATION).await);
        progress.set_rounds(&rounds);
    }
    drop(progress);
    let rates: Vec<f64> = rounds.iter().map(Round::rate).collect();
    let max_per_second = median(&rates);
    let per_second = max_per_second / 2.0;

    let paced = PacedLoad::start(generator, per_second, PHASES.len(), seed);
    let mut durations = [Duration::ZERO; PHASES.len()];
    let result = run_migrations(population, (turns, quiet), &paced, &mut durations, cluster, nodes).await;
    let mut phases = paced.stop().await;
    let flips = result?;
    for (round, duration) in phases.iter_mut().zip(durations) {
        round.seconds = duration.as_secs_f64();
    }
    let all_rounds = || rounds.iter().chain(&phases);
    let errors = all_rounds().map(|round| round.errors).sum();
    let first_error = all_rounds().find_map(|round| round.first_error.clone());
    Ok(LookupImpact { max_per_second, per_second, rounds: phases, flips, errors, first_error })
}

async fn run_migrations(
    population: &Population,
    (turns, quiet): (u32, Duration),
    paced: &PacedLoad,
    durations: &mut [Duration; PHASES.len()],
    cluster: &Client,
    nodes: &LocalCluster,
) -> Result<Vec<Duration>, Failure> {
    let mut flips = Vec::new();
    let mut population = population.clone();
    let mut timer = PhaseTimer { durations, phase: QUIET, since: Instant::now() };
    let progress = PhaseProgress::new("cut-overs under load", turns.into());
    for turn in 1..=turns {
        tokio::time::sleep(quiet / 2).await;
        timer.enter(STAGING, paced);
        let migration = TimedMigration::create(cluster, &population, StagingMethod::Selected).await?;
        migration.stage().await?;
        wait_idle(cluster, nodes).await?;
        // Half of the baseline follows staging, so that staging's after-effects appear on both sides of the
        // ratio.
        timer.enter(QUIET, paced);
        tokio::time::sleep(quiet / 2).await;
        timer.enter(SETTLING, paced);
        flips.push(migration.start().await?);
        migration.wait_settled().await?;
        timer.enter(FINALIZING, paced);
        migration.complete().await?;
        timer.enter(QUIET, paced);
        migration.forget().await?;
        population = population.reversed();
        progress.set(turn.into());
    }
    Ok(flips)
}

/// Accumulates the time spent in each phase.
struct PhaseTimer<'a> {
    durations: &'a mut [Duration; PHASES.len()],
    phase: usize,
    since: Instant,
}

impl PhaseTimer<'_> {
    fn enter(&mut self, phase: usize, paced: &PacedLoad) {
        if let Some(duration) = self.durations.get_mut(self.phase) {
            *duration += self.since.elapsed();
        }
        (self.phase, self.since) = (phase, Instant::now());
        paced.enter(phase);
    }
}
