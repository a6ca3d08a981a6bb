//! Evacuates two hubs and kills the leader after staging has begun.
//!
//! The imported devices, which exist only in the directory, must all switch at one revision. The simulated fleet must
//! register at its target while its hub is down, and come home when that hub returns.

use std::time::Instant;

use berth_client::{Client, v1};
use berth_commands::failure::Failure;
use berth_commands::progress::{rate, round_rate};
use berth_emulator::Command;
use berth_ops::action::{Action, Context, NudgeInput, RollbackInput};
use v1::MigrationPhase as Phase;

use super::handover::list_revisions;
use super::support::{CALLERS, LOAD_MARGIN, hub, reason, wait_for_azure, wait_for_migration};
use crate::demo::export_file::{device_id, is_disabled};
use crate::demo::gateway_load::GatewayLoad;
use crate::demo::history::{DEVICES_MAX, LookupRecorder};
use crate::demo::leader::Leader;
use crate::demo::steps::{Steps, check};
use crate::demo::topology::{PREFIX, SOURCE_HUB, TARGET_HUB, check_device_count, count_devices};
use crate::testbed::azure::{PROD_HUB, TEST_HUB};
use crate::testbed::{EmulatedAzure, LocalCluster};

pub(super) async fn run(
    devices: u64,
    azure: &EmulatedAzure,
    cluster: &Client,
    nodes: &mut LocalCluster,
    gateways: &mut GatewayLoad,
    steps: &mut Steps<'_>,
) -> Result<(), Failure> {
    steps.begin("Lose two hubs and evacuate them; kill the leader midway");
    let outage = |out| azure.command(Command::Outage { service: PROD_HUB.to_owned(), out });
    let fleet = Vec::from_iter(list_revisions(cluster, PROD_HUB).await?.into_keys());
    outage(true).await?;
    let fleet_evacuation = evacuate(cluster, PROD_HUB, TEST_HUB).await?;

    let population = count_devices(cluster, SOURCE_HUB).await?;
    // The batch move did not include the end of the file, so these devices are on the source hub.
    let enabled = (0..devices).rev().filter(|number| !is_disabled(*number));
    let size = usize::try_from(population / 2).unwrap_or(0).min(DEVICES_MAX);
    let ids = enabled.take(size).map(|number| device_id(number, PREFIX)).collect();
    let recorder = LookupRecorder::start(cluster, nodes, CALLERS, ids).await?;
    tokio::time::sleep(LOAD_MARGIN).await;

    let started = Instant::now();
    let name = evacuate(cluster, SOURCE_HUB, TARGET_HUB).await?;
    wait_for_migration(cluster, &name, |migration| migration.population > 0).await?;
    let leader = Leader::find(cluster, nodes).await?;
    nodes.kill(leader.index).await?;
    let flips = |migration: &v1::Migration| migration.waves.first().map_or(0, |wave| wave.flips);
    let moved = wait_for_migration(cluster, &name, |migration| flips(migration) > 0).await?;
    let elapsed = started.elapsed();
    let revision = moved.waves.first().map_or(0, |wave| wave.flip_revision);
    recorder.acknowledge(revision);
    nodes.restart(leader.index).await?;
    nodes.wait_ready(cluster).await?;
    let done = complete(cluster, &name).await?;
    tokio::time::sleep(LOAD_MARGIN).await;

    recorder.stop().await?.verify_single_move(|_| vec![(revision, TARGET_HUB)])?;
    let settled = done.outcomes.as_ref().map_or(0, |outcomes| outcomes.settled);
    check(done.population == population && settled == population && flips(&done) == 1, || {
        format!("expected {population} settled members and one flip; got {done:?}")
    })?;
    check_device_count(cluster, SOURCE_HUB, 0).await?;
    steps.pass(round_rate(rate(population, elapsed.as_secs_f64())), "lookups switched/s")?;

    steps.begin("Call the evacuated fleet through the gateways");
    wait_for_migration(cluster, &fleet_evacuation, has_settled).await?;
    for id in &fleet {
        wait_for_azure("the fleet connects to its target", async || azure.is_reachable(TEST_HUB, id).await)
            .await?;
    }
    gateways.call_each(&fleet).await?;
    steps.pass(fleet.len() as u64, "devices")?;

    steps.begin("Bring the fleet home when its hub returns, and call it");
    outage(false).await?;
    let nudge = NudgeInput { method: Some("reprovision".to_owned()), ..NudgeInput::default() };
    let context =
        Context { name: fleet_evacuation.clone(), reason: reason("the hub is back"), ..Context::default() };
    Action::RollBack(RollbackInput { now: false, follow: true, nudge: Some(nudge), accept: Vec::new() })
        .run(cluster, context)
        .await?;
    let home =
        wait_for_migration(cluster, &fleet_evacuation, |migration| migration.phase() == Phase::RolledBack)
            .await?;
    check(home.not_returned == Some(0), || format!("some devices have not returned: {home:?}"))?;
    for id in &fleet {
        wait_for_azure("the fleet connects to its source", async || azure.is_reachable(PROD_HUB, id).await)
            .await?;
    }
    gateways.call_each(&fleet).await?;
    steps.pass(fleet.len() as u64, "devices")
}

/// Starts an evacuation and returns its name.
async fn evacuate(cluster: &Client, source: &str, target: &str) -> Result<String, Failure> {
    let request = v1::EvacuateRequest {
        reason: reason("region outage"),
        source: hub(source),
        target: hub(target),
        source_lost: true,
        ..Default::default()
    };
    Ok(cluster.evacuate(request).await?.migration.unwrap_or_default().name)
}

fn has_settled(migration: &v1::Migration) -> bool {
    let settled = migration.members.map_or(0, |members| members.settled);
    migration.phase() == Phase::Settling && settled == migration.population
}

/// Completes an evacuation once all members have settled, instead of keeping it open for a rollback.
async fn complete(cluster: &Client, name: &str) -> Result<v1::Migration, Failure> {
    wait_for_migration(cluster, name, has_settled).await?;
    let reason = reason("the hub is lost");
    let request = v1::CompleteMigrationRequest { name: name.to_owned(), reason, ..Default::default() };
    cluster.complete_migration(request).await?;
    wait_for_migration(cluster, name, |migration| migration.phase() == Phase::Completed).await
}
