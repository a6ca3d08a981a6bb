//! Tells the failures that an operator must fix from those that concern one device or one request.

use std::time::Duration;

use berth_azure::AzureError;
use berth_client::{ApiError, Error};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::hubs::HubError;

/// A shorter timeout says nothing about a hub. For example, the call has spent its time waiting for a moving device.
pub(crate) const TIMEOUT_MIN: Duration = Duration::from_secs(2);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Some failures end no call with an error of the gateway, such as a hub's own 500, or one whose app has hung up.
pub(crate) static HUB_WARNINGS: WarningLimit = WarningLimit::new(WARNING_INTERVAL);

/// Admits one warning in each interval.
#[derive(Debug)]
pub(crate) struct WarningLimit {
    interval: Duration,
    last: Mutex<Option<Instant>>,
}

impl WarningLimit {
    pub(crate) const fn new(interval: Duration) -> Self {
        Self { interval, last: Mutex::new(None) }
    }

    pub(crate) fn admit(&self) -> bool {
        let mut last = self.last.lock();
        let is_due = last.is_none_or(|at| at.elapsed() >= self.interval);
        if is_due {
            *last = Some(Instant::now());
        }
        is_due
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    HubCredential,
    HubUnreachable,
    DirectoryUnavailable,
    DirectoryRefused,
}

impl Fault {
    pub(crate) const ALL: [Self; 4] =
        [Self::HubCredential, Self::HubUnreachable, Self::DirectoryUnavailable, Self::DirectoryRefused];

    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::HubCredential => "hub_credential",
            Self::HubUnreachable => "hub_unreachable",
            Self::DirectoryUnavailable => "directory_unavailable",
            Self::DirectoryRefused => "directory_refused",
        }
    }

    /// `method_timeout` is the time within which a working hub answers a direct method, even if its device does not.
    pub(crate) fn of_hub(error: &HubError, method_timeout: Option<Duration>) -> Option<Self> {
        let error = match error {
            HubError::NoCredential(_) => return Some(Self::HubCredential),
            HubError::Hub(failure) => &failure.error,
            _ => return None,
        };
        // A method also fails if its device answers late or badly.
        let awaits_device = method_timeout.is_some();
        match error {
            _ if error.is_hub_away() => Some(Self::HubUnreachable),
            AzureError::Unauthorized { .. } | AzureError::Credential { .. } => Some(Self::HubCredential),
            // The numbered refusals concern a quota, a tier or a device's queue.
            AzureError::Forbidden { .. } if error.code().is_none_or(|code| code <= 403_000) => {
                Some(Self::HubCredential)
            }
            AzureError::Unavailable { told } if awaits_device && matches!(told.status, 502 | 504) => None,
            AzureError::Deadline { in_flight: true, within, .. }
                if Some(*within + TIMEOUT_MIN) < method_timeout =>
            {
                None
            }
            AzureError::Deadline { within, .. } if *within < TIMEOUT_MIN => None,
            AzureError::Unavailable { .. }
            | AzureError::Deadline { .. }
            | AzureError::Connect { .. }
            | AzureError::Broken { .. }
            | AzureError::Nonsense { .. } => Some(Self::HubUnreachable),
            _ => None,
        }
    }

    pub(crate) fn of_directory(error: &Error) -> Option<Self> {
        match error.api_error() {
            // The directory works, but cannot check this device in Azure now.
            Some(
                ApiError::Unverified { .. } | ApiError::BudgetSpent { .. } | ApiError::NotAdopted { .. },
            ) => None,
            _ if error.is_access_denied() => Some(Self::DirectoryRefused),
            _ => error.is_unavailable().then_some(Self::DirectoryUnavailable),
        }
    }
}
