//! A service client for one connection to a hub. It does not reconnect, and it never resends a message.

mod cbs;
mod connection;
mod feedback;
mod sender;
#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};

pub use feedback::FeedbackReceiver;
pub use sender::SendError;

use crate::{Condition, Io, Message, Refusal};
use cbs::CbsLinks;
use connection::Connection;
use sender::SendQueue;

/// An authenticated connection. It closes when all clones, sends and feedback receivers are dropped.
#[derive(Clone)]
pub struct Client(Arc<ClientState>);

struct ClientState {
    connection: Arc<Connection>,
    cbs: Mutex<CbsLinks>,
    sends: SendQueue,
    _close: DropGuard,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClientError {
    #[error("the token was refused: {0}")]
    Unauthorized(String),
    #[error("{0}")]
    Failed(String),
}

impl ClientError {
    fn failed(action: &str, error: impl fmt::Display) -> Self {
        Self::Failed(format!("cannot {action}: {error}"))
    }

    fn link_closed(refusal: Refusal) -> Self {
        match refusal.condition {
            Condition::Unauthorized => Self::Unauthorized(refusal.description),
            _ => Self::Failed(format!("the hub closed the link: {refusal}")),
        }
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("is_closed", &self.is_closed()).finish_non_exhaustive()
    }
}

impl Client {
    /// Opens a connection over `stream`, which provides any TLS. `token` is a shared access signature, or
    /// `Bearer ` followed by an access token.
    pub async fn connect(stream: impl Io + 'static, host: &str, token: &str) -> Result<Self, ClientError> {
        Self::open(Box::new(stream), host, token).await
    }

    fn open<'a>(
        stream: Box<dyn Io>,
        host: &'a str,
        token: &'a str,
    ) -> BoxFuture<'a, Result<Self, ClientError>> {
        Box::pin(async move {
            let closed = CancellationToken::new();
            let _close = closed.clone().drop_guard();
            let connection = Arc::new(Connection::open(stream, host, closed).await?);
            let cbs = Mutex::new(connection.exchange(Box::pin(CbsLinks::attach(&connection, host))).await?);
            let sends = SendQueue::spawn(Arc::clone(&connection));
            let client = Self(Arc::new(ClientState { connection, cbs, sends, _close }));
            client.put_token(token).await?;
            Ok(client)
        })
    }

    /// Replaces the token without interrupting any link. Closes the connection if the hub does not respond.
    pub fn put_token<'a>(&'a self, token: &'a str) -> BoxFuture<'a, Result<(), ClientError>> {
        let request = Box::pin(async move { self.0.cbs.lock().await.put_token(token).await });
        Box::pin(self.0.connection.exchange(request))
    }

    /// Sends a cloud-to-device message. The future succeeds when the hub accepts it.
    ///
    /// Messages leave in the order of the calls, without waiting for earlier outcomes. Dropping the future
    /// withdraws a message that has not left yet.
    pub fn send(&self, message: Message, timeout: Duration) -> BoxFuture<'static, Result<(), SendError>> {
        let (outcome, client) = (self.0.sends.push(message, timeout), self.clone());
        Box::pin(async move {
            let _keep_open = client;
            outcome.await
        })
    }

    /// Attaches a link to the hub's feedback queue.
    pub async fn feedback(&self) -> Result<FeedbackReceiver, ClientError> {
        FeedbackReceiver::attach(self.clone()).await
    }

    /// Closes the connection for all clones. Messages in flight have one second to settle.
    pub fn close(&self) {
        self.0.connection.closed.cancel();
    }

    pub fn is_closed(&self) -> bool {
        self.0.connection.closed.is_cancelled()
    }

    /// Waits until the connection is lost.
    pub async fn closed(&self) {
        self.0.connection.closed.cancelled().await;
    }
}
