//! Simulated devices go from test to production: first a canary, then all of them and their route. Then it is rolled back,
//! and everything is as it was, but for what somebody changed meanwhile.

use std::collections::BTreeMap;
use std::path::Path;

use berth_client::{Client, v1};
use berth_commands::failure::Failure;
use berth_commands::import::{Acks, ImportArgs, perform};
use berth_commands::options::Common;
use berth_commands::present;
use berth_commands::screen::Screen;
use v1::migration_spec::Population;
use v1::wave_size::Size;
use v1::{MemberOutcome, MigrationPhase as Phase};

use super::{AROUND, CALLERS, hub, reason, until, wait_for};
use crate::demo::asking::{Asking, Step};
use crate::demo::front_ends::FrontEnds;
use crate::demo::leader::Leader;
use crate::demo::{check, say};
use crate::testbed::azure::{
    FLEET_SIZE, PILOT_SCOPE, PROD_HUB, PROD_LINK, TEST_HUB, fleet_id, fleet_registration_id, write_fleet_file,
};
use crate::testbed::{EmulatedAzure, LocalCluster};

/// Devices of the canary.
const CANARY: u64 = 4;
/// The route that follows the devices.
const ROUTE: &str = "pilot.contoso.example";
/// The stamps that it turns between.
const STAMPS: [&str; 2] = ["test-1", "prod-1"];
/// The hub that somebody puts a device onto in the middle.
const ELSEWHERE: &str = "contoso-prod-1b.azure-devices.net";

/// Plays the act; returns how many devices the directory has gained.
pub(super) async fn play(
    common: &Common,
    dir: &Path,
    azure: &EmulatedAzure,
    cluster: &Client,
    nodes: &mut LocalCluster,
    front_ends: &FrontEnds,
    screen: &mut Screen,
) -> Result<u64, Failure> {
    import(common, dir, azure, cluster, nodes, screen).await?;
    let name = stage(cluster).await?;
    let waves = waves(cluster, &name).await?;
    let canary: Vec<&String> = waves.iter().filter(|(_, wave)| **wave == 0).map(|(id, _)| id).collect();
    let rest: Vec<&String> = waves.iter().filter(|(_, wave)| **wave == 1).map(|(id, _)| id).collect();
    let whole = canary.len() as u64 == CANARY && (canary.len() + rest.len()) as u64 == u64::from(FLEET_SIZE);
    let (Some(removed), Some(moved), true) = (rest.first(), rest.last(), whole) else {
        return Err(Failure::refused(format!("the waves are {waves:?}")));
    };
    let kept: Vec<String> = waves.keys().filter(|id| id != removed && id != moved).cloned().collect();
    wait_for("registration IDs are learned from DPS", async || {
        let found = mappings(cluster, &kept).await?;
        Ok(found.values().all(|mapping| mapping.registration_id == fleet_registration_id(&mapping.device_id)))
    })
    .await?;
    say(
        screen,
        &format!(
            "{FLEET_SIZE} simulated devices were imported without their registration IDs. Berth learned them from DPS: {moved} registers as {}.",
            fleet_registration_id(moved)
        ),
    )?;
    let before = mappings(cluster, &kept).await?;
    let asking = Asking::start(cluster, nodes, CALLERS, kept.clone()).await?;
    front_ends.call(&kept).await?;
    tokio::time::sleep(AROUND).await;

    // The canary: the directory first, then DPS, then the devices come.
    let request =
        v1::StartMigrationRequest { reason: reason("canary"), name: name.clone(), ..Default::default() };
    let canary_at = present::revision(cluster.start_migration(request).await?.header.as_ref());
    asking.acknowledge(canary_at);
    for id in &canary {
        wait_for("DPS is told of the canary", async || azure.is_enrolled_for(id, PROD_HUB).await).await?;
        azure.nudge(TEST_HUB, id).await?;
    }
    for id in &canary {
        wait_for("the canary answers in production", async || azure.is_reachable(PROD_HUB, id).await).await?;
    }
    say(
        screen,
        &format!(
            "DPS links hub {PROD_HUB} by its device host name. Berth wrote {PROD_LINK} to the enrollments."
        ),
    )?;

    // All of them and the route; the leader dies while it tells DPS, and somebody changes two devices.
    let request = v1::ReleaseWaveRequest {
        reason: reason("the canary is well"),
        name: name.clone(),
        wave: 1,
        ..Default::default()
    };
    let rest_at = present::revision(cluster.release_wave(request).await?.header.as_ref());
    asking.acknowledge(rest_at);
    let turned = route(cluster).await?;
    check(turned == (STAMPS[1].to_owned(), rest_at), || {
        format!("the route is {turned:?} where revision {rest_at} turned it to {}", STAMPS[1])
    })?;
    let leader = Leader::find(cluster, nodes).await?;
    nodes.kill(leader.at).await?;
    change(cluster, removed, moved).await?;

    let request =
        v1::RollBackMigrationRequest { reason: reason("a defect"), name: name.clone(), ..Default::default() };
    let back_at = present::revision(cluster.roll_back_migration(request).await?.header.as_ref());
    asking.acknowledge(back_at);
    nodes.restart(leader.at).await?;
    nodes.wait_ready(cluster).await?;
    let done = until(cluster, &name, |migration| migration.phase() == Phase::RolledBack).await?;
    tokio::time::sleep(AROUND).await;
    let told = asking.stop().await?;
    let counts = told.judge(|id| steps(&waves, id, (canary_at, rest_at, back_at)))?;
    let lookups: u64 = counts.values().sum();

    let turned = route(cluster).await?;
    check(turned == (STAMPS[0].to_owned(), back_at), || {
        format!("the route is {turned:?} where revision {back_at} turned it back to {}", STAMPS[0])
    })?;
    exact(&before, &mappings(cluster, &kept).await?, back_at)?;
    exceptions(cluster, &done, removed, moved).await?;
    for id in &canary {
        let told = azure.is_enrolled_for(id, TEST_HUB).await?;
        check(told, || format!("DPS was not told that {id} is back"))?;
        azure.nudge(PROD_HUB, id).await?;
    }
    for id in &kept {
        wait_for("all devices answer in test again", async || azure.is_reachable(TEST_HUB, id).await).await?;
    }
    let last = mappings(cluster, std::slice::from_ref(moved)).await?;
    let is_elsewhere = last.values().all(|mapping| mapping.hub == ELSEWHERE);
    check(is_elsewhere, || format!("{moved} was put onto {ELSEWHERE} and is {last:?}"))?;
    say(
        screen,
        &format!(
            "{FLEET_SIZE} simulated devices went from test to production: a canary of {CANARY} at revision {canary_at}, which registered anew and answered there, the others with the route {ROUTE} at {rest_at}; the leader, {}, was killed, {removed} removed and {moved} put elsewhere; rolled back at {back_at}, the {} others are exactly as they were, two epochs on, the two are listed as REMOVED and CHANGED_ELSEWHERE, all answer in test again, and {lookups} lookups meanwhile were right.",
            leader.name,
            kept.len()
        ),
    )?;
    Ok(u64::from(FLEET_SIZE) - 1)
}

/// The fleet, once it has registered, in the directory.
async fn import(
    common: &Common,
    dir: &Path,
    azure: &EmulatedAzure,
    cluster: &Client,
    nodes: &LocalCluster,
    screen: &mut Screen,
) -> Result<(), Failure> {
    for number in 0..FLEET_SIZE {
        wait_for("the fleet is connected", async || azure.is_reachable(TEST_HUB, &fleet_id(number)).await)
            .await?;
    }
    let scope = Some(azure.pilot_scope());
    let request = v1::CreateScopeRequest { reason: reason("a fleet"), scope, ..Default::default() };
    cluster.create_scope(request).await?;
    let file = dir.join("fleet.csv");
    write_fleet_file(&file, FLEET_SIZE)?;
    let common = Common { endpoints: nodes.addresses(), ..common.clone() };
    let summary = perform(&common, &ImportArgs::of_csv(file), &Acks::default(), screen).await?;
    check(summary["created"].as_u64() == Some(FLEET_SIZE.into()), || {
        format!("{} devices of {PILOT_SCOPE} were created where {FLEET_SIZE} are due", summary["created"])
    })
}

/// Writes the migration down and stages it; returns its name.
async fn stage(cluster: &Client) -> Result<String, Failure> {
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
    let request = v1::CreateMigrationRequest {
        reason: reason("it was tested"),
        spec: Some(spec),
        ..Default::default()
    };
    let name = cluster.create_migration(request).await?.migration.unwrap_or_default().name;
    let start =
        v1::StageMigrationStart { reason: reason("it was tested"), name: name.clone(), ..Default::default() };
    let (_, none) = tokio::sync::mpsc::channel(1);
    cluster.stage_migration(start, none, |_| ()).await?;
    let staged = until(cluster, &name, |migration| migration.phase() == Phase::Staged).await?;
    check(staged.population == u64::from(FLEET_SIZE), || {
        format!("{} of {FLEET_SIZE} devices were staged", staged.population)
    })?;
    Ok(name)
}

/// The wave of each member.
async fn waves(cluster: &Client, name: &str) -> Result<BTreeMap<String, u32>, Failure> {
    let members = members(cluster, name, Vec::new()).await?;
    Ok(members.into_iter().map(|member| (member.device_id, member.wave)).collect())
}

async fn members(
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

/// Everything that is known of each of these devices.
async fn mappings(cluster: &Client, ids: &[String]) -> Result<BTreeMap<String, v1::Mapping>, Failure> {
    let mut mappings = BTreeMap::new();
    for id in ids {
        let device = Some(v1::get_request::Device::DeviceId(id.clone()));
        let request = v1::GetRequest { device, consistency: berth_client::linearizable() };
        let mapping = cluster.get(request).await?.mapping.unwrap_or_default();
        mappings.insert(id.clone(), mapping);
    }
    Ok(mappings)
}

/// The stamp that the route leads to, and the revision of its last turn.
async fn route(cluster: &Client) -> Result<(String, u64), Failure> {
    let route = cluster.lookup_route(ROUTE, berth_client::linearizable()).await?;
    Ok((route.stamp, route.revision))
}

/// What somebody does to two members in the middle.
async fn change(cluster: &Client, removed: &str, moved: &str) -> Result<(), Failure> {
    let request =
        v1::RemoveRequest { reason: reason("scrapped"), device_id: removed.to_owned(), ..Default::default() };
    cluster.remove(request).await?;
    let assignment =
        v1::DeviceAssignment { device_id: moved.to_owned(), hub: ELSEWHERE.to_owned(), ..Default::default() };
    let request =
        v1::AssignRequest { reason: reason("sold"), assignment: Some(assignment), ..Default::default() };
    cluster.assign(request).await?;
    Ok(())
}

/// The changes of a device that nobody but the migration changed.
fn steps(
    waves: &BTreeMap<String, u32>,
    id: &str,
    (canary, rest, back): (u64, u64, u64),
) -> Vec<Step<'static>> {
    let there = if waves.get(id) == Some(&0) { canary } else { rest };
    vec![(there, PROD_HUB), (back, TEST_HUB)]
}

/// Every device that nobody else changed is as it was, two flips on.
fn exact(
    before: &BTreeMap<String, v1::Mapping>,
    after: &BTreeMap<String, v1::Mapping>,
    revision: u64,
) -> Result<(), Failure> {
    for (id, was) in before {
        let epoch = was.epoch + 2;
        // What evidence and the move tell is of the rollback.
        let due = |is: &v1::Mapping| v1::Mapping {
            epoch,
            revision,
            evidence: is.evidence,
            r#move: None,
            ..was.clone()
        };
        let is = after.get(id);
        check(is.is_some_and(|is| *is == due(is)), || {
            format!("device {id} was {was:?}, and is {is:?} after the rollback at revision {revision}")
        })?;
    }
    Ok(())
}

/// The two that somebody changed are listed, each as what it is; all others are back.
async fn exceptions(
    cluster: &Client,
    done: &v1::Migration,
    removed: &str,
    moved: &str,
) -> Result<(), Failure> {
    let outcomes = done.outcomes.unwrap_or_default();
    let due = v1::MemberOutcomes {
        rolled_back: u64::from(FLEET_SIZE) - 2,
        removed: 1,
        changed_elsewhere: 1,
        ..Default::default()
    };
    check(outcomes == due, || format!("the outcomes are {outcomes:?} where {due:?} are due"))?;
    let asked = vec![MemberOutcome::Removed, MemberOutcome::ChangedElsewhere];
    let listed = members(cluster, &done.name, asked).await?;
    let mut listed: Vec<_> =
        listed.iter().map(|member| (member.outcome(), member.device_id.as_str())).collect();
    listed.sort_unstable();
    let mut due = [(MemberOutcome::Removed, removed), (MemberOutcome::ChangedElsewhere, moved)];
    due.sort_unstable();
    check(listed == due, || format!("{listed:?} are listed where {due:?} are due"))
}
