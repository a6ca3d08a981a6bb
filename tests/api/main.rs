//! Tests of the public API, against in-process nodes with real gRPC connections and storage.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

mod devices;
mod evacuations;
mod hook;
mod imports;
mod lookups;
mod moves;
mod reports;
mod secrets;
mod stall;
mod sweeps;
mod topology;
mod watch;

use std::collections::BTreeMap;

use berth_proto::error::ApiError;
use berth_proto::v1;
use berth_proto::v1::device_service_client::DeviceServiceClient;
use berth_proto::v1::lookup_service_client::LookupServiceClient;
use berth_proto::v1::topology_service_client::TopologyServiceClient;
use berth_server::config::{LimitSettings, Settings};
use berth_server::run::Dependencies;
use berth_tests::node::{NodeBuilder, RunningNode};
use tonic::Status;
use tonic::transport::Channel;

/// A node with three hubs in two stamps, and its gRPC clients.
struct TestNode {
    lookups: LookupServiceClient<Channel>,
    devices: DeviceServiceClient<Channel>,
    topology: TopologyServiceClient<Channel>,
    node: RunningNode,
}

impl TestNode {
    async fn start() -> Self {
        Self::with_limits(LimitSettings::default()).await
    }

    async fn with_limits(limits: LimitSettings) -> Self {
        let settings = Settings { limits, ..Settings::default() };
        Self::with_settings(settings, Dependencies::default()).await
    }

    async fn with_settings(settings: Settings, injected: Dependencies) -> Self {
        let mut server = Self::open(NodeBuilder::new(settings, injected)).await;
        // The first write must succeed once the node reports that it serves writes.
        server.topology.apply(apply(initial_topology())).await.unwrap();
        server
    }

    /// Restarts the node on the same data directory.
    async fn restart(self, injected: Dependencies) -> Self {
        let mut builder = self.node.shutdown().await;
        builder.dependencies = injected;
        Self::open(builder).await
    }

    async fn open(builder: NodeBuilder) -> Self {
        let node = builder.start().await;
        let channel = node.channel();
        Self {
            lookups: LookupServiceClient::new(channel.clone()),
            devices: DeviceServiceClient::new(channel.clone()),
            topology: TopologyServiceClient::new(channel),
            node,
        }
    }

    async fn stop(self) {
        self.node.shutdown().await;
    }

    async fn assign(&mut self, device: &str, hub: &str) -> v1::AssignResponse {
        self.try_assign(assignment(device, hub)).await.unwrap()
    }

    async fn try_assign(&mut self, assignment: v1::DeviceAssignment) -> Result<v1::AssignResponse, ApiError> {
        let request = v1::AssignRequest { assignment: Some(assignment), ..v1::AssignRequest::default() };
        self.devices.assign(request).await.map(tonic::Response::into_inner).map_err(ApiError::from)
    }

    async fn get(&mut self, device: &str) -> Result<v1::Mapping, ApiError> {
        let request = v1::GetRequest {
            device: Some(v1::get_request::Device::DeviceId(device.to_owned())),
            ..v1::GetRequest::default()
        };
        let response = self.devices.get(request).await.map_err(ApiError::from)?;
        Ok(response.into_inner().mapping.unwrap())
    }
}

const HUB_1: &str = "hub-1.azure-devices.net";
const HUB_2: &str = "hub-2.azure-devices.net";
const HUB_3: &str = "hub-3.azure-devices.net";

fn initial_topology() -> v1::DesiredTopology {
    let stamp = |name: &str, lifecycle: &str| v1::DesiredStamp {
        name: name.to_owned(),
        labels: Some(v1::DesiredLabels { labels: labels([("lifecycle", lifecycle)]) }),
        ..v1::DesiredStamp::default()
    };
    let hub = |name: &str, stamp: &str| v1::DesiredHub {
        name: name.to_owned(),
        stamp: Some(stamp.to_owned()),
        ..v1::DesiredHub::default()
    };
    let scope = |name: &str| v1::DesiredScope { name: name.to_owned(), ..v1::DesiredScope::default() };
    v1::DesiredTopology {
        stamps: vec![stamp("test-1", "test"), stamp("prod-1", "production")],
        hubs: vec![hub(HUB_1, "test-1"), hub(HUB_2, "prod-1"), hub(HUB_3, "prod-1")],
        scopes: vec![scope("0ne00000001"), scope("0ne00000002")],
        routes: vec![v1::Route {
            key: "app.example".to_owned(),
            stamp: "prod-1".to_owned(),
            ..v1::Route::default()
        }],
    }
}

fn apply(desired: v1::DesiredTopology) -> v1::ApplyRequest {
    v1::ApplyRequest { desired: Some(desired), ..v1::ApplyRequest::default() }
}

fn labels<const N: usize>(pairs: [(&str, &str); N]) -> BTreeMap<String, String> {
    pairs.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

fn assignment(device: &str, hub: &str) -> v1::DeviceAssignment {
    v1::DeviceAssignment {
        device_id: device.to_owned(),
        hub: hub.to_owned(),
        ..v1::DeviceAssignment::default()
    }
}

fn expect_error<T: std::fmt::Debug>(response: Result<tonic::Response<T>, Status>) -> (tonic::Code, ApiError) {
    let status = response.unwrap_err();
    (status.code(), ApiError::from(&status))
}

fn request_id() -> String {
    uuid::Uuid::now_v7().to_string()
}
