//! Cloud-to-device messages through the gateway.

mod access;
mod bursts;
mod faults;
mod moves;

use std::time::Duration;

use berth_amqp::{Address, Client, ClientError, Condition, Message, Refusal, SendError};
use berth_azure::hub::Identity;
use berth_azure::{IfMatch, Secret, SharedKey};
use berth_client::v1;
use berth_emulator::{MessageEvent, MessageRecord, RunningEmulator};
use berth_gateway::Gateway;
use berth_host::net::TcpStream;
use berth_sim::{apply, simulated};
use futures_util::future::{BoxFuture, join_all};
use tokio::time::Instant;

use super::{GatewayTest, HOST, device};
use crate::KEY;
use crate::bed::{HUBS, ids};

const WAIT_MAX: Duration = Duration::from_secs(60);
/// The emulator's name for a send.
const SEND: &str = "hub.message.send";

type SendResult = Result<(), SendError>;

/// Signs a token that expires `lifetime_s` from now.
fn token(policy: &str, key: &str, lifetime_s: i64) -> String {
    let expiry = berth_host::since_epoch().as_secs().saturating_add_signed(lifetime_s);
    let key = SharedKey::decode(&Secret::new(key.to_owned())).unwrap();
    key.sas_token(HOST, policy, expiry).expose().to_owned()
}

async fn connect_with(gateway: &Gateway, token: &str) -> Result<Client, ClientError> {
    let stream = TcpStream::connect(&[gateway.addresses().amqp.unwrap()]).await.unwrap();
    stream.set_nodelay(true).unwrap();
    Client::connect(stream, HOST, token).await
}

pub(super) async fn connect(gateway: &Gateway) -> Client {
    connect_with(gateway, &token("owner", KEY, 3_600)).await.unwrap()
}

/// Starts a send immediately, so messages leave in the order of the calls.
pub(super) fn send(app: &Client, device: &str, body: impl ToString) -> BoxFuture<'static, SendResult> {
    app.send(Message::new(body.to_string()).with_to(&Address::device(device)), WAIT_MAX)
}

#[track_caller]
pub(super) fn assert_rejected(result: SendResult, expected: Condition, text: &str) {
    let Err(SendError::Rejected(Refusal { condition, description })) = result else {
        panic!("expected {expected:?}, got {result:?}");
    };
    assert!(condition == expected && description.contains(text), "{condition:?}: {description}");
}

/// Returns every message that any hub has queued, in order.
pub(super) fn queued(azure: &RunningEmulator) -> Vec<MessageRecord> {
    azure.messages().into_iter().filter(|record| record.event == MessageEvent::Queued).collect()
}

fn queued_bodies(azure: &RunningEmulator) -> Vec<String> {
    queued(azure).into_iter().map(|record| String::from_utf8(record.body).unwrap()).collect()
}

/// Returns a `berth_gateway_` metric, or 0 if it has no sample yet.
fn metric(gateway: &Gateway, name: &str) -> u64 {
    let (text, prefix) = (gateway.metrics().unwrap(), format!("berth_gateway_{name} "));
    text.lines().find_map(|line| line.strip_prefix(&prefix)).map_or(0, |value| value.parse().unwrap())
}

pub(super) async fn wait_until(state: &str, mut is_reached: impl AsyncFnMut() -> bool) {
    let start = Instant::now();
    while !is_reached().await {
        assert!(start.elapsed() < WAIT_MAX, "timed out waiting until {state}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[apply(simulated!)]
async fn message_reaches_its_hub_unchanged() {
    const SPECIAL: &str = "b#%41+:1";
    let test = GatewayTest::start().await;
    test.bed.seed_and_assign("a-", HUBS[0], 1).await;
    let assignment =
        v1::DeviceAssignment { device_id: SPECIAL.to_owned(), hub: HUBS[1].to_owned(), ..Default::default() };
    let assign = v1::AssignRequest { assignment: Some(assignment), ..Default::default() };
    test.bed.client.assign(assign).await.unwrap();
    let devices = [("a-000000", HUBS[0]), (SPECIAL, HUBS[1]), ("not-in-directory", HUBS[2])];
    for (id, hub) in &devices[1..] {
        test.bed.hubs[hub].put_identity(&Identity::new(device(id)), &IfMatch::Absent).await.unwrap();
    }
    let (app, body) = (connect(&test.gateway).await, Vec::from_iter(0..=u8::MAX));
    for (id, _) in devices {
        let message = Message::new(body.clone()).with_id("m1").with_property("colour", "grün");
        app.send(message.with_to(&Address::device(id)), WAIT_MAX).await.unwrap();
    }
    let records = queued(&test.bed.azure);
    assert_eq!(Vec::from_iter(records.iter().map(|record| (&*record.device, &*record.hub))), devices);
    for record in records {
        assert_eq!(record.body, body);
        assert_eq!((record.message_id.as_deref(), &*record.properties["colour"]), (Some("m1"), "grün"));
    }
    assert_eq!(metric(&test.gateway, "messages_total{outcome=\"accepted\"}"), 3);
    assert_eq!(metric(&test.gateway, "messages_to_moving_devices_total"), 0);
    test.stop().await;
}

#[apply(simulated!)]
async fn rejections_leave_the_link_usable() {
    let test = GatewayTest::start().await;
    test.bed.seed_and_assign("a-", HUBS[0], 2).await;
    let app = connect(&test.gateway).await;
    assert_rejected(send(&app, "unknown", "x").await, Condition::NotFound, "unknown");
    assert_rejected(send(&app, &"d".repeat(129), "x").await, Condition::InvalidField, "");
    assert_rejected(send(&app, "a-000000", "x".repeat(65 * 1_024)).await, Condition::TooLarge, "");
    let mut results = join_all((0..51).map(|number| send(&app, "a-000000", number))).await;
    assert_rejected(results.pop().unwrap(), Condition::QueueFull, "");
    send(&app, "a-000001", 50).await.unwrap();
    assert_eq!(queued_bodies(&test.bed.azure), Vec::from_iter((0..51).map(|number| number.to_string())));
    for outcome in ["not_found", "too_large", "queue_full"] {
        assert_eq!(
            metric(&test.gateway, &format!("messages_total{{outcome=\"{outcome}\"}}")),
            1,
            "{outcome}"
        );
    }
    test.stop().await;
}

#[apply(simulated!)]
async fn burst_above_link_credit_is_not_throttled() {
    let test = GatewayTest::with_settings(|settings| settings.limits.messages = Some(8)).await;
    test.bed.seed_and_assign("a-", HUBS[0], 100).await;
    let app = connect(&test.gateway).await;
    send(&app, "a-000000", "opens the hub connection").await.unwrap();
    join_all(ids("a-", 100).map(|id| send(&app, &id, "x"))).await.into_iter().for_each(Result::unwrap);
    assert_eq!(queued(&test.bed.azure).len(), 101);
    test.stop().await;
}

#[apply(simulated!)]
async fn message_reaches_an_unknown_device_while_dps_hangs() {
    let test = GatewayTest::start().await;
    test.bed.seed("a-", HUBS[0], 1).await;
    test.hang_dps().await;
    send(&connect(&test.gateway).await, "a-000000", "hello").await.unwrap();
    assert_eq!(queued_bodies(&test.bed.azure), ["hello"]);
    test.stop().await;
}
