//! `berth bench cutover`: measures cut-overs of several sizes on an in-process cluster.
//!
//! A flip writes one number per wave, so its latency should not depend on the number of devices. The work
//! that follows a flip should barely affect lookups.

mod flips;
mod lookups;
mod migration;
mod population;

use std::path::Path;
use std::time::Duration;

use berth_commands::failure::{EXIT_DONE, EXIT_MISSED, EXIT_REFUSED, Failure};
use berth_commands::options::GlobalArgs;
use berth_commands::screen::{Format, Screen};
use berth_commands::table::{Column, cell};
use berth_server::config::AzureSettings;
use clap::Args;
use serde_json::{Value, json};

use super::load::LoadGenerator;
use super::{DEVICES_MAX, raw, round_to_thousandths, work};
use crate::testbed::{self, LocalCluster, client};
use population::Population;

/// Target for the median flip latency of the largest population, relative to the smallest.
const FLIP_RATIO_MAX: f64 = 1.5;
/// Target for the p99 lookup latency during a cut-over, relative to the baseline.
const LOOKUP_RATIO_MAX: f64 = 2.0;
/// Target for the staging rate of the largest population.
const STAGED_PER_SECOND_MIN: f64 = 80_000.0;
const SIZES_MAX: usize = 8;

/// Flags of `berth bench cutover`.
#[derive(Debug, Args)]
#[command(after_help = "\
The populations take turns. Each cycle stages, starts, settles and rolls back a migration, and counts as
two flips. Cycles alternate between selecting members by hub and by ID.
The largest population is then moved under lookups at half of peak throughput. Latency is measured from
each lookup's scheduled start.")]
pub(super) struct CutoverBench {
    /// Number of devices in each population
    #[arg(long, value_name = "A,B,C", value_delimiter = ',', default_value = "1000,100000,1000000")]
    devices: Vec<u64>,
    /// Flips (cut-overs and rollbacks) per population, rounded up to an even number (2 to 1000)
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(2..=1_000))]
    flips: u32,
    /// Number of times to move the largest population under lookup load (0 to 100)
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(0..=100))]
    turns: u32,
    /// Seconds of baseline lookups before each move (1 to 600)
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..=600))]
    quiet: u16,
    /// Number of lookup connections (1 to 256)
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..=256))]
    connections: u16,
    /// Concurrent lookups per connection when measuring peak throughput (1 to 1024)
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=1_024))]
    in_flight: u16,
    /// Seed for choosing the devices to look up; random by default
    #[arg(long)]
    seed: Option<u64>,
    /// Exit with 5 if a result misses its target
    #[arg(long)]
    check: bool,
}

pub(super) async fn run(
    common: &GlobalArgs,
    args: &CutoverBench,
    screen: &mut Screen,
) -> Result<u8, Failure> {
    if args.devices.is_empty() || args.devices.len() > SIZES_MAX {
        let problem = format!("--devices has {} sizes; 1 to {SIZES_MAX} are allowed", args.devices.len());
        return Err(Failure::usage(problem));
    }
    let sum = args.devices.iter().fold(0u64, |sum, size| sum.saturating_add(*size));
    if args.devices.contains(&0) || sum > DEVICES_MAX {
        return Err(Failure::usage(format!(
            "invalid --devices (total {sum}); each size must be at least 1, and the total at most \
             {DEVICES_MAX}"
        )));
    }
    let dir = testbed::temp_dir()?;
    let mut nodes = LocalCluster::start(dir.path(), &AzureSettings::default()).await?;
    let result = measure(common, args, dir.path(), &nodes, screen).await;
    nodes.stop().await;
    result
}

async fn measure(
    common: &GlobalArgs,
    args: &CutoverBench,
    dir: &Path,
    nodes: &LocalCluster,
    screen: &mut Screen,
) -> Result<u8, Failure> {
    let seed = args.seed.unwrap_or_else(rand::random);
    let cluster = client(&nodes.addresses())?;
    nodes.wait_ready(&cluster).await?;
    let populations = population::from_sizes(&args.devices);
    let common = common.for_own_cluster(nodes.addresses());
    let imported = population::prepare(&common, &populations, dir, &cluster, screen).await?;
    let flips = flips::measure(&populations, args.flips, &cluster, nodes, screen).await?;

    let mut by_size: Vec<(&Population, &flips::FlipStats)> = populations.iter().zip(&flips).collect();
    by_size.sort_by_key(|(population, _)| population.devices());
    let (Some((_, smallest_stats)), Some((largest, largest_stats))) = (by_size.first(), by_size.last())
    else {
        return Err(Failure::usage("--devices needs at least one size"));
    };
    let flip_ratio = if smallest_stats.median_us() > 0.0 {
        largest_stats.median_us() / smallest_stats.median_us()
    } else {
        0.0
    };
    let staged = largest_stats.staged_per_second();
    let mut missed = Vec::new();
    if flip_ratio > FLIP_RATIO_MAX {
        missed.push(format!(
            "the largest flip took {flip_ratio:.2} times as long as the smallest; the target is at most \
         {FLIP_RATIO_MAX}"
        ));
    }
    if staged < STAGED_PER_SECOND_MIN {
        missed.push(format!("staged {staged:.0} devices/s; the target is at least {STAGED_PER_SECOND_MIN}"));
    }
    let sizes: Vec<Value> = by_size.iter().map(|(population, flips)| flips.to_json(population)).collect();
    let mut results = json!({
        "bench": "cutover",
        "flip_ratio": round_to_thousandths(flip_ratio),
        "staged_per_second": berth_commands::progress::round_rate(staged),
        "imported_per_second": imported,
        "seed": seed,
    });
    let mut failed = None;
    if args.turns > 0 {
        let channels = raw::connect(&nodes.addresses(), usize::from(args.connections)).await?;
        let linearizable = berth_client::linearizable().unwrap_or_default();
        let work = work::Workload::lookup(largest.devices(), linearizable);
        let generator = LoadGenerator::new(channels, usize::from(args.in_flight), work);
        generator.sample().await?;
        let schedule = (args.turns, Duration::from_secs(args.quiet.into()));
        let impact = lookups::measure(largest, schedule, &generator, seed, &cluster, nodes).await?;
        let ratio = impact.ratio();
        if ratio > LOOKUP_RATIO_MAX {
            missed.push(format!("p99 lookup latency was {ratio:.2} times the baseline; the target is at most {LOOKUP_RATIO_MAX}"));
        }
        results["lookup_p99_ratio"] = round_to_thousandths(ratio).into();
        results["lookups"] = impact.to_json();
        failed = impact.first_error.map(|error| (impact.errors, error));
    }
    print_results(results, &sizes, screen)?;
    for missed in &missed {
        screen.print_diagnostic(missed);
    }
    if let Some((errors, error)) = failed {
        screen.print_diagnostic(&format!("{errors} lookups failed; first error: {error}"));
        return Ok(EXIT_REFUSED);
    }
    Ok(if args.check && !missed.is_empty() { EXIT_MISSED } else { EXIT_DONE })
}

/// Prints one JSON object, or a table of the sizes followed by the other results.
fn print_results(mut results: Value, sizes: &[Value], screen: &mut Screen) -> Result<(), Failure> {
    if screen.format == Format::Table {
        let columns: &[Column<Value>] = &[
            Column::new("DEVICES", |row| cell(&row["devices"])),
            Column::new("FLIPS", |row| cell(&row["flips"])),
            Column::new("P50 us", |row| cell(&row["flip_p50_us"])),
            Column::new("P99 us", |row| cell(&row["flip_p99_us"])),
            Column::new("START us", |row| cell(&row["start_p50_us"])),
            Column::new("ROLLBACK us", |row| cell(&row["roll_back_p50_us"])),
            Column::new("STAGED/s, SELECTED", |row| cell(&row["staged_selected_per_second"])),
            Column::new("STAGED/s, LISTED", |row| cell(&row["staged_listed_per_second"])),
        ];
        screen.print_list(columns, sizes)?;
    } else {
        results["sizes"] = sizes.into();
    }
    screen.print_object(&results)?;
    Ok(())
}
