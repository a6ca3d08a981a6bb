use std::assert_matches;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::{self, BoxStream};
use tokio::sync::watch;

use super::*;
use crate::{Address, Delivery, Feedback, Grant, Handler, Limits, Outcome, Server, Settlement};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Chooses each outcome by the device ID, and logs sends and settlements.
#[derive(Clone, Default)]
struct FakeHub {
    log: watch::Sender<Vec<String>>,
    resume: CancellationToken,
}

impl Handler for FakeHub {
    fn authorize(&self, token: String) -> BoxFuture<'static, Result<Grant, Refusal>> {
        Box::pin(std::future::ready(match token.as_str() {
            "wrong" => Err(Refusal::new(Condition::Unauthorized, "wrong key")),
            _ => Ok(Grant::new(|| Ok(()))),
        }))
    }

    fn send(&self, delivery: Delivery) -> BoxFuture<'static, Outcome> {
        self.log.send_modify(|log| log.push(delivery.to.device.clone()));
        let resume = self.resume.clone();
        Box::pin(async move {
            match delivery.to.device.as_str() {
                "reject" => return Outcome::Rejected(not_found()),
                "detach" => return Outcome::Detached(not_found()),
                "disconnect" => return Outcome::Disconnected,
                "hold" => resume.cancelled().await,
                _ => {}
            }
            Outcome::Accepted
        })
    }

    fn feedback(&self) -> BoxStream<'static, Feedback> {
        let log = self.log.clone();
        let batch = move |number: u8| {
            let log = log.clone();
            let settle = move |outcome| log.send_modify(|log| log.push(format!("{number} {outcome:?}")));
            Feedback::new(Message::new([number]), settle)
        };
        stream::iter(0..3).map(batch).chain(stream::pending()).boxed()
    }
}

impl FakeHub {
    async fn connect(&self, link_credit: u32, token: &str) -> Result<Client, ClientError> {
        let (client, server) = tokio::io::duplex(4_096);
        let limits = Limits { link_credit, ..Limits::default() };
        tokio::spawn(Server::new(limits).serve(Box::new(server), Arc::new(self.clone())));
        Client::connect(client, "hub.example", token).await
    }

    async fn wait_for_log(&self, length: usize) -> Vec<String> {
        let mut log = self.log.subscribe();
        tokio::time::timeout(TIMEOUT, log.wait_for(|log| log.len() >= length)).await.unwrap().unwrap().clone()
    }
}

fn not_found() -> Refusal {
    Refusal::new(Condition::NotFound, "no such device")
}

fn message(device: &str) -> Message {
    Message::new("body").with_to(&Address::device(device))
}

#[tokio::test]
async fn wrong_token_is_unauthorized() {
    let result = FakeHub::default().connect(8, "wrong").await;
    assert_matches!(&result, Err(ClientError::Unauthorized(text)) if text.contains("wrong key"));
}

#[tokio::test(flavor = "multi_thread")]
async fn pipelined_sends_keep_their_order_across_renewals() {
    let hub = FakeHub::default();
    let client = hub.connect(8, "key").await.unwrap();
    let devices: Vec<String> = (0..600).map(|number| number.to_string()).collect();
    let sends = join_all(devices.iter().map(|device| client.send(message(device), TIMEOUT)));
    for _ in 0..20 {
        client.put_token("Bearer renewed").await.unwrap();
    }
    assert_eq!(sends.await, vec![Ok(()); 600]);
    assert_eq!(hub.wait_for_log(600).await, devices);
}

#[tokio::test]
async fn failures_distinguish_rejected_unknown_and_not_sent() {
    let client = FakeHub::default().connect(8, "key").await.unwrap();
    let send = |device| client.send(message(device), TIMEOUT);
    assert_eq!(send("reject").await, Err(SendError::Rejected(not_found())));
    for _ in 0..20 {
        assert_matches!(send("detach").await, Err(SendError::Unknown(_)));
        assert_eq!(send("accept").await, Ok(()));
    }
    assert_matches!(send("disconnect").await, Err(SendError::Unknown(text)) if text.contains("ended"));
    client.closed().await;
    assert_matches!(send("accept").await, Err(SendError::NotSent(_)));
}

#[tokio::test]
async fn message_that_times_out_without_credit_is_never_sent() {
    let hub = FakeHub::default();
    let client = hub.connect(1, "key").await.unwrap();
    let short = Duration::from_millis(50);
    client.send(message("first"), TIMEOUT).await.unwrap();
    let held = client.send(message("hold"), short);
    hub.wait_for_log(2).await;
    assert_matches!(held.await, Err(SendError::Unknown(_)));
    assert_matches!(client.send(message("late"), short).await, Err(SendError::NotSent(_)));
    hub.resume.cancel();
    client.send(message("last"), TIMEOUT).await.unwrap();
    assert_eq!(hub.wait_for_log(3).await, ["first", "hold", "last"]);
}

#[tokio::test]
async fn settlements_reach_the_hub_after_the_client_is_dropped() {
    let hub = FakeHub::default();
    let mut receiver = hub.connect(8, "key").await.unwrap().feedback().await.unwrap();
    let first = receiver.receive().await.unwrap();
    receiver.receive().await.unwrap().settle(Settlement::Rejected);
    drop(receiver.receive().await.unwrap());
    drop(receiver);
    first.settle(Settlement::Accepted);
    let mut log = hub.wait_for_log(3).await;
    log.sort();
    assert_eq!(log, ["0 Accepted", "1 Rejected", "2 Released"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn closing_feedback_links_does_not_disturb_sends() {
    let client = FakeHub::default().connect(8, "key").await.unwrap();
    for _ in 0..50 {
        let mut receiver = client.feedback().await.unwrap();
        // The link closes while a batch is in transit.
        drop(futures_util::FutureExt::now_or_never(receiver.receive()));
        drop(receiver);
        assert_eq!(client.send(message("accept"), TIMEOUT).await, Ok(()));
    }
}

#[tokio::test]
async fn close_at_a_silent_hub_leaves_the_runtime_idle() {
    let ((client, mut near), (mut far, server)) = (tokio::io::duplex(4_096), tokio::io::duplex(4_096));
    tokio::spawn(Server::new(Limits::default()).serve(Box::new(server), Arc::new(FakeHub::default())));
    // The hub is silent once this copy has stopped.
    let client = tokio::select! {
        client = Client::connect(client, "hub.example", "key") => client.unwrap(),
        _ = tokio::io::copy_bidirectional(&mut near, &mut far) => unreachable!(),
    };
    drop(client);
    tokio::time::sleep(Duration::from_millis(20)).await;

    let metrics = tokio::runtime::Handle::current().metrics();
    let parks = metrics.worker_park_count(0);
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(metrics.worker_park_count(0) > parks, "a task is spinning");
}
