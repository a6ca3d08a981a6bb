//! Tests the limit on calls that wait for Azure, and their cancellation.

use std::assert_matches;
use std::future::pending;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use berth_core::reconcile::ObservedRegistration;
use berth_core::{DeviceId, Epoch, RegistrationId, Scope};
use berth_proto::error::ApiError;
use berth_proto::v1::device_service_client::DeviceServiceClient;
use berth_proto::v1::lookup_service_client::LookupServiceClient;
use berth_proto::v1::topology_service_client::TopologyServiceClient;
use berth_proto::{internal as peer, v1};
use berth_reconcile::{AzureApi, AzureApiError, FailureCause, Finding, Reconciler, Verification};
use futures_util::future::BoxFuture;
use tempfile::TempDir;
use tokio::sync::watch;
use tonic::Code;

use super::checked::CheckedNode;
use super::{HUBS, until};
use crate::config::{Config, Settings};
use crate::rpc::Api;
use crate::run::Dependencies;

/// The reconciler's limit on waiting calls.
const WAITING_MAX: usize = 2_048;
/// The reconciler's time limit for one waiting call.
const WAIT_MAX: Duration = Duration::from_secs(4);
const DEVICES: [&str; 3] = ["d-0", "d-1", "d-2"];

/// A mock Azure that counts queries and never responds.
#[derive(Clone)]
struct HangingAzure(watch::Sender<usize>);

impl HangingAzure {
    async fn hang<T>(&self) -> T {
        self.0.send_modify(|queries| *queries += 1);
        pending().await
    }
}

impl AzureApi for HangingAzure {
    fn registration<'a>(
        &'a self,
        _: &'a Scope,
        _: &'a RegistrationId,
    ) -> BoxFuture<'a, Result<Option<ObservedRegistration>, AzureApiError>> {
        Box::pin(self.hang())
    }
}

/// A single node with one read-through scope, backed by [`HangingAzure`].
pub(crate) struct HangingAzureBed {
    node: CheckedNode,
    azure: HangingAzure,
    devices: DeviceServiceClient<tonic::transport::Channel>,
    _dir: TempDir,
}

impl HangingAzureBed {
    pub(crate) async fn start() -> Self {
        let (dir, azure) = (tempfile::tempdir().unwrap(), HangingAzure(watch::Sender::new(0)));
        let any = || Some("127.0.0.1:0".to_owned());
        let settings = Settings {
            data_dir: Some(dir.path().to_path_buf()),
            listen: any(),
            peer_listen: any(),
            http_listen: any(),
            ..Settings::default()
        };
        let deps = Dependencies { azure_api: Some(Arc::new(azure.clone())), ..Dependencies::default() };
        let node = CheckedNode::start(Config::from_settings(settings).unwrap(), deps).await.unwrap();
        until("the node is ready", || {
            node.directory().serving().check().is_ok() && node.directory().check_writes().is_ok()
        })
        .await;
        let address = format!("http://{}", node.addresses().client);
        let hub = |name: &str| v1::DesiredHub {
            name: name.to_owned(),
            stamp: Some("stamp-1".to_owned()),
            ..v1::DesiredHub::default()
        };
        let scope = v1::DesiredScope {
            name: "0ne1".to_owned(),
            service_host: Some("dps.example".to_owned()),
            credential_ref: Some("env:MOCK_DPS".to_owned()),
            linked_hubs: Some(v1::DesiredLinkedHubs { hubs: HUBS.map(str::to_owned).into() }),
            ..v1::DesiredScope::default()
        };
        let desired = v1::DesiredTopology {
            stamps: vec![v1::DesiredStamp { name: "stamp-1".to_owned(), ..v1::DesiredStamp::default() }],
            hubs: HUBS.into_iter().map(hub).collect(),
            scopes: vec![scope],
            ..v1::DesiredTopology::default()
        };
        let request = v1::ApplyRequest { desired: Some(desired), ..v1::ApplyRequest::default() };
        TopologyServiceClient::connect(address.clone()).await.unwrap().apply(request).await.unwrap();
        let devices = DeviceServiceClient::connect(address).await.unwrap();
        Self { node, azure, devices, _dir: dir }
    }

    pub(crate) fn api(&self) -> &Api {
        &self.node._api
    }

    /// Assigns `device` to `HUBS[hub]` and returns its epoch.
    pub(crate) async fn assign(&mut self, device: &str, hub: usize) -> Epoch {
        let row = v1::DeviceAssignment {
            device_id: device.to_owned(),
            hub: HUBS[hub].to_owned(),
            scope: "0ne1".to_owned(),
            ..v1::DeviceAssignment::default()
        };
        let request = v1::AssignRequest { assignment: Some(row), ..v1::AssignRequest::default() };
        Epoch(self.devices.assign(request).await.unwrap().into_inner().epoch)
    }

    pub(crate) async fn stop(self) {
        self.node.shutdown().await;
    }

    /// Assigns the test devices and returns an empty set of calls.
    async fn pending_calls(&mut self) -> PendingCalls {
        let mut devices = Vec::new();
        for device in DEVICES {
            devices.push((DeviceId::parse(device).unwrap(), self.assign(device, 0).await));
        }
        PendingCalls { reconciler: self.node.reconciler.clone(), devices, waiting: Vec::new() }
    }
}

/// Verification calls that have been polled once and are pending.
struct PendingCalls {
    reconciler: Reconciler,
    devices: Vec<(DeviceId, Epoch)>,
    waiting: Vec<BoxFuture<'static, Verification>>,
}

impl PendingCalls {
    /// Starts another call. Returns its result as an error if it was rejected instead of waiting.
    fn add(&mut self) -> Result<(), Box<Verification>> {
        let (device, epoch) = self.devices[self.waiting.len() % DEVICES.len()].clone();
        let reconciler = self.reconciler.clone();
        let mut call: BoxFuture<'static, Verification> = Box::pin(async move {
            reconciler.verify(&device, epoch, berth_proto::v1::HubObservation::NotFound).await
        });
        match call.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Pending => self.waiting.push(call),
            Poll::Ready(result) => return Err(Box::new(result)),
        }
        Ok(())
    }

    fn fill(&mut self, count: usize) {
        while self.waiting.len() < count {
            self.add().unwrap();
        }
    }
}

fn read_through(device: &str) -> peer::ForwardRequest {
    let read_through = peer::ReadThrough { device_id: device.to_owned() };
    peer::ForwardRequest { call: Some(peer::forward_request::Call::ReadThrough(read_through)) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiters_over_limit_are_rejected_with_retry_delay() {
    let mut bed = HangingAzureBed::start().await;
    let mut pending_calls = bed.pending_calls().await;
    pending_calls.fill(WAITING_MAX);
    // A report returns without verification.
    let rejected = pending_calls.add().unwrap_err();
    let Finding::NotVerified { cause: FailureCause::Overloaded, .. } = rejected.finding else {
        panic!("{rejected:?}")
    };
    assert_eq!(rejected.retry_after, Duration::from_secs(1));
    // A read-through is rejected, both locally and on the forwarding path.
    let address = format!("http://{}", bed.node.addresses().client);
    let device = Some(v1::lookup_request::Device::DeviceId("new-1".to_owned()));
    let request = v1::LookupRequest { device, consistency: None, ..Default::default() };
    let mut lookups = LookupServiceClient::connect(address).await.unwrap();
    let status = lookups.lookup(request).await.unwrap_err();
    assert_eq!(status.code(), Code::ResourceExhausted, "{status:?}");
    let forwarded = pending_calls.reconciler.forward(read_through("new-1")).await.unwrap_err();
    for error in [ApiError::from(&status), forwarded] {
        assert_matches!(error, ApiError::Overloaded { limit: 2_048, .. });
        assert_eq!(error.retry_after(), Some(Duration::from_secs(1)));
    }
    assert_eq!(*bed.azure.0.borrow(), DEVICES.len(), "one query per device");
    // A cancelled call frees one slot.
    pending_calls.waiting.pop();
    pending_calls.add().unwrap();
    pending_calls.add().unwrap_err();
    drop(pending_calls);
    bed.stop().await;
}

/// Returns true if dropping a forwarded call frees its slot before the time limit.
async fn ends_with_its_caller() -> bool {
    let mut bed = HangingAzureBed::start().await;
    let mut pending_calls = bed.pending_calls().await;
    let forwarded = bed.node._api.forward_handler();
    let started = Instant::now();
    let mut call = forwarded(read_through("new-1"));
    assert!(call.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    bed.azure.0.subscribe().wait_for(|queries| *queries == 1).await.unwrap();
    pending_calls.fill(WAITING_MAX - 1);
    let is_full = pending_calls.add().is_err();
    assert!(is_full || started.elapsed() >= WAIT_MAX, "the forwarded call occupies a slot");
    drop(call);
    if is_full {
        until("a slot is free", || pending_calls.add().is_ok()).await;
    }
    let is_early = started.elapsed() < WAIT_MAX;
    drop(pending_calls);
    bed.stop().await;
    is_early
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarded_call_is_cancelled_with_its_caller() {
    // On a stalled machine the call can time out first, so retry.
    for _ in 0..5 {
        if ends_with_its_caller().await {
            return;
        }
    }
    panic!("the dropped call kept waiting for {WAIT_MAX:?} in all five attempts");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_epoch_does_not_query_azure() {
    let mut bed = HangingAzureBed::start().await;
    let (device, old_epoch) = (DeviceId::parse("d-0").unwrap(), bed.assign("d-0", 0).await);
    bed.assign("d-0", 1).await;
    let result =
        bed.node.reconciler.verify(&device, old_epoch, berth_proto::v1::HubObservation::NotFound).await;
    assert_eq!(result.finding, Finding::Superseded);
    assert_eq!(*bed.azure.0.borrow(), 0);
    bed.stop().await;
}
