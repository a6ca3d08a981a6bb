//! How long a cut-over takes to be committed, by the size of its population: every population is staged, started, settled
//! and rolled back in turns, and each of the two flips is measured while nothing else goes on.

use std::time::Duration;

use berth_client::Client;
use berth_commands::failure::Failure;
use berth_commands::progress::{Progress, rate, whole};
use berth_commands::screen::Screen;
use serde_json::{Value, json};

use super::super::report::median;
use super::field::Population;
use super::moves::{Move, Told};
use crate::stage::{Nodes, PATIENCE};

/// Flips of one staging: there and back.
const FLIPS_EACH: u32 = 2;
/// Between two looks at whether all nodes have done what they had to.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// What was seen of one population.
#[derive(Debug, Default)]
pub(super) struct Flips {
    starts_us: Vec<f64>,
    returns_us: Vec<f64>,
    /// Devices staged a second, where they were selected, and where they were named.
    selected: Vec<f64>,
    listed: Vec<f64>,
}

impl Flips {
    /// The flip in the middle of all, in microseconds.
    pub(super) fn median_us(&self) -> f64 {
        median(&self.all())
    }

    /// Devices staged a second, the slower way of the two.
    pub(super) fn staged_per_second(&self) -> f64 {
        let measured = [&self.selected, &self.listed].into_iter().filter(|rates| !rates.is_empty());
        measured.map(|rates| median(rates)).reduce(f64::min).unwrap_or(0.0)
    }

    fn all(&self) -> Vec<f64> {
        self.starts_us.iter().chain(&self.returns_us).copied().collect()
    }

    pub(super) fn told(&self, population: &Population) -> Value {
        let mut all = self.all();
        all.sort_by(f64::total_cmp);
        let staged = |rates: &[f64]| if rates.is_empty() { Value::Null } else { whole(median(rates)).into() };
        json!({
            "devices": population.devices(),
            "flips": all.len(),
            "flip_p50_us": whole(median(&all)),
            "flip_p99_us": whole(last_but_one_in_a_hundred(&all)),
            "flip_max_us": whole(all.last().copied().unwrap_or(0.0)),
            "start_p50_us": whole(median(&self.starts_us)),
            "roll_back_p50_us": whole(median(&self.returns_us)),
            "staged_selected_per_second": staged(&self.selected),
            "staged_listed_per_second": staged(&self.listed),
            "flips_us": all.iter().map(|us| whole(*us)).collect::<Value>(),
        })
    }
}

/// The value that at most one in a hundred passes; of fewer the last.
fn last_but_one_in_a_hundred(sorted: &[f64]) -> f64 {
    let at = (sorted.len() * 99).div_ceil(100);
    sorted.get(at.saturating_sub(1)).copied().unwrap_or(0.0)
}

/// Flips every population so often.
pub(super) async fn measure(
    populations: &[Population],
    flips: u32,
    cluster: &Client,
    nodes: &Nodes,
    screen: &mut Screen,
) -> Result<Vec<Flips>, Failure> {
    let mut seen: Vec<Flips> = populations.iter().map(|_| Flips::default()).collect();
    let rounds = flips.div_ceil(FLIPS_EACH);
    let mut progress =
        Progress::new("migrations flipped", Some(u64::from(rounds) * populations.len() as u64));
    let mut done = 0;
    for round in 0..rounds {
        let told = if round % 2 == 0 { Told::Selected } else { Told::Listed };
        let mut turns: Vec<(&Population, &mut Flips)> = populations.iter().zip(&mut seen).collect();
        // What one leaves behind meets another one each time.
        if round % 4 >= 2 {
            turns.reverse();
        }
        for (population, seen) in turns {
            flip(population, told, seen, cluster, nodes).await?;
            done += 1;
            progress.at(done, screen);
        }
    }
    progress.finish();
    Ok(seen)
}

async fn flip(
    population: &Population,
    told: Told,
    seen: &mut Flips,
    cluster: &Client,
    nodes: &Nodes,
) -> Result<(), Failure> {
    let migration = Move::create(cluster, population, told).await?;
    let staged = rate(population.devices(), migration.stage().await?.as_secs_f64());
    match told {
        Told::Selected => seen.selected.push(staged),
        Told::Listed => seen.listed.push(staged),
    }
    calm(cluster, nodes).await?;
    seen.starts_us.push(microseconds(migration.start().await?));
    migration.settled().await?;
    calm(cluster, nodes).await?;
    seen.returns_us.push(microseconds(migration.roll_back().await?));
    migration.rolled_back().await?;
    calm(cluster, nodes).await
}

/// Waits until all nodes have applied the same, and nothing new has come meanwhile.
pub(super) async fn calm(cluster: &Client, nodes: &Nodes) -> Result<(), Failure> {
    let begin = std::time::Instant::now();
    let mut before = None;
    loop {
        let mut applied = Vec::new();
        for address in nodes.addresses() {
            applied.push(cluster.status_of(&address).await?.applied_index);
        }
        let is_equal = applied.windows(2).all(|pair| pair[0] == pair[1]);
        if is_equal && before.as_ref() == Some(&applied) {
            return Ok(());
        }
        if begin.elapsed() > PATIENCE {
            return Err(Failure::refused(format!("the nodes do not come to rest: they are at {applied:?}")));
        }
        before = Some(applied);
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

fn microseconds(took: Duration) -> f64 {
    took.as_secs_f64() * 1e6
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_99th_percentile_of_few_is_the_last() {
        let many: Vec<f64> = (1..=200).map(f64::from).collect();
        assert!((last_but_one_in_a_hundred(&many) - 198.0).abs() < f64::EPSILON);
        assert!((last_but_one_in_a_hundred(&many[..20]) - 20.0).abs() < f64::EPSILON);
        assert!(last_but_one_in_a_hundred(&[]).abs() < f64::EPSILON);
    }

    #[test]
    fn both_flips_and_the_slower_staging_count() {
        let flips = Flips {
            starts_us: vec![10.0, 30.0],
            returns_us: vec![20.0],
            selected: vec![100.0],
            listed: vec![90.0, 70.0, 80.0],
        };
        assert!((flips.median_us() - 20.0).abs() < f64::EPSILON);
        assert!((flips.staged_per_second() - 80.0).abs() < f64::EPSILON);
    }
}
