//! `berth bench resolve`: compares the batching [`Resolver`] with one call per lookup.

use std::time::Duration;

use berth_client::{Resolver, ResolverOptions, Source, linearizable};
use berth_commands::failure::Failure;
use berth_commands::options::GlobalArgs;
use berth_commands::screen::Screen;
use clap::Args;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::load::LoadGenerator;
use super::progress::PhaseProgress;
use super::report::BenchReport;
use super::round::{Meter, Round, latency};
use super::work::Workload;
use super::{ROUND_DURATION, WARM_UP, prepare, print_report, raw, round_to_thousandths, validate_load};

/// Connections for unbatched lookups. Matches the default of `berth bench lookup`.
const CONNECTIONS: usize = 4;

#[derive(Debug, Args)]
pub(super) struct ResolveBench {
    /// Concurrent callers
    #[arg(long, default_value_t = 256)]
    callers: usize,
    /// Duration in seconds of each measurement: batched, unbatched and single-caller
    #[arg(long, default_value_t = 16)]
    seconds: u64,
    /// Number of devices; missing devices are created first
    #[arg(long, default_value_t = 100_000)]
    devices: u64,
}

/// Alternates between the resolver and unbatched lookups, with many callers and with one.
pub(super) async fn run(
    common: &GlobalArgs,
    args: &ResolveBench,
    screen: &mut Screen,
) -> Result<u8, Failure> {
    validate_load(CONNECTIONS, args.callers, args.devices, 1)?;
    let client = common.client()?;
    prepare::devices(&client, args.devices, screen).await?;
    client.discover().await?;
    // The resolver rotates through all nodes, and followers must contact the leader. For a fair comparison,
    // the single unbatched caller also uses all nodes.
    let nodes = client.addresses();
    let nodes: Vec<&str> = nodes.split(", ").collect();
    let resolver = Resolver::new(client, ResolverOptions::default())
        .map_err(|problem| Failure::refused(problem.to_string()))?;
    let connections = CONNECTIONS.min(args.callers);
    let credentials = common.credentials()?;
    let channels = raw::connect_with(&common.endpoints, connections, &credentials).await?;
    let work = Workload::lookup(args.devices, linearizable().unwrap_or_default());
    let single =
        LoadGenerator::new(raw::connect_with(&nodes, nodes.len(), &credentials).await?, 1, work.clone());
    let concurrent = LoadGenerator::new(channels, args.callers.div_ceil(connections), work);
    concurrent.sample().await?;

    let resolve = |callers, duration| {
        Round::run(callers, &|_, meter| Box::pin(run_caller(resolver.clone(), args.devices, duration, meter)))
    };
    resolve(args.callers, WARM_UP).await;
    concurrent.round(WARM_UP).await;
    let (mut rounds, mut unbatched, mut single_rounds, mut single_unbatched) =
        (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    let before = resolver.stats();
    let total = (args.seconds / ROUND_DURATION.as_secs()).max(1);
    let progress = PhaseProgress::new("rounds", total);
    for _ in 0..total {
        rounds.push(resolve(args.callers, ROUND_DURATION).await);
        unbatched.push(concurrent.round(ROUND_DURATION).await);
        single_rounds.push(resolve(1, ROUND_DURATION / 2).await);
        single_unbatched.push(single.single_caller_round(ROUND_DURATION / 2).await);
        progress.set_rounds(&rounds);
    }
    drop(progress);
    let stats = resolver.stats();
    let batch_calls = (stats.shared_calls - before.shared_calls).max(1);
    let (resolver_p50, unbatched_p50) = (latency(&single_rounds, 0.5), latency(&single_unbatched, 0.5));
    let report = BenchReport::new("resolve", &rounds, 1)
        .with("callers", args.callers)
        .with("devices", args.devices)
        .with(
            "devices_per_call",
            round_to_thousandths((stats.shared_devices - before.shared_devices) as f64 / batch_calls as f64),
        )
        .with("endpoints", common.endpoints.join(","))
        .with_baseline("lookup", &unbatched)
        .with("alone_p50_us", resolver_p50)
        .with("alone_lookup_p50_us", unbatched_p50)
        .with("alone_ratio", round_to_thousandths(resolver_p50 as f64 / unbatched_p50.max(1) as f64));
    rounds.extend(single_rounds);
    print_report(&report, &rounds, screen)
}

async fn run_caller(resolver: Resolver, devices: u64, duration: Duration, mut meter: Meter) -> Meter {
    let mut random = SmallRng::seed_from_u64(rand::random());
    meter.start();
    while meter.elapsed() < duration {
        let response = resolver.resolve(&prepare::device_id(random.random_range(0..devices))).await;
        meter.record(match response {
            Ok(found) if found.source == Source::Linearizable => Ok(()),
            Ok(found) => Err(format!("expected a linearizable result, got {:?}", found.source)),
            Err(error) => Err(error.to_string()),
        });
    }
    meter
}
