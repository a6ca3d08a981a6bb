//! Records lookups on every node while devices move, and verifies them afterwards.
//!
//! A response's revision determines the hub and epoch that it must contain.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use berth_client::{Client, v1};
use berth_commands::failure::Failure;
use berth_commands::present;
use tokio::task::JoinSet;

use super::steps::check;
use crate::testbed::{LocalCluster, client};

/// Each caller stops after this many records, which bounds memory.
const RECORDS_MAX: usize = 200_000;
/// The limit of one batch call.
pub(super) const DEVICES_MAX: usize = 10_000;

/// A device's mapping when recording began.
#[derive(Debug, Clone)]
struct InitialMapping {
    id: String,
    hub: String,
    epoch: u64,
}

/// The revision of a move and the device's new hub.
pub(super) type HubChange<'a> = (u64, &'a str);

#[derive(Debug, Clone)]
struct LookupRecord {
    /// Index into the recorded devices.
    device: usize,
    revision: u64,
    epoch: u64,
    hub: Arc<str>,
    /// The latest acknowledged revision when the lookup began.
    min_revision: u64,
}

pub(super) struct LookupRecorder {
    devices: Arc<Vec<InitialMapping>>,
    state: Arc<RecorderState>,
    callers: JoinSet<Result<Vec<LookupRecord>, Failure>>,
}

#[derive(Default)]
struct RecorderState {
    acknowledged: AtomicU64,
    stop: AtomicBool,
    unavailable: AtomicU64,
}

pub(super) struct LookupHistory {
    devices: Arc<Vec<InitialMapping>>,
    records: Vec<LookupRecord>,
    /// Lookups that failed because the node was unavailable.
    pub(super) unavailable: u64,
}

impl LookupRecorder {
    /// Starts callers on every node. Each looks up random devices from `ids`.
    pub(super) async fn start(
        cluster: &Client,
        nodes: &LocalCluster,
        callers_per_node: usize,
        ids: Vec<String>,
    ) -> Result<Self, Failure> {
        let request = v1::BatchLookupRequest { device_ids: ids.clone(), ..Default::default() };
        let found = cluster.batch_lookup(request).await?;
        let hub = |number: &u32| {
            let index = (*number as usize).checked_sub(1);
            index.and_then(|index| found.hubs.get(index)).map(|hub| hub.hub.clone()).unwrap_or_default()
        };
        let columns = found.hub_numbers.iter().zip(&found.epochs);
        let devices = ids.into_iter().zip(columns).map(|(id, (number, epoch))| InitialMapping {
            id,
            hub: hub(number),
            epoch: *epoch,
        });
        let devices: Arc<Vec<InitialMapping>> = Arc::new(devices.collect());
        check(!devices.is_empty() && devices.iter().all(|device| !device.hub.is_empty()), || {
            "cannot record lookups: the device list is empty or a device has no hub".to_owned()
        })?;
        let state = Arc::new(RecorderState::default());
        let mut callers = JoinSet::new();
        for address in nodes.addresses() {
            let client = client(&[address])?;
            for _ in 0..callers_per_node {
                callers.spawn(record_lookups(client.clone(), Arc::clone(&devices), Arc::clone(&state)));
            }
        }
        Ok(Self { devices, state, callers })
    }

    /// Records an acknowledged write. Lookups that begin later must return at least this revision.
    pub(super) fn acknowledge(&self, revision: u64) {
        self.state.acknowledged.fetch_max(revision, Ordering::SeqCst);
    }

    /// Stops the callers and waits for their last responses.
    pub(super) async fn stop(mut self) -> Result<LookupHistory, Failure> {
        self.state.stop.store(true, Ordering::SeqCst);
        let mut records = Vec::new();
        while let Some(result) = self.callers.join_next().await {
            let result = result.map_err(|e| Failure::refused(format!("a caller task failed: {e}")))??;
            records.extend(result);
        }
        let unavailable = self.state.unavailable.load(Ordering::SeqCst);
        Ok(LookupHistory { devices: self.devices, records, unavailable })
    }
}

impl LookupHistory {
    /// Verifies the history of devices that moved once. Requires lookups both before and after a move.
    pub(super) fn verify_single_move<'a>(
        &self,
        changes: impl Fn(&str) -> Vec<HubChange<'a>>,
    ) -> Result<(), Failure> {
        let counts = self.verify(changes)?;
        let [before, after] = [0, 1].map(|applied| counts.get(&applied).copied().unwrap_or(0));
        check(before > 0 && after > 0, || {
            format!("expected lookups before and after the move; got {before} and {after}")
        })
    }

    /// Checks every record against `changes`, which returns a device's moves in revision order.
    /// Returns the number of records by how many moves they reflect.
    pub(super) fn verify<'a>(
        &self,
        changes: impl Fn(&str) -> Vec<HubChange<'a>>,
    ) -> Result<BTreeMap<usize, u64>, Failure> {
        let changes: Vec<Vec<HubChange<'a>>> =
            self.devices.iter().map(|device| changes(&device.id)).collect();
        let mut counts: BTreeMap<usize, u64> = BTreeMap::new();
        for record in &self.records {
            let (Some(device), Some(changes)) = (self.devices.get(record.device), changes.get(record.device))
            else {
                continue;
            };
            let applied = changes.iter().take_while(|(revision, _)| *revision <= record.revision).count();
            let last_change = applied.checked_sub(1).and_then(|last| changes.get(last));
            let hub = last_change.map_or(device.hub.as_str(), |(_, hub)| hub);
            let epoch = device.epoch + applied as u64;
            let is_correct =
                *record.hub == *hub && record.epoch == epoch && record.revision >= record.min_revision;
            check(is_correct, || {
                format!("wrong lookup result {record:?} for {device:?}; expected {hub} at epoch {epoch}")
            })?;
            *counts.entry(applied).or_default() += 1;
        }
        Ok(counts)
    }
}

async fn record_lookups(
    client: Client,
    devices: Arc<Vec<InitialMapping>>,
    state: Arc<RecorderState>,
) -> Result<Vec<LookupRecord>, Failure> {
    let mut records = Vec::new();
    let mut latest_epochs: BTreeMap<usize, u64> = BTreeMap::new();
    let mut hubs: Vec<Arc<str>> = Vec::new();
    while !state.stop.load(Ordering::SeqCst) && records.len() < RECORDS_MAX {
        let device = rand::random_range(0..devices.len());
        let Some(InitialMapping { id, .. }) = devices.get(device) else { continue };
        let min_revision = state.acknowledged.load(Ordering::SeqCst);
        let response = match client.lookup(id, berth_client::linearizable()).await {
            Ok(response) => response,
            // The demo killed this node and has not restarted it yet.
            Err(error) if error.is_unavailable() => {
                state.unavailable.fetch_add(1, Ordering::SeqCst);
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        let revision = present::revision(response.header.as_ref());
        let Some(v1::lookup_response::Result::Found(found)) = response.result else {
            return Err(Failure::refused(format!("device {id} has no hub at revision {revision}")));
        };
        let last = latest_epochs.insert(device, found.epoch).unwrap_or(0);
        check(found.epoch >= last, || format!("the epoch of {id} fell from {last} to {}", found.epoch))?;
        let hub = match hubs.iter().find(|hub| ***hub == *found.hub) {
            Some(hub) => Arc::clone(hub),
            None => {
                let hub: Arc<str> = found.hub.into();
                hubs.push(Arc::clone(&hub));
                hub
            }
        };
        records.push(LookupRecord { device, revision, epoch: found.epoch, hub, min_revision });
    }
    Ok(records)
}
