//! The request and response bodies of a bulk registry operation (IoT Hub REST API, Bulk Registry).

use std::collections::BTreeSet;

use berth_azure::id::DeviceId;
use bytes::Bytes;
use http::{Response, StatusCode};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::body::Payload;
use crate::error::{GatewayError, HubErrorCode};
use crate::fleet::json_response;

/// Matches the limit of an IoT hub.
const ITEMS_MAX: usize = 100;

/// The codes that the gateway may give an item. The .NET SDK fails to read a result that has a code it does not know.
const ITEM_CODES: [&str; 12] = [
    "ArgumentInvalid",
    "DeviceAlreadyExists",
    "DeviceNotFound",
    "InvalidOperation",
    "InvalidProtocolVersion",
    "IotHubFormatError",
    "IotHubQuotaExceeded",
    "MessageTooLarge",
    "ServerError",
    "ServiceUnavailable",
    "ThrottleBacklogLimitExceeded",
    "ThrottlingException",
];

/// A change to one device or module.
pub(super) struct BulkItem {
    pub(super) device: DeviceId,
    pub(super) fields: Map<String, Value>,
}

/// The errors and warnings of all items.
#[derive(Default)]
pub(super) struct BulkResult {
    pub(super) errors: Vec<Value>,
    pub(super) warnings: Vec<Value>,
}

/// Returns a non-empty string field. Hubs ignore the case of field names.
fn text<'a>(fields: &'a Map<String, Value>, name: &str) -> Option<&'a str> {
    let (_, value) = fields.iter().find(|(key, _)| key.eq_ignore_ascii_case(name))?;
    value.as_str().filter(|text| !text.is_empty())
}

/// Validates the whole request, so that no hub applies a part of an invalid one.
pub(super) fn parse_items(body: &[u8]) -> Result<Vec<BulkItem>, GatewayError> {
    let invalid = |message: String| GatewayError::new(HubErrorCode::ArgumentInvalid, message);
    let objects: Vec<Map<String, Value>> = serde_json::from_slice(body)
        .map_err(|_| invalid("the body must be a JSON array of devices".to_owned()))?;
    if !(1..=ITEMS_MAX).contains(&objects.len()) {
        return Err(invalid(format!("the request has {} devices; send 1 to {ITEMS_MAX}", objects.len())));
    }
    let mut seen = BTreeSet::new();
    let parse = |(index, fields): (usize, Map<String, Value>)| {
        let device = DeviceId::new(text(&fields, "id").unwrap_or_default())
            .map_err(|error| invalid(format!("item {} has an invalid `id`: {error}", index + 1)))?;
        let item = BulkItem { device, fields };
        if !seen.insert((item.device.to_string(), item.module().map(str::to_owned))) {
            return Err(invalid(format!("device `{}` appears twice; send it once", item.device)));
        }
        Ok(item)
    };
    objects.into_iter().enumerate().map(parse).collect()
}

impl BulkItem {
    fn module(&self) -> Option<&str> {
        text(&self.fields, "moduleId")
    }

    fn mode(&self) -> Option<&str> {
        text(&self.fields, "importMode")
    }

    pub(super) fn may_create_device(&self) -> bool {
        self.module().is_none()
            && self.mode().is_none_or(|mode| mode.to_ascii_lowercase().starts_with("create"))
    }

    /// Returns true if `error` is about this item, or names no device and so concerns the whole request.
    pub(super) fn is_failed_by(&self, error: &Value) -> bool {
        error.as_object().is_some_and(|error| text(error, "deviceId").is_none() || self.is_named_in(error))
    }

    fn is_named_in(&self, error: &Map<String, Value>) -> bool {
        text(error, "deviceId") == Some(self.device.as_str()) && text(error, "moduleId") == self.module()
    }

    /// Returns true if `error` is about this item and has `code`.
    pub(super) fn has_error(&self, error: &Value, code: HubErrorCode) -> bool {
        error
            .as_object()
            .is_some_and(|error| self.is_named_in(error) && text(error, "errorCode") == Some(code.name()))
    }

    pub(super) fn error(&self, code: &str, message: &str) -> Value {
        let (code, message) = match code {
            _ if ITEM_CODES.contains(&code) => (code, message.to_owned()),
            _ if code.starts_with("Throttl") => {
                (HubErrorCode::ThrottlingException.name(), format!("{message} ({code})"))
            }
            _ => (HubErrorCode::ServerError.name(), format!("{message} ({code})")),
        };
        json!({
            "deviceId": self.device.as_str(),
            "moduleId": self.module(),
            "operation": self.mode(),
            "errorCode": code,
            "errorStatus": message,
        })
    }
}

impl BulkResult {
    /// Returns `None` unless the body tells the outcome of each item.
    pub(super) fn parse(body: &[u8]) -> Option<Self> {
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Body {
            is_successful: bool,
            errors: Option<Vec<Value>>,
            warnings: Option<Vec<Value>>,
        }
        let body: Body = serde_json::from_slice(body).ok()?;
        let (errors, warnings) = (body.errors.unwrap_or_default(), body.warnings.unwrap_or_default());
        (body.is_successful || !errors.is_empty()).then_some(Self { errors, warnings })
    }

    pub(super) fn into_response(self) -> Response<Payload> {
        let fields = json!({ "isSuccessful": self.errors.is_empty(), "errors": self.errors, "warnings": self.warnings });
        let Some(first) = self.errors.first() else { return json_response(fields.to_string()) };
        let field = |name: &str| first.get(name).and_then(Value::as_str).unwrap_or_default();
        let message = format!(
            "{} of the changes failed, the first for `{}` with {}: {}",
            self.errors.len(),
            field("deviceId"),
            field("errorCode"),
            field("errorStatus")
        );
        let error = GatewayError::new(HubErrorCode::BulkRegistryOperationFailure, message);
        error.into_response_with(fields).map(Payload::buffered)
    }
}

/// Refuses a whole request. The Python SDK reads a 400 as a result, so the body must be one.
pub(crate) fn refusal(error: GatewayError) -> Response<Bytes> {
    if error.code.status() != StatusCode::BAD_REQUEST {
        return error.into_response();
    }
    let errors = [json!({ "deviceId": "", "errorCode": error.code.name(), "errorStatus": error.message })];
    error.into_response_with(json!({ "isSuccessful": false, "errors": errors, "warnings": [] }))
}
