//! Errors that the gateway generates. They use IoT Hub's format, which is the only one that SDKs parse.

use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, HeaderName, RETRY_AFTER};
use http::{HeaderValue, Response, StatusCode};
use serde_json::{Value, json};

use crate::refusals::Refused;

/// `Retry-After` for a call rejected at a concurrency limit. Permits free up quickly.
pub(crate) const SHED_RETRY_AFTER: Duration = Duration::from_secs(1);

pub(crate) const ERROR_CODE: HeaderName = HeaderName::from_static("iothub-errorcode");
/// Version 1 of the .NET SDK reads the code from this header, and otherwise throws for a partly failed bulk change.
const DOTNET_ERROR_CODE: HeaderName = HeaderName::from_static("iothuberrorcode");
/// Carries the tracking ID, which also appears in the gateway's log.
const REQUEST_ID: HeaderName = HeaderName::from_static("x-ms-request-id");

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub(crate) struct GatewayError {
    pub(crate) code: HubErrorCode,
    /// The problem and the next step.
    pub(crate) message: String,
    pub(crate) retry_after: Option<Duration>,
}

/// The IoT Hub error codes that the gateway uses (IoT Hub REST API, common error codes).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HubErrorCode {
    ArgumentInvalid,
    InvalidOperation,
    BulkRegistryOperationFailure,
    IotHubUnauthorizedAccess,
    IotHubUnauthorized,
    IotHubQuotaExceeded,
    DeviceNotFound,
    DeviceAlreadyExists,
    MessageTooLarge,
    ThrottlingException,
    ServerError,
    ServiceUnavailable,
    GatewayTimeout,
}

impl HubErrorCode {
    pub(crate) fn status(self) -> StatusCode {
        match self {
            Self::ArgumentInvalid | Self::InvalidOperation | Self::BulkRegistryOperationFailure => {
                StatusCode::BAD_REQUEST
            }
            Self::IotHubUnauthorizedAccess | Self::IotHubUnauthorized => StatusCode::UNAUTHORIZED,
            Self::IotHubQuotaExceeded => StatusCode::FORBIDDEN,
            Self::DeviceNotFound => StatusCode::NOT_FOUND,
            Self::DeviceAlreadyExists => StatusCode::CONFLICT,
            Self::MessageTooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Self::ThrottlingException => StatusCode::TOO_MANY_REQUESTS,
            Self::ServerError => StatusCode::INTERNAL_SERVER_ERROR,
            Self::ServiceUnavailable => StatusCode::SERVICE_UNAVAILABLE,
            Self::GatewayTimeout => StatusCode::GATEWAY_TIMEOUT,
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::ArgumentInvalid => "ArgumentInvalid",
            Self::InvalidOperation => "InvalidOperation",
            Self::BulkRegistryOperationFailure => "BulkRegistryOperationFailure",
            Self::IotHubUnauthorizedAccess => "IotHubUnauthorizedAccess",
            Self::IotHubUnauthorized => "IotHubUnauthorized",
            Self::IotHubQuotaExceeded => "IotHubQuotaExceeded",
            Self::DeviceNotFound => "DeviceNotFound",
            Self::DeviceAlreadyExists => "DeviceAlreadyExists",
            Self::MessageTooLarge => "MessageTooLarge",
            Self::ThrottlingException => "ThrottlingException",
            Self::ServerError => "ServerError",
            Self::ServiceUnavailable => "ServiceUnavailable",
            Self::GatewayTimeout => "GatewayTimeout",
        }
    }
}

impl GatewayError {
    pub(crate) fn new(code: HubErrorCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), retry_after: None }
    }

    pub(crate) fn with_retry_after(self, retry_after: Duration) -> Self {
        Self { retry_after: Some(retry_after), ..self }
    }

    /// Builds the response and logs the error with the same tracking ID.
    pub(crate) fn into_response(self) -> Response<Bytes> {
        self.into_response_with(json!({}))
    }

    /// Like `into_response`, but adds the error's fields to the JSON object `body`.
    pub(crate) fn into_response_with(self, mut body: Value) -> Response<Bytes> {
        let id = format!("{:032x}", rand::random::<u128>());
        let (status, name) = (self.code.status(), self.code.name());
        if self.code == HubErrorCode::ServerError {
            tracing::warn!(tracking_id = id, problem = self.message, "call failed");
        } else {
            tracing::debug!(tracking_id = id, code = name, problem = self.message, "call was rejected");
        }
        // The Node SDK drops the text after a second semicolon.
        body["Message"] = format!("ErrorCode:{name};{}", self.message.replace("; ", ", ")).into();
        body["ExceptionMessage"] = format!("Tracking ID:{id}").into();
        let mut response = Response::new(Bytes::from(body.to_string()));
        *response.status_mut() = status;
        if status == StatusCode::UNAUTHORIZED {
            response.extensions_mut().insert(Refused(self.message));
        }
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json; charset=utf-8"));
        headers.insert(ERROR_CODE, HeaderValue::from_static(name));
        headers.insert(DOTNET_ERROR_CODE, HeaderValue::from_static(name));
        if let Ok(id) = HeaderValue::try_from(id) {
            headers.insert(REQUEST_ID, id);
        }
        if let Some(wait) = self.retry_after {
            // Round up to whole seconds.
            let seconds = wait.as_secs() + u64::from(wait.subsec_nanos() > 0);
            headers.insert(RETRY_AFTER, HeaderValue::from(seconds));
        }
        response
    }
}
