//! Single, batch, streaming and route lookups, and their metrics.

use std::assert_matches;
use std::collections::BTreeMap;
use std::time::Duration;

use berth_proto::convert::{Consistency, pack_ids};
use berth_proto::error::{ApiError, token_from_details};
use berth_proto::v1;
use berth_proto::v1::lookup_request::Device;
use berth_proto::v1::lookup_response::Result as LookupOutcome;
use berth_server::config::LimitSettings;
use futures_util::{StreamExt, stream};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::Code;

use crate::{HUB_1, HUB_2, HUB_3, TestNode, assignment, expect_error};

fn by_id(device: &str, consistency: Consistency) -> v1::LookupRequest {
    v1::LookupRequest {
        device: Some(Device::DeviceId(device.to_owned())),
        consistency: Some(consistency.to_message()),
        ..Default::default()
    }
}

fn by_registration(id: &str, scope: &str) -> v1::LookupRequest {
    let registration = v1::RegistrationRef { registration_id: id.to_owned(), scope: scope.to_owned() };
    v1::LookupRequest {
        device: Some(Device::Registration(registration)),
        consistency: None,
        ..Default::default()
    }
}

fn found(response: tonic::Response<v1::LookupResponse>) -> (v1::ResponseHeader, v1::LookupResult) {
    let response = response.into_inner();
    let Some(LookupOutcome::Found(result)) = response.result else { panic!("{response:?}") };
    (response.header.unwrap(), result)
}

#[tokio::test(flavor = "multi_thread")]
async fn lookup_succeeds_at_every_consistency_level() {
    let mut server = TestNode::start().await;
    let written = server.assign("device-1", HUB_1).await;
    let header = written.header.unwrap();
    let token = berth_proto::ReadToken::decode(&header.token).unwrap();
    assert_eq!((token.revision.0, written.created, written.epoch), (header.revision, true, header.revision));
    for consistency in [
        Consistency::Linearizable,
        Consistency::AtLeast(token),
        Consistency::Bounded(Duration::from_secs(60)),
        Consistency::Local,
    ] {
        let (read, result) = found(server.lookups.lookup(by_id("device-1", consistency)).await.unwrap());
        assert_eq!(
            (result.hub.as_str(), result.stamp.as_str(), result.epoch),
            (HUB_1, "test-1", written.epoch)
        );
        assert_eq!(result.status(), v1::MappingStatus::Assigned);
        assert_eq!((read.served_by.as_str(), read.role()), ("n1", v1::NodeRole::Leader));
        assert!(read.age_bound.is_some() && read.revision >= header.revision, "{read:?}");
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn negative_result_is_an_error_only_when_linearizable() {
    let mut server = TestNode::start().await;
    let written = server.assign("known", HUB_1).await.header.unwrap().revision;
    let status = server.lookups.lookup(by_id("unknown", Consistency::Linearizable)).await.unwrap_err();
    assert!(
        token_from_details(status.details()).is_some_and(|token| token.revision.0 >= written),
        "{status:?}"
    );
    let error = ApiError::from(&status);
    assert_eq!(status.code(), Code::NotFound);
    assert_matches!(error, ApiError::NoHub { kind: v1::NegativeKind::Unknown, .. });
    let local = server.lookups.lookup(by_id("unknown", Consistency::Local)).await.unwrap().into_inner();
    let Some(LookupOutcome::Negative(negative)) = local.result else { panic!("{local:?}") };
    assert!(negative.kind() == v1::NegativeKind::Unknown && !negative.confirmed);
    for (status, code, kind) in [
        (v1::MappingStatus::Disabled, Code::FailedPrecondition, v1::NegativeKind::Disabled),
        (v1::MappingStatus::Enrolling, Code::Unavailable, v1::NegativeKind::Enrolling),
        (v1::MappingStatus::Unassigned, Code::FailedPrecondition, v1::NegativeKind::Unassigned),
        (v1::MappingStatus::Failed, Code::FailedPrecondition, v1::NegativeKind::Failed),
    ] {
        let device = format!("device-{}", kind as i32);
        let row = v1::DeviceAssignment { status: status as i32, ..assignment(&device, HUB_1) };
        let epoch = server.try_assign(row).await.unwrap().epoch;
        let (actual, error) =
            expect_error(server.lookups.lookup(by_id(&device, Consistency::Linearizable)).await);
        assert_eq!(actual, code, "{error:?}");
        assert_matches!(&error, ApiError::NoHub { kind: k, epoch: e, .. } if *k == kind && *e == epoch);
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn registration_lookup_ignores_case_and_reports_ambiguity() {
    let mut server = TestNode::start().await;
    let row = |device: &str, scope: &str, registration: &str| v1::DeviceAssignment {
        scope: scope.to_owned(),
        registration_id: registration.to_owned(),
        ..assignment(device, HUB_1)
    };
    server.try_assign(row("device-1", "0ne00000001", "Reg-A")).await.unwrap();
    server.try_assign(row("device-2", "0ne00000002", "reg-a")).await.unwrap();
    server.try_assign(row("Own-Name", "0ne00000001", "")).await.unwrap();
    let (_, result) = found(server.lookups.lookup(by_registration("REG-A", "0ne00000002")).await.unwrap());
    assert_eq!((result.device_id.as_str(), result.hub.as_str()), ("device-2", HUB_1));
    let (_, result) = found(server.lookups.lookup(by_registration("own-name", "")).await.unwrap());
    assert_eq!(result.device_id, "Own-Name");
    let (code, error) = expect_error(server.lookups.lookup(by_registration("reg-a", "")).await);
    assert_eq!(code, Code::FailedPrecondition);
    let expected = vec!["0ne00000001".to_owned(), "0ne00000002".to_owned()];
    assert_eq!(error, ApiError::RegistrationAmbiguous { registration: "reg-a".to_owned(), scopes: expected });
    let (code, _) = expect_error(server.lookups.lookup(by_registration("unknown", "")).await);
    assert_eq!(code, Code::NotFound);
    let (code, _) = expect_error(server.lookups.lookup(by_registration("unknown", "0ne99")).await);
    assert_eq!(code, Code::NotFound);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn batch_returns_one_result_per_plain_or_packed_id() {
    let mut server = TestNode::start().await;
    let epochs = [
        server.assign("a", HUB_1).await.epoch,
        server.assign("b", HUB_2).await.epoch,
        server.assign("c", HUB_1).await.epoch,
    ];
    let request = v1::BatchLookupRequest {
        device_ids: ["a", "unknown", "b"].map(str::to_owned).to_vec(),
        packed_device_ids: pack_ids(["c", "a"]),
        ..v1::BatchLookupRequest::default()
    };
    let response = server.lookups.batch_lookup(request).await.unwrap().into_inner();
    let hubs: Vec<&str> = response.hubs.iter().map(|hub| hub.hub.as_str()).collect();
    assert_eq!(hubs, [HUB_1, HUB_2]);
    assert_eq!(response.hub_numbers, [1, 0, 2, 1, 1]);
    assert_eq!(response.epochs, [epochs[0], 0, epochs[1], epochs[2], epochs[0]]);
    assert_eq!(response.revisions, response.epochs);
    assert_eq!(response.negatives.len(), 1);
    let negative = response.negatives[0].negative.unwrap();
    assert_eq!((response.negatives[0].index, negative.kind()), (1, v1::NegativeKind::Unknown));
    assert!(negative.confirmed);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_batch_error_names_the_field() {
    let mut server = TestNode::start().await;
    let packed = |packed_device_ids| v1::BatchLookupRequest { packed_device_ids, ..Default::default() };
    let field = |error: ApiError| match error {
        ApiError::Invalid(violations) => violations[0].field.clone(),
        other => panic!("{other:?}"),
    };
    let (code, error) = expect_error(server.lookups.batch_lookup(packed(pack_ids(["a", "b c"]))).await);
    assert_eq!((code, field(error).as_str()), (Code::InvalidArgument, "packed_device_ids[1]"));
    let many: Vec<String> = (0..10_001).map(|n| n.to_string()).collect();
    let (_, error) = expect_error(server.lookups.batch_lookup(packed(pack_ids(many))).await);
    assert!(error.to_string().contains("10001 IDs"), "{error}");
    let (_, error) = expect_error(server.lookups.batch_lookup(packed(pack_ids::<&str>([]))).await);
    assert_eq!(field(error), "packed_device_ids");
    let long = v1::LookupRequest {
        device: Some(Device::DeviceId("x".repeat(100_000))),
        consistency: None,
        ..Default::default()
    };
    assert_eq!(server.lookups.lookup(long).await.unwrap_err().code(), Code::OutOfRange);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_responds_to_every_tag_despite_errors() {
    let mut server = TestNode::start().await;
    server.assign("a", HUB_3).await;
    let requests = (0..500u64).map(|tag| v1::LookupStreamRequest {
        tag,
        lookup: Some(by_id(if tag % 5 == 0 { "not an id" } else { "a" }, Consistency::Linearizable)),
    });
    let responses = server.lookups.lookup_stream(stream::iter(requests)).await.unwrap().into_inner();
    let responses: Vec<v1::LookupStreamResponse> = responses.map(Result::unwrap).collect().await;
    let mut tags: Vec<u64> = responses.iter().map(|response| response.tag).collect();
    tags.sort_unstable();
    assert_eq!(tags, (0..500).collect::<Vec<_>>());
    for response in responses {
        match response.result.unwrap() {
            v1::lookup_stream_response::Result::Error(error) => {
                assert_eq!(response.tag % 5, 0);
                assert_matches!(ApiError::from(error), ApiError::Invalid(_));
            }
            v1::lookup_stream_response::Result::Answer(_) => assert_ne!(response.tag % 5, 0),
        }
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn streamed_lookups_count_toward_concurrency_limit() {
    let limits = LimitSettings { lookups: Some(1), ..LimitSettings::default() };
    let mut server = TestNode::with_limits(limits).await;
    server.assign("a", HUB_3).await;
    let requests = (0..200u64)
        .map(|tag| v1::LookupStreamRequest { tag, lookup: Some(by_id("a", Consistency::Linearizable)) });
    let responses = server.lookups.lookup_stream(stream::iter(requests)).await.unwrap().into_inner();
    let responses: Vec<v1::LookupStreamResponse> = responses.map(Result::unwrap).collect().await;
    let (mut found, mut shed) = (0, 0);
    for response in responses {
        match response.result.unwrap() {
            v1::lookup_stream_response::Result::Answer(_) => found += 1,
            v1::lookup_stream_response::Result::Error(error) => {
                let error = ApiError::from(error);
                assert_matches!(error, ApiError::Overloaded { limit: 1, .. });
                shed += 1;
            }
        }
    }
    assert!(found > 0 && shed > 0 && found + shed == 200, "{found} found, {shed} shed");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_of_other_clusters_are_refused() {
    let mut server = TestNode::start().await;
    let token = berth_proto::ReadToken {
        cluster: uuid::Uuid::from_u128(7),
        restore_epoch: 0,
        revision: berth_core::Revision(1),
    };
    let (code, error) = expect_error(server.lookups.lookup(by_id("a", Consistency::AtLeast(token))).await);
    assert_eq!(code, Code::FailedPrecondition);
    assert_matches!(error, ApiError::WrongCluster { .. });
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn route_lookup_returns_stamp() {
    let mut server = TestNode::start().await;
    let request = |key: &str| v1::LookupRouteRequest { key: key.to_owned(), consistency: None };
    let response = server.lookups.lookup_route(request("APP.example")).await.unwrap().into_inner();
    assert_eq!((response.key.as_str(), response.stamp.as_str()), ("app.example", "prod-1"));
    let (code, _) = expect_error(server.lookups.lookup_route(request("elsewhere")).await);
    assert_eq!(code, Code::NotFound);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn not_found_requires_quorum_confirmation() {
    let mut server = TestNode::start().await;
    server.assign("a", HUB_1).await;
    let local = || Some(Consistency::Local.to_message());
    let get = |device: &str| v1::GetRequest {
        device: Some(v1::get_request::Device::DeviceId(device.to_owned())),
        consistency: local(),
    };

    let hub = |name: &str| v1::GetHubRequest { name: name.to_owned(), consistency: local() };
    let mut before = read_index_rounds(&server).await;
    for tries in 1.. {
        server.devices.get(get("a")).await.unwrap();
        server.topology.get_hub(hub(HUB_1)).await.unwrap();
        let after = read_index_rounds(&server).await;
        if after <= before {
            break;
        }
        // A round from the node's startup may still have been in flight.
        assert!(tries < 3, "local reads of existing objects must not need a quorum");
        before = after;
    }

    let mut codes = Vec::new();
    codes.push(expect_error(server.devices.get(get("unknown")).await).0);
    codes.push(expect_error(server.topology.get_hub(hub("nowhere.example")).await).0);
    let route = v1::LookupRouteRequest { key: "elsewhere".to_owned(), consistency: local() };
    codes.push(expect_error(server.lookups.lookup_route(route).await).0);
    let scopeless = v1::LookupRequest { consistency: local(), ..by_registration("r", "0ne00000009") };
    codes.push(expect_error(server.lookups.lookup(scopeless).await).0);
    let filter = v1::DeviceFilter { stamp: "gone".to_owned(), ..v1::DeviceFilter::default() };
    let list = v1::ListRequest { filter: Some(filter), consistency: local(), ..v1::ListRequest::default() };
    codes.push(expect_error(server.devices.list(list).await).0);
    assert_eq!(codes, [Code::NotFound; 5]);
    let increase = read_index_rounds(&server).await - before;
    assert!(increase >= 5.0, "5 NOT_FOUND responses took {increase} rounds");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_count_lookups_and_writes() {
    let mut server = TestNode::start().await;
    let before = counters(&server).await;
    server.assign("device-1", HUB_1).await;
    let disabled =
        v1::DeviceAssignment { status: v1::MappingStatus::Disabled as i32, ..assignment("device-2", HUB_2) };
    server.try_assign(disabled).await.unwrap();
    server.try_assign(assignment("device-3", "no-such-hub.azure-devices.net")).await.unwrap_err();

    server.lookups.lookup(by_id("device-1", Consistency::Linearizable)).await.unwrap();
    server.lookups.lookup(by_id("unknown", Consistency::Linearizable)).await.unwrap_err();
    server.lookups.lookup(by_id("device-2", Consistency::Local)).await.unwrap();
    server.lookups.lookup(by_id("not an ID", Consistency::Local)).await.unwrap_err();
    let batch = v1::BatchLookupRequest {
        device_ids: ["device-1", "device-2", "unknown", "device-1"].map(str::to_owned).to_vec(),
        ..v1::BatchLookupRequest::default()
    };
    server.lookups.batch_lookup(batch).await.unwrap();
    let route = v1::LookupRouteRequest { key: "app.example".to_owned(), consistency: None };
    server.lookups.lookup_route(route).await.unwrap();

    let after = counters(&server).await;
    let increase = |name: &str| {
        let value = |counters: &BTreeMap<String, f64>| counters.get(name).copied().unwrap_or_default();
        value(&after) - value(&before)
    };
    for (name, expected) in [
        ("berth_lookups_total{outcome=\"hit\"}", 3.0),
        ("berth_lookups_total{outcome=\"unknown\"}", 2.0),
        ("berth_lookups_total{outcome=\"unavailable\"}", 2.0),
        ("berth_lookups_total{outcome=\"refused\"}", 1.0),
        ("berth_route_lookups_total", 1.0),
        ("berth_writes_accepted_total", 2.0),
        ("berth_writes_devices_total", 2.0),
        ("berth_writes_refused_total{reason=\"HUB_UNKNOWN\"}", 1.0),
        ("berth_write_group_commands_sum", 3.0),
    ] {
        assert!(
            (increase(name) - expected).abs() < 0.5,
            "{name} grew by {}, not by {expected}",
            increase(name)
        );
    }
    assert!(increase("berth_read_index_rounds_total") >= 1.0);
    assert!(increase("berth_read_index_sharers_sum") >= 1.0);
    server.stop().await;
}

/// Returns the number of quorum rounds that the node has run for reads.
pub async fn read_index_rounds(server: &TestNode) -> f64 {
    counters(server).await["berth_read_index_rounds_total"]
}

/// Every sample of the node's metrics, by name and labels.
async fn counters(server: &TestNode) -> BTreeMap<String, f64> {
    let mut stream = TcpStream::connect(server.node.addresses().http).await.unwrap();
    let request = b"GET /metrics HTTP/1.1\r\nhost: berth\r\nconnection: close\r\n\r\n";
    stream.write_all(request).await.unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).await.unwrap();
    let samples = text.lines().filter(|line| !line.starts_with('#'));
    samples
        .filter_map(|line| line.rsplit_once(' '))
        .filter_map(|(name, value)| Some((name.to_owned(), value.parse().ok()?)))
        .collect()
}
