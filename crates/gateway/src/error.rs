//! Errors that the gateway generates. They use IoT Hub's format, which is the only one that SDKs parse.

use std::time::Duration;

use berth_edge::failure_log::{FailedCall, LineLimit};
use bytes::Bytes;
use http::header::{CONTENT_TYPE, HeaderName, RETRY_AFTER, USER_AGENT};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode};
use serde_json::{Value, json};

use crate::diagnosis::{Diagnosis, FailureKind, for_apps};
use crate::refusals::Refused;
use crate::route::{Operation, find_route};

/// `Retry-After` for a call rejected at a concurrency limit. Permits free up quickly.
pub(crate) const SHED_RETRY_AFTER: Duration = Duration::from_secs(1);

pub(crate) const ERROR_CODE: HeaderName = HeaderName::from_static("iothub-errorcode");
/// Version 1 of the .NET SDK reads the code from this header, and otherwise throws for a partly failed bulk change.
const DOTNET_ERROR_CODE: HeaderName = HeaderName::from_static("iothuberrorcode");
/// Carries the tracking ID, which also appears in the gateway's log.
pub(crate) const REQUEST_ID: HeaderName = HeaderName::from_static("x-ms-request-id");

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub(crate) struct GatewayError {
    pub(crate) code: HubErrorCode,
    /// The problem and the next step.
    pub(crate) message: String,
    pub(crate) retry_after: Option<Duration>,
    pub(crate) diagnosis: Box<Diagnosis>,
    /// Set if the log has the call's ID already.
    tracking_id: Option<String>,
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

/// The form in which the callers of an operation recognize an error.
pub(crate) enum ErrorFormat {
    Registry,
    /// `Message` holds JSON with a numeric code.
    Method,
    /// SDKs read a 400 as a result, so the body is a failed result.
    Bulk {
        errors: Vec<Value>,
        warnings: Vec<Value>,
    },
    /// 422 replaces 400, which `az` reads as a successful key renewal.
    Unprocessable,
}

impl ErrorFormat {
    pub(crate) fn of(method: &Method, path: &str, headers: &HeaderMap) -> Self {
        // The Node SDK raises `DeviceNotFoundError` only for the registry's format.
        let is_node =
            || headers.get(USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"azure-iothub/"));
        match find_route(method, path) {
            Some((.., Some(Operation::InvokeMethod))) if !is_node() => Self::Method,
            Some((.., Some(Operation::BulkUpdate))) => {
                Self::Bulk { errors: Vec::new(), warnings: Vec::new() }
            }
            Some((.., Some(Operation::RenewKeys))) => Self::Unprocessable,
            // A later API version may add another batch operation whose 400 is a result.
            None if method == Method::POST && path.starts_with("/devices/") => Self::Unprocessable,
            _ => Self::Registry,
        }
    }
}

impl HubErrorCode {
    fn number(self) -> u32 {
        match self {
            Self::InvalidOperation => 400_003,
            Self::ArgumentInvalid => 400_004,
            Self::BulkRegistryOperationFailure => 400_013,
            Self::IotHubUnauthorizedAccess => 401_002,
            Self::IotHubUnauthorized => 401_003,
            Self::IotHubQuotaExceeded => 403_002,
            Self::DeviceNotFound => 404_001,
            Self::DeviceAlreadyExists => 409_001,
            Self::MessageTooLarge => 413_001,
            Self::ThrottlingException => 429_001,
            Self::ServerError => 500_001,
            Self::ServiceUnavailable => 503_001,
            Self::GatewayTimeout => 504_101,
        }
    }

    pub(crate) fn status(self) -> StatusCode {
        StatusCode::from_u16((self.number() / 1_000) as u16).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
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
        Self {
            code,
            message: message.into(),
            retry_after: None,
            diagnosis: Box::default(),
            tracking_id: None,
        }
    }

    pub(crate) fn with_retry_after(self, retry_after: Duration) -> Self {
        Self { retry_after: Some(retry_after), ..self }
    }

    pub(crate) fn with_tracking_id(self, id: String) -> Self {
        Self { tracking_id: Some(id), ..self }
    }

    /// Names the hub in the log, unless the error concerns another.
    pub(crate) fn at_hub(mut self, hub: &str) -> Self {
        self.diagnosis.hub.get_or_insert_with(|| hub.to_owned());
        self
    }

    pub(crate) fn with_kind(mut self, kind: FailureKind) -> Self {
        self.diagnosis.kind = kind;
        self
    }

    /// Adds a cause that only the log shows.
    pub(crate) fn caused_by(mut self, kind: FailureKind, cause: &dyn std::fmt::Display) -> Self {
        self.diagnosis.cause = Some(cause.to_string());
        self.with_kind(kind)
    }

    /// Replaces the guess that a device is moving with the `problem` of its last report.
    pub(crate) fn explained_by(mut self, problem: Option<String>) -> Self {
        if let (FailureKind::Moving, Some(hub), Some(problem)) =
            (self.diagnosis.kind, &self.diagnosis.hub, problem)
        {
            let shown = for_apps(&problem);
            self.message = format!(
                "{hub} did not find the device, and Berth cannot locate it: {shown}; the call did not run"
            );
            self.diagnosis.kind = FailureKind::Unverified;
            self.diagnosis.cause = Some(problem);
        }
        self
    }

    /// Logs a 5xx error. `call` has the IDs of the call.
    pub(crate) fn log(&self, limit: &LineLimit, call: &FailedCall<'_>) {
        if self.code.status().is_server_error() {
            let FailedCall { device, tracking_id, trace, .. } = *call;
            FailedCall { device, tracking_id, trace, ..self.diagnosis.line(&self.message) }
                .log(limit, "call failed");
        }
    }

    pub(crate) fn into_response(self) -> Response<Bytes> {
        self.into_response_as(ErrorFormat::Registry)
    }

    pub(crate) fn into_response_as(self, format: ErrorFormat) -> Response<Bytes> {
        let id = self.tracking_id.unwrap_or_else(new_tracking_id);
        let (mut status, name) = (self.code.status(), self.code.name());
        if !status.is_server_error() {
            tracing::debug!(tracking_id = id, code = name, problem = self.message, "call was rejected");
        }
        // SDKs split the message at semicolons.
        let message = self.message.replace("; ", ", ");
        let mut body = json!({ "Message": format!("ErrorCode:{name};{message}"), "ExceptionMessage": format!("Tracking ID:{id}") });
        match (format, status) {
            (ErrorFormat::Method, _) => {
                let inner = json!({ "errorCode": self.code.number(), "message": message, "trackingId": id });
                body =
                    json!({ "Message": inner.to_string().replace(';', "\\u003b"), "ExceptionMessage": "" });
            }
            (ErrorFormat::Bulk { mut errors, warnings }, StatusCode::BAD_REQUEST) => {
                if errors.is_empty() {
                    errors.push(json!({ "deviceId": "", "errorCode": name, "errorStatus": self.message }));
                }
                body["isSuccessful"] = false.into();
                body["errors"] = errors.into();
                body["warnings"] = warnings.into();
            }
            (ErrorFormat::Unprocessable, StatusCode::BAD_REQUEST) => {
                status = StatusCode::UNPROCESSABLE_ENTITY
            }
            _ => {}
        }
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

pub(crate) fn new_tracking_id() -> String {
    format!("{:032x}", berth_host::random::<u128>())
}
