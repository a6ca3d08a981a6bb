//! Device registrations at an emulated DPS that calls Berth's allocation hook.

mod placements;

use std::sync::Arc;
use std::time::Duration;

use berth_azure::id::{HostName, RegistrationId};
use berth_azure::{Client, Credential, DeviceKey, IfMatch, Secret, SharedKey, Transport, dps};
use berth_core::DeviceId;
use berth_emulator::RunningEmulator;
use berth_proto::v1;
use berth_proto::v1::device_service_client::DeviceServiceClient;
use berth_proto::v1::topology_service_client::TopologyServiceClient;
use berth_server::config::{AzureSettings, Settings};
use berth_sim::{apply, simulated};
use berth_tests::node::{NodeBuilder, RunningNode};
use serde_json::json;
use tempfile::TempDir;

use super::scenarios::ScenarioTarget;
use super::{DPS, HUBS, KEY, start_emulator};

const SCOPE: &str = "0ne00000001";
const SECRET: &str = "a/secret+of=the-hook";

/// The emulator and a node that serves the hook.
struct HookTest {
    azure: ScenarioTarget,
    /// Keeps the emulator running.
    _running: Arc<RunningEmulator>,
    dps: dps::Service,
    client: Client,
    node: RunningNode,
    _dir: TempDir,
}

impl HookTest {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (azure, running) = start_emulator(&dir).await;
        azure.controls.assign_slowly(false).await.unwrap();
        let transport = Transport::new(azure.endpoints.clone()).unwrap();
        let client = Client::new(transport, Arc::clone(&azure.clock)).within(Duration::from_secs(60));
        let credential = Credential::connection_string(azure.dps.clone()).unwrap();
        let dps = dps::Service::new(client.clone(), HostName::new(DPS).unwrap(), credential);
        let secret = dir.path().join("hook-secret");
        std::fs::write(&secret, SECRET).unwrap();
        let ca = dir.path().join("ca.pem");
        std::fs::write(&ca, running.ca_pem()).unwrap();
        let hub =
            |name: &str, file: &str| (name.to_owned(), format!("file:{}", dir.path().join(file).display()));
        let settings = Settings {
            azure: AzureSettings {
                authority_file: Some(ca),
                all_at: Some(running.https_address().to_string()),
                hub_credentials: Some([hub(HUBS[0], "hub-a"), hub(HUBS[1], "hub-b")].into()),
                hook_secret: Some(format!("file:{}", secret.display())),
                ..AzureSettings::default()
            },
            ..Settings::default()
        };
        let node = NodeBuilder::with_settings(settings).start().await;
        let mut test = Self { azure, _running: running, dps, client, node, _dir: dir };
        let reference = format!("file:{}", test._dir.path().join("dps").display());
        test.apply(HUBS.map(|name| (name, 100)), Some(reference)).await;
        test
    }

    /// Applies a topology with the given hard capacity for each hub.
    async fn apply(&mut self, hubs: [(&str, u64); 2], credential_ref: Option<String>) {
        let hub = |(name, capacity): (&str, u64)| v1::DesiredHub {
            name: name.to_owned(),
            stamp: Some("prod-1".to_owned()),
            tier: Some(v1::HubTier::S3 as i32),
            units: Some(1),
            capacity: Some(v1::DesiredCapacity {
                hard: Some(v1::DesiredLimit { devices: Some(capacity) }),
                ..v1::DesiredCapacity::default()
            }),
            ..v1::DesiredHub::default()
        };
        let desired = v1::DesiredTopology {
            stamps: vec![v1::DesiredStamp { name: "prod-1".to_owned(), ..v1::DesiredStamp::default() }],
            hubs: hubs.map(hub).into(),
            scopes: vec![v1::DesiredScope {
                name: SCOPE.to_owned(),
                service_host: Some(DPS.to_owned()),
                credential_ref,
                linked_hubs: Some(v1::DesiredLinkedHubs { hubs: HUBS.map(str::to_owned).into() }),
                ..v1::DesiredScope::default()
            }],
            ..v1::DesiredTopology::default()
        };
        let request = v1::ApplyRequest { desired: Some(desired), ..v1::ApplyRequest::default() };
        TopologyServiceClient::new(self.node.channel()).apply(request).await.unwrap();
    }

    /// Creates or replaces an enrollment whose webhook is the node's current address.
    async fn enroll(&self, id: &str, device: Option<&str>, code: &str) {
        let url =
            format!("http://{}/hooks/dps/allocate?scope={SCOPE}&code={code}", self.node.addresses().http);
        let enrollment = json!({
            "registrationId": id,
            "deviceId": device,
            "attestation": { "type": "symmetricKey", "symmetricKey": { "primaryKey": KEY, "secondaryKey": KEY } },
            "allocationPolicy": "custom",
            "customAllocationDefinition": { "webhookUrl": url, "apiVersion": "2021-10-01" },
        });
        let enrollment: dps::IndividualEnrollment = serde_json::from_value(enrollment).unwrap();
        let exists = self.dps.enrollment(&enrollment.registration_id).await.is_ok();
        let if_match = if exists { IfMatch::Any } else { IfMatch::Absent };
        self.dps.put_enrollment(&enrollment, &if_match).await.unwrap();
    }

    async fn register(&self, id: &str) -> dps::RegistrationOperation {
        let key = DeviceKey::Held(SharedKey::decode(&Secret::new(KEY.to_owned())).unwrap());
        let (host, scope) = (self.azure.device_host.clone(), self.azure.id_scope.clone());
        let id = RegistrationId::new(id).unwrap();
        let device = dps::Device::new(self.client.clone(), host, scope, id, key).unwrap();
        device.register(None).await.unwrap()
    }

    async fn expect_assigned(&self, id: &str) -> (String, String) {
        let operation = self.register(id).await;
        let state = operation.registration_state.clone().unwrap_or_else(|| panic!("{operation:?}")).state;
        assert_eq!(operation.status, dps::RegistrationStatus::Assigned, "{operation:?}");
        (state.assigned_hub.unwrap().to_string(), state.device_id.unwrap().to_string())
    }

    fn mapped_hub(&self, device: &str) -> Option<String> {
        let snapshot = self.node.directory().newest();
        let mapping = snapshot.device(&device.parse::<DeviceId>().unwrap()).unwrap()?;
        mapping.hub.and_then(|no| snapshot.topology().hub(no)).map(|hub| hub.name.to_string())
    }
}

#[apply(simulated!)]
async fn devices_register_on_the_hub_that_the_hook_chooses() {
    let mut test = HookTest::start().await;
    test.apply([(HUBS[0], 101), (HUBS[1], 100)], None).await;
    test.enroll("Pump-1", None, "a%2Fsecret%2Bof%3Dthe-hook").await;
    test.enroll("valve-2", Some("Valve#2"), SECRET).await;
    assert_eq!(test.expect_assigned("Pump-1").await, (HUBS[0].to_owned(), "Pump-1".to_owned()));
    // The first hub is full now.
    test.apply([(HUBS[0], 1), (HUBS[1], 1)], None).await;
    assert_eq!(test.expect_assigned("valve-2").await, (HUBS[1].to_owned(), "Valve#2".to_owned()));
    assert_eq!(test.mapped_hub("Pump-1").as_deref(), Some(HUBS[0]));
    assert_eq!(test.mapped_hub("Valve#2").as_deref(), Some(HUBS[1]));

    // Both hubs are full. DPS retries the hook until there is capacity.
    test.enroll("late-3", None, SECRET).await;
    let waiting = {
        let key = DeviceKey::Held(SharedKey::decode(&Secret::new(KEY.to_owned())).unwrap());
        let (host, scope) = (test.azure.device_host.clone(), test.azure.id_scope.clone());
        let id = RegistrationId::new("late-3").unwrap();
        let device = dps::Device::new(test.client.clone(), host, scope, id, key).unwrap();
        tokio::spawn(async move { device.register(None).await })
    };
    let was_rejected = || {
        let metrics = test.node.addresses().http;
        async move {
            let mut stream = berth_host::net::TcpStream::connect(&[metrics]).await.unwrap();
            use tokio::io::{AsyncReadExt, AsyncWriteExt};
            stream.write_all(b"GET /metrics HTTP/1.1\r\nhost: b\r\nconnection: close\r\n\r\n").await.unwrap();
            let mut text = String::new();
            stream.read_to_string(&mut text).await.unwrap();
            text.contains("berth_hook_allocations_total{outcome=\"no_room\"} 1")
        }
    };
    while !was_rejected().await {
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
    assert_eq!(test.mapped_hub("late-3"), None);
    test.apply([(HUBS[0], 1), (HUBS[1], 9)], None).await;
    let operation = waiting.await.unwrap().unwrap();
    assert_eq!(operation.registration_state.unwrap().state.assigned_hub.unwrap().as_str(), HUBS[1]);

    // After a node restart, the device keeps its hub although the other hub has more free capacity.
    test.node = test.node.shutdown().await.start().await;
    test.apply([(HUBS[0], 900), (HUBS[1], 9)], None).await;
    test.enroll("valve-2", Some("Valve#2"), SECRET).await;
    assert_eq!(test.expect_assigned("valve-2").await, (HUBS[1].to_owned(), "Valve#2".to_owned()));
    assert_eq!(test.mapped_hub("Valve#2").as_deref(), Some(HUBS[1]));
    test.node.shutdown().await;
}

#[apply(simulated!)]
async fn import_in_another_letter_case_does_not_lock_out_the_device() {
    let mut test = HookTest::start().await;
    test.apply([(HUBS[0], 100), (HUBS[1], 100)], None).await;
    let packed = v1::PackedAssignment {
        hub: HUBS[0].to_owned(),
        packed_device_ids: berth_client::pack_ids(["AB12CD"]).unwrap().into(),
        scope: SCOPE.to_owned(),
        ..Default::default()
    };
    let import = v1::BatchAssignRequest { packed: vec![packed], ..Default::default() };
    test.node.client().batch_assign(import).await.unwrap();
    test.enroll("ab12cd", Some("ab12cd"), SECRET).await;
    let (hub, device) = test.expect_assigned("ab12cd").await;
    assert_eq!(test.mapped_hub(&device), Some(hub));
}

#[apply(simulated!)]
async fn wrong_secret_or_unlinked_hub_fails_registration() {
    let test = HookTest::start().await;
    test.enroll("pump-1", None, "wrong").await;
    let failed = test.register("pump-1").await;
    assert_eq!(failed.status, dps::RegistrationStatus::Failed, "{failed:?}");
    assert_eq!(failed.registration_state.unwrap().state.error_code, Some(400_209));
    assert_eq!(test.mapped_hub("pump-1"), None);
    // The directory has the device on a hub that the enrollment does not allow.
    let channel = test.node.channel();
    let assignment = v1::DeviceAssignment {
        device_id: "pump-2".to_owned(),
        hub: HUBS[0].to_owned(),
        scope: SCOPE.to_owned(),
        ..v1::DeviceAssignment::default()
    };
    let assign = v1::AssignRequest { assignment: Some(assignment), ..v1::AssignRequest::default() };
    DeviceServiceClient::new(channel).assign(assign).await.unwrap();
    test.enroll("pump-2", None, SECRET).await;
    let id = RegistrationId::new("pump-2").unwrap();
    let mut enrollment = test.dps.enrollment(&id).await.unwrap();
    enrollment.attestation = test.dps.attestation(&id).await.unwrap();
    enrollment.iot_hubs = Some(vec![HostName::new(HUBS[1]).unwrap()]);
    test.dps.put_enrollment(&enrollment, &IfMatch::Any).await.unwrap();
    let failed = test.register("pump-2").await;
    assert_eq!(failed.status, dps::RegistrationStatus::Failed, "{failed:?}");
    let state = failed.registration_state.unwrap().state;
    assert_eq!(state.error_code, Some(400_207));
    assert!(state.error_message.unwrap().contains("409"), "{:?}", failed.status);
    assert_eq!(test.mapped_hub("pump-2").as_deref(), Some(HUBS[0]), "the mapping must not change");
    test.node.shutdown().await;
}
