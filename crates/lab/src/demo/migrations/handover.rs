//! Hands the fleet over to production in two automatic waves, and kills the leader after the canary.
//!
//! Lookups must return each device's source hub until its own mapping changes.

use std::collections::BTreeMap;
use std::time::Instant;

use berth_client::{Client, v1};
use berth_commands::failure::Failure;
use v1::MigrationPhase as Phase;
use v1::migration_spec::Population;
use v1::wave_size::Size;

use super::support::{CALLERS, CANARY, LOAD_MARGIN, hub, reason, wait_for_azure, wait_for_migration};
use crate::demo::history::{HubChange, LookupRecorder};
use crate::demo::leader::Leader;
use crate::demo::steps::{Steps, check};
use crate::demo::topology::{PROD_STAMP, ROUTE};
use crate::testbed::azure::{PROD_HUB, TEST_HUB};
use crate::testbed::{EmulatedAzure, LocalCluster};

/// The direct method that makes a simulated device register again.
const NUDGE: &str = "reprovision";

pub(super) async fn run(
    azure: &EmulatedAzure,
    cluster: &Client,
    nodes: &mut LocalCluster,
    steps: &mut Steps<'_>,
) -> Result<(), Failure> {
    steps.begin("Move devices as they re-register; kill the leader midway");
    let ids = list_revisions(cluster, TEST_HUB).await?;
    let recorder = LookupRecorder::start(cluster, nodes, CALLERS, ids.keys().cloned().collect()).await?;
    tokio::time::sleep(LOAD_MARGIN).await;
    let started = Instant::now();
    let name = create_handover(cluster).await?;
    let settled_count =
        |migration: &v1::Migration| migration.members.as_ref().map_or(0, |members| members.settled);
    let canary = wait_for_migration(cluster, &name, |migration| settled_count(migration) >= CANARY).await?;
    let leader = Leader::find(cluster, nodes).await?;
    nodes.kill(leader.index).await?;
    let released = wait_for_migration(cluster, &name, |migration| {
        migration.phase() == Phase::Completed || migration.waves.iter().all(|wave| wave.released)
    });
    released.await?;
    nodes.restart(leader.index).await?;
    nodes.wait_ready(cluster).await?;
    let done = wait_for_migration(cluster, &name, |migration| migration.phase() == Phase::Completed).await?;
    let elapsed = started.elapsed();
    tokio::time::sleep(LOAD_MARGIN).await;

    let revisions = list_revisions(cluster, PROD_HUB).await?;
    let population = ids.len() as u64;
    let settled = done.outcomes.as_ref().map_or(0, |outcomes| outcomes.settled);
    check(done.population == population && settled == population && canary.population == population, || {
        format!("expected {population} settled members; got {done:?}")
    })?;
    // Each device moves once, at its own revision.
    let changes = |id: &str| -> Vec<HubChange<'static>> {
        revisions.get(id).map(|revision| (*revision, PROD_HUB)).into_iter().collect()
    };
    recorder.stop().await?.verify_single_move(changes)?;
    let route = cluster.lookup_route(ROUTE, berth_client::linearizable()).await?;
    check(route.stamp == PROD_STAMP, || {
        format!("route {ROUTE} points to {}; expected {PROD_STAMP}", route.stamp)
    })?;
    for id in ids.keys() {
        wait_for_azure("all devices respond in production", async || azure.is_reachable(PROD_HUB, id).await)
            .await?;
        let is_enrolled = azure.is_enrolled_for(id, PROD_HUB).await?;
        check(is_enrolled, || format!("the enrollment of {id} does not name {PROD_HUB}"))?;
    }
    steps.pass_duration(elapsed, "")
}

/// Creates an automatic handover and returns its name.
async fn create_handover(cluster: &Client) -> Result<String, Failure> {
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
        reason: reason("the defect is fixed"),
        spec: Some(spec),
        ..Default::default()
    };
    Ok(cluster.create_migration(request).await?.migration.unwrap_or_default().name)
}

/// Returns the revision of each mapping on a hub.
pub(super) async fn list_revisions(cluster: &Client, name: &str) -> Result<BTreeMap<String, u64>, Failure> {
    let filter = Some(v1::DeviceFilter { hub: name.to_owned(), ..Default::default() });
    let mut pages = cluster.list(v1::ListRequest { filter, ..Default::default() });
    let mut devices = BTreeMap::new();
    while let Some(page) = pages.next().await? {
        devices.extend(page.devices.into_iter().map(|mapping| (mapping.device_id, mapping.revision)));
    }
    Ok(devices)
}
