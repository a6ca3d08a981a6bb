//! Topology management, capacity reports and placement suggestions.

use std::assert_matches;

use berth_core::Rejection;
use berth_proto::error::ApiError;
use berth_proto::v1;
use tonic::Code;

use crate::{HUB_1, HUB_2, HUB_3, TestNode, apply, assignment, expect_error, initial_topology, labels};

fn stamp(name: &str) -> v1::Stamp {
    v1::Stamp { name: name.to_owned(), ..v1::Stamp::default() }
}

fn mask(paths: &[&str]) -> Option<prost_types::FieldMask> {
    Some(prost_types::FieldMask { paths: paths.iter().map(|path| (*path).to_owned()).collect() })
}

#[tokio::test(flavor = "multi_thread")]
async fn objects_are_created_changed_and_deleted() {
    let mut server = TestNode::start().await;
    let create = |stamp| v1::CreateStampRequest { stamp: Some(stamp), ..v1::CreateStampRequest::default() };
    let full = v1::Stamp {
        labels: labels([("region", "weu")]),
        capacity: Some(v1::Capacity { soft: Some(5), hard: Some(10) }),
        app_endpoint: "https://weu.example".to_owned(),
        ..stamp("weu-1")
    };
    let created = server.topology.create_stamp(create(full.clone())).await.unwrap().into_inner();
    let stored = created.stamp.unwrap();
    assert_eq!(stored.revision, created.header.unwrap().revision);
    assert_eq!(
        (stored.state(), &stored.labels, stored.capacity),
        (v1::AcceptState::Active, &full.labels, full.capacity)
    );
    let (code, error) = expect_error(server.topology.create_stamp(create(full)).await);
    assert_eq!(code, Code::AlreadyExists, "{error:?}");

    let update = v1::UpdateStampRequest {
        stamp: Some(stamp("weu-1")),
        update_mask: mask(&["capacity.hard", "app_endpoint"]),
        expected_revision: stored.revision,
        ..v1::UpdateStampRequest::default()
    };
    let updated = server.topology.update_stamp(update.clone()).await.unwrap().into_inner().stamp.unwrap();
    assert_eq!(updated.capacity.unwrap(), v1::Capacity { soft: Some(5), hard: None });
    assert_eq!((updated.app_endpoint.as_str(), &updated.labels), ("", &stored.labels));
    let (code, error) = expect_error(server.topology.update_stamp(update).await);
    assert_eq!(code, Code::Aborted);
    assert_matches!(error, ApiError::Rejected(Rejection::EtagMismatch { .. }));

    let delete = |name: &str| v1::DeleteStampRequest { name: name.to_owned(), ..Default::default() };
    server.topology.delete_stamp(delete("weu-1")).await.unwrap();
    let get = v1::GetStampRequest { name: "weu-1".to_owned(), consistency: None };
    let (code, _) = expect_error(server.topology.get_stamp(get).await);
    assert_eq!(code, Code::NotFound);
    let (code, error) = expect_error(server.topology.delete_stamp(delete("prod-1")).await);
    assert_eq!(code, Code::FailedPrecondition);
    assert_matches!(error, ApiError::Rejected(Rejection::InUse { hubs: 2, routes: 1, .. }));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hubs_scopes_and_routes_have_the_same_methods() {
    let mut server = TestNode::start().await;
    let hub = v1::Hub {
        name: "Hub-9.example".to_owned(),
        stamp: "test-1".to_owned(),
        tier: v1::HubTier::S2 as i32,
        units: 4,
        ..v1::Hub::default()
    };
    let request = v1::CreateHubRequest { hub: Some(hub), ..Default::default() };
    let created = server.topology.create_hub(request).await.unwrap().into_inner().hub.unwrap();
    assert_eq!(
        (created.name.as_str(), created.stamp.as_str(), created.units),
        ("hub-9.example", "test-1", 4)
    );
    let scope = v1::Scope {
        name: "0ne00000009".to_owned(),
        linked_hubs: vec![HUB_2.to_owned(), HUB_1.to_owned()],
        ..v1::Scope::default()
    };
    let request = v1::CreateScopeRequest { scope: Some(scope), ..Default::default() };
    let created = server.topology.create_scope(request).await.unwrap().into_inner().scope.unwrap();
    assert!(
        created.read_through && created.budget_percent == 60 && created.linked_hubs.len() == 2,
        "{created:?}"
    );
    let route = v1::Route { key: "Tenant-7".to_owned(), stamp: "test-1".to_owned(), revision: 0 };
    let request = v1::CreateRouteRequest { route: Some(route.clone()), ..Default::default() };
    server.topology.create_route(request).await.unwrap();
    let route = v1::Route { stamp: "prod-1".to_owned(), ..route };
    let request = v1::UpdateRouteRequest { route: Some(route), ..Default::default() };
    let moved = server.topology.update_route(request).await.unwrap().into_inner().route.unwrap();
    assert_eq!((moved.key.as_str(), moved.stamp.as_str()), ("tenant-7", "prod-1"));

    let list = v1::ListHubsRequest { page_size: 2, ..Default::default() };
    let first = server.topology.list_hubs(list.clone()).await.unwrap().into_inner();
    assert_eq!(first.hubs.iter().map(|hub| hub.name.as_str()).collect::<Vec<_>>(), [HUB_1, HUB_2]);
    let list = v1::ListHubsRequest { page_token: first.next_page_token, ..list };
    let second = server.topology.list_hubs(list).await.unwrap().into_inner();
    assert_eq!(second.hubs.iter().map(|hub| hub.name.as_str()).collect::<Vec<_>>(), [HUB_3, "hub-9.example"]);
    assert!(second.next_page_token.is_empty());
    let by_stamp = v1::ListHubsRequest { stamp: "test-1".to_owned(), ..Default::default() };
    assert_eq!(server.topology.list_hubs(by_stamp).await.unwrap().into_inner().hubs.len(), 2);
    let request = v1::ListScopesRequest::default();
    assert_eq!(server.topology.list_scopes(request).await.unwrap().into_inner().scopes.len(), 3);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn apply_previews_changes_and_is_idempotent() {
    let mut server = TestNode::start().await;
    let same = server.topology.apply(apply(initial_topology())).await.unwrap().into_inner();
    assert!(same.changes.is_empty(), "{:?}", same.changes);
    let mut desired = initial_topology();
    desired.stamps[0].state = Some(v1::AcceptState::Cordoned as i32);
    desired.scopes.pop();
    let check = v1::ApplyRequest { validate_only: true, prune: true, ..apply(desired.clone()) };
    let planned = server.topology.apply(check.clone()).await.unwrap().into_inner().changes;
    let summary: Vec<_> = planned.iter().map(|change| (change.kind(), change.name.as_str())).collect();
    assert_eq!(summary.len(), 2, "{planned:?}");
    assert!(summary.contains(&(v1::ChangeKind::Update, "test-1")));
    assert!(summary.contains(&(v1::ChangeKind::Delete, "0ne00000002")));
    let written = v1::ApplyRequest { validate_only: false, ..check };
    assert_eq!(server.topology.apply(written).await.unwrap().into_inner().changes, planned);
    // An omitted field keeps its value, so the stamp stays cordoned.
    desired.stamps[0].state = None;
    let after = server.topology.apply(apply(desired)).await.unwrap().into_inner();
    assert!(after.changes.is_empty(), "{:?}", after.changes);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn draining_stamp_rejects_new_devices() {
    let mut server = TestNode::start().await;
    server.assign("existing", HUB_1).await;
    let set = |state: v1::AcceptState| v1::SetStateRequest {
        target: Some(v1::set_state_request::Target::Stamp("test-1".to_owned())),
        state: state as i32,
        ..v1::SetStateRequest::default()
    };
    let response = server.topology.set_state(set(v1::AcceptState::Draining)).await.unwrap().into_inner();
    assert!(response.changed && response.state() == v1::AcceptState::Draining);
    assert!(!server.topology.set_state(set(v1::AcceptState::Draining)).await.unwrap().into_inner().changed);
    let error = server.try_assign(assignment("new", HUB_1)).await.unwrap_err();
    assert_matches!(error, ApiError::Rejected(Rejection::Closed { .. }));
    assert!(server.get("existing").await.is_ok());
    server.topology.set_state(set(v1::AcceptState::Active)).await.unwrap();
    server.assign("new", HUB_1).await;
    let (code, _) = expect_error(server.topology.set_state(set(v1::AcceptState::Unspecified)).await);
    assert_eq!(code, Code::InvalidArgument);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn capacity_and_suggestions_reflect_usage() {
    let mut server = TestNode::start().await;
    let limit = |devices| Some(v1::DesiredLimit { devices: Some(devices) });
    let hub = |name: &str, soft, hard| v1::DesiredHub {
        name: name.to_owned(),
        capacity: Some(v1::DesiredCapacity { soft: limit(soft), hard: limit(hard) }),
        ..v1::DesiredHub::default()
    };
    let cost = v1::Cost {
        currency: "EUR".to_owned(),
        fixed_micros_per_month: 1_000_000,
        device_micros_per_month: 100,
    };
    let prod =
        v1::DesiredStamp { name: "prod-1".to_owned(), cost: Some(cost), ..v1::DesiredStamp::default() };
    let desired = v1::DesiredTopology {
        stamps: vec![prod],
        hubs: vec![hub(HUB_2, 1, 3), hub(HUB_3, 10, 10)],
        ..v1::DesiredTopology::default()
    };
    server.topology.apply(apply(desired)).await.unwrap();
    assert!(server.assign("a", HUB_2).await.warnings.is_empty());
    let warnings = server.assign("b", HUB_2).await.warnings;
    assert_eq!((warnings[0].name.as_str(), warnings[0].used, warnings[0].limit), (HUB_2, 2, 1));
    let request = v1::GetCapacityRequest { stamp: "prod-1".to_owned(), ..Default::default() };
    let response = server.topology.get_capacity(request.clone()).await.unwrap().into_inner();
    assert_eq!(response.next_page_token, "");
    let (mut paged, mut token) = (Vec::new(), String::new());
    loop {
        let request = v1::GetCapacityRequest { page_size: 1, page_token: token, ..request.clone() };
        let page = server.topology.get_capacity(request).await.unwrap().into_inner();
        assert_eq!(page.stamps.len() + page.hubs.len(), 1);
        paged.extend(page.stamps.into_iter().chain(page.hubs));
        token = page.next_page_token;
        if token.is_empty() {
            break;
        }
    }
    let unpaged: Vec<_> = response.stamps.iter().chain(&response.hubs).cloned().collect();
    assert_eq!(paged, unpaged, "paging must not change the result");
    for (page_size, page_token) in [(1_001, ""), (0, "malformed")] {
        let request =
            v1::GetCapacityRequest { page_size, page_token: page_token.to_owned(), ..request.clone() };
        assert_eq!(server.topology.get_capacity(request).await.unwrap_err().code(), Code::InvalidArgument);
    }
    assert_eq!(response.stamps.len(), 1);
    let stamp = &response.stamps[0];
    assert_eq!((stamp.devices, stamp.headroom, stamp.total_micros_per_month), (2, None, 1_000_200));
    assert_eq!(stamp.micros_per_device_month, Some(500_100));
    let usage: Vec<_> =
        response.hubs.iter().map(|hub| (hub.name.as_str(), hub.devices, hub.headroom)).collect();
    assert_eq!(usage, [(HUB_2, 2, Some(1)), (HUB_3, 0, Some(10))]);

    let suggest = |devices| v1::SuggestPlacementRequest {
        devices,
        labels: labels([("lifecycle", "production")]),
        ..v1::SuggestPlacementRequest::default()
    };
    let one = server.topology.suggest_placement(suggest(1)).await.unwrap().into_inner().placements;
    let summary: Vec<_> = one.iter().map(|place| (place.hub.as_str(), place.over_soft)).collect();
    assert_eq!(summary, [(HUB_3, false), (HUB_2, true)]);
    assert!(server.topology.suggest_placement(suggest(11)).await.unwrap().into_inner().placements.is_empty());
    let error =
        server.try_assign(assignment("c", HUB_2)).await.and(server.try_assign(assignment("d", HUB_2)).await);
    assert_matches!(error, Err(ApiError::Rejected(Rejection::Full { hard: 3, .. })));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scope_that_enables_and_disables_read_through_is_refused() {
    let mut server = TestNode::start().await;
    let scope = Some(v1::Scope { name: "0ne9".to_owned(), read_through: true, ..Default::default() });
    let request = v1::CreateScopeRequest { scope, disable_read_through: true, ..Default::default() };
    assert_eq!(server.topology.create_scope(request).await.unwrap_err().code(), Code::InvalidArgument);
    server.stop().await;
}
