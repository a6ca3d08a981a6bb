//! Evacuates a hub and kills the leader after staging has begun. All devices must still move at one revision.

use std::time::Instant;

use berth_client::{Client, v1};
use berth_commands::failure::Failure;
use berth_commands::progress::{rate, round_rate};
use v1::MigrationPhase as Phase;

use super::support::{CALLERS, LOAD_MARGIN, hub, reason, wait_for_migration};
use crate::demo::export_file::{device_id, is_disabled};
use crate::demo::history::{DEVICES_MAX, LookupRecorder};
use crate::demo::leader::Leader;
use crate::demo::steps::{Steps, check};
use crate::demo::topology::{PREFIX, SOURCE_HUB, TARGET_HUB, check_device_count, count_devices};
use crate::testbed::LocalCluster;

pub(super) async fn run(
    devices: u64,
    cluster: &Client,
    nodes: &mut LocalCluster,
    steps: &mut Steps<'_>,
) -> Result<(), Failure> {
    steps.begin("Evacuate a failed hub; kill the leader midway");
    let population = count_devices(cluster, SOURCE_HUB).await?;
    // The batch move did not include the end of the file, so these devices are on the source hub.
    let enabled = (0..devices).rev().filter(|number| !is_disabled(*number));
    let size = usize::try_from(population / 2).unwrap_or(0).min(DEVICES_MAX);
    let ids = enabled.take(size).map(|number| device_id(number, PREFIX)).collect();
    let recorder = LookupRecorder::start(cluster, nodes, CALLERS, ids).await?;
    tokio::time::sleep(LOAD_MARGIN).await;

    let started = Instant::now();
    let request = v1::EvacuateRequest {
        reason: reason("region outage"),
        source: hub(SOURCE_HUB),
        target: hub(TARGET_HUB),
        ..Default::default()
    };
    let name = cluster.evacuate(request).await?.migration.unwrap_or_default().name;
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
    // Complete the migration now instead of keeping it open for a rollback.
    let has_settled = |migration: &v1::Migration| {
        let settled = migration.members.map_or(0, |members| members.settled);
        migration.phase() == Phase::Settling && settled == migration.population
    };
    wait_for_migration(cluster, &name, has_settled).await?;
    let reason = reason("the hub is lost");
    let request = v1::CompleteMigrationRequest { name: name.clone(), reason, ..Default::default() };
    cluster.complete_migration(request).await?;
    let done = wait_for_migration(cluster, &name, |migration| migration.phase() == Phase::Completed).await?;
    tokio::time::sleep(LOAD_MARGIN).await;

    recorder.stop().await?.verify_single_move(|_| vec![(revision, TARGET_HUB)])?;
    let settled = done.outcomes.as_ref().map_or(0, |outcomes| outcomes.settled);
    check(done.population == population && settled == population && flips(&done) == 1, || {
        format!("expected {population} settled members and one flip; got {done:?}")
    })?;
    check_device_count(cluster, SOURCE_HUB, 0).await?;
    steps.pass(round_rate(rate(population, elapsed.as_secs_f64())), "devices/s")
}
