//! `berth demo`: a self-checking tour on the test bed, over real TCP and disks.
//!
//! It covers the directory, reconciliation with Azure, messages and migrations. It ends by comparing the replicas.

mod batch_move;
pub(crate) mod export_file;
mod failover;
mod gateway_load;
mod history;
mod leader;
mod load;
mod messages;
mod migrations;
mod reconcile;
mod steps;
mod topology;

use std::path::Path;
use std::time::Instant;

use berth_client::{Client, v1};
use berth_commands::failure::{EXIT_DONE, Failure};
use berth_commands::import::{AckIntervals, ImportArgs, import_file};
use berth_commands::options::GlobalArgs;
use berth_commands::screen::Screen;
use clap::Args;
use indicatif::HumanCount;

use self::steps::{Steps, check};
use self::topology::{PREFIX, SOURCE_HUB, TARGET_HUB, check_device_count};
use crate::testbed::{self, EmulatedAzure, LocalCluster, azure, client};
use crate::{CommandFuture, unoptimized_notice};

/// The capacity of one hub.
const DEVICES_MAX: u64 = 1_000_000;
/// Enough devices for every check to be meaningful.
const DEVICES_MIN: u64 = 1_000;

/// Flags of `berth demo`.
#[derive(Debug, Args)]
pub struct DemoArgs {
    /// Number of devices to import (1000 to 1000000)
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(DEVICES_MIN..=DEVICES_MAX))]
    devices: u64,
    /// Keep the cluster running after the demo, and keep its files
    #[arg(long)]
    keep: bool,
}

pub fn run<'a>(common: &'a GlobalArgs, args: DemoArgs, screen: &'a mut Screen) -> CommandFuture<'a> {
    Box::pin(async move {
        let mut steps = Steps::new(screen);
        run_on_test_bed(common, &args, &mut steps).await.map_err(|failure| steps.fail(failure))
    })
}

async fn run_on_test_bed(common: &GlobalArgs, args: &DemoArgs, steps: &mut Steps<'_>) -> Result<u8, Failure> {
    let started = Instant::now();
    if let Some(notice) = unoptimized_notice("demo") {
        steps.print(&notice)?;
    }
    steps.print("Directory")?;
    steps.begin("Start three nodes and an Azure emulator");
    let mut dir = testbed::temp_dir()?;
    let azure = EmulatedAzure::start(dir.path(), azure::SMALL_FLEET).await?;
    let mut nodes = LocalCluster::start(dir.path(), &azure.settings()).await?;
    let common = common.for_own_cluster(nodes.addresses());
    let result = async {
        run_steps(&common, args, dir.path(), &azure, &mut nodes, steps).await?;
        steps.print(&format!("\nAll checks passed in {:.1} s.", started.elapsed().as_secs_f64()))?;
        if args.keep {
            dir.disable_cleanup(true);
            keep_running(dir.path(), &nodes, steps).await?;
        }
        Ok::<_, Failure>(())
    };
    result.await.inspect_err(|_| nodes.abort())?;
    nodes.stop().await;
    azure.stop().await;
    Ok(EXIT_DONE)
}

async fn run_steps(
    common: &GlobalArgs,
    args: &DemoArgs,
    dir: &Path,
    azure: &EmulatedAzure,
    nodes: &mut LocalCluster,
    steps: &mut Steps<'_>,
) -> Result<(), Failure> {
    let cluster = client(&nodes.addresses())?;
    nodes.wait_ready(&cluster).await?;
    steps.pass_timed()?;

    steps.begin("Create stamps, hubs and routes");
    steps.pass(topology::apply(&cluster).await?, "objects")?;

    import(common, args, dir, steps).await?;
    load::run(args.devices, nodes, steps).await?;
    let moved = batch_move::run(args.devices, &cluster, nodes, steps).await?;
    failover::run(&cluster, nodes, steps).await?;

    steps.begin("Check the hubs' device counts");
    check_device_count(&cluster, SOURCE_HUB, args.devices - moved).await?;
    check_device_count(&cluster, TARGET_HUB, moved).await?;
    steps.pass(args.devices, "devices")?;

    steps.print("\nReconciliation with Azure's Device Provisioning Service (DPS)")?;
    let field = reconcile::run(common, dir, azure, &cluster, nodes, steps).await?;

    steps.print("\nCloud-to-device messages")?;
    messages::run(dir, azure, nodes, steps).await?;

    steps.print("\nMigrations")?;
    let fleet = migrations::run(common, args.devices, dir, azure, &cluster, nodes, steps).await?;

    steps.begin("Check that all three nodes hold the same data");
    check_device_count(&cluster, SOURCE_HUB, 0).await?;
    check_device_count(&cluster, TARGET_HUB, args.devices).await?;
    let total = args.devices + field + fleet;
    compare_replicas(total, &cluster, nodes).await?;
    steps.pass(total, "devices")
}

async fn import(
    common: &GlobalArgs,
    args: &DemoArgs,
    dir: &Path,
    steps: &mut Steps<'_>,
) -> Result<(), Failure> {
    steps.begin(format!("Import {} devices from an IoT Hub export", HumanCount(args.devices)));
    let file = dir.join("devices.txt");
    export_file::write(&file, args.devices, PREFIX).map_err(|e| Failure::file("write", &file, &e))?;
    let import = ImportArgs::from_hub_export(file, SOURCE_HUB.to_owned())
        .with_label_tags(&["region", "ring=site.ring"]);
    let summary = import_file(common, &import, &AckIntervals::default(), steps.screen).await?;
    let created = summary.created;
    check(created == args.devices, || {
        format!("the import created {created} devices; expected {}", args.devices)
    })?;
    steps.pass(summary.lines_per_second, "devices/s")
}

/// Recounts the devices on every node and compares the nodes' digests.
async fn compare_replicas(devices: u64, cluster: &Client, nodes: &LocalCluster) -> Result<(), Failure> {
    let request = v1::DigestRequest { consistency: berth_client::linearizable(), recount: true };
    let mut digests = Vec::new();
    for address in nodes.addresses() {
        let response = cluster.digest_of(&address, request.clone()).await?;
        let recount = response.recount.clone().unwrap_or_default();
        check(recount.agrees && recount.devices == devices, || {
            let disagreements = recount.disagreements.join("; ");
            format!("a recount at {address} found {} of {devices} devices: {disagreements}", recount.devices)
        })?;
        digests.push((response.applied_index, response.digest));
    }
    let is_equal = digests.array_windows().all(|[one, next]| one == next);
    check(is_equal, || format!("the replicas differ: {digests:?}"))
}

/// Prints commands to try and waits for Ctrl-C.
async fn keep_running(dir: &Path, nodes: &LocalCluster, steps: &mut Steps<'_>) -> Result<(), Failure> {
    let endpoints = nodes.addresses().join(",");
    steps.print(&format!("The cluster is still running. Its files are in {}.", dir.display()))?;
    if let Some(address) = nodes.addresses().first() {
        steps.print(&format!("The console is at http://{address}/console/"))?;
    }
    steps.print("Try these commands in another terminal:")?;
    for line in [
        format!("  export BERTH_ENDPOINTS={endpoints}"),
        "  berth cluster status".to_owned(),
        format!("  berth lookup {}", export_file::device_id(1, PREFIX)),
        "  berth capacity".to_owned(),
        format!("  berth device list --hub {TARGET_HUB} --limit 5"),
        format!("  berth history {}", azure::fleet_id(1)),
        "  berth migrate list".to_owned(),
        "  berth migrate members 1 --outcome changed-elsewhere".to_owned(),
        format!("  berth hub uncordon {SOURCE_HUB} --reason \"recovered\""),
        "  berth export --out devices.csv".to_owned(),
        format!("  berth lookup {}", azure::device_id(9)),
    ] {
        steps.print(&line)?;
    }
    steps.print("Press Ctrl-C to stop.")?;
    tokio::signal::ctrl_c().await.map_err(|e| Failure::refused(format!("cannot wait for Ctrl-C: {e}")))
}
