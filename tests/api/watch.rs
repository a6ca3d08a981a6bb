//! `WatchService`: positions, tokens, trimming and errors.

use std::time::SystemTime;

use berth_client::{Watch, at_least};
use berth_proto::error::ApiError;
use berth_proto::v1;
use berth_proto::v1::watch_request::Start;
use berth_proto::v1::watch_service_client::WatchServiceClient;
use berth_server::config::{Settings, StoreSettings};
use berth_server::run::Dependencies;
use berth_tests::process::eventually;

use crate::{HUB_1, HUB_2, TestNode, assignment, labels};

fn from(start: Start) -> v1::WatchRequest {
    v1::WatchRequest { start: Some(start), stop_at_head: true, ..v1::WatchRequest::default() }
}

async fn next_change(watch: &mut Watch) -> v1::WatchResponse {
    loop {
        let message = watch.next().await.unwrap().unwrap();
        if message.change.is_some() {
            return message;
        }
    }
}

impl TestNode {
    /// Returns each event's device and its hub afterwards.
    async fn events(&self, request: v1::WatchRequest) -> Result<Vec<(String, String)>, String> {
        let client = self.node.client();
        let (mut watch, mut events) = (client.watch(request).await.map_err(|e| e.to_string())?, Vec::new());
        while let Some(message) = watch.next().await.unwrap() {
            events
                .extend(message.devices.into_iter().map(|e| (e.device_id, e.after.unwrap_or_default().hub)));
        }
        Ok(events)
    }
}

#[tokio::test]
async fn stream_follows_a_device_out_of_its_filter_and_resumes_after_a_restart() {
    let mut test = TestNode::start().await;
    test.assign("old", HUB_1).await;
    let client = test.node.client();
    let filter = Some(v1::DeviceFilter { stamp: "test-1".to_owned(), ..Default::default() });
    let mut watch = client.watch(v1::WatchRequest { filter, ..Default::default() }).await.unwrap();
    test.assign("elsewhere", HUB_2).await;
    let written = test.assign("old", HUB_2).await;

    let message = next_change(&mut watch).await;
    let (header, event) = (message.header.unwrap(), &message.devices[0]);
    assert_eq!((header.revision, event.epoch), (written.header.unwrap().revision, written.epoch));
    assert_eq!([&event.before, &event.after].map(|state| &*state.as_ref().unwrap().hub), [HUB_1, HUB_2]);
    client.lookup("old", at_least(&header.token)).await.unwrap();

    test.assign("new", HUB_1).await;
    let test = test.restart(Dependencies::default()).await;
    assert_eq!(
        test.events(from(Start::AfterToken(header.token))).await.unwrap(),
        [("new".into(), HUB_1.into())]
    );
    let initial =
        v1::WatchRequest { device_ids: vec!["old".into(), "none".into()], ..from(Start::Initial("".into())) };
    assert_eq!(test.events(initial).await.unwrap(), [("old".into(), HUB_2.into())]);
    test.stop().await;
}

/// The streams start at different times, and some changes exceed the cache that equal streams share.
#[tokio::test]
async fn each_of_many_streams_gets_exactly_its_events() {
    let mut test = TestNode::start().await;
    let (mut readers, mut written) = (Vec::new(), Vec::new());
    for round in 0..120 {
        if round % 10 == 1 {
            let hub = ["", HUB_1][round / 10 % 2];
            let filter = Some(v1::DeviceFilter { hub: hub.to_owned(), ..Default::default() });
            let request = v1::WatchRequest { filter, stop_at_head: false, ..from(Start::AfterRevision(1)) };
            // This client would not hide a gap or a repetition by reconnecting.
            let mut stream =
                WatchServiceClient::new(test.node.channel()).watch(request).await.unwrap().into_inner();
            readers.push(tokio::spawn(async move {
                let mut events = Vec::<(u64, String)>::new();
                while events.last().is_none_or(|(_, id)| id != "last") {
                    let message = stream.message().await.unwrap().unwrap();
                    let revision = message.header.unwrap().revision;
                    events.extend(message.devices.into_iter().map(|event| (revision, event.device_id)));
                }
                (hub, events)
            }));
        }
        let (hub, count) = ([HUB_1, HUB_2][round % 2], if round % 53 == 52 { 700 } else { 1 + round % 30 });
        let ids = Vec::from_iter((0..count).map(|no| format!("{round:03}-{no:0100}")));
        let items = ids.iter().map(|id| assignment(id, hub)).collect();
        let response =
            test.devices.batch_assign(v1::BatchAssignRequest { items, ..Default::default() }).await;
        let revision = response.unwrap().into_inner().header.unwrap().revision;
        written.extend(ids.into_iter().map(|id| (hub, (revision, id))));
    }
    written.push((HUB_1, (test.assign("last", HUB_1).await.header.unwrap().revision, "last".to_owned())));
    for reader in readers {
        let (filter, mut events) = reader.await.unwrap();
        assert!(events.is_sorted_by_key(|(revision, _)| *revision));
        events.sort();
        let expected = written.iter().filter(|(hub, _)| ["", hub].contains(&filter));
        assert!(events.iter().eq(expected.map(|(_, event)| event)), "{} events of `{filter}`", events.len());
    }
    test.stop().await;
}

#[tokio::test]
async fn invalid_position_names_the_value_and_the_valid_range() {
    let test = TestNode::start().await;
    let tomorrow = SystemTime::now() + std::time::Duration::from_secs(86_400);
    let typo = Some(v1::DeviceFilter { hub: "hub-9.example".to_owned(), ..Default::default() });
    for (request, words) in [
        (from(Start::AfterToken("abc".into())), ["`616263` is not a read token", "revision 0 (20"]),
        (from(Start::AfterRevision(2)), ["revision 2 does not exist", "to revision 1"]),
        (from(Start::AfterTime(tomorrow.into())), ["Z is in the future", "to revision 1"]),
        (
            from(Start::AfterTime(SystemTime::UNIX_EPOCH.into())),
            ["HISTORY_TRIMMED: 1970-01-01", "revision 0 (20"],
        ),
        (v1::WatchRequest { filter: typo, ..from(Start::Last(1)) }, ["hub-9.example", "not known"]),
        (
            v1::WatchRequest { device_ids: vec!["d".into(); 10_001], ..from(Start::Last(1)) },
            ["10001", "10000"],
        ),
    ] {
        let error = test.events(request).await.unwrap_err();
        assert!(words.iter().all(|words| error.contains(words)), "{error}");
    }
    test.stop().await;
}

#[tokio::test]
async fn stalled_consumer_learns_that_its_position_was_trimmed() {
    let store = StoreSettings { history_mib: Some(1), ..StoreSettings::default() };
    let mut test =
        TestNode::with_settings(Settings { store, ..Settings::default() }, Dependencies::default()).await;
    let mut service = WatchServiceClient::new(test.node.channel());
    let mut stalled = service.watch(v1::WatchRequest::default()).await.unwrap().into_inner();
    let client = test.node.client();
    let unread =
        futures_util::future::try_join_all((0..8).map(|_| client.watch(v1::WatchRequest::default())))
            .await
            .unwrap();
    // The labels make the events far larger than the transport's buffers.
    let labels = (0..8).map(|key| (format!("{key:063}"), "v".repeat(63))).collect();
    let labels = Some(v1::LabelSet { labels });
    for batch in 0..4 {
        let ids: Vec<_> = (0..5_000).map(|no| format!("{no:x<100}-{batch}")).collect();
        let packed_device_ids = berth_client::pack_ids(&ids).unwrap().into();
        let (hub, labels) = (HUB_1.to_owned(), labels.clone());
        let packed = vec![v1::PackedAssignment { hub, packed_device_ids, labels, ..Default::default() }];
        test.devices.batch_assign(v1::BatchAssignRequest { packed, ..Default::default() }).await.unwrap();
    }
    // Unread streams must not block the client's other calls.
    let trimmed = eventually(|| async {
        client.status(v1::StatusRequest {}).await.unwrap().history.filter(|h| h.bytes <= 1 << 20)
    });
    let oldest = trimmed.await.unwrap().start.unwrap().revision;

    drop(unread);
    let (mut revision, mut devices) = (1, 0);
    let error = loop {
        match stalled.message().await {
            Err(status) => break ApiError::from(status),
            Ok(message) => {
                let message = message.unwrap();
                let header = message.header.unwrap();
                devices += message.devices.len() as u64;
                if !header.token.is_empty() {
                    revision = header.revision;
                    assert_eq!(devices, (revision - 1) * 5_000, "the stream has a gap");
                }
            }
        }
    };
    // The stream can fail before the last trim.
    let names = |oldest| error.to_string().contains(&format!("is revision {oldest} ("));
    assert!((revision + 1..=oldest).any(names), "{error}");
    assert_eq!(error.reason(), "HISTORY_TRIMMED");
    assert_eq!(
        test.events(from(Start::AfterRevision(oldest))).await.unwrap().len() as u64,
        (5 - oldest) * 5_000
    );
    test.stop().await;
}

#[tokio::test]
async fn unchanged_since_notices_a_change_of_labels() {
    let mut test = TestNode::start().await;
    let created = test.assign("d", HUB_1).await.header.unwrap().revision;
    let write = |ring: &str| v1::DeviceAssignment {
        labels: Some(v1::LabelSet { labels: labels([("ring", ring)]) }),
        precondition: Some(v1::Precondition {
            condition: Some(v1::precondition::Condition::UnchangedSince(created)),
        }),
        ..assignment("d", HUB_1)
    };
    test.try_assign(write("1")).await.unwrap();
    assert_eq!(test.try_assign(write("2")).await.unwrap_err().reason(), "REVISION_MISMATCH");
    assert_eq!(test.get("d").await.unwrap().labels["ring"], "1");
    test.stop().await;
}
