//! Tests limits, panics, metrics and shutdown with a well-behaved client.

use std::assert_matches;
use std::time::{Duration, Instant};

use berth_edge::listener::Limits;
use berth_proto::error::ApiError;
use berth_proto::v1::{BatchLookupRequest, LookupRouteRequest, LookupStreamRequest};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;
use tonic_types::StatusExt;

use super::node::{LIMITS, TestListener, device};

fn api_error(status: &Status) -> ApiError {
    ApiError::from(status)
}

#[tokio::test]
async fn overload_rejects_lookups_but_not_health_checks() {
    let node = TestListener::start(Limits { lookups: 2, ..LIMITS });
    let client = node.client().await;
    let waiting: Vec<_> = (0..2)
        .map(|_| {
            let mut client = client.clone();
            tokio::spawn(async move { client.lookup(device("wait")).await })
        })
        .collect();
    node.wait_for("berth_rpc_permits_in_use{class=\"lookups\"} 2").await;

    let status = client.clone().lookup(device("one-too-many")).await.unwrap_err();
    assert_eq!(status.code(), Code::ResourceExhausted);
    assert!(status.get_details_retry_info().is_some_and(|info| info.retry_delay.is_some()));
    assert!(status.get_details_quota_failure().is_some());
    assert_matches!(api_error(&status), ApiError::Overloaded { limit: 2, .. }, "{status:?}");
    let mut health = HealthClient::new(node.channel().await);
    assert!(health.check(HealthCheckRequest::default()).await.is_ok());

    node.release.add_permits(2);
    for call in waiting {
        assert!(call.await.unwrap().is_ok());
    }
    node.wait_for("berth_rpc_permits_in_use{class=\"lookups\"} 0").await;
    assert!(client.clone().lookup(device("below-limit")).await.is_ok());
    node.wait_for("berth_rpc_shed_total{class=\"lookups\"} 1").await;
}

#[tokio::test]
async fn batch_takes_more_permits_than_lookup() {
    let node = TestListener::start(LIMITS);
    let mut client = node.client().await;
    let batch = tokio::spawn({
        let mut client = client.clone();
        async move { client.batch_lookup(BatchLookupRequest::default()).await }
    });
    node.wait_for("berth_rpc_permits_in_use{class=\"lookups\"} 16").await;
    assert!(client.lookup(device("beside-it")).await.is_ok());
    node.release.add_permits(1);
    assert!(batch.await.unwrap().is_ok());
    node.wait_for("berth_rpc_permits_in_use{class=\"lookups\"} 0").await;
}

#[tokio::test]
async fn streams_have_separate_limit() {
    let node = TestListener::start(Limits { lookups: 1, streams: 2 * LIMITS.streams, ..LIMITS });
    let mut client = node.client().await;
    let mut open = Vec::new();
    for _ in 0..LIMITS.streams {
        let (sender, requests) = tokio::sync::mpsc::channel::<LookupStreamRequest>(1);
        open.push((sender, client.lookup_stream(ReceiverStream::new(requests)).await.unwrap()));
    }
    node.wait_for("berth_rpc_permits_in_use{class=\"streams\"} 2").await;
    node.wait_for("berth_rpc_permits_in_use{class=\"lookups\"} 0").await;
    assert!(client.lookup(device("beside-them")).await.is_ok());

    let (_sender, requests) = tokio::sync::mpsc::channel::<LookupStreamRequest>(1);
    let status = client.lookup_stream(ReceiverStream::new(requests)).await.unwrap_err();
    assert_matches!(api_error(&status), ApiError::Overloaded { limit: 2, .. }, "{status:?}");
    drop(open);
    node.wait_for("berth_rpc_permits_in_use{class=\"streams\"} 0").await;
}

#[tokio::test]
async fn panic_fails_only_its_own_call() {
    let node = TestListener::start(LIMITS);
    let mut client = node.client().await;
    let status = client.lookup(device("panic")).await.unwrap_err();
    assert_matches!(api_error(&status), ApiError::Internal { .. }, "{status:?}");
    assert!(client.lookup(device("next")).await.is_ok());

    let (sender, requests) = tokio::sync::mpsc::channel(4);
    let mut stream = client.lookup_stream(ReceiverStream::new(requests)).await.unwrap().into_inner();
    sender.send(LookupStreamRequest { tag: 1, lookup: None }).await.unwrap();
    assert_eq!(stream.message().await.unwrap().unwrap().tag, 1);
    sender.send(LookupStreamRequest { tag: 666, lookup: None }).await.unwrap();
    let status = stream.message().await.unwrap_err();
    assert_matches!(api_error(&status), ApiError::Internal { .. }, "{status:?}");
    drop(stream);
    node.wait_for("berth_rpc_permits_in_use{class=\"lookups\"} 0").await;
}

#[tokio::test]
async fn calls_are_counted_by_method_and_status() {
    let node = TestListener::start(LIMITS);
    let mut client = node.client().await;
    for _ in 0..3 {
        client.lookup(device("d")).await.unwrap();
    }
    let status = client.lookup_route(LookupRouteRequest::default()).await.unwrap_err();
    assert_eq!(status.code(), Code::DataLoss);
    let stream = tokio_stream::iter([LookupStreamRequest { tag: 7, lookup: None }]);
    let mut responses = client.lookup_stream(stream).await.unwrap().into_inner();
    while responses.message().await.unwrap().is_some() {}

    assert_eq!(node.call_count("/berth.v1.LookupService/Lookup", Some("OK")), 3);
    assert_eq!(node.call_count("/berth.v1.LookupService/LookupRoute", Some("DATA_LOSS")), 1);
    let labels = "rpc_method=\"berth.v1.LookupService/LookupStream\",rpc_response_status_code=\"OK\"";
    node.wait_for(&format!("rpc_server_call_duration_seconds_count{{{labels}}} 1")).await;
}

#[tokio::test]
async fn unknown_services_are_unimplemented() {
    let node = TestListener::start(LIMITS);
    let mut client = berth_proto::v1::cluster_service_client::ClusterServiceClient::new(node.channel().await);
    let status = client.status(berth_proto::v1::StatusRequest::default()).await.unwrap_err();
    assert_eq!(status.code(), Code::Unimplemented);
}

#[tokio::test]
async fn small_calls_do_not_wait_for_full_segments() {
    let node = TestListener::start(LIMITS);
    let mut client = node.client().await;
    let mut latencies = Vec::new();
    for _ in 0..101 {
        let started = Instant::now();
        client.lookup(device("d")).await.unwrap();
        latencies.push(started.elapsed());
    }
    latencies.sort();
    // Nagle's algorithm with delayed ACKs would add 40 ms to every call. A busy machine delays only some.
    assert!(latencies[25] < Duration::from_millis(20), "the lower quartile is {:?}", latencies[25]);
}

#[tokio::test]
async fn shutdown_drains_calls_in_flight() {
    let mut node = TestListener::start(LIMITS);
    let mut client = node.client().await;
    let waiting = tokio::spawn(async move { client.lookup(device("wait")).await });
    node.wait_for("berth_rpc_permits_in_use{class=\"lookups\"} 1").await;
    node.stop();
    let refused = async { while tokio::net::TcpStream::connect(node.addr).await.is_ok() {} };
    tokio::time::timeout(super::node::WAIT_TIMEOUT, refused).await.unwrap();
    node.release.add_permits(1);
    assert!(waiting.await.unwrap().is_ok());
    node.server.await.unwrap();
}

#[tokio::test]
async fn shutdown_ends_stuck_calls() {
    let mut node = TestListener::start(LIMITS);
    let mut client = node.client().await;
    let waiting = tokio::spawn(async move { client.lookup(device("wait")).await });
    node.wait_for("berth_rpc_permits_in_use{class=\"lookups\"} 1").await;
    node.stop();
    assert!(waiting.await.unwrap().is_err());
    node.server.await.unwrap();
}
