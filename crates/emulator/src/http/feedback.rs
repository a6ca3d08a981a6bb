//! Delivery feedback over HTTPS (IoT Hub REST API, cloud-to-device messages).

use http::Method;

use super::request::ApiRequest;
use super::response::ApiResponse;
use crate::clock::{Randomness, Time};
use crate::world::{FeedbackBatch, Hub, HubApiError, HubCode};

/// `Complete` and `Abandon` hold a lock token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum FeedbackOperation {
    Receive,
    Complete(String),
    Abandon(String),
}

impl FeedbackOperation {
    pub(super) fn route(method: &Method, request: &ApiRequest) -> Option<Self> {
        let (prefix, rest) = request.path.split_at_checked(3)?;
        if !prefix.join("/").eq_ignore_ascii_case("messages/serviceBound/feedback") {
            return None;
        }
        match (method, rest) {
            (&Method::GET, []) => Some(Self::Receive),
            (&Method::DELETE, [lock]) => Some(Self::Complete(lock.clone())),
            (&Method::POST, [lock, action]) if action.eq_ignore_ascii_case("abandon") => {
                Some(Self::Abandon(lock.clone()))
            }
            _ => None,
        }
    }

    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Receive => "hub.feedback.receive",
            Self::Complete(_) => "hub.feedback.complete",
            Self::Abandon(_) => "hub.feedback.abandon",
        }
    }

    pub(super) fn execute(
        &self,
        hub: &mut Hub,
        random: &dyn Randomness,
        now: Time,
    ) -> Result<ApiResponse, HubApiError> {
        let was_locked = match self {
            Self::Receive => return Ok(receive(hub, random, now)),
            Self::Complete(lock) => hub.feedback.complete(lock, now),
            Self::Abandon(lock) => hub.feedback.abandon(lock, now),
        };
        match was_locked {
            true => Ok(ApiResponse::empty(204)),
            false => Err(HubApiError::new(HubCode::PreconditionFailed, "The lock is unknown or has expired")),
        }
    }
}

fn receive(hub: &mut Hub, random: &dyn Randomness, now: Time) -> ApiResponse {
    let Some(batch) = hub.feedback.receive(random, now) else { return ApiResponse::empty(204) };
    ApiResponse::empty(200)
        .with_header("content-type", FeedbackBatch::CONTENT_TYPE)
        .with_header("etag", format!("\"{}\"", batch.lock))
        .with_header("iothub-userid", hub.name())
        .with_header("iothub-enqueuedtime", batch.created.to_string())
        .with_header("iothub-deliverycount", (batch.deliveries - 1).to_string())
        .with_body(batch.body())
}
