//! Errors of Azure calls. Each error states whether the call can be retried and whether it may have taken
//! effect.

mod code;
mod envelope;
mod redact;
mod response;

use std::fmt;
use std::time::Duration;

pub(crate) use code::ResourceKind;
pub use code::{Conflicting, Missing};
pub(crate) use redact::{masked_prefix, redact};
pub(crate) use response::{ErrorResponse, is_from_azure, is_hub_away, retry_after};

use crate::id::HostName;
use crate::secret::CredentialError;

/// Maximum length of Azure's message in an error.
pub const MESSAGE_CHARS_MAX: usize = 512;
/// Maximum length of an error name, tracking ID or request ID.
pub const NAME_CHARS_MAX: usize = 128;

/// Cap on a reported `Retry-After`. No Azure throttle lasts this long, and a larger value would stall the
/// caller.
pub const RETRY_AFTER_TOLD_MAX: Duration = Duration::from_secs(3_600);

/// A step in opening a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConnectStep {
    Dns,
    Tls,
}

/// The operation and host of a failed call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CallTarget {
    /// Operation name, such as `get enrollment`.
    pub operation: &'static str,
    pub host: HostName,
}

impl fmt::Display for CallTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}", self.operation, self.host)
    }
}

/// The details of an error response from Azure.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ErrorDetails {
    pub place: CallTarget,
    /// HTTP status.
    pub status: u16,
    /// Azure's error code, such as 404001.
    pub code: Option<u32>,
    /// Azure's error name, such as `DeviceNotFound`.
    pub name: Option<String>,
    /// Azure's message, redacted and truncated to 512 characters.
    pub message: String,
    /// Identifies the request to Azure support.
    pub tracking_id: Option<String>,
    /// The `x-ms-request-id` header.
    pub request_id: Option<String>,
    /// The delay that Azure requested, capped at [`RETRY_AFTER_TOLD_MAX`].
    pub retry_after: Option<Duration>,
    /// Number of requests that the call sent.
    pub attempts: u32,
    /// An earlier attempt of this write may have taken effect and caused this error. Always `false` for
    /// reads.
    pub perhaps_served: bool,
}

impl fmt::Display for ErrorDetails {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (HTTP {}", self.place, self.status)?;
        if let Some(code) = self.code {
            write!(f, ", code {code}")?;
        }
        if let Some(name) = &self.name {
            write!(f, ", {name}")?;
        }
        f.write_str(")")?;
        if !self.message.is_empty() {
            write!(f, ": {}", self.message)?;
        }
        if let Some(id) = self.tracking_id.as_ref().or(self.request_id.as_ref()) {
            write!(f, "; tracking ID {id}")?;
        }
        if let Some(wait) = self.retry_after {
            write!(f, "; retry after {} s", wait.as_secs_f64())?;
        }
        Ok(())
    }
}

/// The error of a call to Azure.
///
/// Match on the variant, and prefer the accessors to the fields. `place` identifies the call.
///
/// | Field or variant | Accessor |
/// |---|---|
/// | `told` | [`Self::details`] |
/// | `perhaps_served` | [`Self::earlier_attempt_may_have_run`] |
/// | `Nonsense` | [`Self::is_invalid_response`] |
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AzureError {
    /// The resource does not exist. IoT Hub also returns this for a disabled device (404001).
    #[error("{missing} not found: {told}")]
    NotFound { missing: Missing, told: Box<ErrorDetails> },
    /// The device is disconnected or does not accept direct methods (404103). The request was not executed.
    #[error("device not online: {told}")]
    NotOnline { told: Box<ErrorDetails> },
    /// The resource already exists or is being changed concurrently.
    #[error("{conflicting} in conflict: {told}")]
    Conflict { conflicting: Conflicting, told: Box<ErrorDetails> },
    /// The etag is stale.
    #[error("the resource has changed; read it again: {told}")]
    PreconditionFailed { told: Box<ErrorDetails> },
    /// The key is wrong, the identity lacks a role, or the token has expired.
    #[error("not authenticated; check the credential, its permissions and this machine's clock: {told}")]
    Unauthorized { told: Box<ErrorDetails> },
    #[error("not allowed: {told}")]
    Forbidden { told: Box<ErrorDetails> },
    /// The request was not executed.
    #[error("throttled: {told}")]
    Throttled { told: Box<ErrorDetails> },
    /// The service or a proxy failed. The request may have been executed.
    #[error("service unavailable: {told}")]
    Unavailable { told: Box<ErrorDetails> },
    /// Azure rejected the request as invalid and did not execute it.
    #[error("refused: {told}")]
    Refused { told: Box<ErrorDetails> },
    /// The response is invalid. This includes a 404 that did not come from Azure.
    #[error(
        "{place} returned an invalid response (HTTP {status}): expected {expected}, but {problem}; body: \
         {begins}"
    )]
    Nonsense {
        place: CallTarget,
        status: u16,
        expected: &'static str,
        problem: String,
        /// The start of the body. Letters and digits are masked, because they could be part of a key.
        begins: String,
    },
    #[error("{place} returned more than {bytes_max} bytes; for a query, use smaller pages")]
    TooLong { place: CallTarget, bytes_max: usize },
    #[error(
        "{place} timed out after {within:?} ({} sent){}{last}",
        berth_core::counted(u64::from(*attempts), "request"),
        if last.is_empty() { "" } else { ": " }
    )]
    Deadline {
        place: CallTarget,
        /// The call's timeout.
        within: Duration,
        attempts: u32,
        /// The last request was in flight at the deadline and may have been executed.
        in_flight: bool,
        perhaps_served: bool,
        /// The result of the previous attempt, or empty if there was none.
        last: String,
    },
    /// Connecting failed, so the request was not sent.
    #[error("{place} cannot be reached: {problem}")]
    Connect {
        place: CallTarget,
        problem: String,
        /// Set if name resolution or the TLS handshake failed.
        step: Option<ConnectStep>,
        perhaps_served: bool,
    },
    /// No complete response arrived. The request may have been executed.
    #[error("{place} was interrupted: {problem}")]
    Broken { place: CallTarget, problem: String },
    /// The caller's [`crate::Budget`] rejected the request.
    #[error("{place} was not sent because the budget is spent: {problem}")]
    OverBudget { place: CallTarget, problem: String, retry_after: Option<Duration>, perhaps_served: bool },
    /// The request failed local validation.
    #[error("{operation} was not sent: {problem}")]
    Invalid { operation: &'static str, problem: String },
    #[error("{place} was not sent because no credential is available: {source}")]
    Credential { place: CallTarget, source: CredentialError, perhaps_served: bool },
    #[error(
        "{place} has more than {pages_max} pages; raise the limit or resume from the last continuation token"
    )]
    TooManyPages { place: CallTarget, pages_max: u32 },
}

impl AzureError {
    pub(crate) fn invalid(operation: &'static str, problem: impl Into<String>) -> Self {
        Self::Invalid { operation, problem: problem.into() }
    }

    /// Returns Azure's error response, if there was one.
    pub fn details(&self) -> Option<&ErrorDetails> {
        match self {
            Self::NotFound { told, .. }
            | Self::NotOnline { told }
            | Self::Conflict { told, .. }
            | Self::PreconditionFailed { told }
            | Self::Unauthorized { told }
            | Self::Forbidden { told }
            | Self::Throttled { told }
            | Self::Unavailable { told }
            | Self::Refused { told } => Some(told),
            _ => None,
        }
    }

    /// Returns Azure's error code, such as 404001.
    pub fn code(&self) -> Option<u32> {
        self.details().and_then(|details| details.code)
    }

    pub fn is_missing(&self, resource: Missing) -> bool {
        matches!(self, Self::NotFound { missing, .. } if *missing == resource)
    }

    /// Returns `true` for code 404001. A proxy or a hub in a failover can answer 404 too, but without this code.
    pub fn is_device_not_found(&self) -> bool {
        self.is_missing(Missing::Device) && self.code() == Some(404_001)
    }

    /// Returns `true` if a hub is failing over (404012), is suspended (403001), or is unknown to its server (401001).
    pub fn is_hub_away(&self) -> bool {
        self.details().is_some_and(|details| code::is_hub_away(details.code, details.name.as_deref()))
    }

    /// Returns `true` if the response is malformed, or is a 404 that did not come from Azure.
    pub fn is_invalid_response(&self) -> bool {
        matches!(self, Self::Nonsense { .. })
    }

    /// Returns the step at which connecting failed, if it was name resolution or the TLS handshake.
    pub fn failed_connect_step(&self) -> Option<ConnectStep> {
        match self {
            Self::Connect { step, .. } => *step,
            _ => None,
        }
    }

    /// Returns `true` if the error is transient.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::NotOnline { .. }
            | Self::Throttled { .. }
            | Self::Unavailable { .. }
            | Self::Deadline { .. }
            | Self::Connect { .. }
            | Self::Broken { .. }
            | Self::OverBudget { .. } => true,
            // The device's other registration will finish.
            Self::Conflict { conflicting, .. } => *conflicting == Conflicting::Registration,
            Self::NotFound { .. }
            | Self::PreconditionFailed { .. }
            | Self::Unauthorized { .. }
            | Self::Forbidden { .. }
            | Self::Refused { .. }
            | Self::Nonsense { .. }
            | Self::TooLong { .. }
            | Self::Invalid { .. }
            | Self::Credential { .. }
            | Self::TooManyPages { .. } => false,
        }
    }

    /// Returns the delay requested by Azure or the budget. Only Azure's is capped at
    /// [`RETRY_AFTER_TOLD_MAX`].
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::OverBudget { retry_after, .. } => *retry_after,
            _ => self.details().and_then(|details| details.retry_after),
        }
    }

    /// Returns `true` if any attempt may have taken effect. Read the resource before repeating such a write.
    ///
    /// For example, a retry fails with [`AzureError::PreconditionFailed`] or [`AzureError::NotFound`] if the
    /// first attempt succeeded and its response was lost.
    pub fn outcome_unknown(&self) -> bool {
        self.last_attempt_may_have_run() || self.earlier_attempt_may_have_run()
    }

    fn last_attempt_may_have_run(&self) -> bool {
        matches!(
            self,
            Self::Unavailable { .. }
                | Self::Broken { .. }
                | Self::Nonsense { .. }
                | Self::TooLong { .. }
                | Self::Deadline { in_flight: true, .. }
        )
    }

    /// Returns `true` if the error records that an earlier attempt of this write may have taken effect. Use
    /// [`Self::outcome_unknown`] to decide whether a write can be repeated.
    pub fn earlier_attempt_may_have_run(&self) -> bool {
        match self {
            Self::Deadline { perhaps_served, .. }
            | Self::Connect { perhaps_served, .. }
            | Self::OverBudget { perhaps_served, .. }
            | Self::Credential { perhaps_served, .. } => *perhaps_served,
            _ => self.details().is_some_and(|details| details.perhaps_served),
        }
    }

    /// Records that an earlier attempt of the write may have taken effect.
    pub(crate) fn with_unknown_outcome(mut self) -> Self {
        match &mut self {
            Self::NotFound { told, .. }
            | Self::NotOnline { told }
            | Self::Conflict { told, .. }
            | Self::PreconditionFailed { told }
            | Self::Unauthorized { told }
            | Self::Forbidden { told }
            | Self::Throttled { told }
            | Self::Unavailable { told }
            | Self::Refused { told } => told.perhaps_served = true,
            Self::Deadline { perhaps_served, .. }
            | Self::Connect { perhaps_served, .. }
            | Self::OverBudget { perhaps_served, .. }
            | Self::Credential { perhaps_served, .. } => *perhaps_served = true,
            Self::Nonsense { .. }
            | Self::TooLong { .. }
            | Self::Broken { .. }
            | Self::Invalid { .. }
            | Self::TooManyPages { .. } => {}
        }
        self
    }
}

#[cfg(test)]
mod tests;
