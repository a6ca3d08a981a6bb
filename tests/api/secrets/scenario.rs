//! Calls the APIs that could leak a secret and records the responses.

use std::fmt::Debug;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Mutex;

use berth_proto::v1;
use berth_proto::v1::cluster_service_client::ClusterServiceClient;
use berth_proto::v1::device_service_client::DeviceServiceClient;
use berth_proto::v1::lookup_service_client::LookupServiceClient;
use berth_proto::v1::topology_service_client::TopologyServiceClient;
use berth_tests::process::{Cluster, eventually};
use prost::Message;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use super::azure::{EchoAzure, FAULTS, THROTTLED};
use super::{DPS, DPS_INVALID, HUBS, PlantedSecrets, connection_string};

const SCOPE: &str = "0ne00000001";
const SCOPE_INVALID: &str = "0ne00000002";

pub struct SecretsScenario<'a> {
    cluster: &'a Cluster,
    azure: &'a EchoAzure,
    secrets: &'a PlantedSecrets,
    dir: &'a Path,
    channel: Channel,
    /// A label and the raw bytes of each response.
    pub responses: Vec<(String, Vec<u8>)>,
}

impl<'a> SecretsScenario<'a> {
    pub fn new(
        cluster: &'a Cluster,
        azure: &'a EchoAzure,
        secrets: &'a PlantedSecrets,
        dir: &'a Path,
    ) -> Self {
        Self { cluster, azure, secrets, dir, channel: cluster.long_timeout_channel(0), responses: Vec::new() }
    }

    pub async fn run(&mut self) {
        let leader = self.cluster.leader().await;
        self.channel = self.cluster.long_timeout_channel(leader);
        self.apply().await;
        self.reports().await;
        self.lookups().await;
        for index in 0..3 {
            self.hook(self.cluster.nodes()[index].http).await;
        }
        self.read_state().await;
        for node in self.cluster.nodes() {
            for path in ["/metrics", "/healthz", "/readyz", "/nowhere"] {
                let request = format!("GET {path} HTTP/1.1\r\nhost: b\r\nconnection: close\r\n\r\n");
                self.http(node.http, path, request).await;
            }
        }
    }

    /// Records a response, including its metadata and error details, and returns it.
    fn record<T: Message + Debug>(
        &mut self,
        label: &str,
        response: Result<Response<T>, Status>,
    ) -> Result<T, Status> {
        let (headers, bytes) = match &response {
            Ok(response) => {
                let text = format!("{:?}{:?}", response.metadata(), response.get_ref());
                (text, response.get_ref().encode_to_vec())
            }
            Err(status) => {
                let text = format!("{}{:?}{:?}", status.message(), status.metadata(), status);
                (text, status.details().to_vec())
            }
        };
        self.responses.push((label.to_owned(), [headers.as_bytes(), &bytes].concat()));
        response.map(Response::into_inner)
    }

    async fn apply(&mut self) {
        let hub = |name: &&str| v1::DesiredHub {
            name: (*name).to_owned(),
            stamp: Some("s".to_owned()),
            tier: Some(v1::HubTier::S3 as i32),
            units: Some(1),
            ..v1::DesiredHub::default()
        };
        let scope = |name: &str, host: &str, file: &str, read_through| v1::DesiredScope {
            name: name.to_owned(),
            service_host: Some(host.to_owned()),
            credential_ref: Some(format!("file:{}", self.dir.join(file).display())),
            linked_hubs: Some(v1::DesiredLinkedHubs { hubs: HUBS.map(str::to_owned).into() }),
            budget_percent: Some(100),
            read_through: Some(read_through),
            ..v1::DesiredScope::default()
        };
        let desired = v1::DesiredTopology {
            stamps: vec![v1::DesiredStamp { name: "s".to_owned(), ..v1::DesiredStamp::default() }],
            hubs: HUBS.iter().map(hub).collect(),
            scopes: vec![
                scope(SCOPE, DPS, "dps", true),
                scope(SCOPE_INVALID, DPS_INVALID, "dps-wrong", false),
            ],
            ..v1::DesiredTopology::default()
        };
        let request = v1::ApplyRequest { desired: Some(desired), ..v1::ApplyRequest::default() };
        let applied = TopologyServiceClient::new(self.channel.clone()).apply(request).await;
        self.record("Apply", applied).unwrap();
        // A secret in place of a reference must be rejected before it reaches the Raft log.
        for misplaced in [self.secrets.misplaced.clone(), connection_string(DPS, &self.secrets.misplaced)] {
            let scope = v1::DesiredScope {
                name: SCOPE_INVALID.to_owned(),
                credential_ref: Some(misplaced),
                ..v1::DesiredScope::default()
            };
            let desired = v1::DesiredTopology { scopes: vec![scope], ..v1::DesiredTopology::default() };
            for validate_only in [true, false] {
                let desired = Some(desired.clone());
                let request = v1::ApplyRequest { desired, validate_only, ..v1::ApplyRequest::default() };
                let applied = TopologyServiceClient::new(self.channel.clone()).apply(request).await;
                let refused = self.record("Apply of a secret", applied).unwrap_err();
                assert_eq!(refused.code(), Code::InvalidArgument, "{refused:?}");
            }
        }
    }

    /// Sends a report for each credential and for each DPS and hub fault.
    async fn reports(&mut self) {
        for (hub, name) in HUBS.iter().enumerate() {
            self.report(&format!("fine-{hub}"), name, SCOPE).await;
        }
        self.report("fine-other-0", HUBS[0], SCOPE_INVALID).await;
        for service in ["dps", "hub"] {
            for fault in FAULTS {
                let hub = usize::from(fault.len() % 2 == 0);
                self.report(&format!("{service}-{fault}-{hub}"), HUBS[hub], SCOPE).await;
            }
        }
        for hub in [0, 1] {
            self.report(&format!("hub-{THROTTLED}-{hub}"), HUBS[hub], SCOPE).await;
        }
        for path in ["hub-file.azure-devices.net/devices/fine-0", "hub-env.azure-devices.net/devices/fine-1"]
        {
            assert!(self.azure.was_requested(path), "{path}");
        }
        assert!(
            !self.azure.was_requested("hub-wrong") && !self.azure.was_requested(DPS_INVALID),
            "an invalid credential was used"
        );
    }

    async fn report(&mut self, device: &str, hub: &str, scope: &str) {
        let assignment = v1::DeviceAssignment {
            device_id: device.to_owned(),
            hub: hub.to_owned(),
            scope: scope.to_owned(),
            ..v1::DeviceAssignment::default()
        };
        let assign = v1::AssignRequest { assignment: Some(assignment), ..v1::AssignRequest::default() };
        let assigned = DeviceServiceClient::new(self.channel.clone()).assign(assign).await;
        let epoch = self.record("Assign", assigned).unwrap().epoch;
        let request = v1::ReportRequest {
            device_id: device.to_owned(),
            hub: hub.to_owned(),
            epoch,
            observation: v1::HubObservation::NotFound as i32,
        };
        // Budgets start small, so retry until the request reaches the faulty service.
        let path = match (scope == SCOPE, device.starts_with("hub-")) {
            (true, true) => Some(format!("{hub}/devices/{device}")),
            (true, false) => Some(format!("{DPS}/registrations/{device}")),
            (false, _) => None,
        };
        let (azure, channel) = (self.azure, self.channel.clone());
        let label = format!("Report of {device}");
        let responses = Mutex::new(Vec::new());
        let requested = eventually(|| {
            let (request, mut lookups) = (request.clone(), LookupServiceClient::new(channel.clone()));
            let (collected, path) = (&responses, path.clone());
            async move {
                let response = lookups.report(request).await;
                let succeeded = response.is_ok();
                collected.lock().unwrap().push(response);
                path.map_or(succeeded, |path| azure.was_requested(&path)).then_some(())
            }
        })
        .await;
        assert!(requested.is_some(), "{label} did not reach Azure");
        for response in responses.into_inner().unwrap() {
            // Errors are acceptable here. Only their content matters.
            let _ = self.record(&label, response);
        }
    }

    /// Triggers a read-through for each DPS fault.
    async fn lookups(&mut self) {
        let devices = FAULTS.iter().chain([&THROTTLED]).map(|fault| format!("dps-{fault}-unknown-0"));
        for device in ["fine-unknown-0".to_owned()].into_iter().chain(devices) {
            let request = v1::LookupRequest {
                device: Some(v1::lookup_request::Device::DeviceId(device.clone())),
                consistency: None,
                ..Default::default()
            };
            let path = format!("{DPS}/registrations/{device}");
            let (azure, channel) = (self.azure, self.channel.clone());
            let responses = Mutex::new(Vec::new());
            let requested = eventually(|| {
                let (request, mut lookups) = (request.clone(), LookupServiceClient::new(channel.clone()));
                let (collected, path) = (&responses, path.clone());
                async move {
                    let response = lookups.lookup(request).await;
                    collected.lock().unwrap().push(response);
                    azure.was_requested(&path).then_some(())
                }
            })
            .await;
            assert!(requested.is_some(), "DPS received no request for {device}");
            for response in responses.into_inner().unwrap() {
                let _ = self.record(&format!("Lookup of {device}"), response);
            }
        }
    }

    async fn hook(&mut self, address: SocketAddr) {
        let [first, second] = &self.secrets.hook;
        let encoded: String = second.bytes().map(|byte| format!("%{byte:02x}")).collect();
        let id = format!("new-{}", address.ip()).replace('.', "-");
        let body = json!({
            "individualEnrollment": { "registrationId": id },
            "deviceRuntimeContext": { "registrationId": id },
            "linkedHubs": [HUBS[0]],
        })
        .to_string();
        // A secret in an unrelated field of the body.
        let stray = body.replace(HUBS[0], second);
        let path = self.dir.join("hook");
        let original = std::fs::read(&path).unwrap();
        for (query, body, status) in [
            (format!("scope={SCOPE}&code={first}"), &body, 200),
            (format!("code={encoded}&scope={SCOPE}"), &body, 200),
            (format!("scope={SCOPE}&code={}", first.to_ascii_lowercase()), &body, 401),
            (format!("scope={SCOPE}&code={first}&code={second}"), &body, 401),
            (format!("scope={SCOPE}&secret={second}"), &body, 401),
            (format!("scope={SCOPE}&code={}", self.secrets.hook_too_short), &body, 401),
            (format!("scope=0neUNKNOWN&code={first}"), &body, 404),
            (format!("scope={SCOPE}&code={first}&label=a"), &body, 400),
            (format!("scope={SCOPE}&code={first}"), &"{".to_owned(), 400),
            (format!("scope={SCOPE}&code={first}"), &" ".repeat(300_000), 413),
        ] {
            let text = self.post(address, &query, body).await;
            assert!(text.starts_with(&format!("HTTP/1.1 {status} ")), "{text}");
        }
        // The response may echo the caller's own body, so it is not scanned. Logs and files still are.
        let text = self.post(address, &format!("scope={SCOPE}&code={first}"), &stray).await;
        assert!(text.starts_with("HTTP/1.1 400 "), "{text}");
        self.responses.pop();
        for invalid in
            [self.secrets.hook_too_short.clone(), format!("{first}\n{second}\n{first}\n{second}\n{first}")]
        {
            std::fs::write(&path, invalid).unwrap();
            let text = self.post(address, &format!("scope={SCOPE}&code={first}"), &body).await;
            assert!(text.starts_with("HTTP/1.1 503 "), "{text}");
        }
        std::fs::write(&path, original).unwrap();
    }

    async fn post(&mut self, address: SocketAddr, query: &str, body: &str) -> String {
        let request = format!(
            "POST /hooks/dps/allocate?{query} HTTP/1.1\r\nhost: b\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        self.http(address, "the hook", request).await
    }

    async fn http(&mut self, address: SocketAddr, label: &str, request: String) -> String {
        let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
        // The server may reject the request and close the connection before the write ends.
        let _ = stream.write_all(request.as_bytes()).await;
        let mut response = Vec::new();
        let _ = stream.read_to_end(&mut response).await;
        let text = String::from_utf8_lossy(&response).into_owned();
        self.responses.push((label.to_owned(), response));
        text
    }

    /// Reads the topology, devices and node status.
    async fn read_state(&mut self) {
        let mut topologies = TopologyServiceClient::new(self.channel.clone());
        let response = topologies.list_scopes(v1::ListScopesRequest::default()).await;
        assert_eq!(self.record("ListScopes", response).unwrap().scopes.len(), 2);
        let response = topologies.list_hubs(v1::ListHubsRequest::default()).await;
        self.record("ListHubs", response).unwrap();
        let response = topologies.get_capacity(v1::GetCapacityRequest::default()).await;
        self.record("GetCapacity", response).unwrap();
        let list = v1::ListRequest { page_size: 1_000, ..v1::ListRequest::default() };
        let response = DeviceServiceClient::new(self.channel.clone()).list(list).await;
        assert!(self.record("List", response).unwrap().devices.len() > 30);
        for index in 0..3 {
            let channel = self.cluster.channel(index);
            let response = ClusterServiceClient::new(channel.clone()).status(v1::StatusRequest {}).await;
            self.record("Status", response).unwrap();
            for device in ["fine-0", "dps-e401json-1", "hub-e200name-1", "nobody"] {
                let request = v1::LookupRequest {
                    device: Some(v1::lookup_request::Device::DeviceId(device.to_owned())),
                    consistency: None,
                    ..Default::default()
                };
                let response = LookupServiceClient::new(channel.clone()).lookup(request).await;
                let _ = self.record("Lookup", response);
            }
        }
    }
}
