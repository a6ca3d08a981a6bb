//! A test bed of one node with a DPS scope, a manual clock and a mock of Azure.

use std::sync::Arc;

use berth_core::reconcile::ObservedRegistration;
use berth_proto::error::ApiError;
use berth_proto::v1;
use berth_proto::v1::lookup_service_client::LookupServiceClient;
use berth_proto::v1::reconcile_service_client::ReconcileServiceClient;
use berth_proto::v1::report_response::Result as ReportOutcome;
use berth_server::config::{AzureSettings, Settings};
use berth_server::run::{Dependencies, Node};
use berth_tests::clock::ManualClock;
use berth_tests::node::RunningNode;
use berth_tests::process::eventually;
use tonic::transport::Channel;

use super::mock_azure::MockAzure;
use crate::{HUB_1, HUB_2, TestNode, apply, assignment, initial_topology};

pub const SCOPE: &str = "0ne00000001";

/// A topology with a read-through scope, and S3 hubs so that hub budgets do not limit tests.
pub fn topology() -> v1::DesiredTopology {
    let mut topology = initial_topology();
    for hub in &mut topology.hubs {
        (hub.tier, hub.units) = (Some(v1::HubTier::S3 as i32), Some(1));
    }
    topology.scopes[0] = v1::DesiredScope {
        name: SCOPE.to_owned(),
        service_host: Some("dps.example".to_owned()),
        // The mock of Azure never reads it.
        credential_ref: Some("env:MOCK_DPS".to_owned()),
        linked_hubs: Some(v1::DesiredLinkedHubs { hubs: vec![HUB_1.to_owned(), HUB_2.to_owned()] }),
        ..v1::DesiredScope::default()
    };
    topology
}

pub fn assigned(device: &str, hub: &str, updated_ms: Option<u64>) -> ObservedRegistration {
    ObservedRegistration::Assigned {
        hub: hub.parse().unwrap(),
        device: device.parse().unwrap(),
        updated: updated_ms.map(berth_core::Timestamp),
    }
}

pub fn hub_of(response: &v1::ReportResponse) -> &str {
    match &response.result {
        Some(ReportOutcome::Found(found)) => &found.hub,
        other => panic!("no hub: {other:?} in {response:?}"),
    }
}

pub fn negative_of(response: &v1::ReportResponse) -> v1::Negative {
    match &response.result {
        Some(ReportOutcome::Negative(negative)) => *negative,
        other => panic!("no negative: {other:?} in {response:?}"),
    }
}

pub struct MockAzureBed {
    pub server: TestNode,
    pub clock: ManualClock,
    pub azure_api: MockAzure,
}

impl MockAzureBed {
    pub async fn start() -> Self {
        let (clock, azure_api) = (ManualClock::default(), MockAzure::new());
        let injected = Dependencies {
            clock: Arc::new(clock.clone()),
            azure_api: Some(Arc::new(azure_api.clone())),
            ..Dependencies::default()
        };
        let azure = AzureSettings { sweep_every: Some("0".to_owned()), ..AzureSettings::default() };
        let mut server = TestNode::with_settings(Settings { azure, ..Settings::default() }, injected).await;
        server.topology.apply(apply(topology())).await.unwrap();
        Self { server, clock, azure_api }
    }

    /// Assigns a device in [`SCOPE`] to a hub. Returns its epoch.
    pub async fn enroll(&mut self, device: &str, hub: &str) -> u64 {
        let row = v1::DeviceAssignment { scope: SCOPE.to_owned(), ..assignment(device, hub) };
        self.server.try_assign(row).await.unwrap().epoch
    }

    pub fn request(&self, device: &str, hub: &str, epoch: u64) -> v1::ReportRequest {
        request(device, hub, epoch, v1::HubObservation::NotFound)
    }

    pub async fn report(
        &mut self,
        device: &str,
        hub: &str,
        epoch: u64,
        observation: v1::HubObservation,
    ) -> Result<v1::ReportResponse, ApiError> {
        let request = request(device, hub, epoch, observation);
        self.server.lookups.report(request).await.map(tonic::Response::into_inner).map_err(ApiError::from)
    }

    pub async fn metric(&self, name: &str) -> u64 {
        node_metric(&self.server.node, name).await
    }

    pub async fn wait_for_metric(&self, name: &str, at_least: u64) {
        let reached = eventually(|| async { (self.metric(name).await >= at_least).then_some(()) });
        reached.await.unwrap_or_else(|| panic!("{name} stays below {at_least}"));
    }

    pub async fn stop(self) {
        self.server.stop().await;
    }
}

/// Scrapes one metric by name and labels. Returns 0 if it is absent.
pub async fn node_metric(node: &Node, name: &str) -> u64 {
    crate::hook::call::metric(node.addresses().http, name).await
}

pub fn lookup_client(node: &RunningNode) -> LookupServiceClient<Channel> {
    LookupServiceClient::new(node.channel())
}

pub fn reconcile_client(node: &RunningNode) -> ReconcileServiceClient<Channel> {
    ReconcileServiceClient::new(node.channel())
}

pub fn request(device: &str, hub: &str, epoch: u64, observation: v1::HubObservation) -> v1::ReportRequest {
    v1::ReportRequest {
        device_id: device.to_owned(),
        hub: hub.to_owned(),
        epoch,
        observation: observation as i32,
    }
}
