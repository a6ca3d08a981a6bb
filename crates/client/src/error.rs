//! Client errors, and the classification of failed attempts for retries.

use berth_proto::error::ApiError;
use tonic::{Code, Status};

use crate::node::Node;

/// An error from a client call.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// An endpoint is invalid.
    #[error(transparent)]
    Endpoint(#[from] EndpointError),
    /// A node returned an error.
    #[error("{reason}")]
    Refused {
        /// The gRPC status code.
        code: Code,
        /// The decoded error.
        reason: Box<ApiError>,
    },
    /// No node responded in time. Nothing was written.
    #[error(
        "no node answered in {attempts} attempts at {tried} ({last}); check the addresses and that the \
         nodes are running"
    )]
    Unavailable {
        /// Attempts made.
        attempts: u32,
        /// The known addresses, separated by commas.
        tried: String,
        /// The last attempt's error.
        last: String,
    },
    /// The outcome of a write is unknown.
    #[error(
        "it is not known whether the write happened ({last}); repeat it only with the same request ID {request_id}"
    )]
    OutcomeUnknown {
        /// The request ID to retry with.
        request_id: String,
        /// The last attempt's error.
        last: String,
    },
    /// A response violates the protocol.
    #[error("invalid response: {problem}; check that the client and server versions match")]
    Protocol {
        /// The violation.
        problem: String,
    },
}

/// An invalid endpoint.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("endpoint `{value}` {problem}; write host:port, such as 127.0.0.1:7400")]
pub struct EndpointError {
    /// The endpoint as given.
    pub value: String,
    /// The reason that it is invalid.
    pub problem: String,
}

impl Error {
    /// Returns true if the requested object does not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Refused { code: Code::NotFound, .. })
    }

    /// Returns true if the cluster is temporarily unable to serve the call.
    pub fn is_unavailable(&self) -> bool {
        match self {
            Self::Unavailable { .. } | Self::OutcomeUnknown { .. } => true,
            Self::Refused { code, reason } => match &**reason {
                // The cluster responded. Only the device is unavailable.
                ApiError::NoHub { .. } => false,
                ApiError::Overloaded { .. } | ApiError::BudgetSpent { .. } => true,
                // This client did not cancel the call, so the transport or a proxy did.
                ApiError::Foreign { .. } if *code == Code::Cancelled => true,
                _ => matches!(code, Code::Unavailable | Code::DeadlineExceeded),
            },
            Self::Endpoint(_) | Self::Protocol { .. } => false,
        }
    }

    /// Returns true if no node could serve the call, so that a fallback source may be used.
    pub(crate) fn is_outage(&self) -> bool {
        match self {
            Self::Unavailable { .. } | Self::OutcomeUnknown { .. } => true,
            Self::Refused { reason, .. } => match &**reason {
                ApiError::NotLeader { .. }
                | ApiError::NoQuorum { .. }
                | ApiError::ReplicaBehind { .. }
                | ApiError::NotServing { .. }
                | ApiError::Overloaded { .. }
                | ApiError::DeadlineExceeded { .. }
                | ApiError::Internal { .. }
                | ApiError::DataLoss { .. } => true,
                ApiError::Foreign { code, .. } => matches!(
                    code,
                    Code::Unavailable
                        | Code::DeadlineExceeded
                        | Code::Cancelled
                        | Code::Unknown
                        | Code::Internal
                        | Code::ResourceExhausted
                ),
                _ => false,
            },
            Self::Endpoint(_) | Self::Protocol { .. } => false,
        }
    }

    /// Returns true if the call timed out or reached no node.
    pub(crate) fn is_timeout(&self) -> bool {
        match self {
            Self::Unavailable { .. } => true,
            Self::Refused { reason, .. } => matches!(**reason, ApiError::DeadlineExceeded { .. }),
            _ => false,
        }
    }

    /// Returns the error that a node sent, if any.
    pub fn api_error(&self) -> Option<&ApiError> {
        match self {
            Self::Refused { reason, .. } => Some(reason),
            _ => None,
        }
    }
}

/// How a failed attempt may be retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RetryClass {
    /// Do not retry.
    Final,
    /// Retry on another node immediately. Nothing was written.
    OtherNode,
    /// Retry after a delay. Nothing was written.
    Later,
    /// Like `OtherNode`, but a write may have been applied.
    Unknown,
    /// The cluster rejected the request ID's timestamp. This attempt wrote nothing.
    RequestId,
}

/// A failed attempt and its classification.
#[derive(Debug)]
pub(crate) struct AttemptError {
    pub(crate) code: Code,
    pub(crate) reason: ApiError,
    pub(crate) retry: RetryClass,
    /// The failure was in the transport.
    pub(crate) unreachable: bool,
    /// The attempt timed out without a response.
    pub(crate) timed_out: bool,
}

impl AttemptError {
    pub(crate) fn from_status(status: &Status, node: &Node) -> Self {
        let reason = match ApiError::from(status) {
            ApiError::Foreign { code, .. } if status.details().is_empty() => {
                ApiError::Foreign { code, message: describe_transport_error(status, node) }
            }
            // Older versions report any difference of restore epochs with this error.
            ApiError::TokenBeforeRestore { asked, actual } if asked > actual => {
                crate::restore::superseded_error(actual, asked)
            }
            decoded => decoded,
        };
        let not_connected = was_not_connected(status);
        let (retry, unreachable) = match &reason {
            // These errors are specific to one node. For example, a node without a quorum may be partitioned
            // from a healthy majority.
            ApiError::WrongCluster { .. }
            | ApiError::NotLeader { .. }
            | ApiError::NoQuorum { .. }
            | ApiError::NotServing { .. }
            | ApiError::ReplicaBehind { .. } => (RetryClass::OtherNode, false),
            ApiError::Overloaded { .. } | ApiError::DeadlineExceeded { .. } => (RetryClass::Later, false),
            // If one replica is corrupt, the others may be intact.
            ApiError::OutcomeUnknown { .. } | ApiError::DataLoss { .. } => (RetryClass::Unknown, false),
            ApiError::Rejected(
                berth_core::Rejection::RequestIdExpired { .. } | berth_core::Rejection::RequestIdAhead { .. },
            ) => (RetryClass::RequestId, false),
            ApiError::Foreign { .. } if not_connected => (RetryClass::OtherNode, true),
            // A transport error: the connection broke or the attempt timed out.
            ApiError::Foreign {
                code:
                    Code::Unavailable | Code::Unknown | Code::Internal | Code::Cancelled | Code::DeadlineExceeded,
                ..
            } => (RetryClass::Unknown, true),
            _ => (RetryClass::Final, false),
        };
        // tonic reports its own timeout as CANCELLED.
        let timed_out = !not_connected
            && matches!(reason, ApiError::Foreign { code: Code::DeadlineExceeded | Code::Cancelled, .. });
        Self { code: status.code(), reason, retry, unreachable, timed_out }
    }

    /// Returns the error to report. A node's reason for an outage is more useful than a later timeout or
    /// a failed connection to another node.
    pub(crate) fn or_earlier(self, earlier: Option<Self>) -> Self {
        let is_vague = self.unreachable || matches!(self.reason, ApiError::DeadlineExceeded { .. });
        earlier.filter(|earlier| is_vague && earlier.explains_outage()).unwrap_or(self)
    }

    pub(crate) fn explains_outage(&self) -> bool {
        matches!(
            self.reason,
            ApiError::NoQuorum { .. } | ApiError::NotServing { .. } | ApiError::NotLeader { .. }
        )
    }

    pub(crate) fn into_error(self) -> Error {
        Error::Refused { code: self.code, reason: Box::new(self.reason) }
    }
}

/// Returns true if no connection was established, so the request was never sent.
fn was_not_connected(status: &Status) -> bool {
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        if error.is::<tonic::ConnectError>() {
            return true;
        }
        source = error.source();
    }
    false
}

/// Formats a transport error with its root cause, such as "connection refused".
fn describe_transport_error(status: &Status, node: &Node) -> String {
    let mut root_cause = None;
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        root_cause = Some(error.to_string());
        source = error.source();
    }
    match root_cause {
        Some(cause) if cause != status.message() => {
            format!("{} at {}: {cause}", status.message(), node.address)
        }
        _ => format!("{} at {}", status.message(), node.address),
    }
}
