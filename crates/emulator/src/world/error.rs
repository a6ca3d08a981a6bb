//! Errors of the emulated DPS and IoT Hub.

use std::time::Duration;

use crate::config::Switches;

/// An error of the DPS service or device API (DPS REST API, error details).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DpsApiError {
    pub(crate) status: u16,
    pub(crate) code: u32,
    pub(crate) message: String,
    pub(crate) retry_after: Option<Duration>,
}

impl DpsApiError {
    pub(crate) fn new(status: u16, code: u32, message: impl Into<String>) -> Self {
        Self { status, code, message: message.into(), retry_after: None }
    }

    /// An invalid argument.
    pub(crate) fn argument(message: impl Into<String>) -> Self {
        Self::new(400, 400_004, message)
    }

    pub(crate) fn unauthorized() -> Self {
        Self::new(401, 401_002, "Unauthorized")
    }

    pub(crate) fn media_type() -> Self {
        Self::new(415, 415_000, "The content type must be application/json.")
    }

    pub(crate) fn forbidden(switches: &Switches) -> Self {
        Self::new(403, switches.forbidden_code, "The policy does not permit this operation.")
    }

    pub(crate) fn enrollment_not_found() -> Self {
        Self::new(404, 404_201, "Enrollment not found.")
    }

    pub(crate) fn group_not_found() -> Self {
        Self::new(404, 404_204, "Not Found.")
    }

    pub(crate) fn registration_not_found() -> Self {
        Self::new(404, 404_202, "Device registration not found.")
    }

    pub(crate) fn precondition_failed(switches: &Switches) -> Self {
        Self::new(412, switches.precondition_failed_code, "Precondition failed.")
    }

    pub(crate) fn throttled(retry_after: Option<Duration>) -> Self {
        let message = "Operations are being throttled for this tenant.";
        Self { retry_after, ..Self::new(429, 429_001, message) }
    }
}

/// The three formats of a hub's error body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Envelope {
    /// `{"Message":"ErrorCode:Name;text","ExceptionMessage":"Tracking ID:…"}`: registry and twins.
    Registry,
    /// The same, with a JSON text in `Message`: direct methods.
    Nested,
    /// `{"errorCode":…,"message":…}`: modules.
    Bare,
}

/// IoT Hub error codes. The variant names appear in responses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[rustfmt::skip]
pub(crate) enum HubCode {
    InvalidProtocolVersion, ArgumentInvalid, ArgumentNull, IotHubFormatError, DeviceDefinedMultipleTimes,
    BulkRegistryOperationFailure, IotHubNotFound, IotHubUnauthorizedAccess, IotHubUnauthorized, DeviceNotFound,
    ModuleNotFound, DeviceNotOnline, DeviceAlreadyExists, ModuleAlreadyExistsOnDevice, PreconditionFailed,
    MessageTooLarge, TooManyDevices, ThrottlingBacklogTimeout, ServerError, ServiceUnavailable, GatewayTimeout,
    OperationNotAvailableInCurrentTier, IotHubQuotaExceeded, IotHubSuspended, IotHubFailingOver,
}

impl HubCode {
    /// The number, whose first three digits are the HTTP status.
    pub(crate) fn number(self) -> u32 {
        match self {
            Self::InvalidProtocolVersion => 400_001,
            Self::ArgumentInvalid => 400_004,
            Self::ArgumentNull => 400_005,
            Self::IotHubFormatError => 400_006,
            Self::DeviceDefinedMultipleTimes => 400_011,
            Self::BulkRegistryOperationFailure => 400_013,
            Self::IotHubNotFound => 401_001,
            Self::IotHubUnauthorizedAccess => 401_002,
            Self::IotHubUnauthorized => 401_003,
            Self::IotHubSuspended => 403_001,
            Self::IotHubQuotaExceeded => 403_002,
            Self::OperationNotAvailableInCurrentTier => 403_010,
            Self::DeviceNotFound => 404_001,
            Self::ModuleNotFound => 404_010,
            Self::IotHubFailingOver => 404_012,
            Self::DeviceNotOnline => 404_103,
            Self::DeviceAlreadyExists => 409_001,
            Self::ModuleAlreadyExistsOnDevice => 409_301,
            Self::PreconditionFailed => 412_001,
            Self::MessageTooLarge => 413_001,
            Self::TooManyDevices => 413_002,
            Self::ThrottlingBacklogTimeout => 429_003,
            Self::ServerError => 500_001,
            Self::ServiceUnavailable => 503_001,
            Self::GatewayTimeout => 504_101,
        }
    }

    pub(crate) fn status(self) -> u16 {
        // Every code has six digits, so the quotient fits.
        (self.number() / 1_000) as u16
    }

    /// The name in `iothub-errorcode` and in messages.
    pub(crate) fn name(self) -> String {
        format!("{self:?}")
    }

    /// Looks up the code of an injected fault.
    pub(crate) fn from_number(number: u32) -> Option<Self> {
        #[rustfmt::skip]
        const ALL: [HubCode; 25] = [
            HubCode::InvalidProtocolVersion, HubCode::ArgumentInvalid, HubCode::ArgumentNull,
            HubCode::IotHubFormatError, HubCode::DeviceDefinedMultipleTimes, HubCode::BulkRegistryOperationFailure,
            HubCode::IotHubNotFound, HubCode::IotHubUnauthorizedAccess, HubCode::IotHubUnauthorized,
            HubCode::DeviceNotFound, HubCode::ModuleNotFound, HubCode::DeviceNotOnline, HubCode::DeviceAlreadyExists,
            HubCode::ModuleAlreadyExistsOnDevice, HubCode::PreconditionFailed, HubCode::MessageTooLarge,
            HubCode::TooManyDevices, HubCode::ThrottlingBacklogTimeout, HubCode::ServerError,
            HubCode::ServiceUnavailable, HubCode::GatewayTimeout, HubCode::OperationNotAvailableInCurrentTier,
            HubCode::IotHubQuotaExceeded, HubCode::IotHubSuspended, HubCode::IotHubFailingOver,
        ];
        ALL.into_iter().find(|code| code.number() == number)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HubApiError {
    pub(crate) code: HubCode,
    pub(crate) message: String,
    pub(crate) envelope: Envelope,
    /// `info` of the nested envelope.
    pub(crate) timeout: Option<Duration>,
}

impl HubApiError {
    pub(crate) fn new(code: HubCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), envelope: Envelope::Registry, timeout: None }
    }

    pub(crate) fn nested(code: HubCode, message: impl Into<String>) -> Self {
        Self { envelope: Envelope::Nested, ..Self::new(code, message) }
    }

    pub(crate) fn argument(message: impl Into<String>) -> Self {
        Self::new(HubCode::ArgumentInvalid, message)
    }

    pub(crate) fn device_not_found(id: &str) -> Self {
        Self::new(HubCode::DeviceNotFound, id)
    }

    pub(crate) fn device_exists(id: &str) -> Self {
        Self::new(HubCode::DeviceAlreadyExists, format!("A device with ID '{id}' is already registered."))
    }

    pub(crate) fn etag_mismatch() -> Self {
        Self::new(HubCode::PreconditionFailed, "PreconditionFailed, ETag may be invalid.")
    }

    pub(crate) fn unauthorized_access() -> Self {
        Self::new(HubCode::IotHubUnauthorizedAccess, "Unauthorized")
    }
}
