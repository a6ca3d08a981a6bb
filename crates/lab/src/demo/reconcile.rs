//! Reconciliation with the emulated Azure: a read-through, concurrent reports, a DPS outage and a sweep.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_client::{Client, v1};
use berth_commands::failure::Failure;
use berth_commands::import::{AckIntervals, ImportArgs, import_file};
use berth_commands::options::GlobalArgs;
use berth_emulator::Command;
use indicatif::HumanCount;
use tokio::task::JoinSet;

use super::steps::{Steps, check};
use super::topology::check_device_count;
use crate::testbed::azure::{
    FIELD_DPS, FIELD_HUB_1, FIELD_HUB_2, FIELD_SCOPE, MethodOutcome, QUERY_LAG, device_id, write_field_file,
};
use crate::testbed::{EmulatedAzure, LocalCluster, TIMEOUT, client};

/// Devices registered with DPS at the start.
const DEVICES: u32 = 2_000;
/// Callers that report one device at the same time.
const REPORTERS: usize = 1_000;
/// Device that is found by read-through.
const UNKNOWN: u32 = 0;
/// Device that moves and is then reported by all reporters.
const MOVED: u32 = 7;
const MOVED_IN_OUTAGE: u32 = 8;
/// Devices that move and are never reported.
const UNREPORTED: Range<u32> = 100..112;
/// Number of devices that register and are never looked up.
const NEW_DEVICES: u32 = 3;
/// Device whose hub identity is deleted.
const DELETED: u32 = 200;
/// Device that was just assigned to the other hub and has not registered there yet.
const ASSIGNED: u32 = 201;
const SWEEP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Minimum delay before an unverified report is repeated.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);

/// Returns the number of devices added to the directory.
pub(super) async fn run(
    common: &GlobalArgs,
    dir: &Path,
    azure: &EmulatedAzure,
    cluster: &Client,
    nodes: &LocalCluster,
    steps: &mut Steps<'_>,
) -> Result<u64, Failure> {
    read_through(azure, cluster, steps).await?;
    import(common, dir, steps).await?;
    report_concurrently(azure, cluster, nodes, steps).await?;
    survive_outage(azure, cluster, steps).await?;
    steps.begin("Compare all devices with Azure and repair unreported moves");
    let repaired = run_sweep(azure, cluster).await?;
    let total = u64::from(DEVICES + NEW_DEVICES);
    let moved = (UNREPORTED.len() + [MOVED, MOVED_IN_OUTAGE, ASSIGNED].len()) as u64;
    check_device_count(cluster, FIELD_HUB_1, total - moved).await?;
    check_device_count(cluster, FIELD_HUB_2, moved).await?;
    steps.pass(repaired, "repaired")?;
    Ok(total)
}

async fn read_through(azure: &EmulatedAzure, cluster: &Client, steps: &mut Steps<'_>) -> Result<(), Failure> {
    steps.begin("Find an unknown device by asking DPS");
    azure.seed(0, DEVICES).await?;
    let request = v1::CreateScopeRequest {
        reason: "demo".to_owned(),
        scope: Some(azure.field_scope()),
        ..Default::default()
    };
    cluster.create_scope(request).await?;

    let (id, before) = (device_id(UNKNOWN), azure.dps_queries());
    let started = Instant::now();
    let found = look_up(cluster, &id).await?;
    let queries = azure.dps_queries() - before;
    check(found.hub == FIELD_HUB_1 && queries == 1, || {
        format!("found {id} on {} with {queries} DPS queries; expected {FIELD_HUB_1} and 1", found.hub)
    })?;
    steps.pass_duration(started.elapsed(), "")
}

async fn import(common: &GlobalArgs, dir: &Path, steps: &mut Steps<'_>) -> Result<(), Failure> {
    steps.begin("Import the other DPS devices from a CSV file");
    let file = dir.join("field.csv");
    write_field_file(&file, DEVICES)?;
    let summary =
        import_file(common, &ImportArgs::from_csv(file), &AckIntervals::default(), steps.screen).await?;
    let created = summary.created;
    check(created == u64::from(DEVICES) - 1, || {
        format!("the import created {created} devices; expected {}", DEVICES - 1)
    })?;
    steps.pass(created, "devices")
}

/// Moves a device in Azure only. Concurrent reports must share one DPS query and all return the new hub.
async fn report_concurrently(
    azure: &EmulatedAzure,
    cluster: &Client,
    nodes: &LocalCluster,
    steps: &mut Steps<'_>,
) -> Result<(), Failure> {
    steps.begin(format!(
        "Repair a stale mapping that {} clients report at once",
        HumanCount(REPORTERS as u64)
    ));
    let id = device_id(MOVED);
    azure.move_and_connect(&id).await?;
    let old = look_up(cluster, &id).await?;
    check(old.hub == FIELD_HUB_1, || format!("device {id} is already on {} before any report", old.hub))?;
    let outcome = azure.call_method(&old.hub, &id).await?;
    check(outcome == MethodOutcome::NotFound, || {
        format!("{id} has moved but still responds at {FIELD_HUB_1}")
    })?;

    let term = cluster.status(v1::StatusRequest {}).await?.term;
    let before = azure.dps_queries();
    let report = Arc::new(not_found_report(&id, &old));
    let mut reporters = JoinSet::new();
    let clients = nodes.addresses().into_iter().map(|address| client(&[address]));
    let clients = clients.collect::<Result<Vec<_>, _>>()?;
    for client in clients.iter().cycle().take(REPORTERS) {
        let (client, report) = (client.clone(), Arc::clone(&report));
        reporters.spawn(async move {
            let response = client.report((*report).clone()).await?;
            retry_report(&client, &report, response).await
        });
    }
    while let Some(response) = reporters.join_next().await {
        let response = response.map_err(|e| Failure::refused(format!("a reporter task failed: {e}")))??;
        let is_repaired = matches!(&response.result, Some(v1::report_response::Result::Found(found))
            if found.hub == FIELD_HUB_2 && found.epoch == old.epoch + 1);
        check(is_repaired, || format!("unexpected response to a report of {id}: {response:?}"))?;
    }
    let queries = azure.dps_queries() - before;
    // On a busy machine the leader can change, and the new leader sends its own query.
    let leader_changed = cluster.status(v1::StatusRequest {}).await?.term != term;
    check(queries == 1 || leader_changed && queries > 1, || {
        format!("{REPORTERS} reports of {id} caused {queries} DPS queries; expected 1")
    })?;
    let outcome = azure.call_method(FIELD_HUB_2, &id).await?;
    check(outcome == MethodOutcome::Responded, || format!("{id} does not respond at {FIELD_HUB_2}"))?;
    steps.pass(queries, if queries == 1 { "DPS query" } else { "DPS queries" })
}

async fn survive_outage(
    azure: &EmulatedAzure,
    cluster: &Client,
    steps: &mut Steps<'_>,
) -> Result<(), Failure> {
    steps.begin("Keep serving lookups while DPS is down");
    let id = device_id(MOVED_IN_OUTAGE);
    azure.move_and_connect(&id).await?;
    let outage = |out| azure.command(Command::Outage { service: FIELD_DPS.to_owned(), out });
    outage(true).await?;
    let old = look_up(cluster, &id).await?;
    let response = cluster.report(not_found_report(&id, &old)).await?;
    let is_unchanged = matches!(&response.result, Some(v1::report_response::Result::Found(found))
        if found.hub == old.hub && found.epoch == old.epoch);
    check(is_unchanged && response.finding() == v1::ReportFinding::NotVerified, || {
        format!("unexpected response to a report of {id} during the outage: {response:?}")
    })?;
    let ids: Vec<String> = (0..DEVICES).map(device_id).collect();
    let request = v1::BatchLookupRequest { device_ids: ids, ..Default::default() };
    let hub_numbers = cluster.batch_lookup(request).await?.hub_numbers;
    let with_hub = hub_numbers.iter().filter(|hub| **hub != 0).count();
    check(with_hub == hub_numbers.len() && hub_numbers.len() == DEVICES as usize, || {
        format!("only {with_hub} of {DEVICES} devices have a hub during the outage")
    })?;
    steps.pass(with_hub as u64, "devices")?;

    steps.begin("Repair a stale mapping when DPS is back");
    outage(false).await?;
    let response = retry_report(cluster, &not_found_report(&id, &old), response).await?;
    let is_repaired = matches!(&response.result, Some(v1::report_response::Result::Found(found))
        if found.hub == FIELD_HUB_2 && found.epoch == old.epoch + 1);
    check(is_repaired, || format!("unexpected response to a report of {id} after the outage: {response:?}"))?;
    steps.pass_timed()
}

/// Creates four kinds of mismatch and runs a sweep. Returns the number of repaired mappings.
///
/// The sweep must repair the moves, adopt the new devices and retire the deleted one. It must only list the
/// recent assignment as drift.
async fn run_sweep(azure: &EmulatedAzure, cluster: &Client) -> Result<u64, Failure> {
    for number in UNREPORTED {
        azure.move_device(&device_id(number)).await?;
    }
    azure.seed(DEVICES, NEW_DEVICES).await?;
    azure.delete_identity(FIELD_HUB_1, &device_id(DELETED)).await?;
    let assignment = v1::DeviceAssignment {
        device_id: device_id(ASSIGNED),
        hub: FIELD_HUB_2.to_owned(),
        ..Default::default()
    };
    let request =
        v1::AssignRequest { reason: "demo".to_owned(), assignment: Some(assignment), ..Default::default() };
    cluster.assign(request).await?;
    // A sweep misses changes that the hubs' query results do not show yet.
    tokio::time::sleep(QUERY_LAG).await;

    let started = Instant::now();
    // Sweep only this scope, because the hubs of the imported export file are not emulated.
    let request = v1::StartSweepRequest {
        reason: "demo".to_owned(),
        scope: FIELD_SCOPE.to_owned(),
        ..Default::default()
    };
    cluster.start_sweep(request.clone()).await?;
    let mut was_restarted = false;
    let sweep = loop {
        let sweep = cluster.sweep().await?.sweep.unwrap_or_default();
        match sweep.state() {
            _ if started.elapsed() > SWEEP_TIMEOUT => break sweep,
            v1::SweepState::Running => {}
            // On a busy machine the leader can change, which loses the sweep. A new sweep does the rest.
            v1::SweepState::Unspecified => {
                was_restarted = true;
                cluster.start_sweep(request.clone()).await?;
            }
            _ => break sweep,
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    let stale = UNREPORTED.chain([DELETED]).count() as u64;
    let mut found: Vec<_> = sweep.found.iter().map(|found| (found.class(), found.count)).collect();
    found.retain(|(_, count)| *count > 0);

    let done = (sweep.repaired, sweep.adopted);
    let is_correct = sweep.state() == v1::SweepState::Completed
        && (done == (stale, u64::from(NEW_DEVICES))
            || was_restarted && done.0 <= stale && done.1 <= u64::from(NEW_DEVICES))
        && found == [(v1::DriftClass::Pending, 1)];
    check(is_correct, || format!("the sweep ended with {sweep:?}"))?;
    let assigned = look_up(cluster, &device_id(ASSIGNED)).await?;
    check(assigned.hub == FIELD_HUB_2, || {
        format!("the sweep undid the recent assignment of {}", device_id(ASSIGNED))
    })?;
    Ok(sweep.repaired)
}

async fn look_up(cluster: &Client, id: &str) -> Result<v1::LookupResult, Failure> {
    match cluster.lookup(id, berth_client::linearizable()).await?.result {
        Some(v1::lookup_response::Result::Found(found)) => Ok(found),
        other => Err(Failure::refused(format!("unexpected lookup result for {id}: {other:?}"))),
    }
}

/// Repeats a report until it is verified, honouring `retry_after` as a gateway does. Returns the last
/// response.
async fn retry_report(
    cluster: &Client,
    report: &v1::ReportRequest,
    mut response: v1::ReportResponse,
) -> Result<v1::ReportResponse, Failure> {
    let is_unverified = |response: &v1::ReportResponse| match response.finding() {
        v1::ReportFinding::NotVerified => true,
        // The mapping is unchanged, so the leader that was verifying it has stepped down.
        v1::ReportFinding::Stale => {
            matches!(&response.result, Some(v1::report_response::Result::Found(found))
            if found.epoch == report.epoch)
        }
        _ => false,
    };
    let started = Instant::now();
    while is_unverified(&response) && started.elapsed() < TIMEOUT {
        let delay = response.retry_after.map(|after| Duration::try_from(after).unwrap_or_default());
        tokio::time::sleep(delay.unwrap_or_default().clamp(RETRY_DELAY_MIN, TIMEOUT)).await;
        response = cluster.report(report.clone()).await?;
    }
    Ok(response)
}

fn not_found_report(id: &str, mapping: &v1::LookupResult) -> v1::ReportRequest {
    v1::ReportRequest {
        device_id: id.to_owned(),
        hub: mapping.hub.clone(),
        epoch: mapping.epoch,
        observation: v1::HubObservation::NotFound.into(),
    }
}
