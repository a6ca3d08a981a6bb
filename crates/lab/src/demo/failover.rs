//! Kills the leader under load, then restarts it.
//!
//! A writer moves one device back and forth while a reader looks it up on the other nodes. No acknowledged
//! write may be lost, and the epoch must never fall.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use berth_client::{Client, Error, v1};
use berth_commands::failure::Failure;
use berth_commands::present;
use parking_lot::Mutex;

use super::export_file::{device_id, is_disabled};
use super::leader::Leader;
use super::steps::{Steps, check};
use super::topology::{PREFIX, SOURCE_HUB, SPARE_HUB};
use crate::testbed::{LocalCluster, TIMEOUT, client};

/// How long the load runs before the kill and after recovery.
const LOAD_MARGIN: Duration = Duration::from_millis(700);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Default)]
struct FailoverState {
    stop: AtomicBool,
    /// Epoch of the last acknowledged write.
    acknowledged: AtomicU64,
    killed: Mutex<Option<Instant>>,
    /// Time from the kill to the first successful write.
    first_write: Mutex<Option<Duration>>,
    first_lookup: Mutex<Option<Duration>>,
}

impl FailoverState {
    fn is_stopped(&self) -> bool {
        self.stop.load(Ordering::SeqCst)
    }

    /// Records the first success of a call that began after the kill.
    fn record_success(&self, call_started: Instant, first: &Mutex<Option<Duration>>) {
        if let Some(killed) = *self.killed.lock()
            && call_started >= killed
        {
            first.lock().get_or_insert_with(|| killed.elapsed());
        }
    }
}

pub(super) async fn run(
    cluster: &Client,
    nodes: &mut LocalCluster,
    steps: &mut Steps<'_>,
) -> Result<(), Failure> {
    steps.begin("Kill the leader under load and lose no acknowledged write");
    let devices = cluster.status(v1::StatusRequest {}).await?.devices;
    let Leader { index, name, address } = Leader::find(cluster, nodes).await?;
    let others: Vec<String> = nodes.addresses().into_iter().filter(|other| *other != address).collect();

    // The batch move did not include the end of the file, so this device is on the source hub.
    let enabled = (0..devices).rev().find(|number| !is_disabled(*number)).unwrap_or(0);
    let id = device_id(enabled, PREFIX);
    let initial = get_mapping(cluster, &id).await?;
    let state = Arc::new(FailoverState::default());
    state.acknowledged.store(initial.epoch, Ordering::SeqCst);
    let writer =
        tokio::spawn(run_writer(client(&nodes.addresses())?, id.clone(), initial, Arc::clone(&state)));
    let reader = tokio::spawn(run_reader(client(&others)?, id.clone(), Arc::clone(&state)));

    tokio::time::sleep(LOAD_MARGIN).await;
    *state.killed.lock() = Some(Instant::now());
    nodes.kill(index).await?;
    let started = Instant::now();
    while state.first_write.lock().is_none() || state.first_lookup.lock().is_none() {
        if writer.is_finished() || reader.is_finished() || started.elapsed() > TIMEOUT {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    tokio::time::sleep(LOAD_MARGIN).await;
    state.stop.store(true, Ordering::SeqCst);
    let task_error = |e: tokio::task::JoinError| Failure::refused(format!("a caller task failed: {e}"));
    writer.await.map_err(task_error)??;
    reader.await.map_err(task_error)??;
    let (write, lookup) = (*state.first_write.lock(), *state.first_lookup.lock());
    let (Some(write), Some(lookup)) = (write, lookup) else {
        return Err(Failure::refused(format!(
            "writes or lookups did not resume within {TIMEOUT:?} of the kill"
        )));
    };
    let last = get_mapping(cluster, &id).await?;
    let acknowledged = state.acknowledged.load(Ordering::SeqCst);
    check(last.epoch == acknowledged, || {
        format!("device {id} is at epoch {}, but epoch {acknowledged} was acknowledged", last.epoch)
    })?;
    steps.pass_duration(write.max(lookup), "to recover")?;

    steps.begin("Restart that node and read the writes it missed");
    nodes.restart(index).await?;
    nodes.wait_ready(cluster).await?;
    let restarted = client(std::slice::from_ref(&address))?;
    let response = restarted.lookup(&id, berth_client::linearizable()).await?;
    let epoch = match &response.result {
        Some(v1::lookup_response::Result::Found(found)) => found.epoch,
        _ => 0,
    };
    check(epoch == acknowledged, || {
        format!("{name} returned epoch {epoch} after its restart; expected {acknowledged}")
    })?;
    // Later steps expect the device on its original hub.
    assign(cluster, &id, SOURCE_HUB, acknowledged).await?;
    steps.pass_timed()
}

async fn get_mapping(cluster: &Client, id: &str) -> Result<v1::Mapping, Failure> {
    let device = Some(v1::get_request::Device::DeviceId(id.to_owned()));
    let response = cluster.get(v1::GetRequest { device, consistency: berth_client::linearizable() }).await?;
    response.mapping.ok_or_else(|| Failure::refused(format!("device {id} has no mapping")))
}

async fn assign(client: &Client, id: &str, hub: &str, epoch: u64) -> Result<u64, Failure> {
    let condition = Some(v1::precondition::Condition::Epoch(epoch));
    let assignment = v1::DeviceAssignment {
        device_id: id.to_owned(),
        hub: hub.to_owned(),
        precondition: Some(v1::Precondition { condition }),
        ..Default::default()
    };
    let request =
        v1::AssignRequest { reason: "demo".to_owned(), assignment: Some(assignment), ..Default::default() };
    Ok(client.assign(request).await?.epoch)
}

/// Moves the device back and forth. Each write requires the epoch of the previous one.
async fn run_writer(
    client: Client,
    id: String,
    initial: v1::Mapping,
    state: Arc<FailoverState>,
) -> Result<(), Failure> {
    let (mut epoch, mut hub) = (initial.epoch, initial.hub);
    while !state.is_stopped() {
        let next = if hub == SPARE_HUB { SOURCE_HUB } else { SPARE_HUB };
        let call_started = Instant::now();
        let written = assign(&client, &id, next, epoch).await?;
        check(written == epoch + 1, || format!("a write went from epoch {epoch} to {written}"))?;
        (epoch, hub) = (written, next.to_owned());
        state.acknowledged.store(epoch, Ordering::SeqCst);
        state.record_success(call_started, &state.first_write);
    }
    Ok(())
}

/// Checks that each lookup reflects every write acknowledged before it began.
async fn run_reader(client: Client, id: String, state: Arc<FailoverState>) -> Result<(), Failure> {
    let mut newest = 0;
    while !state.is_stopped() {
        let (call_started, min_epoch) = (Instant::now(), state.acknowledged.load(Ordering::SeqCst));
        let response = match client.lookup(&id, berth_client::linearizable()).await {
            Ok(response) => response,
            Err(error @ (Error::Refused { .. } | Error::Unavailable { .. })) if error.is_unavailable() => {
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        let revision = present::revision(response.header.as_ref());
        let Some(v1::lookup_response::Result::Found(found)) = response.result else {
            return Err(Failure::refused(format!("device {id} has no hub at revision {revision}")));
        };
        check(found.epoch >= min_epoch.max(newest), || {
            format!("a lookup saw epoch {} after {} was acknowledged", found.epoch, min_epoch.max(newest))
        })?;
        newest = found.epoch;
        state.record_success(call_started, &state.first_lookup);
    }
    Ok(())
}
