//! Sends tokens to the hub's claims-based security (CBS) node.

use fe2o3_amqp::session::SessionHandle;
use fe2o3_amqp::types::messaging::{ApplicationProperties, Body, Message, MessageId, Outcome, Properties};
use fe2o3_amqp::types::primitives::{SimpleValue, Value};
use fe2o3_amqp::{Receiver, Sendable, Sender};

use super::ClientError;
use super::connection::{Connection, attach_receiver, attach_sender};
use super::sender::transfer;
use crate::CBS_PATH;
use crate::message::Sections;

pub(super) struct CbsLinks {
    requests: Sender,
    responses: Receiver,
    _session: SessionHandle<()>,
    host: String,
    last_id: u64,
}

impl CbsLinks {
    pub(super) async fn attach(connection: &Connection, host: &str) -> Result<Self, ClientError> {
        let mut session = connection.begin().await?;
        let requests = attach_sender(&mut session, CBS_PATH).await?;
        let responses = attach_receiver(&mut session, CBS_PATH).await?;
        Ok(Self { requests, responses, _session: session, host: host.to_owned(), last_id: 0 })
    }

    pub(super) async fn put_token(&mut self, token: &str) -> Result<(), ClientError> {
        self.last_id += 1;
        let id = MessageId::from(self.last_id.to_string());
        let request = Sendable::builder().message(request(id.clone(), &self.host, token)).build();
        self.responses.set_credit(1).await.map_err(failed)?;
        let outcome = transfer(&mut self.requests, &request).await.map_err(failed)?;
        tokio::select! {
            result = self.response(&id) => result,
            Ok(Outcome::Rejected(rejected)) = outcome => Err(failed(super::sender::refusal(rejected))),
        }
    }

    /// Waits for the response to `id`. Skips responses to cancelled requests.
    async fn response(&mut self, id: &MessageId) -> Result<(), ClientError> {
        loop {
            let (delivery, response) =
                self.responses.recv::<Body<Value>>().await.map_err(failed)?.into_parts();
            // The response is valid even if the hub has closed the connection since.
            let _ = self.responses.accept(delivery).await;
            if response.properties.and_then(|properties| properties.correlation_id).as_ref() == Some(id) {
                return check_status(&response.application_properties.unwrap_or_default());
            }
            self.responses.set_credit(1).await.map_err(failed)?;
        }
    }
}

fn request(id: MessageId, host: &str, token: &str) -> Sections {
    let kind = if token.starts_with("Bearer ") { "Bearer" } else { "servicebus.windows.net:sastoken" };
    let operation = ApplicationProperties::builder()
        .insert("operation", "put-token")
        .insert("type", kind)
        .insert("name", host);
    Message::builder()
        .properties(Properties::builder().message_id(id).to(CBS_PATH).reply_to("cbs").build())
        .application_properties(operation.build())
        .value(Value::from(token))
        .build()
        .map_body(Body::Value)
}

fn check_status(properties: &ApplicationProperties) -> Result<(), ClientError> {
    let status = match properties.get("status-code") {
        Some(SimpleValue::Int(status)) => i64::from(*status),
        Some(SimpleValue::Uint(status)) => i64::from(*status),
        _ => return Err(failed("the response has no status code")),
    };
    let description = match properties.get("status-description") {
        Some(SimpleValue::String(text)) => format!("status {status}: {text}"),
        _ => format!("status {status}"),
    };
    match status {
        200..300 => Ok(()),
        401 | 403 => Err(ClientError::Unauthorized(description)),
        _ => Err(failed(description)),
    }
}

fn failed(error: impl std::fmt::Display) -> ClientError {
    ClientError::failed("put the token", error)
}
