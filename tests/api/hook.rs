//! The allocation hook, called over HTTP with the requests that DPS sends.

pub mod call;
mod cluster;
mod errors;

use std::collections::BTreeSet;

use berth_proto::v1;
use berth_server::config::{AzureSettings, Settings};
use berth_server::run::Dependencies;
use futures_util::future::join_all;
use serde_json::json;
use tempfile::TempDir;

use crate::{HUB_1, HUB_2, HUB_3, TestNode, apply, assignment, initial_topology, labels};
use call::{HookResponse, allocate, body, metric, post};

const SCOPE: &str = "0ne00000001";
const SECRET: &str = "a/new+secret=0123456789";

/// The hubs in two stamps, all linked to the scope.
fn topology() -> v1::DesiredTopology {
    let mut topology = initial_topology();
    topology.scopes[0].linked_hubs =
        Some(v1::DesiredLinkedHubs { hubs: [HUB_1, HUB_2, HUB_3].map(str::to_owned).into() });
    topology
}

/// Returns settings that enable the hook, and the folder of its secret.
fn hook_settings() -> (Settings, TempDir) {
    let secrets = tempfile::tempdir().unwrap();
    let path = secrets.path().join("hook");
    std::fs::write(&path, SECRET).unwrap();
    let azure =
        AzureSettings { hook_secret: Some(format!("file:{}", path.display())), ..AzureSettings::default() };
    (Settings { azure, ..Settings::default() }, secrets)
}

/// A node with the hook enabled.
struct HookNode {
    server: TestNode,
    secrets: TempDir,
}

impl HookNode {
    async fn start() -> Self {
        let (settings, secrets) = hook_settings();
        let mut server = TestNode::with_settings(settings, Dependencies::default()).await;
        server.topology.apply(apply(topology())).await.unwrap();
        Self { server, secrets }
    }

    fn http(&self) -> std::net::SocketAddr {
        self.server.node.addresses().http
    }

    async fn allocate(&self, id: &str, hubs: &[&str]) -> HookResponse {
        allocate(self.http(), id, hubs).await
    }

    async fn update_hub(&mut self, name: &str, change: impl FnOnce(&mut v1::DesiredHub)) {
        let mut hub = v1::DesiredHub { name: name.to_owned(), ..v1::DesiredHub::default() };
        change(&mut hub);
        let desired = v1::DesiredTopology { hubs: vec![hub], ..v1::DesiredTopology::default() };
        self.server.topology.apply(apply(desired)).await.unwrap();
    }

    fn revision(&self) -> u64 {
        self.server.node.directory().newest().revision().0
    }

    async fn metric(&self, line: &str) -> u64 {
        metric(self.http(), line).await
    }

    async fn outcome(&self, outcome: &str) -> u64 {
        self.metric(&format!("berth_hook_allocations_total{{outcome=\"{outcome}\"}}")).await
    }
}

fn set_capacity(hub: &mut v1::DesiredHub, devices: u64) {
    let hard = Some(v1::DesiredLimit { devices: Some(devices) });
    hub.capacity = Some(v1::DesiredCapacity { hard, ..v1::DesiredCapacity::default() });
}

#[tokio::test(flavor = "multi_thread")]
async fn placement_is_stored_and_repeats_return_it() {
    let mut test = HookNode::start().await;
    let before = test.revision();
    let first = test.allocate("Pump-1", &[HUB_2]).await;
    assert_eq!((first.status, first.hub()), (200, Some(HUB_2)), "{first:?}");
    assert_eq!(test.revision(), before + 1);
    let mapping = test.server.get("Pump-1").await.unwrap();
    assert_eq!((mapping.hub.as_str(), mapping.status()), (HUB_2, v1::MappingStatus::Enrolling));
    assert_eq!((mapping.origin(), mapping.scope.as_str()), (v1::Origin::Placed, SCOPE));
    assert_eq!(mapping.evidence.unwrap().source(), v1::EvidenceSource::Hook);
    // Repeats return the same hub, also for a case variant and when more hubs are offered.
    for id in ["Pump-1", "pump-1"] {
        let again = test.allocate(id, &[HUB_1, HUB_2, HUB_3]).await;
        assert_eq!((again.status, again.hub()), (200, Some(HUB_2)), "{again:?}");
    }
    assert_eq!(test.revision(), before + 1, "nothing more was written");
    assert_eq!((test.outcome("placed").await, test.outcome("held").await), (1, 2));
    // An existing device keeps its hub even if the hub is cordoned.
    let row = v1::DeviceAssignment { scope: SCOPE.to_owned(), ..assignment("old-1", HUB_3) };
    test.server.try_assign(row).await.unwrap();
    test.update_hub(HUB_3, |hub| hub.state = Some(v1::AcceptState::Cordoned as i32)).await;
    assert_eq!(test.allocate("OLD-1", &[HUB_1, HUB_3]).await.hub(), Some(HUB_3));
    test.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn registration_id_can_differ_from_device_id() {
    let mut test = HookNode::start().await;
    let mut payload = body("pump-1", &[HUB_1]);
    payload["individualEnrollment"]["deviceId"] = json!("Pump#1");
    let response = post(test.http(), &call::query(), payload.to_string().as_bytes()).await;
    assert_eq!(response.hub(), Some(HUB_1), "{response:?}");
    assert_eq!(test.server.get("Pump#1").await.unwrap().registration_id, "pump-1");
    let reference = v1::RegistrationRef { registration_id: "PUMP-1".to_owned(), scope: SCOPE.to_owned() };
    let request = v1::GetRequest {
        device: Some(v1::get_request::Device::Registration(reference)),
        ..v1::GetRequest::default()
    };
    let found = test.server.devices.get(request).await.unwrap().into_inner();
    assert_eq!(found.mapping.unwrap().device_id, "Pump#1");
    // The same registration ID with a different device ID is a duplicate.
    let revision = test.revision();
    payload["individualEnrollment"]["deviceId"] = json!("pump#1");
    let rejected = post(test.http(), &call::query(), payload.to_string().as_bytes()).await;
    assert_eq!((rejected.status, rejected.reason()), (409, "DUPLICATE"), "{rejected:?}");
    assert_eq!(test.metric("berth_reconcile_drift{class=\"DUPLICATE\"}").await, 1);
    assert_eq!(test.revision(), revision);
    test.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_calls_place_a_device_once() {
    let test = HookNode::start().await;
    let before = test.revision();
    let calls = (0..50).map(|_| test.allocate("pump-1", &[HUB_1, HUB_2, HUB_3]));
    let responses = join_all(calls).await;
    let hubs: BTreeSet<_> = responses.iter().map(|response| response.hub().expect("a hub")).collect();
    assert_eq!(hubs.len(), 1, "{responses:?}");
    assert_eq!(test.revision(), before + 1);
    assert_eq!((test.outcome("placed").await, test.outcome("held").await), (1, 49));
    test.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_placements_respect_capacity() {
    let mut test = HookNode::start().await;
    test.update_hub(HUB_1, |hub| set_capacity(hub, 7)).await;
    test.update_hub(HUB_2, |hub| set_capacity(hub, 5)).await;
    let ids: Vec<String> = (0..20).map(|n| format!("pump-{n}")).collect();
    let responses = join_all(ids.iter().map(|id| test.allocate(id, &[HUB_1, HUB_2]))).await;
    let count_on = |hub| responses.iter().filter(|response| response.hub() == Some(hub)).count();
    assert_eq!((count_on(HUB_1), count_on(HUB_2)), (7, 5), "{responses:?}");
    for rejected in responses.iter().filter(|response| response.hub().is_none()) {
        assert_eq!((rejected.status, rejected.reason()), (429, "NO_ROOM"), "{rejected:?}");
        assert!(rejected.head.contains("retry-after: 60"), "{rejected:?}");
    }
    // The rejected devices are placed after the capacity is raised.
    test.update_hub(HUB_2, |hub| set_capacity(hub, 20)).await;
    for (id, first) in ids.iter().zip(&responses) {
        let again = test.allocate(id, &[HUB_1, HUB_2]).await;
        assert_eq!(again.hub(), Some(first.hub().unwrap_or(HUB_2)), "{again:?}");
    }
    test.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn state_labels_and_headroom_choose_the_hub() {
    let mut test = HookNode::start().await;
    test.update_hub(HUB_1, |hub| set_capacity(hub, 10)).await;
    test.update_hub(HUB_2, |hub| set_capacity(hub, 20)).await;
    test.update_hub(HUB_3, |hub| set_capacity(hub, 30)).await;
    let all = [HUB_1, HUB_2, HUB_3];
    assert_eq!(test.allocate("roomiest", &all).await.hub(), Some(HUB_3));
    // Cordoned hubs and hubs in a cordoned stamp accept no new devices.
    test.update_hub(HUB_3, |hub| hub.state = Some(v1::AcceptState::Cordoned as i32)).await;
    for n in 0..20 {
        let hub = test.allocate(&format!("open-{n}"), &[HUB_2, HUB_3]).await;
        assert_eq!(hub.hub(), Some(HUB_2), "{hub:?}");
    }
    assert_eq!(test.allocate("one-too-many", &[HUB_2, HUB_3]).await.reason(), "NO_ROOM");
    assert_eq!(test.allocate("next", &all).await.hub(), Some(HUB_1), "only the first hub has capacity");
    test.update_hub(HUB_3, |hub| hub.state = Some(v1::AcceptState::Active as i32)).await;
    let query = |label: &str| format!("{}&label={label}", call::query());
    for (label, hub) in
        [("lifecycle:test", Some(HUB_1)), ("lifecycle:production", Some(HUB_3)), ("ring:9", None)]
    {
        let text = body(&label.replace(':', "-"), &all).to_string();
        let response = post(test.http(), &query(label), text.as_bytes()).await;
        assert_eq!(response.hub(), hub, "{label}: {response:?}");
    }
    let stamp = v1::DesiredStamp {
        name: "prod-1".to_owned(),
        state: Some(v1::AcceptState::Cordoned as i32),
        labels: Some(v1::DesiredLabels { labels: labels([("lifecycle", "production")]) }),
        ..v1::DesiredStamp::default()
    };
    let desired = v1::DesiredTopology { stamps: vec![stamp], ..v1::DesiredTopology::default() };
    test.server.topology.apply(apply(desired)).await.unwrap();
    assert_eq!(test.allocate("later", &all).await.hub(), Some(HUB_1));
    assert_eq!(test.allocate("never", &[HUB_3]).await.reason(), "NO_ROOM");
    test.server.stop().await;
}
