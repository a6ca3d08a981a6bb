//! Pipelines messages over one link, and records whether each one has left.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use fe2o3_amqp::link::SendError as LinkError;
use fe2o3_amqp::link::delivery::DeliveryFut;
use fe2o3_amqp::session::SessionHandle;
use fe2o3_amqp::types::messaging::{Body, Outcome, Rejected};
use fe2o3_amqp::types::primitives::Value;
use fe2o3_amqp::{Sendable, Sender};
use futures_util::future::OptionFuture;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc, oneshot};

use super::ClientError;
use super::connection::{Connection, attach_sender};
use crate::{Condition, Message, Refusal, SEND_PATH};

const QUEUED_MAX: usize = 4_096;
/// The library keeps each message until the hub settles it, even after its caller has timed out.
const UNSETTLED_MAX: usize = 512;
/// The client closes the connection if a message stays unsettled for this long.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The library can miss the wake-up for new credit, so a blocked transfer restarts at this interval.
const CREDIT_POLL_INTERVAL: Duration = Duration::from_millis(100);

type PendingOutcome = DeliveryFut<Result<Outcome, LinkError>>;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    /// The hub rejected this message. After a timeout or an internal error, it may still have queued it.
    #[error("{0}")]
    Rejected(Refusal),
    /// The message never left the client and never will. A retry is safe.
    #[error("the message was not sent: {0}")]
    NotSent(String),
    #[error("the message may be queued: {0}")]
    Unknown(String),
}

pub(super) struct SendQueue(mpsc::Sender<SendRequest>);

struct SendRequest {
    message: Message,
    /// Locked during a transfer, so the value is final once the caller has closed `reply`.
    is_sent: Arc<Mutex<bool>>,
    reply: oneshot::Sender<Result<(), SendError>>,
}

struct SendTask {
    connection: Arc<Connection>,
    /// Attached for the first message, and again after a detach.
    link: Option<(Sender, SessionHandle<()>)>,
}

impl SendQueue {
    pub(super) fn spawn(connection: Arc<Connection>) -> Self {
        let (queue, requests) = mpsc::channel(QUEUED_MAX);
        tokio::spawn(SendTask { connection, link: None }.run(requests));
        Self(queue)
    }

    pub(super) fn push(
        &self,
        message: Message,
        timeout: Duration,
    ) -> impl Future<Output = Result<(), SendError>> + use<> {
        let ((reply, outcome), is_sent) = (oneshot::channel(), Arc::new(Mutex::new(false)));
        let is_queued =
            self.0.try_send(SendRequest { message, is_sent: Arc::clone(&is_sent), reply }).is_ok();
        let outcome = tokio::time::timeout(timeout, outcome);
        async move {
            if !is_queued {
                return Err(SendError::NotSent(format!("{QUEUED_MAX} messages are already waiting")));
            }
            // This statement drops the receiver, which withdraws the request.
            let outcome = outcome.await;
            match outcome {
                Ok(Ok(result)) => result,
                _ if *is_sent.lock() => Err(SendError::Unknown("the hub did not respond in time".to_owned())),
                _ => Err(SendError::NotSent("the hub granted no credit in time".to_owned())),
            }
        }
    }
}

impl SendTask {
    async fn run(mut self, mut requests: mpsc::Receiver<SendRequest>) {
        let unsettled = Arc::new(Semaphore::new(UNSETTLED_MAX));
        loop {
            let next = async { Arc::clone(&unsettled).acquire_owned().await.ok().zip(requests.recv().await) };
            let detached = OptionFuture::from(self.link.as_mut().map(|(link, _)| link.on_detach()));
            let next = tokio::select! {
                biased;
                Some(_) = detached => {
                    // Dropping the link fails its unsettled messages.
                    self.link = None;
                    continue;
                }
                next = next => next,
            };
            let Some((permit, mut request)) = next else { return };
            if request.reply.is_closed() {
                continue;
            }
            match self.send(&mut request).await {
                Ok(outcome) => {
                    let (connection, reply) = (Arc::clone(&self.connection), request.reply);
                    tokio::spawn(async move {
                        let _ = reply.send(wait_for_outcome(outcome, &connection).await);
                        drop(permit);
                    });
                }
                Err(error) => drop(request.reply.send(Err(error))),
            }
        }
    }

    async fn send(&mut self, request: &mut SendRequest) -> Result<PendingOutcome, SendError> {
        if self.connection.closed.is_cancelled() {
            return Err(SendError::NotSent("the connection is closed".to_owned()));
        }
        let (link, _) = match &mut self.link {
            Some(link) => link,
            empty => empty.insert(attach(&self.connection).await?),
        };
        match request.transfer(link).await {
            Some(Ok(outcome)) => Ok(outcome),
            Some(Err(LinkError::MessageSizeExceeded(error))) => {
                Err(SendError::Rejected(Refusal::new(Condition::TooLarge, error.to_string())))
            }
            // The last frame did not reach the session, so the hub cannot have the whole message.
            Some(Err(error)) => {
                if matches!(error, LinkError::LinkStateError(_) | LinkError::Detached(_)) {
                    self.link = None;
                }
                Err(SendError::NotSent(error.to_string()))
            }
            None => Err(SendError::NotSent("the caller withdrew it".to_owned())),
        }
    }
}

impl SendRequest {
    /// Returns `None` if the caller withdraws the request first.
    async fn transfer(&mut self, link: &mut Sender) -> Option<Result<PendingOutcome, LinkError>> {
        let message = Sendable::builder().message(self.message.sections().clone()).build();
        let mut transfer = pin!(transfer(link, &message));
        poll_fn(|cx| {
            let mut is_sent = self.is_sent.lock();
            // `poll_closed` alone reports `Pending` when the task has used up its budget.
            if self.reply.is_closed() || self.reply.poll_closed(cx).is_ready() {
                return Poll::Ready(None);
            }
            let result = ready!(transfer.as_mut().poll(cx));
            *is_sent = result.is_ok();
            Poll::Ready(Some(result))
        })
        .await
    }
}

async fn attach(connection: &Connection) -> Result<(Sender, SessionHandle<()>), SendError> {
    let attach = Box::pin(async {
        let mut session = connection.begin().await?;
        Ok((attach_sender(&mut session, SEND_PATH).await?, session))
    });
    connection.exchange(attach).await.map_err(|error| match error {
        ClientError::Unauthorized(text) => SendError::Rejected(Refusal::new(Condition::Unauthorized, text)),
        ClientError::Failed(text) => SendError::NotSent(text),
    })
}

/// Waits for credit, then passes all frames to the session in one poll. This makes it cancel safe.
///
/// The session's buffer has room for [`UNSETTLED_MAX`] messages, and `unconstrained` prevents forced yields.
pub(super) async fn transfer(
    link: &mut Sender,
    message: &Sendable<Body<Value>>,
) -> Result<PendingOutcome, LinkError> {
    loop {
        let attempt = tokio::task::unconstrained(link.send_batchable_ref(message));
        if let Ok(result) = tokio::time::timeout(CREDIT_POLL_INTERVAL, attempt).await {
            return result;
        }
    }
}

async fn wait_for_outcome(outcome: PendingOutcome, connection: &Connection) -> Result<(), SendError> {
    let problem = match tokio::time::timeout(SETTLE_TIMEOUT, outcome).await {
        Ok(Ok(Outcome::Accepted(_))) => return Ok(()),
        Ok(Ok(Outcome::Rejected(rejected))) => return Err(SendError::Rejected(refusal(rejected))),
        Ok(Ok(_)) => "the hub neither accepted nor rejected it",
        // The error of a detach does not say which message caused it.
        Ok(Err(error)) => {
            tracing::debug!(%error, "link ended with an unsettled message");
            "the link or connection ended before the hub responded"
        }
        Err(_) => {
            connection.closed.cancel();
            "the hub did not respond in time"
        }
    };
    Err(SendError::Unknown(problem.to_owned()))
}

pub(super) fn refusal(rejected: Rejected) -> Refusal {
    rejected.error.map_or_else(|| Refusal::new(Condition::Internal, "the hub gave no reason"), Refusal::from)
}
