//! Connection reuse and limits.

use std::assert_matches;
use std::time::Duration;

use berth_azure::id::RegistrationId;
use berth_azure::{AzureError, Relay, RelayedBodyError};
use bytes::Bytes;
use futures_util::future::join_all;
use http::{HeaderMap, Method};
use http_body_util::BodyExt as _;

use crate::bodies::body;
use crate::test_bed::{Action, ScriptedServer, WireBed, json};

fn id() -> RegistrationId {
    RegistrationId::new("device-4dfe3739").unwrap()
}

#[tokio::test]
async fn sequential_calls_reuse_connection() {
    let bed = WireBed::new().await;
    bed.server.enqueue(vec![json(200, body!("dps/registration_state.json")); 30]);
    bed.server.enqueue(vec![json(404, body!("dps/error_404201.json")); 10]);
    let dps = bed.dps();
    for _ in 0..30 {
        dps.registration(&id()).await.unwrap();
    }
    for _ in 0..10 {
        dps.registration(&id()).await.unwrap_err();
    }
    assert_eq!((bed.transport.connections_opened(), bed.server.connections().opened), (1, 1));
}

#[tokio::test]
async fn connection_is_not_reused_after_a_server_error() {
    // With one permit, the next call also shows that the dropped connection has released it.
    let bed = WireBed::with_connections(1).await;
    bed.server.enqueue([json(503, "{}"), json(500, ""), json(200, body!("dps/registration_state.json"))]);
    let dps = bed.dps().attempts(1);
    for _ in 0..2 {
        dps.registration(&id()).await.unwrap_err();
    }
    dps.registration(&id()).await.unwrap();
    assert_eq!(bed.server.connections().opened, 3);
}

#[tokio::test]
async fn closed_idle_connection_does_not_fail_call() {
    let bed = WireBed::new().await;
    let good = body!("dps/registration_state.json").as_bytes().to_vec();
    bed.server.enqueue(vec![Action::RespondAndClose { status: 200, body: good }; 20]);
    let dps = bed.dps();
    for _ in 0..20 {
        dps.registration(&id()).await.unwrap();
    }
    assert_eq!(bed.server.requests().len(), 20);
}

#[tokio::test]
async fn connection_reset_does_not_fail_read() {
    let bed = WireBed::with_plain_server(ScriptedServer::resetting().await, 4);
    let good = body!("dps/registration_state.json").as_bytes().to_vec();
    bed.server.enqueue([
        Action::RespondAndReset { status: 200, body: good.clone() },
        json(200, &good),
        Action::Close,
        json(200, &good),
        Action::Bytes(b"HTTP/1.1 200 OK\r\ncontent-length: 900\r\n\r\n{".to_vec()),
        json(200, &good),
    ]);
    let dps = bed.dps();
    dps.registration(&id()).await.unwrap();
    bed.server.release(1);
    for _ in 0..3 {
        dps.registration(&id()).await.unwrap();
    }
    assert_eq!(bed.server.connections().opened, 4, "one more after each reset");
}

#[tokio::test]
async fn connections_per_host_are_limited() {
    let bed = WireBed::with_connections(3).await;
    bed.server.enqueue(vec![Action::Wait; 12]);
    let dps = bed.dps().attempts(1);
    let id = id();
    let calls = tokio::spawn(async move { join_all((0..12).map(|_| dps.registration(&id))).await });
    bed.server.wait_for_requests(3).await;
    assert_eq!(bed.server.connections().open, 3);
    bed.server.release(12);
    let results = calls.await.unwrap();
    // Every call received the body `{}`, which is not a valid registration state.
    assert!(results.iter().all(|result| matches!(result, Err(AzureError::Nonsense { .. }))), "{results:?}");
    assert_eq!(bed.server.connections().peak, 3);
}

#[tokio::test]
async fn queued_call_times_out_without_sending() {
    let bed = WireBed::with_connections(1).await;
    bed.server.enqueue(vec![Action::Wait; 2]);
    let (first, second) = (bed.dps(), bed.dps().within(Duration::from_secs(5)));
    let first = tokio::spawn(async move { first.registration(&id()).await });
    bed.server.wait_for_requests(1).await;
    let second = tokio::spawn(async move { second.registration(&id()).await });
    while !second.is_finished() {
        tokio::task::yield_now().await;
        bed.clock.advance(Duration::from_secs(1));
    }
    let error = second.await.unwrap().unwrap_err();
    assert_matches!(error, AzureError::Deadline { in_flight: false, .. }, "nothing was sent: {error:?}");
    assert!(!error.outcome_unknown());
    assert_eq!(bed.server.connections().opened, 1);
    first.abort();
}

#[tokio::test]
async fn relayed_body_times_out_with_slow_reader() {
    let bed = WireBed::new().await;
    bed.server.enqueue([Action::Endless]);
    let timeout = Duration::from_secs(30);
    let call = Relay::new("test", Method::GET, &["twins", "d"], None, HeaderMap::new(), Bytes::new());
    let mut body = bed.hub().relay(&call, timeout).await.unwrap().into_body();
    for _ in 0..3 {
        body.frame().await.unwrap().unwrap();
    }
    // Let the server fill the buffer, so that the next poll finds a frame ready.
    for _ in 0..1_000 {
        tokio::task::yield_now().await;
    }
    bed.clock.advance(timeout);
    let error = body.frame().await.unwrap().unwrap_err();
    assert_matches!(error, RelayedBodyError::Timeout);
}

#[tokio::test]
async fn hub_that_is_away_loses_its_connection() {
    for (response, connections) in [
        (json(401, "{}").with_header("iothub-errorcode", "IotHubNotFound"), 2),
        (json(403, r#"{"Message":"ErrorCode:IotHubSuspended;"}"#), 2),
        (json(404, r#"{"errorCode":404012}"#), 2),
        (json(404, body!("hub/error_404001.json")), 1),
        (json(403, r#"{"errorCode":403002}"#), 1),
    ] {
        let bed = WireBed::new().await;
        bed.server.enqueue([response, json(200, body!("hub/twin.json"))]);
        let device = "meter-1".parse().unwrap();
        let error = bed.hub().attempts(1).twin(&device).await.unwrap_err();
        let _ = bed.hub().twin(&device).await;
        assert_eq!(bed.transport.connections_opened(), connections, "{error}");
    }
}
