//! What callers notice of a cut-over: lookups at half of the rate that the cluster can do, while nothing goes on, while a
//! population is staged, through its flip and until it has settled, and while all of it is folded.

use std::time::{Duration, Instant};

use berth_client::Client;
use berth_commands::failure::Failure;
use berth_commands::progress::{rate, whole};
use serde_json::{Value, json};

use super::super::load::{Round, Target};
use super::super::paced::Paced;
use super::super::report::{latency, median};
use super::super::{ROUND, WARM_UP, thousandths};
use super::field::Population;
use super::flips::calm;
use super::moves::{Move, Told};
use crate::stage::Nodes;

/// Rounds in which the largest rate is measured.
const MAX_ROUNDS: usize = 3;
/// What a stretch of calls belongs to, with its name.
const STRETCHES: [&str; 4] = ["quiet", "staging", "settling", "folding"];
const QUIET: usize = 0;
const STAGING: usize = 1;
const SETTLING: usize = 2;
const FOLDING: usize = 3;

/// What callers noticed.
pub(super) struct Noticed {
    max_per_second: f64,
    per_second: f64,
    /// One for each of [`STRETCHES`].
    rounds: Vec<Round>,
    /// How long each flip took to be committed beside the lookups.
    flips: Vec<Duration>,
    pub(super) errors: u64,
    pub(super) first_error: Option<String>,
}

impl Noticed {
    /// How the 99th percentile through flip and fold compares to the quiet one.
    pub(super) fn ratio(&self) -> f64 {
        let quiet = latency(self.rounds.get(QUIET..=QUIET).unwrap_or_default(), 0.99);
        let moving = latency(self.rounds.get(SETTLING..=FOLDING).unwrap_or_default(), 0.99);
        if quiet == 0 { 0.0 } else { rate(moving, 1.0) / rate(quiet, 1.0) }
    }

    pub(super) fn told(&self) -> Value {
        let mut told = json!({
            "max_per_second": whole(self.max_per_second),
            "per_second": whole(self.per_second),
            "flips_us": self.flips.iter().map(|took| whole(took.as_secs_f64() * 1e6)).collect::<Value>(),
            "errors": self.errors,
        });
        for (name, round) in STRETCHES.iter().zip(&self.rounds) {
            let only = std::slice::from_ref(round);
            told[format!("{name}_p50_us")] = latency(only, 0.5).into();
            told[format!("{name}_p99_us")] = latency(only, 0.99).into();
            told[format!("{name}_max_us")] = latency(only, 1.0).into();
            told[format!("{name}_calls")] = round.calls.into();
            told[format!("{name}_seconds")] = thousandths(round.seconds).into();
        }
        told
    }
}

/// Moves a population over and back while its devices are looked up, so often; each quiet stretch takes so long.
pub(super) async fn measure(
    population: &Population,
    (turns, quiet): (u32, Duration),
    target: &Target,
    seed: u64,
    cluster: &Client,
    nodes: &Nodes,
) -> Result<Noticed, Failure> {
    target.round(WARM_UP).await;
    let mut rounds = Vec::new();
    for _ in 0..MAX_ROUNDS {
        rounds.push(target.round(ROUND).await);
    }
    let rates: Vec<f64> = rounds.iter().map(|round| rate(round.calls, round.seconds)).collect();
    let max_per_second = median(&rates);
    let per_second = max_per_second / 2.0;

    let paced = Paced::start(target, per_second, STRETCHES.len(), seed);
    let mut lengths = [Duration::ZERO; STRETCHES.len()];
    let moved = over_and_back(population, (turns, quiet), &paced, &mut lengths, cluster, nodes).await;
    let mut stretches = paced.stop().await;
    let flips = moved?;
    for (round, length) in stretches.iter_mut().zip(lengths) {
        round.seconds = length.as_secs_f64();
    }
    let both = || rounds.iter().chain(&stretches);
    let errors = both().map(|round| round.errors).sum();
    let first_error = both().find_map(|round| round.first_error.clone());
    Ok(Noticed { max_per_second, per_second, rounds: stretches, flips, errors, first_error })
}

async fn over_and_back(
    population: &Population,
    (turns, quiet): (u32, Duration),
    paced: &Paced,
    lengths: &mut [Duration; STRETCHES.len()],
    cluster: &Client,
    nodes: &Nodes,
) -> Result<Vec<Duration>, Failure> {
    let mut flips = Vec::new();
    let mut population = population.clone();
    let mut clock = Clock { lengths, now: QUIET, since: Instant::now() };
    for _ in 0..turns {
        tokio::time::sleep(quiet / 2).await;
        clock.enter(STAGING, paced);
        let migration = Move::create(cluster, &population, Told::Selected).await?;
        migration.stage().await?;
        calm(cluster, nodes).await?;
        // Half of it before the staging and half after, so that what a staging leaves behind is in both.
        clock.enter(QUIET, paced);
        tokio::time::sleep(quiet / 2).await;
        clock.enter(SETTLING, paced);
        flips.push(migration.start().await?);
        migration.settled().await?;
        clock.enter(FOLDING, paced);
        migration.complete().await?;
        clock.enter(QUIET, paced);
        migration.forget().await?;
        population = population.moved();
    }
    Ok(flips)
}

/// Tells how long each stretch takes.
struct Clock<'a> {
    lengths: &'a mut [Duration; STRETCHES.len()],
    now: usize,
    since: Instant,
}

impl Clock<'_> {
    fn enter(&mut self, stretch: usize, paced: &Paced) {
        if let Some(length) = self.lengths.get_mut(self.now) {
            *length += self.since.elapsed();
        }
        (self.now, self.since) = (stretch, Instant::now());
        paced.enter(stretch);
    }
}
