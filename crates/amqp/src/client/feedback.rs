//! Receives feedback batches on demand. A batch's lock starts at delivery, so nothing is prefetched.

use fe2o3_amqp::Receiver;
use fe2o3_amqp::link::delivery::DeliveryInfo;
use fe2o3_amqp::link::{LinkStateError, RecvError};
use fe2o3_amqp::types::messaging::Body;
use fe2o3_amqp::types::primitives::Value;
use tokio::sync::{mpsc, oneshot};

use super::connection::attach_receiver;
use super::{Client, ClientError};
use crate::{FEEDBACK_PATH, Feedback, Message, Settlement};

/// A feedback link. It detaches once it is dropped and all its batches are settled.
#[derive(Debug)]
pub struct FeedbackReceiver {
    /// Holds at most one credit, and one settlement for each received batch.
    commands: mpsc::UnboundedSender<LinkCommand>,
    batches: mpsc::Receiver<Result<Feedback, ClientError>>,
    has_credit: bool,
}

enum LinkCommand {
    GrantCredit,
    Settle(DeliveryInfo, Settlement),
}

struct FeedbackTask {
    commands: mpsc::UnboundedReceiver<LinkCommand>,
    settlements: mpsc::WeakUnboundedSender<LinkCommand>,
    batches: mpsc::Sender<Result<Feedback, ClientError>>,
}

impl FeedbackReceiver {
    pub(super) async fn attach(client: Client) -> Result<Self, ClientError> {
        let (commands, command_receiver) = mpsc::unbounded_channel();
        let (batch_sender, batches) = mpsc::channel(1);
        let (reply, attached) = oneshot::channel();
        let task = FeedbackTask {
            commands: command_receiver,
            settlements: commands.downgrade(),
            batches: batch_sender,
        };
        // The task also attaches, because the library closes the connection if a handshake is cancelled.
        tokio::spawn(task.run(client, reply));
        attached.await.map_err(failed)??;
        Ok(Self { commands, batches, has_credit: false })
    }

    /// Grants one credit and waits for a batch. Cancel safe. After an error, attach a new receiver.
    pub async fn receive(&mut self) -> Result<Feedback, ClientError> {
        if !self.has_credit {
            self.has_credit = self.commands.send(LinkCommand::GrantCredit).is_ok();
        }
        let batch = self.batches.recv().await;
        self.has_credit = false;
        batch.unwrap_or_else(|| Err(failed("the link is closed")))
    }
}

impl FeedbackTask {
    async fn run(mut self, client: Client, attached: oneshot::Sender<Result<(), ClientError>>) {
        let connection = &client.0.connection;
        let attach = Box::pin(async {
            let mut session = connection.begin().await?;
            Ok((attach_receiver(&mut session, FEEDBACK_PATH).await?, session))
        });
        let result = connection.exchange(attach).await;
        let _ = attached.send(result.as_ref().map(|_| ()).map_err(ClientError::clone));
        let Ok((mut link, _session)) = result else { return };
        match self.serve(&mut link).await {
            // The hub's reply confirms that it has read all settlements.
            Ok(()) => drop(connection.exchange(Box::pin(async { link.close().await.map_err(failed) })).await),
            Err(error) => drop(self.batches.try_send(Err(error))),
        }
    }

    async fn serve(&mut self, link: &mut Receiver) -> Result<(), ClientError> {
        loop {
            let command = tokio::select! {
                biased;
                delivery = link.recv::<Body<Value>>() => {
                    let (delivery, sections) = delivery.map_err(receive_error)?.into_parts();
                    self.deliver(delivery, Message::from_sections(sections))
                }
                command = self.commands.recv() => match command {
                    None => return Ok(()),
                    command => command,
                },
            };
            let result = match command {
                Some(LinkCommand::GrantCredit) => link.set_credit(1).await,
                Some(LinkCommand::Settle(delivery, Settlement::Accepted)) => link.accept(delivery).await,
                Some(LinkCommand::Settle(delivery, Settlement::Released)) => link.release(delivery).await,
                Some(LinkCommand::Settle(delivery, Settlement::Rejected)) => {
                    link.reject(delivery, None).await
                }
                None => Ok(()),
            };
            result.map_err(failed)?;
        }
    }

    /// Passes a batch to the receiver. Returns a command that releases it if the command channel has closed.
    fn deliver(&self, delivery: DeliveryInfo, message: Message) -> Option<LinkCommand> {
        let Some(commands) = self.settlements.upgrade() else {
            return Some(LinkCommand::Settle(delivery, Settlement::Released));
        };
        let settle = move |settlement| drop(commands.send(LinkCommand::Settle(delivery, settlement)));
        // A failed send drops the batch, which releases it.
        let _ = self.batches.try_send(Ok(Feedback::new(message, settle)));
        None
    }
}

fn receive_error(error: RecvError) -> ClientError {
    match error {
        RecvError::LinkStateError(
            LinkStateError::RemoteClosedWithError(error) | LinkStateError::RemoteDetachedWithError(error),
        ) => ClientError::link_closed(error.into()),
        error => failed(error),
    }
}

fn failed(error: impl std::fmt::Display) -> ClientError {
    ClientError::failed("receive feedback", error)
}
