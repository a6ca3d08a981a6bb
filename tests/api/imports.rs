//! The streaming import: acknowledgements, resumption and row errors.

use std::assert_matches;

use berth_core::Rejection;
use berth_proto::convert::pack_ids;
use berth_proto::error::ApiError;
use berth_proto::v1;
use berth_proto::v1::import_request::Message;
use futures_util::{StreamExt, stream};
use tonic::Status;

use crate::lookups::read_index_rounds;
use crate::{HUB_1, HUB_2, TestNode, apply, assignment, request_id};

fn start() -> v1::ImportStart {
    v1::ImportStart { import_id: request_id(), default_hub: HUB_1.to_owned(), ..v1::ImportStart::default() }
}

fn rows(chunk_no: u64, rows: impl IntoIterator<Item = v1::DeviceAssignment>) -> v1::ImportChunk {
    v1::ImportChunk { chunk_no, rows: rows.into_iter().collect(), ..v1::ImportChunk::default() }
}

async fn import(
    server: &mut TestNode,
    start: v1::ImportStart,
    chunks: Vec<v1::ImportChunk>,
) -> Vec<Result<v1::ImportResponse, Status>> {
    let messages = std::iter::once(Message::Start(start)).chain(chunks.into_iter().map(Message::Chunk));
    let messages: Vec<v1::ImportRequest> =
        messages.map(|message| v1::ImportRequest { message: Some(message) }).collect();
    let responses = server.devices.import(stream::iter(messages)).await.unwrap().into_inner();
    responses.collect().await
}

fn unwrap_all(responses: Vec<Result<v1::ImportResponse, Status>>) -> Vec<v1::ImportResponse> {
    responses.into_iter().map(Result::unwrap).collect()
}

fn row_errors(response: &v1::ImportResponse) -> Vec<(u32, ApiError)> {
    response.errors.iter().map(|row| (row.row, ApiError::from(row.error.clone().unwrap()))).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn chunks_are_acknowledged_in_order_and_idempotent() {
    let mut server = TestNode::start().await;
    let chunk = |no: u64| v1::ImportChunk {
        chunk_no: no,
        packed_device_ids: pack_ids((0..2_000).map(|n| format!("d-{no}-{n}"))),
        rows: vec![v1::DeviceAssignment {
            status: v1::MappingStatus::Disabled as i32,
            ..assignment(&format!("row-{no}"), HUB_2)
        }],
    };
    let start = start();
    let responses = unwrap_all(import(&mut server, start.clone(), (1..=5).map(chunk).collect()).await);
    assert_eq!(responses.iter().map(|response| response.chunk_no).collect::<Vec<_>>(), [1, 2, 3, 4, 5]);
    assert!(responses.iter().all(|response| response.created == 2_001 && response.refused == 0));
    let mapping = server.get("row-3").await.unwrap();
    assert_eq!((mapping.hub.as_str(), mapping.status()), (HUB_2, v1::MappingStatus::Disabled));
    assert_eq!(mapping.origin(), v1::Origin::Imported);

    // A resumed import resends written chunks, which return their first outcome.
    let again = unwrap_all(import(&mut server, start.clone(), vec![chunk(4), chunk(5), chunk(6)]).await);
    assert_eq!(again[0].header.as_ref().unwrap().revision, responses[3].header.as_ref().unwrap().revision);
    assert_eq!((again[1].created, again[2].created), (2_001, 2_001));
    // A new import of the same rows counts them as unchanged.
    let reimported = unwrap_all(
        import(&mut server, v1::ImportStart { import_id: request_id(), ..start }, vec![chunk(1)]).await,
    );
    assert_eq!((reimported[0].created, reimported[0].unchanged), (0, 2_001));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn id_only_row_resets_status_to_assigned() {
    let mut server = TestNode::start().await;
    let disabled =
        v1::DeviceAssignment { status: v1::MappingStatus::Disabled as i32, ..assignment("pump-17", "") };
    unwrap_all(import(&mut server, start(), vec![rows(1, [disabled])]).await);
    assert_eq!(server.get("pump-17").await.unwrap().status(), v1::MappingStatus::Disabled);
    let plain = v1::ImportChunk {
        chunk_no: 1,
        packed_device_ids: pack_ids(["pump-17".to_owned()]),
        ..v1::ImportChunk::default()
    };
    let responses = unwrap_all(import(&mut server, start(), vec![plain]).await);
    assert_eq!((responses[0].moved, responses[0].unchanged), (1, 0));
    assert_eq!(server.get("pump-17").await.unwrap().status(), v1::MappingStatus::Assigned);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn resent_chunk_does_not_undo_later_writes() {
    let mut server = TestNode::start().await;
    let start_with = |if_exists: v1::IfExists| v1::ImportStart {
        if_exists: if_exists as i32,
        on_error: v1::OnError::Continue as i32,
        ..start()
    };
    let late = "late.azure-devices.net";
    let chunk = || vec![rows(1, [assignment("a", ""), assignment("lost", late), assignment("b id", "")])];
    let update = start_with(v1::IfExists::Update);
    let first = unwrap_all(import(&mut server, update.clone(), chunk()).await);
    assert_eq!((first[0].created, first[0].refused), (1, 2));
    // The response is the same while the directory is unchanged.
    let again = unwrap_all(import(&mut server, update.clone(), chunk()).await);
    assert_eq!(row_errors(&again[0]), row_errors(&first[0]));
    assert_eq!((again[0].created, again[0].refused), (1, 2));

    server.assign("a", HUB_2).await;
    let hub = v1::DesiredHub {
        name: late.to_owned(),
        stamp: Some("prod-1".to_owned()),
        ..v1::DesiredHub::default()
    };
    let desired = v1::DesiredTopology { hubs: vec![hub], ..v1::DesiredTopology::default() };
    server.topology.apply(apply(desired)).await.unwrap();
    let again = unwrap_all(import(&mut server, update, chunk()).await);
    assert_eq!((again[0].created, again[0].refused), (1, 2));
    assert_eq!(row_errors(&again[0]).len(), 1, "the unknown-hub error can no longer be reproduced");
    assert_eq!(server.get("a").await.unwrap().hub, HUB_2);
    assert!(server.get("lost").await.is_err());

    // A resent chunk does not recreate a device that was removed since.
    let skip = start_with(v1::IfExists::Skip);
    let chunk = || vec![rows(1, [assignment("a", ""), assignment("new", ""), assignment("gone", "")])];
    let first = unwrap_all(import(&mut server, skip.clone(), chunk()).await);
    assert_eq!((first[0].created, first[0].skipped), (2, 1));
    let remove = v1::RemoveRequest { device_id: "gone".to_owned(), ..v1::RemoveRequest::default() };
    server.devices.remove(remove).await.unwrap();
    let again = unwrap_all(import(&mut server, skip, chunk()).await);
    assert_eq!((again[0].created, again[0].skipped, again[0].refused), (2, 1, 0));
    assert!(server.get("gone").await.is_err());
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn on_error_continue_reports_each_bad_row() {
    let mut server = TestNode::start().await;
    let start = v1::ImportStart { on_error: v1::OnError::Continue as i32, ..start() };
    let bad = rows(
        1,
        [
            assignment("good-0", ""),
            assignment("bad id", ""),
            assignment("good-2", HUB_2),
            assignment("lost", "nowhere.example"),
            assignment("good-0", HUB_2),
            v1::DeviceAssignment { registration_id: "reg".to_owned(), ..assignment("scopeless", "") },
            assignment("good-6", ""),
        ],
    );
    let responses =
        unwrap_all(import(&mut server, start, vec![bad, rows(2, [assignment("good-7", "")])]).await);
    let errors = row_errors(&responses[0]);
    assert_eq!(errors.iter().map(|(row, _)| *row).collect::<Vec<_>>(), [1, 3, 4, 5]);
    assert_matches!(errors[0].1, ApiError::Invalid(_), "{errors:?}");
    assert_matches!(errors[1].1, ApiError::Rejected(Rejection::Unknown { .. }), "{errors:?}");
    assert_matches!(errors[2].1, ApiError::Rejected(Rejection::DuplicateInBatch { .. }), "{errors:?}");
    assert_matches!(errors[3].1, ApiError::Rejected(Rejection::ScopeRequired { .. }), "{errors:?}");
    assert_eq!((responses[0].created, responses[0].refused, responses[1].created), (3, 4, 1));
    assert_eq!(server.get("good-0").await.unwrap().hub, HUB_1);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn on_error_stop_skips_the_chunk_and_the_rest() {
    let mut server = TestNode::start().await;
    let chunks = vec![
        rows(1, [assignment("a", "")]),
        rows(2, [assignment("b", ""), assignment("lost", "nowhere.example")]),
        rows(3, [assignment("c", "")]),
    ];
    let responses = unwrap_all(import(&mut server, start(), chunks).await);
    assert_eq!(responses.len(), 2);
    assert_eq!((responses[1].chunk_no, responses[1].created, responses[1].refused), (2, 0, 1));
    assert_eq!(row_errors(&responses[1])[0].0, 1);
    assert!(server.get("a").await.is_ok());
    assert!(server.get("b").await.is_err() && server.get("c").await.is_err());
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn if_exists_updates_skips_or_fails() {
    let mut server = TestNode::start().await;
    server.assign("old", HUB_2).await;
    let chunk = || vec![rows(1, [assignment("old", HUB_1), assignment("new", HUB_1)])];
    let start_with = |if_exists: v1::IfExists| v1::ImportStart {
        if_exists: if_exists as i32,
        on_error: v1::OnError::Continue as i32,
        ..start()
    };
    let skipped = unwrap_all(import(&mut server, start_with(v1::IfExists::Skip), chunk()).await);
    assert_eq!((skipped[0].created, skipped[0].skipped, skipped[0].refused), (1, 1, 0));
    let before = read_index_rounds(&server).await;
    let again = unwrap_all(import(&mut server, start_with(v1::IfExists::Skip), chunk()).await);
    assert_eq!((again[0].created, again[0].skipped), (0, 2));
    assert!(read_index_rounds(&server).await > before, "skipping rows requires a linearizable read");
    let refused = unwrap_all(import(&mut server, start_with(v1::IfExists::Fail), chunk()).await);
    assert_eq!((refused[0].created, refused[0].skipped, refused[0].refused), (0, 0, 2));
    assert_eq!(server.get("old").await.unwrap().hub, HUB_2);
    let updated = unwrap_all(import(&mut server, start_with(v1::IfExists::Update), chunk()).await);
    assert_eq!((updated[0].moved, updated[0].unchanged), (1, 1));
    assert_eq!(server.get("old").await.unwrap().hub, HUB_1);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn full_hub_rejects_only_excess_rows() {
    let mut server = TestNode::start().await;
    let capacity = v1::DesiredCapacity { soft: None, hard: Some(v1::DesiredLimit { devices: Some(60) }) };
    let hub =
        v1::DesiredHub { name: HUB_1.to_owned(), capacity: Some(capacity), ..v1::DesiredHub::default() };
    let desired = v1::DesiredTopology { hubs: vec![hub], ..v1::DesiredTopology::default() };
    server.topology.apply(apply(desired)).await.unwrap();
    server.assign("existing", HUB_1).await;
    let start = v1::ImportStart { on_error: v1::OnError::Continue as i32, ..start() };
    let mut devices: Vec<_> = (0..100).map(|n| assignment(&format!("d-{n:03}"), "")).collect();
    devices.insert(0, assignment("existing", ""));
    devices.push(assignment("elsewhere", HUB_2));
    let responses = unwrap_all(import(&mut server, start, vec![rows(1, devices)]).await);
    assert_eq!((responses[0].created, responses[0].unchanged, responses[0].refused), (60, 1, 41));
    let errors = row_errors(&responses[0]);
    assert!(errors.iter().all(|(_, error)| matches!(error, ApiError::Rejected(Rejection::Full { .. }))));
    assert_eq!((errors[0].0, errors[40].0), (60, 100));
    assert!(server.get("d-058").await.is_ok() && server.get("d-059").await.is_err());
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn many_full_hubs_reject_only_excess_rows() {
    let mut server = TestNode::start().await;
    let name = |n: usize| format!("small-{n}.azure-devices.net");
    let hub = |n| v1::DesiredHub {
        name: name(n),
        stamp: Some("prod-1".to_owned()),
        capacity: Some(v1::DesiredCapacity { soft: None, hard: Some(v1::DesiredLimit { devices: Some(1) }) }),
        ..v1::DesiredHub::default()
    };
    let desired = v1::DesiredTopology { hubs: (0..20).map(hub).collect(), ..v1::DesiredTopology::default() };
    server.topology.apply(apply(desired)).await.unwrap();
    for validate_only in [true, false] {
        let start = v1::ImportStart { on_error: v1::OnError::Continue as i32, validate_only, ..start() };
        let mut devices: Vec<_> = (0..40).map(|n| assignment(&format!("d-{n}"), &name(n / 2))).collect();
        devices.push(assignment("elsewhere", HUB_2));
        let responses = unwrap_all(import(&mut server, start, vec![rows(1, devices)]).await);
        assert_eq!((responses[0].created, responses[0].refused), (21, 20));
        let errors = row_errors(&responses[0]);
        assert!(errors.iter().all(|(_, error)| matches!(error, ApiError::Rejected(Rejection::Full { .. }))));
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn validate_only_reports_errors_and_writes_nothing() {
    let mut server = TestNode::start().await;
    let start = v1::ImportStart { validate_only: true, on_error: v1::OnError::Continue as i32, ..start() };
    let chunk = rows(1, [assignment("a", ""), assignment("lost", "nowhere.example")]);
    let responses = unwrap_all(import(&mut server, start, vec![chunk]).await);
    assert_eq!((responses[0].created, responses[0].refused), (1, 1));
    assert!(server.get("a").await.is_err());
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn resent_chunk_with_different_rows_is_rejected() {
    let mut server = TestNode::start().await;
    let start = start();
    unwrap_all(import(&mut server, start.clone(), vec![rows(1, [assignment("a", "")])]).await);
    let responses = import(&mut server, start, vec![rows(1, [assignment("b", "")])]).await;
    let error = ApiError::from(responses[0].as_ref().unwrap_err());
    assert_matches!(error, ApiError::Rejected(Rejection::RequestIdReused { .. }));
    assert!(server.get("b").await.is_err());
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_stream_is_rejected() {
    let mut server = TestNode::start().await;
    let no_start = vec![v1::ImportRequest { message: Some(Message::Chunk(rows(1, []))) }];
    let error = server.devices.import(stream::iter(no_start)).await.unwrap_err();
    assert!(error.message().starts_with("start:"), "{error}");
    let responses = import(&mut server, start(), vec![rows(1, [assignment("a", "")]), rows(3, [])]).await;
    assert!(responses[0].is_ok());
    assert!(responses[1].as_ref().unwrap_err().message().contains("got 3, expected 2"), "{responses:?}");
    let many = rows(1, (0..10_001).map(|n| assignment(&n.to_string(), "")));
    let responses = import(&mut server, start(), vec![many]).await;
    assert!(responses[0].as_ref().unwrap_err().message().contains("10001"), "{responses:?}");
    server.stop().await;
}
