//! The fleet is handed over to production, device by device: a canary first, the others by themselves once it has come. Each
//! device is told from where it is until it has registered there, whoever leads meanwhile.

use std::collections::BTreeMap;
use std::time::Instant;

use berth_client::{Client, v1};
use berth_commands::failure::Failure;
use berth_commands::screen::Screen;
use v1::MigrationPhase as Phase;
use v1::migration_spec::Population;
use v1::wave_size::Size;

use super::{AROUND, CALLERS, hub, reason, until, wait_for};
use crate::demo::asking::{Asking, Step};
use crate::demo::leader::Leader;
use crate::demo::{check, say};
use crate::testbed::azure::{PROD_HUB, TEST_HUB};
use crate::testbed::{EmulatedAzure, LocalCluster};

/// Devices of the canary.
const CANARY: u64 = 4;
/// The route that follows the devices.
const ROUTE: &str = "pilot.contoso.example";
/// The stamp that it turns to.
const STAMP: &str = "prod-1";
/// The direct method by which the fleet's devices learn to register again.
const NUDGE: &str = "reprovision";

pub(super) async fn play(
    azure: &EmulatedAzure,
    cluster: &Client,
    nodes: &mut LocalCluster,
    screen: &mut Screen,
) -> Result<(), Failure> {
    let ids = on_hub(cluster, TEST_HUB).await?;
    let asking = Asking::start(cluster, nodes, CALLERS, ids.keys().cloned().collect()).await?;
    tokio::time::sleep(AROUND).await;
    let started = Instant::now();
    let name = create(cluster).await?;
    let come = |migration: &v1::Migration| migration.members.as_ref().map_or(0, |members| members.settled);
    let canary = until(cluster, &name, |migration| come(migration) >= CANARY).await?;
    let leader = Leader::find(cluster, nodes).await?;
    nodes.kill(leader.at).await?;
    let met = until(cluster, &name, |migration| {
        migration.phase() == Phase::Completed || migration.waves.iter().all(|wave| wave.released)
    });
    met.await?;
    nodes.restart(leader.at).await?;
    nodes.wait_ready(cluster).await?;
    let done = until(cluster, &name, |migration| migration.phase() == Phase::Completed).await?;
    let elapsed = started.elapsed();
    tokio::time::sleep(AROUND).await;

    let now = on_hub(cluster, PROD_HUB).await?;
    let population = ids.len() as u64;
    let settled = done.outcomes.as_ref().map_or(0, |outcomes| outcomes.settled);
    check(done.population == population && settled == population && canary.population == population, || {
        format!("{population} devices were to be handed over, and it ended with {done:?}")
    })?;
    // Each has its own moment, and moves once.
    let steps = |id: &str| -> Vec<Step<'static>> {
        now.get(id).map(|revision| (*revision, PROD_HUB)).into_iter().collect()
    };
    let counts = asking.stop().await?.judge(steps)?;
    let count = |taken| counts.get(&taken).copied().unwrap_or(0);
    let (before, after) = (count(0), count(1));
    check(before > 0 && after > 0, || format!("{before} lookups came before the moves and {after} after"))?;
    let moments: std::collections::BTreeSet<_> = ids.keys().filter_map(|id| now.get(id)).collect();
    let route = cluster.lookup_route(ROUTE, berth_client::linearizable()).await?;
    check(route.stamp == STAMP, || format!("the route {ROUTE} leads to {}", route.stamp))?;
    for id in ids.keys() {
        wait_for("all devices answer in production", async || azure.is_reachable(PROD_HUB, id).await).await?;
        let told = azure.is_enrolled_for(id, PROD_HUB).await?;
        check(told, || format!("DPS was not told that {id} is in production"))?;
    }
    say(
        screen,
        &format!(
            "{population} simulated devices were handed over from test to production in {:.1} s: DPS was told first, a canary of {CANARY} registered anew, then the others, each in the directory when DPS had it there, at {} revisions; the leader, {}, was killed behind the canary; the route {ROUTE} followed at the end, all answer in production, and of {} lookups {before} saw a device before its move and {after} behind it.",
            elapsed.as_secs_f64(),
            moments.len(),
            leader.name,
            before + after,
        ),
    )
}

/// Writes a handover down that goes by itself.
async fn create(cluster: &Client) -> Result<String, Failure> {
    let size = |size| v1::WaveSize { size: Some(size) };
    let selector = v1::DeviceSelector { hub: TEST_HUB.to_owned(), ..Default::default() };
    let ramp = v1::MigrationRamp { nudge_method: NUDGE.to_owned(), ..Default::default() };
    let spec = v1::MigrationSpec {
        mode: v1::MigrationMode::Handover.into(),
        population: Some(Population::Selector(selector)),
        target: hub(PROD_HUB),
        waves: vec![size(Size::Devices(CANARY)), size(Size::Rest(v1::WaveRest {}))],
        routes: vec![ROUTE.to_owned()],
        automatic: true,
        ramp: Some(ramp),
        ..Default::default()
    };
    let request = v1::CreateMigrationRequest {
        reason: reason("the defect is mended"),
        spec: Some(spec),
        ..Default::default()
    };
    Ok(cluster.create_migration(request).await?.migration.unwrap_or_default().name)
}

/// The devices of a hub, with the revision of the last change of each.
async fn on_hub(cluster: &Client, name: &str) -> Result<BTreeMap<String, u64>, Failure> {
    let filter = Some(v1::DeviceFilter { hub: name.to_owned(), ..Default::default() });
    let mut pages = cluster.list(v1::ListRequest { filter, ..Default::default() });
    let mut devices = BTreeMap::new();
    while let Some(page) = pages.next().await? {
        devices.extend(page.devices.into_iter().map(|mapping| (mapping.device_id, mapping.revision)));
    }
    Ok(devices)
}
