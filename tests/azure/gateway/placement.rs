//! Apps that create identities through a gateway that places new devices.

use berth_azure::IfMatch;
use berth_azure::hub::Service;
use berth_client::v1;
use berth_emulator::Command;
use berth_gateway::config::PlacementSettings;
use berth_gateway::{Config, Gateway, Settings};
use berth_sim::{apply, simulated};
use futures_util::future::join_all;
use http::header::IF_MATCH;
use http::{HeaderMap, HeaderValue, Method};
use serde_json::{Value, json};

use super::service_api::{bulk, call, create_at};
use super::{GatewayTest, HUBS, KEY, app, send, settings};
use crate::bed::{SCOPE, device, fail};

pub(super) fn placement() -> Option<PlacementSettings> {
    Some(PlacementSettings { enabled: Some(true), scope: Some(SCOPE.to_owned()), ..Default::default() })
}

/// Places devices on the two hubs of the scope. The third hub has no limit, so it would otherwise get them all.
async fn start(capacities: [u64; 2]) -> GatewayTest {
    let test = GatewayTest::with_settings(|settings| settings.placement = placement()).await;
    let hubs = HUBS.iter().zip(capacities).map(|(hub, devices)| v1::DesiredHub {
        name: (*hub).to_owned(),
        capacity: Some(v1::DesiredCapacity {
            hard: Some(v1::DesiredLimit { devices: Some(devices) }),
            soft: None,
        }),
        ..Default::default()
    });
    let desired = Some(v1::DesiredTopology { hubs: hubs.collect(), ..Default::default() });
    test.bed.client.apply(v1::ApplyRequest { desired, ..Default::default() }).await.unwrap();
    test
}

async fn create(test: &GatewayTest, id: &str, status: &str) -> u16 {
    create_with(&test.app, id, status).await
}

async fn create_with(app: &Service, id: &str, status: &str) -> u16 {
    call(app, &format!("PUT /devices/{id}"), json!({ "deviceId": id, "status": status })).await.0
}

/// Returns the device's hub. Fails unless the directory names exactly the hubs that have the identity.
async fn hub_of(test: &GatewayTest, id: &str) -> Option<&'static str> {
    let device = Some(v1::get_request::Device::DeviceId(id.to_owned()));
    let mapped = match test.bed.client.get(v1::GetRequest { device, ..Default::default() }).await {
        Err(error) if error.is_not_found() => None,
        found => found.unwrap().mapping.map(|mapping| mapping.hub),
    };
    let mut found = Vec::new();
    for hub in HUBS {
        if call(&test.bed.hubs[hub], &format!("GET /twins/{id}"), Value::Null).await.0 == 200 {
            found.push(hub);
        }
    }
    assert_eq!(found, Vec::from_iter(mapped.as_deref()), "{id}");
    found.pop()
}

#[apply(simulated!)]
async fn new_devices_fill_the_eligible_hubs() {
    let test = start([2, 3]).await;
    assert_eq!((create(&test, "one", "enabled").await, hub_of(&test, "one").await), (200, Some(HUBS[1])));
    assert_eq!(create(&test, "one", "enabled").await, 409);
    create_at(&test, HUBS[2], "unmapped").await;
    assert_eq!(create(&test, "unmapped", "enabled").await, 409);
    assert_eq!(bulk(&test, "update", &["absent"]).await, ["absent DeviceNotFound"]);

    assert_eq!(bulk(&test, "create", &["a", "b", "c", "d", "one"]).await, ["one DeviceAlreadyExists"]);
    let mut hubs = join_all(["a", "b", "c", "d"].map(|id| hub_of(&test, id))).await;
    hubs.sort();
    assert_eq!(hubs, [0, 0, 1, 1].map(|hub| Some(HUBS[hub])));

    assert_eq!(create(&test, "extra", "enabled").await, 403);
    assert_eq!(bulk(&test, "createOrUpdate", &["extra"]).await, ["extra IotHubQuotaExceeded"]);
    assert_eq!((hub_of(&test, "extra").await, hub_of(&test, "absent").await), (None, None));
    test.stop().await;
}

#[apply(simulated!)]
async fn concurrent_creates_get_one_hub() {
    let test = start([50, 50]).await;
    let settings = Settings { placement: placement(), ..settings(&test.bed) };
    let second = Gateway::start(Config::from_settings(settings).unwrap()).await.unwrap();
    let apps = [&test.app, &app(&test.bed, &second, "owner", KEY)];
    for round in 0..12 {
        // Two gateways race, or refused creates remove their mappings between the others.
        let calls = match round % 2 {
            0 => [(0, "enabled"), (1, "enabled"), (0, "enabled"), (1, "enabled")],
            _ => [(0, "invalid"), (0, "enabled"), (0, "invalid"), (0, "enabled")],
        };
        let id = format!("d{round}");
        let codes = join_all(calls.map(|(app, status)| create_with(apps[app], &id, status))).await;
        assert_eq!(codes.iter().filter(|code| **code == 200).count(), 1, "{codes:?}");
        assert!(codes.iter().all(|code| [200, 400, 409].contains(code)), "{codes:?}");
        assert!(hub_of(&test, &id).await.is_some());
    }
    second.shutdown().await;
    test.stop().await;
}

async fn create_under_empty_etag(test: &GatewayTest, id: &str) -> u16 {
    let headers = HeaderMap::from_iter([(IF_MATCH, HeaderValue::from_static("\"\""))]);
    let body = json!({ "deviceId": id }).to_string();
    send(&test.app, Method::PUT, &["devices", id], headers, &body).await.0
}

#[apply(simulated!)]
async fn create_under_empty_etag_places_the_device() {
    let test = start([2, 3]).await;
    assert_eq!(create_under_empty_etag(&test, "d").await, 200);
    assert_eq!(hub_of(&test, "d").await, Some(HUBS[1]));
    test.stop().await;
}

#[apply(simulated!)]
async fn create_under_empty_etag_finds_a_duplicate() {
    let test = start([2, 3]).await;
    create_at(&test, HUBS[2], "unmapped").await;
    assert_eq!(create_under_empty_etag(&test, "unmapped").await, 409);
    test.stop().await;
}

#[apply(simulated!)]
async fn refused_create_leaves_no_mapping() {
    let test = start([50, 50]).await;
    assert_eq!((create(&test, "d", "invalid").await, hub_of(&test, "d").await), (400, None));
    for status in [403, 429, 500] {
        test.bed.run(fail("hub.identity.put", status, None, 1)).await;
        assert_eq!((create(&test, "d", "enabled").await, hub_of(&test, "d").await), (status, None));
        test.bed.run(fail("hub.identity.bulk", status, None, 1)).await;
        assert_eq!((bulk(&test, "create", &["d"]).await.len(), hub_of(&test, "d").await), (1, None));
    }
    let items = json!([{ "id": "d", "importMode": "create" }, { "id": "e", "importMode": "create", "status": "invalid" }]);
    assert_eq!(call(&test.app, "POST /devices", items).await.0, 400);
    assert_eq!((hub_of(&test, "d").await.is_some(), hub_of(&test, "e").await), (true, None));
    test.stop().await;
}

/// Creates a device singly or in bulk. Returns the error, if any.
async fn create_as(app: &Service, is_bulk: bool, id: &str, mut body: Value) -> Result<(), String> {
    body[if is_bulk { "id" } else { "deviceId" }] = json!(id);
    let (status, _, response) = if is_bulk {
        body["importMode"] = json!("create");
        call(app, "POST /devices", json!([body])).await
    } else {
        call(app, &format!("PUT /devices/{id}"), body).await
    };
    if status == 200 { Ok(()) } else { Err(response.to_string()) }
}

async fn assign(test: &GatewayTest, id: &str, hub: &str) {
    let assignment =
        Some(v1::DeviceAssignment { device_id: id.to_owned(), hub: hub.to_owned(), ..Default::default() });
    test.bed.client.assign(v1::AssignRequest { assignment, ..Default::default() }).await.unwrap();
}

#[apply(simulated!)]
async fn concurrent_bulk_creates_wait_for_their_searches() {
    let test = GatewayTest::with_settings(|settings| {
        settings.placement = placement();
        settings.limits.calls = Some(32);
    })
    .await;
    test.bed.run(Command::Latency { operation: "hub.twin.get".to_owned(), ms: 200 }).await;
    let creates = (0..3).map(|batch| {
        let items = (0..16).map(|no| json!({ "id": format!("d-{batch}-{no}"), "importMode": "create" }));
        call(&test.app, "POST /devices", items.collect())
    });
    for (status, _, response) in join_all(creates).await {
        assert_eq!(status, 200, "{response}");
    }
    test.stop().await;
}

#[apply(simulated!)]
async fn hubs_without_limits_fill_evenly() {
    let test = GatewayTest::with_settings(|settings| settings.placement = placement()).await;
    for (id, hub) in [("a", 0), ("b", 1), ("c", 0), ("d", 1)] {
        assert_eq!((create(&test, id, "enabled").await, hub_of(&test, id).await), (200, Some(HUBS[hub])));
    }
    test.stop().await;
}

#[apply(simulated!)]
async fn child_joins_its_parent_or_is_refused() {
    let test = start([5, 5]).await;
    let edge = json!({ "iotEdge": true });
    let scope =
        call(&test.app, "PUT /devices/gw-1", json!({ "capabilities": edge })).await.2["deviceScope"].take();
    let leaf = json!({ "deviceScope": scope });
    let inner = json!({ "capabilities": edge, "deviceScope": "", "parentScopes": [scope] });
    for (id, is_bulk, body) in
        [("a", false, &leaf), ("b", true, &leaf), ("c", false, &inner), ("d", true, &inner)]
    {
        create_as(&test.app, is_bulk, id, body.clone()).await.unwrap();
        assert_eq!(hub_of(&test, id).await, Some(HUBS[0]));
    }
    assign(&test, "apart", HUBS[1]).await;
    let orphan = json!({ "deviceScope": "ms-azure-iot-edge://none-1" });
    for is_bulk in [false, true] {
        for (app, id, body, expected) in [
            (&test.app, "new", &leaf, "needs its parent's hub"),
            (&test.app, "new", &orphan, "cannot find the hub of parent `none`"),
            (&test.app, "apart", &leaf, "parent `gw-1` is at"),
            (&test.bed.hubs[HUBS[1]], "new", &leaf, "No IoT Edge device has the scope"),
        ] {
            let error = create_as(app, is_bulk, id, body.clone()).await.unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
    assert_eq!(hub_of(&test, "new").await, None);
    test.stop().await;
}

#[apply(simulated!)]
async fn create_that_loses_its_mapping_leaves_no_duplicate() {
    let test = start([50, 50]).await;
    for (is_bulk, operation) in [(false, "hub.identity.put"), (true, "hub.identity.bulk")] {
        // The hub's latency grows until the mapping changes while the create is in flight.
        for ms in (0..).map(|attempt| 200 << attempt) {
            assert!(ms < 20_000, "no create was undone");
            test.bed.run(Command::Latency { operation: operation.to_owned(), ms }).await;
            let id = format!("{operation}-{ms}");
            let rival = async {
                let device = Some(v1::get_request::Device::DeviceId(id.clone()));
                let request = v1::GetRequest { device, ..Default::default() };
                while test.bed.client.get(request.clone()).await.is_err() {}
                assign(&test, &id, HUBS[2]).await;
            };
            let race = async { tokio::join!(create_as(&test.app, is_bulk, &id, json!({})), rival).0 };
            let result = tokio::time::timeout(std::time::Duration::from_secs(60), race).await.unwrap();
            let Err(error) = result else { continue };
            assert!(error.contains("this create was undone"), "{error}");
            create_as(&test.app, is_bulk, &id, json!({})).await.unwrap();
            assert_eq!(hub_of(&test, &id).await, Some(HUBS[2]));
            break;
        }
    }
    test.stop().await;
}

#[apply(simulated!)]
async fn retired_device_can_be_created_again() {
    for is_bulk in [false, true] {
        let test = GatewayTest::start().await;
        let id = "d-000000";
        test.bed.seed("d-", HUBS[0], 1).await;
        test.bed.sweep(v1::StartSweepRequest::default()).await;
        test.bed.hubs[HUBS[0]].delete_identity(&device(id), &IfMatch::Any).await.unwrap();
        test.bed.try_berth(&format!("reconcile device {id}")).await;
        assert_eq!(test.bed.mapping(id).await.status(), v1::MappingStatus::Unassigned);

        create_as(&test.app, is_bulk, id, json!({})).await.unwrap();
        assert_eq!(hub_of(&test, id).await, Some(HUBS[0]));
        assert_eq!(test.bed.mapping(id).await.status(), v1::MappingStatus::Assigned);
        test.stop().await;
    }
}
