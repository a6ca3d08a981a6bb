//! `berth bench handover`: hands over a simulated fleet on the test bed.
//!
//! It measures how much of the DPS budget Berth uses, and how well the plan predicts the duration. The
//! emulator's quotas are raised to shorten the run.

use std::path::Path;
use std::time::{Duration, Instant};

use berth_client::{Client, v1};
use berth_commands::failure::{EXIT_DONE, EXIT_MISSED, EXIT_REFUSED, Failure};
use berth_commands::import::{AckIntervals, ImportArgs, import_file};
use berth_commands::options::GlobalArgs;
use berth_commands::parse;
use berth_commands::progress::{rate, round_rate};
use berth_commands::screen::Screen;
use clap::Args;
use serde_json::json;
use tokio::sync::mpsc;
use v1::MigrationPhase as Phase;
use v1::migration_place::Place;
use v1::migration_spec::Population;

use super::progress::PhaseProgress;
use super::round_to_thousandths;
use crate::testbed::azure::{FleetConfig, PROD_HUB, TEST_HUB, write_fleet_file};
use crate::testbed::poll::{Poller, get_unpaused_migration};
use crate::testbed::{self, EmulatedAzure, LocalCluster, client};

/// Target for the share of the DPS budget that is used while enrollment updates remain.
const SHARE_MIN: f64 = 0.95;
/// Allowed deviation from the planned duration, as a fraction of it.
const PLAN_ERROR_MAX: f64 = 0.1;
/// A shorter handover has too little steady state to measure.
const PLANNED_MIN: Duration = Duration::from_secs(15);
/// Excluded from the rate: a new leader delays its first writes, and devices take time to arrive.
const WARM_UP: Duration = Duration::from_secs(5);
/// The rate is measured until fewer than one in this many members are uninstructed.
const TAIL_ONE_IN: u64 = 50;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Timeout of each wait, in addition to its expected duration.
const WAIT_MAX: Duration = Duration::from_secs(600);
/// Azure's default registration quota for one DPS instance.
const REGISTRATIONS_PER_MINUTE: f64 = 1_000.0;
/// A scope's default budget: 60% of the DPS quota.
const OPERATIONS_PER_MINUTE: f64 = 600.0;

/// Flags of `berth bench handover`.
#[derive(Debug, Args)]
#[command(after_help = "\
The simulated devices register, connect to their hub, and re-register when nudged by a direct method.
The quota share counts DPS service API calls, not device registrations. It is measured from five seconds
after the start until 2% of the enrollment updates remain.")]
pub(super) struct HandoverBench {
    /// Number of devices on the source hub (1000 to 1000000)
    #[arg(long, default_value_t = 20_000, value_parser = clap::value_parser!(u32).range(1_000..=1_000_000))]
    devices: u32,
    /// Multiplier for Azure's quotas (1 to 1000)
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    factor: u32,
    /// Tier of both hubs (one unit each); below S3, the hub limits the rate instead of DPS
    #[arg(long, default_value = "s3", value_parser = parse::tier)]
    tier: v1::HubTier,
    /// Exit with 5 if a result misses its target
    #[arg(long)]
    check: bool,
}

pub(super) async fn run(
    common: &GlobalArgs,
    args: &HandoverBench,
    screen: &mut Screen,
) -> Result<u8, Failure> {
    // Spread the first registrations over 1.5 times the minimum that the quota allows.
    let spread_seconds = f64::from(args.devices) * 90.0 / (REGISTRATIONS_PER_MINUTE * f64::from(args.factor));
    let fleet = FleetConfig {
        devices: args.devices,
        factor: args.factor,
        tier: args.tier.as_str_name().trim_start_matches("HUB_TIER_"),
        spread: Duration::from_secs_f64(spread_seconds.max(0.5)),
    };
    let work = async |dir: &Path, azure: &EmulatedAzure, nodes: &LocalCluster| {
        measure(common, args, dir, azure, nodes, screen).await
    };
    testbed::run(fleet, work).await
}

async fn measure(
    common: &GlobalArgs,
    args: &HandoverBench,
    dir: &Path,
    azure: &EmulatedAzure,
    nodes: &LocalCluster,
    screen: &mut Screen,
) -> Result<u8, Failure> {
    let cluster = client(&nodes.addresses())?;
    nodes.wait_ready(&cluster).await?;
    let devices = u64::from(args.devices);
    prepare(common, args, dir, azure, nodes, &cluster, screen).await?;
    wait_connected(azure, TEST_HUB, devices, Duration::from_secs(devices / 100)).await?;

    let planned = planned_duration(&cluster).await?;
    if planned < PLANNED_MIN {
        return Err(Failure::usage(format!(
            "a handover of {devices} devices would take {:.1} s, which is too short to measure; raise \
             --devices or lower --factor",
            planned.as_secs_f64()
        )));
    }
    let name = stage_migration(&cluster, devices).await?;
    let (throttled, started) = (azure.throttled_calls(), Instant::now());
    let request = v1::StartMigrationRequest { reason: reason(), name: name.clone(), ..Default::default() };
    cluster.start_migration(request).await?;
    let progress = PhaseProgress::new("devices moved", devices);
    let read_members = async || {
        let members = get_unpaused_migration(&cluster, &name).await?.members.unwrap_or_default();
        progress.set(members.settled);
        Ok(members)
    };
    let usage = measure_dps_usage(azure, &read_members, devices, started, planned).await?;
    let mut max_disconnected = 0;
    let settled = async || {
        let connected = azure.connected_devices(TEST_HUB).await? + azure.connected_devices(PROD_HUB).await?;
        max_disconnected = devices.saturating_sub(connected).max(max_disconnected);
        Ok(read_members().await?.settled == devices)
    };
    poller(planned).until("all members have settled", settled).await?;
    drop(progress);
    let elapsed = started.elapsed();
    let throttled = azure.throttled_calls() - throttled;
    let request = v1::CompleteMigrationRequest { reason: reason(), name: name.clone(), ..Default::default() };
    cluster.complete_migration(request).await?;
    wait_for_phase(&cluster, &name, Phase::Completed).await?;
    wait_connected(azure, PROD_HUB, devices, Duration::ZERO).await?;
    let (written, max_per_device) = azure.enrollment_updates().await?;

    let allowed = OPERATIONS_PER_MINUTE * f64::from(args.factor) / 60.0;
    let share = usage.per_second() / allowed;
    let plan_ratio = elapsed.as_secs_f64() / planned.as_secs_f64();
    screen.print_object(&json!({
        "bench": "handover",
        "devices": devices,
        "quota_factor": args.factor,
        "seconds": round_to_thousandths(elapsed.as_secs_f64()),
        "planned_seconds": round_to_thousandths(planned.as_secs_f64()),
        "seconds_of_planned": round_to_thousandths(plan_ratio),
        "devices_per_second": round_rate(rate(devices, elapsed.as_secs_f64())),
        "dps_operations_per_second": round_rate(usage.per_second()),
        "dps_operations_per_second_allowed": round_rate(allowed),
        "share_of_budget": round_to_thousandths(share),
        "most_without_hub": max_disconnected,
        "enrollments_written": written,
        "one_enrollment_written_at_most": max_per_device,
        "refused_for_their_number": throttled,
    }))?;
    let (mut missed, mut is_incorrect) = (Vec::new(), false);
    // Below S3, the hub limits the rate instead of DPS.
    if share < SHARE_MIN && args.tier == v1::HubTier::S3 {
        missed.push(format!("used {share:.3} of the DPS budget; the target is at least {SHARE_MIN}"));
    }
    if share > 1.0 + (1.0 - SHARE_MIN) / 2.0 {
        missed.push(format!("used {share:.3} of the DPS budget, which exceeds it"));
    }
    if (plan_ratio - 1.0).abs() > PLAN_ERROR_MAX {
        missed.push(format!(
            "the handover took {plan_ratio:.2} times the planned time; the allowed deviation is \
             {PLAN_ERROR_MAX}"
        ));
    }
    if (written, max_per_device, throttled) != (devices, 1, 0) {
        is_incorrect = true;
        missed.push(format!(
            "{written} enrollment updates, up to {max_per_device} per device, and {throttled} throttled \
             calls; expected {devices}, 1 and 0"
        ));
    }
    for missed in &missed {
        screen.print_diagnostic(missed);
    }
    // Speed depends on the machine, so it fails only with --check. Incorrect counts always fail.
    Ok(match missed.is_empty() {
        _ if is_incorrect => EXIT_REFUSED,
        false if args.check => EXIT_MISSED,
        _ => EXIT_DONE,
    })
}

/// Creates the hubs and the scope, and imports the fleet.
async fn prepare(
    common: &GlobalArgs,
    args: &HandoverBench,
    dir: &Path,
    azure: &EmulatedAzure,
    nodes: &LocalCluster,
    cluster: &Client,
    screen: &mut Screen,
) -> Result<(), Failure> {
    let stamp = |name: &str| v1::DesiredStamp { name: name.to_owned(), ..Default::default() };
    let hub = |name: &str, stamp: &str| v1::DesiredHub {
        name: name.to_owned(),
        stamp: Some(stamp.to_owned()),
        tier: Some(args.tier.into()),
        units: Some(1),
        ..Default::default()
    };
    let desired = v1::DesiredTopology {
        stamps: vec![stamp("test"), stamp("production")],
        hubs: vec![hub(TEST_HUB, "test"), hub(PROD_HUB, "production")],
        ..Default::default()
    };
    let request = v1::ApplyRequest { reason: reason(), desired: Some(desired), ..Default::default() };
    cluster.apply(request).await?;
    // Zero selects the default budget, which leaves quota for the devices' own registrations.
    let scope = Some(v1::Scope { budget_percent: 0, ..azure.pilot_scope() });
    cluster.create_scope(v1::CreateScopeRequest { reason: reason(), scope, ..Default::default() }).await?;
    let file = dir.join("fleet.csv");
    write_fleet_file(&file, args.devices)?;
    let common = common.for_own_cluster(nodes.addresses());
    import_file(&common, &ImportArgs::from_csv(file), &AckIntervals::default(), screen).await.map(drop)
}

fn spec() -> v1::MigrationSpec {
    let selector = v1::DeviceSelector { hub: TEST_HUB.to_owned(), ..Default::default() };
    v1::MigrationSpec {
        mode: v1::MigrationMode::Handover.into(),
        population: Some(Population::Selector(selector)),
        target: Some(v1::MigrationPlace { place: Some(Place::Hub(PROD_HUB.to_owned())) }),
        ramp: Some(v1::MigrationRamp { nudge_method: "reprovision".to_owned(), ..Default::default() }),
        ..Default::default()
    }
}

async fn planned_duration(cluster: &Client) -> Result<Duration, Failure> {
    let start = v1::PlanMigrationStart { spec: Some(spec()), ..Default::default() };
    let planned = cluster.plan_migration(start, || mpsc::channel(1).1).await?;
    let duration = planned.plan.and_then(|plan| plan.takes).and_then(|duration| duration.try_into().ok());
    duration.ok_or_else(|| Failure::refused("the plan has no estimated duration".to_owned()))
}

/// Creates and stages the migration. Returns its name.
async fn stage_migration(cluster: &Client, devices: u64) -> Result<String, Failure> {
    let request = v1::CreateMigrationRequest { reason: reason(), spec: Some(spec()), ..Default::default() };
    let name = cluster.create_migration(request).await?.migration.unwrap_or_default().name;
    let start = v1::StageMigrationStart { reason: reason(), name: name.clone(), ..Default::default() };
    cluster.stage_migration(start, mpsc::channel(1).1, |_| ()).await?;
    let population = wait_for_phase(cluster, &name, Phase::Staged).await?.population;
    if population != devices {
        return Err(Failure::refused(format!("{population} of {devices} devices were staged")));
    }
    Ok(name)
}

struct DpsUsage {
    operations: u64,
    elapsed: Duration,
}

impl DpsUsage {
    fn per_second(&self) -> f64 {
        rate(self.operations, self.elapsed.as_secs_f64())
    }
}

/// Counts DPS operations from the end of the warm-up until nearly all members are instructed.
async fn measure_dps_usage(
    azure: &EmulatedAzure,
    read_members: impl AsyncFn() -> Result<v1::MemberCounts, Failure>,
    devices: u64,
    started: Instant,
    planned: Duration,
) -> Result<DpsUsage, Failure> {
    tokio::time::sleep(WARM_UP.saturating_sub(started.elapsed())).await;
    let (before, since) = (azure.dps_operations(), Instant::now());
    let instructed = async || Ok(read_members().await?.staged < devices / TAIL_ONE_IN);
    poller(planned).until("nearly all members are instructed", instructed).await?;
    Ok(DpsUsage { operations: azure.dps_operations() - before, elapsed: since.elapsed() })
}

async fn wait_for_phase(cluster: &Client, name: &str, phase: Phase) -> Result<v1::Migration, Failure> {
    poller(Duration::ZERO).migration(cluster, name, |migration| migration.phase() == phase).await
}

async fn wait_connected(
    azure: &EmulatedAzure,
    hub: &str,
    devices: u64,
    expected: Duration,
) -> Result<(), Failure> {
    let progress = PhaseProgress::new("devices connected", devices);
    let all_connected = async || {
        let connected = azure.connected_devices(hub).await?;
        progress.set(connected);
        Ok(connected == devices)
    };
    poller(expected).until("the fleet is connected", all_connected).await
}

fn poller(expected: Duration) -> Poller {
    Poller { interval: POLL_INTERVAL, timeout: expected + WAIT_MAX }
}

fn reason() -> String {
    "bench".to_owned()
}
