//! Classifies failed sends, and converts them to the rejections that the app sees.

use std::fmt::Display;

use berth_amqp::{Condition, Refusal, SendError};
use berth_client::{HubFailure, HubFailureKind};

use crate::diagnosis::{Diagnosis, FailureKind};
use crate::error::{GatewayError, HubErrorCode};
use crate::fault::Fault;

/// The app's rejection, and what the log says about it.
pub(super) struct Rejection {
    pub(super) refusal: Refusal,
    pub(super) diagnosis: Box<Diagnosis>,
}

impl Rejection {
    pub(super) fn at_hub(refusal: Refusal, hub: &str, fault: Fault) -> Self {
        let diagnosis = Diagnosis { kind: FailureKind::Fault(fault), hub: Some(hub.to_owned()), cause: None };
        Self { refusal, diagnosis: Box::new(diagnosis) }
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
    Hub(SendError),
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
            Self::Hub(SendError::Rejected(refusal)) => match refusal.condition {
                Condition::NotFound => HubFailureKind::NotFound,
                Condition::Throttled => HubFailureKind::Throttled { retry_after: None },
                Condition::Timeout | Condition::Internal => HubFailureKind::Unknown,
                _ => HubFailureKind::Final,
            },
            Self::Hub(SendError::NotSent(_)) => HubFailureKind::Unreached,
            Self::Hub(SendError::Unknown(_)) => HubFailureKind::Unknown,
            Self::Gateway(_) => HubFailureKind::Final,
        }
    }
}

impl AttemptError {
    pub(super) fn into_rejection(self, hub: &str) -> Rejection {
        let is_unknown = self.seen() == HubFailureKind::Unknown;
        let refusal = match self {
            Self::Hub(SendError::Rejected(refusal)) if is_unknown => may_be_queued(hub, &refusal.description),
            Self::Hub(SendError::Unknown(cause)) => may_be_queued(hub, &cause),
            Self::Hub(SendError::NotSent(cause)) => {
                not_queued(Condition::Timeout, format_args!("cannot send to {hub} ({cause})"))
            }
            Self::Hub(SendError::Rejected(refusal)) | Self::Gateway(refusal) => refusal,
        };
        // Only a missing credential is an internal error.
        let fault = if refusal.condition == Condition::Internal {
            Fault::HubCredential
        } else {
            Fault::HubUnreachable
        };
        Rejection::at_hub(refusal, hub, fault)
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
