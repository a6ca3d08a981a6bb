//! Classifies the failures of Azure's services.

use std::time::Duration;

use berth_azure::AzureError;
use berth_consensus::fence::FenceError;
use berth_proto::follow::NO_ACCESS;

use crate::outcome::HubRefusal;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AzureApiError {
    #[error("Azure throttles: {problem}")]
    Throttled { problem: String, retry_after: Option<Duration> },
    #[error("Azure is unavailable: {0}")]
    Unavailable(String),
    /// Azure rejected the request, or its response is malformed.
    #[error("unexpected response from Azure: {0}")]
    InvalidResponse(String),
    /// The hub does not find the device of a direct method.
    #[error("{0}")]
    Undelivered(String),
    /// The device has answered a direct method with an error.
    #[error("{0}")]
    MethodRejected(String),
    #[error("the device is offline")]
    DeviceOffline,
    #[error("the device did not answer in time")]
    DeviceSilent,
    /// The credential is missing or was rejected.
    #[error("{NO_ACCESS}: {0}")]
    NoAccess(String),
    /// A hub has answered 403.
    #[error("the hub refuses the call: {1}")]
    HubRefused(HubRefusal, String),
    /// The write permit was refused, and nothing was written.
    #[error(transparent)]
    Fenced(#[from] FenceError),
}

impl AzureApiError {
    pub fn metric_label(&self) -> &'static str {
        match self {
            Self::Throttled { .. } => "throttled",
            Self::Unavailable(_) => "away",
            Self::InvalidResponse(_)
            | Self::Undelivered(_)
            | Self::MethodRejected(_)
            | Self::DeviceOffline
            | Self::DeviceSilent => "nonsense",
            Self::NoAccess(_) | Self::HubRefused(..) => "no_access",
            Self::Fenced(_) => "fenced",
        }
    }
}

/// Classifies an error of DPS or Resource Manager.
pub fn classify_error(error: AzureError) -> AzureApiError {
    let problem = error.to_string();
    let retry_after = error.retry_after();
    match error {
        AzureError::Throttled { .. } => AzureApiError::Throttled { problem, retry_after },
        AzureError::Unauthorized { .. } | AzureError::Forbidden { .. } | AzureError::Credential { .. } => {
            AzureApiError::NoAccess(problem)
        }
        AzureError::Unavailable { .. } if retry_after.is_some() => {
            AzureApiError::Throttled { problem, retry_after }
        }
        AzureError::Unavailable { .. }
        | AzureError::Deadline { .. }
        | AzureError::Connect { .. }
        | AzureError::Broken { .. } => AzureApiError::Unavailable(problem),
        _ => AzureApiError::InvalidResponse(problem),
    }
}

/// Returns `None` if a hub does not find the device.
pub(super) fn unless_missing<T>(result: Result<T, AzureError>) -> Result<Option<T>, AzureApiError> {
    match result {
        Ok(found) => Ok(Some(found)),
        Err(error) if error.is_device_not_found() => Ok(None),
        Err(error) => Err(classify_hub_error(error)),
    }
}

pub(super) fn classify_hub_error(error: AzureError) -> AzureApiError {
    if error.is_hub_away()
        && let Some(details) = error.details()
    {
        return AzureApiError::Unavailable(details.to_string());
    }
    match hub_refusal(&error) {
        Some(refusal) => AzureApiError::HubRefused(refusal, error.to_string()),
        None => classify_error(error),
    }
}

/// Returns the meaning of a hub's 403 (IoT Hub, error codes).
pub(crate) fn hub_refusal(error: &AzureError) -> Option<HubRefusal> {
    let AzureError::Forbidden { .. } = error else { return None };
    Some(match error.code() {
        Some(403_002) => HubRefusal::OutOfMessages,
        Some(403_010) => HubRefusal::NotInTier,
        _ => HubRefusal::Denied,
    })
}
