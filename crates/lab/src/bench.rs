//! `berth bench`: load generators and benchmarks.
//!
//! Throughput is measured in two-second rounds. Rounds can alternate with a baseline service, which gives a
//! ratio that is comparable across machines.

mod clean;
mod cutover;
pub mod echo;
mod gateway;
mod handover;
mod json;
mod load;
mod messages;
mod paced;
pub mod prepare;
mod progress;
pub mod raw;
mod reconcile;
mod report;
mod resolve;
pub mod round;
mod work;

use std::time::Duration;

use berth_client::{Client, v1};
use berth_commands::failure::{EXIT_DONE, EXIT_MISSED, EXIT_REFUSED, Failure};
use berth_commands::options::GlobalArgs;
use berth_commands::parse;
use berth_commands::replaced::find_kind;
use berth_commands::screen::Screen;
use berth_core::counted;
use clap::{Args, Subcommand};

use crate::{CommandFuture, unoptimized_notice};
use echo::{EchoMethod, EchoMode};
use load::LoadGenerator;
use progress::PhaseProgress;
use report::BenchReport;
use round::Round;

const ROUND_DURATION: Duration = Duration::from_secs(2);
/// The warm-up is excluded from the results.
const WARM_UP: Duration = Duration::from_secs(1);
const DEVICES_MAX: u64 = 10_000_000;
/// Maximum concurrent calls over all connections.
const IN_FLIGHT_MAX: usize = 16_384;
/// Target for the lookup rate with TLS, relative to plain connections.
const TLS_RATIO_MIN: f64 = 0.85;

/// Flags of `berth bench`.
#[derive(Debug, Args)]
#[command(after_help = "\
Use a test cluster. Benchmarks create a stamp and hubs named `bench-*`, and devices named `bench-*` and
`import-*`. `berth bench clean` removes them.
With --compare-echo, two-second rounds alternate between the cluster and a minimal gRPC service in another
process. That service receives the same requests and returns one recorded response. Results are medians of
the rounds.")]
pub struct BenchArgs {
    #[command(subcommand)]
    command: BenchCommand,
    /// Run in a cluster that has other hubs: OTHER_HUBS
    #[arg(long, global = true, value_name = "KIND", value_parser = |text: &str| find_kind(text, &[prepare::OTHER_HUBS]))]
    accept: Option<usize>,
}

#[derive(Debug, Subcommand)]
enum BenchCommand {
    /// Measure single lookups
    Lookup(LookupBench),
    /// Measure batch lookups
    Batch(BatchBench),
    /// Compare the client library's automatic batching with single lookups
    Resolve(resolve::ResolveBench),
    /// Measure single or batch assignments
    Assign(AssignBench),
    /// Measure the import of a generated export file
    Import(ImportBench),
    /// Measure lookups while every device is reported (starts its own cluster and emulator)
    Reconcile(reconcile::ReconcileBench),
    /// Measure cut-overs and their effect on lookups (starts its own cluster)
    Cutover(cutover::CutoverBench),
    /// Measure a handover of simulated devices (starts its own cluster and emulator)
    Handover(handover::HandoverBench),
    /// Compare twin reads through a gateway with direct reads (starts its own cluster and emulator)
    Gateway(gateway::GatewayBench),
    /// Compare cloud-to-device sends through a gateway with direct sends (starts its own cluster and emulator)
    Messages(messages::MessagesBench),
    /// Remove the devices, hubs and stamp that benchmarks created
    #[command(long_flag = "clean")]
    Clean(clean::CleanArgs),
}

/// Flags shared by the lookup benchmarks.
#[derive(Debug, Clone, Args)]
pub(crate) struct LoadArgs {
    /// Number of connections
    #[arg(long, default_value_t = 4)]
    connections: usize,
    /// Concurrent calls per connection
    #[arg(long, default_value_t = 64)]
    in_flight: usize,
    /// Duration in seconds
    #[arg(long, default_value_t = 16)]
    seconds: u64,
    /// Number of devices; missing devices are created first
    #[arg(long, default_value_t = 100_000)]
    devices: u64,
}

#[derive(Debug, Args)]
struct LookupBench {
    #[command(flatten)]
    load: LoadArgs,
    /// Read consistency: linearizable, local, bounded:DURATION (at most 10m) or at-least:TOKEN
    #[arg(long, value_name = "LEVEL", default_value = "linearizable", value_parser = parse::consistency)]
    consistency: v1::Consistency,
    /// Compare with a minimal gRPC echo service
    #[arg(long, value_name = "WHAT", value_enum, num_args = 0..=1, require_equals = true, default_missing_value = "messages")]
    compare_echo: Option<EchoMode>,
    /// Compare --tls and the token with plain, anonymous connections; the nodes need --tls and --insecure
    #[arg(long, conflicts_with = "compare_echo")]
    compare_plain: bool,
    /// Measure single lookups through the HTTP/JSON API, with one connection per caller, and compare them with gRPC
    #[arg(long, conflicts_with_all = ["compare_echo", "compare_plain", "consistency"])]
    compare_json: bool,
}

#[derive(Debug, Args)]
struct BatchBench {
    #[command(flatten)]
    lookup: LookupBench,
    /// Devices per call
    #[arg(long, default_value_t = 256)]
    batch: usize,
}

#[derive(Debug, Args)]
struct AssignBench {
    /// Duration in seconds
    #[arg(long, default_value_t = 30)]
    seconds: u64,
    /// Number of devices; missing devices are created first
    #[arg(long, default_value_t = 100_000)]
    devices: u64,
    /// Devices per call; 1 uses single assignments
    #[arg(long, default_value_t = 1_000)]
    batch: usize,
    /// Concurrent callers; defaults to 8 for batches and 256 for single assignments
    #[arg(long)]
    callers: Option<usize>,
    /// Number of connections
    #[arg(long, default_value_t = 4)]
    connections: usize,
}

#[derive(Debug, Args)]
struct ImportBench {
    /// Number of devices in the generated file
    #[arg(long, default_value_t = 1_000_000)]
    devices: u64,
}

pub fn run<'a>(common: &'a GlobalArgs, args: BenchArgs, screen: &'a mut Screen) -> CommandFuture<'a> {
    Box::pin(dispatch(common, args, screen))
}

async fn dispatch(common: &GlobalArgs, args: BenchArgs, screen: &mut Screen) -> Result<u8, Failure> {
    use BenchCommand::{Assign, Batch, Clean, Import, Lookup, Resolve};
    if let Some(notice) = unoptimized_notice("bench").filter(|_| !matches!(args.command, Clean(_))) {
        screen.print_note(&notice);
    }
    if let Lookup(lookup) | Batch(BatchBench { lookup, .. }) = &args.command
        && lookup.compare_plain
        && common.tls.is_none()
    {
        return Err(Failure::usage("--compare-plain compares TLS with plain connections; set --tls"));
    }
    if matches!(args.command, Lookup(_) | Batch(_) | Resolve(_) | Assign(_) | Import(_)) {
        if args.accept.is_none() {
            prepare::refuse_other_hubs(&common.client()?).await?;
        }
        screen.print_note(
            "This benchmark adds hubs and devices to the cluster. Remove them with `berth bench clean`.",
        );
    }
    match args.command {
        BenchCommand::Lookup(args) => lookup(common, &args, None, screen).await,
        BenchCommand::Batch(args) => lookup(common, &args.lookup, Some(args.batch), screen).await,
        BenchCommand::Resolve(args) => resolve::run(common, &args, screen).await,
        BenchCommand::Assign(args) => assign(common, &args, screen).await,
        BenchCommand::Import(args) => import(common, &args, screen).await,
        BenchCommand::Reconcile(args) => reconcile::run(common, &args, screen).await,
        BenchCommand::Cutover(args) => cutover::run(common, &args, screen).await,
        BenchCommand::Handover(args) => handover::run(common, &args, screen).await,
        BenchCommand::Clean(args) => clean::run(common, &args, screen).await,
        BenchCommand::Gateway(args) => gateway::run(common, &args, screen).await,
        BenchCommand::Messages(args) => messages::run(common, &args, screen).await,
    }
}

/// Rounds to three decimal places.
fn round_to_thousandths(value: f64) -> f64 {
    (value * 1_000.0).round() / 1_000.0
}

/// Measures lookups, singly or in batches.
async fn lookup(
    common: &GlobalArgs,
    args: &LookupBench,
    batch: Option<usize>,
    screen: &mut Screen,
) -> Result<u8, Failure> {
    let load = &args.load;
    validate_load(
        load.connections,
        load.connections.saturating_mul(load.in_flight),
        load.devices,
        batch.unwrap_or(1),
    )?;
    if args.compare_json && (batch.is_some() || common.tls.is_some()) {
        return Err(Failure::usage(
            "--compare-json measures single lookups without TLS; use `berth bench lookup` without --tls",
        ));
    }
    let client = common.client()?;
    prepare::devices(&client, load.devices, screen).await?;
    let channels = raw::connect_with(&common.endpoints, load.connections, &common.credentials()?).await?;
    let consistency = args.consistency.clone();
    let work = match batch {
        None => work::Workload::lookup(load.devices, consistency),
        Some(batch) => work::Workload::batch(load.devices, batch, consistency),
    };
    let generator = LoadGenerator::new(channels, load.in_flight, work);
    // The sample checks that the cluster responds, and gives the echo service its response.
    let sample = generator.sample().await?;
    let method = if batch.is_some() { EchoMethod::BatchLookup } else { EchoMethod::Lookup };
    let start_echo = |mode| {
        let binary = std::env::current_exe().map_err(echo::start_failure)?;
        echo::EchoProcess::start(&binary, mode, method, &sample.response)
    };
    let echo = args.compare_echo.map(start_echo).transpose()?;
    let baseline = if let Some(echo) = &echo {
        let channels = raw::connect(&[echo.address()], load.connections).await?;
        Some(LoadGenerator::new(channels, load.in_flight, generator.work.as_echo()))
    } else if args.compare_plain {
        Some(plain_baseline(common, load, generator.work.clone()).await?)
    } else {
        None
    };
    let (baseline_name, (mut rounds, baseline_rounds)) = if args.compare_json {
        let connections = common.endpoints.iter().cycle().take(load.connections);
        let callers: Vec<&str> =
            connections.flat_map(|endpoint| vec![endpoint.as_str(); load.in_flight]).collect();
        let round = async |time| json::round(&callers, load.devices, time).await;
        ("grpc", alternate_rounds(round, Some(&generator), load.seconds).await)
    } else {
        let rounds =
            alternate_rounds(async |time| generator.round(time).await, baseline.as_ref(), load.seconds).await;
        (if args.compare_plain { "plain" } else { "echo" }, rounds)
    };
    let name = if batch.is_some() { "batch" } else { "lookup" };
    let report = BenchReport::new(name, &rounds, batch.unwrap_or(1) as u64)
        .with("connections", load.connections)
        .with("in_flight", load.in_flight)
        .with("devices", load.devices)
        .with("batch", batch.unwrap_or(1))
        .with("request_bytes", sample.request_bytes)
        .with("response_bytes", sample.response.len())
        .with("endpoints", common.endpoints.join(","))
        .with_baseline(baseline_name, &baseline_rounds);
    // Failed baseline calls would inflate the ratio.
    rounds.extend(baseline_rounds);
    let (code, ratio) = (print_report(&report, &rounds, screen)?, report.ratio);
    if code == EXIT_DONE && args.compare_plain && batch.is_none() && ratio < TLS_RATIO_MIN {
        screen.print_diagnostic(&format!(
            "TLS reached {ratio} of the plain rate; the target is {TLS_RATIO_MIN}"
        ));
        return Ok(EXIT_MISSED);
    }
    Ok(code)
}

/// Connects to the same nodes without TLS or a token.
async fn plain_baseline(
    common: &GlobalArgs,
    load: &LoadArgs,
    work: work::Workload,
) -> Result<LoadGenerator, Failure> {
    let endpoints: Vec<&str> =
        common.endpoints.iter().map(|address| address.trim().trim_start_matches("https://")).collect();
    let generator =
        LoadGenerator::new(raw::connect(&endpoints, load.connections).await?, load.in_flight, work);
    generator.sample().await.map_err(|failure| Failure {
        message: format!("--compare-plain needs nodes that run with --insecure ({})", failure.message),
        ..failure
    })?;
    Ok(generator)
}

/// Warms up, then returns the measured rounds and those of the baseline.
async fn alternate_rounds(
    run_round: impl AsyncFn(Duration) -> Round,
    baseline: Option<&LoadGenerator>,
    seconds: u64,
) -> (Vec<Round>, Vec<Round>) {
    run_round(WARM_UP).await;
    if let Some(baseline) = baseline {
        baseline.round(WARM_UP).await;
    }
    let (mut rounds, mut baseline_rounds) = (Vec::new(), Vec::new());
    let total = (seconds / ROUND_DURATION.as_secs()).max(1);
    let progress = PhaseProgress::new("rounds", total);
    for _ in 0..total {
        rounds.push(run_round(ROUND_DURATION).await);
        if let Some(baseline) = baseline {
            baseline_rounds.push(baseline.round(ROUND_DURATION).await);
        }
        progress.set_rounds(&rounds);
    }
    (rounds, baseline_rounds)
}

/// Measures assignments against the leader.
async fn assign(common: &GlobalArgs, args: &AssignBench, screen: &mut Screen) -> Result<u8, Failure> {
    let callers = args.callers.unwrap_or(if args.batch > 1 { 8 } else { 256 });
    validate_load(args.connections, callers, args.devices, args.batch)?;
    let client = common.client()?;
    prepare::devices(&client, args.devices, screen).await?;
    let leader = write_address(common, &client).await?;
    let connections = args.connections.min(callers);
    let channels =
        raw::connect_with(std::slice::from_ref(&leader), connections, &common.credentials()?).await?;
    let work = work::Workload::assign(args.devices, args.batch);
    let in_flight = callers.div_ceil(connections);
    let generator = LoadGenerator::new(channels, in_flight, work);
    generator.sample().await?;

    generator.round(WARM_UP).await;
    let before = checkpoint_index(&client, &leader).await?;
    let mut checkpoints = std::collections::BTreeSet::from([before]);
    let mut rounds = Vec::new();
    let total = (args.seconds / ROUND_DURATION.as_secs()).max(1);
    let progress = PhaseProgress::new("rounds", total);
    for _ in 0..total {
        rounds.push(generator.round(ROUND_DURATION).await);
        checkpoints.insert(checkpoint_index(&client, &leader).await?);
        progress.set_rounds(&rounds);
    }
    drop(progress);
    let report = BenchReport::new("assign", &rounds, args.batch as u64)
        .with("connections", connections)
        .with("callers", in_flight * connections)
        .with("devices", args.devices)
        .with("batch", args.batch)
        .with("checkpoints", checkpoints.len() - 1)
        .with("endpoints", leader);
    print_report(&report, &rounds, screen)
}

/// Returns the leader's address. Returns an endpoint instead if that address does not lead to this cluster.
async fn write_address(common: &GlobalArgs, client: &Client) -> Result<String, Failure> {
    let status = client.status(v1::StatusRequest {}).await?;
    let leader = status.nodes.iter().find(|node| node.id == status.leader_id);
    let advertised = leader.map(|node| node.client_address.clone()).ok_or_else(|| Failure {
        code: berth_commands::failure::EXIT_UNAVAILABLE,
        message: "the cluster has no leader now; see `berth cluster status`".to_owned(),
    })?;
    let is_own = client.status_of(&advertised).await.is_ok_and(|other| other.cluster_id == status.cluster_id);
    match common.endpoints.first() {
        Some(endpoint) if !is_own => Ok(endpoint.clone()),
        _ => Ok(advertised),
    }
}

/// Returns the log index of the node's latest checkpoint.
async fn checkpoint_index(client: &Client, endpoint: &str) -> Result<u64, Failure> {
    Ok(client.status_of(endpoint).await?.checkpoint_index)
}

/// Measures a whole import, reading and parsing included.
async fn import(common: &GlobalArgs, args: &ImportBench, screen: &mut Screen) -> Result<u8, Failure> {
    validate_load(1, 1, args.devices, 1)?;
    let client = common.client()?;
    prepare::topology(&client).await?;
    let report = report::import(common, args.devices, screen).await?;
    report.print(screen)?;
    Ok(EXIT_DONE)
}

/// Prints the report and returns the exit code, which is nonzero if any call failed.
fn print_report(report: &BenchReport, rounds: &[Round], screen: &mut Screen) -> Result<u8, Failure> {
    report.print(screen)?;
    let errors: u64 = rounds.iter().map(|round| round.errors).sum();
    if let Some(error) = rounds.iter().find_map(|round| round.first_error.as_deref()) {
        screen.print_diagnostic(&format!("{} failed; first error: {error}", counted(errors, "call")));
        return Ok(EXIT_REFUSED);
    }
    Ok(EXIT_DONE)
}

fn validate_load(connections: usize, in_flight: usize, devices: u64, batch: usize) -> Result<(), Failure> {
    let out_of_range = |flag: &str, value: u64, max: u64| {
        Failure::usage(format!("--{flag} is {value}; 1 to {max} are allowed"))
    };
    if connections == 0 || connections > 1_024 {
        return Err(out_of_range("connections", connections as u64, 1_024));
    }
    if in_flight == 0 || in_flight > IN_FLIGHT_MAX {
        return Err(out_of_range("in-flight", in_flight as u64, IN_FLIGHT_MAX as u64));
    }
    if batch == 0 || batch > 10_000 {
        return Err(out_of_range("batch", batch as u64, 10_000));
    }
    if devices < batch as u64 || devices > DEVICES_MAX {
        let problem = format!("--devices is {devices}; {batch} (the batch) to {DEVICES_MAX} are allowed");
        return Err(Failure::usage(problem));
    }
    Ok(())
}
