//! Client errors, and the classification of failed attempts for retries.

use berth_core::counted;
use berth_proto::error::{ApiError, doubt_from_details};
use berth_proto::v1::ErrorReason;
use tonic::{Code, Status};

/// An error from a client call.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// An endpoint is invalid.
    #[error(transparent)]
    Endpoint(#[from] EndpointError),
    /// A node returned an error, or the client rejected the node's certificate.
    #[error("{reason}")]
    Refused {
        /// The gRPC status code.
        code: Code,
        /// The decoded error.
        reason: Box<ApiError>,
    },
    /// No node responded in time. Nothing was written.
    #[error(
        "no node answered in {} at {tried} ({last}); check the addresses and that the \
         nodes are running", counted(u64::from(*attempts), "attempt"))]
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

    /// Returns true if a node refused the caller's credentials or roles, or if no secure connection was possible.
    pub fn is_access_denied(&self) -> bool {
        matches!(self, Self::Refused { code: Code::Unauthenticated | Code::PermissionDenied, .. })
    }

    pub(crate) fn is_tls_failure(&self) -> bool {
        matches!(self.api_error(), Some(ApiError::TlsFailed { .. }))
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
                // No trusted node has refused the caller. For example, the nodes' certificate may have expired.
                ApiError::TlsFailed { .. } => true,
                ApiError::NotLeader { .. }
                | ApiError::NoQuorum { .. }
                | ApiError::ReplicaBehind { .. }
                | ApiError::NotServing { .. }
                | ApiError::Overloaded { .. }
                | ApiError::DeadlineExceeded { .. }
                | ApiError::Internal { .. }
                | ApiError::Simple { reason: ErrorReason::IssuerUnavailable | ErrorReason::NoHubs, .. }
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
#[derive(Debug, Clone)]
pub(crate) struct AttemptError {
    pub(crate) code: Code,
    pub(crate) reason: ApiError,
    pub(crate) retry: RetryClass,
    /// The failure was in the transport.
    pub(crate) unreachable: bool,
    /// The attempt timed out without a response.
    pub(crate) timed_out: bool,
    /// Why a device may work, although the lookup has found no hub for it.
    pub(crate) doubt: Option<Box<str>>,
}

impl AttemptError {
    pub(crate) fn from_status(status: &Status, address: &str) -> Self {
        if let Some(cause) = causes(status).find(|cause| cause.is::<TlsFailure>()) {
            return Self {
                code: Code::Unauthenticated,
                reason: ApiError::TlsFailed { address: address.to_owned(), cause: cause.to_string() },
                retry: RetryClass::OtherNode,
                unreachable: true,
                timed_out: false,
                doubt: None,
            };
        }
        let code = code_of(status);
        let reason = match ApiError::from(status) {
            ApiError::Foreign { .. } if status.details().is_empty() => {
                ApiError::Foreign { code, message: describe_transport_error(status, address) }
            }
            decoded => decoded,
        };
        // Without a connection, the request was never sent.
        let not_connected = causes(status).any(|cause| cause.is::<tonic::ConnectError>());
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
            _ if is_issuer_unavailable(&reason) => (RetryClass::OtherNode, false),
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
        let doubt = match reason {
            ApiError::NoHub { .. } => doubt_from_details(status.details()).map(String::into_boxed_str),
            _ => None,
        };
        Self { code, reason, retry, unreachable, timed_out, doubt }
    }

    /// The client has rejected a node's answer, or the node itself.
    pub(crate) fn rejected(reason: ApiError) -> Self {
        Self {
            code: Code::Unavailable,
            reason,
            retry: RetryClass::OtherNode,
            unreachable: false,
            timed_out: false,
            doubt: None,
        }
    }

    /// Returns the error to report. A node's reason for an outage is more useful than a later timeout or
    /// a failed connection to another node. A TLS failure is more useful than other transport errors.
    pub(crate) fn or_earlier(self, earlier: Option<Self>) -> Self {
        let is_vague = self.unreachable || matches!(self.reason, ApiError::DeadlineExceeded { .. });
        earlier
            .filter(|earlier| {
                (is_vague && earlier.explains_outage()) || (self.unreachable && earlier.is_tls_failure())
            })
            .unwrap_or(self)
    }

    /// Describes the failure for an error that gives its own summary and advice.
    pub(crate) fn cause(&self) -> String {
        match &self.reason {
            ApiError::OutcomeUnknown { cause, .. } => cause.clone(),
            ApiError::NoQuorum { cause } => format!("no quorum: {cause}"),
            ApiError::Foreign { message, .. } if self.unreachable => message.clone(),
            reason => reason.to_string(),
        }
    }

    pub(crate) fn is_tls_failure(&self) -> bool {
        matches!(self.reason, ApiError::TlsFailed { .. })
    }

    pub(crate) fn explains_outage(&self) -> bool {
        matches!(
            self.reason,
            ApiError::NoQuorum { .. } | ApiError::NotServing { .. } | ApiError::NotLeader { .. }
        ) || is_issuer_unavailable(&self.reason)
    }

    pub(crate) fn into_error(self) -> Error {
        Error::Refused { code: self.code, reason: Box::new(self.reason) }
    }
}

/// A connection failed because of a certificate or a TLS setting. An immediate retry cannot succeed.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct TlsFailure(pub(crate) String);

/// Returns true if the node could not fetch the keys that verify the token. The call did not run.
fn is_issuer_unavailable(reason: &ApiError) -> bool {
    matches!(reason, ApiError::Simple { reason: ErrorReason::IssuerUnavailable, .. })
}

/// Ends a call early if TLS fails and no other node accepts a connection.
#[derive(Debug, Default)]
pub(crate) struct ConnectFailures {
    attempts: usize,
    has_tls_failure: bool,
    has_connected: bool,
}

impl ConnectFailures {
    pub(crate) fn record(&mut self, attempt: &AttemptError) {
        self.attempts += 1;
        self.has_tls_failure |= attempt.is_tls_failure();
        self.has_connected |= !attempt.unreachable || attempt.retry != RetryClass::OtherNode;
    }

    pub(crate) fn is_final(&self, nodes: usize) -> bool {
        self.has_tls_failure && !self.has_connected && self.attempts >= nodes
    }
}

/// tonic reports HTTP/2's `ENHANCE_YOUR_CALM` as `RESOURCE_EXHAUSTED`. Unlike a node's refusal, it has a cause.
fn code_of(status: &Status) -> Code {
    match status.code() {
        Code::ResourceExhausted if causes(status).next().is_some() => Code::Unavailable,
        code => code,
    }
}

fn causes(status: &Status) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
    std::iter::successors(std::error::Error::source(status), |error| (*error).source())
}

/// Formats a transport error with its root cause, such as "connection refused".
fn describe_transport_error(status: &Status, address: &str) -> String {
    match causes(status).last().map(ToString::to_string) {
        Some(cause) if cause != status.message() => {
            format!("{} at {address}: {cause}", status.message())
        }
        // A node sends no message for an unknown method of a known service.
        _ if status.code() == Code::Unimplemented && status.message().is_empty() => {
            format!("the node at {address} does not support this call; upgrade it, or use another node")
        }
        _ => format!("{} at {address}", status.message()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrapped_error_states_its_cause_once() {
        let unknown = ApiError::OutcomeUnknown {
            request_id: None,
            cause: "the leader changed".to_owned(),
            timed_out: false,
        };
        let last = AttemptError::from_status(&unknown.into(), "n1:7400").cause();
        assert_eq!(
            Error::OutcomeUnknown { request_id: "7".to_owned(), last }.to_string(),
            "it is not known whether the write happened (the leader changed); repeat it only with the same request ID 7"
        );
    }

    #[test]
    fn unknown_method_suggests_upgrade() {
        let message = describe_transport_error(&Status::unimplemented(""), "n1:7400");
        assert!(message.contains("n1:7400") && message.contains("upgrade"), "{message}");
    }
}
