//! Measures flip latency by population size on an idle cluster.
//!
//! Each cycle stages, starts, settles and rolls back a migration. The start and the rollback are one flip
//! each.

use std::time::Duration;

use berth_client::Client;
use berth_commands::failure::Failure;
use berth_commands::progress::{Progress, rate, round_rate};
use berth_commands::screen::Screen;
use serde_json::{Value, json};

use super::migration::{StagingMethod, TimedMigration};
use super::population::Population;
use crate::bench::round::median;
use crate::testbed::{LocalCluster, TIMEOUT};

const FLIPS_PER_CYCLE: u32 = 2;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Measurements of one population.
#[derive(Debug, Default)]
pub(super) struct FlipStats {
    starts_us: Vec<f64>,
    rollbacks_us: Vec<f64>,
    /// Staging rates in devices per second, for each [`StagingMethod`].
    selected: Vec<f64>,
    listed: Vec<f64>,
}

impl FlipStats {
    pub(super) fn median_us(&self) -> f64 {
        median(&self.latencies_us())
    }

    /// Returns the median rate of the slower staging method.
    pub(super) fn staged_per_second(&self) -> f64 {
        let measured = [&self.selected, &self.listed].into_iter().filter(|rates| !rates.is_empty());
        measured.map(|rates| median(rates)).reduce(f64::min).unwrap_or(0.0)
    }

    fn latencies_us(&self) -> Vec<f64> {
        self.starts_us.iter().chain(&self.rollbacks_us).copied().collect()
    }

    pub(super) fn to_json(&self, population: &Population) -> Value {
        let mut latencies = self.latencies_us();
        latencies.sort_by(f64::total_cmp);
        let staged =
            |rates: &[f64]| if rates.is_empty() { Value::Null } else { round_rate(median(rates)).into() };
        json!({
            "devices": population.devices(),
            "flips": latencies.len(),
            "flip_p50_us": round_rate(median(&latencies)),
            "flip_p99_us": round_rate(p99(&latencies)),
            "flip_max_us": round_rate(latencies.last().copied().unwrap_or(0.0)),
            "start_p50_us": round_rate(median(&self.starts_us)),
            "roll_back_p50_us": round_rate(median(&self.rollbacks_us)),
            "staged_selected_per_second": staged(&self.selected),
            "staged_listed_per_second": staged(&self.listed),
            "flips_us": latencies.iter().map(|us| round_rate(*us)).collect::<Value>(),
        })
    }
}

/// Returns the 99th percentile by nearest rank. For fewer than 100 values, this is the maximum.
fn p99(sorted: &[f64]) -> f64 {
    let rank = (sorted.len() * 99).div_ceil(100);
    sorted.get(rank.saturating_sub(1)).copied().unwrap_or(0.0)
}

/// Flips each population at least `flips` times.
pub(super) async fn measure(
    populations: &[Population],
    flips: u32,
    cluster: &Client,
    nodes: &LocalCluster,
    screen: &mut Screen,
) -> Result<Vec<FlipStats>, Failure> {
    let mut stats: Vec<FlipStats> = populations.iter().map(|_| FlipStats::default()).collect();
    let rounds = flips.div_ceil(FLIPS_PER_CYCLE);
    let mut progress =
        Progress::new("migrations flipped", Some(u64::from(rounds) * populations.len() as u64));
    let mut done = 0;
    for round in 0..rounds {
        let method = if round % 2 == 0 { StagingMethod::Selected } else { StagingMethod::Listed };
        let mut order: Vec<(&Population, &mut FlipStats)> = populations.iter().zip(&mut stats).collect();
        // Vary the order, so that leftover work from one population does not always affect the same
        // successor.
        if round % 4 >= 2 {
            order.reverse();
        }
        for (population, stats) in order {
            run_cycle(population, method, stats, cluster, nodes).await?;
            done += 1;
            progress.update(done, screen);
        }
    }
    progress.finish();
    Ok(stats)
}

async fn run_cycle(
    population: &Population,
    method: StagingMethod,
    stats: &mut FlipStats,
    cluster: &Client,
    nodes: &LocalCluster,
) -> Result<(), Failure> {
    let migration = TimedMigration::create(cluster, population, method).await?;
    let staged = rate(population.devices(), migration.stage().await?.as_secs_f64());
    match method {
        StagingMethod::Selected => stats.selected.push(staged),
        StagingMethod::Listed => stats.listed.push(staged),
    }
    wait_idle(cluster, nodes).await?;
    stats.starts_us.push(microseconds(migration.start().await?));
    migration.wait_settled().await?;
    wait_idle(cluster, nodes).await?;
    stats.rollbacks_us.push(microseconds(migration.roll_back().await?));
    migration.finish_rollback().await?;
    wait_idle(cluster, nodes).await
}

/// Waits until all nodes report the same applied index in two consecutive polls.
pub(super) async fn wait_idle(cluster: &Client, nodes: &LocalCluster) -> Result<(), Failure> {
    let started = std::time::Instant::now();
    let mut before = None;
    loop {
        let mut applied = Vec::new();
        for address in nodes.addresses() {
            applied.push(cluster.status_of(&address).await?.applied_index);
        }
        let is_equal = applied.array_windows().all(|[one, next]| one == next);
        if is_equal && before.as_ref() == Some(&applied) {
            return Ok(());
        }
        if started.elapsed() > TIMEOUT {
            return Err(Failure::refused(format!(
                "the nodes did not become idle; applied indexes: {applied:?}"
            )));
        }
        before = Some(applied);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn microseconds(elapsed: Duration) -> f64 {
    elapsed.as_secs_f64() * 1e6
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn p99_of_few_values_is_the_maximum() {
        let many: Vec<f64> = (1..=200).map(f64::from).collect();
        assert!((p99(&many) - 198.0).abs() < f64::EPSILON);
        assert!((p99(&many[..20]) - 20.0).abs() < f64::EPSILON);
        assert!(p99(&[]).abs() < f64::EPSILON);
    }

    #[test]
    fn stats_use_both_flips_and_slower_staging() {
        let flips = FlipStats {
            starts_us: vec![10.0, 30.0],
            rollbacks_us: vec![20.0],
            selected: vec![100.0],
            listed: vec![90.0, 70.0, 80.0],
        };
        assert!((flips.median_us() - 20.0).abs() < f64::EPSILON);
        assert!((flips.staged_per_second() - 80.0).abs() < f64::EPSILON);
    }
}
