//! `berth bench reconcile`: measures lookups while clients report every device of a scope.
//!
//! It runs on the test bed, because it must count the queries that reach DPS.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_client::Channel;
use berth_client::{Client, v1};
use berth_commands::failure::{EXIT_REFUSED, Failure};
use berth_commands::import::{AckIntervals, ImportArgs, import_file};
use berth_commands::options::GlobalArgs;
use berth_commands::present;
use berth_commands::screen::Screen;
use berth_core::counted;
use bytes::Bytes;
use clap::Args;
use http::uri::PathAndQuery;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::load::LoadGenerator;
use super::progress::PhaseProgress;
use super::report::BenchReport;
use super::round::Round;
use super::{ROUND_DURATION, WARM_UP, prepare, raw, work};
use crate::testbed::azure::{FIELD_HUB_1, FIELD_HUB_2, SMALL_FLEET, device_id, write_field_file};
use crate::testbed::{self, EmulatedAzure, LocalCluster, client};

const REPORTS_IN_FLIGHT_MAX: usize = 256;
/// Interval between bursts of reports.
const TICK: Duration = Duration::from_millis(10);
/// One in this many devices really moves before it is reported.
const MOVED_EVERY: u32 = 100;
/// Devices per lookup when reading the epochs.
const BATCH: u32 = 10_000;
/// Capacity of the budget's token bucket, in seconds of its rate.
const BURST_SECONDS: f64 = 5.0;
/// The run is invalid if more than one in this many reports fail.
const FAILED_ONE_IN: u64 = 100;
/// A scope's default budget: 60% of the DPS quota of 1,000 operations per minute.
const BUDGET_PER_SECOND: f64 = 10.0;

/// Flags of `berth bench reconcile`.
#[derive(Debug, Args)]
pub(super) struct ReconcileBench {
    /// Number of devices, each reported once (1000 to 200000)
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1_000..=200_000))]
    devices: u32,
    /// Reports per second (100 to 100000)
    #[arg(long, default_value_t = 5_000, value_parser = clap::value_parser!(u32).range(100..=100_000))]
    rate: u32,
    /// Number of lookup connections (1 to 256)
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..=256))]
    connections: u16,
    /// Concurrent lookups per connection (1 to 1024)
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=1_024))]
    in_flight: u16,
}

pub(super) async fn run(
    common: &GlobalArgs,
    args: &ReconcileBench,
    screen: &mut Screen,
) -> Result<u8, Failure> {
    let work = async |dir: &Path, azure: &EmulatedAzure, nodes: &LocalCluster| {
        measure(common, args, dir, azure, nodes, screen).await
    };
    testbed::run(SMALL_FLEET, work).await
}

async fn measure(
    common: &GlobalArgs,
    args: &ReconcileBench,
    dir: &Path,
    azure: &EmulatedAzure,
    nodes: &LocalCluster,
    screen: &mut Screen,
) -> Result<u8, Failure> {
    let cluster = client(&nodes.addresses())?;
    nodes.wait_ready(&cluster).await?;
    prepare_field_devices(common, args.devices, dir, azure, nodes, &cluster, screen).await?;
    for number in (0..args.devices).step_by(MOVED_EVERY as usize) {
        azure.move_device(&device_id(number)).await?;
    }
    let devices = u64::from(args.devices);
    prepare::devices(&cluster, devices, screen).await?;
    let channels = raw::connect(&nodes.addresses(), usize::from(args.connections)).await?;
    let linearizable = berth_client::linearizable().unwrap_or_default();
    let lookups = LoadGenerator::new(
        channels,
        usize::from(args.in_flight),
        work::Workload::lookup(devices, linearizable),
    );
    lookups.sample().await?;
    lookups.round(WARM_UP).await;

    let epochs = read_epochs(&cluster, args.devices).await?;
    let mut reports = Reporter::new(args, epochs, nodes).await?;
    let (mut baseline, mut with_reports) = (Vec::new(), Vec::new());
    let (before, started) = (azure.dps_queries(), Instant::now());
    let progress = PhaseProgress::new("devices reported", devices);
    while reports.next < args.devices {
        baseline.push(lookups.round(ROUND_DURATION).await);
        let (round, reported) = tokio::join!(lookups.round(ROUND_DURATION), reports.round(ROUND_DURATION));
        reported?;
        with_reports.push(round);
        progress.set(reports.next.into());
    }
    drop(progress);
    let (queries, seconds) = (azure.dps_queries() - before, started.elapsed().as_secs_f64());
    let allowed = berth_commands::progress::round_rate(BUDGET_PER_SECOND * (seconds + BURST_SECONDS));
    let findings = reports.findings.lock().clone();
    let counts = findings.iter().map(|(Ok(text) | Err(text), count)| (text.as_str(), *count));
    let report = BenchReport::new("reconcile", &with_reports, 1)
        .with_baseline("alone", &baseline)
        .with("devices", args.devices)
        .with("reports", findings.values().sum::<u64>())
        .with("reports_per_second", args.rate)
        .with("findings", serde_json::Value::from_iter(counts))
        .with("dps_questions", queries)
        .with("dps_questions_allowed", allowed);
    let rounds: Vec<Round> = baseline.into_iter().chain(with_reports).collect();
    let code = super::print_report(&report, &rounds, screen)?;
    let failed = findings.iter().filter(|(finding, _)| finding.is_err());
    let failures: u64 = failed.clone().map(|(_, count)| count).sum();
    if failures * FAILED_ONE_IN > u64::from(args.devices)
        && let Some((Err(failure), _)) = failed.max_by_key(|(_, count)| **count)
    {
        screen.print_diagnostic(&format!(
            "the results are unreliable because {} failed; most common: {failure}",
            counted(failures, "report")
        ));
        return Ok(EXIT_REFUSED);
    }
    if queries > allowed {
        screen.print_diagnostic(&format!("DPS received {queries} queries; the budget allows {allowed}"));
        return Ok(EXIT_REFUSED);
    }
    Ok(code)
}

/// Creates the field devices in both DPS and the directory.
pub(super) async fn prepare_field_devices(
    common: &GlobalArgs,
    devices: u32,
    dir: &Path,
    azure: &EmulatedAzure,
    nodes: &LocalCluster,
    cluster: &Client,
    screen: &mut Screen,
) -> Result<(), Failure> {
    azure.seed(0, devices).await?;
    let hub = |name: &str| v1::DesiredHub {
        name: name.to_owned(),
        stamp: Some("field".to_owned()),
        ..Default::default()
    };
    let desired = v1::DesiredTopology {
        stamps: vec![v1::DesiredStamp { name: "field".to_owned(), ..Default::default() }],
        hubs: vec![hub(FIELD_HUB_1), hub(FIELD_HUB_2)],
        ..Default::default()
    };
    let reason = || "bench".to_owned();
    cluster
        .apply(v1::ApplyRequest { reason: reason(), desired: Some(desired), ..Default::default() })
        .await?;
    let scope = Some(azure.field_scope());
    cluster.create_scope(v1::CreateScopeRequest { reason: reason(), scope, ..Default::default() }).await?;
    let file = dir.join("field.csv");
    write_field_file(&file, devices)?;
    let common = common.for_own_cluster(nodes.addresses());
    import_file(&common, &ImportArgs::from_csv(file), &AckIntervals::default(), screen).await?;
    Ok(())
}

/// Looks up each device's epoch, which its report must include.
async fn read_epochs(cluster: &Client, devices: u32) -> Result<Arc<[u64]>, Failure> {
    let mut epochs = Vec::new();
    for first in (0..devices).step_by(BATCH as usize) {
        let device_ids = (first..devices.min(first + BATCH)).map(device_id).collect();
        let request = v1::BatchLookupRequest { device_ids, ..Default::default() };
        epochs.extend(cluster.batch_lookup(request).await?.epochs);
    }
    Ok(epochs.into())
}

/// The finding of a report, or the description of its failure.
type Outcome = Result<String, String>;

/// Reports each device once. It uses raw calls because it shares the CPU with the nodes.
struct Reporter {
    channels: Vec<Channel>,
    path: PathAndQuery,
    epochs: Arc<[u64]>,
    per_tick: u32,
    devices: u32,
    next: u32,
    permits: Arc<Semaphore>,
    findings: Arc<Mutex<BTreeMap<Outcome, u64>>>,
}

impl Reporter {
    async fn new(args: &ReconcileBench, epochs: Arc<[u64]>, nodes: &LocalCluster) -> Result<Self, Failure> {
        let addresses = nodes.addresses();
        Ok(Self {
            channels: raw::connect(&addresses, addresses.len()).await?,
            path: work::lookup_path("Report"),
            epochs,
            per_tick: (args.rate / 100).max(1),
            devices: args.devices,
            next: 0,
            permits: Arc::new(Semaphore::new(REPORTS_IN_FLIGHT_MAX)),
            findings: Arc::default(),
        })
    }

    /// Sends reports for `duration` and waits for the responses. Slow responses reduce the rate.
    async fn round(&mut self, duration: Duration) -> Result<(), Failure> {
        let end = Instant::now() + duration;
        let mut tick = tokio::time::interval(TICK);
        let mut reporters = JoinSet::new();
        while Instant::now() < end && self.next < self.devices {
            tick.tick().await;
            for number in self.next..self.devices.min(self.next + self.per_tick) {
                let permit = Arc::clone(&self.permits).acquire_owned().await;
                let permit =
                    permit.map_err(|e| Failure::refused(format!("cannot acquire a report permit: {e}")))?;
                let channel = self.channels[number as usize % self.channels.len()].clone();
                let path = self.path.clone();
                let epoch = self.epochs.get(number as usize).copied().unwrap_or(0);
                let findings = Arc::clone(&self.findings);
                reporters.spawn(async move {
                    let request = v1::ReportRequest {
                        device_id: device_id(number),
                        hub: FIELD_HUB_1.to_owned(),
                        epoch,
                        observation: v1::HubObservation::NotFound.into(),
                    };
                    let finding = match raw::call(&channel, &path, Bytes::from(request.encode_to_vec())).await
                    {
                        Ok(response) => match v1::ReportResponse::decode(response) {
                            Ok(response) => Ok(present::finding(response.finding).to_owned()),
                            Err(error) => Err(format!("failed: {error}")),
                        },
                        Err(status) => Err(format!("failed: {:?}: {}", status.code(), status.message())),
                    };
                    *findings.lock().entry(finding).or_default() += 1;
                    drop(permit);
                });
                while reporters.try_join_next().is_some() {}
            }
            self.next = self.devices.min(self.next + self.per_tick);
        }
        while reporters.join_next().await.is_some() {}
        Ok(())
    }
}
