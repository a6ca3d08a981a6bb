//! Pagination: continuation tokens, limits and malformed pages.

use std::assert_matches;

use berth_azure::{AzureError, Continuation, Query, dps};
use futures_util::{StreamExt as _, TryStreamExt as _};

use crate::test_bed::{Action, WireBed, json};

fn page(ids: &[&str], next: Option<&str>) -> Action {
    let rows: Vec<String> = ids
        .iter()
        .map(|id| format!(r#"{{"registrationId":"{id}","attestation":{{"type":"symmetricKey"}}}}"#))
        .collect();
    let action = json(200, format!("[{}]", rows.join(","))).with_header("x-ms-item-type", "Enrollment");
    match next {
        Some(next) => action.with_header("x-ms-continuation", next),
        None => action,
    }
}

async fn ids(
    stream: impl futures_util::Stream<Item = Result<berth_azure::Page<dps::IndividualEnrollment>, AzureError>>,
) -> Result<Vec<String>, AzureError> {
    let pages: Vec<_> = stream.try_collect().await?;
    Ok(pages.into_iter().flat_map(|page| page.items).map(|item| item.registration_id.to_string()).collect())
}

#[tokio::test]
async fn query_follows_continuation_tokens() {
    let bed = WireBed::new().await;
    let token = r#"W3sidG9rZW4iOiIrUklEOn4i"/+=[{}]"#;
    bed.server.enqueue([page(&["a", "b"], Some(token)), page(&[], Some("2")), page(&["c"], None)]);
    let listed = ids(bed.dps().enrollments(Query::all().page_items(2))).await.unwrap();
    assert_eq!(listed, ["a", "b", "c"]);
    let requests = bed.server.requests();
    let sent: Vec<_> =
        requests.iter().map(|s| (s.header("x-ms-max-item-count"), s.header("x-ms-continuation"))).collect();
    assert_eq!(sent, [(Some("2"), None), (Some("2"), Some(token)), (Some("2"), Some("2"))]);
}

#[tokio::test]
async fn empty_token_ends_query() {
    let bed = WireBed::new().await;
    bed.server.enqueue([page(&["a"], Some(""))]);
    assert_eq!(ids(bed.dps().enrollments(Query::all())).await.unwrap(), ["a"]);
    assert_eq!(bed.server.requests().len(), 1);
}

#[tokio::test]
async fn repeated_token_is_rejected() {
    let bed = WireBed::new().await;
    bed.server.enqueue([page(&["a"], Some("1")), page(&["b"], Some("1"))]);
    let error = ids(bed.dps().enrollments(Query::all())).await.unwrap_err();
    assert!(error.to_string().contains("did not advance"), "{error}");
}

#[tokio::test]
async fn exceeding_page_limit_is_resumable_error() {
    let bed = WireBed::new().await;
    bed.server.enqueue((1..10).map(|n| page(&["a"], Some(&n.to_string()))));
    let mut stream = Box::pin(bed.dps().enrollments(Query::all().pages_max(3)));
    let mut last = None;
    for _ in 0..3 {
        last = stream.next().await.unwrap().unwrap().next;
    }
    let error = stream.next().await.unwrap().unwrap_err();
    assert_matches!(error, AzureError::TooManyPages { pages_max: 3, .. });
    assert!(stream.next().await.is_none());
    assert_eq!(bed.server.take_requests().len(), 3);

    // The last token resumes the query.
    let token = last.unwrap().as_str().to_owned();
    let from = Continuation::new(&token).unwrap();
    let mut stream = Box::pin(bed.dps().enrollments(Query::all().from(from)));
    stream.next().await.unwrap().unwrap();
    assert_eq!(bed.server.requests()[0].header("x-ms-continuation"), Some("3"));
}

#[tokio::test]
async fn wrong_item_type_is_rejected() {
    let bed = WireBed::new().await;
    bed.server.enqueue([
        json(200, "[]").with_header("x-ms-item-type", "EnrollmentGroup"),
        json(200, r#"{"registrationId":"a"}"#),
    ]);
    for expected in ["of type `EnrollmentGroup`", "line 1"] {
        let error = ids(bed.dps().enrollments(Query::all())).await.unwrap_err();
        assert!(
            matches!(error, AzureError::Nonsense { .. }) && error.to_string().contains(expected),
            "{error}"
        );
    }
}

#[tokio::test]
async fn transient_failure_retries_only_current_page() {
    let bed = WireBed::new().await;
    bed.server.enqueue([page(&["a"], Some("1")), Action::Close, json(503, ""), page(&["b"], None)]);
    assert_eq!(ids(bed.dps().enrollments(Query::all())).await.unwrap(), ["a", "b"]);
    let sent: Vec<_> = bed
        .server
        .requests()
        .iter()
        .map(|request| request.header("x-ms-continuation").map(str::to_owned))
        .collect();
    assert_eq!(sent, [None, Some("1".into()), Some("1".into()), Some("1".into())]);
}

#[tokio::test]
async fn invalid_token_is_an_error() {
    let bed = WireBed::new().await;
    bed.server.enqueue([page(&["a"], Some("tök")), page(&["a"], Some(&"x".repeat(40_000)))]);
    for _ in 0..2 {
        let error = ids(bed.dps().enrollments(Query::all())).await.unwrap_err();
        assert!(error.to_string().contains("cannot be sent back"), "{error}");
    }
}

#[tokio::test]
async fn malformed_row_does_not_stop_query() {
    let bed = WireBed::new().await;
    let good = r#"{"registrationId":"a","attestation":{"type":"none"}}"#;
    let malformed = r#"{"registrationId":"a b","attestation":{"type":"none"}}"#;
    bed.server.enqueue([
        json(200, format!("[{malformed},{good},null]")).with_header("x-ms-continuation", "1"),
        page(&["b"], None),
    ]);
    let pages: Vec<_> = bed.dps().enrollments(Query::all()).try_collect().await.unwrap();
    assert_eq!((pages.len(), pages[0].items.len(), pages[1].items.len()), (2, 1, 1));
    let indexes: Vec<usize> = pages[0].odd.iter().map(|malformed| malformed.at).collect();
    assert_eq!(indexes, [0, 2]);
    assert!(pages[0].odd[0].problem.contains("`registrationId`"), "{:?}", pages[0].odd);
    assert!(pages[1].odd.is_empty());
}

#[tokio::test]
async fn page_with_too_many_rows_is_rejected() {
    let bed = WireBed::new().await;
    let rows = |count: usize| format!("[{}]", vec!["1"; count].join(","));
    bed.server.enqueue([json(200, rows(1_000)), json(200, rows(1_001)), json(200, rows(2_000_000))]);
    let hub = bed.hub();
    let pages: Vec<_> = hub.rows(Query::all()).try_collect().await.unwrap();
    assert_eq!(pages[0].items.len(), 1_000);
    for _ in 0..2 {
        let error = hub.rows(Query::all()).try_collect::<Vec<_>>().await.unwrap_err();
        assert!(
            matches!(error, AzureError::Nonsense { .. }) && error.to_string().contains("1000"),
            "{error}"
        );
    }
}
