//! Connection errors.

use crate::Refusal;
use crate::guard::Malformed;

/// The reason why a connection ended abnormally.
#[derive(Debug, thiserror::Error)]
pub enum ConnectionError {
    /// The peer violated the protocol.
    #[error("AMQP protocol error: {0}")]
    Protocol(&'static str),
    /// The peer exceeded a limit.
    #[error("the peer exceeded the limit of {0} {1}")]
    Limit(usize, &'static str),
    /// The token timeout elapsed.
    #[error("the peer sent no valid token in time")]
    TokenTimeout,
    /// The write timeout elapsed.
    #[error("the peer stopped reading")]
    WriteTimeout,
    /// The transport failed.
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

impl ConnectionError {
    /// Returns a label for metrics.
    pub fn label(&self) -> &'static str {
        match self {
            Self::Protocol(_) => "protocol",
            Self::Limit(..) => "limit",
            Self::TokenTimeout => "token_timeout",
            Self::WriteTimeout => "write_timeout",
            Self::Io(_) => "io",
        }
    }

    pub(super) fn check(value: usize, limit: usize, unit: &'static str) -> Result {
        if value > limit { Err(Self::Limit(limit, unit)) } else { Ok(()) }
    }

    /// Returns the error for the close frame. Only violations get one, because it makes the Node SDK hang.
    pub(super) fn refusal(&self) -> Option<Refusal> {
        let condition = match self {
            Self::Protocol(_) => "amqp:connection:framing-error",
            Self::Limit(..) => "amqp:resource-limit-exceeded",
            _ => return None,
        };
        Some(Refusal::new(condition.into(), self.to_string()))
    }
}

impl From<Malformed> for ConnectionError {
    fn from(error: Malformed) -> Self {
        Self::Protocol(error.0)
    }
}

pub(super) type Result<T = (), E = ConnectionError> = std::result::Result<T, E>;
