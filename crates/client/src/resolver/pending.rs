//! A lookup in progress. Its caller may stop waiting, but the lookup goes on and updates the cache.
//!
//! A timer for each queued lookup would take an eighth of its CPU time. A caller with a distant deadline therefore starts
//! its timer only when the batcher reports a delay.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::lookup::BatchResult;
use crate::error::Error;

/// A caller's part of a batch.
#[derive(Debug, Clone)]
pub(super) struct Rows {
    pub(super) batch: Arc<BatchResult>,
    pub(super) first: usize,
}

pub(super) type LookupResult = Result<Rows, Error>;

pub(super) enum PendingLookup {
    /// The caller drives the call, which saves a task. `call` is `None` once it has ended.
    /// With `goes_on`, a task finishes the call if the caller stops waiting.
    Direct { call: Option<BoxFuture<'static, LookupResult>>, goes_on: bool },
    /// The batcher sends the call. `is_delayed` is true once it has reported a delay.
    Queued { receiver: oneshot::Receiver<Message>, is_delayed: bool },
}

#[derive(Debug)]
pub(super) enum Message {
    Result(LookupResult),
    /// The result will arrive on this channel.
    Delayed(oneshot::Receiver<Message>),
}

/// Delivers the result of a queued lookup.
#[derive(Debug)]
pub(super) struct Reply {
    sender: oneshot::Sender<Message>,
    has_timer: bool,
}

pub(super) fn channel() -> (Reply, PendingLookup) {
    let (sender, receiver) = oneshot::channel();
    (Reply { sender, has_timer: false }, PendingLookup::Queued { receiver, is_delayed: false })
}

impl Reply {
    /// Makes the caller enforce its deadline.
    pub(super) fn start_timer(&mut self) {
        if self.has_timer {
            return;
        }
        self.has_timer = true;
        let (sender, receiver) = oneshot::channel();
        let previous = std::mem::replace(&mut self.sender, sender);
        let _ = previous.send(Message::Delayed(receiver));
    }

    pub(super) fn is_abandoned(&self) -> bool {
        self.sender.is_closed()
    }

    pub(super) fn send(self, result: LookupResult) {
        // The caller may have stopped waiting.
        let _ = self.sender.send(Message::Result(result));
    }
}

impl PendingLookup {
    /// Returns `None` at `until`. The caller may then wait again.
    pub(super) async fn wait(&mut self, until: Instant) -> Option<LookupResult> {
        match self {
            Self::Direct { call, .. } => {
                let result = timeout_at(until, call.as_mut()?).await.ok()?;
                *call = None;
                Some(result)
            }
            Self::Queued { receiver, is_delayed } => loop {
                let message = if *is_delayed {
                    timeout_at(until, &mut *receiver).await.ok()?
                } else {
                    (&mut *receiver).await
                };
                match message {
                    Ok(Message::Result(result)) => return Some(result),
                    Ok(Message::Delayed(next)) => {
                        *receiver = next;
                        *is_delayed = true;
                    }
                    Err(_) => {
                        let last = "the runtime that sent the lookup has shut down".to_owned();
                        return Some(Err(Error::Unavailable { attempts: 0, tried: String::new(), last }));
                    }
                }
            },
        }
    }
}

impl Drop for PendingLookup {
    fn drop(&mut self) {
        if let Self::Direct { call, goes_on: true } = self
            && let Some(call) = call.take()
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(call);
        }
    }
}
