//! Cloud-to-device messages and feedback. AMQP without TLS reaches the first hub.

use std::assert_matches;
use std::path::Path;
use std::time::Duration;

use berth_amqp::{Address, Client, ClientError, Condition, Message, SendError, Settlement};
use berth_emulator::MessageEvent::{self, Dropped, Expired, Purged, Queued, Received};
use berth_emulator::{Command, Config, SendInterruption, Tier};
use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::net::TcpStream;

use crate::support::{DPS, EmulatorBed, HUB_A, HUB_B, START, key, owner_token, request, sas};

const DEVICE: &str = "dev-000000";
const DEVICE_PATH: &str = "/devices/dev-000000";
const FEEDBACK: &str = "/messages/serviceBound/feedback";
const TIMEOUT: Duration = Duration::from_secs(30);

async fn start(change: impl FnOnce(&mut Config)) -> (EmulatorBed, Client) {
    let bed = EmulatorBed::with_config(change).await;
    run(&bed, json!({"command": "seed", "dps": DPS, "hub": HUB_A, "prefix": "dev-", "count": 1})).await;
    let client = connect(&bed, &owner_token(HUB_A)).await.unwrap();
    (bed, client)
}

async fn run(bed: &EmulatorBed, command: Value) -> Value {
    bed.command(serde_json::from_value(command).unwrap()).await
}

async fn connect(bed: &EmulatorBed, token: &str) -> Result<Client, ClientError> {
    let stream = TcpStream::connect(bed.running.http_address().unwrap()).await.unwrap();
    stream.set_nodelay(true).unwrap();
    Client::connect(stream, HUB_A, token).await
}

async fn connect_device(bed: &EmulatorBed) {
    bed.command(Command::Connect { hub: HUB_A.into(), device: DEVICE.into() }).await;
}

fn message(id: &str) -> Message {
    Message::new(id).with_id(id).with_to(&Address::device(DEVICE)).with_property("iothub-ack", "full")
}

async fn send(client: &Client, id: &str) {
    client.send(message(id), TIMEOUT).await.unwrap();
}

async fn rejection(client: &Client, message: Message) -> Condition {
    match client.send(message, TIMEOUT).await {
        Err(SendError::Rejected(refusal)) => refusal.condition,
        other => panic!("expected a rejection, got {other:?}"),
    }
}

fn ids(bed: &EmulatorBed, event: MessageEvent) -> Vec<String> {
    let records = bed.running.messages().into_iter().filter(|record| record.event == event);
    records.map(|record| record.message_id.unwrap()).collect()
}

async fn queue_length(bed: &EmulatorBed, hub: &str) -> Value {
    bed.call("GET", hub, DEVICE_PATH, request()).await.expect(200).body["cloudToDeviceMessageCount"].take()
}

/// Returns the lock's path, and the message ID and status of each record.
async fn receive_feedback(bed: &EmulatorBed) -> (String, Value) {
    let response = bed.call("GET", HUB_A, FEEDBACK, request()).await.expect(200);
    let records = response.body.as_array().unwrap().iter();
    let statuses = records.map(|record| json!([record["originalMessageId"], record["statusCode"]]));
    (format!("{FEEDBACK}/{}", response.header("etag").unwrap().trim_matches('"')), statuses.collect())
}

#[tokio::test]
async fn full_queue_is_delivered_in_order_on_connect() {
    let (bed, client) = start(|_| {}).await;
    let mut sent: Vec<String> = (0..50).map(|number| number.to_string()).collect();
    assert!(
        join_all(sent.iter().map(|id| client.send(message(id), TIMEOUT))).await.iter().all(Result::is_ok)
    );
    let patch = request().body(json!({"tags": {"a": 1}}));
    bed.call("PATCH", HUB_A, "/twins/dev-000000", patch).await.expect(200);
    assert_eq!(queue_length(&bed, HUB_A).await, 50);
    assert_eq!(rejection(&client, message("extra")).await, Condition::QueueFull);

    connect_device(&bed).await;
    send(&client, "last").await;
    sent.push("last".into());
    assert_eq!((ids(&bed, Queued), ids(&bed, Received)), (sent.clone(), sent));
    assert_eq!(queue_length(&bed, HUB_A).await, 0);
    let page = run(&bed, json!({"command": "messages", "hub": HUB_A, "event": "queued", "after": 50})).await;
    assert_eq!((&page["messages"][0]["body"], &page["messages"][1]), (&json!("last"), &Value::Null));
    assert_eq!(run(&bed, json!({"command": "messages", "hub": HUB_B})).await["messages"], json!([]));
}

#[tokio::test]
async fn rejected_messages_are_not_queued() {
    let (bed, client) = start(|_| {}).await;
    for to in [Address::device("absent"), Address { device: DEVICE.into(), module: Some("absent".into()) }] {
        assert_eq!(rejection(&client, message("a").with_to(&to)).await, Condition::NotFound);
    }
    let large = Message::new(vec![0; 65 << 10]).with_to(&Address::device(DEVICE));
    assert_eq!(rejection(&client, large).await, Condition::TooLarge);
    run(&bed, json!({"command": "fail_next", "fault": {"operation": "hub.message", "status": 504}})).await;
    assert_eq!(rejection(&client, message("b")).await, Condition::Timeout);
    bed.advance_ms(60_000);
    bed.command(Command::Throttle { enabled: true, factor: 0.01 }).await;
    send(&client, "c").await;
    assert_eq!(rejection(&client, message("d")).await, Condition::Throttled);
    assert_eq!(ids(&bed, Queued), ["c"]);

    let (_bed, client) = start(|config| config.hubs[0].tier = Tier::B1).await;
    assert_eq!(rejection(&client, message("e")).await, Condition::NotAllowed);
}

#[tokio::test]
async fn sends_need_a_current_token_with_service_connect() {
    let (bed, client) = start(|_| {}).await;
    assert_matches!(connect(&bed, &owner_token(HUB_B)).await, Err(ClientError::Unauthorized(_)));
    let token = |policy| sas(HUB_A, &key(), Some(policy), START.unix_seconds() + 10);
    for token in [token("registryReadWrite"), "Bearer reader-token".into()] {
        client.put_token(&token).await.unwrap();
        assert_eq!(rejection(&client, message("forbidden")).await, Condition::Unauthorized);
    }
    client.put_token(&token("iothubowner")).await.unwrap();
    send(&client, "key").await;
    bed.advance_ms(100_000);
    assert_eq!(rejection(&client, message("expired")).await, Condition::Unauthorized);
    client.put_token("Bearer owner-token").await.unwrap();
    send(&client, "entra").await;
    assert_eq!(ids(&bed, Queued), ["key", "entra"]);
}

#[tokio::test]
async fn expiry_and_purge_produce_requested_feedback() {
    let (bed, client) = start(|_| {}).await;
    let expiring =
        |id, seconds: u64| message(id).with_expiry_ms((START.unix_seconds() + seconds) as i64 * 1_000);
    let unreported = expiring("short", 10).with_property("iothub-ack", "positive");
    for message in [expiring("long", 7_200), message("default"), unreported] {
        client.send(message, TIMEOUT).await.unwrap();
    }
    bed.advance_ms(3_599_000);
    assert_eq!(queue_length(&bed, HUB_A).await, 2);
    bed.advance_ms(1_000);
    assert_eq!(ids(&bed, Expired), ["short", "default"]);
    let purge = bed.call("DELETE", HUB_A, &format!("{DEVICE_PATH}/commands"), request()).await;
    assert_eq!(purge.body["totalMessagesPurged"], 1);
    assert_eq!(ids(&bed, Purged), ["long"]);
    assert_eq!(receive_feedback(&bed).await.1, json!([["default", "Expired"], ["long", "Purged"]]));
}

#[tokio::test]
async fn moved_device_loses_its_queue() {
    let (bed, client) = start(|_| {}).await;
    send(&client, "stranded").await;
    bed.command(Command::Place { dps: DPS.into(), registration_id: DEVICE.into(), hub: HUB_B.into() }).await;
    assert_eq!(ids(&bed, Dropped), ["stranded"]);
    assert_eq!(queue_length(&bed, HUB_B).await, 0);
    bed.call("GET", HUB_A, FEEDBACK, request()).await.expect(204);
}

#[tokio::test]
async fn feedback_is_locked_and_delivered_at_most_ten_times() {
    let (bed, client) = start(|_| {}).await;
    connect_device(&bed).await;
    send(&client, "a").await;
    let (lock, _) = receive_feedback(&bed).await;
    bed.call("GET", HUB_A, FEEDBACK, request()).await.expect(204);
    bed.advance_ms(60_000);
    bed.call("DELETE", HUB_A, &lock, request()).await.expect(412);
    for _ in 1..10 {
        let (lock, records) = receive_feedback(&bed).await;
        assert_eq!(records, json!([["a", "Success"]]));
        bed.call("POST", HUB_A, &format!("{lock}/abandon"), request()).await.expect(204);
    }
    send(&client, "b").await;
    bed.call("DELETE", HUB_A, &receive_feedback(&bed).await.0, request()).await.expect(204);
    bed.advance_ms(60_000);
    bed.call("GET", HUB_A, FEEDBACK, request()).await.expect(204);
}

#[tokio::test]
async fn abandoned_amqp_feedback_is_delivered_again() {
    let (bed, client) = start(|_| {}).await;
    connect_device(&bed).await;
    let mut receiver = client.feedback().await.unwrap();
    for id in ["a", "b"] {
        send(&client, id).await;
        let batch = receiver.receive().await.unwrap();
        let body = batch.message.body();
        assert_eq!(batch.message.user_id().as_deref(), Some("hub-a"));
        assert_eq!(serde_json::from_slice::<Value>(&body).unwrap()[0]["originalMessageId"], id);
        batch.settle(Settlement::Released);
        let again = receiver.receive().await.unwrap();
        assert_eq!(again.message.body(), body);
        again.settle(Settlement::Accepted);
    }
}

#[tokio::test]
async fn interrupted_sends_have_no_outcome() {
    let (bed, client) = start(|_| {}).await;
    let interrupt = |mode| bed.command(Command::InterruptSends { hub: HUB_A.into(), mode, count: 1 });
    interrupt(SendInterruption::Silent).await;
    let mut held = client.send(message("held"), TIMEOUT);
    send(&client, "next").await;
    assert!(tokio::time::timeout(Duration::from_millis(50), &mut held).await.is_err());
    bed.command(Command::ClearFaults).await;
    assert_matches!(held.await, Err(SendError::Rejected(refusal)) if refusal.condition == Condition::Timeout);

    interrupt(SendInterruption::Drop).await;
    assert_matches!(client.send(message("dropped"), TIMEOUT).await, Err(SendError::Unknown(_)));
    assert_eq!(ids(&bed, Queued), ["next", "dropped"]);
}

#[tokio::test]
async fn outage_closes_and_refuses_connections() {
    let (bed, client) = start(|_| {}).await;
    bed.command(Command::Outage { service: HUB_A.into(), out: true }).await;
    tokio::time::timeout(TIMEOUT, client.closed()).await.unwrap();
    assert!(connect(&bed, &owner_token(HUB_A)).await.is_err());
}

#[tokio::test]
async fn switches_select_the_outcome_for_a_disabled_device() {
    for (queues, detaches) in [(true, false), (false, false), (false, true)] {
        let (bed, client) = start(|config| {
            config.switches.queue_for_disabled_device = queues;
            config.switches.detach_on_refusal = detaches;
        })
        .await;
        let disable = request().with_header("if-match", "*").body(json!({"status": "disabled"}));
        bed.call("PUT", HUB_A, DEVICE_PATH, disable).await.expect(200);
        let result = client.send(message("a"), TIMEOUT).await;
        assert_eq!((result.is_ok(), matches!(result, Err(SendError::Unknown(_)))), (queues, detaches));
    }
}

#[tokio::test]
async fn state_files_keep_queues_and_feedback() {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/formats/emulator");
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("state");
    let restart = || EmulatorBed::with_config(|config| config.state_file = Some(file.clone()));
    std::fs::copy(fixtures.join("identities.jsonl"), &file).unwrap();
    assert_eq!(queue_length(&restart().await, HUB_A).await, 0);

    std::fs::copy(fixtures.join("messages.jsonl"), &file).unwrap();
    restart().await.running.stop().await.unwrap();
    let bed = restart().await;
    assert_eq!(queue_length(&bed, HUB_A).await, 1);
    connect_device(&bed).await;
    assert_eq!(bed.running.messages()[0].body, b"b");
    assert_eq!(receive_feedback(&bed).await.1, json!([["a", "Purged"], ["b", "Success"]]));
}

#[tokio::test]
async fn message_for_copy_survives_first_registration() {
    let bed = EmulatorBed::new().await;
    bed.call("PUT", HUB_A, DEVICE_PATH, request().body(json!({}))).await.expect(200);
    send(&connect(&bed, &owner_token(HUB_A)).await.unwrap(), "m-1").await;
    bed.enroll(DEVICE, json!({ "iotHubs": [HUB_A] })).await;
    bed.register(DEVICE, &key()).await;
    connect_device(&bed).await;
    connect_device(&bed).await;
    assert_eq!(ids(&bed, Received), ["m-1"]);
}
