//! A hub is dead: all its devices go to another one at one revision, whoever leads meanwhile.

use std::time::Instant;

use berth_client::{Client, v1};
use berth_commands::failure::Failure;
use berth_commands::present;
use berth_commands::screen::Screen;
use v1::MigrationPhase as Phase;

use super::{AROUND, CALLERS, hub, reason, until};
use crate::demo::asking::{Asking, DEVICES_MAX};
use crate::demo::export_file::{device_id, is_disabled};
use crate::demo::leader::Leader;
use crate::demo::{HUB_FROM, HUB_TO, PREFIX, check, count_on, say};
use crate::testbed::LocalCluster;

pub(super) async fn play(
    devices: u64,
    cluster: &Client,
    nodes: &mut LocalCluster,
    screen: &mut Screen,
) -> Result<(), Failure> {
    let population = count_on(cluster, HUB_FROM).await?;
    // The last of the file have not moved yet.
    let enabled = (0..devices).rev().filter(|number| !is_disabled(*number));
    let size = usize::try_from(population / 2).unwrap_or(0).min(DEVICES_MAX);
    let ids = enabled.take(size).map(|number| device_id(number, PREFIX)).collect();
    let asking = Asking::start(cluster, nodes, CALLERS, ids).await?;
    tokio::time::sleep(AROUND).await;

    let started = Instant::now();
    let request = v1::EvacuateRequest {
        reason: reason("its region is down"),
        source: hub(HUB_FROM),
        target: hub(HUB_TO),
        ..Default::default()
    };
    let name = cluster.evacuate(request).await?.migration.unwrap_or_default().name;
    let met = until(cluster, &name, |migration| migration.population > 0).await?;
    let leader = Leader::find(cluster, nodes).await?;
    nodes.kill(leader.at).await?;
    let flips = |migration: &v1::Migration| migration.waves.first().map_or(0, |wave| wave.flips);
    let moved = until(cluster, &name, |migration| flips(migration) > 0).await?;
    let elapsed = started.elapsed();
    let revision = moved.waves.first().map_or(0, |wave| wave.flip_revision);
    asking.acknowledge(revision);
    nodes.restart(leader.at).await?;
    nodes.wait_ready(cluster).await?;
    // It could be rolled back for a while; but the hub is not coming back.
    let has_settled = |migration: &v1::Migration| {
        let settled = migration.members.map_or(0, |members| members.settled);
        migration.phase() == Phase::Settling && settled == migration.population
    };
    until(cluster, &name, has_settled).await?;
    let why = reason("it is not coming back");
    let request = v1::CompleteMigrationRequest { name: name.clone(), reason: why, ..Default::default() };
    cluster.complete_migration(request).await?;
    let done = until(cluster, &name, |migration| migration.phase() == Phase::Completed).await?;
    tokio::time::sleep(AROUND).await;

    let told = asking.stop().await?;
    let counts = told.judge(|_| vec![(revision, HUB_TO)])?;
    let count = |taken| counts.get(&taken).copied().unwrap_or(0);
    let (before, after) = (count(0), count(1));
    check(before > 0 && after > 0, || format!("{before} lookups came before the flip and {after} after it"))?;
    let settled = done.outcomes.as_ref().map_or(0, |outcomes| outcomes.settled);
    check(done.population == population && settled == population && flips(&done) == 1, || {
        format!("{population} devices were to be evacuated, and it ended with {done:?}")
    })?;
    let left = count_on(cluster, HUB_FROM).await?;
    check(left == 0, || format!("{left} devices are left on {HUB_FROM}"))?;
    say(
        screen,
        &format!(
            "{HUB_FROM} died: it was evacuated, the leader, {}, was killed when {} of {population} devices had been chosen ({}), another node went on, and all of them were on {HUB_TO} at revision {revision}, {:.1} s after the call; {before} lookups on all nodes before it saw the dead hub, {after} after it the new one.",
            leader.name,
            met.population,
            present::migration_phase(met.phase),
            elapsed.as_secs_f64()
        ),
    )
}
