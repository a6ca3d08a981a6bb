//! `berth demo`: a cluster in one process, over real TCP and real disk, that plays the main job and checks it: a
//! topology, an import, lookups through every node, a population that moves at one revision, a leader that dies; then,
//! beside an emulated Azure, devices that move unseen and are found again; then populations that are evacuated, moved and
//! rolled back, with the leader killed in the middle of each, and front-ends that call through gateways meanwhile; and a recount of everything.

mod asking;
mod crash;
pub(crate) mod export_file;
mod front_ends;
mod healing;
mod leader;
mod load;
mod moving;
mod populations;

use std::path::{Path, PathBuf};
use std::time::Instant;

use berth_client::{Client, v1};
use berth_commands::failure::{EXIT_DONE, Failure};
use berth_commands::import::{Acks, ImportArgs, perform};
use berth_commands::options::Common;
use berth_commands::screen::{Format, Screen};
use clap::Args;

use crate::testbed::{self, EmulatedAzure, LocalCluster, azure, client};

/// Most devices of a demo: what one hub takes.
const DEVICES_MAX: u64 = 1_000_000;
/// Fewest devices of a demo, so that every check has something to look at.
const DEVICES_MIN: u64 = 1_000;
/// Prefix of the devices' IDs.
const PREFIX: &str = "meter-";
/// The hub that the export file is of.
const HUB_FROM: &str = "contoso-prod-1a.azure-devices.net";
/// The hub that a population moves to.
const HUB_TO: &str = "contoso-prod-2a.azure-devices.net";

/// The topology that is applied: three stamps, one of them for tests, with eight hubs.
const TOPOLOGY: &str = r#"
[[stamps]]
name = "test-1"
labels = { lifecycle = "test", region = "westeurope" }
capacity = { soft = 800, hard = 1000 }

[[stamps]]
name = "prod-1"
labels = { lifecycle = "production", region = "westeurope", ring = "1" }
capacity = { hard = 2000000 }
app_endpoint = "https://prod-1.contoso.example"
cost = { currency = "EUR", fixed_per_month = 4200, per_device_month = "0.021" }

[[stamps]]
name = "prod-2"
labels = { lifecycle = "production", region = "northeurope", ring = "2" }
capacity = { hard = 2000000 }
app_endpoint = "https://prod-2.contoso.example"
cost = { currency = "EUR", fixed_per_month = 3900, per_device_month = "0.019" }

[[hubs]]
name = "contoso-test-1.azure-devices.net"
stamp = "test-1"
tier = "S3"
units = 1

[[hubs]]
name = "contoso-prod-1a.azure-devices.net"
stamp = "prod-1"
capacity = { hard = 1000000 }
tier = "S3"
units = 4

[[hubs]]
name = "contoso-prod-1b.azure-devices.net"
stamp = "prod-1"
capacity = { hard = 1000000 }
tier = "S3"
units = 4

[[hubs]]
name = "contoso-prod-1c.azure-devices.net"
stamp = "prod-1"
tier = "S3"
units = 1

[[hubs]]
name = "contoso-prod-2a.azure-devices.net"
stamp = "prod-2"
capacity = { hard = 1000000 }
tier = "S3"
units = 4

[[hubs]]
name = "contoso-prod-2b.azure-devices.net"
stamp = "prod-2"
capacity = { hard = 1000000 }
tier = "S3"
units = 4

[[hubs]]
name = "contoso-field-1.azure-devices.net"
stamp = "prod-1"
capacity = { hard = 1000000 }
tier = "S2"
units = 1

[[hubs]]
name = "contoso-field-2.azure-devices.net"
stamp = "prod-2"
capacity = { hard = 1000000 }
tier = "S2"
units = 1

[[routes]]
key = "contoso.example"
stamp = "prod-1"

[[routes]]
key = "pilot.contoso.example"
stamp = "test-1"
"#;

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

pub async fn run(common: &Common, args: DemoArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let started = Instant::now();
    let dir = testbed::temp_dir()?;
    let azure = EmulatedAzure::start(dir.path(), azure::SMALL_FLEET).await?;
    let mut nodes = LocalCluster::start(dir.path(), &azure.settings()).await?;
    let told = play(common, &args, dir.path(), &azure, &mut nodes, screen).await;
    match told {
        Ok(()) => {
            say(screen, &format!("All checks passed in {:.1} s.", started.elapsed().as_secs_f64()))?;
            if args.keep {
                keep(dir.keep(), &nodes, screen).await?;
            }
            nodes.stop().await;
            azure.stop().await;
            Ok(EXIT_DONE)
        }
        Err(failure) => {
            nodes.abort();
            Err(Failure { message: format!("the demo failed: {}", failure.message), ..failure })
        }
    }
}

async fn play(
    common: &Common,
    args: &DemoArgs,
    dir: &Path,
    azure: &EmulatedAzure,
    nodes: &mut LocalCluster,
    screen: &mut Screen,
) -> Result<(), Failure> {
    let cluster = client(&nodes.addresses())?;
    let status = nodes.wait_ready(&cluster).await?;
    say(
        screen,
        &format!(
            "Three nodes run in this process, over TCP and a disk of their own each; node {} leads in term {}.",
            status.leader_id, status.term
        ),
    )?;

    let desired =
        berth_commands::topology_file::read("the demo's topology", TOPOLOGY).map_err(Failure::refused)?;
    let request =
        v1::ApplyRequest { reason: "demo".to_owned(), desired: Some(desired), ..Default::default() };
    let applied = cluster.apply(request).await?;
    let revision = berth_commands::present::revision(applied.header.as_ref());
    say(
        screen,
        &format!("{} stamps, hubs and routes were made at revision {revision}.", applied.changes.len()),
    )?;

    import(common, args, dir, nodes, screen).await?;
    load::play(args.devices, nodes, screen).await?;
    let moved = moving::play(args.devices, &cluster, nodes, screen).await?;
    crash::play(&cluster, nodes, screen).await?;
    expect(&cluster, (args.devices - moved, moved)).await?;
    let field = healing::play(common, dir, azure, &cluster, nodes, screen).await?;
    let fleet = populations::play(common, args.devices, dir, azure, &cluster, nodes, screen).await?;
    expect(&cluster, (0, args.devices)).await?;
    recount(args.devices + field + fleet, &cluster, nodes, screen).await
}

/// Compares how many devices of the import are counted on the hub that they came from and on the one that they go to.
async fn expect(cluster: &Client, due: (u64, u64)) -> Result<(), Failure> {
    let counted = (count_on(cluster, HUB_FROM).await?, count_on(cluster, HUB_TO).await?);
    check(counted == due, || format!("{counted:?} devices are counted on the hubs where {due:?} are due"))
}

async fn import(
    common: &Common,
    args: &DemoArgs,
    dir: &Path,
    nodes: &LocalCluster,
    screen: &mut Screen,
) -> Result<(), Failure> {
    let file = dir.join("devices.txt");
    export_file::write(&file, args.devices, PREFIX).map_err(|e| Failure::file("write", &file, &e))?;
    let bytes = std::fs::metadata(&file).map_or(0, |metadata| metadata.len());
    let common = Common { endpoints: nodes.addresses(), ..common.clone() };
    let import =
        ImportArgs::of_hub_export(file, HUB_FROM.to_owned()).with_label_tags(&["region", "ring=site.ring"]);
    let summary = perform(&common, &import, &Acks::default(), screen).await?;
    let created = summary["created"].as_u64().unwrap_or(0);
    check(created == args.devices, || {
        format!("{created} devices were created from a file of {}", args.devices)
    })?;
    say(
        screen,
        &format!(
            "An IoT Hub export of {created} devices ({} MiB) was imported in {} s, {} lines a second, each chunk on two disks before it was acknowledged.",
            bytes >> 20,
            summary["seconds"],
            summary["lines_per_second"]
        ),
    )
}

/// Counts every device on every node, and compares the replicas.
async fn recount(
    devices: u64,
    cluster: &Client,
    nodes: &LocalCluster,
    screen: &mut Screen,
) -> Result<(), Failure> {
    let request = v1::DigestRequest { consistency: berth_client::linearizable(), recount: true };
    let mut digests = Vec::new();
    for address in nodes.addresses() {
        let response = cluster.digest_of(&address, request.clone()).await?;
        let recount = response.recount.clone().unwrap_or_default();
        check(recount.agrees && recount.devices == devices, || {
            let told = recount.disagreements.join("; ");
            format!("a recount at {address} found {} of {devices} devices: {told}", recount.devices)
        })?;
        digests.push((response.applied_index, response.digest));
    }
    let is_equal = digests.windows(2).all(|pair| pair[0] == pair[1]);
    check(is_equal, || format!("the replicas differ: {digests:?}"))?;
    let digest = digests.first().map_or("", |(_, digest)| digest.as_str());
    say(
        screen,
        &format!(
            "Every device was recounted on all three nodes: {devices} devices, with every seat where the counters have it, digest {digest} everywhere."
        ),
    )
}

/// How many devices are counted on a hub.
async fn count_on(cluster: &Client, hub: &str) -> Result<u64, Failure> {
    let usage = cluster.get_capacity(v1::GetCapacityRequest::default()).await?;
    Ok(usage.hubs.iter().find(|usage| usage.name == hub).map_or(0, |usage| usage.devices))
}

async fn keep(dir: PathBuf, nodes: &LocalCluster, screen: &mut Screen) -> Result<(), Failure> {
    let endpoints = nodes.addresses().join(",");
    say(
        screen,
        &format!("The cluster stays up; its files are in {}. Try, in another terminal:", dir.display()),
    )?;
    for line in [
        format!("  export BERTH_ENDPOINTS={endpoints}"),
        "  berth cluster status".to_owned(),
        format!("  berth lookup {}", export_file::device_id(1, PREFIX)),
        "  berth capacity".to_owned(),
        format!("  berth device list --hub {HUB_TO} --limit 5"),
        "  berth migrate list".to_owned(),
        "  berth migrate members 1 --outcome changed-elsewhere".to_owned(),
        format!("  berth hub uncordon {HUB_FROM} --reason \"it is back\""),
        "  berth export --out devices.csv".to_owned(),
        format!("  berth lookup {}", azure::device_id(9)),
    ] {
        say(screen, &line)?;
    }
    say(screen, "Ctrl-C ends it.")?;
    screen.flush()?;
    tokio::signal::ctrl_c().await.map_err(|e| Failure::refused(format!("cannot wait for Ctrl-C: {e}")))
}

fn check(holds: bool, otherwise: impl FnOnce() -> String) -> Result<(), Failure> {
    if holds { Ok(()) } else { Err(Failure::refused(otherwise())) }
}

/// Tells a part of the story at once.
fn say(screen: &mut Screen, line: &str) -> Result<(), Failure> {
    match screen.format {
        Format::Table => screen.say(line)?,
        Format::Json | Format::Jsonl => screen.remark(line),
    }
    screen.flush()?;
    Ok(())
}
