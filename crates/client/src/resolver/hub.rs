//! Options and errors of hub operations.

use std::time::Duration;

use berth_azure::{AzureError, Missing};
use berth_proto::v1::OperationKind;

use super::response::{ResolveError, Resolved};

/// Options for [`Resolver::with_device`](crate::Resolver::with_device).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Call {
    /// Total time for lookups, attempts and the delays between them.
    pub deadline: Duration,
    /// Allows a retry after an attempt with an unknown outcome.
    pub repeatable: bool,
    /// Marks the operation as read-only. It may then run at the device's previous hub, which has the identity
    /// until the device registers again. [`OperationKind::Read`] says the same.
    pub only_reads: bool,
    /// What the operation does. Without a kind or `only_reads`, it is a write.
    ///
    /// A write or a message takes no fallback, and waits while its hub could lose it.
    pub kind: OperationKind,
    /// Lets a write or a message run wherever a method would. The hub may then accept it, and the device never get it.
    pub accept_loss: bool,
}

impl Call {
    pub(super) fn stated_kind(self) -> OperationKind {
        match self.kind {
            OperationKind::Unspecified if self.only_reads => OperationKind::Read,
            kind => kind,
        }
    }
}

impl Default for Call {
    /// Allows 30 seconds, because a moving device is briefly on no hub. The operation is a write.
    fn default() -> Self {
        Self {
            deadline: Duration::from_secs(30),
            repeatable: false,
            only_reads: false,
            kind: OperationKind::Unspecified,
            accept_loss: false,
        }
    }
}

/// The only error code that proves that the hub lacks the device and ran nothing. Other 404 errors may occur
/// after the operation has started.
const DEVICE_NOT_FOUND: u32 = 404_001;

/// A failure of an operation at a hub.
pub trait HubFailure {
    /// Classifies the failure. The class determines whether the resolver retries.
    fn seen(&self) -> HubFailureKind;
}

impl HubFailure for AzureError {
    fn seen(&self) -> HubFailureKind {
        match self {
            Self::Credential { .. } => HubFailureKind::Final,
            // An earlier request of the same call may have run, regardless of the last error.
            _ if self.earlier_attempt_may_have_run() => HubFailureKind::Unknown,
            Self::NotFound { missing: Missing::Device, .. } if self.code() == Some(DEVICE_NOT_FOUND) => {
                HubFailureKind::NotFound
            }
            Self::NotOnline { .. } => HubFailureKind::Offline,
            Self::Throttled { .. } | Self::OverBudget { .. } => {
                HubFailureKind::Throttled { retry_after: self.retry_after() }
            }
            Self::Connect { .. } => HubFailureKind::Unreached,
            Self::Unavailable { .. } | Self::Broken { .. } | Self::Deadline { .. } => HubFailureKind::Unknown,
            _ => HubFailureKind::Final,
        }
    }
}

/// The class of a failed hub operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HubFailureKind {
    /// The hub does not have the device, or has it disabled (IoT Hub, 404001). Nothing ran.
    NotFound,
    /// The device is not connected (IoT Hub, 404103). Nothing ran.
    Offline,
    /// The hub throttled the call (429). Nothing ran.
    Throttled {
        /// The delay that the hub requested.
        retry_after: Option<Duration>,
    },
    /// No connection was made. Nothing ran.
    Unreached,
    /// A timeout, server error or broken connection. The operation may have run.
    Unknown,
    /// Any other error. A retry would not help.
    Final,
}

/// An error from [`Resolver::with_device`](crate::Resolver::with_device).
#[derive(Debug, thiserror::Error)]
pub enum DeviceError<E> {
    /// The device could not be resolved, or its hub could lose the write. The operation never ran.
    #[error(transparent)]
    Unresolved(ResolveError),
    /// The operation failed. It was not retryable, or the deadline or retry budget ran out.
    #[error("device `{}` at `{}`: {failure}", .at.device_id, .at.hub)]
    Failed {
        /// The last attempt's error.
        failure: E,
        /// The mapping that the last attempt used.
        at: Box<Resolved>,
        /// Suggested retry delay if the failure may be transient: the device is moving, or its mapping could
        /// not be verified. Treat a device that was not found as gone only if this is `None`.
        again_after: Option<Duration>,
    },
    /// The deadline passed during an attempt. The operation may have run.
    #[error("device `{}` at `{}`: no response within the deadline; the operation may have run", .at.device_id, .at.hub)]
    TimedOut {
        /// The mapping that the attempt used.
        at: Box<Resolved>,
    },
}

#[cfg(test)]
mod tests {
    use berth_azure::id::HostName;
    use berth_azure::{CallTarget, ErrorDetails};

    use super::*;

    #[test]
    fn only_code_404001_means_device_not_found() {
        let classify = |code, name: &str| {
            let place = CallTarget { operation: "invoke method", host: HostName::new("hub-a").unwrap() };
            let response = ErrorDetails {
                place,
                status: 404,
                code,
                name: Some(name.to_owned()),
                message: String::new(),
                tracking_id: None,
                request_id: None,
                retry_after: None,
                attempts: 1,
                perhaps_served: false,
            };
            AzureError::NotFound { missing: Missing::Device, told: Box::new(response) }.seen()
        };
        assert_eq!(classify(Some(DEVICE_NOT_FOUND), "DeviceNotFound"), HubFailureKind::NotFound);
        assert_eq!(classify(None, "SomethingNew"), HubFailureKind::Final);
    }
}
