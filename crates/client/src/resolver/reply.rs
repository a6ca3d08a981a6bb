//! Delivers the result of a queued lookup.
//!
//! A timer for each lookup would take an eighth of its CPU time. A caller with a distant deadline therefore starts
//! its timer only when the batcher reports a delay.

use std::sync::Arc;

use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::lookup::BatchResult;
use super::response::{ResolveError, Resolved};

#[derive(Debug)]
pub(super) enum QueuedResult {
    /// The result of a single lookup, or the error of a batch.
    Done(Box<Result<Resolved, ResolveError>>),
    Row {
        batch: Arc<BatchResult>,
        index: usize,
    },
}

#[derive(Debug)]
enum Message {
    Result(QueuedResult),
    /// The result will arrive on this channel.
    Delayed(oneshot::Receiver<Message>),
}

#[derive(Debug)]
pub(super) struct Reply {
    sender: oneshot::Sender<Message>,
    has_timer: bool,
}

pub(super) struct PendingReply(oneshot::Receiver<Message>);

pub(super) fn channel() -> (Reply, PendingReply) {
    let (sender, receiver) = oneshot::channel();
    (Reply { sender, has_timer: false }, PendingReply(receiver))
}

impl Reply {
    /// Makes the caller enforce its deadline.
    pub(super) fn start_timer(&mut self) {
        if !std::mem::replace(&mut self.has_timer, true) {
            let (sender, receiver) = oneshot::channel();
            let _ = std::mem::replace(&mut self.sender, sender).send(Message::Delayed(receiver));
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    pub(super) fn send(self, result: QueuedResult) {
        // The caller may have been cancelled.
        let _ = self.sender.send(Message::Result(result));
    }
}

impl PendingReply {
    /// Returns `None` at the deadline, or if the batch's runtime shut down.
    pub(super) async fn wait(self, deadline: Instant) -> Option<QueuedResult> {
        let mut message = self.0.await;
        loop {
            match message.ok()? {
                Message::Result(result) => return Some(result),
                Message::Delayed(receiver) => message = timeout_at(deadline, receiver).await.ok()?,
            }
        }
    }
}
