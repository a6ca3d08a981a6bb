//! The server side of the protocol.
//!
//! One future owns all the state of a connection. It uses the frames and codec of `fe2o3-amqp`, but not its acceptor,
//! which buffers frames from unauthenticated peers without a limit.

mod cbs;
mod connection;
mod error;
mod handler;
mod handshake;
mod inbound;
mod link;
mod outbound;
mod session;
mod transport;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

pub use error::ConnectionError;
pub use handler::{Delivery, Grant, Handler, Outcome};

use crate::{Condition, MESSAGE_BYTES_MAX, Refusal};

/// Estimated memory for the handler's state of one send.
const SEND_OVERHEAD_BYTES: usize = 4096;

/// A byte stream, such as a TLS connection or a WebSocket.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// Resource limits of a [`Server`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of unsettled messages per link.
    pub link_credit: u32,
    /// Memory for the unsettled messages of all connections.
    pub budget_bytes: usize,
    /// Time allowed for the handshake and the first valid token.
    pub token_timeout: Duration,
    /// Time allowed for a write to make progress.
    pub write_timeout: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            link_credit: 256,
            budget_bytes: 64 << 20,
            token_timeout: Duration::from_secs(10),
            write_timeout: Duration::from_secs(30),
        }
    }
}

/// Serves AMQP connections. Clones share the memory budget and the stop signal.
#[derive(Debug, Clone)]
pub struct Server {
    limits: Limits,
    budget: Arc<Semaphore>,
    link_ids: Arc<AtomicU64>,
    /// Each connection holds one receiver.
    stop: watch::Sender<bool>,
}

impl Server {
    /// Creates a server.
    pub fn new(mut limits: Limits) -> Self {
        limits.budget_bytes = limits.budget_bytes.min(Semaphore::MAX_PERMITS);
        let budget = Arc::new(Semaphore::new(limits.budget_bytes));
        Self { limits, budget, link_ids: Arc::default(), stop: watch::Sender::new(false) }
    }

    /// Serves one connection. Dropping the future closes the stream and cancels its sends.
    pub fn serve(
        &self,
        io: Box<dyn Io>,
        handler: Arc<dyn Handler>,
    ) -> BoxFuture<'static, Result<(), ConnectionError>> {
        Box::pin(connection::serve(self.clone(), io, handler, self.stop.subscribe()))
    }

    /// Starts a graceful stop. Each connection withdraws its credit, settles its messages and ends.
    pub fn stop(&self) {
        self.stop.send_replace(true);
    }

    /// Waits until no connection is left.
    pub async fn stopped(&self) {
        self.stop.closed().await;
    }

    /// Returns the part of the budget that is in use.
    pub fn buffered_bytes(&self) -> usize {
        self.limits.budget_bytes - self.budget.available_permits()
    }

    /// Returns the number of full-size messages that fit in the remaining budget, with a margin for overhead.
    fn spare_messages(&self) -> u32 {
        u32::try_from(self.budget.available_permits() / (2 * MESSAGE_BYTES_MAX)).unwrap_or(u32::MAX)
    }

    /// Charges a message to the budget. Credit reserves nothing, so that idle links cannot starve busy ones.
    fn reserve(&self, bytes: usize) -> Result<OwnedSemaphorePermit, Refusal> {
        let bytes = u32::try_from(bytes + SEND_OVERHEAD_BYTES).unwrap_or(u32::MAX);
        self.budget.clone().try_acquire_many_owned(bytes).map_err(|_| {
            Refusal::new(
                Condition::Throttled,
                "the message was not queued: the send buffer is full; retry later",
            )
        })
    }

    fn next_link_id(&self) -> u64 {
        self.link_ids.fetch_add(1, Ordering::Relaxed)
    }
}
