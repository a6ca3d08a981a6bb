//! Tests of the codec and the server, and their shared fixture.

mod codec;
mod frames;
mod limits;
mod protocol;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fe2o3_amqp::types::messaging::{DeliveryState, Rejected};
use fe2o3_amqp::types::performatives::Performative;
use futures_util::future::{BoxFuture, FutureExt, ready};
use futures_util::stream::{self, BoxStream, StreamExt};
use parking_lot::Mutex;
use proptest::test_runner::{Config, RngSeed};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::*;

fn seeded() -> Config {
    let seed = std::env::var("BERTH_SEED").map_or(1, |seed| seed.parse().unwrap());
    Config { rng_seed: RngSeed::Fixed(seed), failure_persistence: None, ..Config::default() }
}

/// Accepts the tokens `valid` and `expiring`, and holds each send until the test settles it.
#[derive(Default)]
struct TestHandler {
    expired: Arc<AtomicBool>,
    sends: Mutex<Vec<(Delivery, oneshot::Sender<Outcome>)>>,
    feedback: Mutex<Vec<Feedback>>,
}

impl TestHandler {
    fn accept(&self, index: usize) -> Delivery {
        let (delivery, outcome) = self.sends.lock().remove(index);
        outcome.send(Outcome::Accepted).unwrap();
        delivery
    }
}

impl Handler for TestHandler {
    fn authorize(&self, token: String) -> BoxFuture<'static, Result<Grant, Refusal>> {
        let expired = self.expired.clone();
        let check = move || match token.as_str() {
            "valid" => Ok(()),
            "expiring" if !expired.load(Ordering::Relaxed) => Ok(()),
            _ => Err(Refusal::new(Condition::Unauthorized, "invalid token")),
        };
        Box::pin(ready(check().map(|()| Grant::new(check))))
    }

    fn send(&self, delivery: Delivery) -> BoxFuture<'static, Outcome> {
        let (sender, outcome) = oneshot::channel();
        self.sends.lock().push((delivery, sender));
        Box::pin(async { outcome.await.unwrap_or(Outcome::Disconnected) })
    }

    fn feedback(&self) -> BoxStream<'static, Feedback> {
        stream::iter(std::mem::take(&mut *self.feedback.lock())).chain(stream::pending()).boxed()
    }
}

/// A raw client. It shares one thread with the server, so yielding lets the server process all input.
struct Peer {
    stream: DuplexStream,
    handler: Arc<TestHandler>,
    task: JoinHandle<Result<(), ConnectionError>>,
}

impl Peer {
    fn new(server: &Server) -> Self {
        let ((stream, remote), handler) = (tokio::io::duplex(1 << 20), Arc::new(TestHandler::default()));
        Self { stream, task: tokio::spawn(server.serve(Box::new(remote), handler.clone())), handler }
    }

    async fn login(server: &Server, token: &str) -> Self {
        let mut peer = Self::new(server);
        peer.exchange(&frames::login(token)).await;
        peer
    }

    /// Disconnects and returns the server's result.
    async fn finish(self) -> Result<(), ConnectionError> {
        drop(self.stream);
        self.handler.sends.lock().clear();
        self.task.await.expect("the connection panicked")
    }

    /// Writes `input` and returns the AMQP frames that arrive until the server is idle.
    async fn exchange(&mut self, input: &[u8]) -> Responses {
        let _ = self.stream.write_all(input).await;
        let mut output = Vec::new();
        for _ in 0..100 {
            tokio::task::yield_now().await;
            self.stream.read_to_end(&mut output).now_or_never();
        }
        let (mut rest, mut responses) = (output.as_slice(), Vec::new());
        while let Some(size) = rest.first_chunk() {
            let size = if size == b"AMQP" { 8 } else { u32::from_be_bytes(*size) as usize };
            if size > 8 && rest[5] == 0 {
                let (performative, payload) = guard::decode_first(&rest[8..size]).unwrap();
                responses.push((performative, payload.to_vec()));
            }
            rest = &rest[size..];
        }
        Responses(responses)
    }
}

#[derive(Debug)]
struct Responses(Vec<(Performative, Vec<u8>)>);

impl Responses {
    /// Returns each settled delivery ID with the condition of its rejection.
    fn outcomes(&self) -> Vec<(u32, Option<Condition>)> {
        let outcomes = self.0.iter().filter_map(|(frame, _)| {
            let Performative::Disposition(disposition) = frame else { return None };
            let condition = match disposition.state.clone()? {
                DeliveryState::Rejected(Rejected { error }) => Some(Refusal::from(error?).condition),
                DeliveryState::Accepted(_) => None,
                other => panic!("{other:?}"),
            };
            Some((disposition.first, condition))
        });
        outcomes.collect()
    }

    /// Returns the latest credit of the send link.
    fn credit(&self) -> Option<u32> {
        self.0.iter().rev().find_map(|(frame, _)| match frame {
            Performative::Flow(flow) if flow.handle == Some(frames::SEND.into()) => flow.link_credit,
            _ => None,
        })
    }

    /// Returns the first error that ends a link, a session or the connection.
    fn error(&self) -> Option<Refusal> {
        let error = self.0.iter().find_map(|(frame, _)| match frame {
            Performative::Detach(detach) => detach.error.clone(),
            Performative::End(end) => end.error.clone(),
            Performative::Close(close) => close.error.clone(),
            _ => None,
        });
        error.map(Refusal::from)
    }

    fn message(&self) -> Message {
        decode(&self.0.iter().flat_map(|(_, payload)| payload.clone()).collect::<Vec<_>>())
    }
}

fn decode(bytes: &[u8]) -> Message {
    Message::decode(&guard::check(bytes).unwrap()).unwrap()
}

fn server() -> Server {
    Server::new(Limits::default())
}
