//! Rejected hook calls: their status, reason and metrics.

use berth_proto::v1;
use berth_server::config::Settings;
use berth_server::run::Dependencies;
use serde_json::{Value, json};

use super::call::{self, allocate, body, post, send};
use super::{HookNode, SCOPE, SECRET};
use crate::{HUB_1, HUB_2, HUB_3, TestNode, apply, assignment};

#[tokio::test(flavor = "multi_thread")]
async fn invalid_calls_are_counted_and_write_nothing() {
    let test = HookNode::start().await;
    let before = test.revision();
    let valid_body = body("pump-1", &[HUB_1]).to_string();
    let changed = |change: fn(&mut Value)| {
        let mut invalid = body("pump-1", &[HUB_1]);
        change(&mut invalid);
        invalid.to_string()
    };
    let large = format!("{valid_body}{}", " ".repeat(300 * 1_024));
    let scope_unknown = format!("scope=0neUNKNOWN&code={SECRET}");
    let no_scope = format!("code={SECRET}");
    let valid_query = call::query();
    let cases: Vec<(&str, String, u16, &str)> = vec![
        ("", valid_body.clone(), 401, "UNAUTHORIZED"),
        (SCOPE, valid_body.clone(), 401, "UNAUTHORIZED"),
        ("scope=0ne00000001&code=a/new+secret=012345678", valid_body.clone(), 401, "UNAUTHORIZED"),
        ("scope=0ne00000001&code=a/new%20secret=0123456789", valid_body.clone(), 401, "UNAUTHORIZED"),
        // The hook checks the secret before it reads the body.
        ("scope=0ne00000001&code=wrong", large.clone(), 401, "UNAUTHORIZED"),
        (&no_scope, valid_body.clone(), 400, "MALFORMED"),
        (&scope_unknown, valid_body.clone(), 404, "SCOPE_UNKNOWN"),
        (&valid_query, large, 413, "TOO_LARGE"),
        (&valid_query, String::new(), 400, "MALFORMED"),
        (&valid_query, valid_body[..valid_body.len() - 1].to_owned(), 400, "MALFORMED"),
        (&valid_query, "[]".to_owned(), 400, "MALFORMED"),
        (&valid_query, changed(|b| b["linkedHubs"] = json!([])), 400, "MALFORMED"),
        (&valid_query, changed(|b| b["linkedHubs"] = json!([7])), 400, "MALFORMED"),
        (
            &valid_query,
            changed(|b| b["deviceRuntimeContext"]["registrationId"] = json!("no blanks")),
            400,
            "MALFORMED",
        ),
        (
            &valid_query,
            changed(|b| b["deviceRuntimeContext"]["registrationId"] = json!("other")),
            400,
            "MALFORMED",
        ),
        (&valid_query, changed(|b| b["linkedHubs"] = json!(["stranger.example"])), 422, "HUBS_UNKNOWN"),
    ];
    for (query, text, status, reason) in &cases {
        let response = post(test.http(), query, text.as_bytes()).await;
        assert_eq!((response.status, response.reason()), (*status, *reason), "{query}: {response:?}");
        assert!(response.head.contains("content-type: application/json"), "{response:?}");
        assert!(!response.text.contains(SECRET), "{response:?}");
        assert!(
            response.body["error"]["message"].as_str().is_some_and(|text| text.len() > 10),
            "{response:?}"
        );
    }
    // The size limit also applies to chunked bodies.
    let head = format!(
        "POST /hooks/dps/allocate?{valid_query} HTTP/1.1\r\nhost: b\r\nconnection: close\r\ntransfer-encoding: chunked\r\n\r\n"
    );
    let chunk = format!("10000\r\n{}\r\n", " ".repeat(0x1_0000)).repeat(5);
    let response = send(test.http(), head.as_bytes(), format!("{chunk}0\r\n\r\n").as_bytes()).await.unwrap();
    assert_eq!((response.status, response.reason()), (413, "TOO_LARGE"), "{response:?}");
    let get =
        format!("GET /hooks/dps/allocate?{valid_query} HTTP/1.1\r\nhost: b\r\nconnection: close\r\n\r\n");
    assert_eq!(send(test.http(), get.as_bytes(), b"").await.unwrap().status, 405);
    // The client disconnects in the middle of the body.
    let half = format!(
        "POST /hooks/dps/allocate?{valid_query} HTTP/1.1\r\nhost: b\r\ncontent-length: 999\r\n\r\n{{"
    );
    {
        use tokio::io::AsyncWriteExt;
        let mut stream = tokio::net::TcpStream::connect(test.http()).await.unwrap();
        stream.write_all(half.as_bytes()).await.unwrap();
    }

    assert_eq!(test.revision(), before, "nothing was written");
    for (outcome, count) in
        [("unauthorized", 5), ("scope_unknown", 1), ("too_large", 2), ("hubs_unknown", 1), ("placed", 0)]
    {
        assert_eq!(test.outcome(outcome).await, count, "{outcome}");
    }
    assert!(test.outcome("malformed").await >= 7);
    assert_eq!(test.metric("berth_reconcile_drift{class=\"HUB_UNKNOWN\"}").await, 1);
    // A valid call succeeds and clears the drift.
    assert_eq!(post(test.http(), &valid_query, valid_body.as_bytes()).await.hub(), Some(HUB_1));
    assert_eq!(test.metric("berth_reconcile_drift{class=\"HUB_UNKNOWN\"}").await, 0);
    test.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unlinked_hub_is_drift_until_linked() {
    let mut test = HookNode::start().await;
    let row = v1::DeviceAssignment { scope: SCOPE.to_owned(), ..assignment("pump-1", HUB_1) };
    let epoch = test.server.try_assign(row).await.unwrap().epoch;
    for _ in 0..2 {
        let rejected = test.allocate("pump-1", &[HUB_2, HUB_3]).await;
        assert_eq!((rejected.status, rejected.reason()), (409, "HUB_NOT_LINKED"), "{rejected:?}");
        assert!(rejected.text.contains(HUB_1), "{rejected:?}");
    }
    assert_eq!(test.metric("berth_reconcile_drift{class=\"HUB_NOT_LINKED\"}").await, 1);
    let mapping = test.server.get("pump-1").await.unwrap();
    assert_eq!((mapping.hub.as_str(), mapping.epoch), (HUB_1, epoch));
    assert_eq!(test.allocate("pump-1", &[HUB_1, HUB_2]).await.hub(), Some(HUB_1));
    assert_eq!(test.metric("berth_reconcile_drift{class=\"HUB_NOT_LINKED\"}").await, 0);
    // A hub that is linked in DPS but not in the topology gets no new devices.
    let mut narrowed = super::topology();
    narrowed.scopes[0].linked_hubs = Some(v1::DesiredLinkedHubs { hubs: vec![HUB_2.to_owned()] });
    test.server.topology.apply(apply(narrowed)).await.unwrap();
    assert_eq!(test.allocate("new-1", &[HUB_1]).await.reason(), "HUBS_UNKNOWN");
    assert_eq!(test.allocate("new-2", &[HUB_1, HUB_2]).await.hub(), Some(HUB_2));
    // The same device ID in another scope is a duplicate.
    let query = format!("scope=0ne00000002&code={SECRET}");
    let elsewhere = post(test.http(), &query, body("pump-1", &[HUB_1]).to_string().as_bytes()).await;
    assert_eq!((elsewhere.status, elsewhere.reason()), (409, "DUPLICATE"), "{elsewhere:?}");
    test.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn secret_rotates_without_restart() {
    let test = HookNode::start().await;
    let path = test.secrets.path().join("hook");
    let next = "the-next-secret-0123456789";
    let status_with = async |secret: &str| {
        let query = format!("scope={SCOPE}&code={secret}");
        post(test.http(), &query, body("pump-1", &[HUB_1]).to_string().as_bytes()).await.status
    };
    assert_eq!((status_with(SECRET).await, status_with(next).await), (200, 401));
    std::fs::write(&path, format!("{SECRET}\n{next}\n")).unwrap();
    assert_eq!((status_with(SECRET).await, status_with(next).await), (200, 200));
    // The secret may be percent-encoded.
    assert_eq!(status_with("a%2Fnew%2Bsecret%3D0123456789").await, 200);
    std::fs::write(&path, next).unwrap();
    assert_eq!((status_with(SECRET).await, status_with(next).await), (401, 200));
    std::fs::remove_file(&path).unwrap();
    assert_eq!(status_with(next).await, 503, "a missing secret file must cause a retryable error");
    std::fs::write(&path, next).unwrap();
    assert_eq!(status_with(next).await, 200);
    test.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hook_is_disabled_without_secret() {
    let server = TestNode::with_settings(Settings::default(), Dependencies::default()).await;
    let response = allocate(server.node.addresses().http, "pump-1", &[HUB_1]).await;
    assert_eq!((response.status, response.reason()), (404, "OFF"), "{response:?}");
    assert!(response.text.contains("hook_secret"), "{response:?}");
    server.stop().await;
}
