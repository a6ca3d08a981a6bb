//! The handover of a fleet whose devices register by themselves: how much of what its provisioning service allows is used
//! as long as there is work, and whether a plan tells beforehand how long all of it takes. It brings up three nodes and an
//! emulated Azure in this process; Azure's quotas are raised, so that what takes hours takes minutes.

use std::cell::Cell;
use std::path::Path;
use std::time::{Duration, Instant};

use berth_client::{Client, v1};
use berth_commands::failure::{EXIT_DONE, EXIT_MISSED, EXIT_REFUSED, Failure};
use berth_commands::import::{Acks, ImportArgs, perform};
use berth_commands::options::Common;
use berth_commands::progress::{rate, whole};
use berth_commands::screen::Screen;
use berth_commands::{parse, present};
use clap::Args;
use serde_json::json;
use tokio::sync::mpsc;
use v1::MigrationPhase as Phase;
use v1::migration_place::Place;
use v1::migration_spec::Population;

use super::thousandths;
use crate::stage::azure::{Fleet, PROD, TEST, write_fleet_file};
use crate::stage::{self, Azure, Nodes, client};

/// Share of the budget that is to be used as long as there is work.
const SHARE_MIN: f64 = 0.95;
/// What a plan's time may differ from the time taken, of the latter.
const PLAN_ERROR_MAX: f64 = 0.1;
/// A handover that is planned to take less shows its beginning and its end, and nothing of what is between.
const PLANNED_MIN: Duration = Duration::from_secs(15);
/// A new leader writes nothing at first, and devices come a while after they were told.
const WARM_UP: Duration = Duration::from_secs(5);
/// There is work as long as one device in so many is to be told yet.
const WORK_ONE_IN: u64 = 50;
/// Between two looks at what is waited for.
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// Longest wait for anything, beyond what was planned.
const WAIT_MAX: Duration = Duration::from_secs(600);
/// Registrations a minute of one provisioning service, unless they are raised (DPS, quotas and limits).
const REGISTRATIONS_PER_MINUTE: f64 = 1_000.0;
/// Operations a minute that a scope may use unless it says otherwise: 60 percent of what DPS takes.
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

pub(super) async fn run(common: &Common, args: &HandoverBench, screen: &mut Screen) -> Result<u8, Failure> {
    // Half as long again as the service needs to take all of them.
    let registering = f64::from(args.devices) * 90.0 / (REGISTRATIONS_PER_MINUTE * f64::from(args.factor));
    let fleet = Fleet {
        devices: args.devices,
        factor: args.factor,
        tier: args.tier.as_str_name().trim_start_matches("HUB_TIER_"),
        spread: Duration::from_secs_f64(registering.max(0.5)),
    };
    let work = async |folder: &Path, azure: &Azure, nodes: &Nodes| {
        measure(common, args, folder, azure, nodes, screen).await
    };
    stage::run(fleet, work).await
}

async fn measure(
    common: &Common,
    args: &HandoverBench,
    folder: &Path,
    azure: &Azure,
    nodes: &Nodes,
    screen: &mut Screen,
) -> Result<u8, Failure> {
    let cluster = client(&nodes.addresses())?;
    nodes.settled(&cluster).await?;
    let devices = u64::from(args.devices);
    prepare(common, args, folder, azure, nodes, &cluster, screen).await?;
    let patience = WAIT_MAX + Duration::from_secs(devices / 100);
    wait("the fleet is connected", patience, async || Ok(azure.connected(TEST).await? == devices)).await?;

    let planned = plan(&cluster).await?;
    if planned < PLANNED_MIN {
        return Err(Failure::usage(format!(
            "{devices} devices are planned to take {:.1} s, of which little can be seen; have more --devices, or a lower --factor",
            planned.as_secs_f64()
        )));
    }
    let name = staged(&cluster, devices).await?;
    let (throttled, begin) = (azure.throttled(), Instant::now());
    let request = v1::StartMigrationRequest { reason: reason(), name: name.clone(), ..Default::default() };
    cluster.start_migration(request).await?;
    let used = used(azure, &cluster, &name, devices, begin, planned).await?;
    let without_hub = Cell::new(0);
    let settled = async || {
        let connected = azure.connected(TEST).await? + azure.connected(PROD).await?;
        without_hub.set(without_hub.get().max(devices.saturating_sub(connected)));
        Ok(members(&cluster, &name).await?.settled == devices)
    };
    wait("every device has come", planned + WAIT_MAX, settled).await?;
    let took = begin.elapsed();
    let throttled = azure.throttled() - throttled;
    let request = v1::CompleteMigrationRequest { reason: reason(), name: name.clone(), ..Default::default() };
    cluster.complete_migration(request).await?;
    let completed = async || Ok(migration(&cluster, &name).await?.phase() == Phase::Completed);
    wait("the migration is complete", WAIT_MAX, completed).await?;
    wait("the fleet is connected", WAIT_MAX, async || Ok(azure.connected(PROD).await? == devices)).await?;
    let (written, most) = azure.rewrites().await?;

    let allowed = OPERATIONS_PER_MINUTE * f64::from(args.factor) / 60.0;
    let share = used.per_second() / allowed;
    let of_plan = took.as_secs_f64() / planned.as_secs_f64();
    screen.one(&json!({
        "bench": "handover",
        "devices": devices,
        "quota_factor": args.factor,
        "seconds": thousandths(took.as_secs_f64()),
        "planned_seconds": thousandths(planned.as_secs_f64()),
        "seconds_of_planned": thousandths(of_plan),
        "devices_per_second": whole(rate(devices, took.as_secs_f64())),
        "dps_operations_per_second": whole(used.per_second()),
        "dps_operations_per_second_allowed": whole(allowed),
        "share_of_budget": thousandths(share),
        "most_without_hub": without_hub.get(),
        "enrollments_written": written,
        "one_enrollment_written_at_most": most,
        "refused_for_their_number": throttled,
    }))?;
    let (mut missed, mut wrong) = (Vec::new(), false);
    // Smaller hubs are what a handover waits for.
    if share < SHARE_MIN && args.tier == v1::HubTier::S3 {
        missed
            .push(format!("{share:.3} of the budget was used while there was work; {SHARE_MIN} is expected"));
    }
    if share > 1.0 + (1.0 - SHARE_MIN) / 2.0 {
        missed.push(format!("{share:.3} of the budget was used, which is more than there is"));
    }
    if (of_plan - 1.0).abs() > PLAN_ERROR_MAX {
        missed.push(format!(
            "it took {of_plan:.2} of the time that was planned; it may differ by {PLAN_ERROR_MAX}"
        ));
    }
    if (written, most, throttled) != (devices, 1, 0) {
        wrong = true;
        missed.push(format!(
            "{written} enrollments were written, one at most {most} times, and {throttled} calls refused for their number; {devices}, 1 and 0 are expected"
        ));
    }
    for missed in &missed {
        screen.complain(missed);
    }
    // How fast it goes is the machine's matter, too; what is written is not.
    Ok(match missed.is_empty() {
        _ if wrong => EXIT_REFUSED,
        false if args.check => EXIT_MISSED,
        _ => EXIT_DONE,
    })
}

/// The hubs, the scope and the fleet's devices in the directory.
async fn prepare(
    common: &Common,
    args: &HandoverBench,
    folder: &Path,
    azure: &Azure,
    nodes: &Nodes,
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
        hubs: vec![hub(TEST, "test"), hub(PROD, "production")],
        ..Default::default()
    };
    let request = v1::ApplyRequest { reason: reason(), desired: Some(desired), ..Default::default() };
    cluster.apply(request).await?;
    // Of the default share: devices register of the rest, too.
    let scope = Some(v1::Scope { budget_percent: 0, ..azure.pilot_scope() });
    cluster.create_scope(v1::CreateScopeRequest { reason: reason(), scope, ..Default::default() }).await?;
    let file = folder.join("fleet.csv");
    write_fleet_file(&file, args.devices)?;
    let common = Common { endpoints: nodes.addresses(), ..common.clone() };
    perform(&common, &ImportArgs::of_csv(file), &Acks::default(), screen).await.map(drop)
}

fn spec() -> v1::MigrationSpec {
    let selector = v1::DeviceSelector { hub: TEST.to_owned(), ..Default::default() };
    v1::MigrationSpec {
        mode: v1::MigrationMode::Handover.into(),
        population: Some(Population::Selector(selector)),
        target: Some(v1::MigrationPlace { place: Some(Place::Hub(PROD.to_owned())) }),
        ramp: Some(v1::MigrationRamp { nudge_method: "reprovision".to_owned(), ..Default::default() }),
        ..Default::default()
    }
}

/// How long a plan says that it takes.
async fn plan(cluster: &Client) -> Result<Duration, Failure> {
    let start = v1::PlanMigrationStart { spec: Some(spec()), ..Default::default() };
    let planned = cluster.plan_migration(start, || mpsc::channel(1).1).await?;
    let takes = planned.plan.and_then(|plan| plan.takes).and_then(|takes| takes.try_into().ok());
    takes.ok_or_else(|| Failure::refused("the plan tells no time".to_owned()))
}

/// The migration's name, once all devices are staged.
async fn staged(cluster: &Client, devices: u64) -> Result<String, Failure> {
    let request = v1::CreateMigrationRequest { reason: reason(), spec: Some(spec()), ..Default::default() };
    let name = cluster.create_migration(request).await?.migration.unwrap_or_default().name;
    let start = v1::StageMigrationStart { reason: reason(), name: name.clone(), ..Default::default() };
    cluster.stage_migration(start, mpsc::channel(1).1, |_| ()).await?;
    let staged = async || Ok(migration(cluster, &name).await?.phase() == Phase::Staged);
    wait("all devices are staged", WAIT_MAX, staged).await?;
    let population = migration(cluster, &name).await?.population;
    if population != devices {
        return Err(Failure::refused(format!("{population} of {devices} devices were staged")));
    }
    Ok(name)
}

/// Operations within a time.
struct Used {
    operations: u64,
    within: Duration,
}

impl Used {
    fn per_second(&self) -> f64 {
        rate(self.operations, self.within.as_secs_f64())
    }
}

/// What is used as long as there is work.
async fn used(
    azure: &Azure,
    cluster: &Client,
    name: &str,
    devices: u64,
    begin: Instant,
    planned: Duration,
) -> Result<Used, Failure> {
    tokio::time::sleep(WARM_UP.saturating_sub(begin.elapsed())).await;
    let (before, since) = (azure.operations(), Instant::now());
    let told = async || Ok(members(cluster, name).await?.staged < devices / WORK_ONE_IN);
    wait("most devices are told", planned + WAIT_MAX, told).await?;
    Ok(Used { operations: azure.operations() - before, within: since.elapsed() })
}

async fn migration(cluster: &Client, name: &str) -> Result<v1::Migration, Failure> {
    let request = v1::GetMigrationRequest { name: name.to_owned(), ..Default::default() };
    let migration = cluster.migration(request).await?.migration.unwrap_or_default();
    if migration.phase() == Phase::Paused {
        let why = migration.history.last().map_or("", |change| change.reason.as_str());
        let phase = present::migration_phase(migration.phase);
        return Err(Failure::refused(format!("{name} stays {phase}: {why}")));
    }
    Ok(migration)
}

async fn members(cluster: &Client, name: &str) -> Result<v1::MemberCounts, Failure> {
    Ok(migration(cluster, name).await?.members.unwrap_or_default())
}

async fn wait(
    what: &str,
    longest: Duration,
    mut is_there: impl AsyncFnMut() -> Result<bool, Failure>,
) -> Result<(), Failure> {
    let begin = Instant::now();
    while !is_there().await? {
        if begin.elapsed() > longest {
            let seconds = longest.as_secs();
            return Err(Failure::refused(format!("it is not so after {seconds} s that {what}")));
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
    Ok(())
}

fn reason() -> String {
    "bench".to_owned()
}
