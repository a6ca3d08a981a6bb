//! Load on devices that also exist in the emulator: handovers with pauses and rollbacks, and concurrent
//! writes, removals, reports and allocation hook calls.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use berth_proto::v1;
use berth_proto::v1::device_service_client::DeviceServiceClient;
use berth_proto::v1::lookup_service_client::LookupServiceClient;
use rand::RngExt;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::transport::Channel;

use super::caller::{device_id, hub_name, observed_mapping};
use super::cut_over::{FromChannel, MigrationClient, new_request_id};
use super::{AZURE_DEVICES, DEVICES, DRAIN_TIMEOUT, HUBS, LoadWorker, Ordering, RETRY_DELAY, read_at};
use crate::azure::{Azure, HOOK_CODE, SCOPE};
use crate::history::{Device, Hub, NO_HUB, ObservedMapping, Op, OpKind, OpOutcome, REMOVED};
use crate::process::Cluster;

/// Maximum attempts to look up a removed device, which can trigger a read-through.
const LOOKUP_ATTEMPTS: u32 = 40;
/// Timeout of an allocation hook call.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
const RESPONSE_BYTES_MAX: u64 = 4_096;

type DeviceClient = DeviceServiceClient<Channel>;

/// Returns the host names of the load's hubs.
pub fn hubs() -> Vec<String> {
    (0..HUBS).map(hub_name).collect()
}

pub(super) struct HandoverState {
    azure: Arc<Azure>,
    /// Where each node serves the allocation hook.
    hooks: Vec<SocketAddr>,
    completed: AtomicU64,
    rolled_back: AtomicU64,
    removed: AtomicU64,
    reported: AtomicU64,
    allocated: AtomicU64,
}

#[derive(Debug, Clone, Copy, Default)]
pub struct HandoverStats {
    /// Handovers that were completed.
    pub completed: u64,
    /// Handovers that were rolled back.
    pub rolled_back: u64,
    /// Devices that were removed and created again.
    pub removed: u64,
    /// Successful reports.
    pub reported: u64,
    /// Successful allocation hook calls.
    pub allocated: u64,
}

impl HandoverState {
    pub(super) fn new(cluster: &Cluster, azure: Arc<Azure>) -> Self {
        let hooks = cluster.nodes().iter().map(|node| node.http).collect();
        let [completed, rolled_back, removed, reported, allocated] = <[AtomicU64; 5]>::default();
        Self { azure, hooks, completed, rolled_back, removed, reported, allocated }
    }

    pub(super) fn handover_stats(&self) -> HandoverStats {
        let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
        HandoverStats {
            completed: read(&self.completed),
            rolled_back: read(&self.rolled_back),
            removed: read(&self.removed),
            reported: read(&self.reported),
            allocated: read(&self.allocated),
        }
    }
}

impl LoadWorker {
    fn handover(&self) -> &HandoverState {
        self.shared.handover.as_ref().expect("this role requires `start_with_handovers`")
    }

    fn random_node(&mut self) -> usize {
        self.random.random_range(0..self.shared.endpoints.len())
    }

    fn random_hub(&mut self) -> Hub {
        self.random.random_range(0..HUBS)
    }

    /// Adds the emulator's scope and devices to the directory.
    pub(super) async fn create_azure_devices(&mut self) {
        let hub = |name| v1::DesiredHub {
            name,
            tier: Some(v1::HubTier::S1 as i32),
            units: Some(1),
            ..Default::default()
        };
        let scope = v1::DesiredScope { read_through: Some(true), ..self.handover().azure.scope() };
        let hubs = hubs().into_iter().map(hub).collect();
        self.caller.apply(v1::DesiredTopology { hubs, scopes: vec![scope], ..Default::default() }).await;
        let items = (DEVICES..DEVICES + AZURE_DEVICES).map(|device| (device, 0)).collect();
        assert!(self.assign_in_scope(items).await.is_some(), "cannot create the emulator's devices");
    }

    /// Creates or updates devices in the emulator's scope. Returns the revision.
    async fn assign_in_scope(&mut self, items: Vec<(Device, Hub)>) -> Option<u64> {
        let assignment = |(device, hub): &(Device, Hub)| v1::DeviceAssignment {
            device_id: device_id(*device),
            hub: hub_name(*hub),
            scope: SCOPE.to_owned(),
            status: v1::MappingStatus::Assigned as i32,
            ..Default::default()
        };
        let assignments = items.iter().map(assignment).collect();
        let request =
            v1::BatchAssignRequest { request_id: new_request_id(), items: assignments, ..Default::default() };
        let invoked_ns = self.now_ns();
        let response = self.call_with_retry(|mut client: DeviceClient| {
            let request = request.clone();
            async move { client.batch_assign(request).await }
        });
        let revision = response.await.and_then(|response| response.header).map(|header| header.revision);
        self.record_write(invoked_ns, items, revision);
        revision
    }

    fn record_write(&mut self, invoked_ns: u64, items: Vec<(Device, Hub)>, revision: Option<u64>) {
        let (outcome, returned_ns) = match revision {
            Some(revision) => (OpOutcome::Accepted { revision }, self.now_ns()),
            None => (OpOutcome::Unknown, u64::MAX),
        };
        self.ops.push(Op {
            invoked_ns,
            returned_ns,
            kind: OpKind::Write { items, if_changed_in: None, outcome },
        });
    }

    /// Runs one handover. During it, one member is reassigned and another is removed.
    pub(super) async fn run_handover(&mut self, devices: &[Device]) {
        let Some((_, before)) = self.look_up_with_retry(devices).await else { return };
        let sources: Vec<(Device, Hub)> =
            devices.iter().zip(before).filter_map(|(device, seen)| Some((*device, seen?.hub))).collect();
        // Make Azure match the directory. A nudge reaches a device only at its mapped hub.
        let placements = sources.iter().map(|(device, hub)| (device_id(*device), hub_name(*hub))).collect();
        self.handover().azure.place_devices(placements).await;

        let (target, invoked_ns) = (self.random_hub(), self.now_ns());
        let Some(name) = self.create(target, v1::MigrationMode::Handover).await else { return };
        if !self.stage(&name, devices).await {
            return self.cancel(&name).await;
        }
        let start = v1::StartMigrationRequest {
            request_id: new_request_id(),
            name: name.clone(),
            ..Default::default()
        };
        self.call_with_retry(|mut client: MigrationClient| {
            let start = start.clone();
            async move { client.start_migration(start).await }
        })
        .await;
        // 0: complete. 1: pause and resume. 2: roll back. 3: roll back at once.
        let scenario = self.random.random_range(0..4);
        if scenario == 1 {
            let pause = v1::PauseMigrationRequest {
                request_id: new_request_id(),
                name: name.clone(),
                ..Default::default()
            };
            self.call_with_retry(|mut client: MigrationClient| {
                let pause = pause.clone();
                async move { client.pause_migration(pause).await }
            })
            .await;
        }
        let first = self.random.random_range(0..devices.len());
        let other_hub = self.random_hub();
        self.write(vec![(devices[first], other_hub)]).await;
        self.remove_and_recreate(devices[(first + 1) % devices.len()]).await;
        if scenario == 1 {
            let resume = v1::ResumeMigrationRequest {
                request_id: new_request_id(),
                name: name.clone(),
                ..Default::default()
            };
            self.call_with_retry(|mut client: MigrationClient| {
                let resume = resume.clone();
                async move { client.resume_migration(resume).await }
            })
            .await;
        }
        if scenario >= 2 {
            self.wait_for_arrival(&name, &sources, target).await;
            let rollback = v1::RollBackMigrationRequest {
                request_id: new_request_id(),
                name: name.clone(),
                at_once: scenario == 3,
                ..Default::default()
            };
            self.call_with_retry(|mut client: MigrationClient| {
                let rollback = rollback.clone();
                async move { client.roll_back_migration(rollback).await }
            })
            .await;
        }
        let has_ended = self.wait_for_handover(&name).await;
        let until = match self.look_up_with_retry(devices).await {
            Some((at, _)) if has_ended => at,
            _ => u64::MAX,
        };
        let items =
            sources.into_iter().flat_map(|(device, from)| [(device, from), (device, target)]).collect();
        self.allow_external_changes(invoked_ns, items, until);
    }

    /// Records the assignments that Berth may have made between `invoked_ns` and revision `until`.
    fn allow_external_changes(&mut self, invoked_ns: u64, items: Vec<(Device, Hub)>, until: u64) {
        let returned_ns = self.now_ns();
        self.ops.push(Op { invoked_ns, returned_ns, kind: OpKind::ExternalChange { items, until } });
    }

    /// Retries a lookup on random nodes. Returns `None` after the drain timeout.
    async fn look_up_with_retry(
        &mut self,
        devices: &[Device],
    ) -> Option<(u64, Vec<Option<ObservedMapping>>)> {
        let mut deadline = None;
        loop {
            let (node, recorded) = (self.random_node(), self.ops.len());
            self.look_up(node, devices.to_vec(), true).await;
            if let Some(Op { kind: OpKind::Read { items, at, .. }, .. }) = self.ops.get(recorded) {
                return Some((*at, items.iter().map(|(_, seen)| *seen).collect()));
            }
            if self.drain_timed_out(&mut deadline) {
                return None;
            }
        }
    }

    fn drain_timed_out(&self, deadline: &mut Option<Instant>) -> bool {
        self.shared.stopped.load(Ordering::Relaxed)
            && Instant::now() > *deadline.get_or_insert_with(|| Instant::now() + DRAIN_TIMEOUT)
    }

    /// Removes a device and assigns it again. The allocation hook or a read-through may recreate it first.
    async fn remove_and_recreate(&mut self, device: Device) {
        let request = v1::RemoveRequest {
            request_id: new_request_id(),
            device_id: device_id(device),
            ..Default::default()
        };
        let invoked_ns = self.now_ns();
        let response = self.call_with_retry(|mut client: DeviceClient| {
            let request = request.clone();
            async move { client.remove(request).await }
        });
        let revision = response.await.and_then(|response| response.header).map(|header| header.revision);
        self.record_write(invoked_ns, vec![(device, REMOVED)], revision);
        if self.random.random_bool(0.5) {
            self.register(device).await;
        }
        for _ in 0..LOOKUP_ATTEMPTS {
            let (node, recorded) = (self.random_node(), self.ops.len());
            self.look_up(node, vec![device], true).await;
            if self.ops.len() > recorded {
                break;
            }
        }
        // Write two different hubs. The second write always changes the mapping, which ends the external
        // changes.
        let hub = self.random_hub();
        self.assign_in_scope(vec![(device, hub)]).await;
        let until = match self.write(vec![(device, (hub + 1) % HUBS)]).await {
            OpOutcome::Accepted { revision } => revision,
            OpOutcome::Unknown | OpOutcome::Refused => u64::MAX,
        };
        self.allow_external_changes(
            invoked_ns,
            (0..HUBS).chain([NO_HUB]).map(|hub| (device, hub)).collect(),
            until,
        );
        self.handover().removed.fetch_add(1, Ordering::Relaxed);
    }

    /// Waits until a device has arrived or the migration has left the moving phase.
    async fn wait_for_arrival(&mut self, name: &str, sources: &[(Device, Hub)], target: Hub) {
        let moving: Vec<Device> =
            sources.iter().filter(|(_, from)| *from != target).map(|(device, _)| *device).collect();
        while !moving.is_empty() && !self.shared.stopped.load(Ordering::Relaxed) {
            let Some((_, seen)) = self.look_up_with_retry(&moving).await else { return };
            let has_arrived = seen.iter().flatten().any(|seen| seen.hub == target);
            let phase = self.get_migration(name).await.map(|migration| migration.phase());
            if has_arrived || phase != Some(v1::MigrationPhase::Moving) {
                return;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Waits for a handover to end, and completes it once it settles. Returns false after the drain timeout.
    async fn wait_for_handover(&self, name: &str) -> bool {
        use v1::MigrationPhase::{Completed, RolledBack, Settling};
        let mut deadline = None;
        while !self.drain_timed_out(&mut deadline) {
            let Some(migration) = self.get_migration(name).await else { return false };
            match migration.phase() {
                Completed => self.handover().completed.fetch_add(1, Ordering::Relaxed),
                RolledBack => self.handover().rolled_back.fetch_add(1, Ordering::Relaxed),
                phase => {
                    if phase == Settling {
                        let complete =
                            v1::CompleteMigrationRequest { name: name.to_owned(), ..Default::default() };
                        // Fails until all members have settled.
                        self.call_with_retry(|mut client: MigrationClient| {
                            let complete = complete.clone();
                            async move { client.complete_migration(complete).await }
                        })
                        .await;
                    }
                    tokio::time::sleep(RETRY_DELAY).await;
                    continue;
                }
            };
            return true;
        }
        false
    }

    /// Reports a random device, as a gateway would. Records the response as a lookup.
    pub(super) async fn report_one(&mut self) {
        let device = self.random.random_range(DEVICES..DEVICES + AZURE_DEVICES);
        let (node, other) = (self.random_node(), self.random_node());
        let found = self.caller.look_up(node, &[device], read_at::linearizable()).await;
        if let Some([Some(seen)]) = found.as_ref().map(|(_, seen)| seen.as_slice()) {
            let request = v1::ReportRequest {
                device_id: device_id(device),
                hub: hub_name(seen.hub),
                epoch: seen.epoch,
                observation: v1::HubObservation::NotFound as i32,
            };
            let invoked_ns = self.now_ns();
            let response = LookupServiceClient::new(self.caller.channel(other)).report(request).await;
            if let Ok(response) = response {
                self.record_report(device, invoked_ns, response.into_inner());
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }

    fn record_report(&mut self, device: Device, invoked_ns: u64, response: v1::ReportResponse) {
        self.handover().reported.fetch_add(1, Ordering::Relaxed);
        let Some(v1::report_response::Result::Found(found)) = &response.result else { return };
        let (Some(header), Some(seen)) = (&response.header, observed_mapping(found)) else { return };
        let (returned_ns, items) = (self.now_ns(), vec![(device, Some(seen))]);
        let kind = OpKind::Read { items, at: header.revision, linearizable: true };
        self.ops.push(Op { invoked_ns, returned_ns, kind });
    }

    /// Calls the allocation hook for a random device.
    pub(super) async fn register_one(&mut self) {
        let device = self.random.random_range(DEVICES..DEVICES + AZURE_DEVICES);
        self.register(device).await;
        tokio::time::sleep(RETRY_DELAY).await;
    }

    async fn register(&mut self, device: Device) {
        let node = self.random_node();
        let call = call_hook(self.handover().hooks[node], device_id(device));
        if let Ok(Ok(response)) = tokio::time::timeout(CALL_TIMEOUT, call).await
            && response.starts_with("HTTP/1.1 200")
        {
            self.handover().allocated.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Calls the allocation hook of a node as DPS does.
async fn call_hook(node: SocketAddr, device: String) -> std::io::Result<String> {
    let body = json!({
        "individualEnrollment": { "registrationId": device },
        "deviceRuntimeContext": { "registrationId": device },
        "linkedHubs": hubs(),
    })
    .to_string();
    let mut stream = TcpStream::connect(node).await?;
    let head = format!(
        "POST /hooks/dps/allocate?scope={SCOPE}&code={HOOK_CODE} HTTP/1.1\r\nhost: berth\r\nconnection: close\r\n\
         content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(head.as_bytes()).await?;
    let mut response = String::new();
    stream.take(RESPONSE_BYTES_MAX).read_to_string(&mut response).await?;
    Ok(response)
}

impl FromChannel for DeviceClient {
    fn from_channel(channel: Channel) -> Self {
        Self::new(channel)
    }
}
