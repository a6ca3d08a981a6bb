//! Errors that travel in AMQP frames.

use fe2o3_amqp::types::definitions::{Error, ErrorCondition};
use serde_amqp::Value;

/// An AMQP error condition, with the meaning that IoT Hub gives it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Condition {
    /// The device or link path does not exist.
    NotFound,
    /// The device's queue is full.
    QueueFull,
    /// The message exceeds the size limit.
    TooLarge,
    /// The token is invalid, has expired or lacks a permission.
    Unauthorized,
    /// A rate or memory limit was reached. The SDKs for .NET and Java do not retry.
    Throttled,
    /// The operation timed out.
    Timeout,
    /// The server failed.
    Internal,
    /// A field has an invalid value.
    InvalidField,
    /// The operation is not allowed.
    NotAllowed,
    /// The operation is not supported.
    NotImplemented,
    /// Any other condition.
    Other(String),
}

impl Condition {
    /// Returns the symbol on the wire.
    pub fn as_str(&self) -> &str {
        match self {
            Self::NotFound => "amqp:not-found",
            Self::QueueFull => "amqp:resource-limit-exceeded",
            Self::TooLarge => "amqp:link:message-size-exceeded",
            Self::Unauthorized => "amqp:unauthorized-access",
            Self::Throttled => "com.microsoft:device-container-throttled",
            Self::Timeout => "com.microsoft:timeout",
            Self::Internal => "amqp:internal-error",
            Self::InvalidField => "amqp:invalid-field",
            Self::NotAllowed => "amqp:not-allowed",
            Self::NotImplemented => "amqp:not-implemented",
            Self::Other(symbol) => symbol,
        }
    }
}

impl From<&str> for Condition {
    fn from(symbol: &str) -> Self {
        let named = [
            Self::NotFound,
            Self::QueueFull,
            Self::TooLarge,
            Self::Unauthorized,
            Self::Throttled,
            Self::Timeout,
            Self::Internal,
            Self::InvalidField,
            Self::NotAllowed,
            Self::NotImplemented,
        ];
        named.into_iter().find(|named| named.as_str() == symbol).unwrap_or_else(|| Self::Other(symbol.into()))
    }
}

/// The reason for rejecting a message, token or link.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}: {description}", condition.as_str())]
pub struct Refusal {
    /// Selects the SDK's error type and retry policy.
    pub condition: Condition,
    /// Text for the user.
    pub description: String,
}

impl Refusal {
    /// Creates a refusal.
    pub fn new(condition: Condition, description: impl Into<String>) -> Self {
        Self { condition, description: description.into() }
    }
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        let condition = match serde_amqp::to_value(&error.condition) {
            Ok(Value::Symbol(symbol)) => symbol.as_str().into(),
            _ => Condition::Internal,
        };
        Self::new(condition, error.description.unwrap_or_default())
    }
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        // An error must fit in one frame.
        let description = format!("{:.1000}", refusal.description);
        Self::new(ErrorCondition::Custom(refusal.condition.as_str().into()), description, None)
    }
}
