//! `berth bench resolve`: what services get that link the client library, against one call for each lookup.

use std::time::{Duration, Instant};

use berth_client::{Resolver, ResolverOptions, Source, linearizable};
use berth_commands::failure::Failure;
use berth_commands::options::Common;
use berth_commands::screen::Screen;
use clap::Args;
use hdrhistogram::Histogram;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;

use super::load::{Round, Target};
use super::report::{Report, latency};
use super::work::Work;
use super::{ROUND, WARM_UP, check, prepare, raw, tell, thousandths};

/// Connections of the callers that make a call for each lookup, as `berth bench lookup` has them.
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

/// Measures the library and plain calls in turns: with many callers, and with one.
pub(super) async fn run(common: &Common, args: &ResolveBench, screen: &mut Screen) -> Result<u8, Failure> {
    check(CONNECTIONS, args.callers, args.devices, 1)?;
    let client = common.client()?;
    prepare::devices(&client, args.devices, screen).await?;
    client.discover().await?;
    // The library goes round all nodes, of which only one answers without asking another one.
    let nodes = client.addresses();
    let nodes: Vec<&str> = nodes.split(", ").collect();
    let resolver = Resolver::new(client, ResolverOptions::default())
        .map_err(|problem| Failure::refused(problem.to_string()))?;
    let connections = CONNECTIONS.min(args.callers);
    let lanes = raw::connect(&common.endpoints, connections).await?;
    let work = Work::lookup(args.devices, linearizable().unwrap_or_default());
    let alone = Target::new(raw::connect(&nodes, nodes.len()).await?, 1, work.clone())?;
    let many = Target::new(lanes, args.callers.div_ceil(connections), work)?;
    many.sample().await?;

    let resolve =
        async |callers, length| round(&resolver, callers, args.devices, length, &many.no_latencies).await;
    resolve(args.callers, WARM_UP).await;
    many.round(WARM_UP).await;
    let (mut rounds, mut calls, mut idle, mut idle_calls) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    let before = resolver.stats();
    for _ in 0..(args.seconds / ROUND.as_secs()).max(1) {
        rounds.push(resolve(args.callers, ROUND).await);
        calls.push(many.round(ROUND).await);
        idle.push(resolve(1, ROUND / 2).await);
        idle_calls.push(alone.round_of_one(ROUND / 2).await);
    }
    let stats = resolver.stats();
    let shared = (stats.shared_calls - before.shared_calls).max(1);
    let (one, plain) = (latency(&idle, 0.5), latency(&idle_calls, 0.5));
    let report = Report::new("resolve", &rounds, 1)
        .with("callers", args.callers)
        .with("devices", args.devices)
        .with(
            "devices_per_call",
            thousandths((stats.shared_devices - before.shared_devices) as f64 / shared as f64),
        )
        .with("endpoints", common.endpoints.join(","))
        .compared("lookup", &calls)
        .with("alone_p50_us", one)
        .with("alone_lookup_p50_us", plain)
        .with("alone_ratio", thousandths(one as f64 / plain.max(1) as f64));
    rounds.extend(idle);
    tell(&report, &rounds, screen)
}

async fn round(
    resolver: &Resolver,
    callers: usize,
    devices: u64,
    length: Duration,
    no_latencies: &Histogram<u64>,
) -> Round {
    let begin = Instant::now();
    let mut tasks = JoinSet::new();
    for _ in 0..callers {
        let round = Round::new(no_latencies.clone());
        tasks.spawn(caller(resolver.clone(), devices, begin + length, round));
    }
    let mut round = Round::new(no_latencies.clone());
    while let Some(part) = tasks.join_next().await {
        match part {
            Ok(part) => round.add(&part),
            Err(error) => round.fail(error.to_string()),
        }
    }
    round.seconds = begin.elapsed().as_secs_f64();
    round
}

async fn caller(resolver: Resolver, devices: u64, end: Instant, mut round: Round) -> Round {
    let mut random = SmallRng::seed_from_u64(rand::random());
    let mut began = Instant::now();
    while began < end {
        let answer = resolver.resolve(&prepare::device_id(random.random_range(0..devices))).await;
        let ended = Instant::now();
        match answer {
            Ok(found) if found.source == Source::Linearizable => round.succeed(ended - began),
            Ok(found) => round.fail(format!("an answer is only {:?}", found.source)),
            Err(error) => round.fail(error.to_string()),
        }
        began = ended;
    }
    round
}
