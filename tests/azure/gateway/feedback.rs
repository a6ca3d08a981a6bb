//! Delivery feedback from several hubs, and the gateway's AMQP connections to them.

use std::assert_matches;
use std::time::Duration;

use berth_amqp::{Address, Client, Feedback, FeedbackReceiver, Message, Settlement};
use berth_client::v1::{ApplyRequest, DesiredHub, DesiredTopology};
use berth_emulator::Command;
use berth_sim::{apply, simulated};
use http::{HeaderMap, Method};

use super::{GatewayTest, HOST, app, send};
use crate::KEY;
use crate::bed::{ARM_TOKEN, HUBS};

/// Shorter than a hub's lock, so an expired lock cannot pass for a release.
const TIMEOUT: Duration = Duration::from_secs(40);
const PATH: [&str; 3] = ["messages", "serviceBound", "feedback"];

/// Adds the devices `a-000000` and `b-000000`, and connects to the gateway.
async fn prepare(test: &GatewayTest) -> Client {
    test.add_connected("a-", HUBS[0], 1).await;
    test.add_connected("b-", HUBS[1], 1).await;
    connect(test).await
}

async fn connect(test: &GatewayTest) -> Client {
    let stream =
        berth_host::net::TcpStream::connect(&[test.gateway.addresses().amqp.unwrap()]).await.unwrap();
    stream.set_nodelay(true).unwrap();
    Client::connect(stream, HOST, test.app.amqp_token().await.unwrap().expose()).await.unwrap()
}

/// Sends a message that requests feedback. The first letter of `id` selects the device.
async fn send_message(client: &Client, id: &str) {
    let to = Address::device(format!("{}-000000", &id[..1]));
    let message = Message::new("ping").with_to(&to).with_id(id).with_property("iothub-ack", "full");
    client.send(message, TIMEOUT).await.unwrap();
}

fn message_id(batch: &[u8]) -> String {
    let [record]: [serde_json::Value; 1] = serde_json::from_slice(batch).unwrap();
    record["originalMessageId"].as_str().unwrap().to_owned()
}

async fn expect_batch(receiver: &mut FeedbackReceiver, id: &str) -> Feedback {
    let batch = tokio::time::timeout(TIMEOUT, receiver.receive()).await.expect(id).unwrap();
    assert_eq!(message_id(&batch.message.body()), id);
    assert_eq!(batch.message.user_id(), Some(format!("hub-{}", &id[..1])));
    // The .NET SDKs crash without this annotation.
    assert!(batch.message.enqueued_ms().is_some());
    batch
}

/// Polls over HTTPS. Returns the message ID and the lock token.
async fn poll(test: &GatewayTest) -> Option<(String, String)> {
    let (status, headers, body) = send(&test.app, Method::GET, &PATH, HeaderMap::new(), "").await;
    assert_matches!(status, 200 | 204, "{status}: {body}");
    let lock = || headers["etag"].to_str().unwrap().trim_matches('"').to_owned();
    (status == 200).then(|| (message_id(body.as_bytes()), lock()))
}

async fn status(test: &GatewayTest, method: Method, rest: &[&str]) -> u16 {
    send(&test.app, method, &[&PATH, rest].concat(), HeaderMap::new(), "").await.0
}

#[apply(simulated!)]
async fn batches_of_all_hubs_return_until_completed() {
    let test = GatewayTest::start().await;
    let client = prepare(&test).await;
    let leaving = connect(&test).await;
    let (mut first, mut second) = (leaving.feedback().await.unwrap(), client.feedback().await.unwrap());
    send_message(&client, "a1").await;
    let _unsettled = expect_batch(&mut first, "a1").await;
    // An unsettled batch blocks no hub and goes to no other listener.
    for id in ["a2", "b1"] {
        send_message(&client, id).await;
        expect_batch(&mut second, id).await.settle(Settlement::Released);
        expect_batch(&mut second, id).await.settle(Settlement::Accepted);
    }
    leaving.close();
    let batch = expect_batch(&mut second, "a1").await;

    // After the last listener leaves, the batch is available over HTTPS.
    drop((second, batch));
    let released = async {
        loop {
            if let Some(batch) = poll(&test).await {
                return batch;
            }
        }
    };
    let (id, lock) = tokio::time::timeout(TIMEOUT, released).await.unwrap();
    assert_eq!((id.as_str(), status(&test, Method::DELETE, &[&lock]).await), ("a1", 204));
    test.bed.run(Command::Advance { ms: 61_000 }).await;
    assert_eq!(poll(&test).await, None, "a completed batch returned");
    test.stop().await;
}

#[apply(simulated!)]
async fn listener_survives_an_outage_and_reads_added_hubs() {
    let test = GatewayTest::start().await;
    let client = prepare(&test).await;
    let mut receiver = client.feedback().await.unwrap();
    send_message(&client, "a1").await;
    let _unsettled = expect_batch(&mut receiver, "a1").await;
    test.bed.set_outage(HUBS[0], true).await;
    send_message(&client, "b1").await;
    expect_batch(&mut receiver, "b1").await.settle(Settlement::Accepted);

    let hub = DesiredHub { name: HUBS[3].to_owned(), stamp: Some("s".to_owned()), ..Default::default() };
    let desired = Some(DesiredTopology { hubs: vec![hub], ..Default::default() });
    test.bed.client.apply(ApplyRequest { desired, ..Default::default() }).await.unwrap();
    test.add_connected("d-", HUBS[3], 1).await;
    send_message(&client, "d1").await;
    expect_batch(&mut receiver, "d1").await.settle(Settlement::Accepted);

    test.bed.set_outage(HUBS[0], false).await;
    expect_batch(&mut receiver, "a1").await.settle(Settlement::Accepted);
    test.stop().await;
}

#[apply(simulated!)]
async fn https_lock_tokens_settle_at_their_hub() {
    let test = GatewayTest::start().await;
    let client = prepare(&test).await;
    send_message(&client, "a1").await;
    send_message(&client, "b1").await;
    let reader = app(&test.bed, &test.gateway, "reader", KEY);
    assert_eq!(send(&reader, Method::GET, &PATH, HeaderMap::new(), "").await.0, 401);
    test.bed.set_outage(HUBS[2], true).await;
    let mut batches = [poll(&test).await.unwrap(), poll(&test).await.unwrap()];
    batches.sort();
    let [(a, a_lock), (b, b_lock)] = batches;
    assert_eq!([a, b], ["a1", "b1"]);
    assert_eq!(poll(&test).await, None);

    assert_eq!(status(&test, Method::DELETE, &[&a_lock]).await, 204);
    assert_eq!(status(&test, Method::DELETE, &[&a_lock]).await, 412);
    assert_eq!(status(&test, Method::POST, &[&b_lock, "abandon"]).await, 204);
    assert_eq!(poll(&test).await.unwrap().0, "b1");
    for invalid in ["1234", "other.example~1234", "hub-a.azure-devices.net~", "hub-a.azure-devices.net~.."] {
        assert_eq!(status(&test, Method::DELETE, &[invalid]).await, 400, "{invalid}");
    }
    test.bed.set_outage(HUBS[0], true).await;
    test.bed.set_outage(HUBS[1], true).await;
    assert!(status(&test, Method::GET, &[]).await >= 500);
    test.stop().await;
}

#[apply(simulated!)]
async fn hub_connection_renews_a_refused_access_token() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, ARM_TOKEN).unwrap();
    let test = GatewayTest::with_settings(|settings| {
        let credentials = settings.azure.hub_credentials.as_mut().unwrap();
        credentials.insert(HUBS[0].to_owned(), format!("token-file:{}", file.path().display()));
    })
    .await;
    let client = prepare(&test).await;
    let tokens = || test.bed.azure.calls()[&("hub.message.token", 200)];
    futures_util::future::join(send_message(&client, "a1"), send_message(&client, "a2")).await;
    assert_eq!(tokens(), 1);
    test.fail("hub.message.send", 401, None).await;
    send_message(&client, "a3").await;
    let renewed = async {
        while tokens() < 2 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, renewed).await.unwrap();
    test.stop().await;
}
