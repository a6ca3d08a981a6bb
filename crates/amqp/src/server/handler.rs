//! The interface between the server and the application.

use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;

use crate::{Address, Condition, Feedback, Message, Refusal};

/// The application behind a [`Server`](crate::Server). Its methods must not block.
pub trait Handler: Send + Sync {
    /// Verifies a shared access signature or a `Bearer` token. A failed renewal leaves the previous grant in place.
    fn authorize(&self, token: String) -> BoxFuture<'static, Result<Grant, Refusal>>;

    /// Starts a send.
    ///
    /// The server calls this method in arrival order, and then polls the futures concurrently. To keep that order,
    /// take a queue position before returning. The futures run for up to a minute after the connection ends.
    fn send(&self, delivery: Delivery) -> BoxFuture<'static, Outcome>;

    /// Returns the batches for one feedback link.
    ///
    /// The server polls the stream only while the link has credit, and detaches the link when the stream ends.
    fn feedback(&self) -> BoxStream<'static, Feedback>;

    /// Reports that the server rejected a message without calling [`send`](Self::send).
    fn refused(&self, _refusal: &Refusal) {}
}

/// The access that a token gives.
pub struct Grant(Box<dyn Fn() -> Result<(), Refusal> + Send + Sync>);

impl Grant {
    /// Creates a grant. The server runs `check` for each message and each feedback batch.
    pub fn new(check: impl Fn() -> Result<(), Refusal> + Send + Sync + 'static) -> Self {
        Self(Box::new(check))
    }

    /// Checks the token's expiry and permissions.
    pub fn check(&self) -> Result<(), Refusal> {
        (self.0)()
    }

    pub(super) fn require(grant: Option<&Self>) -> Result<&Self, Refusal> {
        grant.ok_or_else(|| Refusal::new(Condition::Unauthorized, "send a valid token to $cbs first"))
    }
}

/// An authorized message within the size limit.
#[derive(Debug, Clone)]
pub struct Delivery {
    /// The recipient.
    pub to: Address,
    /// The message, with `to` in canonical encoding.
    pub message: Message,
    /// Link ID, unique within the server.
    pub link: u64,
}

/// The result of a send. AMQP's *released* is absent because the Node SDK reports it as success.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The message is queued.
    Accepted,
    /// The message is rejected. The link stays usable.
    Rejected(Refusal),
    /// Detaches the link without settling the message. The Python SDK does not recover from this.
    Detached(Refusal),
    /// Ends the connection without settling the message.
    Disconnected,
}

impl From<Result<(), Refusal>> for Outcome {
    fn from(result: Result<(), Refusal>) -> Self {
        result.map_or_else(Self::Rejected, |()| Self::Accepted)
    }
}
