//! Cuts the fleet over from test to production in two waves, then rolls it back.
//!
//! The rollback must restore the route and every mapping, except for two members that were changed meanwhile.

use std::collections::BTreeMap;
use std::path::Path;

use berth_client::{Client, v1};
use berth_commands::failure::Failure;
use berth_commands::import::{AckIntervals, ImportArgs, import_file};
use berth_commands::options::GlobalArgs;
use berth_commands::present;
use v1::migration_spec::Population;
use v1::wave_size::Size;
use v1::{MemberOutcome, MigrationPhase as Phase};

use super::support::{CALLERS, CANARY, LOAD_MARGIN, hub, reason, wait_for_azure, wait_for_migration};
use super::watch::Watcher;
use crate::demo::gateway_load::GatewayLoad;
use crate::demo::history::LookupRecorder;
use crate::demo::leader::Leader;
use crate::demo::steps::{Steps, check};
use crate::demo::topology::{PROD_STAMP, ROUTE, SPARE_HUB, TEST_STAMP};
use crate::testbed::azure::{
    FLEET_SIZE, PILOT_SCOPE, PROD_HUB, TEST_HUB, fleet_id, fleet_registration_id, write_fleet_file,
};
use crate::testbed::{EmulatedAzure, LocalCluster};

/// Returns the number of devices added to the directory.
pub(super) async fn run(
    common: &GlobalArgs,
    dir: &Path,
    azure: &EmulatedAzure,
    cluster: &Client,
    nodes: &mut LocalCluster,
    gateway_load: &GatewayLoad,
    steps: &mut Steps<'_>,
) -> Result<u64, Failure> {
    steps.begin(format!("Import {FLEET_SIZE} simulated devices; learn their registration IDs"));
    import(common, dir, azure, cluster, steps).await?;
    let name = stage_cutover(cluster).await?;
    let waves = member_waves(cluster, &name).await?;
    let canary: Vec<&String> = waves.iter().filter(|(_, wave)| **wave == 0).map(|(id, _)| id).collect();
    let rest: Vec<&String> = waves.iter().filter(|(_, wave)| **wave == 1).map(|(id, _)| id).collect();
    let is_complete =
        canary.len() as u64 == CANARY && (canary.len() + rest.len()) as u64 == u64::from(FLEET_SIZE);
    let (Some(removed), Some(moved), true) = (rest.first(), rest.last(), is_complete) else {
        return Err(Failure::refused(format!("unexpected wave sizes: {waves:?}")));
    };
    let untouched: Vec<String> = waves.keys().filter(|id| id != removed && id != moved).cloned().collect();
    wait_for_azure("registration IDs are learned from DPS", async || {
        let found = get_mappings(cluster, &untouched).await?;
        Ok(found.values().all(|mapping| mapping.registration_id == fleet_registration_id(&mapping.device_id)))
    })
    .await?;
    steps.pass_timed()?;

    steps.begin(format!("Move a canary of {CANARY} devices from test to production"));
    let before = get_mappings(cluster, &untouched).await?;
    let recorder = LookupRecorder::start(cluster, nodes, CALLERS, untouched.clone()).await?;
    let watcher = Watcher::start(cluster, untouched.clone()).await?;
    gateway_load.set_devices(&untouched).await?;
    tokio::time::sleep(LOAD_MARGIN).await;

    // In a cut-over, the mappings change first, then the enrollments. The devices register last.
    let request =
        v1::StartMigrationRequest { reason: reason("canary"), name: name.clone(), ..Default::default() };
    let canary_at = present::revision(cluster.start_migration(request).await?.header.as_ref());
    recorder.acknowledge(canary_at);
    for id in &canary {
        wait_for_azure("the canary's enrollments are updated", async || {
            azure.is_enrolled_for(id, PROD_HUB).await
        })
        .await?;
        azure.nudge(TEST_HUB, id).await?;
    }
    for id in &canary {
        wait_for_azure("the canary responds in production", async || azure.is_reachable(PROD_HUB, id).await)
            .await?;
    }
    steps.pass_timed()?;

    steps.begin("Move the remaining devices and their route");
    let request = v1::ReleaseWaveRequest {
        reason: reason("the canary is healthy"),
        name: name.clone(),
        wave: 1,
        ..Default::default()
    };
    let rest_at = present::revision(cluster.release_wave(request).await?.header.as_ref());
    recorder.acknowledge(rest_at);
    let route = get_route(cluster).await?;
    check(route == (PROD_STAMP.to_owned(), rest_at), || {
        format!("the route is {route:?}; expected {} at revision {rest_at}", PROD_STAMP)
    })?;
    steps.pass_timed()?;

    // The leader is now updating the enrollments.
    steps.begin("Kill the leader, change two devices, roll back the others");
    let leader = Leader::find(cluster, nodes).await?;
    nodes.kill(leader.index).await?;
    change_members(cluster, removed, moved).await?;

    let request =
        v1::RollBackMigrationRequest { reason: reason("a defect"), name: name.clone(), ..Default::default() };
    let rollback_at = present::revision(cluster.roll_back_migration(request).await?.header.as_ref());
    recorder.acknowledge(rollback_at);
    nodes.restart(leader.index).await?;
    nodes.wait_ready(cluster).await?;
    for id in &canary {
        wait_for_azure("the canary's enrollments are restored", async || {
            azure.is_enrolled_for(id, TEST_HUB).await
        })
        .await?;
        azure.nudge(PROD_HUB, id).await?;
    }
    let done = wait_for_migration(cluster, &name, |migration| migration.phase() == Phase::RolledBack).await?;
    tokio::time::sleep(LOAD_MARGIN).await;
    let flip_at = |id: &str| if waves.get(id) == Some(&0) { canary_at } else { rest_at };
    recorder.stop().await?.verify(|id| vec![(flip_at(id), PROD_HUB), (rollback_at, TEST_HUB)])?;

    let route = get_route(cluster).await?;
    check(route == (TEST_STAMP.to_owned(), rollback_at), || {
        format!("the route is {route:?}; expected {} at revision {rollback_at}", TEST_STAMP)
    })?;
    check_restored(&before, &get_mappings(cluster, &untouched).await?, rollback_at)?;
    check_outcomes(cluster, &done, removed, moved).await?;
    for id in &untouched {
        wait_for_azure("all devices respond in test again", async || azure.is_reachable(TEST_HUB, id).await)
            .await?;
    }
    let last = get_mappings(cluster, std::slice::from_ref(moved)).await?;
    let is_elsewhere = last.values().all(|mapping| mapping.hub == SPARE_HUB);
    check(is_elsewhere, || format!("expected {moved} to stay on {SPARE_HUB}; got {last:?}"))?;
    steps.pass(untouched.len() as u64, "restored")?;

    let flips = untouched.iter().map(|id| (id, flip_at(id))).collect();
    watcher.verify(flips, rollback_at, cluster, steps).await?;
    Ok(u64::from(FLEET_SIZE) - 1)
}

/// Waits for the fleet to connect, then imports it without registration IDs.
async fn import(
    common: &GlobalArgs,
    dir: &Path,
    azure: &EmulatedAzure,
    cluster: &Client,
    steps: &mut Steps<'_>,
) -> Result<(), Failure> {
    for number in 0..FLEET_SIZE {
        wait_for_azure("the fleet is connected", async || {
            azure.is_reachable(TEST_HUB, &fleet_id(number)).await
        })
        .await?;
    }
    let scope = Some(azure.pilot_scope());
    let request = v1::CreateScopeRequest { reason: reason("a fleet"), scope, ..Default::default() };
    cluster.create_scope(request).await?;
    let file = dir.join("fleet.csv");
    write_fleet_file(&file, FLEET_SIZE)?;
    let summary =
        import_file(common, &ImportArgs::from_csv(file), &AckIntervals::default(), steps.screen).await?;
    check(summary.created == u64::from(FLEET_SIZE), || {
        format!("the import created {} devices in {PILOT_SCOPE}; expected {FLEET_SIZE}", summary.created)
    })
}

/// Creates and stages the cut-over. Returns its name.
async fn stage_cutover(cluster: &Client) -> Result<String, Failure> {
    let size = |size| v1::WaveSize { size: Some(size) };
    let selector = v1::DeviceSelector { hub: TEST_HUB.to_owned(), ..Default::default() };
    let spec = v1::MigrationSpec {
        mode: v1::MigrationMode::CutOver.into(),
        population: Some(Population::Selector(selector)),
        target: hub(PROD_HUB),
        waves: vec![size(Size::Devices(CANARY)), size(Size::Rest(v1::WaveRest {}))],
        routes: vec![ROUTE.to_owned()],
        ..Default::default()
    };
    let request =
        v1::CreateMigrationRequest { reason: reason("tests passed"), spec: Some(spec), ..Default::default() };
    let name = cluster.create_migration(request).await?.migration.unwrap_or_default().name;
    let start =
        v1::StageMigrationStart { reason: reason("tests passed"), name: name.clone(), ..Default::default() };
    let (_, no_chunks) = tokio::sync::mpsc::channel(1);
    cluster.stage_migration(start, no_chunks, |_| ()).await?;
    let staged = wait_for_migration(cluster, &name, |migration| migration.phase() == Phase::Staged).await?;
    check(staged.population == u64::from(FLEET_SIZE), || {
        format!("{} of {FLEET_SIZE} devices were staged", staged.population)
    })?;
    Ok(name)
}

/// Returns the wave of each member.
async fn member_waves(cluster: &Client, name: &str) -> Result<BTreeMap<String, u32>, Failure> {
    let members = list_members(cluster, name, Vec::new()).await?;
    Ok(members.into_iter().map(|member| (member.device_id, member.wave)).collect())
}

async fn list_members(
    cluster: &Client,
    name: &str,
    outcomes: Vec<MemberOutcome>,
) -> Result<Vec<v1::MigrationMember>, Failure> {
    let outcomes = outcomes.into_iter().map(i32::from).collect();
    let request = v1::ListMembersRequest { parent: name.to_owned(), outcomes, ..Default::default() };
    let (mut pages, mut members) = (cluster.members(request), Vec::new());
    while let Some(page) = pages.next().await? {
        members.extend(page.members);
    }
    Ok(members)
}

async fn get_mappings(cluster: &Client, ids: &[String]) -> Result<BTreeMap<String, v1::Mapping>, Failure> {
    let mut mappings = BTreeMap::new();
    for id in ids {
        let device = Some(v1::get_request::Device::DeviceId(id.clone()));
        let request = v1::GetRequest { device, consistency: berth_client::linearizable() };
        let mapping = cluster.get(request).await?.mapping.unwrap_or_default();
        mappings.insert(id.clone(), mapping);
    }
    Ok(mappings)
}

/// Returns the route's stamp and the revision of its last change.
async fn get_route(cluster: &Client) -> Result<(String, u64), Failure> {
    let route = cluster.lookup_route(ROUTE, berth_client::linearizable()).await?;
    Ok((route.stamp, route.revision))
}

/// Removes one member and reassigns another, as an operator might during a migration.
async fn change_members(cluster: &Client, removed: &str, moved: &str) -> Result<(), Failure> {
    let request =
        v1::RemoveRequest { reason: reason("scrapped"), device_id: removed.to_owned(), ..Default::default() };
    cluster.remove(request).await?;
    let assignment =
        v1::DeviceAssignment { device_id: moved.to_owned(), hub: SPARE_HUB.to_owned(), ..Default::default() };
    let request =
        v1::AssignRequest { reason: reason("sold"), assignment: Some(assignment), ..Default::default() };
    cluster.assign(request).await?;
    Ok(())
}

/// Checks that each mapping is restored, with an epoch that reflects both flips.
fn check_restored(
    before: &BTreeMap<String, v1::Mapping>,
    after: &BTreeMap<String, v1::Mapping>,
    revision: u64,
) -> Result<(), Failure> {
    for (id, original) in before {
        let epoch = original.epoch + 2;
        // The rollback replaces the evidence and clears the move.
        let expected = |current: &v1::Mapping| v1::Mapping {
            epoch,
            revision,
            evidence: current.evidence,
            r#move: None,
            ..original.clone()
        };
        let current = after.get(id);
        check(current.is_some_and(|current| *current == expected(current)), || {
            format!(
                "device {id} was {original:?}, and is {current:?} after the rollback at revision {revision}"
            )
        })?;
    }
    Ok(())
}

/// Checks that the two changed members have their own outcomes, and that all others were rolled back.
async fn check_outcomes(
    cluster: &Client,
    done: &v1::Migration,
    removed: &str,
    moved: &str,
) -> Result<(), Failure> {
    let outcomes = done.outcomes.unwrap_or_default();
    let expected = v1::MemberOutcomes {
        rolled_back: u64::from(FLEET_SIZE) - 2,
        removed: 1,
        changed_elsewhere: 1,
        ..Default::default()
    };
    check(outcomes == expected, || format!("the outcomes are {outcomes:?}; expected {expected:?}"))?;
    let filter = vec![MemberOutcome::Removed, MemberOutcome::ChangedElsewhere];
    let listed = list_members(cluster, &done.name, filter).await?;
    let mut listed: Vec<_> =
        listed.iter().map(|member| (member.outcome(), member.device_id.as_str())).collect();
    listed.sort_unstable();
    let mut expected = [(MemberOutcome::Removed, removed), (MemberOutcome::ChangedElsewhere, moved)];
    expected.sort_unstable();
    check(listed == expected, || format!("the changed members are {listed:?}; expected {expected:?}"))
}
