//! Slow, truncated, oversized and malformed responses.

use std::assert_matches;
use std::time::Duration;

use berth_azure::id::RegistrationId;
use berth_azure::{ATTEMPT_MAX, AzureError};
use proptest::prelude::*;
use proptest::strategy::ValueTree as _;

use crate::bodies::body;
use crate::test_bed::{Action, WireBed, json};

/// The response to a successful delete.
pub fn no_content() -> Action {
    Action::Respond { status: 204, headers: vec![], body: vec![] }
}

fn id() -> RegistrationId {
    RegistrationId::new("device-4dfe3739").unwrap()
}

#[tokio::test]
async fn invalid_response_is_reported_and_not_retried() {
    let bed = WireBed::new().await;
    let with_type = |content_type: &str, body: &str| Action::Respond {
        status: 200,
        headers: vec![("content-type".into(), content_type.into())],
        body: body.as_bytes().to_vec(),
    };
    let good = body!("dps/registration_state.json");
    for (action, expected) in [
        (json(200, "<html>sorry</html>"), "invalid JSON"),
        (json(200, ""), "unexpected end of input"),
        (json(200, good.get(..60).unwrap()), "unexpected end of input"),
        (json(200, "[]"), "a registration state"),
        (json(200, "null"), "a registration state"),
        (json(200, r#"{"status":7}"#), "line 1 column"),
        (json(200, r#"{"registrationId":"a b","status":"assigned"}"#), "`registrationId`"),
        (
            json(200, r#"{"status":"assigned","lastUpdatedDateTimeUtc":"yesterday"}"#),
            "`lastUpdatedDateTimeUtc`",
        ),
        (json(200, r#"{"status":"assigned","assignedHub":"a/b"}"#), "`assignedHub`"),
        (with_type("text/html", good), "content type is `text/html`"),
        (with_type("application/jsonp", good), "content type is `application/jsonp`"),
        (Action::Respond { status: 200, headers: vec![], body: good.into() }, "content type is `none`"),
        (json(201, good), "HTTP 201 is not one of [200]"),
        (json(302, "").with_header("location", "https://elsewhere/"), "HTTP 302"),
        (no_content(), "HTTP 204"),
    ] {
        bed.server.enqueue([action.clone()]);
        let error = bed.dps().registration(&id()).await.unwrap_err();
        assert_matches!(error, AzureError::Nonsense { .. }, "{action:?}: {error:?}");
        assert!(error.to_string().contains(expected), "{action:?}: {error}");
        assert!(!error.is_retryable());
        assert_eq!(bed.server.take_requests().len(), 1, "{action:?}");
    }
    bed.server.enqueue([with_type("Application/JSON ; charset=utf-8", good)]);
    bed.dps().registration(&id()).await.unwrap();
}

#[tokio::test]
async fn proxy_error_page_is_sanitized_and_retried() {
    let bed = WireBed::new().await;
    let html = b"<html><body>\r\n502 Bad Gateway\x07</body></html>".to_vec();
    let page = Action::Respond {
        status: 502,
        headers: vec![("content-type".into(), "text/html".into())],
        body: html,
    };
    bed.server.enqueue(vec![page; 4]);
    let error = bed.dps().registration(&id()).await.unwrap_err();
    assert_matches!(error, AzureError::Unavailable { .. });
    let message = error.to_string();
    assert!(message.contains("502 Bad Gateway") && !message.contains(['\r', '\n', '\x07']), "{message:?}");
    assert_eq!(bed.server.requests().len(), 4);
}

#[tokio::test]
async fn truncated_response_has_unknown_outcome() {
    let bed = WireBed::new().await;
    let good = body!("dps/registration_state.json");
    let head = "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\n";
    let fragments = [
        format!("{head}content-length: {}\r\n\r\n{}", good.len(), good.get(..80).unwrap()),
        format!("{head}transfer-encoding: chunked\r\n\r\n5\r\n{{\"sta"),
        format!("{head}content-len"),
        "HTT".to_owned(),
        "SSH-2.0-OpenSSH\r\n\r\n".to_owned(),
        format!("{head}transfer-encoding: chunked\r\n\r\nzz\r\n"),
    ];
    for fragment in fragments {
        bed.server.enqueue(vec![Action::Bytes(fragment.clone().into_bytes()); 2]);
        let error = bed.dps().attempts(2).registration(&id()).await.unwrap_err();
        assert!(
            matches!(error, AzureError::Broken { .. }) && error.outcome_unknown(),
            "{fragment}: {error:?}"
        );
        assert_eq!(bed.server.take_requests().len(), 2, "a read is retried: {fragment}");
    }
}

#[tokio::test]
async fn oversized_body_is_rejected() {
    let bed = WireBed::new().await;
    let announced =
        b"HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ncontent-length: 1000000000000\r\n\r\n{"
            .to_vec();
    bed.server.enqueue([Action::BytesAndStall(announced), Action::Endless]);
    for _ in 0..2 {
        let error = bed.dps().registration(&id()).await.unwrap_err();
        assert_matches!(error, AzureError::TooLong { bytes_max: berth_azure::OBJECT_BYTES_MAX, .. });
    }
    assert_eq!(bed.server.requests().len(), 2, "neither call is retried");
}

#[tokio::test]
async fn oversized_headers_are_rejected() {
    let bed = WireBed::new().await;
    let mut head = b"HTTP/1.1 200 OK\r\nx-long: ".to_vec();
    head.extend(vec![b'x'; 2 * 1_024 * 1_024]);
    bed.server.enqueue([Action::Bytes(head)]);
    let error = bed.dps().attempts(1).registration(&id()).await.unwrap_err();
    assert_matches!(error, AzureError::Broken { .. });
}

#[tokio::test]
async fn stalled_server_hits_attempt_timeout_then_deadline() {
    let bed = WireBed::new().await;
    let head = b"HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ncontent-length: 100\r\n\r\n{".to_vec();
    bed.server.enqueue([Action::Wait, Action::BytesAndStall(head)]);
    let dps = bed.dps();
    let call = tokio::spawn(async move { dps.registration(&id()).await });
    bed.server.wait_for_requests(1).await;
    bed.clock.advance(ATTEMPT_MAX);
    // The first attempt has timed out. The retry receives a partial response.
    bed.server.wait_for_requests(2).await;
    bed.clock.advance(ATTEMPT_MAX);
    let error = call.await.unwrap().unwrap_err();
    match &error {
        AzureError::Deadline { attempts: 2, in_flight: true, last, .. } => {
            assert!(last.contains("no response within 30 s"), "{last}");
            assert!(error.to_string().ends_with(&format!("(2 requests sent): {last}")), "{error}");
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn short_deadline_cancels_request_in_flight() {
    let bed = WireBed::new().await;
    bed.server.enqueue([Action::Wait]);
    let dps = bed.dps().within(Duration::from_secs(2));
    let call = tokio::spawn(async move { dps.registration(&id()).await });
    bed.server.wait_for_requests(1).await;
    bed.clock.advance(Duration::from_secs(2));
    let error = call.await.unwrap().unwrap_err();
    assert_matches!(error, AzureError::Deadline { attempts: 1, in_flight: true, .. });
    assert!(error.to_string().ends_with("timed out after 2s (1 request sent)"), "{error}");
    assert!(error.is_retryable() && error.outcome_unknown());
}

#[tokio::test]
async fn arbitrary_response_bytes_return_error() {
    // Print the seed so that a failure can be reproduced.
    let seed: [u8; 32] = rand_seed();
    println!("seed {seed:?}");
    let rng = proptest::test_runner::TestRng::from_seed(proptest::test_runner::RngAlgorithm::ChaCha, &seed);
    let mut runner = proptest::test_runner::TestRunner::new_with_rng(ProptestConfig::default(), rng);
    let bytes = prop_oneof![
        proptest::collection::vec(any::<u8>(), 0..200),
        "HTTP/1.1 [0-9]{1,4} [a-z]{0,5}\r\n([a-zA-Z-]{1,12}: [ -~]{0,20}\r\n){0,4}\r\n[ -~]{0,80}"
            .prop_map(String::into_bytes),
        "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\n\r\n[{}\\[\\]\":,a-z0-9]{0,80}"
            .prop_map(String::into_bytes),
    ];
    let bed = WireBed::new().await;
    let dps = bed.dps().attempts(1);
    for _ in 0..300 {
        let sent = bytes.new_tree(&mut runner).unwrap().current();
        bed.server.enqueue([Action::Bytes(sent.clone())]);
        let error = dps.registration(&id()).await.unwrap_err();
        assert!(!error.to_string().is_empty(), "{sent:?}");
        assert_eq!(bed.server.take_requests().len(), 1, "{sent:?}: {error}");
    }
}

fn rand_seed() -> [u8; 32] {
    std::array::from_fn(|_| rand::random())
}

#[tokio::test]
async fn oversized_error_body_is_truncated_and_retried() {
    let bed = WireBed::new().await;
    let mut endless = b"HTTP/1.1 503 Busy\r\ncontent-length: 1000000000000\r\n\r\n".to_vec();
    endless.extend(vec![b'x'; 70_000]);
    bed.server.enqueue([Action::BytesAndStall(endless), json(200, body!("dps/registration_state.json"))]);
    bed.dps().registration(&id()).await.unwrap();
    assert_eq!(bed.server.requests().len(), 2, "a 503 is retried regardless of its size");
}

#[tokio::test]
async fn deadline_during_the_handshake_leaves_no_unknown_outcome() {
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = crate::test_bed::host(&silent.local_addr().unwrap().to_string());
    let server = crate::test_bed::ScriptedServer::plain().await;
    let bed = WireBed::with_endpoints(server, berth_azure::Endpoints::public().all_at(address), 1);
    let dps = bed.dps().within(Duration::from_secs(2));
    let call = tokio::spawn(async move { dps.registration(&id()).await });
    let _accepted = silent.accept().await.unwrap();
    bed.clock.advance(Duration::from_secs(2));
    let error = call.await.unwrap().unwrap_err();
    assert!(error.to_string().contains("no connection opened") && !error.outcome_unknown(), "{error}");
}
