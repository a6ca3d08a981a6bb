//! `berth bench messages`: compares cloud-to-device sends through a gateway with sends straight to the hub.
//!
//! The gateway runs as a child process. The sender, the cluster and the emulator run in this process.

use std::path::Path;
use std::time::{Duration, Instant};

use berth_amqp::{Address, Client, Message};
use berth_commands::failure::{EXIT_DONE, EXIT_MISSED, Failure};
use berth_commands::options::GlobalArgs;
use berth_commands::parse;
use berth_commands::screen::Screen;
use berth_emulator::Command;
use clap::Args;
use futures_util::{FutureExt, StreamExt, stream};

use super::gateway::{self, DEVICES, gateway_cpu_seconds};
use super::progress::PhaseProgress;
use super::report::BenchReport;
use super::round::Round;
use super::{ROUND_DURATION, WARM_UP, reconcile, round_to_thousandths};
use crate::testbed::azure::{FIELD_HUB_1, SMALL_FLEET, device_id};
use crate::testbed::gateway::connect_amqp;
use crate::testbed::{self, EmulatedAzure, LocalCluster, TIMEOUT, client};

/// Target for the rate through the gateway, relative to direct sends.
const RATIO_MIN: f64 = 0.5;
const BODY_BYTES: usize = 256;
const HUB_LATENCY_MAX: Duration = Duration::from_secs(1);

/// Flags of `berth bench messages`.
#[derive(Debug, Args)]
#[command(after_help = "\
Two-second rounds alternate between the hub and the gateway. Each path uses one AMQP connection with TLS, and
sends 256-byte messages to 1,000 connected devices. The hub's throttles are off. The benchmark fails unless
the hub queued exactly as many messages as were accepted.")]
pub(super) struct MessagesBench {
    /// Concurrent sends (1 to 128)
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=128))]
    in_flight: u16,
    /// Duration in seconds (4 to 600)
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u16).range(4..=600))]
    seconds: u16,
    /// Time that the hub takes to accept a message, on both paths (at most 1s)
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = parse_latency_ms)]
    hub_latency: u64,
    /// Exit with 5 if the gateway reaches less than half of the direct rate
    #[arg(long)]
    check: bool,
}

fn parse_latency_ms(text: &str) -> Result<u64, String> {
    let latency = parse::duration(text)?;
    let ms = u64::try_from(latency.as_millis()).ok().filter(|_| latency <= HUB_LATENCY_MAX);
    ms.ok_or_else(|| format!("use at most {HUB_LATENCY_MAX:?}"))
}

pub(super) async fn run(
    common: &GlobalArgs,
    args: &MessagesBench,
    screen: &mut Screen,
) -> Result<u8, Failure> {
    let work = async |dir: &Path, azure: &EmulatedAzure, nodes: &LocalCluster| {
        let cluster = client(&nodes.addresses())?;
        nodes.wait_ready(&cluster).await?;
        reconcile::prepare_field_devices(common, DEVICES, dir, azure, nodes, &cluster, screen).await?;
        azure.command(Command::Throttle { enabled: false, factor: 1.0 }).await?;
        azure
            .command(Command::Latency { operation: "hub.message.send".into(), ms: args.hub_latency })
            .await?;
        for device in (0..DEVICES).map(device_id) {
            azure.command(Command::Connect { hub: FIELD_HUB_1.to_owned(), device }).await?;
        }
        measure(args, dir, azure, nodes, screen).await
    };
    testbed::run(SMALL_FLEET, work).await
}

async fn measure(
    args: &MessagesBench,
    dir: &Path,
    azure: &EmulatedAzure,
    nodes: &LocalCluster,
    screen: &mut Screen,
) -> Result<u8, Failure> {
    let (process, _) = gateway::start(dir, azure, nodes, 1, "").await?;
    let direct = connect_amqp(&azure.hub(FIELD_HUB_1)?).await?;
    let proxied = connect_amqp(&process.amqp).await?;
    let round = |sender, duration| send_round(sender, azure, args.in_flight.into(), duration);
    let warm_up = [round(&direct, WARM_UP).await?, round(&proxied, WARM_UP).await?];

    let total = u64::from(args.seconds) / (2 * ROUND_DURATION.as_secs());
    let progress = PhaseProgress::new("iterations", total);
    let (mut rounds, mut direct_rounds, cpu_before) = (vec![], vec![], gateway_cpu_seconds(&process)?);
    for _ in 0..total {
        direct_rounds.push(round(&direct, ROUND_DURATION).await?);
        rounds.push(round(&proxied, ROUND_DURATION).await?);
        progress.set_rounds(&rounds);
    }
    drop(progress);

    let cpu_us = (gateway_cpu_seconds(&process)? - cpu_before) * 1e6;
    let sends = u32::try_from(rounds.iter().map(|round| round.calls).sum::<u64>()).unwrap_or(u32::MAX);
    let report = BenchReport::new("messages", &rounds, 1)
        .with_baseline("direct", &direct_rounds)
        .with("target_ratio", RATIO_MIN)
        .with("in_flight", args.in_flight)
        .with("hub_latency_ms", args.hub_latency)
        .with("gateway_cpu_us_per_call", round_to_thousandths(cpu_us / f64::from(sends.max(1))));
    rounds.extend(direct_rounds.into_iter().chain(warm_up));
    let (code, ratio) = (super::print_report(&report, &rounds, screen)?, report.ratio);
    if code != EXIT_DONE || ratio >= RATIO_MIN {
        return Ok(code);
    }
    screen.print_diagnostic(&format!(
        "the gateway reached {ratio} of the direct rate; the target is {RATIO_MIN}"
    ));
    Ok(if args.check { EXIT_MISSED } else { EXIT_DONE })
}

/// Sends for `duration`, then compares the accepted sends with the hub's count.
async fn send_round(
    sender: &Client,
    azure: &EmulatedAzure,
    in_flight: usize,
    duration: Duration,
) -> Result<Round, Failure> {
    let message = |number| Message::new([b'x'; BODY_BYTES]).with_to(&Address::device(device_id(number)));
    let messages: Vec<Message> = (0..DEVICES).map(message).collect();
    let (mut round, queued_before, started) = (Round::default(), azure.queued_messages(), Instant::now());
    let sends = messages.into_iter().cycle().map_while(|message| {
        let now = Instant::now();
        let timed = move |result| (result, now.elapsed());
        (now < started + duration).then(|| sender.send(message, TIMEOUT).map(timed))
    });
    let mut results = stream::iter(sends).buffer_unordered(in_flight);
    while let Some((result, latency)) = results.next().await {
        match result {
            Ok(()) => round.record_success(latency),
            Err(error) => round.record_error(error.to_string()),
        }
    }
    round.seconds = started.elapsed().as_secs_f64();
    let queued = azure.queued_messages() - queued_before;
    if round.errors == 0 && queued != round.calls {
        return Err(Failure::refused(format!(
            "{} sends were accepted, but the hub queued {queued}",
            round.calls
        )));
    }
    Ok(round)
}
