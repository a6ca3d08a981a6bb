//! Cut-overs by the size of their population. A flip writes one number a wave, so that it should not matter how many
//! devices it moves; and callers should not notice what follows upon it. It brings up three nodes in this process.

mod field;
mod flips;
mod lookups;
mod moves;

use std::path::Path;
use std::time::Duration;

use berth_commands::failure::{EXIT_DONE, EXIT_MISSED, EXIT_REFUSED, Failure};
use berth_commands::options::Common;
use berth_commands::screen::{Column, Format, Screen};
use berth_server::config::AzureSettings;
use clap::Args;
use serde_json::{Value, json};

use super::load::Target;
use super::{DEVICES_MAX, raw, thousandths, work};
use crate::stage::{self, Nodes, client};
use field::Population;

/// How much longer the flip of the largest population may take than that of the smallest.
const FLIP_RATIO_MAX: f64 = 1.5;
/// How much longer lookups may take through flip and fold than while nothing goes on, at the 99th percentile.
const LOOKUP_RATIO_MAX: f64 = 2.0;
/// Devices of the largest population that are to be staged in a second.
const STAGED_PER_SECOND_MIN: f64 = 80_000.0;
/// Most populations.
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

pub(super) async fn run(common: &Common, args: &CutoverBench, screen: &mut Screen) -> Result<u8, Failure> {
    if args.devices.is_empty() || args.devices.len() > SIZES_MAX {
        let problem = format!("--devices names {} sizes; 1 to {SIZES_MAX} are allowed", args.devices.len());
        return Err(Failure::usage(problem));
    }
    let sum = args.devices.iter().fold(0u64, |sum, size| sum.saturating_add(*size));
    if args.devices.contains(&0) || sum > DEVICES_MAX {
        return Err(Failure::usage(format!(
            "--devices names {sum} devices; each size is at least 1, and all are at most {DEVICES_MAX}"
        )));
    }
    let folder = stage::folder()?;
    let mut nodes = Nodes::start(folder.path(), &AzureSettings::default()).await?;
    let told = measure(common, args, folder.path(), &nodes, screen).await;
    nodes.stop().await;
    told
}

async fn measure(
    common: &Common,
    args: &CutoverBench,
    folder: &Path,
    nodes: &Nodes,
    screen: &mut Screen,
) -> Result<u8, Failure> {
    let seed = args.seed.unwrap_or_else(rand::random);
    let cluster = client(&nodes.addresses())?;
    nodes.settled(&cluster).await?;
    let populations = field::populations(&args.devices);
    let common = Common { endpoints: nodes.addresses(), ..common.clone() };
    let imported = field::prepare(&common, &populations, folder, &cluster, screen).await?;
    let flips = flips::measure(&populations, args.flips, &cluster, nodes, screen).await?;

    let mut sized: Vec<(&Population, &flips::Flips)> = populations.iter().zip(&flips).collect();
    sized.sort_by_key(|(population, _)| population.devices());
    let (Some((_, least)), Some((largest, most))) = (sized.first(), sized.last()) else {
        return Err(Failure::usage("--devices names no size"));
    };
    let flip_ratio = if least.median_us() > 0.0 { most.median_us() / least.median_us() } else { 0.0 };
    let staged = most.staged_per_second();
    let mut missed = Vec::new();
    if flip_ratio > FLIP_RATIO_MAX {
        missed.push(format!("a flip of the largest population took {flip_ratio:.2} times as long as one of the smallest; {FLIP_RATIO_MAX} is expected"));
    }
    if staged < STAGED_PER_SECOND_MIN {
        missed
            .push(format!("{staged:.0} devices a second were staged; {STAGED_PER_SECOND_MIN} are expected"));
    }
    let sizes: Vec<Value> = sized.iter().map(|(population, flips)| flips.told(population)).collect();
    let mut figures = json!({
        "bench": "cutover",
        "flip_ratio": thousandths(flip_ratio),
        "staged_per_second": berth_commands::progress::whole(staged),
        "imported_per_second": imported,
        "seed": seed,
    });
    let mut failed = None;
    if args.turns > 0 {
        let lanes = raw::connect(&nodes.addresses(), usize::from(args.connections)).await?;
        let linearizable = berth_client::linearizable().unwrap_or_default();
        let work = work::Work::lookup(largest.devices(), linearizable);
        let target = Target::new(lanes, usize::from(args.in_flight), work)?;
        target.sample().await?;
        let times = (args.turns, Duration::from_secs(args.quiet.into()));
        let noticed = lookups::measure(largest, times, &target, seed, &cluster, nodes).await?;
        let ratio = noticed.ratio();
        if ratio > LOOKUP_RATIO_MAX {
            missed.push(format!("lookups took {ratio:.2} times as long through flip and fold at the 99th percentile; {LOOKUP_RATIO_MAX} is expected"));
        }
        figures["lookup_p99_ratio"] = thousandths(ratio).into();
        figures["lookups"] = noticed.told();
        failed = noticed.first_error.map(|error| (noticed.errors, error));
    }
    tell(figures, &sizes, screen)?;
    for missed in &missed {
        screen.complain(missed);
    }
    if let Some((errors, error)) = failed {
        screen.complain(&format!("{errors} lookups failed, the first with: {error}"));
        return Ok(EXIT_REFUSED);
    }
    Ok(if args.check && !missed.is_empty() { EXIT_MISSED } else { EXIT_DONE })
}

/// One object; for people a table of the sizes, and the rest below it.
fn tell(mut figures: Value, sizes: &[Value], screen: &mut Screen) -> Result<(), Failure> {
    if screen.format == Format::Table {
        let columns = [
            Column("DEVICES", "/devices"),
            Column("FLIPS", "/flips"),
            Column("P50 us", "/flip_p50_us"),
            Column("P99 us", "/flip_p99_us"),
            Column("START us", "/start_p50_us"),
            Column("ROLLBACK us", "/roll_back_p50_us"),
            Column("STAGED/s, SELECTED", "/staged_selected_per_second"),
            Column("STAGED/s, LISTED", "/staged_listed_per_second"),
        ];
        screen.list(&columns, sizes)?;
    } else {
        figures["sizes"] = sizes.into();
    }
    screen.one(&figures)?;
    Ok(())
}
