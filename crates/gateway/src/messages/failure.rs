//! Classifies failed sends, and converts them to the rejections that the app sees.

use std::fmt::Display;

use berth_amqp::{Condition, Refusal, SendError};
use berth_client::{HubFailure, HubFailureKind};

use crate::diagnosis::Diagnosis;
use crate::error::{GatewayError, HubErrorCode};

/// The app's rejection, and what the log says about it.
pub(super) struct Rejection {
    pub(super) refusal: Refusal,
    pub(super) diagnosis: Box<Diagnosis>,
}

impl Rejection {
    pub(super) fn at_hub(mut self, hub: &str) -> Self {
        self.diagnosis.hub = Some(hub.to_owned());
        self
    }
}

impl From<Refusal> for Rejection {
    fn from(refusal: Refusal) -> Self {
        Self { refusal, diagnosis: Box::default() }
    }
}

/// A failed attempt to queue a message at one hub.
#[derive(Debug)]
pub(super) enum AttemptError {
    Hub(SendError, Box<Diagnosis>),
    /// The gateway rejected the message without sending it.
    Gateway(Refusal),
}

impl From<Refusal> for AttemptError {
    fn from(refusal: Refusal) -> Self {
        Self::Gateway(refusal)
    }
}

impl HubFailure for AttemptError {
    fn seen(&self) -> HubFailureKind {
        match self {
            Self::Hub(SendError::Rejected(refusal), _) => match refusal.condition {
                Condition::NotFound => HubFailureKind::NotFound,
                Condition::Throttled => HubFailureKind::Throttled { retry_after: None },
                Condition::Timeout | Condition::Internal => HubFailureKind::Unknown,
                _ => HubFailureKind::Final,
            },
            Self::Hub(SendError::NotSent(_), _) => HubFailureKind::Unreached,
            Self::Hub(SendError::Unknown(_), _) => HubFailureKind::Unknown,
            Self::Gateway(_) => HubFailureKind::Final,
        }
    }
}

impl AttemptError {
    pub(super) fn into_rejection(self, hub: &str) -> Rejection {
        let is_unknown = self.seen() == HubFailureKind::Unknown;
        let (error, diagnosis) = match self {
            Self::Hub(error, diagnosis) => (error, diagnosis),
            Self::Gateway(refusal) => return Rejection::from(refusal).at_hub(hub),
        };
        let refusal = match error {
            SendError::Rejected(refusal) if is_unknown => may_be_queued(hub, &refusal.description),
            SendError::Unknown(cause) => may_be_queued(hub, &cause),
            SendError::NotSent(cause) => {
                not_queued(Condition::Timeout, format_args!("cannot send to {hub} ({cause})"))
            }
            SendError::Rejected(refusal) => refusal,
        };
        Rejection { refusal, diagnosis }.at_hub(hub)
    }
}

pub(super) fn not_queued(condition: Condition, problem: impl Display) -> Refusal {
    Refusal::new(condition, format!("{problem}; the message was not queued"))
}

pub(super) fn may_be_queued(hub: &str, cause: &str) -> Refusal {
    let problem = format!("{hub} did not confirm the send ({cause}); the message may be queued");
    Refusal::new(Condition::Timeout, problem)
}

/// Converts an error that occurred while looking for the device's hub.
pub(super) fn lookup_refusal(error: GatewayError) -> Rejection {
    let condition = match error.code {
        HubErrorCode::DeviceNotFound => Condition::NotFound,
        HubErrorCode::ThrottlingException => Condition::Throttled,
        HubErrorCode::InvalidOperation => Condition::NotAllowed,
        HubErrorCode::ServerError => Condition::Internal,
        _ => Condition::Timeout,
    };
    Rejection { refusal: not_queued(condition, &error), diagnosis: error.diagnosis }
}
