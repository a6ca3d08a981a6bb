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
    /// The peer's credential was refused, and it sent no valid one.
    #[error("{}", .0.description)]
    Unauthorized(Refusal),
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
    /// Returns true if the server turned the peer away, and false if the network or the peer failed.
    pub fn is_refusal(&self) -> bool {
        match self {
            Self::Io(error) => error.kind() == std::io::ErrorKind::InvalidData,
            other => !matches!(other, Self::WriteTimeout),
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
