//! Feedback over AMQP. All listeners share one link to each hub, which exists only while an app listens.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use berth_amqp::{ClientError, Feedback};
use berth_core::Backoff;
use futures_util::stream::{self, BoxStream};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::handler::RequestHandler;
use crate::hub_connection::HubConnection;

/// Interval between reads of the directory's hub list.
const HUB_LIST_INTERVAL: Duration = Duration::from_secs(2);
/// The delay before a failed link attaches again doubles between these limits.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct MergedFeedback {
    handler: Arc<RequestHandler>,
    subscription: Mutex<Weak<Subscription>>,
}

/// The last listener drops this, which detaches the links and releases the waiting batches.
struct Subscription {
    queue: Arc<BatchQueue>,
    _task: JoinSet<()>,
}

/// Holds at most one batch for each link.
#[derive(Default)]
struct BatchQueue {
    batches: Mutex<VecDeque<(Feedback, oneshot::Sender<()>)>>,
    added: Notify,
}

impl MergedFeedback {
    pub(crate) fn new(handler: Arc<RequestHandler>) -> Self {
        Self { handler, subscription: Mutex::default() }
    }

    /// Adds a listener. Each batch goes to one listener. A hub's failure never ends the stream.
    pub(crate) fn listen(&self) -> BoxStream<'static, Feedback> {
        let mut current = self.subscription.lock();
        let subscription = current.upgrade().unwrap_or_else(|| {
            let (queue, mut task) = (Arc::<BatchQueue>::default(), JoinSet::new());
            task.spawn(track_hubs(Arc::clone(&self.handler), Arc::clone(&queue)));
            Arc::new(Subscription { queue, _task: task })
        });
        *current = Arc::downgrade(&subscription);
        Box::pin(stream::unfold(subscription, |subscription| async move {
            let batch = subscription.queue.pop().await;
            Some((batch, subscription))
        }))
    }
}

impl BatchQueue {
    /// Adds a batch and waits until a listener takes it.
    async fn push(&self, batch: Feedback) {
        let (sender, taken) = oneshot::channel();
        self.batches.lock().push_back((batch, sender));
        // Wake all listeners, because one that has lost its credit is no longer polled.
        self.added.notify_waiters();
        let _ = taken.await;
    }

    async fn pop(&self) -> Feedback {
        loop {
            let added = self.added.notified();
            if let Some((batch, _taken)) = self.batches.lock().pop_front() {
                return batch;
            }
            added.await;
        }
    }
}

/// Runs one reader for each online hub. The readers continue while the directory is unavailable.
async fn track_hubs(handler: Arc<RequestHandler>, queue: Arc<BatchQueue>) {
    let (mut hubs, mut readers) = (Vec::new(), BTreeMap::<String, (Arc<HubConnection>, JoinSet<()>)>::new());
    loop {
        hubs = handler.proxy.online_hubs(Instant::now() + handler.timeout).await.unwrap_or(hubs);
        let mut previous = std::mem::take(&mut readers);
        for hub in &hubs {
            let Ok(connection) = handler.proxy.hubs.connection(hub) else { continue };
            // A hub gets a new connection when its entry in the credential table changes.
            let reader = previous.remove(hub).filter(|(used, _)| Arc::ptr_eq(used, &connection));
            let reader = reader.unwrap_or_else(|| {
                let mut task = JoinSet::new();
                task.spawn(read_hub(Arc::clone(&connection), Arc::clone(&queue)));
                (connection, task)
            });
            readers.insert(hub.clone(), reader);
        }
        drop(previous);
        tokio::time::sleep(HUB_LIST_INTERVAL).await;
    }
}

async fn read_hub(connection: Arc<HubConnection>, queue: Arc<BatchQueue>) {
    let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
    loop {
        let started = Instant::now();
        let Err(error) = read_link(&connection, &queue).await;
        connection.report(&error);
        if started.elapsed() > RETRY_DELAY_MAX {
            backoff.reset();
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

async fn read_link(connection: &HubConnection, queue: &BatchQueue) -> Result<!, ClientError> {
    let mut receiver = connection.feedback().await?;
    loop {
        queue.push(receiver.receive().await?).await;
    }
}
