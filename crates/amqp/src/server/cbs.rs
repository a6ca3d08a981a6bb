//! Claims-based security: token requests and their responses.

use std::time::Duration;

use fe2o3_amqp::types::messaging::{self, ApplicationProperties, Body, MessageId, Properties};
use futures_util::future::{BoxFuture, ready};

use super::{Grant, Handler};
use crate::{Condition, Message, Refusal};

/// The result of a token request.
pub(super) struct Verification {
    /// Channel of the request.
    pub channel: u16,
    pub result: Result<Grant, Refusal>,
    pub response: Message,
}

/// Verifies the token in a request's body. It ignores `name`, `type` and `reply-to`, which differ between SDKs.
pub(super) fn verify(
    handler: &dyn Handler,
    channel: u16,
    request: &Message,
    timeout: Duration,
) -> BoxFuture<'static, Verification> {
    let id = request.sections().properties.as_ref().and_then(|system| system.message_id.clone());
    let pending = match (request.property("operation").as_deref(), String::from_utf8(request.body())) {
        (Some("put-token"), Ok(token)) => handler.authorize(token),
        _ => Box::pin(ready(Err(Refusal::new(
            Condition::InvalidField,
            "send operation put-token with a text body",
        )))),
    };
    Box::pin(async move {
        let timed_out =
            |_| Err(Refusal::new(Condition::Timeout, "token verification timed out; retry later"));
        let result = tokio::time::timeout(timeout, pending).await.unwrap_or_else(timed_out);
        Verification { channel, response: response(id, result.as_ref().err()), result }
    })
}

fn response(correlation_id: Option<MessageId>, refusal: Option<&Refusal>) -> Message {
    // The Python SDK ignores a response whose status is unsigned.
    let status: i32 = match refusal.map(|refusal| &refusal.condition) {
        None => 200,
        Some(Condition::InvalidField) => 400,
        Some(Condition::Throttled) => 429,
        Some(Condition::Timeout | Condition::Internal) => 503,
        Some(_) => 401,
    };
    let properties = ApplicationProperties::builder()
        .insert("status-code", status)
        .insert("status-description", refusal.map_or("OK", |refusal| &refusal.description));
    let message = messaging::Message::builder()
        .properties(Properties { correlation_id, ..Properties::default() })
        .application_properties(properties.build());
    Message::from_sections(message.body(Body::Empty).build())
}
